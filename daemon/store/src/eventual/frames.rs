//! The body of a WAL frame in the eventual store: a sequence of changed rows.
//!
//! A row is encoded as its table number (1 byte), a has-value flag (1 byte), the lengths of its key and value (4 bytes each, little
//! endian), the key and the value. Later rows override earlier ones.
//!
//! In cluster formats 2 to 5, a large record could be logged as a *patch* against its previous version in the same segment. Its table
//! number has the [`PATCHED`] bit set. Patches are still replayed. A cleanly closed store has an empty log.

use super::layers::RowLayer;
use super::tables::RowTable;
use crate::log::layout::FileLayout;

/// The layout of files without a header page.
pub(crate) const LEGACY_LAYOUT: FileLayout = FileLayout { magic: *b"isoevent", log_at: 0, half_bytes: 32 << 20 };

/// A half of this size holds five seconds of heavy writes, so keys that change often in that time are checkpointed only once.
const HALF_BYTES_MAX: u64 = 128 << 20;

/// Returns the layout of a new file for a store of `disk_bytes`.
pub(crate) fn layout_for(disk_bytes: u64) -> FileLayout {
    LEGACY_LAYOUT.grown(disk_bytes, HALF_BYTES_MAX)
}

const HEAD_BYTES: usize = 10;
const PATCHED: u8 = 0x80;

/// Appends a layer's changes to a frame.
pub(crate) fn append(layer: &RowLayer, frame: &mut Vec<u8>) {
    for table in RowTable::ALL {
        layer.of(table).for_each(|(name, value)| append_row(table, name, value, frame));
    }
}

/// Appends a row, or its removal if `value` is `None`.
pub(crate) fn append_row(table: RowTable, name: &[u8], value: Option<&[u8]>, frame: &mut Vec<u8>) {
    let [name_bytes, value_bytes] = [name, value.unwrap_or_default()].map(|part| u32::try_from(part.len()).unwrap_or(u32::MAX));
    frame.extend_from_slice(&[table as u8, u8::from(value.is_some())]);
    frame.extend_from_slice(&name_bytes.to_le_bytes());
    frame.extend_from_slice(&value_bytes.to_le_bytes());
    frame.extend_from_slice(name);
    frame.extend_from_slice(value.unwrap_or_default());
}

/// A row decoded from a frame.
struct FrameRow<'a> {
    table: RowTable,
    name: &'a [u8],
    value: Option<&'a [u8]>,
    is_patch: bool,
}

/// Splits the first row off a frame's body. Returns `None` if there is no complete row.
fn take_row<'a>(body: &mut &'a [u8]) -> Option<FrameRow<'a>> {
    let (head, rest) = body.split_first_chunk::<HEAD_BYTES>()?;
    let length = |at: usize| head[at..].first_chunk().and_then(|bytes| usize::try_from(u32::from_le_bytes(*bytes)).ok());
    let table = *RowTable::ALL.get(usize::from(head[0] & !PATCHED))?;
    let (name, rest) = rest.split_at_checked(length(2)?)?;
    let (value, rest) = rest.split_at_checked(length(6)?)?;
    *body = rest;
    Some(FrameRow { table, name, value: (head[1] != 0).then_some(value), is_patch: head[0] & PATCHED != 0 })
}

/// Applies a frame's rows to `layer`, which holds the earlier frames. Returns `None` if the body is malformed.
pub(crate) fn read(mut body: &[u8], layer: &mut RowLayer) -> Option<()> {
    while let Some(FrameRow { table, name, value, is_patch }) = take_row(&mut body) {
        match value {
            None => layer.remove(table, name),
            Some(value) if is_patch => layer.insert(table, name, &apply_patch(layer.value(table, name)?, value)?, false),
            Some(value) => layer.insert(table, name, value, false),
        }
    }
    body.is_empty().then_some(())
}

/// A patch is a postcard-encoded sequence of steps. Each has bytes to insert, and the offset and length of a range to copy from `old`.
fn apply_patch(old: &[u8], patch: &[u8]) -> Option<Vec<u8>> {
    let mut new = Vec::with_capacity(old.len() + patch.len());
    for (literal, from, count) in postcard::from_bytes::<Vec<(&[u8], usize, usize)>>(patch).ok()? {
        new.extend_from_slice(literal);
        new.extend_from_slice(old.get(from..)?.get(..count)?);
    }
    Some(new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replayed(patch: &[u8]) -> Option<Vec<u8>> {
        let mut frame = Vec::new();
        append_row(RowTable::Records, b"set", Some(b"abcdef"), &mut frame);
        let second = frame.len();
        append_row(RowTable::Records, b"set", Some(patch), &mut frame);
        frame[second] |= PATCHED;
        let mut layer = RowLayer::default();
        read(&frame, &mut layer)?;
        layer.value(RowTable::Records, b"set").map(<[u8]>::to_vec)
    }

    #[test]
    fn a_patch_of_an_earlier_release_is_replayed() {
        assert_eq!(replayed(b"\x02\x01X\x01\x03\x02YZ\x00\x00").as_deref(), Some(b"XbcdYZ".as_slice()));
        assert_eq!(replayed(b"\x01\x01X\x05\x03"), None, "it copies beyond the old value");
    }

    proptest::proptest! {
        #[test]
        fn no_patch_panics(patch: Vec<u8>) {
            let _ = replayed(&patch);
        }
    }
}
