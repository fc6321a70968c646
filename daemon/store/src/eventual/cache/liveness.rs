//! Which records of the cache files are live.
//!
//! A record counts only while its bit is set. The bits are stored as rows of the `facts` table, so they change atomically with the rest of
//! a commit. That is why an overwritten, evicted or dropped record cannot return after a crash, although its file still has it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use super::block::{FileId, Location};
use super::journal::JournalRows;
use super::touch::TouchRows;
use crate::codec::{seal, unseal};
use crate::eventual::layers::{RowLayer, RowLayers};
use crate::eventual::tables::RowTable;

/// A row key is this prefix, the file and the chunk's number. It is not UTF-8, so no [`FactKey`](crate::FactKey) has it.
const PREFIX: &[u8] = b"\xfflive";
/// Each row has this many bits. A write to a random key logs one row, so they are small.
const CHUNK_BITS: u32 = 256;

type Chunk = [u8; CHUNK_BITS as usize / 8];
type ChunkId = (FileId, u32);

#[derive(Default)]
pub(super) struct LiveBits {
    /// Only chunks with a set bit.
    chunks: BTreeMap<ChunkId, Chunk>,
    /// The chunks that have changed since the last WAL frame.
    unsaved: BTreeSet<ChunkId>,
    pub(super) touches: TouchRows,
    pub(super) journals: JournalRows,
}

const fn chunk_of(at: Location) -> ChunkId {
    (at.file, at.ordinal / CHUNK_BITS)
}

const fn byte_and_mask(at: Location) -> (usize, u8) {
    ((at.ordinal % CHUNK_BITS / 8) as usize, 1 << (at.ordinal % 8))
}

fn set_bit(chunk: &mut Chunk, at: Location, is_live: bool) {
    let (byte, mask) = byte_and_mask(at);
    chunk[byte] = if is_live { chunk[byte] | mask } else { chunk[byte] & !mask };
}

pub(super) fn row_of(prefix: &[u8], (file, number): (FileId, u32)) -> Vec<u8> {
    [prefix, &file.get().to_be_bytes(), &number.to_be_bytes()].concat()
}

pub(super) fn parse_row(prefix: &[u8], name: &[u8]) -> Option<(FileId, u32)> {
    let (file, number) = name.strip_prefix(prefix)?.split_first_chunk()?;
    Some((FileId::new(u32::from_be_bytes(*file))?, u32::from_be_bytes(number.try_into().ok()?)))
}

impl LiveBits {
    /// Loads the saved bits. Also returns whether a row was corrupt, which loses its records.
    pub(super) fn read(layers: &RowLayers) -> Result<(Self, bool), redb::Error> {
        let mut bits = Self::default();
        let mut is_damaged = false;
        for row in layers.range(RowTable::Facts, (Included(PREFIX), Unbounded))? {
            let (name, sealed) = row?;
            let Some(id) = parse_row(PREFIX, name.value()) else { continue };
            if let Ok(chunk) = unseal(name.value(), sealed.value()) {
                bits.chunks.insert(id, chunk);
            } else {
                bits.unsaved.insert(id);
                is_damaged = true;
            }
        }
        let (touches, corrupt) = TouchRows::read(layers, |id| bits.is_live(Location::of(id)))?;
        bits.touches = touches;
        bits.journals = JournalRows::read(layers, |id| bits.is_live(Location::of(id)))?;
        for id in corrupt {
            is_damaged |= bits.set(Location::of(id), false);
        }
        Ok((bits, is_damaged))
    }

    /// The files that have a live record.
    pub(super) fn files(&self) -> BTreeSet<FileId> {
        self.chunks.keys().map(|(file, _)| *file).collect()
    }

    pub(super) fn is_live(&self, at: Location) -> bool {
        let (byte, mask) = byte_and_mask(at);
        self.chunks.get(&chunk_of(at)).is_some_and(|chunk| chunk[byte] & mask != 0)
    }

    /// Returns whether the bit changed.
    pub(super) fn set(&mut self, at: Location, is_live: bool) -> bool {
        if !is_live {
            self.touches.remove(at.id());
            self.journals.remove(at.id());
        }
        let chunk = self.chunks.entry(chunk_of(at)).or_default();
        let before = *chunk;
        set_bit(chunk, at, is_live);
        let has_changed = *chunk != before;
        if *chunk == Chunk::default() {
            self.chunks.remove(&chunk_of(at));
        }
        if has_changed {
            self.unsaved.insert(chunk_of(at));
        }
        has_changed
    }

    /// Clears the bits of a file's records from `first` on. Returns how many were set.
    pub(super) fn clear_from(&mut self, file: FileId, first: u32) -> u64 {
        let numbers: Vec<u32> = self.chunks.range((file, first / CHUNK_BITS)..=(file, u32::MAX)).map(|((_, number), _)| *number).collect();
        let ordinals = numbers.into_iter().flat_map(|number| number * CHUNK_BITS..(number + 1) * CHUNK_BITS);
        let mut count = 0;
        for ordinal in ordinals.filter(|ordinal| *ordinal >= first) {
            count += u64::from(self.set(Location::of((file, ordinal)), false));
        }
        count
    }

    pub(super) fn is_saved(&self) -> bool {
        self.unsaved.is_empty() && self.touches.is_saved() && self.journals.is_saved()
    }

    /// Adds the rows that have changed to `rows`, as they will be once `planned` is applied too.
    pub(super) fn write_rows(&self, planned: &[(Location, bool)], rows: &mut RowLayer) {
        let current = |id: ChunkId| self.chunks.get(&id).copied().unwrap_or_default();
        let mut changed: BTreeMap<ChunkId, Chunk> = self.unsaved.iter().map(|id| (*id, current(*id))).collect();
        for &(at, is_live) in planned {
            set_bit(changed.entry(chunk_of(at)).or_insert_with_key(|id| current(*id)), at, is_live);
        }
        self.touches.write_rows(rows);
        self.journals.write_rows(rows);
        for (killed, _) in planned.iter().filter(|(_, is_live)| !is_live) {
            self.touches.write_removal(killed.id(), rows);
            self.journals.write_removal(killed.id(), rows);
        }
        let mut sealed = Vec::new();
        for (id, chunk) in changed {
            let name = row_of(PREFIX, id);
            if chunk == Chunk::default() {
                rows.remove(RowTable::Facts, &name);
            } else {
                seal(&name, &chunk, &mut sealed);
                rows.insert(RowTable::Facts, &name, &sealed, false);
            }
        }
    }

    pub(super) fn mark_saved(&mut self) {
        self.unsaved.clear();
        self.touches.mark_saved();
        self.journals.mark_saved();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_a_row_never_change() {
        let mut bits = LiveBits::default();
        bits.set(Location { file: FileId::MIN, ordinal: 2 * CHUNK_BITS + 9, offset: 0, length: 0 }, true);
        let mut rows = RowLayer::default();
        bits.write_rows(&[], &mut rows);
        let name = b"\xfflive\0\0\0\x01\0\0\0\x02";
        let mut expected = [0; 32];
        expected[1] = 2;
        assert_eq!(rows.value(RowTable::Facts, name).map(|sealed| unseal::<[u8; 32]>(name, sealed)), Some(Ok(expected)));
    }
}
