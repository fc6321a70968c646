//! A node's inputs: its validated options and its environment.

use std::sync::Arc;
use std::time::Duration;

use isochrone_command::WatchBounds;
use isochrone_ident::Backoff;
pub use isochrone_ident::WallClock;
use isochrone_replica::ClockLimits;

/// The node's sources of time and randomness. Monotonic time comes from tokio, which a simulation can also control.
#[derive(Clone)]
pub struct Environment {
    /// The wall clock.
    pub wall: WallClock,
    /// The seed of all randomness: backoff, elections, connection ids.
    pub seed: u64,
    /// Called once with the reason when the node cannot continue, for example after a failed sync. It must end the process.
    pub on_fatal: Arc<dyn Fn(String) + Send + Sync>,
}

/// Limits on the writes that are kept for unreachable replicas (E5). Beyond either limit the slowest replica lapses: the log stops keeping
/// writes for it, and anti-entropy repairs it instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hints {
    /// The size limit in the operation log (`replication.hint_bytes_max`). Less than [`NodeOptions::log_bytes_max`].
    pub bytes_max: u64,
    /// The age limit of the log's oldest entry (`replication.hint_age_max`).
    pub age_max: Duration,
}

/// The schedule and rate limits of anti-entropy (E6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RepairOptions {
    /// The shortest and longest pause between two rounds with one replica (`replication.repair_interval_min`, `_max`). [`Duration::MAX`]
    /// disables the rounds, even after a rejoin. Simulations use that to expose what anti-entropy would repair.
    pub interval: (Duration, Duration),
    /// The most bytes per second that this daemon pulls (`replication.repair_bytes_per_second`).
    pub bytes_per_second: u64,
    /// The size of one page of differing records (`replication.repair_page_bytes`). A larger record is sent alone.
    pub page_bytes: usize,
}

/// Size limits of counters, sets, maps and registers (E12). They apply to clients' writes, but not to merges from replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TypedBounds {
    /// Members of a set (`limits.set_members`), unless its namespace overrides that.
    pub set_members: usize,
    /// Bytes of a member and of a field's name (`limits.member_bytes`).
    pub member_bytes: usize,
    /// Fields of a map (`limits.map_fields`).
    pub map_fields: usize,
    /// Concurrent values of a register (`limits.register_values`).
    pub register_values: usize,
    /// Retryable requests that one counter remembers for this daemon (`limits.counter_requests`).
    pub counter_requests: usize,
    /// Bytes of a key's whole state, and of a write together with what it replaces. Each must fit in one peer frame
    /// (`peer.frame_bytes_max`).
    pub bytes: usize,
}

/// Options for read copies: cached values of keys that this daemon is not a replica of (E10).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyOptions {
    /// Memory for read copies, in bytes (`copies.bytes`). 0 disables them.
    pub bytes: u64,
    /// The most daemons that this one sends invalidations to (`copies.subscribers_max`).
    pub subscribers_max: usize,
    /// Invalidations that may be queued for one subscriber before its stream is closed (`copies.queue`).
    pub queue: usize,
}

/// Options for watches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WatchOptions {
    /// Recent changes that are kept for resuming watches (`watch.recent`). Eventual and strong namespaces each have this many.
    pub recent: usize,
    /// The size limit of those changes (`watch.recent_bytes`).
    pub recent_bytes: usize,
    /// The limits of one watcher's queue (`watch.queue`, `watch.queue_bytes`).
    pub queue: WatchBounds,
    /// How often an idle watcher gets a heartbeat (`watch.heartbeat`).
    pub heartbeat: Duration,
    /// The most concurrent watches (`watch.watchers_max`).
    pub watchers_max: usize,
}

/// Options for strong keys (rules Q). [`Default`] matches the example file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StrongOptions {
    /// How long a read or write may take (`strong.deadline`).
    pub deadline: Duration,
    /// How long a round of messages may take before it is retried (`strong.step`).
    pub step: Duration,
    /// The lowest transfer rate that is assumed for large values (`strong.bytes_per_second_min`).
    pub bytes_per_second_min: u64,
    /// Reads and writes that may wait for one key (`strong.queue`).
    pub queue: usize,
    /// Completed requests that a key remembers for deduplication (`strong.ring`, Q11).
    pub ring: usize,
    /// Locks whose tokens a key remembers (`strong.fences`, L5).
    pub fences: usize,
    /// Keys whose next write can skip the prepare phase and take one round trip (`strong.warm_keys`, Q8).
    pub warm_keys: usize,
    /// The most keys that a slot may have for its owner to get one promise for all of them (`strong.grant_keys`, Q18).
    pub grant_keys: usize,
    /// Keys on one page of a slot's listing (`strong.page_keys`).
    pub page_keys: usize,
    /// Bytes of such a page (`strong.page_bytes`). A larger key is sent alone.
    pub page_bytes: usize,
    /// Messages that may be queued for one peer (`strong.channel_queue`).
    pub channel_queue: usize,
    /// The size limit of that queue (`strong.channel_queue_bytes`).
    pub channel_queue_bytes: usize,
    /// Memory for strong keys (`strong.memory_bytes`).
    pub memory_bytes: usize,
    /// Rows that may be queued for the disk (`strong.store_queue`).
    pub store_queue: usize,
    /// The size limit of that queue (`strong.store_queue_bytes`).
    pub store_queue_bytes: usize,
    /// Memory for the last known values of keys, which serve reads at level `local` (`strong.copies_bytes`, Q17). 0 disables them.
    pub copies_bytes: usize,
    /// The longest time since such a value was confirmed (`strong.local_age_max`).
    pub local_age_max: Duration,
    /// Keys per second whose values are prefetched (`strong.prefetch_rate`). 0 disables prefetching.
    pub prefetch_rate: u32,
    /// The pause between two slots in the scan for tombstones and expired keys (`strong.forget_every`, Q16).
    pub forget_every: Duration,
    /// How long writes are counted before a slot's ownership moves to their source (`strong.own_window`, Q18).
    pub own_window: Duration,
    /// Keys that are moved concurrently, across all slots (`strong.move_keys`, Q14).
    pub move_keys: usize,
    /// Slots that move at a time (`strong.move_slots`).
    pub move_slots: usize,
}

/// Options for sagas (T5). [`Default`] matches the example file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SagaOptions {
    /// Sagas that this daemon drives at a time (`sagas.driven_max`).
    pub driven_max: usize,
    /// How long a step with an unknown outcome is retried (`sagas.step_time`).
    pub step_time: Duration,
    /// How long a saga that has ended is kept (`sagas.keep`).
    pub keep: Duration,
    /// Hosts that steps may call, `host:port` (`sagas.http_hosts`).
    pub http_hosts: Vec<String>,
    /// How long one call may take (`sagas.http_timeout`).
    pub http_timeout: Duration,
    /// Whether the `Idempotency-Key` of these calls is quoted (`sagas.http_key_quoted`).
    pub http_key_quoted: bool,
}

/// A node's limits and intervals. [`Default`] matches the example file.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// Whether clients must present tokens (`auth.mode`). If not, `apply` warns about a cluster file that lists tokens.
    pub asks_for_tokens: bool,
    /// How often a daemon sends its watermarks to each peer (`replication.heartbeat`).
    pub heartbeat: Duration,
    /// How many full batches may be unacknowledged on one replication stream (`replication.window`).
    pub window: usize,
    /// The most bytes of records in one batch (`replication.batch_bytes`). A larger record is sent alone.
    pub batch_bytes: usize,
    /// Shortest and longest pause before a broken replication stream is opened again (`replication.resend_min`, `_max`).
    pub backoff: (Duration, Duration),
    /// How far a peer's clock may be ahead (`replication.clock_ahead_max`, `replication.clock_ahead_alarm`).
    pub clock: ClockLimits,
    /// The most bytes per second that are copied to a new replica (`replication.move_bytes_per_second`).
    pub move_bytes_per_second: u64,
    /// The size limit of the operation log (`store.log_bytes_max`). Writes are rejected while it is full. More than `hints.bytes_max`.
    pub log_bytes_max: u64,
    /// Limits on the writes that are kept for unreachable replicas.
    pub hints: Hints,
    /// The schedule and rate limits of anti-entropy.
    pub repair: RepairOptions,
    /// How long a member may be unreachable before it is retired (`council.away_max`). If it returns, it starts over.
    pub away_max: Duration,
    /// Options for read copies.
    pub copies: CopyOptions,
    /// Options for strong keys.
    pub strong: StrongOptions,
    /// Requests that may wait for one lock (`locks.queue_max`, L6).
    pub lock_queue: usize,
    /// Bytes of values that a transaction may read (`transactions.bytes_max`). The edge applies the same limit to its writes.
    pub transaction_bytes: u64,
    /// Options for sagas.
    pub sagas: SagaOptions,
    /// Options for watches.
    pub watch: WatchOptions,
    /// The store's disk budget, in bytes (`store.disk_bytes`). The node only reports it.
    pub disk_bytes_max: u64,
    /// Largest value (`limits.value_bytes`).
    pub value_bytes: u64,
    /// How long the response for an idempotency key is kept (`limits.idempotency_ttl`).
    pub idempotency_ttl: Duration,
    /// How long a read may take, across all replicas that it tries (`limits.read_deadline`).
    pub read_deadline: Duration,
    /// How long a write may take (`limits.write_deadline`).
    pub write_deadline: Duration,
    /// How long a read may wait for the writes that its session has seen (`limits.session_wait`).
    pub session_wait: Duration,
    /// Size limits of counters, sets, maps and registers.
    pub typed: TypedBounds,
    /// How long the council may take to decide (`council.propose_deadline`).
    pub propose_deadline: Duration,
    /// The interval of the sweep for tombstones and expired values, and the number of slots in each step.
    pub sweep: (Duration, usize),
    /// Bytes read from a slot in one page of a sweep or a slot move.
    pub page_bytes: usize,
    /// The seeds to join through (`peer.join`). If empty, a new data directory bootstraps its own cluster.
    pub join: Vec<String>,
    /// Whether a new data directory bootstraps the cluster if no seed belongs to one (`peer.found`, also spelled `peer.bootstrap`).
    pub found: bool,
    /// Memory for the values most recently written through this daemon (`replication.recent_writes_bytes`, E13).
    pub recent_writes_bytes: usize,
    /// The largest frame between daemons, in bytes (`peer.frame_bytes_max`). Longer messages are sent in chunks.
    pub frame_bytes: usize,
    /// The validated cluster file to start with if this node bootstraps a cluster.
    pub cluster_file: String,
    /// The number of replicas per slot that this file requires.
    pub cluster_width: u8,
    /// A planted bug, with which the simulator shows that its checks would catch it. It needs the feature `planted-bugs`.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

/// A planted bug: a rule that a simulation breaks on purpose. See [`NodeOptions::mutation`].
#[doc(hidden)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutation {
    /// E5: acknowledges a durable write before it is synced.
    AcknowledgeUnsynced,
    /// E5: trims the log without waiting for every replica.
    TrimUndelivered,
    /// E5: resumes at the end of the log after a reconnection, instead of at the last acknowledged entry.
    SkipUnacknowledged,
    /// E7: collects tombstones without waiting until they are stable.
    ForgetUnstable,
    /// E2: acknowledges writes that depend on missing ones, without fetching those.
    IgnoreGaps,
    /// E1: forgets which requests were counted, so a retry in another region counts twice.
    CountRepeats,
    /// E3: after a crash, continues from the evictable dots on disk, although peers may have seen later ones.
    ReuseLife,
    /// E7: accepts a quorum read's repair regardless of its age.
    AcceptStaleRepair,
    /// E7: may collect a record while it is being pulled.
    ForgetWhilePulling,
    /// E7: pulls the leftover records of a daemon that is not a replica, regardless of their age.
    PullSettled,
    /// E5: counts trimmed log entries as delivered, although a peer lapsed.
    LapseIsDelivery,
    /// E9: a replica serves a session without waiting for the writes that it has seen.
    NoSessionWait,
    /// E9: a read does not return the causal dependencies of the write that it saw.
    ForgetCauses,
    /// E10: caches a response that an invalidation has overtaken.
    KeepOvertakenCopy,
    /// T3a: a transaction reads its read-only keys once instead of twice.
    SplitSnapshots,
    /// E10: treats a read copy as fresh until it is invalidated, even if the invalidation stream is broken.
    TrustBrokenStream,
    /// E4: follows the system clock through any jump, and before hearing any peer's clock.
    TrustSystemClock,
    /// E13: a write that is retried in another region overwrites the writes made since its first attempt.
    RepeatsWin,
    /// Q10: rounds have a fixed timeout, regardless of the round-trip time.
    FixedStep,
    /// Q18: a daemon that was unreachable is not told the current owners of slots.
    TellOwnersOnce,
    /// T6: transactions on contested keys are coordinated wherever they arrive.
    NoArbiter,
    /// A watch of a strong namespace reports only a key's value at the time it is read.
    TellOnlyNewest,
    /// M9, M14: another cluster of the same name is ignored.
    IgnoreRivals,
    /// A member is removed without delivering the writes that it accepted.
    RemoveAtOnce,
    /// E7: a daemon that is no replica of a key merges its old record into responses.
    ServeLeftovers,
    /// E9: the number of removals in a session token is ignored.
    IgnoreRemovals,
    /// M12: a daemon whose disk was rolled back is admitted.
    AdmitRollback,
    /// Q19: requests that a broken channel has lost wait for their timeout.
    NoResend,
    /// T7: a transaction waits until those before it have finished reading and have resolved their intents.
    NoPipelining,
    /// E14: reports writes to the gateways as delivered before the replicas have acknowledged them.
    ReportUndelivered,
    /// R4: sends a forwarded Redis write twice.
    ResendForwarded,
    /// R5: sends no flush time to other members.
    KeepFlushLocal,
    /// R6: writes a strong key without checking that it is unchanged since it was read.
    CommitWithoutCondition,
    /// C2: sends the changes of a large object without naming their base.
    ChangesWithoutBase,
    /// C1: each replica evicts on its own.
    EvictAlone,
    /// C1: anti-entropy leaves out evictable keys.
    CompareOnlyDurable,
    /// C2: an eviction is an ordinary delete.
    EvictByDelete,
    /// C2: a daemon that is no replica stores its own changes of a set or map without the rest of it.
    StoreOwnPart,
    /// C8: a stand-in does not get the bytes of its home's strings.
    StandInWithoutBytes,
    /// C9: uses are not reported.
    KeepUsesLocal,
    /// C9: a partitioned daemon evicts what the other side uses.
    SpareNothing,
    /// C10: a logged write that was lost does not become an eviction.
    SkipLostWrites,
    /// C10: a lost edit is not redone from the log.
    IgnoreLoggedEdits,
    /// C10: after a crash, the other members do not compare their caches.
    RecoverAlone,
    /// R3: a daemon does not report to its neighbours the writes that it forwards to another region.
    HideForwardedWrites,
    /// C10: a daemon uses a key that it may have lost without fetching it.
    ServeBeforeRecovery,
    /// C11: a key whose tombstone was forgotten is merged like any other.
    IgnoreForgotten,
    /// C12: listeners do not hear of the evictions of a lone daemon.
    EvictUnnoticed,
    /// C3: a daemon is a home whenever it is reachable.
    NoHandOver,
    /// C3: a slot's new home serves as soon as the placement says so.
    MoveWithoutHandOver,
    /// C3: a home that has granted locks declines the commit once a new placement has moved the keys.
    CommitInLatestView,
    /// C3: a batch that has queued for locks at a stand-in commits there although the home has returned.
    CommitAtStandIn,
    /// C4: an edit does not record the deadline that it saw.
    ForgetDeadline,
    /// C5: `DEL` of a set removes members that its region has not received.
    DeleteUnseen,
    /// C5: an object's changes overtake earlier ones that wait for a pull.
    UnorderedChanges,
    /// C6: a batch does not lock its keys at other homes.
    NoHomeLocks,
    /// C6: each daemon of a region without a replica uses the replica that is nearest to itself.
    NearestStandIn,
    /// C7: an expired value stays whole until it is settled.
    KeepExpired,
    /// C7: a full replica rejects whole batches.
    RejectWhenFull,
    /// C5: a batch's additions to sets do not wait for its other writes.
    IndexBeforeEntry,
    /// C3: a read keeps the short timeout that its read copy allowed, although the copy has been invalidated.
    RelyOnLostCopy,
    /// Q16e: the expiry sweep sees only the keys that have been due the longest.
    ExpireOnePage,
    /// R3: a read ignores this daemon's last write as soon as its home misses some heartbeats.
    ReadPastSilentHome,
    /// C6: a read of keys at two homes does not check that its local keys have stayed the same.
    ReadHomesApart,
    /// R3: a home lists keys for a forwarded batch.
    ListAtHome,
    /// C10: after a start with a fast clock, recovery waits for the peers' writes up to the present.
    AwaitPresent,
    /// C8: a region that is known to hold a key gets only an announcement too.
    AnnounceToHolders,
    /// E5: a quorum read leaves out a write that this daemon has accepted and not delivered.
    QuorumIgnoresOwnWrite,
    /// C9: a new replica fetches keys without their uses.
    FetchWithoutUses,
    /// E7: a daemon that restarts forgets which writes were stable.
    ForgetStableTime,
    /// R2: a former replica merges its old copy of a key with the one that it fetches.
    KeepOutdatedParts,
    /// R13: a message is delivered as soon as it arrives.
    MessageBeforeWrites,
    /// Q20: writes are forwarded to a peer that has announced its stop.
    ForwardToStoppingPeer,
    /// C9: uses are reported no more often while slots move.
    SlowUsesInMove,
    /// E10: a read joins a fetch that began before the key's last invalidation.
    JoinOutdatedFetch,
    /// R4: a home runs a forwarded batch after its sender may have given up.
    IgnoreFence,
    /// E15: a daemon accepts writes without its lease.
    WriteWithoutLease,
    /// P10: a daemon outside a namespace's regions runs its clients' commands itself.
    NoRelay,
    /// Q22: each acceptor sends its record to each read.
    RecordFromEach,
    /// F1: a fill is ordered at the clock of its miss, as if all clocks agreed.
    FillWithoutMargin,
    /// F3: the stable time passes the miss of an open fill.
    FillWithoutHold,
    /// A bug of the acceptor or the lease holder.
    Quorum(isochrone_quorum::Mutation),
}

impl Mutation {
    /// Whether `planted` is this bug. Without the feature `planted-bugs` it never is, so the bug's code is not in the binary.
    #[inline]
    pub(crate) fn is_planted(self, planted: Option<Self>) -> bool {
        cfg!(feature = "planted-bugs") && planted == Some(self)
    }
}

impl NodeOptions {
    /// The backoff for retrying a peer.
    pub(crate) const fn resend_pauses(&self) -> Backoff {
        Backoff::new(self.backoff.0, self.backoff.1)
    }

    /// The bug that a test has planted in `isochrone_quorum`.
    pub(crate) const fn quorum_mutation(&self) -> Option<isochrone_quorum::Mutation> {
        if let Some(Mutation::Quorum(mutation)) = self.mutation { Some(mutation) } else { None }
    }

    /// Whether a test has planted this bug.
    pub(crate) fn has_planted_bug(&self, mutation: Mutation) -> bool {
        mutation.is_planted(self.mutation)
    }
}
