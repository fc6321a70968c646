//! Eviction (E11). Expired entries go first. The rest is S3-FIFO (Yang et al., "FIFO queues are all you need for cache eviction", SOSP
//! 2023), over dirty and flushed entries alike.
//!
//! ```text
//!   new key ──> small queue (a tenth) ──used──> main queue: an entry with credits loses one and goes round again
//!                     └─ not used ──> evicted, leaving a ghost; if the key is written again, it goes directly to the main queue
//! ```

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use isochrone_ident::{SLOTS, Slot, WallMicros};
use xxhash_rust::xxh3::xxh3_64;

use super::{CacheKeeper, purge};
use crate::Changed;
use crate::eventual::cache::Cache;
use crate::eventual::cache::entries::{EntryFlags, NEVER, SlotEntries, Ticket, second_of};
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

pub(super) struct EvictionPolicy {
    small: VecDeque<Ticket>,
    main: VecDeque<Ticket>,
    ghosts: GhostNames,
    expiry: ExpiryBuckets,
}

impl EvictionPolicy {
    pub(super) fn new() -> Self {
        let expiry = ExpiryBuckets { earliest: vec![NEVER; SLOTS.into()].into(), by_second: BTreeSet::new(), expired: Vec::new() };
        Self { small: VecDeque::new(), main: VecDeque::new(), ghosts: GhostNames::default(), expiry }
    }

    /// Admits a new entry. A write to an existing one keeps its place, and is a use unless it deletes the key.
    pub(super) fn record_write(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) {
        let state = entries.state_mut(position);
        self.expiry.record(slot, state.deadline);
        if state.flags.set(EntryFlags::TRACKED, true) {
            state.add_credits(u8::from(!state.flags.has(EntryFlags::DELETED)));
            return;
        }
        let was_evicted = self.ghosts.take(xxh3_64(entries.name_at(position).key));
        let queue = if was_evicted { &mut self.main } else { &mut self.small };
        queue.push_back(entries.ticket(slot, position));
    }

    fn next_candidate(&mut self, cache: &Cache, now: u32) -> Option<(Ticket, Candidate)> {
        if let Some(ticket) = self.expiry.pop_expired(cache, now) {
            return Some((ticket, Candidate::Expired));
        }
        if self.small.len() > (self.small.len() + self.main.len()) / SMALL_SHARE {
            return Some((self.small.pop_front()?, Candidate::Small));
        }
        Some((self.main.pop_front()?, Candidate::Main))
    }

    /// Whether a candidate stays. If it does, its ticket is queued again.
    fn keeps(&mut self, cache: &Cache, ticket: Ticket, candidate: Candidate, entries: &mut SlotEntries, position: usize) -> bool {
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
        self.main.push_back(ticket);
        true
    }

    pub(super) fn purge(&mut self, cache: &Cache, steps: usize) {
        purge(&mut self.small, cache, steps, |ticket| *ticket);
        purge(&mut self.main, cache, steps, |ticket| *ticket);
    }
}

impl CacheKeeper {
    pub(super) fn is_over_budget(&self) -> bool {
        let usage = self.cache.usage();
        usage.cost > self.cache.budget_bytes || usage.index_bytes > self.cache.index_bytes_max()
    }

    /// Examines up to `steps` candidates while the cache is over its budget. An entry whose latest write is not registered stays.
    pub(super) fn evict(&mut self, now: WallMicros, steps: usize, evicted: &mut Evictions) {
        let cache = Arc::clone(&self.cache);
        let now = second_of(now);
        for _ in 0..steps {
            if !self.is_over_budget() {
                return;
            }
            let Some((ticket, candidate)) = self.policy.next_candidate(&cache, now) else { return };
            cache.edit(ticket.slot, |entries| {
                let Some(position) = entries.redeem(ticket) else { return };
                let stays = match candidate {
                    Candidate::Expired => entries.has(position, EntryFlags::NEW) || entries.states()[position].deadline >= now,
                    Candidate::Small | Candidate::Main => self.policy.keeps(&cache, ticket, candidate, entries, position),
                };
                if !stays {
                    let list = if entries.states()[position].deadline < now { &mut evicted.expired } else { &mut evicted.others };
                    list.extend(self.evict_entry(ticket.slot, entries, position));
                }
            });
        }
    }

    fn evict_entry(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) -> Option<Changed> {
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
