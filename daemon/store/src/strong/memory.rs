//! The strong store's state in memory: every slot's state, the key states that await a checkpoint, and a cache of other key states.
//!
//! ```text
//!   lookup order:  fresh (current segment) ──> checkpointing (previous segment) ──> cache ──> tables
//! ```
//!
//! After a checkpoint, the new tables are published first, and only then do the checkpointed states move to the cache. So no reader misses
//! them.
//!
//! The hazard is a stale fill: a reader fetches a state from the tables, a commit replaces it, and the reader then caches the old state. To
//! prevent that, each shard counts its changes, and accepts a fill only if the count is the same as before the reader went to the tables.
//!
//! Each shard's cache has two generations. Entries that are used go to the young one. When that reaches half of the cache's bytes, it
//! becomes the old one, and the previous old one is dropped. The cache gets the memory that the two layers leave free.

use std::collections::BTreeMap;
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError, RwLock};

use foldhash::SharedSeed;
use foldhash::fast::SeedableRandomState;
use isochrone_ident::{Slot, lock};
use isochrone_quorum::{Intent, KeyName, KeyState, Row, SlotState};

use super::layers::{LayeredNames, LayeredState, NameRange, StateLayer};

/// Number of shards; a slot's keys are all in one.
const SHARDS: usize = 64;

/// A state's memory overhead: its map entry, key, envelope and their allocations.
const STATE_OVERHEAD_BYTES: usize = 900;

/// Written keys that were not cached before are admitted only while the cache uses less than its budget divided by this. A bulk load
/// therefore does not fill the cache.
const UNREAD_SHARE: usize = 4;

type KeyStates = std::collections::HashMap<KeyName, CachedState, SeedableRandomState>;

struct CachedState {
    slot: Slot,
    state: KeyState,
    bytes: usize,
}

/// A shard's change count, taken before reading the tables and checked by the fill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StateTicket(u64);

struct StateShard {
    /// The number of changes to the shard.
    changes: u64,
    fresh: StateLayer,
    checkpointing: StateLayer,
    /// The last key that the tables did not have. The first write of a key looks it up several times in a row.
    absent: Option<KeyName>,
    young: KeyStates,
    young_bytes: usize,
    old: KeyStates,
    old_bytes: usize,
}

pub(super) struct StateMemory {
    shards: Box<[Mutex<StateShard>]>,
    slots: RwLock<Vec<Option<SlotState>>>,
    fresh_bytes: AtomicU64,
    /// The memory budget of each shard.
    shard_bytes_max: usize,
}

impl StateMemory {
    pub(super) fn new(bytes_max: u64, seed: u64, slots: Vec<Option<SlotState>>) -> Self {
        let hasher = SeedableRandomState::with_seed(seed, SharedSeed::global_fixed());
        let shard = || StateShard {
            changes: 0,
            fresh: StateLayer::default(),
            checkpointing: StateLayer::default(),
            absent: None,
            young: KeyStates::with_hasher(hasher.clone()),
            young_bytes: 0,
            old: KeyStates::with_hasher(hasher.clone()),
            old_bytes: 0,
        };
        let shard_bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX) / SHARDS;
        Self {
            shards: (0..SHARDS).map(|_| Mutex::new(shard())).collect(),
            slots: RwLock::new(slots),
            fresh_bytes: AtomicU64::new(0),
            shard_bytes_max,
        }
    }

    /// Returns a slot's state as of the last commit.
    pub(super) fn slot(&self, slot: Slot) -> Option<SlotState> {
        self.slots.read().unwrap_or_else(PoisonError::into_inner)[slot.index()]
    }

    /// Returns every slot that has a state.
    pub(super) fn slots(&self) -> Vec<(Slot, SlotState)> {
        let slots = self.slots.read().unwrap_or_else(PoisonError::into_inner);
        Slot::all().filter_map(|slot| slots[slot.index()].map(|state| (slot, state))).collect()
    }

    /// Looks up a key in memory. On a miss, returns a ticket for [`Self::fill`].
    pub(super) fn key(&self, slot: Slot, name: &KeyName) -> Result<Option<KeyState>, StateTicket> {
        let mut shard = self.lock(slot);
        if let Some(layered) = shard.layered(slot, name) {
            return Ok(layered);
        }
        if shard.absent.as_ref() == Some(name) {
            return Ok(None);
        }
        if let Some(kept) = shard.young.get(name) {
            return Ok(Some(kept.state.clone()));
        }
        let Some(kept) = shard.take_old(name) else { return Err(StateTicket(shard.changes)) };
        let state = kept.state.clone();
        shard.keep(name.clone(), kept, self.shard_bytes_max);
        Ok(Some(state))
    }

    /// Caches a state that was read from the tables under `ticket`, unless the shard has changed since.
    pub(super) fn fill(&self, ticket: StateTicket, slot: Slot, name: &KeyName, state: &KeyState) {
        let mut shard = self.lock(slot);
        if shard.changes == ticket.0 {
            shard.keep(name.clone(), CachedState::of(slot, name, state), self.shard_bytes_max);
        }
    }

    /// Remembers that the tables did not have a key under `ticket`, unless the shard has changed since.
    pub(super) fn fill_absent(&self, ticket: StateTicket, slot: Slot, name: &KeyName) {
        let mut shard = self.lock(slot);
        if shard.changes == ticket.0 {
            shard.absent = Some(name.clone());
        }
    }

    /// Whether there are keys of a slot that are not in the tables yet.
    pub(super) fn has_fresh_keys(&self, slot: Slot) -> bool {
        let shard = self.lock(slot);
        shard.fresh.has_keys(slot) || shard.checkpointing.has_keys(slot)
    }

    /// Returns a slot's keys after `after` that await a checkpoint, and whether a wipe hides the slot's keys in the tables.
    pub(super) fn keys(&self, slot: Slot, after: Option<&KeyName>) -> (BTreeMap<KeyName, Option<KeyState>>, bool) {
        let shard = self.lock(slot);
        let mut keys = BTreeMap::new();
        let below = shard.checkpointing.overlay(slot, after, &mut keys);
        let above = shard.fresh.overlay(slot, after, &mut keys);
        (keys, below || above)
    }

    /// Returns the keys in `range` that await a checkpoint.
    pub(super) fn names(&self, range: &NameRange<'_>) -> LayeredNames {
        let mut names = LayeredNames::default();
        for shard in &self.shards {
            let shard = lock(shard);
            shard.checkpointing.overlay_names(range, &mut names);
            shard.fresh.overlay_names(range, &mut names);
        }
        names
    }

    /// Applies rows that have been written to the WAL.
    pub(super) fn commit(&self, rows: &[Row]) {
        for row in rows {
            let slot = match row {
                Row::Slot(slot, state) => {
                    self.slots.write().unwrap_or_else(PoisonError::into_inner)[slot.index()] = Some(*state);
                    slot
                }
                Row::Key(slot, ..) | Row::Erase(slot, _) | Row::Wipe(slot) => slot,
            };
            let mut shard = self.lock(*slot);
            shard.changes += 1;
            let before = shard.fresh.bytes;
            shard.fresh.apply(row);
            shard.evict_to_budget(self.shard_bytes_max);
            self.fresh_bytes.fetch_add(shard.fresh.bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Ends the segment, and returns the rows for its checkpoint. No other checkpoint may be in progress.
    pub(super) fn begin_checkpoint(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for shard in &self.shards {
            let mut shard = lock(shard);
            shard.checkpointing = mem::take(&mut shard.fresh);
            rows.extend(shard.checkpointing.rows());
        }
        self.fresh_bytes.store(0, Ordering::Relaxed);
        rows
    }

    /// Moves the checkpointed states to the cache. Call this after the checkpoint's tables are published.
    pub(super) fn finish_checkpoint(&self) {
        for shard in &self.shards {
            let mut shard = lock(shard);
            shard.changes += 1;
            shard.absent = None;
            for (slot, layer) in mem::take(&mut shard.checkpointing).into_slots() {
                if layer.is_wiped {
                    shard.forget_slot(slot);
                }
                for (name, state) in layer.keys {
                    let is_kept = shard.forget(&name) || shard.young_bytes + shard.old_bytes < self.shard_bytes_max / UNREAD_SHARE;
                    if let Some(state) = state.filter(|_| is_kept) {
                        let kept = CachedState::of(slot, &name, &state);
                        shard.keep(name, kept, self.shard_bytes_max);
                    }
                }
            }
        }
    }

    /// The size of the current segment, as counted by [`state_bytes`].
    pub(super) fn fresh_bytes(&self) -> u64 {
        self.fresh_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of all states.
    pub(super) fn bytes(&self) -> u64 {
        let bytes = |shard: &Mutex<StateShard>| {
            let shard = lock(shard);
            (shard.young_bytes + shard.old_bytes) as u64 + shard.fresh.bytes + shard.checkpointing.bytes
        };
        self.shards.iter().map(bytes).sum()
    }

    fn lock(&self, slot: Slot) -> MutexGuard<'_, StateShard> {
        lock(&self.shards[slot.index() % SHARDS])
    }
}

impl StateShard {
    fn layered(&self, slot: Slot, name: &KeyName) -> LayeredState {
        self.fresh.key(slot, name).or_else(|| self.checkpointing.key(slot, name))
    }

    fn take_old(&mut self, name: &KeyName) -> Option<CachedState> {
        let kept = self.old.remove(name)?;
        self.old_bytes -= kept.bytes;
        Some(kept)
    }

    /// Removes a key from the cache, and returns whether it was cached.
    fn forget(&mut self, name: &KeyName) -> bool {
        let young = self.young.remove(name).inspect(|kept| self.young_bytes -= kept.bytes);
        self.take_old(name).or(young).is_some()
    }

    fn forget_slot(&mut self, slot: Slot) {
        self.young.retain(|_, kept| kept.slot != slot);
        self.old.retain(|_, kept| kept.slot != slot);
        self.young_bytes = self.young.values().map(|kept| kept.bytes).sum();
        self.old_bytes = self.old.values().map(|kept| kept.bytes).sum();
    }

    /// The cache's budget: what the layers leave free, but at least a third of the shard's budget.
    fn copies_bytes_max(&self, shard_bytes_max: usize) -> usize {
        let in_log = usize::try_from(self.fresh.bytes + self.checkpointing.bytes).unwrap_or(usize::MAX);
        shard_bytes_max.saturating_sub(in_log).max(shard_bytes_max / 3)
    }

    /// Shrinks the cache to its budget by dropping the old generation, and then the young one if necessary.
    fn evict_to_budget(&mut self, shard_bytes_max: usize) {
        let max = self.copies_bytes_max(shard_bytes_max);
        if self.young_bytes + self.old_bytes > max {
            self.old = KeyStates::with_hasher(self.old.hasher().clone());
            self.old_bytes = 0;
        }
        if self.young_bytes > max {
            self.young = KeyStates::with_hasher(self.young.hasher().clone());
            self.young_bytes = 0;
        }
    }

    /// Caches a state in the young generation, unless it would take more than an eighth of it.
    fn keep(&mut self, name: KeyName, kept: CachedState, shard_bytes_max: usize) {
        let half_bytes_max = self.copies_bytes_max(shard_bytes_max) / 2;
        if kept.bytes > half_bytes_max / 8 {
            return;
        }
        if self.young_bytes + kept.bytes > half_bytes_max {
            let hasher = self.young.hasher().clone();
            self.old = mem::replace(&mut self.young, KeyStates::with_hasher(hasher));
            self.old_bytes = mem::take(&mut self.young_bytes);
        }
        self.young_bytes += kept.bytes;
        if let Some(replaced) = self.young.insert(name, kept) {
            self.young_bytes -= replaced.bytes;
        }
    }
}

impl CachedState {
    fn of(slot: Slot, name: &KeyName, state: &KeyState) -> Self {
        Self { slot, state: state.clone(), bytes: state_bytes(name, state) }
    }
}

/// Estimates the memory usage of a key's state in bytes.
pub(super) fn state_bytes(name: &KeyName, state: &KeyState) -> usize {
    let fixed = STATE_OVERHEAD_BYTES + name.key.as_bytes().len();
    let Some(accepted) = &state.accepted else { return fixed };
    let envelope = &accepted.envelope;
    let fences: usize = envelope.fences.keys().map(|guard| guard.0.len() + 48).sum();
    let intent = envelope.intent.as_ref().map_or(0, Intent::bytes);
    fixed + envelope.content.bytes() + fences + envelope.ring.len() * 64 + intent
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use isochrone_ident::{Incarnation, Key, Namespace, NodeId, WallMicros};
    use isochrone_quorum::{Accepted, Ballot, Content, Envelope, ProposerId, Revision, Value};

    use super::*;

    /// The sizes of a value and of a shard, which holds about 100 states.
    const VALUE_BYTES: usize = 100;
    const SHARD_BYTES: usize = 100 << 10;

    fn key(number: u32) -> KeyName {
        KeyName { namespace: Namespace::new("strong").expect("a name"), key: Key::new(number.to_string()).expect("a key") }
    }

    fn state() -> KeyState {
        let proposer = ProposerId { node: NodeId(1), incarnation: Incarnation(1) };
        let value = Value { bytes: vec![7; VALUE_BYTES].into(), content_type: None, expires: None, written: WallMicros(1) };
        let (fences, ring) = (BTreeMap::new(), Vec::new());
        let envelope = Envelope { revision: Revision(1), content: Content::Live(value), fences, floor: 0, ring, intent: None };
        let ballot = Ballot { counter: 1, proposer };
        KeyState { promised: ballot, accepted: Some(Accepted { ballot, envelope: Arc::new(envelope) }) }
    }

    #[test]
    fn the_cache_uses_the_memory_that_the_layers_leave_free() {
        let slot = Slot::new(5).expect("a slot");
        let memory = StateMemory::new((SHARDS * SHARD_BYTES) as u64, 1, vec![None; usize::from(isochrone_ident::SLOTS)]);
        for number in 0..200 {
            let Err(ticket) = memory.key(slot, &key(number)) else { panic!("{number} is in no table yet") };
            memory.fill(ticket, slot, &key(number), &state());
            assert!(memory.bytes() <= SHARD_BYTES as u64);
        }
        assert!(memory.bytes() > SHARD_BYTES as u64 / 2, "half of it at least is used while the log holds nothing");
        for number in 1000..1060 {
            memory.commit(&[Row::Key(slot, key(number), state())]);
            assert!(memory.bytes() <= SHARD_BYTES as u64, "{number}: {}", memory.bytes());
        }
        assert!((1000..1060).all(|number| memory.key(slot, &key(number)).is_ok()), "states that await a checkpoint are never evicted");
    }

    #[test]
    fn a_key_is_remembered_as_absent_only_until_it_is_written() {
        let slot = Slot::new(5).expect("a slot");
        // Without memory, a checkpoint leaves nothing in the cache.
        let memory = StateMemory::new(0, 1, vec![None; usize::from(isochrone_ident::SLOTS)]);
        let ticket = memory.key(slot, &key(7)).expect_err("the tables must be read");
        memory.fill_absent(ticket, slot, &key(7));
        assert_eq!(memory.key(slot, &key(7)), Ok(None));
        memory.commit(&[Row::Key(slot, key(7), state())]);
        assert_eq!(memory.key(slot, &key(7)), Ok(Some(state())));
        memory.begin_checkpoint();
        memory.finish_checkpoint();
        memory.fill_absent(ticket, slot, &key(7));
        assert!(memory.key(slot, &key(7)).is_err(), "the tables have it now, and the ticket is stale");
    }

    #[test]
    fn a_bulk_load_caches_few_keys_and_evicts_none_that_was_read() {
        let slot = Slot::new(5).expect("a slot");
        let memory = StateMemory::new((SHARDS * SHARD_BYTES) as u64, 1, vec![None; usize::from(isochrone_ident::SLOTS)]);
        memory.fill(memory.key(slot, &key(7)).expect_err("not there yet"), slot, &key(7), &state());
        for number in 0..500 {
            memory.commit(&[Row::Key(slot, key(number), state())]);
            memory.begin_checkpoint();
            memory.finish_checkpoint();
        }
        assert!(memory.bytes() < SHARD_BYTES as u64 / 3 && memory.key(slot, &key(7)).is_ok());
    }
}
