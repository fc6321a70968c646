//! Transactions over several registers. They use two-phase commit in which every participant is a quorum, so a daemon crash leaves nothing
//! locked or half applied.
//!
//! A transaction *places* an intent on each key ([`PlaceIntent`]). Once its record is decided, each intent is *resolved* ([`Settle`]):
//! applied if the transaction committed, and discarded if it aborted.
//!
//! ```text
//!   request ──> read every key, with a promise for the write that follows
//!           ──> plan: which branch, what each key will hold
//!           ──> place an intent on every key ── and create the record, all concurrently
//!           ──> respond if the record is staged (T4); otherwise first change the record: pending -> committed
//!           ──> resolve the intents
//!
//!   an operation that finds an intent reads its record. committed: apply the intent; aborted: discard it;
//!       pending: wait, or abort that transaction if it is younger (T3) or its coordinator is gone (T2)
//! ```
//!
//! # Rules
//! - **T1** A transaction has a [`TransactionId`], which determines its record's key, a nonce for each coordinator, and an [`Age`]. A key
//!   holds one write intent or several read intents. Placing or discarding an intent does not change the revision. *A write's future
//!   revision is fixed when its intent is placed*, so the client gets its `ETag` with the commit, before any intent is resolved.
//! - **T1a** An intent is placed only at the revision that was read, if no other intent conflicts, and within the request's window.
//! - **T1b** Once all intents and the record exist, changing the record from pending to committed is the commit point. Intents are removed
//!   only after the record is decided.
//! - **T1c** An intent is void if its nonce differs from its record's.
//! - **T1d** "Aborted" is concluded only within the request's window. After it, the record may have been deleted and then recreated by an
//!   operation that found a leftover intent.
//! - **T2** A resolve request names the transaction and the nonce. A waiter aborts a record that has had no heartbeat for a while. It
//!   aborts a missing record by creating it as aborted.
//! - **T2a** Reads never wait. While a transaction is pending, they return the previous value.
//! - **T2b** A write that finds an intent resolves it first, or waits. Its precondition fails immediately only if it fails both with and
//!   without the intent. *Checking only one of the two is not enough*: a client that learned of a commit and makes a write conditional on
//!   it would be rejected because of the previous value.
//! - **T2d** A record is deleted after its request's window has passed and a read of each key has found no intent of it ([`retire`]).
//! - **T4** A transaction without an idempotency key creates its record as *staged*. It is committed as soon as the record and all intents
//!   exist, which saves the commit's round trip. Its coordinator responds at that point, and records the commit afterwards. Every other
//!   daemon decides only by the record. To end the transaction, it prevents the missing intents from being placed ([`crate::Act::Bar`]) and
//!   aborts the record, or commits the record if none is missing. A reader that finds all intents records the commit before it returns the
//!   new value. A coordinator that has not yet responded may abort its own transaction.
//! - **T3** Conflicts use wound-wait: the older transaction aborts the younger, and the younger waits while it heartbeats its record.
//!   Single-key writes take part, but hold no intents.
//! - **T3a** A read-only transaction reads its keys twice ([`snapshot`]). An intent seen in the second read must still be pending
//!   afterwards.
//! - **T6** A coordinator may start from [cached states](crate::Registers::recall). Placing an intent checks the revision anyway, and a
//!   snapshot's first read needs only a lower bound. A condition on a past revision has failed permanently ([`is_outdated`]), regardless of
//!   transactions in flight.
//! - **T7** A daemon starts the next transaction on a key once the previous one's [commit is recorded](PendingCleanup::record). It may
//!   [defer](crate::Proposer::submit_deferred) resolving the previous intent, so that it shares a round with placing the next. Writers
//!   do not wait for a snapshot whose only read is already sent.
//! - A request with an idempotency key maps to the same records in every region. Its attempts are numbered, and each starts only when the
//!   previous one is known to be aborted, so at most one commits. It always writes a record, even if it is read-only, because another
//!   attempt may be in flight.

mod coordinator;
mod intent;
mod plan;
mod recall;
mod record;
mod resolve;
mod retire;
mod snapshot;

pub use coordinator::{Committed, PendingCleanup, TransactionFailure, transact};
pub use intent::{Age, Attempt, Intent, PlaceIntent, Settle, TransactionId, settled_max};
pub(crate) use intent::{check_intent_conflict, forbid_intent, place_intent, settle};
pub use plan::{Condition, Operation, TransactionAction, TransactionRequest};
pub use recall::is_outdated;
pub use record::{ActionResult, KeptAnswer, Standing, TransactionAnswer, TransactionRecord, transactions_namespace};
pub use resolve::{clear, view};
pub use retire::retire;
pub use snapshot::snapshot;

use crate::{Mutation, Revision};

/// Settings of transactions. Times are in microseconds.
#[derive(Debug, Clone, Copy)]
pub struct TransactionOptions {
    /// A record that is unchanged for this long has lost its coordinator. It should be several times `pulse_micros` plus the time of a
    /// write.
    pub patience_micros: u64,
    /// The interval at which a waiting coordinator rewrites its record as a heartbeat.
    pub pulse_micros: u64,
    /// The interval at which a waiter polls another transaction's record.
    pub pause_micros: u64,
    /// The maximum difference between two clocks.
    pub skew_micros: u64,
    /// Whether the coordinator fails as busy on contention, so that the request can be forwarded to an arbiter (T6).
    pub yields: bool,
    /// A planted bug, for tests. Always `None` in production.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

impl Default for TransactionOptions {
    fn default() -> Self {
        Self { patience_micros: 600_000, pulse_micros: 200_000, pause_micros: 50_000, skew_micros: 500_000, yields: false, mutation: None }
    }
}

impl TransactionOptions {
    fn has_planted_bug(&self, mutation: Mutation) -> bool {
        mutation.is_planted(self.mutation)
    }

    /// Whether a planted bug discards an intent without deciding its record first.
    fn discards_undecided_intent(&self, record: Option<Revision>) -> bool {
        self.has_planted_bug(if record.is_some() { Mutation::SettlePending } else { Mutation::SettleUnbegun })
    }
}
