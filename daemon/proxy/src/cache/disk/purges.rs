//! The purge file: what was purged before a restart does not return after it.
//!
//! The file begins with a snapshot, and later purges are appended. Without a readable file, a start discards all records.
//! Removing the file is therefore the safe reaction when something cannot be written.

use std::io;
use std::sync::Arc;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::super::PurgeEpoch;
use super::super::purge_log::{PurgeLog, PurgeRecord};
use super::super::purge_marks::{MarkSubject, PurgeMark, ScopedMark};
use super::super::purge_scope::PurgeScope;
use super::CacheFiles;
use super::frame::{FramedBytes, frame, unframe};
use super::page_log::LogPosition;
use super::segments::{DiskSegments, PURGES};

/// When the file has grown to twice its snapshot plus this, a new one is written.
const GROWTH_BYTES_MAX: u64 = 4 << 20;
/// Begins a snapshot in format 2. A reader of format 1 takes it for a purge of an unknown kind, and so discards all records.
const FORMAT_2: [u8; 2] = [1, 127];

/// What a snapshot says about the log of records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogCheckpoint {
    /// The segments below this one were written in format 1.
    pub(super) legacy_below: u32,
    /// Every record was checked against the purges up to this epoch.
    pub(super) swept: PurgeEpoch,
    /// The end of the log when that sweep finished.
    pub(super) swept_to: Option<LogPosition>,
}

type PurgeSnapshot = ([u8; 2], LogCheckpoint, Vec<PurgeRecord>);

/// See the [module](self).
pub(super) struct PurgeFile {
    segments: DiskSegments,
    snapshot_bytes: u64,
    is_valid: bool,
}

impl PurgeFile {
    /// Loads the purges into `log`. `legacy_below` applies if the file is in format 1. Without a checkpoint, no record can be trusted.
    pub(super) fn open(
        files: Arc<dyn CacheFiles>,
        listed: &[(String, u64)],
        legacy_below: u32,
        log: &PurgeLog,
    ) -> (Self, Option<LogCheckpoint>) {
        let segments = DiskSegments::new(files, PURGES, listed);
        let read = |number: u32| {
            let file = segments.read(number, 0..segments.length(number)).ok()?;
            decode(&file).or_else(|| Some((LogCheckpoint { legacy_below, ..LogCheckpoint::default() }, decode_legacy(&file)?)))
        };
        // The newest file may have been torn within its snapshot. The one before it is then still there.
        let checkpoint = segments.numbers().into_iter().rev().find_map(read).map(|(checkpoint, records)| {
            log.restore(&records, checkpoint.swept);
            checkpoint
        });
        (Self { segments, snapshot_bytes: 0, is_valid: checkpoint.is_some() }, checkpoint)
    }

    /// Whether a start would find a valid file, and so trust the records.
    pub(super) const fn is_valid(&self) -> bool {
        self.is_valid
    }

    /// Appends `unsaved`, or writes a snapshot if that is `None` or due. All is durable when this returns.
    pub(super) fn save(&mut self, unsaved: Option<Vec<PurgeRecord>>, checkpoint: LogCheckpoint, log: &PurgeLog) -> io::Result<()> {
        let can_append = self.segments.open().is_some() && self.segments.bytes() <= self.snapshot_bytes * 2 + GROWTH_BYTES_MAX;
        let saved = match unsaved.filter(|_| can_append) {
            Some(records) if records.is_empty() => Ok(()),
            Some(records) => self.segments.append(&frame(&records)).and_then(|_| self.segments.sync()),
            None => self.write_snapshot(checkpoint, log),
        };
        if saved.is_err() {
            // The next call writes a snapshot, which includes what was lost here.
            self.segments.close();
        }
        saved
    }

    fn write_snapshot(&mut self, checkpoint: LogCheckpoint, log: &PurgeLog) -> io::Result<()> {
        let snapshot: PurgeSnapshot = (FORMAT_2, checkpoint, log.snapshot());
        self.segments.close();
        let number = self.segments.next();
        if let Err(error) = self.segments.append(&frame(&snapshot)).and_then(|_| self.segments.sync()) {
            // Frees its space. If that fails as well, the next snapshot removes it.
            let _ = self.segments.remove(number);
            return Err(error);
        }
        self.segments.remove_below(number)?;
        (self.snapshot_bytes, self.is_valid) = (self.segments.bytes(), true);
        Ok(())
    }

    /// Removes the file, so that a start discards all records.
    pub(super) fn invalidate(&mut self) -> io::Result<()> {
        self.is_valid = false;
        self.segments.close();
        self.segments.remove_below(u32::MAX)
    }
}

fn decode(file: &[u8]) -> Option<(LogCheckpoint, Vec<PurgeRecord>)> {
    let FramedBytes::Whole((FORMAT_2, checkpoint, records), length) = unframe::<PurgeSnapshot>(file) else { return None };
    Some((checkpoint, with_appended(records, &file[length..])?))
}

/// Format 1 does not record the host or origin of a mark.
fn decode_legacy(file: &[u8]) -> Option<Vec<PurgeRecord>> {
    let FramedBytes::Whole(records, length) = unframe::<Vec<(MarkSubject, PurgeMark)>>(file) else { return None };
    let convert = |(subject, mark)| {
        let is_empty_prefix = matches!(subject, MarkSubject::Prefix(hash, _) if hash == xxh3_64(b""));
        let (key, mark) = ScopedMark::keyed(if is_empty_prefix { MarkSubject::All } else { subject }, PurgeScope::EVERYTHING.alone(), mark);
        PurgeRecord::Mark(key, mark)
    };
    Some(with_appended(records, &file[length..])?.into_iter().map(convert).collect())
}

/// Adds the records that follow the snapshot. A torn end was never confirmed, but damage may hide any number of purges.
fn with_appended<T: DeserializeOwned>(mut records: Vec<T>, mut rest: &[u8]) -> Option<Vec<T>> {
    loop {
        match unframe::<Vec<T>>(rest) {
            FramedBytes::Whole(more, length) => {
                records.extend(more);
                rest = &rest[length..];
            }
            FramedBytes::Short => return Some(records),
            FramedBytes::Damaged => return None,
        }
    }
}
