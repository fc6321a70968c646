//! The errors that a command can fail with.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::{Namespace, Version};
use serde::{Deserialize, Serialize};

use crate::command::Receipt;

/// Why a command failed. Each message says what to do, and becomes the problem's `detail`.
///
/// Every variant except [`Refusal::OutcomeUnknown`] guarantees that nothing was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// 404: no namespace of that name.
    #[error("there is no namespace `{0}`; declare it in the cluster file and apply it with `isochrone apply`")]
    NoSuchNamespace(Namespace),
    /// 409: the namespace's mode does not support the request.
    #[error("{asked} is not possible in namespace `{ns}`; a namespace with {allowed_by} would allow it")]
    WrongMode {
        /// The namespace.
        ns: Namespace,
        /// What the request wants, as a noun phrase: `a conditional write`.
        asked: Cow<'static, str>,
        /// The namespace setting that would allow it: `mode = "strong"`.
        allowed_by: Cow<'static, str>,
    },
    /// 412: `If-Match`, `If-None-Match` failed.
    #[error("precondition failed: {}", current_text(.current.as_ref()))]
    PreconditionFailed {
        /// The key's current version, or `None` if it is absent.
        current: Option<Version>,
        /// The receipt of the read that evaluated the precondition. `None` if the response gets its receipt elsewhere.
        receipt: Option<Box<Receipt>>,
    },
    /// 412: the token is not that of the lock's holder, or a later holder has written this key (rule L5).
    #[error("the fencing token {token} for the lock `{}` is stale: {}; acquire the lock again, and read before you write", lock.escape_debug(), holder_text(*newer))]
    FenceStale {
        /// The lock's name.
        lock: Arc<str>,
        /// The token that the write carried.
        token: u64,
        /// The holder's token, or the highest that the key has seen for that lock. `None` if the lock is not held.
        newer: Option<u64>,
    },
    /// 412: the key has no record of that lock, and may have discarded tokens up to `floor` (rule L5).
    #[error(
        "the fencing token {token} for the lock `{}` is not above {floor}, and this key has discarded its record of tokens up to that number; raise the lock's token by renewing the lock with `\"above\": {floor}`, then retry the write with the new token",
        lock.escape_debug()
    )]
    FenceBelowFloor {
        /// The lock's name.
        lock: Arc<str>,
        /// The token that the write carried.
        token: u64,
        /// The highest token that may have been discarded.
        floor: u64,
    },
    /// 429: the key's history of completed requests is full. Each entry is kept for as long as a retry may arrive (rule Q11).
    #[error(
        "this key's history already holds the maximum of {max} recent writes (`strong.ring`); retry later, or spread the writes over more keys"
    )]
    RingFull {
        /// The limit.
        max: u64,
        /// When to try again.
        retry_after: Duration,
    },
    /// 429: the counter's history of requests is full. Each entry is kept for as long as a retry may arrive (rule E5).
    #[error(
        "this counter's history already holds the maximum of {max} requests with an Idempotency-Key (`limits.counter_requests`); retry later, or spread the requests over more counters"
    )]
    CounterFull {
        /// The limit.
        max: u64,
        /// When to try again.
        retry_after: Duration,
    },
    /// 429: the key already records tokens for the maximum number of locks (rule L5).
    #[error(
        "this key already records fencing tokens for the maximum of {max} locks (`strong.fences`); write it under one of those locks, or use another key"
    )]
    FencesFull {
        /// The limit.
        max: u64,
        /// When to try again.
        retry_after: Duration,
    },
    /// 413: larger than the namespace or the node allows. Nothing was stored.
    #[error("the value is larger than the limit of {bytes_max} bytes (`limits.value_bytes`, and the namespace's `value_bytes`)")]
    ValueTooLarge {
        /// The limit, in bytes.
        bytes_max: u64,
    },
    /// 422: the same `Idempotency-Key` came with another request (draft-ietf-httpapi-idempotency-key-header, section 2.7).
    #[error("this Idempotency-Key was used for a different request; use a new one for each new write")]
    IdempotencyKeyReused,
    /// 409: the request with that `Idempotency-Key` is still in flight (same draft, same section).
    #[error("the first request with this Idempotency-Key is still in progress; retry shortly")]
    IdempotencyKeyInUse {
        /// When to try again.
        retry_after: Duration,
    },
    /// 507: the storage for durable data is used up (rule E11). Reads continue.
    #[error("the store is full: {detail}")]
    StoreFull {
        /// Which limit was reached, and what to do.
        detail: Cow<'static, str>,
    },
    /// 503: no replica that could serve the request was reachable.
    #[error("no replica of this key could be reached: {detail}")]
    NoReplica {
        /// The replicas that were tried, and their errors.
        detail: Cow<'static, str>,
    },
    /// 503: fewer than a majority of the replicas responded. Nothing was applied.
    #[error("a majority of this key's replicas could not be reached: {detail}; nothing was applied")]
    NoQuorum {
        /// The replicas that were tried, and their errors.
        detail: Cow<'static, str>,
    },
    /// 504: the write may or may not be applied.
    #[error("it is not known whether the write was applied: {detail}; retry with the same Idempotency-Key")]
    OutcomeUnknown {
        /// What went wrong.
        detail: Cow<'static, str>,
    },
    /// 503: the request timed out before anything was applied.
    #[error("the request timed out; nothing was applied")]
    DeadlineBefore,
    /// 503: this daemon's clock is too far from the others' (rule E4), so it rejects writes.
    #[error(
        "this daemon's clock is {off_ms} ms off the cluster's, and the limit is {max_ms} ms; try another daemon, and check this one's time synchronization"
    )]
    ClockSkew {
        /// The offset in milliseconds. It is positive if this clock is ahead.
        off_ms: i64,
        /// The limit, in milliseconds.
        max_ms: u64,
    },
    /// 429: a queue of this daemon is full.
    #[error("this daemon is overloaded ({queue}); retry shortly")]
    Overloaded {
        /// Which queue.
        queue: Cow<'static, str>,
        /// When to try again.
        retry_after: Duration,
    },
    /// 503: the daemon has not joined its cluster yet, or is leaving.
    #[error("this daemon is not ready: {detail}; try another daemon, or retry shortly")]
    NotReady {
        /// What it waits for.
        detail: Cow<'static, str>,
    },
    /// 501: the API defines the feature, but this version does not implement it.
    #[error("{what} is not implemented in this version; {instead}")]
    NotBuilt {
        /// The requested feature, as a noun phrase: `a counter`.
        what: Cow<'static, str>,
        /// An alternative, as the final clause of the message.
        instead: Cow<'static, str>,
    },
    /// 500: an internal error, such as a record on disk that fails its checksum. It has been logged.
    #[error("internal error: {detail}; see the daemon's log")]
    Internal {
        /// What went wrong.
        detail: Cow<'static, str>,
    },
    /// 400: the session token is corrupt, from another cluster, or from the future (rule E9).
    #[error("invalid Isochrone-Session token: {detail}; omit it to start a new session")]
    SessionTokenInvalid {
        /// What is wrong with it.
        detail: Cow<'static, str>,
    },
    /// 400: a watch's cursor is corrupt, or from another cluster or namespace.
    #[error("cannot resume the watch from this cursor: {detail}")]
    CursorInvalid {
        /// What is wrong with it, and what to do.
        detail: Cow<'static, str>,
    },
    /// 503: neither this daemon nor a reachable replica has all the writes that the session token covers (rule E9).
    #[error("this daemon has not caught up with the session: {detail}; nothing was applied")]
    SessionNotCaughtUp {
        /// What is missing, and which replicas were tried.
        detail: Cow<'static, str>,
        /// When to try again.
        retry_after: Duration,
    },
    /// 413: a set, map or register would exceed its size limit (rule E12). Nothing was applied.
    #[error("a key may hold at most {max} {what}; nothing was applied")]
    TooMany {
        /// What the limit counts, in the plural: `members`, `fields`, `concurrent values`.
        what: Cow<'static, str>,
        /// The limit.
        max: u64,
    },
    /// 413: a set member or map field is too long.
    #[error("a set member or map field may have at most {bytes_max} bytes; nothing was applied")]
    MemberTooLong {
        /// The limit, in bytes.
        bytes_max: u64,
    },
    /// 409: the counter would overflow 64 bits. Nothing was applied.
    #[error("the counter would overflow its 64-bit range, {} to {}; nothing was applied", i64::MIN, i64::MAX)]
    CounterOverflow,
    /// 409: `set` was used on a map's counter field, or `add` on a value field.
    #[error("the map field `{}` has the wrong type: `set` needs a value and `add` needs a counter; to change its type, remove the field first", field.escape_debug())]
    FieldType {
        /// The field.
        field: String,
    },
    /// 400: no daemon issued this register context for this key.
    #[error("the context was not issued for this key; read the register and use the `context` in the response, or omit it")]
    ContextUnknown,
    /// 503: a remove deletes what it has observed (rule E5), and no state of the key was available.
    #[error("a remove needs the key's state, which is unavailable: {detail}; nothing was applied")]
    NothingToObserve {
        /// The replicas that were tried, and their errors.
        detail: Cow<'static, str>,
    },
    /// 503: the only available copy is staler than the namespace allows (rule E10).
    #[error("the local copy may be {age_ms} ms old, and this namespace's `max_staleness` is {max_ms} ms; no replica could be reached")]
    TooStale {
        /// How old it may be, in milliseconds.
        age_ms: u64,
        /// The namespace's `max_staleness`, in milliseconds.
        max_ms: u64,
    },
    /// 409: another client holds the lock.
    #[error(
        "the lock `{}` is held by `{}` (token {token}); retry when its lease expires, or queue for it with `wait_ms`",
        name.escape_debug(), owner.escape_debug()
    )]
    LockHeld {
        /// The lock's name.
        name: Arc<str>,
        /// The label that the holder gave itself.
        owner: Arc<str>,
        /// The holder's fencing token.
        token: u64,
        /// What is left of the holder's lease, unless it is renewed.
        retry_after: Duration,
    },
    /// 412: the lease has expired, was released, or never belonged to this lock (rule L2).
    #[error("the lease does not hold the lock `{}`; stop the work that the lock protects, and acquire it again", name.escape_debug())]
    LeaseLost {
        /// The lock's name.
        name: Arc<str>,
    },
    /// 429: the lock's queue is full (rule L6).
    #[error("the maximum of {max} clients are already waiting for this lock (`locks.queue_max`); retry later")]
    LockQueueFull {
        /// The maximum number of waiters.
        max: u64,
        /// When to try again.
        retry_after: Duration,
    },
    /// 503: conflicting operations blocked the transaction until it timed out (rule T3). Nothing was applied.
    #[error("the transaction conflicted with other transactions or writes on the same keys: {detail}; nothing was applied")]
    TransactionConflict {
        /// What blocked it, and on which key.
        detail: Cow<'static, str>,
        /// When to try again.
        retry_after: Duration,
    },
    /// 413: the transaction exceeds a size limit. Nothing was applied.
    #[error("a transaction may have at most {max} {what} (`{setting}`); nothing was applied")]
    TransactionTooLarge {
        /// What the limit counts, in the plural: `keys`, `bytes of values`.
        what: Cow<'static, str>,
        /// The limit.
        max: u64,
        /// The setting for the limit: `transactions.keys_max`.
        setting: Cow<'static, str>,
    },
    /// 413: the saga exceeds a size limit. It was not started.
    #[error("a saga may have at most {max} {what} (`{setting}`); the saga was not started")]
    SagaTooLarge {
        /// What the limit counts, in the plural: `steps`, `bytes`.
        what: Cow<'static, str>,
        /// The limit.
        max: u64,
        /// The setting for the limit: `sagas.steps_max`.
        setting: Cow<'static, str>,
    },
}

impl Refusal {
    /// Attaches `receipt` to a failed precondition. Other errors are returned unchanged.
    #[must_use]
    pub fn resting_on(self, receipt: &Receipt) -> Self {
        match self {
            Self::PreconditionFailed { current, .. } => Self::PreconditionFailed { current, receipt: Some(Box::new(receipt.clone())) },
            other => other,
        }
    }
}

fn current_text(current: Option<&Version>) -> String {
    match current {
        Some(version) => format!("the key's ETag is now \"{version}\""),
        None => "the key is absent".to_owned(),
    }
}

fn holder_text(newer: Option<u64>) -> String {
    newer.map_or_else(|| "the lock is not held".to_owned(), |newer| format!("the current token is {newer}"))
}
