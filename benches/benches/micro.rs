//! Microbenchmarks of the hot functions in the pure crates, without network, disk or waiting. They show quickly whether a change has made
//! one slower. `--bin bench` measures the whole daemon.
//!
//! ```text
//! cargo bench -p benches --bench micro              all of them
//! cargo bench -p benches --bench micro -- quorum    those whose name contains "quorum"
//! ```
//!
//! Inputs are built outside the timed section. A sample is 100 calls, because one call can be faster than reading the clock. For the two
//! slow benchmarks, a sample is one call. Under `cargo test --benches`, each runs once and is not timed.

use isochrone_ident::{Hlc, Incarnation, NodeId, Version, WallMicros};

/// The fixed current time of all benchmarks, 2026-11-21.
const NOW: WallMicros = WallMicros(1_795_219_200_000_000);

fn main() {
    divan::main();
}

/// The id of daemon `number`. The ids are spread over the whole id space.
const fn node(number: u64) -> NodeId {
    NodeId((number as u128 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
}

/// The version of a write by daemon `number`, made `number` seconds after [`NOW`].
fn version(number: u64) -> Version {
    Version { hlc: Hlc::at(NOW.plus_millis(number * 1000)), node: node(number), incarnation: Incarnation(1) }
}

#[divan::bench_group(sample_size = 100)]
mod placement {
    use divan::{Bencher, black_box, black_box_drop};
    use isochrone_ident::{Namespace, Region, Slot};
    use isochrone_placement::{Candidate, Capacity, Class, RegionWeights, compute, slot_of};

    use super::node;

    /// A cluster of `nodes` nodes in five regions.
    fn cluster(nodes: u64) -> Vec<Candidate> {
        let region = |number| Region::new(&format!("region-{}", number % 5)).expect("letters, a dash and a digit");
        let candidate = |number| Candidate { node: node(number), region: region(number), zone: None, capacity: Capacity::default() };
        (0..nodes).map(candidate).collect()
    }

    #[divan::bench]
    fn a_key_of_40_bytes_finds_its_slot(bencher: Bencher<'_, '_>) {
        let ns = Namespace::new("data").expect("four letters");
        let key: &[u8; 40] = b"customers/7f3a91b2/orders/2026-11/000017";
        bencher.bench(|| slot_of(black_box(&ns), black_box(key)));
    }

    #[divan::bench]
    fn a_slot_finds_its_replicas(bencher: Bencher<'_, '_>) {
        let table = compute(&cluster(60), &RegionWeights::default(), 3, Class::Eventual);
        let mut hash = 0_u64;
        let scattered = || {
            hash = hash.wrapping_add(2_654_435_761);
            Slot::of_hash(hash)
        };
        bencher.with_inputs(scattered).bench_local_values(|slot| table.replicas(slot).for_each(black_box_drop));
    }

    #[divan::bench(sample_size = 1)]
    fn an_epoch_of_60_nodes_gets_its_table(bencher: Bencher<'_, '_>) {
        let (candidates, weights) = (cluster(60), RegionWeights::default());
        bencher.bench(|| compute(black_box(&candidates), &weights, 3, Class::Eventual));
    }
}

#[divan::bench_group(sample_size = 100)]
mod replica {
    use std::ops::Range;

    use bytes::Bytes;
    use divan::{Bencher, black_box};
    use isochrone_ident::{ClusterName, Kind};
    use isochrone_replica::{Actor, Change, ClusterTag, DigestKey, Fingerprint, Live, Record, Session, Stamp, Typed, TypedLimits};

    use super::{NOW, version};

    fn cluster() -> ClusterName {
        ClusterName::new("example").expect("seven letters")
    }

    /// A 1 KiB value written at daemon `number`.
    fn record(number: u64) -> Record {
        let live = Live { value: Bytes::from(vec![7; 1024]), content_type: Some("application/json".into()), expires_at: None };
        Record::live(version(number), live)
    }

    /// The set after daemon `number` has added `members`.
    fn set(current: Option<&Typed>, number: u64, members: Range<u32>) -> Typed {
        let add = members.map(|member| Bytes::from(format!("member-{member:05}"))).collect();
        let version = version(number);
        let actor = Actor { node: version.node, life: 1 };
        let stamp = Stamp { version, actor, now: version.hlc.wall(), skew_ms: 500, expires_at: None };
        let change = Change::UpdateSet { add, remove: Vec::new() };
        Typed::change(current, Kind::Set, &change, &stamp, &TypedLimits::default()).expect("fewer members than the limit").0
    }

    #[divan::bench]
    fn two_writes_of_a_key_merge(bencher: Bencher<'_, '_>) {
        let (earlier, later) = (record(1), record(2));
        let merge = |(ours, theirs): (Record, Record)| ours.merge(theirs).expect("two versions");
        bencher.with_inputs(|| (earlier.clone(), later.clone())).bench_values(merge);
    }

    #[divan::bench]
    fn a_session_token_of_3_daemons_is_read_and_pruned(bencher: Bencher<'_, '_>) {
        let tag = ClusterTag::of(&cluster());
        let mut session = Session::default();
        (1..=3).map(version).for_each(|version| session.note(version.node, version.hlc));
        let (token, stable) = (session.encode(tag), version(2).hlc);
        bencher.bench(|| {
            let mut session = Session::decode(black_box(&token), tag, NOW, 5000).expect("as it was given out");
            session.prune(stable);
            session
        });
    }

    /// Joins two replicas of a set, each of which has one member that the other lacks.
    #[divan::bench(sample_size = 1)]
    fn two_sets_of_1000_members_join(bencher: Bencher<'_, '_>) {
        let both = set(None, 1, 0..999);
        let (ours, theirs) = (set(Some(&both), 2, 999..1000), set(Some(&both), 3, 1000..1001));
        bencher.with_inputs(|| ours.clone()).bench_refs(|ours| assert_eq!(ours.join(&theirs), Ok(true), "a member was lacking"));
    }

    #[divan::bench]
    fn a_row_of_1_kib_gets_its_fingerprint(bencher: Bencher<'_, '_>) {
        let (key, name, state) = (DigestKey::of(&cluster()), [1; 46], [7; 1024]);
        bencher.bench(|| Fingerprint::of(key, black_box(&name), black_box(&state)));
    }
}

#[divan::bench_group(sample_size = 100)]
mod quorum {
    use std::assert_matches;
    use std::collections::{BTreeMap, VecDeque};
    use std::sync::Arc;

    use bytes::Bytes;
    use divan::Bencher;
    use isochrone_ident::{Epoch, Incarnation, Key, Namespace, Slot, StoreId, WallMicros};
    use isochrone_quorum::{
        Accepted, Acceptor, AcceptorOptions, AcceptorRequest, AcceptorResponse, Act, Answer, Ballot, Change, Configuration, Content,
        Envelope, Expect, KeyName, KeyState, Member, OperationId, Outcome, Output, Phase, ProposalKind, Proposer, ProposerId,
        ProposerOptions, Request, RequestId, Revision, SlotState, TableHash, Tag, Value, Verdict, View,
    };

    use super::{NOW, node};

    /// The number of keys that the proposer writes round-robin, each once per second.
    const KEYS: u64 = 10_000;
    const ME: ProposerId = ProposerId { node: node(1), incarnation: Incarnation(1) };

    fn slot() -> Slot {
        Slot::of_hash(77)
    }

    fn member(number: u64) -> Member {
        Member { node: node(number), store: StoreId(u128::from(number)) }
    }

    fn configuration() -> Arc<Configuration> {
        Arc::new(Configuration::first(slot(), TableHash(1), (1..=3).map(member)))
    }

    fn key(number: u64) -> KeyName {
        let key = Key::new(format!("accounts/{number:016}")).expect("25 bytes");
        KeyName { namespace: Namespace::new("strong").expect("six letters"), key }
    }

    fn value(written: WallMicros) -> Value {
        Value { bytes: Bytes::from_static(&[7; 256]), content_type: None, expires: None, written }
    }

    /// The accepted record of a key's write number `write`.
    fn accepted(write: u64) -> Accepted {
        let ballot = Ballot::of_key(write * 2, ME);
        let (revision, content) = (Revision(ballot.counter), Content::Live(value(NOW)));
        let envelope = Envelope { revision, content, fences: BTreeMap::new(), floor: 0, ring: Vec::new(), intent: None };
        Accepted { ballot, envelope: Arc::new(envelope) }
    }

    /// A store in which every key has the same state.
    struct Store(KeyState);

    impl View for Store {
        fn slot(&self, _: Slot) -> Option<SlotState> {
            Some(SlotState { phase: Phase::stable(Epoch(0)), joined: Some(Epoch(0)), floor: 0, promised: Ballot::NONE })
        }

        fn key(&self, _: Slot, _: &KeyName) -> Option<KeyState> {
            Some(self.0.clone())
        }

        /// Only listings call this.
        fn walk(&self, _: Slot, _: Option<&KeyName>, _: &mut dyn FnMut(KeyName, KeyState) -> bool) {}
    }

    /// Measures how long an acceptor with no pending syncs takes to handle a request for a key that has been written once.
    fn bench_acceptor(bencher: Bencher<'_, '_>, ask: AcceptorRequest) {
        let (configuration, first) = (configuration(), accepted(1));
        let store = Store(KeyState { promised: first.ballot, accepted: Some(first) });
        let writes = !ask.is_read_only();
        let request = Request { scope: configuration.scope(), tag: Tag::default(), ask };
        let acceptor = Acceptor::new(member(1), AcceptorOptions::default());
        bencher.with_inputs(|| (acceptor.clone(), request.clone())).bench_values(|(mut acceptor, request)| {
            let effects = acceptor.take(&store, Some(&configuration), (), request);
            assert_eq!(effects.place.is_some(), writes, "what is not refused is written");
            (acceptor, effects)
        });
    }

    #[divan::bench]
    fn an_acceptor_takes_an_accept(bencher: Bencher<'_, '_>) {
        bench_acceptor(bencher, AcceptorRequest::Accept { key: key(1), record: accepted(2), next: Some(accepted(3).ballot) });
    }

    #[divan::bench]
    fn an_acceptor_answers_a_read(bencher: Bencher<'_, '_>) {
        bench_acceptor(bencher, AcceptorRequest::Read { key: key(1), known: Ballot::NONE });
    }

    /// A client's write and its arrival time.
    struct Write {
        now: WallMicros,
        operation: OperationId,
        key: KeyName,
        want: ProposalKind,
    }

    /// Builds write `number`. By the time its key is written again, its retry window has passed and it is dropped from the register.
    fn write(number: u64) -> Write {
        let now = WallMicros(NOW.0 + number * 1_000_000 / KEYS);
        let id = RequestId { nonce: u128::from(number), print: 0, until: now };
        let want = ProposalKind::Change(Change { id, expect: Expect::Anything, fence: None, act: Act::Put(value(now)) });
        Write { now, operation: OperationId(number), key: key(number % KEYS), want }
    }

    /// The response of an acceptor that grants the request.
    fn grant(from: Member, request: &Request) -> Answer {
        let told = match request.ask {
            AcceptorRequest::Prepare { .. } => AcceptorResponse::Promised { accepted: None, floor: 0 },
            _ => AcceptorResponse::Accepted { promised_next: true },
        };
        Answer { from, tag: request.tag, told }
    }

    /// Drives a write to completion, with acceptors that all agree immediately.
    fn finish(proposer: &mut Proposer, write: Write) {
        let Write { now, operation, key, want } = write;
        let mut outputs = VecDeque::from(proposer.submit(now, operation, slot(), key, want.into()));
        while let Some(output) = outputs.pop_front() {
            match output {
                Output::Send { to, request } => outputs.extend(proposer.answer(now, grant(to, &request))),
                Output::Done { result, .. } => assert_matches!(result, Ok(Outcome::Written(Verdict::Applied { .. })), "{result:?}"),
                _ => {}
            }
        }
        assert_eq!(proposer.pending(), 0, "it has ended");
    }

    #[divan::bench]
    fn a_warm_write_comes_to_its_outcome(bencher: Bencher<'_, '_>) {
        let mut proposer = Proposer::new(ME, ProposerOptions::default(), 7);
        proposer.configure(NOW, configuration());
        (0..KEYS).map(write).for_each(|write| finish(&mut proposer, write));
        assert!((0..KEYS).all(|number| proposer.is_warm(slot(), &key(number))));
        let mut number = KEYS;
        let next = || {
            number += 1;
            write(number)
        };
        bencher.with_inputs(next).bench_local_values(|write| finish(&mut proposer, write));
    }
}
