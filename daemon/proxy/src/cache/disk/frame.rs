//! Records in a file: each is preceded by its length and a checksum, so that a torn one is detected.

use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

/// The length of the header of a record.
pub(super) const HEAD_BYTES: usize = 12;

/// A record as it is written.
pub(super) fn frame(record: &impl Serialize) -> Vec<u8> {
    let mut bytes = postcard::serialize_with_flavor(record, vec![0; HEAD_BYTES]).expect("plain values can be written");
    let length = u32::try_from(bytes.len() - HEAD_BYTES).expect("records are far below 4 GiB");
    let checksum = xxh3_64(&bytes[HEAD_BYTES..]);
    bytes[..4].copy_from_slice(&length.to_le_bytes());
    bytes[4..HEAD_BYTES].copy_from_slice(&checksum.to_le_bytes());
    bytes
}

/// What some bytes begin with.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FramedBytes<T> {
    /// A record, and its length with its header.
    Whole(T, usize),
    /// The bytes end before the record does: they were torn, or there are none.
    Short,
    /// The checksum or the content is invalid.
    Damaged,
}

/// Reads the record at the beginning of `bytes`.
pub(super) fn unframe<T: DeserializeOwned>(bytes: &[u8]) -> FramedBytes<T> {
    let Some((head, rest)) = bytes.split_at_checked(HEAD_BYTES) else { return FramedBytes::Short };
    let (length, checksum) = head.split_at(4);
    let length = u32::from_le_bytes(length.try_into().expect("four bytes")) as usize;
    let Some(record) = rest.get(..length) else { return FramedBytes::Short };
    if xxh3_64(record).to_le_bytes() != *checksum {
        return FramedBytes::Damaged;
    }
    postcard::from_bytes(record).map_or(FramedBytes::Damaged, |record| FramedBytes::Whole(record, HEAD_BYTES + length))
}

/// All records of a file up to the first that is torn or damaged, each with its position.
pub(super) fn records<T: DeserializeOwned>(file: &[u8]) -> impl Iterator<Item = (std::ops::Range<usize>, T)> {
    let mut at = 0;
    std::iter::from_fn(move || match unframe(&file[at..]) {
        FramedBytes::Whole(record, length) => {
            at += length;
            Some((at - length..at, record))
        }
        FramedBytes::Short | FramedBytes::Damaged => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_or_corrupt_record_is_detected() {
        let record = (7_u64, "text".to_owned());
        let bytes = frame(&record);
        assert_eq!(unframe(&bytes), FramedBytes::Whole(record, bytes.len()));
        for length in 0..bytes.len() {
            assert_eq!(unframe::<(u64, String)>(&bytes[..length]), FramedBytes::Short);
        }
        for at in 4..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!(unframe::<(u64, String)>(&changed), FramedBytes::Damaged, "{at}");
        }
    }
}
