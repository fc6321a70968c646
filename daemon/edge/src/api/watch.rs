//! Watches: a namespace's changes as server-sent events (HTML Living Standard, section 9.2).
//!
//! The answer begins with where to go on, so that a client which is cut off before the first event loses nothing either. `Last-Event-ID` wins over `from`: a
//! browser that reconnects repeats the address that it was given, and adds what it has learned since.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use super::{Api, RoutedRequest, remember};
use crate::auth::Right;
use crate::body::ResponseBody;
use crate::command::Refusal;
use crate::fields;
use crate::problem::ApiProblem;
use crate::route::namespace;
use crate::watch::WatchCommand;

const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// Browsers say with it what a page wants to do with an answer.
const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");
/// When an `EventSource` comes back at the soonest that could not be taken on.
const COME_BACK: Duration = Duration::from_secs(1);
/// Tells nginx, and those who took it over, to pass events on as they come.
const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");
/// The longest cursor that is looked at, in bytes.
const CURSOR_BYTES_MAX: usize = 1024;

impl Api {
    pub(super) async fn watch(&self, asked: RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let is_event_source = is_event_source(&asked.parts.headers);
        let begun = self.begin_watch(asked).await;
        begun.or_else(|problem| if is_event_source { put_off(problem) } else { Err(problem) })
    }

    async fn begin_watch(&self, asked: RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let ns = namespace(&asked.tail)?;
        self.enter(&asked.identity, Right::Read, &ns)?;
        remember(&ns);
        let has_values = asked.query.bytes("values").is_none() || asked.query.switch("values")?;
        let from = cursor(&asked)?.map(Into::into);
        let prefix = Bytes::copy_from_slice(asked.query.bytes("prefix").unwrap_or_default());
        let deadline = self.deadline();
        let (auth, identity, watched) = (Arc::clone(&self.0.auth), asked.identity.clone(), ns.clone());
        let may_read = move || auth.renewed(&identity).may(Right::Read, Some(watched.as_str()));
        let command = WatchCommand { ns, prefix, from, session: asked.session.clone(), deadline };
        let watching = self.work(deadline, self.0.backend.watch(command), Refusal::DeadlineBefore).await?;
        let mut response = stream(ResponseBody::stream(watching.news.into_frames(has_values, may_read)));
        fields::put_receipt(response.headers_mut(), &watching.receipt);
        Ok(response)
    }
}

/// Whether a browser asks for its `EventSource`: that asks past every cache, and programs say less of themselves.
fn is_event_source(headers: &HeaderMap) -> bool {
    let is = |name: HeaderName, value: &str| headers.get(name).is_some_and(|own| own.as_bytes().eq_ignore_ascii_case(value.as_bytes()));
    let is_browser =
        headers.contains_key(SEC_FETCH_MODE) || headers.get(USER_AGENT).is_some_and(|own| own.as_bytes().starts_with(b"Mozilla/"));
    is_browser && is(ACCEPT, "text/event-stream") && is(CACHE_CONTROL, "no-cache")
}

/// An `EventSource` gives up for good at any status but 200 (HTML Living Standard, section 9.2.3). Where it would be taken on a little later, it gets a stream that ends at once, and
/// says when to come back.
fn put_off(problem: ApiProblem) -> Result<Response<ResponseBody>, ApiProblem> {
    if !matches!(problem.kind.status(), StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS) {
        return Err(problem);
    }
    let wait = problem.retry_after.unwrap_or(COME_BACK).max(COME_BACK);
    let why = problem.detail.replace(['\r', '\n'], " ");
    Ok(stream(ResponseBody::whole(format!("retry: {}\n: {}: {why}\n\n", wait.as_millis(), problem.kind.name()).into())))
}

/// The answer that events come in.
fn stream(events: ResponseBody) -> Response<ResponseBody> {
    let mut response = Response::new(events);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    response
}

/// Where the client was told last.
fn cursor(asked: &RoutedRequest) -> Result<Option<&str>, ApiProblem> {
    let header = fields::text(&asked.parts.headers, &LAST_EVENT_ID)?.map(str::trim).filter(|text| !text.is_empty());
    let cursor = header.map_or_else(|| asked.query.text("from"), |text| Ok(Some(text)))?.filter(|text| !text.is_empty());
    match cursor {
        Some(text) if text.len() > CURSOR_BYTES_MAX => {
            Err(Refusal::CursorInvalid { detail: format!("it is longer than {CURSOR_BYTES_MAX} bytes").into() }.into())
        }
        cursor => Ok(cursor),
    }
}
