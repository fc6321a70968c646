//! How a store's file is divided: its log's two halves, then its tables.
//!
//! ```text
//!   file:  | first page: how large a half is | half 0 | half 1 | tables .. |
//! ```
//!
//! Files without a first page are those of earlier builds: their halves are as large as they were then.

use std::io;

use redb::StorageBackend;
use xxhash_rust::xxh3::xxh3_64;

/// What everything in a file is aligned to: the unit in which systems keep files in memory.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// What a first page begins with; no log's frames do.
const MAGIC: [u8; 8] = *b"isoshape";
/// Magic, the frames' magic, bytes of a half, the checksum of these: eight bytes each, little endian.
const HEAD_BYTES: usize = 32;
const SUM_AT: usize = 24;

/// What the file of one kind of store looks like. Part of the disk's format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileShape {
    /// What every frame begins with.
    pub(crate) magic: [u8; 8],
    /// Where in the file the first half begins: behind the first page, or, where there is none, at 0.
    pub(crate) log_at: u64,
    /// Bytes of each half; whole pages.
    pub(crate) half_bytes: u64,
}

impl FileShape {
    /// Where in the file the tables begin.
    pub(crate) const fn tables_at(&self) -> u64 {
        self.log_at + 2 * self.half_bytes
    }

    /// The shape of a new file for a store of so many bytes: each half of its log takes a 64th of them, but no less than in files without a first page, which `self` is of, and no
    /// more than `half_bytes_max`.
    pub(crate) fn grown(self, disk_bytes: u64, half_bytes_max: u64) -> Self {
        let half_bytes = (disk_bytes / 64).clamp(self.half_bytes, half_bytes_max) / PAGE_BYTES * PAGE_BYTES;
        Self { log_at: PAGE_BYTES, half_bytes, ..self }
    }

    /// The shape of a file that is there, or `new` for an empty one, which gets its first page; a loss of power then may have left zeros. A file without such a page has the
    /// shape `earlier`.
    ///
    /// # Errors
    /// Those of the disk, and `InvalidData` for a first page that is not whole.
    pub(crate) fn of(file: &dyn StorageBackend, new: Self, earlier: Self) -> io::Result<Self> {
        let (len, mut head) = (file.len()?, [0; HEAD_BYTES]);
        if len > 0 {
            file.read(0, &mut head)?;
        }
        if len <= PAGE_BYTES && head == [0; HEAD_BYTES] {
            new.begin(file)?;
            return Ok(new);
        }
        if !head.starts_with(&MAGIC) {
            return Ok(earlier);
        }
        Self::read(&head, new.magic)
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "its first page is damaged, or another kind of store's"))
    }

    /// Writes the first page of an empty file, if it is to have one.
    fn begin(&self, file: &dyn StorageBackend) -> io::Result<()> {
        if self.log_at == 0 {
            return Ok(());
        }
        let mut page = [0; PAGE_BYTES as usize];
        page[..HEAD_BYTES].copy_from_slice(&self.head());
        file.set_len(PAGE_BYTES)?;
        file.write(0, &page)?;
        Ok(file.sync_data()?)
    }

    fn head(&self) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        let words = [MAGIC, self.magic, self.half_bytes.to_le_bytes()];
        head.chunks_exact_mut(8).zip(words).for_each(|(chunk, word)| chunk.copy_from_slice(&word));
        let sum = xxh3_64(&head[..SUM_AT]);
        head[SUM_AT..].copy_from_slice(&sum.to_le_bytes());
        head
    }

    fn read(head: &[u8; HEAD_BYTES], magic: [u8; 8]) -> Option<Self> {
        let half_bytes = head.get(16..SUM_AT)?.try_into().map(u64::from_le_bytes).ok()?;
        let read = Self { magic, log_at: PAGE_BYTES, half_bytes };
        (read.head() == *head).then_some(read)
    }
}

#[cfg(test)]
mod tests {
    use redb::backends::InMemoryBackend;

    use super::*;

    const EARLIER: FileShape = FileShape { magic: *b"isotests", log_at: 0, half_bytes: 8 << 10 };
    const NEW: FileShape = FileShape { log_at: PAGE_BYTES, half_bytes: 16 << 10, ..EARLIER };
    const LATER: FileShape = FileShape { half_bytes: 64 << 10, ..NEW };

    #[test]
    fn a_file_keeps_the_shape_that_it_was_made_with() {
        let file = InMemoryBackend::new();
        assert_eq!(FileShape::of(&file, NEW, EARLIER).expect("memory"), NEW);
        file.set_len(NEW.tables_at() + 1).expect("memory");
        assert_eq!(FileShape::of(&file, LATER, EARLIER).expect("memory"), NEW);
        file.write(17, &[9]).expect("memory");
        let refused = FileShape::of(&file, LATER, EARLIER).map_err(|error| error.kind());
        assert_eq!(refused, Err(io::ErrorKind::InvalidData), "a damaged page does not move the tables");
    }

    #[test]
    fn a_file_that_begins_with_its_log_has_the_earlier_shape() {
        let file = InMemoryBackend::new();
        file.set_len(EARLIER.tables_at() + 1).expect("memory");
        assert_eq!(FileShape::of(&file, NEW, EARLIER).expect("memory"), EARLIER, "nothing was logged yet");
        file.write(0, &EARLIER.magic).expect("memory");
        assert_eq!(FileShape::of(&file, NEW, EARLIER).expect("memory"), EARLIER);
    }

    #[test]
    fn the_bytes_of_a_first_page_never_change() {
        assert_eq!(NEW.head(), *b"isoshapeisotests\0\x40\0\0\0\0\0\0x\xc2Y\x80\x1e\xa5\x87g");
    }
}
