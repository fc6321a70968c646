//! The on-disk encoding of row keys and sealed values.
//!
//! A *sealed* value is a checksummed one: a format byte, an 8-byte checksum (xxh3, little endian), and a postcard body. The checksum is
//! seeded with the hash of the row key, so a value found under the wrong key also counts as corrupt.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Slot, Version, WallMicros};
use isochrone_replica::{Causes, DigestKey, Fingerprint, Live, Record, State, Typed};
use serde::{Deserialize, Serialize, Serializer};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::eventual::collections::CollectionIndex;

/// The format of nearly every sealed value.
const SEAL_FORMAT: u8 = 1;
/// The format of operation log rows that carry more than a value's key and version.
const SEAL_FORMAT_OPERATION: u8 = 2;
/// The format of records that are prefixed with their causal dependencies.
const SEAL_FORMAT_CAUSED: u8 = 3;
const SEAL_BYTES: usize = 9;
const SLOT_BYTES: usize = 2;

/// Stored bytes cannot be decoded. They are damaged, or were written in a format that this version does not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CorruptBytes;

/// The on-disk form of a record. It is separate from [`Record`] so that changes in other crates cannot alter the format. A test pins its
/// bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredRecord<'a> {
    /// The record's position in the eviction order. Set only for an evictable record in the tables (E11).
    pub(crate) insertion: Option<u64>,
    pub(crate) version: Version,
    #[serde(borrow)]
    pub(crate) state: StoredState<'a>,
    /// The causal dependencies of the record's writes (E9). They are stored as a prefix, under their own format byte, because replicas do
    /// not compare them.
    #[serde(skip)]
    pub(crate) causes: Option<Arc<Causes>>,
}

/// The state of a [`StoredRecord`]. Variants are stored by index, so add new ones at the end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StoredState<'a> {
    Live {
        expires_at: Option<WallMicros>,
        content_type: Option<&'a str>,
        #[serde(serialize_with = "as_bytes")]
        value: &'a [u8],
    },
    Tombstone,
    /// A counter, set, map or register. The state is decoded lazily, because most readers of a row need only its expiry time.
    Typed {
        expires_at: Option<WallMicros>,
        #[serde(borrow, serialize_with = "cow_as_bytes")]
        state: Cow<'a, [u8]>,
    },
    /// A large durable record, whose contents are rows of the `parts` table. Since cluster format 6.
    Split {
        expires_at: Option<WallMicros>,
        /// The approximate size of the whole state.
        value_bytes: u64,
        /// The encoded [`StoredState`] of the record without its parts.
        #[serde(serialize_with = "as_bytes")]
        head: &'a [u8],
        parts: StoredParts,
    },
    /// A large durable Redis collection, whose elements are in [pages](crate::eventual::collections). Since cluster format 8.
    Indexed {
        expires_at: Option<WallMicros>,
        value_bytes: u64,
        /// As for a split record.
        #[serde(serialize_with = "as_bytes")]
        head: &'a [u8],
        index: Box<CollectionIndex>,
    },
}

/// Identifies the rows that hold a record's parts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredParts {
    /// Their keys start with this number.
    pub(crate) id: u64,
    /// What they count against the budget.
    pub(crate) cost: u64,
    /// The wrapping sum of their hashes. It is their checksum.
    pub(crate) sum: u128,
}

pub(crate) fn as_bytes<S: Serializer>(value: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(value)
}

#[allow(clippy::ptr_arg, reason = "serde calls it with a reference to the field")]
fn cow_as_bytes<S: Serializer>(value: &Cow<'_, [u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(value)
}

/// Encodes a value with postcard. The type's serialization must be infallible.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    postcard::to_vec(value).expect("serializing these types into a Vec cannot fail")
}

/// Like [`encode`], but appends to `out`.
pub(crate) fn encode_into<T: Serialize>(value: &T, out: &mut Vec<u8>) {
    *out = postcard::serialize_with_flavor(value, std::mem::take(out)).expect("serializing these types into a Vec cannot fail");
}

impl<'a> StoredRecord<'a> {
    pub(crate) fn of(record: &'a Record, insertion: Option<u64>) -> Self {
        let state = match &record.state {
            State::Live(live) => {
                StoredState::Live { expires_at: live.expires_at, content_type: live.content_type.as_deref(), value: &live.value }
            }
            State::Tombstone => StoredState::Tombstone,
            State::Typed(typed) => StoredState::Typed { expires_at: typed.expires_at(), state: Cow::Owned(encode(typed.as_ref())) },
        };
        Self { insertion, version: record.version, state, causes: record.causes.clone() }
    }

    /// Seals the record under the key `row`, overwriting `out`.
    pub(crate) fn seal(&self, row: &[u8], out: &mut Vec<u8>) {
        match &self.causes {
            None => seal(row, self, out),
            Some(causes) => seal_as(SEAL_FORMAT_CAUSED, row, &(causes, self), out),
        }
    }

    /// Decodes what [`StoredRecord::seal`] wrote under the same row key.
    pub(crate) fn unseal(row: &[u8], bytes: &'a [u8]) -> Result<Self, CorruptBytes> {
        if bytes.first() != Some(&SEAL_FORMAT_CAUSED) {
            return unseal(row, bytes);
        }
        let (causes, stored): (Arc<Causes>, Self) = unseal_as(SEAL_FORMAT_CAUSED, row, bytes)?;
        Ok(Self { causes: Some(causes), ..stored })
    }

    /// Converts to a [`Record`], copying the value out of the database page. A split record needs [`load`](crate::eventual::parts::load).
    pub(crate) fn to_record(&self) -> Result<Record, CorruptBytes> {
        let state = match &self.state {
            StoredState::Live { expires_at, content_type, value } => State::Live(Live {
                value: Bytes::copy_from_slice(value),
                content_type: content_type.map(Arc::from),
                expires_at: *expires_at,
            }),
            StoredState::Tombstone => State::Tombstone,
            StoredState::Typed { state, .. } => State::Typed(postcard::from_bytes::<Typed>(state).map(Arc::new).map_err(|_| CorruptBytes)?),
            StoredState::Split { .. } | StoredState::Indexed { .. } => return Err(CorruptBytes),
        };
        Ok(Record { version: self.version, state, causes: self.causes.clone() })
    }

    /// Decodes a record without the contents that are in other rows.
    pub(crate) fn to_head(&self) -> Result<Record, CorruptBytes> {
        let (StoredState::Split { head, .. } | StoredState::Indexed { head, .. }) = self.state else { return self.to_record() };
        let state = postcard::from_bytes(head).map_err(|_| CorruptBytes)?;
        StoredRecord { insertion: None, version: self.version, state, causes: self.causes.clone() }.to_record()
    }

    pub(crate) fn is_live(&self) -> bool {
        !matches!(self.state, StoredState::Tombstone)
    }

    pub(crate) fn expires_at(&self) -> Option<WallMicros> {
        match &self.state {
            StoredState::Live { expires_at, .. }
            | StoredState::Typed { expires_at, .. }
            | StoredState::Split { expires_at, .. }
            | StoredState::Indexed { expires_at, .. } => *expires_at,
            StoredState::Tombstone => None,
        }
    }

    pub(crate) fn value_bytes(&self) -> u64 {
        match &self.state {
            StoredState::Live { value, .. } => value.len() as u64,
            StoredState::Tombstone => 0,
            StoredState::Typed { state, .. } => state.len() as u64,
            StoredState::Split { value_bytes, .. } | StoredState::Indexed { value_bytes, .. } => *value_bytes,
        }
    }

    pub(crate) const fn parts(&self) -> Option<StoredParts> {
        if let StoredState::Split { parts, .. } = self.state { Some(parts) } else { None }
    }

    pub(crate) fn index(&self) -> Option<&CollectionIndex> {
        if let StoredState::Indexed { index, .. } = &self.state { Some(index) } else { None }
    }

    /// What its rows in the `parts` table count against the budget.
    pub(crate) fn parts_cost(&self) -> u64 {
        self.parts().map(|parts| parts.cost).or(self.index().map(|index| index.cost)).unwrap_or(0)
    }
}

/// The seed is the hash of the row key plus the format's offset from [`SEAL_FORMAT`], so the checksum also covers the format byte.
fn checksum(format: u8, name: &[u8], body: &[u8]) -> [u8; 8] {
    let seed = xxh3_64(name).wrapping_add(u64::from(format - SEAL_FORMAT));
    xxh3_64_with_seed(body, seed).to_le_bytes()
}

/// Seals `value` under the row key `name`, overwriting `out`.
pub(crate) fn seal<T: Serialize>(name: &[u8], value: &T, out: &mut Vec<u8>) {
    seal_as(SEAL_FORMAT, name, value, out);
}

fn seal_as<T: Serialize>(format: u8, name: &[u8], value: &T, out: &mut Vec<u8>) {
    out.clear();
    out.resize(SEAL_BYTES, 0);
    out[0] = format;
    encode_into(value, out);
    let sum = checksum(format, name, &out[SEAL_BYTES..]);
    out[1..SEAL_BYTES].copy_from_slice(&sum);
}

/// Decodes what [`seal`] wrote under the same row key. The result may borrow from `bytes`.
pub(crate) fn unseal<'a, T: Deserialize<'a>>(name: &[u8], bytes: &'a [u8]) -> Result<T, CorruptBytes> {
    unseal_as(SEAL_FORMAT, name, bytes)
}

fn unseal_as<'a, T: Deserialize<'a>>(format: u8, name: &[u8], bytes: &'a [u8]) -> Result<T, CorruptBytes> {
    let (head, body) = bytes.split_at_checked(SEAL_BYTES).ok_or(CorruptBytes)?;
    if head[0] != format || head[1..] != checksum(format, name, body) {
        return Err(CorruptBytes);
    }
    postcard::from_bytes(body).map_err(|_| CorruptBytes)
}

/// Returns a record's contribution to its slot's digest (E6). It hashes the row key without the slot, and the sealed version and state,
/// whose encoding is canonical.
///
/// Returns `None` for an evictable record, which is recognized by the eviction position that precedes its version.
pub(crate) fn fingerprint(key: DigestKey, row: &[u8], sealed: &[u8]) -> Option<Fingerprint> {
    let mut body = sealed.get(SEAL_BYTES..)?;
    if sealed.first() == Some(&SEAL_FORMAT_CAUSED) {
        (_, body) = postcard::take_from_bytes::<Causes>(body).ok()?;
    }
    let (is_evictable, state) = body.split_first()?;
    (*is_evictable == 0).then(|| Fingerprint::of(key, row.get(SLOT_BYTES..).unwrap_or_default(), state))
}

/// Like [`fingerprint`], for a record that is stored as the split record `stored`.
///
/// A plain value has the same fingerprint however it is stored. Of any other state, the head and the sum of the parts are hashed, so that
/// a small change costs little. A replica that stored such a state whole splits it when anti-entropy sends it again.
pub(crate) fn split_fingerprint(key: DigestKey, row: &[u8], stored: &StoredRecord<'_>, record: &Record) -> Fingerprint {
    let state = match (&stored.state, &record.state) {
        (StoredState::Split { head, parts, .. }, State::Typed(_)) => encode(&(record.version, head, parts.sum)),
        _ => encode(&(record.version, StoredRecord::of(record, None).state)),
    };
    Fingerprint::of(key, row.get(SLOT_BYTES..).unwrap_or_default(), &state)
}

/// Like [`fingerprint`], for an indexed collection. `None` for anything else. Where its pages are split does not matter.
pub(crate) fn indexed_fingerprint(key: DigestKey, row: &[u8], stored: &StoredRecord<'_>) -> Option<Fingerprint> {
    let StoredState::Indexed { head, index, .. } = &stored.state else { return None };
    Some(Fingerprint::of(key, row.get(SLOT_BYTES..)?, &encode(&(stored.version, head, index.totals.sum()))))
}

/// Extracts the slot from a record's row key.
pub(crate) fn slot_of_row(row: &[u8]) -> Result<Slot, CorruptBytes> {
    let slot = row.first_chunk::<SLOT_BYTES>().ok_or(CorruptBytes)?;
    Slot::new(u16::from_be_bytes(*slot)).map_err(|_| CorruptBytes)
}

/// Extracts the namespace from a record's row key.
pub(crate) fn namespace_of_row(row: &[u8]) -> Result<Namespace, CorruptBytes> {
    let name = row.get(SLOT_BYTES..).ok_or(CorruptBytes)?;
    namespace_of_name(name).map(|(ns, _, _)| ns)
}

/// Builds a record's row key: slot (big endian), namespace, kind byte, key.
///
/// The kind byte also terminates the namespace, because no namespace contains a byte that low. Plain values use 0, which matches rows
/// written without kinds. Each slot is therefore one range, ordered by namespace, kind and key.
pub(crate) fn record_row(slot: Slot, ns: &Namespace, kind: Kind, key: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(&slot.number().to_be_bytes());
    push_name(ns, kind, key, out);
}

/// Builds a row key of the `names` table: namespace, kind byte, key.
pub(crate) fn name_row(ns: &Namespace, kind: Kind, key: &[u8], out: &mut Vec<u8>) {
    out.clear();
    push_name(ns, kind, key, out);
}

fn push_name(ns: &Namespace, kind: Kind, key: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(ns.as_str().as_bytes());
    out.push(kind.number());
    out.extend_from_slice(key);
}

/// Parses a record's row key.
pub(crate) fn parse_record_row(row: &[u8]) -> Result<(Slot, Namespace, Kind, Key), CorruptBytes> {
    let slot = slot_of_row(row)?;
    let (ns, kind, key) = parse_name_row(&row[SLOT_BYTES..])?;
    Ok((slot, ns, kind, key))
}

/// Parses a row key of the `names` table.
pub(crate) fn parse_name_row(row: &[u8]) -> Result<(Namespace, Kind, Key), CorruptBytes> {
    let (ns, kind, key) = namespace_of_name(row)?;
    let key = Key::long(key).map_err(|_| CorruptBytes)?;
    Ok((ns, kind, key))
}

pub(crate) fn namespace_of_name(name: &[u8]) -> Result<(Namespace, Kind, &[u8]), CorruptBytes> {
    let (end, kind) = name.iter().enumerate().find_map(|(at, &b)| Kind::of_number(b).map(|kind| (at, kind))).ok_or(CorruptBytes)?;
    let ns = std::str::from_utf8(&name[..end]).ok().and_then(|text| Namespace::new(text).ok()).ok_or(CorruptBytes)?;
    Ok((ns, kind, &name[end + 1..]))
}

/// Returns the half-open range of row keys that belong to a slot.
pub(crate) fn slot_range(slot: Slot) -> ([u8; SLOT_BYTES], [u8; SLOT_BYTES]) {
    (slot.number().to_be_bytes(), (slot.number() + 1).to_be_bytes())
}

/// The body of an operation log row.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredOperation<'a> {
    pub(crate) slot: Slot,
    pub(crate) ns: &'a str,
    #[serde(serialize_with = "as_bytes")]
    pub(crate) key: &'a [u8],
    pub(crate) version: Version,
    pub(crate) kind: Kind,
    /// The encoded change. Present if the sender cannot derive it from the record (sets, maps and registers), and for the small edits of a
    /// cached value (C10).
    pub(crate) delta: Option<&'a [u8]>,
    /// The key of the request that made the change.
    pub(crate) request: Option<&'a [u8]>,
}

/// The legacy body of an operation log row. It has no kind, and always refers to a plain value.
#[derive(Debug, Serialize, Deserialize)]
struct StoredValueOperation<'a> {
    slot: Slot,
    ns: &'a str,
    #[serde(serialize_with = "as_bytes")]
    key: &'a [u8],
    version: Version,
}

impl<'a> StoredOperation<'a> {
    /// Seals the operation under the row key `sequence`.
    pub(crate) fn seal(&self, sequence: u64, out: &mut Vec<u8>) {
        seal_as(SEAL_FORMAT_OPERATION, &sequence.to_be_bytes(), self, out);
    }

    /// Decodes the row at `sequence`, in either the current or the legacy format.
    pub(crate) fn unseal(sequence: u64, bytes: &'a [u8]) -> Result<Self, CorruptBytes> {
        let name = sequence.to_be_bytes();
        if bytes.first() != Some(&SEAL_FORMAT) {
            return unseal_as(SEAL_FORMAT_OPERATION, &name, bytes);
        }
        let StoredValueOperation { slot, ns, key, version } = unseal(&name, bytes)?;
        Ok(Self { slot, ns, key, version, kind: Kind::Value, delta: None, request: None })
    }
}

/// The stored response to an idempotent request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredResponse<'a> {
    pub(crate) until: WallMicros,
    #[serde(serialize_with = "as_bytes")]
    pub(crate) answer: &'a [u8],
}

/// The stored value of a fact (see [`FactKey`](crate::FactKey)).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StoredFact<'a> {
    #[serde(serialize_with = "as_bytes")]
    pub(crate) value: &'a [u8],
}

#[cfg(test)]
mod tests {
    use super::*;
    use isochrone_ident::{Hlc, Incarnation, NodeId};
    use proptest::prelude::*;

    fn record(value: &[u8], content_type: Option<&str>, expires_at: Option<u64>) -> Record {
        Record {
            version: Version { hlc: Hlc(0x0102), node: NodeId(3), incarnation: Incarnation(4) },
            state: State::Live(Live {
                value: Bytes::copy_from_slice(value),
                content_type: content_type.map(Arc::from),
                expires_at: expires_at.map(WallMicros),
            }),
            causes: None,
        }
    }

    #[test]
    fn the_bytes_of_a_record_on_disk_never_change() {
        let mut bytes = Vec::new();
        StoredRecord::of(&record(b"v", Some("t"), Some(5)), Some(6)).seal(b"row", &mut bytes);
        assert_eq!(bytes[0], SEAL_FORMAT);
        assert_eq!(bytes[SEAL_BYTES..], [1, 6, 0x82, 2, 3, 4, 0, 1, 5, 1, 1, b't', 1, b'v']);
        assert_eq!(bytes[1..SEAL_BYTES], [0x6f, 0xd6, 0xb4, 0x7b, 0xc6, 0x21, 0x57, 0xf2]);
    }

    #[test]
    fn e9_causes_are_a_prefix_and_do_not_affect_the_fingerprint() {
        let mut session = isochrone_replica::Session::default();
        session.note(NodeId(7), Hlc(9));
        let causes = Arc::new(Causes::of(&session, Hlc::ZERO));
        let (plain, mut caused) = (record(b"v", None, None), record(b"v", None, None));
        caused.causes = Some(Arc::clone(&causes));
        let (mut without, mut with) = (Vec::new(), Vec::new());
        StoredRecord::of(&plain, None).seal(b"\0\0row", &mut without);
        StoredRecord::of(&caused, None).seal(b"\0\0row", &mut with);
        assert_eq!((with[0], &with[SEAL_BYTES..]), (3, [&[0, 1, 7, 9], &without[SEAL_BYTES..]].concat().as_slice()));
        let read = StoredRecord::unseal(b"\0\0row", &with).and_then(|stored| stored.to_record()).expect("it was sealed so");
        assert_eq!((&read, read.causes.as_ref()), (&caused, Some(&causes)));
        let print =
            |sealed: &[u8]| fingerprint(DigestKey::of(&isochrone_ident::ClusterName::new("c").expect("a name")), b"\0\0row", sealed);
        assert!(print(&with).is_some() && print(&with) == print(&without));
    }

    fn operation(kind: Kind) -> StoredOperation<'static> {
        let version = Version { hlc: Hlc(0x0102), node: NodeId(3), incarnation: Incarnation(4) };
        StoredOperation { slot: Slot::of_hash(7), ns: "data", key: b"k", version, kind, delta: Some(&[9]), request: Some(b"r") }
    }

    #[test]
    fn the_bytes_of_an_operation_on_disk_never_change_and_the_legacy_format_is_still_read() {
        let mut bytes = Vec::new();
        operation(Kind::Set).seal(5, &mut bytes);
        assert_eq!(bytes[0], SEAL_FORMAT_OPERATION);
        let common = [7, 4, b'd', b'a', b't', b'a', 1, b'k', 0x82, 2, 3, 4];
        assert_eq!(bytes[SEAL_BYTES..], [common.as_slice(), &[2, 1, 1, 9, 1, 1, b'r']].concat());
        assert_eq!(StoredOperation::unseal(5, &bytes), Ok(operation(Kind::Set)));
        assert_eq!(StoredOperation::unseal(6, &bytes), Err(CorruptBytes), "another sequence number");

        let old = [[1].as_slice(), &checksum(1, &5_u64.to_be_bytes(), &common), &common].concat();
        let read = StoredOperation { delta: None, request: None, ..operation(Kind::Value) };
        assert_eq!(StoredOperation::unseal(5, &old), Ok(read));
        let mut changed = old;
        changed[0] = SEAL_FORMAT_OPERATION;
        assert_eq!(StoredOperation::unseal(5, &changed), Err(CorruptBytes), "the format is covered by the checksum");
    }

    #[test]
    fn row_keys_of_values_match_the_legacy_format() {
        let (ns, mut row) = (Namespace::new("data").expect("a name"), Vec::new());
        record_row(Slot::of_hash(258), &ns, Kind::Value, b"k", &mut row);
        assert_eq!(row, b"\x01\x02data\0k");
        name_row(&ns, Kind::Set, b"k", &mut row);
        assert_eq!(row, b"data\x02k");
        assert_eq!(parse_name_row(&row).map(|(_, kind, key)| (kind, key.as_bytes().to_vec())), Ok((Kind::Set, b"k".to_vec())));
    }

    #[test]
    fn a_value_under_another_name_is_corrupt() {
        let mut bytes = Vec::new();
        seal(b"one", &7_u32, &mut bytes);
        assert_eq!(unseal::<u32>(b"one", &bytes), Ok(7));
        assert_eq!(unseal::<u32>(b"two", &bytes), Err(CorruptBytes));
    }

    proptest! {
        #[test]
        fn a_record_reads_back_as_it_was_written(value: Vec<u8>, content_type: Option<String>, expires: Option<u64>, insertion: Option<u64>) {
            let record = record(&value, content_type.as_deref(), expires);
            let mut bytes = Vec::new();
            seal(b"row", &StoredRecord::of(&record, insertion), &mut bytes);
            let stored: StoredRecord<'_> = unseal(b"row", &bytes).expect("reads back");
            prop_assert_eq!(stored.insertion, insertion);
            prop_assert_eq!(stored.to_record(), Ok(record));
        }

        #[test]
        fn any_flipped_bit_is_noticed(value: Vec<u8>, at: prop::sample::Index, bit in 0..8) {
            let mut bytes = Vec::new();
            seal(b"row", &StoredRecord::of(&record(&value, None, None), None), &mut bytes);
            let at = at.index(bytes.len());
            bytes[at] ^= 1u8 << bit;
            prop_assert_eq!(unseal::<StoredRecord<'_>>(b"row", &bytes), Err(CorruptBytes));
        }

        #[test]
        fn arbitrary_bytes_never_cause_a_panic(bytes: Vec<u8>) {
            let _ = unseal::<StoredRecord<'_>>(b"row", &bytes);
            let _ = parse_record_row(&bytes);
            let _ = parse_name_row(&bytes);
            let _ = StoredOperation::unseal(1, &bytes);
        }

        #[test]
        fn rows_order_by_slot_then_namespace_then_key(a in 0u16..4096, b in 0u16..4096, x: [u8; 3], y: [u8; 3]) {
            let ns = Namespace::new("data").expect("a name");
            let (mut one, mut two) = (Vec::new(), Vec::new());
            record_row(Slot::new(a).expect("below 4096"), &ns, Kind::Value, &x, &mut one);
            record_row(Slot::new(b).expect("below 4096"), &ns, Kind::Value, &y, &mut two);
            prop_assert_eq!(one.cmp(&two), (a, x).cmp(&(b, y)));
            let (slot, back, kind, key) = parse_record_row(&one).expect("a row");
            prop_assert_eq!((slot.number(), &back, kind, key.as_bytes()), (a, &ns, Kind::Value, x.as_slice()));
        }
    }
}
