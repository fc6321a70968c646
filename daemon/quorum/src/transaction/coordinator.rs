//! The transaction coordinator (T1a, T1b).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{Either, join, join_all, select, try_join_all};
use serde::{Deserialize, Serialize};

use super::plan::{TransactionPlan, TransactionReads, plan};
use super::recall::{cached_reads, is_outdated, refusal};
use super::record::KeptAnswer;
use super::resolve::{Blocker, CommitDecision, RecordStatus, abort, await_decision, clear, record_decision, record_status, settle};
use super::snapshot::{collect, read_until_stable};
use super::{
    Age, Attempt, Intent, PlaceIntent, Standing, TransactionAction, TransactionAnswer, TransactionId, TransactionOptions,
    TransactionRecord, TransactionRequest,
};
use crate::registers::{fresh_request, read, write_with_retry};
use crate::{
    Act, Change, Content, Envelope, Expect, Failure, FailureReason, KeyName, Mutation, ProposalKind, Refusal, Registers, RequestId,
    Revision, Verdict,
};

/// The distance between the ids of a request's successive attempts. It is odd, so that all the ids differ.
const ATTEMPT_ID_STRIDE: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// A committed transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// The response for the client.
    pub answer: Arc<TransactionAnswer>,
    /// Whether this is the stored response of an earlier request with the same idempotency key.
    pub is_repeat: bool,
    /// The cleanup to run after responding to the client.
    pub rest: PendingCleanup,
}

/// The unresolved intents of a committed transaction. They slow down other operations on their keys until they are resolved.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PendingCleanup(Option<UnsettledIntents>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct UnsettledIntents {
    by: Attempt,
    keys: Vec<KeyName>,
    /// The record's revision, if the record is still staged rather than committed.
    staged: Option<Revision>,
}

/// The maximum number of attempts to record a staged commit. A daemon that changed the record concurrently has most likely recorded it too.
const RECORD_ATTEMPTS_MAX: u32 = 3;

/// Why a transaction did not commit, or is not known to have committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TransactionFailure {
    /// Nothing was applied, and nothing will be. No quorum responded, or contention lasted until the deadline.
    #[error("nothing happened: {0}")]
    NothingHappened(FailureReason),
    /// It may have committed, or may still commit. A request with an idempotency key can be retried.
    #[error("the outcome is unknown")]
    OutcomeUnknown,
    /// It would exceed its read limit. Nothing was applied.
    #[error("it reads {bytes} bytes of values")]
    TooLarge {
        /// The bytes that it would read.
        bytes: u64,
    },
    /// A key rejected it. Nothing was applied.
    #[error("{key:?}: {refusal}")]
    Refused {
        /// The key.
        key: KeyName,
        /// The reason.
        refusal: Refusal,
    },
}

impl From<Failure> for TransactionFailure {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::NothingHappened(because) => Self::NothingHappened(because),
            // Reads, intents and pending records commit nothing, whatever their outcome.
            Failure::OutcomeUnknown => Self::NothingHappened(FailureReason::NoQuorum),
        }
    }
}

/// Why an attempt ended without a result.
enum AttemptError {
    /// The attempt lost to a faster or older transaction. Read the keys again and retry with the same age.
    Retry,
    Failed(Box<TransactionFailure>),
}

impl From<TransactionFailure> for AttemptError {
    fn from(failure: TransactionFailure) -> Self {
        Self::Failed(Box::new(failure))
    }
}

impl From<Failure> for AttemptError {
    fn from(failure: Failure) -> Self {
        TransactionFailure::from(failure).into()
    }
}

impl PendingCleanup {
    /// Records the commit if the transaction was staged (T4), and applies the intents. After a failure, the next operation that finds an
    /// intent resolves it.
    pub async fn settle(self, registers: &impl Registers, until_micros: u64) {
        let Some(UnsettledIntents { by, keys, .. }) = self.record(registers, until_micros).await.0 else { return };
        let each = keys.iter().map(|key| settle(registers, key, &by, CommitDecision::Committed, until_micros));
        join_all(each).await;
    }

    /// Runs only the first step of [`PendingCleanup::settle`], and returns the rest.
    pub async fn record(self, registers: &impl Registers, until_micros: u64) -> Self {
        let Some(UnsettledIntents { by, keys, staged: Some(seen) }) = self.0 else { return self };
        let change = record_decision(registers, &by, seen, &keys, Standing::Committed);
        let written = write_with_retry(registers, &by.transaction.record(), change, until_micros).await;
        let is_recorded = matches!(written, Ok(Verdict::Applied { .. })) || is_commit_recorded(registers, &by, until_micros).await;
        Self(is_recorded.then_some(UnsettledIntents { by, keys, staged: None }))
    }
}

/// Tries to record a staged commit, and returns whether the record says committed. Only then may the intents be resolved (T4).
async fn is_commit_recorded(registers: &impl Registers, by: &Attempt, until_micros: u64) -> bool {
    for _ in 0..RECORD_ATTEMPTS_MAX {
        let Ok(record) = read(registers, &by.transaction.record(), ProposalKind::Read).await else { return false };
        match record_status(record.as_deref(), by, None) {
            RecordStatus::Decided(decision) => return decision == CommitDecision::Committed,
            RecordStatus::Open(_) => return false,
            RecordStatus::Staged(seen, keys) => {
                let _ = write_with_retry(
                    registers,
                    &by.transaction.record(),
                    record_decision(registers, by, seen, &keys, Standing::Committed),
                    until_micros,
                )
                .await;
            }
        }
    }
    false
}

/// Runs a transaction. `until_micros` is the client's deadline on the monotonic clock.
///
/// Dropping the future is equivalent to a coordinator crash: the next operation that finds one of its intents aborts or completes the
/// transaction.
///
/// # Errors
/// [`TransactionFailure`], which says whether anything may have been applied.
#[expect(clippy::result_large_err, reason = "`TransactionFailure` is released")]
pub async fn transact(
    registers: &impl Registers,
    options: &TransactionOptions,
    request: &TransactionRequest,
    until_micros: u64,
) -> Result<Committed, TransactionFailure> {
    let age = Age { since: registers.now(), tie: registers.draw() as u64 };
    let coordinator = TransactionCoordinator { registers, options, request, age, until_micros };
    let mut number = 0;
    // A retry is detected when its record cannot be created. A key might reject its fence before that, so fenced requests skip the cache.
    let mut known = cached_reads(registers, &request.keys()).filter(|known| request.fence.is_none() && coordinator.plan(known).is_ok());
    loop {
        match coordinator.run(&mut number, known.take()).await {
            Ok(committed) => return Ok(committed),
            Err(AttemptError::Failed(failure)) => return Err(*failure),
            Err(AttemptError::Retry) if options.yields || registers.elapsed_micros() >= until_micros => {
                return Err(TransactionFailure::NothingHappened(FailureReason::Busy));
            }
            Err(AttemptError::Retry) => {}
        }
    }
}

struct TransactionCoordinator<'a, R> {
    registers: &'a R,
    options: &'a TransactionOptions,
    request: &'a TransactionRequest,
    age: Age,
    until_micros: u64,
}

/// One attempt at a transaction. Once its record exists, the record decides the outcome.
struct TransactionAttempt<'a, R> {
    of: &'a TransactionCoordinator<'a, R>,
    by: Attempt,
    name: KeyName,
    /// The keys that may get intents.
    keys: Vec<KeyName>,
    /// The last known revision of the record, or 0 before it is created.
    revision: AtomicU64,
}

impl<R: Registers> TransactionCoordinator<'_, R> {
    /// Makes one attempt. With an idempotency key, `number` is the first attempt that is not known to be aborted.
    async fn run(&self, number: &mut u32, known: Option<TransactionReads>) -> Result<Committed, AttemptError> {
        if is_outdated(self.registers, self.request) {
            return self.fail_conditions(number).await;
        }
        let keys = self.request.keys();
        let kind = if self.needs_intents() { ProposalKind::ReadForUpdate } else { ProposalKind::Read };
        let (reads, earlier_result) = match known {
            Some(known) => (Ok(known), Ok(None)),
            None => join(collect(self.registers, &keys, &kind), self.earlier_result(number)).await,
        };
        if let Some(committed) = earlier_result? {
            return Ok(committed);
        }
        let reads = if self.needs_intents() { self.resolve_write_intents(reads?).await? } else { reads? };
        if let Some(key) = self.failed_key_without_writes(&reads) {
            self.registers.note_contest(key);
            return if self.request.or_else.is_empty() { self.fail_conditions(number).await } else { self.run_read_only(reads).await };
        }
        if !self.needs_intents() {
            return self.run_read_only(reads).await;
        }
        let plan = self.plan(&reads)?;
        if plan.writes.is_empty() && self.request.name.is_none() {
            return self.run_read_only(reads).await;
        }
        let this = self.begin_attempt(*number, keys);
        let result = match this.place_intents(&plan, &reads).await {
            Ok(becomes) => this.finish_commit(&plan, &becomes).await,
            Err(stop) => Err(stop),
        };
        let may_have_committed = match &result {
            Ok(_) => true,
            Err(AttemptError::Failed(failure)) => **failure == TransactionFailure::OutcomeUnknown,
            Err(AttemptError::Retry) => false,
        };
        if !may_have_committed {
            this.roll_back().await?;
        }
        result
    }

    /// Handles a request with no `or_else` whose condition can never hold again. With an idempotency key, an earlier attempt may have
    /// committed and so changed the key itself. The failure is therefore reported only after it is stored as the record of the next
    /// attempt.
    async fn fail_conditions(&self, number: &mut u32) -> Result<Committed, AttemptError> {
        let (refused, Some((_, print))) = (refusal(), self.request.name) else { return Ok(refusal()) };
        loop {
            let this = self.begin_attempt(*number, Vec::new());
            match this.begin_as(this.record(Standing::Committed, Some(KeptAnswer { print, answer: Arc::clone(&refused.answer) }))).await {
                Err(AttemptError::Retry) if self.registers.elapsed_micros() < self.until_micros => {}
                begun => return begun.map(|()| refused),
            }
            if let Some(committed) = self.earlier_result(number).await? {
                return Ok(committed);
            }
        }
    }

    /// Returns a key whose condition is outdated, if the transaction then has nothing to write. It need not wait for other transactions in
    /// that case.
    fn failed_key_without_writes(&self, reads: &TransactionReads) -> Option<&KeyName> {
        let only_reads =
            self.request.or_else.iter().all(|operation| operation.deed == TransactionAction::Get && self.request.name.is_none());
        self.request.outdated_key(|key| Some(reads.get(key)?.as_ref()?.revision)).filter(|_| only_reads)
    }

    fn plan(&self, reads: &TransactionReads) -> Result<TransactionPlan, AttemptError> {
        let plan = plan(self.request, reads, self.registers.now(), self.options.skew_micros);
        let bytes = plan.read_bytes();
        if bytes > self.request.read_bytes_max { Err(AttemptError::from(TransactionFailure::TooLarge { bytes })) } else { Ok(plan) }
    }

    /// Whether it may have to place intents. A request with an idempotency key always does, because another attempt may be in flight.
    fn needs_intents(&self) -> bool {
        self.request.name.is_some() || self.request.may_write()
    }

    /// Returns the transaction id for attempt `number` of a request with an idempotency key.
    fn attempt_id(&self, nonce: u128, number: u32) -> TransactionId {
        let id = nonce.wrapping_add(ATTEMPT_ID_STRIDE.wrapping_mul(u128::from(number)));
        TransactionId(self.registers.record_id(id, self.request))
    }

    fn begin_attempt(&self, number: u32, keys: Vec<KeyName>) -> TransactionAttempt<'_, R> {
        let transaction = match self.request.name {
            Some((nonce, _)) => self.attempt_id(nonce, number),
            None => TransactionId(self.registers.record_id(self.registers.draw_near(|id| TransactionId(id).record()), self.request)),
        };
        let by = Attempt { transaction, nonce: self.registers.draw() as u64, age: self.age, until: self.request.until };
        TransactionAttempt { of: self, by, name: transaction.record(), keys, revision: AtomicU64::new(0) }
    }

    /// Returns the stored response of an earlier attempt with the same idempotency key. Waits for an attempt that is in flight at another
    /// daemon, and skips aborted ones.
    async fn earlier_result(&self, number: &mut u32) -> Result<Option<Committed>, AttemptError> {
        let Some((nonce, print)) = self.request.name else { return Ok(None) };
        loop {
            let transaction = self.attempt_id(nonce, *number);
            let name = transaction.record();
            let Some(envelope) = read(self.registers, &name, ProposalKind::Read).await? else { return Ok(None) };
            let Some(record) = envelope.transaction() else { return Ok(None) };
            match record.standing {
                Standing::Aborted => *number += 1,
                Standing::Committed => return stored_result(name, record, print).map(Some),
                Standing::Pending | Standing::Staged => {
                    let theirs = Attempt { transaction, nonce: record.nonce, age: Age::OLDEST, until: record.until };
                    await_decision(self.registers, self.options, Blocker { by: &theirs, at: &name }, self.age, self.until_micros).await?;
                }
            }
        }
    }

    /// Resolves the write intents of other transactions in `reads`, and reads those keys again until none is left.
    async fn resolve_write_intents(&self, mut reads: TransactionReads) -> Result<TransactionReads, AttemptError> {
        loop {
            let writer = |envelope: &Arc<Envelope>| match &envelope.intent {
                Some(Intent::Write { by, .. }) => Some(*by),
                _ => None,
            };
            let marked: Vec<_> = reads.iter().filter_map(|(key, held)| Some((key.clone(), writer(held.as_ref()?)?))).collect();
            if marked.is_empty() || self.failed_key_without_writes(&reads).is_some() {
                return Ok(reads);
            }
            try_join_all(marked.iter().map(|(key, by)| self.clear(key, std::slice::from_ref(by)))).await?;
            let keys: Vec<KeyName> = marked.into_iter().map(|(key, _)| key).collect();
            reads.extend(collect(self.registers, &keys, &ProposalKind::ReadForUpdate).await?);
        }
    }

    async fn clear(&self, key: &KeyName, blockers: &[Attempt]) -> Result<(), Failure> {
        self.registers.note_contest(key);
        if self.options.yields {
            return Err(Failure::NothingHappened(FailureReason::Busy));
        }
        clear(self.registers, self.options, key, blockers, self.age, self.until_micros).await
    }

    /// Runs the transaction as read-only (T3a). It restarts if the second read shows that it must write after all.
    async fn run_read_only(&self, reads: TransactionReads) -> Result<Committed, AttemptError> {
        let reads = read_until_stable(self.registers, self.options, reads, self.until_micros).await?;
        let plan = self.plan(&reads)?;
        if !plan.writes.is_empty() {
            return Err(AttemptError::Retry);
        }
        Ok(Committed { answer: Arc::new(plan.answer(&BTreeMap::new())), is_repeat: false, rest: PendingCleanup::default() })
    }
}

fn stored_result(key: KeyName, record: &TransactionRecord, print: u64) -> Result<Committed, AttemptError> {
    match &record.answer {
        Some(stored) if stored.print == print => {
            Ok(Committed { answer: Arc::clone(&stored.answer), is_repeat: true, rest: PendingCleanup::default() })
        }
        _ => Err(AttemptError::from(TransactionFailure::Refused { key, refusal: Refusal::Reused })),
    }
}

impl<R: Registers> TransactionAttempt<'_, R> {
    /// Places the intents and creates the record, all concurrently. Returns the future revisions of the keys.
    async fn place_intents(&self, plan: &TransactionPlan, reads: &TransactionReads) -> Result<BTreeMap<KeyName, Revision>, AttemptError> {
        let is_marked = |key: &KeyName| plan.writes.contains_key(key) || !self.has_planted_bug(Mutation::NoReadIntents);
        let lays = reads.iter().filter(|(key, _)| is_marked(key)).map(|(key, held)| {
            let seen = held.as_ref().map_or(Revision(0), |envelope| envelope.revision);
            self.place_intent(key, seen, plan.writes.get(key).cloned())
        });
        let (begin, lays) = (pin!(self.begin()), pin!(try_join_all(lays)));
        let laid = match select(begin, lays).await {
            Either::Right((laid, begin)) => {
                let laid = laid?;
                begin.await?;
                laid
            }
            Either::Left((begun, lays)) => {
                begun?;
                match select(lays, pin!(self.heartbeat())).await {
                    Either::Left((laid, _)) => laid?,
                    Either::Right((stop, _)) => return Err(stop),
                }
            }
        };
        Ok(laid.into_iter().collect())
    }

    fn has_planted_bug(&self, mutation: Mutation) -> bool {
        self.of.options.has_planted_bug(mutation)
    }

    /// Returns the record's status while the attempt is in flight. A request with an idempotency key cannot be staged, because its response
    /// must be in the record before the client gets it.
    const fn in_flight_status(&self) -> Standing {
        if self.of.request.name.is_some() { Standing::Pending } else { Standing::Staged }
    }

    fn committed(&self, answer: Arc<TransactionAnswer>) -> Committed {
        let staged = (self.in_flight_status() == Standing::Staged).then(|| Revision(self.revision.load(Ordering::Acquire)));
        Committed {
            answer,
            is_repeat: false,
            rest: PendingCleanup(Some(UnsettledIntents { by: self.by, keys: self.keys.clone(), staged })),
        }
    }

    /// Commits after all intents are placed. A staged transaction is already committed at that point (T4).
    async fn finish_commit(&self, plan: &TransactionPlan, becomes: &BTreeMap<KeyName, Revision>) -> Result<Committed, AttemptError> {
        let answer = plan.answer(becomes);
        let committed =
            if self.in_flight_status() == Standing::Staged { self.committed(Arc::new(answer)) } else { self.commit(answer).await? };
        for (key, revision) in becomes {
            if let Some(content) = plan.writes.get(key) {
                self.of.registers.note_commit(key, *revision, content, self.by.age.since);
            }
        }
        Ok(committed)
    }

    fn record(&self, standing: Standing, answer: Option<KeptAnswer>) -> TransactionRecord {
        TransactionRecord { nonce: self.by.nonce, standing, until: self.by.until, keys: self.keys.clone(), answer }
    }

    async fn begin(&self) -> Result<(), AttemptError> {
        self.begin_as(self.record(self.in_flight_status(), None)).await
    }

    /// Creates the record, but never after the request's window (T1a).
    async fn begin_as(&self, record: TransactionRecord) -> Result<(), AttemptError> {
        let id = fresh_request(self.of.registers);
        let id = RequestId { until: id.until.min(self.by.until), ..id };
        let change = Change { id, expect: Expect::Absent, fence: None, act: Act::Record(record) };
        self.write_record(change).await?.ok_or(AttemptError::Retry)
    }

    /// Writes the record. Returns false if the compare-and-set failed.
    async fn write_record(&self, change: Change) -> Result<bool, Failure> {
        match write_with_retry(self.of.registers, &self.name, change, self.of.until_micros).await? {
            Verdict::Applied { revision, .. } => {
                self.revision.store(revision.0, Ordering::Release);
                Ok(true)
            }
            Verdict::NothingThere | Verdict::Refused(_) => Ok(false),
        }
    }

    fn known(&self) -> Expect {
        match self.revision.load(Ordering::Acquire) {
            0 => Expect::Absent,
            revision => Expect::Revision(Revision(revision)),
        }
    }

    /// Rewrites the record periodically, to show waiters that the coordinator is alive. Returns when another daemon has decided the record.
    async fn heartbeat(&self) -> AttemptError {
        loop {
            self.of.registers.pause(self.of.options.pulse_micros).await;
            let act = Act::Record(self.record(self.in_flight_status(), None));
            let change = Change { id: fresh_request(self.of.registers), expect: self.known(), fence: None, act };
            if self.write_record(change).await == Ok(false) {
                return AttemptError::Retry;
            }
        }
    }

    async fn place_intent(&self, key: &KeyName, seen: Revision, write: Option<Content>) -> Result<(KeyName, Revision), AttemptError> {
        let (of, id) = (self.of, self.by.request());
        let fence = of.request.fence.clone().filter(|_| write.is_some());
        let change = Change { id, expect: Expect::Anything, fence, act: Act::Lay(Box::new(PlaceIntent { by: self.by, seen, write })) };
        loop {
            match write_with_retry(of.registers, key, change.clone(), of.until_micros).await? {
                Verdict::Applied { revision, .. } => return Ok((key.clone(), revision)),
                Verdict::Refused(Refusal::Blocked(blockers)) => of.clear(key, &blockers).await?,
                Verdict::Refused(Refusal::Precondition { .. }) | Verdict::NothingThere => {
                    of.registers.note_contest(key);
                    return Err(AttemptError::Retry);
                }
                Verdict::Refused(Refusal::TooOld) => return Err(Failure::NothingHappened(FailureReason::Busy).into()),
                Verdict::Refused(refusal) => {
                    return Err(AttemptError::from(TransactionFailure::Refused { key: key.clone(), refusal }));
                }
            }
        }
    }

    /// Changes the record to committed, which is the commit point (T1b).
    async fn commit(&self, answer: TransactionAnswer) -> Result<Committed, AttemptError> {
        let (of, answer) = (self.of, Arc::new(answer));
        let stored = of.request.name.map(|(_, print)| KeptAnswer { print, answer: Arc::clone(&answer) });
        loop {
            let act = Act::Record(self.record(Standing::Committed, stored.clone()));
            let change = Change { id: fresh_request(of.registers), expect: self.known(), fence: None, act };
            let is_committed = match write_with_retry(of.registers, &self.name, change, of.until_micros).await {
                Ok(Verdict::Applied { .. }) => true,
                Ok(Verdict::NothingThere | Verdict::Refused(_)) => self.recheck_record().await?,
                Err(Failure::OutcomeUnknown) => return Err(AttemptError::from(TransactionFailure::OutcomeUnknown)),
                Err(failure) => return Err(failure.into()),
            };
            if is_committed {
                return Ok(self.committed(answer));
            }
        }
    }

    /// Reads the record after a rejected commit, caused either by another daemon that ended the transaction or by this coordinator's own
    /// heartbeat. Returns true if it is committed, and false if the commit may be retried.
    ///
    /// "Aborted" is concluded only within the window (T1d). After it, the record may have been committed, deleted and recreated.
    async fn recheck_record(&self) -> Result<bool, AttemptError> {
        let unknown = || AttemptError::from(TransactionFailure::OutcomeUnknown);
        let record = read(self.of.registers, &self.name, ProposalKind::Read).await.map_err(|_| unknown())?;
        let is_over = self.of.registers.now().0.saturating_add(self.of.options.skew_micros) > self.by.until.0;
        match record_status(record.as_deref(), &self.by, None) {
            RecordStatus::Decided(CommitDecision::Committed) => Ok(true),
            RecordStatus::Decided(CommitDecision::Aborted) | RecordStatus::Open(None) if self.has_planted_bug(Mutation::ConcludeLate) => {
                Err(AttemptError::Retry)
            }
            RecordStatus::Decided(CommitDecision::Aborted) if !is_over => Err(AttemptError::Retry),
            RecordStatus::Decided(CommitDecision::Aborted) | RecordStatus::Open(None) => Err(unknown()),
            RecordStatus::Open(Some(revision)) | RecordStatus::Staged(revision, _) => {
                self.revision.store(revision.0, Ordering::Release);
                Ok(false)
            }
        }
    }

    /// Rolls the attempt back, so that the client can be told that nothing happened. It aborts the record before it discards the intents,
    /// because another daemon may find a staged transaction complete (T4).
    async fn roll_back(&self) -> Result<(), AttemptError> {
        let of = self.of;
        match self.abort().await {
            Ok(CommitDecision::Aborted) => {}
            // Another daemon found all its intents and committed it.
            Ok(CommitDecision::Committed) => return Err(AttemptError::from(TransactionFailure::OutcomeUnknown)),
            Err(_) if self.in_flight_status() == Standing::Staged => return Err(AttemptError::from(TransactionFailure::OutcomeUnknown)),
            Err(failure) => return Err(failure.into()),
        }
        let settled = self.keys.iter().map(|key| settle(of.registers, key, &self.by, CommitDecision::Aborted, of.until_micros));
        join_all(settled).await;
        Ok(())
    }

    /// Aborts the transaction unless it is already decided. Returns the decision.
    async fn abort(&self) -> Result<CommitDecision, Failure> {
        let of = self.of;
        let mut expect = self.known();
        loop {
            let change = Change { expect, ..abort(of.registers, &self.by, None, &self.keys) };
            if let Verdict::Applied { .. } = write_with_retry(of.registers, &self.name, change, of.until_micros).await? {
                return Ok(CommitDecision::Aborted);
            }
            let record = read(of.registers, &self.name, ProposalKind::Read).await?;
            expect = match record_status(record.as_deref(), &self.by, None) {
                RecordStatus::Decided(decision) => return Ok(decision),
                RecordStatus::Open(seen) => seen.map_or(Expect::Absent, Expect::Revision),
                RecordStatus::Staged(seen, _) => Expect::Revision(seen),
            };
        }
    }
}
