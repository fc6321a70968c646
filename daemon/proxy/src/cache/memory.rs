//! One budget for everything in memory (rule H5). The index is moka, which weighs its entries and evicts the least recently used.
//!
//! ```text
//!   small entries ─> moka │ entries ························· │ placeholder │
//!   large, slices ─> moka │ placeholder ················ │ entries, slices │
//! ```
//!
//! Small and large entries have an index each, so that one large download does not evict a thousand small responses. Each index has a
//! placeholder: an entry without content, whose weight is the memory that is in use elsewhere. When memory is full, only keys that
//! were requested recently are admitted, so a crawler evicts nothing.
//!
//! The two indices act as one LRU list. Both get a weightless marker at each *tick*, so the last marker that an index has evicted shows
//! when its oldest entry was used. An index that is full takes memory from the other if that one's oldest entry is older.

use std::hash::{BuildHasher, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use isochrone_freshness::NotStored;
use moka::notification::RemovalCause;
use moka::policy::EvictionPolicy;
use moka::sync::Cache as Index;

use super::counted::{COUNTED_BYTES_MIN, CountedBytes, MemoryLedger};
use super::index_entry::{IndexEntry, LargeEntry};
use super::shares::{MemoryShares, claim_max, shares};
use super::stats::{CacheStats, MissReason, PERIODS_PER_BUDGET};
use super::{PackedEntry, StoredBody};

/// Entries from this size on are large. Small ones therefore hold no counted bodies.
const LARGE_BYTES_MIN: u64 = COUNTED_BYTES_MIN;
/// Evicting a body that a client still reads frees nothing, so eviction is repeated, at most this often in one call.
const EVICTION_ROUNDS_MAX: usize = 8;
/// The placeholder among small entries grows by at most this at once. The caller does the evicting, and a thousand entries take a millisecond.
const EVICTION_STEP_BYTES: u64 = 1 << 20;
/// The key of the placeholder. No entry has this hash.
const PLACEHOLDER: u128 = 0;
/// A tick passes each time that this fraction of the budget has been offered to the cache.
const TICKS_PER_BUDGET: u64 = 64;
/// An index that evicts nothing keeps this many markers.
const MARKERS_MAX: u64 = 1024;

/// The key of a tick's marker. The index hashes by the lower half.
fn marker_key(tick: u64) -> u128 {
    u128::from(tick) << 64 | u128::from(xxhash_rust::xxh3::xxh3_64(&tick.to_le_bytes()))
}

/// Everything that is stored in memory, and whatever else counts against the budget.
pub(super) struct CacheMemory {
    bytes_max: u64,
    /// What the process can spare for responses at present.
    limit: AtomicU64,
    small: SizeClass,
    large: SizeClass,
    pub(super) ledger: Arc<MemoryLedger>,
    stats: Arc<CacheStats>,
    /// Held while the placeholders are resized.
    rebalancing: Mutex<()>,
    /// The bytes that small entries cannot take from large ones.
    claimed: AtomicU64,
    /// The bytes that were offered since the last tick.
    offered: AtomicU64,
    tick: AtomicU64,
}

/// Why an entry was not admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NotAdmitted {
    /// It is larger than the share of its kind.
    TooLarge,
    /// Memory is full, and the key was not requested recently.
    Unknown,
}

impl From<NotAdmitted> for NotStored {
    fn from(refusal: NotAdmitted) -> Self {
        match refusal {
            NotAdmitted::TooLarge => Self::Memory,
            NotAdmitted::Unknown => Self::MinUses,
        }
    }
}

impl CacheMemory {
    pub(super) fn new(bytes_max: u64, stats: Arc<CacheStats>) -> Self {
        Self {
            bytes_max,
            limit: AtomicU64::new(u64::MAX),
            small: SizeClass::new(bytes_max, &stats),
            large: SizeClass::new(bytes_max, &stats),
            ledger: Arc::default(),
            stats,
            rebalancing: Mutex::default(),
            claimed: AtomicU64::default(),
            offered: AtomicU64::default(),
            tick: AtomicU64::default(),
        }
    }

    pub(super) fn entry(&self, hash: u128) -> Option<PackedEntry> {
        self.small.index.get(&hash).and_then(IndexEntry::packed).or_else(|| match self.large(hash)? {
            LargeEntry::Responses(packed) => Some(packed),
            LargeEntry::Slice(_) => None,
        })
    }

    pub(super) fn slice(&self, slot: u128) -> Option<Arc<StoredBody>> {
        match self.large(slot)? {
            LargeEntry::Slice(body) => Some(body),
            LargeEntry::Responses(_) => None,
        }
    }

    /// Writes nothing that threads share, whereas moka records every `get`, even a miss.
    pub(super) fn has_entry(&self, hash: u128) -> bool {
        self.small.index.contains_key(&hash) || self.large.index.contains_key(&hash)
    }

    /// Does not count as a use of the slice.
    pub(super) fn has_slice(&self, slot: u128) -> bool {
        self.large.index.contains_key(&slot)
    }

    /// An entry that is replaced during the lookup is empty. The second lookup then finds its successor.
    fn large(&self, hash: u128) -> Option<LargeEntry> {
        let look = || match self.large.index.get(&hash)? {
            IndexEntry::Large(large) => Some(large.content()),
            IndexEntry::Small(_) | IndexEntry::Placeholder(_) => None,
        };
        look()?.or_else(|| look()?)
    }

    /// Inserts or replaces an entry. The caller holds the lock of the hash.
    pub(super) fn put_entry(&self, hash: u128, packed: PackedEntry) -> Result<(), NotAdmitted> {
        let is_known = self.has_entry(hash);
        let (class, other, held) = if packed.bytes() < LARGE_BYTES_MIN {
            (&self.small, &self.large, IndexEntry::Small(packed))
        } else {
            (&self.large, &self.small, IndexEntry::large(LargeEntry::Responses(packed)))
        };
        self.put(class, hash, held, is_known)?;
        if is_known {
            other.index.invalidate(&hash);
        }
        Ok(())
    }

    pub(super) fn put_slice(&self, slot: u128, body: Arc<StoredBody>) -> Result<(), NotAdmitted> {
        let is_known = self.large.index.contains_key(&slot);
        self.put(&self.large, slot, IndexEntry::large(LargeEntry::Slice(body)), is_known)
    }

    pub(super) fn remove(&self, hash: u128) {
        self.small.index.invalidate(&hash);
        self.large.index.invalidate(&hash);
    }

    fn put(&self, class: &SizeClass, hash: u128, entry: IndexEntry, is_known: bool) -> Result<(), NotAdmitted> {
        // Counted pieces are freed without a call to the index, so the shares may be out of date.
        self.rebalance();
        self.advance_tick(entry.bytes());
        let is_large = std::ptr::eq(class, &self.large);
        let has_room = self.has_room(is_large, entry.bytes());
        let is_admitted = is_known || has_room || self.stats.is_recent(hash);
        if !is_admitted {
            self.stats.remember(hash, MissReason::Requested);
        } else if is_large {
            self.grow_claim(&entry, has_room);
        } else if !has_room {
            self.shrink_claim(&entry);
        }
        let shares = self.shares();
        if entry.bytes() > if is_large { shares.large } else { shares.small } {
            return Err(NotAdmitted::TooLarge);
        }
        if !is_admitted {
            return Err(NotAdmitted::Unknown);
        }
        class.counts.add(&entry);
        class.index.insert(hash, entry);
        if is_large {
            // moka takes writes in batches. A batch of large entries may exceed their share, and would then evict the placeholder.
            class.index.run_pending_tasks();
            self.evict_if_over_budget();
        }
        Ok(())
    }

    fn has_room(&self, is_large: bool, bytes: u64) -> bool {
        if !is_large {
            return self.small.has_room(bytes);
        }
        // A large body has evicted others while it arrived. Memory is full if there is no room besides.
        self.large.has_room(2 * bytes) || self.large.oldest_tick() == 0 && self.large.has_room(bytes)
    }

    /// What [`Self::put`] would decide now for an entry of this size. It changes nothing.
    pub(super) fn admission(&self, hash: u128, bytes: u64, is_in_demand: bool) -> Result<(), NotAdmitted> {
        let is_large = bytes >= LARGE_BYTES_MIN;
        if is_large && !self.could_keep(bytes) && !self.may_displace_small(bytes) {
            return Err(NotAdmitted::TooLarge);
        }
        let is_admitted = is_in_demand || self.has_room(is_large, bytes) || self.has_entry(hash) || self.stats.is_recent(hash);
        if is_admitted { Ok(()) } else { Err(NotAdmitted::Unknown) }
    }

    /// Changes as entries are offered. An entry must be looked up once in each tick to count as used in it.
    pub(super) fn tick(&self) -> u64 {
        self.tick.load(Ordering::Relaxed)
    }

    fn advance_tick(&self, bytes: u64) {
        if self.offered.fetch_add(bytes, Ordering::Relaxed) + bytes < self.bytes_max / TICKS_PER_BUDGET {
            return;
        }
        self.offered.store(0, Ordering::Relaxed);
        let tick = self.tick.fetch_add(1, Ordering::Relaxed) + 1;
        if tick.is_multiple_of(TICKS_PER_BUDGET / u64::from(PERIODS_PER_BUDGET)) {
            self.stats.advance_period();
        }
        for class in [&self.small, &self.large] {
            class.index.insert(marker_key(tick), IndexEntry::Placeholder(0));
            class.index.invalidate(&marker_key(tick.wrapping_sub(MARKERS_MAX)));
            // moka applies a batch's reads before its writes, so later reads would count as older than the marker.
            class.index.run_pending_tasks();
        }
    }

    /// Claims memory for a large entry, if that is free or holds older small entries. Slices only borrow free memory, because one
    /// download could claim all of it.
    fn grow_claim(&self, entry: &IndexEntry, has_room: bool) {
        let bytes = entry.bytes();
        let needed = (self.large.bytes() + bytes).min(claim_max(self.available()));
        let claimed = self.claimed.load(Ordering::Relaxed);
        if has_room {
            if entry.objects() > 0 {
                self.claimed.fetch_max(needed.min(claimed + bytes), Ordering::Relaxed);
            }
            return;
        }
        if self.may_displace_small(bytes) {
            self.displace_small(bytes);
        }
    }

    /// Makes room for a large body that was warmed. While the share of large entries is small, such bodies would evict each other first.
    pub(super) fn claim(&self, bytes: u64) {
        if bytes >= LARGE_BYTES_MIN && !self.large.has_room(2 * bytes) && self.claimed.load(Ordering::Relaxed) < self.outside_limit() {
            self.displace_small(2 * bytes);
        }
    }

    /// Whether the oldest small entries are older than the large ones that one of this size would evict.
    fn may_displace_small(&self, bytes: u64) -> bool {
        // An entry that is larger than the share would displace even the newest.
        let displaced = if self.could_keep(bytes) { self.large.oldest_tick() } else { self.tick().saturating_sub(1) };
        bytes <= self.outside_limit() && self.small.oldest_tick() < displaced
    }

    fn displace_small(&self, bytes: u64) {
        let grown = self.available().saturating_sub(self.small.bytes()).max(self.claimed.load(Ordering::Relaxed)) + bytes;
        self.claimed.store(grown.min(claim_max(self.available())), Ordering::Relaxed);
        for _ in 0..bytes.div_ceil(EVICTION_STEP_BYTES) {
            self.rebalance();
        }
    }

    /// Frees memory for a small entry, if the claim holds older entries.
    fn shrink_claim(&self, entry: &IndexEntry) {
        let claimed = self.claimed.load(Ordering::Relaxed);
        if self.large.oldest_tick() < self.small.oldest_tick() {
            self.claimed.store(claimed.saturating_sub(entry.bytes()), Ordering::Relaxed);
            self.rebalance();
        }
    }

    /// Changes a reservation from `held` to `bytes`. Returns `false` if that much is not available.
    pub(super) fn reserve(&self, held: u64, bytes: u64) -> bool {
        if bytes <= held {
            self.ledger.subtract(held - bytes);
            return true;
        }
        let is_granted = self.ledger.try_add(bytes - held, self.outside_limit());
        self.evict_if_over_budget();
        is_granted
    }

    /// Counts a piece of `length` bytes and then has `make` allocate it. Returns `None` at the limit for bytes outside the index.
    pub(super) fn allocate(&self, length: usize, make: impl FnOnce() -> Vec<u8>) -> Option<CountedBytes> {
        let charge = self.ledger.try_charge(CountedBytes::weight(length), self.outside_limit());
        self.evict_if_over_budget();
        charge.map(|charge| CountedBytes::new(make(), charge))
    }

    pub(super) fn can_allocate(&self, bytes: u64) -> bool {
        self.reserved().saturating_add(bytes) <= self.outside_limit()
    }

    /// Whether the index would admit a large entry of this size, if its key is known.
    pub(super) fn could_keep(&self, bytes: u64) -> bool {
        bytes < self.shares().large
    }

    /// The budget without the tables that have grown into it.
    fn available(&self) -> u64 {
        self.bytes_max.saturating_sub(self.ledger.tables()).min(self.limit.load(Ordering::Relaxed))
    }

    /// The bytes of responses, in the index and outside of it.
    pub(super) fn response_bytes(&self) -> u64 {
        self.small.bytes() + self.large.bytes() + self.reserved()
    }

    /// Limits those further than the budget does, and evicts as needed.
    pub(super) fn limit_responses(&self, bytes: u64) {
        self.limit.store(bytes, Ordering::Relaxed);
        for _ in 0..self.response_bytes().saturating_sub(bytes).div_ceil(EVICTION_STEP_BYTES) {
            self.settle();
        }
    }

    /// The most that may be allocated outside the index.
    fn outside_limit(&self) -> u64 {
        self.available() / 2
    }

    /// Costs a few atomic loads unless memory is full.
    pub(super) fn evict_if_over_budget(&self) {
        for _ in 0..EVICTION_ROUNDS_MAX {
            let outside = self.reserved();
            if self.small.bytes() + self.large.bytes() + outside <= self.available() {
                return;
            }
            self.rebalance();
            if self.reserved() <= outside {
                return;
            }
        }
    }

    fn shares(&self) -> MemoryShares {
        shares(self.available(), self.claimed.load(Ordering::Relaxed), self.small.bytes(), self.reserved())
    }

    /// Resizes both placeholders to the current shares.
    fn rebalance(&self) {
        let Ok(_rebalancing) = self.rebalancing.try_lock() else { return };
        let shares = self.shares();
        self.small.resize_placeholder(self.bytes_max - shares.small, EVICTION_STEP_BYTES);
        self.large.resize_placeholder(self.bytes_max - shares.large, self.bytes_max);
    }

    /// Bytes that are counted outside the index.
    fn reserved(&self) -> u64 {
        self.ledger.outside()
    }

    /// Bytes of small entries, and of large entries and slices.
    pub(super) fn bytes(&self) -> (u64, u64) {
        (self.small.bytes(), self.large.bytes())
    }

    /// The numbers of entries and of responses.
    pub(super) fn counts(&self) -> (u64, u64) {
        let sum = |read: fn(&ClassCounts) -> &AtomicU64| {
            [&self.small, &self.large].map(|class| read(&class.counts).load(Ordering::Relaxed)).iter().sum()
        };
        (sum(|counts| &counts.entries), sum(|counts| &counts.objects))
    }

    /// Runs moka's pending evictions.
    pub(super) fn settle(&self) {
        self.rebalance();
        self.small.index.run_pending_tasks();
        self.large.index.run_pending_tasks();
    }

    /// All cache entries, in no order. Those that are added or removed meanwhile may be missing.
    pub(super) fn entries(&self) -> impl Iterator<Item = (u128, PackedEntry)> {
        self.small.index.iter().chain(self.large.index.iter()).filter_map(|(hash, entry)| Some((*hash, entry.packed()?)))
    }
}

/// One of the two indices.
struct SizeClass {
    index: Index<u128, IndexEntry, KeyHasher>,
    bytes_max: u64,
    counts: Arc<ClassCounts>,
    placeholder: AtomicU64,
}

/// What an index holds, without the placeholder.
#[derive(Debug, Default)]
struct ClassCounts {
    /// The bytes per unit of moka's 32-bit weights. Sizes are rounded up to it, so that both counts agree on when the index is full.
    unit: u64,
    bytes: AtomicU64,
    entries: AtomicU64,
    objects: AtomicU64,
    /// The last tick whose marker was evicted. All entries were used since then.
    oldest_tick: AtomicU64,
}

impl ClassCounts {
    fn weigh(&self, entry: &IndexEntry) -> u64 {
        entry.bytes().div_ceil(self.unit)
    }

    fn add(&self, entry: &IndexEntry) {
        if matches!(entry, IndexEntry::Placeholder(_)) {
            return;
        }
        self.bytes.fetch_add(self.weigh(entry) * self.unit, Ordering::Relaxed);
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.objects.fetch_add(entry.objects(), Ordering::Relaxed);
    }

    fn remove(&self, entry: &IndexEntry) {
        if matches!(entry, IndexEntry::Placeholder(_)) {
            return;
        }
        self.bytes.fetch_sub(self.weigh(entry) * self.unit, Ordering::Relaxed);
        self.entries.fetch_sub(1, Ordering::Relaxed);
        self.objects.fetch_sub(entry.objects(), Ordering::Relaxed);
    }
}

impl SizeClass {
    fn new(bytes_max: u64, stats: &Arc<CacheStats>) -> Self {
        let unit = (bytes_max >> 31).next_power_of_two().max(16);
        let bytes_max = bytes_max / unit * unit;
        let (counts, stats) = (Arc::new(ClassCounts { unit, ..ClassCounts::default() }), stats.clone());
        let (weighing, counted) = (counts.clone(), counts.clone());
        let index = Index::builder()
            .max_capacity(bytes_max / unit)
            .weigher(move |_, entry: &IndexEntry| u32::try_from(weighing.weigh(entry)).unwrap_or(u32::MAX))
            .eviction_policy(EvictionPolicy::lru())
            .eviction_listener(move |hash, entry, cause| {
                counted.remove(&entry);
                let packed = match entry {
                    IndexEntry::Small(packed) => Some(packed),
                    IndexEntry::Large(large) => match large.take() {
                        Some(LargeEntry::Responses(packed)) => Some(packed),
                        Some(LargeEntry::Slice(_)) | None => None,
                    },
                    IndexEntry::Placeholder(_) => {
                        if cause == RemovalCause::Size {
                            counted.oldest_tick.fetch_max((*hash >> 64) as u64, Ordering::Relaxed);
                        }
                        return;
                    }
                };
                if cause == RemovalCause::Size {
                    stats.evict(*hash, packed.as_ref());
                }
            })
            .build_with_hasher(KeyHasher::default());
        index.insert(PLACEHOLDER, IndexEntry::Placeholder(0));
        Self { index, bytes_max, counts, placeholder: AtomicU64::default() }
    }

    fn bytes(&self) -> u64 {
        self.counts.bytes.load(Ordering::Relaxed)
    }

    fn oldest_tick(&self) -> u64 {
        self.counts.oldest_tick.load(Ordering::Relaxed)
    }

    /// Whether that much fits without an eviction.
    fn has_room(&self, bytes: u64) -> bool {
        self.bytes() + bytes.next_multiple_of(self.counts.unit) + self.placeholder.load(Ordering::Relaxed) <= self.bytes_max
    }

    /// Moves the placeholder towards `wanted` bytes. Each call counts as a use of it, so that it is never evicted itself.
    fn resize_placeholder(&self, wanted: u64, step_bytes: u64) {
        let placeholder = self.placeholder.load(Ordering::Relaxed);
        let next = wanted.next_multiple_of(self.counts.unit).min(placeholder + step_bytes).min(self.bytes_max);
        let grain = (self.bytes_max / 1024).min(EVICTION_STEP_BYTES / 2);
        if self.index.get(&PLACEHOLDER).is_some() && next.abs_diff(placeholder) <= grain {
            return;
        }
        self.placeholder.store(next, Ordering::Relaxed);
        self.index.insert(PLACEHOLDER, IndexEntry::Placeholder(next));
        if next > placeholder {
            self.index.run_pending_tasks();
        }
    }
}

/// Uses the hash of a key unchanged.
#[derive(Debug, Clone, Copy, Default)]
struct KeyHasher(u64);

impl BuildHasher for KeyHasher {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        Self(0)
    }
}

impl Hasher for KeyHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxhash_rust::xxh3::xxh3_64_with_seed(bytes, self.0);
    }

    fn write_u128(&mut self, hash: u128) {
        self.0 = hash as u64;
    }
}
