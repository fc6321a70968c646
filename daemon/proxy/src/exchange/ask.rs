//! Asks the origin for a page, and judges its answer: shared and stored, still valid, for its asker alone, or a failure.

use std::sync::Arc;
use std::time::Duration;

use http::header::{ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG};
use http::{HeaderMap, Request, Response, StatusCode, response};
use hyper::body::Body;
use isochrone_freshness::{
    Answered, Candidate, Confirmed, NotStored, Stored, asker_fields, confirmed, refresh, selecting_fields, stored_fields, storing,
    validation_fields,
};
use isochrone_ident::WallMicros;

use super::ProxyInner;
use super::failure::{OriginFailure, is_failure};
use super::fill::{ArrivingAnswer, FillBody, FillHead, FillLead, FillReader, ReadRange};
use super::keep::{HeldAnswers, RequestDeparture};
use super::quest::FillErrand;
use super::slices::{SLICED_FROM_BYTES, SliceProgress, SlicedFile};
use crate::body::{RequestBody, ResponseBody};
use crate::cache::{Content, Object, SLICE_BYTES, SliceSet, StoredBody, Tag, has_too_many_tags, joined_tags, take_tags};
use crate::cluster::wire::HomeCopy;
use crate::planted::PlantedBug;
use crate::upstream::{FetchFailure, Fetched, Sending, Try};

/// So many requests may one question take: each answer can show that another request is the right one.
const REQUESTS_MAX: usize = 3;

/// What came of asking the origin.
pub(crate) enum OriginReply {
    /// An answer that is being stored. The reader holds its beginning.
    Arrived(Arc<ArrivingAnswer>, FillReader),
    /// A large file, whose slices come as they are asked for.
    Sliced(Arc<Object>, Option<SliceProgress>),
    /// What is stored still holds.
    Valid(Arc<Object>),
    /// An answer for its asker alone, and why it is not stored.
    Private(Box<Response<ResponseBody>>, Option<NotStored>),
    /// None.
    Failed(OriginFailure),
}

/// What came of asking the origin, and what belongs to the asker alone.
pub(crate) struct NotedReply {
    pub(crate) reply: OriginReply,
    /// Fields that nobody else gets: cookies, and what `no-cache` and `private` name.
    pub(crate) own_fields: HeaderMap,
    pub(crate) tries: Vec<Try>,
}

/// Who asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OriginAsker {
    /// A visitor who waits for the answer.
    Visitor,
    /// Nobody: a stale answer was given already.
    Background,
}

/// A question to the origin: for which request, what is held already, and who asks.
#[derive(Clone, Copy)]
pub(crate) struct OriginQuestion<'a> {
    pub(crate) quest: &'a Arc<FillErrand>,
    pub(crate) held: &'a HeldAnswers,
    pub(crate) asker: OriginAsker,
}

impl OriginQuestion<'_> {
    fn sending(&self) -> Sending {
        match self.asker {
            OriginAsker::Visitor => self.quest.sending(),
            OriginAsker::Background => self.quest.sending_behind(),
        }
    }

    fn request_for_all(&self, wanted: WantedAnswer) -> Request<RequestBody> {
        let asked = if self.asker == OriginAsker::Visitor { self.quest.asked() } else { self.quest.asked_whole() };
        let conditions = || validation_fields(&asked, &candidates(self.held));
        match wanted {
            WantedAnswer::Whole => self.quest.request(conditions()),
            WantedAnswer::Slice(index) => {
                let mut request = self.quest.request_part(&(index * SLICE_BYTES..(index + 1) * SLICE_BYTES));
                request.headers_mut().extend(conditions());
                request
            }
            WantedAnswer::Anew | WantedAnswer::AsAsked => self.quest.request(HeaderMap::new()),
        }
    }
}

/// What is asked of the origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WantedAnswer {
    /// The whole page, unless one that is held still holds.
    Whole,
    /// The same, but only one slice of it: it is a large file, or may be.
    Slice(u64),
    /// The whole page, whatever is held.
    Anew,
    /// What the visitor asks: the answer is for nobody else.
    AsAsked,
}

/// What an answer leads to.
enum AnswerJudgement {
    Done(OriginReply, HeaderMap),
    /// Another request is the right one.
    Again(WantedAnswer),
}

/// An answer's times, and what had happened when it was asked for.
#[derive(Debug, Clone, Copy)]
struct AnswerTimes {
    requested: WallMicros,
    received: WallMicros,
    departure: RequestDeparture,
    /// Whether a home daemon gave it, which has received it from the origin already.
    is_from_home: bool,
}

/// The stored answers, as the freshness room looks at them.
pub(crate) fn candidates(held: &[Arc<Object>]) -> Vec<Candidate<'_>> {
    held.iter().map(|object| Candidate { asked_fields: &object.asked_fields, fields: &object.fields, stored: &object.stored }).collect()
}

impl ProxyInner {
    /// Asks the origin for a page, or whether one of those that are held still holds. Whoever waits for the lead is told.
    pub(crate) async fn ask(self: &Arc<Self>, question: OriginQuestion<'_>, mut lead: Option<FillLead>) -> NotedReply {
        let mut tries = Vec::new();
        let (mut reply, mut own_fields) = (OriginReply::Failed(OriginFailure::Status(StatusCode::BAD_GATEWAY)), HeaderMap::new());
        let mut wanted = self.wanted(&question);
        for _ in 0..REQUESTS_MAX {
            let (judgement, more) = self.send(&question, wanted, &mut lead).await;
            tries = if tries.is_empty() { more } else { [tries, more].concat() };
            match judgement {
                AnswerJudgement::Again(other) => wanted = other,
                AnswerJudgement::Done(done, own) => {
                    (reply, own_fields) = (done, own);
                    break;
                }
            }
        }
        if !question.held.is_empty() {
            let page = question.quest.errand.key.hash;
            match &reply {
                OriginReply::Failed(failure) => self.pauses.failed(page, failure.clone()),
                _ => self.pauses.succeeded(page),
            }
        }
        if let Some(lead) = lead {
            lead.tell(match &reply {
                OriginReply::Valid(object) | OriginReply::Sliced(object, _) if is_shared(&object.stored) => FillHead::Valid(object.clone()),
                OriginReply::Failed(failure) => FillHead::Failed(failure.clone()),
                _ => FillHead::Alone,
            });
        }
        NotedReply { reply, own_fields, tries }
    }

    fn wanted(&self, question: &OriginQuestion<'_>) -> WantedAnswer {
        let (quest, held) = (question.quest, question.held);
        let start = quest.has_range().then(|| quest.range_start()).flatten().unwrap_or_default();
        let is_sliced = held.iter().any(|object| matches!(object.body.content, Content::Slices(_)));
        let is_known_as_private = || self.cache.marker(&quest.errand.key, (self.wall)()).is_some();
        if is_sliced || (held.is_empty() && start >= SLICE_BYTES) {
            WantedAnswer::Slice(start / SLICE_BYTES)
        } else if held.is_empty() && is_known_as_private() {
            WantedAnswer::AsAsked
        } else {
            WantedAnswer::Whole
        }
    }

    /// Sends one request. The lead is gone afterwards where an answer arrives: its body's end is the fill's.
    async fn send(
        self: &Arc<Self>,
        question: &OriginQuestion<'_>,
        wanted: WantedAnswer,
        lead: &mut Option<FillLead>,
    ) -> (AnswerJudgement, Vec<Try>) {
        let quest = question.quest;
        let departure = self.departure();
        let (is_from_home, requested, fetched) = if wanted == WantedAnswer::AsAsked {
            let pool = self.upstreams.pool(&quest.errand.origin.spec);
            (false, (self.wall)(), pool.send_lent(quest.request_in_private(), question.sending()).await)
        } else {
            // What nobody else may wait for is nothing for a home either.
            self.fetch_for_all(question, wanted, wanted == WantedAnswer::Whole && lead.is_some()).await
        };
        match fetched {
            Ok(Fetched { response, tries }) => {
                let times = AnswerTimes { requested, received: (self.wall)(), departure, is_from_home };
                (self.judge(question, wanted, times, response, lead), tries)
            }
            Err(failure) => (AnswerJudgement::plain(OriginReply::Failed(OriginFailure::NoAnswer(failure.error))), failure.tries),
        }
    }

    /// Asks for an answer that may be stored. Tells whether the page's home gave it, and when the origin was asked.
    async fn fetch_for_all(
        self: &Arc<Self>,
        question: &OriginQuestion<'_>,
        wanted: WantedAnswer,
        may_ask_home: bool,
    ) -> (bool, WallMicros, Result<Fetched, FetchFailure>) {
        let quest = question.quest;
        let (request, upload) = question.request_for_all(wanted).into_parts();
        let is_refresh = question.asker == OriginAsker::Background || quest.role.is_refresh;
        if may_ask_home
            && self.cluster.get().is_some()
            && let Some(fetched) = Box::pin(self.ask_home(quest, &request, 0, is_refresh)).await
        {
            // The home's `Age` has the time that the origin took.
            return (true, (self.wall)(), Ok(fetched));
        }
        let pool = self.upstreams.pool(&quest.errand.origin.spec);
        (false, (self.wall)(), pool.send(Request::from_parts(request, upload), question.sending()).await)
    }

    fn judge(
        self: &Arc<Self>,
        question: &OriginQuestion<'_>,
        wanted: WantedAnswer,
        times: AnswerTimes,
        response: Response<ResponseBody>,
        lead: &mut Option<FillLead>,
    ) -> AnswerJudgement {
        let (quest, held) = (question.quest, question.held);
        let (mut head, body) = response.into_parts();
        if self.is_covered(question, head.status, times.received) {
            return AnswerJudgement::plain(OriginReply::Failed(OriginFailure::Status(head.status)));
        }
        if !times.is_from_home {
            quest.errand.receive(&mut head);
        }
        let answered = times.answered(&head);
        let own_fields = || asker_fields(&answered, &quest.errand.policy.freshness);
        if head.status == StatusCode::NOT_MODIFIED {
            return match confirmed(&quest.asked(), &candidates(held), &answered) {
                Confirmed::Stored(index) => AnswerJudgement::Done(
                    OriginReply::Valid(self.renew(quest, &held[index], held.since, &answered, head.extensions.get())),
                    own_fields(),
                ),
                Confirmed::Client => AnswerJudgement::private(head, body, None),
                Confirmed::Nothing if wanted == WantedAnswer::AsAsked => AnswerJudgement::private(head, body, None),
                Confirmed::Nothing => AnswerJudgement::Again(WantedAnswer::Anew),
            };
        }
        if let WantedAnswer::Slice(index) = wanted
            && matches!(head.status, StatusCode::PARTIAL_CONTENT | StatusCode::RANGE_NOT_SATISFIABLE)
        {
            return self.judge_slice(quest, index, times, head, body);
        }
        let length = body.size_hint().exact();
        match storable(quest, &answered, length) {
            // It was asked for in an encoding of the visitor's choice, under which no other request would find it. The next one is asked for everybody.
            Ok(_) if wanted == WantedAnswer::AsAsked && head.headers.contains_key(CONTENT_ENCODING) => {
                self.cache.mark(&quest.errand.key, NotStored::MinUses, times.received, Duration::ZERO);
                AnswerJudgement::private(head, body, None)
            }
            Ok(stored) => {
                let own_fields = own_fields();
                head.headers = stored_fields(&answered, &quest.errand.policy.freshness);
                AnswerJudgement::Done(self.take_answer(quest, times.departure, stored, head, body, lead), own_fields)
            }
            Err(reason) => {
                self.note_not_stored(quest, reason, times.received);
                if !held.is_empty() && supersedes(reason, head.status) {
                    self.forget(&quest.errand.key);
                }
                if head.status == StatusCode::OK && quest.has_range() && wanted != WantedAnswer::AsAsked {
                    return AnswerJudgement::Again(WantedAnswer::AsAsked);
                }
                AnswerJudgement::private(head, body, Some(reason))
            }
        }
    }

    /// Begins to store a whole answer: in one, or in slices.
    fn take_answer(
        self: &Arc<Self>,
        quest: &Arc<FillErrand>,
        departure: RequestDeparture,
        mut stored: Stored,
        head: response::Parts,
        body: ResponseBody,
        lead: &mut Option<FillLead>,
    ) -> OriginReply {
        if let Some(copy) = head.extensions.get::<HomeCopy>() {
            copy.date(&mut stored);
        }
        let Some(file) = sliced(quest, &head, body.size_hint().exact(), departure) else {
            return self.arrive(quest, departure, stored, head, body, lead.take());
        };
        let object = self.keep_sliced(quest, departure, stored, head, file.set);
        if self.shares_slices(quest) {
            self.take_slice(file, 0, body);
            return OriginReply::Sliced(object, None);
        }
        OriginReply::Sliced(object, Some(self.begin_feed(file, body)))
    }

    /// Whether that status is a failure which the asker need not see.
    fn is_covered(&self, question: &OriginQuestion<'_>, status: StatusCode, now: WallMicros) -> bool {
        match question.asker {
            OriginAsker::Background => status.is_server_error(),
            OriginAsker::Visitor => {
                is_failure(status) && self.covering(question.quest, question.held, &OriginFailure::Status(status), now).is_some()
            }
        }
    }

    /// Judges the answer to a request for one slice. What is no large file is asked for as a whole.
    fn judge_slice(
        self: &Arc<Self>,
        quest: &Arc<FillErrand>,
        index: u64,
        times: AnswerTimes,
        mut head: response::Parts,
        body: ResponseBody,
    ) -> AnswerJudgement {
        let complete = head.headers.get(CONTENT_RANGE).and_then(|range| range.to_str().ok()?.rsplit_once('/')?.1.parse().ok());
        if head.status != StatusCode::PARTIAL_CONTENT {
            return AnswerJudgement::Again(WantedAnswer::Anew);
        }
        // What is stored is the whole file, of which this is a part.
        head.status = StatusCode::OK;
        head.headers.remove(CONTENT_RANGE);
        head.headers.remove(CONTENT_LENGTH);
        let answered = times.answered(&head);
        match storable(quest, &answered, complete) {
            Err(reason) => {
                self.note_not_stored(quest, reason, times.received);
                AnswerJudgement::Again(WantedAnswer::AsAsked)
            }
            Ok(stored) => {
                head.headers = stored_fields(&answered, &quest.errand.policy.freshness);
                let Some(file) = sliced(quest, &head, complete, times.departure) else { return AnswerJudgement::Again(WantedAnswer::Anew) };
                let object = self.keep_sliced(quest, times.departure, stored, head, file.set);
                self.take_slice(file, index, body);
                AnswerJudgement::plain(OriginReply::Sliced(object, None))
            }
        }
    }

    /// The stored answer with its fields and its lifetime renewed by a 304. Where other requests had brought it, it is this one's as well from now on.
    fn renew(
        &self,
        quest: &FillErrand,
        object: &Object,
        since: RequestDeparture,
        answered: &Answered<'_>,
        copy: Option<&HomeCopy>,
    ) -> Arc<Object> {
        let mut fields = object.fields.clone();
        let mut stored = refresh(&quest.asked_whole(), &mut fields, answered, &object.stored, &quest.errand.policy.freshness);
        let asked_fields = selecting_fields(quest.whole_fields(), &stored.vary);
        if let Some(copy) = copy {
            copy.date(&mut stored);
        }
        stored.must_validate |= has_too_many_tags(&fields);
        let newer = tags_of(&mut fields, copy);
        let tags = if PlantedBug::NewerTagsIgnored.is_planted() { object.tags.clone() } else { joined_tags(&object.tags, newer) };
        let epoch = if PlantedBug::RevalidationDatedAtItsEnd.is_planted() { self.cache.epoch() } else { since.epoch };
        self.keep_object(quest, Object { fields, asked_fields, stored, tags, epoch, ..object.clone() }, since)
    }

    fn keep_sliced(
        &self,
        quest: &FillErrand,
        departure: RequestDeparture,
        stored: Stored,
        mut head: response::Parts,
        set: SliceSet,
    ) -> Arc<Object> {
        let tags = tags_of(&mut head.headers, head.extensions.get());
        let asked_fields = selecting_fields(quest.whole_fields(), &stored.vary);
        let (body, origin) = (StoredBody::sliced(set), quest.errand.origin.id);
        let object = Object { status: head.status, fields: head.headers, asked_fields, stored, tags, epoch: departure.epoch, origin, body };
        self.keep_object(quest, object, departure)
    }

    /// Stores an object. Where a purge has overtaken it, or there is no room, it is still right for those who asked before.
    fn keep_object(&self, quest: &FillErrand, object: Object, departure: RequestDeparture) -> Arc<Object> {
        self.store(&quest.errand.key, object.clone(), departure).unwrap_or_else(|_| Arc::new(object))
    }

    pub(crate) fn arrive(
        self: &Arc<Self>,
        quest: &Arc<FillErrand>,
        departure: RequestDeparture,
        stored: Stored,
        mut head: response::Parts,
        body: ResponseBody,
        lead: Option<FillLead>,
    ) -> OriginReply {
        let tags = tags_of(&mut head.headers, head.extensions.get());
        let arrival = Arc::new(ArrivingAnswer {
            status: head.status,
            fields: head.headers,
            asked_fields: selecting_fields(quest.whole_fields(), &stored.vary),
            stored,
            not_stored: (self.uses.count(quest.errand.key.hash) < quest.errand.policy.min_uses.into()).then_some(NotStored::MinUses),
            tags,
            departure,
            length: body.size_hint().exact(),
            body: Arc::new(FillBody::default()),
        });
        let reader = arrival.body.read(ReadRange::Whole { length: arrival.length }).expect("nothing of it is gone yet");
        // The pump has its turn before those who wait: where the body came with the head, each of them sends both in one write.
        let lead = lead.map(Arc::new);
        tokio::spawn(self.clone().pump(quest.clone(), arrival.clone(), body, lead.clone()));
        if let Some(lead) = lead {
            lead.tell(if is_shared(&arrival.stored) { FillHead::Arrived(arrival.clone()) } else { FillHead::Alone });
        }
        OriginReply::Arrived(arrival, reader)
    }

    /// Notes why a page was not stored, so that nobody queues for what is never shared.
    pub(crate) fn note_not_stored(&self, quest: &FillErrand, reason: NotStored, now: WallMicros) {
        self.refused.note(quest.errand.key.hash, reason, now);
        let is_passing =
            matches!(reason, NotStored::Truncated | NotStored::Aborted | NotStored::Purged | NotStored::Memory | NotStored::MinUses);
        if !is_passing {
            self.cache.mark(&quest.errand.key, reason, now, quest.errand.policy.uncacheable_ttl);
        }
    }
}

impl AnswerJudgement {
    fn private(head: response::Parts, body: ResponseBody, reason: Option<NotStored>) -> Self {
        Self::plain(OriginReply::Private(Box::new(Response::from_parts(head, body)), reason))
    }

    /// Of an answer whose fields are all for everybody, or all its own.
    fn plain(reply: OriginReply) -> Self {
        Self::Done(reply, HeaderMap::new())
    }
}

impl AnswerTimes {
    fn answered(self, head: &response::Parts) -> Answered<'_> {
        Answered { status: head.status, fields: &head.headers, requested: self.requested, received: self.received }
    }
}

/// Whether an answer that is not stored tells that what is stored has had its day. One that depends on who asked does not.
fn supersedes(reason: NotStored, status: StatusCode) -> bool {
    let is_about_page =
        matches!(reason, NotStored::Private | NotStored::NoStore | NotStored::NoFreshness | NotStored::VaryStar | NotStored::TooLarge);
    is_about_page && (status.is_success() || status.is_redirection() || matches!(status, StatusCode::NOT_FOUND | StatusCode::GONE))
}

/// The tags of an answer: a home daemon has taken them out of its fields already.
fn tags_of(fields: &mut HeaderMap, copy: Option<&HomeCopy>) -> Arc<[Tag]> {
    copy.map_or_else(|| take_tags(fields), |copy| copy.tags.clone())
}

fn storable(quest: &FillErrand, answered: &Answered<'_>, length: Option<u64>) -> Result<Stored, NotStored> {
    let policy = &quest.errand.policy;
    let stored = storing(&quest.asked_whole(), answered, &policy.freshness)?;
    if length.is_some_and(|length| length > policy.object_bytes) || has_too_many_tags(answered.fields) {
        return Err(NotStored::TooLarge);
    }
    // Who joins a stream of events wants those to come, not those that were.
    let is_events = answered.fields.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"));
    if is_events { Err(NotStored::Rule) } else { Ok(stored) }
}

/// The file that an answer is about, where it is large, and the origin gives parts of it.
fn sliced(quest: &Arc<FillErrand>, head: &response::Parts, length: Option<u64>, departure: RequestDeparture) -> Option<SlicedFile> {
    let length = length.filter(|length| *length >= SLICED_FROM_BYTES && head.status == StatusCode::OK)?;
    let tag = head.headers.get(ETAG)?.clone();
    let gives_parts = head.headers.get(ACCEPT_RANGES).is_some_and(|unit| unit.as_bytes().eq_ignore_ascii_case(b"bytes"));
    let set = SliceSet::new(&quest.errand.key, &tag, length, departure.epoch).filter(|_| gives_parts)?;
    Some(SlicedFile { quest: quest.clone(), tag, set })
}

/// Whether those who waited for an answer may have it too: it is not one that has to be asked for each time.
pub(crate) fn is_shared(stored: &Stored) -> bool {
    !stored.must_validate && !stored.lifetime.is_zero()
}
