//! The recent changes of a large object, as a [`Delta`] that names the state on which it builds (C2).
//!
//! A replica that keeps a key receives all of its writes. So it has the state if it has the oldest part of it, the *anchor*.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Hlc, NodeId};
use serde::{Deserialize, Serialize};

use super::element::Dot;
use super::elements::Elements;
use super::excerpt::{ElementTotals, selection_to_merge};
use super::unread::Selection;
use super::{CollectionKind, RedisObject};
use crate::{Delta, Record, State, Typed};

/// Larger changes are not logged.
const LOGGED_BYTES_MAX: usize = 512;

/// The oldest part that the sender had.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Anchor {
    at: Hlc,
    node: NodeId,
    /// The element's kind and name, or `None` for a string.
    element: Option<(u8, Bytes)>,
}

/// A part of an object.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ObjectChanges {
    part: Arc<Typed>,
    anchor: Anchor,
}

impl ObjectChanges {
    /// The delta for a replica that has the writes of `node` up to `since`. `None` if it needs the whole object.
    #[must_use]
    pub fn since(object: &RedisObject, node: NodeId, since: Hlc) -> Option<Delta> {
        let (dot, element) = if object.has_string() {
            (Dot::of(object.base), None)
        } else {
            object.elements.oldest().map(|(dot, item)| (dot, Some((item.kind as u8, item.name.clone()))))?
        };
        let logged_at = if object.has_string() { object.string_logged_at() } else { dot.at };
        if logged_at > since {
            return None;
        }
        let part = Arc::new(Typed::of_object(object.changes_since(node, since)));
        Some(Delta::of_changes(Self { part, anchor: Anchor { at: dot.at, node: dot.node, element } }))
    }

    /// What the operation log keeps of the edits of `node` after `since`, so that a crash does not cost their key (C10). It leaves out the
    /// bytes of a string. `None` for a large collection, and for large changes.
    #[must_use]
    pub fn for_log(object: &RedisObject, node: NodeId, since: Hlc) -> Option<Delta> {
        if object.element_count() > 0 && !object.is_small() {
            return None;
        }
        let mut object = object.without_bytes();
        if object.element_count() == 0 && object.bytes() > LOGGED_BYTES_MAX {
            // A counter grows with its writers, and each of them logs its own increments.
            object.counter = object.counter.filtered(|dot, _| dot.node == node);
            object.writers.retain(|(writer, _)| *writer == node);
        }
        let anchor = Anchor { at: object.base.hlc, node: object.base.node, element: None };
        let delta = Self::since(&object, node, since)
            .unwrap_or_else(|| Delta::of_changes(Self { part: Arc::new(Typed::of_object(object)), anchor }));
        (delta.as_changes()?.part.bytes() <= LOGGED_BYTES_MAX).then_some(delta)
    }

    /// Whether [logged](Self::for_log) changes and `held` make the whole key.
    #[must_use]
    pub fn completes(&self, held: Option<&Record>) -> bool {
        let is_whole = self.anchor.element.is_none() && !self.part.as_object().is_some_and(RedisObject::has_string);
        is_whole || held.is_some_and(|held| self.builds_on(held))
    }

    /// The changes in a delta, if it is for a value.
    #[must_use]
    pub fn of(delta: &Delta) -> Option<&Self> {
        delta.as_changes()
    }

    /// The changes as a record. It must only be merged into one that [has their base](Self::builds_on).
    #[must_use]
    pub fn to_record(&self) -> Record {
        let version = self.part.as_object().map(RedisObject::version).unwrap_or_default();
        Record { version, state: State::Typed(Arc::clone(&self.part)), causes: None }
    }

    /// The elements that applying the changes to an object of these totals is known to need.
    #[must_use]
    pub fn selection(&self, totals: &ElementTotals) -> Selection {
        let mut selection = selection_to_merge(&self.to_record(), totals);
        if let Some((kind, name)) = &self.anchor.element
            && let Some(kind) = CollectionKind::ALL.get(usize::from(*kind))
        {
            selection.add(*kind, name.clone());
        }
        selection
    }

    /// Whether `held` has the anchor, or a write that removed it.
    #[must_use]
    pub fn builds_on(&self, held: &Record) -> bool {
        let Some(object) = RedisObject::of_record(held) else { return false };
        let anchor = Dot { at: self.anchor.at, node: self.anchor.node };
        let base = Dot::of(object.base);
        let Some((kind, name)) = &self.anchor.element else {
            // Two fills can have one dot (F2).
            let has_string = object.has_string() && self.part.as_object().is_none_or(|part| part.base <= object.base);
            return anchor < base || object.deletion.removes(None, anchor) || (anchor == base && has_string);
        };
        let Some(&kind) = CollectionKind::ALL.get(usize::from(*kind)) else { return false };
        let element = object.elements.get(kind, name);
        let has_part = element.is_some_and(|element| element.dots().any(|dot| dot.node == anchor.node && dot >= anchor));
        anchor < base || object.deletion.removes(Some(kind), anchor) || (has_part && object.exists())
    }
}

/// A part of `later` whose merge with `earlier` is `later`, if there is one. If the two share their history in memory, the cost depends only
/// on the number of changes.
#[must_use]
pub fn changes_between(earlier: &Record, later: &Record) -> Option<Record> {
    let (before, after) = earlier.as_object().zip(later.as_object())?;
    let mut elements = Elements::default();
    after.elements.for_each_different(&before.elements, &mut |item| elements.insert_item(Arc::clone(item)));
    let changes = Record::of_object(RedisObject { elements, ..after.clone() }).caused_by(later.causes.clone());
    (earlier.clone().merge(changes.clone()).as_ref() == Ok(later)).then_some(changes)
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Version, WallMicros};

    use super::*;
    use crate::internal::{edit, includes_write};
    use crate::{Addend, Edit, EditStamp};

    #[test]
    fn c10_the_logged_increment_of_a_counter_restores_it_however_many_writers_it_has() {
        let mut held: Option<Record> = None;
        for count in 1..100 {
            let node = NodeId(u128::from(count % 40) + 1);
            let version = Version { hlc: Hlc(count << 20), node, ..Version::default() };
            let stamp = EditStamp { version, now: WallMicros(0), stable: Hlc::ZERO, settled: Hlc::ZERO };
            let edited = edit(held.clone(), Edit::Increment(Addend::Integer(1), count.to_string().into()), &stamp);
            let delta = ObjectChanges::for_log(edited.as_object().expect("a counter"), node, Hlc::ZERO).expect("it is logged");
            let changes = ObjectChanges::of(&delta).expect("changes");
            assert!(changes.completes(held.as_ref()) && includes_write(&changes.to_record(), edited.version));
            if let Some(earlier) = held.replace(edited.clone()) {
                assert_eq!(earlier.merge(changes.to_record()).expect("no conflict"), edited);
            }
        }
    }
}
