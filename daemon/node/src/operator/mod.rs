//! The node's side of the admin API: status reports, health, placement plans and the cluster file.

mod apply;
pub(crate) mod file_level;
pub(crate) mod health;
mod namespace_use;
pub(crate) mod origins;
mod placement;
pub(crate) mod plan;
mod removed_namespaces;
pub(crate) mod survey;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;

use isochrone_command::admin::{CouncilView, MemberView, PlacementSummary, ReplicationView, RoundTripsView, StoreView};
use isochrone_council::Role;
use isochrone_ident::{NodeId, lock};
use isochrone_store::Store;

use crate::cluster::local::LocalNode;
use crate::cluster::watermarks::MemberWatermarks;
use crate::erasure::NamespaceEraser;
use crate::eventual::log::OperationLog;
use crate::membership::activation::FileActivation;
use crate::operator::survey::SurveyState;
use crate::strong::path::StrongPath;

/// Builds reports on the node's other parts, and executes operators' requests.
pub(crate) struct AdminService {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) strong_path: Arc<StrongPath>,
    pub(crate) activation: Arc<FileActivation>,
    pub(crate) eraser: Arc<NamespaceEraser>,
    /// Whether this daemon has joined in this run, and its cluster has lacked replicas or voters ever since.
    pub(crate) is_new: std::sync::atomic::AtomicBool,
    pub(crate) survey: SurveyState,
    /// Held while a cluster file is validated, so that concurrent requests use one core.
    pub(crate) validating: Arc<tokio::sync::Mutex<()>>,
    pub(crate) store: Store,
}

impl AdminService {
    pub(crate) fn member_views(&self) -> Vec<MemberView> {
        let (view, peers, voters) = (self.local.view.load_full(), self.local.mesh.peers(), self.local.council.status().voters);
        let head = self.operations.head.borrow().0;
        let backlog: BTreeMap<NodeId, u64> =
            lock(&self.operations.delivery).peers().map(|(peer, sequence)| (peer, head.saturating_sub(sequence.0))).collect();
        let mut members: Vec<MemberView> = view
            .members
            .values()
            .map(|member| MemberView {
                node: member.node.to_string(),
                region: member.region.to_string(),
                zone: member.zone.as_ref().map(ToString::to_string),
                address: member.address.clone(),
                liveness: self.local.liveness(member.node).to_owned(),
                me: member.node == self.local.id(),
                voter: voters.contains(&member.node),
                capacity: member.capacity.hundredths(),
                incarnation: member.incarnation.0,
                round_trip_ms: peers.get(member.node).and_then(|p| p.round_trip).map(|rtt| rtt.as_secs_f64() * 1e3),
                backlog: backlog.get(&member.node).copied(),
            })
            .collect();
        members.sort_by(|a, b| (&a.region, &a.node).cmp(&(&b.region, &b.node)));
        members
    }

    pub(crate) fn round_trips_view(&self) -> RoundTripsView {
        let mut round_trip_ms: BTreeMap<String, BTreeMap<String, f64>> = BTreeMap::new();
        for (a, b, round_trip) in self.local.mesh.round_trips().cells() {
            let ms = (round_trip.as_secs_f64() * 1e5).round() / 100.0;
            round_trip_ms.entry(a.to_string()).or_default().insert(b.to_string(), ms);
            round_trip_ms.entry(b.to_string()).or_default().insert(a.to_string(), ms);
        }
        RoundTripsView { round_trip_ms }
    }

    pub(crate) fn council_view(&self) -> CouncilView {
        let (status, state) = (self.local.council.status(), self.local.council.state());
        let role = match status.role {
            Role::Leader => "leader",
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Learner => "learner",
            Role::Stopped => "none",
        };
        CouncilView {
            role: role.to_owned(),
            leader: status.leader.map(|n| n.to_string()),
            term: status.term,
            applied: state.applied,
            revision: state.file.revision,
        }
    }

    pub(crate) fn placement_summary(&self) -> PlacementSummary {
        let placement = &self.local.view.load().placement;
        PlacementSummary {
            epoch_eventual: placement.eventual.epoch.0,
            epoch_strong: placement.strong.epoch.0,
            slots_moving: (placement.eventual.moving_slots().count() + placement.strong.moving_slots().count()) as u64,
        }
    }

    pub(crate) fn replication_view(&self) -> ReplicationView {
        let stats = self.store.stats();
        let oldest = self.store.log_after(isochrone_replica::Sequence(stats.last_sequence.0.saturating_sub(stats.log_entries)), 1);
        let oldest = oldest.ok().and_then(|page| page.operations.into_iter().next());
        let oldest_ms = oldest.map(|logged| self.local.now().millis().saturating_sub(logged.version.hlc.wall().millis()));
        ReplicationView { backlog: stats.log_entries, oldest_ms }
    }

    pub(crate) fn store_view(&self) -> StoreView {
        let stats = self.store.stats();
        StoreView {
            keys: stats.keys,
            bytes: stats.bytes,
            disk_bytes: stats.bytes.saturating_sub(stats.unwritten_bytes) + stats.log_bytes + stats.answers_bytes,
            disk_bytes_max: self.local.options.disk_bytes_max,
        }
    }
}
