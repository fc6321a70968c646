//! Intent resolution: looks up the status of the transaction that owns an intent, and applies or discards the intent (T2, T2a, T3).

use std::sync::Arc;

use futures_util::future::try_join_all;

use super::{Age, Attempt, Intent, Settle, Standing, TransactionOptions, TransactionRecord};
use crate::registers::{fresh_request, read, wait_for_change, write_with_retry};
use crate::{
    Act, Change, Content, Envelope, Expect, Failure, FailureReason, KeyName, Mutation, ProposalKind, Registers, Revision, Verdict,
};

/// The final outcome of a transaction, as it applies to one of its intents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitDecision {
    Committed,
    Aborted,
}

/// The status of an attempt according to its transaction's record.
pub(super) enum RecordStatus {
    /// It is decided. It counts as aborted if the record belongs to another attempt (T1c).
    Decided(CommitDecision),
    /// It is pending at this revision of the record, or there is no record (`None`).
    Open(Option<Revision>),
    /// It is committed if every one of these keys carries its intent (T4).
    Staged(Revision, Vec<KeyName>),
}

/// Returns the status of the attempt `by`, given the register of its transaction's record.
pub(super) fn record_status(record: Option<&Envelope>, by: &Attempt, mutation: Option<Mutation>) -> RecordStatus {
    let Some((envelope, record)) = record.and_then(|envelope| Some((envelope, envelope.transaction()?))) else {
        return RecordStatus::Open(None);
    };
    if record.nonce != by.nonce && !Mutation::NoNonce.is_planted(mutation) {
        return RecordStatus::Decided(CommitDecision::Aborted);
    }
    match record.standing {
        Standing::Pending => RecordStatus::Open(Some(envelope.revision)),
        Standing::Staged => RecordStatus::Staged(envelope.revision, record.keys.clone()),
        Standing::Committed => RecordStatus::Decided(CommitDecision::Committed),
        Standing::Aborted => RecordStatus::Decided(CommitDecision::Aborted),
    }
}

/// Returns the compare-and-set that aborts a transaction, if its record is still at `seen`.
pub(super) fn abort(registers: &impl Registers, by: &Attempt, seen: Option<Revision>, keys: &[KeyName]) -> Change {
    let record = TransactionRecord { nonce: by.nonce, standing: Standing::Aborted, until: by.until, keys: keys.to_vec(), answer: None };
    let expect = seen.map_or(Expect::Absent, Expect::Revision);
    Change { id: fresh_request(registers), expect, fence: None, act: Act::Record(record) }
}

/// Returns the compare-and-set that records the outcome of a staged transaction, if its record is still at `seen`.
pub(super) fn record_decision(registers: &impl Registers, by: &Attempt, seen: Revision, keys: &[KeyName], standing: Standing) -> Change {
    let record = TransactionRecord { nonce: by.nonce, standing, until: by.until, keys: keys.to_vec(), answer: None };
    Change { id: fresh_request(registers), expect: Expect::Revision(seen), fence: None, act: Act::Record(record) }
}

/// Decides a staged transaction (T4). Commits it if all its intents exist. Otherwise prevents the missing ones from being placed, and
/// aborts it. Returns `None` if the record changed concurrently.
pub(super) async fn recover(
    registers: &impl Registers,
    by: &Attempt,
    (seen, keys): (Revision, &[KeyName]),
    until_micros: u64,
) -> Result<Option<CommitDecision>, Failure> {
    let forbid = |key| {
        let change = Change { id: fresh_request(registers), expect: Expect::Anything, fence: None, act: Act::Bar(*by) };
        write_with_retry(registers, key, change, until_micros)
    };
    let forbidden = try_join_all(keys.iter().map(forbid)).await?;
    let is_missing = forbidden.iter().any(|verdict| *verdict != Verdict::NothingThere);
    let (decision, standing) =
        if is_missing { (CommitDecision::Aborted, Standing::Aborted) } else { (CommitDecision::Committed, Standing::Committed) };
    let change = record_decision(registers, by, seen, keys, standing);
    let verdict = write_with_retry(registers, &by.transaction.record(), change, until_micros).await?;
    Ok(matches!(verdict, Verdict::Applied { .. }).then_some(decision))
}

/// Checks for a reader whether a staged transaction is committed, and records the commit if so (T4). Returns `None` if the record changed
/// concurrently.
///
/// A missing intent shows that the transaction was uncommitted at some moment during the call, but only if the record is still staged.
/// Otherwise the intent may have been resolved.
pub(super) async fn is_committed(
    registers: &impl Registers,
    by: &Attempt,
    (seen, keys): (Revision, &[KeyName]),
) -> Result<Option<bool>, Failure> {
    let held = try_join_all(keys.iter().map(|key| read(registers, key, ProposalKind::Read))).await?;
    let is_marked = |held: &Option<Arc<Envelope>>| {
        let mut attempts = held.iter().filter_map(|held| held.intent.as_ref()).flat_map(Intent::attempts);
        attempts.any(|there| there.is(by))
    };
    if !held.iter().all(is_marked) {
        let record = read(registers, &by.transaction.record(), ProposalKind::Read).await?;
        return Ok(matches!(record_status(record.as_deref(), by, None), RecordStatus::Staged(..)).then_some(false));
    }
    let change = record_decision(registers, by, seen, keys, Standing::Committed);
    let verdict = write_with_retry(registers, &by.transaction.record(), change, 0).await?;
    Ok(matches!(verdict, Verdict::Applied { .. }).then_some(true))
}

/// A conflicting transaction, and the key on which it was found.
#[derive(Debug, Clone, Copy)]
pub(super) struct Blocker<'a> {
    pub(super) by: &'a Attempt,
    pub(super) at: &'a KeyName,
}

/// Returns a transaction's outcome, forcing a decision where that is allowed. A transaction younger than `age` is ended immediately (T3),
/// and so is one whose heartbeat has timed out (T2). An older one is waited for.
///
/// # Errors
/// No quorum responded, or the transaction was still pending at `until_micros`.
pub(super) async fn await_decision(
    registers: &impl Registers,
    options: &TransactionOptions,
    blocker: Blocker<'_>,
    age: Age,
    until_micros: u64,
) -> Result<CommitDecision, Failure> {
    let name = blocker.by.transaction.record();
    let mut unchanged_since = (None, registers.elapsed_micros());
    let may_end = |now: u64, since: u64| age <= blocker.by.age || now.saturating_sub(since) >= options.patience_micros;
    loop {
        let changed = registers.changed(&name);
        let record = read(registers, &name, ProposalKind::Read).await?;
        let (seen, staged) = match record_status(record.as_deref(), blocker.by, options.mutation) {
            RecordStatus::Decided(decision) => return Ok(decision),
            RecordStatus::Open(seen) => (seen, None),
            RecordStatus::Staged(seen, keys) => (Some(seen), Some((seen, keys))),
        };
        let now = registers.elapsed_micros();
        if unchanged_since.0 != seen {
            unchanged_since = (seen, now);
        }
        if let Some((seen, keys)) = staged.filter(|_| may_end(now, unchanged_since.1)) {
            if let Some(decision) = recover(registers, blocker.by, (seen, &keys), until_micros).await? {
                return Ok(decision);
            }
        } else if may_end(now, unchanged_since.1) {
            if options.discards_undecided_intent(seen) {
                return Ok(CommitDecision::Aborted);
            }
            let keys = record.as_deref().and_then(Envelope::transaction).map_or(std::slice::from_ref(blocker.at), |record| &record.keys);
            let change = abort(registers, blocker.by, seen, keys);
            if let Verdict::Applied { .. } = write_with_retry(registers, &name, change, until_micros).await? {
                return Ok(CommitDecision::Aborted);
            }
        } else if now >= until_micros {
            return Err(Failure::NothingHappened(FailureReason::Busy));
        } else {
            wait_for_change(registers, changed, options.pause_micros).await;
        }
    }
}

/// Resolves an attempt's intent on a key according to `decision`. Does nothing if the intent is already gone.
///
/// # Errors
/// The intent may or may not have been resolved.
pub(super) async fn settle(
    registers: &impl Registers,
    key: &KeyName,
    by: &Attempt,
    decision: CommitDecision,
    until_micros: u64,
) -> Result<(), Failure> {
    let act = Act::Settle(Settle { by: *by, forward: decision == CommitDecision::Committed });
    let change = Change { id: fresh_request(registers), expect: Expect::Anything, fence: None, act };
    write_with_retry(registers, key, change, until_micros).await.map(drop)
}

/// Resolves the intents that blocked a write of the given `age` (T2b, T3). The write can then be retried, and may find other intents.
///
/// # Errors
/// The intents were still there at `until_micros`, or no quorum responded. The error says nothing about the write itself.
pub async fn clear(
    registers: &impl Registers,
    options: &TransactionOptions,
    key: &KeyName,
    blockers: &[Attempt],
    age: Age,
    until_micros: u64,
) -> Result<(), Failure> {
    for by in blockers {
        let decision = await_decision(registers, options, Blocker { by, at: key }, age, until_micros).await?;
        settle(registers, key, by, decision, until_micros).await?;
    }
    Ok(())
}

/// Returns the register that a reader should see, given the `stored` one (T2a). The write of a pending transaction is hidden.
/// The write of a committed one is visible even if its intent is unresolved. This never waits for a transaction and never aborts one.
///
/// # Errors
/// No quorum responded.
pub async fn view(
    registers: &impl Registers,
    options: &TransactionOptions,
    key: &KeyName,
    mut stored: Option<Arc<Envelope>>,
) -> Result<Option<Arc<Envelope>>, Failure> {
    while !options.has_planted_bug(Mutation::ReadPastIntents) {
        let Some(envelope) = &stored else { return Ok(stored) };
        let Some(Intent::Write { by, content, becomes }) = &envelope.intent else { return Ok(stored) };
        let record = read(registers, &by.transaction.record(), ProposalKind::Read).await?;
        match record_status(record.as_deref(), by, options.mutation) {
            RecordStatus::Decided(CommitDecision::Committed) => {
                return Ok(Some(Arc::new(with_intent_applied(envelope, content, *becomes))));
            }
            RecordStatus::Decided(CommitDecision::Aborted) | RecordStatus::Open(Some(_)) => return Ok(stored),
            RecordStatus::Staged(..) if options.has_planted_bug(Mutation::ReadPastStaged) => return Ok(stored),
            RecordStatus::Staged(seen, keys) => match is_committed(registers, by, (seen, &keys)).await? {
                Some(true) => return Ok(Some(Arc::new(with_intent_applied(envelope, content, *becomes)))),
                Some(false) => return Ok(stored),
                None => {}
            },
            // Either the record does not exist yet, or it was already deleted. In the second case the key has changed.
            RecordStatus::Open(None) => {
                let again = read(registers, key, ProposalKind::Read).await?;
                let is_same = again.as_ref().is_some_and(|now| now.revision == envelope.revision && now.intent == envelope.intent);
                if is_same {
                    return Ok(again);
                }
                stored = again;
            }
        }
    }
    Ok(stored)
}

fn with_intent_applied(envelope: &Envelope, content: &Content, becomes: Revision) -> Envelope {
    Envelope { content: content.clone(), revision: becomes, intent: None, ..envelope.clone() }
}
