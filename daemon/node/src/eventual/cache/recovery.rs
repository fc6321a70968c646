//! A cache that has lost entries is a replica that is behind (C10).
//!
//! ```text
//!   a loss ──> restore: each logged write that is missing is fetched, redone, or else evicted ──> replication continues
//!          └─> compare with every member, twice. Until the first time, keys are fetched before they are used
//! ```
//!
//! The second comparison finds a write that its daemon delivered, and dropped, during the first. This daemon's stable time stands still
//! until then, so that its peers keep their tombstones.
//!
//! The last writes of a member that has crashed or was removed may have reached only some replicas, and be in no log. So all members then
//! make the same comparisons. A daemon that has crashed waits for theirs before its second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use isochrone_ident::{Hlc, Kind, NodeId, Slot, StoreId, WallMicros, lock};
use isochrone_replica::internal::{ObjectChanges, includes_write};
use isochrone_replica::{Entry, Sequence, supersedes};
use isochrone_store::internal::{KeyTag, ReplicaStore, ReplicatedCache};
use isochrone_store::{FactKey, Logged, Store};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::sleep;

use super::host::NodeCacheHost;
use super::messages::CacheRequest;
use crate::cluster::home_state::{HAND_OVER_POLL, HomePhase};
use crate::cluster::identity::{self, IdentityError};
use crate::cluster::local::LocalNode;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::merge::StateExchange;
use crate::eventual::repair::AntiEntropy;
use crate::options::Mutation;
use crate::wire;
use crate::wire::error::ExchangeError;

const PROGRESS: FactKey = FactKey::fixed("received");
/// The time up to which the cache may have collected tombstones.
pub(crate) const COLLECTED: FactKey = FactKey::fixed("collected");
/// A write that was received may wait in the cache's queue while a later commit is synced.
const QUEUE_MARGIN_MICROS: u64 = 2_000_000;
const CONCURRENT_PEERS: usize = 8;
const COMPARISONS: u8 = 2;
const LOG_PAGE: usize = 512;
/// The lost writes that are fetched at a time.
const RESTORED_MAX: usize = 8192;

/// It is stored every second.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CacheProgress {
    /// The time up to which each member's writes have arrived.
    received: BTreeMap<NodeId, (StoreId, Hlc)>,
    /// The peers to compare with, and the time after which writes may be missing.
    pending: BTreeMap<NodeId, Hlc>,
}

impl CacheProgress {
    /// Call this before anything is written to the store.
    pub(crate) async fn load(store: &Store, host: &NodeCacheHost) -> Result<Self, IdentityError> {
        store.collect_through(identity::read(store, &COLLECTED, "time of the collected tombstones")?.unwrap_or_default());
        store.attach_cache(Box::new(host.clone())).await?;
        Ok(identity::read(store, &PROGRESS, "replication progress")?.unwrap_or_default())
    }
}

#[derive(Default)]
struct RecoveryState {
    progress: CacheProgress,
    /// How often each pending peer has been compared.
    compared: BTreeMap<NodeId, u8>,
    /// Counts the times that the comparisons have started again.
    round: u64,
    /// The loss that they recover.
    loss: u64,
    /// A peer is compared once its writes up to this time have arrived. Otherwise its backlog would be pulled too.
    backlog_end: Hlc,
    is_upgrade_unfinished: bool,
    /// Whether the loss is from this daemon's last run.
    has_crashed: bool,
    /// When each peer has started after its last crash.
    crashes: BTreeMap<NodeId, Hlc>,
}

pub(crate) struct CacheRecovery {
    local: Arc<LocalNode>,
    watermarks: Arc<MemberWatermarks>,
    store: Store,
    pub(crate) host: NodeCacheHost,
    state: Mutex<RecoveryState>,
    /// The loss after which the log was last restored.
    restored: AtomicU64,
    /// Whether a reachable peer has yet to be compared.
    has_uncompared_peer: AtomicBool,
    /// Hashes of the keys that need not be fetched again.
    pub(super) fetched: Mutex<BTreeSet<u64>>,
    /// This daemon's earlier writes are from another run.
    started: Hlc,
    lost: Notify,
    scheduled: Notify,
}

impl CacheRecovery {
    pub(crate) fn new(
        watermarks: &Arc<MemberWatermarks>,
        store: &Store,
        host: NodeCacheHost,
        progress: CacheProgress,
        started: Hlc,
    ) -> Self {
        // A new store begins with a loss too.
        let has_crashed = store.unrecovered_loss().is_some() && !progress.received.is_empty();
        let recovery = Self {
            local: Arc::clone(&watermarks.local),
            watermarks: Arc::clone(watermarks),
            store: store.clone(),
            host,
            state: Mutex::new(RecoveryState { progress, backlog_end: started, has_crashed, ..RecoveryState::default() }),
            restored: AtomicU64::new(0),
            has_uncompared_peer: AtomicBool::new(true),
            fetched: Mutex::default(),
            started,
            lost: Notify::new(),
            scheduled: Notify::new(),
        };
        recovery.update();
        recovery
    }

    /// Whether the store has every write in the operation log. Until then, nothing may be sent or trimmed.
    pub(crate) fn is_log_restored(&self) -> bool {
        self.store.unrecovered_loss().is_none_or(|loss| loss <= self.restored.load(Ordering::Acquire))
    }

    pub(crate) async fn until_log_is_restored(&self) {
        while !self.is_log_restored() {
            self.update();
            sleep(HAND_OVER_POLL).await;
        }
    }

    /// Whether a key must be fetched before it is used. Every read calls it.
    #[inline]
    pub(crate) fn is_fetching(&self) -> bool {
        self.store.unrecovered_loss().is_some()
            && (self.has_uncompared_peer.load(Ordering::Acquire) || !self.is_log_restored())
            && !self.local.options.has_planted_bug(Mutation::ServeBeforeRecovery)
    }

    /// Whether this daemon's stable time must stand still.
    pub(crate) fn is_pending(&self) -> bool {
        self.store.unrecovered_loss().is_some() || !lock(&self.state).progress.pending.is_empty()
    }

    /// Serves [`CacheRequest::Crashed`].
    pub(super) fn serve_crashed(&self, peer: NodeId, started: Hlc) -> bool {
        let mut state = lock(&self.state);
        if state.crashes.insert(peer, started) != Some(started) {
            // Only writes that a crash may lose can be missing, so the age of reads stays as it is.
            self.schedule(&mut state, Hlc(u64::MAX));
        }
        state.progress.pending.keys().all(|member| state.compared.contains_key(member))
    }

    /// Has the cache compared with every member.
    pub(crate) fn compare_with_all(&self) {
        self.schedule(&mut lock(&self.state), self.watermarks.complete_through());
        self.update();
    }

    fn schedule(&self, state: &mut RecoveryState, since: Hlc) {
        if !self.local.replicates_evictions() {
            return;
        }
        for peer in self.local.others() {
            state.progress.pending.entry(peer).and_modify(|earlier| *earlier = since.min(*earlier)).or_insert(since);
        }
        state.compared.clear();
        state.round += 1;
        state.backlog_end = self.started.max(self.local.stamps.last());
        self.scheduled.notify_one();
    }

    /// Notices losses, and publishes the progress. Call it with every heartbeat.
    pub(crate) fn update(&self) {
        let mut state = lock(&self.state);
        let is_unfinished = self.local.knows_format() && !self.local.replicates_evictions();
        if std::mem::replace(&mut state.is_upgrade_unfinished, is_unfinished) && !is_unfinished {
            // Up to release 0.5.0, each replica evicted on its own.
            self.store.record_loss();
        }
        if let Some(loss) = self.store.unrecovered_loss().filter(|loss| *loss > state.loss) {
            state.loss = loss;
            let received = state.progress.received.values().map(|(_, at)| *at).min().unwrap_or_default();
            self.schedule(&mut state, Hlc::at(WallMicros(received.wall().0.saturating_sub(QUEUE_MARGIN_MICROS))));
            if self.local.others().is_empty() {
                self.restored.store(loss, Ordering::Release);
            }
            self.lost.notify_one();
        }
        let RecoveryState { progress, compared, loss, has_crashed, crashes, .. } = &mut *state;
        crashes.retain(|peer, _| self.local.view.load().members.contains_key(peer));
        progress.pending.retain(|peer, _| self.local.view.load().members.contains_key(peer) && compared.get(peer) != Some(&COMPARISONS));
        let is_connecting = self.local.home.phase() == HomePhase::Connecting;
        let is_uncompared = |peer| !compared.contains_key(peer) && (is_connecting || self.local.is_reachable(*peer));
        let has_uncompared_peer = progress.pending.keys().any(is_uncompared);
        self.has_uncompared_peer.store(has_uncompared_peer, Ordering::Release);
        if !has_uncompared_peer || !self.is_log_restored() {
            lock(&self.fetched).clear();
        }
        if progress.pending.is_empty() && self.is_log_restored() {
            self.store.mark_recovered(*loss);
            *has_crashed = false;
        }
        self.watermarks.verified_through.store(progress.pending.values().min().map_or(u64::MAX, |since| since.0), Ordering::Release);
    }

    /// Updates the progress, and schedules the comparisons for a removed member. Returns the fact to store.
    pub(crate) fn checkpoint(&self) -> Option<(FactKey, Option<Bytes>)> {
        if !self.local.is_member() {
            return None;
        }
        let view = self.local.view.load();
        let mut state = lock(&self.state);
        let earlier = std::mem::take(&mut state.progress.received);
        for member in view.members.values() {
            let heard = lock(&self.watermarks.horizon).heard(member.node).sent_through;
            let received = earlier.get(&member.node).map_or(heard, |(_, at)| heard.max(*at));
            state.progress.received.insert(member.node, (member.store, received));
        }
        for (node, (store, since)) in earlier {
            if view.members.get(&node).is_none_or(|member| member.store != store) {
                self.schedule(&mut state, since);
            }
        }
        Some((PROGRESS, Some(wire::encode(&state.progress))))
    }

    /// The round, and the peers that are due in it. `None` if no comparison is pending.
    fn due_peers(&self) -> Option<(u64, Vec<NodeId>)> {
        let mut state = lock(&self.state);
        if self.local.options.has_planted_bug(Mutation::AwaitPresent) {
            state.backlog_end = self.started;
        }
        // The clock may have been ahead at the start. The lower time is kept, because no watermark ever reaches the present.
        state.backlog_end = state.backlog_end.min(Hlc::at(self.local.now()));
        let fewest = state.progress.pending.keys().map(|peer| state.compared.get(peer)).min()?;
        let mut due = Vec::new();
        for &peer in state.progress.pending.keys().filter(|peer| state.compared.get(peer) == fewest) {
            self.watermarks.request_heartbeats(peer);
            if lock(&self.watermarks.horizon).heard(peer).sent_through >= state.backlog_end && self.local.is_reachable(peer) {
                due.push(peer);
            }
        }
        Some((state.round, due))
    }
}

impl AntiEntropy {
    /// Runs the comparisons of a recovery. Runs forever.
    pub(crate) async fn recover_cache(self: Arc<Self>) {
        let recovery = &self.operations.recovery;
        loop {
            recovery.until_log_is_restored().await;
            let Some((round, peers)) = recovery.due_peers() else {
                self.states.audits.request_all();
                recovery.scheduled.notified().await;
                continue;
            };
            stream::iter(peers).for_each_concurrent(CONCURRENT_PEERS, |peer| self.recover_from(peer, round)).await;
            sleep(self.local.options.heartbeat).await;
        }
    }

    /// Compares the cache with a peer's. Returns `false` if that must wait for the peer's own comparisons.
    async fn compare_in_turn(&self, peer: NodeId) -> Result<bool, ExchangeError> {
        let recovery = &self.operations.recovery;
        let has_crashed = lock(&recovery.state).has_crashed;
        if has_crashed && !self.local.options.has_planted_bug(Mutation::RecoverAlone) {
            let has_compared: bool = self.states.call_cache(peer, &CacheRequest::Crashed(recovery.started)).await?;
            if !has_compared && lock(&recovery.state).compared.contains_key(&peer) {
                return Ok(false);
            }
        }
        self.catch_up_cache(peer).await?;
        Ok(true)
    }

    async fn recover_from(&self, peer: NodeId, round: u64) {
        match self.compare_in_turn(peer).await {
            Ok(true) => {}
            Ok(false) => return,
            Err(reason) => {
                tracing::debug!(%peer, %reason, "cannot compare the cache yet; retrying");
                return sleep(self.local.options.backoff.1).await;
            }
        }
        let mut state = lock(&self.operations.recovery.state);
        if state.round == round {
            *state.compared.entry(peer).or_default() += 1;
        }
        drop(state);
        self.operations.recovery.update();
    }
}

impl StateExchange {
    /// Restores the log after each loss. Runs forever.
    pub(crate) async fn restore_log_after_losses(self: Arc<Self>) {
        let recovery = &self.operations.recovery;
        loop {
            let loss = lock(&recovery.state).loss;
            if loss <= recovery.restored.load(Ordering::Acquire) {
                recovery.lost.notified().await;
                continue;
            }
            let restored = if self.local.replicates_evictions() { self.restore_log().await } else { self.drop_evictable_keys().await };
            if let Err(reason) = restored {
                tracing::warn!(%reason, "cannot restore the cache's logged writes, so nothing is replicated; retrying");
                sleep(self.local.options.backoff.1).await;
                continue;
            }
            recovery.restored.fetch_max(loss, Ordering::AcqRel);
            recovery.update();
        }
    }

    async fn restore_log(self: &Arc<Self>) -> Result<(), ExchangeError> {
        let head = self.store.stats().last_sequence;
        let mut page = self.store.log_after(Sequence(0), LOG_PAGE)?;
        let view = self.local.view.load_full();
        // A lost write may have left the log before any replica had it.
        if view.layouts().any(|layout| Slot::all().any(|slot| self.have_all_lapsed(layout.holders(slot)))) {
            self.store.forget_all_through(page.operations.first().map_or(self.local.stamps.last(), |oldest| oldest.version.hlc));
        }
        let mut lost = Vec::new();
        loop {
            let is_last = page.through >= head || (page.operations.is_empty() && page.skipped == 0);
            lost.extend(page.operations.into_iter().filter(|logged| view.is_evictable(&logged.ns) && self.has_lost(logged)));
            if lost.len() >= RESTORED_MAX || (is_last && !lost.is_empty()) {
                self.restore(std::mem::take(&mut lost)).await?;
            }
            if is_last {
                return Ok(());
            }
            tokio::task::yield_now().await;
            page = self.store.log_after(page.through, LOG_PAGE)?;
        }
    }

    fn has_lost(&self, logged: &Logged) -> bool {
        let Logged { slot, ns, kind, key, version, .. } = logged;
        if !self.operations.needs_record(ns, *kind, *version) {
            return false;
        }
        // Most writes are found without reading a file.
        let in_memory = self.store.cached_keys(*slot, Some(KeyTag::of(*slot, key.as_bytes())));
        if *kind == Kind::Value && in_memory.iter().any(|held| held.key == *key && held.ns == *ns && supersedes(held.version, *version)) {
            return false;
        }
        !matches!(self.store.peek(*slot, ns, *kind, key.as_bytes()), Ok(Some(held)) if includes_write(&held, *version))
    }

    /// The edits in a log entry, if the store lacks them and has the rest of their key.
    fn logged_edits(&self, logged: &Logged) -> Option<Entry> {
        let Logged { slot, ns, kind, key, delta, .. } = logged;
        let changes = ObjectChanges::of(delta.as_ref()?)?;
        let held = self.store.peek(*slot, ns, *kind, key.as_bytes()).ok()?;
        if !self.has_lost(logged) || !changes.completes(held.as_ref()) {
            return None;
        }
        Some(Entry { ns: ns.clone(), kind: *kind, key: key.clone(), record: changes.to_record() })
    }

    async fn restore(self: &Arc<Self>, lost: Vec<Logged>) -> Result<(), ExchangeError> {
        while self.local.home.phase() == HomePhase::Connecting {
            sleep(HAND_OVER_POLL).await;
        }
        let name_of = |logged: &Logged| (logged.ns.clone(), logged.kind, logged.key.clone());
        self.merge_from_replicas(&BTreeSet::from_iter(lost.iter().map(name_of))).await;
        if !self.local.options.has_planted_bug(Mutation::IgnoreLoggedEdits) {
            self.merge(None, lost.iter().filter_map(|logged| self.logged_edits(logged)).collect()).await?;
        }
        let gone =
            BTreeMap::from_iter(lost.iter().filter(|logged| self.has_lost(logged)).map(|logged| (name_of(logged), logged.version.hlc)));
        tracing::info!(writes = lost.len(), evicted = gone.len(), "restored logged writes that the cache had lost");
        if self.local.options.has_planted_bug(Mutation::SkipLostWrites) {
            return Ok(());
        }
        Ok(self.evict(gone.into_iter().collect()).await?)
    }
}
