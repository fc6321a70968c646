//! The hottest copies, in front of the stripes: a look-up writes to nothing that threads share, but for the reference counts of what it gives out.
//!
//! A stripe has a lock, gives credits for each use, and unpacks what it gives out. So of what is asked for again and again some copies lie here too, ready, at a
//! place that their name's hash gives, each with the generation of its stripe. A commit raises the generation once the old copies have left the stripe and before
//! the new state can be seen, and what lies here of an earlier generation counts for nothing.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use isochrone_replica::Record;

use super::BorrowedName;

/// Larger records are not kept here: their look-up costs little beside sending them.
const RECORD_BYTES_MAX: usize = 8 << 10;
/// What a copy costs beyond its record's bytes: itself, reference counts and the allocator's rounding.
const OVERHEAD_BYTES: usize = 512;
/// About one in so many look-ups that found a copy on its stripe brings it here, and one in so many that found it here counts as a use there.
pub(super) const SAMPLE: u32 = 16;

thread_local! {
    static DICE: Cell<u32> = const { Cell::new(1) };
}

/// Whether it is one of the look-ups that count for many. Drawn, lest keys that are read in turn fall in step with it.
fn is_sampled() -> bool {
    let drawn = DICE.get().wrapping_mul(747_796_405).wrapping_add(2_891_336_453);
    DICE.set(drawn);
    (drawn >> 16).is_multiple_of(SAMPLE)
}

struct HotCopy {
    name: Box<[u8]>,
    record: Option<Record>,
    generation: u64,
}

/// What a look-up found.
pub(super) enum FrontLookup {
    Found(Option<Record>),
    /// Ask the stripe: the copy is not here, or the stripe is to hear of it now and then. A copy found there may be put here if that is set.
    Ask(Option<FrontPlace>),
}

/// Where a copy may be put that was looked up since.
pub(super) struct FrontPlace {
    index: usize,
    generation: u64,
}

pub(super) struct HotCopies {
    copies: Box<[ArcSwapOption<HotCopy>]>,
    /// Of each stripe: how often its keys have been changed.
    generations: Box<[AtomicU64]>,
}

impl HotCopies {
    /// A table that takes at most a sixteenth of so many bytes.
    pub(super) fn new(bytes_max: u64, stripes: usize) -> Self {
        let places = bytes_max / 16 / (RECORD_BYTES_MAX + OVERHEAD_BYTES) as u64;
        let places = usize::try_from(places).unwrap_or(usize::MAX).clamp(1, 1 << 16);
        Self {
            copies: (0..places).map(|_| ArcSwapOption::empty()).collect(),
            generations: (0..stripes).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Bytes that it takes at most.
    pub(super) fn bytes_max(&self) -> u64 {
        (self.copies.len() * (RECORD_BYTES_MAX + OVERHEAD_BYTES)) as u64
    }

    /// Looks a copy up by its name, the name's hash and its stripe.
    pub(super) fn look(&self, name: BorrowedName<'_>, hash: u64, stripe: usize) -> FrontLookup {
        let index = usize::try_from((hash >> 32) % self.copies.len() as u64).unwrap_or(0);
        let generation = self.generations[stripe].load(Ordering::Acquire);
        let held = self.copies[index].load();
        let copy = held.as_ref().filter(|copy| copy.generation == generation && BorrowedName::read(&copy.name) == name);
        match (copy, is_sampled()) {
            (Some(copy), false) => FrontLookup::Found(copy.record.clone()),
            (None, true) => FrontLookup::Ask(Some(FrontPlace { index, generation })),
            _ => FrontLookup::Ask(None),
        }
    }

    /// Puts a copy here that the stripe gave after its place was looked at.
    pub(super) fn keep(&self, place: &FrontPlace, name: BorrowedName<'_>, record: Option<&Record>) {
        if record.map_or(0, Record::bytes) + name.bytes() > RECORD_BYTES_MAX {
            return;
        }
        if let Some(name) = name.write() {
            self.copies[place.index].store(Some(Arc::new(HotCopy { name, record: record.cloned(), generation: place.generation })));
        }
    }

    /// The old copies of some of a stripe's keys have left it.
    pub(super) fn change(&self, stripe: usize) {
        self.generations[stripe].fetch_add(1, Ordering::AcqRel);
    }
}
