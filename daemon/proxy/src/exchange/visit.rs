//! What a visitor is given in the end: a stored answer, one that is still coming, the origin's own, or a refusal.

use std::sync::Arc;
use std::time::Duration;

use http::Response;
use http::header::{AGE, ETAG};
use http_body_util::BodyExt;
use isochrone_freshness::{ForwardReason, stand_in};
use isochrone_ident::WallMicros;

use super::ProxyInner;
use super::ask::candidates;
use super::cached::NotedAnswer;
use super::encodings::may_be_compressed;
use super::failure::OriginFailure;
use super::fill::{ArrivingAnswer, FillReader, ReadRange};
use super::give::GivenHead;
use super::notes::{AnswerNotes, ttl};
use super::outcome::AnsweredBy;
use super::past::refuse;
use super::quest::FillErrand;
use super::slices::{SliceProgress, SliceReader, SlicedFile};
use crate::body::{self, BodyError, ResponseBody};
use crate::cache::{Content, Object, vary_by_encoding};
use crate::upstream::{Try, UpstreamError};

impl ProxyInner {
    /// Gives a stored answer. `None`: it turns out that the origin has another one by now.
    pub(crate) async fn give(self: &Arc<Self>, quest: &Arc<FillErrand>, object: &Object, notes: AnswerNotes) -> Option<NotedAnswer> {
        match object.body.content {
            Content::Slices(_) => Box::pin(self.give_sliced(quest, object, notes, None)).await,
            _ => self.give_object(quest, object, (self.wall)(), notes),
        }
    }

    /// Gives a range of a large file, once its first bytes are there: until then nothing is lost when the origin has another file.
    pub(crate) async fn give_sliced(
        self: &Arc<Self>,
        quest: &Arc<FillErrand>,
        object: &Object,
        mut notes: AnswerNotes,
        progress: Option<SliceProgress>,
    ) -> Option<NotedAnswer> {
        let (Content::Slices(set), Some(tag)) = (&object.body.content, object.fields.get(ETAG)) else { return None };
        let response = GivenHead::of(object).give(&quest.asked(), (self.wall)())?;
        self.note_copy(quest, &object.stored, &object.tags, &mut notes);
        let range = match response.body() {
            None => return Some(self.pass_on(quest, response.map(|_| body::empty()), notes)),
            Some(ReadRange::Whole { .. }) => 0..set.length,
            Some(ReadRange::Part(part)) => part.clone(),
        };
        let length = range.end - range.start;
        let file = SlicedFile { quest: quest.clone(), tag: tag.clone(), set: **set };
        let mut reader = SliceReader::new(self.clone(), file, range, progress);
        if !reader.is_at_hand() && notes.forwarded.is_none() {
            (notes.answered_by, notes.forwarded) = (AnsweredBy::Miss, Some(ForwardReason::Partial));
        }
        let first = match reader.next().await.transpose() {
            Ok(first) => first,
            Err(BodyError::Changed) => return None,
            Err(error) => {
                let failure = OriginFailure::NoAnswer(UpstreamError::Broken(error.to_string()));
                return Some(refuse(&quest.errand, &failure, notes));
            }
        };
        Some(self.pass_on(quest, response.map(|_| reader.into_body(first, length)), notes))
    }

    /// Gives a stored answer.
    pub(crate) fn give_object(
        self: &Arc<Self>,
        quest: &FillErrand,
        object: &Object,
        now: WallMicros,
        mut notes: AnswerNotes,
    ) -> Option<NotedAnswer> {
        self.note_copy(quest, &object.stored, &object.tags, &mut notes);
        let (response, stored) = self.give_encoded(quest, object, now)?;
        let response = response.map(|bytes| match bytes {
            None => body::empty(),
            Some(ReadRange::Whole { .. }) => stored.read(0..stored.length),
            Some(ReadRange::Part(part)) => stored.read(part),
        });
        Some(self.pass_on(quest, response, notes))
    }

    /// Gives an answer that is still coming. `None`: its beginning is gone already, or it was given up.
    pub(crate) fn give_arrival(
        &self,
        quest: &FillErrand,
        arrival: &Arc<ArrivingAnswer>,
        reader: Option<FillReader>,
        mut notes: AnswerNotes,
    ) -> Option<NotedAnswer> {
        (notes.is_stored, notes.not_stored) = (arrival.not_stored.is_none(), arrival.not_stored);
        self.note_copy(quest, &arrival.stored, &arrival.tags, &mut notes);
        let given = GivenHead { status: arrival.status, fields: &arrival.fields, stored: &arrival.stored, length: arrival.length };
        let mut response = given.give(&quest.asked(), (self.wall)())?;
        if quest.errand.policy.is_compressed && may_be_compressed(&arrival.fields, arrival.length) {
            vary_by_encoding(response.headers_mut());
        }
        if arrival.stored.initial_age < Duration::from_secs(1) {
            // Who asked, or waited, has it from the origin itself.
            response.headers_mut().remove(AGE);
        }
        let body = match (response.body(), reader) {
            (None, _) => body::empty(),
            (Some(ReadRange::Whole { .. }), Some(reader)) => reader.boxed_unsync(),
            (Some(bytes), _) => arrival.body.read(bytes.clone())?.boxed_unsync(),
        };
        Some(self.pass_on(quest, response.map(|_| body), notes))
    }

    /// Gives an answer as it is.
    pub(crate) fn pass_on(&self, quest: &FillErrand, response: Response<ResponseBody>, mut notes: AnswerNotes) -> NotedAnswer {
        let (mut head, body) = response.into_parts();
        if !notes.own_fields.is_empty() {
            head.headers.extend(std::mem::take(&mut notes.own_fields));
        }
        if !quest.role.is_for_daemon {
            quest.errand.finish(&mut head);
        }
        (Response::from_parts(head, body), notes)
    }

    /// The stale answer that may be given in the origin's place.
    pub(crate) fn covering<'a>(
        &self,
        quest: &FillErrand,
        held: &'a [Arc<Object>],
        failure: &OriginFailure,
        now: WallMicros,
    ) -> Option<&'a Arc<Object>> {
        let options = &quest.errand.policy.freshness;
        stand_in(&quest.asked(), &candidates(held), failure.accident(), now, options).map(|found| &held[found.index])
    }

    /// Gives a stale answer while its page is left alone after a failure.
    pub(crate) fn stand_in_while_paused(self: &Arc<Self>, quest: &FillErrand, held: &[Arc<Object>]) -> Option<NotedAnswer> {
        held.first()?;
        let failure = self.pauses.failure(quest.errand.key.hash)?;
        self.give_stale(quest, held, &failure, AnswerNotes::of(AnsweredBy::Stale))
    }

    /// The origin failed: something stale where that is allowed, else a refusal.
    pub(crate) fn fail(
        self: &Arc<Self>,
        quest: &FillErrand,
        held: &[Arc<Object>],
        failure: &OriginFailure,
        reason: ForwardReason,
        tries: Vec<Try>,
    ) -> NotedAnswer {
        let notes = AnswerNotes { tries, ..AnswerNotes::forwarded(AnsweredBy::Stale, reason) };
        match self.give_stale(quest, held, failure, notes.clone()) {
            Some(noted) => noted,
            None => refuse(&quest.errand, failure, notes),
        }
    }

    fn give_stale(
        self: &Arc<Self>,
        quest: &FillErrand,
        held: &[Arc<Object>],
        failure: &OriginFailure,
        notes: AnswerNotes,
    ) -> Option<NotedAnswer> {
        let now = (self.wall)();
        let stale = self.covering(quest, held, failure, now)?;
        let notes = AnswerNotes { ttl: Some(ttl(&stale.stored, now)), detail: Some(failure.detail()), ..notes };
        self.give_object(quest, stale, now, notes)
    }
}
