//! Read leases (Q23 to Q27). Connects this daemon's lease holder and its acceptor's leases to the clocks, the timers and the channels.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use isochrone_ident::{Incarnation, Namespace, NodeId, StoreId, lock};
use isochrone_placement::slot_of;
use isochrone_quorum::internal::{
    HolderClock, HolderOptions, LeaseHolder, LeaseLimits, LeaseRequest, LeaseResponse, LeasedValue, TERM_MICROS,
};
use isochrone_quorum::{KeyName, Member, ProposerId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::links::LinkMessage;
use super::timers::{DueWork, TimerId};
use super::{QuorumEngine, QuorumWork, ReplyTo, micros};
use crate::options::{NodeOptions, WallClock};
use crate::wire;

pub(super) const TERM: Duration = Duration::from_micros(TERM_MICROS);
/// The approximate memory of one lease at an acceptor.
const ISSUED_LEASE_BYTES: usize = 128;
/// The longest time that a stopping daemon waits for its last messages to arrive.
const END_WAIT_MAX: Duration = Duration::from_millis(500);

/// A holder's message on a channel. The channel identifies its node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HolderMessage {
    incarnation: Incarnation,
    request: LeaseRequest,
}

/// An acceptor's message on a channel. The channel identifies its node.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct IssuerMessage {
    store: StoreId,
    response: LeaseResponse,
}

/// A lease message that [`QuorumEngine::run`] dispatches.
#[derive(Debug)]
pub(crate) enum LeaseWork {
    /// For the local acceptor.
    Request { holder: ProposerId, to: ReplyTo, request: LeaseRequest },
    /// For the local holder.
    Response { from: Member, response: LeaseResponse },
}

impl HolderMessage {
    pub(super) fn into_work(self, node: NodeId, to: ReplyTo) -> QuorumWork {
        LeaseWork::Request { holder: ProposerId { node, incarnation: self.incarnation }, to, request: self.request }.into()
    }
}

impl IssuerMessage {
    pub(super) fn into_work(self, node: NodeId) -> QuorumWork {
        LeaseWork::Response { from: Member { node, store: self.store }, response: self.response }.into()
    }
}

impl From<LeaseWork> for QuorumWork {
    fn from(work: LeaseWork) -> Self {
        Self::Lease(Box::new(work))
    }
}

/// The engine's state for read leases.
pub(super) struct ReadLeases {
    incarnation: Incarnation,
    limits: LeaseLimits,
    /// Whether `namespaces` has any. A cluster without leases pays only for loading this.
    is_enabled: AtomicBool,
    namespaces: ArcSwap<Vec<Namespace>>,
    /// The clock is read under the lock, so that the holder's time never decreases.
    holder: Mutex<(LeaseHolder, HolderClock)>,
    /// The system clock. The node's own wall clock would hide a suspend.
    system_clock: WallClock,
    /// The next poll of the holder and the acceptor.
    timer: Mutex<Option<TimerId>>,
    /// Set before the store is closed, because the next run counts its quarantine from its own start (Q26).
    is_closed: AtomicBool,
}

impl ReadLeases {
    pub(super) fn new(incarnation: Incarnation, system_clock: WallClock, options: &NodeOptions, seed: u64) -> Self {
        let mutation = options.quorum_mutation();
        let bytes_max = options.strong.copies_bytes;
        let holder = LeaseHolder::new(HolderOptions { bytes_max, mutation, ..HolderOptions::default() }, seed);
        Self {
            incarnation,
            limits: LeaseLimits { leases_max: bytes_max / ISSUED_LEASE_BYTES, parked_bytes_max: options.strong.store_queue_bytes },
            is_enabled: AtomicBool::new(false),
            namespaces: ArcSwap::default(),
            holder: Mutex::new((holder, HolderClock::new(mutation))),
            system_clock,
            timer: Mutex::default(),
            is_closed: AtomicBool::new(false),
        }
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
    }
}

impl QuorumEngine {
    /// Whether a namespace has `read_leases`.
    #[inline]
    pub(crate) fn has_read_leases(&self, ns: &Namespace) -> bool {
        self.leases.is_enabled.load(Ordering::Relaxed) && self.leases.namespaces.load().contains(ns)
    }

    /// Whether any namespace has them.
    #[inline]
    pub(crate) fn has_any_read_leases(&self) -> bool {
        self.leases.is_enabled.load(Ordering::Relaxed)
    }

    /// Blocks the writes that the previous run's leases may still forbid (Q26). Call it before the first request.
    pub(super) fn quarantine(&self, leased_before: Vec<Namespace>) {
        if !leased_before.is_empty() {
            lock(&self.acceptor).start_leases(self.acceptor_micros(), self.leases.incarnation, self.leases.limits, leased_before);
            self.schedule_lease_poll(Instant::now() + TERM);
        }
    }

    /// Sets the namespaces in which this daemon takes leases, and expects writes to wait for them.
    pub(super) fn hold_leases_in(&self, namespaces: &[Namespace]) {
        self.leases.namespaces.store(Arc::new(namespaces.to_vec()));
        self.leases.is_enabled.store(!namespaces.is_empty(), Ordering::Relaxed);
        lock(&self.proposer).set_leased_namespaces(namespaces.to_vec());
        let requests = self.with_holder(|holder, _| holder.retain_namespaces(namespaces));
        self.run(self.send_lease_requests(requests));
    }

    /// Sets the namespaces in which the acceptor issues leases. They must be on disk (Q26).
    pub(super) fn issue_leases_in(&self, namespaces: Vec<Namespace>) {
        let mut acceptor = lock(&self.acceptor);
        if !namespaces.is_empty() {
            acceptor.start_leases(self.acceptor_micros(), self.leases.incarnation, self.leases.limits, Vec::new());
        }
        acceptor.set_leased_namespaces(namespaces);
    }

    /// Returns what a linearizable read of the key returns now, if a lease shows that.
    pub(crate) fn read_leased(&self, key: &KeyName) -> Option<LeasedValue> {
        self.with_holder(|holder, now| holder.read(now, key).cloned())
    }

    /// The same for several keys at one instant. `None` unless all of them have a lease.
    pub(crate) fn read_all_leased(&self, keys: &[KeyName]) -> Option<Vec<LeasedValue>> {
        self.with_holder(|holder, now| keys.iter().map(|key| holder.read(now, key).cloned()).collect())
    }

    /// Counts keys that were served to a client under their leases.
    pub(crate) fn count_leased_reads(&self, keys: usize) {
        self.meters.leases.reads.increment(keys as u64);
    }

    /// Reports a read of a leased namespace that went to a quorum, and the size of its value.
    pub(super) fn record_lease_miss(&self, key: &KeyName, value_bytes: usize) {
        self.change_holder(|holder, now| holder.record_miss(now, key, value_bytes));
    }

    /// Releases this daemon's lease of a key that it is about to write, which saves the revocation.
    pub(super) fn release_lease(&self, key: &KeyName) {
        let requests = self.change_holder(|holder, now| holder.release(now, key));
        self.run(self.send_lease_requests(requests));
    }

    /// Gives up all leases for good, so that no write waits for this daemon after it has stopped.
    pub(crate) async fn end_leases(&self) {
        let requests = self.with_holder(|holder, _| holder.end());
        let farthest = requests.iter().filter_map(|(to, _)| self.round_trip_micros(to.node)).max();
        self.run(self.send_lease_requests(requests));
        if let Some(micros) = farthest {
            tokio::time::sleep(END_WAIT_MAX.min(Duration::from_micros(micros) + Duration::from_millis(5))).await;
        }
    }

    /// Updates the holder's pause after a revocation from the measured round trips.
    pub(super) fn update_lease_pause(&self, quorum_micros: u64) {
        if self.has_any_read_leases() {
            let farthest = self.mesh.peers().peers.keys().filter_map(|node| self.round_trip_micros(*node)).fold(quorum_micros, u64::max);
            self.with_holder(|holder, _| holder.set_round_trip_micros(farthest));
        }
    }

    fn with_holder<T>(&self, work: impl FnOnce(&mut LeaseHolder, u64) -> T) -> T {
        let (holder, clock) = &mut *lock(&self.leases.holder);
        work(holder, clock.now(micros(self.began.elapsed()), (self.leases.system_clock)()))
    }

    /// Like `with_holder`, for work that may bring the holder's next poll forward.
    fn change_holder<T>(&self, work: impl FnOnce(&mut LeaseHolder, u64) -> T) -> T {
        let (result, delay) = self.with_holder(|holder, now| (work(holder, now), holder.poll_at().map(|at| at.saturating_sub(now))));
        if let Some(micros) = delay {
            self.schedule_lease_poll(Instant::now() + Duration::from_micros(micros));
        }
        result
    }

    /// The acceptor's time. Read it under the acceptor's lock.
    fn acceptor_micros(&self) -> u64 {
        micros(self.began.elapsed())
    }

    fn schedule_lease_poll(&self, at: Instant) {
        let mut timer = lock(&self.leases.timer);
        if timer.is_some_and(|(scheduled, _)| scheduled <= at) {
            return;
        }
        if let Some(later) = timer.replace(self.timers.at(at, DueWork::Leases)) {
            self.timers.cancel(later);
        }
    }

    /// Renews, requests and expires the leases that are due.
    pub(super) fn poll_leases(&self) {
        if let Some(timer) = lock(&self.leases.timer).take() {
            self.timers.cancel(timer);
        }
        let configuration_of = |key: &KeyName| {
            if !self.has_read_leases(&key.namespace) {
                return None;
            }
            self.configuration(slot_of(&key.namespace, key.key.as_bytes()), key)
        };
        let (requests, key_count) = self.change_holder(|holder, now| (holder.poll(now, configuration_of), holder.key_count()));
        self.meters.leases.keys.set(key_count as f64);
        let mut work = self.send_lease_requests(requests);
        self.poll_issued_leases(&mut work);
        self.run(work);
    }

    /// Sends the revocations that parked requests need, and resumes the requests that no lease blocks any more.
    pub(super) fn poll_issued_leases(&self, work: &mut impl Extend<QuorumWork>) {
        let effects = {
            let mut acceptor = lock(&self.acceptor);
            acceptor.poll_leases(self.acceptor_micros())
        };
        self.meters.leases.revocations.increment(effects.revoked);
        for (to, response) in effects.responses {
            work.extend(self.send_lease_response(&to, response));
        }
        for unparked in effects.unparked {
            self.meters.leases.waits.record(Duration::from_micros(unparked.waited_micros));
            work.extend([QuorumWork::Request { to: unparked.to, request: unparked.request }]);
        }
        if let Some(micros) = effects.poll_at {
            self.schedule_lease_poll(self.began + Duration::from_micros(micros));
        }
    }

    pub(super) fn dispatch_lease(&self, next: LeaseWork, work: &mut impl Extend<QuorumWork>) {
        match next {
            LeaseWork::Request { holder, to, request } => {
                let known = if let LeaseRequest::Acquire { scope, .. } = &request { self.tables(scope.slot) } else { None };
                let responses = {
                    let mut acceptor = lock(&self.acceptor);
                    acceptor.handle_lease(&self.store, known.as_deref(), self.acceptor_micros(), (holder, to.clone()), request)
                };
                if self.store.is_failed() || self.leases.is_closed.load(Ordering::SeqCst) {
                    return;
                }
                for response in responses {
                    work.extend(self.send_lease_response(&to, response));
                }
                self.poll_issued_leases(work);
            }
            LeaseWork::Response { from, response } => {
                let requests = self.change_holder(|holder, now| holder.handle(now, from, response));
                work.extend(self.send_lease_requests(requests));
            }
        }
    }

    /// Sends the holder's requests to other daemons, and returns those for the local acceptor.
    fn send_lease_requests(&self, requests: Vec<(Member, LeaseRequest)>) -> Vec<QuorumWork> {
        let mut local = Vec::new();
        for (to, request) in requests {
            let message = HolderMessage { incarnation: self.leases.incarnation, request };
            if to.node == self.me.node {
                local.push(message.into_work(to.node, ReplyTo::Here));
            } else {
                self.send_message(to.node, &LinkMessage::<(), (), (), _>::Lease(message), false);
            }
        }
        local
    }

    /// Sends the acceptor's message to another daemon, or returns it for the local holder.
    fn send_lease_response(&self, to: &ReplyTo, response: LeaseResponse) -> Option<QuorumWork> {
        let message = IssuerMessage { store: self.me.store, response };
        match to {
            ReplyTo::Here => Some(message.into_work(self.me.node)),
            ReplyTo::Peer(outbox) | ReplyTo::BallotReader(outbox) => {
                self.meters.sent(wire::with_encoded(&LinkMessage::<(), (), (), _>::Lease(message), |message| outbox.push(message)));
                None
            }
        }
    }
}
