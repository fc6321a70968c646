//! The body of a WAL frame in the strong store: the sequence of a group's rows.

use isochrone_ident::Slot;
use isochrone_quorum::{KeyName, KeyState, Row, SlotState};
use serde::{Deserialize, Serialize};

use crate::log::layout::FileLayout;
use crate::log::wal::new_frame;

/// The layout of files without a header page.
pub(super) const LEGACY_LAYOUT: FileLayout = FileLayout { magic: *b"isostrng", log_at: 0, half_bytes: 16 << 20 };

/// A half of this size holds 15 seconds of heavy writes.
const HALF_BYTES_MAX: u64 = 64 << 20;

/// Returns the layout of a new file for a store of `disk_bytes`.
pub(super) fn layout_for(disk_bytes: u64) -> FileLayout {
    LEGACY_LAYOUT.grown(disk_bytes, HALF_BYTES_MAX)
}

/// A row as it is written to a frame. Variants are stored by index.
#[derive(Serialize)]
enum WrittenRow<'a> {
    Slot(Slot, &'a SlotState),
    Key(Slot, &'a KeyName, &'a KeyState),
    Erase(Slot, &'a KeyName),
    Wipe(Slot),
}

/// The owned counterpart of [`WrittenRow`], for decoding.
#[derive(Deserialize)]
enum ReadRow {
    Slot(Slot, SlotState),
    Key(Slot, KeyName, KeyState),
    Erase(Slot, KeyName),
    Wipe(Slot),
}

impl<'a> From<&'a Row> for WrittenRow<'a> {
    fn from(row: &'a Row) -> Self {
        match row {
            Row::Slot(slot, state) => Self::Slot(*slot, state),
            Row::Key(slot, name, state) => Self::Key(*slot, name, state),
            Row::Erase(slot, name) => Self::Erase(*slot, name),
            Row::Wipe(slot) => Self::Wipe(*slot),
        }
    }
}

impl From<ReadRow> for Row {
    fn from(row: ReadRow) -> Self {
        match row {
            ReadRow::Slot(slot, state) => Self::Slot(slot, state),
            ReadRow::Key(slot, name, state) => Self::Key(slot, name, state),
            ReadRow::Erase(slot, name) => Self::Erase(slot, name),
            ReadRow::Wipe(slot) => Self::Wipe(slot),
        }
    }
}

/// Encodes `rows` as a frame, leaving space for the header.
pub(super) fn frame_of(rows: &[Row]) -> Vec<u8> {
    rows.iter().map(WrittenRow::from).fold(new_frame(), |frame, row| {
        postcard::serialize_with_flavor(&row, frame).expect("serializing these types into a Vec cannot fail")
    })
}

/// Decodes a frame's rows. Returns `None` if the body is malformed.
pub(super) fn rows_of(mut body: &[u8]) -> Option<Vec<Row>> {
    let mut rows = Vec::new();
    while !body.is_empty() {
        let (row, rest) = postcard::take_from_bytes::<ReadRow>(body).ok()?;
        rows.push(row.into());
        body = rest;
    }
    Some(rows)
}
