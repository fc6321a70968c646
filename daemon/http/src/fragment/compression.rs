//! Just enough of HPACK (RFC 7541) and QPACK (RFC 9204) to detect a `#` in `:path`.

use std::collections::VecDeque;

/// The number of Huffman codes with 1, 2, .. 30 bits (RFC 7541 appendix B). The code is canonical, so this determines where each code ends.
const CODES_OF_LENGTH: [u32; 30] = [0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];
/// The bit length and Huffman code of `#`.
const HASH: (usize, u32) = (12, 0xffa);
const CODED_PATH: &[u8] = b"\xb9\x58\xd3\x3f";

const HPACK_STATIC_ENTRIES: usize = 61;
/// The listeners allow a table of 4,096 bytes, and each entry counts for at least 32.
const HPACK_DYNAMIC_ENTRIES_MAX: usize = 128;
const QPACK_PATH: usize = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HeaderKind {
    Other,
    Path,
    PathWithFragment,
}

/// A connection's dynamic table, newest entry first. Evictions change no index, so they need not be tracked.
#[derive(Debug, Default)]
pub(super) struct HpackTable(VecDeque<HeaderKind>);

impl HpackTable {
    /// Decodes the connection's next header block. Returns `None` if it is malformed.
    pub(super) fn has_fragment(&mut self, mut block: &[u8]) -> Option<bool> {
        let (block, mut found) = (&mut block, false);
        while let Some(first) = block.first() {
            let field = match first {
                0x80.. => self.entry(integer(block, 7)?)?,
                0x40.. => {
                    let field = self.literal(block, 6)?;
                    self.0.truncate(HPACK_DYNAMIC_ENTRIES_MAX - 1);
                    self.0.push_front(field);
                    field
                }
                0x20.. => integer(block, 5).map(|_table_size| HeaderKind::Other)?,
                _ => self.literal(block, 4)?,
            };
            found |= field == HeaderKind::PathWithFragment;
        }
        Some(found)
    }

    fn entry(&self, index: usize) -> Option<HeaderKind> {
        match index {
            4 | 5 => Some(HeaderKind::Path),
            ..=HPACK_STATIC_ENTRIES => Some(HeaderKind::Other),
            _ => self.0.get(index - HPACK_STATIC_ENTRIES - 1).copied(),
        }
    }

    fn literal(&self, block: &mut &[u8], bits: u32) -> Option<HeaderKind> {
        let is_path = match integer(block, bits)? {
            0 => StringLiteral::take(block, 7)?.is_path(),
            index => self.entry(index)? != HeaderKind::Other,
        };
        let value = StringLiteral::take(block, 7)?;
        Some(match is_path {
            true if value.has_hash() => HeaderKind::PathWithFragment,
            true => HeaderKind::Path,
            false => HeaderKind::Other,
        })
    }
}

/// Decodes a header section without a dynamic table, which the listeners do not allow. Returns `None` if it is malformed.
pub(super) fn qpack_has_fragment(mut section: &[u8]) -> Option<bool> {
    let section = &mut section;
    let (_insert_count, _base) = (integer(section, 8)?, integer(section, 7)?);
    while let Some(first) = section.first() {
        let is_path = match first {
            0x80.. => {
                integer(section, 6)?;
                continue;
            }
            0x40.. => integer(section, 4)? == QPACK_PATH,
            0x20.. => StringLiteral::take(section, 3)?.is_path(),
            _ => return None,
        };
        let value = StringLiteral::take(section, 7)?;
        if is_path && value.has_hash() {
            return Some(true);
        }
    }
    Some(false)
}

/// Consumes an integer with a prefix of `bits` bits (RFC 7541 section 5.1).
fn integer(bytes: &mut &[u8], bits: u32) -> Option<usize> {
    let full = (1 << bits) - 1;
    let mut value = usize::from(*bytes.split_off_first()?) & full;
    let (mut goes_on, mut shift) = (value == full, 0);
    while goes_on {
        let byte = *bytes.split_off_first()?;
        value = value.checked_add(usize::from(byte & 0x7f).checked_shl(shift)?)?;
        (goes_on, shift) = (byte >= 0x80, shift + 7);
    }
    Some(value)
}

/// RFC 7541 section 5.2.
struct StringLiteral<'a> {
    bytes: &'a [u8],
    is_coded: bool,
}

impl<'a> StringLiteral<'a> {
    fn take(bytes: &mut &'a [u8], bits: u32) -> Option<Self> {
        let is_coded = bytes.first()? >> bits & 1 == 1;
        let length = integer(bytes, bits)?;
        Some(Self { bytes: bytes.split_off(..length)?, is_coded })
    }

    fn is_path(&self) -> bool {
        self.bytes == if self.is_coded { CODED_PATH } else { b":path" }
    }

    fn has_hash(&self) -> bool {
        if !self.is_coded {
            return self.bytes.contains(&b'#');
        }
        // The code of `#` starts with nine ones, a sequence that most paths do not contain.
        if !self.bytes.windows(2).any(|pair| pair[0].trailing_ones() + pair[1].leading_ones() >= 9) {
            return false;
        }
        // `end` is the lowest number of `length` bits that is not a code and does not start with a shorter code.
        let (mut length, mut code, mut end) = (0, 0, 0);
        for bit in self.bytes.iter().flat_map(|byte| (0..8).rev().map(move |at| u32::from(byte >> at & 1))) {
            (length, code, end) = (length + 1, code << 1 | bit, (end << 1) + CODES_OF_LENGTH[length]);
            if (length, code) == HASH {
                return true;
            }
            if code < end {
                (length, code, end) = (0, 0, 0);
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_sequence_of_30_bits_begins_with_a_code() {
        assert_eq!(CODES_OF_LENGTH.iter().fold(0, |end, count| 2 * end + count), 1 << 30);
    }

    #[test]
    fn a_path_is_tracked_through_the_table_and_other_headers_may_have_a_hash() {
        let mut table = HpackTable::default();
        let blocks: [(&[u8], bool); 7] = [
            (b"\x82\x44\x03/a#", true),
            (b"\x84\x40\x01x\x01#", false),
            (b"\xbe", false),
            (b"\xbf", true),
            (b"\x0f\x30\x02/b", false),
            // `/#` and `/>` in the Huffman code.
            (b"\x00\x84\xb9\x58\xd3\x3f\x83\x63\xfe\xbf", true),
            (b"\x04\x83\x63\xfe\xff", false),
        ];
        for (block, has_fragment) in blocks {
            assert_eq!(table.has_fragment(block), Some(has_fragment), "{block:x?}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_panic(bytes: Vec<u8>) {
            let _ = (HpackTable::default().has_fragment(&bytes), qpack_has_fragment(&bytes));
            StringLiteral { bytes: &bytes, is_coded: true }.has_hash();
        }
    }
}
