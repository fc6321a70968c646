//! Passes the changes of a namespace's keys to the clients that track them or wait for them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use isochrone_command::Refusal;
use isochrone_command::internal::{KeyListener, MemoryCharge};
use isochrone_ident::{Key, Namespace, lock};
use isochrone_redis::ValueType;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};

use crate::blocking::Waiter;
use crate::invalidations::Invalidation;
use crate::service::RedisService;
use crate::session::Client;
use crate::tracking::Tracker;

/// What a tracked key takes besides its name, and each of its trackers.
const KEY_OVERHEAD_BYTES: usize = 256;
const TRACKER_BYTES: usize = 16;
/// A namespace's tracked keys take at most the memory budget divided by this. Beyond that, some are invalidated.
const BUDGET_SHARE: usize = 8;
/// Keys share this many records of their last change.
const CHANGE_BUCKETS: usize = 8192;
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);
/// After a failure to start, clients get the same error for this long, instead of waiting.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

pub(crate) struct KeyFeed {
    pub(crate) ns: Namespace,
    started: OnceCell<()>,
    failure: Mutex<Option<(Instant, Refusal)>>,
    has_ended: AtomicBool,
    tracked: Mutex<TrackedKeys>,
    waiters: Mutex<BTreeMap<Key, WaiterQueues>>,
}

/// Those that wait for a list, and those that wait for a sorted set, in the order of arrival.
type WaiterQueues = [VecDeque<Arc<Waiter>>; 2];

fn queue_of(waiter: &Waiter) -> usize {
    usize::from(waiter.value_type == ValueType::SortedSet)
}

pub(crate) fn hash_of(key: &Key) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(key)
}

fn bucket_of(key: &Key) -> usize {
    hash_of(key) as usize % CHANGE_BUCKETS
}

#[derive(Default)]
struct TrackedKey {
    trackers: Vec<Weak<Tracker>>,
    expires: Option<Instant>,
}

struct TrackedKeys {
    ns: Namespace,
    /// The number of changes so far.
    position: u64,
    /// The position after the last change of each bucket.
    changed_at: Vec<u64>,
    keys: BTreeMap<Key, TrackedKey>,
    expiries: BTreeSet<(Instant, Key)>,
    has_expiry_task: bool,
    trackers: Vec<Weak<Tracker>>,
    /// Those that get all keys with their prefixes.
    broadcasts: Vec<Weak<Tracker>>,
    memory: MemoryCharge,
    bytes_max: usize,
}

impl TrackedKeys {
    fn invalidate(&mut self, key: &Key, writer: Option<u64>) {
        let tracked = self.keys.remove(key);
        if let Some(tracked) = &tracked {
            self.memory.set(self.memory.bytes() - KEY_OVERHEAD_BYTES - key.as_bytes().len() - tracked.trackers.len() * TRACKER_BYTES);
            if let Some(expires) = tracked.expires {
                self.expiries.remove(&(expires, key.clone()));
            }
        }
        for tracker in tracked.iter().flat_map(|tracked| &tracked.trackers).chain(&self.broadcasts).filter_map(Weak::upgrade) {
            tracker.invalidate(&self.ns, key, writer);
        }
    }
}

impl KeyFeed {
    fn new(ns: &Namespace, service: &RedisService) -> Self {
        let tracked = TrackedKeys {
            ns: ns.clone(),
            position: 0,
            changed_at: vec![0; CHANGE_BUCKETS],
            keys: BTreeMap::new(),
            expiries: BTreeSet::new(),
            has_expiry_task: false,
            trackers: Vec::new(),
            broadcasts: Vec::new(),
            memory: MemoryCharge::new(&service.memory),
            bytes_max: service.memory.bytes_max() / BUDGET_SHARE,
        };
        Self {
            ns: ns.clone(),
            started: OnceCell::new(),
            failure: Mutex::default(),
            has_ended: AtomicBool::new(false),
            tracked: Mutex::new(tracked),
            waiters: Mutex::default(),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.started.initialized() && !self.has_ended.load(Ordering::Acquire)
    }

    pub(crate) fn add_tracker(&self, tracker: &Arc<Tracker>) {
        let mut tracked = lock(&self.tracked);
        tracked.trackers.retain(|held| held.strong_count() > 0);
        tracked.broadcasts.retain(|held| held.strong_count() > 0);
        tracked.trackers.push(Arc::downgrade(tracker));
        if tracker.is_broadcast() {
            tracked.broadcasts.push(Arc::downgrade(tracker));
        }
    }

    pub(crate) fn position(&self) -> u64 {
        lock(&self.tracked).position
    }

    /// Tracks a key that was read after this position. Returns `false` if it may have changed since.
    pub(crate) fn track(&self, key: &Key, tracker: &Arc<Tracker>, position: u64) -> bool {
        let mut tracked = lock(&self.tracked);
        if tracked.changed_at[bucket_of(key)] > position {
            return false;
        }
        while tracked.memory.bytes() > tracked.bytes_max
            && let Some((next, _)) = tracked.keys.range::<Key, _>((Bound::Excluded(key), Bound::Unbounded)).chain(&tracked.keys).next()
        {
            let next = next.clone();
            tracked.invalidate(&next, None);
        }
        let mut bytes = tracked.memory.bytes();
        let entry = tracked.keys.entry(key.clone()).or_insert_with(|| {
            bytes += KEY_OVERHEAD_BYTES + key.as_bytes().len();
            TrackedKey::default()
        });
        bytes -= entry.trackers.len() * TRACKER_BYTES;
        entry.trackers.retain(|held| held.strong_count() > 0 && held.as_ptr() != Arc::as_ptr(tracker));
        if !tracker.is_broadcast() {
            entry.trackers.push(Arc::downgrade(tracker));
        }
        bytes += entry.trackers.len() * TRACKER_BYTES;
        tracked.memory.set(bytes);
        true
    }

    /// Invalidates a tracked key at this time. The store reports its expiry only after the allowed clock skew.
    pub(crate) fn expire_at(self: &Arc<Self>, key: &Key, at: Instant) {
        let mut tracked = lock(&self.tracked);
        let Some(entry) = tracked.keys.get_mut(key).filter(|entry| entry.expires.is_none_or(|earlier| at < earlier)) else { return };
        if let Some(later) = entry.expires.replace(at) {
            tracked.expiries.remove(&(later, key.clone()));
        }
        tracked.expiries.insert((at, key.clone()));
        if !std::mem::replace(&mut tracked.has_expiry_task, true) {
            tokio::spawn(expire_keys(Arc::downgrade(self)));
        }
    }

    /// For a write by a client of this daemon, whose hint would arrive after its reply.
    pub(crate) fn invalidate(&self, key: &Key, writer: u64) {
        lock(&self.tracked).invalidate(key, Some(writer));
    }

    pub(crate) fn add_waiter(&self, key: &Key, waiter: &Arc<Waiter>) {
        lock(&self.waiters).entry(key.clone()).or_default()[queue_of(waiter)].push_back(Arc::clone(waiter));
    }

    /// A change wakes only the first waiter. If that may have left elements, it wakes two more, so that a long queue drains in few rounds.
    pub(crate) fn remove_waiter(&self, key: &Key, waiter: &Arc<Waiter>, wakes_next: bool) {
        let mut waiters = lock(&self.waiters);
        let Some(queues) = waiters.get_mut(key) else { return };
        queues[queue_of(waiter)].retain(|held| !Arc::ptr_eq(held, waiter));
        if queues.iter().all(VecDeque::is_empty) {
            waiters.remove(key);
        } else if wakes_next {
            for next in queues[queue_of(waiter)].iter().filter(|next| !next.is_awake()).take(2) {
                next.wake();
            }
        }
    }
}

async fn expire_keys(feed: Weak<KeyFeed>) {
    loop {
        sleep(EXPIRY_INTERVAL).await;
        let Some(feed) = feed.upgrade() else { return };
        let mut tracked = lock(&feed.tracked);
        while let Some((_, key)) = tracked.expiries.first().filter(|(at, _)| *at <= Instant::now()).cloned() {
            tracked.invalidate(&key, None);
        }
        if tracked.expiries.is_empty() {
            tracked.has_expiry_task = false;
            return;
        }
    }
}

impl KeyListener for KeyFeed {
    fn changed(&self, key: &Key) {
        let mut tracked = lock(&self.tracked);
        tracked.position += 1;
        tracked.changed_at[bucket_of(key)] = tracked.position;
        tracked.invalidate(key, None);
        for first in lock(&self.waiters).get(key).into_iter().flatten().filter_map(VecDeque::front) {
            first.wake();
        }
    }

    fn missed(&self) {
        let mut tracked = lock(&self.tracked);
        tracked.position += 1;
        let position = tracked.position;
        tracked.changed_at.fill(position);
        tracked.keys.clear();
        tracked.expiries.clear();
        tracked.memory.set(0);
        for tracker in tracked.trackers.iter().filter_map(Weak::upgrade) {
            tracker.send(&self.ns, Invalidation::All);
        }
        for first in lock(&self.waiters).values().flatten().filter_map(VecDeque::front) {
            first.wake();
        }
    }

    fn ended(&self) {
        self.has_ended.store(true, Ordering::Release);
        for tracker in lock(&self.tracked).trackers.iter().filter_map(Weak::upgrade) {
            tracker.send(&self.ns, Invalidation::Ended);
        }
        self.missed();
    }
}

impl RedisService {
    pub(crate) fn existing_feed(&self, ns: &Namespace) -> Option<Arc<KeyFeed>> {
        lock(&self.feeds).get(ns)?.upgrade()
    }
}

impl Client {
    /// Returns the namespace's feed once that reports every change. The client keeps it running.
    pub(crate) async fn feed(&mut self, ns: &Namespace) -> Result<Arc<KeyFeed>, Refusal> {
        self.feeds.retain(|feed| !feed.has_ended.load(Ordering::Acquire));
        let feed = match self.feeds.iter().find(|feed| feed.ns == *ns) {
            Some(feed) => Arc::clone(feed),
            None => {
                let mut feeds = lock(&self.service.feeds);
                let shared = feeds.get(ns).and_then(Weak::upgrade).filter(|feed| !feed.has_ended.load(Ordering::Acquire));
                let feed = shared.unwrap_or_else(|| Arc::new(KeyFeed::new(ns, &self.service)));
                feeds.insert(ns.clone(), Arc::downgrade(&feed));
                self.feeds.push(Arc::clone(&feed));
                feed
            }
        };
        let start = || async {
            let failure = lock(&feed.failure).clone();
            if let Some((_, refusal)) = failure.filter(|(at, _)| at.elapsed() < RETRY_PAUSE) {
                return Err(refusal);
            }
            let listener = Arc::downgrade(&feed);
            let started = self.service.backend.listen(ns, listener).await;
            started.inspect_err(|refusal| *lock(&feed.failure) = Some((Instant::now(), refusal.clone())))
        };
        feed.started.get_or_try_init(start).await?;
        Ok(feed)
    }
}
