//! `DEL` of a set, a sorted set, or a key whose type is unknown because it is missing (C5).
//!
//! Applications keep indexes in sets. They read the members, delete those keys, and delete the set, so a member that they never saw must
//! stay. A string or a hash is deleted by time, as by a tombstone.

use std::sync::Arc;

use isochrone_ident::{Hlc, NodeId, WallMicros};

use super::element::Dot;
use super::{CollectionKind, EditStamp, RedisObject};
use crate::{Record, State};

/// Younger members are not [condensed](RedisObject::condense_removals). That limits how often all elements are visited.
const CONDENSED_AGE_MIN: Hlc = Hlc::at(WallMicros(1_000_000));

/// The deletes of an object since its base.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Deletion {
    pub(super) latest: Option<Dot>,
    /// The time up to which each node's members are deleted, in the order of nodes. A deleter had received them, or they were all removed.
    pub(super) received: Vec<(NodeId, Hlc)>,
}

impl Deletion {
    /// Whether it removes a part of a collection or, with `None`, of a string.
    pub(super) fn removes(&self, kind: Option<CollectionKind>, dot: Dot) -> bool {
        match kind {
            None | Some(CollectionKind::Hash) => Some(dot) < self.latest,
            Some(_) => self.received.iter().any(|&(node, at)| node == dot.node && dot.at <= at),
        }
    }

    pub(super) fn reset_to(&mut self, cut: Dot) {
        self.latest = self.latest.filter(|latest| *latest >= cut);
        self.received.retain(|&(node, at)| Dot { at, node } >= cut);
    }

    fn joined(&self, other: &Self) -> Self {
        let mut received = [&self.received[..], &other.received].concat();
        received.sort_unstable_by_key(|&(node, at)| (node, std::cmp::Reverse(at)));
        received.dedup_by_key(|(node, _)| *node);
        Self { latest: self.latest.max(other.latest), received }
    }
}

/// What a daemon passes to [`delete`] if it cannot read the key. That removes the members up to `stable`, and those of each node up to its
/// time in `received`.
#[must_use]
pub fn deleted_unread(stable: Hlc, mut received: Vec<(NodeId, Hlc)>) -> Record {
    received.retain(|(_, at)| *at > stable);
    let mut object = RedisObject::begun_after(stable);
    object.apply_deletion(&Deletion { latest: None, received });
    Record::of_object(object)
}

/// Deletes a key, in cluster format 4.
#[must_use]
pub fn delete(held: Option<Record>, stamp: &EditStamp) -> Record {
    let object = held.as_ref().and_then(RedisObject::of_record);
    if object.is_some_and(|object| object.is_string() || object.collection_kind() == Some(CollectionKind::Hash)) {
        return Record::tombstone(stamp.version);
    }
    let dot = Dot::of(stamp.version);
    Record::changed(held, |object| {
        object.record_write(dot.node, dot.at);
        object.apply_deletion(&Deletion { latest: Some(dot), received: object.writers().collect() });
        // These members came through a third node, and may have overtaken earlier ones of their writer.
        object.elements.clone().for_each(&mut |item| {
            let mut element = item.element.clone();
            element.remove(dot.at);
            object.elements.insert(item.kind, item.name.clone(), element);
        });
    })
}

/// Returns a small record for which [`delete`] has the same result as for this set or sorted set. It is good for nothing else.
#[must_use]
pub fn reduced_for_delete(record: Record) -> Record {
    if let State::Live(live) = &record.state {
        let Some((kind, elements)) = CollectionKind::decode(live) else { return record };
        // All members have the record's version.
        return Record::live(record.version, kind.encode(elements.into_iter().take(1), live.expires_at));
    }
    let mut is_same_kind = false;
    let reduced = Record::changed(Some(record.clone()), |object| {
        let kind = object.collection_kind();
        let seen = Deletion { latest: None, received: object.writers().collect() };
        // One member stays, so that the key still exists.
        let member = kind.and_then(|kind| object.elements.any_live(kind)).map(Arc::clone);
        object.elements = object.elements.filtered(&|of, dot, _| !seen.removes(Some(of), dot));
        if let Some(member) = member {
            object.elements.insert_item(member);
        }
        is_same_kind = object.collection_kind() == kind;
    });
    if is_same_kind { reduced } else { record }
}

impl RedisObject {
    /// Merges other deletes, and discards what they remove.
    pub(super) fn apply_deletion(&mut self, other: &Deletion) {
        let deletion = self.deletion.joined(other);
        if deletion == self.deletion {
            return;
        }
        if deletion.removes(None, Dot::of(self.base)) {
            self.drop_string();
        }
        self.counter = self.counter.filtered(|dot, _| !deletion.removes(None, dot));
        self.elements = self.elements.filtered(&|kind, dot, _| !deletion.removes(Some(kind), dot));
        self.elements.prune(self.settled);
        self.deletion = deletion;
    }

    /// Replaces the removed members that the editing node added before the oldest live one with a single delete (C7). A sliding window then
    /// stays small while an absent member keeps its removals from being settled.
    ///
    /// It covers only the node's own members, because it may lack some of another node's.
    pub(super) fn condense_removals(&mut self, edit: Dot, settled: Hlc) {
        let Some(oldest) = self.oldest() else { return };
        let through = oldest.at.previous().min(Hlc(edit.at.0.saturating_sub(CONDENSED_AGE_MIN.0)));
        let deleted = self.deletion.received.iter().find(|(node, _)| *node == edit.node).map_or(Hlc::ZERO, |(_, at)| *at);
        let previous = deleted.max(self.base.hlc).max(settled);
        // Each pass covers at least as much time as it leaves, so its cost is spread over the edits of that time.
        if through.0.saturating_sub(previous.0) >= edit.at.0 - through.0 {
            self.apply_deletion(&Deletion { latest: None, received: vec![(edit.node, through)] });
        }
    }
}

/// Whether the latest write of a record deleted the key.
#[must_use]
pub fn is_delete(record: &Record) -> bool {
    let Some(object) = record.as_object() else { return record.state == State::Tombstone };
    object.deletion.latest.is_some_and(|dot| dot.at == record.version.hlc)
}

/// Whether the latest write of a record deleted the key or removed an element. A full store accepts such a record (C7).
#[must_use]
pub fn is_removal(record: &Record) -> bool {
    let Some(object) = record.as_object() else { return record.state == crate::State::Tombstone };
    !object.exists() || object.elements.changed_since(record.version.hlc.previous()).removed_count() > 0
}

/// Whether the latest write of a record gave the key a deadline. A full store accepts that too, if the record hardly grows (C7).
#[must_use]
pub fn sets_deadline(record: &Record) -> bool {
    let expiry = record.as_object().and_then(|object| object.expiry);
    expiry.is_some_and(|expiry| expiry.deadline.is_some() && expiry.set.at == record.version.hlc)
}
