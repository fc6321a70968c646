//! Garbage collection of tombstones (Q16), in batches of keys from one slot. It needs every replica, so an unreachable replica delays it.
//!
//! ```text
//!   Reading: all n replicas hold the same tombstone, and it is past every retry window (a, b)
//!     ──> RaisingFloor: all n reject every ballot up to F (c) ──> Confirming: all n still hold it, with no promise above F
//!           ──> Erasing (d) ──> Ended
//! ```
//!
//! A replica that missed a key's last write would block its collection forever, because deleted keys are not written again. A collection
//! therefore reports the tombstones on which the replicas differ. The caller rewrites them unchanged
//! ([`Proposal::rewrite`](crate::Proposal::rewrite)), and a later collection finds them equal.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isochrone_ident::WallMicros;

use crate::{
    AcceptorRequest, AcceptorResponse, Answer, Ballot, Bounds, Configuration, Content, KeyName, KeyState, Member, Mutation, Request,
    Requester, RoundId, Tag, Votes,
};

/// Limits and timeouts of a collection.
#[derive(Debug, Clone, Copy)]
pub struct CollectorOptions {
    /// Limits on registers and on clock skew.
    pub bounds: Bounds,
    /// The interval after which unanswered requests are resent, in microseconds.
    pub resend_micros: u64,
    /// The number of resends before this collection is abandoned.
    pub resends: u32,
    /// A planted bug, for tests. Always `None` in production.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

impl Default for CollectorOptions {
    fn default() -> Self {
        Self { bounds: Bounds::default(), resend_micros: 500_000, resends: 8, mutation: None }
    }
}

/// An action that the caller must perform for a collector.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant)] // Nearly all are requests, which are sent at once.
pub enum CollectOutput {
    /// Send a request, and pass its response to [`Collector::answer`].
    Send {
        /// The recipient.
        to: Member,
        /// The request.
        request: Request,
    },
    /// Call [`Collector::late`] after this many microseconds.
    After {
        /// The delay.
        micros: u64,
    },
    /// The collection has ended.
    Ended {
        /// The number of keys that every replica has erased.
        forgotten: usize,
        /// Replicas that had not responded when the collection was abandoned.
        missing: BTreeSet<Member>,
        /// Keys that could be erased if all replicas held the same tombstone.
        apart: Vec<KeyName>,
    },
}

/// The maximum number of keys in one collection.
pub const COLLECTION_KEYS_MAX: usize = 4096;

/// A message's step is its stage times this, plus the key's index. This lets responses to an earlier stage be ignored.
const STAGE_STEPS: u32 = 1 << 24;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CollectionStage {
    Reading,
    RaisingFloor,
    Confirming,
    Erasing,
    Ended,
}

/// What the replicas have reported about a key in the current stage.
#[derive(Debug, Default)]
struct CollectionCandidate {
    ballot: Ballot,
    /// The highest counter, revision, token or floor reported for the key.
    floor: u64,
    states: BTreeMap<Member, KeyState>,
    /// The replicas that have responded in this stage.
    answered: Votes,
    erased: Votes,
}

/// The state machine of one collection: a batch of keys from one slot, in one STABLE configuration.
#[derive(Debug)]
pub struct Collector {
    id: RoundId,
    options: CollectorOptions,
    configuration: Arc<Configuration>,
    now: WallMicros,
    stage: CollectionStage,
    keys: Vec<(KeyName, CollectionCandidate)>,
    floor: u64,
    raised: Votes,
    /// The number of keys for which a response is still missing in this stage.
    pending_keys: usize,
    resends: u32,
    apart: Vec<KeyName>,
}

impl Collector {
    /// Creates a collection of the first [`COLLECTION_KEYS_MAX`] of `keys`. `number` must be unique among the collectors of this
    /// incarnation.
    #[must_use]
    pub fn new(number: u64, options: CollectorOptions, configuration: Arc<Configuration>, keys: Vec<KeyName>, now: WallMicros) -> Self {
        let keys: Vec<_> = keys.into_iter().take(COLLECTION_KEYS_MAX).map(|key| (key, CollectionCandidate::default())).collect();
        let (id, stage) = (RoundId::new(Requester::Collector, number), CollectionStage::Reading);
        let pending_keys = keys.len();
        Self { id, options, configuration, now, stage, keys, floor: 0, raised: Votes::NOBODY, pending_keys, resends: 0, apart: Vec::new() }
    }

    /// Returns the [`Tag::round`] of its messages.
    #[must_use]
    pub const fn round(&self) -> RoundId {
        self.id
    }

    /// Reads the keys from all replicas (Q16b). Ends immediately in JOINT, or if there are no keys.
    pub fn start(&mut self) -> Vec<CollectOutput> {
        let mut out = Vec::new();
        if self.configuration.phase.is_joint() || self.keys.is_empty() {
            self.end(&mut out);
        } else {
            self.send_requests(&mut out);
        }
        out
    }

    /// Handles the timer of [`CollectOutput::After`]. Resends unanswered requests, up to [`CollectorOptions::resends`] times.
    pub fn late(&mut self) -> Vec<CollectOutput> {
        let mut out = Vec::new();
        if self.stage == CollectionStage::Ended {
            return out;
        }
        self.resends += 1;
        if self.resends > self.options.resends {
            self.end(&mut out);
        } else {
            self.send_requests(&mut out);
        }
        out
    }

    /// Handles an acceptor's response.
    pub fn answer(&mut self, answer: Answer) -> Vec<CollectOutput> {
        let mut out = Vec::new();
        if answer.tag.round != self.id || answer.tag.step / STAGE_STEPS != self.stage as u32 {
            return out;
        }
        let at = (answer.tag.step % STAGE_STEPS) as usize;
        match (self.stage, answer.told) {
            (CollectionStage::Reading | CollectionStage::Confirming, AcceptorResponse::Shown { state, floor }) => {
                self.on_read(at, answer.from, state, floor, &mut out)
            }
            (CollectionStage::RaisingFloor, AcceptorResponse::Done { floor, .. }) => self.on_raised(answer.from, floor, &mut out),
            (CollectionStage::Erasing, response) => self.on_erased(at, answer.from, &response, &mut out),
            // The replica is in another phase or does not consider itself a member, so this collection ends.
            (_, AcceptorResponse::Refused(_)) => self.end(&mut out),
            _ => {}
        }
        out
    }

    fn on_read(&mut self, at: usize, from: Member, state: KeyState, floor: u64, out: &mut Vec<CollectOutput>) {
        if !self.record_response(at, from) {
            return;
        }
        let candidate = &mut self.keys[at].1;
        candidate.floor = candidate.floor.max(state.height()).max(floor);
        candidate.states.insert(from, state);
        if self.pending_keys > 0 {
            return;
        }
        let (stage, floor, now, options) = (self.stage, self.floor, self.now, self.options);
        if stage == CollectionStage::Reading {
            let apart = self.keys.iter().filter(|(_, candidate)| candidate.is_divergent(now, &options));
            self.apart = apart.map(|(key, _)| key.clone()).collect();
        }
        self.keys.retain_mut(|(_, candidate)| match stage {
            CollectionStage::Reading => candidate.is_forgettable(now, &options),
            _ => candidate.is_unchanged(floor),
        });
        if stage == CollectionStage::Reading {
            // Raise the floor only as far as the erased keys need. A floor voids every promise below it, including those of live keys.
            self.floor = self.keys.iter().map(|(_, candidate)| candidate.floor).max().unwrap_or(0);
        }
        let next = if stage == CollectionStage::Reading { CollectionStage::RaisingFloor } else { CollectionStage::Erasing };
        self.enter(next, out);
    }

    /// Records a response about a key in this stage. Returns false if the sender is not a member or the index is out of range.
    fn record_response(&mut self, at: usize, from: Member) -> bool {
        let vote = self.configuration.vote_of(from);
        let Some(before) = self.keys.get(at).map(|(_, candidate)| candidate.answered) else { return false };
        let after = before | vote;
        self.keys[at].1.answered = after;
        self.pending_keys -= usize::from(!self.is_all_replicas(before) && self.is_all_replicas(after));
        vote != Votes::NOBODY
    }

    fn on_raised(&mut self, from: Member, floor: u64, out: &mut Vec<CollectOutput>) {
        if floor >= self.floor || Mutation::NoFloor.is_planted(self.options.mutation) {
            self.raised |= self.configuration.vote_of(from);
        }
        if self.is_all_replicas(self.raised) {
            self.enter(CollectionStage::Confirming, out);
        }
    }

    fn on_erased(&mut self, at: usize, from: Member, response: &AcceptorResponse, out: &mut Vec<CollectOutput>) {
        if !self.record_response(at, from) {
            return;
        }
        if matches!(response, AcceptorResponse::Done { .. }) {
            self.keys[at].1.erased |= self.configuration.vote_of(from);
        }
        if self.pending_keys == 0 {
            self.end(out);
        }
    }

    fn enter(&mut self, stage: CollectionStage, out: &mut Vec<CollectOutput>) {
        if self.keys.is_empty() {
            return self.end(out);
        }
        self.stage = stage;
        for (_, candidate) in &mut self.keys {
            candidate.answered = Votes::NOBODY;
            if stage == CollectionStage::Confirming {
                candidate.states.clear();
            }
        }
        self.pending_keys = self.keys.len();
        self.send_requests(out);
    }

    /// Sends this stage's requests to the replicas that have not responded.
    fn send_requests(&self, out: &mut Vec<CollectOutput>) {
        let everybody = self.configuration.everybody();
        if self.stage == CollectionStage::RaisingFloor {
            let missing = self.configuration.those(everybody.without(self.raised));
            missing.for_each(|to| out.push(self.request(to, 0, AcceptorRequest::SetFloor { floor: self.floor })));
        } else {
            for (at, (key, candidate)) in self.keys.iter().enumerate() {
                let missing = self.configuration.those(everybody.without(candidate.answered));
                missing.for_each(|to| out.push(self.request(to, at, self.request_for(key, candidate))));
            }
        }
        out.push(CollectOutput::After { micros: self.options.resend_micros });
    }

    fn request_for(&self, key: &KeyName, candidate: &CollectionCandidate) -> AcceptorRequest {
        match self.stage {
            CollectionStage::Erasing => AcceptorRequest::Erase { key: key.clone(), ballot: candidate.ballot, floor: self.floor },
            _ => AcceptorRequest::Read { key: key.clone(), known: Ballot::NONE },
        }
    }

    fn request(&self, to: Member, at: usize, ask: AcceptorRequest) -> CollectOutput {
        let at = u32::try_from(at).unwrap_or(STAGE_STEPS - 1);
        let step = self.stage as u32 * STAGE_STEPS + at;
        CollectOutput::Send { to, request: Request { scope: self.configuration.scope(), tag: Tag { round: self.id, step }, ask } }
    }

    fn is_all_replicas(&self, votes: Votes) -> bool {
        if Mutation::ForgetByMajority.is_planted(self.options.mutation) {
            return self.configuration.is_quorum(votes);
        }
        votes.contains(self.configuration.everybody())
    }

    fn end(&mut self, out: &mut Vec<CollectOutput>) {
        if self.stage == CollectionStage::Ended {
            return;
        }
        let everybody = self.configuration.everybody();
        let unresponsive = |candidate: &CollectionCandidate| {
            everybody.without(if self.stage == CollectionStage::RaisingFloor { self.raised } else { candidate.answered })
        };
        let missing = self.keys.iter().fold(Votes::NOBODY, |missing, (_, candidate)| missing | unresponsive(candidate));
        let missing = self.configuration.those(missing).collect();
        let forgotten = self.keys.iter().filter(|(_, candidate)| candidate.erased.contains(everybody)).count();
        self.stage = CollectionStage::Ended;
        out.push(CollectOutput::Ended { forgotten, missing, apart: std::mem::take(&mut self.apart) });
    }
}

impl CollectionCandidate {
    /// Whether all replicas report the same ballot and its tombstone is past every retry window, or all hold only promises (Q16a, Q16b).
    fn is_forgettable(&mut self, now: WallMicros, options: &CollectorOptions) -> bool {
        let Some(first) = self.states.values().next() else { return false };
        self.ballot = first.ballot();
        let is_over = first.accepted.as_ref().is_none_or(|accepted| {
            if Mutation::ForgetEarly.is_planted(options.mutation) {
                return accepted.envelope.content == Content::Tombstone;
            }
            accepted.envelope.is_forgettable(now, options.bounds.skew_micros)
        });
        is_over && self.states.values().all(|state| state.ballot() == self.ballot)
    }

    /// Whether the replicas hold different records, the latest of which is a tombstone past every retry window.
    fn is_divergent(&self, now: WallMicros, options: &CollectorOptions) -> bool {
        let last = self.states.values().max_by_key(|state| state.ballot()).and_then(|state| state.accepted.as_ref());
        last.is_some_and(|last| {
            let is_over = last.envelope.is_forgettable(now, options.bounds.skew_micros);
            is_over && self.states.values().any(|state| state.ballot() != last.ballot)
        })
    }

    /// Whether all replicas still report the same ballot, with no promise above the floor (Q16c).
    fn is_unchanged(&self, floor: u64) -> bool {
        let is_below = |state: &KeyState| state.promised.counter <= floor;
        self.states.values().all(|state| state.ballot() == self.ballot && is_below(state))
    }
}
