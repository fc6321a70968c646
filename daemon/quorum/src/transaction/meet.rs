//! Who meets an intent: finds out how its transaction stands, and settles it (T2, T2a, T3).

use std::sync::Arc;

use futures_util::future::try_join_all;

use super::{Age, Attempt, Intent, Settle, Standing, TransactionOptions, TransactionRecord};
use crate::registers::{fresh_request, hinted, insist, read};
use crate::{Act, Because, Change, Content, Envelope, Expect, Failure, KeyName, Mutation, Registers, Revision, Verdict, Want};

/// How a transaction has ended, as far as one of its intents goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TransactionFate {
    Committed,
    Aborted,
}

/// What a record says of an intent.
pub(super) enum IntentVerdict {
    /// It is decided; also where the record is another try's (T1c).
    Decided(TransactionFate),
    /// It is under way; `None`: there is no record.
    Open(Option<Revision>),
    /// It is committed if every one of these keys carries its intent (T4).
    Staged(Revision, Vec<KeyName>),
}

/// What the register that should be a transaction's record says of one of its attempts.
pub(super) fn word(record: Option<&Envelope>, by: &Attempt, mutation: Option<Mutation>) -> IntentVerdict {
    let Some((envelope, record)) = record.and_then(|envelope| Some((envelope, envelope.transaction()?))) else {
        return IntentVerdict::Open(None);
    };
    if record.nonce != by.nonce && mutation != Some(Mutation::NoNonce) {
        return IntentVerdict::Decided(TransactionFate::Aborted);
    }
    match record.standing {
        Standing::Pending => IntentVerdict::Open(Some(envelope.revision)),
        Standing::Staged => IntentVerdict::Staged(envelope.revision, record.keys.clone()),
        Standing::Committed => IntentVerdict::Decided(TransactionFate::Committed),
        Standing::Aborted => IntentVerdict::Decided(TransactionFate::Aborted),
    }
}

/// The change that decides a transaction against itself, unless its record has changed.
pub(super) fn abort(registers: &impl Registers, by: &Attempt, seen: Option<Revision>, keys: &[KeyName]) -> Change {
    let record = TransactionRecord { nonce: by.nonce, standing: Standing::Aborted, until: by.until, keys: keys.to_vec(), answer: None };
    let expect = seen.map_or(Expect::Absent, Expect::Revision);
    Change { id: fresh_request(registers), expect, fence: None, act: Act::Record(record) }
}

/// The change that writes down how a staged transaction has ended, unless its record has changed.
pub(super) fn write_down(registers: &impl Registers, by: &Attempt, seen: Revision, keys: &[KeyName], standing: Standing) -> Change {
    let record = TransactionRecord { nonce: by.nonce, standing, until: by.until, keys: keys.to_vec(), answer: None };
    Change { id: fresh_request(registers), expect: Expect::Revision(seen), fence: None, act: Act::Record(record) }
}

/// T4: ends a staged transaction: committed where all its intents are there; else those that are missing are made impossible, and it is aborted. `None`: its record has changed
/// meanwhile.
pub(super) async fn recover(
    registers: &impl Registers,
    by: &Attempt,
    (seen, keys): (Revision, &[KeyName]),
    until_micros: u64,
) -> Result<Option<TransactionFate>, Failure> {
    let bar = |key| {
        let change = Change { id: fresh_request(registers), expect: Expect::Anything, fence: None, act: Act::Bar(*by) };
        insist(registers, key, change, until_micros)
    };
    let barred = try_join_all(keys.iter().map(bar)).await?;
    let is_missing = barred.iter().any(|verdict| *verdict != Verdict::NothingThere);
    let (fate, standing) =
        if is_missing { (TransactionFate::Aborted, Standing::Aborted) } else { (TransactionFate::Committed, Standing::Committed) };
    let change = write_down(registers, by, seen, keys, standing);
    let verdict = insist(registers, &by.transaction.record(), change, until_micros).await?;
    Ok(matches!(verdict, Verdict::Applied { .. }).then_some(fate))
}

/// T4: whether a staged transaction is committed, for who only reads: that is written down then. An intent that is missing shows that it was not, at some moment since the call,
/// if the record is staged still: otherwise it may have been settled.
/// `None`: its record has changed meanwhile.
pub(super) async fn is_committed(
    registers: &impl Registers,
    by: &Attempt,
    (seen, keys): (Revision, &[KeyName]),
) -> Result<Option<bool>, Failure> {
    let held = try_join_all(keys.iter().map(|key| read(registers, key, Want::Read))).await?;
    let is_marked = |held: &Option<Arc<Envelope>>| {
        let mut attempts = held.iter().filter_map(|held| held.intent.as_ref()).flat_map(Intent::attempts);
        attempts.any(|there| there.is(by))
    };
    if !held.iter().all(is_marked) {
        let record = read(registers, &by.transaction.record(), Want::Read).await?;
        return Ok(matches!(word(record.as_deref(), by, None), IntentVerdict::Staged(..)).then_some(false));
    }
    let change = write_down(registers, by, seen, keys, Standing::Committed);
    let verdict = insist(registers, &by.transaction.record(), change, 0).await?;
    Ok(matches!(verdict, Verdict::Applied { .. }).then_some(true))
}

/// A transaction that somebody has met, and where.
#[derive(Debug, Clone, Copy)]
pub(super) struct MetTransaction<'a> {
    pub(super) by: &'a Attempt,
    pub(super) at: &'a KeyName,
}

/// Finds out how a transaction ends, and ends it where that may be done: one that is younger than `age` gives way at once (T3), and one whose record has been
/// still for a while has lost its coordinator (T2). An older one is waited for.
///
/// # Errors
/// No quorum answered, or the transaction was still under way at `until_micros`.
pub(super) async fn fate(
    registers: &impl Registers,
    options: &TransactionOptions,
    met: MetTransaction<'_>,
    age: Age,
    until_micros: u64,
) -> Result<TransactionFate, Failure> {
    let name = met.by.transaction.record();
    let mut still = (None, registers.elapsed_micros());
    let may_end = |now: u64, since: u64| age <= met.by.age || now.saturating_sub(since) >= options.patience_micros;
    loop {
        let changed = registers.changed(&name);
        let record = read(registers, &name, Want::Read).await?;
        let (seen, staged) = match word(record.as_deref(), met.by, options.mutation) {
            IntentVerdict::Decided(fate) => return Ok(fate),
            IntentVerdict::Open(seen) => (seen, None),
            IntentVerdict::Staged(seen, keys) => (Some(seen), Some((seen, keys))),
        };
        let now = registers.elapsed_micros();
        if still.0 != seen {
            still = (seen, now);
        }
        if let Some((seen, keys)) = staged.filter(|_| may_end(now, still.1)) {
            if let Some(fate) = recover(registers, met.by, (seen, &keys), until_micros).await? {
                return Ok(fate);
            }
        } else if may_end(now, still.1) {
            if options.breaks_for(seen) {
                return Ok(TransactionFate::Aborted);
            }
            let keys = record.as_deref().and_then(Envelope::transaction).map_or(std::slice::from_ref(met.at), |record| &record.keys);
            let change = abort(registers, met.by, seen, keys);
            if let Verdict::Applied { .. } = insist(registers, &name, change, until_micros).await? {
                return Ok(TransactionFate::Aborted);
            }
        } else if now >= until_micros {
            return Err(Failure::NothingHappened(Because::Busy));
        } else {
            hinted(registers, changed, options.pause_micros).await;
        }
    }
}

/// Takes an attempt's intent from a key, as its transaction has ended. Nothing is done where it is gone already.
///
/// # Errors
/// It is not known whether it is gone.
pub(super) async fn settle(
    registers: &impl Registers,
    key: &KeyName,
    by: &Attempt,
    fate: TransactionFate,
    until_micros: u64,
) -> Result<(), Failure> {
    let act = Act::Settle(Settle { by: *by, forward: fate == TransactionFate::Committed });
    let change = Change { id: fresh_request(registers), expect: Expect::Anything, fence: None, act };
    insist(registers, key, change, until_micros).await.map(drop)
}

/// Clears a key of the intents that a write of that age has met (T2b, T3): the write may be tried again, and may meet others.
///
/// # Errors
/// They were still there at `until_micros`, or no quorum answered. Of the write itself nothing is said by it.
pub async fn clear(
    registers: &impl Registers,
    options: &TransactionOptions,
    key: &KeyName,
    blockers: &[Attempt],
    age: Age,
    until_micros: u64,
) -> Result<(), Failure> {
    for by in blockers {
        let fate = fate(registers, options, MetTransaction { by, at: key }, age, until_micros).await?;
        settle(registers, key, by, fate, until_micros).await?;
    }
    Ok(())
}

/// What a reader is shown of a register that it was given (T2a): of a transaction under way nothing, of one that has committed what it wrote, settled or not. It never
/// waits for one, and never disturbs one.
///
/// # Errors
/// No quorum answered.
pub async fn view(
    registers: &impl Registers,
    options: &TransactionOptions,
    key: &KeyName,
    mut shown: Option<Arc<Envelope>>,
) -> Result<Option<Arc<Envelope>>, Failure> {
    while !options.breaks(Mutation::ReadPastIntents) {
        let Some(envelope) = &shown else { return Ok(shown) };
        let Some(Intent::Write { by, content, becomes }) = &envelope.intent else { return Ok(shown) };
        let record = read(registers, &by.transaction.record(), Want::Read).await?;
        match word(record.as_deref(), by, options.mutation) {
            IntentVerdict::Decided(TransactionFate::Committed) => return Ok(Some(Arc::new(carried_out(envelope, content, *becomes)))),
            IntentVerdict::Decided(TransactionFate::Aborted) | IntentVerdict::Open(Some(_)) => return Ok(shown),
            IntentVerdict::Staged(..) if options.breaks(Mutation::ReadPastStaged) => return Ok(shown),
            IntentVerdict::Staged(seen, keys) => match is_committed(registers, by, (seen, &keys)).await? {
                Some(true) => return Ok(Some(Arc::new(carried_out(envelope, content, *becomes)))),
                Some(false) => return Ok(shown),
                None => {}
            },
            // It has not begun, or all of it is over, its record included: then the key has changed.
            IntentVerdict::Open(None) => {
                let again = read(registers, key, Want::Read).await?;
                let is_same = again.as_ref().is_some_and(|now| now.revision == envelope.revision && now.intent == envelope.intent);
                if is_same {
                    return Ok(again);
                }
                shown = again;
            }
        }
    }
    Ok(shown)
}

fn carried_out(envelope: &Envelope, content: &Content, becomes: Revision) -> Envelope {
    Envelope { content: content.clone(), revision: becomes, intent: None, ..envelope.clone() }
}
