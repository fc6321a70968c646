//! Eviction (E11). Expired entries go first. The rest is S3-FIFO (Yang et al., "FIFO queues are all you need for cache eviction", SOSP
//! 2023), over dirty and flushed entries alike.
//!
//! ```text
//!   new key ──> small queue (a tenth) ──used──> main queue: an entry with credits loses one and goes round again
//!                     └─ not used ──> evicted, leaving a ghost; if the key is written again, it goes directly to the main queue
//! ```
//!
//! Memory-only entries have queues of their own. They fill the memory long before the others fill the disk, and would push those out.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use isochrone_ident::{SLOTS, Slot, WallMicros};
use xxhash_rust::xxh3::xxh3_64;

use super::{CacheKeeper, purge, push};
use crate::Changed;
use crate::eventual::cache::Cache;
use crate::eventual::cache::entries::{EntryFlags, EntryState, NEVER, SlotEntries, Ticket, second_of};
use crate::eventual::cached_read::PREFETCH_KEYS;
use crate::eventual::memory::GhostNames;

/// The small queue holds the number of entries divided by this.
const SMALL_SHARE: usize = 10;

/// The keys that were evicted.
#[derive(Default)]
pub(crate) struct Evictions {
    pub(crate) expired: Vec<Changed>,
    pub(crate) others: Vec<Changed>,
}

/// Why an entry is a candidate for eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Candidate {
    Expired,
    Small,
    Main,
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
}

impl FifoQueues {
    fn pop(&mut self) -> Option<(Ticket, Candidate)> {
        if self.small.len() > (self.small.len() + self.main.len()) / SMALL_SHARE {
            return Some((self.small.pop_front()?, Candidate::Small));
        }
        Some((self.main.pop_front()?, Candidate::Main))
    }
}

pub(super) struct EvictionPolicy {
    on_disk: FifoQueues,
    memory_only: FifoQueues,
    ghosts: GhostNames,
    expiry: ExpiryBuckets,
}

impl EvictionPolicy {
    pub(super) fn new() -> Self {
        let expiry = ExpiryBuckets { earliest: vec![NEVER; SLOTS.into()].into(), by_second: BTreeSet::new(), expired: Vec::new() };
        Self { on_disk: FifoQueues::default(), memory_only: FifoQueues::default(), ghosts: GhostNames::default(), expiry }
    }

    const fn queues_for(&mut self, flags: EntryFlags) -> &mut FifoQueues {
        if flags.has(EntryFlags::MEMORY_ONLY) { &mut self.memory_only } else { &mut self.on_disk }
    }

    /// Records an entry's deadline. Returns whether the caller must queue it, because it is not pinned and has no place yet.
    pub(super) fn register(&mut self, slot: Slot, state: &mut EntryState) -> bool {
        self.expiry.record(slot, state.deadline);
        !state.flags.has(EntryFlags::PINNED) && !state.flags.set(EntryFlags::TRACKED, true)
    }

    pub(super) fn queue_loaded(&mut self, ticket: Ticket) {
        push(&mut self.on_disk.small, ticket);
    }

    /// Registers and queues an entry that was written.
    pub(super) fn admit(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) {
        if !self.register(slot, entries.state_mut(position)) {
            return;
        }
        let flags = entries.states()[position].flags;
        let was_evicted = self.ghosts.take(xxh3_64(entries.name_at(position).key));
        let queues = self.queues_for(flags);
        let queue = if was_evicted { &mut queues.main } else { &mut queues.small };
        push(queue, entries.ticket(slot, position));
    }

    /// Prefers the kind of entry that has more than half of what is scarce.
    fn next_candidate(&mut self, cache: &Cache, now: u32) -> Option<(Ticket, Candidate)> {
        if let Some(ticket) = self.expiry.pop_expired(cache, now) {
            return Some((ticket, Candidate::Expired));
        }
        let usage = cache.usage();
        let scarce_bytes = if usage.cost > cache.budget_bytes { usage.cost } else { usage.resident_bytes() };
        if usage.memory_only_bytes > scarce_bytes / 2 {
            self.memory_only.pop().or_else(|| self.on_disk.pop())
        } else {
            self.on_disk.pop().or_else(|| self.memory_only.pop())
        }
    }

    /// Whether a candidate stays. If it does, its ticket is queued again, unless it has been pinned.
    fn keeps(&mut self, cache: &Cache, ticket: Ticket, candidate: Candidate, entries: &mut SlotEntries, position: usize) -> bool {
        if entries.has(position, EntryFlags::PINNED) {
            entries.state_mut(position).flags.set(EntryFlags::TRACKED, false);
            return true;
        }
        // Reads that the memory tier served did not reach the entry.
        let hits = if entries.has(position, EntryFlags::READ) { cache.memory.take_hits(entries.name_at(position)) } else { 0 };
        let state = entries.state_mut(position);
        state.add_credits(hits);
        if state.credits > 0 {
            state.credits -= 1;
        } else if !state.flags.has(EntryFlags::NEW) {
            if candidate == Candidate::Small {
                self.ghosts.keep(xxh3_64(entries.name_at(position).key), cache.usage().keys as usize);
            }
            return false;
        }
        push(&mut self.queues_for(state.flags).main, ticket);
        true
    }

    pub(super) fn purge(&mut self, cache: &Cache, steps: usize) {
        for queue in [&mut self.on_disk.small, &mut self.on_disk.main, &mut self.memory_only.small, &mut self.memory_only.main] {
            purge(queue, cache, steps);
        }
    }
}

impl CacheKeeper {
    /// Whether an entry must be evicted, and one can be.
    pub(super) fn is_over_budget(&self) -> bool {
        let usage = self.cache.usage();
        let is_over = usage.cost > self.cache.budget_bytes || usage.resident_bytes() > self.cache.resident_bytes_max();
        is_over && usage.cost > usage.pinned_cost
    }

    /// Examines up to `steps` candidates while the cache is over its budget. An entry whose latest write is not registered stays.
    pub(super) fn evict(&mut self, now: WallMicros, steps: usize) {
        let cache = Arc::clone(&self.cache);
        let now = second_of(now);
        for step in 0..steps {
            if !self.is_over_budget() {
                return;
            }
            if step.is_multiple_of(PREFETCH_KEYS) {
                // Most victims of a busy cache have never been used.
                cache.prefetch_tickets(self.eviction.on_disk.small.iter().chain(&self.eviction.memory_only.small));
            }
            let Some((ticket, candidate)) = self.eviction.next_candidate(&cache, now) else { return };
            cache.edit(ticket.slot, |entries| {
                let Some(position) = entries.redeem(ticket) else { return };
                let stays = match candidate {
                    Candidate::Expired => entries.has(position, EntryFlags::NEW) || entries.states()[position].deadline >= now,
                    Candidate::Small | Candidate::Main => self.eviction.keeps(&cache, ticket, candidate, entries, position),
                };
                if !stays {
                    let has_expired = entries.states()[position].deadline < now;
                    let evicted = self.evict_entry(ticket.slot, entries, position);
                    let list = if has_expired { &mut self.evicted.expired } else { &mut self.evicted.others };
                    list.extend(evicted);
                }
            });
        }
    }

    pub(super) fn evict_entry(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) -> Option<Changed> {
        let version = entries.version_at(position);
        let name = entries.name_at(position).parse();
        self.cache.losses.record(slot, version.hlc);
        self.cache.meters.evicted.add(1);
        self.remove_entry(entries, position);
        let (ns, kind, key) = name?;
        Some(Changed { slot, ns, kind, key, version, live: false, removed: true })
    }

    pub(super) fn remove_entry(&mut self, entries: &mut SlotEntries, position: usize) {
        if entries.has(position, EntryFlags::READ) {
            self.cache.memory.invalidate(entries.name_at(position));
        }
        if let Some(location) = entries.remove(position) {
            self.files.set_live(location, false);
        }
    }
}
