//! A commit's work on [indexed collections](crate::eventual::collections).

use std::ops::Bound::{Excluded, Included};

use isochrone_replica::Record;
use isochrone_replica::internal::{ObjectChanges, Selection, continues, is_large_collection, require_whole, selection_to_merge};

use super::CommitWork;
use super::plan::{EntryVerdict, decide};
use crate::eventual::collections::{CollectionIndex, CollectionUpdate, checked};
use crate::eventual::parts::Checked;
use crate::eventual::tables::{RowTable, number_of};
use crate::eventual::write_set::{Placed, Write};

/// The id under which the `parts` table lists the discarded collections.
const DISCARDED: [u8; 8] = [0; 8];

/// The pages that one commit removes. It has to read them.
const REMOVED_PAGES_MAX: usize = 256;

/// How far the pages of discarded collections have been removed.
#[derive(Debug, Clone)]
pub(super) enum DiscardProgress {
    /// This commit has discarded one. The next one starts on it.
    Added,
    /// The last page that was removed, or an empty key.
    After(Vec<u8>),
    Done,
}

impl Default for DiscardProgress {
    fn default() -> Self {
        Self::After(Vec::new())
    }
}

impl CommitWork<'_> {
    pub(super) fn should_index(&self, placed: &Placed, record: &Record) -> bool {
        self.formats.may_index && !placed.evictable && is_large_collection(record)
    }

    /// Plans a write to a collection. Without an update, the new record is whole and shares no page with the stored one.
    pub(super) fn plan_indexed<'s>(
        &self,
        placed: &'s Placed,
        index: &CollectionIndex,
        head: &Record,
    ) -> Checked<(EntryVerdict<'s>, Option<CollectionUpdate>)> {
        let selection = match &placed.write {
            Write::Merge(record) => selection_to_merge(record, &index.totals),
            Write::Apply { delta, .. } if let Some(changes) = ObjectChanges::of(delta) => changes.selection(&index.totals),
            _ => Selection::default(),
        };
        let plan = |excerpt: &Record| {
            let verdict = decide(placed, Some(excerpt));
            match &verdict {
                // Its row needs the deadline, which can depend on its elements.
                EntryVerdict::Put { record, .. } if self.should_index(placed, record) => _ = record.expires_at(),
                EntryVerdict::Put { record, .. } => require_whole(record),
                _ => {}
            }
            verdict
        };
        let pages = index.pages_in(self.view());
        checked(index.with_excerpt(&pages, head, selection, plan).and_then(|(excerpt, verdict)| {
            let update = match &verdict {
                EntryVerdict::Put { record, .. } if self.should_index(placed, record) && continues(&excerpt, record) => {
                    Some(index.update(&pages, Some(&excerpt), record)?)
                }
                _ => None,
            };
            Ok((verdict, update))
        }))
    }

    /// Stores the elements of a whole record in new pages.
    pub(super) fn write_new_index(&mut self, record: &Record) -> CollectionIndex {
        self.ledger.last_insertion += 1;
        let index = CollectionIndex::new(self.ledger.last_insertion);
        let Ok(update) = index.update(&index.pages_in(self.view()), None, record) else { unreachable!("a new collection reads no page") };
        update.write(&mut self.batch)
    }

    /// Leaves the pages of a collection to later commits, so that a delete costs the same for any size.
    pub(super) fn discard(&mut self, index: &CollectionIndex) {
        self.batch.insert(RowTable::Parts, &[DISCARDED, index.id.to_be_bytes()].concat(), &[], true);
        self.fronts.discarded = DiscardProgress::Added;
    }

    /// Removes some pages of a discarded collection. Returns whether work remains.
    pub(super) fn remove_discarded_pages(&mut self) -> Result<bool, redb::Error> {
        let last_row = match std::mem::take(&mut self.fronts.discarded) {
            DiscardProgress::Added => return Ok(true),
            DiscardProgress::After(row) => row,
            DiscardProgress::Done => {
                self.fronts.discarded = DiscardProgress::Done;
                return Ok(false);
            }
        };
        let listed = self.view().range(RowTable::Parts, (Included(&DISCARDED), Excluded(&1_u64.to_be_bytes())))?.next().transpose()?;
        let Some(listing) = listed.map(|(name, _)| name.value().to_vec()) else {
            self.fronts.discarded = DiscardProgress::Done;
            return Ok(false);
        };
        let id = number_of(&listing[DISCARDED.len()..]);
        let after = last_row.max(id.to_be_bytes().to_vec());
        let mut rows = Vec::new();
        for row in self.view().range(RowTable::Parts, (Excluded(&after), Excluded(&(id + 1).to_be_bytes())))?.take(REMOVED_PAGES_MAX) {
            rows.push(row?.0.value().to_vec());
        }
        for row in &rows {
            self.batch.remove(RowTable::Parts, row);
        }
        match rows.pop() {
            Some(last) => self.fronts.discarded = DiscardProgress::After(last),
            None => self.batch.remove(RowTable::Parts, &listing),
        }
        Ok(true)
    }
}
