//! The format of a cache file, version 1: a sequence of blocks, each written with one call.
//!
//! ```text
//!   block:   header | value, value, .. | head, head, ..
//!   header:  length of the values (4) | length of the heads (4) | checksum of the heads (8)       little endian
//!   value:   checksum (8) | postcard: causes, state
//!   head:    postcard: slot, name, version, expiry time, oldest write, lengths
//! ```
//!
//! The heads are enough to rebuild the index, so a start reads no values. Their checksum is seeded with the store's salt and the block's
//! position, so a block is valid only where it was written. A value's checksum is seeded with its name and time.

use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;

use isochrone_ident::{Hlc, Incarnation, NodeId, Slot, Version, WallMicros};
use isochrone_replica::internal::{lacks_bytes, oldest_write};
use isochrone_replica::{Causes, Record};
use redb::StorageBackend;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::codec::{CorruptBytes, StoredRecord, StoredState, encode_into};
use crate::eventual::memory::BorrowedName;

const HEADER_BYTES: usize = 16;
const CHECKSUM_BYTES: usize = 8;

/// The number of a cache file. Numbers are not reused.
pub(crate) type FileId = NonZeroU32;

/// The file and the ordinal of a record.
pub(super) type RecordId = (FileId, u32);

/// Where a record's value is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Location {
    pub(super) file: FileId,
    /// The number of earlier records in the file.
    pub(super) ordinal: u32,
    pub(super) offset: u32,
    pub(super) length: u32,
}

impl Location {
    /// Stands for a record of which only the live bit is needed.
    pub(super) const fn of((file, ordinal): RecordId) -> Self {
        Self { file, ordinal, offset: 0, length: 0 }
    }

    pub(super) const fn id(self) -> RecordId {
        (self.file, self.ordinal)
    }
}

/// A record without its value. Its encoding is part of a [`Touch`](super::touch::Touch).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryHead {
    pub(crate) version: Version,
    pub(crate) is_live: bool,
    pub(crate) expires_at: Option<WallMicros>,
    pub(crate) value_bytes: u32,
    /// For a Redis object in a cache file, the time of its oldest contents. An earlier flush does not affect it.
    pub(super) oldest: Option<Hlc>,
}

impl EntryHead {
    /// Whether it is that of a string without its bytes (C8). Any other object has a length.
    pub(super) const fn lacks_bytes(&self) -> bool {
        self.oldest.is_some() && self.value_bytes == 0
    }

    /// That of a large collection, which is not encoded to find its length.
    pub(super) fn estimated(record: &Record) -> Self {
        let value_bytes = u32::try_from(record.bytes()).unwrap_or(u32::MAX);
        Self { version: record.version, is_live: true, expires_at: record.expires_at(), value_bytes, oldest: None }
    }

    pub(crate) fn of(stored: &StoredRecord<'_>) -> Self {
        let value_bytes = u32::try_from(stored.value_bytes()).unwrap_or(u32::MAX);
        Self { version: stored.version, is_live: stored.is_live(), expires_at: stored.expires_at(), value_bytes, oldest: None }
    }
}

/// The on-disk form of a head. The namespace and the writer are omitted if they are those of the previous head in the block.
#[derive(Serialize, Deserialize)]
struct StoredHead<'a> {
    slot: Slot,
    #[serde(borrow)]
    ns: Option<&'a [u8]>,
    kind: u8,
    key: &'a [u8],
    writer: Option<(NodeId, Incarnation)>,
    hlc: Hlc,
    is_live: bool,
    expires_at: Option<WallMicros>,
    value_bytes: u32,
    oldest: Option<Hlc>,
    length: u32,
}

/// Where a block starts.
#[derive(Debug, Clone, Copy)]
pub(super) struct BlockPosition {
    pub(super) file: FileId,
    pub(super) offset: u32,
    /// The ordinal of its first record.
    pub(super) ordinal: u32,
}

impl BlockPosition {
    pub(super) const fn start_of(file: FileId) -> Self {
        Self { file, offset: 0, ordinal: 0 }
    }

    /// Locates consecutive values of these lengths in the block.
    fn locate(self, lengths: impl Iterator<Item = u32>) -> impl Iterator<Item = Location> {
        let mut next = self.offset + HEADER_BYTES as u32;
        lengths.zip(self.ordinal..).map(move |(length, ordinal)| {
            let offset = next;
            next = next.saturating_add(length);
            Location { file: self.file, ordinal, offset, length }
        })
    }

    fn checksum(self, salt: u64, values_bytes: u32, heads: &[u8]) -> u64 {
        let words = [self.file.get(), self.offset, self.ordinal, values_bytes].map(u32::to_le_bytes);
        xxh3_64_with_seed(heads, xxh3_64_with_seed(words.as_flattened(), salt))
    }
}

fn value_checksum(name: BorrowedName<'_>, hlc: Hlc, body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let seed = xxh3_64_with_seed(name.key, xxh3_64_with_seed(name.ns, hlc.0 ^ u64::from(name.kind)));
    xxh3_64_with_seed(body, seed).to_le_bytes()
}

/// A block that is being filled.
#[derive(Default)]
pub(super) struct BlockBuilder {
    /// Space for the header, followed by the values. Empty if there are no records.
    bytes: Vec<u8>,
    heads: Vec<u8>,
    records: Vec<(EntryHead, u32)>,
    last_ns: Vec<u8>,
}

impl BlockBuilder {
    pub(super) const fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes.len() + self.heads.len()
    }

    pub(super) fn push(&mut self, slot: Slot, name: BorrowedName<'_>, record: &Record) {
        let stored = StoredRecord::of(record, None);
        let oldest = record.as_object().and_then(|_| oldest_write(record));
        let start = self.bytes.len().max(HEADER_BYTES);
        self.bytes.resize(start + CHECKSUM_BYTES, 0);
        encode_into(&(&stored.causes, &stored.state), &mut self.bytes);
        let (checksum, body) = self.bytes[start..].split_at_mut(CHECKSUM_BYTES);
        checksum.copy_from_slice(&value_checksum(name, stored.version.hlc, body));
        let mut head = EntryHead { oldest, ..EntryHead::of(&stored) };
        if lacks_bytes(record) {
            head.value_bytes = 0;
        }
        self.push_head(slot, name, head, self.bytes.len() - start);
    }

    /// Adds a value that was read from another block. It keeps its checksum, so damage stays detectable.
    pub(super) fn push_copy(&mut self, record: &BlockRecord<'_>, value: &[u8]) {
        self.bytes.resize(self.bytes.len().max(HEADER_BYTES), 0);
        self.bytes.extend_from_slice(value);
        self.push_head(record.slot, record.name, record.head, value.len());
    }

    fn push_head(&mut self, slot: Slot, name: BorrowedName<'_>, head: EntryHead, length: usize) {
        let EntryHead { version, is_live, expires_at, value_bytes, oldest } = head;
        let writer = (version.node, version.incarnation);
        let last_writer = self.records.last().map(|(last, _)| (last.version.node, last.version.incarnation));
        let writer = (last_writer != Some(writer)).then_some(writer);
        let ns = (self.last_ns != name.ns).then_some(name.ns);
        if ns.is_some() {
            name.ns.clone_into(&mut self.last_ns);
        }
        let length = u32::try_from(length).unwrap_or(u32::MAX);
        let stored = StoredHead {
            slot,
            ns,
            kind: name.kind,
            key: name.key,
            writer,
            hlc: version.hlc,
            is_live,
            expires_at,
            value_bytes,
            oldest,
            length,
        };
        encode_into(&stored, &mut self.heads);
        self.records.push((head, length));
    }

    /// Completes the block for `at`. Returns its bytes, and each record's head and location. Call [`Self::clear`] before the next push.
    pub(super) fn finish(&mut self, salt: u64, at: BlockPosition) -> (&[u8], Vec<(EntryHead, Location)>) {
        self.bytes.resize(self.bytes.len().max(HEADER_BYTES), 0);
        let values_bytes = (self.bytes.len() - HEADER_BYTES) as u32;
        self.bytes[..4].copy_from_slice(&values_bytes.to_le_bytes());
        self.bytes[4..8].copy_from_slice(&(self.heads.len() as u32).to_le_bytes());
        self.bytes[8..HEADER_BYTES].copy_from_slice(&at.checksum(salt, values_bytes, &self.heads).to_le_bytes());
        self.bytes.extend_from_slice(&self.heads);
        let locations = at.locate(self.records.iter().map(|(_, length)| *length));
        (&self.bytes, self.records.iter().map(|(head, _)| *head).zip(locations).collect())
    }

    /// Empties the block, and keeps up to `capacity` bytes of its buffer.
    pub(super) fn clear(&mut self, capacity: usize) {
        self.bytes.clear();
        self.bytes.shrink_to(capacity);
        self.heads.clear();
        self.records.clear();
        self.last_ns.clear();
    }
}

/// A record in a block that was read.
pub(super) struct BlockRecord<'a> {
    pub(super) slot: Slot,
    pub(super) name: BorrowedName<'a>,
    pub(super) head: EntryHead,
    pub(super) location: Location,
}

/// Reads the heads of the block at `at` into `buffer`. Returns its records, and the position of the next block.
///
/// # Errors
/// I/O errors, and `InvalidData` for a block that is torn or damaged.
pub(super) fn read_heads<'a>(
    file: &dyn StorageBackend,
    salt: u64,
    at: BlockPosition,
    buffer: &'a mut Vec<u8>,
) -> io::Result<(Vec<BlockRecord<'a>>, BlockPosition)> {
    let damaged = || io::Error::new(io::ErrorKind::InvalidData, format!("the block at offset {} is torn or damaged", at.offset));
    let mut header = [[0; 4]; 4];
    file.read(at.offset.into(), header.as_flattened_mut())?;
    let [values_bytes, heads_bytes, ..] = header.map(u32::from_le_bytes);
    let heads_at = u64::from(at.offset) + HEADER_BYTES as u64 + u64::from(values_bytes);
    let end = u32::try_from(heads_at + u64::from(heads_bytes)).map_err(|_| damaged())?;
    if u64::from(end) > file.len()? {
        return Err(damaged());
    }
    buffer.resize(heads_bytes as usize, 0);
    file.read(heads_at, buffer)?;
    if header[2..].as_flattened() != at.checksum(salt, values_bytes, buffer).to_le_bytes() {
        return Err(damaged());
    }
    let records = parse_heads(buffer, at).ok_or_else(damaged)?;
    let next = BlockPosition { file: at.file, offset: end, ordinal: at.ordinal + records.len() as u32 };
    Ok((records, next))
}

fn parse_heads(mut bytes: &[u8], at: BlockPosition) -> Option<Vec<BlockRecord<'_>>> {
    let mut heads = Vec::new();
    while !bytes.is_empty() {
        let (head, rest) = postcard::take_from_bytes::<StoredHead<'_>>(bytes).ok()?;
        heads.push(head);
        bytes = rest;
    }
    let mut records = Vec::with_capacity(heads.len());
    let mut ns = None;
    let mut writer = None;
    for (stored, location) in heads.iter().zip(at.locate(heads.iter().map(|head| head.length))) {
        let StoredHead { slot, kind, key, hlc, is_live, expires_at, value_bytes, oldest, .. } = *stored;
        ns = stored.ns.or(ns);
        writer = stored.writer.or(writer);
        let (node, incarnation) = writer?;
        let head = EntryHead { version: Version { hlc, node, incarnation }, is_live, expires_at, value_bytes, oldest };
        records.push(BlockRecord { slot, name: BorrowedName { ns: ns?, kind, key }, head, location });
    }
    Some(records)
}

/// A value that was read from a cache file, and has passed its checksum.
pub(crate) struct FlushedValue {
    version: Version,
    bytes: Vec<u8>,
}

impl FlushedValue {
    /// Checks the bytes at a record's location.
    pub(super) fn verify(bytes: Vec<u8>, name: BorrowedName<'_>, version: Version) -> io::Result<Self> {
        match bytes.split_first_chunk() {
            Some((checksum, body)) if *checksum == value_checksum(name, version.hlc, body) => Ok(Self { version, bytes }),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, "the value fails its checksum")),
        }
    }

    pub(crate) fn stored(&self) -> Result<StoredRecord<'_>, CorruptBytes> {
        let (causes, state): (Option<Arc<Causes>>, StoredState<'_>) =
            postcard::from_bytes(&self.bytes[CHECKSUM_BYTES..]).map_err(|_| CorruptBytes)?;
        Ok(StoredRecord { insertion: None, version: self.version, state, causes })
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Kind, Namespace};
    use isochrone_replica::Live;
    use proptest::prelude::*;
    use redb::backends::InMemoryBackend;

    use super::*;

    const START: BlockPosition = BlockPosition::start_of(FileId::MIN);
    const SALT: u64 = 7;

    fn records() -> [Record; 2] {
        let version = Version { hlc: Hlc(0x0102), node: NodeId(3), incarnation: Incarnation(4) };
        let live = Live { value: "v".into(), content_type: Some("t".into()), expires_at: Some(WallMicros(5)) };
        [Record::live(version, live), Record::tombstone(version)]
    }

    fn block() -> Vec<u8> {
        let ns = Namespace::new("c").expect("a name");
        let mut block = BlockBuilder::default();
        for (key, record) in [b"a", b"b"].into_iter().zip(&records()) {
            block.push(Slot::of_hash(9), BorrowedName::new(&ns, Kind::Value, key), record);
        }
        block.finish(SALT, START).0.to_vec()
    }

    /// Returns the records of the block that can be read.
    fn read(bytes: &[u8], salt: u64) -> Vec<Record> {
        let file = InMemoryBackend::new();
        file.set_len(bytes.len() as u64).expect("memory");
        file.write(0, bytes).expect("memory");
        let mut buffer = Vec::new();
        let Ok((records, _)) = read_heads(&file, salt, START, &mut buffer) else { return Vec::new() };
        let value_at = |at: Location| bytes[at.offset as usize..][..at.length as usize].to_vec();
        let values =
            records.iter().filter_map(|record| FlushedValue::verify(value_at(record.location), record.name, record.head.version).ok());
        values.map(|value| value.stored().and_then(|stored| stored.to_record()).expect("it passed its checksum")).collect()
    }

    #[test]
    fn the_bytes_of_a_block_never_change() {
        let hex: String = block().iter().map(|byte| format!("{byte:02x}")).collect();
        let header = "1b0000001f000000042b19a6ddf9caa7";
        let values = "5cec3c9027fd01b100000105010174017619b4a44f89e649c70001";
        let heads = "0901016300016101030482020101050100110900000162008202000000000a";
        assert_eq!(hex, [header, values, heads].concat());
        assert_eq!(read(&block(), SALT), records());
    }

    #[test]
    fn a_block_of_another_store_is_not_read() {
        assert_eq!(read(&block(), SALT + 1), []);
    }

    #[test]
    fn any_flipped_bit_loses_a_record_and_changes_none() {
        for bit in 0..8 * block().len() {
            let mut bytes = block();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let found = read(&bytes, SALT);
            assert!(found.len() < 2 && found.iter().all(|record| records().contains(record)), "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_heads_never_cause_a_panic(bytes: Vec<u8>) {
            let _ = parse_heads(&bytes, START);
        }
    }
}
