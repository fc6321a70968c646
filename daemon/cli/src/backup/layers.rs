//! Reads and writes layer files: concatenated postcard entries, compressed in [blocks].

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use isochrone_node::backup::BackupEntry;

use super::blocks;
use super::location::BackupLocation;
use super::manifest::{LayerFile, sha256};
use super::runs::EntryRun;
use crate::failure::CommandFailure;

/// A file is closed once its decoded entries take about this much memory. A reader holds one file per layer.
const FILE_BYTES: usize = 4 << 20;
/// A block is closed once its entries take this many bytes before compression.
const BLOCK_BYTES: usize = 64 << 10;

/// Writes the layers of one backup, one after the other.
pub(super) struct LayerWriter<'a> {
    location: &'a BackupLocation,
    id: &'a str,
    /// The number of files whose write has been started, including one that failed.
    started: u64,
    files: Vec<LayerFile>,
    /// The finished blocks of the current file.
    file: Vec<u8>,
    /// The memory that a reader will need for the current file.
    read_bytes: usize,
    /// The entries of the current block.
    block: Vec<u8>,
}

impl<'a> LayerWriter<'a> {
    pub(super) const fn new(location: &'a BackupLocation, id: &'a str) -> Self {
        Self { location, id, started: 0, files: Vec::new(), file: Vec::new(), read_bytes: 0, block: Vec::new() }
    }

    pub(super) async fn push(&mut self, entry: &BackupEntry) -> Result<(), CommandFailure> {
        let before = self.block.len();
        postcard::to_extend(entry, &mut self.block).expect("plain values always encode");
        self.read_bytes += self.block.len() - before + size_of::<BackupEntry>();
        if self.block.len() >= BLOCK_BYTES {
            self.end_block()?;
        }
        if self.read_bytes >= FILE_BYTES { self.end_file().await } else { Ok(()) }
    }

    /// Finishes the layer and returns its files, or `None` if it has no entries.
    pub(super) async fn end_layer(&mut self) -> Result<Option<Vec<LayerFile>>, CommandFailure> {
        self.end_file().await?;
        Ok(Some(std::mem::take(&mut self.files)).filter(|files| !files.is_empty()))
    }

    /// Deletes the files of a run that has failed. It stops at the first error, and leaves the rest to `prune`.
    pub(super) async fn discard(&self) {
        for number in 1..=self.started {
            if self.location.delete(&self.name(number)).await.is_err() {
                return;
            }
        }
    }

    fn name(&self, number: u64) -> String {
        format!("data/{}/{number:06}.zst", self.id)
    }

    fn end_block(&mut self) -> Result<(), CommandFailure> {
        if !self.block.is_empty() {
            let name = self.name(self.started + 1);
            blocks::append(&mut self.file, &name, &self.block)
                .map_err(|error| CommandFailure::failed("cannot compress", error.to_string()))?;
            self.block.clear();
        }
        Ok(())
    }

    async fn end_file(&mut self) -> Result<(), CommandFailure> {
        self.end_block()?;
        if self.file.is_empty() {
            return Ok(());
        }
        (self.read_bytes, self.started) = (0, self.started + 1);
        let (name, bytes) = (self.name(self.started), std::mem::take(&mut self.file));
        self.files.push(LayerFile { name: name.clone(), bytes: bytes.len() as u64, sha256: sha256(&bytes), is_damaged: false });
        self.location.write(&name, bytes).await
    }
}

/// Merges the layers, and streams the keys that have not been deleted.
pub(super) fn read<'a>(location: &'a BackupLocation, layers: &'a [Vec<LayerFile>]) -> EntryRun<'a> {
    let runs = layers.iter().map(|files| EntryRun::of(stream::iter(files).then(|file| entries(location, file))));
    // Merge from the newest layer down, so that the large first layer passes through only one merge.
    runs.rev().reduce(|newer, older| older.overlay(newer)).unwrap_or_else(EntryRun::empty).only(|entry| entry.content.is_some())
}

/// Reads a file and verifies its checksum.
pub(super) async fn read_verified(location: &BackupLocation, file: &LayerFile) -> Result<Bytes, CommandFailure> {
    let failure = match location.read(&file.name).await {
        Ok(bytes) if sha256(&bytes) == file.sha256 => return Ok(bytes),
        Ok(bytes) => location.damaged(&file.name, format!("it fails its checksum, and has {} of {} bytes", bytes.len(), file.bytes)),
        Err(failure) => failure,
    };
    Err(failure.advise(
        "`backup --full` makes a backup that does not need this file. An older one (--id) may not need it either. \
         `restore --skip-damaged` restores the intact blocks.",
    ))
}

async fn entries(location: &BackupLocation, file: &LayerFile) -> Result<Vec<BackupEntry>, CommandFailure> {
    let bytes = read_verified(location, file).await?;
    if !file.is_damaged {
        return decode(location, file, &bytes);
    }
    let mut entries = Vec::new();
    for frame in blocks::intact_frames(&bytes, &file.name, file.bytes).into_iter().flatten() {
        entries.extend(decode(location, file, frame)?);
    }
    Ok(entries)
}

/// Decodes the entries in one or more zstd frames of a file.
pub(super) fn decode(location: &BackupLocation, file: &LayerFile, frames: &[u8]) -> Result<Vec<BackupEntry>, CommandFailure> {
    let encoded = zstd::decode_all(frames).map_err(|error| location.damaged(&file.name, error.to_string()))?;
    let (mut rest, mut entries) = (encoded.as_slice(), Vec::new());
    while !rest.is_empty() {
        let (entry, after) = postcard::take_from_bytes(rest)
            .map_err(|error| location.damaged(&file.name, format!("an entry cannot be decoded: {error:?}")))?;
        entries.push(entry);
        rest = after;
    }
    Ok(entries)
}
