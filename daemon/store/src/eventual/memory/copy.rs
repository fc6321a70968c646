//! The compact in-memory encoding of a cached record.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Hlc, Incarnation, NodeId, Version, WallMicros};
use isochrone_replica::internal::memory_bytes;
use isochrone_replica::{Causes, Live, Record, RedisObject, State, is_object_version};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::name::BorrowedName;
use crate::eventual::cached_read::touch;

/// Records up to this size are packed. Of typed states only small Redis objects are, because each read has to rebuild them.
pub(crate) const PACKED_BYTES_MAX: usize = 2 << 10;
/// A copy's overhead beyond its bytes: its ring entry, its index entry, and its pointer or its share of the arena's holes.
const PLACE_BYTES: usize = 32;
/// An unpacked record's overhead: the struct, reference counts and allocator rounding.
const WHOLE_OVERHEAD_BYTES: usize = 256;

/// Interns the namespaces and writers that many copies share. Stored in each copy, they would be most of its overhead. The usual number of
/// them is inline, because each pointer to follow is a CPU cache miss.
#[derive(Default)]
pub(super) struct CopyDictionary {
    namespaces: SmallVec<SmallVec<u8, 16>, 1>,
    writers: SmallVec<(NodeId, Incarnation), 2>,
}

/// Returns the index of an item in `list`, appending the item if it is missing. Returns `None` if the index does not fit in a byte.
fn number_in<T, const INLINE: usize>(list: &mut SmallVec<T, INLINE>, is_it: impl Fn(&T) -> bool, new: impl FnOnce() -> T) -> Option<u8> {
    let number = list.iter().position(is_it).unwrap_or(list.len());
    let byte = u8::try_from(number).ok()?;
    if number == list.len() {
        list.push(new());
    }
    Some(byte)
}

impl CopyDictionary {
    pub(super) fn prefetch(&self) {
        touch([(self.namespaces.len(), self.writers.len(), self.writers.last().copied())]);
    }

    fn namespace(&mut self, ns: &[u8]) -> Option<u8> {
        number_in(&mut self.namespaces, |held| **held == *ns, || ns.into())
    }

    fn writer(&mut self, version: Version) -> Option<u8> {
        let writer = (version.node, version.incarnation);
        number_in(&mut self.writers, |held| *held == writer, || writer)
    }
}

/// A cached record, or the cached absence of one.
///
/// Small records are packed into one run of bytes, because pointers, reference counts and allocator rounding would otherwise dominate their
/// size. Unpacking one for each read costs less than a CPU cache miss.
#[derive(Clone, Copy)]
pub(crate) enum MemoryCopy<'a> {
    /// What [`pack`] wrote.
    Packed(&'a [u8]),
    Whole(&'a WholeCopy),
}

pub(crate) struct WholeCopy {
    name: Box<[u8]>,
    record: Record,
}

impl WholeCopy {
    /// Returns `None` if the key is too long.
    pub(super) fn of(name: BorrowedName<'_>, record: &Record) -> Option<Box<Self>> {
        Some(Box::new(Self { name: name.write()?, record: record.clone() }))
    }
}

/// Flags in a packed copy's first byte, above the kind. If neither of these two is set, there is no record.
const IS_LIVE: u8 = 1 << 3;
const IS_TOMBSTONE: u8 = 1 << 4;
/// A Redis object has both flags.
const IS_OBJECT: u8 = IS_LIVE | IS_TOMBSTONE;
/// Set if [`RareFields`] precede the value.
const HAS_MORE: u8 = 1 << 5;
/// Set if the incarnation is not that of the writer index.
const HAS_INCARNATION: u8 = 1 << 6;
/// Set if the key's length has a second byte.
const HAS_LONG_KEY: u8 = 1 << 7;
const KIND: u8 = IS_LIVE - 1;

/// Fields that few records have.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct RareFields<'a> {
    expires_at: Option<WallMicros>,
    content_type: Option<&'a str>,
    causes: Option<Cow<'a, Causes>>,
}

/// Packs a record, or the absence of one.
///
/// ```text
///   flags  namespace index  key length  key │ writer index  time  [rare fields]  value
///     1           1           1 or 2        │      1         8                      (only if there is a record)
/// ```
///
/// The incarnation of an object can change with every edit, and then follows the time. With one writer and no base it is a round number
/// that stays the same, and belongs in the dictionary.
///
/// Passes the parts to `join`. Returns `None` for a large record or another typed state, if the key is too long, or if the dictionary is full.
pub(super) fn pack<T>(
    name: BorrowedName<'_>,
    record: Option<&Record>,
    dictionary: &mut CopyDictionary,
    join: impl FnOnce(&[&[u8]]) -> T,
) -> Option<T> {
    if name.key.len() > isochrone_ident::Key::BYTES_MAX || record.is_some_and(|record| record.bytes() > PACKED_BYTES_MAX) {
        return None;
    }
    let (ns, [high, low]) = (dictionary.namespace(name.ns)?, u16::try_from(name.key.len()).ok()?.to_be_bytes());
    let (long_key, head_bytes) = if high > 0 { (HAS_LONG_KEY, 4) } else { (0, 3) };
    let head = |flags| [name.kind | long_key | flags, ns, low, high];
    let Some(record) = record else { return Some(join(&[&head(0)[..head_bytes], name.key])) };
    let causes = record.causes.as_deref().map(Cow::Borrowed);
    let mut object = Vec::new();
    let (flags, value, more) = match &record.state {
        State::Live(Live { value, content_type, expires_at }) => {
            (IS_LIVE, value.as_ref(), RareFields { expires_at: *expires_at, content_type: content_type.as_deref(), causes })
        }
        State::Tombstone => (IS_TOMBSTONE, [].as_slice(), RareFields { causes, ..RareFields::default() }),
        State::Typed(_) => {
            let small = record.as_object().filter(|object| object.is_small())?;
            object.reserve(small.bytes());
            small.pack(record.version, &mut object);
            (IS_OBJECT, object.as_slice(), RareFields { causes, ..RareFields::default() })
        }
    };
    let mut version = record.version;
    let incarnation = version.incarnation.0.to_le_bytes();
    let is_shared = !is_object_version(version) || version.incarnation.0.trailing_zeros() >= u32::BITS;
    if !is_shared {
        version.incarnation = Incarnation(0);
    }
    let flags = if is_shared { flags } else { flags | HAS_INCARNATION };
    let (flags, more) = if more == RareFields::default() { (flags, Vec::new()) } else { (flags | HAS_MORE, postcard::to_vec(&more).ok()?) };
    let (writer, time) = (dictionary.writer(version)?, version.hlc.0.to_le_bytes());
    let incarnation = if flags & HAS_INCARNATION != 0 { &incarnation[..] } else { &[] };
    Some(join(&[&head(flags)[..head_bytes], name.key, &[writer], &time, incarnation, &more, value]))
}

/// A value that is borrowed from its copy.
pub(crate) struct PlainValue<'a> {
    pub(crate) version: Version,
    pub(crate) expires_at: Option<WallMicros>,
    pub(crate) bytes: &'a [u8],
}

/// The parts of a packed copy.
struct CopyParts<'a> {
    flags: u8,
    ns: u8,
    key: &'a [u8],
    /// The bytes after the key. Empty if there is no record.
    payload: &'a [u8],
}

impl<'a> CopyParts<'a> {
    fn of(packed: &'a [u8]) -> Option<Self> {
        let (&[flags, ns, low], rest) = packed.split_first_chunk()?;
        let (&high, rest) = if flags & HAS_LONG_KEY == 0 { (&0, rest) } else { rest.split_first()? };
        let (key, payload) = rest.split_at_checked(usize::from(u16::from_be_bytes([high, low])))?;
        Some(Self { flags, ns, key, payload })
    }

    /// Returns the record's version and the bytes after it.
    fn version(&self, dictionary: &CopyDictionary) -> Option<(Version, &'a [u8])> {
        let (writer, rest) = self.payload.split_first()?;
        let (time, rest) = rest.split_first_chunk()?;
        let &(node, incarnation) = dictionary.writers.get(usize::from(*writer))?;
        let version = Version { hlc: Hlc(u64::from_le_bytes(*time)), node, incarnation };
        if self.flags & HAS_INCARNATION == 0 {
            return Some((version, rest));
        }
        let (incarnation, rest) = rest.split_first_chunk()?;
        Some((Version { incarnation: Incarnation(u64::from_le_bytes(*incarnation)), ..version }, rest))
    }

    #[inline]
    fn fields(&self, dictionary: &CopyDictionary) -> Option<(Version, RareFields<'a>, &'a [u8])> {
        let (version, rest) = self.version(dictionary)?;
        let (more, value) =
            if self.flags & HAS_MORE == 0 { (RareFields::default(), rest) } else { postcard::take_from_bytes(rest).ok()? };
        Some((version, more, value))
    }

    fn record(&self, dictionary: &CopyDictionary) -> Option<Record> {
        let (version, more, value) = self.fields(dictionary)?;
        let record = if self.flags & IS_TOMBSTONE == 0 {
            let (value, content_type) = (Bytes::copy_from_slice(value), more.content_type.map(Arc::from));
            Record::live(version, Live { value, content_type, expires_at: more.expires_at })
        } else if self.flags & IS_LIVE != 0 {
            Record::of_object(RedisObject::unpack(version, value)?)
        } else {
            Record::tombstone(version)
        };
        Some(record.caused_by(more.causes.map(|causes| Arc::new(causes.into_owned()))))
    }
}

impl<'a> MemoryCopy<'a> {
    pub(super) fn name(self, dictionary: &'a CopyDictionary) -> BorrowedName<'a> {
        let named = match self {
            Self::Packed(bytes) => CopyParts::of(bytes).and_then(|parts| {
                Some(BorrowedName { ns: dictionary.namespaces.get(usize::from(parts.ns))?, kind: parts.flags & KIND, key: parts.key })
            }),
            Self::Whole(whole) => Some(BorrowedName::read(&whole.name)),
        };
        named.unwrap_or_default()
    }

    pub(super) fn record(self, dictionary: &CopyDictionary) -> Option<Option<Record>> {
        match self {
            Self::Whole(whole) => Some(Some(whole.record.clone())),
            Self::Packed(bytes) => match CopyParts::of(bytes)? {
                parts if parts.payload.is_empty() => Some(None),
                parts => parts.record(dictionary).map(Some),
            },
        }
    }

    pub(super) fn plain_value(self, dictionary: &CopyDictionary) -> Option<PlainValue<'a>> {
        match self {
            Self::Whole(WholeCopy { record, .. }) => {
                let State::Live(live) = &record.state else { return None };
                Some(PlainValue { version: record.version, expires_at: live.expires_at, bytes: &live.value })
            }
            Self::Packed(bytes) => {
                let parts = CopyParts::of(bytes).filter(|parts| parts.flags & IS_OBJECT == IS_LIVE)?;
                let (version, more, bytes) = parts.fields(dictionary)?;
                Some(PlainValue { version, expires_at: more.expires_at, bytes })
            }
        }
    }

    pub(super) fn version(self, dictionary: &CopyDictionary) -> Option<Version> {
        match self {
            Self::Whole(whole) => Some(whole.record.version),
            Self::Packed(bytes) => Some(CopyParts::of(bytes)?.version(dictionary)?.0),
        }
    }

    /// Loads the copies into the processor's cache.
    pub(crate) fn prefetch(copies: &[Self]) {
        const LINE_BYTES: usize = 64;
        // No branch depends on the length, because a misprediction would discard the loads that follow it.
        let lines = |bytes: &[u8]| [0, 1, 2, 3].map(|line| bytes.get((line * LINE_BYTES).min(bytes.len().saturating_sub(1))).copied());
        touch(copies.iter().map(|copy| if let Self::Packed(bytes) = copy { lines(bytes) } else { Default::default() }));
    }

    /// The approximate memory usage in bytes.
    pub(crate) fn bytes(self) -> usize {
        PLACE_BYTES
            + match self {
                // The allocator has four to eight sizes between one power of two and the next. The ends of chunks waste about as much.
                Self::Packed(bytes) => bytes.len() + bytes.len() / 12,
                Self::Whole(whole) => WHOLE_OVERHEAD_BYTES + whole.name.len() + memory_bytes(&whole.record),
            }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use isochrone_ident::{Hlc, Kind, Namespace, WallMicros};
    use isochrone_replica::{Live, Session};

    use super::*;
    use crate::eventual::memory::CopyArena;

    fn record(bytes: usize, content_type: Option<&str>, expires_at: Option<u64>) -> Record {
        let version = Version { hlc: Hlc(1 << 60), node: NodeId(u128::MAX), incarnation: Incarnation(4) };
        let (value, content_type) = (Bytes::from(vec![7; bytes]), content_type.map(Arc::from));
        Record::live(version, Live { value, content_type, expires_at: expires_at.map(WallMicros) })
    }

    #[test]
    fn a_record_of_any_size_round_trips() {
        let mut session = Session::default();
        session.note(NodeId(7), Hlc(9));
        let causes = Some(Arc::new(Causes::of(&session, Hlc::ZERO)));
        let records = [0, 1, PACKED_BYTES_MAX, PACKED_BYTES_MAX + 1, 1 << 20].map(|bytes| Some(record(bytes, None, None)));
        let others = [None, Some(Record::tombstone(Version::default())), Some(record(1, Some("text/plain"), Some(5)).caused_by(causes))];
        let ns = Namespace::new("data").expect("a name");
        let (name, mut arena) = (BorrowedName::new(&ns, Kind::Set, b"key"), CopyArena::default());
        for record in records.iter().chain(&others) {
            let copy = arena.insert(name, record.as_ref()).expect("a short name");
            let decoded = arena.record(copy).expect("it reads back");
            assert_eq!((arena.name(copy), &decoded), (name, record));
            let causes = |record: &Option<Record>| record.as_ref().and_then(|record| record.causes.clone());
            assert_eq!(causes(&decoded), causes(record));
        }
        assert!(arena.insert(BorrowedName::new(&ns, Kind::Value, &[0; 1 << 16]), None).is_none(), "longer than any key");
    }

    #[test]
    fn a_key_of_any_length_round_trips() {
        let (ns, mut arena, record) = (Namespace::new("data").expect("a name"), CopyArena::default(), record(1, None, None));
        for (key, record) in (1..=1024).flat_map(|bytes| [(vec![9; bytes], None), (vec![9; bytes], Some(&record))]) {
            let name = BorrowedName::new(&ns, Kind::Value, &key);
            let copy = arena.insert(name, record).expect("a short name");
            assert_eq!((arena.name(copy), arena.record(copy)), (name, Some(record.cloned())));
        }
    }

    #[test]
    fn a_replaced_copy_equals_a_new_one_whatever_it_held() {
        let ns = Namespace::new("data").expect("a name");
        let (name, mut arena) = (BorrowedName::new(&ns, Kind::Value, b"key"), CopyArena::default());
        let later = |record: Record| Record { version: Version { hlc: Hlc(1 << 61), node: NodeId(2), ..record.version }, ..record };
        // Several of these have the same packed size.
        let records = [record(5, None, None), record(1, None, Some(5)), record(0, Some("a"), None), record(1 << 20, None, None)];
        for (old, new) in records.iter().flat_map(|old| records.iter().map(move |new| (old, later(new.clone())))) {
            let mut copy = arena.insert(name, Some(old)).expect("a short name");
            arena.replace(&mut copy, name, &new);
            let fresh = arena.insert(name, Some(&new)).expect("a short name");
            assert_eq!((arena.name(copy), arena.record(copy), arena.get(copy).bytes()), (name, Some(Some(new)), arena.get(fresh).bytes()));
        }
    }

    #[test]
    fn each_copy_has_its_writer_however_many_there_are() {
        let ns = Namespace::new("data").expect("a name");
        let (name, mut arena) = (BorrowedName::new(&ns, Kind::Value, b"key"), CopyArena::default());
        let records: Vec<Record> = (0..300)
            .map(|node| Record {
                version: Version { node: NodeId(node / 2), incarnation: Incarnation(7), hlc: Hlc(9) },
                ..record(1, None, None)
            })
            .chain([Record { version: Version { node: NodeId(0), incarnation: Incarnation(8), hlc: Hlc(9) }, ..record(1, None, None) }])
            .collect();
        let copies: Vec<_> = records.iter().filter_map(|record| arena.insert(name, Some(record))).collect();
        let decoded: Vec<Record> = copies.iter().filter_map(|copy| arena.record(*copy).flatten()).collect();
        assert!(decoded == records);
        assert_eq!(copies.iter().filter(|copy| matches!(arena.get(**copy), MemoryCopy::Whole(_))).count(), 0);
        let others =
            (1000..1300).map(|node| Record { version: Version { node: NodeId(node), ..Version::default() }, ..record(1, None, None) });
        let others: Vec<_> = others.filter_map(|record| arena.insert(name, Some(&record))).collect();
        let whole = others.iter().filter(|copy| matches!(arena.get(**copy), MemoryCopy::Whole(_)));
        assert_eq!(whole.count(), 300 - (256 - 151), "a one-byte index covers only 256 writers");
    }

    #[test]
    fn each_copy_has_its_namespace_however_many_there_are() {
        let spaces: Vec<Namespace> = (0..300).map(|number| Namespace::new(&format!("ns-{number}")).expect("a name")).collect();
        let (names, mut arena) = (spaces.iter().map(|ns| BorrowedName::new(ns, Kind::Value, b"key")), CopyArena::default());
        let copies: Vec<_> = names.clone().filter_map(|name| arena.insert(name, Some(&record(1, None, None)))).collect();
        assert!(names.eq(copies.iter().map(|copy| arena.name(*copy))));
        assert_eq!(copies.iter().filter(|copy| matches!(arena.get(**copy), MemoryCopy::Whole(_))).count(), 300 - 256);
    }

    #[test]
    fn a_small_value_costs_little_more_than_itself() {
        let (ns, mut arena) = (Namespace::new("data").expect("a name"), CopyArena::default());
        let copy = arena.insert(BorrowedName::new(&ns, Kind::Value, &[0; 16]), Some(&record(100, None, None))).expect("a short name");
        let bytes = arena.get(copy).bytes();
        assert!(bytes - 116 < 60, "{bytes} bytes; Redis takes 90 beside the key and the value");
    }
}
