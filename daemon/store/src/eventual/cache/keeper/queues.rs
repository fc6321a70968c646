//! The order of eviction (E11). Expired entries go first. The rest is S3-FIFO (Yang et al., "FIFO queues are all you need for cache
//! eviction", SOSP 2023), over dirty and flushed entries alike.
//!
//! ```text
//!   new key ──> small queue (a tenth of the bytes) ──used──> main queue: an entry with credits loses one and goes round again
//!                     └─ not used ──> evicted, leaving a ghost; if the key is written again, it goes directly to the main queue
//! ```
//!
//! A small entry earns as many hits as a large one for less space. So it stays in each queue for up to four passes before it is examined, and
//! a large one is less likely to leave a ghost. If the memory for keys is scarcer than the disk, all flushed entries count alike.
//!
//! Memory-only entries have queues of their own. They fill the memory long before the others fill the disk, and would push those out. So do
//! strings without their bytes, which cost little here and may be in use elsewhere.
//!
//! A replica that gains slots may have to evict half of its cache at once, and passes then follow each other faster than reports of uses.
//! So within a second the three kinds take turns, and none spends all credits of its entries while another keeps entries without any.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use isochrone_ident::{SLOTS, Slot};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::sized_queue::SizedQueue;
use crate::eventual::cache::Cache;
use crate::eventual::cache::entries::{EntryFlags, EntryState, NEVER, SlotEntries, Ticket};
use crate::eventual::cache::usage::CacheUsage;
use crate::eventual::memory::GhostNames;

/// The small queue holds the size of all entries divided by this.
const SMALL_SHARE: u64 = 10;
/// The passes over a main queue that make one turn. Ordinary eviction needs fewer in a second.
const PASSES_PER_TURN: usize = 4;

/// Why an entry is a candidate for eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Candidate {
    Expired,
    /// It is next among the entries with their bytes.
    Queued,
    /// It is next among the strings without their bytes.
    Remote,
    /// It was set aside, and can wait no longer.
    Overdue,
}

/// The slots, bucketed by the second in which their first entry expires. Only a slot that is due is searched.
struct ExpiryBuckets {
    /// For each slot, a lower bound on its deadlines.
    earliest: Box<[u32]>,
    by_second: BTreeSet<(u32, Slot)>,
    /// The expired entries of the slot that was searched last.
    expired: Vec<Ticket>,
}

impl ExpiryBuckets {
    fn record(&mut self, slot: Slot, deadline: u32) {
        let earliest = &mut self.earliest[slot.index()];
        if deadline < *earliest {
            self.by_second.remove(&(*earliest, slot));
            self.by_second.insert((deadline, slot));
            *earliest = deadline;
        }
    }

    fn pop_expired(&mut self, cache: &Cache, now: u32) -> Option<Ticket> {
        while self.expired.is_empty() && self.by_second.first()?.0 < now {
            let (_, slot) = self.by_second.pop_first()?;
            self.earliest[slot.index()] = NEVER;
            let entries = cache.lock(slot);
            for (position, state) in entries.states().iter().enumerate() {
                if state.deadline < now {
                    self.expired.push(entries.ticket(slot, position));
                }
            }
            let later = entries.states().iter().map(|state| state.deadline).filter(|deadline| *deadline >= now);
            self.record(slot, later.min().unwrap_or(NEVER));
        }
        self.expired.pop()
    }
}

#[derive(Default)]
struct FifoQueues {
    small: SizedQueue,
    main: SizedQueue,
    /// The entries that got another pass in this second.
    recent_survivors: usize,
}

impl FifoQueues {
    fn len(&self) -> usize {
        self.small.len() + self.main.len()
    }

    /// The turns that these queues have completed in this second.
    fn turns(&self) -> usize {
        self.recent_survivors / (PASSES_PER_TURN * self.len()).max(1)
    }

    /// An entry gets a pass for each time that it fits into the one that holds the average byte.
    fn push(&mut self, mut ticket: Ticket, is_main: bool) {
        let typical_units = (self.small.square_units + self.main.square_units) / (self.small.units + self.main.units).max(1);
        let passes = u8::try_from(typical_units / ticket.size.units()).unwrap_or(u8::MAX);
        ticket.size = ticket.size.with_skips(passes.saturating_sub(1));
        if is_main { self.main.push(ticket) } else { self.small.push(ticket) }
    }

    fn pop(&mut self, is_by_size: bool) -> Option<Ticket> {
        let weight = |queue: &SizedQueue| if is_by_size { queue.units } else { queue.len() as u64 };
        let is_small_full = weight(&self.small) > (weight(&self.small) + weight(&self.main)) / SMALL_SHARE;
        let queue = if is_small_full { &mut self.small } else { &mut self.main };
        if is_by_size { queue.pop_unskipped() } else { queue.pop() }
    }
}

/// Whether the memory is scarcer than the budget of evictable data.
fn lacks_memory(cache: &Cache, usage: &CacheUsage) -> bool {
    usage.resident_bytes() as f64 * cache.budget_bytes as f64 > usage.cost as f64 * cache.resident_bytes_max() as f64
}

pub(super) struct EvictionQueues {
    on_disk: FifoQueues,
    memory_only: FifoQueues,
    remote: FifoQueues,
    /// The entries that wait for another replica to evict them.
    condemned: SizedQueue,
    /// The entries that the other side of a partition may be using: those that were never used, and the others.
    spared: [SizedQueue; 2],
    /// The entries that got another pass since one was last found without credits.
    survivors: usize,
    /// The second in which the queues count their turns.
    second: u32,
    ghosts: GhostNames,
    expiry: ExpiryBuckets,
}

impl EvictionQueues {
    pub(super) fn new() -> Self {
        Self {
            on_disk: FifoQueues::default(),
            memory_only: FifoQueues::default(),
            remote: FifoQueues::default(),
            condemned: SizedQueue::default(),
            spared: Default::default(),
            survivors: 0,
            second: 0,
            ghosts: GhostNames::default(),
            expiry: ExpiryBuckets { earliest: vec![NEVER; SLOTS.into()].into(), by_second: BTreeSet::new(), expired: Vec::new() },
        }
    }

    const fn queues_for(&mut self, flags: EntryFlags) -> &mut FifoQueues {
        if flags.has(EntryFlags::REMOTE) {
            &mut self.remote
        } else if flags.has(EntryFlags::MEMORY_ONLY) {
            &mut self.memory_only
        } else {
            &mut self.on_disk
        }
    }

    /// Records an entry's deadline. Returns whether the caller must queue it, because it is not pinned and has no place yet.
    pub(super) fn register(&mut self, slot: Slot, state: &mut EntryState) -> bool {
        self.expiry.record(slot, state.deadline);
        !state.flags.has(EntryFlags::PINNED) && !state.flags.set(EntryFlags::TRACKED, true)
    }

    pub(super) fn push_loaded(&mut self, ticket: Ticket) {
        self.on_disk.push(ticket, false);
    }

    /// Registers and queues an entry that was written.
    pub(super) fn admit(&mut self, cache: &Cache, slot: Slot, entries: &mut SlotEntries, position: usize) {
        let flags = entries.states()[position].flags;
        if flags.has(EntryFlags::DELETED) {
            if flags.has(EntryFlags::EVICTED) && flags.has(EntryFlags::TRACKED) && !flags.has(EntryFlags::CONDEMNED) {
                self.keep_ghost(cache, entries, position);
            }
            return;
        }
        if !self.register(slot, entries.state_mut(position)) {
            return;
        }
        cache.admitted.fetch_add(1, Ordering::Relaxed);
        let was_evicted = !flags.has(EntryFlags::REMOTE) && self.ghosts.take(xxh3_64(entries.name_at(position).key));
        self.queues_for(flags).push(entries.ticket(slot, position), was_evicted);
    }

    pub(super) fn keep_ghost(&mut self, cache: &Cache, entries: &SlotEntries, position: usize) {
        let usage = cache.usage();
        let key = entries.name_at(position).key;
        let state = entries.states()[position];
        let is_by_size = state.flags.has(EntryFlags::MEMORY_ONLY) || !lacks_memory(cache, &usage);
        // The version makes all replicas draw the same number, and each write another.
        let draw = || xxh3_64_with_seed(key, entries.version_at(position).hlc.0) % u64::from(state.cost.max(1));
        if !is_by_size || draw() * usage.live_keys() <= usage.cost {
            self.ghosts.keep(xxh3_64(key), (usage.live_keys() as usize).min(self.on_disk.len() + self.memory_only.len()));
        }
    }

    /// Gives an entry another pass.
    pub(super) fn push_main(&mut self, ticket: Ticket, flags: EntryFlags) {
        self.survivors += 1;
        let queues = self.queues_for(flags);
        queues.recent_survivors += 1;
        queues.push(ticket, true);
    }

    /// Call this when a queued entry is evicted or condemned.
    pub(super) const fn record_victim(&mut self) {
        self.survivors = 0;
    }

    pub(super) fn condemn(&mut self, ticket: Ticket) {
        self.condemned.push(ticket);
    }

    pub(super) fn spare(&mut self, ticket: Ticket, was_used: bool) {
        self.spared[usize::from(was_used)].push(ticket);
    }

    /// Call this once a partition has healed.
    pub(super) fn release_spared(&mut self) {
        for (spared, was_used) in std::mem::take(&mut self.spared).iter().zip([false, true]) {
            for ticket in spared.iter() {
                self.on_disk.push(*ticket, was_used);
            }
        }
    }

    pub(super) fn prefetch(&self, cache: &Cache) {
        // Most victims of a busy cache have never been used.
        cache.prefetch_tickets(self.on_disk.small.iter().chain(self.memory_only.small.iter()));
    }

    /// Prefers the kind of entry that has more than half of what is scarce.
    pub(super) fn next(&mut self, cache: &Cache, now: u32, is_full: bool) -> Option<(Ticket, Candidate)> {
        if let Some(ticket) = self.expiry.pop_expired(cache, now) {
            return Some((ticket, Candidate::Expired));
        } else if is_full && let Some(ticket) = self.condemned.pop() {
            return Some((ticket, Candidate::Overdue));
        }
        let with_bytes = self.on_disk.len() + self.memory_only.len();
        let [unused, used] = &mut self.spared;
        if unused.len() + used.len() > with_bytes + self.remote.len() {
            return Some((unused.pop().or_else(|| used.pop())?, Candidate::Overdue));
        }
        // Every queued entry is in use. Further passes would evict one of them for an entry that only may be.
        if self.survivors > with_bytes + self.remote.len()
            && let Some(ticket) = unused.pop()
        {
            return Some((ticket, Candidate::Overdue));
        }
        if self.second != now {
            self.second = now;
            for queues in [&mut self.on_disk, &mut self.memory_only, &mut self.remote] {
                queues.recent_survivors = 0;
            }
        }
        let usage = cache.usage();
        let lacks_memory = lacks_memory(cache, &usage);
        let scarce_bytes = if lacks_memory { usage.resident_bytes() } else { usage.cost };
        let on_disk = (&mut self.on_disk, Candidate::Queued, !lacks_memory);
        let memory_only = (&mut self.memory_only, Candidate::Queued, true);
        let remote = (&mut self.remote, Candidate::Remote, false);
        let by_preference = if usage.remote_cost > scarce_bytes / 2 {
            [remote, on_disk, memory_only]
        } else if usage.memory_only_bytes > scarce_bytes / 2 {
            [memory_only, on_disk, remote]
        } else {
            [on_disk, memory_only, remote]
        };
        let (queues, candidate, is_by_size) =
            by_preference.into_iter().filter(|(queues, ..)| queues.len() > 0).min_by_key(|(queues, ..)| queues.turns())?;
        Some((queues.pop(is_by_size)?, candidate))
    }

    pub(super) fn purge(&mut self, cache: &Cache, steps: usize) {
        let fifos = [&mut self.on_disk, &mut self.memory_only, &mut self.remote];
        for queue in fifos.into_iter().flat_map(|fifo| [&mut fifo.small, &mut fifo.main]).chain([&mut self.condemned]) {
            queue.purge(cache, steps);
        }
    }
}
