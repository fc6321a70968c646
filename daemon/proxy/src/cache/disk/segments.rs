//! Segments: numbered, append-only files of one kind.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use rustix::io::Errno;

use super::CacheFiles;
use super::files::read_range;

/// Part of every file name. Formats 1 and 2 share their files.
const VERSION: u32 = 1;

/// The kinds of segments.
pub(super) const BODIES: &str = "bodies";
pub(super) const PAGES: &str = "pages";
pub(super) const PURGES: &str = "purges";

/// The segments of one kind.
pub(super) struct DiskSegments {
    files: Arc<dyn CacheFiles>,
    kind: &'static str,
    /// Their lengths, by number.
    lengths: BTreeMap<u32, u64>,
    bytes: u64,
    /// The one that grows. Those of an earlier process never do: their ends may be torn.
    open: Option<u32>,
    next: u32,
    unsynced: BTreeSet<u32>,
}

impl DiskSegments {
    /// The segments of a kind among the listed files.
    pub(super) fn new(files: Arc<dyn CacheFiles>, kind: &'static str, listed: &[(String, u64)]) -> Self {
        let number = |name: &String| -> Option<u32> {
            let number = name.strip_suffix(&suffix(kind))?;
            number.parse().ok().filter(|parsed| file_name(kind, *parsed) == *name)
        };
        let lengths: BTreeMap<_, _> = listed.iter().filter_map(|(name, length)| Some((number(name)?, *length))).collect();
        let next = lengths.last_key_value().map_or(0, |(last, _)| last.saturating_add(1));
        Self { files, kind, bytes: lengths.values().sum(), lengths, open: None, next, unsynced: BTreeSet::new() }
    }

    /// The number of the next new segment.
    pub(super) fn next(&self) -> u32 {
        self.next
    }

    /// New segments get at least this number.
    pub(super) fn skip_to(&mut self, number: u32) {
        self.next = self.next.max(number);
    }

    pub(super) fn numbers(&self) -> Vec<u32> {
        self.lengths.keys().copied().collect()
    }

    pub(super) fn has(&self, number: u32) -> bool {
        self.lengths.contains_key(&number)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn length(&self, number: u32) -> u64 {
        self.lengths.get(&number).copied().unwrap_or_default()
    }

    pub(super) fn open(&self) -> Option<u32> {
        self.open
    }

    /// The first segment with this number or a higher one.
    pub(super) fn first_from(&self, number: u32) -> Option<u32> {
        self.lengths.range(number..).next().map(|(number, _)| *number)
    }

    pub(super) fn last(&self) -> Option<u32> {
        self.lengths.last_key_value().map(|(number, _)| *number)
    }

    /// Whether a segment is in the older half.
    pub(super) fn is_old(&self, number: u32) -> bool {
        self.lengths.range(..=number).map(|(_, length)| length).sum::<u64>() * 2 < self.bytes
    }

    pub(super) fn read(&self, number: u32, range: Range<u64>) -> io::Result<Vec<u8>> {
        self.files.read(&file_name(self.kind, number), range)
    }

    /// Appends to the open segment, or to a new one, and returns the segment and the offset. A failure closes the segment.
    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<(u32, u64)> {
        let number = self.open.take().unwrap_or(self.next);
        self.skip_to(number.saturating_add(1));
        let offset = self.length(number);
        self.append_to(number, bytes)?;
        self.open = Some(number);
        Ok((number, offset))
    }

    /// Appends to any segment.
    pub(super) fn append_to(&mut self, number: u32, bytes: &[u8]) -> io::Result<()> {
        let (name, before) = (file_name(self.kind, number), self.length(number));
        let appended = self.files.append(&name, bytes);
        let length = if appended.is_ok() {
            self.unsynced.insert(number);
            before + bytes.len() as u64
        } else {
            // Part of it may have been written.
            self.files.list().ok().and_then(|listed| listed.into_iter().find(|file| file.0 == name)).map_or(before, |file| file.1)
        };
        self.lengths.insert(number, length);
        self.bytes = self.bytes - before + length;
        appended
    }

    /// The next bytes go into a new segment. Returns the one that was open.
    pub(super) fn close(&mut self) -> Option<u32> {
        self.open.take()
    }

    /// Makes all appended bytes durable. After a failure that [`may_have_lost_writes`], a second call cannot tell.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        while let Some(number) = self.unsynced.pop_first() {
            if let Err(error) = self.files.sync(&file_name(self.kind, number)) {
                self.unsynced.extend((!may_have_lost_writes(&error)).then_some(number));
                return Err(error);
            }
        }
        Ok(())
    }

    /// Removes a segment. After a failure it is still listed.
    pub(super) fn remove(&mut self, number: u32) -> io::Result<()> {
        match self.files.remove(&file_name(self.kind, number)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        self.open.take_if(|open| *open == number);
        self.unsynced.remove(&number);
        self.bytes -= self.lengths.remove(&number).unwrap_or_default();
        Ok(())
    }

    /// Removes all segments below a number, oldest first.
    pub(super) fn remove_below(&mut self, number: u32) -> io::Result<()> {
        while let Some(oldest) = self.first_from(0).filter(|oldest| *oldest < number) {
            self.remove(oldest)?;
        }
        Ok(())
    }
}

/// Whether a sync that failed this way may have lost data. Without a file descriptor it never began.
pub(super) fn may_have_lost_writes(error: &io::Error) -> bool {
    !matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// A segment that is open for reading. In a real directory it stays readable after it is removed.
pub(super) struct SegmentFile {
    files: Arc<dyn CacheFiles>,
    name: String,
    handle: Option<File>,
}

impl SegmentFile {
    pub(super) fn open(files: &Arc<dyn CacheFiles>, kind: &str, number: u32) -> io::Result<Self> {
        let name = file_name(kind, number);
        Ok(Self { handle: files.open(&name)?, files: files.clone(), name })
    }

    pub(super) fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        match &self.handle {
            Some(file) => read_range(file, range),
            None => self.files.read(&self.name, range),
        }
    }
}

fn suffix(kind: &str) -> String {
    format!(".{kind}-v{VERSION}")
}

/// The name of a segment's file.
pub(super) fn file_name(kind: &str, number: u32) -> String {
    format!("{number:010}{}", suffix(kind))
}
