//! Tests of an acceptor's responses while rows are unsynced, and of its listings (Q3, Q14c).

use std::assert_matches;

use isochrone_ident::StoreId;
use isochrone_quorum::{
    Acceptor, AcceptorOptions, AcceptorRequest, AcceptorResponse, Answer, Ballot, Configuration, Content, KeyName, Request, Row, TableHash,
    Tag, Value, WriteSequence,
};

use crate::checker::harness::{ballot, live, member, record};
use crate::checker::node::member_of;
use crate::checker::world::{key, slot};
use crate::support::Disk;

/// An acceptor whose disk syncs only when the test says so.
struct ManualSync {
    disk: Disk,
    acceptor: Acceptor<u32>,
    configuration: Configuration,
    pending: Vec<(WriteSequence, Vec<Row>)>,
    requests_sent: u32,
}

impl ManualSync {
    fn new(options: AcceptorOptions) -> Self {
        let acceptor = Acceptor::new(member_of(0, StoreId(1)), options);
        let configuration = Configuration::first(slot(), TableHash(1), (0..3).map(member));
        Self { disk: Disk::default(), acceptor, configuration, pending: Vec::new(), requests_sent: 0 }
    }

    /// Sends a request, numbered by `requests_sent`. Returns the response if it is immediate.
    fn ask(&mut self, ask: AcceptorRequest) -> Option<AcceptorResponse> {
        self.requests_sent += 1;
        let request = Request { scope: self.configuration.scope(), tag: Tag::default(), ask };
        let effects = self.acceptor.take(&self.disk, Some(&self.configuration), self.requests_sent, request);
        self.pending.extend(effects.place.map(|place| (place, effects.rows)));
        effects.answers.into_iter().next().map(|(_, answer)| answer.told)
    }

    /// Syncs the oldest group of rows. Returns the responses that this releases.
    fn sync(&mut self) -> Vec<(u32, Answer)> {
        let (place, rows) = self.pending.remove(0);
        rows.into_iter().for_each(|row| self.disk.apply(row));
        self.acceptor.synced(place)
    }

    fn put(&mut self, number: u64, counter: u64, content: Content) -> Option<AcceptorResponse> {
        let record = record(ballot(counter, 1), content);
        self.ask(AcceptorRequest::Accept { key: key(number), record, next: None })
    }

    /// Returns all pages of a listing, including unsynced keys.
    fn list(&mut self) -> Vec<Vec<KeyName>> {
        let mut pages: Vec<Vec<KeyName>> = Vec::new();
        loop {
            let after = pages.last().and_then(|page| page.last()).cloned();
            let told = match self.ask(AcceptorRequest::List { after }) {
                Some(told) => told,
                None => {
                    let mut answers = Vec::new();
                    while !self.pending.is_empty() {
                        answers.extend(self.sync());
                    }
                    answers.pop().expect("all is synced").1.told
                }
            };
            let AcceptorResponse::Page { keys, more, .. } = told else { panic!("{told:?}") };
            pages.push(keys.into_iter().map(|(key, _)| key).collect());
            if !more {
                return pages;
            }
        }
    }
}

fn numbers(completed: &[(u32, Answer)]) -> Vec<u32> {
    completed.iter().map(|(number, _)| *number).collect()
}

#[test]
fn q3_a_response_waits_only_for_the_unsynced_rows_that_it_depends_on() {
    let mut store = ManualSync::new(AcceptorOptions::default());
    store.ask(AcceptorRequest::Seal);
    store.sync();
    assert_eq!(store.put(1, 2, live(1)), None);
    assert_eq!(store.put(2, 2, live(2)), None);
    assert_eq!(store.ask(AcceptorRequest::Read { key: key(1), known: Ballot::NONE }), None, "the read depends on an unsynced row");
    assert!(
        matches!(store.ask(AcceptorRequest::Read { key: key(3), known: Ballot::NONE }), Some(AcceptorResponse::Shown { .. })),
        "the read depends on no unsynced row"
    );
    assert_eq!(store.acceptor.held(), 3);
    assert_eq!(numbers(&store.sync()), [2, 4], "the read of the first key does not wait for the second");
    assert_eq!(numbers(&store.sync()), [3]);
    assert_eq!(store.acceptor.held(), 0);
    assert_matches!(store.ask(AcceptorRequest::Read { key: key(1), known: Ballot::NONE }), Some(AcceptorResponse::Shown { .. }));
}

#[test]
fn q3_a_key_written_twice_stays_unsynced_until_the_second_sync() {
    let mut store = ManualSync::new(AcceptorOptions::default());
    store.put(1, 2, live(1));
    store.put(1, 4, live(2));
    store.sync();
    assert_eq!(store.ask(AcceptorRequest::Read { key: key(1), known: Ballot::NONE }), None);
    assert_eq!(numbers(&store.sync()), [2, 3]);
}

#[test]
fn q14_c_pages_are_bounded_in_bytes_and_hold_one_key_at_least() {
    let large = |kib: usize| Content::Live(Value { bytes: vec![7; kib << 10].into(), ..crate::checker::harness::value(1) });
    let mut store = ManualSync::new(AcceptorOptions { page_keys: 100, page_bytes: 10 << 10, ..AcceptorOptions::default() });
    for (number, kib) in [(1, 4), (2, 4), (3, 4), (4, 50), (5, 1), (6, 1)] {
        store.put(number, 2, large(kib));
    }
    let expected = [vec![key(1), key(2)], vec![key(3)], vec![key(4)], vec![key(5), key(6)]];
    assert_eq!(store.list(), expected, "nothing is synced yet");
    assert_eq!(store.list(), expected, "everything is synced");
}

#[test]
fn q14_c_a_listing_merges_synced_and_unsynced_rows() {
    let mut store = ManualSync::new(AcceptorOptions { page_keys: 2, ..AcceptorOptions::default() });
    for number in [1, 3, 5, 7] {
        store.put(number, 2, if number == 3 { Content::Tombstone } else { live(1) });
    }
    while !store.pending.is_empty() {
        store.sync();
    }
    store.put(0, 2, live(1));
    store.put(5, 4, live(2));
    store.ask(AcceptorRequest::SetFloor { floor: 2 });
    store.ask(AcceptorRequest::Erase { key: key(3), ballot: ballot(2, 1), floor: 2 });
    store.put(9, 4, live(1));
    assert_eq!(store.list(), [vec![key(0), key(1)], vec![key(5), key(7)], vec![key(9)]]);
}
