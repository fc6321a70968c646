//! Moves a slot to its next replica set (Q14). Any daemon may repeat any step, so a mover that crashes is simply replaced by a new one.
//!
//! ```text
//!   council 2e -> 2e+1 (a) ──> Sealing: a majority of R_e has adopted 2e+1 (b)
//!                                ──> Listing: the union of their keys (c)
//!                                      ──> Certifying: copies and identity rounds, some keys at a time (d, e) ──> Certified
//!                                                                                  council 2e+1 -> 2e+2 (f) <──┘
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::{
    Accepted, AcceptorRequest, AcceptorResponse, Answer, Ballot, Configuration, KeyName, KeyState, Member, Mutation, Request, Requester,
    RoundId, Tag, Votes, Why, accepted_ballot,
};

const SEAL: u32 = 0;
const LIST: u32 = 1;
const COPY_SLOT: u32 = 2;
/// The step of the first key's copy; the others follow in order.
const FIRST_KEY: u32 = 3;

/// The maximum resend interval, as a multiple of the initial one.
const BACK_OFF_FACTOR_MAX: u64 = 8;

/// Limits and timeouts of a move.
#[derive(Debug, Clone, Copy)]
pub struct MoverOptions {
    /// The number of keys that are certified concurrently. This paces the move.
    pub window: usize,
    /// The interval after which unanswered requests are resent, in microseconds. It doubles after each interval without a response, up to
    /// eight times this value. Otherwise the resends of many moves would keep a congested path congested.
    pub resend_micros: u64,
    /// A planted bug, for tests. Always `None` in production.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

impl Default for MoverOptions {
    fn default() -> Self {
        Self { window: 16, resend_micros: 500_000, mutation: None }
    }
}

/// An action that the caller must perform for a mover.
#[derive(Debug, Clone, PartialEq, Eq)]
#[allow(clippy::large_enum_variant)] // Nearly all are requests, which are sent at once.
pub enum MoveOutput {
    /// Send a request, and pass its response to [`Mover::answer`].
    Send {
        /// The recipient.
        to: Member,
        /// The request.
        request: Request,
    },
    /// Call [`Mover::late`] after this many microseconds.
    After {
        /// The delay.
        micros: u64,
    },
    /// Run an identity round: read the key for update through a proposer that knows the JOINT configuration, and report the result to
    /// [`Mover::identified`] (Q14d).
    Identify(KeyName),
    /// Every key is certified: the council may end the move (Q14f).
    Certified,
    /// The slot is in a later phase: this move has ended already.
    Superseded,
}

/// The progress of a move.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MoveProgress {
    /// Keys that are certified.
    pub certified: usize,
    /// Keys that the sealed majority has listed so far.
    pub listed: usize,
    /// Responses that advanced the move. A permanent rejection does not count, such as one from a replica that lost its disk after it was
    /// sealed.
    pub steps: u64,
}

#[derive(Debug, PartialEq, Eq, Clone, Copy)]
enum MoveStage {
    Sealing,
    Listing,
    Certifying,
    Ended,
}

/// What the sealed majority has reported about a key.
#[derive(Debug, Clone, Default)]
struct SealedKey {
    /// The replicas that listed the key.
    listed_by: Votes,
    /// The replicas that hold the highest record.
    holders: Votes,
    best: Option<Accepted>,
    promised: Ballot,
}

/// A key that is being certified.
#[derive(Debug, Clone, Default)]
struct CertifyingKey {
    acknowledged: Votes,
    refused: Votes,
    is_in_identity_round: bool,
}

/// The state machine that moves one slot from a JOINT configuration to the next STABLE one.
#[derive(Debug, Clone)]
pub struct Mover {
    id: RoundId,
    options: MoverOptions,
    configuration: Arc<Configuration>,
    stage: MoveStage,
    sealed: Votes,
    /// The listing cursor of each sealed replica, or `None` once its listing is complete.
    listing: BTreeMap<Member, Option<Option<KeyName>>>,
    keys: BTreeMap<KeyName, SealedKey>,
    order: Vec<KeyName>,
    next: usize,
    certifying: BTreeMap<usize, CertifyingKey>,
    slot_state_copied: Votes,
    certified: usize,
    slot_promised: Ballot,
    floor: u64,
    /// The current resend interval, as a multiple of the initial one.
    back_off_factor: u64,
    steps: u64,
}

impl Mover {
    /// Creates a move. If `configuration` is not JOINT, the move ends immediately with [`MoveOutput::Superseded`]. `number` must be unique
    /// among the movers of this incarnation.
    #[must_use]
    pub fn new(number: u64, options: MoverOptions, configuration: Arc<Configuration>) -> Self {
        Self {
            id: RoundId::new(Requester::Mover, number),
            options,
            configuration,
            stage: MoveStage::Sealing,
            sealed: Votes::NOBODY,
            listing: BTreeMap::new(),
            keys: BTreeMap::new(),
            order: Vec::new(),
            next: 0,
            certifying: BTreeMap::new(),
            slot_state_copied: Votes::NOBODY,
            certified: 0,
            slot_promised: Ballot::NONE,
            floor: 0,
            back_off_factor: 1,
            steps: 0,
        }
    }

    /// Returns the [`Tag::round`] of its messages.
    #[must_use]
    pub const fn round(&self) -> RoundId {
        self.id
    }

    /// Starts the move by sealing the old replica set (Q14b).
    pub fn start(&mut self) -> Vec<MoveOutput> {
        let mut out = Vec::new();
        if self.configuration.next.is_none() {
            self.stage = MoveStage::Ended;
            return vec![MoveOutput::Superseded];
        }
        self.resend(&mut out);
        out
    }

    /// Returns the progress of the move.
    #[must_use]
    pub fn progress(&self) -> MoveProgress {
        MoveProgress { certified: self.certified, listed: self.keys.len(), steps: self.steps }
    }

    /// Handles the timer of [`MoveOutput::After`]: resends unanswered requests.
    pub fn late(&mut self) -> Vec<MoveOutput> {
        let mut out = Vec::new();
        self.back_off_factor = (self.back_off_factor * 2).min(BACK_OFF_FACTOR_MAX);
        self.resend(&mut out);
        out
    }

    /// Handles an acceptor's response.
    pub fn answer(&mut self, answer: Answer) -> Vec<MoveOutput> {
        let mut out = Vec::new();
        if self.stage == MoveStage::Ended || answer.tag.round != self.id {
            return out;
        }
        self.back_off_factor = 1;
        if let AcceptorResponse::Refused(nack) = &answer.told
            && nack.phase > self.configuration.phase
        {
            self.stage = MoveStage::Ended;
            return vec![MoveOutput::Superseded];
        }
        match answer.tag.step {
            SEAL => self.on_seal(&answer, &mut out),
            LIST => self.on_page(answer, &mut out),
            COPY_SLOT => self.on_slot_state_copied(&answer),
            step => self.on_copied((step - FIRST_KEY) as usize, &answer, &mut out),
        }
        self.end(&mut out);
        out
    }

    /// Handles the result of [`MoveOutput::Identify`]. On success the key's value is chosen under JOINT, so the key is certified. On
    /// failure the key is retried.
    pub fn identified(&mut self, key: &KeyName, is_done: bool) -> Vec<MoveOutput> {
        let mut out = Vec::new();
        let Ok(at) = self.order.binary_search(key) else { return out };
        if is_done && self.certifying.remove(&at).is_some() {
            self.steps += 1;
            self.certified += 1;
            self.fill_window(&mut out);
        } else if let Some(certifying) = self.certifying.get_mut(&at) {
            // Retry at the next resend. With immediate retries, two movers could livelock.
            *certifying = CertifyingKey::default();
        }
        self.end(&mut out);
        out
    }

    fn on_seal(&mut self, answer: &Answer, out: &mut Vec<MoveOutput>) {
        let AcceptorResponse::Done { slot_promised, floor } = answer.told else { return };
        if self.stage != MoveStage::Sealing {
            return;
        }
        self.raise(slot_promised, floor);
        let before = self.sealed;
        self.sealed |= self.configuration.vote_of(answer.from);
        self.steps += u64::from(self.sealed != before);
        if !self.configuration.is_majority_of_current(self.sealed) {
            return;
        }
        if Mutation::NoSweep.is_planted(self.options.mutation) {
            self.stage = MoveStage::Certifying;
            self.slot_state_copied = self.configuration.everybody();
            return;
        }
        self.stage = MoveStage::Listing;
        self.listing = self.configuration.those(self.sealed).map(|member| (member, Some(None))).collect();
        self.resend(out);
    }

    /// Handles a page of keys and promises from a sealed replica (Q14c, Q14e).
    fn on_page(&mut self, answer: Answer, out: &mut Vec<MoveOutput>) {
        let AcceptorResponse::Page { slot_promised, floor, keys, more } = answer.told else { return };
        let from = answer.from;
        let Some(Some(after)) = self.listing.get(&from) else { return };
        // A duplicate or delayed page starts before the cursor.
        let is_expected = keys.first().is_none_or(|(first, _)| after.as_ref().is_none_or(|after| first > after));
        if self.stage != MoveStage::Listing || !is_expected {
            return;
        }
        self.steps += 1;
        self.raise(slot_promised, floor);
        let last = keys.last().map(|(key, _)| key.clone());
        let vote = self.configuration.vote_of(from);
        for (key, state) in keys {
            self.keys.entry(key).or_default().add(vote, state);
        }
        match last.filter(|_| more) {
            Some(last) => {
                self.listing.insert(from, Some(Some(last.clone())));
                self.send([from], LIST, &AcceptorRequest::List { after: Some(last) }, out);
            }
            None => self.listed(from, out),
        }
    }

    fn listed(&mut self, from: Member, out: &mut Vec<MoveOutput>) {
        self.listing.insert(from, None);
        if self.listing.values().any(Option::is_some) {
            return;
        }
        self.stage = MoveStage::Certifying;
        self.order = self.keys.keys().cloned().collect();
        self.copy_slot_state(out);
        self.fill_window(out);
    }

    /// Copies the slot's promise and floor, which must move even if the slot has no keys (Q14e).
    fn copy_slot_state(&self, out: &mut Vec<MoveOutput>) {
        self.send(self.next_set_without(self.slot_state_copied), COPY_SLOT, &self.copy(None), out);
    }

    fn on_slot_state_copied(&mut self, answer: &Answer) {
        if matches!(answer.told, AcceptorResponse::Done { .. }) {
            let before = self.slot_state_copied;
            self.slot_state_copied |= self.configuration.vote_of(answer.from);
            self.steps += u64::from(self.slot_state_copied != before);
        }
    }

    fn on_copied(&mut self, at: usize, answer: &Answer, out: &mut Vec<MoveOutput>) {
        let Some(certifying) = self.certifying.get_mut(&at).filter(|certifying| !certifying.is_in_identity_round) else { return };
        let (vote, before) = (self.configuration.vote_of(answer.from), (certifying.acknowledged, certifying.refused));
        match &answer.told {
            AcceptorResponse::Done { .. } => certifying.acknowledged |= vote,
            AcceptorResponse::Refused(nack) if nack.why == Why::Promised => certifying.refused |= vote,
            _ => return,
        }
        self.steps += u64::from((certifying.acknowledged, certifying.refused) != before);
        if self.configuration.is_majority_of_next(certifying.acknowledged) {
            self.certifying.remove(&at);
            self.certified += 1;
            self.fill_window(out);
            return;
        }
        if !self.configuration.is_majority_of_next(self.configuration.everybody().without(certifying.refused)) {
            certifying.is_in_identity_round = true;
            out.push(MoveOutput::Identify(self.order[at].clone()));
        }
    }

    /// Starts certifying keys until the window is full.
    fn fill_window(&mut self, out: &mut Vec<MoveOutput>) {
        while self.certifying.len() < self.options.window.max(1) && self.next < self.order.len() {
            let at = self.next;
            self.next += 1;
            self.certifying.insert(at, CertifyingKey::default());
            self.certify(at, out);
        }
    }

    /// Certifies a key by copying the record that a majority of R_e holds (Q14d). If that is not the highest record reported, it runs an
    /// identity round instead, because an unconfirmed record is never copied. It also does so if one replica rejected the copy and others
    /// do not respond, since they may be dead.
    fn certify(&mut self, at: usize, out: &mut Vec<MoveOutput>) {
        let key = &self.order[at];
        let listed = &self.keys[key];
        let (acknowledged, refused) =
            self.certifying.get(&at).map_or_else(Default::default, |certifying| (certifying.acknowledged, certifying.refused));
        if refused == Votes::NOBODY && listed.is_confirmed(&self.configuration, self.sealed) {
            let step = FIRST_KEY + u32::try_from(at).unwrap_or(u32::MAX - FIRST_KEY);
            self.send(self.next_set_without(acknowledged), step, &self.copy(Some((key, listed))), out);
        } else if let Some(certifying) = self.certifying.get_mut(&at) {
            certifying.is_in_identity_round = true;
            out.push(MoveOutput::Identify(key.clone()));
        }
    }

    fn copy(&self, key: Option<(&KeyName, &SealedKey)>) -> AcceptorRequest {
        AcceptorRequest::Copy {
            key: key.map(|(key, _)| key.clone()),
            record: key.and_then(|(_, listed)| listed.best.clone()),
            promised: key.map_or(Ballot::NONE, |(_, listed)| listed.promised),
            slot_promised: self.slot_promised,
            floor: self.floor,
        }
    }

    /// Resends every request that this stage is still waiting for.
    fn resend(&mut self, out: &mut Vec<MoveOutput>) {
        match self.stage {
            MoveStage::Sealing => {
                let current = self.configuration.current.iter().map(|replica| replica.member);
                self.send(current, SEAL, &AcceptorRequest::Seal, out);
            }
            MoveStage::Listing => {
                for (&member, after) in &self.listing {
                    if let Some(after) = after {
                        self.send([member], LIST, &AcceptorRequest::List { after: after.clone() }, out);
                    }
                }
            }
            MoveStage::Certifying => {
                self.copy_slot_state(out);
                let copying: Vec<usize> =
                    self.certifying.iter().filter(|(_, certifying)| !certifying.is_in_identity_round).map(|(&at, _)| at).collect();
                for at in copying {
                    self.certify(at, out);
                }
            }
            MoveStage::Ended => return,
        }
        out.push(MoveOutput::After { micros: self.options.resend_micros * self.back_off_factor });
    }

    fn end(&mut self, out: &mut Vec<MoveOutput>) {
        let is_slot_state_copied = self.configuration.is_majority_of_next(self.slot_state_copied);
        if self.stage == MoveStage::Certifying && is_slot_state_copied && self.certifying.is_empty() && self.next == self.order.len() {
            self.stage = MoveStage::Ended;
            out.push(MoveOutput::Certified);
        }
    }

    fn raise(&mut self, slot_promised: Ballot, floor: u64) {
        self.slot_promised = self.slot_promised.max(slot_promised);
        self.floor = self.floor.max(floor);
    }

    fn next_set_without(&self, those: Votes) -> impl Iterator<Item = Member> {
        let members = self.configuration.next.iter().flatten().map(|replica| replica.member);
        members.filter(move |&member| !those.has(self.configuration.vote_of(member)))
    }

    fn send(&self, to: impl IntoIterator<Item = Member>, step: u32, ask: &AcceptorRequest, out: &mut Vec<MoveOutput>) {
        let request = Request { scope: self.configuration.scope(), tag: Tag { round: self.id, step }, ask: ask.clone() };
        out.extend(to.into_iter().map(|to| MoveOutput::Send { to, request: request.clone() }));
    }
}

impl SealedKey {
    fn add(&mut self, from: Votes, state: KeyState) {
        let (ballot, highest) = (state.ballot(), accepted_ballot(self.best.as_ref()));
        self.promised = self.promised.max(state.promised);
        self.listed_by |= from;
        if ballot > highest {
            self.best = state.accepted;
            self.holders = from;
        } else if ballot == highest {
            self.holders |= from;
        }
    }

    /// Whether a majority of R_e holds the highest record reported. If no replica reported a record, those that omitted the key count too.
    fn is_confirmed(&self, configuration: &Configuration, sealed: Votes) -> bool {
        let omitted_by = if self.best.is_none() { sealed.without(self.listed_by) } else { Votes::NOBODY };
        configuration.is_majority_of_current(self.holders | omitted_by)
    }
}
