//! One line of a batch: its request and its result.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use isochrone_command::{IdempotencyKey, Level, Matcher, Preconditions, Receipt, Refusal, SessionToken, WriteOp, describe_kind};
use isochrone_ident::{Key, Kind as KeyKind, Namespace};
use isochrone_listener::auth::{ClientIdentity, Right};
use metrics::counter;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::time::Instant;

use super::large_value::LARGE_BYTES;
use super::time_budget::TimeBudget;
use crate::api::fill::CacheOptions;
use crate::api::read::{ParsedRead, is_stale};
use crate::api::typed::ParsedChange;
use crate::api::write::{ParsedWrite, preconditions_in};
use crate::api::{Api, cache_namespace, coding, datum, effective_level, update};
use crate::headers;
use crate::json;
use crate::problem::{ApiProblem, Kind};

/// Identifies the key of a line, so that lines for one key run in order. An invalid key is represented by empty bytes.
pub(super) type LineKey = (KeyKind, String, Vec<u8>);

/// The request in a line.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LineRequest {
    op: LineOp,
    /// The key's type. The default is a plain value.
    #[serde(rename = "type", default)]
    kind: LineKind,
    ns: String,
    key: Option<String>,
    /// For keys that are not UTF-8.
    key_base64: Option<String>,
    text: Option<String>,
    base64: Option<String>,
    /// The change that an update makes: the same body that the key's own route accepts.
    body: Option<Box<RawValue>>,
    ttl_ms: Option<u64>,
    if_match: Option<String>,
    if_none_match: Option<String>,
    idempotency_key: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum LineOp {
    Get,
    Put,
    Delete,
    Update,
}

/// A key type, deserialized from its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct LineKind(KeyKind);

impl<'de> Deserialize<'de> for LineKind {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let name = Cow::<str>::deserialize(deserializer)?;
        name.parse().map(Self).map_err(serde::de::Error::custom)
    }
}

impl LineOp {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Update => "update",
        }
    }
}

pub(super) fn parse(text: &[u8]) -> Result<LineRequest, ApiProblem> {
    json::object(text).map_err(|e| ApiProblem::malformed(format!("the line is not a batch operation: {e}")))
}

impl LineRequest {
    fn key(&self) -> Result<Key, ApiProblem> {
        let bytes = match (&self.key, &self.key_base64) {
            (Some(key), None) => key.as_bytes().to_vec(),
            (None, Some(encoded)) => decode(encoded, "key_base64")?,
            _ => return Err(ApiProblem::malformed("a line needs exactly one of `key` and `key_base64`")),
        };
        Key::new(bytes).map_err(|e| ApiProblem::malformed(e.to_string()))
    }

    fn value(&self) -> Result<Bytes, ApiProblem> {
        match (&self.text, &self.base64) {
            (Some(text), None) => Ok(Bytes::copy_from_slice(text.as_bytes())),
            (None, Some(encoded)) => decode(encoded, "base64").map(Bytes::from),
            _ => Err(ApiProblem::malformed("a put needs exactly one of `text` and `base64`")),
        }
    }

    fn preconditions(&self) -> Preconditions {
        let if_match = matcher(self.if_match.as_deref(), false, headers::version);
        let if_none_match = matcher(self.if_none_match.as_deref(), true, headers::version);
        Preconditions { if_match, if_none_match, fence: None }
    }

    /// Derives an idempotency key from the batch's key and the line number, for a write that has none of its own.
    pub(super) fn within(mut self, whole: Option<&IdempotencyKey>, number: u64) -> Self {
        if let (Some(whole), None) = (whole.filter(|_| self.op != LineOp::Get), &self.idempotency_key) {
            self.idempotency_key = Some(format!("{}/{number}", whole.as_str()));
        }
        self
    }

    fn idempotency_key(&self, identity: &ClientIdentity) -> Result<Option<IdempotencyKey>, ApiProblem> {
        let key = self.idempotency_key.as_deref().map(IdempotencyKey::new).transpose();
        key.map(|key| identity.scope_key(key)).map_err(|e| ApiProblem::malformed(e.to_string()))
    }

    pub(super) fn is_get(&self) -> bool {
        self.op == LineOp::Get
    }

    /// The line's key, whether it was given as text or as base64.
    pub(super) fn line_key(&self) -> LineKey {
        let key = self.key().map_or_else(|_| Vec::new(), |key| key.as_bytes().to_vec());
        (self.kind.0, self.ns.clone(), key)
    }

    /// Rejects members that do not apply to the line's operation, instead of ignoring them.
    fn check_members(&self) -> Result<(), ApiProblem> {
        let is_value = self.kind.0 == KeyKind::Value;
        let fits = if is_value { self.op != LineOp::Update } else { matches!(self.op, LineOp::Get | LineOp::Update) };
        if !fits {
            let ops = if is_value { "get, put or delete" } else { "get or update" };
            return Err(ApiProblem::malformed(format!("the op of {} must be {ops}, not {}", describe_kind(self.kind.0), self.op.as_str())));
        }
        if self.op != LineOp::Put && (self.text.is_some() || self.base64.is_some()) {
            return Err(ApiProblem::malformed("`text` and `base64` are only valid in a put"));
        }
        if self.ttl_ms.is_some() && !matches!(self.op, LineOp::Put | LineOp::Update) {
            return Err(ApiProblem::malformed("`ttl_ms` is only valid in a put or an update"));
        }
        if self.body.is_some() && self.op != LineOp::Update {
            return Err(ApiProblem::malformed("`body` is only valid in an update"));
        }
        if self.op == LineOp::Get && self.idempotency_key.is_some() {
            return Err(ApiProblem::malformed("`idempotency_key` is only valid in a write"));
        }
        headers::check_tags("if_match", self.if_match.iter().map(String::as_bytes))?;
        headers::check_tags("if_none_match", self.if_none_match.iter().map(String::as_bytes))
    }
}

fn decode(encoded: &str, member: &'static str) -> Result<Vec<u8>, ApiProblem> {
    STANDARD.decode(encoded).map_err(|e| ApiProblem::malformed(format!("`{member}` is not base64 (RFC 4648 section 4): {e}")))
}

fn matcher<T>(tags: Option<&str>, weak: bool, read: fn(&[u8], bool) -> Option<T>) -> Option<Matcher<T>> {
    tags.map(|tags| headers::listed(std::iter::once(tags.as_bytes()), weak, read))
}

/// A line's result, as it is sent.
#[derive(Debug, Default, Serialize)]
pub(super) struct LineResult {
    status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_encoding: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stale: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    /// A large value, which is streamed instead of `text` or `base64`.
    #[serde(skip)]
    pub(super) large: Option<Bytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Value>,
    /// Covers only this line at first, and all results so far when it is sent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) session: Option<Arc<str>>,
}

impl LineResult {
    fn of(status: u16, etag: Option<String>, receipt: Receipt) -> Self {
        Self { status, etag, session: receipt.session, ..Self::default() }
    }

    /// The size of its value.
    pub(super) fn value_bytes(&self) -> usize {
        let encoded = [&self.text, &self.base64].into_iter().flatten().map(String::len).sum::<usize>();
        encoded + self.large.as_ref().map_or(0, Bytes::len) + self.body.as_ref().map_or(0, |body| body.get().len())
    }

    /// Replaces a value that cannot be sent with a problem.
    pub(super) fn refuse(&mut self, problem: &ApiProblem) {
        *self = Self { session: self.session.take(), ..Self::refused("get", problem) };
    }

    /// The result of a failed line. `op` is `unknown` if the line could not be parsed.
    pub(super) fn refused(op: &'static str, problem: &ApiProblem) -> Self {
        counter!("isochrone_http_batch_lines_total", "op" => op, "outcome" => "refused").increment(1);
        Self { status: problem.kind.status_code(), problem: Some(problem.to_json()), ..Self::default() }
    }
}

/// Executes lines.
#[derive(Clone)]
pub(super) struct LineWorker {
    pub(super) api: Api,
    pub(super) identity: ClientIdentity,
    pub(super) level: Option<Level>,
    pub(super) time_budget: TimeBudget,
    /// The session token that the client sent with the batch.
    pub(super) session: Option<SessionToken>,
}

/// A line's key, and the session token to use for it.
struct LineTarget {
    ns: Namespace,
    key: Key,
    session: Option<SessionToken>,
}

impl LineWorker {
    /// Executes a line. `before` is the session token from the batch's previous line for the same key.
    pub(super) async fn execute(&self, request: LineRequest, before: Option<SessionToken>) -> LineResult {
        let (op, began) = (request.op, Instant::now());
        match self.try_execute(&request, before.or_else(|| self.session.clone())).await {
            Ok(result) => {
                counter!("isochrone_http_batch_lines_total", "op" => op.as_str(), "outcome" => "ok").increment(1);
                result
            }
            Err(problem) => {
                if matches!(problem.kind.status_code(), 503 | 504) {
                    self.time_budget.record_failure(&request.ns, began);
                }
                LineResult::refused(op.as_str(), &problem)
            }
        }
    }

    async fn try_execute(&self, request: &LineRequest, session: Option<SessionToken>) -> Result<LineResult, ApiProblem> {
        request.check_members()?;
        self.time_budget.check(&request.ns)?;
        let ns = Namespace::new(&request.ns).map_err(|e| ApiProblem::malformed(e.to_string()))?;
        let target = LineTarget { ns, key: request.key()?, session };
        match (request.kind.0, request.op) {
            (KeyKind::Value, LineOp::Get) => self.get(target, request).await,
            (KeyKind::Value, _) => self.write(target, request).await,
            (kind, LineOp::Get) => self.get_typed(kind, target, request).await,
            (kind, _) => self.update(kind, target, request).await,
        }
    }

    async fn get(&self, target: LineTarget, request: &LineRequest) -> Result<LineResult, ApiProblem> {
        let LineTarget { ns, key, session } = target;
        let view = self.api.authorize(&self.identity, Right::Read, &ns)?;
        cache_namespace(&ns);
        let level = effective_level(&ns, &view, self.level)?;
        let served = self.api.serve(ParsedRead { ns, key, level, for_update: false, session }).await?;
        let object = served.object.ok_or_else(|| Kind::NotFound.because("the key is absent"))?;
        let preconditions = request.preconditions();
        if preconditions.if_match.is_some_and(|matcher| !matcher.matches(Some(&object.version))) {
            return Err(Refusal::PreconditionFailed { current: Some(object.version), receipt: None }.into());
        }
        let etag = Some(format!("\"{}\"", object.version));
        if preconditions.if_none_match.is_some_and(|matcher| matcher.matches(Some(&object.version))) {
            return Ok(LineResult::of(304, etag, served.receipt));
        }
        let stale = object.expires_at.is_some_and(|at| is_stale(at, &served.receipt, self.api.now()));
        let (content_type, content_encoding) = coding::owned_parts(object.content_type.as_deref());
        let result = LineResult { content_type, content_encoding, stale, ..LineResult::of(200, etag, served.receipt) };
        if object.value.len() >= LARGE_BYTES {
            return Ok(LineResult { large: Some(object.value), ..result });
        }
        let (text, base64) = text_or_base64(&object.value);
        Ok(LineResult { text, base64, ..result })
    }

    async fn write(&self, target: LineTarget, request: &LineRequest) -> Result<LineResult, ApiProblem> {
        let LineTarget { ns, key, session } = target;
        let view = self.api.authorize(&self.identity, Right::Write, &ns)?;
        let level = effective_level(&ns, &view, self.level)?;
        let preconditions = preconditions_in(&ns, &view, request.preconditions())?;
        let idempotency_key = request.idempotency_key(&self.identity)?;
        if request.op == LineOp::Delete {
            let op = WriteOp::Delete;
            let write = ParsedWrite { ns, key, op, preconditions, idempotency_key, level, session };
            let written = self.api.write(write, CacheOptions::default()).await?;
            return Ok(LineResult::of(204, None, written.receipt));
        }
        let value = request.value()?;
        if value.len() as u64 > view.value_bytes {
            return Err(Refusal::ValueTooLarge { bytes_max: view.value_bytes }.into());
        }
        let ttl = headers::effective_ttl(request.ttl_ms.map(Duration::from_millis), &view)?;
        let op = WriteOp::Put { value, content_type: None, ttl };
        let write = ParsedWrite { ns, key, op, preconditions, idempotency_key, level, session };
        let written = self.api.write(write, CacheOptions::default()).await?;
        let status = if written.created == Some(true) { 201 } else { 204 };
        Ok(LineResult::of(status, Some(format!("\"{}\"", written.version)), written.receipt))
    }

    async fn get_typed(&self, kind: KeyKind, target: LineTarget, request: &LineRequest) -> Result<LineResult, ApiProblem> {
        let LineTarget { ns, key, session } = target;
        let (_, level) = self.api.authorize_typed(&self.identity, Right::Read, &ns, kind, self.level)?;
        let served = self.api.serve_typed(kind, ns, key, level, session).await?;
        let held = served.datum.ok_or_else(|| Kind::NotFound.because("the key is absent"))?;
        let matches = |tags: Option<&str>, weak| matcher(tags, weak, headers::state).map(|matcher| matcher.matches(Some(&served.etag)));
        if matches(request.if_match.as_deref(), false) == Some(false) {
            return Err(Kind::PreconditionFailed.because("the key's ETag does not match"));
        }
        let etag = Some(state_etag(served.etag));
        if matches(request.if_none_match.as_deref(), true) == Some(true) {
            return Ok(LineResult::of(304, etag, served.receipt));
        }
        Ok(LineResult { body: Some(datum::json(&held)?), ..LineResult::of(200, etag, served.receipt) })
    }

    async fn update(&self, kind: KeyKind, target: LineTarget, request: &LineRequest) -> Result<LineResult, ApiProblem> {
        let LineTarget { ns, key, session } = target;
        let (view, level) = self.api.authorize_typed(&self.identity, Right::Write, &ns, kind, self.level)?;
        preconditions_in(&ns, &view, request.preconditions())?;
        let idempotency_key = request.idempotency_key(&self.identity)?;
        let body = request.body.as_deref().ok_or_else(|| no_body(kind))?;
        let op = self.api.parse_update(kind, body.get().as_bytes(), &view)?;
        let ttl = headers::effective_ttl(request.ttl_ms.map(Duration::from_millis), &view)?;
        let may_read = self.identity.may(Right::Read, Some(ns.as_str()));
        let written = self.api.change(ParsedChange { ns, key, op, ttl, idempotency_key, level, session }).await?;
        if !may_read {
            return Ok(LineResult::of(204, None, written.receipt));
        }
        let body = Some(datum::json(&written.datum)?);
        Ok(LineResult { body, ..LineResult::of(200, Some(state_etag(written.etag)), written.receipt) })
    }
}

fn no_body(kind: KeyKind) -> ApiProblem {
    ApiProblem::malformed(format!("an update of {} needs a `body`: {}", describe_kind(kind), update::form(kind)))
}

fn state_etag(etag: u128) -> String {
    format!("\"{etag:x}\"")
}

/// Bytes as JSON: text where they are UTF-8, else base64.
pub(in crate::api) fn text_or_base64(bytes: &[u8]) -> (Option<String>, Option<String>) {
    match std::str::from_utf8(bytes) {
        Ok(plain) => (Some(plain.to_owned()), None),
        Err(_) => (None, Some(STANDARD.encode(bytes))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn no_line_panics(line in proptest::collection::vec(any::<u8>(), 0..80)) {
            let _ = parse(&line);
        }

        #[test]
        fn a_value_reads_back_from_json(bytes in proptest::collection::vec(any::<u8>(), 0..80)) {
            let (text, base64) = text_or_base64(&bytes);
            let line = serde_json::json!({ "op": "put", "ns": "data", "key": "k", "text": text, "base64": base64 }).to_string();
            prop_assert_eq!(parse(line.as_bytes()).expect("parses").value().expect("decodes").to_vec(), bytes);
        }
    }
}
