//! The values of keys.

mod collections;
mod elements;
mod list;
mod ranked_list;
mod stored;
mod table;

use std::sync::Arc;

use bytes::Bytes;

pub(crate) use collections::Field;
pub use collections::{Hash, Set, SortedSet};
pub(crate) use elements::{Collection, Elements};
pub use list::List;
pub use stored::{ReadFailed, StoredCollection, StoredItem, StoredItems};
pub(crate) use table::NamedItem;
pub use table::scan_cursor;

/// A key's value and expiry.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// A collection is never empty.
    pub value: Value,
    /// The last millisecond since the Unix epoch in which the key exists.
    pub expires_at_ms: Option<i64>,
}

impl Entry {
    /// Whether commands treat the key as missing at `now_ms`.
    pub fn has_expired(&self, now_ms: i64) -> bool {
        self.expires_at_ms.is_some_and(|at_ms| at_ms < now_ms)
    }
}

/// A value. Cloning is cheap; the next write to a collection that is still shared copies it.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Value {
    /// Any bytes. Counters are strings of digits.
    String(Bytes),
    /// Fields with values.
    Hash(Arc<Hash>),
    /// Members.
    Set(Arc<Set>),
    /// Members ordered by score.
    SortedSet(Arc<SortedSet>),
    /// A sequence.
    List(Arc<List>),
    /// A string whose bytes only another replica has. The key exists, but reading it is a miss.
    #[doc(hidden)]
    RemoteString,
    /// A hash, a set or a sorted set that stays on disk.
    #[doc(hidden)]
    Stored(Arc<StoredCollection>),
}

/// What `TYPE` reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValueType {
    /// `string`
    String,
    /// `hash`
    Hash,
    /// `set`
    Set,
    /// `zset`
    SortedSet,
    /// `list`
    List,
}

impl ValueType {
    /// The name that Redis uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::String => "string",
            Self::Hash => "hash",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::List => "list",
        }
    }
}

impl Value {
    /// Its type.
    pub fn value_type(&self) -> ValueType {
        match self {
            Self::String(_) | Self::RemoteString => ValueType::String,
            Self::Hash(_) => ValueType::Hash,
            Self::Set(_) => ValueType::Set,
            Self::SortedSet(_) => ValueType::SortedSet,
            Self::List(_) => ValueType::List,
            Self::Stored(collection) => collection.written.value_type(),
        }
    }

    /// The part that is in memory.
    pub(crate) fn written(&self) -> &Self {
        if let Self::Stored(collection) = self { &collection.written } else { self }
    }

    pub(crate) fn written_mut(&mut self) -> &mut Self {
        if let Self::Stored(collection) = self { &mut Arc::make_mut(collection).written } else { self }
    }

    /// A string counts as one element.
    pub(crate) fn element_count(&self) -> usize {
        match self {
            Self::String(_) | Self::RemoteString => 1,
            Self::Hash(hash) => hash.len(),
            Self::Set(set) => set.len(),
            Self::SortedSet(set) => set.len(),
            Self::List(list) => list.elements().len(),
            Self::Stored(collection) => collection.len(),
        }
    }

    pub(crate) fn payload_bytes(&self) -> usize {
        match self {
            Self::String(string) => string.len(),
            Self::RemoteString => 0,
            Self::Hash(hash) => hash.payload_bytes(),
            Self::Set(set) => set.table().name_bytes(),
            Self::SortedSet(set) => set.table().name_bytes() + set.len() * size_of::<f64>(),
            Self::List(list) => list.payload_bytes(),
            Self::Stored(collection) => collection.payload_bytes(),
        }
    }
}
