//! Reads pages and slices back. Whatever is torn, damaged or gone is a miss.

use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3Default;

use super::super::{BodyWriter, PackedObject, PurgeEpoch, StoredBody};
use super::CacheFiles;
use super::frame::{FramedBytes, unframe};
use super::index::{DiskIndex, RecordPlace};
use super::record::{BodyPlace, DiskBody, DiskRecord};
use super::segments::file_name;

/// The kinds of segments.
pub(super) const BODIES: &str = "bodies";
pub(super) const PAGES: &str = "pages";

/// So much of a body is read at once.
const READ_BYTES: u64 = 1 << 20;

/// What was read back.
#[derive(Debug)]
pub(in super::super) enum Recalled {
    Page(Vec<PackedObject>),
    LegacyPage(Vec<PackedObject>),
    Slice(StoredBody),
}

/// Reads what the index knows. Cloning shares it.
#[derive(Clone)]
pub(super) struct DiskReader {
    pub(super) files: Arc<dyn CacheFiles>,
    pub(super) index: Arc<DiskIndex>,
    /// The first segment of pages that this process writes. What lies before is checked against all purges since the start.
    pub(super) own_from: u32,
    /// The purges that were known at the start.
    pub(super) epoch: PurgeEpoch,
}

impl DiskReader {
    /// What is stored for a hash. Forgets it where it cannot be read.
    pub(super) fn recall(&self, hash: u128) -> Option<Recalled> {
        let place = self.index.place(hash)?;
        let recalled = self.record(place).filter(|record| record.hash() == hash).and_then(|record| self.with_bodies(record));
        if recalled.is_none() {
            self.index.remove_at(hash, place);
        }
        recalled
    }

    /// The record at a place.
    pub(super) fn record(&self, place: RecordPlace) -> Option<DiskRecord> {
        let start = u64::from(place.offset);
        let bytes = self.files.read(&file_name(PAGES, place.segment), start..start + u64::from(place.length)).ok()?;
        let FramedBytes::Whole(mut record, _) = unframe(&bytes) else { return None };
        if let DiskRecord::Page(_, objects) | DiskRecord::LegacyPage(_, objects) = &mut record
            && place.segment < self.own_from
        {
            objects.iter_mut().for_each(|(object, _)| object.recheck_from(self.epoch));
        }
        Some(record)
    }

    fn with_bodies(&self, record: DiskRecord) -> Option<Recalled> {
        let page = if matches!(record, DiskRecord::LegacyPage(..)) { Recalled::LegacyPage } else { Recalled::Page };
        match record {
            DiskRecord::Page(_, objects) | DiskRecord::LegacyPage(_, objects) => {
                let objects = objects.into_iter().map(|(object, body)| {
                    let body = match body {
                        DiskBody::Here(bytes) => StoredBody::whole(bytes),
                        DiskBody::At(place) => self.body(place)?,
                        DiskBody::Slices(set) => StoredBody::sliced(set),
                    };
                    PackedObject::restore(object, body)
                });
                // One that cannot be read leaves the others as they are.
                let objects: Vec<_> = objects.flatten().collect();
                (!objects.is_empty()).then(|| page(objects))
            }
            DiskRecord::Slice(_, place) => self.body(place).map(Recalled::Slice),
            DiskRecord::Gone(_) => None,
        }
    }

    fn body(&self, place: BodyPlace) -> Option<StoredBody> {
        let (mut body, mut checksum) = (BodyWriter::default(), Xxh3Default::new());
        let name = file_name(BODIES, place.segment);
        while body.length() < place.length {
            let length = READ_BYTES.min(place.length - body.length());
            let start = place.offset + body.length();
            let bytes = self.files.read(&name, start..start + length).ok()?;
            checksum.update(&bytes);
            body.push(&bytes);
        }
        (checksum.digest() == place.checksum).then(|| body.finish())
    }
}
