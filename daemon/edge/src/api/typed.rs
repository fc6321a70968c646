//! The routes of counters, sets, maps and registers, which are read and updated as JSON.

use std::time::Duration;

use http::header::{ACCEPT_ENCODING, AGE, CONTENT_ENCODING, CONTENT_TYPE, ETAG, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use isochrone_command::{
    IdempotencyKey, Level, Mode, NamespaceView, Refusal, SessionToken, TypedOp, TypedRead, TypedServed, TypedWrite, TypedWritten,
    describe_kind,
};
use isochrone_http::http1::put_decimal;
use isochrone_ident::{Key, Kind as KeyKind, Namespace, WallMicros};
use isochrone_listener::auth::{ClientIdentity, Right};
use serde_json::value::RawValue;

use super::fingerprint::RequestFingerprint;
use super::read::{cache_status, not_found_response, put_cache_control, with_problem};
use super::write::{preconditions_in, written_headers};
use super::{Api, RoutedRequest, cache_namespace, datum, effective_level, update};
use crate::body::ResponseBody;
use crate::headers::{self, CACHE_STATUS};
use crate::problem::{ApiProblem, Kind};
use crate::route::namespace_and_key;
use crate::upload::{self, RequestBody, WholeUpload};

/// A parsed update that has no deadline yet.
pub(super) struct ParsedChange {
    pub(super) ns: Namespace,
    pub(super) key: Key,
    pub(super) op: TypedOp,
    pub(super) ttl: Option<Duration>,
    pub(super) idempotency_key: Option<IdempotencyKey>,
    pub(super) level: Level,
    pub(super) session: Option<SessionToken>,
}

impl Api {
    pub(super) async fn read_typed(&self, kind: KeyKind, request: RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let (ns, key) = namespace_and_key(&request.tail)?;
        let level = headers::level(&request.parts.headers, request.query.text("consistency")?)?;
        let (_, level) = self.authorize_typed(&request.identity, Right::Read, &ns, kind, level)?;
        let names_counters = kind == KeyKind::Map && request.query.boolean("counters")?;
        let served = self.serve_typed(kind, ns, key, level, request.session).await?;
        render(&request.parts.method, &request.parts.headers, kind, (&served, names_counters), self.now())
    }

    pub(super) async fn write_typed<B: RequestBody>(
        &self,
        kind: KeyKind,
        request: RoutedRequest,
        body: B,
    ) -> Result<Response<ResponseBody>, ApiProblem> {
        let headers = &request.parts.headers;
        let (ns, key) = namespace_and_key(&request.tail)?;
        let level = headers::level(headers, request.query.text("consistency")?)?;
        let (view, level) = self.authorize_typed(&request.identity, Right::Write, &ns, kind, level)?;
        let may_read = request.identity.may(Right::Read, Some(ns.as_str()));
        preconditions_in(&ns, &view, headers::preconditions(headers)?)?;
        let idempotency_key = request.identity.scope_key(headers::idempotency_key(headers)?);
        check_json(headers, describe_kind(kind), update::form(kind))?;
        let ttl = headers::effective_ttl(headers::requested_ttl(headers, request.query.text("ttl")?)?, &view)?;
        let bytes_max = self.0.limits.batch_line_bytes as u64;
        let WholeUpload { bytes, held } =
            upload::whole(headers, body, bytes_max, &self.0.limits, &self.0.bodies.of(&request.identity)).await?;
        let op = self.parse_update(kind, &bytes, &view)?;
        let written = self.change(ParsedChange { ns, key, op, ttl, idempotency_key, level, session: request.session }).await?;
        drop(held);
        let mut response_headers = written_headers(&written.receipt, written.repeated);
        if !may_read {
            // The body would reveal the key's state, and so would its ETag to a client that guesses the state.
            return Ok(super::empty(StatusCode::NO_CONTENT, response_headers));
        }
        response_headers.insert(ETAG, headers::value(|out| headers::put_state_etag(out, written.etag)));
        found_response(&Method::POST, &datum::json(&written.datum)?, response_headers)
    }

    /// Authorizes the client and checks that the namespace supports this key type. Returns the namespace and the consistency level.
    pub(super) fn authorize_typed(
        &self,
        identity: &ClientIdentity,
        right: Right,
        ns: &Namespace,
        kind: KeyKind,
        requested: Option<Level>,
    ) -> Result<(NamespaceView, Level), ApiProblem> {
        let view = self.authorize(identity, right, ns)?;
        cache_namespace(ns);
        check_mode(ns, &view, kind)?;
        Ok((view, effective_level(ns, &view, requested)?))
    }

    /// Parses an update, and checks it against the namespace's size limit.
    pub(super) fn parse_update(&self, kind: KeyKind, body: &[u8], view: &NamespaceView) -> Result<TypedOp, ApiProblem> {
        let op = update::parse(kind, body)?;
        let longest = match &op {
            TypedOp::RegisterPut { value, .. } => value.len(),
            TypedOp::MapUpdate { set, .. } => set.iter().map(|(_, text)| text.len()).max().unwrap_or(0),
            TypedOp::CounterAdd(_) | TypedOp::SetUpdate { .. } => 0,
        };
        upload::check_length(Some(longest as u64), view.value_bytes)?;
        Ok(op)
    }

    pub(super) async fn serve_typed(
        &self,
        kind: KeyKind,
        ns: Namespace,
        key: Key,
        level: Level,
        session: Option<SessionToken>,
    ) -> Result<TypedServed, ApiProblem> {
        let deadline = self.deadline();
        let command = TypedRead { ns, kind, key, level, session, deadline };
        self.run_limited(deadline, self.0.backend.read_typed(command), Refusal::DeadlineBefore).await
    }

    /// Passes an update to the backend. Its deadline starts here, after the whole body has arrived.
    pub(super) async fn change(&self, change: ParsedChange) -> Result<TypedWritten, ApiProblem> {
        let fingerprint = fingerprint(&change);
        let ParsedChange { ns, key, op, ttl, idempotency_key, level, session } = change;
        let deadline = self.deadline();
        let command = TypedWrite { ns, key, op, ttl, idempotency_key, fingerprint, level, session, deadline };
        let timed_out = Refusal::OutcomeUnknown { detail: "the daemon did not respond in time".into() };
        self.run_limited(deadline, self.0.backend.write_typed(command), timed_out).await
    }
}

/// Plain values are allowed in every namespace, and the other key types only in eventual ones.
pub(super) fn check_mode(ns: &Namespace, view: &NamespaceView, kind: KeyKind) -> Result<(), ApiProblem> {
    if kind == KeyKind::Value || view.mode == Mode::Eventual {
        return Ok(());
    }
    Err(Refusal::WrongMode { ns: ns.clone(), asked: describe_kind(kind).into(), allowed_by: "mode = \"eventual\"".into() }.into())
}

/// Returns a 415 if a body that the daemon must parse has a `Content-Encoding`.
pub(super) fn check_no_content_encoding(headers: &HeaderMap) -> Result<(), ApiProblem> {
    let is_coded = |field: &HeaderValue| !field.as_bytes().trim_ascii().eq_ignore_ascii_case(b"identity");
    if !headers.get_all(CONTENT_ENCODING).iter().any(is_coded) {
        return Ok(());
    }
    let problem = Kind::UnsupportedMedia.because("this route cannot decode a compressed body; send it without `Content-Encoding`");
    Err(problem.with_header(ACCEPT_ENCODING, HeaderValue::from_static("identity")))
}

/// The content type that `curl -d` sends by default.
const CURL_DEFAULT_TYPE: &str = "application/x-www-form-urlencoded";

/// Returns a 415 unless the body is JSON. A missing content type and the default of `curl -d` both count as JSON.
pub(super) fn check_json(headers: &HeaderMap, what: &str, form: &str) -> Result<(), ApiProblem> {
    check_no_content_encoding(headers)?;
    let Some(text) = headers::text(headers, &CONTENT_TYPE)? else { return Ok(()) };
    let essence = text.split(';').next().unwrap_or("").trim();
    if ["application/json", CURL_DEFAULT_TYPE].iter().any(|taken| essence.eq_ignore_ascii_case(taken)) {
        return Ok(());
    }
    Err(Kind::UnsupportedMedia.because(format!("{what} needs `application/json`, not `{}`; expected {form}", essence.escape_debug())))
}

/// Builds the response to a read, with the same headers as for a plain value.
fn render(
    method: &Method,
    request_headers: &HeaderMap,
    kind: KeyKind,
    (served, names_counters): (&TypedServed, bool),
    now: WallMicros,
) -> Result<Response<ResponseBody>, ApiProblem> {
    let mut headers = HeaderMap::with_capacity(12);
    headers::put_receipt(&mut headers, &served.receipt);
    let ttl_seconds = served.expires_at.map(|at| at.0.saturating_sub(now.0) / 1_000_000);
    headers.insert(CACHE_STATUS, cache_status(served.source, ttl_seconds));
    let Some(datum) = &served.datum else {
        return Ok(not_found_response(method, headers, format!("{} with this key was never written, or has expired", describe_kind(kind))));
    };
    headers.insert(ETAG, headers::value(|out| headers::put_state_etag(out, served.etag)));
    if headers::state_matcher(request_headers, &IF_MATCH).is_some_and(|matcher| !matcher.matches(Some(&served.etag))) {
        return Ok(with_problem(method, headers, Kind::PreconditionFailed.because("the key's ETag does not match")));
    }
    headers.insert(AGE, headers::value(|out| put_decimal(out, served.receipt.age_ms.unwrap_or(0) / 1000)));
    put_cache_control(&mut headers, served.receipt.consistency, ttl_seconds);
    if headers::state_matcher(request_headers, &IF_NONE_MATCH).is_some_and(|matcher| matcher.matches(Some(&served.etag))) {
        return Ok(super::empty(StatusCode::NOT_MODIFIED, headers));
    }
    found_response(method, &datum::json_with(datum, names_counters)?, headers)
}

fn found_response(method: &Method, json: &RawValue, headers: HeaderMap) -> Result<Response<ResponseBody>, ApiProblem> {
    let mut response = super::json_line(json.get().to_owned());
    response.headers_mut().extend(headers);
    Ok(if *method == Method::HEAD { super::without_body(response) } else { response })
}

/// The request's fingerprint, as for plain values.
fn fingerprint(change: &ParsedChange) -> u128 {
    RequestFingerprint::compute(change.idempotency_key.as_ref(), |hasher| {
        hasher.part(change.op.kind().as_str().as_bytes());
        hasher.part(change.ns.as_str().as_bytes());
        hasher.part(change.key.as_bytes());
        hasher.part(&change.ttl.as_ref().map_or(u128::MAX, Duration::as_millis).to_le_bytes());
        parts_of(&change.op, &mut |bytes| hasher.part(bytes));
    })
}

/// Passes the parts of an operation to `part`. Each list's length is included, so that the boundaries between lists are unambiguous.
fn parts_of(op: &TypedOp, part: &mut impl FnMut(&[u8])) {
    match op {
        TypedOp::CounterAdd(add) => part(&add.to_le_bytes()),
        TypedOp::SetUpdate { add, remove } => {
            for list in [add, remove] {
                part(&(list.len() as u64).to_le_bytes());
                list.iter().for_each(|member| part(member));
            }
        }
        TypedOp::MapUpdate { set, remove, add } => {
            for count in [set.len(), remove.len(), add.len()] {
                part(&(count as u64).to_le_bytes());
            }
            for (name, text) in set {
                part(name.as_bytes());
                part(text);
            }
            remove.iter().for_each(|name| part(name.as_bytes()));
            for (name, amount) in add {
                part(name.as_bytes());
                part(&amount.to_le_bytes());
            }
        }
        TypedOp::RegisterPut { value, content_type, context } => {
            part(value);
            part(content_type.as_deref().unwrap_or("").as_bytes());
            part(&[u8::from(context.is_some())]);
            part(context.as_deref().unwrap_or_default());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn fingerprint_of(op: TypedOp) -> u128 {
        let change = ParsedChange {
            ns: Namespace::new("data").expect("a name"),
            key: Key::new(b"k".to_vec()).expect("a key"),
            op,
            ttl: None,
            idempotency_key: Some(IdempotencyKey::new("i").expect("a key")),
            level: Level::Local,
            session: None,
        };
        fingerprint(&change)
    }

    #[test]
    fn another_request_has_another_fingerprint() {
        let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
        let set = |add: &[&'static str], remove: &[&'static str]| {
            let list = |names: &[&'static str]| names.iter().map(|name| bytes(name)).collect();
            TypedOp::SetUpdate { add: list(add), remove: list(remove) }
        };
        let register = |context| TypedOp::RegisterPut { value: bytes("a"), content_type: None, context };
        let map = |set: &[&str], remove: &[&str]| {
            let set = set.iter().map(|name| ((*name).to_owned(), bytes("1"))).collect();
            TypedOp::MapUpdate { set, remove: remove.iter().map(|name| (*name).to_owned()).collect(), add: Vec::new() }
        };
        let all = [
            TypedOp::CounterAdd(1),
            TypedOp::CounterAdd(-1),
            set(&["a"], &["b"]),
            set(&["b"], &["a"]),
            set(&["a", "b"], &[]),
            set(&[], &["a", "b"]),
            map(&["a"], &[]),
            map(&[], &["a", "1"]),
            register(None),
            register(Some(Bytes::new())),
        ];
        let prints: std::collections::BTreeSet<u128> = all.iter().cloned().map(fingerprint_of).collect();
        assert_eq!(prints.len(), all.len());
    }
}
