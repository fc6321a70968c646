//! The log phase: reports a request to the [`Observer`] and to `isochrone tail` once its response has been sent, or its client has left.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use isochrone_ident::WallMicros;
use tokio::time::Instant;

use super::cache_status::CacheStatus;
use super::hit::Hit;
use super::outcome::{BodyEnd, CacheResult, Observer, Outcome, trace_id};
use super::phases::Requester;
use super::tail::{Capture, Tap};
use crate::account::log_failed;
use crate::body::{BodyError, ResponseBody};
use crate::client_info::ClientInfo;
use crate::route::{DirectResponse, Headers, RequestHead, RequestId, Route, RoutedRequest};

/// Refusals that are logged as warnings, because no setting asked for them.
const BAD_INPUT: [&str; 5] = ["bad-host", "host-conflict", "bad-target", "unknown-host", "loop"];

/// The recipients of finished requests.
pub(super) struct Observers {
    pub(super) accounts: Arc<dyn Observer>,
    pub(super) tap: Tap,
}

/// The outcome of a request about which nothing else is known. Its status is nginx's for a client that left before the response.
fn blank_outcome(now: WallMicros, method: &Method, target: Uri, traceparent: Option<&[u8]>, client_info: &ClientInfo) -> Outcome {
    Outcome {
        began: now,
        client: client_info.client,
        version: client_info.version,
        is_tls: client_info.is_tls,
        method: method.clone(),
        target,
        origin: None,
        rule: None,
        status: StatusCode::from_u16(499).expect("three digits"),
        bytes: 0,
        end: BodyEnd::Left,
        answered_by: CacheResult::Daemon,
        forwarded: None,
        not_stored: None,
        detail: None,
        trace_id: traceparent.and_then(trace_id),
        is_collapsed: false,
        tries: Vec::new(),
        head_took: Duration::ZERO,
        took: Duration::ZERO,
    }
}

/// Reports a fresh hit: as a count, unless the observer or a tail wants each one.
pub(super) fn log_hit(
    Observers { accounts, tap }: &Observers,
    head: &RequestHead<'_>,
    route: &Route<'_>,
    client_info: &ClientInfo,
    hit: &Hit,
    now: WallMicros,
    requester: Requester,
) {
    let bytes = hit.body().filter(|_| head.method != Method::HEAD).map_or(0, |body| body.length);
    let (wants_each_hit, is_watched) = (accounts.wants_each_hit(), tap.is_watched());
    if !wants_each_hit {
        accounts.fast_path_hits(route.origin, 1, bytes);
        if !is_watched {
            return;
        }
    }
    let outcome = Outcome {
        client: route.client(),
        origin: Some(route.origin.clone()),
        rule: route.rule,
        status: hit.status(),
        bytes,
        end: BodyEnd::Whole,
        answered_by: CacheResult::Hit,
        ..blank_outcome(now, head.method, route.public_url(head), head.headers.get("traceparent"), client_info)
    };
    if is_watched {
        tap.publish(&outcome, || capture_hit(head, route, hit, requester, tap.wants_headers()));
    }
    if wants_each_hit {
        accounts.answered_with_id(outcome, hit.client_headers.request_id());
    }
}

#[cold]
fn capture_hit(head: &RequestHead<'_>, route: &Route<'_>, hit: &Hit, requester: Requester, wants_headers: bool) -> Capture {
    let request_headers = || match head.headers {
        Headers::Map(headers) => headers.clone(),
        Headers::Lines(lines) => {
            let parse =
                |line: &httparse::Header<'_>| Some((line.name.parse::<HeaderName>().ok()?, HeaderValue::from_bytes(line.value).ok()?));
            lines.iter().filter_map(parse).collect::<HeaderMap>()
        }
    };
    Capture {
        key: Some(route.key.clone()),
        is_fragment: requester == Requester::Include,
        ttl: i64::try_from(hit.ttl_seconds()).ok(),
        request_headers: wants_headers.then(request_headers),
        response_headers: wants_headers.then(|| hit.response(route.policy(), &Method::HEAD).into_parts().0.headers),
        ..Capture::default()
    }
}

/// What is known of a request so far. It is reported when this is dropped: with the response's body, or before there was a response.
pub(super) struct RequestLog {
    observers: Arc<Observers>,
    /// `None` unless a tail was watching when the request began.
    capture: Option<Box<Capture>>,
    began: Instant,
    request_id: Option<RequestId>,
    /// `None` once it is reported.
    outcome: Option<Outcome>,
}

impl RequestLog {
    pub(super) fn begin(observers: Arc<Observers>, now: WallMicros, head: &Parts, client_info: &ClientInfo) -> Self {
        let traceparent = head.headers.get("traceparent").map(HeaderValue::as_bytes);
        let capture = || Box::new(Capture { request_headers: Some(head.headers.clone()), ..Capture::default() });
        Self {
            capture: observers.tap.is_watched().then(capture),
            observers,
            began: Instant::now(),
            request_id: None,
            outcome: Some(blank_outcome(now, &head.method, head.uri.clone(), traceparent, client_info)),
        }
    }

    pub(super) fn set_requester(&mut self, requester: Requester) {
        if let Some(capture) = &mut self.capture {
            capture.is_fragment = requester == Requester::Include;
        }
    }

    pub(super) fn routed(&mut self, request: &RoutedRequest) {
        self.request_id = request.request_id();
        if let Some(capture) = &mut self.capture {
            capture.key = request.uses_cache.then(|| request.key.clone());
            capture.bypass = capture.request_headers.as_ref().and_then(|sent| request.bypass_reason(sent));
        }
        if let Some(outcome) = &mut self.outcome {
            outcome.client = request.client;
            outcome.target = request.target.clone();
            outcome.origin = Some(request.origin.clone());
            outcome.rule = request.rule;
        }
    }

    /// Makes the logged target absolute, for a request that is not routed.
    pub(super) fn set_host(&mut self, host: Option<&HeaderValue>) {
        if let Some((outcome, host)) = self.outcome.as_mut().filter(|outcome| outcome.target.host().is_none()).zip(host) {
            let target = Uri::builder().scheme(if outcome.is_tls { "https" } else { "http" }).authority(host.as_bytes());
            if let Ok(target) = target.path_and_query(outcome.target.path()).build() {
                outcome.target = target;
            }
        }
    }

    /// As [`RequestLog::finish`], for a response by this daemon itself.
    pub(super) fn finish_direct(mut self, direct: DirectResponse) -> Response<ResponseBody> {
        let DirectResponse { response, reason, client, origin, rule } = direct;
        self.request_id = response.extensions().get().copied();
        if let Some(outcome) = &mut self.outcome {
            (outcome.client, outcome.origin, outcome.rule) = (client, origin, rule);
        }
        self.finish(response, CacheStatus { detail: Some(reason), ..CacheStatus::of(CacheResult::Daemon) })
    }

    /// As [`RequestLog::finish`], with a warning that says why the request failed.
    pub(super) fn finish_failed(mut self, response: Response<ResponseBody>, status: CacheStatus, why: &str) -> Response<ResponseBody> {
        if let Some(outcome) = &mut self.outcome {
            outcome.status = response.status();
            log_failed(outcome, status.detail.unwrap_or_default(), Some(why));
        }
        self.record_error(&why);
        self.finish(response, status)
    }

    /// Adds `Cache-Status` to the response, and follows its body to the end.
    pub(super) fn finish(mut self, mut response: Response<ResponseBody>, status: CacheStatus) -> Response<ResponseBody> {
        status.write(response.headers_mut());
        if let Some(capture) = &mut self.capture {
            capture.is_stored = status.is_storable && status.not_stored.is_none();
            capture.ttl = status.ttl;
            capture.origin_status = status.origin_status;
            capture.response_headers = self.observers.tap.wants_headers().then(|| response.headers().clone());
        }
        if let Some(outcome) = &mut self.outcome {
            outcome.status = response.status();
            outcome.answered_by = status.result;
            outcome.forwarded = status.forwarded;
            outcome.not_stored = status.not_stored;
            outcome.is_collapsed = status.is_collapsed;
            outcome.tries = status.tries;
            outcome.head_took = self.began.elapsed();
            outcome.detail = status.detail;
            if let Some(reason) = status.detail.filter(|detail| detail.starts_with("origin-") || BAD_INPUT.contains(detail)) {
                log_failed(outcome, reason, outcome.tries.last().and_then(|last| last.failure.as_deref()));
            }
        }
        response.map(|body| LoggedBody { body, log: self }.boxed_unsync())
    }

    fn record_error(&mut self, error: &dyn std::fmt::Display) {
        if let Some(capture) = &mut self.capture {
            capture.error = Some(error.to_string());
        }
    }

    fn end(&mut self, end: BodyEnd) {
        if let Some(mut outcome) = self.outcome.take() {
            outcome.end = end;
            outcome.took = self.began.elapsed();
            if let Some(capture) = self.capture.as_deref() {
                self.observers.tap.publish(&outcome, || capture);
            }
            self.observers.accounts.answered_with_id(outcome, self.request_id);
        }
    }
}

impl Drop for RequestLog {
    fn drop(&mut self) {
        self.end(BodyEnd::Left);
    }
}

/// A body whose bytes are counted.
struct LoggedBody {
    body: ResponseBody,
    log: RequestLog,
}

impl Body for LoggedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let next = Pin::new(&mut self.body).poll_frame(cx);
        match &next {
            Poll::Ready(Some(Ok(frame))) => {
                if let (Some(data), Some(outcome)) = (frame.data_ref(), &mut self.log.outcome) {
                    outcome.bytes += data.len() as u64;
                }
            }
            Poll::Ready(Some(Err(error))) => {
                if let Some(outcome) = &self.log.outcome {
                    log_failed(outcome, "truncated", Some(&error.to_string()));
                }
                self.log.record_error(error);
                self.log.end(BodyEnd::Broken);
            }
            Poll::Ready(None) => self.log.end(BodyEnd::Whole),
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

impl Drop for LoggedBody {
    fn drop(&mut self) {
        // A caller that knows the length does not poll past the last byte.
        if self.body.is_end_stream() || self.body.size_hint().exact() == Some(0) {
            self.log.end(BodyEnd::Whole);
        }
    }
}
