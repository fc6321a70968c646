//! The in-memory cache of read copies, limited to `copies.bytes` (E10). Lookups are lock-free, because every read of a key with remote
//! replicas makes one.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwapOption;
use foldhash::SharedSeed;
use foldhash::quality::SeedableRandomState;
use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId, Version, lock};
use isochrone_replica::{CopyHeartbeat, CopyTicket, Horizon, KeyHash, Opening, Position, Record};
use moka::sync::Cache;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of stripes that count local commits. A power of two.
const STRIPES: usize = 64;
/// Names up to this length are hashed on the stack.
const SHORT_BYTES_MAX: usize = 256;
/// A copy's overhead in addition to its key and value: the record, reference counts, moka's tables and queues, and allocator rounding. The
/// store's memory tier measured 520 bytes per record. A copy adds a ticket and one more allocation.
pub(super) const ENTRY_OVERHEAD_BYTES: usize = 640;

/// A key's name, borrowed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CopiedKey<'a> {
    pub(crate) ns: &'a Namespace,
    pub(crate) kind: Kind,
    pub(crate) key: &'a [u8],
}

impl CopiedKey<'_> {
    /// The hash that identifies the key in an invalidation. It is the same on every daemon: XXH3-64 of the namespace, a zero byte and the
    /// key, seeded with the kind's number. Does not allocate for a short name.
    pub(crate) fn hash(&self) -> KeyHash {
        let ns = self.ns.as_str().as_bytes();
        let seed = u64::from(self.kind.number());
        let mut short = [0_u8; SHORT_BYTES_MAX];
        if let Some(joined) = short.get_mut(..ns.len() + 1 + self.key.len()) {
            joined[..ns.len()].copy_from_slice(ns);
            joined[ns.len() + 1..].copy_from_slice(self.key);
            return KeyHash(xxh3_64_with_seed(joined, seed));
        }
        KeyHash(xxh3_64_with_seed(&[ns, &[0], self.key].concat(), seed))
    }
}

/// The state of one stream from a replica, shared with the copies made under it. It outlives the stream, because the last watermark still
/// bounds their age.
#[derive(Debug)]
pub(crate) struct StreamState {
    pub(crate) opening: Opening,
    is_live: AtomicBool,
    position: AtomicU64,
    watermark: AtomicU64,
    partial: ArcSwapOption<PartialHeartbeat>,
}

/// The replica's last watermarks for each member, from a time when some of them lagged.
#[derive(Debug)]
pub(super) struct PartialHeartbeat {
    pub(super) position: Position,
    pub(super) horizon: Horizon,
    /// The watermark for namespaces with write leases (E15).
    pub(super) leased: Hlc,
}

impl StreamState {
    pub(crate) fn new(opening: Opening) -> Self {
        Self {
            opening,
            is_live: AtomicBool::new(true),
            position: AtomicU64::new(0),
            watermark: AtomicU64::new(0),
            partial: ArcSwapOption::empty(),
        }
    }

    /// The last heartbeat. A concurrent update may pair the newer position with the older watermark. That is safe, because the older
    /// watermark also holds at the newer position.
    pub(super) fn heartbeat(&self) -> CopyHeartbeat {
        let watermark = self.watermark();
        CopyHeartbeat { position: Position(self.position.load(Ordering::Acquire)), shown: watermark }
    }

    /// The watermark in the replica's last heartbeat.
    pub(crate) fn watermark(&self) -> Hlc {
        Hlc(self.watermark.load(Ordering::Acquire))
    }

    /// Records a heartbeat. All earlier messages on the stream must have been applied.
    pub(crate) fn on_heartbeat(&self, heartbeat: CopyHeartbeat) {
        self.position.store(heartbeat.position.0, Ordering::Release);
        self.watermark.store(heartbeat.shown.0, Ordering::Release);
    }

    /// Like [`Self::on_heartbeat`].
    pub(super) fn on_partial(&self, partial: PartialHeartbeat) {
        self.partial.store(Some(Arc::new(partial)));
    }

    pub(crate) fn is_live(&self) -> bool {
        self.is_live.load(Ordering::Acquire)
    }

    /// Marks the stream as broken.
    pub(crate) fn end(&self) {
        self.is_live.store(false, Ordering::Release);
    }
}

/// A replica's state of a key, merged with this daemon's own undelivered write.
#[derive(Debug)]
pub(crate) struct ReadCopy {
    ns: Namespace,
    kind: Kind,
    key: Key,
    /// The state. `None` caches the fact that the key is absent.
    pub(crate) record: Option<Record>,
    /// The replica.
    pub(crate) from: NodeId,
    ticket: CopyTicket,
    /// If it came with the response to a forwarded write, the replica's clock in that response (R3).
    pub(super) written_at: Option<Hlc>,
    /// Whether the local store contributed something that the replica lacked. The replica never gets that if its writer is lost.
    has_local_state: bool,
    stream_state: Arc<StreamState>,
    /// Set before the next heartbeat is published, so a reader that still holds the copy cannot take that heartbeat as proof of freshness.
    is_outdated: AtomicBool,
}

impl ReadCopy {
    fn matches_key(&self, name: &CopiedKey<'_>) -> bool {
        self.key.as_bytes() == name.key && self.kind == name.kind && self.ns == *name.ns
    }

    fn bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.key.as_bytes().len() + self.record.as_ref().map_or(0, Record::bytes)
    }

    /// The time up to which the copy reflects every daemon's writes. `None` once it has been invalidated.
    pub(crate) fn watermark(&self) -> Option<Hlc> {
        let watermark = self.ticket.shown_by(self.stream_state.heartbeat());
        (!self.is_outdated.load(Ordering::Acquire)).then_some(watermark)
    }

    /// The watermarks of each member that hold for this copy, if the replica has sent any.
    pub(super) fn partial_heartbeat(&self) -> Option<Arc<PartialHeartbeat>> {
        let partial = self.stream_state.partial.load_full()?;
        (partial.position >= self.ticket.position && !self.is_outdated.load(Ordering::Acquire)).then_some(partial)
    }

    /// Whether the copy's invalidation stream is active.
    pub(crate) fn is_live(&self) -> bool {
        self.stream_state.is_live()
    }

    /// Whether an announced write invalidates this copy. For the copy's own replica, the stream position decides. A write announced by
    /// another daemon invalidates it if it is newer than the copy. The copy's own replica may be further from the writer, and will announce
    /// it later.
    pub(crate) fn is_outdated_by(&self, write: &AnnouncedWrite) -> bool {
        if write.from == self.from {
            return self.ticket.is_outdated_by(write.opening, write.position);
        }
        self.record.as_ref().is_none_or(|record| record.version < write.version)
    }
}

/// A write that a replica announced.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AnnouncedWrite {
    pub(crate) from: NodeId,
    pub(crate) opening: Opening,
    pub(crate) position: Position,
    pub(crate) version: Version,
}

/// A snapshot of a stripe's count of local commits, taken before the local store is read.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwnTicket {
    stripe: usize,
    commits: u64,
}

/// All copies.
pub(crate) struct CopyCache {
    cache: Cache<KeyHash, Arc<ReadCopy>, SeedableRandomState>,
    own: Box<[Mutex<u64>]>,
    /// Whether this daemon has ever tried to keep a copy. Until then, commits skip invalidation.
    in_use: AtomicBool,
    bytes_max: usize,
}

impl CopyCache {
    /// Creates an empty cache with a capacity of `bytes_max`.
    pub(crate) fn new(bytes_max: u64, seed: u64) -> Self {
        let cache = Cache::builder()
            .max_capacity(bytes_max)
            .weigher(|_: &KeyHash, copy: &Arc<ReadCopy>| u32::try_from(copy.bytes()).unwrap_or(u32::MAX))
            .build_with_hasher(SeedableRandomState::with_seed(seed, SharedSeed::global_fixed()));
        let own = (0..STRIPES).map(|_| Mutex::default()).collect();
        Self { cache, own, in_use: AtomicBool::new(false), bytes_max: usize::try_from(bytes_max).unwrap_or(usize::MAX) }
    }

    /// The copy of a key, if one is held.
    pub(crate) fn copy_of(&self, name: &CopiedKey<'_>) -> Option<Arc<ReadCopy>> {
        if !self.in_use.load(Ordering::Relaxed) {
            return None;
        }
        self.cache.get(&name.hash()).filter(|copy| copy.matches_key(name))
    }

    /// From here on, local commits invalidate.
    pub(super) fn begin_use(&self) {
        if !self.in_use.load(Ordering::Relaxed) {
            self.in_use.store(true, Ordering::Relaxed);
        }
        // Pairs with the fence in `is_in_use`: either that commit sees that copies are in use, or the following read sees the commit.
        fence(Ordering::SeqCst);
    }

    /// Must be called before the local store is read for a copy.
    pub(crate) fn own_ticket(&self, hash: KeyHash) -> OwnTicket {
        self.begin_use();
        let stripe = usize::try_from(hash.0 % STRIPES as u64).unwrap_or(0);
        OwnTicket { stripe, commits: *lock(&self.own[stripe]) }
    }

    /// Stores a copy, unless the local store has changed since `own` was taken, or the copy exceeds an eighth of the capacity. The caller
    /// must exclude concurrent invalidations of the key.
    pub(crate) fn insert(&self, hash: KeyHash, own: OwnTicket, copy: ReadCopy) {
        if copy.bytes() > self.bytes_max / 8 {
            return;
        }
        let commits = lock(&self.own[own.stripe]);
        if *commits == own.commits {
            self.cache.insert(hash, Arc::new(copy));
        }
    }

    /// Invalidates a key's copy after a local change, because a copy includes the local state. It stays if it is the replica's own state,
    /// and `is_kept` holds for its version.
    pub(crate) fn own_changed(&self, hash: KeyHash, is_kept: impl FnOnce(Version) -> bool) {
        let stripe = usize::try_from(hash.0 % STRIPES as u64).unwrap_or(0);
        let mut commits = lock(&self.own[stripe]);
        *commits += 1;
        self.drop_if(hash, |copy| copy.has_local_state || !copy.record.as_ref().is_some_and(|record| is_kept(record.version)));
    }

    /// Whether local commits must invalidate copies.
    pub(crate) fn is_in_use(&self) -> bool {
        fence(Ordering::SeqCst);
        self.in_use.load(Ordering::Relaxed)
    }

    /// Drops a key's copy if the predicate holds. Returns whether it was dropped.
    pub(crate) fn drop_if(&self, hash: KeyHash, should_drop: impl FnOnce(&ReadCopy) -> bool) -> bool {
        // Check with `contains_key` first, because moka counts a `get` as an access.
        if !self.cache.contains_key(&hash) {
            return false;
        }
        let Some(copy) = self.cache.get(&hash).filter(|copy| should_drop(copy)) else { return false };
        copy.is_outdated.store(true, Ordering::Release);
        self.cache.invalidate(&hash);
        true
    }

    /// Drops all copies of a namespace.
    pub(crate) fn drop_namespace(&self, ns: &Namespace) {
        for (hash, _) in self.cache.iter().filter(|(_, copy)| copy.ns == *ns) {
            self.drop_if(*hash, |_| true);
        }
    }

    /// The number of copies, and their accounted size in bytes.
    pub(crate) fn size(&self) -> (u64, u64) {
        self.cache.run_pending_tasks();
        (self.cache.entry_count(), self.cache.weighted_size())
    }
}

/// The contents of a new copy.
pub(crate) struct NewCopy<'a> {
    pub(crate) name: CopiedKey<'a>,
    pub(crate) key: &'a Key,
    pub(crate) record: Option<Record>,
    pub(crate) from: NodeId,
    pub(crate) ticket: CopyTicket,
    pub(crate) written_at: Option<Hlc>,
    pub(crate) has_local_state: bool,
}

impl NewCopy<'_> {
    /// Builds the copy. `stream_state` belongs to the stream that the ticket names.
    pub(crate) fn into_copy(self, stream_state: Arc<StreamState>) -> ReadCopy {
        ReadCopy {
            ns: self.name.ns.clone(),
            kind: self.name.kind,
            key: self.key.clone(),
            record: self.record,
            from: self.from,
            ticket: self.ticket,
            written_at: self.written_at,
            has_local_state: self.has_local_state,
            stream_state,
            is_outdated: AtomicBool::new(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Incarnation, Version, WallMicros};
    use isochrone_replica::Live;

    use super::*;

    const R: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);
    const LIFE: Opening = Opening(7);

    fn at(ms: u64) -> Hlc {
        Hlc::at(WallMicros(ms * 1000))
    }

    fn version(ms: u64) -> Version {
        Version { hlc: at(ms), node: R, incarnation: Incarnation(1) }
    }

    fn ticket(position: u64) -> CopyTicket {
        CopyTicket { opening: LIFE, position: Position(position), shown: at(10) }
    }

    fn write(from: NodeId, position: u64, ms: u64) -> AnnouncedWrite {
        AnnouncedWrite { from, opening: LIFE, position: Position(position), version: version(ms) }
    }

    struct Bench {
        cache: CopyCache,
        ns: Namespace,
        key: Key,
        stream_state: Arc<StreamState>,
    }

    impl Bench {
        fn new() -> Self {
            let ns = Namespace::new("data").expect("a name");
            let key = Key::new("k".to_owned()).expect("a key");
            Self { cache: CopyCache::new(1 << 20, 1), ns, key, stream_state: Arc::new(StreamState::new(LIFE)) }
        }

        fn name(&self) -> CopiedKey<'_> {
            CopiedKey { ns: &self.ns, kind: Kind::Value, key: self.key.as_bytes() }
        }

        fn new_copy(&self, bytes: usize) -> ReadCopy {
            let value = bytes::Bytes::from(vec![0; bytes]);
            let record = Some(Record::live(version(5), Live { value, content_type: None, expires_at: None }));
            NewCopy { name: self.name(), key: &self.key, record, from: R, ticket: ticket(3), written_at: None, has_local_state: false }
                .into_copy(Arc::clone(&self.stream_state))
        }

        fn insert(&self, own: OwnTicket, bytes: usize) -> bool {
            self.cache.insert(self.name().hash(), own, self.new_copy(bytes));
            self.cache.copy_of(&self.name()).is_some()
        }
    }

    #[test]
    fn e10_only_a_newer_invalidation_drops_a_copy() {
        let bench = Bench::new();
        assert!(bench.insert(bench.cache.own_ticket(bench.name().hash()), 1));
        let is_dropped = |write: &AnnouncedWrite| bench.cache.drop_if(bench.name().hash(), |copy| copy.is_outdated_by(write));
        assert!(!is_dropped(&write(R, 3, 9)), "the state has that write");
        assert!(!is_dropped(&write(OTHER, 99, 5)), "another replica, no later write");
        let copy = bench.cache.copy_of(&bench.name()).expect("held");
        assert!(is_dropped(&write(OTHER, 1, 6)), "another replica that is ahead");
        assert!(bench.cache.copy_of(&bench.name()).is_none());
        assert_eq!(copy.watermark(), None, "a reader that still holds the copy sees that it is invalid");
    }

    #[test]
    fn e10_a_copy_does_not_outlive_a_swept_record_that_the_replica_lacks() {
        let bench = Bench::new();
        let hash = bench.name().hash();
        for has_local_state in [false, true] {
            bench.cache.insert(hash, bench.cache.own_ticket(hash), ReadCopy { has_local_state, ..bench.new_copy(1) });
            bench.cache.own_changed(hash, |known| known == version(5));
            assert_eq!(bench.cache.copy_of(&bench.name()).is_none(), has_local_state);
        }
    }

    #[test]
    fn e10_a_copy_that_races_with_a_local_commit_is_not_kept() {
        let bench = Bench::new();
        let before = bench.cache.own_ticket(bench.name().hash());
        bench.cache.own_changed(bench.name().hash(), |_| false);
        assert!(!bench.insert(before, 1));
        assert!(bench.insert(bench.cache.own_ticket(bench.name().hash()), 1));
        bench.cache.own_changed(bench.name().hash(), |_| false);
        assert!(bench.cache.copy_of(&bench.name()).is_none(), "a local write invalidates the copy");
    }

    #[test]
    fn e10_a_copy_has_the_last_watermark_of_its_stream() {
        let bench = Bench::new();
        assert!(bench.insert(bench.cache.own_ticket(bench.name().hash()), 1));
        let copy = bench.cache.copy_of(&bench.name()).expect("held");
        assert_eq!(copy.watermark(), Some(at(10)));
        bench.stream_state.on_heartbeat(CopyHeartbeat { position: Position(3), shown: at(20) });
        assert_eq!(copy.watermark(), Some(at(20)));
        bench.stream_state.end();
        assert!(!copy.is_live());
        assert_eq!(copy.watermark(), Some(at(20)), "the copy ages from the last heartbeat");
    }

    #[test]
    fn a_copy_over_an_eighth_of_the_capacity_is_not_kept() {
        let bench = Bench::new();
        assert!(!bench.insert(bench.cache.own_ticket(bench.name().hash()), 128 << 10));
    }

    #[test]
    fn long_names_hash_like_short_ones_and_kinds_hash_differently() {
        let ns = Namespace::new("data").expect("a name");
        let hash = |kind, key: &[u8]| CopiedKey { ns: &ns, kind, key }.hash();
        let long = vec![b'k'; 1000];
        assert_eq!(hash(Kind::Value, &long), KeyHash(xxh3_64_with_seed(&[b"data".as_slice(), &[0], &long].concat(), 0)));
        assert_ne!(hash(Kind::Value, b"k"), hash(Kind::Counter, b"k"));
    }
}
