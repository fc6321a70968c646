//! Lets a large record travel to this daemon once, however many acceptors and reads there are (Q22).
//!
//! A read names the ballot of a record that is already here, and acceptors that still hold it do not send it again. Otherwise one request
//! per key may return the record: the *fetch*. The other requests get only the ballot, and wait for the fetch.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use foldhash::fast::RandomState;
use isochrone_ident::{Namespace, NodeId, lock};
use isochrone_quorum::{Accepted, AcceptorRequest, AcceptorResponse, Answer, Ballot, KeyName, KeyState, Member, Request, Tag};
use moka::sync::Cache;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::links::LinkMessage;
use super::outbox::LinkOutbox;
use super::routing::hedge_delay;
use super::timers::DueWork;
use super::{QuorumEngine, QuorumWork};
use crate::cluster::format::REMOTE_CACHING;
use crate::options::Mutation;
use crate::wire;

/// A smaller record fits into the packet of its response anyway.
const RECORD_BYTES_MIN: usize = 1 << 10;
/// With more fetches than this, most have been lost, and all are dropped. Their reads continue after a timeout.
const FETCHES_MAX: usize = 16_384;

/// An acceptor's response to a read, in place of a large record.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct BallotResponse {
    pub(super) from: Member,
    tag: Tag,
    ballot: Ballot,
    /// The size of the record.
    bytes: u32,
}

/// A request in flight that may return a record.
struct RecordFetch {
    request: (Tag, NodeId),
    /// When it is late, unless the record is large.
    due: Instant,
    waiting: Vec<BallotResponse>,
}

#[derive(Default)]
struct RecordFetches {
    by_key: BTreeMap<KeyName, RecordFetch>,
    keys: BTreeMap<(Tag, NodeId), KeyName>,
}

pub(super) struct ReadRecords {
    cache: Cache<KeyName, Accepted, RandomState>,
    fetches: Mutex<RecordFetches>,
}

impl ReadRecords {
    pub(super) fn new(bytes_max: usize) -> Self {
        let weigh =
            |key: &KeyName, record: &Accepted| u32::try_from(key.key.as_bytes().len() + record.envelope.bytes()).unwrap_or(u32::MAX);
        let cache = Cache::builder().max_capacity(bytes_max as u64).weigher(weigh).build_with_hasher(RandomState::default());
        Self { cache, fetches: Mutex::default() }
    }

    pub(super) fn get(&self, key: &KeyName) -> Option<Accepted> {
        self.cache.get(key)
    }

    pub(super) fn drop_namespace(&self, ns: &Namespace) {
        self.cache.iter().filter(|(key, _)| key.namespace == *ns).for_each(|(key, _)| self.cache.invalidate(&*key));
    }
}

impl RecordFetches {
    /// Makes a request the key's fetch. It takes over the responses that wait for an earlier one.
    fn begin(&mut self, key: &KeyName, request: (Tag, NodeId), due: Instant) {
        if self.keys.len() >= FETCHES_MAX {
            *self = Self::default();
        }
        let waiting = self.by_key.remove(key).map(|earlier| earlier.waiting).unwrap_or_default();
        self.keys.insert(request, key.clone());
        self.by_key.insert(key.clone(), RecordFetch { request, due, waiting });
    }
}

fn large_record(response: &AcceptorResponse) -> Option<&Accepted> {
    let AcceptorResponse::Shown { state, .. } = response else { return None };
    state.accepted.as_ref().filter(|record| record.envelope.bytes() >= RECORD_BYTES_MIN)
}

impl BallotResponse {
    /// The full response. The proposer needs no record that is below the highest one that it has.
    fn with_record(self, accepted: Option<Accepted>) -> QuorumWork {
        let told = AcceptorResponse::Shown { state: KeyState { promised: self.ballot, accepted }, floor: 0 };
        QuorumWork::Response(Answer { from: self.from, tag: self.tag, told })
    }
}

impl QuorumEngine {
    /// Sends a request of the proposer to a peer.
    pub(super) fn send_for_proposer(&self, to: Member, request: &Request) {
        let AcceptorRequest::Read { key, .. } = &request.ask else { return self.send(to.node, request, false) };
        if Mutation::RecordFromEach.is_planted(self.mutation) {
            return self.send(to.node, request, false);
        }
        let mut fetches = lock(&self.read_records.fetches);
        // A fetch that is long overdue was lost, or it is so large that reads wait for it.
        let is_fetching =
            fetches.by_key.get(key).is_some_and(|fetch| !fetch.waiting.is_empty() || Instant::now() < fetch.due + self.step());
        if !is_fetching && let Some(micros) = self.round_trip_micros(to.node) {
            fetches.begin(key, (request.tag, to.node), Instant::now() + hedge_delay(micros));
        }
        drop(fetches);
        let can_omit_record = self.format.load(Ordering::Acquire) >= REMOTE_CACHING;
        if is_fetching && can_omit_record {
            self.send_message(to.node, &LinkMessage::<(), (), _>::Ballot(request), false);
        } else {
            self.send(to.node, request, false);
        }
    }

    /// Sends an acceptor's response to a peer that wants no large record.
    pub(super) fn reply_without_record(&self, outbox: &LinkOutbox, response: &Answer) {
        let Some(record) = large_record(&response.told) else { return self.reply(outbox, response) };
        let bytes = u32::try_from(record.envelope.bytes()).unwrap_or(u32::MAX);
        let ballot = BallotResponse { from: response.from, tag: response.tag, ballot: record.ballot, bytes };
        self.meters.sent(wire::with_encoded(&LinkMessage::<(), (), _>::Ballot(ballot), |message| outbox.push(message)));
    }

    /// Returns the full response if its record is here. Otherwise waits for the key's fetch, or fetches the record from the sender.
    pub(super) fn complete_ballot(&self, response: BallotResponse) -> Option<QuorumWork> {
        let (request, highest) = lock(&self.proposer).read_of(response.tag)?;
        let key = request.ask.key()?;
        if highest.as_ref().is_some_and(|highest| highest.ballot > response.ballot) {
            return Some(response.with_record(None));
        }
        // Held from the lookup on, so that the fetch cannot end unnoticed.
        let mut fetches = lock(&self.read_records.fetches);
        if let Some(record) = highest.into_iter().chain(self.read_records.get(key)).find(|record| record.ballot == response.ballot) {
            return Some(response.with_record(Some(record)));
        }
        let now = Instant::now();
        let transfer = self.transfer_time(response.bytes as usize);
        if let Some(fetch) = fetches.by_key.get_mut(key).filter(|fetch| now < fetch.due + transfer) {
            if fetch.waiting.len() < self.options.queue {
                fetch.waiting.push(response);
            }
            let until = fetch.due + transfer;
            drop(fetches);
            // If the fetch is lost, the response to this repetition starts another.
            self.timers.at(until, DueWork::Hedge { to: response.from, request: Box::new(request) });
            return None;
        }
        let delay = self.round_trip_micros(response.from.node).map_or(Duration::ZERO, hedge_delay);
        fetches.begin(key, (response.tag, response.from.node), now + delay);
        drop(fetches);
        self.send(response.from.node, &request, false);
        None
    }

    /// Call this with each response for the proposer, before that gets it.
    pub(super) fn end_fetch(&self, response: &Answer, work: &mut VecDeque<QuorumWork>) {
        if !matches!(response.told, AcceptorResponse::Shown { .. } | AcceptorResponse::Known | AcceptorResponse::Refused(_)) {
            return;
        }
        let request = (response.tag, response.from.node);
        let record = large_record(&response.told);
        let mut fetches = lock(&self.read_records.fetches);
        let Some(key) = fetches.keys.remove(&request) else { return };
        if let Some(record) = record {
            self.read_records.cache.insert(key.clone(), record.clone());
        }
        let Entry::Occupied(fetch) = fetches.by_key.entry(key) else { return };
        if fetch.get().request != request {
            return;
        }
        let waiting = fetch.remove().waiting;
        drop(fetches);
        for ballot in waiting {
            match record.filter(|record| record.ballot == ballot.ballot) {
                Some(record) => work.push_back(ballot.with_record(Some(record.clone()))),
                None => work.extend(self.complete_ballot(ballot)),
            }
        }
    }
}
