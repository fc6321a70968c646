//! In-memory files that simulate crashes, power loss and I/O errors.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use isochrone_ident::lock;
use rand::RngExt;

use super::CacheFiles;

/// Simulated files.
#[derive(Debug, Default)]
pub(crate) struct SimulatedFiles {
    files: Mutex<BTreeMap<String, SimulatedFile>>,
    /// Bytes that were ever written.
    pub(crate) written: AtomicU64,
    /// Whether every append fails as on a full volume.
    pub(crate) is_full: AtomicBool,
    /// The size of the volume; 0 for no limit. An append that does not fit writes what does.
    pub(crate) capacity: AtomicU64,
    /// The number of upcoming appends that write half of their bytes and fail.
    pub(crate) failing_appends: AtomicU64,
    /// The number of upcoming syncs that fail and lose the unsynced bytes.
    pub(crate) failing_syncs: AtomicU64,
}

#[derive(Debug, Default, Clone)]
struct SimulatedFile {
    bytes: Vec<u8>,
    synced: usize,
}

impl SimulatedFiles {
    fn files(&self) -> MutexGuard<'_, BTreeMap<String, SimulatedFile>> {
        lock(&self.files)
    }

    /// The same files after the process was killed: all that was written is there.
    pub(crate) fn after_kill(&self) -> Arc<Self> {
        Arc::new(Self { files: Mutex::new(self.files().clone()), ..Self::default() })
    }

    /// The same files after a power loss: a random prefix of the unsynced bytes survives, and its end may be zeroed.
    pub(crate) fn after_power_loss(&self, rng: &mut impl RngExt) -> Arc<Self> {
        let after = self.after_kill();
        for file in after.files().values_mut() {
            let torn = rng.random_range(file.synced..=file.bytes.len());
            file.bytes.truncate(torn);
            let garbled = rng.random_range(file.synced..=torn);
            if rng.random_bool(0.5) {
                file.bytes[garbled..].fill(0);
            }
        }
        after
    }

    /// Changes one byte of a file whose name has `part` in it.
    pub(crate) fn damage(&self, part: &str, rng: &mut impl RngExt) {
        let mut files = self.files();
        let mut named: Vec<_> = files.iter_mut().filter(|(name, file)| name.contains(part) && !file.bytes.is_empty()).collect();
        let which = rng.random_range(0..named.len());
        let bytes = &mut named[which].1.bytes;
        let at = rng.random_range(0..bytes.len());
        bytes[at] ^= 1 << rng.random_range(0..8);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.files().values().map(|file| file.bytes.len() as u64).sum()
    }
}

fn count_down(counter: &AtomicU64) -> bool {
    counter.try_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_sub(1)).is_ok()
}

impl CacheFiles for SimulatedFiles {
    fn list(&self) -> io::Result<Vec<(String, u64)>> {
        Ok(self.files().iter().map(|(name, file)| (name.clone(), file.bytes.len() as u64)).collect())
    }

    fn append(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        if self.is_full.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let capacity = self.capacity.load(Ordering::Relaxed);
        let free = if capacity == 0 { usize::MAX } else { capacity.saturating_sub(self.bytes()) as usize };
        let (length, result) = match bytes.len() {
            length if count_down(&self.failing_appends) => (length / 2, Err(io::Error::other("simulated I/O error"))),
            length if length > free => (free, Err(io::ErrorKind::StorageFull.into())),
            length => (length, Ok(())),
        };
        self.written.fetch_add(length as u64, Ordering::Relaxed);
        self.files().entry(name.to_owned()).or_default().bytes.extend_from_slice(&bytes[..length]);
        result
    }

    fn read(&self, name: &str, range: Range<u64>) -> io::Result<Vec<u8>> {
        let files = self.files();
        let bytes = files.get(name).and_then(|file| file.bytes.get(range.start as usize..range.end as usize));
        bytes.map(<[u8]>::to_vec).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        let mut files = self.files();
        let file = files.get_mut(name).ok_or(io::ErrorKind::NotFound)?;
        if count_down(&self.failing_syncs) {
            file.bytes[file.synced..].fill(0);
            return Err(io::Error::other("simulated I/O error"));
        }
        file.synced = file.bytes.len();
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files().remove(name).map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}
