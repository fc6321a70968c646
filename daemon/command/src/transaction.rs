//! Transactions: if-then-else over any keys of strong namespaces (rules T1 to T4).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{Key, Namespace, Version};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::command::{Fence, IdempotencyKey, Object, Receipt};
use crate::session::SessionToken;

/// What a [`Condition`] requires of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyRequirement {
    /// The key has this version, in the form of [`crate::revision_version`]. `None` represents an `ETag` that no strong key can have, and
    /// never holds.
    Version(Option<Version>),
    /// The key is absent.
    Absent,
    /// The key exists, in any version.
    Exists,
}

/// One comparison of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The namespace, which was strong when the command was created.
    pub ns: Namespace,
    /// The key.
    pub key: Key,
    /// What must hold for it.
    pub demand: KeyRequirement,
}

/// What an operation does to its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionAct {
    /// Reads it.
    Get,
    /// Sets its value.
    Put {
        /// The bytes.
        value: Bytes,
        /// The value's content type.
        content_type: Option<Arc<str>>,
        /// The TTL, with the namespace's default and maximum applied. It is at least 1 ms. With `None`, the value does not expire.
        ttl: Option<Duration>,
    },
    /// Removes it. It is not an error if it is absent.
    Delete,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionOp {
    /// The namespace, which was strong when the command was created.
    pub ns: Namespace,
    /// The key.
    pub key: Key,
    /// What to do.
    pub act: TransactionAct,
}

/// A transaction. If all conditions hold it executes `then`, and otherwise `or_else`. A branch is applied atomically.
///
/// A branch's operations are in the client's order, and write no key twice. A get after a put of the same key returns the new value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionCommand {
    /// The conditions, which must all hold. If there are none, `then` is executed.
    pub conditions: Vec<Condition>,
    /// The operations for when every condition holds.
    pub then: Vec<TransactionOp>,
    /// The operations for when one does not.
    pub or_else: Vec<TransactionOp>,
    /// The lock that must still be held, for every write of the branch that runs.
    pub fence: Option<Fence>,
    /// The client's identifier for this transaction. A retry is applied only once, and returns the first result.
    pub idempotency_key: Option<IdempotencyKey>,
    /// As [`crate::WriteCommand::fingerprint`].
    pub fingerprint: u128,
    /// The client's session token (rule E9).
    pub session: Option<SessionToken>,
    /// When the request times out, as for [`crate::WriteCommand::deadline`].
    pub deadline: Instant,
}

/// The result of one operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransactionResult {
    /// The value that was read, or `None` if the key is absent.
    Got(Option<Object>),
    /// The key's new version.
    Put(Version),
    /// The key is absent now.
    Deleted,
}

/// The result of a transaction that was executed, by this request or an earlier attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionDone {
    /// Whether every condition held, so that `then` was executed.
    pub committed: bool,
    /// One result per operation of the executed branch, in order.
    pub results: Vec<TransactionResult>,
    /// The response's guarantees.
    pub receipt: Receipt,
    /// Whether this replays the result of an earlier request with the same `Idempotency-Key`.
    pub repeated: bool,
}
