//! The case of header names, which the `http` crate's types cannot hold. It travels in a message's extensions.

use bytes::Bytes;
use http::HeaderValue;

/// The spelling of the header names that were not sent in lower case.
///
/// Each name is stored behind one byte that holds its length, so a lookup skips most names without reading them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeaderCase(Bytes);

impl HeaderCase {
    /// Keeps the spelling of a header block: lines of `Name: value`.
    #[expect(clippy::needless_pass_by_value, reason = "callers have no further use for the block")]
    #[must_use]
    pub fn of_block(block: Bytes) -> Self {
        Self::of_names(block.split(|byte| *byte == b'\n').filter_map(|line| Some(&line[..line.iter().position(|byte| *byte == b':')?])))
    }

    /// Reads what [`HeaderCase::to_value`] wrote.
    #[must_use]
    pub fn from_value(value: &HeaderValue) -> Self {
        Self::of_names(value.as_bytes().split(|byte| *byte == b','))
    }

    fn of_names<'a>(names: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut packed = Vec::new();
        names.for_each(|name| Self::pack(name, &mut packed));
        Self(packed.into())
    }

    /// Appends a name in the form that [`HeaderCase::from_packed`] takes. Skips names in lower case and names longer than 255 bytes.
    pub(crate) fn pack(name: &[u8], packed: &mut Vec<u8>) {
        if let Ok(length) = u8::try_from(name.len())
            && name.iter().any(u8::is_ascii_uppercase)
        {
            packed.push(length);
            packed.extend_from_slice(name);
        }
    }

    /// Wraps what [`HeaderCase::pack`] wrote. This lets a parser keep the names in the allocation that holds the header values.
    pub(crate) const fn from_packed(packed: Bytes) -> Self {
        Self(packed)
    }

    /// The names as a comma-separated list, for a cache entry or another daemon. `None` if all are in lower case.
    #[must_use]
    pub fn to_value(&self) -> Option<HeaderValue> {
        let mut rest = &self.0[..];
        let names: Vec<&[u8]> = std::iter::from_fn(|| next_name(&mut rest)).collect();
        HeaderValue::from_bytes(&names.join(&b","[..])).ok().filter(|list| !list.is_empty())
    }

    /// How a lower-case name was spelled. Names that the message did not have stay as they are.
    #[must_use]
    pub fn spell<'a>(&'a self, name: &'a str) -> &'a [u8] {
        Speller::new(Some(self)).spell(name)
    }
}

/// Spells the names of a whole header map. Each search starts behind the previous match, so names in their original order take one step each.
pub(crate) struct Speller<'a> {
    packed: &'a [u8],
    position: usize,
    /// The [`name_bit`] of each name. It spares most names that the message did not have a search.
    present: u64,
}

impl<'a> Speller<'a> {
    /// Without a [`HeaderCase`], all names stay in lower case.
    pub(crate) fn new(case: Option<&'a HeaderCase>) -> Self {
        let packed = case.map_or(&[][..], |case| &case.0);
        let mut rest = packed;
        let present = std::iter::from_fn(|| next_name(&mut rest)).fold(0, |present, name| present | name_bit(name));
        Self { packed, position: 0, present }
    }

    /// Like [`HeaderCase::spell`].
    pub(crate) fn spell<'n>(&mut self, name: &'n str) -> &'n [u8]
    where
        'a: 'n,
    {
        if self.present & name_bit(name.as_bytes()) == 0 {
            return name.as_bytes();
        }
        for (start, end) in [(self.position, self.packed.len()), (0, self.position)] {
            let mut rest = &self.packed[start..end];
            while let Some(spelled) = next_name(&mut rest) {
                if spelled.len() == name.len() && is_spelling_of(spelled, name.as_bytes()) {
                    self.position = end - rest.len();
                    return spelled;
                }
            }
        }
        name.as_bytes()
    }
}

/// One of 64 bits, chosen by a name's length and first letter in either case.
fn name_bit(name: &[u8]) -> u64 {
    1 << ((name.len() * 5 + usize::from(name.first().map_or(0, |first| first & 0x1f))) % 64)
}

/// Each byte in lower case. A lookup takes fewer instructions than the conversion.
const LOWER_CASE: [u8; 256] = {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < table.len() {
        table[byte] = (byte as u8).to_ascii_lowercase();
        byte += 1;
    }
    table
};

/// Compares two names of one length. It has no early exit, because nearly all such pairs match and a branch per byte costs more.
fn is_spelling_of(spelled: &[u8], lower_case: &[u8]) -> bool {
    spelled.iter().zip(lower_case).fold(0, |difference, (a, b)| difference | (LOWER_CASE[usize::from(*a)] ^ b)) == 0
}

fn next_name<'a>(packed: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = *packed.split_off_first()?;
    packed.split_off(..usize::from(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_keep_their_spelling_in_any_order_and_through_a_header_value() {
        let case = HeaderCase::of_block(Bytes::from_static(b"Host: a:80\r\nSOAPAction: b\r\naccept: C\r\nETag: d\r\n\r\n"));
        let value = case.to_value().expect("some names have capitals");
        assert_eq!(value, "Host,SOAPAction,ETag");
        assert_eq!(HeaderCase::from_value(&value), case);
        let mut speller = Speller::new(Some(&case));
        for spelled in ["ETag", "Host", "via", "Host", "accept", "SOAPAction", "ETag"] {
            assert_eq!(speller.spell(&spelled.to_lowercase()), spelled.as_bytes());
            assert_eq!(case.spell(&spelled.to_lowercase()), spelled.as_bytes());
        }
        assert_eq!(HeaderCase::of_block(Bytes::from_static(b"host: A\r\n")).to_value(), None);
    }
}
