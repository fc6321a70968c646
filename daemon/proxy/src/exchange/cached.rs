//! A request that the cache may answer: reuse, wait for somebody else's answer, or ask the origin.
//!
//! ```text
//!   page ──> choose ──> reuse ─────────────────────────────────────────> answer
//!              │            └─ stale: one refresh behind the scenes
//!              └──> validate, fetch ──> the origin fails ──> stale ────> answer
//!                        │         └──> known as private ──> ask alone > answer
//!                        └─> a fill: lead it, or wait for its head ────> answer, or round again
//! ```

use std::sync::Arc;

use http::{Method, Response, StatusCode};
use isochrone_freshness::{Choice, ForwardReason, choose, selecting_fields};
use tokio::sync::oneshot;

use super::ProxyInner;
use super::ask::{NotedReply, OriginAsker, OriginQuestion, OriginReply, candidates, is_shared};
use super::failure::OriginFailure;
use super::fill::{FillHead, FillLead, FillPlace, FillWait};
use super::keep::HeldAnswers;
use super::notes::{AnswerNotes, ttl};
use super::outcome::AnsweredBy;
use super::quest::FillErrand;
use super::refresh::is_near_its_end;
use crate::body::ResponseBody;
use crate::cache::{Object, PurgeEpoch, Tag};
use crate::planted::PlantedBug;

/// So often does a request look at the cache anew, when what it waited for was not for it.
const ROUNDS_MAX: usize = 3;

/// An answer and what is noted of it.
pub(crate) type NotedAnswer = (Response<ResponseBody>, AnswerNotes);

/// What the cache says to a request.
enum CacheLookup {
    /// That one, with these notes.
    Give(Arc<Object>, AnswerNotes),
    /// A refusal.
    Refuse(Box<NotedAnswer>),
    /// The origin has to be asked.
    Ask(ForwardReason),
}

impl ProxyInner {
    /// Answers a GET or HEAD by way of the cache.
    pub(crate) async fn answer_cached(self: &Arc<Self>, quest: Arc<FillErrand>) -> NotedAnswer {
        let mut last_reason = ForwardReason::UriMiss;
        for _ in 0..ROUNDS_MAX {
            let held = self.recall(&quest.errand.key).await;
            if held.iter().any(|object| object.origin != quest.errand.origin.id) {
                // The host is another origin's by now, whose purges would miss these.
                self.forget(&quest.errand.key);
                continue;
            }
            let reason = match self.look(&quest, &held) {
                CacheLookup::Refuse(noted) => return *noted,
                CacheLookup::Give(object, notes) => match self.give(&quest, &object, notes).await {
                    Some(noted) => return noted,
                    None => continue,
                },
                CacheLookup::Ask(reason) => reason,
            };
            last_reason = reason;
            if let Some(noted) = self.stand_in_while_paused(&quest, &held) {
                return noted;
            }
            if quest.errand.head.method == Method::HEAD || quest.has_preconditions() {
                return Box::pin(self.answer_as_asked(&quest, &held, reason)).await;
            }
            if self.is_asked_alone(&quest, &held) {
                return self.ask_alone(&quest, &held, reason).await;
            }
            if let Some(noted) = Box::pin(self.answer_together(&quest, &held, reason)).await {
                return noted;
            }
        }
        let held = self.held(&quest.errand.key);
        self.ask_alone(&quest, &held, last_reason).await
    }

    fn look(self: &Arc<Self>, quest: &Arc<FillErrand>, held: &HeldAnswers) -> CacheLookup {
        let now = (self.wall)();
        match choose(&quest.asked(), &candidates(held), now, &quest.errand.policy.freshness) {
            Choice::Reuse { index, refresh, .. } => {
                let object = &held[index];
                // Another daemon has stale answers of its own to give.
                if quest.role.is_for_daemon && (refresh || quest.role.is_refresh && is_near_its_end(&object.stored, now)) {
                    return CacheLookup::Ask(ForwardReason::Stale);
                }
                let mut notes = AnswerNotes { ttl: Some(ttl(&object.stored, now)), ..AnswerNotes::of(AnsweredBy::Hit) };
                if refresh {
                    (notes.answered_by, notes.detail) = (AnsweredBy::Updating, Some("updating"));
                }
                if refresh || self.is_hot(quest, &object.stored, now) {
                    self.refresh_behind(quest, held);
                }
                CacheLookup::Give(object.clone(), notes)
            }
            Choice::Validate { reason, .. } => CacheLookup::Ask(reason),
            Choice::Fetch(ForwardReason::UriMiss) => CacheLookup::Ask(self.cache.absence(&quest.errand.key)),
            Choice::Fetch(reason) => CacheLookup::Ask(reason),
            Choice::OnlyIfCached => {
                let response = quest.errand.fail(StatusCode::GATEWAY_TIMEOUT, "The request wants a stored answer, and there is none.");
                CacheLookup::Refuse(Box::new((
                    response,
                    AnswerNotes { detail: Some("only-if-cached"), ..AnswerNotes::of(AnsweredBy::Daemon) },
                )))
            }
        }
    }

    /// Whether others would only wait in vain for the answer: it is known as private, or as one that is asked for each time.
    fn is_asked_alone(&self, quest: &FillErrand, held: &HeldAnswers) -> bool {
        self.cache.marker(&quest.errand.key, (self.wall)()).is_some() || held.first().is_some_and(|object| !is_shared(&object.stored))
    }

    /// Asks for this visitor and nobody else.
    async fn ask_alone(self: &Arc<Self>, quest: &Arc<FillErrand>, held: &HeldAnswers, reason: ForwardReason) -> NotedAnswer {
        let question = OriginQuestion { quest, held, asker: OriginAsker::Visitor };
        let replied = Box::pin(self.ask(question, None)).await;
        self.answer_reply(quest, held, reason, replied).await
    }

    /// Joins the fill of the page, or begins it. `None`: what came was not for this request.
    async fn answer_together(self: &Arc<Self>, quest: &Arc<FillErrand>, held: &HeldAnswers, reason: ForwardReason) -> Option<NotedAnswer> {
        let vary = held.first().map_or(&[][..], |object| &object.stored.vary);
        let is_overtaken = |tags: &[Tag], epoch| self.is_overtaken(quest, held, tags, epoch);
        match self.fills.place(quest.errand.key.hash, quest.whole_fields(), vary, self.cache.epoch(), (self.wall)(), is_overtaken) {
            FillPlace::Alone => Some(self.ask_alone(quest, held, reason).await),
            FillPlace::Wait(wait) => Box::pin(self.wait_for(quest, held, reason, wait)).await,
            FillPlace::Lead(lead) => {
                // The fill before this one may have ended after the cache was looked at.
                let held = &self.held(&quest.errand.key);
                if let CacheLookup::Give(object, notes) = self.look(quest, held) {
                    drop(lead);
                    return self.give(quest, &object, notes).await;
                }
                match self.begin_fill(quest, held, lead).await {
                    Ok(replied) => Some(self.answer_reply(quest, held, reason, replied).await),
                    // Its task is gone without a word: a fault of this daemon.
                    Err(_) => Some(self.fail(quest, held, &OriginFailure::Status(StatusCode::BAD_GATEWAY), reason, Vec::new())),
                }
            }
        }
    }

    /// Whether a purge that may have come before this request concerns an answer that was asked for under that epoch.
    fn is_overtaken(&self, quest: &FillErrand, held: &HeldAnswers, tags: &[Tag], epoch: PurgeEpoch) -> bool {
        let is_older = epoch < held.since.epoch && !PlantedBug::JoinsOvertakenFill.is_planted();
        is_older && self.cache.is_overtaken(&quest.errand.key, quest.errand.origin.id, tags, epoch)
    }

    async fn wait_for(
        self: &Arc<Self>,
        quest: &Arc<FillErrand>,
        held: &HeldAnswers,
        reason: ForwardReason,
        wait: FillWait,
    ) -> Option<NotedAnswer> {
        match wait.head().await {
            FillHead::Arrived(arrival) if self.is_overtaken(quest, held, &arrival.tags, arrival.departure.epoch) => None,
            FillHead::Valid(object) if self.is_overtaken(quest, held, &object.tags, object.epoch) => None,
            FillHead::Arrived(arrival) => {
                let suits = arrival.suits(quest.whole_fields());
                let notes = AnswerNotes { is_collapsed: true, ..AnswerNotes::forwarded(AnsweredBy::Miss, reason) };
                suits.then(|| self.give_arrival(quest, &arrival, None, notes)).flatten()
            }
            FillHead::Valid(object) => {
                if selecting_fields(quest.whole_fields(), &object.stored.vary) != object.asked_fields {
                    return None;
                }
                let answered_by = if held.is_empty() { AnsweredBy::Miss } else { AnsweredBy::Revalidated };
                self.give(quest, &object, AnswerNotes { is_collapsed: true, ..AnswerNotes::forwarded(answered_by, reason) }).await
            }
            FillHead::Failed(failure) => Some(self.fail(quest, held, &failure, reason, Vec::new())),
            FillHead::Alone | FillHead::Waiting => Some(self.ask_alone(quest, held, reason).await),
        }
    }

    /// Asks the origin in a task of its own, which goes on when the visitor leaves.
    fn begin_fill(self: &Arc<Self>, quest: &Arc<FillErrand>, held: &HeldAnswers, lead: FillLead) -> oneshot::Receiver<NotedReply> {
        let (sender, receiver) = oneshot::channel();
        let (inner, quest, held) = (self.clone(), quest.clone(), held.clone());
        tokio::spawn(async move {
            let question = OriginQuestion { quest: &quest, held: &held, asker: OriginAsker::Visitor };
            // The visitor may have left, and its answer with it.
            drop(sender.send(Box::pin(inner.ask(question, Some(lead))).await));
        });
        receiver
    }

    pub(crate) async fn answer_reply(
        self: &Arc<Self>,
        quest: &Arc<FillErrand>,
        held: &[Arc<Object>],
        reason: ForwardReason,
        replied: NotedReply,
    ) -> NotedAnswer {
        let NotedReply { reply, own_fields, tries } = replied;
        let notes = AnswerNotes { own_fields, tries, ..AnswerNotes::forwarded(AnsweredBy::Miss, reason) };
        match reply {
            OriginReply::Arrived(arrival, reader) => {
                match self.give_arrival(quest, &arrival, Some(reader), notes.clone()) {
                    Some(noted) => noted,
                    // A part that does not have what was asked for.
                    None => self.fail(quest, &[], &OriginFailure::Status(StatusCode::BAD_GATEWAY), reason, notes.tries),
                }
            }
            OriginReply::Sliced(object, progress) => {
                let notes = AnswerNotes { is_stored: true, ..notes };
                match Box::pin(self.give_sliced(quest, &object, notes.clone(), progress)).await {
                    Some(noted) => noted,
                    None => self.fail(quest, &[], &OriginFailure::Status(StatusCode::BAD_GATEWAY), reason, notes.tries),
                }
            }
            OriginReply::Valid(object) => {
                let notes = AnswerNotes {
                    answered_by: AnsweredBy::Revalidated,
                    origin_status: Some(StatusCode::NOT_MODIFIED),
                    ttl: Some(ttl(&object.stored, (self.wall)())),
                    is_stored: true,
                    ..notes
                };
                match self.give(quest, &object, notes.clone()).await {
                    Some(noted) => noted,
                    None => self.fail(quest, &[], &OriginFailure::Status(StatusCode::BAD_GATEWAY), reason, notes.tries),
                }
            }
            OriginReply::Private(response, not_stored) => self.pass_on(quest, *response, AnswerNotes { not_stored, ..notes }),
            OriginReply::Failed(failure) => self.fail(quest, held, &failure, reason, notes.tries),
        }
    }
}
