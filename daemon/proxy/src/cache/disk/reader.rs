//! Reads cache entries and slices back from their records.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::super::counted::COUNTED_BYTES_MIN;
use super::super::memory::CacheMemory;
use super::super::packed::ObjectRecord;
use super::super::{PackedEntry, PackedObject, PurgeEpoch, StoredBody};
use super::body::{BodyOnDisk, read_pieces};
use super::frame::{FramedBytes, unframe};
use super::index::{DiskIndex, RecordPlace};
use super::read_pool::ReadPool;
use super::record::{BodyPlace, DiskBody, DiskRecord};
use super::segments::{BODIES, PAGES, SegmentFile, file_name};
use super::{CacheFiles, DiskContent};

/// Why a record could not be read. Either way the lookup is a miss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum ReadError {
    /// It is torn or damaged, or its body was evicted.
    Lost,
    /// The read queue is full, or file descriptors or the disk are not available now. A later read may succeed.
    Unavailable,
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => Self::Lost,
            _ => Self::Unavailable,
        }
    }
}

/// What the reader threads and the writer share.
pub(super) struct DiskReader {
    pub(super) files: Arc<dyn CacheFiles>,
    pub(super) index: Arc<DiskIndex>,
    pub(super) memory: Arc<CacheMemory>,
    pub(super) pool: ReadPool,
    /// The segments below this one were written in format 1.
    pub(super) legacy_below: u32,
    /// Whether any of them is left.
    pub(super) has_legacy: AtomicBool,
    /// The segments below this one were written by an earlier process.
    pub(super) own_from: u32,
    /// The last purge that was known at the start. An earlier process may have used higher epochs, which are assigned again.
    pub(super) start_epoch: PurgeEpoch,
    /// Every record in the index was checked against the purges up to this epoch.
    pub(super) swept: AtomicU64,
}

impl DiskReader {
    pub(super) fn has_legacy(&self) -> bool {
        self.has_legacy.load(Ordering::Relaxed)
    }

    pub(super) const fn is_legacy(&self, segment: u32) -> bool {
        segment < self.legacy_below
    }

    /// Reads a record with its bodies. The result is current only if the index still has `place` afterwards.
    pub(super) fn read(&self, hash: u128, place: RecordPlace) -> Result<DiskContent, ReadError> {
        let objects = match self.record(place)? {
            record if record.hash() != hash => return Err(ReadError::Lost),
            DiskRecord::Gone(_) => return Err(ReadError::Lost),
            DiskRecord::Slice(_, body) => return Ok(DiskContent::Slice(Arc::new(self.body(body)?))),
            DiskRecord::Page(_, objects) | DiskRecord::LegacyPage(_, objects) => objects,
        };
        let mut variants = Vec::new();
        for (object, body) in objects {
            let body = match body {
                DiskBody::Here(bytes) => StoredBody::whole(bytes),
                DiskBody::Slices(set) => StoredBody::sliced(set),
                DiskBody::At(body) => match self.body(body).map_err(ReadError::from) {
                    // The other variants are still good.
                    Err(ReadError::Lost) => continue,
                    read => read?,
                },
            };
            variants.extend(self.restore(object, body, place).map(Arc::new));
        }
        PackedEntry::new(variants).map(DiskContent::Entry).ok_or(ReadError::Lost)
    }

    pub(super) fn record(&self, place: RecordPlace) -> io::Result<DiskRecord> {
        let start = u64::from(place.offset);
        match unframe(&self.files.read(&file_name(PAGES, place.segment), start..start + u64::from(place.length))?) {
            FramedBytes::Whole(record, _) => Ok(record),
            FramedBytes::Short | FramedBytes::Damaged => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// A variant of the record at `place`, marked with the purges that it is known to have been checked against.
    pub(super) fn restore(&self, mut record: ObjectRecord, body: StoredBody, place: RecordPlace) -> Option<PackedObject> {
        if place.segment < self.own_from {
            record.recheck_from(self.start_epoch);
        }
        let object = PackedObject::restore(record, body)?;
        object.pass(PurgeEpoch(self.swept.load(Ordering::Acquire)));
        Some(object)
    }

    /// Reads a body into memory, or only verifies it if there is no room.
    fn body(&self, place: BodyPlace) -> io::Result<StoredBody> {
        let file = SegmentFile::open(&self.files, BODIES, place.segment)?;
        if place.length < COUNTED_BYTES_MIN {
            let mut pieces = Vec::new();
            read_pieces(&file, place, |piece| {
                pieces.push(piece.into());
                Ok(())
            })?;
            return Ok(StoredBody::of_pieces(pieces));
        }
        // A body that the index would not keep would be read into memory once per client.
        let is_loaded = self.memory.can_allocate(place.length) && self.memory.could_keep(place.length);
        match if is_loaded { self.load(&file, place) } else { Err(io::ErrorKind::OutOfMemory.into()) } {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                Ok(StoredBody::on_disk(BodyOnDisk::verify(file, place, self.pool.clone())?, place.length))
            }
            loaded => loaded,
        }
    }

    /// Reads a body into counted memory.
    fn load(&self, file: &SegmentFile, place: BodyPlace) -> io::Result<StoredBody> {
        let mut pieces = Vec::new();
        read_pieces(file, place, |piece| {
            pieces.push(self.memory.allocate(piece.len(), || piece).ok_or(io::ErrorKind::OutOfMemory)?);
            Ok(())
        })?;
        Ok(StoredBody::of_counted(pieces))
    }
}
