//! What is written: bodies into segments of their own, and beside them what changes with every validation.

use std::io;
use std::sync::Arc;

use xxhash_rust::xxh3::Xxh3Default;

use super::super::{Content, PackedPage, PurgeEpoch, StoredBody};
use super::CacheFiles;
use super::frame::{FramedBytes, HEAD_BYTES, frame, records, unframe};
use super::index::{DiskIndex, INDEX_ENTRY_BYTES, RecordPlace};
use super::reader::{BODIES, DiskReader, PAGES};
use super::record::{BodyPlace, DiskBody, DiskRecord};
use super::segments::{DiskSegments, file_name};

/// The lengths of segments: a 32nd of all, within these.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// Segments of pages are read whole when they have no footer.
const PAGES_BYTES_MAX: u64 = 64 << 20;
/// Pieces of bodies are written together up to here.
const WRITE_BYTES: usize = 1 << 20;
/// Bodies up to here lie in the record of their page.
const SHORT_BODY_BYTES_MAX: usize = 1024;
/// The end of a segment with a footer: where that begins, and these bytes.
const FOOTER_MARK: u64 = u64::from_le_bytes(*b"isofoot1");
const FOOTER_END_BYTES: u64 = 16;

/// A line of a footer: the lower half of a hash, and where its record lies in the segment. A length of zero: it is gone.
type FooterLine = (u64, u32, u32);

/// What is written under a hash.
#[derive(Debug, Clone)]
pub(in super::super) enum Written {
    Page(PackedPage),
    Slice(Arc<StoredBody>),
    Gone,
}

/// The writer of the disk tier.
pub(super) struct DiskLog {
    reader: DiskReader,
    bodies: DiskSegments,
    pages: DiskSegments,
    /// The records in the open segment of pages.
    footer: Vec<FooterLine>,
    bytes_max: u64,
    entries_max: usize,
}

impl DiskLog {
    /// Reads the index back. `epoch`: the purges that are known.
    pub(super) fn open(files: Arc<dyn CacheFiles>, bytes_max: u64, index_bytes_max: u64, epoch: PurgeEpoch) -> io::Result<Self> {
        let listed = files.list()?;
        let (bodies, pages) = (DiskSegments::new(files.clone(), BODIES, &listed), DiskSegments::new(files.clone(), PAGES, &listed));
        let reader = DiskReader { files, index: Arc::new(DiskIndex::default()), own_from: pages.next(), epoch };
        let entries_max = usize::try_from(index_bytes_max / INDEX_ENTRY_BYTES).unwrap_or(usize::MAX);
        let log = Self { reader, bodies, pages, footer: Vec::new(), bytes_max, entries_max };
        for segment in log.pages.numbers() {
            for (hash, offset, length) in log.lines(segment) {
                match length {
                    0 => log.reader.index.remove(hash.into()),
                    _ => log.reader.index.put(hash, RecordPlace { segment, offset, length }),
                }
            }
        }
        Ok(log)
    }

    pub(super) const fn reader(&self) -> &DiskReader {
        &self.reader
    }

    /// Writes what is under a hash from now on.
    pub(super) fn write(&mut self, hash: u128, ticket: u64, written: &Written) -> io::Result<()> {
        let record = match written {
            Written::Gone => DiskRecord::Gone(hash),
            Written::Slice(body) => DiskRecord::Slice(hash, self.place(body, &[])?),
            Written::Page(page) => {
                let last = self.reader.index.last(hash).and_then(|place| self.reader.record(place));
                let places = last.map(|record| record.places()).unwrap_or_default();
                let objects = page.variants().iter().map(|object| Ok((object.record(), self.body(object.body(), &places)?)));
                DiskRecord::Page(hash, objects.collect::<io::Result<_>>()?)
            }
        };
        let place = self.append(&record)?;
        if matches!(record, DiskRecord::Gone(_)) {
            self.reader.index.settle(hash, ticket);
        } else {
            self.reader.index.arrive(hash, ticket, place);
        }
        self.make_room()
    }

    fn body(&mut self, body: &StoredBody, places: &[BodyPlace]) -> io::Result<DiskBody> {
        Ok(match &body.content {
            Content::Whole(bytes) if bytes.len() <= SHORT_BODY_BYTES_MAX => DiskBody::Here(bytes.clone()),
            Content::Slices(set) => DiskBody::Slices(**set),
            Content::Whole(_) | Content::Pieces(_) => DiskBody::At(self.place(body, places)?),
        })
    }

    /// Writes a body, unless it lies at one of those places already, and not in a segment that goes soon.
    fn place(&mut self, body: &StoredBody, places: &[BodyPlace]) -> io::Result<BodyPlace> {
        let mut checksum = Xxh3Default::new();
        body.pieces().iter().for_each(|piece| checksum.update(piece));
        let checksum = checksum.digest();
        let is_nearly_full = self.bytes() > self.bytes_max / 4 * 3;
        let is_kept = |place: &&BodyPlace| self.bodies.has(place.segment) && !(is_nearly_full && self.bodies.is_old(place.segment));
        let mut same = places.iter().filter(|place| (place.length, place.checksum) == (body.length, checksum));
        if let Some(place) = same.find(is_kept) {
            return Ok(*place);
        }
        if self.bodies.open().is_some_and(|open| self.bodies.length(open) + body.length > self.segment_bytes()) {
            self.bodies.close()?;
        }
        let mut at = None;
        for pieces in body.pieces().chunks(WRITE_BYTES / super::super::PIECE_BYTES_MAX) {
            let place = self.bodies.append(&pieces.concat())?;
            at.get_or_insert(place);
        }
        let (segment, offset) = at.unwrap_or_default();
        Ok(BodyPlace { segment, offset, length: body.length, checksum })
    }

    fn segment_bytes(&self) -> u64 {
        (self.bytes_max / 32).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX)
    }

    fn append(&mut self, record: &DiskRecord) -> io::Result<RecordPlace> {
        let bytes = frame(record);
        if self.pages.open().is_some_and(|open| self.pages.length(open) + bytes.len() as u64 > self.segment_bytes().min(PAGES_BYTES_MAX)) {
            self.seal()?;
        }
        let (segment, offset) = self.pages.append(&bytes)?;
        let is_gone = matches!(record, DiskRecord::Gone(_));
        let offset = u32::try_from(offset).expect("segments of pages are short");
        let length = u32::try_from(bytes.len()).expect("records are short");
        self.footer.push((record.hash() as u64, offset, if is_gone { 0 } else { length }));
        Ok(RecordPlace { segment, offset, length })
    }

    /// Ends the open segment of pages with a footer.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        let Some(open) = self.pages.open() else { return Ok(()) };
        let start = self.pages.length(open);
        let mut footer = frame(&std::mem::take(&mut self.footer));
        footer.extend_from_slice(&start.to_le_bytes());
        footer.extend_from_slice(&FOOTER_MARK.to_le_bytes());
        self.pages.append(&footer)?;
        self.pages.close()
    }

    /// What lies in a segment: by its footer, or by its records where it has none.
    fn lines(&self, segment: u32) -> Vec<FooterLine> {
        let length = self.pages.length(segment);
        self.footer(segment, length).unwrap_or_else(|| {
            let file = self.reader.files.read(&file_name(PAGES, segment), 0..length).unwrap_or_default();
            let line = |(place, record): (std::ops::Range<usize>, DiskRecord)| {
                let length = if matches!(record, DiskRecord::Gone(_)) { 0 } else { place.len() as u32 };
                (record.hash() as u64, place.start as u32, length)
            };
            records(&file).map(line).collect()
        })
    }

    fn footer(&self, segment: u32, length: u64) -> Option<Vec<FooterLine>> {
        let read = |range| self.reader.files.read(&file_name(PAGES, segment), range).ok();
        let end = length.checked_sub(FOOTER_END_BYTES)?;
        let last = read(end..length)?;
        let (start, mark) = last.split_at(8);
        let start = u64::from_le_bytes(start.try_into().ok()?);
        if mark != FOOTER_MARK.to_le_bytes() || start.checked_add(HEAD_BYTES as u64)? > end {
            return None;
        }
        match unframe(&read(start..end)?) {
            FramedBytes::Whole(lines, _) => Some(lines),
            FramedBytes::Short | FramedBytes::Damaged => None,
        }
    }

    /// Removes the oldest until all fits again.
    fn make_room(&mut self) -> io::Result<()> {
        while self.reader.index.len() > self.entries_max {
            self.remove_pages(0)?;
        }
        while self.bytes() > self.bytes_max {
            match self.bodies.oldest().or(self.bodies.open()) {
                Some(oldest) if self.pages.bytes() < self.bytes_max / 2 => self.bodies.remove(oldest)?,
                _ => self.remove_pages(self.segment_bytes().min(PAGES_BYTES_MAX) / 2)?,
            }
        }
        Ok(())
    }

    /// The lengths of all segments.
    pub(super) fn bytes(&self) -> u64 {
        self.pages.bytes() + self.bodies.bytes()
    }

    /// Removes the oldest segment of pages. What is still the last record of its page is written anew, up to so many bytes.
    fn remove_pages(&mut self, carried_max: u64) -> io::Result<()> {
        if self.pages.oldest().is_none() {
            self.seal()?;
        }
        let Some(oldest) = self.pages.oldest() else { return Ok(()) };
        let mut carried = 0;
        for (hash, offset, length) in self.lines(oldest) {
            let from = RecordPlace { segment: oldest, offset, length };
            if length == 0 || self.reader.index.place(hash.into()) != Some(from) {
                continue;
            }
            match self.reader.record(from) {
                Some(record) if carried < carried_max => {
                    carried += u64::from(length);
                    let to = self.append(&record)?;
                    self.reader.index.carry(hash, from, to);
                }
                _ => self.reader.index.remove_at(hash.into(), from),
            }
        }
        self.pages.remove(oldest)
    }

    /// What was written outlives a loss of power from now on.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.bodies.sync()?;
        self.pages.sync()
    }

    /// Removes everything.
    pub(super) fn clear(&mut self) -> io::Result<()> {
        self.reader.index.clear();
        self.footer.clear();
        self.pages.numbers().into_iter().try_for_each(|number| self.pages.remove(number))?;
        self.bodies.numbers().into_iter().try_for_each(|number| self.bodies.remove(number))
    }
}
