//! Puts and deletes.

use std::sync::Arc;
use std::time::Duration;

use http::header::{CONTENT_RANGE, CONTENT_TYPE, ETAG};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use isochrone_command::{
    IdempotencyKey, Level, Matcher, Mode, NamespaceView, Preconditions, Receipt, Refusal, SessionToken, WriteCommand, WriteOp, Written,
    revision_version,
};
use isochrone_ident::{Key, Namespace};
use isochrone_listener::auth::Right;

use super::fill::{CacheOptions, fill_token};
use super::fingerprint::RequestFingerprint;
use super::{Api, RoutedRequest, cache_namespace, coding, effective_level, empty, wrong_mode};
use crate::body::ResponseBody;
use crate::headers::{self, IDEMPOTENT_REPLAYED};
use crate::problem::ApiProblem;
use crate::route::namespace_and_key;
use crate::upload::{self, RequestBody, WholeUpload};

/// The longest `Content-Type` that is stored, in bytes.
pub(super) const CONTENT_TYPE_BYTES_MAX: usize = 255;

/// A parsed write that has no deadline yet.
pub(super) struct ParsedWrite {
    pub(super) ns: Namespace,
    pub(super) key: Key,
    pub(super) op: WriteOp,
    pub(super) preconditions: Preconditions,
    pub(super) idempotency_key: Option<IdempotencyKey>,
    pub(super) level: Level,
    pub(super) session: Option<SessionToken>,
}

impl Api {
    pub(super) async fn put<B: RequestBody>(&self, request: RoutedRequest, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        let headers = &request.parts.headers;
        let (ns, key, view, level) = self.target(&request)?;
        let preconditions = preconditions_in(&ns, &view, headers::preconditions(headers)?)?;
        let idempotency_key = request.identity.scope_key(headers::idempotency_key(headers)?);
        check_range(headers)?;
        let content_type = coding::combine(content_type(headers)?, headers)?;
        let ttl = headers::effective_ttl(headers::requested_ttl(headers, request.query.text("ttl")?)?, &view)?;
        let options = CacheOptions::of(headers, &ns, &view, ttl)?;
        let WholeUpload { bytes: value, held } =
            upload::whole(headers, body, view.value_bytes, &self.0.limits, &self.0.bodies.of(&request.identity)).await?;
        let op = WriteOp::Put { value, content_type, ttl };
        let intent = ParsedWrite { ns, key, op, preconditions, idempotency_key, level, session: request.session };
        let written = self.write(intent, options).await?;
        drop(held);
        let status = if written.created == Some(true) { StatusCode::CREATED } else { StatusCode::NO_CONTENT };
        let mut response_headers = written_headers(&written.receipt, written.repeated);
        response_headers.insert(ETAG, headers::value(|out| headers::put_etag(out, &written.version)));
        Ok(empty(status, response_headers))
    }

    pub(super) async fn delete(&self, request: RoutedRequest) -> Result<Response<ResponseBody>, ApiProblem> {
        let headers = &request.parts.headers;
        let (ns, key, view, level) = self.target(&request)?;
        let preconditions = preconditions_in(&ns, &view, headers::preconditions(headers)?)?;
        let idempotency_key = request.identity.scope_key(headers::idempotency_key(headers)?);
        if let Some(token) = fill_token(headers, &ns, &view)? {
            return Box::pin(self.release_fill(ns, key, token)).await;
        }
        let (op, session) = (WriteOp::Delete, request.session);
        let intent = ParsedWrite { ns, key, op, preconditions, idempotency_key, level, session };
        let written = self.write(intent, CacheOptions::default()).await?;
        Ok(empty(StatusCode::NO_CONTENT, written_headers(&written.receipt, written.repeated)))
    }

    fn target(&self, request: &RoutedRequest) -> Result<(Namespace, Key, NamespaceView, Level), ApiProblem> {
        let (ns, key) = namespace_and_key(&request.tail)?;
        let view = self.authorize(&request.identity, Right::Write, &ns)?;
        cache_namespace(&ns);
        let level = effective_level(&ns, &view, headers::level(&request.parts.headers, request.query.text("consistency")?)?)?;
        Ok((ns, key, view, level))
    }

    /// Passes a write to the backend. Its deadline starts here, after the whole body has arrived.
    pub(super) async fn write(&self, intent: ParsedWrite, options: CacheOptions) -> Result<Written, ApiProblem> {
        let command = self.command_of(intent);
        let is_keyed = command.idempotency_key.is_some();
        let written = if options.is_empty() {
            self.run_limited(command.deadline, self.0.backend.write(command), timed_out()).await
        } else {
            Box::pin(self.put_cached(command, options)).await
        };
        written.map_err(|problem| if is_keyed { problem.with_retry_caveat() } else { problem })
    }

    fn command_of(&self, intent: ParsedWrite) -> WriteCommand {
        let fingerprint = fingerprint(&intent);
        let ParsedWrite { ns, key, op, preconditions, idempotency_key, level, session } = intent;
        WriteCommand { ns, key, op, preconditions, idempotency_key, fingerprint, level, session, deadline: self.deadline() }
    }
}

/// The error for a write to which the backend did not respond in time.
pub(super) fn timed_out() -> Refusal {
    Refusal::OutcomeUnknown { detail: "the daemon did not respond in time".into() }
}

/// Preconditions need a strong namespace. In an eventual one, no replica knows a key's current version for certain.
pub(super) fn preconditions_in(
    ns: &Namespace,
    view: &NamespaceView,
    mut preconditions: Preconditions,
) -> Result<Preconditions, ApiProblem> {
    if view.mode == Mode::Eventual && !preconditions.is_empty() {
        return Err(wrong_mode(ns, "a conditional write"));
    }
    for matcher in [&mut preconditions.if_match, &mut preconditions.if_none_match] {
        let Some(Matcher::Versions(list)) = matcher else { continue };
        list.retain(|version| *version == revision_version(version.hlc.0));
        if list.len() > Preconditions::VERSIONS_MAX {
            return Err(ApiProblem::malformed(format!("a write's precondition may list at most {} versions", Preconditions::VERSIONS_MAX)));
        }
    }
    Ok(preconditions)
}

/// Rejects a partial PUT, whose body would otherwise be stored as the whole value (RFC 9110 section 14.5).
fn check_range(headers: &HeaderMap) -> Result<(), ApiProblem> {
    if headers.contains_key(CONTENT_RANGE) {
        return Err(ApiProblem::malformed("`Content-Range` is not supported in a PUT; send the whole value"));
    }
    Ok(())
}

fn content_type(headers: &HeaderMap) -> Result<Option<Arc<str>>, ApiProblem> {
    content_type_of(headers::text(headers, &CONTENT_TYPE)?)
}

/// Validates a content type that will be stored with a value.
pub(super) fn content_type_of(text: Option<&str>) -> Result<Option<Arc<str>>, ApiProblem> {
    match text {
        Some(text) if !is_visible(text) => Err(ApiProblem::malformed("a content type must be printable ASCII")),
        Some(text) if text.len() > CONTENT_TYPE_BYTES_MAX => {
            Err(ApiProblem::malformed(format!("`Content-Type` may have at most {CONTENT_TYPE_BYTES_MAX} bytes")))
        }
        text => Ok(text.filter(|text| !text.is_empty()).map(Arc::from)),
    }
}

/// The separator before an encoding is allowed, so that exported values can be imported again.
fn is_visible(text: &str) -> bool {
    let (kind, coding) = coding::parts(text);
    [kind, coding.unwrap_or("")].iter().all(|part| part.bytes().all(|b| b.is_ascii() && !b.is_ascii_control()))
}

pub(super) fn written_headers(receipt: &Receipt, repeated: bool) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(8);
    headers::put_receipt(&mut headers, receipt);
    if repeated {
        headers.insert(IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"));
    }
    headers
}

fn fingerprint(intent: &ParsedWrite) -> u128 {
    RequestFingerprint::compute(intent.idempotency_key.as_ref(), |hasher| {
        hasher.part(intent.ns.as_str().as_bytes());
        hasher.part(intent.key.as_bytes());
        match &intent.op {
            WriteOp::Delete => hasher.part(b"delete"),
            WriteOp::Put { value, content_type, ttl } => {
                hasher.part(b"put");
                hasher.part(value);
                hasher.part(content_type.as_deref().unwrap_or("").as_bytes());
                hasher.part(&ttl.as_ref().map_or(u128::MAX, Duration::as_millis).to_le_bytes());
            }
        }
        for matcher in [&intent.preconditions.if_match, &intent.preconditions.if_none_match] {
            hasher.part(&matcher_bytes(matcher.as_ref()));
        }
        hasher.fence(intent.preconditions.fence.as_ref());
    })
}

fn matcher_bytes(matcher: Option<&Matcher>) -> Vec<u8> {
    match matcher {
        None => Vec::new(),
        Some(Matcher::Any) => b"*".to_vec(),
        Some(Matcher::Versions(list)) => list.iter().flat_map(|version| format!("{version},").into_bytes()).collect(),
    }
}
