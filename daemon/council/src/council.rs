//! [`Council`], a daemon's handle to the Raft group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::{NodeId, lock};
use isochrone_placement::PolicyAssignments;
use openraft::errors::{InitializeError, RaftError};
use openraft::raft::AppendError;
use openraft::rt::WatchReceiver;
use openraft::{ServerState, SnapshotPolicy};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub use crate::propose::{Applied, ProposeError};

use crate::absence::MemberAbsences;
use crate::command::{Command, CouncilId, Member, Outcome, Refusal};
use crate::driver::LeaderDriver;
use crate::election::{ElectionTimer, LeaderContact, grants_pre_vote, is_voter};
use crate::incoming_snapshot::{ChunkVerdict, IncomingSnapshot};
use crate::journal::{JournalActivity, JournalError, RaftJournal};
use crate::log_entry::LogCommand;
use crate::message::{
    AppendResponse, CouncilHeader, CouncilRequest, CouncilResponse, InstallRequest, InstallResponse, ProposalResult, VoteRequest,
    decode_request, decode_response, encode_request, encode_response,
};
use crate::meters::CouncilMeters;
use crate::network::{CouncilSender, Wire, WireError};
use crate::options::CouncilOptions;
use crate::propose::CommandProposer;
use crate::raft::{AppendRequest, CouncilRaft, RaftNode};
use crate::state::ClusterState;
use crate::storage::{CouncilMachine, LogStore, PublishedState};
use crate::tables::{NextTables, begin_command, first_tables, give_up_command};

/// Why the council failed to start. No task is running, and the disk is unchanged except for empty tables in a new database.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The journal is corrupt or can't be read.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// The timers contradict each other.
    #[error("the council's timers are invalid: {0}")]
    Timers(String),
    /// What the journal holds belongs to another cluster.
    #[error("the journal belongs to cluster {found}, not {expected}")]
    OtherCluster {
        /// The configured cluster name.
        expected: String,
        /// The cluster name in the journal.
        found: String,
    },
    /// The Raft engine rejected the journal's contents.
    #[error("the council's Raft engine failed to start: {0}")]
    Engine(String),
}

/// Why bootstrapping failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// This daemon already belongs to a council, or is joining one.
    #[error("this daemon is already part of a council")]
    AlreadyFounded,
    /// The first command was not applied. The bootstrap can be retried.
    #[error("bootstrapping the council: {0}")]
    Propose(#[from] ProposeError),
    /// The Raft engine failed.
    #[error("bootstrapping the council: {0}")]
    Engine(String),
}

/// Why joining failed. Except for a refusal, it can be retried, possibly through another seed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The council refuses this daemon.
    #[error("the council refuses this daemon: {0}")]
    Refused(Refusal),
    /// The seed was unreachable or did not respond.
    #[error("contacting the seed: {0}")]
    Wire(#[from] WireError),
    /// The seed knows no leader.
    #[error("the seed knows no leader of the council")]
    NoLeader,
    /// The seed did not learn the outcome in time.
    #[error("the council did not respond to the seed in time")]
    OutcomeUnknown,
    /// The seed's response is malformed.
    #[error("the seed's response is malformed")]
    Malformed,
}

/// A daemon's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Follows without a vote, or is in no council yet.
    Learner,
    /// Votes and follows.
    Follower,
    /// Stands for election.
    Candidate,
    /// Leads.
    Leader,
    /// Has stopped.
    Stopped,
}

/// This daemon's view of the council.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CouncilStatus {
    /// The council's id, or `CouncilId(0)` if there is none.
    pub council: CouncilId,
    /// The known leader. `None` if there is none, or if the leader has lost its majority.
    pub leader: Option<NodeId>,
    /// The current Raft term. It only increases.
    pub term: u64,
    /// This daemon's role.
    pub role: Role,
    /// The voting members.
    pub voters: BTreeSet<NodeId>,
    /// The non-voting members.
    pub learners: BTreeSet<NodeId>,
    /// Index of the last log entry here, committed or not.
    pub last_log_index: Option<u64>,
    /// Index of the last entry in the state here.
    pub applied_index: Option<u64>,
    /// Index of the last entry in the snapshot here.
    pub snapshot_index: Option<u64>,
    /// The members that this daemon sees as down, and for how long, counted from its own start at the earliest. Retirement uses the
    /// leader's own count, which is never longer.
    pub away: BTreeMap<NodeId, Duration>,
}

/// One daemon's handle to the council. Clones share it. Dropping the last clone stops its tasks without waiting for them.
#[derive(Clone)]
pub struct Council {
    inner: Arc<CouncilInner>,
}

struct CouncilInner {
    options: CouncilOptions,
    raft: CouncilRaft,
    published: PublishedState,
    proposer: CommandProposer,
    leader_contact: LeaderContact,
    meters: CouncilMeters,
    absences: MemberAbsences,
    receiving: Mutex<IncomingSnapshot>,
    stop: watch::Sender<bool>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Drop for CouncilInner {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

impl Council {
    /// Starts the council from the contents of `storage`, and takes ownership of it. Unless this daemon already belongs to a council,
    /// nothing is sent before [`Council::bootstrap`] or a join.
    ///
    /// # Errors
    /// [`StartError`]. No task is running then.
    pub fn start(options: CouncilOptions, storage: redb::Database, wire: Arc<dyn Wire>) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let meters = CouncilMeters::new();
            let journal = RaftJournal::open(storage, options.on_fatal.clone(), meters.clone())?;
            let first = ClusterState::new(options.cluster.clone());
            let (machine, published) = CouncilMachine::open(&journal, meters.clone(), first)?;
            let sender = CouncilSender {
                wire,
                store: options.me.store,
                published: published.clone(),
                observations: Arc::clone(&options.observations),
            };
            let config = Arc::new(engine_config(&options)?);
            let activity = journal.activity.clone();
            let start = CouncilRaft::new(options.me.node, config, sender.clone(), LogStore::new(journal), machine);
            let raft = Box::pin(start).await.map_err(|e| StartError::Engine(e.to_string()))?;
            if let Err(error) = check_cluster(&options, &published.state()) {
                let _ = raft.shutdown().await; // nothing was started yet that could have failed
                return Err(error);
            }
            Ok(Self::launch(options, raft, sender, meters, activity))
        })
    }

    fn launch(options: CouncilOptions, raft: CouncilRaft, sender: CouncilSender, meters: CouncilMeters, journal: JournalActivity) -> Self {
        let (leader_contact, stop, published) = (LeaderContact::default(), watch::Sender::new(false), sender.published.clone());
        let proposer = CommandProposer::new(raft.clone(), sender.clone(), leader_contact.clone(), meters.clone(), options.clone());
        let election = ElectionTimer::new(raft.clone(), sender, leader_contact.clone(), meters.clone(), journal, options.clone());
        let absences = MemberAbsences::default();
        let driver = LeaderDriver::new(proposer.clone(), absences.clone());
        let tasks = vec![tokio::spawn(election.run(stop.subscribe())), tokio::spawn(driver.run(stop.subscribe()))];
        let (receiving, tasks) = (Mutex::default(), Mutex::new(tasks));
        Self {
            inner: Arc::new(CouncilInner { options, raft, published, proposer, leader_contact, meters, absences, receiving, stop, tasks }),
        }
    }

    /// Whether this daemon belongs to a council and has received its state.
    #[must_use]
    pub fn is_initialised(&self) -> bool {
        self.state().is_founded()
    }

    /// Bootstraps a council with this daemon as its only member, the cluster file `text`, and `width` replicas per slot. The placement is
    /// stable on return. It is safe to call again after a crash during the bootstrap.
    ///
    /// # Errors
    /// [`BootstrapError`].
    pub async fn bootstrap(&self, text: String, width: u8) -> Result<(), BootstrapError> {
        if self.is_initialised() {
            return Err(BootstrapError::AlreadyFounded);
        }
        let me = &self.inner.options.me;
        match self.inner.raft.initialize(BTreeMap::from([(me.node, RaftNode { store: me.store })])).await {
            Ok(()) => {}
            // An earlier bootstrap crashed after initializing. The engine's membership metrics are current in this case, whereas right
            // after `Ok` they may not be.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                if !self.inner.raft.metrics().borrow_watched().membership_config.voter_ids().eq([me.node]) {
                    return Err(BootstrapError::AlreadyFounded);
                }
            }
            Err(error) => return Err(BootstrapError::Engine(error.to_string())),
        }
        let max_wait = self.inner.options.timers.lease * 4;
        if !self.inner.proposer.wait_to_lead(max_wait).await {
            return Err(ProposeError::NoLeader.into());
        }
        self.propose(self.bootstrap_command(text, width), max_wait).await?;
        Ok(())
    }

    fn bootstrap_command(&self, text: String, width: u8) -> Command {
        let options = &self.inner.options;
        let council = CouncilId(StdRng::seed_from_u64(options.seed ^ 0xf0_07ed).random_range(1..=u64::MAX));
        let member = options.me.clone();
        let tables = Box::new(first_tables([&member], width));
        Command::Found { council, cluster: options.cluster.clone(), member, text, width, tables }
    }

    /// Sends a join request to a seed through `call`. For an existing member, this records its new incarnation and address. The state
    /// arrives later: see [`Council::changed`].
    ///
    /// # Errors
    /// [`JoinError`].
    pub async fn join_via<F>(&self, call: F, deadline: Duration) -> Result<Applied, JoinError>
    where
        F: FnOnce(Bytes, Duration) -> BoxFuture<'static, Result<Bytes, WireError>>,
    {
        let request = CouncilRequest::Join { member: self.inner.options.me.clone(), millis: millis(deadline) };
        let body = encode_request(self.header(), &request).map_err(|_| JoinError::Malformed)?;
        let response = call(body.into(), deadline).await?;
        match decode_response(&response) {
            Ok(CouncilResponse::Proposal(ProposalResult::Done(Outcome::Applied { index }))) => Ok(Applied { index }),
            Ok(CouncilResponse::Proposal(ProposalResult::Done(Outcome::Refused(refusal)))) => Err(JoinError::Refused(refusal)),
            Ok(CouncilResponse::Proposal(ProposalResult::NotLeader(_))) => Err(JoinError::NoLeader),
            Ok(CouncilResponse::Proposal(ProposalResult::Unknown)) => Err(JoinError::OutcomeUnknown),
            _ => Err(JoinError::Malformed),
        }
    }

    /// Fetches the state from any daemon through `call`. The state may be stale.
    ///
    /// # Errors
    /// [`WireError`].
    pub async fn state_via<F>(&self, call: F, deadline: Duration) -> Result<ClusterState, WireError>
    where
        F: FnOnce(Bytes, Duration) -> BoxFuture<'static, Result<Bytes, WireError>>,
    {
        let body = encode_request(self.header(), &CouncilRequest::State).map_err(|e| WireError::Unsent(e.to_string()))?;
        match decode_response(&call(body.into(), deadline).await?) {
            Ok(CouncilResponse::State(state)) => Ok(*state),
            _ => Err(WireError::Unknown("malformed response".into())),
        }
    }

    /// Proposes a command, forwarding it to the leader if necessary. Returns when it is applied and visible locally, or when the deadline
    /// passes. Retries use the same request id, so the command is applied at most once.
    ///
    /// # Errors
    /// [`ProposeError`], which distinguishes "not applied" from "outcome unknown".
    pub async fn propose(&self, command: Command, deadline: Duration) -> Result<Applied, ProposeError> {
        Box::pin(self.inner.proposer.propose(command, deadline)).await
    }

    /// Reads the cluster file's revision linearizably: it reflects every file that was applied before this call.
    ///
    /// # Errors
    /// [`ProposeError`], if the council has no quorum.
    pub async fn latest_file_revision(&self, deadline: Duration) -> Result<u64, ProposeError> {
        // No file has this revision, so the command changes nothing, and leaders of every release respond with the actual one.
        let probe = Command::ApplyFile { text: String::new(), expected_revision: Some(u64::MAX), width: 1 };
        match self.propose(probe, deadline).await {
            Err(ProposeError::Refused(Refusal::RevisionConflict { actual, .. })) => Ok(actual),
            Err(error) => Err(error),
            Ok(_) => Ok(u64::MAX),
        }
    }

    /// Like [`Command::ApplyFile`], and gives namespaces their policies (P8). Every member must have cluster format 8.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn apply_file_with_policies(
        &self,
        text: String,
        expected_revision: u64,
        width: u8,
        assignments: PolicyAssignments,
        deadline: Duration,
    ) -> Result<Applied, ProposeError> {
        let command = LogCommand::ApplyFileWithPolicies { text, expected_revision, width, assignments: Box::new(assignments) };
        Box::pin(self.inner.proposer.propose(command, deadline)).await
    }

    /// Gives up members that are permanently lost (see [`Command::GiveUp`]). Data that only they had is lost, and they can never rejoin.
    /// Strong slots without any surviving replica restart empty on the remaining members. The council must still have a quorum. If it
    /// does not, see [`crate::Recovery`].
    ///
    /// # Errors
    /// [`ProposeError`]. [`Refusal::WrongEpoch`] means that another epoch began in the meantime, so check again what would be lost.
    pub async fn give_up(&self, nodes: BTreeSet<NodeId>, deadline: Duration) -> Result<Applied, ProposeError> {
        let state = self.state();
        self.propose(give_up_command(&state, &nodes), deadline).await
    }

    /// Starts to drain a live member before its removal: all of its slots move to other members. It remains a member.
    ///
    /// # Errors
    /// [`ProposeError`]. [`Refusal::StillMoving`] or [`Refusal::WrongEpoch`] means that another epoch began in the meantime, so check
    /// again.
    pub async fn move_away(&self, node: NodeId, deadline: Duration) -> Result<Applied, ProposeError> {
        let state = self.state();
        let spared = &state.moved_away() | &BTreeSet::from([node]);
        if state.members.keys().all(|member| spared.contains(member)) {
            return Err(Refusal::LastMember(node).into());
        }
        self.inner.proposer.propose(begin_command(&state, self.next_tables(&state).without(&spared).tables()), deadline).await
    }

    /// Removes a member after [`Council::move_away`], unless it has been assigned slots again, as happens when another member joins
    /// (M11).
    ///
    /// # Errors
    /// [`ProposeError`]. [`Refusal::StillMoving`] means that a table lists the member, so drain it again.
    pub async fn remove_unplaced(&self, node: NodeId, deadline: Duration) -> Result<Applied, ProposeError> {
        Box::pin(self.inner.proposer.remove_unplaced(node, deadline)).await
    }

    /// Undoes [`Council::move_away`].
    ///
    /// # Errors
    /// The same as for [`Council::move_away`].
    pub async fn move_back(&self, node: NodeId, deadline: Duration) -> Result<Applied, ProposeError> {
        let state = self.state();
        let spared = &state.moved_away() - &BTreeSet::from([node]);
        self.inner.proposer.propose(begin_command(&state, self.next_tables(&state).without(&spared).tables()), deadline).await
    }

    /// The inputs from which this daemon would compute the tables that follow those of `state`.
    #[must_use]
    pub fn next_tables<'a>(&self, state: &'a ClusterState) -> NextTables<'a> {
        NextTables::new(state, &*self.inner.options.observations)
    }

    /// Returns the latest local state. Never blocks.
    #[must_use]
    pub fn state(&self) -> Arc<ClusterState> {
        self.inner.published.state()
    }

    /// Returns a receiver of the latest local state's log index, which is notified on every change.
    #[must_use]
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.inner.published.changed()
    }

    /// Returns this daemon's view of the council.
    #[must_use]
    pub fn status(&self) -> CouncilStatus {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        CouncilStatus {
            council: self.state().council,
            leader: self.inner.proposer.leader(),
            term: metrics.current_term,
            role: role(metrics.state, is_voter(&metrics, &self.inner.options.me)),
            learners: membership.non_write_voter_ids().collect(),
            voters,
            last_log_index: metrics.last_log_index,
            applied_index: metrics.last_applied.map(|id| id.index),
            snapshot_index: metrics.snapshot.map(|id| id.index),
            away: self.inner.absences.all(),
        }
    }

    /// Stops the council once the writes in flight are on disk. The state stays readable.
    pub async fn shutdown(&self) {
        self.inner.stop.send_replace(true);
        let tasks = std::mem::take(&mut *lock(&self.inner.tasks));
        for task in tasks {
            let _ = task.await; // a task that panicked has ended, too
        }
        let _ = Box::pin(self.inner.raft.shutdown()).await; // likewise
    }

    /// Handles a council message from `from`, whose identity the caller has verified (M2). Malformed input is rejected and never panics.
    ///
    /// # Errors
    /// The reason why the message was rejected. It had no effect.
    pub fn handle(&self, from: NodeId, body: Bytes) -> BoxFuture<'_, Result<Bytes, String>> {
        Box::pin(async move {
            let request = self.admit(from, &body)?;
            let response = Box::pin(self.dispatch(from, request)).await?;
            encode_response(&response).map(Bytes::from).map_err(|e| e.to_string())
        })
    }

    fn header(&self) -> CouncilHeader {
        CouncilHeader { council: self.state().council, from: self.inner.options.me.store, to: None }
    }

    fn refuse(&self, reason: &'static str, text: String) -> String {
        self.inner.meters.refused(reason);
        text
    }

    fn admit(&self, from: NodeId, body: &[u8]) -> Result<CouncilRequest, String> {
        if body.len() > self.inner.options.message_bytes_max {
            return Err(self.refuse("too_large", "the council message is too large".into()));
        }
        let (header, request) =
            decode_request(from, body).map_err(|e| self.refuse("malformed", format!("the council message is malformed: {e}")))?;
        match self.rejection_reason(from, header, &request) {
            Some((reason, text)) => Err(self.refuse(reason, text)),
            None => Ok(request),
        }
    }

    /// Returns the metric label and the reason if the message is not addressed to this store and council, or its sender is not allowed.
    fn rejection_reason(&self, from: NodeId, header: CouncilHeader, request: &CouncilRequest) -> Option<(&'static str, String)> {
        let state = self.state();
        let is_open_to_non_members = matches!(request, CouncilRequest::Join { .. } | CouncilRequest::State);
        let other_council = header.council != CouncilId::default() && state.is_founded() && header.council != state.council;
        if other_council && !matches!(request, CouncilRequest::State) {
            return Some(("other_council", "the message is from another council".into()));
        }
        if header.to.is_some_and(|store| store != self.inner.options.me.store) {
            return Some(("other_store", "the message is for another store of this node".into()));
        }
        match state.members.get(&from) {
            Some(member) if member.store == header.from || is_open_to_non_members => None,
            Some(_) => Some((
                "other_store",
                format!("node {from} has a different store than the member with that id: a lost disk is a new member"),
            )),
            None if (state.is_removed(from) || state.is_gone(from, header.from)) && !matches!(request, CouncilRequest::Join { .. }) => {
                Some(("removed", format!("node {from} was removed from the cluster")))
            }
            None if matches!(request, CouncilRequest::Propose { .. }) => Some(("not_member", format!("node {from} is not a member"))),
            None => None,
        }
    }

    async fn dispatch(&self, from: NodeId, request: CouncilRequest) -> Result<CouncilResponse, String> {
        match request {
            CouncilRequest::Append(request) => self.append(request).await.map(CouncilResponse::Append),
            CouncilRequest::Vote(request) => self.vote(request).await,
            CouncilRequest::Install(request) => self.install(request).await,
            CouncilRequest::Canvass(pre_vote) => Ok(CouncilResponse::Canvass {
                granted: grants_pre_vote(&self.inner.raft, &self.inner.leader_contact, &self.inner.options.timers, from, &pre_vote),
            }),
            CouncilRequest::Propose { proposal, millis } => Ok(CouncilResponse::Proposal(
                self.inner.proposer.propose_locally(proposal, Instant::now() + Duration::from_millis(millis.into())).await,
            )),
            CouncilRequest::Join { member, millis } => Ok(CouncilResponse::Proposal(self.handle_join(from, member, millis).await)),
            CouncilRequest::State => Ok(CouncilResponse::State(Box::new(ClusterState::clone(&self.state())))),
        }
    }

    async fn append(&self, request: AppendRequest) -> Result<AppendResponse, String> {
        let last = request.last_log_id();
        let response = match self.inner.raft.append_entries(request).await.map_err(|e| e.to_string())? {
            Ok(matching) if matching == last => AppendResponse::Success,
            Ok(matching) => AppendResponse::PartialSuccess(matching),
            Err(AppendError::Conflict { .. }) => AppendResponse::Conflict,
            Err(AppendError::HigherVote(vote)) => return Ok(AppendResponse::HigherVote(vote)),
        };
        self.inner.leader_contact.leader();
        Ok(response)
    }

    async fn vote(&self, request: VoteRequest) -> Result<CouncilResponse, String> {
        let request = openraft::raft::VoteRequest::new(request.vote, request.last_log_id);
        let response = self.inner.raft.vote(request).await.map_err(|e| e.to_string())?;
        if response.vote_granted {
            self.inner.leader_contact.candidate();
        }
        Ok(CouncilResponse::Vote(response))
    }

    async fn install(&self, request: InstallRequest) -> Result<CouncilResponse, String> {
        let vote = request.vote;
        let mine = self.inner.raft.metrics().borrow_watched().vote;
        if mine > vote {
            return Ok(CouncilResponse::Install(Ok(InstallResponse { vote: mine })));
        }
        let bytes_max = self.inner.options.snapshot_bytes_max;
        let received = lock(&self.inner.receiving).take(request, bytes_max);
        self.inner.leader_contact.candidate();
        match received {
            ChunkVerdict::Part => Ok(CouncilResponse::Install(Ok(InstallResponse { vote }))),
            ChunkVerdict::Mismatch(error) => Ok(CouncilResponse::Install(Err(error))),
            ChunkVerdict::Refused(why) => Err(self.refuse("snapshot", why.into())),
            ChunkVerdict::Whole(snapshot) => {
                let installed = self.inner.raft.install_full_snapshot(vote, snapshot).await.map_err(|e| e.to_string())?;
                self.inner.leader_contact.leader();
                Ok(CouncilResponse::Install(Ok(InstallResponse { vote: installed.vote })))
            }
        }
    }

    async fn handle_join(&self, from: NodeId, member: Member, millis: u32) -> ProposalResult {
        if !self.is_initialised() {
            return ProposalResult::NotLeader(None);
        }
        tracing::info!(node = %from, address = %member.address, "a daemon requested to join");
        match self.propose(Command::Join(member), Duration::from_millis(millis.into())).await {
            Ok(Applied { index }) => ProposalResult::Done(Outcome::Applied { index }),
            Err(ProposeError::Refused(refusal)) => ProposalResult::Done(Outcome::Refused(refusal)),
            Err(ProposeError::NoLeader | ProposeError::Stopped) => ProposalResult::NotLeader(None),
            Err(ProposeError::OutcomeUnknown) => ProposalResult::Unknown,
        }
    }
}

fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

const fn role(state: ServerState, votes: bool) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Candidate => Role::Candidate,
        ServerState::Shutdown => Role::Stopped,
        _ if votes => Role::Follower,
        _ => Role::Learner,
    }
}

fn check_cluster(options: &CouncilOptions, state: &ClusterState) -> Result<(), StartError> {
    if state.cluster == options.cluster {
        return Ok(());
    }
    Err(StartError::OtherCluster { expected: options.cluster.to_string(), found: state.cluster.to_string() })
}

fn engine_config(options: &CouncilOptions) -> Result<openraft::Config, StartError> {
    let millis = |duration: Duration| duration.as_millis() as u64;
    let timers = &options.timers;
    let every = options.snapshot_every.clamp(8, 100_000);
    let config = openraft::Config {
        cluster_name: options.cluster.to_string(),
        heartbeat_interval: millis(timers.message),       // the engine's timeout for one append
        election_timeout_min: millis(timers.message) + 1, // and for one vote
        election_timeout_max: millis(timers.lease),
        install_snapshot_timeout: millis(timers.message * 4),
        max_payload_entries: 64,
        replication_lag_threshold: every * 2,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(every),
        snapshot_max_chunk_size: options.snapshot_chunk_bytes.max(1024) as u64,
        max_in_snapshot_log_to_keep: every / 2,
        // A flat series, so that the pause after a failed call does not grow.
        backoff: Some("100ms 100ms 100ms".to_owned()),
        // See `election`. A restarted leader would otherwise skip the pre-vote, and depose its successor.
        enable_elect: false,
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    };
    config.validate().map_err(|e| StartError::Timers(e.to_string()))
}
