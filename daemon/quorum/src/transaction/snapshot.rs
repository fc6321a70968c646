//! T3a: several keys as they were at one moment, without marking any.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::try_join_all;

use super::meet::{IntentVerdict, is_committed, settle, word};
use super::plan::TransactionReads;
use super::recall::with_known_commit;
use super::{Attempt, Intent, TransactionOptions};
use crate::registers::read;
use crate::{Because, Envelope, Failure, KeyName, Mutation, Registers, Revision, Want};

/// Reads keys side by side, as they are held.
pub(super) async fn collect(registers: &impl Registers, keys: &[KeyName], want: &Want) -> Result<TransactionReads, Failure> {
    let each = keys.iter().map(|key| async { Ok((key.clone(), read(registers, key, want.clone()).await?)) });
    Ok(try_join_all(each).await?.into_iter().collect())
}

/// Reads keys side by side, with the commits that are known here carried out.
async fn collect_committed(registers: &impl Registers, keys: &[KeyName]) -> Result<TransactionReads, Failure> {
    let known: Vec<_> = keys.iter().map(|key| registers.recall(key)).collect();
    let mut reads = collect(registers, keys, &Want::Read).await?;
    for (key, known) in keys.iter().zip(known) {
        reads.entry(key.clone()).and_modify(|held| *held = held.take().map(|held| with_known_commit(held, known)));
    }
    Ok(reads)
}

fn revisions(reads: &TransactionReads) -> impl Iterator<Item = Revision> + '_ {
    reads.values().map(|envelope| envelope.as_ref().map_or(Revision(0), |envelope| envelope.revision))
}

/// Reads keys as they all were at one moment between the call and its end. Each is held as it was then, though it may carry the intent of a transaction that had not ended.
///
/// # Errors
/// No quorum answered, or they went on changing until `until_micros`.
pub async fn snapshot(
    registers: &impl Registers,
    options: &TransactionOptions,
    keys: &[KeyName],
    until_micros: u64,
) -> Result<BTreeMap<KeyName, Option<Arc<Envelope>>>, Failure> {
    let first = collect(registers, keys, &Want::Read).await?;
    settled_since(registers, options, first, until_micros).await
}

/// The same, where a first collection was made already.
pub(super) async fn settled_since(
    registers: &impl Registers,
    options: &TransactionOptions,
    mut first: TransactionReads,
    until_micros: u64,
) -> Result<TransactionReads, Failure> {
    let keys: Vec<KeyName> = first.keys().cloned().collect();
    if options.breaks(Mutation::CollectOnce) {
        return Ok(first);
    }
    let mut is_first = true;
    loop {
        let second = collect_committed(registers, &keys).await?;
        for (key, held) in &second {
            if let Some(held) = held.as_ref().filter(|held| held.revision > Revision(0)) {
                registers.note_state(key, held.revision, &held.content);
            }
        }
        let is_same = revisions(&first).eq(revisions(&second));
        if is_same && are_pending(registers, options, &second, until_micros).await? {
            return Ok(second);
        }
        if registers.elapsed_micros() >= until_micros || options.yields && !is_first {
            return Err(Failure::NothingHappened(Because::Busy));
        }
        (first, is_first) = (second, false);
    }
}

/// Whether every transaction whose write intent was met is pending still. Those that are decided are settled.
async fn are_pending(
    registers: &impl Registers,
    options: &TransactionOptions,
    reads: &TransactionReads,
    until_micros: u64,
) -> Result<bool, Failure> {
    let marked = reads.iter().filter_map(|(key, envelope)| match envelope.as_ref()?.intent.as_ref()? {
        Intent::Write { by, .. } => Some((key, by)),
        Intent::Read(_) => None,
    });
    let each = marked.map(|(key, by)| is_pending(registers, options, key, by, until_micros));
    Ok(try_join_all(each).await?.into_iter().all(|pending| pending))
}

async fn is_pending(
    registers: &impl Registers,
    options: &TransactionOptions,
    key: &KeyName,
    by: &Attempt,
    until_micros: u64,
) -> Result<bool, Failure> {
    registers.note_contest(key);
    let record = read(registers, &by.transaction.record(), Want::Read).await?;
    match word(record.as_deref(), by, options.mutation) {
        IntentVerdict::Open(Some(_)) => Ok(true),
        // Written down, it is settled the next time that it is met.
        IntentVerdict::Staged(seen, keys) => Ok(is_committed(registers, by, (seen, &keys)).await? == Some(false)),
        IntentVerdict::Decided(fate) => {
            settle(registers, key, by, fate, until_micros).await?;
            Ok(false)
        }
        // Not begun yet; or over and gone, but then the key has been settled (T2a, T2d).
        IntentVerdict::Open(None) => {
            let again = read(registers, key, Want::Read).await?;
            Ok(again.is_some_and(|envelope| envelope.intent.iter().flat_map(Intent::attempts).any(|there| there.is(by))))
        }
    }
}
