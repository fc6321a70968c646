//! Turns changes into records and bodies, applies purges to records, and evicts.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

use super::super::counted::CountedTable;
use super::super::packed::ObjectRecord;
use super::super::purge_log::PurgeLog;
use super::super::{Content, PIECE_BYTES_MAX, PackedEntry, PackedObject, PurgeEpoch, StoredBody};
use super::index::{INDEX_ENTRY_BYTES, RecordPlace};
use super::page_log::PageLog;
use super::queue::QueuedChange;
use super::reader::DiskReader;
use super::record::{BodyPlace, DiskBody, DiskRecord};
use super::segments::DiskSegments;
use super::{DiskContent, DiskParts, INDEX_SHARE, OtherVariants};

/// A segment of bodies takes a 16th of what is stored and at most a 32nd of the limit, within these bounds. Segments
/// grow with the cache because the volume may be much smaller than the limit, and eviction removes a whole one.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// Pieces of a body are written together up to this length.
const WRITE_BYTES: usize = 1 << 20;
/// Bodies are synced after this many bytes at the latest, which keeps the sync for a purge short.
const UNSYNCED_BYTES_MAX: u64 = 32 << 20;
/// Bodies up to this length are kept in their record.
const SHORT_BODY_BYTES_MAX: usize = 1024;

/// A variant without its body, and where that is.
type DiskVariant = (Arc<PackedObject>, DiskBody);

/// The records and bodies on disk.
pub(super) struct DiskLog {
    pub(super) reader: Arc<DiskReader>,
    pub(super) pages: PageLog,
    bodies: DiskSegments,
    purges: Arc<PurgeLog>,
    /// The last purge that is on disk. No record may claim to be checked against a later one, whose epoch a restart would assign again.
    pub(super) saved_epoch: PurgeEpoch,
    /// The bytes of bodies that were evicted since the last sweep. Their records are still in the index.
    pub(super) evicted_bytes: u64,
    unsynced_bytes: u64,
    bytes_max: u64,
    entries_max: usize,
    variants_max: usize,
}

impl DiskLog {
    pub(super) fn new(parts: &DiskParts<'_>, reader: DiskReader, pages: PageLog, bodies: DiskSegments) -> Self {
        Self {
            saved_epoch: reader.start_epoch,
            reader: Arc::new(reader),
            pages,
            bodies,
            purges: parts.purges.clone(),
            evicted_bytes: 0,
            unsynced_bytes: 0,
            bytes_max: parts.bytes_max,
            entries_max: usize::try_from(parts.options.memory_bytes / INDEX_SHARE / INDEX_ENTRY_BYTES).unwrap_or(usize::MAX),
            variants_max: parts.options.variants_max.max(1),
        }
    }

    /// The length of all segments.
    pub(super) fn bytes(&self) -> u64 {
        self.pages.segments().bytes() + self.bodies.bytes()
    }

    /// Whether eviction is about to begin, or has begun.
    pub(super) fn is_nearly_full(&self) -> bool {
        self.bytes() > self.bytes_max / 4 * 3 || self.reader.index.len() > self.entries_max / 4 * 3
    }

    /// Finishes what a crash or a failed write left undone.
    pub(super) fn repair(&mut self) -> io::Result<()> {
        self.pages.repair()?;
        if self.pages.end().is_none() {
            self.bodies.remove_below(u32::MAX)?;
        }
        Ok(())
    }

    /// Updates what other threads know about the log.
    pub(super) fn publish(&self) {
        let has_legacy = self.pages.segments().first_from(0).is_some_and(|oldest| self.reader.is_legacy(oldest));
        self.reader.has_legacy.store(has_legacy, Ordering::Relaxed);
        self.reader.memory.ledger.set_table(CountedTable::DiskIndex, self.reader.index.bytes());
    }

    pub(super) fn write(&mut self, change: &QueuedChange) -> io::Result<()> {
        let record = match &change.content {
            None if self.reader.index.place(change.hash).is_none() => return Ok(()),
            None => DiskRecord::Gone(change.hash),
            Some(DiskContent::Slice(body)) => DiskRecord::Slice(change.hash, self.write_body(body, &[])?),
            Some(DiskContent::Entry(entry)) => self.entry_record(change.hash, entry, change.others)?,
        };
        self.pages.append(&record)
    }

    /// Writes the bodies of an entry that are not on disk yet, and returns its record.
    fn entry_record(&mut self, hash: u128, entry: &PackedEntry, others: OtherVariants) -> io::Result<DiskRecord> {
        let last = self.reader.index.place(hash).and_then(|place| Some((self.reader.record(place).ok()?, place)));
        let written = last.as_ref().map(|(record, _)| record.places()).unwrap_or_default();
        let mut variants = Vec::new();
        for object in entry.variants() {
            let body = match &object.body().content {
                Content::Whole(bytes) if bytes.len() <= SHORT_BODY_BYTES_MAX => DiskBody::Here(bytes.clone()),
                Content::Slices(set) => DiskBody::Slices(**set),
                Content::Whole(_) | Content::Pieces(_) => DiskBody::At(self.write_body(object.body(), &written)?),
            };
            variants.push((object.clone(), body));
        }
        if let (Some((DiskRecord::Page(_, objects), place)), OtherVariants::Keep) = (last, others) {
            let is_other =
                |old: &PackedObject| entry.variants().iter().all(|new| new.key_bytes() == old.key_bytes() && !new.is_same_variant(old));
            // A route may allow more variants than the default.
            let kept = self.variants_max.max(variants.len()).max(objects.len());
            variants.extend(self.revise(hash, objects, place).0.into_iter().filter(|(old, _)| is_other(old)));
            variants.truncate(kept);
        }
        Ok(self.record_of(hash, variants))
    }

    fn record_of(&self, hash: u128, variants: Vec<DiskVariant>) -> DiskRecord {
        let convert = |(object, body): DiskVariant| {
            let mut record = object.record();
            record.recheck_from(self.saved_epoch);
            (record, body)
        };
        if variants.is_empty() { DiskRecord::Gone(hash) } else { DiskRecord::Page(hash, variants.into_iter().map(convert).collect()) }
    }

    /// Writes a body, unless it is at one of the `written` places already and not about to be evicted.
    fn write_body(&mut self, body: &StoredBody, written: &[BodyPlace]) -> io::Result<BodyPlace> {
        let checksum = body.disk().map(|on_disk| on_disk.place.checksum).unwrap_or_else(|| {
            let mut checksum = Xxh3Default::new();
            body.pieces().iter().for_each(|piece| checksum.update(piece));
            checksum.digest()
        });
        let is_nearly_full = self.is_nearly_full();
        let is_kept = |place: &&BodyPlace| self.bodies.has(place.segment) && !(is_nearly_full && self.bodies.is_old(place.segment));
        let known = written.iter().chain(body.disk().map(|on_disk| &on_disk.place));
        if let Some(place) = known.filter(|place| (place.length, place.checksum) == (body.length, checksum)).find(is_kept) {
            return Ok(*place);
        }
        let segment_bytes = (self.bytes() / 16).min(self.bytes_max / 32).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX);
        if self.bodies.open().is_some_and(|open| self.bodies.length(open) + body.length > segment_bytes) {
            self.bodies.close();
        }
        let joined = body.pieces().chunks(WRITE_BYTES / PIECE_BYTES_MAX).map(|pieces| match pieces {
            [piece] => Ok(piece.clone()),
            _ => Ok(Bytes::from(pieces.concat())),
        });
        let mut start = None;
        for bytes in joined.chain(body.disk().into_iter().flat_map(|on_disk| on_disk.pieces())) {
            start.get_or_insert(self.bodies.append(&bytes?)?);
        }
        self.unsynced_bytes += body.length;
        if self.unsynced_bytes > UNSYNCED_BYTES_MAX {
            self.sync()?;
        }
        let (segment, offset) = start.unwrap_or_default();
        Ok(BodyPlace { segment, offset, length: body.length, checksum })
    }

    /// The variants of a record without those that were purged or whose body was evicted, and whether any has changed.
    fn revise(&self, hash: u128, objects: Vec<(ObjectRecord, DiskBody)>, place: RecordPlace) -> (Vec<DiskVariant>, bool) {
        let (count, mut variants, mut unchanged) = (objects.len(), Vec::new(), 0);
        for (record, body) in objects.into_iter().filter(|(_, body)| body.place().is_none_or(|body| self.bodies.has(body.segment))) {
            let Some(object) = self.reader.restore(record, StoredBody::whole(Bytes::new()), place).map(Arc::new) else { continue };
            if let Some(revised) = self.purges.revise(hash, object.clone()) {
                unchanged += usize::from(Arc::ptr_eq(&object, &revised));
                variants.push((revised, body));
            }
        }
        (variants, unchanged < count)
    }

    /// The record at `place` as it would be written now, and whether that differs. Records in format 1 are never written again.
    fn revised_record(&self, hash: u128, place: RecordPlace) -> (DiskRecord, bool) {
        let gone = DiskRecord::Gone(hash);
        match self.reader.record(place) {
            Ok(DiskRecord::Page(hash, objects)) => {
                let (variants, is_changed) = self.revise(hash, objects, place);
                (self.record_of(hash, variants), is_changed)
            }
            Ok(DiskRecord::LegacyPage(hash, objects)) => (gone, self.revise(hash, objects, place).1),
            Ok(DiskRecord::Slice(hash, body)) if self.bodies.has(body.segment) => (DiskRecord::Slice(hash, body), false),
            Ok(DiskRecord::Slice(..) | DiskRecord::Gone(_)) | Err(_) => (gone, true),
        }
    }

    /// Applies all purges to one record, if it is still current.
    pub(super) fn sweep_record(&mut self, hash: u128, place: RecordPlace) -> io::Result<()> {
        if self.reader.index.place(hash) != Some(place) {
            return Ok(());
        }
        match self.revised_record(hash, place) {
            (record, true) => self.pages.append(&record),
            (_, false) => Ok(()),
        }
    }

    /// Evicts until the index and the files are within their limits.
    pub(super) fn enforce_limits(&mut self) -> io::Result<()> {
        while self.reader.index.len() > self.entries_max {
            self.pages.remove_oldest()?;
        }
        while self.bytes() > self.bytes_max {
            self.evict_oldest(self.pages.segment_bytes() / 2)?;
        }
        Ok(())
    }

    /// Evicts a 16th of the cache and at least `bytes`, without writing anything. For a full volume.
    pub(super) fn free_space(&mut self, bytes: u64) -> io::Result<()> {
        let target = self.bytes().saturating_sub(bytes.max(self.bytes().div_ceil(16)));
        while self.bytes() > target {
            self.evict_oldest(0)?;
        }
        Ok(())
    }

    /// Removes one segment. From a segment of records, up to `carried_max` bytes of current records are written again.
    fn evict_oldest(&mut self, carried_max: u64) -> io::Result<()> {
        if let Some(oldest) = self.bodies.first_from(0).filter(|_| self.bodies.bytes() > self.pages.segments().bytes()) {
            self.evicted_bytes += self.bodies.length(oldest);
            return self.bodies.remove(oldest);
        }
        let segments = self.pages.segments();
        if let Some(oldest) = segments.first_from(0).filter(|oldest| carried_max > 0 && Some(*oldest) != segments.open()) {
            // Less than the segment frees, so that eviction makes progress.
            let mut left = carried_max.min(segments.length(oldest) / 2);
            for (hash, place) in self.pages.current_records(oldest) {
                let Some(rest) = left.checked_sub(place.length.into()) else { break };
                let (record, _) = self.revised_record(hash, place);
                if !matches!(record, DiskRecord::Gone(_)) {
                    self.pages.append(&record)?;
                    left = rest;
                }
            }
        }
        self.pages.remove_oldest()
    }

    /// Makes everything that was written durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.unsynced_bytes = 0;
        self.bodies.sync()?;
        self.pages.sync()
    }
}
