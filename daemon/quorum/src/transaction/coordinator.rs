//! Who carries a transaction out (T1a, T1b).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::future::{Either, join, join_all, select, try_join_all};
use serde::{Deserialize, Serialize};

use super::meet::{IntentVerdict, MetTransaction, TransactionFate, abort, clear, fate, settle, word, write_down};
use super::plan::{TransactionPlan, TransactionReads, plan};
use super::recall::{is_outdated, recalled, refusal};
use super::record::KeptAnswer;
use super::snapshot::{collect, settled_since};
use super::{
    Age, Attempt, Deed, Intent, Lay, Standing, TransactionAnswer, TransactionId, TransactionOptions, TransactionRecord, TransactionRequest,
};
use crate::registers::{fresh_request, insist, read};
use crate::{
    Act, Because, Change, Content, Envelope, Expect, Failure, KeyName, Mutation, Refusal, Registers, RequestId, Revision, Verdict, Want,
};

/// Between the names of a request's tries: odd, so that all are different.
const NEXT_TRY: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// A transaction that was carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// What its client is told.
    pub answer: Arc<TransactionAnswer>,
    /// Whether an earlier request of the same name was carried out, and this is what it was told.
    pub is_repeat: bool,
    /// What is left to be done once the client was told.
    pub rest: Rest,
}

/// Intents of a transaction that has committed. Until they are settled, others who meet them are slower.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rest(Option<UnsettledIntents>);

#[derive(Debug, Clone, PartialEq, Eq)]
struct UnsettledIntents {
    by: Attempt,
    keys: Vec<KeyName>,
    /// The record's revision, while it does not say yet that the transaction has committed.
    staged: Option<Revision>,
}

/// How often a commit is written down at most: whoever else has changed the record meanwhile has most likely done the same.
const WRITTEN_DOWN_MAX: u32 = 3;

/// Why a transaction was not carried out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TransactionFailure {
    /// Nothing was applied, and nothing will be: no quorum answered, or others were in the way until the time was over.
    #[error("nothing happened: {0}")]
    NothingHappened(Because),
    /// It may have been carried out, or may yet be. A named request may be repeated.
    #[error("the outcome is unknown")]
    OutcomeUnknown,
    /// It would read more than it may. Nothing was applied.
    #[error("it reads {bytes} bytes of values")]
    TooLarge {
        /// How many.
        bytes: u64,
    },
    /// A key has refused it. Nothing was applied.
    #[error("{key:?}: {refusal}")]
    Refused {
        /// Which.
        key: KeyName,
        /// Why.
        refusal: Refusal,
    },
}

impl From<Failure> for TransactionFailure {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::NothingHappened(because) => Self::NothingHappened(because),
            // Reads, intents and records that are pending commit nothing, whatever became of them.
            Failure::OutcomeUnknown => Self::NothingHappened(Because::NoQuorum),
        }
    }
}

/// How a try ended without an answer.
enum TryStop {
    /// Others were faster, or older: read again, under the same age.
    Again,
    Failed(Box<TransactionFailure>),
}

impl From<TransactionFailure> for TryStop {
    fn from(failure: TransactionFailure) -> Self {
        Self::Failed(Box::new(failure))
    }
}

impl From<Failure> for TryStop {
    fn from(failure: Failure) -> Self {
        TransactionFailure::from(failure).into()
    }
}

impl Rest {
    /// Writes the commit down, where that was not its own round trip (T4), and carries the intents out. What fails is left to whoever meets it.
    pub async fn settle(self, registers: &impl Registers, until_micros: u64) {
        let Some(UnsettledIntents { by, keys, staged }) = self.0 else { return };
        if let Some(seen) = staged {
            let change = write_down(registers, &by, seen, &keys, Standing::Committed);
            let written = insist(registers, &by.transaction.record(), change, until_micros).await;
            if !matches!(written, Ok(Verdict::Applied { .. })) && !is_written_down(registers, &by, until_micros).await {
                return;
            }
        }
        let each = keys.iter().map(|key| settle(registers, key, &by, TransactionFate::Committed, until_micros));
        join_all(each).await;
    }
}

/// T4: the intents may go only once the record says that their transaction has committed.
async fn is_written_down(registers: &impl Registers, by: &Attempt, until_micros: u64) -> bool {
    for _ in 0..WRITTEN_DOWN_MAX {
        let Ok(record) = read(registers, &by.transaction.record(), Want::Read).await else { return false };
        match word(record.as_deref(), by, None) {
            IntentVerdict::Decided(fate) => return fate == TransactionFate::Committed,
            IntentVerdict::Open(_) => return false,
            IntentVerdict::Staged(seen, keys) => {
                let _ =
                    insist(registers, &by.transaction.record(), write_down(registers, by, seen, &keys, Standing::Committed), until_micros)
                        .await;
            }
        }
    }
    false
}

/// Carries out a transaction. `until_micros` is when its client's patience ends, by the clock that never jumps.
///
/// Dropped half way, it is a coordinator that has died: what it left is undone or finished by whoever meets it.
///
/// # Errors
/// [`TransactionFailure`], which says what is known.
pub async fn transact(
    registers: &impl Registers,
    options: &TransactionOptions,
    request: &TransactionRequest,
    until_micros: u64,
) -> Result<Committed, TransactionFailure> {
    let age = Age { since: registers.now(), tie: registers.draw() as u64 };
    let coordinator = TransactionCoordinator { registers, options, request, age, until_micros };
    let mut number = 0;
    // A repeat is found out when its record cannot be begun; but a key might refuse its fence first.
    let mut known = recalled(registers, &request.keys()).filter(|known| request.fence.is_none() && coordinator.plan(known).is_ok());
    loop {
        match coordinator.run(&mut number, known.take()).await {
            Ok(committed) => return Ok(committed),
            Err(TryStop::Failed(failure)) => return Err(*failure),
            Err(TryStop::Again) if options.yields || registers.elapsed_micros() >= until_micros => {
                return Err(TransactionFailure::NothingHappened(Because::Busy));
            }
            Err(TryStop::Again) => {}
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

/// One try: once it has begun, its record decides.
struct TransactionTry<'a, R> {
    of: &'a TransactionCoordinator<'a, R>,
    by: Attempt,
    name: KeyName,
    /// The keys that may be marked.
    keys: Vec<KeyName>,
    /// The record's revision, as far as is known; 0 before it has begun.
    revision: AtomicU64,
}

impl<R: Registers> TransactionCoordinator<'_, R> {
    /// Tries once. `number` is the first of a named request's tries that is not known to be aborted.
    async fn run(&self, number: &mut u32, known: Option<TransactionReads>) -> Result<Committed, TryStop> {
        if is_outdated(self.registers, self.request) {
            return self.refuse(number).await;
        }
        let keys = self.request.keys();
        let want = if self.is_marking() { Want::ReadForUpdate } else { Want::Read };
        let (reads, earlier) = match known {
            Some(known) => (Ok(known), Ok(None)),
            None => join(collect(self.registers, &keys, &want), self.earlier(number)).await,
        };
        if let Some(committed) = earlier? {
            return Ok(committed);
        }
        let reads = if self.is_marking() { self.unmarked(reads?).await? } else { reads? };
        if let Some(key) = self.only_refused_at(&reads) {
            self.registers.note_contest(key);
            return if self.request.or_else.is_empty() { self.refuse(number).await } else { self.only_read(reads).await };
        }
        if !self.is_marking() {
            return self.only_read(reads).await;
        }
        let plan = self.plan(&reads)?;
        if plan.writes.is_empty() && self.request.name.is_none() {
            return self.only_read(reads).await;
        }
        let this = self.begin_try(*number, keys);
        let result = match this.mark(&plan, &reads).await {
            Ok(becomes) => this.conclude(&plan, &becomes).await,
            Err(stop) => Err(stop),
        };
        let may_have_committed = match &result {
            Ok(_) => true,
            Err(TryStop::Failed(failure)) => **failure == TransactionFailure::OutcomeUnknown,
            Err(TryStop::Again) => false,
        };
        if !may_have_committed {
            this.take_back().await?;
        }
        result
    }

    /// A condition can never hold again, and nothing is to be done then. A request with a name may have been carried out before, which is what changed the key: it is refused only by
    /// a record that takes the place of its next try.
    async fn refuse(&self, number: &mut u32) -> Result<Committed, TryStop> {
        let (refused, Some((_, print))) = (refusal(), self.request.name) else { return Ok(refusal()) };
        loop {
            let this = self.begin_try(*number, Vec::new());
            match this.begin_as(this.record(Standing::Committed, Some(KeptAnswer { print, answer: Arc::clone(&refused.answer) }))).await {
                Err(TryStop::Again) if self.registers.elapsed_micros() < self.until_micros => {}
                begun => return begun.map(|()| refused),
            }
            if let Some(committed) = self.earlier(number).await? {
                return Ok(committed);
            }
        }
    }

    /// A key at which somebody else was first, where that leaves nothing to write: then no other transaction has to be waited for.
    fn only_refused_at(&self, reads: &TransactionReads) -> Option<&KeyName> {
        let only_reads = self.request.or_else.iter().all(|operation| operation.deed == Deed::Get && self.request.name.is_none());
        self.request.outdated_key(|key| Some(reads.get(key)?.as_ref()?.revision)).filter(|_| only_reads)
    }

    fn plan(&self, reads: &TransactionReads) -> Result<TransactionPlan, TryStop> {
        let plan = plan(self.request, reads, self.registers.now(), self.options.skew_micros);
        let bytes = plan.read_bytes();
        if bytes > self.request.read_bytes_max { Err(TryStop::from(TransactionFailure::TooLarge { bytes })) } else { Ok(plan) }
    }

    /// Whether it may have to mark its keys: a request that has a name does in any case, since another try of it may be under way.
    fn is_marking(&self) -> bool {
        self.request.name.is_some() || self.request.may_write()
    }

    fn begin_try(&self, number: u32, keys: Vec<KeyName>) -> TransactionTry<'_, R> {
        let transaction = match self.request.name {
            Some((nonce, _)) => numbered(nonce, number),
            None => TransactionId(self.registers.draw_near(|id| TransactionId(id).record())),
        };
        let by = Attempt { transaction, nonce: self.registers.draw() as u64, age: self.age, until: self.request.until };
        TransactionTry { of: self, by, name: transaction.record(), keys, revision: AtomicU64::new(0) }
    }

    /// What an earlier request of the same name was told. One that is under way at another daemon is waited for, and passed over once it is aborted.
    async fn earlier(&self, number: &mut u32) -> Result<Option<Committed>, TryStop> {
        let Some((nonce, print)) = self.request.name else { return Ok(None) };
        loop {
            let transaction = numbered(nonce, *number);
            let name = transaction.record();
            let Some(envelope) = read(self.registers, &name, Want::Read).await? else { return Ok(None) };
            let Some(record) = envelope.transaction() else { return Ok(None) };
            match record.standing {
                Standing::Aborted => *number += 1,
                Standing::Committed => return as_answered(name, record, print).map(Some),
                Standing::Pending | Standing::Staged => {
                    let theirs = Attempt { transaction, nonce: record.nonce, age: Age::OLDEST, until: record.until };
                    fate(self.registers, self.options, MetTransaction { by: &theirs, at: &name }, self.age, self.until_micros).await?;
                }
            }
        }
    }

    /// What was read, once the marks of others that will write the same keys are gone.
    async fn unmarked(&self, mut reads: TransactionReads) -> Result<TransactionReads, TryStop> {
        loop {
            let writer = |envelope: &Arc<Envelope>| match &envelope.intent {
                Some(Intent::Write { by, .. }) => Some(*by),
                _ => None,
            };
            let marked: Vec<_> = reads.iter().filter_map(|(key, held)| Some((key.clone(), writer(held.as_ref()?)?))).collect();
            if marked.is_empty() || self.only_refused_at(&reads).is_some() {
                return Ok(reads);
            }
            try_join_all(marked.iter().map(|(key, by)| self.clear(key, std::slice::from_ref(by)))).await?;
            let keys: Vec<KeyName> = marked.into_iter().map(|(key, _)| key).collect();
            reads.extend(collect(self.registers, &keys, &Want::ReadForUpdate).await?);
        }
    }

    async fn clear(&self, key: &KeyName, blockers: &[Attempt]) -> Result<(), Failure> {
        self.registers.note_contest(key);
        if self.options.yields {
            return Err(Failure::NothingHappened(Because::Busy));
        }
        clear(self.registers, self.options, key, blockers, self.age, self.until_micros).await
    }

    /// T3a. Where the second look finds that something is to be written after all, it begins again.
    async fn only_read(&self, reads: TransactionReads) -> Result<Committed, TryStop> {
        let reads = settled_since(self.registers, self.options, reads, self.until_micros).await?;
        let plan = self.plan(&reads)?;
        if !plan.writes.is_empty() {
            return Err(TryStop::Again);
        }
        Ok(Committed { answer: Arc::new(plan.answer(&BTreeMap::new())), is_repeat: false, rest: Rest::default() })
    }
}

/// The identity of a named request's try.
fn numbered(nonce: u128, number: u32) -> TransactionId {
    TransactionId(nonce.wrapping_add(NEXT_TRY.wrapping_mul(u128::from(number))))
}

fn as_answered(key: KeyName, record: &TransactionRecord, print: u64) -> Result<Committed, TryStop> {
    match &record.answer {
        Some(told) if told.print == print => Ok(Committed { answer: Arc::clone(&told.answer), is_repeat: true, rest: Rest::default() }),
        _ => Err(TryStop::from(TransactionFailure::Refused { key, refusal: Refusal::Reused })),
    }
}

impl<R: Registers> TransactionTry<'_, R> {
    /// Marks every key and begins the record, all side by side; the revisions that the keys will have.
    async fn mark(&self, plan: &TransactionPlan, reads: &TransactionReads) -> Result<BTreeMap<KeyName, Revision>, TryStop> {
        let is_marked = |key: &KeyName| plan.writes.contains_key(key) || !self.breaks(Mutation::NoReadIntents);
        let lays = reads.iter().filter(|(key, _)| is_marked(key)).map(|(key, held)| {
            let seen = held.as_ref().map_or(Revision(0), |envelope| envelope.revision);
            self.lay(key, seen, plan.writes.get(key).cloned())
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
                match select(lays, pin!(self.keep_pulse())).await {
                    Either::Left((laid, _)) => laid?,
                    Either::Right((stop, _)) => return Err(stop),
                }
            }
        };
        Ok(laid.into_iter().collect())
    }

    fn breaks(&self, mutation: Mutation) -> bool {
        self.of.options.breaks(mutation)
    }

    /// How it stands while it is under way. The answer to a named request has to be in its record before anybody is told, so that it can't be staged.
    const fn standing(&self) -> Standing {
        if self.of.request.name.is_some() { Standing::Pending } else { Standing::Staged }
    }

    fn committed(&self, answer: Arc<TransactionAnswer>) -> Committed {
        let staged = (self.standing() == Standing::Staged).then(|| Revision(self.revision.load(Ordering::Acquire)));
        Committed { answer, is_repeat: false, rest: Rest(Some(UnsettledIntents { by: self.by, keys: self.keys.clone(), staged })) }
    }

    /// Every key is marked: commits, unless that was the commit already (T4).
    async fn conclude(&self, plan: &TransactionPlan, becomes: &BTreeMap<KeyName, Revision>) -> Result<Committed, TryStop> {
        let answer = plan.answer(becomes);
        let committed = if self.standing() == Standing::Staged { self.committed(Arc::new(answer)) } else { self.commit(answer).await? };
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

    async fn begin(&self) -> Result<(), TryStop> {
        self.begin_as(self.record(self.standing(), None)).await
    }

    /// T1a: nothing is begun past the request's window.
    async fn begin_as(&self, record: TransactionRecord) -> Result<(), TryStop> {
        let id = fresh_request(self.of.registers);
        let id = RequestId { until: id.until.min(self.by.until), ..id };
        let change = Change { id, expect: Expect::Absent, fence: None, act: Act::Record(record) };
        self.write_record(change).await?.then_some(()).ok_or(TryStop::Again)
    }

    /// Writes the record, and whether it was still as it was known.
    async fn write_record(&self, change: Change) -> Result<bool, Failure> {
        match insist(self.of.registers, &self.name, change, self.of.until_micros).await? {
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

    /// Lets those who wait for it see that it lives. Ends when somebody has ended it.
    async fn keep_pulse(&self) -> TryStop {
        loop {
            self.of.registers.pause(self.of.options.pulse_micros).await;
            let act = Act::Record(self.record(self.standing(), None));
            let change = Change { id: fresh_request(self.of.registers), expect: self.known(), fence: None, act };
            if self.write_record(change).await == Ok(false) {
                return TryStop::Again;
            }
        }
    }

    async fn lay(&self, key: &KeyName, seen: Revision, write: Option<Content>) -> Result<(KeyName, Revision), TryStop> {
        let (of, id) = (self.of, self.by.request());
        let fence = of.request.fence.clone().filter(|_| write.is_some());
        let change = Change { id, expect: Expect::Anything, fence, act: Act::Lay(Box::new(Lay { by: self.by, seen, write })) };
        loop {
            match insist(of.registers, key, change.clone(), of.until_micros).await? {
                Verdict::Applied { revision, .. } => return Ok((key.clone(), revision)),
                Verdict::Refused(Refusal::Blocked(blockers)) => of.clear(key, &blockers).await?,
                Verdict::Refused(Refusal::Precondition { .. }) | Verdict::NothingThere => {
                    of.registers.note_contest(key);
                    return Err(TryStop::Again);
                }
                Verdict::Refused(Refusal::TooOld) => return Err(Failure::NothingHappened(Because::Busy).into()),
                Verdict::Refused(refusal) => {
                    return Err(TryStop::from(TransactionFailure::Refused { key: key.clone(), refusal }));
                }
            }
        }
    }

    /// T1b: this write is the commit.
    async fn commit(&self, answer: TransactionAnswer) -> Result<Committed, TryStop> {
        let (of, answer) = (self.of, Arc::new(answer));
        let told = of.request.name.map(|(_, print)| KeptAnswer { print, answer: Arc::clone(&answer) });
        loop {
            let act = Act::Record(self.record(Standing::Committed, told.clone()));
            let change = Change { id: fresh_request(of.registers), expect: self.known(), fence: None, act };
            let is_committed = match insist(of.registers, &self.name, change, of.until_micros).await {
                Ok(Verdict::Applied { .. }) => true,
                Ok(Verdict::NothingThere | Verdict::Refused(_)) => self.look_again().await?,
                Err(Failure::OutcomeUnknown) => return Err(TryStop::from(TransactionFailure::OutcomeUnknown)),
                Err(failure) => return Err(failure.into()),
            };
            if is_committed {
                return Ok(self.committed(answer));
            }
        }
    }

    /// The commit was refused: somebody has ended the transaction, or its own pulse came between. Whether it is committed; false: it may be tried again.
    ///
    /// T1d: that it is aborted is concluded within the window alone. Past it, its record may have been deleted after it had committed, and made again.
    async fn look_again(&self) -> Result<bool, TryStop> {
        let unknown = || TryStop::from(TransactionFailure::OutcomeUnknown);
        let record = read(self.of.registers, &self.name, Want::Read).await.map_err(|_| unknown())?;
        let is_over = self.of.registers.now().0.saturating_add(self.of.options.skew_micros) > self.by.until.0;
        match word(record.as_deref(), &self.by, None) {
            IntentVerdict::Decided(TransactionFate::Committed) => Ok(true),
            IntentVerdict::Decided(TransactionFate::Aborted) | IntentVerdict::Open(None) if self.breaks(Mutation::ConcludeLate) => {
                Err(TryStop::Again)
            }
            IntentVerdict::Decided(TransactionFate::Aborted) if !is_over => Err(TryStop::Again),
            IntentVerdict::Decided(TransactionFate::Aborted) | IntentVerdict::Open(None) => Err(unknown()),
            IntentVerdict::Open(Some(revision)) | IntentVerdict::Staged(revision, _) => {
                self.revision.store(revision.0, Ordering::Release);
                Ok(false)
            }
        }
    }

    /// The client is told that nothing happened, so nothing may: the record is decided first, since a staged one may be found whole by others (T4), and its marks are taken back after
    /// that.
    async fn take_back(&self) -> Result<(), TryStop> {
        let of = self.of;
        match self.abort().await {
            Ok(TransactionFate::Aborted) => {}
            // Somebody has found all its marks there.
            Ok(TransactionFate::Committed) => return Err(TryStop::from(TransactionFailure::OutcomeUnknown)),
            Err(_) if self.standing() == Standing::Staged => return Err(TryStop::from(TransactionFailure::OutcomeUnknown)),
            Err(failure) => return Err(failure.into()),
        }
        let settled = self.keys.iter().map(|key| settle(of.registers, key, &self.by, TransactionFate::Aborted, of.until_micros));
        join_all(settled).await;
        Ok(())
    }

    /// Ends it, unless it has ended.
    async fn abort(&self) -> Result<TransactionFate, Failure> {
        let of = self.of;
        let mut expect = self.known();
        loop {
            let change = Change { expect, ..abort(of.registers, &self.by, None, &self.keys) };
            if let Verdict::Applied { .. } = insist(of.registers, &self.name, change, of.until_micros).await? {
                return Ok(TransactionFate::Aborted);
            }
            let record = read(of.registers, &self.name, Want::Read).await?;
            expect = match word(record.as_deref(), &self.by, None) {
                IntentVerdict::Decided(fate) => return Ok(fate),
                IntentVerdict::Open(seen) => seen.map_or(Expect::Absent, Expect::Revision),
                IntentVerdict::Staged(seen, _) => Expect::Revision(seen),
            };
        }
    }
}
