//! The files of a layer: entries in postcard, one after the other, compressed by zstd.

use std::io::{self, Write};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use isochrone_node::backup::BackupEntry;
use zstd::Encoder;

use super::location::BackupLocation;
use super::manifest::{LayerFile, sha256};
use super::runs::EntryRun;
use crate::cli::failure::CommandFailure;

/// A file ends once its entries take about so much memory. A reader holds one file of each layer.
const FILE_BYTES: usize = 4 << 20;
const ZSTD_LEVEL: i32 = 1;

/// Writes the layers of one backup, one after the other.
pub(super) struct LayerWriter<'a> {
    location: &'a BackupLocation,
    id: &'a str,
    last_number: u64,
    files: Vec<LayerFile>,
    /// The file in the making. It is compressed as it grows, which keeps no processor from clients for long.
    open: Option<Encoder<'static, Vec<u8>>>,
    /// The memory that a reader needs for it.
    read_bytes: usize,
    encoded: Vec<u8>,
}

impl<'a> LayerWriter<'a> {
    pub(super) const fn new(location: &'a BackupLocation, id: &'a str) -> Self {
        Self { location, id, last_number: 0, files: Vec::new(), open: None, read_bytes: 0, encoded: Vec::new() }
    }

    pub(super) async fn push(&mut self, entry: &BackupEntry) -> Result<(), CommandFailure> {
        self.encoded.clear();
        postcard::to_io(entry, &mut self.encoded).expect("plain values always encode");
        let open = match &mut self.open {
            Some(open) => open,
            none => none.insert(Encoder::new(Vec::new(), ZSTD_LEVEL).map_err(|error| uncompressed(&error))?),
        };
        open.write_all(&self.encoded).map_err(|error| uncompressed(&error))?;
        self.read_bytes += self.encoded.len() + size_of::<BackupEntry>();
        if self.read_bytes >= FILE_BYTES { self.end_file().await } else { Ok(()) }
    }

    /// `None` for a layer without entries.
    pub(super) async fn end_layer(&mut self) -> Result<Option<Vec<LayerFile>>, CommandFailure> {
        self.end_file().await?;
        Ok(Some(std::mem::take(&mut self.files)).filter(|files| !files.is_empty()))
    }

    async fn end_file(&mut self) -> Result<(), CommandFailure> {
        let Some(open) = self.open.take() else { return Ok(()) };
        let bytes = open.finish().map_err(|error| uncompressed(&error))?;
        (self.read_bytes, self.last_number) = (0, self.last_number + 1);
        let name = format!("data/{}/{:06}.zst", self.id, self.last_number);
        self.files.push(LayerFile { name: name.clone(), bytes: bytes.len() as u64, sha256: sha256(&bytes) });
        self.location.write(&name, bytes).await
    }
}

fn uncompressed(error: &io::Error) -> CommandFailure {
    CommandFailure::failed("cannot compress", error.to_string())
}

/// The keys that these layers leave.
pub(super) fn read<'a>(location: &'a BackupLocation, layers: &'a [Vec<LayerFile>]) -> EntryRun<'a> {
    let runs = layers.iter().map(|files| EntryRun::of(stream::iter(files).then(|file| entries(location, file))));
    // From the newest down, so that the large first layer passes through one merge only.
    runs.rev().reduce(|newer, older| older.under(newer)).unwrap_or_else(EntryRun::empty).only(|entry| entry.content.is_some())
}

/// A file's bytes, if they are what was written.
pub(super) async fn checked(location: &BackupLocation, file: &LayerFile) -> Result<Bytes, CommandFailure> {
    let failure = match location.read(&file.name).await {
        Ok(bytes) if sha256(&bytes) == file.sha256 => return Ok(bytes),
        Ok(bytes) => location.damaged(&file.name, format!("it fails its checksum, and has {} of {} bytes", bytes.len(), file.bytes)),
        Err(failure) => failure,
    };
    Err(failure.advise("`backup --full` makes a backup that does not need this file. An older one (--id) may not need it either."))
}

async fn entries(location: &BackupLocation, file: &LayerFile) -> Result<Vec<BackupEntry>, CommandFailure> {
    let encoded = zstd::decode_all(&checked(location, file).await?[..]).map_err(|error| location.damaged(&file.name, error.to_string()))?;
    let (mut rest, mut entries) = (encoded.as_slice(), Vec::new());
    while !rest.is_empty() {
        let (entry, after) = postcard::take_from_bytes(rest).map_err(|error| location.damaged(&file.name, error.to_string()))?;
        entries.push(entry);
        rest = after;
    }
    Ok(entries)
}
