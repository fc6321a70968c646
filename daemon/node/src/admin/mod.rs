//! The entry point for admin requests. Dispatches each one to the part that handles it.

mod history;
pub(crate) mod internal;
pub(crate) mod lifecycle;
mod survey;

use futures_util::future::BoxFuture;
use isochrone_command::admin::{
    Applied, ApplyRequest, Check, KeyPlacement, MemberView, Operator, OperatorRefusal, Reloaded, RepairProgress, RepairRequest,
    ReplicationReport, RoundTripsView, Status, StrongReport,
};
use isochrone_ident::{Key, Namespace, NodeId};
use tokio::sync::watch;

use crate::cluster::emulate::EmulatedNetwork;
use crate::components::Node;
use crate::membership::removal::operator_refusal;

impl Operator for Node {
    fn alive(&self) -> Result<(), String> {
        Ok(())
    }

    fn checks(&self) -> Vec<Check> {
        self.components.operator.readiness()
    }

    fn health(&self) -> Option<isochrone_command::admin::HealthSummary> {
        Some(self.components.operator.health())
    }

    fn status(&self) -> Status {
        let checks = self.components.operator.readiness();
        Status {
            cluster: self.components.local.cluster.to_string(),
            node: self.components.local.id().to_string(),
            region: self.components.local.me.region.to_string(),
            zone: self.components.local.me.zone.as_ref().map(ToString::to_string),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            incarnation: self.components.local.me.incarnation.0,
            uptime_ms: u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            ready: checks.iter().all(|check| check.ok),
            checks,
            members: self.components.operator.member_views(),
            round_trips: self.components.operator.round_trips_view(),
            council: self.components.operator.council_view(),
            placement: self.components.operator.placement_summary(),
            replication: self.components.operator.replication_view(),
            store: self.components.operator.store_view(),
            watches: self.components.watching.watches.len() as u64,
        }
    }

    fn members(&self) -> Vec<MemberView> {
        self.components.operator.member_views()
    }

    fn round_trips(&self) -> RoundTripsView {
        self.components.operator.round_trips_view()
    }

    fn placement(&self) -> serde_json::Value {
        self.components.operator.placement_value()
    }

    fn plan(&self, change: &str) -> Result<serde_json::Value, OperatorRefusal> {
        self.components.operator.plan(change)
    }

    fn placement_of(&self, ns: &Namespace, key: &Key) -> Result<KeyPlacement, OperatorRefusal> {
        self.components.operator.key_placement(ns, key)
    }

    fn config(&self) -> serde_json::Value {
        (self.hooks.config)()
    }

    fn cluster_file(&self) -> (String, u64) {
        let file = &self.components.local.council.state().file;
        (isochrone_config::reveal_origins(&file.text), file.revision)
    }

    fn apply(&self, request: ApplyRequest) -> BoxFuture<'_, Result<Applied, OperatorRefusal>> {
        Box::pin(self.components.operator.apply_file(request))
    }

    fn remove_member(&self, node: NodeId, is_lost: bool) -> BoxFuture<'_, Result<(), OperatorRefusal>> {
        Box::pin(async move {
            let (council, deadline) = (&self.components.local.council, self.components.local.options.propose_deadline);
            if !self.components.local.view.load().members.contains_key(&node) {
                return Err(OperatorRefusal::NotFound(format!("node {node} is not a member")));
            }
            match is_lost {
                true => council.give_up([node].into(), deadline).await.map(drop).map_err(operator_refusal),
                false => self.components.membership.remove(node).await,
            }
        })
    }

    fn reload(&self) -> BoxFuture<'_, Result<Reloaded, OperatorRefusal>> {
        Box::pin(async move {
            let reloaded = (self.hooks.reload)().map_err(OperatorRefusal::Invalid)?;
            self.components.local.mesh.reload().map_err(|e| OperatorRefusal::Invalid(e.to_string()))?;
            Ok(reloaded)
        })
    }

    fn lifecycle(&self) -> Option<&dyn isochrone_command::admin::LifecycleOperator> {
        Some(self)
    }

    fn leave(&self) -> BoxFuture<'_, Result<(), OperatorRefusal>> {
        Box::pin(async move {
            (self.hooks.leave)();
            Ok(())
        })
    }

    fn upgrade(&self) -> BoxFuture<'_, Result<isochrone_command::admin::UpgradeReport, OperatorRefusal>> {
        Box::pin(async { Ok(self.components.membership.formats.survey(&self.components.local.mesh, &self.components.local.council).await) })
    }

    fn finish_upgrade(&self) -> BoxFuture<'_, Result<isochrone_command::admin::UpgradeReport, OperatorRefusal>> {
        Box::pin(self.components.membership.formats.finish(&self.components.local.mesh, &self.components.local.council))
    }

    fn backup(&self, step: bytes::Bytes) -> BoxFuture<'_, Result<bytes::Bytes, OperatorRefusal>> {
        Box::pin(async move { Ok(crate::backup::take_step(&self.components.backup, &step).await?) })
    }

    fn describe_backup_step(&self, step: &[u8]) -> Option<String> {
        crate::backup::describe_restore_step(step)
    }

    fn strong(&self) -> Result<StrongReport, OperatorRefusal> {
        Ok(self.components.strong_path.strong_report())
    }

    fn namespaces(&self) -> Vec<isochrone_command::admin::NamespaceUsage> {
        self.components.operator.namespace_usage()
    }

    fn replication(&self) -> Result<ReplicationReport, OperatorRefusal> {
        Ok(self.components.anti_entropy.replication_report())
    }

    fn repair(&self, request: RepairRequest) -> BoxFuture<'_, Result<watch::Receiver<RepairProgress>, OperatorRefusal>> {
        Box::pin(std::future::ready(self.components.anti_entropy.begin_repair(request)))
    }

    fn emulation(&self) -> Option<serde_json::Value> {
        self.hooks.emulation.as_ref().map(EmulatedNetwork::show)
    }

    fn set_emulation(&self, wanted: serde_json::Value) -> Result<serde_json::Value, OperatorRefusal> {
        let Some(network) = &self.hooks.emulation else {
            return Err(OperatorRefusal::NotFound("network emulation is off: `emulation.enabled` is not set".to_owned()));
        };
        network.change(wanted).map_err(|error| OperatorRefusal::Invalid(error.to_string()))?;
        Ok(network.show())
    }
}
