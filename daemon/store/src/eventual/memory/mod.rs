//! The memory tier: copies of records that were read, within a hard budget.
//!
//! It holds copies only, never truth: a commit takes the keys that it changed out, and the next read puts them back. The danger is a reader who
//! has fetched a record from the durable tier and puts it in after a commit has replaced it. So the keys are hashed onto stripes, each of
//! which counts commits:
//!
//! ```text
//!   reader                                committer
//!   1. ticket: the stripe's count         a. begin: each stripe is closed to fills; the keys go out
//!   2. reads the durable tier             b. the commit becomes visible to readers of the durable tier
//!   3. fill: only if the stripe is        c. end: each stripe's count rises and it opens again
//!      open and its count is the ticket's
//! ```
//!
//! A reader who saw the state of before b took the ticket before b, hence before c, so a fill after c is refused by the count, one
//! between a and c by the closed stripe, and one before a is taken out by a. And since keys go out before b, nobody who has seen the
//! new state can see the old one afterwards. A test walks every interleaving.
//!
//! The budget is one for all stripes: what is put in beyond it makes them give up a copy each, in turn.
//!
//! The hottest copies lie in [`front`] as well.

mod copies;
mod copy;
mod front;
mod name;

use std::hash::BuildHasher;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use foldhash::SharedSeed;
use foldhash::quality::SeedableRandomState;
use isochrone_ident::lock;
use isochrone_replica::Record;

use super::words::Changed;
use copies::StripeCopies;
pub(crate) use copy::{CopyDictionary, MemoryCopy, PACKED_BYTES_MAX};
use front::{FrontLookup, FrontPlace, HotCopies};
pub(crate) use name::BorrowedName;

/// Number of stripes; a power of two. More stripes, fewer fills refused for a neighbour's sake.
const STRIPES: usize = 1024;

/// A look-up that found no copy. One may be put in front then, if that is set.
#[derive(Default)]
pub(crate) struct MissedCopy(Option<FrontPlace>);

/// What a reader holds between looking into the durable tier and filling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FillTicket {
    /// Of the name.
    hash: u64,
    commits: u64,
}

#[derive(Default)]
struct MemoryStripe {
    /// Commits that have touched the stripe.
    commits: u64,
    /// Keys of the commit in progress that lie on it; closed to fills while above zero.
    closing: u32,
    copies: StripeCopies,
}

pub(crate) struct MemoryTier {
    front: HotCopies,
    stripes: Box<[Mutex<MemoryStripe>]>,
    hasher: SeedableRandomState,
    /// Of all copies on the stripes. Changed only under the lock of the stripe concerned, so that it never falls below zero.
    bytes: AtomicU64,
    bytes_max: u64,
    /// Of that budget, what others make use of.
    lent: AtomicU64,
    /// Whose turn it is to give up a copy.
    turn: AtomicUsize,
}

impl MemoryTier {
    pub(crate) fn new(bytes_max: u64, seed: u64) -> Self {
        let front = HotCopies::new(bytes_max, STRIPES);
        Self {
            bytes_max: bytes_max.saturating_sub(front.bytes_max()),
            front,
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            hasher: SeedableRandomState::with_seed(seed, SharedSeed::global_fixed()),
            bytes: AtomicU64::new(0),
            lent: AtomicU64::new(0),
            turn: AtomicUsize::new(0),
        }
    }

    /// The copy held, if there is one: of a record, or of the knowledge that there is none.
    pub(crate) fn look(&self, name: BorrowedName<'_>) -> Result<Option<Record>, MissedCopy> {
        let hash = self.hasher.hash_one(name);
        let stripe = stripe_of(hash);
        match self.front.look(name, hash, stripe) {
            FrontLookup::Found(record) => Ok(record),
            FrontLookup::Ask(place) => {
                let Some(record) = self.lock(stripe).copies.find(name, hash) else { return Err(MissedCopy(place)) };
                place.iter().for_each(|place| self.front.keep(place, name, record.as_ref()));
                Ok(record)
            }
        }
    }

    /// Puts a record in front that was found elsewhere in memory after this look-up had missed. The caller keeps it from changing meanwhile.
    pub(crate) fn keep_in_front(&self, missed: &MissedCopy, name: BorrowedName<'_>, record: &Record) {
        missed.0.iter().for_each(|place| self.front.keep(place, name, Some(record)));
    }

    /// Takes a name out whose record is about to change elsewhere in memory, and refuses to be filled with what was read of it before.
    pub(crate) fn take_back(&self, name: BorrowedName<'_>) {
        let hash = self.hasher.hash_one(name);
        let mut stripe = self.lock(stripe_of(hash));
        stripe.commits += 1;
        self.take_out(&mut stripe, name, hash);
        self.front.change(stripe_of(hash));
    }

    /// Leaves so much of its budget to others, from now on.
    pub(crate) fn lend(&self, bytes: u64) {
        self.lent.store(bytes, Ordering::Relaxed);
        self.make_room();
    }

    /// Taken before reading the durable tier.
    pub(crate) fn ticket(&self, name: BorrowedName<'_>) -> FillTicket {
        let hash = self.hasher.hash_one(name);
        FillTicket { hash, commits: self.lock(stripe_of(hash)).commits }
    }

    /// Puts in what was read under `ticket`, unless a commit came between. Refuses what alone would take an eighth of the budget.
    pub(crate) fn fill(&self, ticket: FillTicket, name: BorrowedName<'_>, record: Option<&Record>) {
        let mut stripe = self.lock(stripe_of(ticket.hash));
        if stripe.closing > 0 || stripe.commits != ticket.commits {
            return;
        }
        self.take_out(&mut stripe, name, ticket.hash);
        let bytes_max = usize::try_from(self.bytes_max / 8).unwrap_or(usize::MAX);
        let bytes = stripe.copies.put(name, record, bytes_max, ticket.hash, &self.hasher);
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        drop(stripe);
        self.make_room();
    }

    fn make_room(&self) {
        while self.bytes() > self.bytes_max.saturating_sub(self.lent.load(Ordering::Relaxed)) {
            let mut stripe = self.lock(self.turn.fetch_add(1, Ordering::Relaxed) % STRIPES);
            let forgotten = stripe.copies.forget_one(&self.hasher);
            self.bytes.fetch_sub(forgotten as u64, Ordering::Relaxed);
        }
    }

    /// Before a commit becomes visible: closes the stripes of these names to fills, and takes the names out.
    pub(crate) fn begin(&self, changed: &[Changed]) {
        for name in changed.iter().map(BorrowedName::of) {
            let hash = self.hasher.hash_one(name);
            let mut stripe = self.lock(stripe_of(hash));
            stripe.closing += 1;
            self.take_out(&mut stripe, name, hash);
            self.front.change(stripe_of(hash));
        }
    }

    /// After the commit has become visible: counts it, and opens the stripes.
    pub(crate) fn end(&self, changed: &[Changed]) {
        for name in changed.iter().map(BorrowedName::of) {
            let mut stripe = self.lock(stripe_of(self.hasher.hash_one(name)));
            stripe.commits += 1;
            stripe.closing -= 1;
        }
    }

    /// Bytes counted against the budget.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn take_out(&self, stripe: &mut MemoryStripe, name: BorrowedName<'_>, hash: u64) {
        let removed = stripe.copies.remove(name, hash, &self.hasher);
        self.bytes.fetch_sub(removed as u64, Ordering::Relaxed);
    }

    fn lock(&self, stripe: usize) -> MutexGuard<'_, MemoryStripe> {
        lock(&self.stripes[stripe])
    }
}

/// Neither of the bits that a stripe's own index goes by: the lowest and the seven highest.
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
            self.look(name).ok()
        }
    }

    /// A key as a commit names it.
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

    /// Every merge of the two orders.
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

    /// Runs one order of a reader's and a committer's steps, and tells the version that the tier gives out afterwards. Checks that the old record is never given
    /// out once the new one can be seen.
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
            // So often that what is there comes to lie in front, and is given out from there.
            for _ in 0..10 * front::SAMPLE {
                let held = tier.copy_of(at).flatten().map(|held| held.version.hlc.0);
                assert!(
                    durable == 1 || held.is_none_or(|held| held == 2),
                    "the old record was given out after the new one could be seen: {order:?}"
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
    fn that_there_is_no_record_is_remembered_until_one_is_written() {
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
    fn what_is_asked_for_again_and_again_is_given_out_without_its_stripe() {
        let tier = MemoryTier::new(1 << 20, 1);
        let key = [changed("k")];
        let name = BorrowedName::of(&key[0]);
        tier.fill(tier.ticket(name), name, Some(&record(1, 1)));
        (0..10 * front::SAMPLE).for_each(|_| drop(tier.copy_of(name)));
        tier.take_out(&mut tier.lock(stripe_of(tier.hasher.hash_one(name))), name, tier.hasher.hash_one(name));
        let found = (0..1_000).filter(|_| tier.copy_of(name).is_some()).count();
        assert!((800..1_000).contains(&found), "all but those that the stripe is to hear of, not {found}");
    }

    /// Readers and writers at full speed: whoever reads after a write was acknowledged sees it, or a later one.
    #[test]
    fn with_many_threads_no_read_is_older_than_what_was_acknowledged_before_it() {
        let tier = MemoryTier::new(1 << 20, 1);
        let keys: Vec<Changed> = (0..4).map(|n| changed(&format!("k{n}"))).collect();
        let counters = || keys.iter().map(|_| AtomicU64::new(0)).collect::<Vec<_>>();
        let (durable, acknowledged, is_over) = (counters(), counters(), AtomicBool::new(false));
        // Looks a key up as the store does.
        let look = |at: usize| {
            let (least, at_key) = (acknowledged[at].load(Ordering::SeqCst), BorrowedName::of(&keys[at]));
            let Some(held) = tier.copy_of(at_key).flatten() else {
                let ticket = tier.ticket(at_key);
                tier.fill(ticket, at_key, Some(&record(durable[at].load(Ordering::SeqCst), 1)));
                return 0;
            };
            assert!(held.version.hlc.0 >= least, "{} was given out after {least}", held.version.hlc.0);
            1_u64
        };
        let write = |at: usize| {
            for hlc in 1..=500 {
                let changed = &keys[at..=at];
                tier.begin(changed);
                durable[at].store(hlc, Ordering::SeqCst);
                tier.end(changed);
                acknowledged[at].store(hlc, Ordering::SeqCst);
                // Often enough that the copy comes to lie in front.
                (0..10 * front::SAMPLE).for_each(|_| {
                    look(at);
                });
            }
        };
        let read = || {
            let mut found = 0;
            while !is_over.load(Ordering::SeqCst) {
                found += (0..keys.len()).map(look).sum::<u64>();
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
        assert!(found > 0, "copies were given out");
    }

    #[test]
    fn the_budget_holds_whatever_is_put_in_and_taken_out() {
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
            std::iter::repeat_with(|| copies.forget_one(&tier.hasher)).take_while(|bytes| *bytes > 0).sum::<usize>()
        };
        assert_eq!(tier.stripes.iter().map(forget_all).sum::<usize>() as u64, tier.bytes(), "what was counted is what was there");
    }

    #[test]
    fn what_would_take_an_eighth_of_the_budget_alone_is_not_kept() {
        let tier = MemoryTier::new(64 << 10, 1);
        let key = [changed("large")];
        let name = BorrowedName::of(&key[0]);
        tier.fill(tier.ticket(name), name, Some(&record(1, 9 << 10)));
        assert_eq!(tier.copy_of(name), None);
    }
}
