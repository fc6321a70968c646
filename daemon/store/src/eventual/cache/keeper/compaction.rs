//! Compaction: copying the live records out of a file, so that it can be deleted.
//!
//! Entries that are never used are evicted in the order in which they were written, so most files empty themselves. Compaction is needed
//! for those that keep a few popular entries, and after overwrites.

use std::io;
use std::sync::Arc;

use super::CacheKeeper;
use crate::eventual::cache::block::{BlockPosition, BlockRecord, read_heads};
use crate::eventual::cache::directory::FileHandle;
use crate::eventual::cache::entries::FlushedEntry;
use crate::eventual::cache::files::{CacheFile, Stream};

/// The files may exceed their limit by this many full files: the two being written, one being compacted, and one awaiting deletion.
const SPARE_FILES: u64 = 4;
/// A file is compacted only if its size divided by this is garbage.
const GARBAGE_SHARE_MIN: u64 = 10;
/// One step covers this many bytes, plus [`GARBAGE_SHARE_MIN`] times what was written since the last, so that it keeps up.
const STEP_BYTES: u64 = 1 << 20;

impl CacheKeeper {
    /// Runs one step. Returns whether a file is partly compacted.
    pub(super) fn compact(&mut self) -> bool {
        let written = self.files.written_bytes() - self.compacted_after;
        // Most commits write nothing, and need not compare the files.
        if !std::mem::take(&mut self.has_new_frame) && self.compaction.is_none() && written == 0 {
            return false;
        }
        let mut bytes_left = STEP_BYTES + GARBAGE_SHARE_MIN * written;
        let mut buffer = Vec::new();
        self.compaction = self.compaction.or_else(|| self.choose_file());
        while bytes_left > 0
            && let Some(at) = self.compaction
        {
            let Ok(next) = self.compact_block(at, &mut buffer).inspect_err(|error| self.failures.record(error)) else {
                self.compaction = None;
                break;
            };
            bytes_left = bytes_left.saturating_sub(next.map_or(0, |next| u64::from(next.offset - at.offset)));
            self.compaction = next.or_else(|| self.choose_file());
        }
        self.compacted_after = self.files.written_bytes();
        self.compaction.is_some()
    }

    /// If the files are too large, returns the start of the one with the largest share of garbage.
    fn choose_file(&self) -> Option<BlockPosition> {
        // An empty file is deleted after the next WAL frame.
        let occupied = || self.files.sealed().filter(|(_, file)| !file.is_empty());
        let bytes: u64 = occupied().map(|(_, file)| file.bytes()).sum();
        let live_bytes: u64 = occupied().map(|(_, file)| file.live_bytes()).sum();
        let bytes_max = (2 * live_bytes).min(self.cache.budget_bytes / 5 * 6);
        if bytes <= bytes_max + (SPARE_FILES - 2) * self.files.file_bytes_max {
            return None;
        }
        let live_permille = |file: &CacheFile| 1000 * file.live_bytes() / file.bytes().max(1);
        let (id, file) = occupied().min_by_key(|(_, file)| live_permille(file))?;
        (live_permille(file) <= 1000 - 1000 / GARBAGE_SHARE_MIN).then(|| BlockPosition::start_of(id))
    }

    /// Moves a block's live records. Returns the next block, or `None` if the file is done.
    fn compact_block(&mut self, at: BlockPosition, buffer: &mut Vec<u8>) -> io::Result<Option<BlockPosition>> {
        let Some(file) = self.files.get(at.file) else { return Ok(None) };
        if file.is_empty() || at.offset >= file.end.offset {
            self.files.retire(at);
            return Ok(None);
        }
        let handle = Arc::clone(&file.handle);
        match self.copy_live_records(&handle, at, buffer) {
            Ok((records, next)) => {
                self.relocate(&records)?;
                Ok(Some(next))
            }
            Err(error) => {
                // Their entries become misses when they are read.
                let lost = self.files.retire(at);
                self.cache.losses.record();
                tracing::warn!(file = %at.file, %error, lost, "cannot compact a cache file; its remaining entries are lost");
                Ok(None)
            }
        }
    }

    /// Fills the block to be written with the live records of the block at `at`.
    fn copy_live_records<'a>(
        &mut self,
        file: &FileHandle,
        at: BlockPosition,
        buffer: &'a mut Vec<u8>,
    ) -> io::Result<(Vec<BlockRecord<'a>>, BlockPosition)> {
        let (mut records, next) = read_heads(&**file, self.files.salt(), at, buffer)?;
        records.retain(|record| self.files.live.is_live(record.location));
        if let (Some(first), Some(last)) = (records.first(), records.last()) {
            let start = first.location.offset;
            let mut values = vec![0; (last.location.offset + last.location.length - start) as usize];
            file.read(start.into(), &mut values)?;
            for record in &records {
                let value = &values[(record.location.offset - start) as usize..][..record.location.length as usize];
                self.files.block.push_copy(record, value);
            }
        }
        Ok((records, next))
    }

    /// Writes the block, and points the entries of `records` to it. The copies are synced before the frame that kills the originals.
    fn relocate(&mut self, records: &[BlockRecord<'_>]) -> io::Result<()> {
        self.cache.meters.cache_compacted_bytes.increment(self.files.block.bytes() as u64);
        for (record, (_, location)) in records.iter().zip(self.files.append(Stream::Committed)?) {
            self.files.set_live(record.location, false);
            self.cache.edit(record.slot, |entries| {
                let position = entries.intact(record.name)?;
                let flushed = entries.flushed_at(position).filter(|flushed| flushed.location == record.location)?;
                let moved = FlushedEntry { location, ..flushed };
                entries.put_flushed(Some(position), record.name, &moved)?;
                self.files.set_live(location, true);
                if !moved.touch.is_empty() {
                    self.files.live.touches.set(location.id(), moved.touch.into());
                }
                Some(())
            });
        }
        Ok(())
    }
}
