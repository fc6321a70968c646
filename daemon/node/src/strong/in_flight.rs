//! The table of operations in flight at the local proposer. An operation needs no task or runtime timer of its own: the thread that ends it
//! delivers its result, and the engine's timer queue enforces its deadline.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use isochrone_ident::{Slot, lock};
use isochrone_quorum::{Act, Change, Failure, KeyName, KeyState, OperationId, OperationStats, Output, Proposal, ProposalKind, Settle};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::forwarding::RemoteWaiter;
use super::operate::ProposalOutcome;
use super::timers::{DueWork, TimerId};
use super::{QuorumEngine, QuorumWork};
use crate::options::Mutation;

/// How long the resolution of a contended key's intent waits for the key's next write, in round trips to a quorum (T7). That is enough for
/// a nearby client to read the key and send its transaction.
const DEFER_TRIPS: u64 = 2;

/// The recipient of an operation's result.
#[derive(Debug)]
pub(super) enum Waiter {
    /// A local task.
    Task(oneshot::Sender<ProposalOutcome>),
    /// The daemon that forwarded the operation.
    Peer(RemoteWaiter),
}

/// The operations that have not ended yet.
#[derive(Debug, Default)]
pub(super) struct OperationsInFlight {
    /// Each operation's waiter and deadline timer.
    waiters: Mutex<BTreeMap<OperationId, (Waiter, TimerId)>>,
    /// Whether the node has stopped, so that no timer fires any more.
    is_closed: AtomicBool,
}

/// Cancels an operation if its future is dropped.
struct OperationGuard<'a> {
    strong: &'a QuorumEngine,
    operation: OperationId,
}

impl Drop for OperationGuard<'_> {
    fn drop(&mut self) {
        self.strong.cancel(self.operation);
    }
}

impl QuorumEngine {
    /// Runs a proposal on the local proposer.
    pub(crate) async fn propose(&self, slot: Slot, key: KeyName, proposal: Proposal, deadline: Instant) -> ProposalOutcome {
        let (sender, ended) = oneshot::channel();
        let _guard = OperationGuard { strong: self, operation: self.start(Waiter::Task(sender), slot, key, proposal, deadline) };
        ended.await.unwrap_or(ProposalOutcome::Done { result: Err(Failure::OutcomeUnknown), course: OperationStats::default() })
    }

    /// Starts a proposal on the local proposer. `waiter` gets its result by the deadline.
    pub(super) fn start(&self, waiter: Waiter, slot: Slot, key: KeyName, proposal: Proposal, deadline: Instant) -> OperationId {
        let operation = OperationId(self.last_operation.fetch_add(1, Ordering::Relaxed) + 1);
        let own = self.own(slot, &key);
        let outputs = {
            // Held until the proposer knows the operation. Neither its deadline nor its result can then arrive too early.
            let mut in_flight = lock(&self.in_flight.waiters);
            in_flight.insert(operation, (waiter, self.timers.at(deadline, DueWork::Deadline(operation))));
            self.submit(operation, slot, key, proposal, own)
        };
        self.run(outputs.into_iter().map(QuorumWork::Output));
        if self.in_flight.is_closed.load(Ordering::Relaxed) {
            self.expire(operation);
        }
        operation
    }

    fn submit(&self, operation: OperationId, slot: Slot, key: KeyName, proposal: Proposal, own: Option<KeyState>) -> Vec<Output> {
        let now = self.now();
        let deferral = self.deferral_micros(slot, &key, &proposal);
        let read_before = if own.is_none() && proposal.want == ProposalKind::Read { self.read_records.get(&key) } else { None };
        let mut proposer = lock(&self.proposer);
        if let Some(own) = own.as_ref().filter(|_| proposal.want != ProposalKind::Read) {
            proposer.exceed(slot, &key, own.promised);
        }
        let earlier =
            if proposer.phase(slot).is_none() { self.tables(slot).map(|tables| proposer.configure_tables(now, tables)) } else { None };
        let mut outputs = match deferral {
            Some(micros) => proposer.submit_deferred(operation, slot, key, proposal, micros),
            None => proposer.submit_beside(now, operation, slot, key, proposal, own.and_then(|own| own.accepted).or(read_before)),
        };
        if let Some(earlier) = earlier {
            outputs.splice(..0, earlier);
        }
        outputs
    }

    /// How long a proposal may wait to share a round with the key's next write (T7), or `None` if it should start at once.
    fn deferral_micros(&self, slot: Slot, key: &KeyName, proposal: &Proposal) -> Option<u64> {
        let is_commit = matches!(proposal.want, ProposalKind::Change(Change { act: Act::Settle(Settle { forward: true, .. }), .. }));
        // Any other daemon or task that resolves an intent does so because the intent blocks it.
        if !is_commit || !self.turns.is_decided(key) || !self.contended_keys.has(key) || Mutation::NoPipelining.is_planted(self.mutation) {
            return None;
        }
        Some(DEFER_TRIPS * self.majority_micros(&*self.configuration(slot, key)?)?)
    }

    /// Delivers an operation's result.
    pub(crate) fn end(&self, operation: OperationId, ended: ProposalOutcome) {
        match self.remove(operation) {
            // The task may be gone.
            Some(Waiter::Task(sender)) => drop(sender.send(ended)),
            Some(Waiter::Peer(waiter)) => self.end_forwarded(&waiter, ended),
            None => {}
        }
    }

    /// Fails an operation whose deadline has passed (Q10), unless another thread is ending it.
    pub(super) fn expire(&self, operation: OperationId) {
        let is_in_flight = lock(&self.in_flight.waiters).contains_key(&operation);
        if is_in_flight && let Some(failure) = self.give_up(operation) {
            self.end(operation, ProposalOutcome::Done { result: Err(failure), course: OperationStats::default() });
        }
    }

    /// Fails all operations in flight, and every later one that has to wait.
    pub(super) fn expire_all(&self) {
        self.in_flight.is_closed.store(true, Ordering::Relaxed);
        let all: Vec<OperationId> = lock(&self.in_flight.waiters).keys().copied().collect();
        all.into_iter().for_each(|operation| self.expire(operation));
    }

    /// Cancels the operations whose waiters are gone.
    pub(super) fn cancel_where(&self, is_gone: impl Fn(&Waiter) -> bool) {
        let gone: Vec<OperationId> =
            lock(&self.in_flight.waiters).iter().filter(|(_, (waiter, _))| is_gone(waiter)).map(|(id, _)| *id).collect();
        gone.into_iter().for_each(|operation| self.cancel(operation));
    }

    fn cancel(&self, operation: OperationId) {
        if self.remove(operation).is_some() {
            self.give_up(operation);
        }
    }

    fn remove(&self, operation: OperationId) -> Option<Waiter> {
        let (waiter, timer) = lock(&self.in_flight.waiters).remove(&operation)?;
        self.timers.cancel(timer);
        Some(waiter)
    }

    /// Removes an operation from the proposer and returns how it failed (Q10), or `None` if it had already ended.
    fn give_up(&self, operation: OperationId) -> Option<Failure> {
        let (failure, outputs) = lock(&self.proposer).give_up(self.now(), operation);
        self.run(outputs.into_iter().map(QuorumWork::Output));
        failure
    }
}
