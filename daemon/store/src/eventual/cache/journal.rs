//! Journals: the changes of a large collection since its record was written to a cache file. They are rows of the `facts` table.
//!
//! Like a [touch](super::touch), a journal belongs to one record, and is saved and removed together with that record's live bit. Since
//! cluster format 8.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use isochrone_replica::Record;
use tokio::time::Instant;

use super::block::RecordId;
use super::liveness::{parse_row, row_of};
use crate::codec::{encode_into, seal, unseal};
use crate::eventual::layers::{RowLayer, RowLayers};
use crate::eventual::tables::RowTable;

/// A row key is this prefix, the file, the record's ordinal and the row's number. Each WAL frame adds at most one row to a journal.
const PREFIX: &[u8] = b"\xffjournal";
/// A journal is full at this many rows, or once it is as large as its collection. One commit removes all of them.
const ROWS_MAX: u32 = 4096;

/// The journal of a collection that is in memory.
pub(super) struct Journal {
    /// What the record and the journal make together. It shares its memory with the cache's entry.
    pub(super) state: Record,
    pub(super) written_at: Instant,
    bytes: usize,
    saved_rows: u32,
    /// The encoded changes of the next row.
    unsaved: Vec<u8>,
}

impl Journal {
    pub(super) const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// A checkpoint may have saved the next row already.
    fn rows(&self) -> u32 {
        self.saved_rows + u32::from(!self.unsaved.is_empty())
    }

    pub(super) fn is_full(&self) -> bool {
        self.saved_rows >= ROWS_MAX || self.bytes >= self.state.bytes()
    }

    /// `changes` must make `state` out of the present one.
    pub(super) fn append(&mut self, changes: &Record, state: Record) {
        let before = self.unsaved.len();
        encode_into(changes, &mut self.unsaved);
        self.bytes += self.unsaved.len() - before;
        self.state = state;
        self.written_at = Instant::now();
    }
}

/// The committer's view of the rows.
#[derive(Default)]
pub(super) struct JournalRows {
    open: BTreeMap<RecordId, Journal>,
    /// The numbers of rows of the journals that were removed since the last WAL frame.
    removed: BTreeMap<RecordId, u32>,
    /// The rows of the journals whose records have not been loaded yet. `None` is a corrupt one.
    unloaded: BTreeMap<RecordId, Vec<Option<Vec<u8>>>>,
}

fn row_name(id: RecordId, number: u32) -> Vec<u8> {
    [&row_of(PREFIX, id)[..], &number.to_be_bytes()].concat()
}

fn remove_rows(id: RecordId, count: u32, rows: &mut RowLayer) {
    for number in 0..count {
        rows.remove(RowTable::Facts, &row_name(id, number));
    }
}

impl JournalRows {
    pub(super) fn read(layers: &RowLayers, is_live: impl Fn(RecordId) -> bool) -> Result<Self, redb::Error> {
        let mut rows = Self::default();
        for row in layers.range(RowTable::Facts, (Included(PREFIX), Unbounded))? {
            let (name, sealed) = row?;
            let Some(id) = name.value().split_last_chunk::<4>().and_then(|(name, _)| parse_row(PREFIX, name)) else { break };
            rows.unloaded.entry(id).or_default().push(unseal::<&[u8]>(name.value(), sealed.value()).ok().map(<[u8]>::to_vec));
        }
        for id in Vec::from_iter(rows.unloaded.keys().copied().filter(|id| !is_live(*id))) {
            rows.remove(id);
        }
        Ok(rows)
    }

    pub(super) fn has_unloaded(&self, id: RecordId) -> bool {
        self.unloaded.contains_key(&id)
    }

    /// Merges a saved journal into its record, and opens it. Returns `None` if it is corrupt.
    pub(super) fn replay(&mut self, id: RecordId, mut record: Record) -> Option<Record> {
        let rows = self.unloaded.get(&id)?;
        let mut bytes = 0;
        for row in rows {
            let mut rest = row.as_deref()?;
            bytes += rest.len();
            while !rest.is_empty() {
                let changes;
                (changes, rest) = postcard::take_from_bytes(rest).ok()?;
                record = record.merge(changes).ok()?;
            }
        }
        let saved_rows = self.unloaded.remove(&id)?.len() as u32;
        self.open.insert(id, Journal { state: record.clone(), written_at: Instant::now(), bytes, saved_rows, unsaved: Vec::new() });
        Some(record)
    }

    /// Begins the journal of a record that has just been written.
    pub(super) fn begin(&mut self, id: RecordId, state: Record) {
        self.open.insert(id, Journal { state, written_at: Instant::now(), bytes: 0, saved_rows: 0, unsaved: Vec::new() });
    }

    pub(super) fn get_mut(&mut self, id: RecordId) -> Option<&mut Journal> {
        self.open.get_mut(&id)
    }

    pub(super) fn remove(&mut self, id: RecordId) {
        let open = self.open.remove(&id).map(|journal| journal.rows());
        let rows = open.or_else(|| Some(self.unloaded.remove(&id)?.len() as u32));
        if let Some(rows @ 1..) = rows {
            self.removed.insert(id, rows);
        }
    }

    pub(super) fn is_saved(&self) -> bool {
        self.removed.is_empty() && self.open.values().all(|journal| journal.unsaved.is_empty())
    }

    pub(super) fn write_rows(&self, rows: &mut RowLayer) {
        for (id, count) in &self.removed {
            remove_rows(*id, *count, rows);
        }
        let mut sealed = Vec::new();
        for (id, journal) in self.open.iter().filter(|(_, journal)| !journal.unsaved.is_empty()) {
            let name = row_name(*id, journal.saved_rows);
            seal(&name, &journal.unsaved, &mut sealed);
            rows.insert(RowTable::Facts, &name, &sealed, false);
        }
    }

    /// Removes the rows of a record that the same frame kills.
    pub(super) fn write_removal(&self, id: RecordId, rows: &mut RowLayer) {
        remove_rows(id, self.open.get(&id).map_or(0, Journal::rows), rows);
    }

    pub(super) fn mark_saved(&mut self) {
        self.removed.clear();
        for journal in self.open.values_mut().filter(|journal| !journal.unsaved.is_empty()) {
            journal.saved_rows += 1;
            journal.unsaved = Vec::new();
        }
    }
}
