//! Reads, which are served from memory if possible and by a backend call otherwise.

use std::borrow::Cow;

use bytes::{BufMut, Bytes};
use http::header::{
    ACCEPT_RANGES, AGE, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_RANGE, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG, IF_MATCH,
    IF_NONE_MATCH, IF_RANGE, RANGE, VARY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use isochrone_command::{
    FastRead, Level, Matcher, Mode, NamespaceView, Object, ReadCommand, Receipt, Refusal, Served, SessionToken, Source,
};
use isochrone_http::http1::put_decimal;
use isochrone_ident::{Key, Namespace, WallMicros};
use isochrone_listener::auth::Right;

use super::fill::put_fill_headers;
use super::{Api, RoutedRequest, cache_namespace, cached_namespace, coding, effective_level, without_body, wrong_mode};
use crate::body::ResponseBody;
use crate::headers::{self, CACHE_STATUS, HeaderSink, ISOCHRONE_STALE};
use crate::problem::{ApiProblem, Kind, PROBLEM_JSON};
use crate::range::{RangeSelection, select_range};
use crate::route::{OCTETS, namespace_and_key};

/// The index of the kv route in the route table.
pub(super) const KV: usize = 0;
pub(super) const PREFIX: &str = "/v1/kv/";
pub(super) const ABSENT: &str = "the key is absent: never written, deleted or expired";

/// A read's conditional and range headers.
#[derive(Debug, Default)]
struct ReadConditions {
    if_match: Option<Matcher>,
    if_none_match: Option<Matcher>,
    range: Option<HeaderValue>,
    if_range: Option<HeaderValue>,
}

/// A parsed read that has no deadline yet.
pub(super) struct ParsedRead {
    pub(super) ns: Namespace,
    pub(super) key: Key,
    pub(super) level: Level,
    pub(super) for_update: bool,
    pub(super) session: Option<SessionToken>,
}

impl ReadConditions {
    /// `Range` applies only to GET (RFC 9110 section 14.2).
    fn of(method: &Method, headers: &HeaderMap) -> Self {
        let range = if *method == Method::GET { headers.get(RANGE).cloned() } else { None };
        let if_range = range.as_ref().and_then(|_| headers.get(IF_RANGE).cloned());
        Self { if_match: headers::matcher(headers, &IF_MATCH), if_none_match: headers::matcher(headers, &IF_NONE_MATCH), range, if_range }
    }

    /// The requested range. If `If-Range` does not match this version, it is the whole value (section 13.1.5).
    fn part(&self, object: &Object) -> RangeSelection {
        let Some(range) = &self.range else { return RangeSelection::Whole };
        let is_current =
            self.if_range.as_ref().is_none_or(|tag| headers::version(tag.as_bytes().trim_ascii(), false) == Some(object.version));
        if is_current { select_range(range.as_bytes(), object.value.len()) } else { RangeSelection::Whole }
    }
}

impl Api {
    /// Looks a key up in the backend's memory without waiting, at its default level. The namespace must be in this thread's cache.
    pub(super) fn read_from_memory(&self, ns: &str, key: &str, session: Option<&str>) -> Option<Served> {
        let ns = cached_namespace(ns)?;
        let level = self.0.backend.namespace(&ns)?.mode.default_level();
        match self.0.backend.glance(&ns, key.as_bytes(), level, session) {
            FastRead::Answer(served) => Some(served),
            FastRead::Ask => None,
        }
    }

    /// Serves a read on the slow path.
    pub(super) async fn read(&self, request: RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let (ns, key) = namespace_and_key(&request.tail)?;
        let view = self.authorize(&request.identity, Right::Read, &ns)?;
        cache_namespace(&ns);
        let level = effective_level(&ns, &view, headers::level(&request.parts.headers, request.query.text("consistency")?)?)?;
        let for_update = for_update(&ns, &view, level, request.query.text("for")?)?;
        let conditions = ReadConditions::of(&request.parts.method, &request.parts.headers);
        let fill = self.fill_times(&request, &ns, level)?.map(|times| (ns.clone(), key.clone(), times));
        let served = self.serve(ParsedRead { ns, key, level, for_update, session: request.session }).await?;
        let render = |served| render(&request.parts.method, &conditions, served, self.now());
        let Some((ns, key, times)) = fill else { return Ok(render(served)) };
        let (served, token) = Box::pin(self.fill(ns, key, times, served)).await?;
        let mut response = render(served);
        put_fill_headers(&mut response, token);
        Ok(response)
    }

    /// Gets a read's result from the backend, from memory if possible.
    pub(super) async fn serve(&self, read_request: ParsedRead) -> Result<Served, ApiProblem> {
        let ParsedRead { ns, key, level, for_update, session } = read_request;
        let from_memory = || self.0.backend.glance(&ns, key.as_bytes(), level, session.as_ref().map(SessionToken::as_str));
        match if for_update { FastRead::Ask } else { from_memory() } {
            FastRead::Answer(served) => Ok(served),
            FastRead::Ask => {
                let deadline = self.deadline();
                let command = ReadCommand { ns, key, level, for_update, session, deadline };
                self.run_limited(deadline, self.0.backend.read(command), Refusal::DeadlineBefore).await
            }
        }
    }
}

/// Whether a read also requests the Paxos promise for the write that will follow it.
fn for_update(ns: &Namespace, view: &NamespaceView, level: Level, purpose: Option<&str>) -> Result<bool, ApiProblem> {
    match purpose {
        None => Ok(false),
        Some("update") if view.mode == Mode::Eventual => Err(wrong_mode(ns, "a read for update")),
        Some("update") if level == Level::Local => {
            Err(ApiProblem::malformed("a read for update is always strong; remove `consistency=local`"))
        }
        Some("update") => Ok(true),
        Some(other) => Err(ApiProblem::malformed(format!("`for` must be `update`, not `{}`", other.escape_debug()))),
    }
}

/// Returns the token as text, if its syntax is valid.
pub(super) fn session_text(token: &[u8]) -> Option<&str> {
    std::str::from_utf8(token).ok().filter(|text| SessionToken::is_well_formed(text.as_bytes()))
}

/// Builds the response to a read.
fn render(method: &Method, conditions: &ReadConditions, served: Served, now: WallMicros) -> Response<ResponseBody> {
    let mut headers = HeaderMap::with_capacity(12);
    put_source(&mut headers, &served, now);
    let Some(object) = served.object else { return not_found_response(method, headers, ABSENT) };
    if conditions.if_match.as_ref().is_some_and(|matcher| !matcher.matches(Some(&object.version))) {
        let current = Some(object.version);
        headers.add(ETAG, |out| headers::put_etag(out, &object.version));
        return with_problem(method, headers, Refusal::PreconditionFailed { current, receipt: None }.into());
    }
    put_validity(&mut headers, &object, &served.receipt, now);
    if conditions.if_none_match.as_ref().is_some_and(|matcher| matcher.matches(Some(&object.version))) {
        return super::empty(StatusCode::NOT_MODIFIED, headers);
    }
    found_response(method, conditions, &object, headers)
}

/// Whole seconds until it expires.
fn remaining_ttl(object: &Object, now: WallMicros) -> Option<u64> {
    object.expires_at.map(|at| at.0.saturating_sub(now.0) / 1_000_000)
}

/// Writes the receipt headers and `Cache-Status`.
pub(super) fn put_source(sink: &mut impl HeaderSink, served: &Served, now: WallMicros) {
    headers::put_receipt(sink, &served.receipt);
    match served.object.as_ref().and_then(|object| object.expires_at) {
        Some(at) if is_stale(at, &served.receipt, now) => put_stale(sink, served.source, (now.0 - at.0) / 1_000_000),
        at => sink.add(CACHE_STATUS, |out| put_cache_status(out, served.source, at.map(|at| at.0.saturating_sub(now.0) / 1_000_000))),
    }
}

/// Whether a value whose TTL ends at this time is served past it.
pub(super) fn is_stale(expires_at: WallMicros, receipt: &Receipt, now: WallMicros) -> bool {
    expires_at <= now && receipt.consistency != Level::Strong
}

/// A stale value has a negative `ttl` (RFC 9211 section 2.4), once it has been stale for a whole second.
#[cold]
fn put_stale(sink: &mut impl HeaderSink, source: Source, stale_seconds: u64) {
    sink.add_fixed(ISOCHRONE_STALE, "true");
    sink.add(CACHE_STATUS, |out| match source {
        Source::Hit if stale_seconds > 0 => put_labelled(out, b"isochrone; hit; ttl=-", stale_seconds),
        _ => put_cache_status(out, source, Some(0)),
    });
}

/// Writes the validator and freshness headers.
pub(super) fn put_validity(sink: &mut impl HeaderSink, object: &Object, receipt: &Receipt, now: WallMicros) {
    sink.add(ETAG, |out| headers::put_etag(out, &object.version));
    sink.add(AGE, |out| put_decimal(out, receipt.age_ms.unwrap_or(0) / 1000));
    put_cache_control(sink, receipt.consistency, remaining_ttl(object, now));
}

/// Writes the headers for downstream caches. They must revalidate a response above level `local`, and must not share one between sessions.
pub(super) fn put_cache_control(sink: &mut impl HeaderSink, level: Level, ttl_seconds: Option<u64>) {
    match (level, ttl_seconds) {
        (Level::Local, None) => {}
        (Level::Local, Some(ttl_seconds)) => sink.add(CACHE_CONTROL, |out| put_labelled(out, b"max-age=", ttl_seconds)),
        (_, None) => sink.add_fixed(CACHE_CONTROL, "no-cache"),
        (_, Some(ttl_seconds)) => sink.add(CACHE_CONTROL, |out| put_labelled(out, b"no-cache, max-age=", ttl_seconds)),
    }
    sink.add_fixed(VARY, "isochrone-session, isochrone-consistency");
}

/// Writes the headers that describe the value's representation.
pub(super) fn put_kind(sink: &mut impl HeaderSink, object: &Object) {
    match &object.content_type {
        Some(stored) => {
            let (kind, coding) = coding::parts(stored);
            sink.add(CONTENT_TYPE, |out| out.put_slice(kind.as_bytes()));
            if may_run_scripts(kind) {
                sink.add_fixed(X_CONTENT_TYPE_OPTIONS, "nosniff");
                sink.add_fixed(CONTENT_SECURITY_POLICY, "sandbox");
            }
            if let Some(coding) = coding {
                sink.add(CONTENT_ENCODING, |out| out.put_slice(coding.as_bytes()));
            }
        }
        None => sink.add_fixed(CONTENT_TYPE, OCTETS),
    }
    sink.add_fixed(ACCEPT_RANGES, "bytes");
}

/// Whether a browser might run scripts in a value of this type. They could then use the API with the daemon's origin. A browser uses the
/// last type of a list, and sniffs the content if it cannot parse the type.
fn may_run_scripts(kind: &str) -> bool {
    let is_inert = |essence| {
        matches!(
            essence,
            "text/plain"
                | "application/json"
                | OCTETS
                | "application/pdf"
                | "text/css"
                | "text/javascript"
                | "application/javascript"
                | "image/png"
                | "image/jpeg"
                | "image/gif"
                | "image/webp"
                | "video/mp4"
                | "video/webm"
                | "audio/mpeg"
                | "application/x-www-form-urlencoded"
        )
    };
    !is_inert(kind) && !kind.split_once(';').is_some_and(|(essence, parameters)| is_inert(essence) && !parameters.contains(','))
}

fn found_response(method: &Method, conditions: &ReadConditions, object: &Object, mut headers: HeaderMap) -> Response<ResponseBody> {
    let length = object.value.len();
    let (status, value) = match conditions.part(object) {
        RangeSelection::Whole => (StatusCode::OK, object.value.clone()),
        RangeSelection::Part { from, to } => {
            headers.insert(CONTENT_RANGE, content_range(Some((from, to)), length));
            // A slice would keep the whole value in memory, and count for its own length.
            (StatusCode::PARTIAL_CONTENT, Bytes::copy_from_slice(&object.value[from..to]))
        }
        RangeSelection::Unsatisfiable => {
            headers.insert(CONTENT_RANGE, content_range(None, length));
            headers.remove(CACHE_CONTROL);
            return with_problem(method, headers, Kind::RangeNotSatisfiable.because(format!("the value has {length} bytes")));
        }
    };
    put_kind(&mut headers, object);
    let mut response = Response::new(ResponseBody::whole(value));
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    if *method == Method::HEAD { without_body(response) } else { response }
}

pub(super) fn not_found_response(method: &Method, headers: HeaderMap, detail: impl Into<Cow<'static, str>>) -> Response<ResponseBody> {
    with_problem(method, headers, Kind::NotFound.because(detail))
}

/// A problem response that keeps `headers`.
pub(super) fn with_problem(method: &Method, headers: HeaderMap, problem: ApiProblem) -> Response<ResponseBody> {
    let mut response = problem.into_response();
    response.headers_mut().extend(headers);
    response.headers_mut().insert(CONTENT_TYPE, PROBLEM_JSON);
    if *method == Method::HEAD { without_body(response) } else { response }
}

/// The `Cache-Status` header (RFC 9211): whether this daemon served the value locally, and its remaining TTL.
pub(super) fn cache_status(source: Source, ttl_seconds: Option<u64>) -> HeaderValue {
    headers::value(|out| put_cache_status(out, source, ttl_seconds))
}

fn put_cache_status(out: &mut Vec<u8>, source: Source, ttl_seconds: Option<u64>) {
    match (source, ttl_seconds) {
        (Source::Hit, None) => out.put_slice(b"isochrone; hit"),
        (Source::Hit, Some(ttl_seconds)) => put_labelled(out, b"isochrone; hit; ttl=", ttl_seconds),
        (Source::ForwardedMiss, _) => out.put_slice(b"isochrone; fwd=uri-miss"),
        (Source::ForwardedRequest, _) => out.put_slice(b"isochrone; fwd=request"),
    }
}

#[inline(always)] // so that the label is copied without a call
pub(super) fn put_labelled(out: &mut Vec<u8>, label: &[u8], number: u64) {
    out.put_slice(label);
    put_decimal(out, number);
}

fn content_range(part: Option<(usize, usize)>, length: usize) -> HeaderValue {
    headers::value(|out| {
        out.put_slice(b"bytes ");
        match part {
            Some((from, to)) => {
                put_decimal(out, from as u64);
                out.put_u8(b'-');
                put_decimal(out, to as u64 - 1);
            }
            None => out.put_u8(b'*'),
        }
        out.put_u8(b'/');
        put_decimal(out, length as u64);
    })
}
