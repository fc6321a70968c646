//! The leases that an acceptor has issued, and the requests that wait for them (Q23, Q25 to Q27).

use std::collections::{BTreeMap, BTreeSet};

use isochrone_ident::{Incarnation, Namespace, Slot};

use super::{LeaseId, LeaseResponse, RENEW_MICROS, TERM_MICROS, TermExtension, TermId};
use crate::{AcceptorRequest, KeyName, Mutation, Phase, ProposerId, Request, Scope};

/// The most parked requests. Further ones are dropped, and their senders retry.
const PARKED_MAX: usize = 1 << 14;
/// The most revocations that are repeated with one renewal.
const REVOCATIONS_REPEATED_MAX: usize = 256;

/// Each change of a leased key adds this to the key's *heat*, which drains in real time. So a key that changes about twice a second or
/// more often gets hot, and is not leased.
const HEAT_PER_CHANGE_MICROS: u64 = 600_000;
const HOT_MICROS: u64 = 3 * HEAT_PER_CHANGE_MICROS;
const HEAT_MICROS_MAX: u64 = 5_000_000;

/// The limits of an acceptor's leases.
#[derive(Debug, Clone, Copy)]
pub struct LeaseLimits {
    /// The most leases of all holders together. Further ones are denied.
    pub leases_max: usize,
    /// The most bytes in parked requests.
    pub parked_bytes_max: usize,
}

impl Default for LeaseLimits {
    fn default() -> Self {
        Self { leases_max: 1 << 18, parked_bytes_max: 64 << 20 }
    }
}

/// What a parked request waits for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Blocker {
    /// The leases of a key (Q23).
    Key(Slot, KeyName),
    /// The slot's leases from before this phase (Q27).
    Slot(Slot, Phase),
}

/// A request that no lease blocks any more. The caller passes it to the acceptor again.
#[derive(Debug, Clone)]
pub struct UnparkedRequest<T> {
    /// The address for its response.
    pub to: T,
    /// The request.
    pub request: Request,
    /// How long it was parked.
    pub waited_micros: u64,
}

/// The result of [`Acceptor::poll_leases`](crate::Acceptor::poll_leases).
#[derive(Debug)]
pub struct LeaseEffects<T> {
    /// Messages for holders.
    pub responses: Vec<(T, LeaseResponse)>,
    /// Requests to handle again, in this order.
    pub unparked: Vec<UnparkedRequest<T>>,
    /// The number of leases that were revoked.
    pub revoked: u64,
    /// When to poll again, unless a request arrives earlier.
    pub poll_at: Option<u64>,
}

impl<T> Default for LeaseEffects<T> {
    fn default() -> Self {
        Self { responses: Vec::new(), unparked: Vec::new(), revoked: 0, poll_at: None }
    }
}

#[derive(Debug, Clone)]
struct IssuedLease {
    holder: ProposerId,
    id: LeaseId,
    phase: Phase,
    revoked_at: Option<u64>,
}

#[derive(Debug, Clone)]
struct Term<T> {
    id: TermId,
    expires_at: u64,
    /// The address of the holder's latest request.
    to: T,
    /// The unanswered revocations, oldest first.
    revoking: BTreeMap<(u64, LeaseId), (Slot, KeyName)>,
}

#[derive(Debug, Clone)]
struct ParkedRequest<T> {
    to: T,
    request: Request,
    /// Set by the next poll.
    since: Option<u64>,
}

#[derive(Debug, Clone)]
struct Quarantine {
    namespaces: Vec<Namespace>,
    until: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct LeaseTable<T> {
    incarnation: Incarnation,
    limits: LeaseLimits,
    mutation: Option<Mutation>,
    /// The namespaces whose keys may be leased.
    namespaces: Vec<Namespace>,
    quarantine: Option<Quarantine>,
    terms: BTreeMap<ProposerId, Term<T>>,
    last_term: u64,
    /// No inner collection is empty.
    leases: BTreeMap<Slot, BTreeMap<KeyName, Vec<IssuedLease>>>,
    lease_count: usize,
    parked: BTreeMap<Blocker, Vec<ParkedRequest<T>>>,
    parked_count: usize,
    parked_bytes: usize,
    /// The keys of `parked` that the next poll must look at.
    changed: BTreeSet<Blocker>,
    /// A key is tracked from the release of a lease until it has cooled down.
    heat_micros: BTreeMap<KeyName, u64>,
    cooled_at: u64,
}

fn value_bytes(request: &Request) -> usize {
    match &request.ask {
        AcceptorRequest::Accept { record, .. } | AcceptorRequest::Copy { record: Some(record), .. } => record.envelope.bytes(),
        _ => 0,
    }
}

impl<T> LeaseTable<T> {
    pub(crate) const fn new(incarnation: Incarnation, limits: LeaseLimits, mutation: Option<Mutation>) -> Self {
        Self {
            incarnation,
            limits,
            mutation,
            namespaces: Vec::new(),
            quarantine: None,
            terms: BTreeMap::new(),
            last_term: 0,
            leases: BTreeMap::new(),
            lease_count: 0,
            parked: BTreeMap::new(),
            parked_count: 0,
            parked_bytes: 0,
            changed: BTreeSet::new(),
            heat_micros: BTreeMap::new(),
            cooled_at: 0,
        }
    }

    pub(crate) fn set_namespaces(&mut self, namespaces: Vec<Namespace>) {
        self.namespaces = namespaces;
    }

    /// Treats every key of these namespaces as leased for one term (Q26).
    pub(crate) fn quarantine(&mut self, now: u64, namespaces: Vec<Namespace>) {
        if !namespaces.is_empty() && !self.has_planted_bug(Mutation::NoQuarantine) {
            self.quarantine = Some(Quarantine { namespaces, until: now + TERM_MICROS });
        }
    }

    /// Whether a change of the key matters here.
    pub(crate) fn watches(&self, slot: Slot, key: &KeyName) -> bool {
        self.is_key_blocked(slot, key) || self.heat_micros.contains_key(key)
    }

    pub(crate) fn is_blocked(&self, blocker: &Blocker) -> bool {
        match blocker {
            Blocker::Key(slot, key) => self.is_key_blocked(*slot, key) && !self.has_planted_bug(Mutation::IgnoreLeases),
            Blocker::Slot(..) if self.has_planted_bug(Mutation::SealPastLeases) => false,
            Blocker::Slot(slot, phase) => {
                let mut leases = self.leases.get(slot).into_iter().flat_map(BTreeMap::values).flatten();
                self.quarantine.is_some() || leases.any(|lease| lease.phase < *phase)
            }
        }
    }

    fn is_key_blocked(&self, slot: Slot, key: &KeyName) -> bool {
        let is_quarantined = self.quarantine.as_ref().is_some_and(|quarantine| quarantine.namespaces.contains(&key.namespace));
        is_quarantined || self.leases.get(&slot).is_some_and(|keys| keys.contains_key(key))
    }

    /// Keeps a request until `blocker` is gone. The next poll revokes the leases.
    pub(crate) fn park(&mut self, blocker: Blocker, to: T, request: Request) {
        let bytes = value_bytes(&request);
        if self.parked_count >= PARKED_MAX || (self.parked_count > 0 && self.parked_bytes + bytes > self.limits.parked_bytes_max) {
            return;
        }
        self.parked_count += 1;
        self.parked_bytes += bytes;
        self.parked.entry(blocker.clone()).or_default().push(ParkedRequest { to, request, since: None });
        self.changed.insert(blocker);
    }

    pub(crate) fn needs_poll(&self) -> bool {
        !self.changed.is_empty()
    }

    /// Records that a key's ballot has changed.
    pub(crate) fn record_change(&mut self, key: &KeyName) {
        if let Some(heat) = self.heat_micros.get_mut(key) {
            *heat = HEAT_MICROS_MAX.min(*heat + HEAT_PER_CHANGE_MICROS);
        }
    }

    /// Whether a new lease of the key is allowed. One that a parked request would have to revoke is not, so that writes cannot starve.
    pub(crate) fn may_issue(&self, slot: Slot, key: &KeyName) -> bool {
        self.lease_count < self.limits.leases_max
            && self.namespaces.contains(&key.namespace)
            && self.heat_micros.get(key).is_none_or(|heat| *heat <= HOT_MICROS)
            && !self.parked.contains_key(&Blocker::Key(slot, key.clone()))
    }

    /// Records a lease, in place of the holder's earlier one. Returns false if the holder already has a later one.
    pub(crate) fn issue(&mut self, holder: ProposerId, scope: Scope, key: &KeyName, id: LeaseId) -> bool {
        let leases = self.leases.get(&scope.slot).and_then(|keys| keys.get(key));
        if let Some(issued) = leases.into_iter().flatten().find(|lease| lease.holder == holder) {
            if issued.id >= id {
                return issued.id == id;
            }
            self.release(holder, scope.slot, key, id);
        }
        let lease = IssuedLease { holder, id, phase: scope.phase, revoked_at: None };
        self.leases.entry(scope.slot).or_default().entry(key.clone()).or_default().push(lease);
        self.lease_count += 1;
        true
    }

    /// Removes the holder's lease of a key, unless that is later than `id` (Q24).
    pub(crate) fn release(&mut self, holder: ProposerId, slot: Slot, key: &KeyName, id: LeaseId) {
        let releases_any = self.has_planted_bug(Mutation::ReleaseAnyLease);
        let Some(keys) = self.leases.get_mut(&slot) else { return };
        let Some(leases) = keys.get_mut(key) else { return };
        let Some(index) = leases.iter().position(|lease| lease.holder == holder && (lease.id <= id || releases_any)) else { return };
        let lease = leases.remove(index);
        self.lease_count -= 1;
        if leases.is_empty() {
            keys.remove(key);
        }
        if keys.is_empty() {
            self.leases.remove(&slot);
        }
        if let (Some(revoked_at), Some(term)) = (lease.revoked_at, self.terms.get_mut(&holder)) {
            term.revoking.remove(&(revoked_at, lease.id));
        }
        self.changed.extend(self.blockers_of(slot, key));
        self.heat_micros.entry(key.clone()).or_default();
    }

    /// The blockers of the parked requests that a lease of this key can hold up.
    fn blockers_of(&self, slot: Slot, key: &KeyName) -> Vec<Blocker> {
        let of_key = self.parked.get_key_value(&Blocker::Key(slot, key.clone()));
        let of_slot = self.parked.range(Blocker::Slot(slot, Phase(0))..=Blocker::Slot(slot, Phase(u64::MAX)));
        of_key.into_iter().chain(of_slot).map(|(blocker, _)| blocker.clone()).collect()
    }

    /// Extends the holder's term, or starts one (Q25). Expired terms must have been removed.
    pub(crate) fn extend_term(&mut self, now: u64, holder: ProposerId, to: T, sent_micros: u64) -> TermExtension {
        let mut term = match self.terms.remove(&holder) {
            Some(term) => Term { to, ..term },
            None => {
                self.last_term += u64::from(!self.has_planted_bug(Mutation::ReviveTerm));
                let id = TermId { incarnation: self.incarnation, number: self.last_term };
                Term { id, expires_at: now, to, revoking: BTreeMap::new() }
            }
        };
        let counted_from = term.revoking.first_key_value().map_or(now, |((revoked_at, _), _)| *revoked_at);
        term.expires_at = term.expires_at.max(counted_from + TERM_MICROS);
        let extension = TermExtension { term: term.id, sent_micros, valid_micros: term.expires_at.saturating_sub(now) };
        self.terms.insert(holder, term);
        extension
    }

    /// The holder's revocations that have been unanswered for so long that they may be lost.
    pub(crate) fn overdue_revocations(&self, now: u64, holder: ProposerId) -> impl Iterator<Item = LeaseResponse> {
        let revoking = self.terms.get(&holder).into_iter().flat_map(|term| &term.revoking);
        let overdue = revoking.take_while(move |((revoked_at, _), _)| revoked_at + RENEW_MICROS <= now).take(REVOCATIONS_REPEATED_MAX);
        overdue.map(|((_, lease), (slot, key))| LeaseResponse::Revoke { slot: *slot, key: key.clone(), lease: *lease })
    }

    /// Removes a holder's term with all its leases.
    pub(crate) fn end_term(&mut self, holder: ProposerId) {
        if self.terms.remove(&holder).is_none() {
            return;
        }
        self.lease_count = 0;
        self.leases.retain(|_, keys| {
            keys.retain(|_, leases| {
                leases.retain(|lease| lease.holder != holder);
                self.lease_count += leases.len();
                !leases.is_empty()
            });
            !keys.is_empty()
        });
        self.changed.extend(self.parked.keys().cloned());
    }

    /// Ends the terms and the quarantine if their time is up, and drains the heat.
    pub(crate) fn expire(&mut self, now: u64) {
        while let Some((&holder, _)) = self.terms.iter().find(|(_, term)| term.expires_at <= now) {
            self.end_term(holder);
        }
        if self.quarantine.take_if(|quarantine| quarantine.until <= now).is_some() {
            self.changed.extend(self.parked.keys().cloned());
        }
        let elapsed = now.saturating_sub(self.cooled_at);
        if elapsed >= RENEW_MICROS {
            self.cooled_at = now;
            self.heat_micros.retain(|_, heat| {
                *heat = heat.saturating_sub(elapsed);
                *heat > 0
            });
        }
    }

    fn has_planted_bug(&self, mutation: Mutation) -> bool {
        mutation.is_planted(self.mutation)
    }
}

impl<T: Clone> LeaseTable<T> {
    /// Revokes the leases that block parked requests, and returns the requests that none blocks.
    pub(crate) fn poll(&mut self, now: u64) -> LeaseEffects<T> {
        self.expire(now);
        let mut effects = LeaseEffects::default();
        while let Some(blocker) = self.changed.pop_first() {
            if self.is_blocked(&blocker) {
                self.revoke(now, &blocker, &mut effects);
            } else {
                self.unpark(now, &blocker, &mut effects);
            }
        }
        let expiries = self.terms.values().map(|term| term.expires_at);
        let cooling = (!self.heat_micros.is_empty()).then_some(self.cooled_at + RENEW_MICROS);
        effects.poll_at = expiries.chain(self.quarantine.as_ref().map(|quarantine| quarantine.until)).chain(cooling).min();
        effects
    }

    fn revoke(&mut self, now: u64, blocker: &Blocker, effects: &mut LeaseEffects<T>) {
        for parked in self.parked.get_mut(blocker).into_iter().flatten().rev().take_while(|parked| parked.since.is_none()) {
            parked.since = Some(now);
        }
        let (Blocker::Key(slot, _) | Blocker::Slot(slot, _)) = blocker;
        let Some(keys) = self.leases.get_mut(slot) else { return };
        let (keys, before) = match blocker {
            Blocker::Key(_, key) => (keys.range_mut(key..=key), Phase(u64::MAX)),
            Blocker::Slot(_, phase) => (keys.range_mut::<KeyName, _>(..), *phase),
        };
        for (key, leases) in keys {
            for lease in leases.iter_mut().filter(|lease| lease.phase < before && lease.revoked_at.is_none()) {
                let Some(term) = self.terms.get_mut(&lease.holder) else { continue };
                lease.revoked_at = Some(now);
                term.revoking.insert((now, lease.id), (*slot, key.clone()));
                effects.responses.push((term.to.clone(), LeaseResponse::Revoke { slot: *slot, key: key.clone(), lease: lease.id }));
                effects.revoked += 1;
            }
        }
    }

    fn unpark(&mut self, now: u64, blocker: &Blocker, effects: &mut LeaseEffects<T>) {
        for ParkedRequest { to, request, since } in self.parked.remove(blocker).unwrap_or_default() {
            self.parked_count -= 1;
            self.parked_bytes -= value_bytes(&request);
            effects.unparked.push(UnparkedRequest { to, request, waited_micros: now.saturating_sub(since.unwrap_or(now)) });
        }
    }
}
