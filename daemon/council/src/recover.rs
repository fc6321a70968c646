//! Disaster recovery after a majority of the voters is permanently lost. The survivors bootstrap a new council from one survivor's
//! journal.
//!
//! ```text
//!   journal here --whole log--> state --give up the lost--> new council of one voter --file--> the other survivors' journals
//!                                 |
//!                                 +--> Recovery: what may be lost, for the operator to confirm
//! ```
//!
//! Recovery edits the journals of stopped daemons, because every online change needs a majority. It replays the whole log, including
//! entries that may not have been committed, just as the daemon with the longest log would after winning an election. An acknowledged
//! change is therefore lost only if no survivor has it.
//!
//! The new council has a new id, and the lost members are removed from it. It rejects messages from the old council, and the lost daemons
//! cannot rejoin. If they still run somewhere, they form a separate cluster, and nothing can prevent that. They must be shut down
//! permanently first.
//!
//! The only voter is the daemon whose journal was used. As the leader, it then adds the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isochrone_ident::{NodeId, Slot, StoreId};
use isochrone_placement::Cut;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redb::Database;
use serde::{Deserialize, Serialize};

use crate::command::{CouncilId, Member, Outcome, Refusal};
use crate::journal::{JournalError, RaftJournal, StoredSnapshot, open, seal};
use crate::meters::CouncilMeters;
use crate::raft::{CouncilMembership, CouncilVote, LeaderId, LogId, RaftNode, SnapshotMeta, StoredMembership};
use crate::state::ClusterState;
use crate::storage::{encode_snapshot, replay};
use crate::tables::give_up_command;

/// The label that a recovery file's checksum covers, in addition to its body.
const FILE_LABEL: &[u8] = b"council recovery";

/// Why recovery failed. The journal is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The journal cannot be read or written.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// This daemon was in no council.
    #[error("this daemon is in no council: there is nothing to recover from here")]
    NotFounded,
    /// This node is not a member.
    #[error("node {0} is not a member of the council recorded in its journal")]
    NotAMember(NodeId),
    /// The daemon itself is among the lost.
    #[error("node {0} is this daemon, so it is not lost")]
    NotLost(NodeId),
    /// The council still has a quorum without the lost members.
    #[error(
        "{left} of {voters} voters are left, a majority, so the council needs no recovery. Start the remaining members, and remove the \
         lost ones one by one with `isochrone members remove --lost`"
    )]
    NotNeeded {
        /// The number of surviving voters.
        left: usize,
        /// The total number of voters.
        voters: usize,
    },
    /// The state machine rejected giving up the lost members.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// The file is not a recovery file, or is corrupt.
    #[error("this is not a recovery file, or it is damaged")]
    BadFile,
    /// The file belongs to another council.
    #[error("the recovery file is for council {found:016x}, but this daemon's council is {expected:016x}")]
    OtherCouncil {
        /// This daemon's council id.
        expected: u64,
        /// The file's council id.
        found: u64,
    },
    /// This daemon was given up in that recovery.
    #[error("this daemon was given up in that recovery: it can join only with an empty data directory")]
    GivenUp,
    /// This daemon's log is more up to date than the one that the file was made from.
    #[error(
        "this daemon's journal ends at entry {mine} of term {my_term}, which is newer than the recovery's entry {theirs} of term \
         {their_term}: recover from this daemon instead"
    )]
    Newer {
        /// The index of this daemon's last entry.
        mine: u64,
        /// The term of that entry.
        my_term: u64,
        /// The index of the recovery's last entry.
        theirs: u64,
        /// The term of that entry.
        their_term: u64,
    },
}

/// A plan for recovering from this daemon's journal.
#[derive(Debug, Clone)]
pub struct Recovery {
    /// The council that is replaced.
    pub old: CouncilId,
    /// The new council.
    pub new: CouncilId,
    /// The index of the last local log entry. Changes committed after it are lost. A survivor with a later entry is the better one to
    /// recover from. A later term counts as later, even with a lower index.
    pub last_index: u64,
    /// The term of that entry.
    pub last_term: u64,
    /// The members that are given up.
    pub lost: Vec<Member>,
    /// The surviving members, including this daemon.
    pub left: Vec<Member>,
    /// The strong replica sets that lose their majority. The other sets lose nothing.
    pub cuts: Vec<Cut>,
    /// The eventual slots without a surviving replica. Their data that only the lost members had is lost.
    pub eventual_lost: Vec<Slot>,
    founding: InitialJournal,
}

/// The new council's initial journal, which every survivor writes.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct InitialJournal {
    /// The council that it replaces.
    old: CouncilId,
    /// The last entry of the old council's log.
    last: LogId,
    snapshot: StoredSnapshot,
}

impl Recovery {
    /// Plans a recovery without changing anything. `seed` determines the new council's id.
    ///
    /// # Errors
    /// [`RecoverError`].
    pub fn look(storage: Database, first: ClusterState, me: NodeId, lost: &BTreeSet<NodeId>, seed: u64) -> Result<Self, RecoverError> {
        let (mut state, last) = read(&journal(storage)?, first, me)?;
        check_lost(&state, me, lost)?;
        let old = state.council;
        let (gone, left): (Vec<Member>, Vec<Member>) = state.members.values().cloned().partition(|member| lost.contains(&member.node));
        let is_lost = |node: NodeId| lost.contains(&node) || !state.members.contains_key(&node);
        let cuts = state.strong_classes().flat_map(|class| class.cuts(is_lost)).collect();
        let eventual_lost = Slot::all().filter(|&slot| state.eventual_classes().any(|class| class.read_set(slot).all(is_lost))).collect();
        give_up(&mut state, lost)?;
        state.council = CouncilId(StdRng::seed_from_u64(seed ^ old.0).random_range(1..=u64::MAX));
        let founding = InitialJournal { old, last, snapshot: found(&mut state, last, me)? };
        let (last_index, last_term) = (last.index, last.leader_id.term);
        Ok(Self { old, new: state.council, last_index, last_term, lost: gone, left, cuts, eventual_lost, founding })
    }

    /// Writes the new council into the journal from which the plan was made.
    ///
    /// # Errors
    /// [`RecoverError::Journal`]. The journal is unchanged, unless the disk has failed.
    pub fn begin(&self, storage: Database) -> Result<(), RecoverError> {
        Ok(journal(storage)?.reset_to(&self.founding.snapshot)?)
    }

    /// Returns the recovery file, from which the other survivors adopt the new council: see [`follow`].
    ///
    /// # Errors
    /// [`RecoverError::Journal`] when it can't be encoded.
    pub fn file(&self) -> Result<Vec<u8>, RecoverError> {
        Ok(seal(FILE_LABEL, &self.founding)?)
    }
}

/// Writes the new council from a recovery file into another survivor's journal. Idempotent.
///
/// # Errors
/// [`RecoverError`].
pub fn follow(storage: Database, first: ClusterState, me: NodeId, file: &[u8]) -> Result<CouncilId, RecoverError> {
    let founding: InitialJournal = open(FILE_LABEL, file, || "recovery".into()).map_err(|_| RecoverError::BadFile)?;
    let new = crate::storage::decode_snapshot(&founding.snapshot.bytes).map_err(|_| RecoverError::BadFile)?;
    let journal = journal(storage)?;
    let (state, mine) = read(&journal, first, me)?;
    if store_of(&new, me) != store_of(&state, me) {
        return Err(RecoverError::GivenUp);
    }
    if state.council == new.council {
        return Ok(new.council);
    }
    if state.council != founding.old {
        return Err(RecoverError::OtherCouncil { expected: state.council.0, found: founding.old.0 });
    }
    let theirs = founding.last;
    if mine > theirs {
        let (my_term, their_term) = (mine.leader_id.term, theirs.leader_id.term);
        return Err(RecoverError::Newer { mine: mine.index, my_term, theirs: theirs.index, their_term });
    }
    journal.reset_to(&founding.snapshot)?;
    Ok(new.council)
}

fn journal(storage: Database) -> Result<RaftJournal, JournalError> {
    let on_fatal = |why: String| tracing::error!(%why, "the council's journal can't be written");
    RaftJournal::open(storage, Arc::new(on_fatal), CouncilMeters::new())
}

fn store_of(state: &ClusterState, node: NodeId) -> Option<StoreId> {
    state.members.get(&node).map(|member| member.store)
}

/// The state after the whole log, and its last entry.
fn read(journal: &RaftJournal, first: ClusterState, me: NodeId) -> Result<(ClusterState, LogId), RecoverError> {
    let state = replay(journal, first)?;
    match journal.last()? {
        Some(_) if state.is_founded() && store_of(&state, me).is_none() => Err(RecoverError::NotAMember(me)),
        Some(last) if state.is_founded() => Ok((state, last)),
        _ => Err(RecoverError::NotFounded),
    }
}

fn check_lost(state: &ClusterState, me: NodeId, lost: &BTreeSet<NodeId>) -> Result<(), RecoverError> {
    if lost.contains(&me) {
        return Err(RecoverError::NotLost(me));
    }
    if let Some(&stranger) = lost.iter().find(|node| !state.members.contains_key(node)) {
        return Err(Refusal::UnknownMember(stranger).into());
    }
    let (voters, left) = (state.voters.len(), state.voters.difference(lost).count());
    if left > voters / 2 { Err(RecoverError::NotNeeded { left, voters }) } else { Ok(()) }
}

fn give_up(state: &mut ClusterState, lost: &BTreeSet<NodeId>) -> Result<(), Refusal> {
    match state.apply(give_up_command(state, lost)) {
        Outcome::Applied { .. } => Ok(()),
        Outcome::Refused(refusal) => Err(refusal),
    }
}

/// Builds the new council's first snapshot. It is one entry and one term past the old log, and has `me` as the only voter.
fn found(state: &mut ClusterState, last: LogId, me: NodeId) -> Result<StoredSnapshot, JournalError> {
    let first = LogId::new(LeaderId { term: last.leader_id.term + 1, node_id: me }, last.index + 1);
    state.voters = BTreeSet::from([me]);
    state.applied = first.index;
    let seats: BTreeMap<NodeId, RaftNode> = store_of(state, me).map(|store| (me, RaftNode { store })).into_iter().collect();
    let membership = StoredMembership::new(Some(first), CouncilMembership::from(seats));
    let meta = SnapshotMeta { last_log_id: Some(first), last_membership: membership };
    Ok(StoredSnapshot { meta, bytes: encode_snapshot(state)? })
}

impl RaftJournal {
    /// Replaces the whole journal with `snapshot`, in one synced transaction.
    fn reset_to(&self, snapshot: &StoredSnapshot) -> Result<(), JournalError> {
        let corrupt = || JournalError::Corrupt { row: "snapshot".into(), why: "it names no entry" };
        let first = snapshot.meta.last_log_id.ok_or_else(corrupt)?;
        let vote = CouncilVote::new(first.leader_id.term, first.leader_id.node_id);
        self.replace(snapshot, &vote, first)
    }
}
