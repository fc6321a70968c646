//! One stripe's cached copies and their eviction policy. The policy is S3-FIFO (Yang et al., "FIFO queues are all you need for cache
//! eviction", SOSP 2023), with CLOCK rings instead of queues.
//!
//! ```text
//!   put ──> small ring (a tenth) ──hit──> main ring: the hand takes one credit from each copy, and evicts the first that has none
//!                  └─ no hit ──> evicted, leaving a ghost entry; if the key is inserted again, it goes directly to the main ring
//! ```
//!
//! Each hit adds a credit. Keys that are read only once, for example by a scan, are therefore evicted before those that are read
//! repeatedly.

use std::hash::BuildHasher;

use foldhash::quality::SeedableRandomState;
use hashbrown::HashTable;
use isochrone_replica::Record;

use super::arena::{CopyArena, CopyHandle, reserve_one};
use super::name::BorrowedName;

/// The maximum number of passes of the hand that a copy survives without a hit.
const CREDITS_MAX: u8 = 3;
/// The small ring holds the number of copies divided by this.
const SMALL_SHARE: usize = 10;

/// A ring of copies with a clock hand.
#[derive(Default)]
struct CopyRing {
    copies: Vec<CopyHandle>,
    /// Parallel to `copies`.
    credits: Vec<u8>,
    hand: usize,
}

impl CopyRing {
    fn push(&mut self, copy: CopyHandle) {
        reserve_one(&mut self.copies);
        reserve_one(&mut self.credits);
        self.copies.push(copy);
        self.credits.push(0);
    }

    /// Removes a copy and moves the last one into its position. If [`CopyRing::advance_hand`] returned that position, the moved copy is
    /// behind the hand.
    fn remove(&mut self, place: usize) -> CopyHandle {
        self.credits.swap_remove(place);
        let copy = self.copies.swap_remove(place);
        if self.copies.len() < self.copies.capacity() / 4 {
            self.copies.shrink_to(self.copies.len() * 2);
            self.credits.shrink_to(self.copies.len() * 2);
        }
        copy
    }

    /// Advances the hand, and returns the position that it passed.
    fn advance_hand(&mut self) -> usize {
        let place = if self.hand < self.copies.len() { self.hand } else { 0 };
        self.hand = place + 1;
        place
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RingKind {
    Small,
    Main,
}

/// A copy's index in its ring, with the ring in the lowest bit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CopyPosition(u32);

impl CopyPosition {
    fn new(kind: RingKind, place: usize) -> Self {
        // A stripe's share of memory cannot hold that many copies.
        Self(u32::try_from(place << 1 | kind as usize).expect("fewer than 2^31 copies on a stripe"))
    }

    const fn kind(self) -> RingKind {
        if self.0 & 1 == 0 { RingKind::Small } else { RingKind::Main }
    }

    const fn place(self) -> usize {
        self.0 as usize >> 1
    }
}

/// The small and the main ring.
#[derive(Default)]
struct CopyRings {
    by_kind: [CopyRing; 2],
    arena: CopyArena,
}

impl CopyRings {
    const fn of(&mut self, kind: RingKind) -> &mut CopyRing {
        &mut self.by_kind[kind as usize]
    }

    fn name_at(&self, at: CopyPosition) -> BorrowedName<'_> {
        self.arena.name(self.by_kind[at.kind() as usize].copies[at.place()])
    }

    /// Frees a copy that is in neither ring, and returns its size.
    fn free(&mut self, copy: CopyHandle) -> usize {
        let bytes = self.arena.remove(copy);
        self.arena.compact(self.by_kind.iter_mut().flat_map(|ring| &mut ring.copies));
        bytes
    }
}

/// The ghost entries: a direct-mapped table of fingerprints of keys that were evicted without a hit. It has at least one entry per copy.
#[derive(Default)]
pub(crate) struct GhostNames(Vec<u16>);

impl GhostNames {
    /// Returns a key's table entry and its fingerprint, which is never zero.
    fn position_of(&mut self, hash: u64) -> Option<(&mut u16, u16)> {
        let place = (hash >> 16) % (self.0.len() as u64).max(1);
        self.0.get_mut(usize::try_from(place).ok()?).map(|held| (held, (hash & 0xffff) as u16 | 1))
    }

    pub(crate) fn keep(&mut self, hash: u64, copies: usize) {
        if self.0.len() < copies {
            self.0 = vec![0; copies * 2];
        }
        if let Some((held, fingerprint)) = self.position_of(hash) {
            *held = fingerprint;
        }
    }

    pub(crate) fn take(&mut self, hash: u64) -> bool {
        self.position_of(hash).is_some_and(|(held, fingerprint)| *held == fingerprint && std::mem::take(held) > 0)
    }
}

/// The copies of one stripe.
#[derive(Default)]
pub(super) struct StripeCopies {
    index: HashTable<CopyPosition>,
    rings: CopyRings,
    ghosts: GhostNames,
}

impl StripeCopies {
    /// Looks up a copy, and counts a hit.
    pub(super) fn find(&mut self, name: BorrowedName<'_>, hash: u64) -> Option<Option<Record>> {
        let at = self.position_of(name, hash)?;
        let CopyRings { by_kind, arena } = &mut self.rings;
        let ring = &mut by_kind[at.kind() as usize];
        let credits = &mut ring.credits[at.place()];
        *credits = CREDITS_MAX.min(*credits + 1);
        arena.record(ring.copies[at.place()])
    }

    /// Like [`Self::find`], without counting a use.
    pub(super) fn peek(&self, name: BorrowedName<'_>, hash: u64) -> Option<Option<Record>> {
        let at = self.position_of(name, hash)?;
        self.rings.arena.record(self.rings.by_kind[at.kind() as usize].copies[at.place()])
    }

    /// Returns a copy's credits, and resets them.
    pub(super) fn take_credits(&mut self, name: BorrowedName<'_>, hash: u64) -> u8 {
        self.position_of(name, hash).map_or(0, |at| std::mem::take(&mut self.rings.of(at.kind()).credits[at.place()]))
    }

    /// The copy that a lookup would compare first.
    pub(super) fn likely_copy(&self, hash: u64) -> Option<(&CopyArena, &CopyHandle)> {
        let at = *self.index.find(hash, |_| true)?;
        let ring = &self.rings.by_kind[at.kind() as usize];
        std::hint::black_box(ring.credits[at.place()]);
        self.rings.arena.prefetch();
        Some((&self.rings.arena, &ring.copies[at.place()]))
    }

    fn position_of(&self, name: BorrowedName<'_>, hash: u64) -> Option<CopyPosition> {
        self.index.find(hash, |&at| self.rings.name_at(at) == name).copied()
    }

    /// Caches a record, or the absence of one, unless that needs more than `bytes_max`. The key must not be cached already. Returns the
    /// bytes used.
    pub(super) fn put(
        &mut self,
        name: BorrowedName<'_>,
        record: Option<&Record>,
        bytes_max: usize,
        hash: u64,
        hasher: &SeedableRandomState,
    ) -> usize {
        let Some(copy) = self.rings.arena.insert(name, record) else { return 0 };
        let bytes = self.rings.arena.get(copy).bytes();
        if bytes > bytes_max {
            self.rings.free(copy);
            return 0;
        }
        let kind = if self.ghosts.take(hash) { RingKind::Main } else { RingKind::Small };
        self.put_at(kind, copy, hash, hasher);
        bytes
    }

    fn put_at(&mut self, kind: RingKind, copy: CopyHandle, hash: u64, hasher: &SeedableRandomState) {
        let ring = self.rings.of(kind);
        ring.push(copy);
        let at = CopyPosition::new(kind, ring.copies.len() - 1);
        self.index.insert_unique(hash, at, |&at| hasher.hash_one(self.rings.name_at(at)));
    }

    /// Removes a copy, and returns the bytes freed.
    pub(super) fn remove(&mut self, name: BorrowedName<'_>, hash: u64, hasher: &SeedableRandomState) -> usize {
        self.position_of(name, hash).map(|at| self.remove_at(at, hash, hasher)).map_or(0, |copy| self.rings.free(copy))
    }

    /// Evicts one copy, and returns the bytes freed, or 0 if the stripe is empty.
    pub(super) fn evict_one(&mut self, hasher: &SeedableRandomState) -> usize {
        while !self.index.is_empty() {
            let is_small = self.rings.of(RingKind::Small).copies.len() > self.index.len() / SMALL_SHARE;
            let kind = if is_small { RingKind::Small } else { RingKind::Main };
            let ring = self.rings.of(kind);
            let place = ring.advance_hand();
            let credits = ring.credits[place];
            if credits > 0 && !is_small {
                ring.credits[place] -= 1;
                continue;
            }
            let at = CopyPosition::new(kind, place);
            let hash = hasher.hash_one(self.rings.name_at(at));
            let copy = self.remove_at(at, hash, hasher);
            if credits == 0 {
                if is_small {
                    self.ghosts.keep(hash, self.index.len());
                }
                return self.rings.free(copy);
            }
            self.put_at(RingKind::Main, copy, hash, hasher);
        }
        0
    }

    fn remove_at(&mut self, at: CopyPosition, hash: u64, hasher: &SeedableRandomState) -> CopyHandle {
        if let Ok(entry) = self.index.find_entry(hash, |&held| held == at) {
            entry.remove();
        }
        let last = CopyPosition::new(at.kind(), self.rings.of(at.kind()).copies.len() - 1);
        if at != last
            && let Some(held) = self.index.find_mut(hasher.hash_one(self.rings.name_at(last)), |&held| held == last)
        {
            *held = at;
        }
        let copy = self.rings.of(at.kind()).remove(at.place());
        if self.index.len() < self.index.capacity() / 4 {
            self.index.shrink_to(self.index.len() * 2, |&at| hasher.hash_one(self.rings.name_at(at)));
        }
        copy
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use bytes::Bytes;
    use foldhash::SharedSeed;
    use isochrone_ident::{Kind, Namespace, Version};
    use isochrone_replica::Live;
    use proptest::prelude::*;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    struct Stripe {
        ns: Namespace,
        hasher: SeedableRandomState,
        copies: StripeCopies,
    }

    impl Stripe {
        fn new() -> Self {
            let hasher = SeedableRandomState::with_seed(1, SharedSeed::global_fixed());
            Self { ns: Namespace::new("data").expect("a name"), hasher, copies: StripeCopies::default() }
        }

        fn find(&mut self, key: u64) -> Option<Option<Record>> {
            let key = key.to_be_bytes();
            let name = BorrowedName::new(&self.ns, Kind::Value, &key);
            self.copies.find(name, self.hasher.hash_one(name))
        }

        fn put(&mut self, key: u64, record: Option<&Record>) {
            let key = key.to_be_bytes();
            let name = BorrowedName::new(&self.ns, Kind::Value, &key);
            assert!(self.copies.put(name, record, usize::MAX, self.hasher.hash_one(name), &self.hasher) > 0);
        }

        fn remove(&mut self, key: u64) -> usize {
            let key = key.to_be_bytes();
            let name = BorrowedName::new(&self.ns, Kind::Value, &key);
            self.copies.remove(name, self.hasher.hash_one(name), &self.hasher)
        }

        fn evict_one(&mut self) -> usize {
            self.copies.evict_one(&self.hasher)
        }
    }

    fn record(bytes: usize) -> Record {
        Record::live(Version::default(), Live { value: Bytes::from(vec![7; bytes]), content_type: None, expires_at: None })
    }

    #[test]
    fn keys_that_are_read_outlive_those_that_are_not() {
        let mut stripe = Stripe::new();
        (0..1_000).for_each(|key| stripe.put(key, None));
        for key in 1_000..10_000 {
            (0..100).for_each(|hot| assert!(stripe.find(hot).is_some(), "{hot} was evicted before keys that were never read"));
            stripe.evict_one();
            stripe.put(key, None);
        }
        assert_eq!((1_000..9_090).filter(|key| stripe.find(*key).is_some()).count(), 0, "the oldest go first");
    }

    #[test]
    fn capacity_shrinks_when_most_copies_are_removed() {
        let mut stripe = Stripe::new();
        (0..10_000).for_each(|key| stripe.put(key, None));
        (0..9_990).for_each(|key| assert!(stripe.remove(key) > 0));
        assert!(stripe.copies.rings.by_kind.iter().all(|ring| ring.copies.capacity() < 100 && ring.credits.capacity() < 100));
        assert!(stripe.copies.index.capacity() < 200);
        assert_eq!((0..10_000).filter(|key| stripe.find(*key).is_some()).count(), 10);
    }

    /// Reads follow a Zipf distribution with exponent 0.9, mixed with one-off keys. Plain CLOCK hits 32 %, and S3-FIFO without ghosts 43 %.
    #[test]
    fn a_cache_for_1_percent_of_the_keys_has_a_44_percent_hit_rate() {
        const KEYS: u32 = 100_000;
        let mut sums = Vec::new();
        (1..=KEYS).fold(0.0, |sum, rank| {
            sums.push(sum + f64::from(rank).powf(-0.9));
            sums[sums.len() - 1]
        });
        let (mut stripe, mut random) = (Stripe::new(), SmallRng::seed_from_u64(1));
        let mut request = |key| {
            let is_held = stripe.find(key).is_some();
            if !is_held {
                stripe.put(key, None);
                (stripe.copies.index.len() > KEYS as usize / 100).then(|| stripe.evict_one());
            }
            is_held
        };
        let mut read = |number| {
            if number % 2 == 0 {
                request(u64::from(KEYS + number));
            }
            let drawn = random.random::<f64>() * sums[sums.len() - 1];
            request(sums.partition_point(|sum| *sum < drawn) as u64)
        };
        (0..50_000).for_each(|number| _ = read(number));
        let found = (50_000..150_000).filter(|number| read(*number)).count();
        assert!(found > 44_000, "{found} of 100,000");
    }

    #[derive(Debug, Clone)]
    enum Step {
        Put(u64, u16),
        Find(u64),
        Remove(u64),
        Evict,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0..40_u64, prop_oneof![0..150_u16, 0..3_000_u16]).prop_map(|(key, bytes)| Step::Put(key, bytes)),
            4 => (0..40_u64).prop_map(Step::Find),
            1 => (0..40_u64).prop_map(Step::Remove),
            1 => Just(Step::Evict),
        ]
    }

    proptest! {
        #[test]
        fn it_behaves_like_a_map_with_explicit_eviction(steps in prop::collection::vec(step(), 0..300)) {
            let (mut stripe, mut model) = (Stripe::new(), HashMap::new());
            for step in steps {
                match step {
                    Step::Put(key, bytes) => {
                        let record = record(usize::from(bytes));
                        prop_assert_eq!(stripe.remove(key) > 0, model.insert(key, record.clone()).is_some());
                        stripe.put(key, Some(&record));
                    }
                    Step::Find(key) => prop_assert_eq!(stripe.find(key).flatten(), model.get(&key).cloned()),
                    Step::Remove(key) => prop_assert_eq!(stripe.remove(key) > 0, model.remove(&key).is_some()),
                    Step::Evict => {
                        let gone = stripe.evict_one() > 0;
                        prop_assert_eq!(gone, !model.is_empty());
                        let before = model.len();
                        model.retain(|key, _| stripe.find(*key).is_some());
                        prop_assert_eq!(before - model.len(), usize::from(gone));
                    }
                }
            }
        }
    }
}
