//! What lies in a frame of the log: changed rows, one after the other.
//!
//! A row is the number of its table, whether it has a value (a byte each), the lengths of its name and value (four bytes each, little endian), and the two. Later rows
//! hold over earlier ones.
//!
//! A large set, map or register that its round has logged before is a patch on what was logged then. Its table's number has the bit [`PATCHED`], so that a build which knows no
//! patches refuses the log. A store that was closed has nothing in its log.

use std::collections::BTreeMap;

use isochrone_ident::Kind;

use super::layers::RowLayer;
use super::patch;
use super::tables::RowTable;
use crate::codec::parse_record_row;
use crate::log::redo::new_frame;
use crate::log::shape::FileShape;

/// Of files without a first page.
pub(crate) const EARLIER_SHAPE: FileShape = FileShape { magic: *b"isoevent", log_at: 0, half_bytes: 32 << 20 };

/// Five seconds of many writes fit into such a half, and what is written often in that time goes to the tables once.
const HALF_BYTES_MAX: u64 = 128 << 20;

/// The shape of a new file for a store of so many bytes.
pub(crate) fn shape_for(disk_bytes: u64) -> FileShape {
    EARLIER_SHAPE.grown(disk_bytes, HALF_BYTES_MAX)
}

const HEAD_BYTES: usize = 10;
const PATCHED: u8 = 0x80;
/// A frame takes a page anyway.
const PATCHED_BYTES_MIN: usize = 2 << 10;
/// Rows that are kept to be patched take one in so many bytes of the store's memory at most.
const MEMORY_SHARE: u64 = 64;

/// Appends what a layer has changed to a frame.
pub(crate) fn append(layer: &RowLayer, frame: &mut Vec<u8>) {
    for table in RowTable::ALL {
        layer.of(table).for_each(|(name, value)| append_row(table, name, value, frame));
    }
}

/// Appends a row, or with `None` its removal.
pub(crate) fn append_row(table: RowTable, name: &[u8], value: Option<&[u8]>, frame: &mut Vec<u8>) {
    let [name_bytes, value_bytes] = [name, value.unwrap_or_default()].map(|part| u32::try_from(part.len()).unwrap_or(u32::MAX));
    frame.extend_from_slice(&[table as u8, u8::from(value.is_some())]);
    frame.extend_from_slice(&name_bytes.to_le_bytes());
    frame.extend_from_slice(&value_bytes.to_le_bytes());
    frame.extend_from_slice(name);
    frame.extend_from_slice(value.unwrap_or_default());
}

/// A row as a frame has it.
struct FrameRow<'a> {
    table: RowTable,
    name: &'a [u8],
    value: Option<&'a [u8]>,
    is_patch: bool,
}

/// Takes the first row off a frame's body. `None` when there is no whole one.
fn take_row<'a>(body: &mut &'a [u8]) -> Option<FrameRow<'a>> {
    let (head, rest) = body.split_first_chunk::<HEAD_BYTES>()?;
    let length = |at: usize| head[at..].first_chunk().and_then(|bytes| usize::try_from(u32::from_le_bytes(*bytes)).ok());
    let table = *RowTable::ALL.get(usize::from(head[0] & !PATCHED))?;
    let (name, rest) = rest.split_at_checked(length(2)?)?;
    let (value, rest) = rest.split_at_checked(length(6)?)?;
    *body = rest;
    Some(FrameRow { table, name, value: (head[1] != 0).then_some(value), is_patch: head[0] & PATCHED != 0 })
}

/// Puts the rows of a frame's body over what a layer holds, which are the frames before it. `None` when the body does not hold what it should.
pub(crate) fn read(mut body: &[u8], layer: &mut RowLayer) -> Option<()> {
    while let Some(FrameRow { table, name, value, is_patch }) = take_row(&mut body) {
        match value {
            None => layer.remove(table, name),
            Some(value) if is_patch => layer.insert(table, name, &patch::apply(layer.value(table, name)?, value)?, false),
            Some(value) => layer.insert(table, name, value, false),
        }
    }
    body.is_empty().then_some(())
}

/// Large typed records as the round under way has logged them last. To be dropped when the round ends, and when a frame was not written.
#[derive(Debug, Default)]
pub(crate) struct LoggedRecords {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    bytes: usize,
}

impl LoggedRecords {
    /// Takes note of the round's next frame, and gives it with patches in the place of records. `None`: it is written as it is.
    pub(crate) fn shorten(&mut self, frame: &[u8], memory_bytes_max: u64) -> Option<Vec<u8>> {
        let (mut short, mut copied) = (Vec::new(), 0);
        let mut body = frame.get(new_frame().len()..)?;
        while let (start, Some(row)) = (frame.len() - body.len(), take_row(&mut body)) {
            let Some(patch) = self.note(&row, memory_bytes_max / MEMORY_SHARE) else { continue };
            short.extend_from_slice(&frame[copied..start]);
            let head = short.len();
            append_row(row.table, row.name, Some(&patch), &mut short);
            short[head] |= PATCHED;
            copied = frame.len() - body.len();
        }
        (copied > 0).then(|| [&short, &frame[copied..]].concat())
    }

    /// Takes note of one row, and gives its patch.
    fn note(&mut self, row: &FrameRow<'_>, bytes_max: u64) -> Option<Vec<u8>> {
        if !matches!(row.table, RowTable::Records) {
            return None;
        }
        let before = self.rows.remove(row.name);
        self.bytes -= before.as_ref().map_or(0, Vec::len);
        let value = row.value.filter(|value| value.len() >= PATCHED_BYTES_MIN)?;
        if (self.bytes + value.len()) as u64 <= bytes_max && parse_record_row(row.name).is_ok_and(|(_, _, kind, _)| kind != Kind::Value) {
            self.bytes += value.len();
            self.rows.insert(row.name.to_vec(), value.to_vec());
        }
        patch::between(&before?, value)
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Namespace, Slot};

    use super::*;
    use crate::codec::record_row;

    #[test]
    fn a_set_that_grows_is_logged_whole_once_and_again_after_its_removal() {
        let (mut name, mut logged, mut replayed) = (Vec::new(), LoggedRecords::default(), RowLayer::default());
        record_row(Slot::of_hash(1), &Namespace::new("data").expect("a name"), Kind::Set, b"s", &mut name);
        let is_short = [Some(5000_u32), Some(5001), Some(5002), None, Some(5003)].map(|members| {
            let value: Option<Vec<u8>> = members.map(|members| (0..members).flat_map(u32::to_le_bytes).collect());
            let mut frame = new_frame();
            append_row(RowTable::Records, &name, value.as_deref(), &mut frame);
            append_row(RowTable::Facts, b"behind", Some(b"it"), &mut frame);
            let frame = logged.shorten(&frame, 16 << 20).unwrap_or(frame);
            read(&frame[new_frame().len()..], &mut replayed).expect("reads back");
            assert_eq!(replayed.value(RowTable::Records, &name), value.as_deref());
            frame.len() < 200
        });
        assert_eq!(is_short, [false, true, true, true, false]);
    }
}
