//! Changes that a replica makes to its own state of a key.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Hlc, Version, WallMicros};

use super::collection::CollectionKind;
use super::element::{Addend, Dot, Element};
use super::{Expiry, RedisObject, after};
use crate::{Record, State, Typed};

/// Pruning waits until the removed elements are a third of all, but for at least and at most this many.
const PRUNED_MIN: usize = 4;
const PRUNED_MAX: usize = 256;

/// A change to part of a key. The caller has checked the key's type.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum Edit {
    /// Sets or removes the deadline of a key that exists.
    Expire(Option<WallMicros>),
    /// Adds to a string. Carries the operand and the result.
    Increment(Addend, Bytes),
    /// Sets an element. Carries its name and its value.
    Set(CollectionKind, Bytes, Bytes),
    /// Adds to an element. Carries its name, the operand and the result.
    IncrementElement(CollectionKind, Bytes, Addend, Bytes),
    /// Removes the element with this name.
    Remove(Bytes),
}

/// The context of an [`Edit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EditStamp {
    /// Later than every write in the record. Each edit needs its own.
    pub version: Version,
    /// A deadline before this time has passed.
    pub now: WallMicros,
    /// This replica has received every write up to this time (E7).
    pub stable: Hlc,
    /// No state that lacks a write up to this time can still arrive (R2).
    pub settled: Hlc,
}

impl Record {
    /// Applies an edit to the record of a value. Only a replica may do this, and only one edit of a key at a time (R3).
    #[must_use]
    pub fn edited(held: Option<Self>, edit: Edit, stamp: &EditStamp) -> Self {
        Self::changed(held, |object| object.apply(edit, stamp))
    }

    /// Changes the object of a value's record.
    pub(super) fn changed(held: Option<Self>, change: impl FnOnce(&mut RedisObject)) -> Self {
        let (causes, mut typed) = match held {
            Some(Self { state: State::Typed(typed), causes, .. }) => (causes, typed),
            plain => {
                let object = plain.as_ref().and_then(RedisObject::of_record).unwrap_or_default().into_owned();
                (plain.and_then(|record| record.causes), Arc::new(Typed::of_object(object)))
            }
        };
        let object = Arc::make_mut(&mut typed).object_mut();
        change(object);
        Self { version: object.version(), state: State::Typed(typed), causes }
    }
}

/// Like [`Record::edited`], in cluster format 4.
#[must_use]
pub fn edit(held: Option<Record>, edit: Edit, stamp: &EditStamp) -> Record {
    Record::changed(held, |object| {
        let sets_expiry = matches!(edit, Edit::Expire(_));
        let adds_member = matches!(edit, Edit::Set(kind, ..) | Edit::IncrementElement(kind, ..) if kind != CollectionKind::Hash);
        object.apply(edit, stamp);
        if adds_member && object.has_many_removed() {
            object.condense_removals(Dot::of(stamp.version), stamp.settled);
        }
        if !sets_expiry && let Some(deadline) = object.deadline() {
            object.seen_expiry = Some(Expiry { set: Dot::of(stamp.version), deadline: Some(deadline) });
        }
    })
}

impl RedisObject {
    fn apply(&mut self, edit: Edit, stamp: &EditStamp) {
        let dot = Dot::of(stamp.version);
        self.begin_edit(dot, stamp);
        match edit {
            Edit::Expire(deadline) => self.expire(dot, deadline, stamp.stable),
            Edit::Increment(by, result) => self.counter.increment(dot, by, &result, self.string.as_ref().map(|live| &live.value)),
            Edit::Set(kind, name, value) => self.edit_element(kind, name, dot, |element| element.set(dot, value)),
            Edit::IncrementElement(kind, name, by, result) => {
                self.edit_element(kind, name, dot, |element| element.increment(dot, by, &result, None));
            }
            Edit::Remove(name) => {
                if let Some(kind) = self.collection_kind().filter(|kind| self.elements.get(*kind, &name).is_some()) {
                    self.edit_element(kind, name, dot, |element| element.remove(dot.at));
                }
            }
        }
        self.record_write(dot.node, dot.at);
        if stamp.settled > self.settled.max(self.base.hlc) && (self.has_many_removed() || self.elements.removed_count() >= PRUNED_MAX) {
            self.settled = stamp.settled;
            self.elements.prune(self.settled);
        }
    }

    fn has_many_removed(&self) -> bool {
        self.elements.removed_count() >= PRUNED_MIN.max(self.elements.len() / 3)
    }

    /// Discards an expired key. The new base does not depend on the time of the edit, so that the writes of two nodes that both start
    /// the key again are merged.
    fn begin_edit(&mut self, dot: Dot, stamp: &EditStamp) {
        if self.deletion.latest > self.expiry.map(|expiry| expiry.set) && !self.exists() {
            // The deadline has ended with the deleted key.
            self.created = dot.at;
        }
        let base = self.effective().base;
        self.reset_to(base);
        if let Some(deadline) = self.deadline().filter(|deadline| *deadline < stamp.now) {
            self.reset_to(after(Hlc::at(deadline).max(self.version().hlc).min(dot.at.previous())));
        }
        if !self.exists() {
            self.created = dot.at;
            // The deadline of a collection ends with its last element.
            self.expiry = self.expiry.map(|expiry| if expiry.deadline.is_some() { Expiry { set: dot, deadline: None } } else { expiry });
        }
    }

    /// Another replica may still hold an expired earlier state that this one has collected, and the new deadline must not revive that.
    /// Everything stable that is older than the oldest part here is dead, so the key's first deadline discards it.
    fn expire(&mut self, dot: Dot, deadline: Option<WallMicros>, stable: Hlc) {
        if self.expiry.is_none() && !self.has_string() && stable > self.base.hlc {
            let earliest = self.counter.dots().map(|dot| dot.at).chain(self.elements.earliest()).fold(dot.at, Hlc::min);
            self.reset_to(after(stable.min(earliest.previous())));
        }
        self.expiry = Some(Expiry { set: dot, deadline });
    }

    fn edit_element(&mut self, kind: CollectionKind, name: Bytes, dot: Dot, edit: impl FnOnce(&mut Element)) {
        // Elements of a type that lost a conflict would appear once the winner is empty.
        if CollectionKind::ALL.into_iter().any(|other| other != kind && self.elements.live_count(other) > 0) {
            self.elements.clone().for_each(&mut |item| {
                if item.kind != kind && item.element.is_live() {
                    let mut element = item.element.clone();
                    element.remove(dot.at);
                    self.elements.insert(item.kind, item.name.clone(), element);
                }
            });
        }
        let mut element = self.elements.get(kind, &name).cloned().unwrap_or_default();
        edit(&mut element);
        self.elements.insert(kind, name, element);
    }
}
