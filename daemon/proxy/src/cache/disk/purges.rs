//! The purges on the disk: what was purged before a restart does not return after it.

use std::io;
use std::sync::Arc;

use super::super::purge::{PurgeLog, PurgeRecord};
use super::CacheFiles;
use super::frame::{FramedBytes, frame, unframe};
use super::segments::{DiskSegments, file_name};

const PURGES: &str = "purges";
/// When the file is so long, another one begins with what is still known.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// The file of purges. It begins with all that were known, in one record.
pub(super) struct PurgeFile {
    files: DiskSegments,
    renewed_bytes: u64,
}

impl PurgeFile {
    /// Tells `log` of the purges that were written, and begins another file. `false`: they cannot be read, and nothing that was stored can be trusted.
    pub(super) fn open(files: &Arc<dyn CacheFiles>, log: &PurgeLog) -> io::Result<(Self, bool)> {
        let listed = files.list()?;
        let segments = DiskSegments::new(files.clone(), PURGES, &listed);
        // The newest file may have been torn before its first record was whole; then the one before it is still there.
        let read = |number: u32| files.read(&file_name(PURGES, number), 0..segments.length(number)).ok().as_deref().and_then(purges);
        let purges = segments.numbers().into_iter().rev().find_map(read);
        let is_known = purges.is_some();
        log.restore(&purges.unwrap_or_default());
        let mut file = Self { files: segments, renewed_bytes: 0 };
        file.renew(log)?;
        Ok((file, is_known))
    }

    /// Adds purges. They outlive a loss of power when this returns.
    pub(super) fn write(&mut self, purges: &[PurgeRecord], log: &PurgeLog) -> io::Result<()> {
        if self.files.bytes() > self.renewed_bytes * 2 + FILE_BYTES_MAX {
            return self.renew(log);
        }
        let records: Vec<u8> = purges.iter().flat_map(|purge| frame(&vec![*purge])).collect();
        self.files.append(&records)?;
        self.files.sync()
    }

    fn renew(&mut self, log: &PurgeLog) -> io::Result<()> {
        let before = self.files.numbers();
        self.files.close()?;
        self.files.append(&frame(&log.records()))?;
        self.files.sync()?;
        before.into_iter().try_for_each(|number| self.files.remove(number))?;
        self.renewed_bytes = self.files.bytes();
        Ok(())
    }

    /// Removes all of them: then nothing is trusted that is still there at the next start.
    pub(super) fn clear(&mut self) -> io::Result<()> {
        self.files.numbers().into_iter().try_for_each(|number| self.files.remove(number))
    }
}

/// The purges in a file. A torn end was never answered for; damage before it may hide any number of them.
fn purges(file: &[u8]) -> Option<Vec<PurgeRecord>> {
    let FramedBytes::Whole(mut purges, mut at) = unframe::<Vec<PurgeRecord>>(file) else { return None };
    loop {
        match unframe::<Vec<PurgeRecord>>(&file[at..]) {
            FramedBytes::Whole(more, length) => {
                purges.extend(more);
                at += length;
            }
            FramedBytes::Short => return Some(purges),
            FramedBytes::Damaged => return None,
        }
    }
}
