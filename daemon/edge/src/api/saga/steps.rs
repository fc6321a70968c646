//! Parses the steps of a saga from strict JSON, and checks that the client may run each one and that it can be undone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Method};
use isochrone_command::{HttpCall, KeyRequirement, LockName, Mode, NamespaceView, Refusal, SagaAct, SagaStep};
use isochrone_listener::auth::{ClientIdentity, Right};
use serde::{Deserialize, Deserializer};

use super::super::transaction::{decode, key_of, parse_requirement, value_of};
use super::super::write::content_type_of;
use super::super::{Api, forbidden, wrong_mode};
use crate::auth::LOCKS;
use crate::headers;
use crate::problem::{ApiProblem, Kind};
use crate::upload;

/// Headers that the daemon sets or controls in an HTTP step.
const RESERVED_HEADERS: [&str; 6] = ["idempotency-key", "host", "content-length", "transfer-encoding", "connection", "te"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StepBody {
    #[serde(rename = "do")]
    act: ActBody,
    /// `None` if the member is missing. `Some(None)` if it is `null`, which means that there is nothing to undo.
    #[serde(default, deserialize_with = "present")]
    undo: Option<Option<ActBody>>,
}

/// Deserializes a member that is present, even as `null`, to `Some`.
fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Option<ActBody>>, D::Error> {
    Option::deserialize(deserializer).map(Some)
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum ActBody {
    Put(StepPutBody),
    Delete(DeleteBody),
    Add(AddBody),
    Lock(LockBody),
    Unlock(UnlockBody),
    Http(HttpBody),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct StepPutBody {
    ns: String,
    key: Option<String>,
    key_base64: Option<String>,
    text: Option<String>,
    base64: Option<String>,
    content_type: Option<String>,
    ttl_ms: Option<u64>,
    etag: Option<String>,
    absent: Option<bool>,
    exists: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteBody {
    ns: String,
    key: Option<String>,
    key_base64: Option<String>,
    etag: Option<String>,
    exists: Option<bool>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AddBody {
    ns: String,
    key: Option<String>,
    key_base64: Option<String>,
    by: i64,
    ttl_ms: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LockBody {
    name: String,
    #[serde(default)]
    wait_ms: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct UnlockBody {
    name: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct HttpBody {
    url: String,
    method: Option<String>,
    #[serde(default)]
    headers: BTreeMap<String, String>,
    text: Option<String>,
    base64: Option<String>,
}

/// The locks that the steps so far have acquired and not released, each with the step that acquired it.
type HeldLocks = BTreeMap<LockName, usize>;

impl Api {
    pub(super) fn saga_steps(&self, identity: &ClientIdentity, bodies: Vec<StepBody>) -> Result<Vec<SagaStep>, ApiProblem> {
        let count = bodies.len();
        if count == 0 {
            return Err(ApiProblem::malformed("a saga needs at least one step"));
        }
        if count > self.0.limits.saga_steps {
            let max = self.0.limits.saga_steps as u64;
            return Err(Refusal::SagaTooLarge { what: "steps".into(), max, setting: "sagas.steps_max".into() }.into());
        }
        let mut held = HeldLocks::new();
        let mut steps = Vec::with_capacity(count);
        for (number, body) in bodies.into_iter().enumerate() {
            let step = self.saga_step(identity, &mut held, number, body, number + 1 == count);
            steps.push(step.map_err(|problem| ApiProblem { detail: format!("step {number}: {}", problem.detail).into(), ..problem })?);
        }
        if let Some((name, number)) = held.first_key_value() {
            let name = name.as_str().escape_debug();
            return Err(ApiProblem::malformed(format!(
                "step {number}: the lock `{name}` is never released; add a step {{\"do\": {{\"unlock\": {{\"name\": \"{name}\"}}}}}}"
            )));
        }
        let bytes = steps.iter().flat_map(|step| std::iter::once(&step.act).chain(&step.undo)).map(approximate_bytes).sum::<u64>();
        let max = self.0.limits.saga_bytes;
        let too_large = || Refusal::SagaTooLarge { what: "bytes".into(), max, setting: "sagas.bytes_max".into() };
        if bytes > max { Err(too_large().into()) } else { Ok(steps) }
    }

    fn saga_step(
        &self,
        identity: &ClientIdentity,
        held: &mut HeldLocks,
        number: usize,
        body: StepBody,
        is_last: bool,
    ) -> Result<SagaStep, ApiProblem> {
        let act = self.saga_act(identity, held, number, body.act)?;
        let undoes_itself = matches!(act, SagaAct::Lock { .. } | SagaAct::Unlock { .. });
        let undo = match body.undo {
            Some(Some(_)) if undoes_itself => {
                return Err(ApiProblem::malformed("locks are released automatically when the saga rolls back; leave `undo` out"));
            }
            Some(Some(ActBody::Lock(_) | ActBody::Unlock(_))) => {
                return Err(ApiProblem::malformed("`lock` and `unlock` cannot be used as an `undo`"));
            }
            Some(Some(undo)) => Some(self.saga_act(identity, held, number, undo)?),
            Some(None) => None,
            None if is_last || undoes_itself => None,
            None => {
                return Err(ApiProblem::malformed(
                    "it has no `undo`, but later steps may fail; add one, or set `\"undo\": null` if there is nothing to undo",
                ));
            }
        };
        if undo.as_ref().is_some_and(has_requirement) {
            return Err(ApiProblem::malformed("an `undo` may have no precondition, because it must always be able to run"));
        }
        Ok(SagaStep { act, undo })
    }

    fn saga_act(&self, identity: &ClientIdentity, held: &mut HeldLocks, number: usize, body: ActBody) -> Result<SagaAct, ApiProblem> {
        match body {
            ActBody::Put(body) => self.saga_put(identity, body),
            ActBody::Delete(DeleteBody { ns, key, key_base64, etag, exists }) => {
                let (ns, view) = self.saga_namespace(identity, &ns)?;
                let demand = step_requirement(&ns, &view, (etag, None, exists))?;
                Ok(SagaAct::Delete { ns, key: key_of((key, key_base64))?, demand })
            }
            ActBody::Add(AddBody { ns, key, key_base64, by, ttl_ms }) => {
                let (ns, view) = self.saga_namespace(identity, &ns)?;
                if view.mode == Mode::Strong {
                    let allowed_by = "mode = \"eventual\"".into();
                    return Err(Refusal::WrongMode { ns, asked: "a counter".into(), allowed_by }.into());
                }
                let ttl = headers::effective_ttl(ttl_ms.map(Duration::from_millis), &view)?;
                Ok(SagaAct::Add { ns, key: key_of((key, key_base64))?, by, ttl })
            }
            ActBody::Lock(LockBody { name, wait_ms }) => {
                let (name, wait) = (lock_name(identity, &name)?, self.lock_wait(wait_ms)?);
                if held.insert(name.clone(), number).is_some() {
                    return Err(ApiProblem::malformed("an earlier step already holds this lock"));
                }
                Ok(SagaAct::Lock { name, wait })
            }
            ActBody::Unlock(UnlockBody { name }) => {
                let name = lock_name(identity, &name)?;
                let step = held.remove(&name).ok_or_else(|| ApiProblem::malformed("no earlier step has acquired this lock"))?;
                Ok(SagaAct::Unlock { name, step })
            }
            ActBody::Http(body) => self.saga_call(body),
        }
    }

    fn saga_namespace(&self, identity: &ClientIdentity, ns: &str) -> Result<(isochrone_ident::Namespace, NamespaceView), ApiProblem> {
        let ns = isochrone_ident::Namespace::new(ns).map_err(|e| ApiProblem::malformed(e.to_string()))?;
        let view = self.authorize(identity, Right::Write, &ns)?;
        Ok((ns, view))
    }

    fn saga_put(&self, identity: &ClientIdentity, body: StepPutBody) -> Result<SagaAct, ApiProblem> {
        let (ns, view) = self.saga_namespace(identity, &body.ns)?;
        let demand = step_requirement(&ns, &view, (body.etag, body.absent, body.exists))?;
        let value = value_of((body.text, body.base64))?;
        upload::check_length(Some(value.len() as u64), view.value_bytes)?;
        let ttl = headers::effective_ttl(body.ttl_ms.map(Duration::from_millis), &view)?;
        let content_type = content_type_of(body.content_type.as_deref())?;
        Ok(SagaAct::Put { ns, key: key_of((body.key, body.key_base64))?, demand, value, content_type, ttl })
    }

    fn saga_call(&self, HttpBody { url, method, headers, text, base64 }: HttpBody) -> Result<SagaAct, ApiProblem> {
        let method = method.unwrap_or_else(|| "POST".to_owned());
        if !matches!(Method::from_bytes(method.as_bytes()), Ok(Method::GET | Method::POST | Method::PUT | Method::PATCH | Method::DELETE)) {
            return Err(ApiProblem::malformed("`method` must be one of GET, POST, PUT, PATCH and DELETE"));
        }
        let body = match (text, base64) {
            (Some(text), None) => Bytes::from(text),
            (None, Some(encoded)) => decode(&encoded, "base64")?.into(),
            (None, None) => Bytes::new(),
            (Some(_), Some(_)) => return Err(ApiProblem::malformed("a call may have only one of `text` and `base64`")),
        };
        if headers.len() > HttpCall::HEADERS_MAX {
            return Err(ApiProblem::malformed(format!("a call may have at most {} headers, not {}", HttpCall::HEADERS_MAX, headers.len())));
        }
        let headers = headers.into_iter().map(|(name, value)| field(&name, &value)).collect::<Result<Vec<_>, _>>()?;
        let call = HttpCall { method: method.into(), url: url.into(), headers, body };
        let Some(host) = call.host() else {
            return Err(ApiProblem::malformed("`url` must be an absolute http or https URL without a user name or password"));
        };
        if !call.is_allowed(&self.0.limits.saga_hosts) {
            return Err(Kind::HostBarred.because(format!("sagas may not call `{host}`: `sagas.http_hosts` does not list it")));
        }
        Ok(SagaAct::Call(call))
    }
}

fn field(name: &str, value: &str) -> Result<(Arc<str>, Arc<str>), ApiProblem> {
    let lower = name.to_ascii_lowercase();
    if RESERVED_HEADERS.contains(&lower.as_str()) {
        return Err(ApiProblem::malformed(format!("the header `{lower}` is reserved for the daemon; remove it")));
    }
    if HeaderName::try_from(lower.as_str()).is_err() || HeaderValue::from_bytes(value.as_bytes()).is_err() {
        return Err(ApiProblem::malformed(format!("the header `{}` has an invalid name or value", name.escape_debug())));
    }
    Ok((lower.into(), value.into()))
}

fn lock_name(identity: &ClientIdentity, name: &str) -> Result<LockName, ApiProblem> {
    if !identity.may(Right::Write, Some(LOCKS)) {
        return Err(forbidden(identity, Right::Write, LOCKS));
    }
    LockName::new(name).map_err(|e| ApiProblem::malformed(e.to_string()))
}

/// Parses a step's precondition, which needs a strong namespace.
fn step_requirement(
    ns: &isochrone_ident::Namespace,
    view: &NamespaceView,
    (etag, absent, exists): (Option<String>, Option<bool>, Option<bool>),
) -> Result<Option<KeyRequirement>, ApiProblem> {
    if etag.is_none() && absent.is_none() && exists.is_none() {
        return Ok(None);
    }
    if view.mode == Mode::Eventual {
        return Err(wrong_mode(ns, "a step with a precondition"));
    }
    parse_requirement(etag.as_deref(), absent, exists).map(Some)
}

const fn has_requirement(act: &SagaAct) -> bool {
    matches!(act, SagaAct::Put { demand: Some(_), .. } | SagaAct::Delete { demand: Some(_), .. })
}

/// The approximate size of an action in the saga's record, in bytes.
fn approximate_bytes(act: &SagaAct) -> u64 {
    let bytes = match act {
        SagaAct::Put { key, value, .. } => key.as_bytes().len() + value.len(),
        SagaAct::Delete { key, .. } | SagaAct::Add { key, .. } => key.as_bytes().len(),
        SagaAct::Lock { name, .. } | SagaAct::Unlock { name, .. } => name.as_str().len(),
        SagaAct::Call(call) => {
            call.url.len() + call.body.len() + call.headers.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
        }
    };
    bytes as u64
}
