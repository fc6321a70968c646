//! Two-phase locking for a batch whose keys have several homes (C6).
//!
//! The client's daemon locks the keys' slots home by home, in the order of node ids, so batches cannot deadlock. Each home releases its
//! locks when it commits its part, when the batch's deadline passes, or when the client's daemon becomes unreachable. A batch gets no
//! further locks there afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_config::NamespaceSpec;
use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId, Slot, lock};
use isochrone_replica::Record;
use isochrone_store::internal::{Access, Lookup};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::local::{KeyAccess, LoadedKey};
use super::messages::{LockOutcome, LockRequest, RedisRequest};
use super::records::omit_members;
use super::{BATCH_TIMEOUT, RedisPath};
use crate::cluster::slot_locks::SlotGuard;
use crate::cluster::view::ClusterView;

/// How long a batch waits for a lock out of order. Two such batches can deadlock, and then start again.
pub(super) const OUT_OF_ORDER_WAIT: Duration = Duration::from_millis(50);
const REQUEST_KEYS_MAX: usize = 2048;
const REQUEST_KEY_BYTES_MAX: usize = 512 << 10;
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// A batch keeps no more records than this from being evicted.
const PINNED_BYTES_MAX: usize = 16 << 20;
/// At least this many recent releases are remembered, and at most twice as many.
const RELEASES_MAX: usize = 16_384;

/// What a home holds for one batch.
pub(super) struct LockedKeys {
    pub(super) guards: BTreeMap<Slot, SlotGuard>,
    /// The records that the batch has read. Its changes apply to them, whatever is evicted or received meanwhile (C2, C5).
    pub(super) records: BTreeMap<Key, Lookup>,
    /// The stable time before they were read.
    pub(super) stable: Hlc,
    /// The view in which this daemon is their home. A new home waits for the batch, so its part commits here in any case (C3).
    pub(super) view: Arc<ClusterView>,
    pinned_bytes: usize,
    until: Instant,
}

impl LockedKeys {
    const fn new(view: Arc<ClusterView>, stable: Hlc, until: Instant) -> Self {
        Self { guards: BTreeMap::new(), records: BTreeMap::new(), stable, view, pinned_bytes: 0, until }
    }
}

/// The daemon that holds locks, and its number for them.
type GrantId = (NodeId, u64);

#[derive(Default)]
struct Grants {
    held: BTreeMap<GrantId, LockedKeys>,
    /// The newer and the older releases. A request that was abandoned can complete after its release, and a holder that was unreachable
    /// does not know of it.
    released: [BTreeSet<GrantId>; 2],
}

impl Grants {
    fn release(&mut self, id: GrantId) {
        self.held.remove(&id);
        if self.released[0].len() >= RELEASES_MAX {
            self.released[1] = std::mem::take(&mut self.released[0]);
        }
        self.released[0].insert(id);
    }
}

/// The locks that a home has granted.
#[derive(Default)]
pub(super) struct GrantedLocks {
    grants: Mutex<Grants>,
    added: Notify,
}

impl GrantedLocks {
    pub(super) fn take(&self, holder: NodeId, locks: u64) -> Option<LockedKeys> {
        lock(&self.grants).held.remove(&(holder, locks))
    }

    pub(super) fn release(&self, holder: NodeId, locks: u64) {
        lock(&self.grants).release((holder, locks));
    }

    /// Drops the locks and returns `false` if they have been released.
    fn insert(&self, id: GrantId, locked: LockedKeys) -> bool {
        let mut grants = lock(&self.grants);
        if grants.released.iter().any(|released| released.contains(&id)) {
            return false;
        }
        grants.held.insert(id, locked);
        self.added.notify_one();
        true
    }
}

/// The locks that one batch holds at homes. Dropping it releases those that no commit has.
pub(super) struct HomeLocks<'a> {
    path: &'a Arc<RedisPath>,
    pub(super) number: u64,
    pub(super) homes: BTreeSet<NodeId>,
}

/// What a home sends along with its locks.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum WantedRecords {
    None,
    /// The records, without the values that a delete does not need.
    ForDelete,
    #[default]
    Whole,
}

/// How to lock.
#[derive(Clone, Copy)]
pub(super) struct LockOptions {
    /// Only if the batch holds no lock at this home or a later one.
    pub(super) may_wait: bool,
    pub(super) wanted: WantedRecords,
    pub(super) deadline: Instant,
}

impl<'a> HomeLocks<'a> {
    pub(super) fn new(path: &'a Arc<RedisPath>) -> Self {
        Self { path, number: path.state.seed(), homes: BTreeSet::new() }
    }

    /// The first keys, as far as they fit in a request.
    pub(super) fn next_request<'k>(keys: impl Iterator<Item = &'k Key>) -> Vec<Key> {
        let mut bytes = 0;
        let fits = |key: &&Key| {
            bytes += key.as_bytes().len();
            bytes <= REQUEST_KEY_BYTES_MAX
        };
        keys.take(REQUEST_KEYS_MAX).take_while(fits).cloned().collect()
    }

    /// Locks keys at their home. With `false`, the batch must start again.
    pub(super) async fn lock(&mut self, home: NodeId, ns: &Namespace, mut keys: Vec<Key>, deadline: Instant) -> bool {
        keys.sort_by_cached_key(|key| ClusterView::slot(ns, key.as_bytes()));
        let mut left = keys.as_slice();
        while !left.is_empty() {
            let keys = Self::next_request(left.iter());
            left = &left[keys.len()..];
            if self.lock_some(home, ns, keys, LockOptions { may_wait: true, wanted: WantedRecords::None, deadline }).await.is_none() {
                return false;
            }
        }
        true
    }

    /// Sends one request, and returns the records of its first keys. Requests must follow the order of the slots.
    pub(super) async fn lock_some(
        &mut self,
        home: NodeId,
        ns: &Namespace,
        keys: Vec<Key>,
        LockOptions { may_wait, wanted, deadline }: LockOptions,
    ) -> Option<Vec<Option<Record>>> {
        let path = self.path;
        self.homes.insert(home);
        let ticket = path.state.away.ticket();
        let request = LockRequest { locks: self.number, ns: ns.clone(), keys, may_wait, wants_records: wanted != WantedRecords::None };
        let is_for_delete = wanted == WantedRecords::ForDelete;
        let outcome = if home == path.local.id() {
            path.grant_locks(home, request, is_for_delete, deadline).await
        } else {
            let request = if is_for_delete { RedisRequest::LockToDelete(request) } else { RedisRequest::Lock(request) };
            path.call_while_reachable(home, &request, deadline).await?
        };
        match outcome {
            LockOutcome::Locked(records) => Some(records),
            LockOutcome::Away if home != path.local.id() => {
                path.state.away.report(home, &ticket);
                None
            }
            LockOutcome::Away | LockOutcome::Busy => None,
        }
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
    pub(super) async fn grant_locks(&self, holder: NodeId, request: LockRequest, is_for_delete: bool, deadline: Instant) -> LockOutcome {
        let view = self.local.view.load_full();
        let granted = self.state.granted.take(holder, request.locks);
        let mut locked = granted.unwrap_or_else(|| LockedKeys::new(Arc::clone(&view), self.watermarks.stable(), deadline));
        if !Arc::ptr_eq(&locked.view.placement, &view.placement) {
            return LockOutcome::Busy;
        }
        locked.until = deadline.min(Instant::now() + BATCH_TIMEOUT);
        let Some(spec) = view.namespace(&request.ns) else { return LockOutcome::Busy };
        if request.wants_records && self.reads.states.may_be_incomplete(spec) {
            let with_bytes = !is_for_delete && self.reads.states.fetches_bytes(&spec.name, !self.is_in_region(&view, holder));
            Box::pin(self.reads.states.complete(&spec.name, Kind::Value, request.keys.clone(), with_bytes)).await;
        }
        if request.wants_records && !is_for_delete {
            let keys = Vec::from_iter(request.keys.iter().map(|key| (ClusterView::slot(&spec.name, key.as_bytes()), key)));
            self.store.load(&spec.name, Kind::Value, &keys, Access::LockedUse, PINNED_BYTES_MAX).await;
        }
        let wait_until = if request.may_wait { deadline } else { Instant::now() + OUT_OF_ORDER_WAIT };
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
        let records = if request.wants_records { self.pin_records(spec, request.keys, is_for_delete, &mut locked) } else { Vec::new() };
        if self.state.granted.insert((holder, request.locks), locked) { LockOutcome::Locked(records) } else { LockOutcome::Busy }
    }

    /// Returns the first records, as far as they fit in a response. The holder reads the others one by one.
    fn pin_records(&self, spec: &NamespaceSpec, keys: Vec<Key>, is_for_delete: bool, locked: &mut LockedKeys) -> Vec<Option<Record>> {
        let mut records = Vec::new();
        let mut bytes = 0;
        for key in keys {
            let mut loaded = LoadedKey::missing(spec, key);
            if is_for_delete {
                loaded.access = KeyAccess::Delete;
            }
            let Ok(found) = self.read_local(&loaded, true) else { break };
            let record = match found {
                Lookup::Indexed(snapshot) => {
                    locked.records.insert(loaded.key.clone(), Lookup::Indexed(snapshot.clone()));
                    if !is_for_delete && bytes + snapshot.bytes() > self.local.options.frame_bytes / 2 {
                        break;
                    }
                    let read = if is_for_delete { self.placeholder_for(&loaded, &snapshot) } else { snapshot.whole() };
                    let Ok(record) = read else { break };
                    Some(record)
                }
                found => self.pin_record(loaded, found.in_memory().flatten(), locked),
            };
            bytes += record.as_ref().map_or(0, Record::bytes);
            if bytes <= self.local.options.frame_bytes / 2 {
                records.push(record);
            } else if bytes > PINNED_BYTES_MAX {
                break;
            }
        }
        records
    }

    /// Returns as much of the record as the holder needs.
    fn pin_record(&self, loaded: LoadedKey<'_>, mut record: Option<Record>, locked: &mut LockedKeys) -> Option<Record> {
        let is_for_delete = loaded.access == KeyAccess::Delete;
        if is_for_delete {
            record = record.map(|record| self.without_value(&loaded, record));
            omit_members(&mut record);
        }
        let bytes = record.as_ref().map_or(0, Record::bytes);
        // A plain value is deleted in the same way whatever has become of it.
        if (!is_for_delete || record.as_ref().is_some_and(|record| record.as_object().is_some()))
            && locked.pinned_bytes + bytes <= PINNED_BYTES_MAX
        {
            locked.pinned_bytes += bytes;
            locked.records.insert(loaded.key, record.clone().into());
        }
        record
    }

    /// Releases the locks of batches that have timed out or whose daemon is gone. Runs forever.
    pub(crate) async fn expire_home_locks(self: Arc<Self>) {
        let GrantedLocks { grants, added } = &self.state.granted;
        loop {
            if lock(grants).held.is_empty() {
                added.notified().await;
            }
            sleep(EXPIRY_INTERVAL).await;
            let mut grants = lock(grants);
            let is_over =
                |(holder, _): &GrantId, locked: &mut LockedKeys| Instant::now() >= locked.until || !self.local.is_reachable(*holder);
            for (id, _) in Vec::from_iter(grants.held.extract_if(.., is_over)) {
                grants.release(id);
            }
        }
    }
}
