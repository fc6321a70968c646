//! The write queue: the changes that wait for the writer thread, at most one per hash. Lookups are served from it meanwhile.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use foldhash::fast::FixedState;
use isochrone_ident::lock;
use tokio::sync::watch;

use super::super::counted::{MemoryCharge, MemoryLedger};
use super::super::{DiskReport, PackedEntry, PurgeEpoch, StoredBody};
use super::renewal::RenewalRounds;

/// Fills are slowed down from this many queued bytes on, by at most [`PACE`] per slice: to 20 MiB/s.
const PACED_FROM_BYTES: u64 = 4 << 20;
const PACE: Duration = Duration::from_millis(50);
/// The memory of one queued change without its content.
const CHANGE_BYTES: u64 = 256;

/// What is stored under a hash.
#[derive(Debug, Clone)]
pub(in super::super) enum DiskContent {
    Entry(PackedEntry),
    Slice(Arc<StoredBody>),
}

impl DiskContent {
    pub(super) fn body_bytes(&self) -> u64 {
        match self {
            Self::Entry(entry) => entry.body_bytes(),
            Self::Slice(body) => body.length,
        }
    }

    /// The memory that it holds, and how much of that is counted already.
    fn memory(&self) -> (u64, u64) {
        let counted = |body: &StoredBody| body.charges().map(|charge| charge.bytes()).sum::<u64>();
        match self {
            Self::Entry(entry) => (entry.bytes(), entry.variants().iter().map(|object| counted(object.body())).sum()),
            Self::Slice(body) => (body.bytes_outside(), counted(body)),
        }
    }
}

/// What happens to the variants on disk that a written entry does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum OtherVariants {
    Remove,
    /// The entry was not in memory, so the caller has not seen them.
    Keep,
}

/// A change of one hash.
#[derive(Clone)]
pub(super) struct QueuedChange {
    pub(super) hash: u128,
    /// `None` removes the hash.
    pub(super) content: Option<DiskContent>,
    pub(super) others: OtherVariants,
    /// Orders the changes.
    ticket: u64,
    /// Its part of the queue's capacity.
    weight: u64,
    _charge: Arc<MemoryCharge>,
}

/// The work that the writer takes at once.
pub(super) struct WriteBatch {
    /// Oldest first. They stay in the queue until each is [completed](WriteQueue::complete).
    pub(super) changes: Vec<QueuedChange>,
    /// The last request to sync, if it is still open.
    pub(super) sync: Option<u64>,
    /// The epoch of a requested sweep, and whether the purge tables need it.
    pub(super) sweep: Option<(PurgeEpoch, bool)>,
}

/// Why the writer stopped waiting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriterWakeup {
    Work,
    Idle,
    Closed,
}

/// See the [module](self). Content is bounded by the capacity, and removals by the number of entries on disk.
pub(super) struct WriteQueue {
    state: Mutex<QueueState>,
    wakeup: Condvar,
    /// The last request to sync that was carried out.
    synced: watch::Sender<u64>,
    /// Whether so much is queued that fills should slow down.
    is_behind: watch::Sender<bool>,
    capacity: u64,
    ledger: Arc<MemoryLedger>,
    pub(super) renewals: RenewalRounds,
}

#[derive(Default)]
struct QueueState {
    changes: HashMap<u128, QueuedChange, FixedState>,
    weight: u64,
    tickets: u64,
    sync_requests: u64,
    sweep: Option<(PurgeEpoch, bool)>,
    /// The length of all segments, as the writer last saw it.
    file_bytes: u64,
    has_work: bool,
    is_closed: bool,
    is_suspended: bool,
}

impl WriteQueue {
    pub(super) fn new(capacity: u64, ledger: Arc<MemoryLedger>) -> Self {
        let (synced, is_behind) = (watch::Sender::new(0), watch::Sender::new(false));
        Self { state: Mutex::default(), wakeup: Condvar::new(), synced, is_behind, capacity, ledger, renewals: RenewalRounds::default() }
    }

    /// Queues content. Returns `false` if the queue is full or writing is suspended.
    pub(super) fn write(&self, hash: u128, content: DiskContent, others: OtherVariants) -> bool {
        let mut state = self.state();
        let replaced = state.changes.get(&hash);
        if state.is_suspended || state.weight - replaced.map_or(0, |change| change.weight) >= self.capacity {
            return false;
        }
        // A queued change may already have removed the other variants.
        let others = replaced.map(|change| change.others).filter(|before| *before == OtherVariants::Remove).unwrap_or(others);
        self.renewals.count_new(CHANGE_BYTES + content.body_bytes());
        self.put(&mut state, hash, Some(content), others);
        true
    }

    /// Queues content that is on disk already, unless the hash has a change. It leaves half of the queue to new content.
    pub(super) fn renew(&self, hash: u128, content: DiskContent) {
        let mut state = self.state();
        if !state.is_suspended && state.weight < self.capacity / 2 && !state.changes.contains_key(&hash) {
            self.put(&mut state, hash, Some(content), OtherVariants::Keep);
        }
    }

    /// Queues the removal of a hash, if it is queued or `is_canonical`.
    pub(super) fn remove(&self, hash: u128, is_canonical: impl FnOnce() -> bool) {
        let mut state = self.state();
        if state.changes.get(&hash).map_or_else(is_canonical, |change| change.content.is_some()) {
            self.put(&mut state, hash, None, OtherVariants::Remove);
        }
    }

    fn put(&self, state: &mut QueueState, hash: u128, content: Option<DiskContent>, others: OtherVariants) {
        let (bytes, counted) = content.as_ref().map_or((0, 0), DiskContent::memory);
        // One very large body does not shut out all others. The memory budget still counts all of it.
        let weight = content.as_ref().map_or(0, |_| (CHANGE_BYTES + bytes).min(self.capacity / 2));
        let _charge = Arc::new(self.ledger.charge(CHANGE_BYTES + bytes.saturating_sub(counted)));
        state.tickets += 1;
        let replaced = state.changes.insert(hash, QueuedChange { hash, content, others, ticket: state.tickets, weight, _charge });
        self.set_weight(state, state.weight + weight - replaced.map_or(0, |change| change.weight));
        self.notify(state);
    }

    fn set_weight(&self, state: &mut QueueState, weight: u64) {
        let limit = PACED_FROM_BYTES.min(self.capacity / 4);
        if (state.weight > limit) != (weight > limit) {
            self.is_behind.send_replace(weight > limit);
        }
        state.weight = weight;
    }

    fn notify(&self, state: &mut QueueState) {
        if !std::mem::replace(&mut state.has_work, true) {
            self.wakeup.notify_one();
        }
    }

    /// The queued change of a hash; `Some(None)` for a removal.
    pub(super) fn get(&self, hash: u128) -> Option<Option<DiskContent>> {
        self.state().changes.get(&hash).map(|change| change.content.clone())
    }

    /// Waits until the writer has caught up, or for [`PACE`]. A disk that hangs therefore holds up no client for long.
    pub(super) async fn keep_pace(&self) {
        if *self.is_behind.borrow() {
            let _ = tokio::time::timeout(PACE, self.is_behind.subscribe().wait_for(|is_behind| !is_behind)).await;
        }
    }

    pub(super) fn wake(&self) {
        self.notify(&mut self.state());
    }

    pub(super) fn request_sweep(&self, epoch: PurgeEpoch, is_needed: bool) {
        let mut state = self.state();
        state.sweep = Some((epoch, is_needed || state.sweep.is_some_and(|(_, was_needed)| was_needed)));
        self.notify(&mut state);
    }

    /// Returns the number to pass to [`WriteQueue::synced`].
    pub(super) fn request_sync(&self) -> u64 {
        let mut state = self.state();
        state.sync_requests += 1;
        state.has_work = true;
        // Always, because it also ends a pause.
        self.wakeup.notify_one();
        state.sync_requests
    }

    pub(super) async fn synced(&self, request: u64) {
        // The sender lives as long as `self`.
        let _ = self.synced.subscribe().wait_for(|synced| *synced >= request).await;
    }

    pub(super) fn close(&self) {
        self.state().is_closed = true;
        self.wakeup.notify_one();
    }

    /// The fields of the report that the queue knows.
    pub(super) fn report(&self) -> DiskReport {
        let state = self.state();
        DiskReport {
            bytes: state.file_bytes,
            waiting: state.changes.len() as u64,
            is_given_up: state.is_suspended,
            ..DiskReport::default()
        }
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.state)
    }
}

/// The writer's side.
impl WriteQueue {
    /// Blocks until there is work, or for `timeout`. While writing is suspended, work does not end the wait.
    pub(super) fn wait(&self, timeout: Duration) -> WriterWakeup {
        let is_idle = |state: &mut QueueState| !state.is_closed && (state.is_suspended || !state.has_work);
        let (state, _) = self.wakeup.wait_timeout_while(self.state(), timeout, is_idle).unwrap_or_else(PoisonError::into_inner);
        match (state.is_closed, state.has_work) {
            (true, _) => WriterWakeup::Closed,
            (false, true) => WriterWakeup::Work,
            (false, false) => WriterWakeup::Idle,
        }
    }

    /// Blocks for `timeout`, unless a sync is requested or the queue is closed.
    pub(super) fn pause(&self, timeout: Duration) {
        let can_wait = |state: &mut QueueState| !state.is_closed && state.sync_requests <= *self.synced.borrow();
        drop(self.wakeup.wait_timeout_while(self.state(), timeout, can_wait));
    }

    pub(super) fn batch(&self) -> WriteBatch {
        let mut state = self.state();
        state.has_work = false;
        let mut changes: Vec<_> = state.changes.values().cloned().collect();
        let (sync, sweep) = (state.sync_requests, state.sweep.take());
        drop(state);
        changes.sort_unstable_by_key(|change| change.ticket);
        WriteBatch { changes, sync: (sync > *self.synced.borrow()).then_some(sync), sweep }
    }

    /// Takes a written change out of the queue, unless a later one has replaced it.
    pub(super) fn complete(&self, change: &QueuedChange) {
        let mut state = self.state();
        if state.changes.get(&change.hash).is_some_and(|queued| queued.ticket == change.ticket) {
            state.changes.remove(&change.hash);
            let weight = state.weight - change.weight;
            self.set_weight(&mut state, weight);
        }
        if state.changes.is_empty() {
            state.changes.shrink_to(1024);
        }
    }

    pub(super) fn set_file_bytes(&self, bytes: u64) {
        self.state().file_bytes = bytes;
    }

    /// Wakes the tasks that wait for sync requests up to this one.
    pub(super) fn confirm_sync(&self, request: u64) {
        self.synced.send_replace(request);
    }

    /// Confirms all requests to sync.
    pub(super) fn confirm_all_syncs(&self) {
        let last = self.state().sync_requests;
        self.confirm_sync(last);
    }

    /// Refuses content from now on, and turns the queued content into removals, which frees its memory. Returns whether this is new.
    pub(super) fn suspend(&self) -> bool {
        let mut state = self.state();
        let with_content: Vec<_> = state.changes.values().filter(|change| change.content.is_some()).map(|change| change.hash).collect();
        with_content.into_iter().for_each(|hash| self.put(&mut state, hash, None, OtherVariants::Remove));
        !std::mem::replace(&mut state.is_suspended, true)
    }

    /// Accepts content again. Returns whether it was suspended.
    pub(super) fn resume(&self) -> bool {
        std::mem::take(&mut self.state().is_suspended)
    }
}
