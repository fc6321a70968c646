//! A slot in which a namespace has a table of its own (Q21).

use std::assert_matches;
use std::cell::Cell;
use std::sync::Arc;

use isochrone_ident::{Incarnation, Key, Namespace, NodeId, Slot, StoreId, WallMicros};
use isochrone_quorum::{
    Acceptor, AcceptorOptions, AcceptorRequest, AcceptorResponse, Answer, Ballot, Configuration, Effects, KeyName, KeyState, Member,
    OperationId, Output, OwnTables, Proposal, Proposer, ProposerId, ProposerOptions, Request, RequestId, SlotState, SlotTables, TableHash,
    Tag, View, Why,
};

use crate::support::Disk;

const ME: u8 = 0;

fn member(number: u8) -> Member {
    Member { node: NodeId(number.into()), store: StoreId(number.into()) }
}

fn key(ns: &str) -> KeyName {
    KeyName { namespace: Namespace::new(ns).expect("a name"), key: Key::new("k").expect("a key") }
}

fn tables_of(default: Configuration, own: &Configuration) -> Arc<SlotTables> {
    Arc::new(SlotTables::new(Arc::new(default), OwnTables::from_iter([key("own").namespace]), |_| Arc::new(own.clone())))
}

fn first(default: [u8; 3], own: [u8; 3]) -> Arc<SlotTables> {
    let configuration = |table, members: [u8; 3]| Configuration::first(Slot::of_hash(1), TableHash(table), members.map(member));
    tables_of(configuration(1, default), &configuration(2, own))
}

/// The tables after a complete move.
fn moved(tables: &SlotTables, default: [u8; 3], own: [u8; 3]) -> Arc<SlotTables> {
    let after = |before: &Configuration, members: [u8; 3]| {
        before.begin(before.table, members.map(member)).and_then(|joint| joint.complete()).expect("a move")
    };
    tables_of(after(tables.default_table(), default), &after(tables.of_key(&key("own")), own))
}

/// An acceptor whose disk syncs at once, and counts its scans.
struct Replica {
    acceptor: Acceptor<()>,
    disk: CountingDisk,
}

#[derive(Default)]
struct CountingDisk(Disk, Cell<usize>);

impl View for CountingDisk {
    fn slot(&self, slot: Slot) -> Option<SlotState> {
        self.0.slot(slot)
    }

    fn key(&self, slot: Slot, key: &KeyName) -> Option<KeyState> {
        self.0.key(slot, key)
    }

    fn walk(&self, slot: Slot, after: Option<&KeyName>, visit: &mut dyn FnMut(KeyName, KeyState) -> bool) {
        self.1.set(self.1.get() + 1);
        self.0.walk(slot, after, visit);
    }
}

impl Replica {
    fn new(number: u8) -> Self {
        Self { acceptor: Acceptor::new(member(number), AcceptorOptions::default()), disk: CountingDisk::default() }
    }

    /// It holds a promise for the key of each table that it is in.
    fn with_keys(number: u8, tables: &Arc<SlotTables>) -> Self {
        let mut replica = Self::new(number);
        for key in [key("default"), key("own")] {
            let scope = tables.of_key(&key).scope();
            let ask = AcceptorRequest::Prepare { key, ballot: Ballot::of_key(0, ProposerId::default()) };
            replica.respond(tables, Request { scope, tag: Tag::default(), ask });
        }
        replica
    }

    fn sync(&mut self, effects: Effects<()>) -> Vec<Answer> {
        effects.rows.into_iter().for_each(|row| self.disk.0.apply(row));
        let synced = effects.place.map(|place| self.acceptor.synced(place)).unwrap_or_default();
        effects.answers.into_iter().chain(synced).map(|((), answer)| answer).collect()
    }

    fn respond(&mut self, tables: &Arc<SlotTables>, request: Request) -> Answer {
        let effects = self.acceptor.handle(&self.disk, Some(tables), (), request);
        self.sync(effects).pop().expect("a response")
    }

    /// Returns the namespaces of the keys that are left.
    fn adopt(&mut self, tables: &Arc<SlotTables>) -> Vec<String> {
        let effects = self.acceptor.adopt_tables(&self.disk, tables);
        self.sync(effects);
        self.disk.0.keys.keys().map(|key| key.namespace.to_string()).collect()
    }
}

#[test]
fn q21_a_replica_keeps_the_keys_of_exactly_the_tables_that_it_never_left() {
    let with = [ME, 1, 2];
    let without = [1, 2, 3];
    let start = first(with, with);
    for (default, own, kept) in
        [(with, with, &["default", "own"][..]), (with, without, &["default"]), (without, with, &["own"]), (without, without, &[])]
    {
        let between = moved(&start, default, own);
        assert_eq!(Replica::with_keys(ME, &start).adopt(&between), kept);
        // It was down in between, and is back in both sets.
        let back = moved(&between, with, with);
        assert_eq!(Replica::with_keys(ME, &start).adopt(&back), kept);
        let disk = Replica::with_keys(ME, &start).disk;
        assert_eq!(Replica { disk, ..Replica::new(ME) }.adopt(&back), kept, "after a restart");
    }
}

#[test]
fn q21_an_epoch_in_which_a_replica_leaves_no_table_reads_none_of_its_keys() {
    let start = first([ME, 1, 2], [1, 2, 3]);
    let mut replica = Replica::with_keys(ME, &start);
    assert_eq!(replica.adopt(&moved(&start, [ME, 1, 3], [1, 2, 4])), ["default"]);
    assert_eq!(replica.disk.1.get(), 0);
}

#[test]
fn q21_a_request_concerns_only_its_own_table() {
    let tables = first([ME, 1, 2], [ME, 2, 3]);
    for name in [key("default"), key("own")] {
        let list = Request { scope: tables.of_key(&name).scope(), tag: Tag::default(), ask: AcceptorRequest::List { after: None } };
        let AcceptorResponse::Page { keys, .. } = Replica::with_keys(ME, &tables).respond(&tables, list).told else { panic!("no page") };
        assert_eq!(Vec::from_iter(keys.into_iter().map(|(key, _)| key)), [name]);
    }
    let ask = AcceptorRequest::Read { key: key("own"), known: Ballot::NONE };
    for (number, expected) in [(1, Why::NotMember), (ME, Why::Table)] {
        let read = Request { scope: tables.default_table().scope(), tag: Tag::default(), ask: ask.clone() };
        let response = Replica::new(number).respond(&tables, read).told;
        assert_matches!(response, AcceptorResponse::Refused(nack) if nack.why == expected, "{response:?}");
    }
}

#[test]
fn q21_a_slot_promise_grants_no_key_of_another_table() {
    let tables = first([ME, 1, 2], [ME, 1, 2]);
    let slot = Slot::of_hash(1);
    let now = WallMicros(0);
    let mut proposer = Proposer::new(ProposerId { node: NodeId(9), incarnation: Incarnation(1) }, ProposerOptions::default(), 1);
    proposer.configure_tables(now, Arc::clone(&tables));
    for output in proposer.acquire(slot) {
        if let Output::Send { to, request } = output {
            proposer.answer(now, Replica::new(to.node.0 as u8).respond(&tables, request));
        }
    }
    assert!(proposer.is_warm(slot, &key("default")) && !proposer.is_warm(slot, &key("own")));
    let rewrite = Proposal::rewrite(RequestId { nonce: 1, print: 0, until: now });
    let first = proposer.submit(now, OperationId(1), slot, key("own"), rewrite).remove(0);
    assert_matches!(first, Output::Send { request: Request { ask: AcceptorRequest::Prepare { .. }, .. }, .. }, "{first:?}");
}
