//! The memory that holds the copies of one stripe or slot.
//!
//! For a small copy, a pointer and the allocator's rounding would cost almost as much as the data. So small copies are stored end to end in
//! chunks, and addressed by four bytes. All chunks have one size, which lets the allocator reuse them: thousands of buffers that grow in
//! step would leave it with half-empty pages of every size.
//!
//! A removed copy leaves a hole, which the next copy of that size fills. If the holes add up, the arena is compacted.

use std::ops::Range;

use bytes::BufMut;
use isochrone_ident::Version;
use isochrone_replica::Record;

use super::copy::{CopyDictionary, MemoryCopy, PlainValue, WholeCopy, pack};
use super::name::BorrowedName;
use crate::eventual::cached_read::{PrefetchList, touch};

const CHUNK_BYTES: usize = 1 << 10;
/// Larger copies have their own allocations, which waste less than the unused ends of chunks would.
const SMALL_BYTES_MAX: usize = 160;
const POSITION_BITS: u32 = 24;
const CHUNKS_MAX: usize = (1 << POSITION_BITS) / CHUNK_BYTES;
/// Holes may take a chunk, plus the arena's size divided by this.
const HOLES_SHARE: usize = 8;

/// The length of a small copy above its offset in the chunks, or a length of 0 above the index of a large copy. It is valid until the copy
/// is removed, and [`CopyArena::compact`] updates it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CopyHandle(u32);

impl CopyHandle {
    fn new(length: usize, position: usize) -> Self {
        // A stripe's or slot's share of memory cannot hold that many copies.
        assert!(position < 1 << POSITION_BITS, "fewer than 2^24 large copies in an arena");
        Self((length << POSITION_BITS | position) as u32)
    }

    const fn length(self) -> usize {
        (self.0 >> POSITION_BITS) as usize
    }

    const fn position(self) -> usize {
        self.0 as usize % (1 << POSITION_BITS)
    }

    const fn is_large(self) -> bool {
        self.length() == 0
    }

    /// The index of a small copy's chunk, and its bytes there.
    const fn in_chunk(self) -> (usize, Range<usize>) {
        let start = self.position() % CHUNK_BYTES;
        (self.position() / CHUNK_BYTES, start..start + self.length())
    }

    const fn hole_bytes(self) -> usize {
        if self.is_large() { size_of::<LargeCopy>() } else { self.length() }
    }
}

enum LargeCopy {
    Packed(Box<[u8]>),
    Whole(Box<WholeCopy>),
}

impl Default for LargeCopy {
    fn default() -> Self {
        Self::Packed(Box::default())
    }
}

fn total_length(parts: &[&[u8]]) -> usize {
    parts.iter().map(|part| part.len()).sum()
}

fn write_parts(mut target: &mut [u8], parts: &[&[u8]]) {
    parts.iter().for_each(|part| target.put_slice(part));
}

/// Makes space for one more item. It grows a full vector by an eighth instead of doubling it.
pub(crate) fn reserve_one<T>(items: &mut Vec<T>) {
    if items.len() == items.capacity() {
        items.reserve_exact(items.len() / 8 + 4);
    }
}

/// An arena without its dictionary.
#[derive(Default)]
struct CopyStorage {
    #[expect(clippy::vec_box, reason = "chunks are allocations of one size")]
    chunks: Vec<Box<[u8; CHUNK_BYTES]>>,
    /// The unused bytes at the end of the last chunk.
    spare_bytes: usize,
    large: Vec<LargeCopy>,
    /// Sorted by length.
    holes: Vec<CopyHandle>,
    hole_bytes: usize,
}

impl CopyStorage {
    fn get(&self, handle: CopyHandle) -> MemoryCopy<'_> {
        if !handle.is_large() {
            let (chunk, range) = handle.in_chunk();
            return MemoryCopy::Packed(&self.chunks[chunk][range]);
        }
        match &self.large[handle.position()] {
            LargeCopy::Packed(bytes) => MemoryCopy::Packed(bytes),
            LargeCopy::Whole(whole) => MemoryCopy::Whole(whole),
        }
    }

    /// Empty if the copy is not packed.
    fn packed_mut(&mut self, handle: CopyHandle) -> &mut [u8] {
        if !handle.is_large() {
            let (chunk, range) = handle.in_chunk();
            return &mut self.chunks[chunk][range];
        }
        if let LargeCopy::Packed(bytes) = &mut self.large[handle.position()] { bytes } else { &mut [] }
    }

    fn take_hole(&mut self, length: usize) -> Option<CopyHandle> {
        let last = self.holes.partition_point(|hole| hole.length() <= length).checked_sub(1)?;
        if self.holes[last].length() != length {
            return None;
        }
        let hole = self.holes.remove(last);
        self.hole_bytes -= hole.hole_bytes();
        Some(hole)
    }

    fn allocate_small(&mut self, length: usize) -> Option<CopyHandle> {
        if length > SMALL_BYTES_MAX {
            return None;
        } else if let Some(hole) = self.take_hole(length) {
            return Some(hole);
        } else if length > self.spare_bytes {
            if self.chunks.len() == CHUNKS_MAX {
                return None;
            }
            self.chunks.push(Box::new([0; CHUNK_BYTES]));
            self.spare_bytes = CHUNK_BYTES;
        }
        let handle = CopyHandle::new(length, self.chunks.len() * CHUNK_BYTES - self.spare_bytes);
        self.spare_bytes -= length;
        Some(handle)
    }

    fn insert_packed(&mut self, parts: &[&[u8]]) -> CopyHandle {
        let Some(handle) = self.allocate_small(total_length(parts)) else {
            // `concat` allocates exactly the size needed.
            return self.insert_large(LargeCopy::Packed(parts.concat().into()));
        };
        write_parts(self.packed_mut(handle), parts);
        handle
    }

    fn insert_large(&mut self, copy: LargeCopy) -> CopyHandle {
        if let Some(hole) = self.take_hole(0) {
            self.large[hole.position()] = copy;
            return hole;
        }
        reserve_one(&mut self.large);
        self.large.push(copy);
        CopyHandle::new(0, self.large.len() - 1)
    }

    fn remove(&mut self, handle: CopyHandle) {
        if handle.is_large() {
            self.large[handle.position()] = LargeCopy::default();
        }
        self.holes.insert(self.holes.partition_point(|hole| hole.length() <= handle.length()), handle);
        self.hole_bytes += handle.hole_bytes();
    }

    /// Its size without the allocations of large copies.
    const fn bytes(&self) -> usize {
        self.chunks.len() * CHUNK_BYTES + self.large.len() * size_of::<LargeCopy>()
    }
}

/// Copies by handle. The owner keeps the handles, and calls [`CopyArena::compact`] after it has removed or replaced a copy.
#[derive(Default)]
pub(crate) struct CopyArena {
    storage: CopyStorage,
    dictionary: CopyDictionary,
}

impl CopyArena {
    /// Stores a record, or the absence of one. Returns `None` if the key is too long.
    pub(crate) fn insert(&mut self, name: BorrowedName<'_>, record: Option<&Record>) -> Option<CopyHandle> {
        let packed = pack(name, record, &mut self.dictionary, |parts| self.storage.insert_packed(parts));
        packed.or_else(|| Some(self.storage.insert_large(LargeCopy::Whole(WholeCopy::of(name, record?)?))))
    }

    /// Replaces a copy's record, in place if the packed size stays the same.
    pub(crate) fn replace(&mut self, handle: &mut CopyHandle, name: BorrowedName<'_>, record: &Record) {
        let storage = &mut self.storage;
        let overwrite = |parts: &[&[u8]]| match storage.packed_mut(*handle) {
            bytes if bytes.len() == total_length(parts) => write_parts(bytes, parts),
            _ => {
                storage.remove(*handle);
                *handle = storage.insert_packed(parts);
            }
        };
        if pack(name, Some(record), &mut self.dictionary, overwrite).is_none()
            && let Some(whole) = WholeCopy::of(name, record)
        {
            storage.remove(*handle);
            *handle = storage.insert_large(LargeCopy::Whole(whole));
        }
    }

    /// Removes a copy, and returns the bytes that it counted as.
    pub(crate) fn remove(&mut self, handle: CopyHandle) -> usize {
        let bytes = self.get(handle).bytes();
        self.storage.remove(handle);
        bytes
    }

    /// Frees the holes if they take too much memory. `handles` must be those of all copies.
    pub(crate) fn compact<'a>(&mut self, handles: impl Iterator<Item = &'a mut CopyHandle>) {
        if self.storage.hole_bytes <= CHUNK_BYTES + self.storage.bytes() / HOLES_SHARE {
            return;
        }
        let mut old = std::mem::take(&mut self.storage);
        for handle in handles {
            *handle = if handle.is_large() {
                self.storage.insert_large(std::mem::take(&mut old.large[handle.position()]))
            } else {
                self.storage.insert_packed(&[old.packed_mut(*handle)])
            };
        }
    }

    pub(crate) fn get(&self, handle: CopyHandle) -> MemoryCopy<'_> {
        self.storage.get(handle)
    }

    pub(crate) fn name(&self, handle: CopyHandle) -> BorrowedName<'_> {
        self.get(handle).name(&self.dictionary)
    }

    /// Unpacks a copy. Returns `None` if it cannot be decoded, which counts as a miss.
    pub(crate) fn record(&self, handle: CopyHandle) -> Option<Option<Record>> {
        self.get(handle).record(&self.dictionary)
    }

    /// Returns a value without copying it, or `None` for any other record.
    pub(crate) fn plain_value(&self, handle: CopyHandle) -> Option<PlainValue<'_>> {
        self.get(handle).plain_value(&self.dictionary)
    }

    /// Returns a record's version without unpacking the rest.
    pub(crate) fn version(&self, handle: CopyHandle) -> Option<Version> {
        self.get(handle).version(&self.dictionary)
    }

    /// Loads copies into the processor's cache.
    pub(crate) fn prefetch_copies(copies: &[(&Self, &CopyHandle)]) {
        touch(copies.iter().map(|(_, handle)| **handle));
        MemoryCopy::prefetch(&copies.iter().map(|(arena, handle)| arena.get(**handle)).collect::<PrefetchList<_>>());
    }

    /// Loads what an insertion or a removal needs into the processor's cache.
    pub(crate) fn prefetch_holes(&self) {
        touch([self.storage.holes.first().copied(), self.storage.holes.last().copied()]);
    }

    /// Loads what every lookup needs into the processor's cache.
    pub(crate) fn prefetch(&self) {
        self.dictionary.prefetch();
        touch([self.storage.chunks.first().map(|chunk| chunk.as_ptr())]);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use isochrone_ident::{Hlc, Kind, Namespace};
    use isochrone_replica::Live;
    use proptest::prelude::*;

    use super::*;

    fn record(number: usize, bytes: usize) -> Record {
        let live = Live { value: vec![number as u8; bytes].into(), content_type: None, expires_at: None };
        Record::live(Version { hlc: Hlc(number as u64), ..Version::default() }, live)
    }

    /// Inserts values under a key of 14 bytes.
    fn fill(arena: &mut CopyArena, count: usize, bytes: usize) -> Vec<CopyHandle> {
        let ns = Namespace::new("cache").expect("a name");
        let name = BorrowedName::new(&ns, Kind::Value, &[0; 14]);
        (0..count).map(|number| arena.insert(name, Some(&record(number, bytes))).expect("a short name")).collect()
    }

    #[test]
    fn a_small_copy_takes_13_bytes_beside_its_key_and_value() {
        let mut arena = CopyArena::default();
        fill(&mut arena, 10_000, 9);
        assert!(arena.storage.large.is_empty());
        assert!(arena.storage.bytes() <= 10_000 * (13 + 14 + 9), "{}", arena.storage.bytes());
    }

    #[test]
    fn holes_are_reused_without_compaction() {
        for bytes in [9, 500] {
            let mut arena = CopyArena::default();
            let (handles, before) = (fill(&mut arena, 1_000, bytes), arena.storage.bytes());
            handles.into_iter().step_by(2).for_each(|handle| _ = arena.remove(handle));
            fill(&mut arena, 500, bytes);
            assert_eq!((arena.storage.bytes(), arena.storage.hole_bytes), (before, 0));
        }
    }

    #[test]
    fn memory_is_released_when_most_copies_are_removed() {
        for bytes in [9, 500] {
            let mut arena = CopyArena::default();
            let mut handles = fill(&mut arena, 10_000, bytes);
            while handles.len() > 10 {
                arena.remove(handles.swap_remove(handles.len() / 3));
                arena.compact(handles.iter_mut());
            }
            assert!(arena.storage.bytes() <= 2 * CHUNK_BYTES, "{}", arena.storage.bytes());
        }
    }

    #[test]
    fn small_copies_beyond_the_last_chunk_get_their_own_allocations() {
        let mut arena = CopyArena::default();
        let handles = fill(&mut arena, 8 * CHUNKS_MAX + 5, 100);
        assert_eq!(arena.storage.large.len(), 5);
        assert!(handles.into_iter().enumerate().all(|(number, handle)| arena.record(handle) == Some(Some(record(number, 100)))));
    }

    proptest! {
        #[test]
        fn it_behaves_like_a_map(
            steps in prop::collection::vec((0..40_u8, prop::option::of(prop_oneof![0..3_usize, 0..200_usize, 0..3_000_usize])), 0..400),
        ) {
            let (ns, mut arena) = (Namespace::new("cache").expect("a name"), CopyArena::default());
            let mut model = BTreeMap::<[u8; 1], (CopyHandle, Record)>::new();
            for (number, (key, bytes)) in steps.into_iter().enumerate() {
                let key = [key];
                let name = BorrowedName::new(&ns, Kind::Value, &key);
                let stored = match (model.remove(&key), bytes.map(|bytes| record(number, bytes))) {
                    (Some((mut handle, _)), Some(record)) => {
                        arena.replace(&mut handle, name, &record);
                        Some((handle, record))
                    }
                    (None, Some(record)) => Some((arena.insert(name, Some(&record)).expect("a short name"), record)),
                    (held, None) => {
                        held.inspect(|(handle, _)| _ = arena.remove(*handle));
                        None
                    }
                };
                model.extend(stored.map(|stored| (key, stored)));
                arena.compact(model.values_mut().map(|(handle, _)| handle));
                for (key, (handle, record)) in &model {
                    prop_assert_eq!((arena.name(*handle).key, arena.record(*handle)), (&key[..], Some(Some(record.clone()))));
                }
            }
        }
    }
}
