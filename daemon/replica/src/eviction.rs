//! Evictions as records (C2), and what else replicas need in order to agree on evictable keys (C1).
//!
//! An eviction has two times. It removes the key as it was at the time that it *names*, so a later plain write survives. Its own version
//! is the time at which it was *made*, and it is kept until that is settled (R2).
//!
//! It also removes whatever was built on the evicted state. For an object, those are the edits on an older base. For a counter, set, map
//! or register, they are the writes to a life that began up to the named time.

use isochrone_ident::{Hlc, Kind, Version, WallMicros};
use xxhash_rust::xxh3::xxh3_64;

use crate::{Delta, Record, RedisObject, State, Typed, is_object_version, supersedes};

/// The record that evicts a key as it was at `named`. `made` must be later.
#[must_use]
pub fn eviction(kind: Kind, named: Hlc, made: Version) -> Record {
    match kind {
        Kind::Value => Record::of_object(RedisObject::eviction(named, made)),
        _ => Record::typed(made, Typed::eviction(kind, named)),
    }
}

/// The time that an eviction names, unless the key has been written since.
#[must_use]
pub fn evicted_through(record: &Record) -> Option<Hlc> {
    let typed = record.as_typed()?;
    typed.as_object().map_or_else(|| typed.evicted_through(), RedisObject::evicted_through)
}

/// The version that clients see. To them an eviction comes just after the time that it names, so a write that survives it keeps its `ETag`.
#[must_use]
pub fn served_version(record: &Record) -> Version {
    record.as_object().and_then(RedisObject::version_without_evictions).unwrap_or(record.version)
}

/// Whether a merge removes edits that are later than the eviction in one of the records.
///
/// The result must then be replicated. A replica at which a plain write had replaced the eviction has kept those edits.
#[must_use]
pub fn evicts_edits(one: &Record, other: &Record) -> bool {
    one.as_object().zip(other.as_object()).is_some_and(|(one, other)| one.evicts_edits_of(other) || other.evicts_edits_of(one))
}

/// Whether a value's record leaves nothing of another one with this version, which therefore need not be read.
#[must_use]
pub fn replaces(record: &Record, version: Version) -> bool {
    record.as_object().map_or(record.version > version, |object| object.base().hlc > version.hlc)
}

/// The state on which a replica begins a key of which it has no record. Its edits then survive the evictions up to `collected`, which
/// another replica may still hold.
#[must_use]
pub fn after_collected(collected: Hlc) -> Record {
    Record::of_object(RedisObject::begun_after(collected))
}

/// Whether a record has the write that was logged with this version, or has replaced it.
#[must_use]
pub fn includes_write(record: &Record, version: Version) -> bool {
    let Some(typed) = record.as_typed() else { return supersedes(record.version, version) };
    let has_write = || typed.seen().any(|(node, at)| node == version.node && at >= version.hlc);
    match typed.as_object() {
        Some(object) => object.base() >= version || (is_object_version(version) && has_write()),
        None => has_write() || (typed.was_evicted() && record.version >= version),
    }
}

/// Whether a delta continues a life that `held` lacks. Applied on its own, it would be a part of the key.
#[must_use]
pub fn lacks_base(held: Option<&Record>, delta: &Delta) -> bool {
    let Some(life) = delta.life().filter(|life| life.hlc < delta.latest()) else { return false };
    !held.and_then(Record::as_typed).is_some_and(|typed| typed.knows_life(life))
}

/// The [hash](cache_hash) of a plain write.
#[must_use]
pub fn plain_cache_hash(version: Version, deadline: Option<WallMicros>) -> u64 {
    let words = [version.hlc.0, version.node.0 as u64, (version.node.0 >> 64) as u64, deadline.map_or(0, |at| at.0)];
    xxh3_64(words.map(u64::to_le_bytes).as_flattened())
}

/// What replicas compare of an evictable record. It leaves out the bytes of a string, which a replica may lack (C8).
#[must_use]
pub fn cache_hash(record: &Record) -> u64 {
    let State::Typed(typed) = &record.state else { return plain_cache_hash(record.version, record.expires_at()) };
    let Some(object) = typed.as_object().map(RedisObject::without_bytes) else {
        return xxh3_64(&postcard::to_vec(&typed.without_floor()).unwrap_or_default());
    };
    if object == RedisObject::remote_string(object.base(), object.deadline()) {
        return plain_cache_hash(object.base(), object.deadline());
    }
    let mut bytes = Vec::with_capacity(object.bytes());
    object.encode(&mut bytes);
    xxh3_64(&bytes)
}
