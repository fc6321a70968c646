//! The write-ahead log (WAL), which holds the commits since the last checkpoint.
//!
//! ```text
//!   file:  .. | half 0: frame 41 | frame 42 | .. | half 1: frame 57 | frame 58 | .. | tables .. |
//! ```
//!
//! Each group commit is one *frame*, with one write and one sync. The store defines the frame's body. Frames start on page boundaries, so
//! writing one never touches a page of an acknowledged frame. They are numbered consecutively, and each holds the checksum of the previous
//! frame in its segment.
//!
//! A *segment* is the run of frames in one half. When it ends, the log rotates to the other half and the segment is checkpointed. Each
//! segment has its own salt. The tables store the salts of the two segments that follow their checkpoint, so leftover frames of older
//! segments are ignored.
//!
//! Recovery replays frames until it meets an invalid one. A frame is written only after its predecessor was synced. So if a later frame of
//! these segments is valid, the invalid one was damaged after it was acknowledged, and the store refuses to open. Damage to the very last
//! frame looks like an unfinished write, which is why rows are checkpointed soon. The log continues after the last valid frame, so opening a
//! store needs no disk space.
//!
//! The start of each half is allocated in advance. On a full disk a segment ends where its allocated blocks do.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::file::LogFile;
use super::layout::{FileLayout, PAGE_BYTES};
use crate::disk::DiskHealth;

/// The frame header: magic, body length, salt, frame number, previous checksum and checksum. Each is 8 bytes, little endian.
const HEAD_BYTES: usize = 48;
/// The checksum is the header's last field, and covers the rest of the frame.
const SUM_AT: usize = 40;
/// How far ahead the file is zero-filled during a process's first pass over a half, so that most syncs need not record new blocks.
const AHEAD_BYTES: u64 = 256 << 10;

/// The checkpoint mark: the last frame that the tables contain, and where the log continues. It is committed with the tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct LogMark {
    /// The last frame that is in the tables.
    pub(crate) number: u64,
    /// The half that holds the next frame: 0 or 1.
    pub(crate) half: u8,
    /// The salt of the segment in that half.
    pub(crate) salt: u64,
    /// The salt of the following segment, in the other half.
    pub(crate) next_salt: u64,
}

impl LogMark {
    /// Returns the mark for new tables.
    pub(crate) fn first(seed: u64) -> Self {
        Self::default().after(0, seed).after(0, seed)
    }

    /// Returns the mark that follows this one, for a segment that ends with frame `number`. `seed` makes the salts unpredictable to
    /// outsiders.
    pub(crate) fn after(&self, number: u64, seed: u64) -> Self {
        let words = [self.salt, self.next_salt, number];
        let next_salt = xxh3_64_with_seed(&words.map(u64::to_le_bytes).concat(), seed);
        Self { number, half: 1 - self.half.min(1), salt: self.next_salt, next_salt }
    }
}

/// Why the log could not be replayed.
#[derive(Debug)]
pub(crate) enum ReplayError {
    Io(io::Error),
    /// The frame with this number was acknowledged, but is damaged.
    Damaged(u64),
}

impl From<io::Error> for ReplayError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// Returns an empty frame with space for the header. The caller appends the body.
pub(crate) fn new_frame() -> Vec<u8> {
    vec![0; HEAD_BYTES]
}

/// A frame buffer is shrunk to this capacity when it is cleared.
const RETAINED_CAPACITY_BYTES: usize = 1 << 20;

/// Clears a frame buffer for reuse.
pub(crate) fn empty(frame: &mut Vec<u8>) {
    frame.truncate(HEAD_BYTES);
    frame.shrink_to(RETAINED_CAPACITY_BYTES);
}

/// Whether the frame has no body.
pub(crate) const fn is_empty(frame: &[u8]) -> bool {
    frame.len() <= HEAD_BYTES
}

/// A frame's header, without the magic.
struct FrameHeader {
    body_bytes: u64,
    salt: u64,
    number: u64,
    previous: u64,
    sum: u64,
}

impl FrameHeader {
    fn write(&self, magic: [u8; 8], frame: &mut [u8]) {
        let words = [u64::from_le_bytes(magic), self.body_bytes, self.salt, self.number, self.previous, self.sum];
        frame[..HEAD_BYTES].copy_from_slice(words.map(u64::to_le_bytes).as_flattened());
    }

    fn read(magic: [u8; 8], bytes: &[u8]) -> Option<Self> {
        let mut words = bytes.get(..HEAD_BYTES)?.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let mut next = || words.next().unwrap_or_default();
        let found = next();
        let head = Self { body_bytes: next(), salt: next(), number: next(), previous: next(), sum: next() };
        (found == u64::from_le_bytes(magic)).then_some(head)
    }
}

fn sum_of(frame: &[u8], salt: u64) -> u64 {
    xxh3_64_with_seed(&frame[HEAD_BYTES..], xxh3_64_with_seed(&frame[..SUM_AT], salt))
}

/// Rounds `bytes` up to a multiple of the page size.
const fn pages(bytes: usize) -> u64 {
    (bytes as u64).div_ceil(PAGE_BYTES) * PAGE_BYTES
}

/// A store's WAL, positioned for the next append.
#[derive(Debug)]
pub(crate) struct WriteAheadLog {
    file: LogFile,
    layout: FileLayout,
    /// Identifies the current segment.
    mark: LogMark,
    /// The last frame that was written.
    number: u64,
    /// The offset of the next frame within its half.
    at: u64,
    /// The checksum of the segment's last frame, or the salt if it has no frame yet.
    previous: u64,
    /// How much of each half this process knows to be allocated, and to have been written.
    allocated: [u64; 2],
    prepared: [u64; 2],
    /// The throttle for checkpoint writes. `None` if they are never throttled.
    tables: Option<Arc<DiskHealth>>,
    /// Whether the segment has used a quarter of its memory limit.
    is_memory_short: bool,
    /// Whether the current and the previous segment were kept from ending by a running checkpoint.
    is_overdue: [bool; 2],
}

impl WriteAheadLog {
    /// Creates a log that continues after `mark`, the tables' checkpoint mark.
    pub(crate) fn new(file: LogFile, layout: FileLayout, mark: LogMark) -> Self {
        let mut wal = Self {
            file,
            layout,
            mark,
            number: mark.number,
            at: 0,
            previous: mark.salt,
            allocated: [0; 2],
            prepared: [0; 2],
            tables: None,
            is_memory_short: false,
            is_overdue: [false; 2],
        };
        for half in [0, 1] {
            wal.allocate(half, wal.file.reserve.base_bytes() / 4);
        }
        wal
    }

    /// Allocates a half up to `end`. Returns `false` if the disk is full.
    fn allocate(&mut self, half: u8, end: u64) -> bool {
        let from = self.allocated[usize::from(half)];
        if end <= from {
            return true;
        }
        let to = end.next_multiple_of(AHEAD_BYTES).min(self.layout.half_bytes);
        let has_space = self.file.allocate(self.base_of(half) + from, to - from);
        if has_space {
            self.allocated[usize::from(half)] = to;
        }
        has_space
    }

    /// Enables throttling. A checkpoint is throttled while the next segment has used less than a quarter of its half and of its memory
    /// limit. A checkpoint that had to wait for the previous one is not throttled.
    pub(crate) fn enable_throttling(&mut self, tables: &Arc<DiskHealth>) {
        self.tables = Some(Arc::clone(tables));
    }

    /// Reports the memory used by the segment's rows, and the limit at which writers must wait. Small rows reach it long before they fill
    /// the log.
    pub(crate) const fn report_memory(&mut self, bytes: u64, bytes_max: u64) {
        self.is_memory_short = bytes >= bytes_max / 4;
        self.is_overdue[0] = bytes >= bytes_max / 2;
    }

    /// Suspends throttling until the next frame is written. Call it before waiting for a checkpoint.
    pub(crate) fn suspend_throttling(&self) {
        if let Some(tables) = &self.tables {
            tables.set_throttled(false);
        }
    }

    /// Disables throttling for good.
    pub(crate) fn disable_throttling(&mut self) {
        self.suspend_throttling();
        self.tables = None;
    }

    /// The current segment's size in bytes.
    pub(crate) const fn bytes(&self) -> u64 {
        self.at
    }

    /// The maximum size of a segment in bytes.
    pub(crate) const fn bytes_max(&self) -> u64 {
        self.layout.half_bytes
    }

    /// Whether the frame would fit in an empty segment.
    pub(crate) const fn fits_empty_segment(&self, frame: &[u8]) -> bool {
        pages(frame.len()) <= self.layout.half_bytes
    }

    /// Whether a frame of this size fits in the current segment, if need be with blocks from the reserve.
    pub(crate) const fn fits(&self, frame_bytes: usize) -> bool {
        self.at + pages(frame_bytes) <= self.layout.half_bytes
    }

    /// Allocates the blocks for a frame of this size. Returns `false` if the segment or the disk is full.
    pub(crate) fn make_space(&mut self, frame_bytes: usize) -> bool {
        self.fits(frame_bytes) && self.allocate(self.mark.half, self.at + pages(frame_bytes))
    }

    /// Writes a frame and syncs it. The call can be retried after an error.
    pub(crate) fn append(&mut self, frame: &mut Vec<u8>) -> io::Result<()> {
        let body = frame.len();
        let body_bytes = (body - HEAD_BYTES) as u64;
        let mut head = FrameHeader { body_bytes, salt: self.mark.salt, number: self.number + 1, previous: self.previous, sum: 0 };
        head.write(self.layout.magic, frame);
        head.sum = sum_of(frame, head.salt);
        head.write(self.layout.magic, frame);
        let end = self.at + pages(body);
        frame.resize(usize::try_from(end - self.at).unwrap_or(body), 0);
        let written = self.write(frame, end);
        frame.truncate(body);
        written?;
        (self.number, self.previous, self.at) = (head.number, head.sum, end);
        if let Some(tables) = &self.tables {
            tables.set_throttled(end < self.layout.half_bytes / 4 && !self.is_memory_short && !self.is_overdue[1]);
        }
        Ok(())
    }

    fn write(&mut self, pages: &[u8], end: u64) -> io::Result<()> {
        let base = self.base_of(self.mark.half);
        let half = usize::from(self.mark.half);
        let ahead = (end + AHEAD_BYTES).min(self.layout.half_bytes);
        if end > self.prepared[half] && self.allocate(self.mark.half, ahead) {
            let zeros = vec![0; usize::try_from(ahead - end).unwrap_or(0)];
            if self.file.prepare(base + end, &zeros).is_ok() {
                self.prepared[half] = ahead;
            }
        }
        self.file.write(base + self.at, pages)
    }

    /// Ends the segment and switches to the other half. Returns the mark for the ended segment's checkpoint, which must be committed before
    /// the next call.
    pub(crate) fn rotate(&mut self, seed: u64) -> LogMark {
        self.mark = self.mark.after(self.number, seed);
        self.is_overdue = [false, self.is_overdue[0]];
        (self.at, self.previous) = (0, self.mark.salt);
        self.mark
    }

    /// Passes the body of each frame after the mark to `take`, with the number of its segment, 0 or 1. `take` returns whether the body is
    /// valid. If there is a segment 1, this returns the mark for the checkpoint of segment 0, as [`Self::rotate`] does.
    pub(crate) fn replay(&mut self, seed: u64, mut take: impl FnMut(usize, &[u8]) -> bool) -> Result<Option<LogMark>, ReplayError> {
        self.replay_segment(|body| take(0, body))?;
        let Self { mark, number, at, previous, .. } = *self;
        let ended = self.rotate(seed);
        self.replay_segment(|body| take(1, body))?;
        if self.number > number {
            return Ok(Some(ended));
        }
        self.mark = mark;
        self.at = at;
        self.previous = previous;
        Ok(None)
    }

    fn replay_segment(&mut self, mut take: impl FnMut(&[u8]) -> bool) -> Result<(), ReplayError> {
        let LogMark { half, salt, .. } = self.mark;
        let mut last_at = self.at;
        while let Some((head, body)) = self.frame_at(half, self.at, salt)? {
            if head.number != self.number + 1 || head.previous != self.previous {
                break;
            }
            if !take(&body) {
                return Err(ReplayError::Damaged(head.number));
            }
            last_at = self.at;
            self.at += pages(HEAD_BYTES + body.len());
            self.number = head.number;
            self.previous = head.sum;
        }
        self.check_rest(half, salt)?;
        // The last frame's sync may have failed or never happened. Only writing it again makes it durable.
        let mut last = vec![0; usize::try_from(self.at - last_at).unwrap_or(0)];
        if !last.is_empty() {
            self.file.read(self.base_of(half) + last_at, &mut last)?;
            self.file.write(self.base_of(half) + last_at, &last)?;
        }
        Ok(())
    }

    /// Checks the rest of the half. A valid frame of this segment after a gap proves that the gap held a synced frame.
    fn check_rest(&self, half: u8, salt: u64) -> Result<(), ReplayError> {
        let base = self.base_of(half);
        let mut at = self.at;
        while at < self.layout.half_bytes {
            if self.frame_at(half, at, salt)?.is_some_and(|(head, _)| head.number > self.number) {
                return Err(ReplayError::Damaged(self.number + 1));
            }
            // Skip holes. Most of a log was never written, and reading every page would dominate startup time.
            let next = self.file.next_written(base + at + PAGE_BYTES);
            at = next.saturating_sub(base) / PAGE_BYTES * PAGE_BYTES;
        }
        Ok(())
    }

    /// Returns the header and body at offset `at`, if a valid frame with this salt is there.
    fn frame_at(&self, half: u8, at: u64, salt: u64) -> io::Result<Option<(FrameHeader, Vec<u8>)>> {
        let (place, half_bytes) = (self.base_of(half) + at, self.layout.half_bytes);
        if at + HEAD_BYTES as u64 > half_bytes || place + PAGE_BYTES > self.file.len()? {
            return Ok(None);
        }
        let mut bytes = [0; HEAD_BYTES];
        self.file.read(place, &mut bytes)?;
        let is_possible = |head: &FrameHeader| head.salt == salt && head.body_bytes <= half_bytes - at - HEAD_BYTES as u64;
        let Some(head) = FrameHeader::read(self.layout.magic, &bytes).filter(is_possible) else { return Ok(None) };
        let mut frame = vec![0; HEAD_BYTES + usize::try_from(head.body_bytes).unwrap_or(0)];
        if place + frame.len() as u64 > self.file.len()? {
            return Ok(None);
        }
        self.file.read(place, &mut frame)?;
        let is_whole = sum_of(&frame, salt) == head.sum;
        Ok(is_whole.then(|| (head, frame.split_off(HEAD_BYTES))))
    }

    const fn base_of(&self, half: u8) -> u64 {
        self.layout.log_at + if half == 0 { 0 } else { self.layout.half_bytes }
    }
}
