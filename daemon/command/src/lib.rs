//! The command layer between the client protocols and the node: typed commands, their results, and the [`Backend`] that executes them.
//!
//! ```text
//!   client --> front end -- ReadCommand WriteCommand TypedWrite LockAcquire WatchCommand ... --> Backend (the node)
//!              (HTTP)    <-- Served Written TypedWritten LockHeld Watching ..., or a Refusal ----+
//!
//!   client --> front end -- RedisBatch --> RedisBackend (the node)
//!              (RESP)    <-- Reply ..., or a Refusal --+
//! ```
//!
//! A front end parses a request, authorizes it, validates it against its [`NamespaceView`], and passes a command to the [`Backend`]. It
//! then encodes the result in its own protocol. This crate has no listener and encodes no responses.
//!
//! The node's other callers use it too: [`admin`] is for the admin API, and [`caches`] for the proxy.
//!
//! The documentation of these types uses the terms of the HTTP API, such as `ETag` and status codes. Every [`Refusal`] except
//! [`Refusal::OutcomeUnknown`] guarantees that nothing was applied.

pub mod admin;
mod cache_aside;
pub mod caches;
mod command;
mod lock;
mod redis;
mod refusal;
mod saga;
mod session;
mod transaction;
mod typed;
mod watch;

pub use command::{
    Backend, FastRead, Fence, IdempotencyKey, InvalidIdempotencyKey, InvalidLevel, Level, ListCommand, ListPage, Listed, Matcher, Mode,
    NamespaceView, Object, Preconditions, ReadCommand, Receipt, Served, Source, WriteCommand, WriteOp, Written, revision_version,
};
pub use lock::{InvalidLockName, LockAcquire, LockHeld, LockName, LockRead, LockRelease, LockRenew, LockState, LockView};
pub use redis::{
    ChannelMessage, Channels, KeyVersion, Mailbox, MemoryUsage, RedisBackend, RedisBatch, RedisDatabase, ReplyBudget, SubscriptionKind,
};
pub use refusal::Refusal;
pub use saga::{
    HttpCall, SagaAct, SagaBegin, SagaId, SagaList, SagaLookup, SagaPage, SagaResponse, SagaState, SagaStep, SagaView, StepResult,
    StepState, StepView,
};
pub use session::{InvalidSessionToken, SessionToken};
pub use transaction::{Condition, KeyRequirement, TransactionAct, TransactionCommand, TransactionDone, TransactionOp, TransactionResult};
pub use typed::{Datum, FieldDatum, RegisterDatum, TypedOp, TypedRead, TypedServed, TypedWrite, TypedWritten, describe_kind};
pub use watch::{
    ChangeKind, QueueOutcome, WatchBounds, WatchCommand, WatchEvent, WatchNotification, WatchReceiver, WatchSender, Watching, watch_queue,
};

/// Plumbing between the node and the listeners. It is unsupported, and may change in any release.
#[doc(hidden)]
pub mod internal {
    pub use crate::cache_aside::{
        CachePut, FillOutcome, FillRelease, FillRequest, FillToken, InvalidFillToken, InvalidateCommand, InvalidationReceipt, MissTime,
        RegionConfirmation,
    };
    pub use crate::redis::channels::SubscriptionChanges;
    pub use crate::redis::memory::{MEMORY_POLL, MemoryBudget, MemoryCharge, UNCHARGED_BYTES};
    pub use crate::redis::refused::{RefusedCommand, RefusedCommands};
    pub use crate::redis::{KeyCounts, KeyListener, KeyStatistics, LockPatterns, StoredChange, events_namespace};
}
