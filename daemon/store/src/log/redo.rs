//! The redo log in front of a store's tables: what was written since they were last brought up.
//!
//! ```text
//!   file:  .. | half 0: frame 41 | frame 42 | .. | half 1: frame 57 | frame 58 | .. | tables .. |
//! ```
//!
//! What is committed together is one frame: one write, one sync. What lies in it is for the store to say. Every frame begins on a page of its own, so that writing one never touches a page that holds another, acknowledged one. A
//! *round* fills one half; then the next round goes on in the other half, while the tables take over what the first one holds. The tables
//! name the round that they end before, by its salt, and the salt of the round after it: frames of earlier rounds mean nothing. Frames are
//! numbered on and on, and each names the checksum of the one before it in its round.
//!
//! After a crash the frames are read until one is not whole. A frame is begun only after the one before it was synced: so if a later one of the same rounds is
//! whole, the missing one was damaged after it had been acknowledged, and the store is not opened. Of the very last frame nobody can tell: damage
//! to it looks like a write that never ended, which is why rows do not stay here for long.

use std::io;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::file::LogFile;
use super::shape::{FileShape, PAGE_BYTES};
use crate::disk::DiskHealth;

/// Magic, bytes of the body, salt, number, the checksum before, the checksum: eight bytes each, little endian.
const HEAD_BYTES: usize = 48;
/// The checksum is the head's last word, and covers everything else.
const SUM_AT: usize = 40;
/// How far ahead the file is filled with zeros in a process's first pass over a half, so that most syncs needn't take note of new blocks.
const AHEAD_BYTES: u64 = 256 << 10;

/// Up to where the tables go, and where the log goes on from there. Committed with them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct LogMark {
    /// The last frame that is in the tables.
    pub(crate) number: u64,
    /// The half in which the next frame lies: 0 or 1.
    pub(crate) half: u8,
    /// The salt of the round in that half.
    pub(crate) salt: u64,
    /// The salt of the round after it, in the other half.
    pub(crate) next_salt: u64,
}

impl LogMark {
    /// Of new tables.
    pub(crate) fn first(seed: u64) -> Self {
        Self::default().after(0, seed).after(0, seed)
    }

    /// The mark of tables that take over everything up to `number`, when the round that this mark names is over. `seed` makes salts that nobody outside knows.
    pub(crate) fn after(&self, number: u64, seed: u64) -> Self {
        let words = [self.salt, self.next_salt, number];
        let next_salt = xxh3_64_with_seed(&words.map(u64::to_le_bytes).concat(), seed);
        Self { number, half: 1 - self.half.min(1), salt: self.next_salt, next_salt }
    }
}

/// Why the log was not read.
#[derive(Debug)]
pub(crate) enum ReplayError {
    Io(io::Error),
    /// That frame was acknowledged, and is not whole.
    Damaged(u64),
}

impl From<io::Error> for ReplayError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

/// An empty frame, with room for its head: what is in it follows.
pub(crate) fn new_frame() -> Vec<u8> {
    vec![0; HEAD_BYTES]
}

/// A frame that keeps more room than this once it is empty gives it back.
const ROOM_KEPT_BYTES: usize = 1 << 20;

/// Makes a frame that was written ready for the next.
pub(crate) fn empty(frame: &mut Vec<u8>) {
    frame.truncate(HEAD_BYTES);
    frame.shrink_to(ROOM_KEPT_BYTES);
}

/// Whether nothing is in that frame.
pub(crate) const fn is_empty(frame: &[u8]) -> bool {
    frame.len() <= HEAD_BYTES
}

/// A frame's head, but for its magic.
struct FrameHead {
    body_bytes: u64,
    salt: u64,
    number: u64,
    previous: u64,
    sum: u64,
}

impl FrameHead {
    fn write(&self, magic: [u8; 8], frame: &mut [u8]) {
        let words = [u64::from_le_bytes(magic), self.body_bytes, self.salt, self.number, self.previous, self.sum];
        frame[..HEAD_BYTES].chunks_exact_mut(8).zip(words).for_each(|(chunk, word)| chunk.copy_from_slice(&word.to_le_bytes()));
    }

    fn read(magic: [u8; 8], bytes: &[u8]) -> Option<Self> {
        let mut words = bytes.get(..HEAD_BYTES)?.chunks_exact(8).map(|chunk| chunk.try_into().map_or(0, u64::from_le_bytes));
        let mut next = || words.next().unwrap_or_default();
        let found = next();
        let head = Self { body_bytes: next(), salt: next(), number: next(), previous: next(), sum: next() };
        (found == u64::from_le_bytes(magic)).then_some(head)
    }
}

fn sum_of(frame: &[u8], salt: u64) -> u64 {
    xxh3_64_with_seed(&frame[HEAD_BYTES..], xxh3_64_with_seed(&frame[..SUM_AT], salt))
}

/// Whole pages of so many bytes.
const fn pages(bytes: usize) -> u64 {
    (bytes as u64).div_ceil(PAGE_BYTES) * PAGE_BYTES
}

/// The log of one store, at the end of what was written.
#[derive(Debug)]
pub(crate) struct WriteAheadLog {
    file: LogFile,
    shape: FileShape,
    /// Names the round under way.
    mark: LogMark,
    /// The last frame that was written.
    number: u64,
    /// Where in its half the next frame goes.
    at: u64,
    /// The checksum of the round's last frame, its salt before the first.
    previous: u64,
    /// Up to where each half has blocks, as far as this process knows.
    prepared: [u64; 2],
    /// The tables' disk, where they may take their time.
    tables: Option<Arc<DiskHealth>>,
    /// Whether the round has used a quarter of the memory that it may.
    is_memory_short: bool,
    /// Whether the tables have kept this round from ending, and whether they kept the last one.
    is_overdue: [bool; 2],
}

impl WriteAheadLog {
    /// The log that goes on after `mark`, which the tables hold.
    pub(crate) const fn new(file: LogFile, shape: FileShape, mark: LogMark) -> Self {
        Self {
            file,
            shape,
            mark,
            number: mark.number,
            at: 0,
            previous: mark.salt,
            prepared: [0; 2],
            tables: None,
            is_memory_short: false,
            is_overdue: [false; 2],
        }
    }

    /// From now on the tables take their time over a round, for as long as the next one has used less than a quarter of its half, and of its memory. Not over one that had to wait for them.
    pub(crate) fn give_time_to(&mut self, tables: &Arc<DiskHealth>) {
        self.tables = Some(Arc::clone(tables));
    }

    /// Tells how much memory the round's rows take, and at how much writers have to wait. Small rows use it up long before the log.
    pub(crate) const fn note_memory(&mut self, bytes: u64, bytes_max: u64) {
        self.is_memory_short = bytes >= bytes_max / 4;
        self.is_overdue[0] = bytes >= bytes_max / 2;
    }

    /// The tables are to be quick from now on.
    pub(crate) fn give_no_time(&mut self) {
        if let Some(tables) = self.tables.take() {
            tables.set_has_time(false);
        }
    }

    /// Bytes of the round so far.
    pub(crate) const fn bytes(&self) -> u64 {
        self.at
    }

    /// Bytes that a round may have.
    pub(crate) const fn bytes_max(&self) -> u64 {
        self.shape.half_bytes
    }

    /// Whether that frame can ever have room in a round.
    pub(crate) const fn takes(&self, frame: &[u8]) -> bool {
        pages(frame.len()) <= self.shape.half_bytes
    }

    /// Whether that frame has room in this round.
    pub(crate) const fn fits(&self, frame: &[u8]) -> bool {
        self.at + pages(frame.len()) <= self.shape.half_bytes
    }

    /// Writes a frame and syncs it. After an error it may be written again.
    pub(crate) fn append(&mut self, frame: &mut Vec<u8>) -> io::Result<()> {
        let body = frame.len();
        let body_bytes = (body - HEAD_BYTES) as u64;
        let mut head = FrameHead { body_bytes, salt: self.mark.salt, number: self.number + 1, previous: self.previous, sum: 0 };
        head.write(self.shape.magic, frame);
        head.sum = sum_of(frame, head.salt);
        head.write(self.shape.magic, frame);
        let end = self.at + pages(body);
        frame.resize(usize::try_from(end - self.at).unwrap_or(body), 0);
        let written = self.write(frame, end);
        frame.truncate(body);
        written?;
        (self.number, self.previous, self.at) = (head.number, head.sum, end);
        if let Some(tables) = &self.tables {
            tables.set_has_time(end < self.shape.half_bytes / 4 && !self.is_memory_short && !self.is_overdue[1]);
        }
        Ok(())
    }

    fn write(&mut self, pages: &[u8], end: u64) -> io::Result<()> {
        let base = self.base_of(self.mark.half);
        let prepared = &mut self.prepared[usize::from(self.mark.half)];
        if end > *prepared {
            let ahead = (end + AHEAD_BYTES).min(self.shape.half_bytes);
            let zeros = vec![0; usize::try_from(ahead - end).unwrap_or(0)];
            // A disk that has no room for these may have room for the frame.
            if self.file.prepare(base + end, &zeros).is_ok() {
                *prepared = ahead;
            }
        }
        self.file.write(base + self.at, pages)
    }

    /// Ends the round: from now on frames go to the other half. Gives the mark for the tables that take over the round that has ended; it must be committed before the next
    /// call.
    pub(crate) fn turn(&mut self, seed: u64) -> LogMark {
        self.mark = self.mark.after(self.number, seed);
        self.is_overdue = [false, self.is_overdue[0]];
        (self.at, self.previous) = (0, self.mark.salt);
        self.mark
    }

    /// The tables take over everything: both halves are dead. Gives the mark for them, which must be committed before anything is written.
    pub(crate) fn restart(&mut self, seed: u64) -> LogMark {
        self.turn(seed);
        self.turn(seed)
    }

    /// Whether there is nothing that the tables do not have.
    pub(crate) const fn is_at_mark(&self) -> bool {
        self.number == self.mark.number
    }

    /// Gives `take` the body of every frame that follows on the mark, in both halves; it tells whether the body holds what it should. If there are any, the log must
    /// restart before anything is written.
    pub(crate) fn replay(&mut self, mut take: impl FnMut(&[u8]) -> bool) -> Result<(), ReplayError> {
        let LogMark { half, salt, next_salt, .. } = self.mark;
        for (half, salt) in [(half, salt), (1 - half.min(1), next_salt)] {
            (self.at, self.previous) = (0, salt);
            while let Some((head, body)) = self.frame_at(half, self.at, salt)? {
                if head.number != self.number + 1 || head.previous != self.previous {
                    break;
                }
                if !take(&body) {
                    return Err(ReplayError::Damaged(head.number));
                }
                self.at += pages(HEAD_BYTES + body.len());
                (self.number, self.previous) = (head.number, head.sum);
            }
            self.check_rest(half, salt)?;
        }
        (self.at, self.previous) = (0, self.mark.salt);
        Ok(())
    }

    /// A whole frame of the round behind a gap says that the gap held a frame that was synced.
    fn check_rest(&self, half: u8, salt: u64) -> Result<(), ReplayError> {
        let base = self.base_of(half);
        let mut at = self.at;
        while at < self.shape.half_bytes {
            if self.frame_at(half, at, salt)?.is_some_and(|(head, _)| head.number > self.number) {
                return Err(ReplayError::Damaged(self.number + 1));
            }
            // Most of a log was never written: looking at each of its pages would take longer than all else at a start.
            let next = self.file.next_written(base + at + PAGE_BYTES);
            at = next.saturating_sub(base) / PAGE_BYTES * PAGE_BYTES;
        }
        Ok(())
    }

    /// The whole frame of that round at that place, and its body.
    fn frame_at(&self, half: u8, at: u64, salt: u64) -> io::Result<Option<(FrameHead, Vec<u8>)>> {
        let (place, half_bytes) = (self.base_of(half) + at, self.shape.half_bytes);
        if at + HEAD_BYTES as u64 > half_bytes || place + PAGE_BYTES > self.file.len()? {
            return Ok(None);
        }
        let mut bytes = [0; HEAD_BYTES];
        self.file.read(place, &mut bytes)?;
        let is_possible = |head: &FrameHead| head.salt == salt && head.body_bytes <= half_bytes - at - HEAD_BYTES as u64;
        let Some(head) = FrameHead::read(self.shape.magic, &bytes).filter(is_possible) else { return Ok(None) };
        let mut frame = vec![0; HEAD_BYTES + usize::try_from(head.body_bytes).unwrap_or(0)];
        if place + frame.len() as u64 > self.file.len()? {
            return Ok(None);
        }
        self.file.read(place, &mut frame)?;
        let is_whole = sum_of(&frame, salt) == head.sum;
        Ok(is_whole.then(|| (head, frame.split_off(HEAD_BYTES))))
    }

    const fn base_of(&self, half: u8) -> u64 {
        self.shape.log_at + if half == 0 { 0 } else { self.shape.half_bytes }
    }
}
