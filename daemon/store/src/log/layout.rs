//! The layout of a store's file: a header page, the two halves of the WAL, and the tables.
//!
//! ```text
//!   file:  | header page: the size of a half | half 0 | half 1 | tables .. |
//! ```
//!
//! Legacy files have no header page, and their halves have a fixed size.

use std::io;

use redb::StorageBackend;
use xxhash_rust::xxh3::xxh3_64;

/// The alignment of everything in the file. It is the unit of the OS page cache.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// The start of a header page. It differs from the magic of any WAL frame.
const MAGIC: [u8; 8] = *b"isoshape";
/// The header: magic, frame magic, size of a half, and the checksum of these. Each is 8 bytes, little endian.
const HEAD_BYTES: usize = 32;
const SUM_AT: usize = 24;

/// The layout of one store's file. This is part of the on-disk format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FileLayout {
    /// The start of every frame.
    pub(crate) magic: [u8; 8],
    /// The offset of the first half: after the header page, or 0 in a legacy file.
    pub(crate) log_at: u64,
    /// The size of each half, a multiple of the page size.
    pub(crate) half_bytes: u64,
}

impl FileLayout {
    /// The offset of the tables.
    pub(crate) const fn tables_at(&self) -> u64 {
        self.log_at + 2 * self.half_bytes
    }

    /// Returns the layout of a new file for a store of `disk_bytes`. Each half gets 1/64 of that, but no less than in the legacy layout
    /// `self` and no more than `half_bytes_max`.
    pub(crate) fn grown(self, disk_bytes: u64, half_bytes_max: u64) -> Self {
        let half_bytes = (disk_bytes / 64).clamp(self.half_bytes, half_bytes_max) / PAGE_BYTES * PAGE_BYTES;
        Self { log_at: PAGE_BYTES, half_bytes, ..self }
    }

    /// Reads a file's layout. An empty file gets a header page for `new`, as does one in which a power loss left only a zeroed page. Any
    /// other file without a header page has the layout `earlier`.
    ///
    /// # Errors
    /// I/O errors, and `InvalidData` for a damaged header page.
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
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the header page is damaged, or belongs to another kind of store"))
    }

    /// Writes the header page of an empty file, if the layout has one.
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
        head[..size_of_val(&words)].copy_from_slice(words.as_flattened());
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

    const EARLIER: FileLayout = FileLayout { magic: *b"isotests", log_at: 0, half_bytes: 8 << 10 };
    const NEW: FileLayout = FileLayout { log_at: PAGE_BYTES, half_bytes: 16 << 10, ..EARLIER };
    const LATER: FileLayout = FileLayout { half_bytes: 64 << 10, ..NEW };

    #[test]
    fn a_file_keeps_the_layout_that_it_was_created_with() {
        let file = InMemoryBackend::new();
        assert_eq!(FileLayout::of(&file, NEW, EARLIER).expect("memory"), NEW);
        file.set_len(NEW.tables_at() + 1).expect("memory");
        assert_eq!(FileLayout::of(&file, LATER, EARLIER).expect("memory"), NEW);
        file.write(17, &[9]).expect("memory");
        let refused = FileLayout::of(&file, LATER, EARLIER).map_err(|error| error.kind());
        assert_eq!(refused, Err(io::ErrorKind::InvalidData), "a damaged page does not move the tables");
    }

    #[test]
    fn a_file_without_a_header_page_has_the_legacy_layout() {
        let file = InMemoryBackend::new();
        file.set_len(EARLIER.tables_at() + 1).expect("memory");
        assert_eq!(FileLayout::of(&file, NEW, EARLIER).expect("memory"), EARLIER, "nothing was logged yet");
        file.write(0, &EARLIER.magic).expect("memory");
        assert_eq!(FileLayout::of(&file, NEW, EARLIER).expect("memory"), EARLIER);
    }

    #[test]
    fn the_bytes_of_a_header_page_never_change() {
        assert_eq!(NEW.head(), *b"isoshapeisotests\0\x40\0\0\0\0\0\0x\xc2Y\x80\x1e\xa5\x87g");
    }
}
