//! Read leases in the model (Q23 to Q27): one holder, a clock, and acceptors that restart.
//!
//! Unlike a proposer's responses, lease messages are delayed in both directions, because the time of their arrival matters.

use std::sync::Arc;

use isochrone_ident::{Incarnation, NodeId, WallMicros};
use isochrone_quorum::internal::{HolderClock, HolderOptions, LeaseHolder, LeaseLimits, LeaseRequest, LeaseResponse, TERM_MICROS};
use isochrone_quorum::{Acceptor, AcceptorOptions, Member, Mutation, ProposerId, SlotTables};
use stateright::semantics::ConsistencyTester;

use super::cluster::{Hashed, Op, Recipient, Replica, Ret, State, Step, digest, key, member};

const HOLDER: ProposerId = ProposerId { node: NodeId(99), incarnation: Incarnation(1) };
/// The holder's thread in the history.
const READER: usize = 99;
const TICK_MICROS: u64 = TERM_MICROS / 2;

/// How often each action of this file may still happen.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LeaseBounds {
    /// How many acceptors have issued the first lease in the initial state. The requests to the others are in flight.
    pub(crate) issued: usize,
    /// Leased reads that other operations may follow. Every state is also checked with one more.
    pub(crate) reads: usize,
    pub(crate) ticks: usize,
    pub(crate) polls: usize,
    /// Restarts of the first acceptor.
    pub(crate) restarts: usize,
    /// Whether the holder is suspended during the ticks.
    pub(crate) is_suspended: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Holder {
    leases: LeaseHolder,
    clock: HolderClock,
    true_micros: u64,
    left: LeaseBounds,
}

impl Holder {
    fn now(&mut self) -> u64 {
        let monotonic = if self.left.is_suspended { 0 } else { self.true_micros };
        self.clock.now(monotonic, WallMicros(self.true_micros))
    }

    fn read(&mut self) -> Option<Ret> {
        let now = self.now();
        let leased = self.leases.read(now, &key())?;
        Some(Ret::Seen(leased.value.as_ref().and_then(|value| value.bytes.first().copied())))
    }
}

/// A lease message in flight, to or from the acceptor with this index.
#[derive(Debug, Clone)]
pub(crate) enum LeaseMessage {
    Request(usize, LeaseRequest),
    Response(usize, LeaseResponse),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LeaseAction {
    Deliver(u64),
    /// The holder serves a read.
    Read,
    /// Half a term passes.
    Tick,
    /// The holder renews its terms and requests a lease, if that is due.
    Poll,
    Restart,
}

impl State {
    pub(super) fn lease_actions(&self) -> Vec<LeaseAction> {
        let Some(holder) = &self.holder else { return Vec::new() };
        let LeaseBounds { reads, ticks, polls, restarts, .. } = holder.value.left;
        let bounded =
            [(reads, LeaseAction::Read), (ticks, LeaseAction::Tick), (polls, LeaseAction::Poll), (restarts, LeaseAction::Restart)];
        let allowed = bounded.into_iter().filter(|(left, _)| *left > 0).map(|(_, action)| action);
        self.lease_network.keys().copied().map(LeaseAction::Deliver).chain(allowed).collect()
    }

    /// What a leased read would return now.
    pub(crate) fn leased_read(&self) -> Option<Ret> {
        self.holder.as_ref()?.value.clone().read()
    }

    /// Whether the history stays linearizable if the holder serves a read now.
    pub(crate) fn is_leased_read_linearizable(&self) -> bool {
        let Some(seen) = self.leased_read() else { return true };
        self.history.clone().on_invret(READER, Op::Get, seen).is_ok_and(|history| history.is_consistent())
    }
}

impl Step<'_> {
    /// Makes the holder request a lease, and lets the first acceptors issue it.
    pub(super) fn start_leases(&mut self, bounds: LeaseBounds) {
        let mutation = self.cluster.mutation;
        for index in 0..self.state.replicas.len() {
            let mut replica = self.state.replicas[index].value.clone();
            start_acceptor(&mut replica, index, 0, mutation);
            let effects = replica.acceptor.adopt(&replica.disk, &replica.known);
            replica.sync(effects);
            self.state.replicas[index] = Hashed::new(replica);
        }
        let mut leases = LeaseHolder::new(HolderOptions { mutation, ..HolderOptions::default() }, 0);
        leases.record_miss(0, &key(), 0);
        leases.record_miss(0, &key(), 0);
        let left = LeaseBounds { polls: bounds.polls + 1, ..bounds };
        self.state.holder = Some(Hashed::new(Holder { leases, clock: HolderClock::new(mutation), true_micros: 0, left }));
        self.lease_action(&LeaseAction::Poll);
        let is_early = |(&digest, message): (&u64, &Arc<LeaseMessage>)| {
            let (LeaseMessage::Request(index, _) | LeaseMessage::Response(index, _)) = **message;
            (index < bounds.issued).then_some(digest)
        };
        while let Some(message) = self.state.lease_network.iter().find_map(is_early) {
            self.lease_action(&LeaseAction::Deliver(message));
        }
    }

    /// Returns `None` if the action would do nothing.
    pub(super) fn lease_action(&mut self, action: &LeaseAction) -> Option<()> {
        let mut holder = self.state.holder.as_ref()?.value.clone();
        let now = holder.now();
        match action {
            LeaseAction::Deliver(message) => match &*self.state.lease_network.remove(message)? {
                LeaseMessage::Request(index, request) => return self.deliver_lease_request(*index, request.clone()),
                LeaseMessage::Response(index, response) => self.send_requests(holder.leases.handle(now, member(*index), response.clone())),
            },
            LeaseAction::Read => {
                holder.left.reads -= 1;
                self.state.history.on_invret(READER, Op::Get, holder.read()?).ok()?;
            }
            LeaseAction::Tick => {
                holder.left.ticks -= 1;
                holder.true_micros += TICK_MICROS;
                for index in 0..self.state.replicas.len() {
                    self.poll_acceptor(index, self.state.replicas[index].value.clone(), holder.true_micros);
                }
            }
            LeaseAction::Poll => {
                holder.left.polls -= 1;
                let requests = holder.leases.poll(now, |_| Some(Arc::clone(&self.state.council)));
                if requests.is_empty() {
                    return None;
                }
                self.send_requests(requests);
            }
            LeaseAction::Restart => {
                holder.left.restarts -= 1;
                let mut replica = self.state.replicas[0].value.clone();
                start_acceptor(&mut replica, 0, holder.true_micros, self.cluster.mutation);
                self.state.replicas[0] = Hashed::new(replica);
            }
        }
        self.state.holder = Some(Hashed::new(holder));
        Some(())
    }

    fn deliver_lease_request(&mut self, index: usize, request: LeaseRequest) -> Option<()> {
        let now = self.true_micros();
        let mut replica = self.state.replicas[index].value.clone();
        let tables = SlotTables::from(Arc::clone(&replica.known));
        for response in replica.acceptor.handle_lease(&replica.disk, Some(&tables), now, (HOLDER, Recipient::Holder), request) {
            self.send_lease_message(LeaseMessage::Response(index, response));
        }
        self.poll_acceptor(index, replica, now);
        Some(())
    }

    pub(super) fn true_micros(&self) -> u64 {
        self.state.holder.as_ref().map_or(0, |holder| holder.value.true_micros)
    }

    /// Polls an acceptor, and stores its new state. Its unparked requests return to the network, so anything may overtake them.
    pub(super) fn poll_acceptor(&mut self, index: usize, mut replica: Replica, now: u64) {
        let effects = replica.acceptor.poll_leases(now);
        self.state.replicas[index] = Hashed::new(replica);
        for (_, response) in effects.responses {
            self.send_lease_message(LeaseMessage::Response(index, response));
        }
        for unparked in effects.unparked {
            if let Recipient::Requester(requester) = unparked.to {
                self.send(member(index), requester, unparked.request);
            }
        }
    }

    fn send_requests(&mut self, requests: Vec<(Member, LeaseRequest)>) {
        for (to, request) in requests {
            self.send_lease_message(LeaseMessage::Request((to.node.0 - 1) as usize, request));
        }
    }

    fn send_lease_message(&mut self, message: LeaseMessage) {
        self.state.lease_network.insert(digest(&message), Arc::new(message));
    }
}

/// Replaces a replica's acceptor with that of its next run.
fn start_acceptor(replica: &mut Replica, index: usize, now: u64, mutation: Option<Mutation>) {
    let leased_before = if replica.runs == 0 { Vec::new() } else { vec![key().namespace] };
    replica.runs += 1;
    replica.acceptor = Acceptor::new(member(index), AcceptorOptions { mutation, ..AcceptorOptions::default() });
    replica.acceptor.start_leases(now, Incarnation(replica.runs), LeaseLimits::default(), leased_before);
    replica.acceptor.set_leased_namespaces(vec![key().namespace]);
}
