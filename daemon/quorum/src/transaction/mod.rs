//! Transactions over several registers: two-phase commit in which every participant is a quorum, so that no daemon's death leaves anything locked or half done.
//!
//! ```text
//!   request ──> read every key, with a promise for the write that follows
//!           ──> plan: which branch, what each key will hold
//!           ──> lay an intent on every key ── and begin the record, all at once
//!           ──> answer, where the record is staged (T4); else first the record: pending -> committed
//!           ──> settle the intents
//!
//!   whoever meets an intent reads the record: committed: carries it out; aborted: takes it back;
//!       pending: waits, or ends it where it is younger (T3) or where its coordinator is gone (T2)
//! ```
//!
//! # The rules
//! - **T1** A transaction is a [`TransactionId`], from which its record's name follows, with a nonce for each coordinator and an [`Age`]. A key holds one write
//!   intent, or some read intents. Laying and taking back leave the revision alone. *The revision that a write will have is fixed when it is laid*, so that the
//!   client is told its `ETag` with the commit, before anything is settled.
//! - **T1a** An intent is laid only at the revision that was read, where nobody else's is in the way, and within the request's window.
//! - **T1b** When all intents and the record are there, "pending -> committed" is the commit. The intents go only once the record is decided.
//! - **T1c** An intent whose nonce is not its record's is void.
//! - **T1d** "Aborted" is concluded only while the request's window lasts; past it the record may have been deleted, and made again by a visitor.
//! - **T2** Settling names the transaction and the nonce. A record that has been still for a while is aborted by whoever waits for it; so is an absent one, by making it.
//! - **T2a** Reads never wait: of a transaction that is pending they show the value before it.
//! - **T2b** Writes that meet an intent settle it first, or wait. A precondition that fails with and without the intent has failed. *With it alone, or without it alone,
//!   is not enough*: a client that was told of a commit, and writes upon what it wrote, would be refused because of the value before it.
//! - **T2d** A record goes when its request's window is over, and every key was settled once more after that ([`retire`]).
//! - **T4** A transaction without a name is *staged*: its record says so from the beginning, and it is committed as soon as the record and all intents are there, which spares
//!   the commit's round trip. Its coordinator answers then, and writes the commit down afterwards. Everybody else decides by the record alone: whoever wants to end it sees to it
//!   that the intents which are missing are never laid ([`crate::Act::Bar`]), and aborts it; where none is missing it is committed. A reader that finds all of them there writes the
//!   commit down before it shows what it wrote. A coordinator that has not answered may abort its own.
//! - **T3** The older transaction ends the younger; the younger waits, and keeps its record's pulse. Writes of single keys take part, and hold nothing.
//! - **T3a** What is only read is collected twice ([`snapshot`]); an intent that was there in the second time must still be pending afterwards.
//! - **T6** A coordinator may begin from states that it [recalls](crate::Registers::recall): laying checks the revision anyway, and a snapshot needs only a lower bound for its first
//!   collection. A condition on a revision that is past has failed for good ([`is_outdated`]), whatever is under way.
//! - A request that its client has named is looked for under the same name in every region: its tries are numbered, and a later one is begun only when the one before is known
//!   to be aborted, so that at most one of them commits. It always writes a record, even when it only reads, since another try may be under way.

mod coordinator;
mod intent;
mod meet;
mod plan;
mod recall;
mod record;
mod retire;
mod snapshot;

pub use coordinator::{Committed, Rest, TransactionFailure, transact};
pub use intent::{Age, Attempt, Intent, Lay, Settle, TransactionId, settled_max};
pub(crate) use intent::{bar, lay, settle, stand_in_the_way};
pub use meet::{clear, view};
pub use plan::{Condition, Deed, Operation, TransactionRequest};
pub use recall::is_outdated;
pub use record::{Given, KeptAnswer, Standing, TransactionAnswer, TransactionRecord, transactions_namespace};
pub use retire::retire;
pub use snapshot::snapshot;

use crate::{Mutation, Revision};

/// Times of transactions, in microseconds.
#[derive(Debug, Clone, Copy)]
pub struct TransactionOptions {
    /// A record that has been still for so long has lost its coordinator. Several times `pulse_micros` and a write of a key.
    pub patience_micros: u64,
    /// How often a coordinator that has to wait writes its record again.
    pub pulse_micros: u64,
    /// How often a record is looked at that is waited for.
    pub pause_micros: u64,
    /// What two clocks may differ by.
    pub skew_micros: u64,
    /// Whether the coordinator gives up as busy when others are in its way, since the request can go to an arbiter (T6).
    pub yields: bool,
    /// A rule that is broken on purpose. `None` in every real daemon.
    #[doc(hidden)]
    pub mutation: Option<Mutation>,
}

impl Default for TransactionOptions {
    fn default() -> Self {
        Self { patience_micros: 600_000, pulse_micros: 200_000, pause_micros: 50_000, skew_micros: 500_000, yields: false, mutation: None }
    }
}

impl TransactionOptions {
    fn breaks(&self, mutation: Mutation) -> bool {
        self.mutation == Some(mutation)
    }

    /// Whether an intent is taken back without its record being decided first.
    fn breaks_for(&self, record: Option<Revision>) -> bool {
        self.breaks(if record.is_some() { Mutation::SettlePending } else { Mutation::SettleUnbegun })
    }
}
