//! The order of eviction (E11). Expired entries go first. The rest is S3-FIFO (Yang et al., "FIFO queues are all you need for cache
//! eviction", SOSP 2023), over dirty and flushed entries alike.
//!
//! ```text
//!   new key ──> small queue (a tenth) ──used──> main queue: an entry with credits loses one and goes round again
//!                     └─ not used ──> evicted, leaving a ghost; if the key is written again, it goes directly to the main queue
//! ```
//!
//! Memory-only entries have queues of their own. They fill the memory long before the others fill the disk, and would push those out. So do
//! strings without their bytes, which cost little here and may be in use elsewhere.
//!
//! A replica that gains slots may have to evict half of its cache at once, and passes then follow each other faster than reports of uses.
//! So within a second the three kinds take turns, and none spends all credits of its entries while another keeps entries without any.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;

use isochrone_ident::{SLOTS, Slot};
use xxhash_rust::xxh3::xxh3_64;

use super::{purge, push};
use crate::eventual::cache::Cache;
use crate::eventual::cache::entries::{EntryFlags, EntryState, NEVER, SlotEntries, Ticket};
use crate::eventual::memory::GhostNames;

/// The small queue holds the number of entries divided by this.
const SMALL_SHARE: usize = 10;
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
    small: VecDeque<Ticket>,
    main: VecDeque<Ticket>,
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

    fn pop(&mut self, candidate: Candidate) -> Option<(Ticket, Candidate)> {
        let queue = if self.small.len() > self.len() / SMALL_SHARE { &mut self.small } else { &mut self.main };
        Some((queue.pop_front()?, candidate))
    }
}

pub(super) struct EvictionQueues {
    on_disk: FifoQueues,
    memory_only: FifoQueues,
    remote: FifoQueues,
    /// The entries that wait for another replica to evict them.
    condemned: VecDeque<Ticket>,
    /// The entries that the other side of a partition may be using: those that were never used, and the others.
    spared: [VecDeque<Ticket>; 2],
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
            condemned: VecDeque::new(),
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
        push(&mut self.on_disk.small, ticket);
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
        let queues = self.queues_for(flags);
        let queue = if was_evicted { &mut queues.main } else { &mut queues.small };
        push(queue, entries.ticket(slot, position));
    }

    pub(super) fn keep_ghost(&mut self, cache: &Cache, entries: &SlotEntries, position: usize) {
        self.ghosts.keep(
            xxh3_64(entries.name_at(position).key),
            (cache.usage().live_keys() as usize).min(self.on_disk.len() + self.memory_only.len()),
        );
    }

    /// Gives an entry another pass.
    pub(super) fn push_main(&mut self, ticket: Ticket, flags: EntryFlags) {
        self.survivors += 1;
        let queues = self.queues_for(flags);
        queues.recent_survivors += 1;
        push(&mut queues.main, ticket);
    }

    /// Call this when a queued entry is evicted or condemned.
    pub(super) const fn record_victim(&mut self) {
        self.survivors = 0;
    }

    pub(super) fn condemn(&mut self, ticket: Ticket) {
        push(&mut self.condemned, ticket);
    }

    pub(super) fn spare(&mut self, ticket: Ticket, was_used: bool) {
        push(&mut self.spared[usize::from(was_used)], ticket);
    }

    /// Call this once a partition has healed.
    pub(super) fn release_spared(&mut self) {
        let [unused, used] = std::mem::take(&mut self.spared);
        self.on_disk.small.extend(unused);
        self.on_disk.main.extend(used);
    }

    pub(super) fn prefetch(&self, cache: &Cache) {
        // Most victims of a busy cache have never been used.
        cache.prefetch_tickets(self.on_disk.small.iter().chain(&self.memory_only.small));
    }

    /// Prefers the kind of entry that has more than half of what is scarce.
    pub(super) fn next(&mut self, cache: &Cache, now: u32, is_full: bool) -> Option<(Ticket, Candidate)> {
        if let Some(ticket) = self.expiry.pop_expired(cache, now) {
            return Some((ticket, Candidate::Expired));
        } else if is_full && let Some(ticket) = self.condemned.pop_front() {
            return Some((ticket, Candidate::Overdue));
        }
        let with_bytes = self.on_disk.len() + self.memory_only.len();
        let [unused, used] = &mut self.spared;
        if unused.len() + used.len() > with_bytes + self.remote.len() {
            return Some((unused.pop_front().or_else(|| used.pop_front())?, Candidate::Overdue));
        }
        // Every queued entry is in use. Further passes would evict one of them for an entry that only may be.
        if self.survivors > with_bytes + self.remote.len()
            && let Some(ticket) = unused.pop_front()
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
        let lacks_memory =
            usage.resident_bytes() as f64 * cache.budget_bytes as f64 > usage.cost as f64 * cache.resident_bytes_max() as f64;
        let scarce_bytes = if lacks_memory { usage.resident_bytes() } else { usage.cost };
        let on_disk = (&mut self.on_disk, Candidate::Queued);
        let memory_only = (&mut self.memory_only, Candidate::Queued);
        let remote = (&mut self.remote, Candidate::Remote);
        let by_preference = if usage.remote_cost > scarce_bytes / 2 {
            [remote, on_disk, memory_only]
        } else if usage.memory_only_bytes > scarce_bytes / 2 {
            [memory_only, on_disk, remote]
        } else {
            [on_disk, memory_only, remote]
        };
        let (queues, candidate) =
            by_preference.into_iter().filter(|(queues, _)| queues.len() > 0).min_by_key(|(queues, _)| queues.turns())?;
        queues.pop(candidate)
    }

    pub(super) fn purge(&mut self, cache: &Cache, steps: usize) {
        let fifos = [&mut self.on_disk, &mut self.memory_only, &mut self.remote];
        for queue in fifos.into_iter().flat_map(|fifo| [&mut fifo.small, &mut fifo.main]).chain([&mut self.condemned]) {
            purge(queue, cache, steps);
        }
    }
}
