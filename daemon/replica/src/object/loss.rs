//! Replication between caches, which lose keys by eviction and in crashes (C1, C2).
//!
//! A cache remembers only the time of the latest write that it has lost in each slot. Until that time is settled, an older part that
//! arrives may have been overwritten by the lost write.
//!
//! A *stub* stands for writes whose contents are unknown. It reads as a miss. Merged with a state that has an older part and lacks those
//! writes, it makes the whole key a miss, where a tombstone would leave the newer parts. Stubs exist only in evictable namespaces.

use isochrone_ident::{Hlc, Kind, NodeId, Version};

use super::changes::ObjectChanges;
use super::element::{Dot, Element};
use super::{CollectionKind, EditStamp, Expiry, RedisObject, after, supersedes};
use crate::parts::string_of;
use crate::{Delta, Record, State};

const UNANNOUNCED_BYTES_MAX: usize = 128;

/// What a cache may have lost of a key.
#[derive(Debug, Clone, Copy, Default)]
pub struct Loss {
    /// The time of the latest write that it has lost in the key's slot.
    pub through: Hlc,
    /// No state that lacks a write up to this time can still arrive (R2).
    pub settled: Hlc,
}

/// The stub for a write of `node` at the time `at`.
#[must_use]
pub fn stub(node: NodeId, at: Hlc) -> Record {
    Record::of_object(RedisObject { writers: [(node, at)].into(), lost_through: at, is_stub: true, ..RedisObject::default() })
}

/// The stub for the writes of a value's record.
#[must_use]
pub fn stub_of(record: &Record) -> Record {
    Record::changed(Some(stub(record.version.node, record.version.hlc)), |stub| {
        for (node, at) in record.as_object().into_iter().flat_map(RedisObject::writers) {
            stub.note_write(node, at);
        }
    })
}

/// The stub that is sent in place of a string to a region that does not use it (C8). It replaces older writes, and the string fills it.
///
/// `None` for a collection, which regions edit together, and for a value that is hardly larger than its stub.
#[must_use]
pub fn announcement(record: &Record) -> Option<Record> {
    let (base, string) = string_of(record)?;
    let is_collection = matches!(&record.state, State::Live(live) if CollectionKind::of_content_type(live).is_some());
    if is_collection || string.len() <= UNANNOUNCED_BYTES_MAX {
        return None;
    }
    Some(Record::changed(Some(stub_of(record)), |stub| stub.reset_to(base)))
}

/// The time up to which a stub stands for lost writes. `None` for any other record.
#[must_use]
pub fn stub_through(record: &Record) -> Option<Hlc> {
    record.as_object().filter(|object| object.is_stub).map(|object| object.lost_through)
}

/// The time of the oldest write that a record's contents come from. `None` if it has no contents.
#[must_use]
pub fn oldest_write(record: &Record) -> Option<Hlc> {
    match &record.state {
        State::Live(_) => Some(record.version.hlc),
        State::Tombstone => None,
        State::Typed(typed) => typed.as_object().map_or_else(|| typed.first_write(), |object| object.oldest().map(|dot| dot.at)),
    }
}

/// What must remain of an expired value until it is settled (C7): its version, deadline and removals. A region that has extended the
/// deadline meanwhile brings the contents back.
#[must_use]
pub fn without_contents(record: Record) -> Record {
    Record::changed(Some(record), |object| object.drop_contents_through(Hlc(u64::MAX)))
}

/// What a client has begun of a set or map after its cache had lost the writes up to `time`. `None` if that is all or nothing, or if the
/// rest has a later write.
#[must_use]
pub fn without_lives_through(record: &Record, time: Hlc) -> Option<Record> {
    let remainder = record.as_typed().filter(|typed| typed.kind() != Kind::Counter)?.without_lives_through(time)?;
    Some(Record::typed(record.version, remainder).caused_by(record.causes.clone()))
}

/// Records that a client tried to remove or replace something that this cache may have lost. The other replicas then drop what it has lost.
/// Returns `None` if there is nothing to drop.
#[must_use]
pub fn disown(held: Option<&Record>, stamp: &EditStamp, lost_through: Hlc) -> Option<Record> {
    let through = disownable_through(held, lost_through)?;
    Some(Record::changed(held.cloned(), |object| {
        object.lost_through = through;
        object.is_stub = !object.exists();
        let deadline = object.deadline();
        object.reset_to(after(through));
        // The deadline may have been set before the oldest part that remains (C4).
        if object.exists() && object.deadline() != deadline {
            object.expiry = Some(Expiry { set: Dot::of(stamp.version), deadline });
        }
        object.note_write(stamp.version.node, stamp.version.hlc);
    }))
}

/// The time up to which other replicas may have parts of a key that `held` has lost.
#[must_use]
pub fn disownable_through(held: Option<&Record>, lost_through: Hlc) -> Option<Hlc> {
    let noted = held.and_then(Record::as_object).map_or(Hlc::ZERO, |object| object.lost_through);
    let through = match held.and_then(oldest_write) {
        // Contents from before the loss prove nothing, because they may come from another state that began after a loss.
        Some(oldest) => noted.min(oldest.previous()),
        None => noted.max(lost_through),
    };
    // A stub may have dropped its contents only here, because a pull had failed.
    let is_stub = held.and_then(stub_through).is_some();
    (is_stub || through > held.map_or(Hlc::ZERO, deleted_through)).then_some(through)
}

/// The time up to which a value's record replaces whatever its replica had received.
fn deleted_through(record: &Record) -> Hlc {
    let Some(object) = record.as_object() else { return record.version.hlc };
    object.base.hlc.max(object.deletion.latest.map_or(Hlc::ZERO, |dot| dot.at))
}

/// If `restarted` began after its cache had lost `older`, and a merge would hide its writes, the time up to which `older` must go. That
/// is so if it has another type, or has set an element whose increments it never saw.
fn replaced_through(older: &Record, restarted: &Record) -> Option<Hlc> {
    let object = restarted.as_object()?;
    let through = object.lost_through;
    if oldest_write(older)? > through || oldest_write(restarted)? <= through {
        return None;
    }
    let older = RedisObject::of_record(older)?;
    let mut is_replaced = older.collection_kind() != object.collection_kind();
    object.elements.for_each(&mut |item| {
        let has_lost_run = |element: &Element| element.runs.iter().any(|run| run.start.at <= through);
        is_replaced |= !item.element.writes.is_empty() && older.elements.get(item.kind, &item.name).is_some_and(has_lost_run);
    });
    is_replaced.then_some(through)
}

impl Loss {
    /// Whether a cache that logged a write of `version` has lost it since. It may hold a state that it began afterwards.
    #[must_use]
    pub fn includes(self, version: Version, held: Option<&Record>) -> bool {
        let Some(held) = held else { return true };
        if version.hlc > self.through || oldest_write(held).is_some_and(|oldest| oldest <= version.hlc && version <= held.version) {
            return false;
        }
        match (held.as_object(), &held.state) {
            (Some(object), _) => object.lost_through >= version.hlc && deleted_through(held) < version.hlc,
            (None, State::Typed(_)) => true,
            (None, _) => held.version < version,
        }
    }

    /// Whether a lost write may have overwritten a part from this time.
    #[must_use]
    pub fn may_overwrite(self, part: Hlc) -> bool {
        part <= self.through && self.through > self.settled
    }

    /// Whether a delta of a set, map or register builds on a life that may have been lost. `oldest` returns the [oldest write](oldest_write)
    /// that the key has here.
    #[must_use]
    pub fn may_include_base_of(self, delta: &Delta, oldest: impl FnOnce() -> Option<Hlc>) -> bool {
        delta.life().is_some_and(|life| life.hlc <= self.through && oldest().is_none_or(|oldest| life.hlc < oldest))
    }

    /// Whether a state of a counter, set, map or register could bring back what a lost write has removed or replaced.
    #[must_use]
    pub fn may_be_revived_by(self, held: Option<&Record>, record: &Record) -> bool {
        let Some(oldest) = oldest_write(record).filter(|oldest| self.may_overwrite(*oldest)) else { return false };
        held.and_then(oldest_write).is_none_or(|held| record.kind() != Kind::Counter && oldest < held)
    }

    /// An empty delta of a set or map announces a removal. Returns the time up to which other replicas may have what it was meant for.
    #[must_use]
    pub fn missed_by(self, delta: &Delta, held: impl FnOnce() -> Option<Record>) -> Option<Hlc> {
        if self.through == Hlc::ZERO || !delta.is_empty() {
            return None;
        }
        let oldest = held().as_ref().and_then(oldest_write).unwrap_or(delta.life()?.hlc);
        Some(self.through.min(oldest.previous()))
    }

    /// The record to store for a peer's whole state of a value. It includes `held`, which may be evicted at any moment. `None` if there is
    /// nothing to store.
    #[must_use]
    pub fn admit(self, held: Option<&Record>, record: Record) -> Option<Record> {
        if held.is_some_and(|held| held.as_typed().is_none() && supersedes(held.version, record.version)) {
            return None;
        }
        let Some(held) = held.filter(|held| oldest_write(held).is_some()) else {
            let is_suspect = oldest_write(&record).is_some_and(|oldest| self.may_overwrite(oldest))
                && held.is_none_or(|held| deleted_through(held) < self.through);
            return Some(self.begun(held, if is_suspect { stub_of(&record) } else { record }));
        };
        if record.as_typed().is_none() && supersedes(record.version, held.version) {
            return Some(record);
        }
        // One side may have lost the expired state that the other still holds. The new deadline must not revive it.
        let ended_before = |earlier: &Record, later: &Record| {
            let deadline = Hlc::at(earlier.expires_at()?);
            (oldest_write(earlier)? <= deadline && deadline < oldest_write(later)?).then_some(deadline)
        };
        let expired = ended_before(held, &record).or_else(|| ended_before(&record, held));
        let replaced = replaced_through(held, &record).or_else(|| replaced_through(&record, held));
        let merged = held.clone().merge(self.without_suspect_parts(held, record)).ok()?;
        Some(match expired.max(replaced) {
            Some(time) => merged.after_flush(after(time)),
            None => merged,
        })
    }

    /// Like [`admit`](Self::admit), for changes. `None` if the whole state must be pulled.
    #[must_use]
    pub fn admit_changes(self, held: Option<&Record>, changes: &ObjectChanges) -> Option<Record> {
        let record = changes.to_record();
        match held {
            Some(held) if changes.builds_on(held) => held.clone().merge(record).ok(),
            Some(held) if oldest_write(held).is_some() => {
                let would_discard_base = self.suspect_through(held).is_some_and(|through| changes.anchor.at <= through);
                if would_discard_base { held.clone().merge(self.without_suspect_parts(held, record)).ok() } else { None }
            }
            Some(held) if changes.intact(held).is_some() => None,
            // Pulling every key that was evicted would cost each batch a round trip.
            _ if changes.anchor.at <= self.through || held.and_then(stub_through).is_some() => Some(self.begun(held, stub_of(&record))),
            _ => None,
        }
    }

    /// Merges `record` into a key without contents, and notes an unsettled loss in the result.
    fn begun(self, held: Option<&Record>, record: Record) -> Record {
        let merged = held.and_then(|held| held.clone().merge(record.clone()).ok()).unwrap_or(record);
        if self.through <= self.settled || merged.as_object().is_none() {
            return merged;
        }
        Record::changed(Some(merged), |object| object.lost_through = object.lost_through.max(self.through))
    }

    /// The time up to which `held` cannot tell whether a part that it lacks was overwritten.
    fn suspect_through(self, held: &Record) -> Option<Hlc> {
        let lost_through = held.as_object()?.lost_through;
        if lost_through <= self.settled {
            return None;
        }
        Some(lost_through.min(oldest_write(held)?.previous()))
    }

    fn without_suspect_parts(self, held: &Record, record: Record) -> Record {
        match self.suspect_through(held).zip(oldest_write(&record)) {
            Some((through, oldest)) if oldest <= through => Record::changed(Some(record), |object| object.drop_contents_through(through)),
            _ => record,
        }
    }
}

impl RedisObject {
    /// Call this before a client's write, which begins a new state if the key has no contents.
    pub(super) fn begin_after_loss(&mut self, lost_through: Hlc) {
        if lost_through > self.base.hlc && !self.exists() {
            self.lost_through = self.lost_through.max(lost_through);
        }
    }

    fn drop_contents_through(&mut self, time: Hlc) {
        if self.base.hlc <= time {
            self.string = None;
        }
        let keeps = |dot: Dot, is_live: bool| !is_live || dot.at > time;
        self.counter = self.counter.filtered(keeps);
        self.elements = self.elements.filtered(&|_, dot, is_live| keeps(dot, is_live));
    }

    /// Whether `other` is a stub, and this object has all of its writes or has replaced them.
    pub(crate) fn fills(&self, other: &Self) -> bool {
        let has_write = |(node, at)| Dot { at, node } <= Dot::of(self.base) || self.latest_of(node) >= Some(at);
        other.is_stub && !self.is_stub && other.base <= self.base && other.writers().all(has_write)
    }

    pub(super) fn joined_with_stub(&self, stub: &Self) -> Self {
        let mut joined = self.clone();
        if self.fills(stub) {
            return joined;
        }
        joined.join_parts(stub);
        let is_replaced = self.version() < stub.base;
        if !is_replaced && self.oldest().is_some_and(|oldest| oldest.at <= stub.lost_through) {
            joined.lost_through = joined.lost_through.max(self.version().hlc);
            joined.reset_to(after(joined.lost_through));
        }
        joined.is_stub = !joined.exists();
        joined
    }
}
