//! Watches: a namespace's changes as server-sent events (HTML Living Standard, section 9.2).
//!
//! The response starts with a cursor, so that a client that is disconnected before the first event loses nothing. `Last-Event-ID` takes
//! precedence over `from`, because a browser reconnects with the original URL and adds the header.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use isochrone_command::{Refusal, WatchCommand};
use isochrone_listener::auth::Right;

use super::{Api, RoutedRequest, cache_namespace};
use crate::auth::StreamGuard;
use crate::body::ResponseBody;
use crate::headers;
use crate::problem::ApiProblem;
use crate::route::namespace;
use crate::sse;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// The request mode, a header that only browsers send.
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
/// The minimum delay before a rejected `EventSource` reconnects.
const RECONNECT_DELAY_MIN: Duration = Duration::from_secs(1);
/// Stops nginx and compatible proxies from buffering the events.
const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");
/// The maximum length of a cursor, in bytes.
const CURSOR_BYTES_MAX: usize = 1024;

impl Api {
    pub(super) async fn watch(&self, request: RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let is_event_source = is_event_source(&request.parts.headers);
        let begun = self.begin_watch(request).await;
        begun.or_else(|problem| if is_event_source { retry_later(problem) } else { Err(problem) })
    }

    async fn begin_watch(&self, request: RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let ns = namespace(&request.tail)?;
        self.authorize(&request.identity, Right::Read, &ns)?;
        cache_namespace(&ns);
        let has_values = request.query.bytes("values").is_none() || request.query.boolean("values")?;
        let from = cursor(&request)?.map(Into::into);
        let prefix = Bytes::copy_from_slice(request.query.bytes("prefix").unwrap_or_default());
        let deadline = self.deadline();
        let guard = StreamGuard {
            auth: Arc::clone(&self.0.auth),
            identity: request.identity.clone(),
            right: Right::Read,
            namespace: Some(ns.clone()),
            notice: Some(Bytes::from_static(b": the token may no longer read this namespace\n\n")),
        };
        let command = WatchCommand { ns, prefix, from, session: request.session.clone(), deadline };
        let watching = self.run_limited(deadline, self.0.backend.watch(command), Refusal::DeadlineBefore).await?;
        let mut response = stream(ResponseBody::stream(sse::frames(watching.news, has_values), guard));
        headers::put_receipt(response.headers_mut(), &watching.receipt);
        Ok(response)
    }
}

/// Whether the request comes from a browser's `EventSource`, which sends `Cache-Control: no-cache` and headers that other clients omit.
fn is_event_source(headers: &HeaderMap) -> bool {
    let is = |name: HeaderName, value: &str| headers.get(name).is_some_and(|own| own.as_bytes().eq_ignore_ascii_case(value.as_bytes()));
    let is_browser =
        headers.contains_key(SEC_FETCH_MODE) || headers.get(USER_AGENT).is_some_and(|own| own.as_bytes().starts_with(b"Mozilla/"));
    is_browser && is(ACCEPT, "text/event-stream") && is(CACHE_CONTROL, "no-cache")
}

/// Turns a temporary error into an empty stream with a `retry` delay, because an `EventSource` never reconnects after a status other than
/// 200 (HTML Living Standard, section 9.2.3).
fn retry_later(problem: ApiProblem) -> Result<Response<ResponseBody>, ApiProblem> {
    if !matches!(problem.kind.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
        return Err(problem);
    }
    let wait = problem.retry_after.unwrap_or(RECONNECT_DELAY_MIN).max(RECONNECT_DELAY_MIN);
    let why = problem.detail.replace(['\r', '\n'], " ");
    Ok(stream(ResponseBody::whole(format!("retry: {}\n: {}: {why}\n\n", wait.as_millis(), problem.kind.name()).into())))
}

/// Builds the event stream response.
fn stream(events: ResponseBody) -> Response<ResponseBody> {
    let mut response = Response::new(events);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    response
}

/// The cursor from which the client wants to resume.
fn cursor(request: &RoutedRequest) -> Result<Option<&str>, ApiProblem> {
    let header = headers::text(&request.parts.headers, &LAST_EVENT_ID)?.map(str::trim).filter(|text| !text.is_empty());
    let cursor = header.map_or_else(|| request.query.text("from"), |text| Ok(Some(text)))?.filter(|text| !text.is_empty());
    match cursor {
        Some(text) if text.len() > CURSOR_BYTES_MAX => {
            Err(Refusal::CursorInvalid { detail: format!("it is longer than {CURSOR_BYTES_MAX} bytes").into() }.into())
        }
        cursor => Ok(cursor),
    }
}
