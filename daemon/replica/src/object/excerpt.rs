//! What a store needs to keep the elements of a large object apart from its head, and to read [excerpts](super::unread) of it (R15).
//!
//! The encodings of the elements and of their totals are on-disk formats.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Hlc, NodeId};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128_with_seed};

use super::codec::{decode_element, encode_element};
use super::collection::score_of;
use super::elements::{ElementCounts, Elements, Item};
use super::spans::{NodeSpan, widen};
use super::unread::{Selection, Unread};
use super::{CollectionKind, RedisObject};
use crate::{Record, State};

/// An object with more elements, or with several and more bytes, is read by element.
const WHOLE_ELEMENTS_MAX: usize = 512;
const WHOLE_BYTES_MAX: usize = 64 << 10;

/// An element, including a removed one.
#[derive(Debug, Clone)]
pub struct StoredElement(Arc<Item>);

impl StoredElement {
    /// The type to which it belongs.
    #[must_use]
    pub fn kind(&self) -> CollectionKind {
        self.0.kind
    }

    /// Its field or member.
    #[must_use]
    pub fn name(&self) -> &Bytes {
        &self.0.name
    }

    /// `None` if it was removed.
    #[must_use]
    pub fn value(&self) -> Option<Bytes> {
        self.0.element.value()
    }

    /// The score of a live member of a sorted set.
    #[must_use]
    pub fn score(&self) -> Option<f64> {
        if self.kind() == CollectionKind::SortedSet { self.value().map(|text| score_of(&text)) } else { None }
    }

    /// Orders the live fields of a hash.
    #[must_use]
    pub fn position(&self) -> Option<Hlc> {
        self.0.element.position()
    }

    /// The time of its latest edit.
    #[must_use]
    pub fn changed_at(&self) -> Hlc {
        self.0.element.changed_at()
    }

    /// The time of its oldest live part. `None` if it was removed.
    #[must_use]
    pub fn live_since(&self) -> Option<Hlc> {
        self.0.element.oldest().map(|dot| dot.at)
    }

    /// `None` if it is live.
    #[must_use]
    pub fn removed_at(&self) -> Option<Hlc> {
        self.0.removed_at()
    }

    /// What it counts against the limit on the size of a value.
    fn payload_bytes(&self) -> u64 {
        let Some(value) = self.value() else { return 0 };
        let value_bytes = if self.kind() == CollectionKind::SortedSet { size_of::<f64>() } else { value.len() };
        (self.name().len() + value_bytes) as u64
    }

    /// It is the same at all replicas.
    fn hash(&self) -> u128 {
        let mut encoded = Vec::with_capacity(64);
        encode_element(&self.0.element, Vec::new(), &mut encoded);
        xxh3_128_with_seed(&encoded, xxh3_64_with_seed(self.name(), self.kind() as u64))
    }
}

/// How one stored element changes.
pub struct ElementChange {
    /// `None` if it is new.
    pub old: Option<StoredElement>,
    /// With its encoding. `None` if it is dropped.
    pub new: Option<(StoredElement, Vec<u8>)>,
}

/// The totals of an object's stored elements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ElementTotals {
    counts: ElementCounts,
    /// Elements refer to a node by its index here, so it only grows.
    spans: Vec<NodeSpan>,
    payload_bytes: u64,
    /// The wrapping sum of their hashes.
    sum: u128,
}

impl ElementTotals {
    /// The type and the number of the live elements, if there are any and all have one type.
    #[must_use]
    pub fn live(&self) -> Option<(CollectionKind, usize)> {
        let mut kinds = CollectionKind::ALL.into_iter().filter(|kind| self.counts.live_of(*kind) > 0);
        let kind = kinds.next()?;
        kinds.next().is_none().then(|| (kind, self.counts.live_of(kind)))
    }

    /// The size of the live names and values.
    #[must_use]
    pub const fn payload_bytes(&self) -> u64 {
        self.payload_bytes
    }

    /// A hash of all elements. Replicas with the same elements have the same one (E6).
    #[must_use]
    pub const fn sum(&self) -> u128 {
        self.sum
    }

    /// No part of an element was begun earlier.
    #[must_use]
    pub fn earliest(&self) -> Option<Hlc> {
        self.spans.iter().map(|span| span.earliest).min()
    }

    fn nodes(&self) -> Vec<NodeId> {
        self.spans.iter().map(|span| span.node).collect()
    }

    /// Decodes an element that [`update`](Self::update) has encoded.
    #[must_use]
    pub fn decode(&self, kind: u8, name: Bytes, encoded: &[u8]) -> Option<StoredElement> {
        let kind = *CollectionKind::ALL.get(usize::from(kind))?;
        Some(StoredElement(Arc::new(Item::new(kind, name, decode_element(encoded, self.nodes())?))))
    }

    /// Reports the changes from the elements of `old` to those of `new`, and counts them. `new` must [continue](continues) `old`.
    pub fn update(&mut self, old: Option<&Record>, new: &Record, report: &mut dyn FnMut(ElementChange)) {
        let none = Elements::default();
        let [old, new] = [old, Some(new)].map(|record| record.and_then(Record::as_object).map_or(&none, |object| &object.elements));
        new.for_each_different(old, &mut |item| {
            let replaced = old.item(item.kind, &item.name).cloned().map(StoredElement);
            if let Some(replaced) = &replaced {
                self.subtract(replaced);
            }
            let element = StoredElement(Arc::clone(item));
            self.add(&element);
            let mut encoded = Vec::new();
            encode_element(&item.element, self.nodes(), &mut encoded);
            report(ElementChange { old: replaced, new: Some((element, encoded)) });
        });
        old.for_each_different(new, &mut |item| {
            if new.item(item.kind, &item.name).is_none() {
                let element = StoredElement(Arc::clone(item));
                self.subtract(&element);
                report(ElementChange { old: Some(element), new: None });
            }
        });
    }

    fn add(&mut self, element: &StoredElement) {
        self.counts.add(&element.0);
        self.payload_bytes += element.payload_bytes();
        self.sum = self.sum.wrapping_add(element.hash());
        widen(&mut self.spans, &element.0.element);
    }

    fn subtract(&mut self, element: &StoredElement) {
        self.counts.subtract(&element.0);
        self.payload_bytes = self.payload_bytes.saturating_sub(element.payload_bytes());
        self.sum = self.sum.wrapping_sub(element.hash());
    }

    /// Builds an excerpt from the object's head and the selected elements. `oldest` is the oldest of the others, if that is selected.
    #[must_use]
    pub fn excerpt(&self, head: Record, selection: Selection, elements: Vec<StoredElement>, oldest: Option<StoredElement>) -> Record {
        let version = head.version;
        let excerpt = Record::changed(Some(head), |object| {
            let mut counts = self.counts;
            for StoredElement(item) in elements {
                counts.subtract(&item);
                object.elements.insert_item(item);
            }
            if counts.len() > 0 {
                let unread = Unread::new(counts, self.spans.clone(), selection, oldest.map(|StoredElement(item)| item));
                object.elements.unread = Some(Arc::new(unread));
            }
        });
        Record { version, ..excerpt }
    }
}

fn unread_of(record: &Record) -> Option<&Arc<Unread>> {
    record.as_object()?.elements.unread.as_ref()
}

/// Whether a record is worth reading by element. That depends only on its state.
#[must_use]
pub fn is_large_collection(record: &Record) -> bool {
    let Some(object) = record.as_object().filter(|object| object.string.is_none()) else { return false };
    let count = object.elements.len();
    count > WHOLE_ELEMENTS_MAX || (count > 1 && object.bytes() > WHOLE_BYTES_MAX)
}

/// The equivalent object of a plain write, if that is a [large collection](is_large_collection).
#[must_use]
pub fn as_large_collection(record: &Record) -> Option<Record> {
    let State::Live(live) = &record.state else { return None };
    if CollectionKind::of_content_type(live).is_none() || live.value.len() <= WHOLE_ELEMENTS_MAX {
        return None;
    }
    let object = Record::of_object(RedisObject::of_record(record)?.into_owned());
    is_large_collection(&object).then_some(object)
}

/// What to select instead, if the work on an excerpt or on anything made from it has needed other elements.
#[must_use]
pub fn missing_elements(excerpt: &Record) -> Option<Selection> {
    unread_of(excerpt)?.take_missing()
}

/// Declares that all elements of a record are needed. Call this for one that outlives the work on its excerpt.
pub fn require_whole(record: &Record) {
    if let Some(object) = record.as_object() {
        object.elements.require_all();
    }
}

/// Whether both records lack the same elements. Otherwise `new` has discarded all that `old` lacks.
#[must_use]
pub fn continues(old: &Record, new: &Record) -> bool {
    old.as_object().zip(new.as_object()).is_some_and(|(old, new)| old.elements.lacks_the_same_as(&new.elements))
}

/// Whether the elements that readers see are just the stored live ones.
#[must_use]
pub fn shows_stored_elements(excerpt: &RedisObject, totals: &ElementTotals) -> bool {
    let Some((unread, (kind, count))) = excerpt.elements.unread.as_ref().zip(totals.live()) else { return false };
    unread.counts.live_of(kind) == count && excerpt.collection_kind() == Some(kind)
}

/// Reduces an excerpt to what its edits from `first_edit` on have changed. That is an ordinary record, which a store merges with its own.
#[must_use]
pub fn edited_part(record: Record, first_edit: Hlc) -> Record {
    if unread_of(&record).is_none() {
        return record;
    }
    Record::changed(Some(record), |object| {
        object.elements.unread = None;
        object.elements = object.elements.changed_since(first_edit.previous());
    })
}

/// The elements that merging `record` into an object of these totals is known to need.
#[must_use]
pub fn selection_to_merge(record: &Record, totals: &ElementTotals) -> Selection {
    let Some(object) = record.as_object() else { return Selection::default() };
    if object.elements.len() > totals.counts.len() / 2 {
        return Selection::all();
    }
    let mut selection = Selection::default();
    object.elements.for_each(&mut |item| selection.add(item.kind, item.name.clone()));
    selection
}

/// An ordinary record with a stored head and some of its elements. All such parts merge into the whole object.
#[must_use]
pub fn part_with(head: Record, elements: Vec<StoredElement>) -> Record {
    let version = head.version;
    let part = Record::changed(Some(head), |object| {
        for StoredElement(item) in elements {
            object.elements.insert_item(item);
        }
    });
    Record { version, ..part }
}

/// A part of an object without the elements that a replica has. `stored` looks them up there.
pub fn part_beyond<E>(
    part: Record,
    mut stored: impl FnMut(CollectionKind, &[u8]) -> Result<Option<StoredElement>, E>,
) -> Result<Record, E> {
    let Some(object) = part.as_object() else { return Ok(part) };
    let mut items = Vec::new();
    object.elements.for_each(&mut |item| items.push(Arc::clone(item)));
    let mut lacking = Elements::default();
    for item in items {
        if stored(item.kind, &item.name)?.is_none_or(|StoredElement(own)| own.element != item.element) {
            lacking.insert_item(item);
        }
    }
    Ok(Record::changed(Some(part), |object| object.elements = lacking))
}
