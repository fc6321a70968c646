//! The elements that an *excerpt* lacks (R15).
//!
//! An excerpt is a large object with only a [`Selection`] of its elements, and with totals for the others. It has all operations of an
//! object. One that would have needed an unread element records that, and its result is then worthless:
//!
//! ```text
//!   selection ──> excerpt ──> any work ──> nothing was missing: the result is that for the whole object
//!       ^                        │
//!       └── a wider selection <──┘ missing_elements
//! ```

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use isochrone_ident::{Hlc, lock};

use super::collection::CollectionKind;
use super::elements::{ElementCounts, Item, PartFilter};
use super::spans::{KeptParts, NodeSpan};

/// Some elements of an object.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    names: [BTreeSet<Bytes>; CollectionKind::ALL.len()],
    /// Those that changed at or after this time.
    pub changed_from: Option<Hlc>,
    /// Those that were removed by this time, unless it is zero.
    pub removed_by: Hlc,
    /// The one with the oldest live part.
    pub has_oldest: bool,
}

impl Selection {
    /// Every element.
    #[must_use]
    pub fn all() -> Self {
        Self { changed_from: Some(Hlc::ZERO), ..Self::default() }
    }

    /// Adds an element, which need not exist.
    pub fn add(&mut self, kind: CollectionKind, name: Bytes) {
        self.names[kind as usize].insert(name);
    }

    /// The elements that were [added](Self::add).
    pub fn names(&self) -> impl Iterator<Item = (CollectionKind, &Bytes)> {
        CollectionKind::ALL.into_iter().flat_map(|kind| self.names[kind as usize].iter().map(move |name| (kind, name)))
    }

    /// Whether it selects by time from elements with this latest change and this earliest removal.
    #[must_use]
    pub fn has_times(&self, changed_at: Hlc, removed_at: Option<Hlc>) -> bool {
        let is_removed = self.removed_by > Hlc::ZERO && removed_at.is_some_and(|at| at <= self.removed_by);
        is_removed || self.changed_from.is_some_and(|from| from <= changed_at)
    }
}

#[derive(Debug)]
pub(super) struct Unread {
    pub(super) counts: ElementCounts,
    spans: Vec<NodeSpan>,
    /// What has been read.
    selection: Selection,
    /// The unread element with the oldest live part, if the selection has it.
    oldest: Option<Arc<Item>>,
    /// What should have been read.
    missing: Mutex<Option<Selection>>,
}

impl Unread {
    pub(super) const fn new(counts: ElementCounts, spans: Vec<NodeSpan>, selection: Selection, oldest: Option<Arc<Item>>) -> Self {
        Self { counts, spans, selection, oldest, missing: Mutex::new(None) }
    }

    pub(super) fn take_missing(&self) -> Option<Selection> {
        lock(&self.missing).take()
    }

    /// Only the first need counts. A later one may follow from a wrong result, and would make the caller read too much.
    fn require(&self, widen: impl FnOnce(&mut Selection)) {
        let mut missing = lock(&self.missing);
        if missing.is_none() {
            widen(missing.insert(self.selection.clone()));
        }
    }

    pub(super) fn require_name(&self, kind: CollectionKind, name: &[u8]) {
        if self.counts.len_of(kind) > 0 && !self.selection.names[kind as usize].contains(name) {
            lock(&self.missing).get_or_insert_with(|| self.selection.clone()).add(kind, Bytes::copy_from_slice(name));
        }
    }

    pub(super) fn require_changed_from(&self, time: Hlc) {
        if self.selection.changed_from.is_none_or(|from| time < from) {
            self.require(|selection| selection.changed_from = Some(time));
        }
    }

    pub(super) fn require_removed_by(&self, time: Hlc) {
        if self.counts.removed() > 0 && time > self.selection.removed_by {
            self.require(|selection| selection.removed_by = time);
        }
    }

    pub(super) fn oldest(&self) -> Option<&Arc<Item>> {
        if self.counts.removed() < self.counts.len() && !self.selection.has_oldest {
            self.require(|selection| selection.has_oldest = true);
        }
        self.oldest.as_ref()
    }

    /// No part was begun earlier.
    pub(super) fn earliest(&self) -> Option<Hlc> {
        self.spans.iter().map(|span| span.earliest).min()
    }

    /// Whether a filter keeps these elements. If it keeps only some parts, their elements are missing. Once they are selected, the filter
    /// keeps none of the rest.
    pub(super) fn is_kept_by(&self, keeps: PartFilter<'_>) -> bool {
        let unread_until = self.selection.changed_from.map_or(Hlc(u64::MAX), Hlc::previous);
        let spans = self.spans.iter().map(|span| NodeSpan { latest: span.latest.min(unread_until), ..*span });
        let kept = KeptParts::of(spans, &self.counts, keeps);
        if let KeptParts::From(from) = kept {
            self.require_changed_from(from);
        }
        kept != KeptParts::Nothing
    }
}
