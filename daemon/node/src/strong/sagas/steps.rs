//! Runs the saga steps that are not writes of strong keys (T5b).
//!
//! Each step has an idempotency key that is the same in every attempt on every daemon, so that it takes effect once. The daemon that
//! executes the step remembers the key for `limits.idempotency_ttl`.
//!
//! Writes to eventual namespaces use level `quorum`, so that a completed step survives the loss of the daemon that ran it.
//!
//! If *another* daemon retries a put in an eventual namespace, the retry is a later write of the same value. Only the key's replicas could
//! tell it from the first.

use std::sync::Arc;

use isochrone_command::{
    HttpCall, IdempotencyKey, Level, LockName, Preconditions, Refusal, SagaAct as ApiAction, StepResult, TypedOp, TypedWrite, WriteCommand,
    WriteOp,
};
use isochrone_ident::{Key, Namespace};
use isochrone_quorum::{
    Act, Change, Expect, KeyName, LockAct, LockRequest, NotGranted, Outcome, Party, Proposal, ProposalKind, Registers, RequestId, Saga,
    SagaId, SessionId, StepOutcome, StepRequest, StepStanding, StepWay, Steps, Verdict, acquire, lock_register, release, renew,
};
use metrics::counter;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use super::LEASE;
use super::stored;
use crate::cluster::clock::millis;
use crate::strong::micros;
use crate::strong::sagas::SagaDriver;

/// The TTL of a saga's lock, in driver leases. It is long enough for another daemon to take over the saga.
const LOCK_TTL_LEASES: u32 = 2;

/// Executes steps on this daemon.
pub(super) struct StepRunner<'a> {
    context: &'a Arc<SagaDriver>,
}

/// A step's idempotency key.
fn idempotency_key_of(request: StepRequest) -> String {
    let way = if request.way == StepWay::Do { "do" } else { "undo" };
    format!("saga-{}-{}-{way}", request.saga, request.step)
}

/// The session under which a step holds a lock.
fn session_of(saga: SagaId, step: u32) -> SessionId {
    SessionId(xxh3_128(format!("{}\0lock", idempotency_key_of(StepRequest { saga, step, way: StepWay::Do })).as_bytes()))
}

fn register_of(name: &LockName) -> Option<KeyName> {
    Key::new(name.as_str().as_bytes().to_vec()).ok().map(lock_register)
}

impl<'a> StepRunner<'a> {
    pub(super) const fn new(context: &'a Arc<SagaDriver>) -> Self {
        Self { context }
    }

    async fn write(&self, (ns, key): (Namespace, Key), op: WriteOp, name: IdempotencyKey) -> StepOutcome {
        let command = WriteCommand {
            ns,
            key,
            op,
            preconditions: Preconditions::default(),
            idempotency_key: Some(name),
            fingerprint: 0,
            level: Level::Quorum,
            session: None,
            deadline: Instant::now() + self.context.local.options.write_deadline,
        };
        self.context.writes.write(command).await.map_or_else(|refusal| outcome_of(&refusal), |_| done(&StepResult::Nothing))
    }

    async fn add(&self, (ns, key): (Namespace, Key), by: i64, ttl: Option<std::time::Duration>, name: IdempotencyKey) -> StepOutcome {
        let command = TypedWrite {
            ns,
            key,
            op: TypedOp::CounterAdd(by),
            ttl,
            idempotency_key: Some(name),
            fingerprint: 0,
            level: Level::Quorum,
            session: None,
            deadline: Instant::now() + self.context.local.options.write_deadline,
        };
        self.context.writes.write_typed(command).await.map_or_else(
            |refusal| outcome_of(&refusal),
            |written| match written.datum {
                isochrone_command::Datum::Counter(value) => done(&StepResult::Counter(value)),
                _ => done(&StepResult::Nothing),
            },
        )
    }

    /// Acquires a lock for the saga. The session id is derived from the step, so the lock survives a change of driver.
    async fn lock(&self, name: &LockName, wait: std::time::Duration, request: StepRequest) -> StepOutcome {
        let Some(lock) = register_of(name) else { return StepOutcome::Refused("it is no name of a lock".into()) };
        let context = self.context;
        let owner = format!("saga {}", request.saga);
        let party =
            Party { session: session_of(request.saga, request.step), owner: owner.into(), ttl_micros: micros(LEASE * LOCK_TTL_LEASES) };
        let until = context.local.now().plus_millis(millis(context.local.options.idempotency_ttl));
        let asked = LockRequest { lock, party, wait_micros: micros(wait), until, name: Some(0) };
        match acquire(&*context.strong_path, &context.strong_path.lock_options(), &asked).await {
            Ok(grant) => {
                context.strong_path.watch_session(&asked.lock, &asked.party, u32::MAX);
                done(&StepResult::Token(grant.token.0))
            }
            // A waiter that gives up leaves no request behind that could still be granted (L6).
            Err(NotGranted::Held(holder)) => StepOutcome::Refused(format!("the lock is held by `{}`", holder.party.owner).into()),
            Err(stop) => StepOutcome::Refused(format!("the lock was not acquired: {stop}").into()),
        }
    }

    /// Releases a lock. A retry gets the result of the first attempt.
    async fn unlock(&self, name: &LockName, step: u32, request: StepRequest) -> StepOutcome {
        let Some(lock) = register_of(name) else { return StepOutcome::Refused("it is no name of a lock".into()) };
        let (context, session) = (self.context, session_of(request.saga, step));
        let until = context.local.now().plus_millis(millis(context.local.options.idempotency_ttl));
        let id = RequestId { nonce: xxh3_128(idempotency_key_of(request).as_bytes()), print: 0, until };
        let act = Act::Lock(LockAct::Leave { session, ended: Vec::new(), forgo: None });
        let proposal =
            Proposal { is_repeat: true, ..Proposal::from(ProposalKind::Change(Change { id, expect: Expect::Anything, fence: None, act })) };
        let left = Registers::operate(&*context.strong_path, &lock, proposal).await;
        // End the session, which holds nothing any more. If this fails, it expires by itself.
        let _ = release(&*context.strong_path, &context.strong_path.lock_options(), &lock, session).await;
        match left {
            Ok(Outcome::Written(Verdict::Applied { .. })) => done(&StepResult::Nothing),
            Ok(_) if request.way == StepWay::Undo => done(&StepResult::Nothing),
            Ok(_) => StepOutcome::Refused("the lock was lost before it was given back; others may have held it meanwhile".into()),
            Err(failure) => StepOutcome::Unknown(failure.to_string().into()),
        }
    }

    #[cfg(not(feature = "saga-calls"))]
    async fn call(&self, _: &HttpCall, _: &str) -> StepOutcome {
        StepOutcome::Refused("this build makes no calls over HTTP".into())
    }

    #[cfg(feature = "saga-calls")]
    async fn call(&self, call: &HttpCall, name: &str) -> StepOutcome {
        self.context.sagas.caller.call(call, name, &self.context.local.options.sagas).await
    }

    async fn execute(&self, act: &[u8], request: StepRequest) -> StepOutcome {
        let text = idempotency_key_of(request);
        let (Some(act), Ok(name)) = (stored::decode_act(act), IdempotencyKey::new(&text)) else {
            return StepOutcome::Refused("this version of the daemon does not know such a step".into());
        };
        match act {
            ApiAction::Put { ns, key, value, content_type, ttl, .. } => {
                self.write((ns, key), WriteOp::Put { value, content_type, ttl }, name).await
            }
            ApiAction::Delete { ns, key, .. } => self.write((ns, key), WriteOp::Delete, name).await,
            ApiAction::Add { ns, key, by, ttl } => self.add((ns, key), by, ttl, name).await,
            ApiAction::Lock { name, .. } if request.way == StepWay::Undo => self.unlock(&name, request.step, request).await,
            ApiAction::Lock { name, wait } => self.lock(&name, wait, request).await,
            ApiAction::Unlock { name, step } => self.unlock(&name, u32::try_from(step).unwrap_or(u32::MAX), request).await,
            ApiAction::Call(call) => self.call(&call, &text).await,
        }
    }
}

impl Steps for StepRunner<'_> {
    async fn perform(&self, act: &[u8], request: StepRequest) -> StepOutcome {
        let outcome = self.execute(act, request).await;
        let how = match outcome {
            StepOutcome::Done(_) => "done",
            StepOutcome::Refused(_) => "refused",
            StepOutcome::Later(_) => "later",
            StepOutcome::Unknown(_) => "unknown",
        };
        counter!("isochrone_sagas_steps_total", "how" => how).increment(1);
        outcome
    }

    /// Renews the locks that the saga holds.
    async fn keep(&self, id: SagaId, saga: &Saga) {
        let acts = saga.steps.iter().map(|step| match &step.act {
            isochrone_quorum::SagaAct::Other(act) if step.standing == StepStanding::Done => stored::decode_act(act),
            _ => None,
        });
        let acts: Vec<Option<ApiAction>> = acts.collect();
        let is_given_back =
            |number: usize| acts.iter().flatten().any(|act| matches!(act, ApiAction::Unlock { step, .. } if *step == number));
        let options = self.context.strong_path.lock_options();
        let renewals = acts.iter().enumerate().filter_map(|(number, act)| match act {
            Some(ApiAction::Lock { name, .. }) if !is_given_back(number) => Some((register_of(name)?, u32::try_from(number).ok()?)),
            _ => None,
        });
        let lease = |step| (session_of(id, step), micros(LEASE * LOCK_TTL_LEASES));
        let each = renewals.map(async |(lock, step)| renew(&*self.context.strong_path, &options, &lock, lease(step), None).await.map(drop));
        // If a renewal fails, the unlock step detects that the lock was lost.
        futures_util::future::join_all(each).await;
    }
}

fn done(result: &StepResult) -> StepOutcome {
    StepOutcome::Done(stored::encode_result(result))
}

/// Maps a failed write to a step outcome: rejected for good, worth retrying later, or unknown.
fn outcome_of(refusal: &Refusal) -> StepOutcome {
    let why = refusal.to_string().into();
    match refusal {
        Refusal::OutcomeUnknown { .. } => StepOutcome::Unknown(why),
        Refusal::NoSuchNamespace(_)
        | Refusal::WrongMode { .. }
        | Refusal::ValueTooLarge { .. }
        | Refusal::CounterOverflow
        | Refusal::IdempotencyKeyReused
        | Refusal::Internal { .. } => StepOutcome::Refused(why),
        _ => StepOutcome::Later(why),
    }
}
