//! The leader's reconciliation loop. It keeps the Raft voters and learners in line with the members, and the placement in line with
//! members, width and round trips. Every step rereads the state, and the next leader can safely repeat it.
//!
//! ```text
//!   members --> learners --> caught up --> voters (one change at a time)
//!   members away for too long --> Retire (one at a time, see `absence`)
//!   members, width, round trips --> new tables (see `epochs`) --> BeginEpoch --> Moved(strong)
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isochrone_ident::NodeId;
use openraft::rt::WatchReceiver;
use openraft::{ChangeMembers, Precondition, ServerState};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::absence::{MemberAbsences, RetireBlocker, can_retire, sees_majority};
use crate::command::{Command, Member, SlotClass};
use crate::compaction::LogCompaction;
use crate::election::is_active_leader;
use crate::epochs::EpochPlanner;
use crate::log_entry::LogCommand;
use crate::propose::CommandProposer;
use crate::raft::{RaftMetrics, RaftNode};
use crate::state::ClusterState;
use crate::tables::begin_command;
use crate::voters::{Hints, choose};

/// The interval between reconciliation steps.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(100);
/// A learner this many entries behind the log, or fewer, may become a voter.
const LAG_MAX: u64 = 16;

/// The leader's task. It runs on every node, and only tracks absences and compacts the log while another leads.
pub(crate) struct LeaderDriver {
    proposer: CommandProposer,
    absences: MemberAbsences,
    /// When this node became the leader.
    leader_since: Option<Instant>,
    /// Since when this leader has seen a majority of the members alive. Absences count from this time at the earliest.
    majority_since: Option<Instant>,
    /// The last logged reason for keeping each overdue member.
    retire_blockers: BTreeMap<NodeId, RetireBlocker>,
    epochs: EpochPlanner,
    compaction: LogCompaction,
    max_wait: Duration,
}

impl LeaderDriver {
    pub(crate) fn new(proposer: CommandProposer, absences: MemberAbsences) -> Self {
        let max_wait = proposer.options.timers.lease * 2;
        let (leader_since, majority_since, retire_blockers) = (None, None, BTreeMap::new());
        let compaction = LogCompaction::default();
        Self { proposer, absences, leader_since, majority_since, retire_blockers, epochs: EpochPlanner::default(), compaction, max_wait }
    }

    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let mut changed = self.proposer.sender.published.changed();
        loop {
            tokio::select! {
                biased;
                _ = stop.wait_for(|&stop| stop) => return,
                _ = changed.changed() => {}
                () = sleep(RECONCILE_INTERVAL) => {}
            }
            tokio::select! {
                biased;
                _ = stop.wait_for(|&stop| stop) => return,
                () = self.reconcile() => {}
            }
        }
    }

    async fn reconcile(&mut self) {
        let metrics = self.proposer.raft.metrics().borrow_watched().clone();
        let state = self.proposer.sender.published.state();
        self.track_absences(&state);
        self.epochs.observe(&state);
        self.compaction.step(&self.proposer.raft, &state).await;
        if metrics.state != ServerState::Leader || !state.is_founded() {
            self.reset();
            return;
        }
        self.leader_since.get_or_insert_with(Instant::now);
        if self.align_membership(&metrics, &state).await {
            return;
        }
        match self.next_retirement(&metrics, &state) {
            Some(retirement) => self.retire(retirement).await,
            None => self.align_placement(&state).await,
        }
    }

    fn reset(&mut self) {
        (self.leader_since, self.majority_since) = (None, None);
        self.retire_blockers.clear();
        self.proposer.meters.overdue.set(0.0);
        self.epochs.reset();
    }

    fn is_alive(&self, node: NodeId) -> bool {
        node == self.proposer.options.me.node || self.proposer.options.observations.alive(node)
    }

    /// Updates the absence times. Every node tracks them so that it can report them, but only the leader acts on them.
    fn track_absences(&self, state: &ClusterState) {
        self.absences.observe(state.members.keys().copied(), |node| self.is_alive(node));
        let longest = self.absences.all().into_values().max().unwrap_or_default();
        self.proposer.meters.away_longest.set(longest.as_secs_f64());
    }

    /// Picks the longest-absent member that is overdue and can be retired (E7). A leader that has lost its quorum, or sees only a
    /// minority of the members, may itself be the partitioned one. Its absence times are then meaningless, and restart when it recovers.
    fn next_retirement(&mut self, metrics: &RaftMetrics, state: &ClusterState) -> Option<Command> {
        let options = &self.proposer.options;
        if !is_active_leader(metrics, options.timers.lease) || !sees_majority(state, |node| self.is_alive(node)) {
            self.majority_since = None;
            return None;
        }
        let begin = *self.majority_since.get_or_insert_with(Instant::now);
        let overdue = self.absences.longer_than(options.away_max, begin);
        let mut retire_blockers = BTreeMap::new();
        let counts = if overdue.is_empty() { BTreeSet::new() } else { options.observations.replica_counts(&state.file.text) };
        let mut chosen = None;
        for node in overdue {
            match can_retire(state, node, &counts, |node| self.is_alive(node)) {
                Ok(()) => chosen = chosen.or_else(|| state.members.get(&node)),
                Err(why) => drop(retire_blockers.insert(node, why)),
            }
        }
        self.log_retire_blockers(retire_blockers);
        chosen.map(|member| Command::Retire { node: member.node, store: member.store })
    }

    /// Logs each overdue member that is kept, once per reason.
    fn log_retire_blockers(&mut self, retire_blockers: BTreeMap<NodeId, RetireBlocker>) {
        self.proposer.meters.overdue.set(retire_blockers.len() as f64);
        for (node, why) in retire_blockers.iter().filter(|&(node, why)| self.retire_blockers.get(node) != Some(why)) {
            tracing::warn!(%node, %why, "not retiring a member that has been away for too long");
        }
        self.retire_blockers = retire_blockers;
    }

    async fn retire(&self, retirement: Command) {
        if let Command::Retire { node, store } = &retirement {
            let away_max = self.proposer.options.away_max;
            tracing::warn!(%node, %store, ?away_max, "retiring a member that has been away for too long: it starts over when it comes back");
        }
        match self.proposer.propose(retirement, self.max_wait).await {
            Ok(_) => self.proposer.meters.retired.increment(1),
            Err(error) => tracing::debug!(%error, "retirement failed; will retry"),
        }
    }

    /// Takes one step to bring the Raft membership in line with the members. Returns false if no change is needed.
    async fn align_membership(&mut self, metrics: &RaftMetrics, state: &ClusterState) -> bool {
        let Some(change) = self.next_change(metrics, state) else { return false };
        tracing::info!(?change, "changing the council's membership");
        let is_current = Precondition::LastMembershipLogId { last_membership_log_id: *metrics.membership_config.log_id() };
        let changing = Box::pin(self.proposer.raft.change_membership_if(change, true, [is_current]));
        match timeout(self.max_wait, changing).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => tracing::debug!(%error, "the council's membership change failed; will retry"),
            Err(_) => tracing::debug!("the council's membership change timed out; will retry"),
        }
        true
    }

    fn next_change(&self, metrics: &RaftMetrics, state: &ClusterState) -> Option<ChangeMembers<NodeId, RaftNode>> {
        let membership = metrics.membership_config.membership();
        // An interrupted change of voters leaves a joint configuration. The engine would add a third voter set to it, which members reject.
        if let [_, goal] = membership.get_joint_config().as_slice() {
            return Some(ChangeMembers::ReplaceAllVoters(goal.clone()));
        }
        let raft_nodes: BTreeMap<NodeId, RaftNode> = membership.nodes().map(|(&node, &raft_node)| (node, raft_node)).collect();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let new: BTreeMap<NodeId, RaftNode> =
            state.members.values().filter(|m| !raft_nodes.contains_key(&m.node)).map(|m| (m.node, RaftNode { store: m.store })).collect();
        if !new.is_empty() {
            return Some(ChangeMembers::AddNodes(new));
        }
        let wanted = self.wanted_voters(metrics, state, &voters);
        if !wanted.is_empty() && wanted != voters {
            return Some(ChangeMembers::ReplaceAllVoters(wanted));
        }
        let is_gone = |node: &NodeId, raft_node: RaftNode| state.members.get(node).is_none_or(|m| m.store != raft_node.store);
        let gone: BTreeSet<NodeId> = raft_nodes
            .into_iter()
            .filter(|&(node, raft_node)| is_gone(&node, raft_node) && !voters.contains(&node))
            .map(|(node, _)| node)
            .collect();
        (!gone.is_empty()).then_some(ChangeMembers::RemoveNodes(gone))
    }

    fn wanted_voters(&self, metrics: &RaftMetrics, state: &ClusterState, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let down = self.down_for_long();
        let me = self.proposer.options.me.node;
        let membership = metrics.membership_config.membership();
        let is_in_membership = |m: &Member| membership.get_node(&m.node).is_some_and(|raft_node| raft_node.store == m.store);
        let ready = |node: NodeId| voters.contains(&node) || (has_caught_up(metrics, node) && !down.contains(&node));
        let members: Vec<&Member> = state.members.values().filter(|m| is_in_membership(m) && ready(m.node)).collect();
        // A member that is about to be removed hands over its vote first, because it may be the only voter.
        choose(&members, Hints { current: voters, leader: Some(me), down: &(&down | &state.moved_away()) })
    }

    fn down_for_long(&self) -> BTreeSet<NodeId> {
        let long = self.proposer.options.replace_voter_after;
        self.leader_since.map(|begin| self.absences.longer_than(long, begin)).into_iter().flatten().collect()
    }

    /// Begins a new epoch if the placement is out of date. The daemons that receive slots report their moves as complete. With
    /// `completes_strong`, no daemon moves strong slots, so their moves are completed here.
    async fn align_placement(&mut self, state: &ClusterState) {
        if self.proposer.options.completes_strong
            && let Some(moved) = strong_moves(state)
        {
            return self.propose(moved.into()).await;
        }
        if let Some((cause, tables)) = self.epochs.next(state, &self.proposer.options) {
            self.proposer.meters.epoch(cause.label());
            tracing::info!(?cause, "beginning a placement epoch");
            self.propose(begin_command(state, tables)).await;
        }
    }

    async fn propose(&self, command: LogCommand) {
        let name = command.name();
        if let Err(error) = self.proposer.propose(command, self.max_wait).await {
            tracing::debug!(command = name, %error, "proposal failed; will retry");
        }
    }
}

fn strong_moves(state: &ClusterState) -> Option<Command> {
    let strong = &state.placement.strong;
    let moved = || Command::Moved { class: SlotClass::Strong, from: strong.epoch, slots: strong.moving_slots().collect() };
    strong.is_moving().then(moved)
}

fn has_caught_up(metrics: &RaftMetrics, node: NodeId) -> bool {
    let matched = metrics.replication.as_ref().and_then(|all| all.get(&node)).copied().flatten();
    match (matched, metrics.last_log_index) {
        (Some(matched), Some(last)) => matched.index + LAG_MAX >= last,
        _ => node == metrics.id,
    }
}
