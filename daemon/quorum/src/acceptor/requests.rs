//! Scope checks (Q4), request dispatch, and the handlers for prepare, accept and read (Q5, Q6, Q9).

use super::rows::{Row, SlotState, View};
use super::slots::{CopiedState, done};
use super::{Acceptor, AcceptorDecision, SlotRequest, refuse};
use crate::{Accepted, AcceptorRequest, AcceptorResponse, Ballot, Configuration, KeyName, KeyState, Mutation, Request, SlotTables, Why};

impl<T> Acceptor<T> {
    /// Decides a request for a slot that has already adopted `known`.
    pub(super) fn decide(&self, view: &impl View, tables: &SlotTables, state: SlotState, request: &Request) -> AcceptorDecision {
        let key = request.ask.key();
        let known = match key {
            Some(key) => tables.of_key(key),
            None => tables.of_digest(request.scope.table).unwrap_or(tables.default_table()),
        };
        let slot = known.slot;
        if let Some(why) = self.check_scope(known, request, &state) {
            return refuse(why, state.phase, &state, self.promised(view, request));
        }
        let own = key.and_then(|key| self.staged.key(view, slot, key));
        self.dispatch(view, &SlotRequest { slot, state, request, tables, table: known.table }, own)
    }

    /// Returns the reason to reject a request because of its scope, if any (Q4).
    fn check_scope(&self, known: &Configuration, request: &Request, state: &SlotState) -> Option<Why> {
        let scope = request.scope;
        if scope.phase < state.phase && !self.has_planted_bug(Mutation::NoPhaseCheck) {
            Some(Why::Phase)
        } else if known.joined(self.me).is_none() {
            Some(Why::NotMember)
        } else if scope.table != known.table && !self.has_planted_bug(Mutation::NoPhaseCheck) {
            Some(Why::Table)
        } else {
            None
        }
    }

    fn promised(&self, view: &impl View, request: &Request) -> Ballot {
        let key = request.ask.key().and_then(|key| self.staged.key(view, request.scope.slot, key));
        key.map_or(Ballot::NONE, |key| key.promised)
    }

    fn dispatch(&self, view: &impl View, context: &SlotRequest<'_>, held: Option<KeyState>) -> AcceptorDecision {
        let state = &context.state;
        let own = held.clone().unwrap_or_default();
        match &context.request.ask {
            AcceptorRequest::Prepare { key, ballot } => self.prepare(context, key, own, *ballot),
            AcceptorRequest::Accept { key, record, next } => self.accept(context, key, own, record, *next),
            AcceptorRequest::Read { known, .. } if own.accepted.is_some() && own.ballot() == *known => {
                AcceptorDecision::unchanged(AcceptorResponse::Known)
            }
            AcceptorRequest::Read { .. } => AcceptorDecision::unchanged(AcceptorResponse::Shown { state: own, floor: state.floor }),
            AcceptorRequest::SlotPrepare { ballot, after } => self.slot_prepare(view, context, *ballot, after.as_ref()),
            AcceptorRequest::Seal => AcceptorDecision::unchanged(done(state)),
            AcceptorRequest::List { after } => AcceptorDecision::unchanged(self.page(view, context, state, after.as_ref())),
            AcceptorRequest::Copy { .. } | AcceptorRequest::SetFloor { .. } | AcceptorRequest::Erase { .. }
                if context.is_out_of_phase() =>
            {
                refuse(Why::Phase, state.phase, state, own.promised)
            }
            AcceptorRequest::Copy { key, record, promised, slot_promised, floor } => {
                let incoming = CopiedState { record: record.as_ref(), promised: *promised, slot_promised: *slot_promised, floor: *floor };
                self.copy(context, key.as_ref(), &own, &incoming)
            }
            AcceptorRequest::SetFloor { floor } => self.set_floor(context, *floor),
            AcceptorRequest::Erase { key, ballot, floor } => self.erase(context, key, held, *ballot, *floor),
        }
    }

    /// Promises the ballot if it exceeds the floor, the effective promise and the accepted ballot (Q5).
    fn prepare(&self, context: &SlotRequest<'_>, key: &KeyName, own: KeyState, ballot: Ballot) -> AcceptorDecision {
        let state = &context.state;
        if ballot.counter <= state.floor && !self.has_planted_bug(Mutation::NoFloor) {
            return refuse(Why::Floor, state.phase, state, own.promised);
        }
        if ballot <= own.promised.max(state.promised) || ballot <= own.ballot() {
            return refuse(Why::Promised, state.phase, state, own.promised);
        }
        let response = AcceptorResponse::Promised { accepted: own.accepted.clone(), floor: state.floor };
        let row = Row::Key(context.slot, key.clone(), KeyState { promised: ballot, ..own });
        AcceptorDecision { rows: vec![row], response, is_volatile: self.has_planted_bug(Mutation::VolatilePromise) }
    }

    /// Accepts the record unless its ballot is at or below the floor, or below the effective promise or the accepted ballot (Q6).
    ///
    /// A duplicate of the accepted ballot is acknowledged regardless of later promises, and can only raise the promise. Otherwise a read's
    /// write-back of an in-flight write would be rejected by every replica that has received that write in the meantime.
    fn accept(&self, context: &SlotRequest<'_>, key: &KeyName, own: KeyState, record: &Accepted, next: Option<Ballot>) -> AcceptorDecision {
        let state = &context.state;
        let ballot = record.ballot;
        let of_slot = if self.has_planted_bug(Mutation::NoEffectivePromise) { Ballot::NONE } else { state.promised };
        if ballot.counter <= state.floor && !self.has_planted_bug(Mutation::NoFloor) {
            return refuse(Why::Floor, state.phase, state, own.promised);
        }
        let next = next.filter(|next| *next > ballot);
        if own.accepted.is_some() && ballot == own.ballot() {
            return self.duplicate_accept(context, key, own, next);
        }
        if ballot < own.promised.max(of_slot) || ballot < own.ballot() {
            return refuse(Why::Promised, state.phase, state, own.promised);
        }
        let raised = next.unwrap_or(ballot);
        let promised = if self.has_planted_bug(Mutation::NoPromiseOnAccept) { own.promised } else { raised.max(own.promised) };
        let row = Row::Key(context.slot, key.clone(), KeyState { promised, accepted: Some(record.clone()) });
        AcceptorDecision::after(vec![row], AcceptorResponse::Accepted { promised_next: next.is_some() })
    }

    /// Handles a duplicate accept. Reports `next` as promised only if that promise is stored (Q6).
    fn duplicate_accept(&self, context: &SlotRequest<'_>, key: &KeyName, own: KeyState, next: Option<Ballot>) -> AcceptorDecision {
        let effective = own.promised.max(context.state.promised);
        match next {
            Some(_) if self.has_planted_bug(Mutation::HollowRepeat) => {
                AcceptorDecision::unchanged(AcceptorResponse::Accepted { promised_next: true })
            }
            Some(next) if next > effective => {
                let row = Row::Key(context.slot, key.clone(), KeyState { promised: next, ..own });
                AcceptorDecision::after(vec![row], AcceptorResponse::Accepted { promised_next: true })
            }
            next => AcceptorDecision::unchanged(AcceptorResponse::Accepted { promised_next: next == Some(effective) }),
        }
    }
}

impl SlotRequest<'_> {
    /// Whether the request is invalid in this phase. Copies need JOINT (Q14), and floor changes and erases need STABLE (Q16).
    fn is_out_of_phase(&self) -> bool {
        matches!(self.request.ask, AcceptorRequest::Copy { .. }) != self.state.phase.is_joint()
    }
}
