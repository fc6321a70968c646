//! Read leases in the simulation (Q23 to Q27). Some daemons read every key all the time, and what their leases serve joins the history.
//!
//! The further faults are clocks that drift, holders that are suspended, and links that lose all lease messages for a while.

use std::collections::BTreeMap;
use std::sync::Arc;

use isochrone_ident::{Incarnation, WallMicros};
use isochrone_quorum::internal::{HolderClock, HolderOptions, LeaseHolder, LeaseLimits, LeaseRequest, LeaseResponse, LeasedValue};
use isochrone_quorum::{Content, Envelope, KeyName, Member, Outcome, ProposalKind, ProposerId, Revision, SlotTables};

use crate::checker::history::{ClientOutcome, Record};
use crate::checker::node::{Reply, node_id};
use crate::checker::world::{Event, HEAL, NODES, World, key};

/// One unit of the simulation's time, for leases. A term has 200 of them.
const UNIT_MICROS: u64 = 10_000;
const READ_INTERVAL: u64 = 4;
const READS_END: u64 = HEAL + 600;
/// The linearizability search takes only so many operations of a key.
const SERIES_MAX: usize = 18;

pub(crate) enum LeaseEvent {
    Request { to: Member, from: Reply, request: LeaseRequest },
    Response { to: Reply, from: Member, response: LeaseResponse },
    Read,
    Suspend,
    BreakLinks,
}

struct Daemon {
    holder: LeaseHolder,
    clock: HolderClock,
    /// The speed of its clocks, in thousandths.
    rate: u64,
    is_reader: bool,
    suspended_until: u64,
    suspended_total: u64,
}

/// Consecutive leased reads of a key with the same result. The first and the last stand for all.
struct ReadSeries {
    value: LeasedValue,
    first: u64,
    last: u64,
}

#[derive(Default)]
pub(crate) struct Leases {
    daemons: Vec<Daemon>,
    /// Until when the link from a holder to an acceptor is broken.
    broken: BTreeMap<(usize, usize), u64>,
    reads: BTreeMap<KeyName, Vec<ReadSeries>>,
}

impl World {
    /// Turns leases on, before the simulation runs.
    pub(crate) fn with_leases(mut self) -> Self {
        self.clients.limit_operations(8);
        for index in 0..NODES {
            let daemon = self.new_daemon();
            self.leases.daemons.push(daemon);
            self.start_acceptor_leases(index, Vec::new());
            self.at(0, Event::Learn { node: index });
        }
        for _ in 0..self.rng.pick(&[0, 2, 8]) {
            self.at_random_time(Event::Lease(LeaseEvent::Suspend));
        }
        for _ in 0..self.rng.pick(&[0, 4, 16]) {
            self.at_random_time(Event::Lease(LeaseEvent::BreakLinks));
        }
        self.at(0, Event::Lease(LeaseEvent::Read));
        self
    }

    fn new_daemon(&mut self) -> Daemon {
        Daemon {
            holder: LeaseHolder::new(HolderOptions { mutation: self.mutation, ..HolderOptions::default() }, self.rng.next()),
            clock: HolderClock::new(self.mutation),
            rate: 960 + self.rng.below(81),
            is_reader: self.rng.chance(600),
            suspended_until: 0,
            suspended_total: 0,
        }
    }

    fn start_acceptor_leases(&mut self, index: usize, leased_before: Vec<isochrone_ident::Namespace>) {
        let now = self.acceptor_micros(index);
        let node = &mut self.nodes[index];
        node.acceptor.start_leases(now, Incarnation(node.boot), LeaseLimits::default(), leased_before);
        node.acceptor.set_leased_namespaces(vec![key(0).namespace]);
    }

    /// Call it when a daemon has restarted.
    pub(crate) fn restart_leases(&mut self, index: usize) {
        if index < self.leases.daemons.len() {
            self.leases.daemons[index] = self.new_daemon();
            self.start_acceptor_leases(index, vec![key(0).namespace]);
        }
    }

    fn acceptor_micros(&self, index: usize) -> u64 {
        self.now * UNIT_MICROS * self.leases.daemons[index].rate / 1000
    }

    /// The holder's time, or `None` while it does not run.
    fn holder_micros(&mut self, index: usize) -> Option<u64> {
        let wall = self.acceptor_micros(index);
        let daemon = &mut self.leases.daemons[index];
        if !self.nodes[index].is_up || self.now < daemon.suspended_until {
            return None;
        }
        Some(daemon.clock.now(wall - daemon.suspended_total * UNIT_MICROS * daemon.rate / 1000, WallMicros(wall)))
    }

    pub(crate) fn lease_event(&mut self, event: LeaseEvent) {
        match event {
            LeaseEvent::Request { to, from, request } => self.lease_request(to, from, request),
            LeaseEvent::Response { to: (index, boot), from, response } => {
                if let Some(now) = self.holder_micros(index).filter(|_| self.nodes[index].boot == boot) {
                    let requests = self.leases.daemons[index].holder.handle(now, from, response);
                    self.send_lease_requests(index, requests);
                }
            }
            LeaseEvent::Read => {
                for index in 0..NODES {
                    self.read_all_keys(index);
                    self.poll_acceptor_leases(index);
                }
                // Acceptors are polled until the last terms have expired.
                if self.now < READS_END + 1000 {
                    let interval = if self.now < READS_END { READ_INTERVAL } else { 50 };
                    self.at(self.now + interval, Event::Lease(LeaseEvent::Read));
                }
            }
            LeaseEvent::Suspend => {
                let length = self.rng.below(400);
                let daemon = &mut self.leases.daemons[self.rng.below(NODES as u64) as usize];
                if self.now >= daemon.suspended_until {
                    daemon.suspended_until = self.now + length;
                    daemon.suspended_total += length;
                }
            }
            LeaseEvent::BreakLinks => {
                let holder = self.rng.below(NODES as u64) as usize;
                for acceptor in 0..NODES {
                    if self.rng.chance(600) {
                        self.leases.broken.insert((holder, acceptor), self.now + self.rng.below(500));
                    }
                }
            }
        }
    }

    fn read_all_keys(&mut self, index: usize) {
        let Some(now) = self.holder_micros(index).filter(|_| self.now < READS_END) else { return };
        let daemon = &mut self.leases.daemons[index];
        for key in (0..self.clients.keys()).map(key).filter(|_| daemon.is_reader) {
            let Some(value) = daemon.holder.read(now, &key) else {
                daemon.holder.record_miss(now, &key, 0);
                continue;
            };
            self.report.leased_reads += 1;
            let series = self.leases.reads.entry(key).or_default();
            match series.last_mut().filter(|series| series.value == *value) {
                Some(series) => series.last = self.now,
                None => series.push(ReadSeries { value: value.clone(), first: self.now, last: self.now }),
            }
        }
        let requests = daemon.holder.poll(now, |_| Some(Arc::clone(&self.nodes[index].known)));
        self.send_lease_requests(index, requests);
    }

    fn is_broken(&self, holder: usize, acceptor: usize) -> bool {
        self.leases.broken.get(&(holder, acceptor)).is_some_and(|until| self.now < *until)
    }

    fn send_lease_requests(&mut self, index: usize, requests: Vec<(Member, LeaseRequest)>) {
        let from = (index, self.nodes[index].boot);
        for (to, request) in requests {
            if !self.is_broken(index, (to.node.0 - 1) as usize) {
                self.transmit(|| Event::Lease(LeaseEvent::Request { to, from, request: request.clone() }));
            }
        }
    }

    fn send_lease_response(&mut self, index: usize, to: Reply, response: &LeaseResponse) {
        let from = self.nodes[index].member();
        if !self.is_broken(to.0, index) {
            self.transmit(|| Event::Lease(LeaseEvent::Response { to, from, response: response.clone() }));
        }
    }

    fn lease_request(&mut self, to: Member, from: Reply, request: LeaseRequest) {
        let index = (to.node.0 - 1) as usize;
        let now = self.acceptor_micros(index);
        let node = &mut self.nodes[index];
        if !node.is_up || node.member() != to {
            return;
        }
        let holder = ProposerId { node: node_id(from.0), incarnation: Incarnation(from.1) };
        let known = SlotTables::from(Arc::clone(&node.known));
        for response in node.acceptor.handle_lease(&node.disk, Some(&known), now, (holder, from), request) {
            self.send_lease_response(index, from, &response);
        }
        self.poll_acceptor_leases(index);
    }

    pub(crate) fn poll_acceptor_leases(&mut self, index: usize) {
        if self.leases.daemons.is_empty() || !self.nodes[index].is_up {
            return;
        }
        let now = self.acceptor_micros(index);
        let effects = self.nodes[index].acceptor.poll_leases(now);
        for (to, response) in effects.responses {
            self.send_lease_response(index, to, &response);
        }
        for unparked in effects.unparked {
            self.request(self.nodes[index].member(), unparked.to, unparked.request);
        }
    }

    /// Adds the leased reads to the history.
    pub(crate) fn record_leased_reads(&mut self) {
        for (key, all) in std::mem::take(&mut self.leases.reads) {
            for ReadSeries { value, first, last } in all.into_iter().take(SERIES_MAX) {
                let content = value.value.map_or(Content::Tombstone, Content::Live);
                let envelope =
                    Envelope { revision: value.revision, content, fences: BTreeMap::new(), floor: 0, ring: Vec::new(), intent: None };
                let ended = ClientOutcome::Known(Outcome::Read((value.revision > Revision(0)).then(|| Arc::new(envelope))));
                for at in [first, last] {
                    self.history.push(Record {
                        key: key.clone(),
                        want: ProposalKind::Read,
                        invoked: at,
                        completed: at,
                        ended: ended.clone(),
                    });
                }
            }
        }
    }
}
