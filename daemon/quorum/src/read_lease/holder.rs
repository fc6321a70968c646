//! The leases that a daemon holds (Q24, Q25).

use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::fast::FixedState;
use hashbrown::{HashMap, HashSet};
use isochrone_ident::{Namespace, Slot};

use super::{LEASED_VALUE_BYTES_MAX, LeaseId, LeaseRequest, LeaseResponse, LeasedValue, RENEW_MICROS, TERM_MICROS, TermExtension, TermId};
use crate::{Ballot, Configuration, KeyName, Member, Mutation, Votes};

/// A key that is not read for this long loses its lease. A key gets one when it is read twice within about this time.
const IDLE_MICROS: u64 = 10_000_000;
/// The bounds of the pause before a lease is requested again.
const PAUSE_MICROS_MIN: u64 = 20_000;
const PAUSE_MICROS_MAX: u64 = 5_000_000;
/// At most this many leases are requested or released in one interval, so that they leave room for writes in the channels.
const BATCH_KEYS_MAX: usize = 128;
const BATCH_INTERVAL_MICROS: u64 = 10_000;
/// The memory of a leased key, apart from its name and value.
const KEY_OVERHEAD_BYTES: usize = 600;

/// Messages to send.
type Requests = Vec<(Member, LeaseRequest)>;

/// The limits of a holder.
#[derive(Debug, Clone, Copy)]
pub struct HolderOptions {
    /// The most keys with a lease. Reads of further keys go to a quorum.
    pub keys_max: usize,
    /// The approximate memory limit for those keys and their values.
    pub bytes_max: usize,
    /// A planted bug, for tests. Always `None` in production.
    pub mutation: Option<Mutation>,
}

impl Default for HolderOptions {
    fn default() -> Self {
        Self { keys_max: 1 << 14, bytes_max: 32 << 20, mutation: None }
    }
}

/// A key that is being read here.
#[derive(Debug, Clone)]
struct WantedKey {
    read_at: u64,
    /// How many leases in a row never became valid.
    failures: u32,
    /// Whether the key is in [`LeaseHolder::due`].
    is_due: bool,
    lease: Option<HeldLease>,
}

#[derive(Debug, Clone)]
struct HeldLease {
    id: LeaseId,
    configuration: Arc<Configuration>,
    requested_at: u64,
    /// The acceptors whose later responses are ignored.
    responded: Votes,
    /// Once `value` is set, all of them have its ballot.
    issuers: Vec<Issuer>,
    /// Set when a quorum has issued one ballot.
    value: Option<(Ballot, LeasedValue)>,
    /// The lease is certainly valid before this time. Renewals may have extended it.
    valid_until: u64,
}

#[derive(Debug, Clone, Copy)]
struct Issuer {
    member: Member,
    term: TermId,
    ballot: Ballot,
}

/// The latest term that an acceptor has reported.
#[derive(Debug, Clone, Copy)]
struct HeldTerm {
    id: TermId,
    valid_until: u64,
}

type Terms = BTreeMap<Member, HeldTerm>;

impl Issuer {
    /// When its promise ends, or `None` if its term has been replaced.
    fn valid_until(&self, terms: &Terms) -> Option<u64> {
        terms.get(&self.member).filter(|term| term.id == self.term).map(|term| term.valid_until)
    }
}

impl HeldLease {
    fn votes(&self, counts: impl Fn(&Issuer) -> bool) -> Votes {
        self.issuers
            .iter()
            .filter(|issuer| counts(issuer))
            .fold(Votes::NOBODY, |votes, issuer| votes | self.configuration.vote_of(issuer.member))
    }

    /// Whether a quorum with one ballot has unexpired terms (Q24).
    fn is_valid(&mut self, now: u64, terms: &Terms) -> bool {
        if now >= self.valid_until && self.value.is_some() {
            let has_quorum = |until: &u64| self.configuration.is_quorum(self.votes(|issuer| issuer.valid_until(terms) >= Some(*until)));
            self.valid_until = self.issuers.iter().filter_map(|issuer| issuer.valid_until(terms)).filter(has_quorum).max().unwrap_or(0);
        }
        now < self.valid_until
    }

    /// Whether it has lapsed, or has not become valid within a term.
    fn has_failed(&mut self, now: u64, terms: &Terms) -> bool {
        !self.is_valid(now, terms) && (self.value.is_some() || now >= self.requested_at + TERM_MICROS)
    }

    /// Whether the outstanding responses could complete a quorum.
    fn can_become_valid(&self) -> bool {
        let outstanding = self.configuration.everybody().without(self.responded);
        let can_win = |ballot| self.configuration.is_quorum(outstanding | self.votes(|issuer| issuer.ballot == ballot));
        self.configuration.is_quorum(outstanding) || self.issuers.iter().any(|issuer| can_win(issuer.ballot))
    }

    fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, |(_, value)| value.bytes())
    }
}

/// The read leases of one run of a daemon.
///
/// Try [`LeaseHolder::read`], and report a read that had to go to a quorum with [`LeaseHolder::record_miss`]. Pass the acceptors' messages
/// to [`LeaseHolder::handle`], and call [`LeaseHolder::poll`] at the time that [`LeaseHolder::poll_at`] returns.
///
/// `now` comes from a [`HolderClock`](super::HolderClock). If threads share the holder, they must read the clock under its lock.
#[derive(Debug, Clone)]
pub struct LeaseHolder {
    options: HolderOptions,
    /// Its order must not influence any output.
    keys: HashMap<KeyName, WantedKey, FixedState>,
    bytes: usize,
    terms: Terms,
    last_lease: LeaseId,
    /// The hashes of the keys that were read once since `read_once_since`. A scan gets no leases.
    read_once: HashSet<u64, FixedState>,
    read_once_since: u64,
    /// The keys whose lease must be requested or released, by time.
    due: BTreeSet<(u64, KeyName)>,
    next_batch_at: u64,
    renew_at: u64,
    pause_micros: u64,
    has_ended: bool,
}

impl LeaseHolder {
    /// Creates a holder. `seed` randomises its hash tables.
    #[must_use]
    pub fn new(options: HolderOptions, seed: u64) -> Self {
        Self {
            options,
            keys: HashMap::with_hasher(FixedState::with_seed(seed)),
            bytes: 0,
            terms: Terms::new(),
            last_lease: LeaseId::default(),
            read_once: HashSet::with_hasher(FixedState::with_seed(seed)),
            read_once_since: 0,
            due: BTreeSet::new(),
            next_batch_at: 0,
            renew_at: 0,
            pause_micros: PAUSE_MICROS_MIN,
            has_ended: false,
        }
    }

    /// Sets the round trip to the farthest daemon. A write takes about that long after its revocation, so a new lease waits that long.
    pub fn set_round_trip_micros(&mut self, micros: u64) {
        self.pause_micros = micros.clamp(PAUSE_MICROS_MIN, PAUSE_MICROS_MAX);
    }

    /// The number of keys that have a lease or wait for one.
    #[must_use]
    pub fn key_count(&self) -> usize {
        self.keys.len()
    }

    /// Returns what a linearizable read of the key returns at `now`, if a valid lease shows that.
    pub fn read(&mut self, now: u64, key: &KeyName) -> Option<&LeasedValue> {
        let wanted = self.keys.get_mut(key)?;
        wanted.read_at = now;
        let lease = wanted.lease.as_mut()?;
        if !lease.is_valid(now, &self.terms) {
            return None;
        }
        lease.value.as_ref().map(|(_, value)| value)
    }

    /// Reports a read that no lease served, and the size of its value. The second one makes the next poll request a lease.
    pub fn record_miss(&mut self, now: u64, key: &KeyName, value_bytes: usize) {
        let is_full = self.keys.len() >= self.options.keys_max || self.bytes + key_bytes(key) + value_bytes > self.options.bytes_max;
        if self.has_ended || is_full || value_bytes > LEASED_VALUE_BYTES_MAX || self.keys.contains_key(key) {
            return;
        }
        if now >= self.read_once_since + IDLE_MICROS || self.read_once.len() >= 2 * self.options.keys_max {
            self.read_once.clear();
            self.read_once_since = now;
        }
        let hash = self.keys.hasher().hash_one(key);
        if !self.read_once.remove(&hash) {
            self.read_once.insert(hash);
            return;
        }
        if self.keys.is_empty() {
            self.renew_at = now + RENEW_MICROS;
        }
        self.bytes += key_bytes(key);
        self.keys.insert(key.clone(), WantedKey { read_at: now, failures: 0, is_due: true, lease: None });
        self.due.insert((now, key.clone()));
    }

    /// When [`LeaseHolder::poll`] has something to do.
    #[must_use]
    pub fn poll_at(&self) -> Option<u64> {
        let renewal = (!self.keys.is_empty()).then_some(self.renew_at);
        self.due.first().map(|(at, _)| self.next_batch_at.max(*at)).into_iter().chain(renewal).min()
    }

    /// Renews the terms, and requests and releases the leases that are due. `configuration_of` returns `None` for a key that must not be
    /// leased.
    pub fn poll(&mut self, now: u64, configuration_of: impl Fn(&KeyName) -> Option<Arc<Configuration>>) -> Requests {
        let mut out = Requests::new();
        if now >= self.renew_at {
            self.renew(now, &mut out);
        }
        if now < self.next_batch_at {
            return out;
        }
        for _ in 0..BATCH_KEYS_MAX {
            let Some((_, key)) = self.due.first().filter(|(at, _)| *at <= now).cloned() else { break };
            self.due.pop_first();
            self.next_batch_at = now + BATCH_INTERVAL_MICROS;
            self.update(now, &key, configuration_of(&key), &mut out);
        }
        out
    }

    /// Sends one renewal to each acceptor that a lease depends on, and marks the keys that are idle or whose lease has failed.
    fn renew(&mut self, now: u64, out: &mut Requests) {
        self.renew_at = now + RENEW_MICROS;
        let mut acceptors = BTreeSet::new();
        for (key, wanted) in &mut self.keys {
            let Some(lease) = &mut wanted.lease else { continue };
            acceptors.extend(lease.issuers.iter().filter(|issuer| issuer.valid_until(&self.terms).is_some()).map(|issuer| issuer.member));
            if !wanted.is_due && (now >= wanted.read_at + IDLE_MICROS || lease.has_failed(now, &self.terms)) {
                wanted.is_due = true;
                self.due.insert((now, key.clone()));
            }
        }
        self.terms.retain(|member, term| now < term.valid_until || acceptors.contains(member));
        out.extend(acceptors.into_iter().map(|to| (to, LeaseRequest::Renew { sent_micros: now })));
    }

    /// Requests or releases the lease of a key that is due.
    fn update(&mut self, now: u64, key: &KeyName, configuration: Option<Arc<Configuration>>, out: &mut Requests) {
        let Some(wanted) = self.keys.get_mut(key).filter(|wanted| wanted.is_due) else { return };
        wanted.is_due = false;
        let is_idle = now >= wanted.read_at + IDLE_MICROS;
        let (Some(configuration), false) = (configuration, is_idle) else { return self.remove(key, out) };
        if let Some(lease) = &mut wanted.lease {
            if lease.has_failed(now, &self.terms) {
                self.release_and_retry(now, key, out);
            }
            return;
        }
        self.last_lease.0 += 1;
        let request = LeaseRequest::Acquire { scope: configuration.scope(), key: key.clone(), lease: self.last_lease, sent_micros: now };
        out.extend(configuration.members().map(|to| (to, request.clone())));
        wanted.lease = Some(HeldLease {
            id: self.last_lease,
            configuration,
            requested_at: now,
            responded: Votes::NOBODY,
            issuers: Vec::new(),
            value: None,
            valid_until: 0,
        });
    }

    /// Handles an acceptor's message. It must be meant for this run of the daemon.
    pub fn handle(&mut self, now: u64, from: Member, response: LeaseResponse) -> Requests {
        let mut out = Requests::new();
        match response {
            LeaseResponse::Renewed(extension) => self.extend_term(now, from, extension),
            LeaseResponse::Issued { slot, key, lease, extension, ballot, value } => {
                self.extend_term(now, from, extension);
                if self.lease_mut(&key, lease).is_none() {
                    return vec![(from, LeaseRequest::Release { slot, key, lease })];
                }
                let issuer = Issuer { member: from, term: extension.term, ballot };
                self.on_response(now, &key, from, Some((issuer, value)), &mut out);
            }
            LeaseResponse::Denied { key, lease } => {
                if self.lease_mut(&key, lease).is_some() {
                    self.on_response(now, &key, from, None, &mut out);
                }
            }
            LeaseResponse::Revoke { slot, key, lease } => self.on_revoke(now, from, slot, key, lease, &mut out),
        }
        out
    }

    fn lease_mut(&mut self, key: &KeyName, id: LeaseId) -> Option<&mut HeldLease> {
        self.keys.get_mut(key)?.lease.as_mut().filter(|lease| lease.id == id)
    }

    fn extend_term(&mut self, now: u64, from: Member, extension: TermExtension) {
        let since = if Mutation::TermSinceResponse.is_planted(self.options.mutation) { now } else { extension.sent_micros.min(now) };
        let reported = HeldTerm { id: extension.term, valid_until: since + extension.valid_micros.min(TERM_MICROS) / 10 * 9 };
        let term = self.terms.entry(from).or_insert(reported);
        if (term.id, term.valid_until) < (reported.id, reported.valid_until) {
            *term = reported;
        }
    }

    /// Handles an acceptor's response to the key's current lease. `issued` is `None` for a denial.
    fn on_response(&mut self, now: u64, key: &KeyName, from: Member, issued: Option<(Issuer, LeasedValue)>, out: &mut Requests) {
        let Some(WantedKey { lease: Some(lease), failures, .. }) = self.keys.get_mut(key) else { return };
        let vote = lease.configuration.vote_of(from);
        if lease.responded.has(vote) {
            return;
        }
        lease.responded |= vote;
        match (issued, &lease.value) {
            (Some((issuer, _)), Some((ballot, _))) if issuer.ballot == *ballot => lease.issuers.push(issuer),
            (Some((issuer, value)), None) => {
                lease.issuers.push(issuer);
                let ignores_ballots = Mutation::LeaseWithoutAgreement.is_planted(self.options.mutation);
                let agrees = |other: &Issuer| other.ballot == issuer.ballot || ignores_ballots;
                if lease.configuration.is_quorum(lease.votes(agrees)) {
                    if self.bytes + value.bytes() > self.options.bytes_max {
                        return self.remove(key, out);
                    }
                    lease.issuers.retain(agrees);
                    self.bytes += value.bytes();
                    lease.value = Some((issuer.ballot, value));
                    *failures = 0;
                }
            }
            _ => {}
        }
        if lease.value.is_none() && !lease.can_become_valid() {
            self.release_and_retry(now, key, out);
        }
    }

    fn on_revoke(&mut self, now: u64, from: Member, slot: Slot, key: KeyName, id: LeaseId, out: &mut Requests) {
        let counts_released = Mutation::CountReleasedVote.is_planted(self.options.mutation);
        if let Some(lease) = self.lease_mut(&key, id) {
            if lease.value.is_none() || lease.issuers.iter().any(|issuer| issuer.member == from) {
                // The other acceptors get the same write, so their revocations need not be awaited.
                return self.release_and_retry(now, &key, out);
            }
            // The lease does not rest on this acceptor, which may only be catching up.
            if !counts_released {
                lease.responded |= lease.configuration.vote_of(from);
            }
        }
        out.push((from, LeaseRequest::Release { slot, key, lease: id }));
    }

    /// Releases a key's lease before this daemon writes the key, which saves the revocation.
    pub fn release(&mut self, now: u64, key: &KeyName) -> Requests {
        let mut out = Requests::new();
        self.release_and_retry(now, key, &mut out);
        out
    }

    /// Releases a key's lease, and schedules the next one. The pause doubles with each lease that never became valid.
    fn release_and_retry(&mut self, now: u64, key: &KeyName, out: &mut Requests) {
        let Some(wanted) = self.keys.get_mut(key) else { return };
        let Some(lease) = wanted.lease.take() else { return };
        let pause = PAUSE_MICROS_MAX.min(self.pause_micros << wanted.failures.min(8));
        wanted.failures += u32::from(lease.value.is_none());
        if !std::mem::replace(&mut wanted.is_due, true) {
            self.due.insert((now + pause, key.clone()));
        }
        self.send_release(key, &lease, out);
    }

    fn send_release(&mut self, key: &KeyName, lease: &HeldLease, out: &mut Requests) {
        self.bytes -= lease.value_bytes();
        let request = LeaseRequest::Release { slot: lease.configuration.slot, key: key.clone(), lease: lease.id };
        out.extend(lease.configuration.members().map(|to| (to, request.clone())));
    }

    fn remove(&mut self, key: &KeyName, out: &mut Requests) {
        let Some(wanted) = self.keys.remove(key) else { return };
        self.bytes -= key_bytes(key);
        if let Some(lease) = wanted.lease {
            self.send_release(key, &lease, out);
        }
    }

    /// Releases the leases of all namespaces but these.
    pub fn retain_namespaces(&mut self, namespaces: &[Namespace]) -> Requests {
        let mut out = Requests::new();
        let others = BTreeSet::from_iter(self.keys.keys().filter(|key| !namespaces.contains(&key.namespace)).cloned());
        self.due.retain(|(_, key)| !others.contains(key));
        for key in &others {
            self.remove(key, &mut out);
        }
        out
    }

    /// Releases all leases, and takes no further ones.
    pub fn end(&mut self) -> Requests {
        self.has_ended = true;
        self.keys.clear();
        self.due.clear();
        self.bytes = 0;
        std::mem::take(&mut self.terms).into_keys().map(|to| (to, LeaseRequest::End)).collect()
    }
}

fn key_bytes(key: &KeyName) -> usize {
    KEY_OVERHEAD_BYTES + key.key.as_bytes().len()
}
