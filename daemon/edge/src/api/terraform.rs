//! Terraform's `http` backend. A state is a strong key, and its lock is the key beside it that ends in `.tflock`.
//!
//! The lock has no lease, for Terraform renews none. Every change is a transaction that compares the lock, so a run whose lock was broken cannot write over the next one's state.

use bytes::Bytes;
use http::{HeaderMap, Response, StatusCode};
use isochrone_ident::{Key, Namespace};
use serde::Deserialize;
use tokio::time::Instant;

use super::read::ParsedRead;
use super::write::late;
use super::{Api, RoutedRequest, empty, whole, wrong_mode};
use crate::auth::Right;
use crate::body::ResponseBody;
use crate::command::{Level, Mode, Object};
use crate::json;
use crate::problem::{ApiProblem, Kind};
use crate::route::namespace_and_key;
use crate::transaction::{Condition, Demand, TransactionAct, TransactionCommand, TransactionOp, TransactionResult};
use crate::upload::{self, RequestBody};

const LOCK_ENDING: &[u8] = b".tflock";
const JSON: &str = "application/json";

/// Where one state is kept.
struct StatePlace {
    ns: Namespace,
    state: Key,
    lock: Key,
    bytes_max: u64,
}

/// What is read of the JSON with which Terraform locks. All of it is kept.
#[derive(Deserialize)]
struct LockInfo {
    #[serde(rename = "ID")]
    id: String,
}

/// What came of a change.
enum StateOutcome {
    Done,
    /// Another run holds the lock.
    Locked(Object),
    /// The lock that was named is gone.
    Unlocked,
}

impl Api {
    pub(super) async fn terraform<B: RequestBody>(&self, asked: RoutedRequest, body: B) -> Result<Response<ResponseBody>, ApiProblem> {
        let place = self.state_place(&asked)?;
        if asked.parts.method.is_safe() {
            return self.read(asked).await;
        }
        self.enter(&asked.identity, Right::Write, &place.ns)?;
        let upload = upload::whole(&asked.parts.headers, body, place.bytes_max, &self.0.limits, &self.0.bodies.of(&asked.identity)).await?;
        let (bytes, id) = (upload.bytes.clone(), asked.query.text("ID")?);
        let outcome = match asked.parts.method.as_str() {
            "LOCK" => self.lock_state(&place, bytes).await?,
            "UNLOCK" => self.unlock_state(&place, &bytes).await?,
            "DELETE" => self.change_state(&place, id, TransactionAct::Delete).await?,
            _ if bytes.is_empty() => return Err(ApiProblem::malformed("a state is not empty; DELETE removes one")),
            _ => self.change_state(&place, id, put(bytes)).await?,
        };
        match outcome {
            StateOutcome::Done => Ok(empty(StatusCode::OK, HeaderMap::new())),
            StateOutcome::Unlocked => Err(Kind::LeaseLost.because("the state is no longer locked under this ID; nothing was written")),
            // No problem's body: Terraform reads the holder's own JSON.
            StateOutcome::Locked(holder) => {
                let mut response = whole(JSON, holder.value);
                *response.status_mut() = StatusCode::LOCKED;
                Ok(response)
            }
        }
    }

    fn state_place(&self, asked: &RoutedRequest) -> Result<StatePlace, ApiProblem> {
        let (ns, state) = namespace_and_key(&asked.tail)?;
        // Terraform takes a 404 for an empty state, and would plan to make everything anew.
        let never_404 =
            |problem: ApiProblem| if problem.kind == Kind::NoSuchNamespace { ApiProblem::malformed(problem.detail) } else { problem };
        let view = self.enter(&asked.identity, Right::Read, &ns).map_err(never_404)?;
        if view.mode == Mode::Eventual {
            return Err(wrong_mode(&ns, "Terraform's state"));
        }
        if view.ttl_max.is_some() {
            return Err(Kind::WrongMode.because(format!("a state must not expire, and the namespace `{ns}` has a `ttl_max`")));
        }
        let lock = Key::new([state.as_bytes(), LOCK_ENDING].concat()).ok().filter(|_| !state.as_bytes().ends_with(LOCK_ENDING));
        let lock = lock.ok_or_else(|| ApiProblem::malformed("a state's name has at most 1,017 bytes, and does not end in `.tflock`"))?;
        Ok(StatePlace { ns, state, lock, bytes_max: view.value_bytes.min(self.0.limits.transaction_bytes) })
    }

    async fn lock_state(&self, place: &StatePlace, info: Bytes) -> Result<StateOutcome, ApiProblem> {
        let id = lock_id(&info)?;
        Ok(match self.while_lock_is(Demand::Absent, place, &place.lock, put(info)).await? {
            // Terraform repeats a request whose answer was lost.
            StateOutcome::Locked(holder) if is_held_as(&holder, &id) => StateOutcome::Done,
            outcome => outcome,
        })
    }

    async fn unlock_state(&self, place: &StatePlace, info: &[u8]) -> Result<StateOutcome, ApiProblem> {
        // `terraform force-unlock` sends no body.
        let id = (!info.is_empty()).then(|| lock_id(info)).transpose()?;
        let Some(holder) = self.holder(place).await? else { return Ok(StateOutcome::Done) };
        if id.is_some_and(|id| !is_held_as(&holder, &id)) {
            return Ok(StateOutcome::Locked(holder));
        }
        // Where the comparison fails, that lock is gone as well.
        self.while_lock_is(Demand::Version(Some(holder.version)), place, &place.lock, TransactionAct::Delete).await?;
        Ok(StateOutcome::Done)
    }

    /// Changes the state under the lock of that ID, or without an ID while nobody holds the lock.
    async fn change_state(&self, place: &StatePlace, id: Option<&str>, act: TransactionAct) -> Result<StateOutcome, ApiProblem> {
        let demand = match id {
            None => Demand::Absent,
            Some(id) => match self.holder(place).await? {
                Some(holder) if is_held_as(&holder, id) => Demand::Version(Some(holder.version)),
                other => return Ok(other.map_or(StateOutcome::Unlocked, StateOutcome::Locked)),
            },
        };
        self.while_lock_is(demand, place, &place.state, act).await
    }

    async fn holder(&self, place: &StatePlace) -> Result<Option<Object>, ApiProblem> {
        let look = ParsedRead { ns: place.ns.clone(), key: place.lock.clone(), level: Level::Strong, for_update: false, session: None };
        Ok(self.serve(look).await?.object)
    }

    async fn while_lock_is(&self, demand: Demand, place: &StatePlace, key: &Key, act: TransactionAct) -> Result<StateOutcome, ApiProblem> {
        let op = |key: &Key, act| vec![TransactionOp { ns: place.ns.clone(), key: key.clone(), act }];
        let command = TransactionCommand {
            conditions: vec![Condition { ns: place.ns.clone(), key: place.lock.clone(), demand }],
            then: op(key, act),
            or_else: op(&place.lock, TransactionAct::Get),
            fence: None,
            idempotency_key: None,
            fingerprint: 0,
            session: None,
            deadline: Instant::now() + self.0.limits.transaction_time,
        };
        let mut done = self.work(command.deadline, self.0.backend.transact(command), late()).await?;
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
    id.ok_or_else(|| ApiProblem::malformed(r#"a lock is a JSON object with an ID, as in {"ID": "run-1"}"#))
}

fn is_held_as(holder: &Object, id: &str) -> bool {
    lock_id(&holder.value).is_ok_and(|held| held == id)
}
