//! The memory tier: a read cache of records with a hard memory budget.
//!
//! It never holds the only copy of a record. A commit invalidates the keys that it changes, and the next read fills them again. The hazard
//! is a stale fill: a reader fetches a record from the durable tier, a commit replaces it, and the reader then caches the old record. To
//! prevent that, keys are hashed to stripes, each of which counts commits:
//!
//! ```text
//!   reader                                committer
//!   1. ticket: read the stripe's count    a. begin: close the stripes to fills, and remove the keys
//!   2. read the durable tier              b. the commit becomes visible in the durable tier
//!   3. fill: only if the stripe is open   c. end: increment the stripes' counts, and reopen them
//!      and its count matches the ticket
//! ```
//!
//! A reader that saw the state before (b) took its ticket before (c). Its fill is rejected by the count after (c), is rejected by the
//! closed stripe between (a) and (c), and is removed by (a) if it came earlier. Keys are removed before (b), so a reader that has seen the
//! new state cannot see the old one afterwards. A test checks every interleaving.
//!
//! All stripes share one budget. While it is exceeded, they evict one copy each, round-robin.
//!
//! The hottest copies are also kept in [`hot_copies`].

mod arena;
mod copy;
mod hot_copies;
mod name;
mod s3_fifo;

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use foldhash::SharedSeed;
use foldhash::quality::SeedableRandomState;
use isochrone_ident::{Slot, lock};
use isochrone_replica::Record;
use isochrone_replica::internal::is_large_collection;

use super::cached_read::{PrefetchList, touch};
use super::write_set::Changed;
pub(crate) use arena::{CopyArena, CopyHandle, reserve_one};
pub(crate) use copy::{PACKED_BYTES_MAX, PlainValue};
use hot_copies::{HotCopies, HotLookup, HotPosition};
pub(crate) use name::BorrowedName;
pub(crate) use s3_fifo::GhostNames;
use s3_fifo::StripeCopies;

/// The number of stripes, a power of two. With more stripes, fewer fills are rejected because of a commit to another key.
const STRIPES: usize = 1024;

/// A cache miss. If it has a position, a record found elsewhere in memory may be promoted to the hot copies.
#[derive(Default)]
pub(crate) struct CacheMiss(Option<HotPosition>);

/// A stripe's commit count, taken before reading the durable tier and checked by the fill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FillTicket {
    /// The hash of the name.
    hash: u64,
    commits: u64,
}

#[derive(Default)]
struct MemoryStripe {
    /// Commits that have touched the stripe.
    commits: u64,
    /// The number of this stripe's keys in the commit in progress. Fills are rejected while it is nonzero.
    committing: u32,
    copies: StripeCopies,
}

pub(crate) struct MemoryTier {
    hot: HotCopies,
    stripes: Box<[Mutex<MemoryStripe>]>,
    hasher: SeedableRandomState,
    /// The size of all copies in the stripes. It changes only under the affected stripe's lock, so it never underflows.
    bytes: AtomicU64,
    bytes_max: u64,
    /// The part of the budget that is lent to the cache of evictable keys.
    lent: AtomicU64,
    /// The part of the budget that the process needs for something else.
    withheld: AtomicU64,
    /// The stripe that evicts next.
    next_stripe: AtomicUsize,
}

impl MemoryTier {
    pub(crate) fn new(bytes_max: u64, seed: u64) -> Self {
        let hot = HotCopies::new(bytes_max, STRIPES);
        Self {
            bytes_max: bytes_max.saturating_sub(hot.bytes_max()),
            hot,
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            hasher: SeedableRandomState::with_seed(seed, SharedSeed::global_fixed()),
            bytes: AtomicU64::new(0),
            lent: AtomicU64::new(0),
            withheld: AtomicU64::new(0),
            next_stripe: AtomicUsize::new(0),
        }
    }

    /// Returns the cached record, or `Ok(None)` if the key is cached as absent.
    pub(crate) fn lookup(&self, name: BorrowedName<'_>) -> Result<Option<Record>, CacheMiss> {
        let hash = self.hasher.hash_one(name);
        let stripe = stripe_of(hash);
        match self.hot.lookup(name, hash, stripe) {
            HotLookup::Found(record) => Ok(record),
            HotLookup::CheckStripe(place) => {
                let Some(record) = self.lock(stripe).copies.find(name, hash) else { return Err(CacheMiss(place)) };
                place.iter().for_each(|place| self.hot.keep(place, name, record.as_ref()));
                Ok(record)
            }
        }
    }

    /// Like [`Self::lookup`], without the hot copies. `None` is a miss.
    pub(crate) fn lookup_in_stripe(&self, name: BorrowedName<'_>) -> Option<Option<Record>> {
        let hash = self.hasher.hash_one(name);
        self.lock(stripe_of(hash)).copies.find(name, hash)
    }

    /// Like [`Self::lookup_in_stripe`], without counting a use.
    pub(crate) fn peek(&self, name: BorrowedName<'_>) -> Option<Option<Record>> {
        let hash = self.hasher.hash_one(name);
        self.lock(stripe_of(hash)).copies.peek(name, hash)
    }

    /// Returns how often a copy was read since the last call, up to 3. A hot copy counts only a sample of its reads, so it is dropped,
    /// and the next read is sure to count.
    pub(crate) fn take_hits(&self, name: BorrowedName<'_>) -> u8 {
        let hash = self.hasher.hash_one(name);
        self.hot.invalidate_stripe(stripe_of(hash));
        self.lock(stripe_of(hash)).copies.take_credits(name, hash)
    }

    /// See [`Store::prefetch`](crate::Store::prefetch). Returns the names that seem to have no copy here.
    pub(crate) fn prefetch<'a>(&self, names: &[(Slot, BorrowedName<'a>)]) -> PrefetchList<(Slot, BorrowedName<'a>)> {
        let hashes: PrefetchList<_> = names.iter().map(|(_, name)| self.hasher.hash_one(name)).collect();
        touch(hashes.iter().map(|hash| self.stripes[stripe_of(*hash)].is_poisoned()));
        let locked: PrefetchList<_> = hashes.iter().map(|hash| self.stripes[stripe_of(*hash)].try_lock().ok()).collect();
        let mut copies = PrefetchList::new();
        let mut absent = PrefetchList::new();
        for ((stripe, hash), name) in locked.iter().zip(hashes).zip(names) {
            match stripe.as_ref().and_then(|stripe| stripe.copies.likely_copy(hash)) {
                Some(copy) => copies.push(copy),
                None => absent.push(*name),
            }
        }
        CopyArena::prefetch_copies(&copies);
        absent
    }

    /// Promotes a record that was found elsewhere in memory after the miss `missed`. The caller must keep it from changing during the call.
    pub(crate) fn promote(&self, missed: &CacheMiss, name: BorrowedName<'_>, record: &Record) {
        missed.0.iter().for_each(|place| self.hot.keep(place, name, Some(record)));
    }

    /// Invalidates a key whose record is about to change elsewhere in memory, and rejects fills with earlier tickets.
    pub(crate) fn invalidate(&self, name: BorrowedName<'_>) {
        let hash = self.hasher.hash_one(name);
        let mut stripe = self.lock(stripe_of(hash));
        stripe.commits += 1;
        self.remove_copy(&mut stripe, name, hash);
        self.hot.invalidate_stripe(stripe_of(hash));
    }

    /// Sets how much of the budget is lent to the cache of evictable keys, and evicts as needed.
    pub(crate) fn lend(&self, bytes: u64) {
        self.lent.store(bytes, Ordering::Relaxed);
        self.evict_to_budget();
    }

    /// Takes back a part of what is lent, for a record that moves here.
    pub(crate) fn repay(&self, bytes: u64) {
        let _ = self.lent.try_update(Ordering::Relaxed, Ordering::Relaxed, |lent| Some(lent.saturating_sub(bytes)));
    }

    /// Limits cached and dirty values to `bytes`, beside `key_bytes` of keys, and evicts as needed.
    pub(crate) fn limit_values(&self, bytes: u64, key_bytes: u64) {
        self.withheld.store(self.bytes_max.saturating_sub(key_bytes).saturating_sub(bytes), Ordering::Relaxed);
        self.evict_to_budget();
    }

    pub(crate) fn withheld(&self) -> u64 {
        self.withheld.load(Ordering::Relaxed)
    }

    /// Returns a ticket for [`Self::fill`]. Call this before reading the durable tier.
    pub(crate) fn ticket(&self, name: BorrowedName<'_>) -> FillTicket {
        let hash = self.hasher.hash_one(name);
        FillTicket { hash, commits: self.lock(stripe_of(hash)).commits }
    }

    /// Caches what was read under `ticket`, unless a commit intervened. Skips records larger than an eighth of the budget. A large
    /// collection may take nearly all that is left, because each command on it would otherwise decode it.
    pub(crate) fn fill(&self, ticket: FillTicket, name: BorrowedName<'_>, record: Option<&Record>) {
        let mut stripe = self.lock(stripe_of(ticket.hash));
        if stripe.committing > 0 || stripe.commits != ticket.commits {
            return;
        }
        self.remove_copy(&mut stripe, name, ticket.hash);
        let bytes_max = if record.is_some_and(is_large_collection) { self.available_bytes() / 8 * 7 } else { self.bytes_max / 8 };
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let bytes = stripe.copies.put(name, record, bytes_max, ticket.hash, &self.hasher);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        drop(stripe);
        self.evict_to_budget();
    }

    fn available_bytes(&self) -> u64 {
        self.bytes_max.saturating_sub(self.lent.load(Ordering::Relaxed)).saturating_sub(self.withheld())
    }

    fn evict_to_budget(&self) {
        while self.bytes() > self.available_bytes() {
            let mut stripe = self.lock(self.next_stripe.fetch_add(1, Ordering::Relaxed) % STRIPES);
            let evicted = stripe.copies.evict_one(&self.hasher);
            self.bytes.fetch_sub(evicted as u64, Ordering::Relaxed);
        }
    }

    /// Closes the stripes of the changed keys to fills, and removes the keys. Call this before the commit becomes visible.
    pub(crate) fn begin(&self, changed: &[Changed]) {
        for name in changed.iter().map(BorrowedName::of) {
            let hash = self.hasher.hash_one(name);
            let mut stripe = self.lock(stripe_of(hash));
            stripe.committing += 1;
            self.remove_copy(&mut stripe, name, hash);
            self.hot.invalidate_stripe(stripe_of(hash));
        }
    }

    /// Counts the commit and reopens the stripes. Call this after the commit has become visible.
    pub(crate) fn end(&self, changed: &[Changed]) {
        for name in changed.iter().map(BorrowedName::of) {
            let mut stripe = self.lock(stripe_of(self.hasher.hash_one(name)));
            stripe.commits += 1;
            stripe.committing -= 1;
        }
    }

    /// Bytes counted against the budget.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn remove_copy(&self, stripe: &mut MemoryStripe, name: BorrowedName<'_>, hash: u64) {
        let removed = stripe.copies.remove(name, hash, &self.hasher);
        if removed > 0 {
            self.bytes.fetch_sub(removed as u64, Ordering::Relaxed);
        }
    }

    fn lock(&self, stripe: usize) -> MutexGuard<'_, MemoryStripe> {
        lock(&self.stripes[stripe])
    }
}

/// Picks a stripe from hash bits that the stripe's own index does not use. The index uses the lowest bits and the top seven.
fn stripe_of(hash: u64) -> usize {
    usize::try_from((hash >> 40) % STRIPES as u64).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

    use bytes::Bytes;
    use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot, Version};
    use isochrone_replica::Live;

    use super::*;

    impl MemoryTier {
        fn copy_of(&self, name: BorrowedName<'_>) -> Option<Option<Record>> {
            self.lookup(name).ok()
        }
    }

    /// Returns a change to `key`.
    fn changed(key: &str) -> Changed {
        let (ns, key) = (Namespace::new("data").expect("a name"), Key::new(key.to_owned()).expect("a key"));
        Changed { slot: Slot::of_hash(1), ns, kind: Kind::Value, key, version: Version::default(), live: true, removed: false }
    }

    fn record(hlc: u64, bytes: usize) -> Record {
        let version = Version { hlc: Hlc(hlc), ..Version::default() };
        Record::live(version, Live { value: Bytes::from(vec![0; bytes]), content_type: None, expires_at: None })
    }

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Step {
        Ticket,
        Read,
        Fill,
        Begin,
        Visible,
        End,
    }

    /// Returns every interleaving of `a` and `b`.
    fn interleavings(a: &[Step], b: &[Step]) -> Vec<Vec<Step>> {
        match (a.split_first(), b.split_first()) {
            (None, _) => vec![b.to_vec()],
            (_, None) => vec![a.to_vec()],
            (Some((&x, a_rest)), Some((&y, b_rest))) => {
                let with = |first: Step, rest: Vec<Vec<Step>>| {
                    rest.into_iter().map(move |mut tail| {
                        tail.insert(0, first);
                        tail
                    })
                };
                with(x, interleavings(a_rest, b)).chain(with(y, interleavings(a, b_rest))).collect()
            }
        }
    }

    /// Runs one interleaving of a reader's and a committer's steps, and returns the version that is cached afterwards. Asserts that the old
    /// record is never returned once the new one is visible.
    fn run(order: &[Step]) -> Option<u64> {
        let tier = MemoryTier::new(1 << 20, 1);
        let key = [changed("k")];
        let at = BorrowedName::of(&key[0]);
        let (mut durable, mut ticket, mut read) = (1, None, None);
        for step in order {
            match step {
                Step::Ticket => ticket = Some(tier.ticket(at)),
                Step::Read => read = Some(record(durable, 1)),
                Step::Fill => tier.fill(ticket.expect("taken"), at, read.as_ref()),
                Step::Begin => tier.begin(&key),
                Step::Visible => durable = 2,
                Step::End => tier.end(&key),
            }
            // Read often enough that the copy is promoted to the hot copies and served from there.
            for _ in 0..10 * hot_copies::SAMPLE {
                let held = tier.copy_of(at).flatten().map(|held| held.version.hlc.0);
                assert!(
                    durable == 1 || held.is_none_or(|held| held == 2),
                    "the old record was returned after the new one became visible: {order:?}"
                );
            }
        }
        tier.copy_of(at).flatten().map(|held| held.version.hlc.0)
    }

    #[test]
    fn in_no_order_of_steps_does_a_stale_fill_outlive_a_commit() {
        let orders = interleavings(&[Step::Ticket, Step::Read, Step::Fill], &[Step::Begin, Step::Visible, Step::End]);
        assert_eq!(orders.len(), 20);
        let held: Vec<Option<u64>> = orders.iter().map(|order| run(order)).collect();
        assert!(held.iter().all(|held| *held != Some(1)));
        assert!(held.contains(&Some(2)), "a reader after the commit fills");
    }

    #[test]
    fn without_the_ticket_a_stale_fill_would_outlive_a_commit() {
        let tier = MemoryTier::new(1 << 20, 1);
        let key = [changed("k")];
        let name = BorrowedName::of(&key[0]);
        let stale = record(1, 1);
        tier.begin(&key);
        tier.end(&key);
        tier.fill(tier.ticket(name), name, Some(&stale));
        assert_eq!(tier.copy_of(name), Some(Some(stale)), "the check has something to catch");
    }

    #[test]
    fn an_absent_key_is_cached_until_it_is_written() {
        let tier = MemoryTier::new(1 << 20, 1);
        let key = [changed("k")];
        let name = BorrowedName::of(&key[0]);
        tier.fill(tier.ticket(name), name, None);
        assert_eq!(tier.copy_of(name), Some(None));
        tier.begin(&key);
        assert_eq!(tier.copy_of(name), None);
        tier.end(&key);
    }

    #[test]
    fn a_hot_key_is_served_without_its_stripe() {
        let tier = MemoryTier::new(1 << 20, 1);
        let key = [changed("k")];
        let name = BorrowedName::of(&key[0]);
        tier.fill(tier.ticket(name), name, Some(&record(1, 1)));
        (0..10 * hot_copies::SAMPLE).for_each(|_| drop(tier.copy_of(name)));
        tier.remove_copy(&mut tier.lock(stripe_of(tier.hasher.hash_one(name))), name, tier.hasher.hash_one(name));
        let found = (0..1_000).filter(|_| tier.copy_of(name).is_some()).count();
        assert!((800..1_000).contains(&found), "all but the sampled lookups should hit, got {found}");
    }

    /// Runs readers and writers concurrently. A read after an acknowledged write must see that write or a later one.
    #[test]
    fn with_many_threads_no_read_is_older_than_what_was_acknowledged_before_it() {
        let tier = MemoryTier::new(1 << 20, 1);
        let keys: Vec<Changed> = (0..4).map(|n| changed(&format!("k{n}"))).collect();
        let counters = || keys.iter().map(|_| AtomicU64::new(0)).collect::<Vec<_>>();
        let (durable, acknowledged, is_over) = (counters(), counters(), AtomicBool::new(false));
        // Looks up a key as the store does.
        let lookup = |at: usize| {
            let (least, at_key) = (acknowledged[at].load(Ordering::SeqCst), BorrowedName::of(&keys[at]));
            let Some(held) = tier.copy_of(at_key).flatten() else {
                let ticket = tier.ticket(at_key);
                tier.fill(ticket, at_key, Some(&record(durable[at].load(Ordering::SeqCst), 1)));
                return 0;
            };
            assert!(held.version.hlc.0 >= least, "{} was returned after {least}", held.version.hlc.0);
            1_u64
        };
        let write = |at: usize| {
            for hlc in 1..=500 {
                let changed = &keys[at..=at];
                tier.begin(changed);
                durable[at].store(hlc, Ordering::SeqCst);
                tier.end(changed);
                acknowledged[at].store(hlc, Ordering::SeqCst);
                // Read often enough that the copy is promoted to the hot copies.
                (0..10 * hot_copies::SAMPLE).for_each(|_| {
                    lookup(at);
                });
            }
        };
        let read = || {
            let mut found = 0;
            while !is_over.load(Ordering::SeqCst) {
                found += (0..keys.len()).map(lookup).sum::<u64>();
            }
            found
        };
        let found: u64 = std::thread::scope(|scope| {
            let readers: Vec<_> = (0..2).map(|_| scope.spawn(read)).collect();
            let (write, count) = (&write, keys.len());
            let writers: Vec<_> = (0..count).map(|at| scope.spawn(move || write(at))).collect();
            let written: Vec<_> = writers.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
            is_over.store(true, Ordering::SeqCst);
            assert!(written.iter().all(Result::is_ok), "no stale read by a writer");
            readers.into_iter().map(|reader| reader.join().expect("no stale read")).sum()
        });
        assert!(found > 0, "some reads hit the cache");
    }

    #[test]
    fn the_budget_holds_under_fills_and_invalidations() {
        let tier = MemoryTier::new(64 << 10, 1);
        for number in 0..2000 {
            let key = [changed(&format!("key-{}", number % 700))];
            let name = BorrowedName::of(&key[0]);
            tier.fill(tier.ticket(name), name, (number % 5 > 0).then(|| record(1, number * 7 % 5000)).as_ref());
            assert!(tier.bytes() <= 64 << 10, "{} bytes", tier.bytes());
            if number % 3 == 0 {
                tier.begin(&key);
                tier.end(&key);
            }
        }
        assert!(tier.bytes() > 48 << 10, "{} bytes", tier.bytes());
        let forget_all = |stripe: &Mutex<MemoryStripe>| {
            let copies = &mut stripe.lock().expect("not poisoned").copies;
            std::iter::repeat_with(|| copies.evict_one(&tier.hasher)).take_while(|bytes| *bytes > 0).sum::<usize>()
        };
        assert_eq!(tier.stripes.iter().map(forget_all).sum::<usize>() as u64, tier.bytes(), "what was counted is what was there");
    }

    #[test]
    fn a_record_larger_than_an_eighth_of_the_budget_is_not_cached() {
        let tier = MemoryTier::new(64 << 10, 1);
        let key = [changed("large")];
        let name = BorrowedName::of(&key[0]);
        tier.fill(tier.ticket(name), name, Some(&record(1, 9 << 10)));
        assert_eq!(tier.copy_of(name), None);
    }
}
