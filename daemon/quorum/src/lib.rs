//! The protocol for strong (linearizable) keys. Each key is a leaderless Paxos register, replicated on the replicas of its slot (CASPaxos:
//! Rystsov, "CASPaxos: Replicated State Machines without logs", 2018, arXiv 1802.07000). A replica set can change while reads and writes
//! continue.
//!
//! ```text
//!   Proposal ─────────> Proposer ──Request──> Acceptor ──Row──> disk (group commit)
//!                          ^  │                  │                   │
//!                          │  └──> Done          └── held until <────┘ synced
//!                          └─────────Answer──────────┘
//!
//!   council: Configuration 2e -> 2e+1 ──> Mover ──> Certified ──> council: 2e+1 -> 2e+2       (a slot changes its replicas)
//!   tombstones past the retry window  ──> Collector ──> erased at every replica                (garbage collection)
//!   round-trip times                  ──> Estimates  ──> propose here, or at the owner
//! ```
//!
//! Locks, transactions and sagas are async procedures that run register operations through the [`Registers`] trait:
//!
//! ```text
//!   lock         sessions, wait queues, fencing tokens: acquire, renew, release, evict_when_silent       L1 to L6
//!   transaction  intents on keys and a commit record: transact, clear, view, snapshot, retire            T1 to T4
//!   saga         steps and their compensating actions                                                    T5
//! ```
//!
//! The inputs are operations, messages, timer events, seeds, the time, the council's configurations and disk sync notifications. The
//! outputs are messages, rows to write, timers and outcomes. This crate reads no clock, generates no randomness, and uses no socket or
//! file. Every message is validated against the state, and none can cause a panic.
//!
//! # Terms
//! - A *register* is the whole replicated state of a key ([`Envelope`]). An acceptor's *record* is a register with its ballot
//!   ([`Accepted`]).
//! - A register's *ring* lists the requests that it recently applied, so that retries are deduplicated.
//! - A slot's *floor* is a ballot counter. Acceptors reject every ballot at or below it, which makes it safe to erase tombstones.
//! - An *identity round* is a Paxos round that proposes the unchanged value in order to confirm it.
//! - A key is *warm* at a proposer that already holds a quorum's promise for its next write, and can skip the prepare.
//! - A *grant* is the same shortcut for the first write of a key, derived from one promise for the whole slot.
//! - A [`Request`] carries its body in `ask`. The response is an [`Answer`], which carries its body in `told`.
//! - A [`Proposal`] has the operation in `want`, and records in `left` whether an accept for it may have been sent.
//! - A [`Mutation`] is a bug that tests plant, to show that the checkers detect it.
//!
//! # Rules
//! A slot is in phase 2e = STABLE(e), with one replica set R_e, or in phase 2e + 1 = JOINT(e, e + 1), with two.
//!
//! - **Q1** A quorum is a majority of R_e and, in JOINT, also of R_{e+1}. This applies to prepares, accepts and reads
//!   ([`Configuration::is_quorum`]).
//! - **Q2** A [`Ballot`] is (counter, proposer, incarnation). Its counter exceeds every counter, floor and revision seen. It never carries
//!   two values.
//! - **Q3** [`SlotState`] and [`KeyState`] are durable before any response that depends on them is sent. A failed sync ends the process.
//! - **Q4** Every message carries its [`Scope`]. An acceptor rejects a past phase or a different placement table, and rejects everything if
//!   it is not a member. It first fetches a later phase from the council and adopts it durably. A replica that joins without continuous
//!   membership starts empty.
//! - **Q5** Prepare(b) is rejected if b is at or below the floor, the promise or the accepted ballot. Otherwise b is promised.
//! - **Q6** Accept(b, v, next) is rejected if b is at or below the floor, or below the promise or the accepted ballot. A duplicate of the
//!   accepted ballot can only raise the promise to `next`, and the response says whether it did. *A duplicate is acknowledged regardless of
//!   later promises.* The reason is that a read that overlaps a write sends its write-back to replicas that have meanwhile accepted that
//!   write and promised the next ballot to its proposer. If they rejected it, the read would need an identity round, which conflicts with
//!   every writer.
//! - **Q7** A write prepares at a quorum, takes the value of the highest accepted ballot, looks up its request id, applies the change, gets
//!   a quorum to accept, and responds. A write that changes nothing is a read, and is confirmed before the response. *If the request may be
//!   a retry, a rejection is confirmed only by proposing.* An accept from the earlier attempt may remain on an acceptor outside this
//!   quorum, and a later round could choose it after the client was told of the rejection ([`Proposal::is_repeat`]).
//! - **Q8** If a quorum also promised `next`, the same proposer's next write skips the prepare. A rejection, a restart or a phase change
//!   discards that promise.
//! - **Q9** A read takes no promise. It completes when a quorum reports the same ballot. Otherwise it writes the highest record back under
//!   that record's ballot, and after a few rejections it becomes an identity round. An unconfirmed value is never returned.
//! - **Q10** A write that fails after an accept was sent reports [`Failure::OutcomeUnknown`]. [`Failure::NothingHappened`] is reported only
//!   if no accept was sent ([`AcceptSent`]), either by this daemon or by one that the operation was forwarded to ([`Proposal::lost`]). The
//!   outcome is also unknown if a request whose accept was sent is retried too late to be looked up.
//! - **Q11** A register remembers applied requests for their retry window plus the clock skew. It rejects a request if the ring is full, if
//!   the request is past its window, or if a different request used the same nonce ([`RequestId::print`]).
//! - **Q12** A write is proposed locally or at the owner, whichever is estimated to be faster ([`Estimates::cheapest`]).
//! - **Q13** Queued writes of a key are batched into one round. Back-off is uniform in [0, round trip x 2^k]. After two lost rounds (one
//!   for a read), the proposer gives the operation up ([`Output::HandOver`]), and the node forwards it to the slot's owner.
//! - **Q14** A slot moves by sealing, listing, certified copies and identity rounds, and any daemon may repeat any step ([`Mover`]). A copy
//!   carries the highest promises and the floor that the sealed majority reported. Only the key's own promise can reject it.
//! - **Q15** A daemon that lost its disk is a different [`Member`].
//! - **Q16** A tombstone is erased once no retry can need it, all replicas hold it, and all have a floor above every number seen
//!   ([`Collector`]). A key that has only a promise is erased in the same way. An expired value first becomes a tombstone
//!   ([`Act::Expire`]).
//! - **Q18** A slot promise grants each key of the slot once, within one phase and one incarnation ([`Proposer::acquire`]). Slot ballots
//!   have odd counters and key ballots have even ones, so the two never collide.
//! - **Q21** A namespace may have replica sets of its own ([`SlotTables`]). The rules apply to each table separately, but the tables of a
//!   slot share its phase, and at each acceptor its floor and promise. Only keys of the default table are granted.
//!
//! Q17 (reads from local copies) needs nothing from this crate. Q23 to Q27 (read leases) are in the module `read_lease`.
//!
//! To measure the protocol's CPU cost on one core, without network or disk, run `cargo run --release -p isochrone-quorum --example writes`.
//!
//! The rules for locks, transactions and sagas are listed in their modules, and are also cited by number.
//!
//! # Tests
//! `tests/quorum/checker` runs this code in seeded simulations with slot moves, retries, crashes that lose unsynced data, a lost disk,
//! garbage collection and slot promises. It checks that each key is linearizable, that revisions and fences only grow, that a write
//! reported as not applied is never applied, and that every operation completes once the faults stop. Disabling a rule must make a test
//! fail: a random history where that suffices, and a scripted one otherwise.
//!
//! `tests/quorum/model` uses a model checker to try every interleaving of messages, timeouts and a move for two clients, within small
//! bounds.
//!
//! `tests/quorum/procedures` runs locks, transactions and sagas over atomic registers, with drifting clocks and daemons that crash at any
//! step. It looks for dependency cycles among transactions, two simultaneous lock holders, and saga steps that ran twice.
//!
//! To run more than the default 2,000 seeds:
//!
//! ```text
//! SEEDS=2000..5000000 cargo test --release -p isochrone-quorum random_histories
//! ```

mod acceptor;
mod ballot;
mod change;
mod collector;
mod configuration;
mod deprecated;
mod envelope;
mod lock;
mod message;
mod mover;
mod mutation;
mod proposer;
mod read_lease;
mod registers;
mod route;
mod saga;
mod tables;
mod transaction;

pub use acceptor::{Acceptor, AcceptorOptions, Effects, Row, SlotState, View, WriteSequence};
pub use ballot::{Ballot, Member, Phase, ProposerId, TableHash};
pub use change::{Act, Bounds, Change, DecisionContext, Expect, Fence, Refusal, Verdict, decide};
pub use collector::{COLLECTION_KEYS_MAX, CollectOutput, Collector, CollectorOptions};
pub use configuration::{Configuration, InvalidMove, Replica, Scope, Votes};
#[allow(deprecated)]
pub use deprecated::{Ask, Asker, Because, Course, Deed, Driven, Given, Lay, Left, Place, Rest, Setting, Told, Want, Way, Wish};
pub use envelope::{
    Accepted, Answered, Content, Effect, Envelope, Guard, KeyName, KeyState, RequestId, Revision, Token, Value, accepted_ballot,
};
pub use lock::{
    Grant, Holder, Lock, LockAct, LockOptions, LockRequest, NotGranted, Party, Session, SessionAct, SessionId, abandon, acquire,
    acquire_on_time, evict_when_silent, lock_register, locks_namespace, release, renew, sessions_namespace,
};
pub use message::{AcceptorRequest, AcceptorResponse, Answer, Nack, Request, Requester, RoundId, Tag, Why};
pub use mover::{MoveOutput, MoveProgress, Mover, MoverOptions};
#[doc(hidden)]
pub use mutation::Mutation;
pub use proposer::{
    AcceptSent, Began, Failure, FailureReason, OperationId, OperationStats, Outcome, Output, Proposal, ProposalKind, Proposer,
    ProposerOptions, Timer, transfer_micros,
};
pub use registers::Registers;
pub use route::{Choice, Estimates, QUORUM_MICROS, WriteRoute, nearest_quorum_micros};
pub use saga::{
    DriveOutcome, Saga, SagaAct, SagaId, SagaOptions, SagaStanding, SagaStep, StepOutcome, StepRequest, StepStanding, StepWay, Steps,
    begin_saga, cancel_saga, drive_saga, look_at_saga, sagas_namespace,
};
pub use tables::{OwnTables, SlotTables, id_in_namespace};
pub use transaction::{
    ActionResult, Age, Attempt, Committed, Condition, Intent, KeptAnswer, Operation, PendingCleanup, PlaceIntent, Settle, Standing,
    TransactionAction, TransactionAnswer, TransactionFailure, TransactionId, TransactionOptions, TransactionRecord, TransactionRequest,
    clear, is_outdated, retire, settled_max, snapshot, transact, transactions_namespace, view,
};

/// What only the other crates of the daemon use. It may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::read_lease::{
        HolderClock, HolderOptions, LEASED_VALUE_BYTES_MAX, LeaseEffects, LeaseHolder, LeaseId, LeaseLimits, LeaseRequest, LeaseResponse,
        LeasedValue, RENEW_MICROS, TERM_MICROS, TermExtension, TermId, UnparkedRequest,
    };
}
