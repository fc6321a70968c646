//! The record of one request, from its head to the last byte of its answer.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderName, HeaderValue, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use isochrone_ident::WallMicros;
use tokio::time::Instant;

use super::notes::AnswerNotes;
use super::outcome::{AnsweredBy, BodyEnd, Observer, Outcome, trace_id};
use crate::account::log_failed;
use crate::body::{BodyError, ResponseBody};
use crate::route::{DirectAnswer, Errand};
use crate::visitor::Visitor;

pub(super) static TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Refusals that neither a setting nor the visitor has asked for.
const BAD_INPUT: [&str; 5] = ["bad-host", "host-conflict", "bad-target", "unknown-host", "loop"];

/// What is known of a request so far. The observer has it when this is dropped: with the answer's body, or before there was an answer.
pub(crate) struct RequestRecord {
    observer: Arc<dyn Observer>,
    began: Instant,
    /// Gone once it was reported.
    outcome: Option<Outcome>,
}

impl RequestRecord {
    /// Of a request whose head has just come.
    pub(crate) fn begin(observer: Arc<dyn Observer>, now: WallMicros, head: &Parts, visitor: &Visitor) -> Self {
        let outcome = Outcome {
            began: now,
            client: visitor.client,
            version: visitor.version,
            is_tls: visitor.is_tls,
            method: head.method.clone(),
            target: head.uri.clone(),
            origin: None,
            rule: None,
            status: left_before_answer(),
            bytes: 0,
            end: BodyEnd::Left,
            answered_by: AnsweredBy::Daemon,
            forwarded: None,
            not_stored: None,
            detail: None,
            trace_id: head.headers.get(&TRACEPARENT).and_then(|value| trace_id(value.as_bytes())),
            is_collapsed: false,
            tries: Vec::new(),
            head_took: Duration::ZERO,
            took: Duration::ZERO,
        };
        Self { observer, began: Instant::now(), outcome: Some(outcome) }
    }

    /// Adds what its route told.
    pub(crate) fn routed(&mut self, errand: &Errand) {
        if let Some(outcome) = &mut self.outcome {
            outcome.client = errand.client;
            outcome.target = errand.target.clone();
            outcome.origin = Some(errand.origin.clone());
            outcome.rule = errand.rule;
        }
    }

    /// Adds what is known of a request that its route answered.
    pub(crate) fn answered_by_route(&mut self, answer: &DirectAnswer, host: Option<&HeaderValue>) {
        if let Some(outcome) = &mut self.outcome {
            if let Some(host) = host.filter(|_| outcome.target.host().is_none()) {
                let target = Uri::builder().scheme(if outcome.is_tls { "https" } else { "http" }).authority(host.as_bytes());
                if let Ok(target) = target.path_and_query(outcome.target.path()).build() {
                    outcome.target = target;
                }
            }
            outcome.client = answer.client;
            outcome.origin.clone_from(&answer.origin);
            outcome.rule = answer.rule;
        }
    }

    /// Sends the answer on its way, with `Cache-Status`.
    pub(crate) fn answer(mut self, mut response: Response<ResponseBody>, notes: AnswerNotes) -> Response<ResponseBody> {
        notes.write(response.headers_mut());
        if let Some(outcome) = &mut self.outcome {
            outcome.status = response.status();
            outcome.answered_by = notes.answered_by;
            outcome.forwarded = notes.forwarded;
            outcome.not_stored = notes.not_stored;
            outcome.is_collapsed = notes.is_collapsed;
            outcome.tries = notes.tries;
            outcome.head_took = self.began.elapsed();
            outcome.detail = notes.detail;
            if let Some(reason) = notes.detail.filter(|detail| detail.starts_with("origin-") || BAD_INPUT.contains(detail)) {
                log_failed(outcome, reason, outcome.tries.last().and_then(|last| last.failure.as_deref()));
            }
        }
        response.map(|body| RecordedBody { body, record: self }.boxed_unsync())
    }

    fn end(&mut self, end: BodyEnd) {
        if let Some(mut outcome) = self.outcome.take() {
            outcome.end = end;
            outcome.took = self.began.elapsed();
            self.observer.answered(outcome);
        }
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        self.end(BodyEnd::Left);
    }
}

/// The status of a request whose visitor left before its answer, as nginx has it.
fn left_before_answer() -> StatusCode {
    StatusCode::from_u16(499).expect("three digits")
}

/// A body that is counted.
struct RecordedBody {
    body: ResponseBody,
    record: RequestRecord,
}

impl Body for RecordedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let next = Pin::new(&mut self.body).poll_frame(cx);
        match &next {
            Poll::Ready(Some(Ok(frame))) => {
                if let (Some(data), Some(outcome)) = (frame.data_ref(), &mut self.record.outcome) {
                    outcome.bytes += data.len() as u64;
                }
            }
            Poll::Ready(Some(Err(error))) => {
                if let Some(outcome) = &self.record.outcome {
                    log_failed(outcome, "truncated", Some(&error.to_string()));
                }
                self.record.end(BodyEnd::Broken);
            }
            Poll::Ready(None) => self.record.end(BodyEnd::Whole),
            Poll::Pending => {}
        }
        next
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for RecordedBody {
    fn drop(&mut self) {
        // Whoever knows the length does not ask for what comes after the last byte.
        if self.body.is_end_stream() || self.body.size_hint().exact() == Some(0) {
            self.record.end(BodyEnd::Whole);
        }
    }
}
