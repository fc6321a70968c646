//! The saga driver, which runs the steps in a saga's record and records their outcomes (T5).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{Either, select};
use isochrone_ident::WallMicros;

use super::{Saga, SagaAct, SagaId, SagaOptions, SagaStanding, StepOutcome, StepRequest, StepWay, Steps};
use crate::registers::{fresh_request, read, write_with_retry};
use crate::{
    Act, ActionResult, Age, Change, Condition, Expect, Failure, KeyName, Mutation, Operation, ProposalKind, Refusal, Registers, RequestId,
    Revision, TransactionAction, TransactionFailure, TransactionRequest, Verdict, clear, transact, view,
};

/// The retry window of a transaction that advances a saga, in microseconds.
const ADVANCE_WINDOW_MICROS: u64 = 10_000_000;
/// The maximum retry delay, as a multiple of the initial one.
const BACK_OFF_FACTOR_MAX: u64 = 64;

/// Why [`drive_saga`] returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DriveOutcome {
    /// The saga has ended.
    Ended(SagaStanding),
    /// Another driver holds it.
    Elsewhere,
    /// There is no such saga.
    Gone,
}

/// A saga's record, with the revision at which it was read.
#[derive(Debug, Clone)]
struct VersionedSaga {
    revision: Revision,
    saga: Arc<Saga>,
}

/// Reads a saga. Returns `None` if it does not exist.
///
/// # Errors
/// No quorum responded.
pub async fn look_at_saga(registers: &impl Registers, options: &SagaOptions, id: SagaId) -> Result<Option<Arc<Saga>>, Failure> {
    Ok(load(registers, options, id).await?.map(|held| held.saga))
}

async fn load(registers: &impl Registers, options: &SagaOptions, id: SagaId) -> Result<Option<VersionedSaga>, Failure> {
    let name = id.record();
    let stored = read(registers, &name, ProposalKind::Read).await?;
    let stored = view(registers, &options.transactions, &name, stored).await?;
    Ok(stored.and_then(|envelope| Some(VersionedSaga { revision: envelope.revision, saga: Arc::clone(envelope.saga()?) })))
}

/// Creates a saga with `driver` as its driver, and returns its record. If an earlier attempt of the same request created it, it may have
/// advanced already. Returns `None` if a different saga has this id.
///
/// # Errors
/// After [`Failure::NothingHappened`] the saga has not begun and never will. Otherwise it may have begun, and the daemon that finds it will
/// drive it.
pub async fn begin_saga(
    registers: &impl Registers,
    options: &SagaOptions,
    id: SagaId,
    saga: Saga,
    driver: u128,
) -> Result<Option<Arc<Saga>>, Failure> {
    let due = WallMicros(registers.now().0.saturating_add(options.lease_micros));
    let saga = Arc::new(Saga { driver, due, ..saga });
    let request = RequestId { nonce: id.0, print: saga.print, until: fresh_request(registers).until };
    let change = Change { id: request, expect: Expect::Absent, fence: None, act: Act::Saga(Arc::clone(&saga)) };
    match write_with_retry(registers, &id.record(), change, 0).await? {
        Verdict::Applied { .. } => Ok(Some(saga)),
        Verdict::NothingThere | Verdict::Refused(_) => {
            Ok(look_at_saga(registers, options, id).await?.filter(|held| held.print == saga.print))
        }
    }
}

/// Requests a rollback, unless the saga is already rolling back or has ended. Returns the resulting record, or `None` if the saga does not
/// exist.
///
/// # Errors
/// The rollback may or may not have been recorded.
pub async fn cancel_saga(
    registers: &impl Registers,
    options: &SagaOptions,
    id: SagaId,
    why: Arc<str>,
) -> Result<Option<Arc<Saga>>, Failure> {
    loop {
        let Some(held) = load(registers, options, id).await? else { return Ok(None) };
        let next = held.saga.cancelled(Arc::clone(&why), registers.now());
        if next == *held.saga {
            return Ok(Some(held.saga));
        }
        if let Some(held) = replace(registers, options, id, held.revision, next).await? {
            return Ok(Some(held.saga));
        }
    }
}

/// Replaces a saga's record by compare-and-set. Returns `None` if its revision is not `seen`.
async fn replace(
    registers: &impl Registers,
    options: &SagaOptions,
    id: SagaId,
    seen: Revision,
    saga: Saga,
) -> Result<Option<VersionedSaga>, Failure> {
    let (name, saga) = (id.record(), Arc::new(saga));
    let age = Age { since: registers.now(), tie: registers.draw() as u64 };
    let until = registers.elapsed_micros().saturating_add(ADVANCE_WINDOW_MICROS);
    let act = Act::Saga(Arc::clone(&saga));
    let change = Change { id: fresh_request(registers), expect: Expect::Revision(seen), fence: None, act };
    loop {
        match write_with_retry(registers, &name, change.clone(), 0).await? {
            Verdict::Applied { revision, .. } => return Ok(Some(VersionedSaga { revision, saga })),
            Verdict::Refused(Refusal::Blocked(by)) => clear(registers, &options.transactions, &name, &by, age, until).await?,
            Verdict::NothingThere | Verdict::Refused(_) => return Ok(None),
        }
    }
}

/// Drives a saga to its end, unless another driver holds it. `driver` is a random id for this run.
///
/// Dropping the future is equivalent to a driver crash: any daemon that finds the saga after [`Saga::due`] resumes it.
///
/// # Errors
/// The record was unreachable for longer than the driver's lease.
pub async fn drive_saga(
    registers: &impl Registers,
    steps: &impl Steps,
    options: &SagaOptions,
    id: SagaId,
    driver: u128,
) -> Result<DriveOutcome, Failure> {
    let this = SagaDriver { registers, steps, options, id, me: driver, kept: AtomicU64::new(registers.elapsed_micros()) };
    let (mut held, mut reached, mut tries) = (None, registers.elapsed_micros(), 0);
    loop {
        match this.advance(held.take()).await {
            Ok(DriverProgress::Finished(driven)) => return Ok(driven),
            Ok(DriverProgress::Continue(next)) => (held, reached, tries) = (next, registers.elapsed_micros(), 0),
            Err(failure) if registers.elapsed_micros().saturating_sub(reached) > options.lease_micros => return Err(failure),
            Err(_) => {
                this.back_off(tries).await;
                tries += 1;
            }
        }
    }
}

struct SagaDriver<'a, R, S> {
    registers: &'a R,
    steps: &'a S,
    options: &'a SagaOptions,
    id: SagaId,
    me: u128,
    /// When [`Steps::keep`] was last called.
    kept: AtomicU64,
}

enum DriverProgress {
    /// This driver has nothing left to do.
    Finished(DriveOutcome),
    /// Continue with the current record, if it is known.
    Continue(Option<VersionedSaga>),
}

impl<R: Registers, S: Steps> SagaDriver<'_, R, S> {
    /// Makes one unit of progress: takes the saga over, or runs a step.
    async fn advance(&self, held: Option<VersionedSaga>) -> Result<DriverProgress, Failure> {
        let held = match held {
            Some(held) => held,
            None => match load(self.registers, self.options, self.id).await? {
                Some(held) => held,
                None => return Ok(DriverProgress::Finished(DriveOutcome::Gone)),
            },
        };
        let saga = &held.saga;
        let Some((way, act)) = saga.under_way() else { return Ok(DriverProgress::Finished(DriveOutcome::Ended(saga.standing))) };
        if saga.driver != self.me {
            if self.registers.now() <= saga.due {
                return Ok(DriverProgress::Finished(DriveOutcome::Elsewhere));
            }
            return self.store(&held, Saga { doubt: true, ..Saga::clone(saga) }).await.map(DriverProgress::Continue);
        }
        self.keep(saga).await;
        match act {
            SagaAct::Other(act) => self.run_external_step(&held, way, act).await.map(DriverProgress::Continue),
            SagaAct::Put { .. } | SagaAct::Delete { .. } => self.write(&held, way, act).await.map(DriverProgress::Continue),
        }
    }

    async fn back_off(&self, tries: u32) {
        let times = 1_u64.checked_shl(tries).unwrap_or(BACK_OFF_FACTOR_MAX).min(BACK_OFF_FACTOR_MAX);
        self.registers.pause(self.options.pause_micros.saturating_mul(times)).await;
    }

    const fn heartbeat_micros(&self) -> u64 {
        self.options.lease_micros / 3
    }

    async fn keep(&self, saga: &Saga) {
        let now = self.registers.elapsed_micros();
        if now.saturating_sub(self.kept.load(Ordering::Relaxed)) >= self.heartbeat_micros() {
            self.kept.store(now, Ordering::Relaxed);
            self.steps.keep(self.id, saga).await;
        }
    }

    /// Sets this driver's id and the next `due` time: the end of its lease, or of the retention period if the saga has ended.
    fn with_lease(&self, saga: Saga) -> Saga {
        let options = self.options;
        let micros = if saga.standing.has_ended() { options.keep_micros } else { options.lease_micros };
        Saga { driver: self.me, due: WallMicros(self.registers.now().0.saturating_add(micros)), ..saga }
    }

    async fn store(&self, held: &VersionedSaga, saga: Saga) -> Result<Option<VersionedSaga>, Failure> {
        replace(self.registers, self.options, self.id, held.revision, self.with_lease(saga)).await
    }

    /// Records a step's outcome. Retries on top of concurrent changes, such as a heartbeat or a cancellation.
    async fn record_outcome(&self, held: &VersionedSaga, outcome: StepOutcome) -> Result<Option<VersionedSaga>, Failure> {
        let position = |saga: &Saga| (saga.driver, saga.standing, saga.at);
        let mut now = held.clone();
        while position(&now.saga) == position(&held.saga) {
            let next = now.saga.after(outcome.clone(), self.registers.now());
            if let Some(stored) = self.store(&now, next).await? {
                return Ok(Some(stored));
            }
            match load(self.registers, self.options, self.id).await? {
                Some(again) => now = again,
                None => return Ok(None),
            }
        }
        Ok(Some(now))
    }

    /// Whether the current step has timed out, counting the attempts of all drivers.
    fn has_timed_out(&self, saga: &Saga, way: StepWay) -> bool {
        let micros = if way == StepWay::Do { self.options.step_micros } else { self.options.window_micros };
        self.registers.now().0 > saga.since.0.saturating_add(micros)
    }

    /// Writes a strong key and the saga's next state in one transaction (T5a).
    async fn write(&self, held: &VersionedSaga, way: StepWay, act: &SagaAct) -> Result<Option<VersionedSaga>, Failure> {
        let (registers, now) = (self.registers, self.registers.now());
        let Some((expect, operation)) = act.operation(now) else { return Ok(None) };
        let next = Arc::new(self.with_lease(held.saga.after(StepOutcome::Done(bytes::Bytes::new()), now)));
        let apart = Mutation::StepApart.is_planted(self.options.mutation);
        let record = Operation { key: self.id.record(), deed: TransactionAction::Record(Arc::clone(&next)) };
        let as_seen = Condition { key: self.id.record(), expect: Expect::Revision(held.revision) };
        let as_expected = Condition { key: operation.key.clone(), expect: expect.clone() };
        let request = TransactionRequest {
            name: None,
            until: WallMicros(now.0.saturating_add(ADVANCE_WINDOW_MICROS)),
            conditions: vec![as_seen, as_expected],
            then: if apart { vec![operation] } else { vec![operation, record] },
            or_else: Vec::new(),
            fence: None,
            read_bytes_max: 0,
        };
        let until = registers.elapsed_micros().saturating_add(ADVANCE_WINDOW_MICROS / 2);
        match transact(registers, &self.options.transactions, &request, until).await {
            Ok(committed) if committed.answer.held => {
                committed.rest.settle(registers, until).await;
                match committed.answer.given.last() {
                    Some(ActionResult::Put(revision)) if !apart => Ok(Some(VersionedSaga { revision: *revision, saga: next })),
                    _ => self.record_outcome(held, StepOutcome::Done(bytes::Bytes::new())).await,
                }
            }
            Ok(_) => self.on_conditions_failed(held, &request.conditions[1].key).await,
            Err(TransactionFailure::Refused { refusal, .. }) => {
                self.record_outcome(held, StepOutcome::Refused(refusal.to_string().into())).await
            }
            // If the record is unchanged, the step was not applied. The compare-and-set of the record verifies that.
            Err(_) if self.has_timed_out(&held.saga, way) => {
                self.record_outcome(held, StepOutcome::Refused("its key could not be written in time".into())).await
            }
            Err(TransactionFailure::NothingHappened(because)) => Err(Failure::NothingHappened(because)),
            Err(_) => Err(Failure::OutcomeUnknown),
        }
    }

    /// Handles a transaction whose conditions failed. If the record is still unchanged, it was the step's own precondition that failed.
    async fn on_conditions_failed(&self, held: &VersionedSaga, key: &KeyName) -> Result<Option<VersionedSaga>, Failure> {
        let now = load(self.registers, self.options, self.id).await?;
        if now.as_ref().is_none_or(|now| now.revision != held.revision) {
            return Ok(now);
        }
        let why = format!("the precondition on the key `{}` of `{}` does not hold", key.key, key.namespace);
        let refused = held.saga.after(StepOutcome::Refused(why.into()), self.registers.now());
        self.store(held, refused).await
    }

    /// Runs a step through [`Steps`], and sends heartbeats meanwhile (T5b).
    async fn run_external_step(&self, held: &VersionedSaga, way: StepWay, act: &[u8]) -> Result<Option<VersionedSaga>, Failure> {
        let is_past_window = self.registers.now().0 > held.saga.since.0.saturating_add(self.options.window_micros);
        if is_past_window {
            let why = "nobody drove the saga for longer than a repeated request is recognised";
            return self.record_outcome(held, StepOutcome::Unknown(why.into())).await;
        }
        let (performing, heartbeat) = (pin!(self.perform_with_retry(&held.saga, way, act)), pin!(self.heartbeat(held)));
        match select(performing, heartbeat).await {
            Either::Left((outcome, _)) => self.record_outcome(held, outcome).await,
            Either::Right((changed, _)) => changed,
        }
    }

    async fn perform_with_retry(&self, saga: &Saga, way: StepWay, act: &[u8]) -> StepOutcome {
        let (mut tries, mut doubt) = (0, saga.doubt);
        loop {
            let id = if Mutation::ForgetSteps.is_planted(self.options.mutation) { SagaId(self.registers.draw()) } else { self.id };
            let outcome = self.steps.perform(act, StepRequest { saga: id, step: saga.at, way }).await;
            let why = match outcome {
                StepOutcome::Done(_) | StepOutcome::Refused(_) => return outcome,
                StepOutcome::Later(why) => why,
                StepOutcome::Unknown(why) => {
                    doubt = true;
                    why
                }
            };
            if self.has_timed_out(saga, way) {
                return if doubt { StepOutcome::Unknown(why) } else { StepOutcome::Refused(why) };
            }
            self.back_off(tries).await;
            tries += 1;
        }
    }

    /// Advances `due` periodically. Returns when the saga has another driver or is at another step.
    async fn heartbeat(&self, held: &VersionedSaga) -> Result<Option<VersionedSaga>, Failure> {
        let mut now = held.clone();
        loop {
            self.registers.pause(self.heartbeat_micros()).await;
            self.keep(&now.saga).await;
            match self.store(&now, Saga::clone(&now.saga)).await {
                Ok(Some(stored)) => now = stored,
                Ok(None) => match load(self.registers, self.options, self.id).await {
                    Ok(Some(again)) if (again.saga.driver, again.saga.at) == (self.me, held.saga.at) => now = again,
                    Ok(changed) => return Ok(changed),
                    Err(_) => {}
                },
                // A driver that cannot reach the record is replaced, and a later iteration detects that.
                Err(_) => {}
            }
        }
    }
}
