//! Phase adoption (Q4, Q14h) and slot-level requests: promises, listings, floors and copies.

use std::sync::Arc;

use super::rows::{Row, SlotState, View};
use super::{Acceptor, AcceptorDecision, SlotRequest, refuse};
use crate::{Accepted, AcceptorResponse, Ballot, Content, KeyName, KeyState, Mutation, SlotTables, Why, accepted_ballot};

/// The state that a copy request carries, apart from its key (Q14e).
pub(super) struct CopiedState<'a> {
    pub(super) record: Option<&'a Accepted>,
    pub(super) promised: Ballot,
    pub(super) slot_promised: Ballot,
    pub(super) floor: u64,
}

impl<T> Acceptor<T> {
    /// Returns the rows that adopt `known`, if any are needed, and the resulting slot state. Without continuous membership a table starts
    /// empty (Q4), and a replica that left it deletes its keys (Q14h).
    pub(super) fn adopt_rows(&mut self, view: &impl View, mine: Option<SlotState>, known: &Arc<SlotTables>) -> (Vec<Row>, SlotState) {
        let slot = known.default_table().slot;
        if let Some(mine) = mine.filter(|mine| mine.phase >= known.phase()) {
            if mine.phase == known.phase() {
                self.remember(known);
            }
            return (Vec::new(), mine);
        }
        let joined = known.iter().filter_map(|table| table.joined(self.me)).min();
        let mut state = SlotState { phase: known.phase(), joined, floor: 0, promised: Ballot::NONE };
        let mut rows = Vec::new();
        if let Some(mine) = mine {
            let keeps_some = known.iter().any(|table| table.keeps_keys(self.me, &mine));
            if keeps_some || self.has_planted_bug(Mutation::NoWipe) && joined.is_some() {
                state.floor = mine.floor;
                state.promised = mine.promised;
            }
            if self.has_planted_bug(Mutation::NoWipe) {
                // The keys stay.
            } else if keeps_some {
                rows = self.erase_left_tables(view, &mine, known);
            } else if mine.joined.is_some() || joined.is_some() {
                rows.push(Row::Wipe(slot));
            }
        }
        rows.push(Row::Slot(slot, state));
        self.remember(known);
        (rows, state)
    }

    fn remember(&mut self, known: &Arc<SlotTables>) {
        let slot = known.default_table().slot;
        if known.own().next().is_none() {
            self.adopted.remove(&slot);
        } else if self.adopted.get(&slot).is_none_or(|adopted| adopted.phase() != known.phase()) {
            self.adopted.insert(slot, Arc::clone(known));
        }
    }

    /// Returns the rows that erase the keys of the tables that this acceptor has not been in all the time (Q21).
    fn erase_left_tables(&self, view: &impl View, mine: &SlotState, known: &SlotTables) -> Vec<Row> {
        let slot = known.default_table().slot;
        let adopted = self.adopted.get(&slot).filter(|adopted| adopted.phase() == mine.phase);
        // Every epoch changes the phase of every slot. Without these checks, it would make each acceptor read its whole store.
        if known.iter().all(|table| table.keeps_keys(self.me, mine))
            || adopted.is_some_and(|adopted| known.keeps_all_keys(adopted, self.me, mine))
        {
            return Vec::new();
        }
        let mut rows = Vec::new();
        let mut after = None;
        loop {
            let is_stale = |key: &KeyName| !known.of_key(key).keeps_keys(self.me, mine);
            let page = self.staged.page(view, slot, after.as_ref(), self.page_bounds(), is_stale);
            after = page.keys.last().map(|(key, _)| key.clone());
            rows.extend(page.keys.into_iter().map(|(key, _)| Row::Erase(slot, key)));
            if !page.more {
                return rows;
            }
        }
    }

    /// Handles a slot prepare (Q18b). The first page makes the promise. Later pages are served only while that promise is current.
    pub(super) fn slot_prepare(
        &self,
        view: &impl View,
        context: &SlotRequest<'_>,
        ballot: Ballot,
        after: Option<&KeyName>,
    ) -> AcceptorDecision {
        let mut state = context.state;
        let phase = state.phase;
        if ballot.counter <= state.floor {
            return refuse(Why::Floor, phase, &state, Ballot::NONE);
        }
        if after.is_some() && state.promised == ballot {
            return AcceptorDecision::unchanged(self.page(view, context, &state, after));
        }
        if after.is_some() || ballot <= state.promised {
            return refuse(Why::Promised, phase, &state, Ballot::NONE);
        }
        state.promised = ballot;
        let response = self.page(view, context, &state, None);
        AcceptorDecision {
            rows: vec![Row::Slot(context.slot, state)],
            response,
            is_volatile: self.has_planted_bug(Mutation::VolatileSlotPromise),
        }
    }

    /// Returns a page of the keys after `after` that are on the request's table.
    pub(super) fn page(&self, view: &impl View, context: &SlotRequest<'_>, state: &SlotState, after: Option<&KeyName>) -> AcceptorResponse {
        let is_on_table = |key: &KeyName| context.tables.of_key(key).table == context.table;
        let page = self.staged.page(view, context.slot, after, self.page_bounds(), is_on_table);
        AcceptorResponse::Page { slot_promised: state.promised, floor: state.floor, keys: page.keys, more: page.more }
    }

    /// Stores a certified record if the key's own promise allows it, and raises the promises to those of the sealed majority (Q14d, Q14e).
    pub(super) fn copy(
        &self,
        context: &SlotRequest<'_>,
        key: Option<&KeyName>,
        own: &KeyState,
        incoming: &CopiedState<'_>,
    ) -> AcceptorDecision {
        let mut slot_state = context.state;
        let ballot = accepted_ballot(incoming.record);
        // Only the key's own promise can reject a copy. The slot's promise and the floor cannot.
        if key.is_some() && own.ballot() < ballot && ballot < own.promised {
            return refuse(Why::Promised, slot_state.phase, &slot_state, own.promised);
        }
        slot_state.floor = slot_state.floor.max(incoming.floor);
        if !self.has_planted_bug(Mutation::CopyRecordsOnly) {
            slot_state.promised = slot_state.promised.max(incoming.slot_promised);
        }
        let mut rows = Vec::new();
        if slot_state != context.state {
            rows.push(Row::Slot(context.slot, slot_state));
        }
        if let Some(key) = key {
            rows.extend(self.copied(own, incoming).map(|state| Row::Key(context.slot, key.clone(), state)));
        }
        AcceptorDecision::after(rows, done(&slot_state))
    }

    /// Returns the key's state merged with the copy, or `None` if that changes nothing.
    fn copied(&self, own: &KeyState, incoming: &CopiedState<'_>) -> Option<KeyState> {
        let mut state = own.clone();
        if let Some(record) = incoming.record.filter(|record| record.ballot > own.ballot()) {
            state.promised = state.promised.max(record.ballot);
            state.accepted = Some(record.clone());
        }
        if !self.has_planted_bug(Mutation::CopyRecordsOnly) {
            state.promised = state.promised.max(incoming.promised);
        }
        (state != *own).then_some(state)
    }

    /// Raises the floor, at or below which every ballot is rejected (Q16c).
    pub(super) fn set_floor(&self, context: &SlotRequest<'_>, floor: u64) -> AcceptorDecision {
        let state = SlotState { floor: context.state.floor.max(floor), ..context.state };
        if self.has_planted_bug(Mutation::NoFloor) || state == context.state {
            return AcceptorDecision::unchanged(done(&state));
        }
        AcceptorDecision::after(vec![Row::Slot(context.slot, state)], done(&state))
    }

    /// Erases a tombstone if it is still exactly the one that all replicas reported (Q16d). An absent key counts as erased. A key with only
    /// a promise may be erased too, because the floor rejects every ballot that the promise did.
    pub(super) fn erase(
        &self,
        context: &SlotRequest<'_>,
        key: &KeyName,
        own: Option<KeyState>,
        ballot: Ballot,
        floor: u64,
    ) -> AcceptorDecision {
        let state = context.state;
        let Some(own) = own else { return AcceptorDecision::unchanged(done(&state)) };
        let is_tombstone = own.accepted.as_ref().is_none_or(|accepted| accepted.envelope.content == Content::Tombstone);
        // Check only the key's promise. An erase does not lower the slot's promise, so the floor need not cover that (Q18g).
        let is_below = own.promised.counter <= floor || self.has_planted_bug(Mutation::EraseBelowPromise);
        let has_floor = state.floor >= floor || self.has_planted_bug(Mutation::NoFloor);
        if own.ballot() != ballot || !is_tombstone || !is_below || !has_floor {
            return refuse(Why::Changed, state.phase, &state, own.promised);
        }
        AcceptorDecision::after(vec![Row::Erase(context.slot, key.clone())], done(&state))
    }
}

pub(super) fn done(state: &SlotState) -> AcceptorResponse {
    AcceptorResponse::Done { slot_promised: state.promised, floor: state.floor }
}
