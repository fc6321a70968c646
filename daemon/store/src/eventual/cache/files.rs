//! The committer's view of the cache files: appending, syncing, and deleting those without a live record.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, PoisonError, RwLock, Weak};

use serde::{Deserialize, Serialize};

use super::block::{BlockBuilder, BlockPosition, EntryHead, FileId, Location};
use super::directory::{CacheDirectory, FileHandle};
use super::liveness::LiveBits;
use crate::Medium;
use crate::codec::{seal, unseal};
use crate::data_file::DataFile;
use crate::eventual::layers::{RowLayer, RowLayers};
use crate::eventual::tables::RowTable;

/// The row of the `facts` table that holds the [`FileNumbering`].
const NUMBERING_ROW: &[u8] = b"\xfffiles";
/// A full cache has about this many files.
const FILES_PER_BUDGET: u64 = 64;
const FILE_BYTES_MIN: u64 = 16 << 10;
const FILE_BYTES_MAX: u64 = 256 << 20;
/// A block is written once it has this size. It is small enough to stay in the processor's cache while it is filled.
const BLOCK_BYTES_MAX: u64 = 256 << 10;
/// What a record is assumed to take in its file beyond its value.
const HEAD_BYTES: u64 = 48;

/// The open files, for readers.
pub(super) type FileHandles = Arc<RwLock<BTreeMap<FileId, FileHandle>>>;

/// Ties the cache files to one store.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct FileNumbering {
    salt: u64,
    next: FileId,
}

/// Each stream appends to a file of its own, so that a commit's sync does not wait for the bulk of the writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stream {
    /// Records that are synced before the next WAL frame.
    Committed,
    /// Flushed values, which are synced in the background.
    Background,
}

pub(super) struct CacheFile {
    pub(super) handle: FileHandle,
    /// Where the next block would start.
    pub(super) end: BlockPosition,
    /// The size of all records, and of the live ones.
    weight: u64,
    live_weight: u64,
}

impl CacheFile {
    pub(super) fn bytes(&self) -> u64 {
        self.end.offset.into()
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.live_weight == 0
    }

    /// An estimate of the bytes that belong to live records.
    pub(super) fn live_bytes(&self) -> u64 {
        self.bytes() * self.live_weight / self.weight.max(1)
    }
}

fn weight_of(at: Location) -> u64 {
    u64::from(at.length) + HEAD_BYTES
}

/// The files of one stream that need a sync. It can run on another thread.
pub(super) struct SyncJob {
    /// A file that is deleted in the meantime is skipped.
    files: Vec<Weak<dyn DataFile>>,
    /// Set if one of the files is new.
    directory: Option<CacheDirectory>,
}

impl SyncJob {
    /// A failure is only logged, because a record that does not reach the disk fails its checksum, and is a miss.
    pub(super) fn run(self) {
        let files = self.files.iter().filter_map(Weak::upgrade).map(|file| Ok(file.sync_data()?));
        for error in files.chain(self.directory.iter().map(CacheDirectory::sync)).filter_map(io::Result::err) {
            tracing::warn!(%error, "cannot sync a cache file; its newest entries may be lost");
        }
    }
}

#[derive(Default)]
struct StreamState {
    current: Option<FileId>,
    unsynced: BTreeSet<FileId>,
    has_new_file: bool,
}

pub(super) struct CacheFiles {
    medium: Medium,
    /// Nothing is written while the volume has less free space.
    margin_bytes: u64,
    pub(super) directory: CacheDirectory,
    pub(super) live: LiveBits,
    /// The block that [`Self::append`] writes.
    pub(super) block: BlockBuilder,
    /// A file gets no further block once it has this size.
    pub(super) file_bytes_max: u64,
    files: BTreeMap<FileId, CacheFile>,
    handles: FileHandles,
    numbering: FileNumbering,
    is_numbering_saved: bool,
    streams: [StreamState; 2],
    written_bytes: u64,
}

impl CacheFiles {
    /// Loads the bookkeeping, but opens no file. Also returns whether part of it was corrupt.
    pub(super) fn read(
        medium: &Medium,
        margin_bytes: u64,
        handles: FileHandles,
        layers: &RowLayers,
        budget_bytes: u64,
        seed: u64,
    ) -> Result<(Self, bool), redb::Error> {
        let (live, is_damaged) = LiveBits::read(layers)?;
        let saved = layers.get(RowTable::Facts, NUMBERING_ROW)?.and_then(|row| unseal(NUMBERING_ROW, row.value()).ok());
        let after_live = live.files().last().map_or(FileId::MIN, |last| last.saturating_add(1));
        let files = Self {
            medium: medium.clone(),
            margin_bytes,
            directory: CacheDirectory::of(medium),
            live,
            block: BlockBuilder::default(),
            file_bytes_max: (budget_bytes.min(medium.space().total_bytes) / FILES_PER_BUDGET).clamp(FILE_BYTES_MIN, FILE_BYTES_MAX),
            files: BTreeMap::new(),
            handles,
            numbering: saved.unwrap_or(FileNumbering { salt: seed, next: after_live }),
            is_numbering_saved: true,
            streams: Default::default(),
            written_bytes: 0,
        };
        Ok((files, is_damaged))
    }

    pub(super) const fn salt(&self) -> u64 {
        self.numbering.salt
    }

    /// The size of all files.
    pub(super) fn bytes(&self) -> u64 {
        self.files.values().map(CacheFile::bytes).sum()
    }

    /// The bytes that were appended since the start.
    pub(super) const fn written_bytes(&self) -> u64 {
        self.written_bytes
    }

    pub(super) fn get(&self, id: FileId) -> Option<&CacheFile> {
        self.files.get(&id)
    }

    /// The files that get no more blocks.
    pub(super) fn sealed(&self) -> impl Iterator<Item = (FileId, &CacheFile)> {
        let is_sealed = |id: FileId| self.streams.iter().all(|stream| stream.current != Some(id));
        self.files.iter().map(|(id, file)| (*id, file)).filter(move |(id, _)| is_sealed(*id))
    }

    /// Adds a file, without any blocks.
    pub(super) fn add(&mut self, id: FileId, handle: FileHandle) {
        self.handles.write().unwrap_or_else(PoisonError::into_inner).insert(id, Arc::clone(&handle));
        self.files.insert(id, CacheFile { handle, end: BlockPosition::start_of(id), weight: 0, live_weight: 0 });
    }

    /// Accounts for a block that ends at `end`.
    pub(super) fn add_block(&mut self, records: impl Iterator<Item = Location>, end: BlockPosition) {
        let Some(file) = self.files.get_mut(&end.file) else { return };
        file.end = end;
        for at in records {
            file.weight += weight_of(at);
            file.live_weight += if self.live.is_live(at) { weight_of(at) } else { 0 };
        }
    }

    pub(super) fn set_live(&mut self, at: Location, is_live: bool) {
        if self.live.set(at, is_live)
            && let Some(file) = self.files.get_mut(&at.file)
        {
            file.live_weight = if is_live { file.live_weight + weight_of(at) } else { file.live_weight.saturating_sub(weight_of(at)) };
        }
    }

    /// Gives up a file whose records before `at` have been moved. Returns how many others were live.
    pub(super) fn retire(&mut self, at: BlockPosition) -> u64 {
        if let Some(file) = self.files.get_mut(&at.file) {
            file.live_weight = 0;
        }
        self.live.clear_from(at.file, at.ordinal)
    }

    /// All files, oldest first, but those without a live record before the others.
    pub(super) fn eviction_order(&self) -> Vec<FileId> {
        let mut ids: Vec<FileId> = self.files.keys().copied().collect();
        ids.sort_by_key(|id| !self.files[id].is_empty());
        ids
    }

    pub(super) fn has_space(&self) -> bool {
        self.medium.space().free_bytes >= self.margin_bytes + self.block.bytes() as u64
    }

    pub(super) fn is_block_full(&self) -> bool {
        self.block.bytes() as u64 >= BLOCK_BYTES_MAX.min(self.file_bytes_max)
    }

    /// Writes the block and empties it. Returns its records, which are not live yet. After a failure, the next block takes its place.
    pub(super) fn append(&mut self, stream: Stream) -> io::Result<Vec<(EntryHead, Location)>> {
        if self.block.is_empty() {
            return Ok(Vec::new());
        }
        let result = self.write_block(stream);
        self.block.clear(2 * BLOCK_BYTES_MAX as usize);
        result
    }

    fn write_block(&mut self, stream: Stream) -> io::Result<Vec<(EntryHead, Location)>> {
        if !self.has_space() {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let (handle, at) = self.current_file(stream)?;
        let (bytes, records) = self.block.finish(self.numbering.salt, at);
        let length = bytes.len() as u32;
        handle.write(at.offset.into(), bytes)?;
        let end = BlockPosition { file: at.file, offset: at.offset + length, ordinal: at.ordinal + records.len() as u32 };
        self.add_block(records.iter().map(|(_, location)| *location), end);
        self.streams[stream as usize].unsynced.insert(at.file);
        self.written_bytes += u64::from(length);
        Ok(records)
    }

    fn current_file(&mut self, stream: Stream) -> io::Result<(FileHandle, BlockPosition)> {
        let current = self.streams[stream as usize].current.and_then(|id| self.files.get(&id));
        if let Some(file) = current.filter(|file| file.bytes() < self.file_bytes_max) {
            return Ok((Arc::clone(&file.handle), file.end));
        }
        let id = self.numbering.next;
        let handle = self.directory.create(id)?;
        self.numbering.next = id.checked_add(1).unwrap_or(FileId::MIN);
        self.is_numbering_saved = false;
        self.add(id, Arc::clone(&handle));
        let state = &mut self.streams[stream as usize];
        state.current = Some(id);
        state.has_new_file = true;
        Ok((handle, BlockPosition::start_of(id)))
    }

    pub(super) fn needs_sync(&self, stream: Stream) -> bool {
        !self.streams[stream as usize].unsynced.is_empty()
    }

    pub(super) fn take_sync_job(&mut self, stream: Stream) -> SyncJob {
        let state = &mut self.streams[stream as usize];
        let unsynced = std::mem::take(&mut state.unsynced);
        let files = unsynced.iter().filter_map(|id| self.files.get(id)).map(|file| Arc::downgrade(&file.handle)).collect();
        SyncJob { files, directory: std::mem::take(&mut state.has_new_file).then(|| self.directory.clone()) }
    }

    /// Returns the rows that the next WAL frame must have, if it also makes the `planned` changes to live bits.
    pub(super) fn unsaved_rows(&self, planned: &[(Location, bool)]) -> RowLayer {
        let mut rows = RowLayer::default();
        self.live.write_rows(planned, &mut rows);
        if !self.is_numbering_saved {
            let mut sealed = Vec::new();
            seal(NUMBERING_ROW, &self.numbering, &mut sealed);
            rows.insert(RowTable::Facts, NUMBERING_ROW, &sealed, false);
        }
        rows
    }

    /// Call this once those rows are durable. Deletes the files that nothing on disk refers to any more.
    pub(super) fn mark_saved(&mut self) {
        self.live.mark_saved();
        self.is_numbering_saved = true;
        let dead: Vec<FileId> = self.sealed().filter(|(_, file)| file.is_empty()).map(|(id, _)| id).collect();
        for id in dead {
            self.remove(id);
        }
    }

    /// Closes and deletes a file.
    pub(super) fn remove(&mut self, id: FileId) {
        self.handles.write().unwrap_or_else(PoisonError::into_inner).remove(&id);
        self.delete(id);
        self.files.remove(&id);
    }

    pub(super) fn delete(&self, id: FileId) {
        if let Err(error) = self.directory.remove(id) {
            tracing::warn!(%id, %error, "cannot delete an unused cache file; the next start will try again");
        }
    }
}
