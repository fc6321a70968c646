//! T2d: a record goes once nobody can need it.

use futures_util::future::try_join_all;

use super::meet::{TransactionFate, abort, recover, settle};
use super::{Age, Attempt, Standing, TransactionId, TransactionOptions};
use crate::registers::{fresh_request, insist};
use crate::{Act, Change, Envelope, Expect, Failure, Mutation, Registers, Verdict};

/// Looks after a transaction's record: past its window, settles every key once more, and deletes it. One that is still pending then has lost its coordinator, and is aborted first.
/// Whether it is gone.
///
/// # Errors
/// It is not known whether every key is settled. The record stays; try again later.
pub async fn retire(
    registers: &impl Registers,
    options: &TransactionOptions,
    transaction: TransactionId,
    held: &Envelope,
    until_micros: u64,
) -> Result<bool, Failure> {
    let Some(record) = held.transaction() else { return Ok(false) };
    let is_over = registers.now().0 > record.until.0.saturating_add(options.skew_micros);
    if !is_over && !options.breaks(Mutation::RetireEarly) {
        return Ok(false);
    }
    let name = transaction.record();
    let by = Attempt { transaction, nonce: record.nonce, age: Age::OLDEST, until: record.until };
    if record.standing == Standing::Pending {
        // The next look at it finds it decided.
        insist(registers, &name, abort(registers, &by, Some(held.revision), &record.keys), until_micros).await?;
        return Ok(false);
    }
    if record.standing == Standing::Staged {
        recover(registers, &by, (held.revision, &record.keys), until_micros).await?;
        return Ok(false);
    }
    let ended = if record.standing == Standing::Committed { TransactionFate::Committed } else { TransactionFate::Aborted };
    if !options.breaks(Mutation::RetireUnsettled) {
        try_join_all(record.keys.iter().map(|key| settle(registers, key, &by, ended, until_micros))).await?;
    }
    let change = Change { id: fresh_request(registers), expect: Expect::Revision(held.revision), fence: None, act: Act::Delete };
    let verdict = insist(registers, &name, change, until_micros).await?;
    Ok(matches!(verdict, Verdict::Applied { .. }))
}
