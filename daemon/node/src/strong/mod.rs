//! Strong keys. Connects the pure state machines of `isochrone_quorum` to the API, the strong store, the council and the other daemons.
//!
//! ```text
//!   edge ─write, read─> values ─Proposal─> operate ──> Proposer <──Answer──┐
//!                                            │  │          └──Request──> links ══QUIC══> another daemon's Acceptor
//!                       the slot's owner <═══┘  └─ routing (Q12)  └────> Acceptor ──Row──> StrongStore ──synced──> responses
//!
//!   edge ──locks, transactions, sagas──> procedures of `isochrone_quorum` ──registers──> operate, as above
//!
//!   council ──state──> configurations ──> Proposer, Acceptor (adopt)
//!
//!   background tasks: moves (Q14), gc (garbage collection, Q16), prefetch (Q17), owner (Q18)
//!
//!   reads ──> read_leases ──> LeaseHolder ══> Acceptor, which parks writes until the leases are released (Q23)
//! ```
//!
//! An `Answer` is an acceptor's response.
//!
//! [`QuorumEngine::run`] dispatches requests, responses and proposer outputs until none is left. The proposer and the acceptor are locked
//! for one step at a time and never across an await, so request tasks, channel readers and the store's committer can all drive them
//! directly. Responses that wait for a disk sync are sent from the store's callback (Q3).

mod arbiter;
mod backup_pause;
mod configurations;
mod fences;
mod forwarding;
pub(crate) mod gc;
mod hints;
mod in_flight;
pub(crate) mod journal;
mod latest;
pub(crate) mod leased_namespaces;
mod links;
mod list;
mod locks;
mod meters;
mod moves;
mod operate;
mod outbox;
mod owner;
mod owner_announcer;
pub(crate) mod path;
#[cfg(test)]
mod pinned;
mod prefetch;
mod read_copies;
mod read_leases;
mod read_records;
mod recent_states;
mod registers;
pub(crate) mod request_names;
mod routing;
pub(crate) mod sagas;
mod slot_move;
mod status;
mod timeouts;
mod timers;
mod transactions;
mod turns;
pub(crate) mod values;
mod write_patterns;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use isochrone_council::ClusterState;
use isochrone_gossip::Mesh;
use isochrone_ident::{Incarnation, Namespace, NodeId, Slot, WallMicros, lock};
use isochrone_quorum::{
    Acceptor, AcceptorOptions, AcceptorRequest, Answer, Bounds, Configuration, Content, Effects, KeyName, Member, Output, Proposer,
    ProposerId, ProposerOptions, Request, Requester, Revision, RoundId, SlotTables,
};
use isochrone_store::StrongStore;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::cluster::forward_targets::ForwardTargets;
use super::options::{Environment, Mutation, NodeOptions, StrongOptions, WallClock};
use super::table_limit::table_bytes_max;
use configurations::SlotConfigurations;
use gc::GcBlockers;
pub(crate) use gc::collect_garbage;
use hints::AcceptHints;
use in_flight::OperationsInFlight;
use links::QuorumLinks;
pub(crate) use links::maintain_link;
use locks::WatchedSessions;
use meters::QuorumMeters;
use moves::SlotMoves;
pub(crate) use moves::drive;
use operate::ProposalOutcome;
use outbox::LinkOutbox;
use owner::SlotOwners;
pub(crate) use prefetch::prefetch;
use read_copies::ReadCopyCache;
use timers::{DueWork, QuorumTimers};
use write_patterns::WritePatterns;

/// How long a request may wait for this daemon to learn its slot's phase from the council (Q4). The sender retries after its step timeout.
const PARK_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of parked requests. Further ones are dropped.
const PARKED_MAX: usize = 4096;

/// The destination of an acceptor's response.
#[derive(Debug, Clone)]
pub(crate) enum ReplyTo {
    /// A local proposer, mover or collector.
    Here,
    /// A peer, on the channel that carried the request.
    Peer(Arc<LinkOutbox>),
    /// The same for a read that wants no large record (Q22).
    BallotReader(Arc<LinkOutbox>),
}

/// An item that [`QuorumEngine::run`] dispatches.
#[derive(Debug)]
pub(crate) enum QuorumWork {
    /// An output of the local proposer.
    Output(Output),
    /// A request to the local acceptor.
    Request { to: ReplyTo, request: Request },
    /// A response to a local proposer, mover or collector.
    Response(Answer),
    /// A message about a read lease.
    Lease(Box<read_leases::LeaseWork>),
}

/// A request whose slot's phase this daemon has not learned yet.
struct ParkedRequest {
    since: Instant,
    to: ReplyTo,
    request: Request,
}

/// A node's proposer and acceptor, with their store, peer channels and timers.
pub(crate) struct QuorumEngine {
    me: Member,
    options: StrongOptions,
    mesh: Mesh,
    /// The cluster format that may be written.
    format: Arc<AtomicU32>,
    wall: WallClock,
    pub(crate) store: StrongStore,
    proposer: Mutex<Proposer>,
    acceptor: Mutex<Acceptor<ReplyTo>>,
    configurations: ArcSwap<SlotConfigurations>,
    links: Mutex<BTreeMap<NodeId, QuorumLinks>>,
    in_flight: OperationsInFlight,
    pub(crate) forward_targets: Arc<ForwardTargets>,
    /// The response channels of movers and collectors, by round.
    response_channels: Mutex<BTreeMap<RoundId, mpsc::UnboundedSender<Answer>>>,
    parked: Mutex<VecDeque<ParkedRequest>>,
    pause: backup_pause::AcceptorPause,
    timers: QuorumTimers,
    owners: SlotOwners,
    write_patterns: WritePatterns,
    contended_keys: arbiter::ContendedKeys,
    turns: Arc<turns::TransactionQueues>,
    recent_states: recent_states::RecentStates,
    /// The current step timeout: how long one exchange of small messages with a quorum may take.
    step_micros: AtomicU64,
    mutation: Option<Mutation>,
    has_reached_quorums: AtomicBool,
    hints: Arc<AcceptHints>,
    chosen: ReadCopyCache,
    read_records: read_records::ReadRecords,
    leases: read_leases::ReadLeases,
    moves: SlotMoves,
    delays: GcBlockers,
    bounds: Bounds,
    random: Mutex<StdRng>,
    /// The origin of the monotonic clock that locks and transactions use.
    began: Instant,
    watched: WatchedSessions,
    meters: QuorumMeters,
    last_operation: AtomicU64,
    last_round: AtomicU64,
}

/// The arguments of [`QuorumEngine::new`].
pub(crate) struct EngineParts<'a> {
    pub(crate) me: Member,
    pub(crate) incarnation: Incarnation,
    pub(crate) store: StrongStore,
    pub(crate) mesh: Mesh,
    pub(crate) format: Arc<AtomicU32>,
    pub(crate) system_clock: WallClock,
    /// The namespaces in which the previous run may have issued read leases.
    pub(crate) leased_before: Vec<Namespace>,
    pub(crate) environment: &'a Environment,
    pub(crate) options: &'a NodeOptions,
}

/// Registers the descriptions of the metrics.
pub(crate) fn describe() {
    meters::describe();
    sagas::describe();
}

fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

/// Whether a full store still accepts this content. It accepts deletes, which free space, and locks and sessions, which expire by
/// themselves.
const fn is_allowed_when_full(content: &Content) -> bool {
    matches!(content, Content::Tombstone | Content::Lock(_) | Content::Session(_))
}

impl QuorumEngine {
    /// Creates an engine that knows no slot configuration yet.
    pub(crate) fn new(parts: EngineParts<'_>) -> Arc<Self> {
        let EngineParts { me, incarnation, store, mesh, format, system_clock, leased_before, environment, options } = parts;
        let strong = options.strong.clone();
        let for_proposer = proposer_options(options);
        let bounds = for_proposer.bounds;
        let for_acceptor =
            AcceptorOptions { page_keys: strong.page_keys, page_bytes: strong.page_bytes, mutation: options.quorum_mutation() };
        let forward_targets = Arc::new(ForwardTargets::new(mesh.clone(), options));
        let this = Arc::new(Self {
            me,
            mesh,
            format,
            wall: Arc::clone(&environment.wall),
            proposer: Mutex::new(Proposer::new(ProposerId { node: me.node, incarnation }, for_proposer, environment.seed ^ 0x9a)),
            acceptor: Mutex::new(Acceptor::new(me, for_acceptor)),
            configurations: ArcSwap::default(),
            links: Mutex::default(),
            in_flight: OperationsInFlight::default(),
            forward_targets,
            response_channels: Mutex::default(),
            parked: Mutex::default(),
            pause: backup_pause::AcceptorPause::default(),
            timers: QuorumTimers::default(),
            owners: SlotOwners::default(),
            write_patterns: WritePatterns::default(),
            contended_keys: arbiter::ContendedKeys::default(),
            turns: Arc::default(),
            recent_states: recent_states::RecentStates::default(),
            step_micros: AtomicU64::new(micros(strong.step)),
            mutation: options.mutation,
            has_reached_quorums: AtomicBool::new(false),
            hints: Arc::default(),
            chosen: ReadCopyCache::new(strong.copies_bytes),
            // Most of them share their value with a read copy.
            read_records: read_records::ReadRecords::new(strong.copies_bytes / 4),
            leases: read_leases::ReadLeases::new(incarnation, system_clock, options, environment.seed),
            moves: SlotMoves::default(),
            delays: GcBlockers::default(),
            bounds,
            // Request ids must differ between incarnations of this daemon, even if they all use the same seed.
            random: Mutex::new(StdRng::seed_from_u64(environment.seed ^ 0x5720 ^ incarnation.0.rotate_left(32))),
            began: Instant::now(),
            watched: WatchedSessions::default(),
            meters: QuorumMeters::new(),
            last_operation: AtomicU64::new(0),
            last_round: AtomicU64::new(0),
            options: strong,
            store,
        });
        this.quarantine(leased_before);
        let weak = Arc::downgrade(&this);
        this.store.on_synced(Arc::new(move |place| {
            if let Some(this) = weak.upgrade() {
                this.synced(place);
            }
        }));
        this
    }

    fn now(&self) -> WallMicros {
        (self.wall)()
    }

    /// A slot's configurations in the latest known council state.
    pub(crate) fn tables(&self, slot: Slot) -> Option<Arc<SlotTables>> {
        self.configurations.load().tables(slot).cloned()
    }

    /// The configuration of a register, which is in `slot`.
    pub(crate) fn configuration(&self, slot: Slot, key: &KeyName) -> Option<Arc<Configuration>> {
        self.configurations.load().tables(slot).map(|tables| Arc::clone(tables.of_key(key)))
    }

    /// The configuration of a namespace's keys in a slot.
    pub(crate) fn configuration_in(&self, ns: &Namespace, slot: Slot) -> Option<Arc<Configuration>> {
        self.configurations.load().in_namespace(ns, slot).cloned()
    }

    /// The namespace whose own table holds a register, or `None` if the default table does (Q21).
    fn own_table(&self, key: &KeyName) -> Option<Namespace> {
        self.configurations.load().namespaces().namespace_of(key).cloned()
    }

    /// One configuration for each distinct replica set. Empty before the cluster is bootstrapped.
    pub(crate) fn distinct_configurations(&self) -> Vec<Arc<Configuration>> {
        self.configurations.load().distinct()
    }

    /// The same for the keys of one namespace.
    pub(crate) fn distinct_configurations_in(&self, ns: &Namespace) -> Vec<Arc<Configuration>> {
        self.configurations.load().distinct_in(ns).to_vec()
    }

    /// Dispatches the given work, and all work that results from it, until none is left.
    pub(crate) fn run(&self, first: impl IntoIterator<Item = QuorumWork>) {
        let mut work = VecDeque::new();
        for next in first {
            self.dispatch(next, &mut work);
        }
        while let Some(next) = work.pop_front() {
            self.dispatch(next, &mut work);
        }
    }

    fn dispatch(&self, next: QuorumWork, work: &mut VecDeque<QuorumWork>) {
        match next {
            QuorumWork::Output(output) => self.handle_output(output, work),
            QuorumWork::Request { to, request } => self.accept(to, request, work),
            QuorumWork::Response(response) => self.route_response(response, work),
            QuorumWork::Lease(lease) => self.dispatch_lease(*lease, work),
        }
    }

    fn handle_output(&self, output: Output, work: &mut VecDeque<QuorumWork>) {
        match output {
            Output::Send { to, request } if to == self.me => work.push_back(QuorumWork::Request { to: ReplyTo::Here, request }),
            Output::Send { to, request } => match self.hedge_after(to, &request) {
                Some(delay) => self.timers.after(delay, DueWork::Hedge { to, request: Box::new(request) }),
                None => self.send_for_proposer(to, &request),
            },
            Output::After { micros, timer } => self.timers.after(Duration::from_micros(micros), DueWork::Timer(timer)),
            Output::Done { operation, result, course } => self.end(operation, ProposalOutcome::Done { result, course }),
            Output::Beaten { key, by } => self.claim(key, by),
            Output::HandOver { operation, to, wish } => self.end(operation, ProposalOutcome::Forward { to, proposal: wish }),
            Output::Learn(slot) => self.configure_proposer(slot, work),
            Output::Acquired { slot, granted } => self.acquired(slot, granted),
        }
    }

    /// Passes a request to the acceptor. A request that might write is dropped while the store is full, and its sender retries.
    fn accept(&self, to: ReplyTo, request: Request, work: &mut VecDeque<QuorumWork>) {
        let Some((to, request)) = self.pause.admit(to, request) else { return };
        if !self.has_space_for(&request.ask) {
            self.meters.dropped_for_disk.increment(1);
            return;
        }
        if let AcceptorRequest::Accept { key, record, .. } = &request.ask {
            self.recent_states.record_session(key, &record.envelope, || micros(self.began.elapsed()));
        }
        let known = self.tables(request.scope.slot);
        let wanted = hints::summarize_accept(&request, |key| self.local_revision(request.scope.slot, key));
        let (effects, is_parked) = {
            let mut acceptor = lock(&self.acceptor);
            let effects = acceptor.handle(&self.store, known.as_ref(), to, request);
            self.hint(wanted.as_ref(), &effects.rows);
            (self.persist(effects), acceptor.needs_lease_poll())
        };
        if self.store.is_failed() {
            return;
        }
        if is_parked {
            self.poll_issued_leases(work);
        }
        effects.answers.into_iter().for_each(|(to, response)| self.respond(to, response, work));
        if let Some((to, request)) = effects.unlearned {
            self.park(to, request);
        }
    }

    /// The revision of a key in the local store, or 0 if it is absent.
    fn local_revision(&self, slot: Slot, key: &KeyName) -> Revision {
        let state = isochrone_quorum::View::key(&self.store, slot, key);
        state.and_then(|state| state.accepted).map_or(Revision(0), |accepted| accepted.envelope.revision)
    }

    /// Whether the store has space for what the request may write. Writes that free space or need very little are allowed until the
    /// disk's reserve is used up.
    fn has_space_for(&self, request: &AcceptorRequest) -> bool {
        match request {
            AcceptorRequest::Read { .. } | AcceptorRequest::List { .. } => true,
            AcceptorRequest::Accept { record, .. } if !is_allowed_when_full(&record.envelope.content) => self.store.has_room(),
            AcceptorRequest::Copy { .. } => self.store.has_room(),
            AcceptorRequest::Prepare { .. }
            | AcceptorRequest::Accept { .. }
            | AcceptorRequest::SlotPrepare { .. }
            | AcceptorRequest::Seal
            | AcceptorRequest::SetFloor { .. }
            | AcceptorRequest::Erase { .. } => self.store.has_room_to_free(),
        }
    }

    /// Whether the disk or `store.disk_bytes` is exhausted, so that only writes that free space or need very little are accepted.
    pub(crate) fn is_store_full(&self) -> bool {
        !self.store.has_room() && self.store.has_room_to_free()
    }

    /// Passes rows to the store. The caller must hold the acceptor's lock, which keeps the rows in order.
    fn persist(&self, mut effects: Effects<ReplyTo>) -> Effects<ReplyTo> {
        if let Some(place) = effects.place {
            self.store.write(place, std::mem::take(&mut effects.rows));
        }
        effects
    }

    fn respond(&self, to: ReplyTo, response: Answer, work: &mut VecDeque<QuorumWork>) {
        match to {
            ReplyTo::Here => work.push_back(QuorumWork::Response(response)),
            ReplyTo::Peer(outbox) => self.reply(&outbox, &response),
            ReplyTo::BallotReader(outbox) => self.reply_without_record(&outbox, &response),
        }
    }

    /// Sends the responses that were waiting for a sync, once all writes up to `through` are durable.
    pub(crate) fn synced(&self, through: isochrone_quorum::WriteSequence) {
        if self.store.is_failed() {
            return;
        }
        let responses = lock(&self.acceptor).synced(through);
        let mut work = VecDeque::new();
        responses.into_iter().for_each(|(to, response)| self.respond(to, response, &mut work));
        self.run(work);
    }

    fn route_response(&self, response: Answer, work: &mut VecDeque<QuorumWork>) {
        match response.tag.asker() {
            Requester::Proposer => {
                self.end_fetch(&response, work);
                let outputs = lock(&self.proposer).answer(self.now(), response);
                work.extend(outputs.into_iter().map(QuorumWork::Output));
            }
            Requester::Mover | Requester::Collector => {
                let channel = lock(&self.response_channels).get(&response.tag.round).cloned();
                if let Some(channel) = channel {
                    // The mover or collector may have finished.
                    let _ = channel.send(response);
                }
            }
        }
    }

    /// Gives the proposer a slot's configuration, because it has none or an outdated one. If this daemon does not have it either, a later
    /// council state delivers it.
    fn configure_proposer(&self, slot: Slot, work: &mut VecDeque<QuorumWork>) {
        let Some(tables) = self.tables(slot) else { return };
        let outputs = lock(&self.proposer).configure_tables(self.now(), tables);
        work.extend(outputs.into_iter().map(QuorumWork::Output));
    }

    fn park(&self, to: ReplyTo, request: Request) {
        let mut parked = lock(&self.parked);
        if parked.len() < PARKED_MAX {
            parked.push_back(ParkedRequest { since: Instant::now(), to, request });
        }
    }

    /// Applies a new council state: slots enter their new phases, departing replicas delete their keys, and parked requests are retried.
    pub(crate) fn adopt(&self, state: &ClusterState) {
        let before = self.configurations.load_full();
        let after = SlotConfigurations::of(state, &before);
        self.configurations.store(Arc::clone(&after));

        let is_new = |now: &SlotTables| before.tables(now.default_table().slot).is_none_or(|then| then.phase() < now.phase());
        for tables in after.iter().filter(|tables| is_new(tables)) {
            self.enter_phase(tables);
        }
        self.unpark();
    }

    /// Moves the acceptor and the proposer to a later phase of a slot.
    fn enter_phase(&self, tables: &Arc<SlotTables>) {
        let slot = tables.default_table().slot;
        let is_mine = tables.iter().any(|configuration| configuration.joined(self.me).is_some());
        let mut work = VecDeque::new();
        if is_mine || isochrone_quorum::View::slot(&self.store, slot).is_some() {
            let mut acceptor = lock(&self.acceptor);
            let effects = acceptor.adopt_tables(&self.store, tables);
            let effects = self.persist(effects);
            drop(acceptor);
            effects.answers.into_iter().for_each(|(to, response)| self.respond(to, response, &mut work));
        }
        self.owners.reset_backoff(slot);
        let mut proposer = lock(&self.proposer);
        if proposer.phase(slot).is_some() {
            let outputs = proposer.configure_tables(self.now(), Arc::clone(tables));
            work.extend(outputs.into_iter().map(QuorumWork::Output));
        }
        drop(proposer);
        self.run(work);
    }

    fn unpark(&self) {
        let now = Instant::now();
        let parked = std::mem::take(&mut *lock(&self.parked));
        let fresh = parked.into_iter().filter(|parked| now - parked.since <= PARK_TIMEOUT);
        self.run(fresh.map(|ParkedRequest { to, request, .. }| QuorumWork::Request { to, request }));
    }

    /// Fires the proposer's timers, sends hedged reads and enforces deadlines. Never returns.
    pub(crate) async fn tick(self: Arc<Self>) {
        loop {
            for due in self.timers.due().await {
                match due {
                    DueWork::Timer(timer) => {
                        let outputs = lock(&self.proposer).timer(self.now(), timer);
                        self.run(outputs.into_iter().map(QuorumWork::Output));
                    }
                    DueWork::Hedge { to, request } => {
                        let is_late = lock(&self.proposer).awaits(request.tag);
                        if is_late {
                            self.send_for_proposer(to, &request);
                        }
                    }
                    DueWork::Deadline(operation) => self.expire(operation),
                    DueWork::Leases => self.poll_leases(),
                }
            }
            // Nearly every step ends before its timeout. Without this, each would still cost a wake-up.
            self.timers.drop_obsolete(|work| match work {
                DueWork::Timer(timer) => !lock(&self.proposer).needs(*timer),
                DueWork::Hedge { request, .. } => !lock(&self.proposer).awaits(request.tag),
                DueWork::Deadline(_) | DueWork::Leases => false,
            });
        }
    }

    /// Closes the store. Either all submitted writes are durable afterwards, or the process exits with an error.
    pub(crate) async fn close(&self) {
        self.expire_all();
        self.leases.close();
        self.store.clone().close().await;
    }
}

fn proposer_options(options: &NodeOptions) -> ProposerOptions {
    let strong = &options.strong;
    let bounds = Bounds {
        ring: strong.ring,
        fences: strong.fences,
        window_micros: micros(options.idempotency_ttl),
        skew_micros: options.clock.ahead_ms_max.saturating_mul(1000),
        line: options.lock_queue,
        ..Bounds::default()
    };
    let usual = ProposerOptions::default();
    ProposerOptions {
        bounds,
        step_micros: micros(strong.step),
        bytes_per_second_min: strong.bytes_per_second_min,
        queue: strong.queue,
        warm_keys: strong.warm_keys,
        warm_bytes: table_bytes_max(usual.warm_bytes),
        grant_keys: strong.grant_keys,
        grant_bytes: table_bytes_max(usual.grant_bytes),
        ..usual
    }
}
