//! What lies in a frame of the strong store's log: the rows of a group, one after the other.

use isochrone_ident::Slot;
use isochrone_quorum::{KeyName, KeyState, Row, SlotState};
use serde::{Deserialize, Serialize};

use crate::log::redo::new_frame;
use crate::log::shape::FileShape;

/// Of files without a first page.
pub(super) const EARLIER_SHAPE: FileShape = FileShape { magic: *b"isostrng", log_at: 0, half_bytes: 16 << 20 };

/// A quarter of a minute of many writes fits into such a half.
const HALF_BYTES_MAX: u64 = 64 << 20;

/// The shape of a new file for a store of so many bytes.
pub(super) fn shape_for(disk_bytes: u64) -> FileShape {
    EARLIER_SHAPE.grown(disk_bytes, HALF_BYTES_MAX)
}

/// A row as it lies in a frame. Numbered in order on the disk.
#[derive(Serialize)]
enum WrittenRow<'a> {
    Slot(Slot, &'a SlotState),
    Key(Slot, &'a KeyName, &'a KeyState),
    Erase(Slot, &'a KeyName),
    Wipe(Slot),
}

/// The same, read back.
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

/// A frame of these rows, with room for its head.
pub(super) fn frame_of(rows: &[Row]) -> Vec<u8> {
    rows.iter()
        .map(WrittenRow::from)
        .fold(new_frame(), |frame, row| postcard::to_extend(&row, frame).expect("a growing buffer takes every value of these plain types"))
}

/// The rows of a frame; `None` when it does not hold what it should.
pub(super) fn rows_of(mut body: &[u8]) -> Option<Vec<Row>> {
    let mut rows = Vec::new();
    while !body.is_empty() {
        let (row, rest) = postcard::take_from_bytes::<ReadRow>(body).ok()?;
        rows.push(row.into());
        body = rest;
    }
    Some(rows)
}
