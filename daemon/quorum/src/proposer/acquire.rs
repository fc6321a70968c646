//! Acquires a promise for a whole slot, so that the first write of each of its keys takes one round trip (Q18b).

use std::collections::BTreeMap;

use foldhash::fast::FixedState;
use isochrone_ident::Slot;

use super::grant::{GrantBounds, GrantedKey, SlotGrant, bytes_of};
use super::memory::{LookupMap, WarmPromise};
use super::{Output, Proposer, Timer};
use crate::{
    AcceptorRequest, AcceptorResponse, Ballot, Configuration, KeyName, KeyState, Member, Mutation, Nack, Phase, Request, Tag, Votes,
    accepted_ballot,
};

/// An in-flight attempt to acquire a slot promise.
#[derive(Debug, Clone)]
pub(super) struct AcquiringSlot {
    pub(super) slot: Slot,
    tag: Tag,
    ballot: Ballot,
    /// The keys listed so far. `None` marks a key that cannot be granted, because it is promised to another proposer or does not fit in
    /// memory.
    listed: BTreeMap<KeyName, Option<KeyState>>,
    bytes: usize,
    complete: Votes,
    refused: Votes,
}

impl Proposer {
    /// Asks a quorum to promise a slot's keys to this proposer (Q18b). The attempt ends with [`Output::Acquired`]. Keys that are not
    /// granted are prepared one by one, both during and after the attempt.
    ///
    /// Does nothing if the slot's configuration is unknown or an attempt is already in flight.
    pub fn acquire(&mut self, slot: Slot) -> Vec<Output> {
        let mut out = Vec::new();
        if self.acquiring.values().any(|acquiring| acquiring.slot == slot) {
            return out;
        }
        let (id, me) = (self.fresh_round(), self.me);
        let Some(known) = self.slots.get_mut(&slot) else { return out };
        // The ballot only has to be unused. Keeping it low preserves the promises of other proposers (Q18c).
        let ballot = Ballot::of_slot(known.slot_seen, me);
        known.slot_seen = ballot.counter;
        let tag = Tag { round: id, step: 0 };
        let configuration = known.tables.default_table();
        for to in configuration.members() {
            out.push(page_request(configuration, to, tag, ballot, None));
        }
        let (complete, refused) = (Votes::NOBODY, Votes::NOBODY);
        self.acquiring.insert(id, AcquiringSlot { slot, tag, ballot, listed: BTreeMap::new(), bytes: 0, complete, refused });
        out.push(Output::After { micros: self.options.step_micros, timer: Timer::Step(tag) });
        out
    }

    /// Releases a slot that has a new owner. Drops its grants and ends any attempt to acquire it. Warm keys stay warm.
    pub fn release(&mut self, slot: Slot) -> Vec<Output> {
        let mut out = Vec::new();
        self.grants.end(slot);
        self.stop_acquiring(slot, &mut out);
        out
    }

    /// Whether a slot's keys are granted to this proposer.
    #[must_use]
    pub fn holds(&self, slot: Slot) -> bool {
        self.grants.ballot(slot).is_some()
    }

    /// Returns the counter of this proposer's slot promise. If two daemons claim a slot, the one with the higher counter owns it.
    #[must_use]
    pub fn grant_counter(&self, slot: Slot) -> Option<u64> {
        self.grants.ballot(slot).map(|ballot| ballot.counter)
    }

    pub(super) fn stop_acquiring(&mut self, slot: Slot, out: &mut Vec<Output>) {
        self.acquiring.retain(|_, acquiring| acquiring.slot != slot || end(acquiring, false, out));
    }

    pub(super) fn on_acquire_response(&mut self, tag: Tag, from: Member, response: AcceptorResponse, out: &mut Vec<Output>) {
        let Some(mut acquiring) = self.acquiring.remove(&tag.round) else { return };
        let continues = match response {
            AcceptorResponse::Page { slot_promised, keys, more, floor } if slot_promised == acquiring.ballot => {
                self.observe_floor(acquiring.slot, floor);
                self.page(&mut acquiring, from, keys, more, out)
            }
            AcceptorResponse::Refused(nack) => self.page_refused(&mut acquiring, from, &nack, out),
            _ => true,
        };
        if continues {
            self.acquiring.insert(tag.round, acquiring);
        }
    }

    /// Handles a page of an acceptor's keys. Returns false once the attempt has succeeded or failed.
    fn page(
        &mut self,
        acquiring: &mut AcquiringSlot,
        from: Member,
        keys: Vec<(KeyName, KeyState)>,
        more: bool,
        out: &mut Vec<Output>,
    ) -> bool {
        let taken = self.grants.bytes() + self.acquiring.values().map(|acquiring| acquiring.bytes).sum::<usize>();
        let capacity = self.options.grant_bytes.saturating_sub(taken);
        let Some(known) = self.slots.get(&acquiring.slot) else { return false };
        let configuration = known.tables.default_table();
        let last = keys.last().map(|(key, _)| key.clone());
        for (key, state) in keys {
            acquiring.list(key, state, capacity);
        }
        if acquiring.listed.len() > self.options.grant_keys {
            return end(acquiring, false, out);
        }
        if let Some(after) = last.filter(|_| more) {
            out.push(page_request(configuration, from, acquiring.tag, acquiring.ballot, Some(after)));
            return true;
        }
        acquiring.complete |= configuration.vote_of(from);
        if !configuration.is_quorum(acquiring.complete) {
            return true;
        }
        let (slot, floor) = (acquiring.slot, known.floor);
        self.grants.insert(slot, acquiring.grant(configuration.phase, self.hasher.clone()));
        self.grants.end_at_floor(slot, floor);
        end(acquiring, self.holds(slot), out)
    }

    fn page_refused(&mut self, acquiring: &mut AcquiringSlot, from: Member, nack: &Nack, out: &mut Vec<Output>) -> bool {
        let Some(known) = self.slots.get_mut(&acquiring.slot) else { return false };
        known.slot_seen = known.slot_seen.max(nack.promised.counter).max(nack.floor);
        let configuration = known.tables.default_table();
        if nack.phase > configuration.phase {
            out.push(Output::Learn(acquiring.slot));
            return end(acquiring, false, out);
        }
        let vote = configuration.vote_of(from);
        if acquiring.complete.has(vote) {
            return true;
        }
        acquiring.refused |= vote;
        configuration.can_do_without(acquiring.refused) || end(acquiring, false, out)
    }

    /// Ends an attempt that timed out. The slot's keys are then prepared one by one.
    pub(super) fn on_acquire_timeout(&mut self, tag: Tag, out: &mut Vec<Output>) {
        if let Some(acquiring) = self.acquiring.remove(&tag.round) {
            end(&acquiring, false, out);
        }
    }

    pub(super) const fn grant_bounds(&self) -> GrantBounds {
        GrantBounds { keys: self.options.grant_keys, bytes: self.options.grant_bytes }
    }

    /// Takes the grant for a key's first write, if there is one (Q18d).
    pub(super) fn granted(&mut self, key: &KeyName, slot: Slot, phase: Phase) -> Option<WarmPromise> {
        if self.own_table(slot, key).is_some() {
            return None;
        }
        let phase = (!self.has_planted_bug(Mutation::GrantsOutlivePhase)).then_some(phase);
        let granted_promise = self.grants.take(slot, key, phase, self.grant_bounds());
        if let Some(warm) = granted_promise.as_ref().filter(|_| self.has_planted_bug(Mutation::ReuseGrant)) {
            self.grants.restore(slot, key, warm.accepted.clone());
        }
        granted_promise
    }

    /// Planted bug for Q18e: takes over the grants of the previous incarnation, as they were first issued.
    #[doc(hidden)]
    pub fn inherit_grants(&mut self, before: &mut Self) {
        self.grants.inherit(&mut before.grants);
    }
}

impl AcquiringSlot {
    /// Merges a key that an acceptor listed, keeping the highest accepted record. The key is not granted if it has a promise above the
    /// slot's ballot (Q18d), or if its record exceeds `capacity`.
    fn list(&mut self, key: KeyName, state: KeyState, capacity: usize) {
        let is_promised = state.promised > self.ballot;
        self.bytes += bytes_of(&key, None);
        let entry = self.listed.entry(key).or_insert_with(|| Some(KeyState::default()));
        let Some(listed) = entry else { return };
        if state.ballot() > accepted_ballot(listed.accepted.as_ref()) {
            self.bytes += state.accepted.as_ref().map_or(0, |accepted| accepted.envelope.bytes());
            listed.accepted = state.accepted;
        }
        if is_promised || self.bytes > capacity {
            *entry = None;
        }
    }

    fn grant(&mut self, phase: Phase, hasher: FixedState) -> SlotGrant {
        let granted = |state: Option<KeyState>| state.map_or(GrantedKey::Closed, |state| GrantedKey::Open(state.accepted));
        let mut keys = LookupMap::with_capacity_and_hasher(self.listed.len(), hasher);
        keys.extend(std::mem::take(&mut self.listed).into_iter().map(|(key, state)| (key, granted(state))));
        SlotGrant { phase, ballot: self.ballot, keys }
    }
}

/// Reports the end of the attempt. Always returns false, which callers pass on to mean "finished".
fn end(acquiring: &AcquiringSlot, granted: bool, out: &mut Vec<Output>) -> bool {
    out.push(Output::Acquired { slot: acquiring.slot, granted });
    false
}

fn page_request(configuration: &Configuration, to: Member, tag: Tag, ballot: Ballot, after: Option<KeyName>) -> Output {
    Output::Send { to, request: Request { scope: configuration.scope(), tag, ask: AcceptorRequest::SlotPrepare { ballot, after } } }
}
