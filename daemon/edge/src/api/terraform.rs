//! Terraform's `http` backend. A state is a strong key, and its lock is the same key with the suffix `.tflock`.
//!
//! The lock has no lease, because Terraform does not renew locks. Every change is a transaction that compares the lock, so a run whose lock
//! was force-unlocked cannot overwrite the next run's state.

use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use isochrone_command::{
    Condition, KeyRequirement, Level, Mode, Object, TransactionAct, TransactionCommand, TransactionOp, TransactionResult,
};
use isochrone_ident::{Key, Namespace};
use isochrone_listener::auth::Right;
use serde::Deserialize;
use tokio::time::Instant;

use super::read::ParsedRead;
use super::write::timed_out;
use super::{Api, RoutedRequest, empty, whole, wrong_mode};
use crate::body::ResponseBody;
use crate::json;
use crate::problem::{ApiProblem, Kind};
use crate::route::namespace_and_key;
use crate::upload::{self, RequestBody};

const LOCK_SUFFIX: &[u8] = b".tflock";
const JSON: &str = "application/json";

/// The keys of one state.
struct StateKeys {
    ns: Namespace,
    state: Key,
    lock: Key,
    bytes_max: u64,
}

/// The part of Terraform's lock info that the daemon reads. The whole JSON is stored.
#[derive(Deserialize)]
struct LockInfo {
    #[serde(rename = "ID")]
    id: String,
}

/// The result of a change.
enum StateOutcome {
    Done,
    /// Another run holds the lock.
    Locked(Object),
    /// The lock that the request named no longer exists.
    Unlocked,
}

impl Api {
    pub(super) async fn terraform<B: RequestBody>(&self, request: RoutedRequest, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        let keys = self.state_keys(&request)?;
        if request.parts.method.is_safe() {
            return self.read(request).await;
        }
        self.authorize(&request.identity, Right::Write, &keys.ns)?;
        let upload =
            upload::whole(&request.parts.headers, body, keys.bytes_max, &self.0.limits, &self.0.bodies.of(&request.identity)).await?;
        let (bytes, id) = (upload.bytes.clone(), request.query.text("ID")?);
        let outcome = match request.parts.method.as_str() {
            "LOCK" => self.lock_state(&keys, bytes).await?,
            "UNLOCK" => self.unlock_state(&keys, &bytes).await?,
            "DELETE" => self.change_state(&keys, id, TransactionAct::Delete).await?,
            _ if bytes.is_empty() => return Err(ApiProblem::malformed("the state is empty; use DELETE to remove a state")),
            _ => self.change_state(&keys, id, put(bytes)).await?,
        };
        match outcome {
            StateOutcome::Done => Ok(empty(StatusCode::OK, HeaderMap::new())),
            StateOutcome::Unlocked => Err(Kind::LeaseLost.because("the state is no longer locked under this ID; nothing was written")),
            // Terraform expects the holder's lock info as the body, not a problem.
            StateOutcome::Locked(holder) => {
                let mut response = whole(JSON, holder.value);
                *response.status_mut() = StatusCode::LOCKED;
                Ok(response)
            }
        }
    }

    fn state_keys(&self, request: &RoutedRequest) -> Result<StateKeys, ApiProblem> {
        let (ns, state) = namespace_and_key(&request.tail)?;
        // Terraform treats a 404 as an empty state, and would plan to recreate every resource.
        let never_404 =
            |problem: ApiProblem| if problem.kind == Kind::NoSuchNamespace { ApiProblem::malformed(problem.detail) } else { problem };
        let view = self.authorize(&request.identity, Right::Read, &ns).map_err(never_404)?;
        if view.mode == Mode::Eventual {
            return Err(wrong_mode(&ns, "Terraform's state"));
        }
        if view.ttl_max.is_some() {
            return Err(Kind::WrongMode.because(format!("a state must not expire, and the namespace `{ns}` has a `ttl_max`")));
        }
        let lock = Key::new([state.as_bytes(), LOCK_SUFFIX].concat()).ok().filter(|_| !state.as_bytes().ends_with(LOCK_SUFFIX));
        let lock =
            lock.ok_or_else(|| ApiProblem::malformed("a state's name may have at most 1,017 bytes, and must not end in `.tflock`"))?;
        Ok(StateKeys { ns, state, lock, bytes_max: view.value_bytes.min(self.0.limits.transaction_bytes) })
    }

    async fn lock_state(&self, keys: &StateKeys, info: Bytes) -> Result<StateOutcome, ApiProblem> {
        let id = lock_id(&info)?;
        Ok(match self.transact_if_lock(KeyRequirement::Absent, keys, &keys.lock, put(info)).await? {
            // Terraform retries a request whose response was lost.
            StateOutcome::Locked(holder) if is_held_as(&holder, &id) => StateOutcome::Done,
            outcome => outcome,
        })
    }

    async fn unlock_state(&self, keys: &StateKeys, info: &[u8]) -> Result<StateOutcome, ApiProblem> {
        // `terraform force-unlock` sends no body.
        let id = (!info.is_empty()).then(|| lock_id(info)).transpose()?;
        let Some(holder) = self.holder(keys).await? else { return Ok(StateOutcome::Done) };
        if id.is_some_and(|id| !is_held_as(&holder, &id)) {
            return Ok(StateOutcome::Locked(holder));
        }
        // If the comparison fails, that lock has already been released.
        self.transact_if_lock(KeyRequirement::Version(Some(holder.version)), keys, &keys.lock, TransactionAct::Delete).await?;
        Ok(StateOutcome::Done)
    }

    /// Changes the state if the lock is held with `id`. Without an ID, the lock must be free.
    async fn change_state(&self, keys: &StateKeys, id: Option<&str>, act: TransactionAct) -> Result<StateOutcome, ApiProblem> {
        let demand = match id {
            None => KeyRequirement::Absent,
            Some(id) => match self.holder(keys).await? {
                Some(holder) if is_held_as(&holder, id) => KeyRequirement::Version(Some(holder.version)),
                other => return Ok(other.map_or(StateOutcome::Unlocked, StateOutcome::Locked)),
            },
        };
        self.transact_if_lock(demand, keys, &keys.state, act).await
    }

    async fn holder(&self, keys: &StateKeys) -> Result<Option<Object>, ApiProblem> {
        let read_request =
            ParsedRead { ns: keys.ns.clone(), key: keys.lock.clone(), level: Level::Strong, for_update: false, session: None };
        Ok(self.serve(read_request).await?.object)
    }

    async fn transact_if_lock(
        &self,
        demand: KeyRequirement,
        keys: &StateKeys,
        key: &Key,
        act: TransactionAct,
    ) -> Result<StateOutcome, ApiProblem> {
        let op = |key: &Key, act| vec![TransactionOp { ns: keys.ns.clone(), key: key.clone(), act }];
        let command = TransactionCommand {
            conditions: vec![Condition { ns: keys.ns.clone(), key: keys.lock.clone(), demand }],
            then: op(key, act),
            or_else: op(&keys.lock, TransactionAct::Get),
            fence: None,
            idempotency_key: None,
            fingerprint: 0,
            session: None,
            deadline: Instant::now() + self.0.limits.transaction_time,
        };
        let mut done = self.run_limited(command.deadline, self.0.backend.transact(command), timed_out()).await?;
        Ok(match done.results.pop() {
            _ if done.committed => StateOutcome::Done,
            Some(TransactionResult::Got(Some(holder))) => StateOutcome::Locked(holder),
            _ => StateOutcome::Unlocked,
        })
    }
}

fn put(value: Bytes) -> TransactionAct {
    TransactionAct::Put { value, content_type: Some(JSON.into()), ttl: None }
}

fn lock_id(info: &[u8]) -> Result<String, ApiProblem> {
    let id = json::object(info).ok().map(|LockInfo { id }| id).filter(|id| !id.is_empty());
    id.ok_or_else(|| ApiProblem::malformed(r#"the lock info must be a JSON object with an ID, such as {"ID": "run-1"}"#))
}

fn is_held_as(holder: &Object, id: &str) -> bool {
    lock_id(&holder.value).is_ok_and(|held| held == id)
}
