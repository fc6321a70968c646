//! Scripted histories of read leases: orders of messages that random seeds do not find, and which keys get a lease.

use std::sync::Arc;

use isochrone_ident::{Incarnation, NodeId};
use isochrone_quorum::internal::{
    HolderOptions, LEASED_VALUE_BYTES_MAX, LeaseHolder, LeaseLimits, LeaseRequest, LeaseResponse, RENEW_MICROS, TERM_MICROS,
};
use isochrone_quorum::{Member, Mutation, ProposerId, Request, SlotTables, Tag};

use crate::checker::harness::{Harness, accept, assert_detects, ballot, live, member, record};
use crate::checker::world::key;

const HOLDER: ProposerId = ProposerId { node: NodeId(99), incarnation: Incarnation(1) };
const REPLICAS: [usize; 3] = [0, 1, 2];

/// One holder beside the harness's acceptors. They share a clock.
struct Script<'a> {
    harness: &'a mut Harness,
    holder: LeaseHolder,
    now: u64,
    last_write: u8,
}

impl<'a> Script<'a> {
    fn new(harness: &'a mut Harness, options: HolderOptions) -> Self {
        for (disk, acceptor) in &mut harness.nodes[..REPLICAS.len()] {
            acceptor.start_leases(0, Incarnation(1), LeaseLimits::default(), Vec::new());
            acceptor.set_leased_namespaces(vec![key(0).namespace]);
            let effects = acceptor.adopt(disk, &harness.configuration);
            effects.rows.into_iter().for_each(|row| disk.apply(row));
            acceptor.synced(effects.place.expect("the phase is stored"));
        }
        let holder = LeaseHolder::new(HolderOptions { mutation: harness.mutation, ..options }, 0);
        Self { harness, holder, now: 0, last_write: 0 }
    }

    fn poll(&mut self) -> Vec<(Member, LeaseRequest)> {
        self.holder.poll(self.now, |_| Some(Arc::clone(&self.harness.configuration)))
    }

    fn request(&mut self, index: usize, request: LeaseRequest) -> Vec<LeaseResponse> {
        let known = SlotTables::from(Arc::clone(&self.harness.configuration));
        let (disk, acceptor) = &mut self.harness.nodes[index];
        acceptor.handle_lease(disk, Some(&known), self.now, (HOLDER, (0, 0)), request)
    }

    /// Delivers the requests for these acceptors, and everything that follows from them.
    fn deliver(&mut self, requests: Vec<(Member, LeaseRequest)>, to: &[usize]) {
        for (acceptor, request) in requests {
            let Some(&index) = to.iter().find(|index| member(**index) == acceptor) else { continue };
            for response in self.request(index, request) {
                let requests = self.holder.handle(self.now, acceptor, response);
                self.deliver(requests, to);
            }
        }
    }

    /// Lets time pass, in which the holder reaches these acceptors.
    fn pass(&mut self, micros: u64, reached: &[usize]) {
        for _ in 0..micros / 10_000 {
            self.now += 10_000;
            let requests = self.poll();
            self.deliver(requests, reached);
        }
    }

    /// Reads like a daemon. Returns whether a lease served the read.
    fn read(&mut self, number: u64) -> bool {
        let is_leased = self.holder.read(self.now, &key(number)).is_some();
        if !is_leased {
            self.holder.record_miss(self.now, &key(number), 8);
        }
        is_leased
    }

    fn lease(&mut self, number: u64) -> bool {
        self.read(number);
        self.read(number);
        self.pass(10_000, &REPLICAS);
        self.read(number)
    }

    fn next_write(&mut self) -> Request {
        self.last_write += 1;
        let ask = accept(&record(ballot(self.last_write.into(), 0), live(self.last_write)), None);
        Request { scope: self.harness.configuration.scope(), tag: Tag::default(), ask }
    }

    /// Sends a write that a lease blocks, and returns the revocation.
    fn park(&mut self, index: usize, write: &Request) -> LeaseResponse {
        let (disk, acceptor) = &mut self.harness.nodes[index];
        assert!(acceptor.take(disk, Some(&self.harness.configuration), (0, 0), write.clone()).rows.is_empty());
        acceptor.poll_leases(self.now).responses.remove(0).1
    }

    /// Returns whether the acceptor has resumed a parked write.
    fn resume(&mut self, index: usize) -> bool {
        let unparked = self.harness.nodes[index].1.poll_leases(self.now).unparked;
        unparked.into_iter().map(|unparked| self.harness.request(index, unparked.request)).count() > 0
    }

    /// Writes key 0 at all replicas, after a release.
    fn write(&mut self) {
        let releases = self.holder.release(self.now, &key(0));
        self.deliver(releases, &REPLICAS);
        let write = self.next_write();
        for index in REPLICAS {
            self.harness.request(index, write.clone());
        }
    }
}

#[test]
fn q24_a_vote_that_its_revocation_has_overtaken_does_not_count() {
    assert_detects(Mutation::CountReleasedVote, |harness| {
        let mut script = Script::new(harness, HolderOptions::default());
        script.read(0);
        script.read(0);
        let requests = script.poll();
        let late = script.request(2, requests[2].1.clone()).remove(0);
        script.deliver(requests, &[0, 1]);
        let write = script.next_write();
        let revocation = script.park(2, &write);
        let release = script.holder.handle(0, member(2), revocation);
        script.deliver(release, &[2]);
        assert!(script.resume(2));
        script.holder.handle(0, member(2), late);

        script.park(0, &write);
        script.pass(TERM_MICROS, &[1, 2]);
        assert!(script.resume(0), "a quorum has accepted the write");
        !script.read(0)
    });
}

#[test]
fn q25_a_holder_that_renews_but_never_releases_blocks_a_write_for_one_term() {
    let mut harness = Harness::new(None);
    let mut script = Script::new(&mut harness, HolderOptions::default());
    assert!(script.lease(0));
    let write = script.next_write();
    let revocation = script.park(0, &write);
    for _ in 0..TERM_MICROS / RENEW_MICROS - 1 {
        script.now += RENEW_MICROS;
        assert!(script.request(0, LeaseRequest::Renew { sent_micros: script.now }).contains(&revocation), "it may have been lost");
        assert!(!script.resume(0));
    }
    script.now += RENEW_MICROS;
    assert!(script.resume(0));
}

#[test]
fn one_message_to_each_replica_renews_all_leases() {
    let mut harness = Harness::new(None);
    let mut script = Script::new(&mut harness, HolderOptions::default());
    assert!((0..20).all(|number| script.lease(number)));
    for _ in 0..10 {
        script.now += RENEW_MICROS;
        let renewals = script.poll();
        assert_eq!(renewals.len(), REPLICAS.len());
        script.deliver(renewals, &REPLICAS);
        assert!((0..20).all(|number| script.read(number)));
    }
}

#[test]
fn a_scan_and_a_large_value_get_no_lease_and_an_idle_key_loses_its_own() {
    let mut harness = Harness::new(None);
    let mut script = Script::new(&mut harness, HolderOptions::default());
    for number in 1..100 {
        script.read(number);
    }
    for _ in 0..2 {
        script.holder.record_miss(0, &key(100), LEASED_VALUE_BYTES_MAX + 1);
    }
    assert_eq!(script.poll(), []);

    assert!(script.lease(0));
    script.pass(11_000_000, &REPLICAS);
    assert_eq!((script.holder.key_count(), script.holder.poll_at()), (0, None));
}

#[test]
fn a_holder_stays_within_its_memory() {
    let mut harness = Harness::new(None);
    let mut script = Script::new(&mut harness, HolderOptions { bytes_max: 2_000, ..HolderOptions::default() });
    assert_eq!((0..10).filter(|number| script.lease(*number)).count(), 3);
}

#[test]
fn a_key_that_is_written_often_is_not_leased_until_it_calms_down() {
    let leased_share = |write_interval_micros| {
        let mut harness = Harness::new(None);
        let mut script = Script::new(&mut harness, HolderOptions::default());
        assert!(script.lease(0));
        let mut leased = 0;
        for _ in 0..50 {
            script.write();
            script.pass(write_interval_micros, &REPLICAS);
            leased += u32::from(script.read(0));
        }
        script.pass(9_000_000, &REPLICAS);
        assert!(script.read(0));
        leased
    };
    assert_eq!(leased_share(1_000_000), 50);
    assert!(leased_share(200_000) <= 5);
}
