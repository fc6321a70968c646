//! Until an operator finishes an upgrade, nothing is written that the previous release cannot read.
//!
//! The *stage* holds the cluster format that may be written. It is a fact in the store, and is raised by a bootstrap, by `upgrade finish`
//! and by another member's stage. Only 0.5.0 may run beside this release, so the format of 0.5.0 is always allowed.
//!
//! The stage is not in the council's log, because an older daemon could not apply a command that it does not know.

mod report;
mod retries;
mod stage;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_command::admin::{OperatorRefusal, UpgradeReport, UpgradeState};
use isochrone_council::{Council, CouncilId};
use isochrone_gossip::{Call, Mesh, PeerBytes, Refused};
use isochrone_ident::{NodeId, WallClock, lock};
use isochrone_store::internal::ReplicaStore;
use isochrone_store::{Durability, FactKey, Store, WriteError, WriteSet};
use serde::{Deserialize, Serialize};

pub(crate) use self::retries::IdempotentRequest;
use self::stage::UpgradeStage;
use crate::cluster::format::{FORMAT_MAX, INDEXED_COLLECTIONS};
use crate::cluster::identity::{self, IdentityError};
use crate::options::NodeOptions;
use crate::wire;
use crate::wire::refusal::PeerRefusal;

const STAGE: FactKey = FactKey::fixed("upgrade");
static BUILD_COMMIT: std::sync::OnceLock<&str> = std::sync::OnceLock::new();

/// Sets the commit that upgrade reports show beside the version. The binary passes it in, so that a new commit does not rebuild this crate.
pub fn set_build_commit(commit: &'static str) {
    BUILD_COMMIT.get_or_init(|| commit);
}

/// The commit from [`set_build_commit`], or `unknown`.
#[must_use]
pub fn build_commit() -> &'static str {
    BUILD_COMMIT.get().copied().unwrap_or("unknown")
}

/// The version with the commit as semver build metadata, such as `0.4.0+1a2b3c4`.
fn build_version() -> String {
    let version = env!("CARGO_PKG_VERSION");
    BUILD_COMMIT.get().map_or_else(|| version.to_owned(), |commit| format!("{version}+{commit}"))
}

/// Once all members have responded, they are polled again after this multiple of `replication.resend_max`.
const IDLE_POLL_FACTOR: u32 = 30;

/// A member's release and upgrade stage. Both the request and the response of [`wire::UPGRADE`].
#[derive(Debug, Serialize, Deserialize)]
struct ReleaseInfo {
    /// Identifies the cluster. A daemon that lost its disk may have bootstrapped another one under the same node id (M9), and its stage
    /// must be ignored.
    council: CouncilId,
    version: String,
    format_max: u32,
    /// The stage on the sender's disk.
    stage: UpgradeStage,
}

/// The result of querying a member's release.
#[derive(Debug)]
enum PeerRelease {
    Reported(ReleaseInfo),
    /// The member does not have the upgrade service, so it is older than 0.3.0.
    Older,
}

/// Tracks the cluster format that this daemon may write, and keeps it in sync with the other members.
pub(crate) struct FormatGate {
    store: Store,
    wall: WallClock,
    /// Updated only after the stage is on disk.
    stage: std::sync::Mutex<UpgradeStage>,
    /// Follows `stage`, for the fast path.
    pub(crate) format: Arc<AtomicU32>,
    /// Held while the stage is written to disk.
    raising: tokio::sync::Mutex<()>,
    deadline: Duration,
    pause: Duration,
    /// How long a request may be retried, including the allowed clock skew between members.
    retry_window_ms: u64,
}

impl FormatGate {
    /// Loads the stage from the store. Call it before anything is written to the store.
    pub(crate) async fn load(store: &Store, wall: &WallClock, options: &NodeOptions) -> Result<Arc<Self>, IdentityError> {
        let stage = identity::read(store, &STAGE, "cluster format")?.unwrap_or(UpgradeStage::UNKNOWN);
        if stage.format > FORMAT_MAX {
            return Err(IdentityError::NewerFormat(stage.format));
        }
        activate_stage(store, stage);
        let gate = Arc::new(Self {
            store: store.clone(),
            wall: Arc::clone(wall),
            format: Arc::new(AtomicU32::new(stage.format)),
            stage: stage.into(),
            raising: tokio::sync::Mutex::default(),
            deadline: options.propose_deadline,
            pause: options.backoff.1,
            retry_window_ms: options.idempotency_ttl.as_millis() as u64 + options.clock.ahead_ms_max,
        });
        // A new daemon first asks the members, in `follow`.
        if identity::has_run(store)? {
            gate.raise(stage.supported(wall())).await?;
        }
        // This starts the migration of the evictable keys that an older release has stored.
        store.allow_cache_files(true);
        Ok(gate)
    }

    fn stage(&self) -> UpgradeStage {
        *lock(&self.stage)
    }

    /// Merges a stage into this daemon's; it takes effect once it is on disk.
    async fn raise(&self, heard: UpgradeStage) -> Result<(), WriteError> {
        let _raising = self.raising.lock().await;
        let stage = self.stage().merge(heard).at_most(FORMAT_MAX);
        if stage != self.stage() {
            let facts = vec![(STAGE, Some(wire::encode(&stage)))];
            self.store.commit(WriteSet { facts, durability: Durability::AtOnce, ..WriteSet::default() }).await?;
            activate_stage(&self.store, stage);
            *lock(&self.stage) = stage;
            self.format.store(stage.format, Ordering::Release);
        }
        Ok(())
    }

    /// Enables the newest format when this daemon bootstraps a cluster. A new cluster has no release to downgrade to.
    pub(crate) async fn bootstrap(&self) -> Result<(), WriteError> {
        self.raise(UpgradeStage::of(FORMAT_MAX)).await
    }

    fn release_info(&self, council: CouncilId) -> Bytes {
        wire::encode(&ReleaseInfo { council, version: build_version(), format_max: FORMAT_MAX, stage: self.stage() })
    }

    /// Serves [`wire::UPGRADE`]. Responds once the peer's stage is merged and on disk.
    pub(crate) async fn serve(&self, council: CouncilId, body: &PeerBytes) -> Result<Bytes, Refused> {
        let heard: ReleaseInfo = wire::read(body).map_err(|error| Refused(error.to_string()))?;
        if heard.council != council {
            return Err(Refused("this daemon is not in that cluster".to_owned()));
        }
        self.raise(heard.stage).await.map_err(|error| Refused(error.to_string()))?;
        Ok(self.release_info(council))
    }

    /// Exchanges stages with one member. Returns `None` on failure.
    async fn exchange(&self, mesh: &Mesh, council: CouncilId, member: NodeId) -> Option<PeerRelease> {
        let response = match mesh.ask(member, Call::new(wire::UPGRADE, self.release_info(council), self.deadline)).await {
            Err(error) if PeerRefusal::of(&error) == Some(PeerRefusal::NoService) => return Some(PeerRelease::Older),
            response => wire::read::<ReleaseInfo>(&response.ok()?).ok()?,
        };
        self.raise(response.stage).await.ok()?;
        Some(PeerRelease::Reported(response))
    }

    /// Queries every member, including this daemon, and builds the upgrade report.
    pub(crate) async fn survey(&self, mesh: &Mesh, council: &Council) -> UpgradeReport {
        let state = council.state();
        let found = join_all(state.members.values().map(|member| self.exchange(mesh, state.council, member.node))).await;
        let members = state.members.values().zip(found).map(|(member, found)| report::row(member, found));
        report::of(members.collect(), self.stage().format)
    }

    /// Raises the cluster format on every member, if all of them support it. Idempotent.
    pub(crate) async fn finish(&self, mesh: &Mesh, council: &Council) -> Result<UpgradeReport, OperatorRefusal> {
        let before = self.survey(mesh, council).await;
        match before.state {
            UpgradeState::Waiting => return Err(OperatorRefusal::Conflict(before.sentence)),
            UpgradeState::Finished => return Ok(before),
            UpgradeState::Ready => {}
        }
        self.raise(UpgradeStage::of(FORMAT_MAX)).await.map_err(|error| OperatorRefusal::OutcomeUnknown(error.to_string()))?;
        tracing::info!(format = FORMAT_MAX, "an operator has finished the upgrade");
        Ok(self.survey(mesh, council).await)
    }

    /// Polls the other members for their stage until the newest format is enabled. A member's restart changes the council's state, which
    /// triggers the next poll.
    pub(crate) async fn follow(self: Arc<Self>, mesh: Mesh, council: Council) {
        let mut changed = council.changed();
        // A joining daemon asks as soon as it knows whom to ask, so that it has the format by the time it is ready.
        while council.state().members.is_empty() && changed.changed().await.is_ok() {}
        while self.stage().format < FORMAT_MAX {
            changed.mark_unchanged();
            let members = self.survey(&mesh, &council).await.members;
            for member in members.iter().filter(|member| report::is_unsupported(member)) {
                tracing::error!(node = %member.node, region = %member.region, "a member {}", report::UNSUPPORTED);
            }
            let is_raised = self.raise(self.stage().supported((self.wall)())).await.is_ok();
            let all_responded = is_raised && members.iter().all(|member| member.release.is_some());
            tokio::time::sleep(self.pause).await;
            if all_responded {
                let _ = tokio::time::timeout(self.pause * IDLE_POLL_FACTOR, changed.changed()).await;
            }
        }
    }
}

fn activate_stage(store: &Store, stage: UpgradeStage) {
    store.allow_indexed_collections(stage.format >= INDEXED_COLLECTIONS);
    metrics::gauge!("isochrone_node_cluster_format").set(stage.format);
}

#[cfg(test)]
mod tests {
    use isochrone_pins::{MessagePins, StreamKind};

    use super::*;

    #[test]
    fn m3_the_stage_keeps_its_bytes() {
        MessagePins::default().exchange::<ReleaseInfo, ReleaseInfo>("upgrade", StreamKind::Call(wire::UPGRADE.0)).check("upgrade");
    }
}
