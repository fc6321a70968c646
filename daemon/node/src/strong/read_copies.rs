//! Read copies of chosen (committed) values, for reads at level `local` in strong namespaces (Q17). A copy may be stale, but its value was
//! always chosen.
//!
//! Copies come from this daemon's quorum reads and writes. The value was the newest at some moment after the operation began, so a copy's
//! age is counted from that start. A copy is served while both `strong.local_age_max` and the namespace's `max_staleness` allow it. If no
//! quorum is reachable, only `max_staleness` applies.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use foldhash::fast::RandomState;
use isochrone_command::{Level, Refusal, Served, Source};
use isochrone_config::NamespaceSpec;
use isochrone_ident::{Hlc, Namespace, WallMicros, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::{Envelope, KeyName, Revision, Value};
use isochrone_replica::Session;
use moka::policy::EvictionPolicy;
use moka::sync::Cache;
use tokio::time::Instant;

use super::values::value_in;
use super::{QuorumEngine, micros};
use crate::strong::path::StrongPath;

/// When a read began. The monotonic time gives a copy's age, and the wall time is compared with session tokens.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadStart {
    pub(crate) at: Instant,
    pub(crate) wall: WallMicros,
}

/// A key's value at a revision, and the earliest time at which it may have become stale. `at` is in monotonic microseconds since the cache
/// was created, and `wall` is wall-clock time. Each is valid by itself, so they may come from different reads.
#[derive(Debug)]
struct CachedCopy {
    /// 0 if the key was never written, or its tombstone has been collected.
    revision: Revision,
    value: Option<Value>,
    at: AtomicU64,
    wall: AtomicU64,
}

impl CachedCopy {
    fn at(&self) -> u64 {
        self.at.load(Ordering::Relaxed)
    }

    fn wall(&self) -> WallMicros {
        WallMicros(self.wall.load(Ordering::Relaxed))
    }

    /// Resets the age, because a later operation confirmed the copy.
    fn renew(&self, at: u64, wall: WallMicros) {
        if self.at.fetch_max(at, Ordering::Relaxed) < at {
            self.wall.store(wall.0, Ordering::Relaxed);
        }
    }

    /// The approximate memory use, including the key.
    fn bytes(&self, key: &KeyName) -> usize {
        let value = self.value.as_ref().map_or(0, |value| value.bytes.len() + value.content_type.as_ref().map_or(0, |text| text.len()));
        COPY_BYTES + key.key.as_bytes().len() + value
    }
}

/// The result of a cache lookup for a read at level `local`.
pub(crate) enum CopyLookup {
    /// A copy to serve. It is fresh enough, or no quorum is reachable.
    Copy(Served),
    /// There is a stale copy, which can be served if no quorum responds within this time.
    Older(Duration),
    Nothing,
}

/// The overhead of a copy beyond its key and value: the struct, the cache entry and the allocator's rounding.
const COPY_BYTES: usize = 350;

/// The number of locks over which the keys are spread.
const UPDATE_LOCKS: usize = 16;

/// The cache of read copies, bounded by `strong.copies_bytes`.
pub(crate) struct ReadCopyCache {
    copies: Cache<KeyName, Arc<CachedCopy>, RandomState>,
    /// These serialize the updates of a key. moka's own `and_compute_with` would allocate a lock for each update.
    updates: [Mutex<()>; UPDATE_LOCKS],
    bytes_max: usize,
    began: Instant,
}

impl ReadCopyCache {
    pub(crate) fn new(bytes_max: usize) -> Self {
        // LRU rather than a frequency-based policy: prefetching touches every copy, so a key that a client reads for the first time would
        // never be admitted.
        let policy = EvictionPolicy::lru();
        let weigh = |key: &KeyName, copy: &Arc<CachedCopy>| u32::try_from(copy.bytes(key)).unwrap_or(u32::MAX);
        Self {
            copies: Cache::builder()
                .max_capacity(bytes_max as u64)
                .eviction_policy(policy)
                .weigher(weigh)
                .build_with_hasher(RandomState::default()),
            updates: Default::default(),
            bytes_max,
            began: Instant::now(),
        }
    }

    /// Caches the result of a read or write that began at `since`, unless a newer one is cached. `since` is `None` for a write that an
    /// earlier attempt of the same request may have applied long ago.
    ///
    /// The higher revision wins, whichever operation began first, and it was the newest at some moment after both had begun. Most reads
    /// return the cached revision. They only reset its age, which is much cheaper than an insert.
    pub(crate) fn insert(&self, key: KeyName, revision: Revision, value: Option<Value>, since: Option<ReadStart>) {
        let (at, wall) = since.map_or((0, WallMicros(0)), |since| (self.micros(since.at), since.wall));
        let _updating = lock(&self.updates[slot_of(&key.namespace, key.key.as_bytes()).index() % UPDATE_LOCKS]);
        let held = self.copies.get(&key);
        match &held {
            None if since.is_none() => return,
            Some(held) if held.revision == revision => return held.renew(at, wall),
            // The key was collected, or did not exist yet when this read began. The next read finds out which.
            Some(held) if revision == Revision(0) && held.at() < at => return self.copies.invalidate(&key),
            // An absence without a revision may be more recent than this value, so its age cannot be used for the value.
            Some(held) if held.revision == Revision(0) && since.is_none() => return self.copies.invalidate(&key),
            Some(held) if held.revision > revision => return held.renew(at, wall),
            _ => {}
        }
        let copy = CachedCopy { revision, value, at: AtomicU64::new(at), wall: AtomicU64::new(wall.0) };
        if let Some(held) = held.filter(|held| held.revision > Revision(0)) {
            copy.renew(held.at(), held.wall());
        }
        self.copies.insert(key, Arc::new(copy));
    }

    /// Whether to prefetch a key whose local replica holds `held`. True if its copy is behind, will soon be too old to serve, or is missing
    /// and would fit.
    pub(crate) fn should_prefetch(&self, key: &KeyName, held: &Envelope, spec: &NamespaceSpec) -> bool {
        if let Some(copy) = self.copies.get(key) {
            let renewed_after = spec.max_staleness.map_or(u64::MAX, |max| micros(max.duration()) / 2);
            return copy.revision < held.revision || self.micros(Instant::now()).saturating_sub(copy.at()) > renewed_after;
        }
        let Some((revision, value)) = value_in(held) else { return false };
        let copy = CachedCopy { revision, value: Some(value), at: AtomicU64::new(0), wall: AtomicU64::new(0) };
        copy.bytes(key) <= self.spare_bytes()
    }

    /// The bytes that prefetching may add without evicting anything, keeping a tenth of the capacity free.
    fn spare_bytes(&self) -> usize {
        let used = usize::try_from(self.copies.weighted_size()).unwrap_or(usize::MAX);
        (self.bytes_max / 10 * 9).saturating_sub(used)
    }

    /// Converts `at` to microseconds since the cache was created.
    fn micros(&self, at: Instant) -> u64 {
        micros(at.saturating_duration_since(self.began))
    }

    fn get(&self, key: &KeyName) -> Option<Arc<CachedCopy>> {
        self.copies.get(key)
    }
}

impl QuorumEngine {
    /// Drops all copies of a namespace.
    pub(crate) fn drop_copies_of(&self, ns: &Namespace) {
        self.read_records.drop_namespace(ns);
        let copies = &self.chosen.copies;
        copies.iter().filter(|(key, _)| key.namespace == *ns).for_each(|(key, _)| copies.invalidate(&*key));
    }
}

impl StrongPath {
    /// Looks up a copy for a read at level `local`.
    pub(crate) fn lookup_copy(&self, spec: &NamespaceSpec, key: &KeyName, session: &Session) -> CopyLookup {
        let max_ms = u64::try_from(self.local.options.strong.local_age_max.as_millis()).unwrap_or(u64::MAX);
        let oldest_ms = oldest_ms(spec);
        if let Some(copy) = self.copy_within(max_ms.min(oldest_ms), key, session) {
            return CopyLookup::Copy(copy);
        }
        let Some(copy) = self.copy_within(oldest_ms, key, session) else { return CopyLookup::Nothing };
        self.strong.quorum_timeout_of(key).map_or(CopyLookup::Copy(copy), CopyLookup::Older)
    }

    /// The fallback when no quorum is reachable. At level `local`, serves a stale copy within the namespace's `max_staleness`.
    ///
    /// # Errors
    /// Returns `refusal` at any other level, or if there is no such copy.
    pub(crate) fn without_quorum(
        &self,
        spec: &NamespaceSpec,
        level: Level,
        key: &KeyName,
        session: &Session,
        refusal: Refusal,
    ) -> Result<Served, Refusal> {
        let copy = if level == Level::Local { self.copy_within(oldest_ms(spec), key, session) } else { None };
        copy.ok_or(refusal)
    }

    pub(crate) fn copy_within(&self, max_ms: u64, key: &KeyName, session: &Session) -> Option<Served> {
        let chosen = &self.strong.chosen;
        let copy = chosen.get(key)?;
        let wall = copy.wall();
        // The session's timestamp may come from a clock that is behind this daemon's.
        let seen = session.strong();
        if seen > Hlc::ZERO && wall < seen.wall().plus_millis(self.local.options.clock.ahead_ms_max) {
            return None;
        }
        let age_ms = chosen.micros(Instant::now()).saturating_sub(copy.at()).div_ceil(1000);
        if age_ms > max_ms {
            return None;
        }
        let mut session = session.clone();
        session.note_strong(Hlc::at(wall));
        let receipt = self.strong_receipt(Level::Local, Some(age_ms), session, None);
        Some(Served { object: self.strong_object(copy.value.clone().map(|value| (copy.revision, value))), receipt, source: Source::Hit })
    }
}

/// The maximum age of a copy in milliseconds, which applies even without a quorum.
fn oldest_ms(spec: &NamespaceSpec) -> u64 {
    spec.max_staleness.map_or(u64::MAX, isochrone_config::Span::as_millis)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use isochrone_config::{ClusterSpec, Span};
    use isochrone_ident::{Key, Namespace};
    use isochrone_quorum::Content;

    use super::*;

    fn key(name: impl Into<Vec<u8>>) -> KeyName {
        KeyName { namespace: Namespace::new("strong").expect("a name"), key: Key::new(name.into()).expect("a key") }
    }

    fn value(bytes: impl Into<Vec<u8>>) -> Value {
        Value { bytes: Bytes::from(bytes.into()), content_type: None, expires: None, written: WallMicros(0) }
    }

    fn begun(chosen: &ReadCopyCache, millis: u64) -> Option<ReadStart> {
        Some(ReadStart { at: chosen.began + Duration::from_millis(millis), wall: WallMicros(millis) })
    }

    /// The revision, the value and both timestamps of the copy of key `a`.
    fn seen(chosen: &ReadCopyCache) -> Option<(u64, Option<Bytes>, u64, u64)> {
        let copy = chosen.get(&key("a"))?;
        Some((copy.revision.0, copy.value.as_ref().map(|value| value.bytes.clone()), copy.at() / 1000, copy.wall().0))
    }

    #[test]
    fn the_higher_revision_wins_whichever_read_began_first() {
        let chosen = ReadCopyCache::new(1 << 20);
        let insert = |revision, text: &str, at| chosen.insert(key("a"), Revision(revision), Some(value(text)), begun(&chosen, at));
        let is = |revision, text: &'static str, at| assert_eq!(seen(&chosen), Some((revision, Some(Bytes::from(text)), at, at)));
        insert(3, "x", 10);
        insert(3, "x", 30);
        is(3, "x", 30);
        insert(3, "x", 20);
        is(3, "x", 30);
        insert(5, "written", 25);
        is(5, "written", 30);
        insert(3, "x", 40);
        is(5, "written", 40);
        chosen.insert(key("a"), Revision(6), None, begun(&chosen, 45));
        assert_eq!(seen(&chosen), Some((6, None, 45, 45)), "deleted");
        chosen.insert(key("a"), Revision(0), None, begun(&chosen, 50));
        assert_eq!(seen(&chosen), None, "collected, or a read that began before the write");
    }

    #[test]
    fn a_possible_retry_updates_a_copy_but_never_resets_its_age() {
        let chosen = ReadCopyCache::new(1 << 20);
        let repeat = |revision, text: &str| chosen.insert(key("a"), Revision(revision), Some(value(text)), None);
        let is = |revision, text: &'static str| assert_eq!(seen(&chosen), Some((revision, Some(Bytes::from(text)), 5, 5)));
        repeat(9, "never read");
        assert_eq!(seen(&chosen), None);
        chosen.insert(key("a"), Revision(7), None, begun(&chosen, 5));
        repeat(12, "new");
        is(12, "new");
        repeat(11, "between");
        is(12, "new");
    }

    #[test]
    fn a_value_does_not_inherit_the_age_of_an_absence_without_a_revision() {
        let chosen = ReadCopyCache::new(1 << 20);
        chosen.insert(key("a"), Revision(0), None, begun(&chosen, 50));
        chosen.insert(key("a"), Revision(9), Some(value("repeated after it was deleted")), None);
        assert_eq!(seen(&chosen), None);
        chosen.insert(key("a"), Revision(0), None, begun(&chosen, 50));
        chosen.insert(key("a"), Revision(9), Some(value("slow")), begun(&chosen, 20));
        assert_eq!(seen(&chosen), Some((9, Some(Bytes::from("slow")), 20, 20)));
    }

    #[test]
    fn a_key_is_prefetched_if_its_copy_is_behind_or_old_or_missing_and_fits() {
        let chosen = ReadCopyCache::new(1 << 20);
        let mut spec = ClusterSpec::default().namespace(&key("a").namespace).expect("it is built in").clone();
        let held = |revision, content| {
            let (fences, ring) = (BTreeMap::new(), Vec::new());
            Envelope { revision: Revision(revision), content, fences, floor: 0, ring, intent: None }
        };
        let small = held(3, Content::Live(value("x")));
        assert!(chosen.should_prefetch(&key("a"), &small, &spec));
        assert!(!chosen.should_prefetch(&key("a"), &held(3, Content::Live(value(vec![7; 1 << 20]))), &spec));
        assert!(!chosen.should_prefetch(&key("a"), &held(3, Content::Tombstone), &spec));
        chosen.insert(key("a"), Revision(3), Some(value("x")), begun(&chosen, 0));
        assert!(!chosen.should_prefetch(&key("a"), &small, &spec));
        assert!(chosen.should_prefetch(&key("a"), &held(4, Content::Tombstone), &spec), "deleted elsewhere");
        spec.max_staleness = Some(Span::secs(0));
        assert!(chosen.should_prefetch(&key("a"), &small, &spec));
    }

    #[test]
    fn a_new_key_is_admitted_however_often_the_others_were_scanned() {
        let chosen = ReadCopyCache::new(1 << 20);
        let spec = ClusterSpec::default().namespace(&key("a").namespace).expect("it is built in").clone();
        let insert = |number: u32| chosen.insert(key(number.to_be_bytes()), Revision(1), Some(value("x")), begun(&chosen, 0));
        (0..4000).for_each(insert);
        chosen.copies.run_pending_tasks();
        let (fences, ring) = (BTreeMap::new(), Vec::new());
        let held = Envelope { revision: Revision(1), content: Content::Tombstone, fences, floor: 0, ring, intent: None };
        for number in (0..4000_u32).cycle().take(40_000) {
            chosen.should_prefetch(&key(number.to_be_bytes()), &held, &spec);
        }
        chosen.copies.run_pending_tasks();
        insert(9999);
        chosen.copies.run_pending_tasks();
        assert!(chosen.get(&key(9999_u32.to_be_bytes())).is_some());
    }

    #[test]
    fn copies_of_large_values_stay_within_their_memory() {
        let chosen = ReadCopyCache::new(1 << 20);
        let since = begun(&chosen, 0);
        for number in 0..100_u32 {
            chosen.insert(key(number.to_be_bytes()), Revision(1), Some(value(vec![7; 100 << 10])), since);
        }
        chosen.copies.run_pending_tasks();
        let held: usize = chosen.copies.iter().map(|(key, copy)| copy.bytes(&key)).sum();
        assert!((500 << 10..=1 << 20).contains(&held), "{held} bytes");
    }
}
