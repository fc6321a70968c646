//! Garbage collection of transaction records (T2d).

use futures_util::future::try_join_all;

use super::resolve::{CommitDecision, abort, recover, settle};
use super::{Age, Attempt, Intent, Standing, TransactionId, TransactionOptions};
use crate::registers::{fresh_request, read, write_with_retry};
use crate::{Act, Change, Envelope, Expect, Failure, KeyName, Mutation, ProposalKind, Registers, Verdict};

/// Deletes a transaction's record after its window, once none of its keys has its intent. A record that is still pending by then has lost
/// its coordinator, and is aborted first. Returns whether the record was deleted.
///
/// # Errors
/// Some keys may be unresolved. The record is kept, and the caller should retry later.
pub async fn retire(
    registers: &impl Registers,
    options: &TransactionOptions,
    transaction: TransactionId,
    held: &Envelope,
    until_micros: u64,
) -> Result<bool, Failure> {
    let Some(record) = held.transaction() else { return Ok(false) };
    let is_over = registers.now().0 > record.until.0.saturating_add(options.skew_micros);
    if !is_over && !options.has_planted_bug(Mutation::RetireEarly) {
        return Ok(false);
    }
    let name = transaction.record();
    let by = Attempt { transaction, nonce: record.nonce, age: Age::OLDEST, until: record.until };
    if record.standing == Standing::Pending {
        // The next call finds it decided.
        write_with_retry(registers, &name, abort(registers, &by, Some(held.revision), &record.keys), until_micros).await?;
        return Ok(false);
    }
    if record.standing == Standing::Staged {
        recover(registers, &by, (held.revision, &record.keys), until_micros).await?;
        return Ok(false);
    }
    let ended = if record.standing == Standing::Committed { CommitDecision::Committed } else { CommitDecision::Aborted };
    if !options.has_planted_bug(Mutation::RetireUnsettled) {
        try_join_all(record.keys.iter().map(|key| settle_if_present(registers, key, &by, ended, until_micros))).await?;
    }
    let change = Change { id: fresh_request(registers), expect: Expect::Revision(held.revision), fence: None, act: Act::Delete };
    let verdict = write_with_retry(registers, &name, change, until_micros).await?;
    Ok(matches!(verdict, Verdict::Applied { .. }))
}

/// Resolves an attempt's intent if a read finds it, which is rare. Writing every key would take the promises of busy keys from the daemon
/// that writes them (Q8).
async fn settle_if_present(
    registers: &impl Registers,
    key: &KeyName,
    by: &Attempt,
    decision: CommitDecision,
    until_micros: u64,
) -> Result<(), Failure> {
    let held = read(registers, key, ProposalKind::Read).await?;
    let is_present = held.iter().filter_map(|held| held.intent.as_ref()).flat_map(Intent::attempts).any(|there| there.is(by));
    if is_present { settle(registers, key, by, decision, until_micros).await } else { Ok(()) }
}
