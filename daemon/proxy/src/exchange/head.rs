//! Requests that only the origin can answer, and as they are: HEAD for a page that is not here or stale, and those with preconditions.

use std::sync::Arc;

use http::{Method, Response, response};
use isochrone_freshness::{Answered, ForwardReason, HeadEffect, head_effect, refresh, selecting_fields};
use isochrone_ident::WallMicros;

use super::ProxyInner;
use super::cached::NotedAnswer;
use super::failure::OriginFailure;
use super::keep::{HeldAnswers, RequestDeparture};
use super::notes::AnswerNotes;
use super::outcome::AnsweredBy;
use super::quest::FillErrand;
use crate::cache::{Object, joined_tags, take_tags};
use crate::upstream::Fetched;

impl ProxyInner {
    /// Asks the origin as the visitor asks. What it says to a HEAD counts for the stored GET too (RFC 9111 section 4.3.5).
    pub(crate) async fn answer_as_asked(
        self: &Arc<Self>,
        quest: &Arc<FillErrand>,
        held: &HeldAnswers,
        reason: ForwardReason,
    ) -> NotedAnswer {
        let requested = (self.wall)();
        let pool = self.upstreams.pool(&quest.errand.origin.spec);
        match pool.send(quest.request_as_asked(), quest.sending()).await {
            Ok(Fetched { response, tries }) => {
                let (mut head, body) = response.into_parts();
                quest.errand.receive(&mut head);
                let is_head = quest.errand.head.method == Method::HEAD;
                let selected = |object: &&Arc<Object>| selecting_fields(quest.whole_fields(), &object.stored.vary) == object.asked_fields;
                if let Some(object) = held.iter().find(selected).filter(|_| is_head) {
                    self.compare(quest, object, requested, held.since, &head);
                }
                let notes = AnswerNotes { tries, ..AnswerNotes::forwarded(AnsweredBy::Miss, reason) };
                self.pass_on(quest, Response::from_parts(head, body), notes)
            }
            Err(failure) => self.fail(quest, held, &OriginFailure::NoAnswer(failure.error), reason, failure.tries),
        }
    }

    /// Lets the answer count for the stored GET.
    fn compare(&self, quest: &FillErrand, object: &Object, requested: WallMicros, since: RequestDeparture, head: &response::Parts) {
        let received = (self.wall)();
        let answered = Answered { status: head.status, fields: &head.headers, requested, received };
        let mut object = object.clone();
        match head_effect(&object.fields, &answered) {
            HeadEffect::Nothing => return,
            HeadEffect::Refresh => {
                object.stored =
                    refresh(&quest.asked_whole(), &mut object.fields, &answered, &object.stored, &quest.errand.policy.freshness);
                object.tags = joined_tags(&object.tags, take_tags(&mut object.fields));
            }
            HeadEffect::Expire => object.stored.expire(received),
        }
        // Where there is no room for it, the page is fetched next time.
        drop(self.store(&quest.errand.key, object, since));
    }
}
