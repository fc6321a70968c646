//! One budget for everything in memory (rule H5), with moka as the index: it weighs its entries and evicts those that were used longest ago.
//!
//! ```text
//!   small pages ───> moka │ pages ··························· │ room │
//!   large, slices ─> moka │ room ······················ │ pages, slices │
//! ```
//!
//! Small pages and large objects have an index each, so that files passing by do not displace a thousand pages apiece. What one of them holds, and what bodies under way take, stands in
//! the other as room: an entry without content that grows and shrinks. Where all memory is taken, only those get in that were asked for before: a crawler displaces nobody.

use std::hash::{BuildHasher, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use moka::notification::RemovalCause;
use moka::policy::EvictionPolicy;
use moka::sync::Cache as Index;

use super::counted::{COUNTED_BYTES_MIN, CountedBytes, MemoryLedger};
use super::held::{HeldEntry, LargeEntry};
use super::shares::{MemoryShares, shares};
use super::tally::{CacheTally, PageFate};
use super::{PackedPage, StoredBody};

/// Entries from this size on are large. Small ones therefore hold no counted bodies.
const LARGE_BYTES_MIN: u64 = COUNTED_BYTES_MIN;
/// Evicting a body that a client still reads frees nothing, so eviction is repeated, at most this often in one call.
const EVICTION_ROUNDS_MAX: usize = 8;
/// Room grows by so much at once at most: whoever needs it evicts what has to go, and a thousand small pages take a millisecond.
const ROOM_STEP_BYTES: u64 = 1 << 20;
/// Where the room lies. No page has that hash.
const ROOM: u128 = 0;

/// All that is stored in memory, and what else counts against the budget.
pub(super) struct CacheMemory {
    bytes_max: u64,
    small: CacheShelf,
    large: CacheShelf,
    pub(super) ledger: Arc<MemoryLedger>,
    tally: Arc<CacheTally>,
    /// One at a time shares out.
    sharing: Mutex<()>,
}

/// Why something was not let in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NotAdmitted {
    /// It is larger than what there is for its kind.
    TooLarge,
    /// All memory is taken, and nobody asked for it before.
    Unknown,
}

impl CacheMemory {
    pub(super) fn new(bytes_max: u64, tally: Arc<CacheTally>) -> Self {
        Self {
            bytes_max,
            small: CacheShelf::new(bytes_max, &tally),
            large: CacheShelf::new(bytes_max, &tally),
            ledger: Arc::default(),
            tally,
            sharing: Mutex::default(),
        }
    }

    pub(super) fn page(&self, hash: u128) -> Option<PackedPage> {
        self.small.index.get(&hash).and_then(HeldEntry::page).or_else(|| match self.large(hash)? {
            LargeEntry::Page(page) => Some(page),
            LargeEntry::Slice(_) => None,
        })
    }

    pub(super) fn slice(&self, slot: u128) -> Option<Arc<StoredBody>> {
        match self.large(slot)? {
            LargeEntry::Slice(body) => Some(body),
            LargeEntry::Page(_) => None,
        }
    }

    /// Writes nothing that threads share, where moka queues a note of every `get`, also of one in vain.
    pub(super) fn has_page(&self, hash: u128) -> bool {
        self.small.index.contains_key(&hash) || self.large.index.contains_key(&hash)
    }

    /// Counts as no use of it.
    pub(super) fn has_slice(&self, slot: u128) -> bool {
        self.large.index.contains_key(&slot)
    }

    /// Whoever is replaced while it is looked at is empty, and then its successor is there.
    fn large(&self, hash: u128) -> Option<LargeEntry> {
        let look = || match self.large.index.get(&hash)? {
            HeldEntry::Large(large) => Some(large.content()),
            HeldEntry::Small(_) | HeldEntry::Room(_) => None,
        };
        look()?.or_else(|| look()?)
    }

    /// Puts a page in its place, or in that of what is there under its hash. Only one at a time for a hash.
    pub(super) fn put_page(&self, hash: u128, page: PackedPage) -> Result<(), NotAdmitted> {
        let is_known = self.has_page(hash);
        let (shelf, other, held) = if page.bytes() < LARGE_BYTES_MIN {
            (&self.small, &self.large, HeldEntry::Small(page))
        } else {
            (&self.large, &self.small, HeldEntry::large(LargeEntry::Page(page)))
        };
        self.put(shelf, hash, held, is_known)?;
        if is_known {
            other.index.invalidate(&hash);
        }
        Ok(())
    }

    pub(super) fn put_slice(&self, slot: u128, body: Arc<StoredBody>) -> Result<(), NotAdmitted> {
        let is_known = self.large.index.contains_key(&slot);
        self.put(&self.large, slot, HeldEntry::large(LargeEntry::Slice(body)), is_known)
    }

    pub(super) fn remove(&self, hash: u128) {
        self.small.index.invalidate(&hash);
        self.large.index.invalidate(&hash);
    }

    fn put(&self, shelf: &CacheShelf, hash: u128, held: HeldEntry, is_known: bool) -> Result<(), NotAdmitted> {
        // Counted pieces are freed without a call to the index, so the shares may be out of date.
        self.share_out();
        let shares = self.shares();
        let share = if std::ptr::eq(shelf, &self.small) { shares.small } else { shares.large };
        if held.bytes() > share {
            return Err(NotAdmitted::TooLarge);
        }
        if !is_known && !shelf.has_room_for(&held) && !self.tally.knows(hash) {
            self.tally.remember(hash, PageFate::Asked);
            return Err(NotAdmitted::Unknown);
        }
        shelf.counts.add(&held);
        shelf.index.insert(hash, held);
        if std::ptr::eq(shelf, &self.large) {
            // moka takes writes in batches. One of large objects may exceed their share, and would then evict the room.
            shelf.index.run_pending_tasks();
            self.evict_if_over_budget();
        }
        Ok(())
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

    /// The most that may be allocated outside the index.
    fn outside_limit(&self) -> u64 {
        self.bytes_max / 2
    }

    /// Three loads unless memory is full.
    fn evict_if_over_budget(&self) {
        for _ in 0..EVICTION_ROUNDS_MAX {
            let outside = self.reserved();
            if self.small.bytes() + self.large.bytes() + outside <= self.bytes_max {
                return;
            }
            self.share_out();
            if self.reserved() <= outside {
                return;
            }
        }
    }

    fn shares(&self) -> MemoryShares {
        shares(self.bytes_max, self.small.bytes(), self.reserved())
    }

    /// Gives both kinds the room that is theirs now.
    fn share_out(&self) {
        let Ok(_sharing) = self.sharing.try_lock() else { return };
        let shares = self.shares();
        self.small.make_room(self.bytes_max - shares.small, ROOM_STEP_BYTES);
        self.large.make_room(self.bytes_max - shares.large, self.bytes_max);
    }

    /// Bytes that are counted outside the index.
    pub(super) fn reserved(&self) -> u64 {
        self.ledger.outside()
    }

    /// Bytes of small pages, and of large ones and slices.
    pub(super) fn bytes(&self) -> (u64, u64) {
        (self.small.bytes(), self.large.bytes())
    }

    /// Entries and answers.
    pub(super) fn counts(&self) -> (u64, u64) {
        let sum = |read: fn(&ShelfCounts) -> &AtomicU64| {
            [&self.small, &self.large].map(|shelf| read(&shelf.counts).load(Ordering::Relaxed)).iter().sum()
        };
        (sum(|counts| &counts.entries), sum(|counts| &counts.objects))
    }

    /// Does now what moka would do by and by.
    pub(super) fn settle(&self) {
        self.share_out();
        self.small.index.run_pending_tasks();
        self.large.index.run_pending_tasks();
    }

    /// All pages, in no order. Those that come and go meanwhile may be missing.
    pub(super) fn pages(&self) -> impl Iterator<Item = (u128, PackedPage)> {
        self.small.index.iter().chain(self.large.index.iter()).filter_map(|(hash, held)| Some((*hash, held.page()?)))
    }
}

/// One of both indices.
struct CacheShelf {
    index: Index<u128, HeldEntry, PageHash>,
    bytes_max: u64,
    counts: Arc<ShelfCounts>,
    room: AtomicU64,
}

/// What an index holds, without the room.
#[derive(Debug, Default)]
struct ShelfCounts {
    /// moka weighs in 32 bits: in so many bytes. All weights are whole units, so that both agree on when it is full.
    unit: u64,
    bytes: AtomicU64,
    entries: AtomicU64,
    objects: AtomicU64,
}

impl ShelfCounts {
    fn weigh(&self, held: &HeldEntry) -> u64 {
        held.bytes().div_ceil(self.unit)
    }

    fn add(&self, held: &HeldEntry) {
        if matches!(held, HeldEntry::Room(_)) {
            return;
        }
        self.bytes.fetch_add(self.weigh(held) * self.unit, Ordering::Relaxed);
        self.entries.fetch_add(1, Ordering::Relaxed);
        self.objects.fetch_add(held.objects(), Ordering::Relaxed);
    }

    fn remove(&self, held: &HeldEntry) {
        if matches!(held, HeldEntry::Room(_)) {
            return;
        }
        self.bytes.fetch_sub(self.weigh(held) * self.unit, Ordering::Relaxed);
        self.entries.fetch_sub(1, Ordering::Relaxed);
        self.objects.fetch_sub(held.objects(), Ordering::Relaxed);
    }
}

impl CacheShelf {
    fn new(bytes_max: u64, tally: &Arc<CacheTally>) -> Self {
        let unit = (bytes_max >> 31).next_power_of_two().max(16);
        let bytes_max = bytes_max / unit * unit;
        let (counts, tally) = (Arc::new(ShelfCounts { unit, ..ShelfCounts::default() }), tally.clone());
        let (weighing, counted) = (counts.clone(), counts.clone());
        let index = Index::builder()
            .max_capacity(bytes_max / unit)
            .weigher(move |_, held: &HeldEntry| u32::try_from(weighing.weigh(held)).unwrap_or(u32::MAX))
            .eviction_policy(EvictionPolicy::lru())
            .eviction_listener(move |hash, held, cause| {
                counted.remove(&held);
                let page = match held {
                    HeldEntry::Small(page) => Some(page),
                    HeldEntry::Large(large) => match large.take() {
                        Some(LargeEntry::Page(page)) => Some(page),
                        Some(LargeEntry::Slice(_)) | None => None,
                    },
                    HeldEntry::Room(_) => return,
                };
                if cause == RemovalCause::Size {
                    tally.evict(*hash, page.as_ref());
                }
            })
            .build_with_hasher(PageHash::default());
        index.insert(ROOM, HeldEntry::Room(0));
        Self { index, bytes_max, counts, room: AtomicU64::default() }
    }

    fn bytes(&self) -> u64 {
        self.counts.bytes.load(Ordering::Relaxed)
    }

    /// Whether nothing has to go for it.
    fn has_room_for(&self, held: &HeldEntry) -> bool {
        self.bytes() + self.counts.weigh(held) * self.counts.unit + self.room.load(Ordering::Relaxed) <= self.bytes_max
    }

    /// Leaves that many bytes to others, or comes nearer to it. Each call counts as a use of the room, so that it is never the one to go.
    fn make_room(&self, wanted: u64, step_bytes: u64) {
        let room = self.room.load(Ordering::Relaxed);
        let next = wanted.next_multiple_of(self.counts.unit).min(room + step_bytes).min(self.bytes_max);
        let grain = (self.bytes_max / 1024).min(ROOM_STEP_BYTES / 2);
        if self.index.get(&ROOM).is_some() && next.abs_diff(room) <= grain {
            return;
        }
        self.room.store(next, Ordering::Relaxed);
        self.index.insert(ROOM, HeldEntry::Room(next));
        if next > room {
            self.index.run_pending_tasks();
        }
    }
}

/// Takes the hash of a page as it is.
#[derive(Debug, Clone, Copy, Default)]
struct PageHash(u64);

impl BuildHasher for PageHash {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        Self(0)
    }
}

impl Hasher for PageHash {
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
