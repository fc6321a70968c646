//! Requests that go past the cache: unsafe and unknown methods, routes without a cache, and those that leave HTTP.

use std::sync::Arc;

use http::{Method, Request, Response, StatusCode, Uri};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use isochrone_freshness::{Answered, Asked, ForwardReason, asker_fields, invalidated, stored_fields, storing};
use tokio::io::copy_bidirectional;

use super::ProxyInner;
use super::ask::NotedReply;
use super::cached::NotedAnswer;
use super::failure::OriginFailure;
use super::keep::RequestDeparture;
use super::notes::AnswerNotes;
use super::outcome::AnsweredBy;
use super::quest::FillErrand;
use crate::body::{RequestBody, ResponseBody};
use crate::route::Errand;
use crate::upstream::{Fetched, Sending};
use crate::visitor::{UpgradeEnd, Visitor};

impl ProxyInner {
    /// Passes a request on with its body, and its answer back, each as it comes.
    pub(crate) async fn answer_past(self: &Arc<Self>, mut errand: Box<Errand>, body: RequestBody, visitor: &Visitor) -> NotedAnswer {
        let reason = if errand.uses_cache { ForwardReason::Method } else { ForwardReason::Bypass };
        errand.pass_accept_encoding();
        let end = errand.head.extensions.remove::<UpgradeEnd>();
        let sending = Sending { client: errand.client, interim: visitor.interim.clone() };
        let request = Request::from_parts(errand.head.clone(), body);
        let (requested, epoch) = ((self.wall)(), self.cache.epoch());
        let pool = self.upstreams.pool(&errand.origin.spec);
        let unanswered = UnansweredRequest { inner: self, errand: &errand };
        let sent = pool.send(request, sending).await;
        std::mem::forget(unanswered);
        let (response, tries) = match sent {
            Ok(Fetched { response, tries }) => (response, tries),
            Err(failure) => {
                let notes = AnswerNotes { tries: failure.tries, ..AnswerNotes::forwarded(AnsweredBy::Daemon, reason) };
                return refuse(&errand, &OriginFailure::NoAnswer(failure.error), notes);
            }
        };
        let (mut head, body) = response.into_parts();
        if head.status == StatusCode::SWITCHING_PROTOCOLS
            && let (Some(visitor), Some(origin)) = (end, head.extensions.remove::<OnUpgrade>())
        {
            tokio::spawn(join(visitor, origin));
        }
        errand.receive(&mut head);
        let asked = Asked { method: &errand.head.method, target: &errand.target, fields: &errand.head.headers };
        let answered = Answered { status: head.status, fields: &head.headers, requested, received: (self.wall)() };
        for changed in invalidated(&asked, &answered) {
            self.forget_changed(&errand, &changed);
        }
        // An answer to POST may be what a GET would get (RFC 9110 section 9.3.3). One to a GET that had a body is not.
        let may_be_stored = errand.uses_cache && errand.head.method == Method::POST;
        if let Some(Ok(stored)) = may_be_stored.then(|| storing(&asked, &answered, &errand.policy.freshness)) {
            let own_fields = asker_fields(&answered, &errand.policy.freshness);
            head.headers = stored_fields(&answered, &errand.policy.freshness);
            let quest = FillErrand::new(errand, visitor.interim.clone());
            // Its own change of the page is not one that it could have missed.
            let departure = RequestDeparture { epoch, ..self.departure() };
            let reply = self.arrive(&quest, departure, stored, head, body, None);
            return self.answer_reply(&quest, &[], reason, NotedReply { reply, own_fields, tries }).await;
        }
        errand.finish(&mut head);
        (Response::from_parts(head, body), AnswerNotes { tries, ..AnswerNotes::forwarded(AnsweredBy::Bypass, reason) })
    }

    /// Forgets a page that an unsafe request has changed (RFC 9111 section 4.4), and what is on its way for it.
    fn forget_changed(&self, errand: &Errand, changed: &Uri) {
        let other = (*changed != errand.target).then(|| self.errand_for(changed));
        let key = match &other {
            None => &errand.key,
            Some(Some(other)) => &other.key,
            Some(None) => return,
        };
        self.forget_changed_page(key, true);
    }
}

/// An unsafe request that the origin may be at. Dropped when its visitor leaves: what he asked for may be done all the same, and nobody hears of it.
struct UnansweredRequest<'a> {
    inner: &'a ProxyInner,
    errand: &'a Errand,
}

impl Drop for UnansweredRequest<'_> {
    fn drop(&mut self) {
        if !self.errand.head.method.is_safe() {
            self.inner.forget_changed_page(&self.errand.key, true);
        }
    }
}

/// The answer where there is none, with `Retry-After`.
pub(crate) fn refuse(errand: &Errand, failure: &OriginFailure, notes: AnswerNotes) -> NotedAnswer {
    let mut response: Response<ResponseBody> = errand.fail(failure.status(), failure.explanation());
    response.headers_mut().entry(http::header::RETRY_AFTER).or_insert(http::HeaderValue::from_static("5"));
    (response, AnswerNotes { answered_by: AnsweredBy::Daemon, detail: Some(failure.detail()), ..notes })
}

/// Joins the two ends of a connection that has left HTTP, until one of them closes. It has no timeout: what is silent for an hour is still wanted.
async fn join(visitor: UpgradeEnd, origin: OnUpgrade) {
    let (visitor, origin) = tokio::join!(visitor, origin);
    if let (Ok(mut visitor), Ok(origin)) = (visitor, origin) {
        // Either end breaking off ends it: nobody is left to be told.
        drop(copy_bidirectional(&mut visitor, &mut TokioIo::new(origin)).await);
    }
}
