//! Two-phase locking for a batch whose keys have several homes (C6).
//!
//! The client's daemon locks the keys' slots home by home, in the order of node ids, so batches cannot deadlock. Each home releases its
//! locks when it commits its part, when the batch's deadline passes, or when the client's daemon becomes unreachable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_config::NamespaceSpec;
use isochrone_ident::{Key, Namespace, NodeId, Slot, lock};
use isochrone_replica::Record;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::local::LoadedKey;
use super::messages::{LockOutcome, LockRequest, RedisRequest};
use super::{BATCH_TIMEOUT, RedisPath};
use crate::cluster::slot_locks::SlotGuard;
use crate::cluster::view::ClusterView;

const KEYS_PER_REQUEST: usize = 512;
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// A batch keeps no more records than this from being evicted.
const PINNED_BYTES_MAX: usize = 16 << 20;

/// What a home holds for one batch.
pub(super) struct LockedKeys {
    pub(super) guards: BTreeMap<Slot, SlotGuard>,
    /// The records that the batch has read. Its changes apply to them even if they are evicted meanwhile (C1).
    pub(super) records: BTreeMap<Key, Record>,
    /// The view in which this daemon is their home. A new home waits for the batch, so its part commits here in any case (C3).
    pub(super) view: Arc<ClusterView>,
    pinned_bytes: usize,
    until: Instant,
}

impl LockedKeys {
    const fn new(view: Arc<ClusterView>, until: Instant) -> Self {
        Self { guards: BTreeMap::new(), records: BTreeMap::new(), view, pinned_bytes: 0, until }
    }
}

/// The locks that a home has granted, by the daemon that holds them and its number for them.
#[derive(Default)]
pub(super) struct GrantedLocks {
    granted: Mutex<BTreeMap<(NodeId, u64), LockedKeys>>,
    added: Notify,
}

impl GrantedLocks {
    pub(super) fn take(&self, holder: NodeId, locks: u64) -> Option<LockedKeys> {
        lock(&self.granted).remove(&(holder, locks))
    }
}

/// The locks that one batch holds at homes. Dropping it releases those that no commit has.
pub(super) struct HomeLocks<'a> {
    path: &'a Arc<RedisPath>,
    pub(super) number: u64,
    pub(super) homes: BTreeSet<NodeId>,
}

/// How to lock.
#[derive(Clone, Copy)]
pub(super) struct LockOptions {
    /// Only if the batch holds no lock at this home or a later one.
    pub(super) may_wait: bool,
    pub(super) wants_records: bool,
    pub(super) deadline: Instant,
}

impl<'a> HomeLocks<'a> {
    pub(super) fn new(path: &'a Arc<RedisPath>) -> Self {
        Self { path, number: path.state.seed(), homes: BTreeSet::new() }
    }

    /// Locks keys at their home, and returns the records that came with the responses. With `None`, the batch must start again.
    pub(super) async fn lock(
        &mut self,
        home: NodeId,
        ns: &Namespace,
        mut keys: Vec<Key>,
        LockOptions { may_wait, wants_records, deadline }: LockOptions,
    ) -> Option<BTreeMap<Key, Option<Record>>> {
        let path = self.path;
        keys.sort_by_cached_key(|key| ClusterView::slot(ns, key.as_bytes()));
        self.homes.insert(home);
        let mut records = BTreeMap::new();
        let ticket = path.state.away.ticket();
        for keys in keys.chunks(KEYS_PER_REQUEST) {
            let request = LockRequest { locks: self.number, ns: ns.clone(), keys: keys.to_vec(), may_wait, wants_records };
            let outcome = if home == path.local.id() {
                path.grant_locks(home, request, deadline).await
            } else {
                path.call_while_reachable(home, &RedisRequest::Lock(request), deadline).await?
            };
            match outcome {
                LockOutcome::Locked(found) => records.extend(keys.iter().cloned().zip(found)),
                LockOutcome::Away if home != path.local.id() => {
                    path.state.away.report(home, &ticket);
                    return None;
                }
                LockOutcome::Away | LockOutcome::Busy => return None,
            }
        }
        Some(records)
    }
}

impl Drop for HomeLocks<'_> {
    fn drop(&mut self) {
        for &home in &self.homes {
            if home == self.path.local.id() {
                self.path.state.granted.take(home, self.number);
                continue;
            }
            let path = Arc::clone(self.path);
            let request = RedisRequest::Unlock(self.number);
            self.path.local.runtime.spawn(async move { path.call::<()>(home, &request, Instant::now() + BATCH_TIMEOUT).await });
        }
    }
}

impl RedisPath {
    /// Serves a [`LockRequest`]. Unless it succeeds, the holder has no locks here afterwards.
    pub(super) async fn grant_locks(&self, holder: NodeId, request: LockRequest, deadline: Instant) -> LockOutcome {
        let view = self.local.view.load_full();
        let mut locked = self.state.granted.take(holder, request.locks).unwrap_or_else(|| LockedKeys::new(Arc::clone(&view), deadline));
        if !Arc::ptr_eq(&locked.view.placement, &view.placement) {
            return LockOutcome::Busy;
        }
        locked.until = deadline.min(Instant::now() + BATCH_TIMEOUT);
        let Some(spec) = view.namespace(&request.ns) else { return LockOutcome::Busy };
        let wait_until = if request.may_wait { deadline } else { Instant::now() };
        for slot in request.keys.iter().map(|key| ClusterView::slot(&spec.name, key.as_bytes())).collect::<BTreeSet<_>>() {
            if !view.reads_here(spec, slot) || self.is_home_moving(&view, spec, slot) {
                return LockOutcome::Busy;
            } else if locked.guards.contains_key(&slot) {
                continue;
            }
            let Ok(guard) = self.state.locks.lock(slot, wait_until).await else { return LockOutcome::Busy };
            locked.guards.insert(slot, guard);
        }
        if !self.local.home.is_serving() {
            return if self.local.home.phase().is_away() { LockOutcome::Away } else { LockOutcome::Busy };
        }
        let records = if request.wants_records { self.pin_records(spec, request.keys, &mut locked) } else { Vec::new() };
        lock(&self.state.granted.granted).insert((holder, request.locks), locked);
        self.state.granted.added.notify_one();
        LockOutcome::Locked(records)
    }

    /// Returns the first records, as far as they fit in a response. The holder reads the others one by one.
    fn pin_records(&self, spec: &NamespaceSpec, keys: Vec<Key>, locked: &mut LockedKeys) -> Vec<Option<Record>> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for key in keys {
            let loaded = LoadedKey::missing(spec, key);
            let Ok(record) = self.read_local(&loaded) else { break };
            bytes += record.as_ref().map_or(0, Record::bytes);
            if locked.pinned_bytes + bytes > PINNED_BYTES_MAX {
                break;
            }
            locked.records.extend(record.clone().map(|record| (loaded.key, record)));
            if bytes <= self.local.options.frame_bytes / 2 {
                records.push(record);
            }
        }
        locked.pinned_bytes += bytes;
        records
    }

    /// Releases the locks of batches that have timed out or whose daemon is gone. Runs forever.
    pub(crate) async fn expire_home_locks(self: Arc<Self>) {
        let GrantedLocks { granted, added } = &self.state.granted;
        loop {
            if lock(granted).is_empty() {
                added.notified().await;
            }
            sleep(EXPIRY_INTERVAL).await;
            lock(granted).retain(|(holder, _), locked| Instant::now() < locked.until && self.is_reachable(*holder));
        }
    }
}
