//! Runs Redis commands (the R rules).
//!
//! ```text
//!   try_run: the fast path, for keys in memory <══QUIC══ a neighbour's bundle
//!   run ──> dispatch ──> all keys have one other home? ──> bundle, or else forward ══QUIC══> the home's execution
//!              │
//!              └──> execution: load keys ──> Batch::run ──> commit: strong keys on condition,
//!                      ^  a script waits for a key    │             local keys under their locks,
//!                      └──────────────────────────────┘             other keys as commands for their homes
//! ```
//!
//! The *home* of an eventual key is the replica that runs all of a region's commands on it, one at a time (R3). Keys at other
//! homes are locked there before they are loaded (C6).

mod bundles;
mod commit;
mod dispatch;
mod execution;
mod fast_path;
mod fill_guard;
mod flush;
mod forwarding;
mod groups;
mod hand_over;
mod home_locks;
mod homes;
mod index_order;
mod interpreters;
mod keyspace;
mod leased_reads;
mod listing;
mod loading;
mod local;
mod lock_keys;
mod message_order;
mod messages;
mod moved_homes;
#[cfg(test)]
mod pinned;
mod publish;
mod records;
mod redundant_writes;
mod relay;
mod router;
mod shape;
mod statistics;
mod stored_collections;
mod strong;
mod subscriptions;
mod views;
mod wait;
mod written_copies;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use isochrone_command::internal::{MEMORY_POLL, MemoryBudget, MemoryCharge, RefusedCommands, UNCHARGED_BYTES};
use isochrone_command::{Channels, RedisDatabase, Refusal};
use isochrone_config::{ByteSize, NamespaceSpec};
use isochrone_gossip::{Call, CallError, PeerBytes};
use isochrone_ident::{Key, Namespace, NodeId, is_cache_database};
use isochrone_redis::internal::CommandResult;
use isochrone_redis::{Command, Limits, ScriptCache};
use isochrone_replica::Session;
use isochrone_store::Store;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use self::bundles::OpenBundles;
pub(crate) use self::flush::spread_flushes;
use self::groups::{ContendedSlots, KeyQueues};
use self::hand_over::AwayHomes;
use self::home_locks::GrantedLocks;
use self::homes::RecentWrites;
use self::listing::{LARGE_LISTINGS_MAX, ScanCursors};
use self::lock_keys::LockKeys;
use self::message_order::MessageOrder;
use self::messages::{ForwardedOptions, RedisRequest, UnderLocks};
use self::publish::PeerQueues;
use self::redundant_writes::RedundantWrites;
use self::shape::command_of;
use self::statistics::DatabaseCounts;
use self::subscriptions::PeerSubscriptions;
use self::views::CollectionViews;
use crate::cluster::format::{CACHE_DATABASES, INDEXED_COLLECTIONS};
use crate::cluster::local::{LocalNode, REACHABILITY_POLL};
use crate::cluster::slot_locks::SlotLocks;
use crate::cluster::view::ClusterView;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::log::OperationLog;
use crate::eventual::read::ReadPath;
use crate::eventual::write::WritePath;
use crate::strong::path::StrongPath;
use crate::table_limit::table_bytes_max;
use crate::upgrade::FormatGate;
use crate::watch::WatchService;
use crate::wire;
use crate::wire::error::ExchangeError;

/// The time that a batch may take, including its retries.
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a daemon that has just joined waits for the other members to report the cluster format.
const FORMAT_WAIT: Duration = Duration::from_secs(1);
const SCRIPT_CACHE_BYTES: usize = 16 << 20;
/// The longest pause before a request is sent again to a busy peer.
const BUSY_BACKOFF_MAX: Duration = Duration::from_millis(320);
/// A collection is backed up as one record, which takes a few hundred bytes of memory per element.
const ELEMENTS_MAX: usize = 1_000_000;
/// The same until the upgrade from 0.5.0 is finished.
const UNINDEXED_ELEMENTS_MAX: usize = 100_000;

/// Executes Redis commands on eventual and strong keys.
pub(crate) struct RedisPath {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) writes: Arc<WritePath>,
    pub(crate) strong_path: Arc<StrongPath>,
    pub(crate) formats: Arc<FormatGate>,
    pub(crate) watching: Arc<WatchService>,
    pub(crate) store: Store,
    pub(crate) state: RedisState,
}

/// What a daemon keeps in memory for Redis commands.
pub(crate) struct RedisState {
    pub(crate) channels: Channels,
    pub(crate) memory: Arc<MemoryBudget>,
    pub(crate) refused: Arc<RefusedCommands>,
    scripts: Arc<ScriptCache>,
    /// Held from reading an eventual key until its new record is readable.
    locks: SlotLocks,
    /// Keeps this daemon's writes of a strong key from failing each other's conditions.
    strong_locks: SlotLocks,
    granted: GrantedLocks,
    away: AwayHomes,
    /// The latest view whose moved homes have taken over.
    handed_over: ArcSwap<ClusterView>,
    bundles: OpenBundles,
    queues: KeyQueues,
    lock_keys: LockKeys,
    redundant_writes: RedundantWrites,
    contended_slots: ContendedSlots,
    views: CollectionViews,
    recent_writes: RecentWrites,
    /// The writes that this daemon has forwarded, for listings and `WAIT`.
    forwarded: Mutex<Session>,
    cursors: Mutex<ScanCursors>,
    listing_turns: tokio::sync::Semaphore,
    database_counts: DatabaseCounts,
    peer_queues: PeerQueues,
    message_order: MessageOrder,
    peer_subscriptions: PeerSubscriptions,
    /// Held while flush times are written to disk.
    flushing: tokio::sync::Mutex<()>,
    flushed: tokio::sync::Notify,
    next_seed: AtomicU64,
}

impl RedisState {
    pub(crate) fn new(seed: u64, store: &Store, view: Arc<ClusterView>) -> Self {
        let memory = Arc::<MemoryBudget>::default();
        let view_bytes_max = store.memory_bytes_max().min(isochrone_ident::MemoryAccount::of_process().limit_bytes() / 8);
        Self {
            channels: Channels::with_budget(Arc::clone(&memory)),
            memory,
            refused: Arc::default(),
            scripts: Arc::new(ScriptCache::new(table_bytes_max(SCRIPT_CACHE_BYTES))),
            locks: SlotLocks::default(),
            strong_locks: SlotLocks::default(),
            granted: GrantedLocks::default(),
            away: AwayHomes::default(),
            handed_over: ArcSwap::new(view),
            bundles: OpenBundles::default(),
            queues: KeyQueues::default(),
            lock_keys: LockKeys::default(),
            redundant_writes: RedundantWrites::default(),
            contended_slots: ContendedSlots::default(),
            views: CollectionViews::new(usize::try_from(view_bytes_max).unwrap_or(usize::MAX)),
            recent_writes: RecentWrites::default(),
            forwarded: Mutex::default(),
            cursors: Mutex::default(),
            listing_turns: tokio::sync::Semaphore::new(LARGE_LISTINGS_MAX),
            database_counts: DatabaseCounts::default(),
            peer_queues: PeerQueues::default(),
            message_order: MessageOrder::default(),
            peer_subscriptions: PeerSubscriptions::default(),
            flushing: tokio::sync::Mutex::default(),
            flushed: tokio::sync::Notify::new(),
            next_seed: AtomicU64::new(seed),
        }
    }

    /// A different number on each call. It seeds `SPOP` and its relatives.
    fn seed(&self) -> u64 {
        self.next_seed.fetch_add(1, Ordering::Relaxed)
    }
}

fn spec_of<'a>(view: &'a ClusterView, ns: &Namespace) -> Result<&'a NamespaceSpec, Refusal> {
    view.namespace(ns).ok_or_else(|| Refusal::NoSuchNamespace(ns.clone()))
}

impl RedisPath {
    fn limits(&self, spec: &NamespaceSpec) -> Limits {
        let mut limits = Limits::default();
        limits.key_bytes = Key::LONG_BYTES_MAX;
        limits.allows_empty_key = false;
        limits.members = if self.local.has_format(INDEXED_COLLECTIONS) { ELEMENTS_MAX } else { UNINDEXED_ELEMENTS_MAX };
        limits.value_bytes = spec.value_bytes_max(ByteSize::bytes(self.local.options.value_bytes)).as_usize();
        limits
    }

    /// Refuses each of these commands (R11).
    pub(crate) fn refuse<'a>(&self, commands: impl IntoIterator<Item = &'a Vec<Bytes>>, error: &str) -> Vec<CommandResult> {
        let name = |arguments: &Vec<Bytes>| command_of(arguments).map_or("unknown", Command::name);
        commands.into_iter().map(|arguments| self.state.refused.refuse(name(arguments), error).into()).collect()
    }

    pub(crate) fn now_ms(&self) -> i64 {
        self.local.now().millis().cast_signed()
    }

    /// Fails unless this daemon may serve the database.
    async fn check_ready(&self, database: &RedisDatabase) -> Result<(), Refusal> {
        if self.local.is_out_of_cluster() || !self.local.is_member() {
            return Err(Refusal::NotReady { detail: "it is not a member of a cluster".into() });
        }
        if !self.local.knows_format() {
            // A daemon that has just joined learns the format from the others.
            let _ = tokio::time::timeout(FORMAT_WAIT, Box::pin(self.formats.survey(&self.local.mesh, &self.local.council))).await;
        }
        if is_cache_database(database.namespace.as_str()) && !self.local.has_format(CACHE_DATABASES) {
            let detail = "this database needs cluster format 8: upgrade all daemons, and run `isochrone upgrade finish`";
            return Err(Refusal::NotReady { detail: detail.into() });
        }
        if self.local.view.load().has_write_leases {
            self.writes.leases.await_first(&self.local.view.load_full(), &database.namespace).await;
        }
        let view = self.local.view.load();
        database.namespaces().try_for_each(|ns| spec_of(&view, ns).map(drop))
    }

    /// Calls a peer. A request that may write is sent again only if the peer was too busy to read it (R4).
    async fn call<T: DeserializeOwned>(&self, peer: NodeId, request: &RedisRequest, deadline: Instant) -> Result<T, CallError> {
        let body = wire::encode(request);
        let mut backoff = MEMORY_POLL;
        loop {
            let timeout = deadline.saturating_duration_since(Instant::now());
            let call = Call { retries: false, ..Call::new(wire::REDIS, body.clone(), timeout) };
            match self.local.mesh.ask(peer, call).await {
                Err(CallError::Busy(_)) if Instant::now() + BUSY_BACKOFF_MAX < deadline => tokio::time::sleep(backoff).await,
                response => return wire::read(&response?).map_err(|error| CallError::Refused(error.to_string())),
            }
            backoff = BUSY_BACKOFF_MAX.min(2 * backoff);
        }
    }

    /// Like [`Self::call`], for a request that changes no key. It gives up once the peer is unreachable.
    async fn call_while_reachable<T: DeserializeOwned>(&self, peer: NodeId, request: &RedisRequest, deadline: Instant) -> Option<T> {
        tokio::select! {
            biased;
            response = self.call(peer, request, deadline) => response.ok(),
            () = self.local.until_unreachable(peer) => None,
        }
    }

    /// Serves [`wire::REDIS`].
    pub(crate) async fn serve(self: &Arc<Self>, from: NodeId, body: &PeerBytes, deadline: Instant) -> Result<Bytes, ExchangeError> {
        let response = self.respond_to_peer(from, body, deadline).await?;
        // Until it is sent, it counts like the reply to a client of this daemon (R8).
        Ok(if response.len() > UNCHARGED_BYTES { MemoryCharge::attach(&self.state.memory, response.len(), response) } else { response })
    }

    async fn respond_to_peer(self: &Arc<Self>, from: NodeId, body: &PeerBytes, deadline: Instant) -> Result<Bytes, ExchangeError> {
        Ok(match wire::read(body)? {
            RedisRequest::Run(batch) => wire::encode(&self.run_forwarded(from, batch, ForwardedOptions::default(), deadline).await),
            RedisRequest::RunWithNotices(batch, options) => wire::encode(&self.run_forwarded(from, batch, options, deadline).await),
            RedisRequest::Bundle(bundle) => wire::encode(&self.run_bundle(bundle)),
            RedisRequest::SkipRedundant(ns, watched) => wire::encode(&self.state.redundant_writes.follow(&ns, &watched)),
            RedisRequest::EarlierWrites => wire::encode(&self.writes_so_far()),
            RedisRequest::AwaitArrival(writes) => wire::encode(&self.await_arrival(from, &writes, deadline).await),
            RedisRequest::AwaitReadable(writes) => wire::encode(&self.await_readable(&writes, deadline).await),
            RedisRequest::Lock(request) => wire::encode(&self.grant_locks(from, request, false, deadline).await),
            RedisRequest::LockToDelete(request) => wire::encode(&self.grant_locks(from, request, true, deadline).await),
            RedisRequest::Commit { locks, now_ms, batch } => {
                let options = ForwardedOptions { under_locks: Some(UnderLocks { locks, now_ms }), ..ForwardedOptions::default() };
                wire::encode(&self.run_forwarded(from, batch, options, deadline).await)
            }
            RedisRequest::Unlock(locks) => {
                self.state.granted.release(from, locks);
                Bytes::new()
            }
            RedisRequest::Written { slots, home, clock } => {
                if self.local.stamps.observe(clock, self.local.now()).is_ok() {
                    self.state.recent_writes.record(&slots, home, clock);
                }
                Bytes::new()
            }
            RedisRequest::HandOver(step) => self.serve_hand_over(from, step, deadline).await,
            RedisRequest::Flushes(flushes) => wire::encode(&self.record_flushes(&flushes).await?),
            RedisRequest::Cursor(cursor) => wire::encode(&isochrone_ident::lock(&self.state.cursors).position(cursor)),
            RedisRequest::Wait { ns, count, timeout_ms } => {
                let until = deadline.min(Instant::now() + Duration::from_millis(timeout_ms.into()));
                wire::encode(&self.wait_for_own_writes(&ns, count, until).await)
            }
        })
    }
}
