//! Splits a record into a *head* and *parts*, so that a store can write only what has changed.
//!
//! A part is a string's value, one element of a collection, or one idempotency claim of a counter. The head is the record without them,
//! and has its version and deadline. Equal states have equal heads and parts, so that replicas can compare their hashes (E6). The
//! encoding of parts is an on-disk format.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::Version;

use crate::{Live, Record, RedisObject, State, Typed};

/// The name of the part that holds a string. No other part has an empty name.
pub const STRING_PART: &[u8] = b"";

/// A state with more bytes or more parts is large.
const SMALL_BYTES_MAX: usize = 2 << 10;
const SMALL_PARTS_MAX: usize = 64;

/// The approximate memory that a member or a claim takes beyond its encoded size.
const PART_MEMORY_BYTES: usize = 128;

/// Receives a part's name and value.
pub(crate) type PartVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]);

/// Whether a record is worth splitting. That depends only on its state.
#[must_use]
pub fn is_large(record: &Record) -> bool {
    match &record.state {
        State::Live(live) => live.value.len() > SMALL_BYTES_MAX,
        State::Tombstone => false,
        State::Typed(typed) => typed.bytes() > SMALL_BYTES_MAX || part_count(record) > SMALL_PARTS_MAX,
    }
}

/// The number of a record's parts.
#[must_use]
pub fn part_count(record: &Record) -> usize {
    usize::from(string_of(record).is_some()) + record.as_typed().map_or(0, Typed::part_count)
}

/// The approximate memory of a decoded record.
#[must_use]
pub fn memory_bytes(record: &Record) -> usize {
    record.as_object().map_or_else(|| record.bytes() + PART_MEMORY_BYTES * part_count(record), RedisObject::memory_bytes)
}

/// The string that a plain write has stored in the record, with the version of that write.
#[must_use]
pub fn string_of(record: &Record) -> Option<(Version, &Bytes)> {
    match &record.state {
        State::Live(live) => Some((record.version, &live.value)),
        _ => record.as_object()?.written_string(),
    }
}

/// The record without its parts.
#[must_use]
pub fn head_of(record: &Record) -> Record {
    let state = match &record.state {
        State::Live(live) => State::Live(Live { value: Bytes::new(), ..live.clone() }),
        State::Tombstone => State::Tombstone,
        State::Typed(typed) => State::Typed(Arc::new(typed.head())),
    };
    Record { version: record.version, state, causes: record.causes.clone() }
}

/// Visits the parts of `record` that `other` lacks or has with another value. It may visit equal parts too, and then does so in both
/// directions. If the two share their history in memory, the cost depends only on the number of changes.
pub fn visit_parts_not_in(record: &Record, other: Option<&Record>, visit: &mut dyn FnMut(&[u8], &[u8])) {
    if let Some((_, string)) = string_of(record)
        && other.and_then(string_of).is_none_or(|(_, others)| others != string)
    {
        visit(STRING_PART, string);
    }
    if let Some(typed) = record.as_typed() {
        typed.visit_parts_not_in(other.and_then(Record::as_typed), visit);
    }
}

/// Adds a part to a [head](head_of). Call it in the order of the names. Returns `None` if the part is invalid.
#[must_use]
pub fn add_part(head: &mut Record, name: &[u8], value: &[u8]) -> Option<()> {
    match &mut head.state {
        State::Live(live) if name == STRING_PART => live.value = Bytes::copy_from_slice(value),
        State::Typed(typed) => Arc::make_mut(typed).add_part(name, value)?,
        State::Live(_) | State::Tombstone => return None,
    }
    Some(())
}
