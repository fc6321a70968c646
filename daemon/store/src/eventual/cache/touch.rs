//! Touches: new deadlines of large flushed strings. `EXPIRE` leaves the value in its file, and stores a row of the `facts` table.
//!
//! A touch belongs to one record of a cache file, and is saved and removed together with that record's live bit. So a record never returns
//! without its touch. Since cluster format 6.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};
use std::sync::Arc;

use isochrone_ident::Version;
use isochrone_replica::internal::{STRING_PART, add_part, head_of, is_cached_value, part_count, string_of};
use isochrone_replica::{Causes, Record, State, Typed};
use serde::{Deserialize, Serialize};

use super::block::{EntryHead, RecordId};
use super::liveness::{parse_row, row_of};
use crate::codec::{seal, unseal};
use crate::eventual::layers::{RowLayer, RowLayers};
use crate::eventual::tables::RowTable;

/// A row key is this prefix, the file and the record's ordinal.
const PREFIX: &[u8] = b"\xfftouch";

/// A record in a file that is at most this long is cheaper to write again.
pub(super) const REWRITTEN_BYTES_MAX: u32 = 2 << 10;

/// A Redis object without its string, which an earlier record of the key has.
#[derive(Serialize, Deserialize)]
pub(super) struct Touch {
    /// The version of that record.
    pub(super) written: Version,
    pub(super) head: EntryHead,
    causes: Option<Arc<Causes>>,
    state: Arc<Typed>,
}

impl Touch {
    /// Returns `None` unless `record` is an object that has only the string of the flushed record `earlier`.
    pub(super) fn of(record: &Record, earlier: &EntryHead, written: Version) -> Option<Self> {
        record.as_object()?;
        let (base, _) = string_of(record)?;
        // The time of its base does not identify a fill, because two regions can order theirs after the same delete (F2).
        if part_count(record) > 1 || is_cached_value(record) || base.hlc != earlier.oldest.unwrap_or(earlier.version.hlc) {
            return None;
        }
        let Record { state: State::Typed(state), causes, .. } = head_of(record) else { return None };
        let head = EntryHead { version: record.version, expires_at: record.expires_at(), oldest: Some(base.hlc), ..*earlier };
        Some(Self { written, head, causes, state })
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }

    /// Completes the object with the string of `written`. Returns `None` if that comes from another write.
    pub(super) fn apply(self, written: &Record) -> Option<Record> {
        let mut record = Record { version: self.head.version, state: State::Typed(self.state), causes: self.causes };
        let (base, string) = string_of(written)?;
        if string_of(&record)?.0 != base {
            return None;
        }
        add_part(&mut record, STRING_PART, string)?;
        Some(record)
    }
}

/// The committer's view of the rows.
#[derive(Default)]
pub(super) struct TouchRows {
    touched: BTreeSet<RecordId>,
    /// The changes since the last WAL frame.
    unsaved: BTreeMap<RecordId, Option<Vec<u8>>>,
    /// The saved touches whose records have not been loaded yet.
    unloaded: BTreeMap<RecordId, Vec<u8>>,
}

impl TouchRows {
    /// Reads the saved touches. Also returns the records whose row is corrupt.
    pub(super) fn read(layers: &RowLayers, is_live: impl Fn(RecordId) -> bool) -> Result<(Self, Vec<RecordId>), redb::Error> {
        let mut rows = Self::default();
        let mut corrupt = Vec::new();
        for row in layers.range(RowTable::Facts, (Included(PREFIX), Unbounded))? {
            let (name, sealed) = row?;
            let Some(id) = parse_row(PREFIX, name.value()) else { continue };
            rows.touched.insert(id);
            match unseal::<&[u8]>(name.value(), sealed.value()) {
                _ if !is_live(id) => rows.remove(id),
                Ok(touch) => drop(rows.unloaded.insert(id, touch.to_vec())),
                Err(_) => corrupt.push(id),
            }
        }
        Ok((rows, corrupt))
    }

    /// Returns the encoded touch of a record that is being loaded. It is empty if there is none.
    pub(super) fn take_unloaded(&mut self, id: RecordId) -> Vec<u8> {
        self.unloaded.remove(&id).unwrap_or_default()
    }

    pub(super) fn set(&mut self, id: RecordId, touch: Vec<u8>) {
        self.touched.insert(id);
        self.unsaved.insert(id, Some(touch));
    }

    pub(super) fn remove(&mut self, id: RecordId) {
        if self.touched.remove(&id) {
            self.unloaded.remove(&id);
            self.unsaved.insert(id, None);
        }
    }

    pub(super) fn is_saved(&self) -> bool {
        self.unsaved.is_empty()
    }

    pub(super) fn write_rows(&self, rows: &mut RowLayer) {
        let mut sealed = Vec::new();
        for (id, touch) in &self.unsaved {
            let name = row_of(PREFIX, *id);
            if let Some(touch) = touch {
                seal(&name, touch, &mut sealed);
                rows.insert(RowTable::Facts, &name, &sealed, false);
            } else {
                rows.remove(RowTable::Facts, &name);
            }
        }
    }

    /// Removes the row of a record that the same frame kills.
    pub(super) fn write_removal(&self, id: RecordId, rows: &mut RowLayer) {
        if self.touched.contains(&id) {
            rows.remove(RowTable::Facts, &row_of(PREFIX, id));
        }
    }

    pub(super) fn mark_saved(&mut self) {
        self.unsaved.clear();
    }
}
