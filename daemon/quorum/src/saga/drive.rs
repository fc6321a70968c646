//! Who drives a saga: does what its record says, and writes down how that went (T5).

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{Either, select};
use isochrone_ident::WallMicros;

use super::{Saga, SagaAct, SagaId, SagaOptions, SagaStanding, StepOutcome, StepRequest, StepWay, Steps};
use crate::registers::{fresh_request, insist, read};
use crate::{
    Act, Age, Change, Condition, Deed, Expect, Failure, Given, KeyName, Mutation, Operation, Refusal, Registers, RequestId, Revision,
    TransactionFailure, TransactionRequest, Verdict, Want, clear, transact, view,
};

/// How long a transaction that moves a saga on may be carried out, in microseconds.
const MOVE_MICROS: u64 = 10_000_000;
/// The longest pause between two tries, in times of the first.
const PAUSES_MAX: u64 = 64;

/// How driving a saga ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driven {
    /// It has ended.
    Ended(SagaStanding),
    /// Somebody else drives it.
    Elsewhere,
    /// There is no such saga.
    Gone,
}

/// A saga's record, as it was seen.
#[derive(Debug, Clone)]
struct HeldSaga {
    revision: Revision,
    saga: Arc<Saga>,
}

/// Reads a saga; `None`: there is none of that identity.
///
/// # Errors
/// No quorum answered.
pub async fn look_at_saga(registers: &impl Registers, options: &SagaOptions, id: SagaId) -> Result<Option<Arc<Saga>>, Failure> {
    Ok(look(registers, options, id).await?.map(|held| held.saga))
}

async fn look(registers: &impl Registers, options: &SagaOptions, id: SagaId) -> Result<Option<HeldSaga>, Failure> {
    let name = id.record();
    let shown = read(registers, &name, Want::Read).await?;
    let shown = view(registers, &options.transactions, &name, shown).await?;
    Ok(shown.and_then(|envelope| Some(HeldSaga { revision: envelope.revision, saga: Arc::clone(envelope.saga()?) })))
}

/// Begins a saga, for `driver` to drive. What is there now: the same saga, or further on, where an earlier request of the same name has
/// begun it. `None`: another saga has that
/// identity.
///
/// # Errors
/// [`Failure::NothingHappened`]: it has not begun, and will not. Else it may have, and will then be driven by whoever finds it.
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
    match insist(registers, &id.record(), change, 0).await? {
        Verdict::Applied { .. } => Ok(Some(saga)),
        Verdict::NothingThere | Verdict::Refused(_) => {
            Ok(look_at_saga(registers, options, id).await?.filter(|held| held.print == saga.print))
        }
    }
}

/// Has a saga turn back, if it has not done so or ended already; as it is then. `None`: there is none of that identity.
///
/// # Errors
/// It is not known whether it will turn back.
pub async fn cancel_saga(
    registers: &impl Registers,
    options: &SagaOptions,
    id: SagaId,
    why: Arc<str>,
) -> Result<Option<Arc<Saga>>, Failure> {
    loop {
        let Some(held) = look(registers, options, id).await? else { return Ok(None) };
        let next = held.saga.cancelled(Arc::clone(&why), registers.now());
        if next == *held.saga {
            return Ok(Some(held.saga));
        }
        if let Some(held) = replace(registers, options, id, held.revision, next).await? {
            return Ok(Some(held.saga));
        }
    }
}

/// Stores the next state of a saga in place of the one that was seen; `None`: it has changed since.
async fn replace(
    registers: &impl Registers,
    options: &SagaOptions,
    id: SagaId,
    seen: Revision,
    saga: Saga,
) -> Result<Option<HeldSaga>, Failure> {
    let (name, saga) = (id.record(), Arc::new(saga));
    let age = Age { since: registers.now(), tie: registers.draw() as u64 };
    let until = registers.elapsed_micros().saturating_add(MOVE_MICROS);
    let act = Act::Saga(Arc::clone(&saga));
    let change = Change { id: fresh_request(registers), expect: Expect::Revision(seen), fence: None, act };
    loop {
        match insist(registers, &name, change.clone(), 0).await? {
            Verdict::Applied { revision, .. } => return Ok(Some(HeldSaga { revision, saga })),
            Verdict::Refused(Refusal::Blocked(by)) => clear(registers, &options.transactions, &name, &by, age, until).await?,
            Verdict::NothingThere | Verdict::Refused(_) => return Ok(None),
        }
    }
}

/// Drives a saga to its end, as long as nobody else does. `driver` is a number that was drawn for this.
///
/// Dropped half way, it is a driver that has died: whoever finds the saga after [`Saga::due`] goes on with it.
///
/// # Errors
/// Its record could not be reached for as long as others leave it to its driver.
pub async fn drive_saga(
    registers: &impl Registers,
    steps: &impl Steps,
    options: &SagaOptions,
    id: SagaId,
    driver: u128,
) -> Result<Driven, Failure> {
    let this = SagaRun { registers, steps, options, id, me: driver, kept: AtomicU64::new(registers.elapsed_micros()) };
    let (mut held, mut reached, mut tries) = (None, registers.elapsed_micros(), 0);
    loop {
        match this.go_on(held.take()).await {
            Ok(NextSagaMove::Over(driven)) => return Ok(driven),
            Ok(NextSagaMove::On(next)) => (held, reached, tries) = (next, registers.elapsed_micros(), 0),
            Err(failure) if registers.elapsed_micros().saturating_sub(reached) > options.lease_micros => return Err(failure),
            Err(_) => {
                this.rest(tries).await;
                tries += 1;
            }
        }
    }
}

struct SagaRun<'a, R, S> {
    registers: &'a R,
    steps: &'a S,
    options: &'a SagaOptions,
    id: SagaId,
    me: u128,
    /// When [`Steps::keep`] was last called.
    kept: AtomicU64,
}

enum NextSagaMove {
    /// Nothing is left to be done here.
    Over(Driven),
    /// The record as it is now, where that is known.
    On(Option<HeldSaga>),
}

impl<R: Registers, S: Steps> SagaRun<'_, R, S> {
    /// Does one thing: takes the saga over, or carries out a step.
    async fn go_on(&self, held: Option<HeldSaga>) -> Result<NextSagaMove, Failure> {
        let held = match held {
            Some(held) => held,
            None => match look(self.registers, self.options, self.id).await? {
                Some(held) => held,
                None => return Ok(NextSagaMove::Over(Driven::Gone)),
            },
        };
        let saga = &held.saga;
        let Some((way, act)) = saga.under_way() else { return Ok(NextSagaMove::Over(Driven::Ended(saga.standing))) };
        if saga.driver != self.me {
            if self.registers.now() <= saga.due {
                return Ok(NextSagaMove::Over(Driven::Elsewhere));
            }
            return self.store(&held, Saga { doubt: true, ..Saga::clone(saga) }).await.map(NextSagaMove::On);
        }
        self.keep(saga).await;
        match act {
            SagaAct::Other(act) => self.ask(&held, way, act).await.map(NextSagaMove::On),
            SagaAct::Put { .. } | SagaAct::Delete { .. } => self.write(&held, way, act).await.map(NextSagaMove::On),
        }
    }

    async fn rest(&self, tries: u32) {
        let times = 1_u64.checked_shl(tries).unwrap_or(PAUSES_MAX).min(PAUSES_MAX);
        self.registers.pause(self.options.pause_micros.saturating_mul(times)).await;
    }

    const fn pulse_micros(&self) -> u64 {
        self.options.lease_micros / 3
    }

    async fn keep(&self, saga: &Saga) {
        let now = self.registers.elapsed_micros();
        if now.saturating_sub(self.kept.load(Ordering::Relaxed)) >= self.pulse_micros() {
            self.kept.store(now, Ordering::Relaxed);
            self.steps.keep(self.id, saga).await;
        }
    }

    /// The saga as this driver stores it: a sign of life, or kept for a while once it has ended.
    fn signed(&self, saga: Saga) -> Saga {
        let options = self.options;
        let micros = if saga.standing.has_ended() { options.keep_micros } else { options.lease_micros };
        Saga { driver: self.me, due: WallMicros(self.registers.now().0.saturating_add(micros)), ..saga }
    }

    async fn store(&self, held: &HeldSaga, saga: Saga) -> Result<Option<HeldSaga>, Failure> {
        replace(self.registers, self.options, self.id, held.revision, self.signed(saga)).await
    }

    /// Writes down how a step went, over whatever was written meanwhile: a pulse, or that the saga is to turn back.
    async fn note(&self, held: &HeldSaga, outcome: StepOutcome) -> Result<Option<HeldSaga>, Failure> {
        let place = |saga: &Saga| (saga.driver, saga.standing, saga.at);
        let mut now = held.clone();
        while place(&now.saga) == place(&held.saga) {
            let next = now.saga.after(outcome.clone(), self.registers.now());
            if let Some(stored) = self.store(&now, next).await? {
                return Ok(Some(stored));
            }
            match look(self.registers, self.options, self.id).await? {
                Some(again) => now = again,
                None => return Ok(None),
            }
        }
        Ok(Some(now))
    }

    /// How long a step has been tried, by anybody; and whether that is too long.
    fn is_late(&self, saga: &Saga, way: StepWay) -> bool {
        let micros = if way == StepWay::Do { self.options.step_micros } else { self.options.window_micros };
        self.registers.now().0 > saga.since.0.saturating_add(micros)
    }

    /// T5a: writes a register, and in the same transaction what the saga is after that.
    async fn write(&self, held: &HeldSaga, way: StepWay, act: &SagaAct) -> Result<Option<HeldSaga>, Failure> {
        let (registers, now) = (self.registers, self.registers.now());
        let Some((expect, operation)) = act.operation(now) else { return Ok(None) };
        let next = Arc::new(self.signed(held.saga.after(StepOutcome::Done(bytes::Bytes::new()), now)));
        let apart = self.options.mutation == Some(Mutation::StepApart);
        let record = Operation { key: self.id.record(), deed: Deed::Record(Arc::clone(&next)) };
        let as_seen = Condition { key: self.id.record(), expect: Expect::Revision(held.revision) };
        let as_expected = Condition { key: operation.key.clone(), expect: expect.clone() };
        let request = TransactionRequest {
            name: None,
            until: WallMicros(now.0.saturating_add(MOVE_MICROS)),
            conditions: vec![as_seen, as_expected],
            then: if apart { vec![operation] } else { vec![operation, record] },
            or_else: Vec::new(),
            fence: None,
            read_bytes_max: 0,
        };
        let until = registers.elapsed_micros().saturating_add(MOVE_MICROS / 2);
        match transact(registers, &self.options.transactions, &request, until).await {
            Ok(committed) if committed.answer.held => {
                committed.rest.settle(registers, until).await;
                match committed.answer.given.last() {
                    Some(Given::Put(revision)) if !apart => Ok(Some(HeldSaga { revision: *revision, saga: next })),
                    _ => self.note(held, StepOutcome::Done(bytes::Bytes::new())).await,
                }
            }
            Ok(_) => self.not_as_expected(held, &request.conditions[1].key).await,
            Err(TransactionFailure::Refused { refusal, .. }) => self.note(held, StepOutcome::Refused(refusal.to_string().into())).await,
            // As long as the record is as it was, nothing of it is done: that is found out by writing it.
            Err(_) if self.is_late(&held.saga, way) => {
                self.note(held, StepOutcome::Refused("its key could not be written in time".into())).await
            }
            Err(TransactionFailure::NothingHappened(because)) => Err(Failure::NothingHappened(because)),
            Err(_) => Err(Failure::OutcomeUnknown),
        }
    }

    /// The record had changed, or the step's precondition did not hold at a moment when the record was as it still is.
    async fn not_as_expected(&self, held: &HeldSaga, key: &KeyName) -> Result<Option<HeldSaga>, Failure> {
        let now = look(self.registers, self.options, self.id).await?;
        if now.as_ref().is_none_or(|now| now.revision != held.revision) {
            return Ok(now);
        }
        let why = format!("the precondition on the key `{}` of `{}` does not hold", key.key, key.namespace);
        let refused = held.saga.after(StepOutcome::Refused(why.into()), self.registers.now());
        self.store(held, refused).await
    }

    /// T5b: has somebody else carry out a step, and gives signs of life meanwhile.
    async fn ask(&self, held: &HeldSaga, way: StepWay, act: &[u8]) -> Result<Option<HeldSaga>, Failure> {
        let is_forgotten = self.registers.now().0 > held.saga.since.0.saturating_add(self.options.window_micros);
        if is_forgotten {
            let why = "nobody drove the saga for longer than a repeated request is recognised";
            return self.note(held, StepOutcome::Unknown(why.into())).await;
        }
        let (asking, pulse) = (pin!(self.insist(&held.saga, way, act)), pin!(self.pulse(held)));
        match select(asking, pulse).await {
            Either::Left((outcome, _)) => self.note(held, outcome).await,
            Either::Right((changed, _)) => changed,
        }
    }

    async fn insist(&self, saga: &Saga, way: StepWay, act: &[u8]) -> StepOutcome {
        let (mut tries, mut doubt) = (0, saga.doubt);
        loop {
            let id = if self.options.mutation == Some(Mutation::ForgetSteps) { SagaId(self.registers.draw()) } else { self.id };
            let outcome = self.steps.perform(act, StepRequest { saga: id, step: saga.at, way }).await;
            let why = match outcome {
                StepOutcome::Done(_) | StepOutcome::Refused(_) => return outcome,
                StepOutcome::Later(why) => why,
                StepOutcome::Unknown(why) => {
                    doubt = true;
                    why
                }
            };
            if self.is_late(saga, way) {
                return if doubt { StepOutcome::Unknown(why) } else { StepOutcome::Refused(why) };
            }
            self.rest(tries).await;
            tries += 1;
        }
    }

    /// Pushes `due` ahead. Ends when the saga is no longer this driver's, or no longer where it was.
    async fn pulse(&self, held: &HeldSaga) -> Result<Option<HeldSaga>, Failure> {
        let mut now = held.clone();
        loop {
            self.registers.pause(self.pulse_micros()).await;
            self.keep(&now.saga).await;
            match self.store(&now, Saga::clone(&now.saga)).await {
                Ok(Some(stored)) => now = stored,
                Ok(None) => match look(self.registers, self.options, self.id).await {
                    Ok(Some(again)) if (again.saga.driver, again.saga.at) == (self.me, held.saga.at) => now = again,
                    Ok(changed) => return Ok(changed),
                    Err(_) => {}
                },
                // Who cannot be heard is taken over from, and finds that out here.
                Err(_) => {}
            }
        }
    }
}
