//! An in-memory disk that simulates power loss and other faults.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use isochrone_ident::lock;
use redb::{BackendError, StorageBackend};
use xxhash_rust::xxh3::xxh3_64;

use crate::data_file::DataFile;
use crate::volume::VolumeSpace;

/// The unit of atomic writes.
const SECTOR_BYTES: u64 = 512;
/// The unit in which the image is stored and space is counted, like a file system block.
const BLOCK_BYTES: u64 = 4096;
const MAIN_FILE: u32 = 0;

/// An in-memory disk for simulations. Reads see every write at once, but a power loss may drop or tear unsynced writes.
///
/// Its behaviour depends only on the calls and seeds that it is given. Clones share the disk, so a test can keep it across the restarts of
/// a simulated process.
#[derive(Debug, Clone, Default)]
pub struct SimDisk(Arc<Mutex<DiskState>>);

#[derive(Debug, Default, Clone)]
struct DiskState {
    /// By number. [`MAIN_FILE`] is the store's own file, and the others are its cache files.
    files: BTreeMap<u32, SimFile>,
    /// Incremented by each power loss, so that handles from before the crash stop working.
    generation: u64,
    /// The capacity in bytes. `None` means unlimited.
    capacity: Option<u64>,
    /// The size of the store's reserve.
    reserved_bytes: u64,
    /// How many of the next syncs fail.
    failing_syncs: u32,
    /// The number of writes, resizes and syncs until the power fails. `None` means never.
    operations_left: Option<u64>,
    sync_latency: Duration,
    read_latency: Duration,
    syncs: u64,
    written_bytes: u64,
    read_bytes: u64,
}

#[derive(Debug, Default, Clone)]
struct SimFile {
    /// What reads see.
    visible: DiskImage,
    /// What is certain to survive a power loss.
    synced: DiskImage,
    /// The changes to `visible` since the last sync.
    pending: Vec<UnsyncedChange>,
}

#[derive(Debug, Clone)]
enum UnsyncedChange {
    Write { offset: u64, data: Arc<[u8]> },
    Len(u64),
}

/// A sparse file. Blocks that were never written read as zeros.
#[derive(Debug, Default, Clone)]
struct DiskImage {
    len: u64,
    blocks: BTreeMap<u64, Arc<[u8; BLOCK_BYTES as usize]>>,
}

impl SimDisk {
    /// Creates an empty disk of unlimited capacity.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power cycle. The seed decides which unsynced writes survive, and which are torn at sector boundaries. Existing handles
    /// fail from then on. The power stays on until the next [`SimDisk::power_off_after`].
    pub fn crash(&self, seed: u64) {
        let mut disk = self.lock();
        let survived = disk.after_power_loss(seed);
        *disk = survived;
    }

    /// Returns a separate disk in the state that [`SimDisk::crash`] would leave. This disk is unchanged.
    #[must_use]
    pub fn after_power_loss(&self, seed: u64) -> Self {
        Self(Arc::new(Mutex::new(self.lock().after_power_loss(seed))))
    }

    /// Cuts the power after `operations` more writes, resizes and syncs. Everything then fails until [`SimDisk::crash`].
    pub fn power_off_after(&self, operations: u64) {
        self.lock().operations_left = Some(operations);
    }

    /// Whether the power is off.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.lock().operations_left == Some(0)
    }

    /// Makes the next `count` syncs fail. As after a failed `fsync`, the affected writes may or may not be on disk, and are never synced
    /// again.
    pub fn fail_syncs(&self, count: u32) {
        self.lock().failing_syncs = count;
    }

    /// Limits the disk to `bytes`. Writes that need further blocks fail with `StorageFull`. `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.lock().capacity = bytes;
    }

    /// Bytes of blocks in use.
    #[must_use]
    pub fn used_bytes(&self) -> u64 {
        self.lock().used_bytes()
    }

    /// `None` without a limit.
    pub(crate) fn space(&self) -> Option<VolumeSpace> {
        let disk = self.lock();
        disk.capacity.map(|total_bytes| VolumeSpace { total_bytes, free_bytes: total_bytes.saturating_sub(disk.used_bytes()) })
    }

    /// The total length of the store's cache files.
    #[must_use]
    pub fn cache_file_bytes(&self) -> u64 {
        self.lock().files.range(MAIN_FILE + 1..).map(|(_, file)| file.visible.len).sum()
    }

    /// Adds `by` to the sync latency of the store's driver.
    pub fn slow_syncs(&self, by: Duration) {
        self.lock().sync_latency = by;
    }

    pub(crate) fn sync_latency(&self) -> Duration {
        self.lock().sync_latency
    }

    /// Makes a read of a key take this long, unless the store has it in memory. Scans take no time.
    pub fn slow_reads(&self, latency: Duration) {
        self.lock().read_latency = latency;
    }

    pub(crate) fn read_latency(&self) -> Duration {
        self.lock().read_latency
    }

    /// The number of syncs.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// The bytes of all reads so far.
    #[must_use]
    pub fn read_bytes(&self) -> u64 {
        self.lock().read_bytes
    }

    /// The bytes of all writes so far.
    #[must_use]
    pub fn written_bytes(&self) -> u64 {
        self.lock().written_bytes
    }

    /// Flips a bit in the middle of every occurrence of `pattern`, synced or not. Returns the number of occurrences.
    pub fn corrupt(&self, pattern: &[u8]) -> usize {
        self.lock().files.values_mut().map(|file| file.corrupt(pattern)).sum()
    }

    /// Returns a handle that is valid until the next crash. Other redb databases can use it too.
    #[must_use]
    pub fn backend(&self) -> impl StorageBackend + use<> {
        self.main_file()
    }

    pub(crate) fn main_file(&self) -> SimBackend {
        self.directory().open(MAIN_FILE)
    }

    /// Returns a handle to the cache files that is valid until the next crash.
    pub(crate) fn directory(&self) -> SimDirectory {
        SimDirectory { disk: self.clone(), generation: self.lock().generation }
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        lock(&self.0)
    }
}

impl SimFile {
    fn after_power_loss(&self, seed: u64) -> Self {
        let mut image = self.synced.clone();
        survive(&mut image, &self.pending, seed);
        Self { visible: image.clone(), synced: image, pending: Vec::new() }
    }

    fn corrupt(&mut self, pattern: &[u8]) -> usize {
        let mut bytes = vec![0; usize::try_from(self.visible.len).unwrap_or(0)];
        self.visible.read(0, &mut bytes);
        let places: Vec<usize> = bytes.windows(pattern.len().max(1)).enumerate().filter(|(_, w)| *w == pattern).map(|(at, _)| at).collect();
        for &place in &places {
            let at = place + pattern.len() / 2;
            self.damage(at as u64, bytes[at] ^ 0x10);
        }
        places.len()
    }

    fn damage(&mut self, at: u64, byte: u8) {
        self.visible.write(at, &[byte]);
        self.synced.write(at, &[byte]);
        let hit = |offset: u64, data: &[u8]| at.checked_sub(offset).filter(|within| *within < data.len() as u64);
        for change in &mut self.pending {
            if let UnsyncedChange::Write { offset, data } = change
                && let Some(within) = hit(*offset, data)
            {
                let mut damaged = data.to_vec();
                damaged[usize::try_from(within).unwrap_or(0)] = byte;
                *data = damaged.into();
            }
        }
    }
}

impl DiskState {
    fn after_power_loss(&self, seed: u64) -> Self {
        Self {
            files: self.files.iter().map(|(number, file)| (*number, file.after_power_loss(seed ^ u64::from(*number) << 32))).collect(),
            generation: self.generation + 1,
            capacity: self.capacity,
            reserved_bytes: self.reserved_bytes,
            sync_latency: self.sync_latency,
            read_latency: self.read_latency,
            ..Self::default()
        }
    }

    fn used_bytes(&self) -> u64 {
        self.reserved_bytes + self.files.values().map(|file| file.visible.used_bytes()).sum::<u64>()
    }

    fn check_capacity(&self, added_bytes: u64) -> io::Result<()> {
        match self.capacity {
            Some(capacity) if self.used_bytes() + added_bytes > capacity => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }

    fn file(&mut self, number: u32) -> io::Result<&mut SimFile> {
        if number == MAIN_FILE {
            return Ok(self.files.entry(number).or_default());
        }
        self.files.get_mut(&number).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Counts one operation towards the scheduled power loss.
    fn count_operation(&mut self) -> io::Result<()> {
        match &mut self.operations_left {
            Some(0) => Err(io::Error::other("the simulated disk has no power")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn write(&mut self, number: u32, offset: u64, data: &[u8]) -> io::Result<()> {
        self.count_operation()?;
        let missing_bytes = self.file(number)?.visible.missing_bytes(offset, data.len() as u64);
        self.check_capacity(missing_bytes)?;
        self.written_bytes += data.len() as u64;
        let file = self.file(number)?;
        file.visible.write(offset, data);
        file.pending.push(UnsyncedChange::Write { offset, data: data.into() });
        Ok(())
    }

    fn set_len(&mut self, number: u32, len: u64) -> io::Result<()> {
        self.count_operation()?;
        let file = self.file(number)?;
        file.visible.set_len(len);
        file.pending.push(UnsyncedChange::Len(len));
        Ok(())
    }

    fn sync(&mut self, number: u32) -> io::Result<()> {
        self.count_operation()?;
        self.syncs += 1;
        let pending = std::mem::take(&mut self.file(number)?.pending);
        if self.failing_syncs > 0 {
            self.failing_syncs -= 1;
            let seed = self.syncs;
            survive(&mut self.file(number)?.synced, &pending, seed);
            return Err(io::Error::other("the simulated disk failed to sync"));
        }
        let synced = &mut self.file(number)?.synced;
        for change in &pending {
            match change {
                UnsyncedChange::Write { offset, data } => synced.write(*offset, data),
                UnsyncedChange::Len(len) => synced.set_len(*len),
            }
        }
        Ok(())
    }
}

/// Returns the random number that decides a change's fate in a power loss. It depends on the seed and on the change itself, but not on the
/// order of writes, which may differ between runs.
fn draw(seed: u64, kind: u64, place: u64, occurrence: u64) -> u64 {
    let words = [seed, kind, place, occurrence];
    xxh3_64(words.map(u64::to_le_bytes).as_flattened())
}

/// Applies the surviving part of `pending` to `image`. A write is lost, complete or torn with equal probability.
fn survive(image: &mut DiskImage, pending: &[UnsyncedChange], seed: u64) {
    let mut occurrences: BTreeMap<u64, u64> = BTreeMap::new();
    for change in pending {
        match change {
            UnsyncedChange::Len(len) => {
                if draw(seed, 0, *len, 0).is_multiple_of(2) {
                    image.set_len(*len);
                }
            }
            UnsyncedChange::Write { offset, data } => {
                let occurrence = occurrences.entry(*offset).or_default();
                *occurrence += 1;
                match draw(seed, 1, *offset, *occurrence) % 3 {
                    0 => {}
                    1 => image.write_within(*offset, data),
                    _ => tear(image, *offset, data, seed, *occurrence),
                }
            }
        }
    }
}

/// Writes some of the sectors that `data` covers.
fn tear(image: &mut DiskImage, offset: u64, data: &[u8], seed: u64, occurrence: u64) {
    let mut at = 0;
    while at < data.len() {
        let place = offset + at as u64;
        let left = usize::try_from(SECTOR_BYTES - place % SECTOR_BYTES).unwrap_or(1);
        let end = data.len().min(at + left);
        if draw(seed, 2, place, occurrence).is_multiple_of(2) {
            image.write_within(place, &data[at..end]);
        }
        at = end;
    }
}

impl DiskImage {
    fn used_bytes(&self) -> u64 {
        self.blocks.len() as u64 * BLOCK_BYTES
    }

    /// Bytes of blocks that a write would have to add.
    fn missing_bytes(&self, offset: u64, len: u64) -> u64 {
        if len == 0 {
            return 0;
        }
        let (first, last) = (offset / BLOCK_BYTES, (offset + len - 1) / BLOCK_BYTES);
        (last - first + 1 - self.blocks.range(first..=last).count() as u64) * BLOCK_BYTES
    }

    fn allocate(&mut self, offset: u64, len: u64) {
        let zeros = Arc::new([0; BLOCK_BYTES as usize]);
        for number in offset / BLOCK_BYTES..(offset + len).div_ceil(BLOCK_BYTES) {
            self.blocks.entry(number).or_insert_with(|| Arc::clone(&zeros));
        }
    }

    fn set_len(&mut self, len: u64) {
        self.len = len;
        drop(self.blocks.split_off(&len.div_ceil(BLOCK_BYTES)));
        let within = usize::try_from(len % BLOCK_BYTES).unwrap_or(0);
        if within > 0
            && let Some(block) = self.blocks.get_mut(&(len / BLOCK_BYTES))
        {
            Arc::make_mut(block)[within..].fill(0);
        }
    }

    /// Calls `visit` for each block that `len` bytes at `offset` touch. It passes the block number, the range within the block, and the
    /// range within the caller's buffer.
    fn spans(offset: u64, len: usize, mut visit: impl FnMut(u64, std::ops::Range<usize>, std::ops::Range<usize>)) {
        let mut done = 0;
        while done < len {
            let at = offset + done as u64;
            let within = usize::try_from(at % BLOCK_BYTES).unwrap_or(0);
            let count = (len - done).min(BLOCK_BYTES as usize - within);
            visit(at / BLOCK_BYTES, within..within + count, done..done + count);
            done += count;
        }
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        Self::spans(offset, data.len(), |number, within, whole| {
            let block = self.blocks.entry(number).or_insert_with(|| Arc::new([0; BLOCK_BYTES as usize]));
            Arc::make_mut(block)[within].copy_from_slice(&data[whole]);
        });
        self.len = self.len.max(offset + data.len() as u64);
    }

    /// Like `write`, but drops the bytes beyond the image's length.
    fn write_within(&mut self, offset: u64, data: &[u8]) {
        let fits = usize::try_from(self.len.saturating_sub(offset)).unwrap_or(usize::MAX).min(data.len());
        self.write(offset, &data[..fits]);
    }

    fn read(&self, offset: u64, out: &mut [u8]) {
        Self::spans(offset, out.len(), |number, within, whole| match self.blocks.get(&number) {
            Some(block) => out[whole].copy_from_slice(&block[within]),
            None => out[whole].fill(0),
        });
    }
}

/// One process's handle to a [`SimDisk`]. Creating and removing a file is durable at once.
#[derive(Debug, Clone)]
pub(crate) struct SimDirectory {
    disk: SimDisk,
    generation: u64,
}

impl SimDirectory {
    fn with<T>(&self, act: impl FnOnce(&mut DiskState) -> io::Result<T>) -> io::Result<T> {
        let mut disk = self.disk.lock();
        if disk.generation != self.generation || disk.operations_left == Some(0) {
            return Err(io::Error::other("the simulated disk lost its power"));
        }
        act(&mut disk)
    }

    pub(crate) fn reserved_bytes(&self) -> u64 {
        self.disk.lock().reserved_bytes
    }

    pub(crate) fn reserve(&self, bytes: u64) -> io::Result<()> {
        self.with(|disk| {
            if bytes > disk.reserved_bytes {
                disk.check_capacity(bytes - disk.reserved_bytes)?;
            }
            disk.reserved_bytes = bytes;
            Ok(())
        })
    }

    /// Allocates a range of the store's own file.
    pub(crate) fn allocate(&self, offset: u64, len: u64) -> io::Result<()> {
        self.with(|disk| {
            let missing_bytes = disk.file(MAIN_FILE)?.visible.missing_bytes(offset, len);
            disk.check_capacity(missing_bytes)?;
            let file = disk.file(MAIN_FILE)?;
            file.visible.allocate(offset, len);
            file.synced.allocate(offset, len);
            Ok(())
        })
    }

    pub(crate) fn list(&self) -> io::Result<Vec<u32>> {
        self.with(|disk| Ok(disk.files.keys().copied().filter(|number| *number != MAIN_FILE).collect()))
    }

    pub(crate) fn open(&self, number: u32) -> SimBackend {
        SimBackend { directory: self.clone(), number }
    }

    pub(crate) fn create(&self, number: u32) -> io::Result<SimBackend> {
        self.with(|disk| Ok(disk.files.insert(number, SimFile::default())))?;
        Ok(self.open(number))
    }

    pub(crate) fn remove(&self, number: u32) -> io::Result<()> {
        self.with(|disk| Ok(disk.files.remove(&number))).map(drop)
    }
}

/// One process's handle to a file.
#[derive(Debug)]
pub(crate) struct SimBackend {
    directory: SimDirectory,
    number: u32,
}

impl DataFile for SimBackend {
    fn read_without_waiting(&self, offset: u64, out: &mut [u8]) -> bool {
        self.directory.disk.read_latency().is_zero() && self.read(offset, out).is_ok()
    }
}

impl StorageBackend for SimBackend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.directory.with(|disk| Ok(disk.file(self.number)?.visible.len))?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.directory.with(|disk| {
            disk.read_bytes += out.len() as u64;
            let visible = &disk.file(self.number)?.visible;
            if offset + out.len() as u64 > visible.len {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            visible.read(offset, out);
            Ok(())
        })?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.directory.with(|disk| disk.set_len(self.number, len))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.directory.with(|disk| disk.sync(self.number))?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.directory.with(|disk| disk.write(self.number, offset, data))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(disk: &SimDisk, offset: u64, len: usize) -> Vec<u8> {
        let mut out = vec![0; len];
        disk.backend().read(offset, &mut out).expect("reads");
        out
    }

    #[test]
    fn synced_writes_survive_every_power_loss() {
        let disk = SimDisk::new();
        let process = disk.backend();
        process.set_len(8192).expect("resizes");
        process.write(4000, &[7; 500]).expect("writes");
        process.sync_data().expect("syncs");
        for seed in 0..50 {
            assert_eq!(read(&disk.after_power_loss(seed), 4000, 500), vec![7; 500]);
        }
    }

    #[test]
    fn the_seed_decides_whether_an_unsynced_write_is_lost_kept_or_torn() {
        let disk = SimDisk::new();
        let process = disk.backend();
        process.set_len(8192).expect("resizes");
        process.sync_data().expect("syncs");
        process.write(0, &[7; 4096]).expect("writes");
        let survived: Vec<usize> =
            (0..60).map(|seed| read(&disk.after_power_loss(seed), 0, 4096).iter().filter(|&&b| b == 7).count()).collect();
        assert!(survived.contains(&0) && survived.contains(&4096));
        assert!(survived.iter().any(|&count| count > 0 && count < 4096));
        assert!(survived.iter().all(|count| count % 512 == 0));
        assert_eq!(read(&disk.after_power_loss(3), 0, 4096), read(&disk.after_power_loss(3), 0, 4096));
    }

    #[test]
    fn a_handle_from_before_a_crash_cannot_write() {
        let disk = SimDisk::new();
        let process = disk.backend();
        disk.crash(1);
        assert!(process.write(0, &[1]).is_err());
        assert!(disk.backend().write(0, &[1]).is_ok());
    }

    #[test]
    fn a_full_disk_accepts_writes_to_allocated_blocks() {
        let disk = SimDisk::new();
        let process = disk.backend();
        process.write(0, &[1; 4096]).expect("writes");
        disk.set_capacity(Some(4096));
        assert!(process.write(100, &[2; 10]).is_ok());
        assert_eq!(io::Error::from(process.write(4096, &[2]).expect_err("full")).kind(), io::ErrorKind::StorageFull);
    }

    #[test]
    fn the_power_fails_after_the_given_number_of_operations() {
        let disk = SimDisk::new();
        let process = disk.backend();
        disk.power_off_after(2);
        assert!(process.write(0, &[1]).is_ok() && process.write(1, &[1]).is_ok());
        assert!(process.write(2, &[1]).is_err() && process.len().is_err() && disk.is_off());
        disk.crash(0);
        assert!(disk.backend().write(0, &[1]).is_ok());
    }
}
