//! States in memory: of every slot, of keys that are in the log and not yet in the tables, and copies of others that are asked for.
//!
//! ```text
//!   a reader looks at:  fresh (this round) ──> settling (the round before, on its way into the tables) ──> copies ──> tables
//! ```
//!
//! When the tables have been brought up, readers are shown the new tables first, and then what was settling becomes copies: nobody misses it in between.
//!
//! The danger is a reader who has fetched a state from the tables and puts a copy in after a commit has replaced it. So a shard counts what has changed
//! it, and a reader's copy goes in only while that count is what it was before the reader looked into the tables.
//!
//! A shard forgets copies by halves: what is used is in the young half; when that has half of the shard's bytes it becomes the old one, and what was not used
//! since goes. Copies have what the log's states leave of the memory for both.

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

/// What a state costs beyond its bytes: the entry in its table, the key, the envelope and what holds them.
const STATE_OVERHEAD_BYTES: usize = 900;

/// Keys that were written, and not asked for before, become copies only while copies take less than one in so many bytes: a bulk load is not all kept.
const UNASKED_SHARE: usize = 4;

type KeyStates = std::collections::HashMap<KeyName, KeptState, SeedableRandomState>;

struct KeptState {
    slot: Slot,
    state: KeyState,
    bytes: usize,
}

/// What a reader holds between looking into the tables and filling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct StateTicket(u64);

struct StateShard {
    /// How often it was changed.
    changes: u64,
    fresh: StateLayer,
    settling: StateLayer,
    young: KeyStates,
    young_bytes: usize,
    old: KeyStates,
    old_bytes: usize,
}

pub(super) struct StateMemory {
    shards: Box<[Mutex<StateShard>]>,
    slots: RwLock<Vec<Option<SlotState>>>,
    fresh_bytes: AtomicU64,
    /// Bytes of all states in a shard.
    shard_bytes_max: usize,
}

impl StateMemory {
    pub(super) fn new(bytes_max: u64, seed: u64, slots: Vec<Option<SlotState>>) -> Self {
        let hasher = SeedableRandomState::with_seed(seed, SharedSeed::global_fixed());
        let shard = || StateShard {
            changes: 0,
            fresh: StateLayer::default(),
            settling: StateLayer::default(),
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

    /// The state of a slot, as the last commit left it.
    pub(super) fn slot(&self, slot: Slot) -> Option<SlotState> {
        self.slots.read().unwrap_or_else(PoisonError::into_inner)[slot.index()]
    }

    /// Every slot of which there is a state.
    pub(super) fn slots(&self) -> Vec<(Slot, SlotState)> {
        let slots = self.slots.read().unwrap_or_else(PoisonError::into_inner);
        Slot::all().filter_map(|slot| slots[slot.index()].map(|state| (slot, state))).collect()
    }

    /// What memory says of a key, or what to fill a copy in with later.
    pub(super) fn key(&self, slot: Slot, name: &KeyName) -> Result<Option<KeyState>, StateTicket> {
        let mut shard = self.lock(slot);
        if let Some(said) = shard.said(slot, name) {
            return Ok(said);
        }
        if let Some(kept) = shard.young.get(name) {
            return Ok(Some(kept.state.clone()));
        }
        let Some(kept) = shard.take_old(name) else { return Err(StateTicket(shard.changes)) };
        let state = kept.state.clone();
        shard.keep(name.clone(), kept, self.shard_bytes_max);
        Ok(Some(state))
    }

    /// Puts in a copy of what was read from the tables under `ticket`, unless something came between.
    pub(super) fn fill(&self, ticket: StateTicket, slot: Slot, name: &KeyName, state: &KeyState) {
        let mut shard = self.lock(slot);
        if shard.changes == ticket.0 {
            shard.keep(name.clone(), KeptState::of(slot, name, state), self.shard_bytes_max);
        }
    }

    /// Whether there are keys of a slot that are not in the tables yet.
    pub(super) fn has_fresh_keys(&self, slot: Slot) -> bool {
        let shard = self.lock(slot);
        shard.fresh.has_keys(slot) || shard.settling.has_keys(slot)
    }

    /// What is not in the tables yet of the keys of a slot after `after`, and whether nothing in the tables counts.
    pub(super) fn keys(&self, slot: Slot, after: Option<&KeyName>) -> (BTreeMap<KeyName, Option<KeyState>>, bool) {
        let shard = self.lock(slot);
        let mut keys = BTreeMap::new();
        let below = shard.settling.cover(slot, after, &mut keys);
        let above = shard.fresh.cover(slot, after, &mut keys);
        (keys, below || above)
    }

    /// What is not in the tables yet of the names in a range.
    pub(super) fn names(&self, range: &NameRange<'_>) -> LayeredNames {
        let mut names = LayeredNames::default();
        for shard in &self.shards {
            let shard = lock(shard);
            shard.settling.cover_names(range, &mut names);
            shard.fresh.cover_names(range, &mut names);
        }
        names
    }

    /// Takes over rows that are in the log.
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
            shard.make_room(self.shard_bytes_max);
            self.fresh_bytes.fetch_add(shard.fresh.bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// Ends a round: gives the rows that bring the tables up with it. Nothing else may be settling.
    pub(super) fn settle(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for shard in &self.shards {
            let mut shard = lock(shard);
            shard.settling = mem::take(&mut shard.fresh);
            rows.extend(shard.settling.rows());
        }
        self.fresh_bytes.store(0, Ordering::Relaxed);
        rows
    }

    /// Readers of the tables see what was settling: it becomes copies.
    pub(super) fn settled(&self) {
        for shard in &self.shards {
            let mut shard = lock(shard);
            shard.changes += 1;
            for (slot, layer) in mem::take(&mut shard.settling).into_slots() {
                if layer.is_wiped {
                    shard.forget_slot(slot);
                }
                for (name, state) in layer.keys {
                    let is_kept = shard.forget(&name) || shard.young_bytes + shard.old_bytes < self.shard_bytes_max / UNASKED_SHARE;
                    if let Some(state) = state.filter(|_| is_kept) {
                        let kept = KeptState::of(slot, &name, &state);
                        shard.keep(name, kept, self.shard_bytes_max);
                    }
                }
            }
        }
    }

    /// Bytes of the round under way, by [`state_bytes`].
    pub(super) fn fresh_bytes(&self) -> u64 {
        self.fresh_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of all states.
    pub(super) fn bytes(&self) -> u64 {
        let bytes = |shard: &Mutex<StateShard>| {
            let shard = lock(shard);
            (shard.young_bytes + shard.old_bytes) as u64 + shard.fresh.bytes + shard.settling.bytes
        };
        self.shards.iter().map(bytes).sum()
    }

    fn lock(&self, slot: Slot) -> MutexGuard<'_, StateShard> {
        lock(&self.shards[slot.index() % SHARDS])
    }
}

impl StateShard {
    fn said(&self, slot: Slot, name: &KeyName) -> LayeredState {
        self.fresh.key(slot, name).or_else(|| self.settling.key(slot, name))
    }

    fn take_old(&mut self, name: &KeyName) -> Option<KeptState> {
        let kept = self.old.remove(name)?;
        self.old_bytes -= kept.bytes;
        Some(kept)
    }

    /// Tells whether there was a copy.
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

    /// Bytes that copies may take: what the log's states leave, at least a third.
    fn copies_bytes_max(&self, shard_bytes_max: usize) -> usize {
        let in_log = usize::try_from(self.fresh.bytes + self.settling.bytes).unwrap_or(usize::MAX);
        shard_bytes_max.saturating_sub(in_log).max(shard_bytes_max / 3)
    }

    /// Lets copies go for which the log's states have left no room: the old half first.
    fn make_room(&mut self, shard_bytes_max: usize) {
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

    /// Keeps a state in the young half; one that alone would take an eighth of it is not kept.
    fn keep(&mut self, name: KeyName, kept: KeptState, shard_bytes_max: usize) {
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

impl KeptState {
    fn of(slot: Slot, name: &KeyName, state: &KeyState) -> Self {
        Self { slot, state: state.clone(), bytes: state_bytes(name, state) }
    }
}

/// Bytes that a key's state takes up in memory, by the store's own count.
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

    /// Bytes of a value, and of one shard's states: a hundred or so fit.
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
    fn copies_take_what_the_log_leaves_and_give_it_back() {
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
        assert!((1000..1060).all(|number| memory.key(slot, &key(number)).is_ok()), "what is in the log alone stays");
    }

    #[test]
    fn a_bulk_load_leaves_few_copies_and_drives_out_none_that_was_asked_for() {
        let slot = Slot::new(5).expect("a slot");
        let memory = StateMemory::new((SHARDS * SHARD_BYTES) as u64, 1, vec![None; usize::from(isochrone_ident::SLOTS)]);
        memory.fill(memory.key(slot, &key(7)).expect_err("not there yet"), slot, &key(7), &state());
        for number in 0..500 {
            memory.commit(&[Row::Key(slot, key(number), state())]);
            memory.settle();
            memory.settled();
        }
        assert!(memory.bytes() < SHARD_BYTES as u64 / 3 && memory.key(slot, &key(7)).is_ok());
    }
}
