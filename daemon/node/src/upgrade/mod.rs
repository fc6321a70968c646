//! Until an operator finishes an upgrade, nothing is written that the previous release cannot read.
//!
//! ```text
//!   founding, `upgrade finish`, another member --> stage (a fact in the store) --> patches in the write-ahead log
//!                                                                              --> names of requests (`repeats`)
//! ```
//!
//! The stage is not in the council's log, since an older daemon could not follow a log with a command that it does not know.

mod repeats;
mod report;
mod stage;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_council::{Council, CouncilId};
use isochrone_edge::{OperatorRefusal, UpgradeReport, UpgradeState};
use isochrone_gossip::{Call, CallError, Mesh, PeerBytes, Refused};
use isochrone_ident::{NodeId, WallClock, WallMicros, lock};
use isochrone_store::{Durability, FactKey, Store, WriteError, WriteSet};
use serde::{Deserialize, Serialize};

pub(crate) use self::repeats::NamedRequest;
use self::stage::{FORMAT_MAX, PATCHES_AND_OWN_KEYS, UpgradeStage};
use crate::cluster::identity::{self, IdentityError};
use crate::options::NodeOptions;
use crate::wire::{self, NO_SERVICE};

const STAGE: FactKey = FactKey::fixed("upgrade");
/// Members that have all answered are asked again after so many times `replication.resend_max`.
const QUIET_PAUSES: u32 = 30;

/// What members tell each other, as question and as answer.
#[derive(Debug, Serialize, Deserialize)]
struct ReleaseNote {
    /// Whoever has lost its disk may have founded another cluster under the same node id (M9), and is not believed.
    council: CouncilId,
    version: String,
    format_max: u32,
    /// As it is on the sender's disk.
    stage: UpgradeStage,
}

/// What asking a member has shown.
#[derive(Debug)]
enum SurveyedRelease {
    Told(ReleaseNote),
    /// It does not know the question.
    Older,
}

/// The cluster format that this daemon writes, kept equal to the other members'.
pub(crate) struct FormatGate {
    store: Store,
    wall: WallClock,
    started: WallMicros,
    /// Only what is on disk.
    stage: std::sync::Mutex<UpgradeStage>,
    /// Held while the stage goes to disk.
    raising: tokio::sync::Mutex<()>,
    deadline: Duration,
    pause: Duration,
    /// For how long a request may be repeated, by any member's clock.
    repeat_window_ms: u64,
}

impl FormatGate {
    /// Reads the stage, before anything is written to the store.
    pub(crate) fn recall(store: &Store, wall: &WallClock, options: &NodeOptions) -> Result<Arc<Self>, IdentityError> {
        let stage = identity::read(store, &STAGE, "cluster format")?.unwrap_or(UpgradeStage::UNKNOWN);
        if stage.format > FORMAT_MAX {
            return Err(IdentityError::NewerFormat(stage.format));
        }
        put_in_force(store, stage);
        Ok(Arc::new(Self {
            store: store.clone(),
            wall: Arc::clone(wall),
            started: wall(),
            stage: stage.into(),
            raising: tokio::sync::Mutex::default(),
            deadline: options.propose_deadline,
            pause: options.backoff.1,
            repeat_window_ms: options.idempotency_ttl.as_millis() as u64 + options.clock.ahead_ms_max,
        }))
    }

    fn stage(&self) -> UpgradeStage {
        *lock(&self.stage)
    }

    /// Merges a stage into this daemon's; it takes effect once it is on disk.
    async fn raise(&self, heard: UpgradeStage) -> Result<(), WriteError> {
        let _raising = self.raising.lock().await;
        let stage = self.stage().merge(UpgradeStage { format: heard.format.min(FORMAT_MAX), ..heard });
        if stage != self.stage() {
            let facts = vec![(STAGE, Some(wire::encode(&stage)))];
            self.store.commit(WriteSet { facts, durability: Durability::AtOnce, ..WriteSet::default() }).await?;
            put_in_force(&self.store, stage);
            *lock(&self.stage) = stage;
        }
        Ok(())
    }

    /// This daemon founds a cluster, which has no release to go back to.
    pub(crate) async fn found(&self) -> Result<(), WriteError> {
        self.raise(UpgradeStage { format: FORMAT_MAX, ..UpgradeStage::UNKNOWN }).await
    }

    fn note(&self, council: CouncilId) -> Bytes {
        wire::encode(&ReleaseNote { council, version: env!("CARGO_PKG_VERSION").to_owned(), format_max: FORMAT_MAX, stage: self.stage() })
    }

    /// Answers a peer, once what it tells is on disk.
    pub(crate) async fn answer(&self, council: CouncilId, body: &PeerBytes) -> Result<Bytes, Refused> {
        let heard: ReleaseNote = wire::read(body).map_err(|error| Refused(error.to_string()))?;
        if heard.council != council {
            return Err(Refused("this daemon is not in that cluster".to_owned()));
        }
        self.raise(heard.stage).await.map_err(|error| Refused(error.to_string()))?;
        Ok(self.note(council))
    }

    /// Exchanges stages with one member. `None`: that has failed.
    async fn exchange(&self, mesh: &Mesh, council: CouncilId, member: NodeId) -> Option<SurveyedRelease> {
        let ask = |service, body| mesh.ask(member, Call::new(service, body, self.deadline));
        let answer = match ask(wire::UPGRADE, self.note(council)).await {
            Err(CallError::Refused(reason)) if reason.starts_with(NO_SERVICE) => {
                // Only the first release lacks this service too. The second refuses the empty question in other words.
                let Err(CallError::Refused(reason)) = ask(wire::JOURNAL, Bytes::new()).await else { return None };
                self.raise(UpgradeStage { has_met_first_release: reason.starts_with(NO_SERVICE), ..UpgradeStage::UNKNOWN }).await.ok()?;
                return Some(SurveyedRelease::Older);
            }
            answer => wire::read::<ReleaseNote>(&answer.ok()?).ok()?,
        };
        self.raise(answer.stage).await.ok()?;
        Some(SurveyedRelease::Told(answer))
    }

    /// Asks every member, this daemon too.
    pub(crate) async fn survey(&self, mesh: &Mesh, council: &Council) -> UpgradeReport {
        let state = council.state();
        let found = join_all(state.members.values().map(|member| self.exchange(mesh, state.council, member.node))).await;
        let members = state.members.values().zip(found).map(|(member, found)| report::row(member, found));
        report::of(members.collect(), self.stage().format)
    }

    /// Raises the cluster format at every member, if all of them can write it. May be repeated.
    pub(crate) async fn finish(&self, mesh: &Mesh, council: &Council) -> Result<UpgradeReport, OperatorRefusal> {
        let before = self.survey(mesh, council).await;
        match before.state {
            UpgradeState::Waiting => return Err(OperatorRefusal::Conflict(before.sentence)),
            UpgradeState::Finished => return Ok(before),
            UpgradeState::Ready => {}
        }
        let finished = UpgradeStage { format: FORMAT_MAX, finished_at: (self.wall)(), ..UpgradeStage::UNKNOWN };
        self.raise(finished).await.map_err(|error| OperatorRefusal::OutcomeUnknown(error.to_string()))?;
        tracing::info!(format = FORMAT_MAX, "an operator has finished the upgrade");
        Ok(self.survey(mesh, council).await)
    }

    /// Learns the stage from the other members, until it is the last. A member that starts again changes the council's state.
    pub(crate) async fn follow(self: Arc<Self>, mesh: Mesh, council: Council) {
        let mut changed = council.changed();
        while self.stage().format < FORMAT_MAX {
            changed.mark_unchanged();
            let have_answered = self.survey(&mesh, &council).await.members.iter().all(|member| member.release.is_some());
            tokio::time::sleep(self.pause).await;
            if have_answered {
                let _ = tokio::time::timeout(self.pause * QUIET_PAUSES, changed.changed()).await;
            }
        }
    }
}

fn put_in_force(store: &Store, stage: UpgradeStage) {
    store.allow_patches(stage.format >= PATCHES_AND_OWN_KEYS);
    metrics::gauge!("isochrone_node_cluster_format").set(stage.format);
}

#[cfg(test)]
mod tests {
    use isochrone_pins::{MessagePins, StreamKind};

    use super::*;

    #[test]
    fn m3_the_stage_keeps_its_bytes() {
        MessagePins::default().exchange::<ReleaseNote, ReleaseNote>("upgrade", StreamKind::Call(wire::UPGRADE.0)).check("upgrade");
    }
}
