//! Transactions: from strict JSON to a command, and from its results to JSON.
//!
//! The backend reads every key as it was before the transaction. A get that follows a write of the same key is served here from the written
//! value, so that a branch behaves as if its operations ran in order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Response;
use http::header::{IF_MATCH, IF_NONE_MATCH};
use isochrone_command::{
    Condition, KeyRequirement, Mode, NamespaceView, Refusal, TransactionAct, TransactionCommand, TransactionDone, TransactionOp,
    TransactionResult, revision_version,
};
use isochrone_ident::{Key, Namespace, Version};
use isochrone_listener::auth::{ClientIdentity, Right};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::batch::text_or_base64;
use super::fingerprint::RequestFingerprint;
use super::typed::check_json;
use super::write::{content_type_of, written_headers};
use super::{Api, RoutedRequest, json_line, wrong_mode};
use crate::body::ResponseBody;
use crate::headers;
use crate::json;
use crate::problem::{ApiProblem, Kind};
use crate::upload::{self, RequestBody, WholeUpload};

const EXPECTED_BODY: &str = r#"{"if": [{"ns": "strong", "key": "a", "etag": "\"...\""}], "then": [{"put": {"ns": "strong", "key": "a", "text": "..."}}], "else": []}"#;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TransactionBody {
    #[serde(rename = "if", default)]
    conditions: Vec<ConditionBody>,
    #[serde(default)]
    then: Vec<OpBody>,
    #[serde(rename = "else", default)]
    or_else: Vec<OpBody>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConditionBody {
    ns: String,
    key: Option<String>,
    /// For keys that are not UTF-8, as in the other bodies.
    key_base64: Option<String>,
    etag: Option<String>,
    absent: Option<bool>,
    exists: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum OpBody {
    Get(KeyBody),
    Put(PutBody),
    Delete(KeyBody),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyBody {
    ns: String,
    key: Option<String>,
    key_base64: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PutBody {
    ns: String,
    key: Option<String>,
    key_base64: Option<String>,
    text: Option<String>,
    base64: Option<String>,
    content_type: Option<String>,
    ttl_ms: Option<u64>,
}

/// A branch: the operations for the backend, and the source of each operation's result.
#[derive(Default)]
struct TransactionBranch {
    ops: Vec<TransactionOp>,
    sources: Vec<ResultSource>,
}

enum ResultSource {
    /// The backend's result at this index.
    Result(usize),
    /// The value that the write at this index stored, or `None` if it was a delete.
    Written(usize, Option<Bytes>),
}

impl Api {
    pub(super) async fn transact<B: RequestBody>(&self, request: RoutedRequest, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        let headers = &request.parts.headers;
        if [IF_MATCH, IF_NONE_MATCH].iter().any(|name| headers.contains_key(name)) {
            return Err(ApiProblem::malformed("put a transaction's conditions in `if`, not in `If-Match` or `If-None-Match`"));
        }
        check_json(headers, "a transaction", EXPECTED_BODY)?;
        let (fence, idempotency_key) = (headers::fence(headers)?, request.identity.scope_key(headers::idempotency_key(headers)?));
        let WholeUpload { bytes, held } = self.transaction_body(&request, body).await?;
        let TransactionBody { conditions, then, or_else } = json::object(&bytes)
            .map_err(|e| ApiProblem::malformed(format!("invalid body for a transaction: {e}; expected {EXPECTED_BODY}")))?;
        drop(bytes);
        if conditions.is_empty() && then.is_empty() && or_else.is_empty() {
            return Err(ApiProblem::malformed(format!("this transaction does nothing; expected {EXPECTED_BODY}")));
        }
        let conditions = self.conditions(&request.identity, conditions)?;
        let (then, or_else) = (self.branch(&request.identity, "then", then)?, self.branch(&request.identity, "else", or_else)?);
        self.check_limits(&conditions, [&then.ops, &or_else.ops])?;
        let mut command = TransactionCommand {
            conditions,
            then: then.ops,
            or_else: or_else.ops,
            fence,
            idempotency_key,
            fingerprint: 0,
            session: request.session,
            deadline: Instant::now() + self.0.limits.transaction_time,
        };
        command.fingerprint = fingerprint(&command);
        let timed_out = Refusal::OutcomeUnknown { detail: "the daemon did not respond in time".into() };
        let done = self.run_limited(command.deadline, self.0.backend.transact(command), timed_out).await?;
        drop(held);
        let sources = if done.committed { &then.sources } else { &or_else.sources };
        transaction_response(&done, sources)
    }

    async fn transaction_body<B: RequestBody>(&self, request: &RoutedRequest, body: B) -> Result<WholeUpload, ApiProblem> {
        let limits = &self.0.limits;
        let upload =
            upload::whole(&request.parts.headers, body, limits.transaction_body_bytes(), limits, &self.0.bodies.of(&request.identity))
                .await;
        upload.map_err(|problem| if problem.kind == Kind::TooLarge { self.too_many_bytes() } else { problem })
    }

    fn too_many_bytes(&self) -> ApiProblem {
        let (what, setting) = ("bytes of values", "transactions.bytes_max");
        Refusal::TransactionTooLarge { what: what.into(), max: self.0.limits.transaction_bytes, setting: setting.into() }.into()
    }

    /// Parses a namespace and key, and checks that the client has `right` there and that the namespace supports transactions.
    fn parse_key(
        &self,
        identity: &ClientIdentity,
        right: Right,
        ns: &str,
        key: (Option<String>, Option<String>),
    ) -> Result<(Namespace, Key, NamespaceView), ApiProblem> {
        let ns = Namespace::new(ns).map_err(|e| ApiProblem::malformed(e.to_string()))?;
        let view = self.authorize(identity, right, &ns)?;
        if view.mode == Mode::Eventual {
            return Err(wrong_mode(&ns, "a transaction"));
        }
        Ok((ns, key_of(key)?, view))
    }

    fn conditions(&self, identity: &ClientIdentity, bodies: Vec<ConditionBody>) -> Result<Vec<Condition>, ApiProblem> {
        let mut seen = BTreeSet::new();
        let parse = |body: ConditionBody| {
            let demand = parse_requirement(body.etag.as_deref(), body.absent, body.exists)?;
            let (ns, key, _) = self.parse_key(identity, Right::Read, &body.ns, (body.key, body.key_base64))?;
            if !seen.insert((ns.clone(), key.clone())) {
                return Err(ApiProblem::malformed(format!("the key `{}` appears in `if` twice", key.as_bytes().escape_ascii())));
            }
            Ok(Condition { ns, key, demand })
        };
        bodies.into_iter().map(parse).collect()
    }

    fn branch(&self, identity: &ClientIdentity, name: &str, bodies: Vec<OpBody>) -> Result<TransactionBranch, ApiProblem> {
        let (mut branch, mut read, mut written) = (TransactionBranch::default(), BTreeSet::new(), BTreeMap::new());
        for body in bodies {
            let op = self.operation(identity, body)?;
            let (target, number) = ((op.ns.clone(), op.key.clone()), branch.ops.len());
            let twice = |what: &str| {
                let key = op.key.as_bytes().escape_ascii();
                ApiProblem::malformed(format!("`{name}` {what} the key `{key}` twice; remove the duplicate"))
            };
            let source = match &op.act {
                TransactionAct::Get => {
                    let earlier: Option<(usize, Option<Bytes>)> = written.get(&target).cloned();
                    // A key may be read once before the branch writes it, and once after.
                    if !read.insert((target, earlier.is_some())) {
                        return Err(twice("reads"));
                    }
                    earlier.map(|(number, value)| ResultSource::Written(number, value))
                }
                act => {
                    let value = if let TransactionAct::Put { value, .. } = act { Some(value.clone()) } else { None };
                    if written.insert(target, (number, value)).is_some() {
                        return Err(twice("writes"));
                    }
                    None
                }
            };
            if source.is_none() {
                branch.ops.push(op);
            }
            branch.sources.push(source.unwrap_or(ResultSource::Result(number)));
        }
        Ok(branch)
    }

    fn operation(&self, identity: &ClientIdentity, body: OpBody) -> Result<TransactionOp, ApiProblem> {
        let (right, KeyBody { ns, key, key_base64 }, act) = match body {
            OpBody::Get(target) => (Right::Read, target, TransactionAct::Get),
            OpBody::Delete(target) => (Right::Write, target, TransactionAct::Delete),
            OpBody::Put(body) => return self.put_operation(identity, body),
        };
        let (ns, key, _) = self.parse_key(identity, right, &ns, (key, key_base64))?;
        Ok(TransactionOp { ns, key, act })
    }

    fn put_operation(&self, identity: &ClientIdentity, body: PutBody) -> Result<TransactionOp, ApiProblem> {
        let PutBody { ns, key, key_base64, text, base64, content_type, ttl_ms } = body;
        let (ns, key, view) = self.parse_key(identity, Right::Write, &ns, (key, key_base64))?;
        let value = value_of((text, base64))?;
        upload::check_length(Some(value.len() as u64), view.value_bytes)?;
        let ttl = headers::effective_ttl(ttl_ms.map(Duration::from_millis), &view)?;
        let act = TransactionAct::Put { value, content_type: content_type_of(content_type.as_deref())?, ttl };
        Ok(TransactionOp { ns, key, act })
    }

    /// Returns a 413 if the transaction has too many keys or too many bytes of values.
    fn check_limits(&self, conditions: &[Condition], branches: [&Vec<TransactionOp>; 2]) -> Result<(), ApiProblem> {
        let ops = || branches.into_iter().flatten();
        let mut keys: BTreeSet<(&Namespace, &Key)> = conditions.iter().map(|condition| (&condition.ns, &condition.key)).collect();
        keys.extend(ops().map(|op| (&op.ns, &op.key)));
        if keys.len() > self.0.limits.transaction_keys {
            let (max, setting) = (self.0.limits.transaction_keys as u64, "transactions.keys_max");
            return Err(Refusal::TransactionTooLarge { what: "keys".into(), max, setting: setting.into() }.into());
        }
        let bytes = ops().map(|op| if let TransactionAct::Put { value, .. } = &op.act { value.len() as u64 } else { 0 });
        if bytes.sum::<u64>() > self.0.limits.transaction_bytes { Err(self.too_many_bytes()) } else { Ok(()) }
    }
}

/// Parses a key given as `key` or `key_base64`.
pub(super) fn key_of(key: (Option<String>, Option<String>)) -> Result<Key, ApiProblem> {
    let bytes = match key {
        (Some(key), None) => key.into_bytes(),
        (None, Some(encoded)) => decode(&encoded, "key_base64")?,
        _ => return Err(ApiProblem::malformed("exactly one of `key` and `key_base64` is required")),
    };
    Key::new(bytes).map_err(|e| ApiProblem::malformed(e.to_string()))
}

/// Parses a value given as `text` or `base64`.
pub(super) fn value_of(value: (Option<String>, Option<String>)) -> Result<Bytes, ApiProblem> {
    match value {
        (Some(text), None) => Ok(Bytes::from(text)),
        (None, Some(encoded)) => Ok(decode(&encoded, "base64")?.into()),
        _ => Err(ApiProblem::malformed("a put needs exactly one of `text` and `base64`")),
    }
}

pub(super) fn decode(encoded: &str, member: &str) -> Result<Vec<u8>, ApiProblem> {
    STANDARD.decode(encoded).map_err(|e| ApiProblem::malformed(format!("`{member}` is not base64 (RFC 4648 section 4): {e}")))
}

pub(super) fn parse_requirement(etag: Option<&str>, absent: Option<bool>, exists: Option<bool>) -> Result<KeyRequirement, ApiProblem> {
    match (etag, absent, exists) {
        (Some(etag), None, None) => version(etag).map(KeyRequirement::Version),
        (None, Some(true), None) => Ok(KeyRequirement::Absent),
        (None, None, Some(true)) => Ok(KeyRequirement::Exists),
        _ => Err(ApiProblem::malformed(r#"a condition needs exactly one of `"etag": "..."`, `"absent": true` and `"exists": true`"#)),
    }
}

/// Parses an entity tag into a version, or `None` for a tag that no strong key can have. A malformed tag is rejected, because its condition
/// would silently never hold.
fn version(etag: &str) -> Result<Option<Version>, ApiProblem> {
    let opaque = etag.strip_prefix("W/").unwrap_or(etag);
    if opaque.len() < 2 || !opaque.starts_with('"') || !opaque.ends_with('"') {
        let detail = format!("invalid `etag` `{}`: use the value of the `ETag` header, quotes included", etag.escape_debug());
        return Err(ApiProblem::malformed(detail));
    }
    Ok(headers::version(etag.as_bytes(), false).filter(|version| *version == revision_version(version.hlc.0)))
}

fn fingerprint(command: &TransactionCommand) -> u128 {
    RequestFingerprint::compute(command.idempotency_key.as_ref(), |hasher| {
        hasher.part(&(command.conditions.len() as u64).to_le_bytes());
        for Condition { ns, key, demand } in &command.conditions {
            hasher.part(ns.as_str().as_bytes());
            hasher.part(key.as_bytes());
            hasher.part(&match demand {
                KeyRequirement::Version(version) => version.map_or(Vec::new(), |version| version.hlc.0.to_le_bytes().to_vec()),
                KeyRequirement::Absent => b"absent".to_vec(),
                KeyRequirement::Exists => b"exists".to_vec(),
            });
        }
        for branch in [&command.then, &command.or_else] {
            hasher.part(&(branch.len() as u64).to_le_bytes());
            branch.iter().for_each(|op| hash_op(hasher, op));
        }
        hasher.fence(command.fence.as_ref());
    })
}

fn hash_op(hasher: &mut RequestFingerprint, op: &TransactionOp) {
    hasher.part(op.ns.as_str().as_bytes());
    hasher.part(op.key.as_bytes());
    match &op.act {
        TransactionAct::Get => hasher.part(b"get"),
        TransactionAct::Delete => hasher.part(b"delete"),
        TransactionAct::Put { value, content_type, ttl } => {
            hasher.part(b"put");
            hasher.part(value);
            hasher.part(content_type.as_deref().unwrap_or("").as_bytes());
            hasher.part(&ttl.as_ref().map_or(u128::MAX, Duration::as_millis).to_le_bytes());
        }
    }
}

fn transaction_response(done: &TransactionDone, sources: &[ResultSource]) -> Result<Response<ResponseBody>, ApiProblem> {
    let results = sources.iter().map(|source| result_json(source, &done.results)).collect::<Option<Vec<Value>>>();
    let missing = || Refusal::Internal { detail: "the transaction was executed, but some of its results are missing".into() };
    let body = json!({ "committed": done.committed, "results": results.ok_or_else(missing)? });
    let mut response = json_line(body.to_string());
    response.headers_mut().extend(written_headers(&done.receipt, done.repeated));
    Ok(response)
}

fn result_json(source: &ResultSource, results: &[TransactionResult]) -> Option<Value> {
    Some(match source {
        ResultSource::Result(number) => match results.get(*number)? {
            TransactionResult::Got(None) => Value::Null,
            TransactionResult::Got(Some(object)) => {
                let mut found = value_json(&object.version, &object.value);
                let (content_type, content_encoding) = super::coding::owned_parts(object.content_type.as_deref());
                for (name, text) in [("content_type", content_type), ("content_encoding", content_encoding)] {
                    if let Some(text) = text {
                        found[name] = text.into();
                    }
                }
                found
            }
            TransactionResult::Put(version) => json!({ "etag": format!("\"{version}\"") }),
            TransactionResult::Deleted => json!({}),
        },
        ResultSource::Written(number, Some(value)) => match results.get(*number)? {
            TransactionResult::Put(version) => value_json(version, value),
            _ => return None,
        },
        ResultSource::Written(_, None) => Value::Null,
    })
}

fn value_json(version: &Version, value: &[u8]) -> Value {
    let etag = format!("\"{version}\"");
    match text_or_base64(value) {
        (Some(text), _) => json!({ "etag": etag, "text": text }),
        (None, encoded) => json!({ "etag": etag, "base64": encoded }),
    }
}
