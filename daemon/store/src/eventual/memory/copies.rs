//! The copies that lie on one stripe, and which of them go when there is no room: S3-FIFO (Yang and others, FIFO queues are all you need for cache eviction,
//! SOSP 2023), on rings instead of queues.
//!
//! ```text
//!   put ──> young: a tenth ──used──> proven: the hand takes a credit from whoever was used, and forgets the next that has none
//!                  └─ not used ──> forgotten; a ghost of its name stays, and should it be put in again, it is proven at once
//! ```
//!
//! So what is asked for once, by a scan for instance, goes before what is asked for again and again. Each use gives a credit.

use std::hash::BuildHasher;

use foldhash::quality::SeedableRandomState;
use hashbrown::HashTable;
use isochrone_replica::Record;

use super::copy::{CopyDictionary, MemoryCopy};
use super::name::BorrowedName;

/// The most rounds of the hand that a copy outlives without being used.
const CREDITS_MAX: u8 = 3;
/// One in so many copies is young.
const YOUNG_SHARE: usize = 10;

/// Copies in a ring that a hand goes round.
#[derive(Default)]
struct CopyRing {
    copies: Vec<MemoryCopy>,
    /// Of the copy at the same place.
    credits: Vec<u8>,
    hand: usize,
}

impl CopyRing {
    fn push(&mut self, copy: MemoryCopy) {
        if self.copies.len() == self.copies.capacity() {
            // An eighth, where a vector by itself would double.
            let more = self.copies.len() / 8 + 4;
            self.copies.reserve_exact(more);
            self.credits.reserve_exact(more);
        }
        self.copies.push(copy);
        self.credits.push(0);
    }

    /// The last copy takes the place of the one that goes. After a [`CopyRing::turn`] to that place, it is behind the hand.
    fn remove(&mut self, place: usize) -> MemoryCopy {
        self.credits.swap_remove(place);
        let copy = self.copies.swap_remove(place);
        if self.copies.len() < self.copies.capacity() / 4 {
            self.copies.shrink_to(self.copies.len() * 2);
            self.credits.shrink_to(self.copies.len() * 2);
        }
        copy
    }

    /// The place that the hand passes next.
    fn turn(&mut self) -> usize {
        let place = if self.hand < self.copies.len() { self.hand } else { 0 };
        self.hand = place + 1;
        place
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CopyAge {
    Young,
    Proven,
}

/// Where a copy lies: its place, and in the lowest bit the ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CopyPosition(u32);

impl CopyPosition {
    fn new(age: CopyAge, place: usize) -> Self {
        // A stripe's share of memory has no room for so many copies.
        Self(u32::try_from(place << 1 | age as usize).expect("fewer than 2^31 copies on a stripe"))
    }

    const fn age(self) -> CopyAge {
        if self.0 & 1 == 0 { CopyAge::Young } else { CopyAge::Proven }
    }

    const fn place(self) -> usize {
        self.0 as usize >> 1
    }
}

/// The copies, by age.
#[derive(Default)]
struct CopyRings {
    by_age: [CopyRing; 2],
    dictionary: CopyDictionary,
}

impl CopyRings {
    const fn of(&mut self, age: CopyAge) -> &mut CopyRing {
        &mut self.by_age[age as usize]
    }

    fn name_at(&self, at: CopyPosition) -> BorrowedName<'_> {
        self.by_age[at.age() as usize].copies[at.place()].name(&self.dictionary)
    }
}

/// Names whose copies went unused, as many as there are copies or more: of each a print, at a place that its hash gives.
#[derive(Default)]
struct GhostNames(Vec<u16>);

impl GhostNames {
    /// The place of a name, and its print, which is never zero.
    fn place_of(&mut self, hash: u64) -> Option<(&mut u16, u16)> {
        let place = (hash >> 16) % (self.0.len() as u64).max(1);
        self.0.get_mut(usize::try_from(place).ok()?).map(|held| (held, (hash & 0xffff) as u16 | 1))
    }

    fn keep(&mut self, hash: u64, copies: usize) {
        if self.0.len() < copies {
            self.0 = vec![0; copies * 2];
        }
        if let Some((held, print)) = self.place_of(hash) {
            *held = print;
        }
    }

    fn take(&mut self, hash: u64) -> bool {
        self.place_of(hash).is_some_and(|(held, print)| *held == print && std::mem::take(held) > 0)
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
    /// Looks a copy up, which counts as a use.
    pub(super) fn find(&mut self, name: BorrowedName<'_>, hash: u64) -> Option<Option<Record>> {
        let at = self.place_of(name, hash)?;
        let CopyRings { by_age, dictionary } = &mut self.rings;
        let ring = &mut by_age[at.age() as usize];
        let credits = &mut ring.credits[at.place()];
        *credits = CREDITS_MAX.min(*credits + 1);
        ring.copies[at.place()].record(dictionary)
    }

    fn place_of(&self, name: BorrowedName<'_>, hash: u64) -> Option<CopyPosition> {
        self.index.find(hash, |&at| self.rings.name_at(at) == name).copied()
    }

    /// Puts in a copy of a record, or of the knowledge that there is none, under a name that has none yet, unless it would take more than so many bytes. Tells those that
    /// it takes.
    pub(super) fn put(
        &mut self,
        name: BorrowedName<'_>,
        record: Option<&Record>,
        bytes_max: usize,
        hash: u64,
        hasher: &SeedableRandomState,
    ) -> usize {
        let copy = MemoryCopy::of(name, record, &mut self.rings.dictionary).filter(|copy| copy.bytes() <= bytes_max);
        copy.map_or(0, |copy| {
            let (bytes, age) = (copy.bytes(), if self.ghosts.take(hash) { CopyAge::Proven } else { CopyAge::Young });
            self.put_at(age, copy, hash, hasher);
            bytes
        })
    }

    fn put_at(&mut self, age: CopyAge, copy: MemoryCopy, hash: u64, hasher: &SeedableRandomState) {
        let ring = self.rings.of(age);
        ring.push(copy);
        let at = CopyPosition::new(age, ring.copies.len() - 1);
        self.index.insert_unique(hash, at, |&at| hasher.hash_one(self.rings.name_at(at)));
    }

    /// Takes a copy out, and tells the bytes that it took up.
    pub(super) fn remove(&mut self, name: BorrowedName<'_>, hash: u64, hasher: &SeedableRandomState) -> usize {
        self.place_of(name, hash).map_or(0, |at| self.remove_at(at, hash, hasher).bytes())
    }

    /// Takes out the copy whose turn it is, and tells the bytes that it took up: none if there is no copy.
    pub(super) fn forget_one(&mut self, hasher: &SeedableRandomState) -> usize {
        while !self.index.is_empty() {
            let is_young = self.rings.of(CopyAge::Young).copies.len() > self.index.len() / YOUNG_SHARE;
            let age = if is_young { CopyAge::Young } else { CopyAge::Proven };
            let ring = self.rings.of(age);
            let place = ring.turn();
            let credits = ring.credits[place];
            if credits > 0 && !is_young {
                ring.credits[place] -= 1;
                continue;
            }
            let at = CopyPosition::new(age, place);
            let hash = hasher.hash_one(self.rings.name_at(at));
            let copy = self.remove_at(at, hash, hasher);
            if credits == 0 {
                if is_young {
                    self.ghosts.keep(hash, self.index.len());
                }
                return copy.bytes();
            }
            self.put_at(CopyAge::Proven, copy, hash, hasher);
        }
        0
    }

    fn remove_at(&mut self, at: CopyPosition, hash: u64, hasher: &SeedableRandomState) -> MemoryCopy {
        if let Ok(entry) = self.index.find_entry(hash, |&held| held == at) {
            entry.remove();
        }
        let last = CopyPosition::new(at.age(), self.rings.of(at.age()).copies.len() - 1);
        if at != last
            && let Some(held) = self.index.find_mut(hasher.hash_one(self.rings.name_at(last)), |&held| held == last)
        {
            *held = at;
        }
        let copy = self.rings.of(at.age()).remove(at.place());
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

        fn forget_one(&mut self) -> usize {
            self.copies.forget_one(&self.hasher)
        }
    }

    fn record(bytes: usize) -> Record {
        Record::live(Version::default(), Live { value: Bytes::from(vec![7; bytes]), content_type: None, expires_at: None })
    }

    #[test]
    fn what_is_asked_for_outlives_what_is_not() {
        let mut stripe = Stripe::new();
        (0..1_000).for_each(|key| stripe.put(key, None));
        for key in 1_000..10_000 {
            (0..100).for_each(|hot| assert!(stripe.find(hot).is_some(), "{hot} went before what nobody asked for"));
            stripe.forget_one();
            stripe.put(key, None);
        }
        assert_eq!((1_000..9_090).filter(|key| stripe.find(*key).is_some()).count(), 0, "the oldest go first");
    }

    #[test]
    fn when_most_has_gone_so_has_the_room_for_it() {
        let mut stripe = Stripe::new();
        (0..10_000).for_each(|key| stripe.put(key, None));
        (0..9_990).for_each(|key| assert!(stripe.remove(key) > 0));
        assert!(stripe.copies.rings.by_age.iter().all(|ring| ring.copies.capacity() < 100 && ring.credits.capacity() < 100));
        assert!(stripe.copies.index.capacity() < 200);
        assert_eq!((0..10_000).filter(|key| stripe.find(*key).is_some()).count(), 10);
    }

    /// Keys asked for by Zipf's law with exponent 0.9, and now and then one that nobody asks for again. A plain CLOCK finds 32 of 100, and without ghosts it is 43.
    #[test]
    fn with_room_for_a_hundredth_of_the_keys_it_holds_what_44_of_100_reads_ask_for() {
        const KEYS: u32 = 100_000;
        let mut sums = Vec::new();
        (1..=KEYS).fold(0.0, |sum, rank| {
            sums.push(sum + f64::from(rank).powf(-0.9));
            sums[sums.len() - 1]
        });
        let (mut stripe, mut random) = (Stripe::new(), SmallRng::seed_from_u64(1));
        let mut ask = |key| {
            let is_held = stripe.find(key).is_some();
            if !is_held {
                stripe.put(key, None);
                (stripe.copies.index.len() > KEYS as usize / 100).then(|| stripe.forget_one());
            }
            is_held
        };
        let mut read = |number| {
            if number % 2 == 0 {
                ask(u64::from(KEYS + number));
            }
            let drawn = random.random::<f64>() * sums[sums.len() - 1];
            ask(sums.partition_point(|sum| *sum < drawn) as u64)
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
        Forget,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => (0..40_u64, 0..3_000_u16).prop_map(|(key, bytes)| Step::Put(key, bytes)),
            4 => (0..40_u64).prop_map(Step::Find),
            1 => (0..40_u64).prop_map(Step::Remove),
            1 => Just(Step::Forget),
        ]
    }

    proptest! {
        #[test]
        fn it_is_a_map_that_forgets_only_when_told_to(steps in prop::collection::vec(step(), 0..300)) {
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
                    Step::Forget => {
                        let gone = stripe.forget_one() > 0;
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
