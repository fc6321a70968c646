//! The acceptor's side of read leases (Q23 to Q27).
//!
//! Call [`Acceptor::start_leases`] before the first request. Then call [`Acceptor::poll_leases`] after [`Acceptor::handle_lease`], whenever
//! [`Acceptor::needs_lease_poll`], and at the time that the last poll returned. `now` is monotonic time in microseconds.

use isochrone_ident::{Incarnation, Namespace};

use super::rows::{Row, View};
use super::{Acceptor, AcceptorDecision};
use crate::read_lease::{Blocker, LEASED_VALUE_BYTES_MAX, LeaseEffects, LeaseLimits, LeaseRequest, LeaseResponse, LeaseTable, LeasedValue};
use crate::{AcceptorRequest, AcceptorResponse, Ballot, KeyName, Mutation, ProposerId, Request, Scope, SlotTables};

#[doc(hidden)]
impl<T> Acceptor<T> {
    /// Makes the acceptor ready for leases, unless it is already. `leased_before` has the namespaces in which an earlier run may have
    /// issued leases that are still valid (Q26).
    pub fn start_leases(&mut self, now: u64, incarnation: Incarnation, limits: LeaseLimits, leased_before: Vec<Namespace>) {
        let table = self.leases.get_or_insert_with(|| Box::new(LeaseTable::new(incarnation, limits, self.options.mutation)));
        table.quarantine(now, leased_before);
    }

    /// Sets the namespaces in which new leases are issued. The caller must have stored them durably, for the next run's quarantine.
    pub fn set_leased_namespaces(&mut self, namespaces: Vec<Namespace>) {
        if let Some(table) = &mut self.leases {
            table.set_namespaces(namespaces);
        }
    }

    /// Whether [`Acceptor::handle`] has parked a request since the last poll.
    #[must_use]
    pub fn needs_lease_poll(&self) -> bool {
        self.leases.as_ref().is_some_and(|table| table.needs_poll())
    }

    /// Returns what a request must wait for before its decision may take effect. If it need not wait, its change counts as made.
    pub(super) fn lease_blocker(&mut self, view: &impl View, request: &Request, decision: &AcceptorDecision) -> Option<Blocker> {
        let table = self.leases.as_mut()?;
        let Scope { slot, phase, .. } = request.scope;
        let Some(key) = request.ask.key() else {
            let is_sealed = request.ask == AcceptorRequest::Seal && matches!(decision.response, AcceptorResponse::Done { .. });
            let blocker = Blocker::Slot(slot, phase);
            return (is_sealed && table.is_blocked(&blocker)).then_some(blocker);
        };
        let new_ballot = decision.rows.iter().find_map(|row| match row {
            Row::Key(_, _, state) => Some(state.ballot()),
            Row::Erase(..) => Some(Ballot::NONE),
            Row::Slot(..) | Row::Wipe(_) => None,
        })?;
        if !table.watches(slot, key) || new_ballot == self.staged.key(view, slot, key).unwrap_or_default().ballot() {
            return None;
        }
        let blocker = Blocker::Key(slot, key.clone());
        if table.is_blocked(&blocker) {
            return Some(blocker);
        }
        table.record_change(key);
        None
    }

    /// The key's ballot and value, if a holder may rely on them (Q23).
    fn leasable(&self, view: &impl View, known: &SlotTables, scope: Scope, key: &KeyName) -> Option<(Ballot, LeasedValue)> {
        let configuration = known.of_key(key);
        let is_current = configuration.scope() == scope && self.staged.slot(view, scope.slot)?.phase == scope.phase;
        let is_synced = self.staged.unsynced(scope.slot, Some(key)).is_none() || self.has_planted_bug(Mutation::LeaseUnsynced);
        if !is_current || !is_synced || configuration.joined(self.me).is_none() {
            return None;
        }
        let Some(accepted) = self.staged.key(view, scope.slot, key).and_then(|state| state.accepted) else {
            return Some((Ballot::NONE, LeasedValue::default()));
        };
        if LeasedValue::is_undecided(&accepted.envelope) && !self.has_planted_bug(Mutation::LeaseUnderIntent) {
            return None;
        }
        let value = LeasedValue::of(&accepted.envelope).filter(|value| value.bytes() <= LEASED_VALUE_BYTES_MAX)?;
        Some((accepted.ballot, value))
    }
}

#[doc(hidden)]
impl<T: Clone> Acceptor<T> {
    /// Handles a holder's request, and returns the responses to it. `to` is also the address for later revocations. `known` has the
    /// configurations of the slot, and only an acquire needs it.
    pub fn handle_lease(
        &mut self,
        view: &impl View,
        known: Option<&SlotTables>,
        now: u64,
        (holder, to): (ProposerId, T),
        request: LeaseRequest,
    ) -> Vec<LeaseResponse> {
        let leasable = match (&request, known) {
            (LeaseRequest::Acquire { scope, key, .. }, Some(known)) => self.leasable(view, known, *scope, key),
            _ => None,
        };
        let Some(table) = &mut self.leases else { return Vec::new() };
        table.expire(now);
        match request {
            LeaseRequest::Acquire { scope, key, lease, sent_micros } => {
                if let Some((ballot, value)) = leasable
                    && table.may_issue(scope.slot, &key)
                    && table.issue(holder, scope, &key, lease)
                {
                    let extension = table.extend_term(now, holder, to, sent_micros);
                    return vec![LeaseResponse::Issued { slot: scope.slot, key, lease, extension, ballot, value }];
                }
                vec![LeaseResponse::Denied { key, lease }]
            }
            LeaseRequest::Renew { sent_micros } => {
                let mut responses = vec![LeaseResponse::Renewed(table.extend_term(now, holder, to, sent_micros))];
                responses.extend(table.overdue_revocations(now, holder));
                responses
            }
            LeaseRequest::Release { slot, key, lease } => {
                table.release(holder, slot, &key, lease);
                Vec::new()
            }
            LeaseRequest::End => {
                table.end_term(holder);
                Vec::new()
            }
        }
    }

    /// Expires terms, revokes the leases that block parked requests, and returns the requests that may continue.
    pub fn poll_leases(&mut self, now: u64) -> LeaseEffects<T> {
        self.leases.as_mut().map_or_else(LeaseEffects::default, |table| table.poll(now))
    }
}
