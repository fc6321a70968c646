//! The engine's storage interfaces over the [`RaftJournal`], and the state machine that publishes each new state.
//!
//! The state itself is kept in memory. At startup it is rebuilt from the newest snapshot and the committed log after it.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures_util::{Stream, TryStreamExt};
use isochrone_placement::{PolicyTables, StrongTables};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader, RaftSnapshotBuilder};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::command::Outcome;
use crate::journal::{JournalError, RaftJournal, StoredSnapshot};
use crate::meters::CouncilMeters;
use crate::raft::{CouncilEntry, CouncilVote, LogId, RaftTypes, Snapshot, SnapshotMeta, StoredMembership};
use crate::state::{ClusterState, Retired};
use crate::strong::StrongReplicas;

/// The maximum size of a batch of log entries to read and send. A larger entry is sent on its own.
const BATCH_BYTES_MAX: u64 = 512 * 1024;

/// Vote and log.
#[derive(Clone)]
pub(crate) struct LogStore {
    journal: RaftJournal,
}

impl LogStore {
    pub(crate) const fn new(journal: RaftJournal) -> Self {
        Self { journal }
    }
}

impl RaftLogReader<RaftTypes> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<CouncilEntry>> {
        self.journal.entries(range).map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> io::Result<Option<CouncilVote>> {
        self.journal.vote().map_err(io::Error::other)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<CouncilEntry>> {
        self.journal.entries_within(start..end, BATCH_BYTES_MAX).map_err(io::Error::other)
    }
}

impl RaftLogStorage<RaftTypes> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<RaftTypes>> {
        let purged = self.journal.purged().map_err(io::Error::other)?;
        let last = self.journal.last().map_err(io::Error::other)?;
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &CouncilVote) -> io::Result<()> {
        self.journal.save_vote(vote).map_err(io::Error::other)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.journal.save_committed(committed).map_err(io::Error::other)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.journal.committed().map_err(io::Error::other)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<RaftTypes>) -> io::Result<()>
    where
        I: IntoIterator<Item = CouncilEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.journal.append(entries).map_err(io::Error::other)?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        self.journal.truncate(last_kept.map_or(0, |id| id.index + 1)).map_err(io::Error::other)
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.journal.purge(log_id).map_err(io::Error::other)
    }
}

/// Publishes the latest state for lock-free reads.
#[derive(Clone)]
pub(crate) struct PublishedState {
    state: Arc<ArcSwap<ClusterState>>,
    changed: Arc<watch::Sender<u64>>,
}

impl PublishedState {
    pub(crate) fn new(state: ClusterState) -> Self {
        Self { changed: Arc::new(watch::Sender::new(state.applied)), state: Arc::new(ArcSwap::from_pointee(state)) }
    }

    pub(crate) fn state(&self) -> Arc<ClusterState> {
        self.state.load_full()
    }

    pub(crate) fn changed(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    fn publish(&self, state: &ClusterState) {
        self.state.store(Arc::new(state.clone()));
        self.changed.send_replace(state.applied);
    }
}

/// The versioned snapshot format.
#[derive(Serialize, Deserialize)]
enum VersionedSnapshot {
    V1(ClusterState),
    /// Adds the retired stores, which the state's serialised form omits.
    V2(ClusterState, Retired),
    /// Adds the records of the strong replicas.
    V3(ClusterState, Retired, StrongReplicas),
    /// Adds the tables of policies. It is written only if there are any, which release 0.5.0 never sees.
    V4(ClusterState, Retired, StrongReplicas, PolicyTables, StrongTables),
}

/// The error for bytes that are not a snapshot that this version can install.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InvalidSnapshot;

impl VersionedSnapshot {
    fn of(state: &ClusterState) -> Self {
        if state.policies.groups().is_empty() && state.strong_policies.is_empty() {
            Self::V3(state.clone(), state.retired.clone(), state.strong.clone())
        } else {
            let policies = PolicyTables::clone(&state.policies);
            Self::V4(state.clone(), state.retired.clone(), state.strong.clone(), policies, StrongTables::clone(&state.strong_policies))
        }
    }

    fn into_state(self) -> Result<ClusterState, InvalidSnapshot> {
        let (mut state, retired, strong) = match self {
            Self::V1(state) => (state, Retired::new(), None),
            Self::V2(state, retired) => (state, retired, None),
            Self::V3(state, retired, strong) => (state, retired, Some(strong)),
            Self::V4(mut state, retired, strong, policies, strong_policies) => {
                state.strong_policies = Arc::new(strong_policies);
                state.policies = Arc::new(policies);
                (state, retired, Some(strong))
            }
        };
        state.retired = retired;
        state.strong = strong.unwrap_or_else(|| StrongReplicas::for_old_snapshot(&state.placement.strong, &state.removed));
        let are_in_step =
            state.policies.are_in_step_with(&state.placement.eventual) && state.strong_policies.are_in_step_with(&state.placement.strong);
        if state.strong.match_tables(&state.placement.strong) && are_in_step { Ok(state) } else { Err(InvalidSnapshot) }
    }
}

pub(crate) fn encode_snapshot(state: &ClusterState) -> Result<Vec<u8>, JournalError> {
    postcard::to_vec(&VersionedSnapshot::of(state)).map_err(|_| JournalError::Corrupt { row: "snapshot".into(), why: "can't be encoded" })
}

pub(crate) fn decode_snapshot(bytes: &[u8]) -> Result<ClusterState, InvalidSnapshot> {
    postcard::from_bytes::<VersionedSnapshot>(bytes).map_err(|_| InvalidSnapshot)?.into_state()
}

/// Whether these bytes are a snapshot that this version can install.
pub(crate) fn is_valid_snapshot(bytes: &[u8]) -> bool {
    decode_snapshot(bytes).is_ok()
}

/// The state machine.
pub(crate) struct CouncilMachine {
    journal: RaftJournal,
    meters: CouncilMeters,
    state: ClusterState,
    last_applied: Option<LogId>,
    membership: StoredMembership,
    published: PublishedState,
}

impl CouncilMachine {
    /// Restores the machine from the newest snapshot, or starts from `first` if there is none.
    pub(crate) fn open(journal: &RaftJournal, meters: CouncilMeters, first: ClusterState) -> Result<(Self, PublishedState), JournalError> {
        let published = PublishedState::new(first.clone());
        let mut machine = Self {
            journal: journal.clone(),
            meters,
            state: first,
            last_applied: None,
            membership: StoredMembership::default(),
            published: published.clone(),
        };
        if let Some(kept) = journal.snapshot()? {
            machine.restore(&kept.meta, &kept.bytes)?;
        }
        Ok((machine, published))
    }

    fn restore(&mut self, meta: &SnapshotMeta, bytes: &[u8]) -> Result<(), JournalError> {
        self.state =
            decode_snapshot(bytes).map_err(|_| JournalError::Corrupt { row: "snapshot".into(), why: "its state doesn't decode" })?;
        self.last_applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.published.publish(&self.state);
        Ok(())
    }

    fn apply_one(&mut self, entry: CouncilEntry) -> Option<Outcome> {
        let index = entry.log_id.index;
        self.last_applied = Some(entry.log_id);
        self.state.applied = index;
        match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(proposal) => Some(self.state.apply_entry(proposal, index)),
            EntryPayload::Membership(membership) => {
                self.state.voters = membership.voter_ids().collect();
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                None
            }
        }
    }

    fn encode_snapshot(&self) -> Result<StoredSnapshot, JournalError> {
        let bytes = encode_snapshot(&self.state)?;
        let meta = SnapshotMeta { last_log_id: self.last_applied, last_membership: self.membership.clone() };
        Ok(StoredSnapshot { meta, bytes })
    }
}

/// Returns the state after applying the whole journal, including uncommitted entries. An empty journal gives `first`.
pub(crate) fn replay(journal: &RaftJournal, first: ClusterState) -> Result<ClusterState, JournalError> {
    let (mut machine, _) = CouncilMachine::open(journal, CouncilMeters::new(), first)?;
    let next = machine.last_applied.map_or(0, |id| id.index + 1);
    for entry in journal.entries(next..)? {
        machine.apply_one(entry);
    }
    Ok(machine.state)
}

impl RaftStateMachine<RaftTypes> for CouncilMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotWriter;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.last_applied, self.membership.clone()))
    }

    /// Publishes the state before it responds, so that a proposer finds its change there.
    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<RaftTypes>>> + Unpin + OptionalSend,
    {
        let mut responses = Vec::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcome = self.apply_one(entry);
            if let Some(responder) = responder {
                responses.push((responder, outcome));
            }
        }
        self.published.publish(&self.state);
        self.meters.applied(self.state.applied);
        for (responder, outcome) in responses {
            responder.send(outcome);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotWriter {
        SnapshotWriter { journal: self.journal.clone(), frozen: self.encode_snapshot().map_err(Arc::new) }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, bytes: Vec<u8>) -> io::Result<()> {
        let kept = StoredSnapshot { meta: meta.clone(), bytes };
        self.restore(&kept.meta, &kept.bytes).map_err(io::Error::other)?;
        self.journal.save_snapshot(&kept).map_err(io::Error::other)?;
        self.meters.installed();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let kept = self.journal.snapshot().map_err(io::Error::other)?;
        Ok(kept.map(|kept| Snapshot { meta: kept.meta, snapshot: kept.bytes }))
    }
}

/// Persists a snapshot that was serialized when the builder was created.
pub(crate) struct SnapshotWriter {
    journal: RaftJournal,
    frozen: Result<StoredSnapshot, Arc<JournalError>>,
}

impl RaftSnapshotBuilder<RaftTypes> for SnapshotWriter {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let kept = self.frozen.clone().map_err(io::Error::other)?;
        self.journal.save_snapshot(&kept).map_err(io::Error::other)?;
        Ok(Snapshot { meta: kept.meta, snapshot: kept.bytes })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a panic is how a test reports failure
mod tests {
    use isochrone_ident::ClusterName;

    use super::*;

    #[test]
    fn snapshots_of_earlier_versions_still_read() {
        let state = ClusterState::new(ClusterName::new("c").unwrap());
        for frozen in [VersionedSnapshot::V1(state.clone()), VersionedSnapshot::V2(state.clone(), Retired::new())] {
            assert_eq!(decode_snapshot(&postcard::to_vec(&frozen).unwrap()), Ok(state.clone()));
        }
        assert_eq!(decode_snapshot(&encode_snapshot(&state).unwrap()), Ok(state));
        assert_eq!(decode_snapshot(&[9, 9, 9]), Err(InvalidSnapshot));
    }
}
