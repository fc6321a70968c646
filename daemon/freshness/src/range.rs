//! The range that a request asks for (RFC 9110 section 14).

use std::ops::Range;

use http::{HeaderMap, header};

use crate::list::members;

/// One range of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ByteRange {
    /// From that byte, to the end or to that byte, which is included.
    From(u64, Option<u64>),
    /// That many bytes from the end.
    Last(u64),
}

impl ByteRange {
    /// The range of a request. `None`: it gets the whole, since it asks for none, for several, in another unit, or not in a way that can be read.
    #[must_use]
    pub fn of(asked: &HeaderMap) -> Option<Self> {
        let mut lines = asked.get_all(header::RANGE).iter();
        let (line, None) = (lines.next()?.as_bytes(), lines.next()) else { return None };
        let (unit, ranges) = line.split_at_checked(6)?;
        let mut ranges = members(ranges);
        let (range, None) = (ranges.next()?, ranges.next()) else { return None };
        if unit.eq_ignore_ascii_case(b"bytes=") { Self::parse(range) } else { None }
    }

    fn parse(range: &[u8]) -> Option<Self> {
        let dash = range.iter().position(|&byte| byte == b'-')?;
        let (first, last) = (&range[..dash], &range[dash + 1..]);
        match (first, last) {
            (b"", _) => Some(Self::Last(number(last)?)),
            (_, b"") => Some(Self::From(number(first)?, None)),
            _ => {
                let (first, last) = (number(first)?, number(last)?);
                (first <= last).then_some(Self::From(first, Some(last)))
            }
        }
    }

    /// The bytes that it means in a body of that length. `None`: there are none.
    #[must_use]
    pub fn within(self, length: u64) -> Option<Range<u64>> {
        let bytes = match self {
            Self::From(first, last) => first..last.map_or(length, |last| last.saturating_add(1).min(length)),
            Self::Last(count) => length.saturating_sub(count)..length,
        };
        (!bytes.is_empty()).then_some(bytes)
    }
}

/// Reads digits; a number beyond all lengths is the largest.
pub(crate) fn number(digits: &[u8]) -> Option<u64> {
    let is_number = !digits.is_empty() && digits.iter().all(u8::is_ascii_digit);
    is_number.then(|| digits.iter().fold(0, |sum: u64, digit| sum.saturating_mul(10).saturating_add(u64::from(digit - b'0'))))
}
