//! The log of records, in segments that each end with a footer. The footers list the records, so that a start need not read them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::frame::{FramedBytes, HEAD_BYTES, frame, records, unframe};
use super::index::{DiskIndex, RecordPlace};
use super::record::DiskRecord;
use super::segments::{DiskSegments, may_have_lost_writes};

/// A segment takes a 16th of the log, within these bounds. One without a footer is read whole.
const SEGMENT_BYTES_MIN: u64 = 1 << 20;
const SEGMENT_BYTES_MAX: u64 = 16 << 20;
/// A sealed segment ends with the offset of its footer and this mark.
const FOOTER_MARK: u64 = u64::from_le_bytes(*b"isofoot1");
const FOOTER_END_BYTES: u64 = 16;

/// A line of a footer: the lower half of a hash, and the offset and length of its record. A tombstone has the length 0.
pub(super) type FooterLine = (u64, u32, u32);

/// A position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct LogPosition {
    pub(super) segment: u32,
    pub(super) offset: u64,
}

/// The segments of records. Every change is also made in the index.
pub(super) struct PageLog {
    segments: DiskSegments,
    index: Arc<DiskIndex>,
    /// The footers that are not written yet: of the open segment, and of those that a crash or a failed write ended.
    footers: BTreeMap<u32, Vec<FooterLine>>,
    /// The segments below this one are not in the index and have yet to be removed.
    discarded_below: u32,
}

impl PageLog {
    pub(super) fn new(segments: DiskSegments, index: Arc<DiskIndex>) -> Self {
        Self { segments, index, footers: BTreeMap::new(), discarded_below: 0 }
    }

    /// Fills the index. `swept_to` is where the log ended after the last sweep.
    ///
    /// The purges before that sweep survive only as tombstones. If part of the log before `swept_to` is lost, a purged record
    /// could return, so everything before the loss is discarded.
    pub(super) fn load(&mut self, swept_to: Option<LogPosition>) {
        let is_swept = |segment, offset| swept_to.is_some_and(|end| LogPosition { segment, offset } < end);
        let mut expected = None;
        for segment in self.segments.numbers() {
            if expected.is_some_and(|expected| expected != segment && is_swept(expected, 0)) {
                self.discard_below(segment);
            }
            expected = Some(segment.saturating_add(1));
            let lines = match self.footer(segment).ok_or_else(|| self.scan(segment)) {
                Ok(lines) => lines,
                Err(Ok((lines, intact_bytes))) if !is_swept(segment, intact_bytes) => self.footers.entry(segment).or_insert(lines).clone(),
                Err(_) => {
                    self.discard_below(segment.saturating_add(1));
                    continue;
                }
            };
            for (hash, offset, length) in lines {
                match length {
                    0 => self.index.remove(hash.into()),
                    _ => self.index.insert(hash.into(), RecordPlace { segment, offset, length }),
                }
            }
        }
        if expected.is_some_and(|expected| is_swept(expected, 0)) {
            self.discard_all();
        }
        self.segments.skip_to(swept_to.map_or(0, |end| end.segment.saturating_add(1)));
    }

    /// Empties the index. [`PageLog::repair`] removes the files.
    pub(super) fn discard_all(&mut self) {
        self.segments.close();
        self.discard_below(self.segments.next());
    }

    /// No later segment may be in the index yet.
    fn discard_below(&mut self, segment: u32) {
        self.index.clear();
        self.footers.clear();
        self.discarded_below = segment;
    }

    pub(super) const fn segments(&self) -> &DiskSegments {
        &self.segments
    }

    /// The end of the log.
    pub(super) fn end(&self) -> Option<LogPosition> {
        self.segments.last().map(|segment| LogPosition { segment, offset: self.segments.length(segment) })
    }

    /// Removes the discarded segments and seals those that have ended. Call it before appending, and after any failure.
    pub(super) fn repair(&mut self) -> io::Result<()> {
        self.segments.remove_below(self.discarded_below)?;
        while let Some((&segment, lines)) = self.footers.first_key_value().filter(|(segment, _)| Some(**segment) != self.segments.open()) {
            let mut footer = frame(lines);
            footer.extend_from_slice(&self.segments.length(segment).to_le_bytes());
            footer.extend_from_slice(&FOOTER_MARK.to_le_bytes());
            self.segments.append_to(segment, &footer)?;
            self.footers.remove(&segment);
            self.sync()?;
        }
        Ok(())
    }

    /// Ends the open segment with its footer.
    pub(super) fn seal(&mut self) -> io::Result<()> {
        self.segments.close();
        self.repair()
    }

    pub(super) fn append(&mut self, record: &DiskRecord) -> io::Result<()> {
        let bytes = frame(record);
        if self.segments.open().is_some_and(|open| self.segments.length(open) + bytes.len() as u64 > self.segment_bytes()) {
            self.seal()?;
        }
        // Listed first, so that the segment is sealed even if the write fails.
        let footer = self.footers.entry(self.segments.open().unwrap_or(self.segments.next())).or_default();
        let (segment, offset) = self.segments.append(&bytes)?;
        let (offset, length) = (u32::try_from(offset).map_err(io::Error::other)?, u32::try_from(bytes.len()).map_err(io::Error::other)?);
        if let DiskRecord::Gone(hash) = record {
            footer.push((*hash as u64, offset, 0));
            self.index.remove(*hash);
        } else {
            footer.push((record.hash() as u64, offset, length));
            self.index.insert(record.hash(), RecordPlace { segment, offset, length });
        }
        Ok(())
    }

    /// The length at which a segment is sealed.
    pub(super) fn segment_bytes(&self) -> u64 {
        (self.segments.bytes() / 16).clamp(SEGMENT_BYTES_MIN, SEGMENT_BYTES_MAX)
    }

    /// The hashes whose current record is in a segment, in the order of the file.
    pub(super) fn current_records(&self, segment: u32) -> Vec<(u128, RecordPlace)> {
        let Some(lines) = self.footers.get(&segment).cloned().or_else(|| self.footer(segment)) else {
            return self.index.in_segment(segment);
        };
        let records = lines.into_iter().map(|(hash, offset, length)| (u128::from(hash), RecordPlace { segment, offset, length }));
        records.filter(|(hash, place)| self.index.place(*hash) == Some(*place)).collect()
    }

    /// Removes the oldest segment with its entries. They need no tombstones, because no older record is left.
    pub(super) fn remove_oldest(&mut self) -> io::Result<()> {
        let Some(oldest) = self.segments.first_from(0) else { return Ok(()) };
        let records = self.current_records(oldest);
        // The file goes first: a record that is on disk but not in the index would miss its tombstone.
        self.segments.remove(oldest)?;
        self.footers.remove(&oldest);
        records.into_iter().for_each(|(hash, _)| self.index.remove(hash));
        Ok(())
    }

    /// Makes the log durable. A failure may have lost tombstones, so it discards everything.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        let synced = self.segments.sync();
        if synced.as_ref().is_err_and(may_have_lost_writes) {
            self.discard_all();
        }
        synced
    }

    fn footer(&self, segment: u32) -> Option<Vec<FooterLine>> {
        let length = self.segments.length(segment);
        let end = length.checked_sub(FOOTER_END_BYTES)?;
        let last = self.segments.read(segment, end..length).ok()?;
        let (start, mark) = last.split_at_checked(8)?;
        let start = u64::from_le_bytes(start.try_into().ok()?);
        if mark != FOOTER_MARK.to_le_bytes() || start.checked_add(HEAD_BYTES as u64)? > end {
            return None;
        }
        match unframe(&self.segments.read(segment, start..end).ok()?) {
            FramedBytes::Whole(lines, _) => Some(lines),
            FramedBytes::Short | FramedBytes::Damaged => None,
        }
    }

    /// The records of a segment up to the first that is torn or damaged, and the offset at which they end.
    fn scan(&self, segment: u32) -> io::Result<(Vec<FooterLine>, u64)> {
        let (file, mut end) = (self.segments.read(segment, 0..self.segments.length(segment))?, 0);
        let line = |(place, record): (std::ops::Range<usize>, DiskRecord)| {
            end = place.end as u64;
            (record.hash() as u64, place.start as u32, if matches!(record, DiskRecord::Gone(_)) { 0 } else { place.len() as u32 })
        };
        let lines = records(&file).map(line).collect();
        Ok((lines, end))
    }
}
