//! Write sets and the results of committing them.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Slot, Version, WallMicros};
use isochrone_replica::internal::{ObjectChanges, is_delete, is_removal, sets_deadline};
use isochrone_replica::{Causes, Change, Delta, Entry, Record, Sequence, Stamp, State, TypedLimits, Upkeep};
use serde::Serialize;

/// A name is empty or too long.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a {kind} must have 1 to {bytes_max} bytes, not {bytes}")]
pub struct InvalidLength {
    /// What kind of name it is.
    pub kind: &'static str,
    /// Its length in bytes.
    pub bytes: usize,
    /// The maximum length in bytes.
    pub bytes_max: usize,
}

/// Identifies a request across retries. The caller builds it from the client's identity and its `Idempotency-Key`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestKey(Bytes);

impl RequestKey {
    /// The longest request key, in bytes.
    pub const BYTES_MAX: usize = 512;

    /// Creates a request key.
    ///
    /// # Errors
    /// [`InvalidLength`] if `bytes` is empty or longer than [`RequestKey::BYTES_MAX`].
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, InvalidLength> {
        let bytes = bytes.into();
        if (1..=Self::BYTES_MAX).contains(&bytes.len()) {
            Ok(Self(bytes))
        } else {
            Err(InvalidLength { kind: "request key", bytes: bytes.len(), bytes_max: Self::BYTES_MAX })
        }
    }

    /// Its bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

/// The name of a *fact*: a small durable value that belongs to the daemon and not to its clients, such as its incarnation or a peer's
/// acknowledged position.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FactKey(Cow<'static, str>);

impl FactKey {
    /// The longest name of a fact, in bytes.
    pub const BYTES_MAX: usize = 256;

    /// Creates a key from a constant name.
    #[must_use]
    pub const fn fixed(name: &'static str) -> Self {
        assert!(!name.is_empty() && name.len() <= Self::BYTES_MAX, "a fact's name must have 1 to 256 bytes");
        Self(Cow::Borrowed(name))
    }

    /// Creates a key from a name built at runtime, such as one per peer.
    ///
    /// # Errors
    /// [`InvalidLength`] when it is empty or longer than [`FactKey::BYTES_MAX`].
    pub fn new(name: String) -> Result<Self, InvalidLength> {
        if (1..=Self::BYTES_MAX).contains(&name.len()) {
            Ok(Self(Cow::Owned(name)))
        } else {
            Err(InvalidLength { kind: "fact's name", bytes: name.len(), bytes_max: Self::BYTES_MAX })
        }
    }

    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// When a write is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// After the sync that makes it survive a power loss (E5).
    #[default]
    AtOnce,
    /// As soon as it is readable. It is synced with the next synced commit, and within `sync_interval` at the latest. This is for evictable
    /// namespaces (E11), whose data can be recreated.
    Relaxed,
}

/// An operation on one key.
#[derive(Debug, Clone)]
pub enum Write {
    /// Merges a record into the stored one (E4, E8). This is idempotent and commutative.
    Merge(Record),
    /// Applies another daemon's write to a typed key (E2). Writes must arrive in the order in which that daemon made them (see
    /// [`Outcome::gap`]).
    Apply {
        /// The write's version.
        version: Version,
        /// The change.
        delta: Delta,
        /// The write's causal dependencies (E9).
        causes: Option<Arc<Causes>>,
    },
    /// Executes a client's write to a typed key on this daemon. Such writes run in commit order, so no two get the same dot. With
    /// [`Durability::AtOnce`], no dot is used before it is on disk (E3). If the change is rejected, the whole set fails with
    /// [`WriteError::Refused`](crate::WriteError::Refused).
    Change {
        /// The requested change.
        change: Change,
        /// The write's version, actor and time.
        stamp: Stamp,
        /// How large the key may grow.
        limits: TypedLimits,
        /// The write's causal dependencies (E9).
        causes: Option<Arc<Causes>>,
    },
    /// Drops the obsolete parts of a typed key's state. The version is unchanged. A key that becomes empty stays until
    /// [`Store::forget`](crate::Store::forget) removes it.
    Prune(Upkeep),
}

/// A write together with the key that it applies to.
#[derive(Debug, Clone)]
pub struct Placed {
    /// The key's slot (P1). It does not depend on the kind.
    pub slot: Slot,
    /// The key's namespace.
    pub ns: Namespace,
    /// The key's data type.
    pub kind: Kind,
    /// The key.
    pub key: Key,
    /// The operation.
    pub write: Write,
    /// Whether the namespace is evictable (E11). It must be the same for all writes to a namespace.
    pub evictable: bool,
}

impl Placed {
    /// Returns a write that merges another daemon's state of a key.
    #[must_use]
    pub fn merging(slot: Slot, entry: Entry, evictable: bool) -> Self {
        Self { slot, ns: entry.ns, kind: entry.kind, key: entry.key, write: Write::Merge(entry.record), evictable }
    }

    /// The payload size in bytes: the key plus the written data.
    pub(crate) fn bytes(&self) -> usize {
        self.key.as_bytes().len() + self.write.bytes()
    }
}

impl Write {
    /// The payload size in bytes.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Merge(record) => record.bytes(),
            Self::Apply { delta, .. } => encoded_bytes(delta),
            Self::Change { change, .. } => encoded_bytes(change),
            Self::Prune(_) => 0,
        }
    }

    /// Whether the write replaces the stored state instead of adding to it.
    pub(crate) const fn replaces(&self) -> bool {
        matches!(self, Self::Merge(_))
    }

    /// Whether the write deletes the key or removes from it.
    pub(crate) fn frees(&self) -> bool {
        match self {
            Self::Merge(record) => is_removal(record) || isochrone_replica::internal::evicted_through(record).is_some(),
            Self::Prune(_) => true,
            Self::Apply { delta, .. } => ObjectChanges::of(delta).is_some_and(|changes| is_removal(&changes.to_record())),
            Self::Change { change: Change::UpdateSet { add, .. }, .. } => add.is_empty(),
            Self::Change { change: Change::UpdateMap { set, add, .. }, .. } => set.is_empty() && add.is_empty(),
            Self::Change { .. } => false,
        }
    }

    /// Whether the write is a `DEL`.
    pub(crate) fn deletes(&self) -> bool {
        matches!(self, Self::Merge(record) if is_delete(record))
    }

    /// Whether the write ends with an `EXPIRE`.
    pub(crate) fn sets_deadline(&self) -> bool {
        match self {
            Self::Merge(record) => sets_deadline(record),
            Self::Apply { delta, .. } => ObjectChanges::of(delta).is_some_and(|changes| sets_deadline(&changes.to_record())),
            Self::Prune(_) | Self::Change { .. } => false,
        }
    }
}

/// Returns the encoded size of a value.
fn encoded_bytes<T: Serialize>(value: &T) -> usize {
    postcard::serialized_size(value).unwrap_or(usize::MAX / 4)
}

/// A response to store under its request key, so that a retry gets the same response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeptAnswer {
    /// The request.
    pub key: RequestKey,
    /// When the stored response expires.
    pub until: WallMicros,
    /// The response, in the caller's own encoding.
    pub body: Bytes,
    /// Whether to append the new value of the counter that the set's first entry changes to `body`, as a postcard `i64`. Nothing is
    /// appended unless the first entry is a [`Write::Change`] of a counter.
    pub counted: bool,
}

/// Writes that become durable atomically.
#[derive(Debug, Clone, Default)]
pub struct WriteSet {
    /// The writes, in order. Each sees the earlier writes to its key.
    pub entries: Vec<Placed>,
    /// Whether to append each entry that takes effect to the operation log, with the request key of the first of `answers`.
    pub log: bool,
    /// Responses to store under their request keys. If one is already stored, the set is a retry and is not applied.
    pub answers: Vec<KeptAnswer>,
    /// Responses to requests that other daemons handled, each with its expiry time. They do not replace a stored response, and never make
    /// the set a retry.
    pub learned: Vec<(RequestKey, Bytes, WallMicros)>,
    /// Facts to set, or to remove if the value is `None`.
    pub facts: Vec<(FactKey, Option<Bytes>)>,
    /// When to acknowledge the set.
    pub durability: Durability,
}

impl WriteSet {
    /// Returns a set that writes `entries`.
    #[must_use]
    pub fn of(entries: Vec<Placed>) -> Self {
        Self { entries, ..Self::default() }
    }

    /// Sets one fact, durably.
    #[must_use]
    pub fn fact(key: FactKey, value: Bytes) -> Self {
        Self { facts: vec![(key, Some(value))], ..Self::default() }
    }

    /// The size of the set's keys and values in bytes, as counted against the queue and batch limits.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let entries: usize = self.entries.iter().map(Placed::bytes).sum();
        let answers: usize = self.answers.iter().map(|kept| kept.key.as_bytes().len() + kept.body.len()).sum();
        let learned: usize = self.learned.iter().map(|(key, answer, _)| key.as_bytes().len() + answer.len()).sum();
        let facts: usize = self.facts.iter().map(|(key, value)| key.as_str().len() + value.as_ref().map_or(0, Bytes::len)).sum();
        (entries + answers + learned + facts) as u64
    }
}

/// The metadata of a key's record before a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Before {
    /// The previous version.
    pub version: Version,
    /// Whether it was a value, possibly expired, and not a tombstone.
    pub live: bool,
    /// Its expiry time. `None` for a value without one, and for a tombstone.
    pub expires_at: Option<WallMicros>,
}

impl Before {
    pub(crate) fn of(record: &Record) -> Self {
        Self { version: record.version, live: !matches!(record.state, State::Tombstone), expires_at: record.expires_at() }
    }
}

/// The result of one entry of a [`WriteSet`].
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// The previous record's metadata, or `None` if there was no record.
    pub before: Option<Before>,
    /// The version after the write. It is the default version if there is still no record, as after a gap on a new key.
    pub after: Version,
    /// Whether the entry changed the record. It is false if the stored state already included it.
    pub taken: bool,
    /// Whether a [`Write::Apply`] was skipped because an earlier write is missing (E2). The rest of the set was applied. The caller should
    /// fetch the key's state and merge it.
    pub gap: bool,
    /// The entry's position in the operation log, if it took effect and the set asked for logging.
    pub logged: Option<Sequence>,
    /// The resulting record, after a [`Write::Change`].
    pub state: Option<Record>,
}

impl Outcome {
    /// Returns the outcome of a direct write to the cache, which reports only a position in the operation log.
    pub(crate) fn logged(sequence: Sequence) -> Self {
        Self { before: None, after: Version::default(), taken: true, gap: false, logged: Some(sequence), state: None }
    }
}

/// The result of a [`WriteSet`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Committed {
    /// One outcome per entry, in order. Empty if `earlier` is set.
    pub outcomes: Vec<Outcome>,
    /// The response already stored for one of the set's request keys. If set, the request is a retry and nothing was applied.
    pub earlier: Option<Bytes>,
}

/// A key whose record has just changed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changed {
    /// The key's slot.
    pub slot: Slot,
    /// The key's namespace.
    pub ns: Namespace,
    /// The key's data type.
    pub kind: Kind,
    /// The key.
    pub key: Key,
    /// The new version. For a removed record (garbage collected, evicted, or in a dropped slot), it is the last version.
    pub version: Version,
    /// Whether the key has a record that is not a tombstone. The caller must check for expiry (E8).
    pub live: bool,
    /// Whether the record was removed from this store. Unlike a delete, that is not a write to the key.
    pub removed: bool,
}
