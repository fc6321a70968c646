//! Commands and results for typed keys: counters, sets, maps and registers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, WallMicros};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::command::{IdempotencyKey, Level, Receipt, Source};
use crate::session::SessionToken;

/// A read of one typed key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TypedRead {
    /// The namespace, which was eventual when the command was created.
    pub ns: Namespace,
    /// The key's type. It is never [`Kind::Value`].
    pub kind: Kind,
    /// The key.
    pub key: Key,
    /// The requested level, or the namespace's default.
    pub level: Level,
    /// The client's session token (rule E9). The result is at least as new.
    pub session: Option<SessionToken>,
    /// When the request times out.
    pub deadline: Instant,
}

/// An update of one typed key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TypedWrite {
    /// The namespace, which was eventual when the command was created.
    pub ns: Namespace,
    /// The key. Its type is that of `op`.
    pub key: Key,
    /// What to do.
    pub op: TypedOp,
    /// The TTL, with the namespace's default and maximum applied. It is at least 1 ms. With `None`, the key does not expire. Among several
    /// writes, the backend lets the longest win (rule E8).
    pub ttl: Option<Duration>,
    /// The client's identifier for this update. A retry in any region is applied only once.
    pub idempotency_key: Option<IdempotencyKey>,
    /// xxh3-128 of everything in the request that defines the operation, or 0 without an `idempotency_key`. A different fingerprint with
    /// the same key is [`crate::Refusal::IdempotencyKeyReused`].
    pub fingerprint: u128,
    /// The requested level, or the namespace's default.
    pub level: Level,
    /// The client's session token (rule E9). The update is ordered after everything that it covers.
    pub session: Option<SessionToken>,
    /// When the request times out, as for [`crate::WriteCommand::deadline`].
    pub deadline: Instant,
}

/// An update. Each list is in byte order, and a member or field appears only once across the lists of an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TypedOp {
    /// Adds to a counter. The amount may be negative.
    CounterAdd(i64),
    /// Updates a set. At least one of `add` and `remove` is not empty.
    SetUpdate {
        /// The members to add.
        add: Vec<Bytes>,
        /// The members to remove. Only observed additions are removed (rule E5).
        remove: Vec<Bytes>,
    },
    /// Updates a map. At least one of the lists is not empty.
    MapUpdate {
        /// Fields and their new values, as JSON without insignificant whitespace.
        set: Vec<(String, Bytes)>,
        /// The fields to remove. Only observed writes are removed.
        remove: Vec<String>,
        /// Counter fields, and the amount to add to each.
        add: Vec<(String, i64)>,
    },
    /// Writes a register.
    RegisterPut {
        /// The bytes.
        value: Bytes,
        /// The value's content type.
        content_type: Option<Arc<str>>,
        /// The context from an earlier [`Datum::Register`], whose values this write replaces. With `None`, it replaces nothing.
        context: Option<Bytes>,
    },
}

impl TypedOp {
    /// The kind of the key that it changes.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        match self {
            Self::CounterAdd(_) => Kind::Counter,
            Self::SetUpdate { .. } => Kind::Set,
            Self::MapUpdate { .. } => Kind::Map,
            Self::RegisterPut { .. } => Kind::Register,
        }
    }
}

/// The state of a typed key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Datum {
    /// A counter's value.
    Counter(i64),
    /// A set's members, in byte order.
    Set(Vec<Bytes>),
    /// A map's fields.
    Map(BTreeMap<String, FieldDatum>),
    /// A register.
    Register {
        /// Its values. There are several after concurrent writes.
        values: Vec<RegisterDatum>,
        /// The context that a put sends to replace them.
        context: Bytes,
    },
}

impl Datum {
    /// The kind of the key that holds it.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        match self {
            Self::Counter(_) => Kind::Counter,
            Self::Set(_) => Kind::Set,
            Self::Map(_) => Kind::Map,
            Self::Register { .. } => Kind::Register,
        }
    }
}

/// What a map's field holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FieldDatum {
    /// A JSON text, as it was set.
    Value(Bytes),
    /// A counter's value.
    Counter(i64),
}

/// One value of a register.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterDatum {
    /// The bytes, as they were written.
    pub value: Bytes,
    /// The content type given at the write.
    pub content_type: Option<Arc<str>>,
}

/// The result of a [`TypedRead`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TypedServed {
    /// The key's state, or `None` if it is absent (never written, or expired).
    pub datum: Option<Datum>,
    /// The strong validator. In every region it is equal for equal states, and only for those. It is meaningless if the key is absent.
    pub etag: u128,
    /// When it expires, or `None` if it does not.
    pub expires_at: Option<WallMicros>,
    /// The read's guarantees. An absent key has a receipt too.
    pub receipt: Receipt,
    /// Where the read was served from.
    pub source: Source,
}

/// The result of a [`TypedWrite`] that was applied, by this request or an earlier attempt.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TypedWritten {
    /// The key's state as known to the daemon that accepted the write. For a retry, it is the current state.
    pub datum: Datum,
    /// As [`TypedServed::etag`], of that state.
    pub etag: u128,
    /// The guarantees of the acknowledgement.
    pub receipt: Receipt,
    /// Whether an earlier request with the same `Idempotency-Key` applied it.
    pub repeated: bool,
}

/// A key type's name with its article, for error messages: `a counter`.
#[must_use]
pub const fn describe_kind(kind: Kind) -> &'static str {
    match kind {
        Kind::Value => "a value",
        Kind::Counter => "a counter",
        Kind::Set => "a set",
        Kind::Map => "a map",
        Kind::Register => "a multi-value register",
    }
}
