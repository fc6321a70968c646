//! An acceptor's on-disk state (Q3), and the overlay of rows that are written but not yet synced.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use isochrone_ident::{Epoch, Slot};
use serde::{Deserialize, Serialize};

use crate::{Ballot, KeyName, KeyState, Phase};

/// An acceptor's durable state of one slot (Q3, Q18a).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotState {
    /// The phase that it has adopted. It only grows.
    pub phase: Phase,
    /// The epoch since which it has been in the sets of one of the slot's tables, or `None` if it is not a member.
    pub joined: Option<Epoch>,
    /// Ballots with a counter at or below this are rejected. It only grows while the acceptor stays in the slot's sets.
    pub floor: u64,
    /// The slot's promise: part of every key's effective promise. It only grows while the acceptor stays in the slot's sets.
    pub promised: Ballot,
}

/// A change to the on-disk state. Rows are applied in order, and a group of rows is atomic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Row {
    /// The state of a slot.
    Slot(Slot, SlotState),
    /// The state of a key.
    Key(Slot, KeyName, KeyState),
    /// Delete a key's state (Q16d).
    Erase(Slot, KeyName),
    /// Delete the state of every key in a slot (Q4, Q14h).
    Wipe(Slot),
}

/// Read-only access to the durable state. The acceptor tracks its unsynced writes itself.
pub trait View {
    /// The state of a slot; `None` when this store has never seen it.
    fn slot(&self, slot: Slot) -> Option<SlotState>;
    /// The state of a key.
    fn key(&self, slot: Slot, key: &KeyName) -> Option<KeyState>;
    /// Visits the slot's keys after `after` in order, until `visit` returns false.
    fn walk(&self, slot: Slot, after: Option<&KeyName>, visit: &mut dyn FnMut(KeyName, KeyState) -> bool);
}

/// The sequence number of an acceptor's write. Once the disk has synced one write, it has synced all earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct WriteSequence(pub u64);

impl WriteSequence {
    /// Marks rows that are staged but never written. Only planted bugs produce them.
    pub(crate) const NEVER: Self = Self(u64::MAX);
}

/// The size limits of a page.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PageBounds {
    pub(crate) keys: usize,
    pub(crate) bytes: usize,
}

/// Keys in order, and whether there are more.
#[derive(Debug, Default)]
pub(crate) struct KeyPage {
    pub(crate) keys: Vec<(KeyName, KeyState)>,
    bytes: usize,
    pub(crate) more: bool,
}

impl KeyPage {
    /// Adds a key if it fits. The first key always fits. Returns false once the page is full.
    fn add(&mut self, key: KeyName, state: KeyState, bounds: PageBounds) -> bool {
        let bytes = key.key.as_bytes().len() + state.bytes();
        let fits = self.keys.len() < bounds.keys && self.bytes + bytes <= bounds.bytes || self.keys.is_empty();
        self.more |= !fits;
        if !self.more {
            self.bytes += bytes;
            self.keys.push((key, state));
        }
        !self.more
    }
}

/// What a staged row is about.
#[derive(Debug, Clone)]
enum RowSubject {
    Slot(Slot),
    Key(Slot, KeyName),
    Wiped(Slot),
}

/// A key's state, or `None` if it was erased, with its write.
type StagedKey = (Option<KeyState>, WriteSequence);

/// Rows that are written but not synced, as an overlay on the durable state.
#[derive(Debug, Clone, Default)]
pub(crate) struct StagedRows {
    slots: BTreeMap<Slot, (SlotState, WriteSequence)>,
    /// One tree for all slots, because a tree for each would allocate a node for almost every row. `None` is only a range's lower bound.
    keys: BTreeMap<(Slot, Option<KeyName>), StagedKey>,
    wiped: BTreeMap<Slot, WriteSequence>,
    /// The staged rows in order, so that a sync visits only the rows that it covers.
    order: VecDeque<(WriteSequence, RowSubject)>,
}

impl StagedRows {
    pub(crate) fn stage(&mut self, row: &Row, sequence: WriteSequence) {
        let subject = match row {
            Row::Slot(slot, state) => {
                self.slots.insert(*slot, (*state, sequence));
                RowSubject::Slot(*slot)
            }
            Row::Key(slot, key, state) => self.stage_key(*slot, key, Some(state.clone()), sequence),
            Row::Erase(slot, key) => self.stage_key(*slot, key, None, sequence),
            Row::Wipe(slot) => {
                let wiped: Vec<KeyName> = self.keys_after(*slot, None).map(|(key, _)| key.clone()).collect();
                for key in wiped {
                    self.keys.remove(&(*slot, Some(key)));
                }
                self.wiped.insert(*slot, sequence);
                RowSubject::Wiped(*slot)
            }
        };
        if sequence != WriteSequence::NEVER {
            self.order.push_back((sequence, subject));
        }
    }

    fn stage_key(&mut self, slot: Slot, key: &KeyName, state: Option<KeyState>, sequence: WriteSequence) -> RowSubject {
        self.keys.insert((slot, Some(key.clone())), (state, sequence));
        RowSubject::Key(slot, key.clone())
    }

    /// Drops the rows up to `through`, which are synced and therefore visible in the view.
    pub(crate) fn synced(&mut self, through: WriteSequence) {
        while self.order.front().is_some_and(|(sequence, _)| *sequence <= through) {
            if let Some((_, subject)) = self.order.pop_front() {
                self.unstage(&subject, through);
            }
        }
    }

    /// Drops the staged row for `subject`, unless a later write has replaced it.
    fn unstage(&mut self, subject: &RowSubject, through: WriteSequence) {
        match subject {
            RowSubject::Slot(slot) if self.slots.get(slot).is_some_and(|(_, sequence)| *sequence <= through) => {
                self.slots.remove(slot);
            }
            RowSubject::Wiped(slot) if self.wiped.get(slot).is_some_and(|sequence| *sequence <= through) => drop(self.wiped.remove(slot)),
            RowSubject::Key(slot, key) => {
                if let Entry::Occupied(staged) = self.keys.entry((*slot, Some(key.clone())))
                    && staged.get().1 <= through
                {
                    staged.remove();
                }
            }
            RowSubject::Slot(_) | RowSubject::Wiped(_) => {}
        }
    }

    fn staged_key(&self, slot: Slot, key: &KeyName) -> Option<&StagedKey> {
        self.keys.get(&(slot, Some(key.clone())))
    }

    /// The staged keys of a slot after `after`, in order.
    fn keys_after(&self, slot: Slot, after: Option<&KeyName>) -> impl Iterator<Item = (&KeyName, &StagedKey)> {
        let later = self.keys.range((Bound::Excluded((slot, after.cloned())), Bound::Unbounded));
        later.map_while(move |((of, key), staged)| Some((key.as_ref().filter(|_| *of == slot)?, staged)))
    }

    pub(crate) fn slot(&self, view: &impl View, slot: Slot) -> Option<SlotState> {
        self.slots.get(&slot).map_or_else(|| view.slot(slot), |(state, _)| Some(*state))
    }

    pub(crate) fn key(&self, view: &impl View, slot: Slot, key: &KeyName) -> Option<KeyState> {
        match self.staged_key(slot, key) {
            Some((state, _)) => state.clone(),
            None if self.wiped.contains_key(&slot) => None,
            None => view.key(slot, key),
        }
    }

    /// A page of the keys after `after` for which `is_listed` holds.
    pub(crate) fn page(
        &self,
        view: &impl View,
        slot: Slot,
        after: Option<&KeyName>,
        bounds: PageBounds,
        is_listed: impl Fn(&KeyName) -> bool,
    ) -> KeyPage {
        let mut page = KeyPage::default();
        let mut staged = self.keys_after(slot, after).map(|(key, (state, _))| (key, state)).peekable();
        let add = |page: &mut KeyPage, key: &KeyName, state: &Option<KeyState>| match state {
            Some(state) if is_listed(key) => page.add(key.clone(), state.clone(), bounds),
            _ => true,
        };
        if !self.wiped.contains_key(&slot) {
            view.walk(slot, after, &mut |key, state| {
                while let Some((before, state)) = staged.next_if(|(staged, _)| **staged < key) {
                    if !add(&mut page, before, state) {
                        return false;
                    }
                }
                match staged.next_if(|(staged, _)| **staged == key) {
                    Some((key, state)) => add(&mut page, key, state),
                    None => !is_listed(&key) || page.add(key, state, bounds),
                }
            });
        }
        while !page.more && staged.next().is_some_and(|(key, state)| add(&mut page, key, state)) {}
        page
    }

    /// Returns the sequence number of the last unsynced row that a read of `key` depends on. For `None`, considers the whole slot.
    pub(crate) fn unsynced(&self, slot: Slot, key: Option<&KeyName>) -> Option<WriteSequence> {
        let in_slot = self.slots.get(&slot).map(|(_, sequence)| *sequence);
        let wiped = self.wiped.get(&slot).copied();
        let in_keys = match key {
            Some(key) => self.staged_key(slot, key).map(|(_, sequence)| *sequence),
            None => {
                self.keys_after(slot, None).map(|(_, (_, sequence))| *sequence).filter(|sequence| *sequence != WriteSequence::NEVER).max()
            }
        };
        [in_slot, wiped, in_keys].into_iter().flatten().filter(|sequence| *sequence != WriteSequence::NEVER).max()
    }
}
