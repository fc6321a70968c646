//! The recent changes of a large object, as a [`Delta`] that names the state on which it builds (C1).
//!
//! A replica that keeps a key receives all of its writes. So it has the state if it has the oldest part of it, the *anchor*.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Hlc, NodeId};
use serde::{Deserialize, Serialize};

use super::element::Dot;
use super::{CollectionKind, RedisObject};
use crate::{Delta, Record, State, Typed};

/// The oldest part that the sender had.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Anchor {
    pub(super) at: Hlc,
    node: NodeId,
    /// The element's kind and name, or `None` for a string.
    element: Option<(u8, Bytes)>,
}

/// A part of an object.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ObjectChanges {
    part: Arc<Typed>,
    pub(super) anchor: Anchor,
}

impl ObjectChanges {
    /// The delta for a replica that has the writes of `node` up to `since`. `None` if it needs the whole object.
    #[must_use]
    pub fn since(object: &RedisObject, node: NodeId, since: Hlc) -> Option<Delta> {
        let (dot, element) = match object.string {
            Some(_) => (Dot::of(object.base), None),
            None => object.elements.oldest().map(|(dot, item)| (dot, Some((item.kind as u8, item.name.clone()))))?,
        };
        if dot.at > since {
            return None;
        }
        let part = Arc::new(Typed::of_object(object.changes_since(node, since)));
        Some(Delta::of_changes(Self { part, anchor: Anchor { at: dot.at, node: dot.node, element } }))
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

    /// Whether the whole state that their sender has now includes these changes. It may have lost the key since. Or it may only have
    /// removed the anchor without a trace, which must not be taken for a loss (C5).
    #[must_use]
    pub fn are_included_in(&self, record: &Record) -> bool {
        let Some(object) = self.intact(record) else { return self.builds_on(record) };
        let mut writers = self.part.as_object().into_iter().flat_map(RedisObject::writers);
        self.builds_on(record) || writers.all(|(node, at)| object.latest_of(node) >= Some(at))
    }

    /// The object of `held`, unless a cache may have lost the anchor from it.
    pub(super) fn intact<'a>(&self, held: &'a Record) -> Option<&'a RedisObject> {
        held.as_object().filter(|object| !object.is_stub && object.lost_through < self.anchor.at)
    }

    /// Whether `held` has the anchor, or a write that removed it.
    #[must_use]
    pub fn builds_on(&self, held: &Record) -> bool {
        let Some(object) = RedisObject::of_record(held).filter(|object| !object.is_stub) else { return false };
        let anchor = Dot { at: self.anchor.at, node: self.anchor.node };
        let base = Dot::of(object.base);
        let Some((kind, name)) = &self.anchor.element else {
            return anchor < base || object.deletion.removes(None, anchor) || (anchor == base && object.string.is_some());
        };
        let Some(&kind) = CollectionKind::ALL.get(usize::from(*kind)) else { return false };
        let element = object.elements.get(kind, name);
        let has_part = element.is_some_and(|element| element.dots().any(|dot| dot.node == anchor.node && dot >= anchor));
        anchor < base || object.deletion.removes(Some(kind), anchor) || (has_part && object.exists())
    }
}
