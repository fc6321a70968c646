//! Heartbeats and elections, from seeded timers.
//!
//! ```text
//!   heard the leader ---- lease + half a round trip + random ----> pre-vote round
//!        ^                                                          |          |
//!        +------------------ a voter heard the leader --------------+   a majority would vote
//!                                                                              |
//!                                                                      term + 1, vote (openraft)
//! ```
//!
//! Pre-vote (Ongaro 2014, section 9.6) keeps a partitioned member from raising its term, so it does not depose the leader when it
//! returns. Each random wait is drawn afresh from the council's own seed.
//!
//! No election starts while the journal is busy. On slow disks it would cancel the one before, whose votes are still being written.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_ident::{NodeId, lock};
use openraft::rt::WatchReceiver;
use openraft::{Instant as _, ServerState};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::command::Member;
use crate::journal::JournalActivity;
use crate::message::{CouncilRequest, CouncilResponse, PreVote};
use crate::meters::CouncilMeters;
use crate::network::CouncilSender;
use crate::options::{CouncilOptions, Timers};
use crate::raft::{CouncilRaft, RaftMetrics, RaftTypes};

/// When this node last heard from the leader or a candidate.
#[derive(Clone, Default)]
pub(crate) struct LeaderContact(Arc<Mutex<ContactTimes>>);

#[derive(Clone, Copy, Default)]
struct ContactTimes {
    leader: Option<Instant>,
    contact: Option<Instant>,
    /// The deadline of this node's own pre-vote, if one is in progress.
    pre_vote_until: Option<Instant>,
}

impl LeaderContact {
    fn at(&self) -> ContactTimes {
        *lock(&self.0)
    }

    /// Records that a message from the leader was accepted.
    pub(crate) fn leader(&self) {
        let now = Some(Instant::now());
        *lock(&self.0) = ContactTimes { leader: now, contact: now, pre_vote_until: None };
    }

    /// Records that this node voted for a candidate, which resets the election timer.
    pub(crate) fn candidate(&self) {
        lock(&self.0).contact = Some(Instant::now());
    }

    fn pre_vote(&self, until: Option<Instant>) {
        lock(&self.0).pre_vote_until = until;
    }

    fn is_pre_voting(&self) -> bool {
        self.at().pre_vote_until.is_some_and(|until| Instant::now() < until)
    }

    /// Whether the leader was heard within `lease`.
    pub(crate) fn leader_within(&self, lease: Duration) -> bool {
        self.at().leader.is_some_and(|at| at.elapsed() <= lease)
    }
}

/// Whether this node is the leader and a majority acknowledged it within `lease`, so that it may accept proposals. A sole voter or a
/// newly elected leader always may.
pub(crate) fn is_active_leader(metrics: &RaftMetrics, lease: Duration) -> bool {
    let answered = || metrics.last_quorum_acked.is_none_or(|at| at.elapsed() <= lease);
    let alone = || metrics.membership_config.voter_ids().count() == 1;
    metrics.state == ServerState::Leader && (alone() || answered())
}

/// Whether to grant a pre-vote to `from`. If two nodes with equal logs run a pre-vote at once, the greater id wins, to avoid a split
/// vote.
pub(crate) fn grants_pre_vote(
    raft: &CouncilRaft,
    leader_contact: &LeaderContact,
    timers: &Timers,
    from: NodeId,
    pre_vote: &PreVote,
) -> bool {
    let metrics = raft.metrics().borrow_watched().clone();
    if is_active_leader(&metrics, timers.lease) || leader_contact.leader_within(timers.lease) {
        return false;
    }
    let last = raft.data_metrics().borrow_watched().last_log;
    let mine_first = leader_contact.is_pre_voting() && metrics.id > from && last == pre_vote.last;
    pre_vote.term >= metrics.current_term && pre_vote.last >= last && !mine_first
}

/// The task that sends heartbeats and starts elections.
pub(crate) struct ElectionTimer {
    pub(crate) raft: CouncilRaft,
    pub(crate) sender: CouncilSender,
    pub(crate) leader_contact: LeaderContact,
    pub(crate) meters: CouncilMeters,
    journal: JournalActivity,
    me: NodeId,
    options: CouncilOptions,
    rng: StdRng,
    waited_from: Option<Instant>,
    election_at: Instant,
    leader: Option<NodeId>,
}

impl ElectionTimer {
    pub(crate) fn new(
        raft: CouncilRaft,
        sender: CouncilSender,
        leader_contact: LeaderContact,
        meters: CouncilMeters,
        journal: JournalActivity,
        options: CouncilOptions,
    ) -> Self {
        let mut rng = StdRng::seed_from_u64(options.seed ^ 0x9d5e_11fe);
        let wait = options.timers.lease + options.timers.spread.mul_f64(rng.random());
        let election_at = Instant::now() + wait;
        let me = options.me.node;
        Self { raft, sender, leader_contact, meters, journal, me, options, rng, waited_from: None, election_at, leader: None }
    }

    /// Runs until `stop` is signalled.
    pub(crate) async fn run(mut self, mut stop: watch::Receiver<bool>) {
        let metrics = self.raft.metrics();
        loop {
            let now = metrics.borrow_watched().clone();
            if let Err(fatal) = &now.running_state {
                return self.on_raft_stopped(fatal, &stop);
            }
            let pause = self.tick(&now).await;
            tokio::select! {
                biased;
                _ = stop.changed() => return,
                () = sleep(pause) => {}
            }
        }
    }

    fn on_raft_stopped(&self, why: &openraft::errors::Fatal<RaftTypes>, stop: &watch::Receiver<bool>) {
        if !*stop.borrow() {
            (self.options.on_fatal)(format!("council engine: {why}"));
        }
    }

    /// Sends a heartbeat or starts an election if one is due. Returns the time until the next tick.
    async fn tick(&mut self, metrics: &RaftMetrics) -> Duration {
        self.measure(metrics);
        let heartbeat = self.options.timers.heartbeat;
        let votes = is_voter(metrics, &self.options.me);
        match metrics.state {
            ServerState::Leader => {
                let _ = self.raft.trigger().heartbeat().await; // fails only when the engine has stopped, which the next tick sees
                heartbeat
            }
            ServerState::Follower | ServerState::Candidate if votes => {
                self.follow(metrics).await;
                self.election_at.saturating_duration_since(Instant::now()).min(heartbeat)
            }
            _ => heartbeat,
        }
    }

    fn measure(&mut self, metrics: &RaftMetrics) {
        let flag = |yes: bool| f64::from(u8::from(yes));
        let state = self.sender.published.state();
        self.meters.is_leader.set(flag(metrics.state == ServerState::Leader));
        self.meters.is_voter.set(flag(state.voters.contains(&self.me)));
        self.meters.has_leader.set(flag(metrics.current_leader.is_some()));
        self.meters.term.set(metrics.current_term as f64);
        self.meters.members.set(state.members.len() as f64);
        let purged = metrics.purged.map_or(0, |id| id.index + 1);
        self.meters.log_entries.set(metrics.last_log_index.map_or(0, |last| (last + 1).saturating_sub(purged)) as f64);
        if metrics.current_leader.is_some() && metrics.current_leader != self.leader {
            self.leader = metrics.current_leader;
            self.meters.leader_changes.increment(1);
            tracing::info!(leader = ?self.leader, term = metrics.current_term, "the council has a leader");
        }
    }

    async fn follow(&mut self, metrics: &RaftMetrics) {
        let contact = self.leader_contact.at().contact;
        if contact > self.waited_from {
            self.waited_from = contact;
            self.election_at = contact.unwrap_or_else(Instant::now) + self.election_timeout();
        }
        if self.journal.is_busy() {
            self.election_at = self.election_at.max(Instant::now() + self.random());
        } else if is_sole_voter(self.me, metrics) {
            self.elect(metrics).await;
            self.election_at = Instant::now() + self.options.timers.message;
        } else if Instant::now() >= self.election_at {
            self.campaign(metrics).await;
        }
    }

    async fn campaign(&mut self, metrics: &RaftMetrics) {
        self.leader_contact.pre_vote(Some(Instant::now() + self.options.timers.message));
        let supported = self.pre_vote(metrics).await;
        self.leader_contact.pre_vote(None);
        if supported {
            self.elect(metrics).await;
            self.election_at = Instant::now() + self.round_trip() + self.random();
        } else {
            self.election_at = Instant::now() + self.random();
        }
    }

    async fn elect(&self, metrics: &RaftMetrics) {
        tracing::info!(term = metrics.current_term + 1, "starting a council election");
        self.meters.elections.increment(1);
        let _ = self.raft.trigger().elect(false).await; // fails only when the engine has stopped, which the next tick sees
    }

    /// Whether a majority of each current configuration would vote for this node.
    async fn pre_vote(&self, metrics: &RaftMetrics) -> bool {
        let last = self.raft.data_metrics().borrow_watched().last_log;
        let request = CouncilRequest::Canvass(PreVote { term: metrics.current_term + 1, last });
        let configs = metrics.membership_config.membership().get_joint_config().clone();
        let others: BTreeSet<NodeId> = configs.iter().flatten().copied().filter(|&n| n != self.me).collect();
        let max_wait = self.options.timers.message;
        let mut answers: FuturesUnordered<_> = others
            .into_iter()
            .map(|to| {
                let request = &request;
                async move { (to, self.sender.call(to, request, max_wait).await) }
            })
            .collect();
        let mut granted = BTreeSet::from([self.me]);
        let asked = async {
            while !is_majority(&configs, &granted) {
                match answers.next().await {
                    Some((from, Ok(CouncilResponse::Canvass { granted: true }))) => drop(granted.insert(from)),
                    Some(_) => {}
                    None => return false,
                }
            }
            true
        };
        timeout(max_wait, asked).await.unwrap_or(false)
    }

    /// The longest measured round trip from this region to a member's region, or zero if none was measured.
    fn round_trip(&self) -> Duration {
        let measured = self.options.observations.round_trips();
        let state = self.sender.published.state();
        let here = &self.options.me.region;
        let longest = state.members.values().filter_map(|m| measured.between(here, &m.region)).max();
        Duration::from_micros(longest.unwrap_or(0).into()).min(Duration::from_secs(2))
    }

    fn random(&mut self) -> Duration {
        let spread = self.options.timers.spread.max(2 * self.round_trip());
        spread.mul_f64(self.rng.random_range(0.05..1.0))
    }

    fn election_timeout(&mut self) -> Duration {
        self.options.timers.lease + self.round_trip() / 2 + self.random()
    }
}

/// Whether this daemon may start an election (Q15). A daemon that lost its disk replays memberships that name its node with the lost store.
/// If it took that vote for its own, the former bootstrap node would elect itself alone, and fork the log.
pub(crate) fn is_voter(metrics: &RaftMetrics, me: &Member) -> bool {
    let membership = metrics.membership_config.membership();
    membership.voter_ids().any(|node| node == me.node) && membership.get_node(&me.node).is_some_and(|node| node.store == me.store)
}

fn is_sole_voter(me: NodeId, metrics: &RaftMetrics) -> bool {
    metrics.membership_config.voter_ids().eq([me])
}

fn is_majority(configs: &[BTreeSet<NodeId>], granted: &BTreeSet<NodeId>) -> bool {
    configs.iter().all(|config| config.intersection(granted).count() * 2 > config.len())
}
