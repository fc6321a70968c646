//! The disk reserve: blocks that a store owns in a file beside it, so that it can checkpoint on a full disk (E11).
//!
//! ```text
//!   reserve = base + debt        debt: what the checkpoints of the logged rows may write
//! ```
//!
//! A store accepts new durable data only once the reserve covers it. A write that finds the disk full shrinks the reserve and is retried.
//! The base is left for deletes, locks and the daemon's own records. Those need little, because they reuse the log and the tables' pages.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use isochrone_ident::lock;

use super::layout::PAGE_BYTES;
use crate::Medium;
use crate::disk::{is_full, open_file};
use crate::sim_disk::SimDirectory;
use crate::volume::allocate;

/// The base is the volume's size divided by this, within the bounds below.
const VOLUME_SHARE: u64 = 32;
const BASE_BYTES_MIN: u64 = 2 << 20;
const BASE_BYTES_MAX: u64 = 32 << 20;
/// The least that is released at a time. A debt of this size is never a reason to wait.
const STEP_BYTES: u64 = 256 << 10;
/// A row is written once to the log, and then to pages that may be half empty.
const DISK_BYTES_PER_BYTE: u64 = 3;

/// Rows that are logged but not checkpointed.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CheckpointDebt {
    pub(crate) rows: u64,
    pub(crate) row_bytes: u64,
    /// The size of the data in the tables.
    pub(crate) stored_bytes: u64,
}

impl CheckpointDebt {
    /// The new rows' pages, and a copy of each page that they change.
    fn bytes(&self) -> u64 {
        2 * self.row_bytes + (self.rows * PAGE_BYTES).min(2 * self.stored_bytes)
    }

    /// The debt after a checkpoint.
    pub(crate) const fn repaid(self) -> Self {
        Self { rows: 0, row_bytes: 0, ..self }
    }
}

#[derive(Debug)]
enum ReserveFile {
    Real(PathBuf),
    Simulated(SimDirectory),
}

impl ReserveFile {
    /// A file that was copied may have holes, which reserve nothing.
    fn allocated_bytes(&self) -> u64 {
        match self {
            Self::Real(path) => {
                path.metadata().ok().filter(|metadata| metadata.blocks() * 512 >= metadata.len()).map_or(0, |metadata| metadata.len())
            }
            Self::Simulated(directory) => directory.reserved_bytes(),
        }
    }

    fn resize(&self, from: u64, to: u64) -> io::Result<()> {
        match self {
            Self::Real(path) => resize_file(path, from, to),
            Self::Simulated(directory) => directory.reserve(to),
        }
    }
}

fn resize_file(path: &Path, from: u64, to: u64) -> io::Result<()> {
    let file = open_file(path)?;
    let allocated = if to > from { allocate(&file, from, to - from) } else { Ok(()) };
    file.set_len(if allocated.is_ok() { to } else { from })?;
    allocated
}

#[derive(Debug)]
pub(crate) struct DiskReserve {
    medium: Medium,
    /// Locked while it is resized, and until a write has used what was released for it.
    file: Mutex<ReserveFile>,
    /// `u64::MAX` if the file system cannot allocate blocks in advance. A full disk is then noticed by a failing write.
    bytes: AtomicU64,
    base_bytes: u64,
    /// The most data that the tables have held since the start. They keep those pages.
    peak_bytes: AtomicU64,
}

impl DiskReserve {
    pub(crate) fn open(medium: &Medium) -> Self {
        let (file, volume_bytes) = match medium {
            Medium::File(path) => (ReserveFile::Real(path.with_extension("reserve")), medium.space().total_bytes),
            Medium::Simulated(disk) => (ReserveFile::Simulated(disk.directory()), 0),
        };
        Self {
            medium: medium.clone(),
            bytes: AtomicU64::new(file.allocated_bytes()),
            file: Mutex::new(file),
            base_bytes: (volume_bytes / VOLUME_SHARE).clamp(BASE_BYTES_MIN, BASE_BYTES_MAX) / STEP_BYTES * STEP_BYTES,
            peak_bytes: AtomicU64::new(0),
        }
    }

    fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(crate) const fn base_bytes(&self) -> u64 {
        self.base_bytes
    }

    /// Resizes the reserve for the debt and for `added_bytes` of new rows, as far as the disk allows. Returns whether it covers both.
    pub(crate) fn cover(&self, debt: CheckpointDebt, added_bytes: u64) -> bool {
        self.peak_bytes.fetch_max(debt.stored_bytes, Ordering::Relaxed);
        let needed = self.base_bytes + debt.bytes() + DISK_BYTES_PER_BYTE * added_bytes;
        if self.bytes() == u64::MAX || (needed..2 * needed).contains(&self.bytes()) {
            return true;
        }
        let file = lock(&self.file);
        let held = self.bytes();
        let possible = held.saturating_add(self.medium.space().free_bytes.saturating_sub(STEP_BYTES / 4));
        let target = (needed + needed / 4).min(possible) / PAGE_BYTES * PAGE_BYTES;
        if target != held {
            match file.resize(held, target) {
                Ok(()) => self.bytes.store(target, Ordering::Relaxed),
                Err(error) if error.kind() == io::ErrorKind::Unsupported => self.bytes.store(u64::MAX, Ordering::Relaxed),
                Err(error) => tracing::debug!(%error, "cannot resize the disk reserve"),
            }
        }
        self.bytes() >= needed
    }

    /// How much new data may be accepted although [`Self::cover`] has failed. It may go to pages that deletes have freed.
    pub(crate) fn allowance_bytes(&self, debt: CheckpointDebt) -> u64 {
        let held = self.bytes();
        let beyond_base = held.saturating_sub(self.base_bytes + debt.bytes()) / DISK_BYTES_PER_BYTE;
        if held < self.base_bytes / 4 {
            return 0;
        }
        let reusable = (self.peak_bytes.load(Ordering::Relaxed) / 16 * 15).saturating_sub(debt.stored_bytes);
        beyond_base.max(reusable.min((held / 2).saturating_sub(debt.bytes()) / DISK_BYTES_PER_BYTE))
    }

    /// Whether a store that lacks disk space must checkpoint before it logs more.
    pub(crate) fn is_overdrawn(&self, debt: CheckpointDebt) -> bool {
        debt.bytes() > (self.bytes() / 4).max(STEP_BYTES)
    }

    /// Whether more than half of the base has been used.
    pub(crate) fn is_low(&self) -> bool {
        self.bytes() < self.base_bytes / 2
    }

    /// Runs a write of this size. While the disk is full, it releases blocks and retries.
    pub(crate) fn write(&self, bytes: usize, mut write: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        let mut result = write();
        while result.as_ref().is_err_and(is_full) {
            let file = lock(&self.file);
            let held = self.bytes();
            let left = held.saturating_sub((bytes as u64).next_multiple_of(STEP_BYTES));
            if held == left || held == u64::MAX || file.resize(held, left).is_err() {
                break;
            }
            self.bytes.store(left, Ordering::Relaxed);
            result = write();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserve_outlasts_its_process_unless_a_copy_has_made_it_sparse() {
        let folder = tempfile::tempdir().expect("a folder");
        let medium = Medium::File(folder.path().join("data.redb"));
        let reserve = DiskReserve::open(&medium);
        assert!(reserve.cover(CheckpointDebt::default(), 0));
        if reserve.bytes() == u64::MAX {
            return;
        }
        assert_eq!(DiskReserve::open(&medium).bytes(), reserve.bytes());
        let file = std::fs::File::create(folder.path().join("data.reserve")).expect("truncated");
        file.set_len(reserve.bytes()).expect("extended");
        assert_eq!(DiskReserve::open(&medium).bytes(), 0);
    }
}
