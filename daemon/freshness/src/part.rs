//! Stored parts of a body: 206 answers, and how they are joined.

use std::ops::Range;

use http::{HeaderMap, HeaderValue, StatusCode, header};

use crate::etag::{entity_tag, is_strongly_equal};
use crate::range::number;
use crate::stored::{Answered, Stored};

/// Which bytes a 206 answer has. Never empty, and within the whole.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContentRange {
    /// The bytes, of the whole.
    pub bytes: Range<u64>,
    /// The length of the whole.
    pub complete: u64,
}

impl ContentRange {
    /// Which part a 206 answer is. `None`: it is none, or one whose `Content-Range` is malformed, without the length of the whole, or at odds with `Content-Length`.
    pub(crate) fn of(answered: &Answered<'_>) -> Option<Self> {
        if answered.status == StatusCode::PARTIAL_CONTENT { Self::of_fields(answered.fields) } else { None }
    }

    /// Parses `Content-Range`. `None` if it is missing, malformed, without the complete length, or at odds with `Content-Length`.
    #[must_use]
    pub fn of_fields(fields: &HeaderMap) -> Option<Self> {
        let (unit, range) = fields.get(header::CONTENT_RANGE)?.as_bytes().split_at_checked(6)?;
        let dash = range.iter().position(|&byte| byte == b'-')?;
        let slash = dash + range[dash..].iter().position(|&byte| byte == b'/')?;
        let (first, last, complete) = (number(&range[..dash])?, number(&range[dash + 1..slash])?, number(&range[slash + 1..])?);
        let is_sound = unit.eq_ignore_ascii_case(b"bytes ") && first <= last && last < complete;
        let part = is_sound.then(|| Self { bytes: first..last + 1, complete })?;
        let length = fields.get(header::CONTENT_LENGTH).map(|length| number(length.as_bytes()));
        length.is_none_or(|length| length == Some(part.length())).then_some(part)
    }

    fn length(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }

    fn is_whole(&self) -> bool {
        self.length() == self.complete
    }

    /// The value of `Content-Range`.
    pub(crate) fn to_value(&self) -> HeaderValue {
        let text = format!("bytes {}-{}/{}", self.bytes.start, self.bytes.end.saturating_sub(1), self.complete);
        HeaderValue::try_from(text).expect("digits are valid in a field")
    }
}

/// A part of a body that is stored or about to be, with its [`crate::stored_fields`].
#[derive(Debug, Clone, Copy)]
pub struct Fragment<'a> {
    /// The fields.
    pub fields: &'a HeaderMap,
    /// Its bytes.
    pub range: &'a ContentRange,
}

/// A stretch of one of two bodies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Piece {
    /// These bytes of the body that was stored, counted from its own start.
    Held(Range<u64>),
    /// These bytes of the body that came, counted from its own start.
    Came(Range<u64>),
}

/// Two parts made one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// 200 where all bytes are there, else 206.
    pub status: StatusCode,
    /// The fields, `Content-Length` and `Content-Range` included.
    pub fields: HeaderMap,
    /// Which bytes it has.
    pub range: ContentRange,
    /// What its body is made of, in order.
    pub pieces: Vec<Piece>,
}

impl Joined {
    /// Its freshness, which is that of the part that came.
    #[must_use]
    pub fn stored(&self, came: Stored) -> Stored {
        Stored { status: self.status, part: (!self.range.is_whole()).then(|| self.range.clone()), ..came }
    }
}

/// Joins a part that came to one that is stored (RFC 9111 section 3.4): only where both have the same strong `ETag`, and no gap between them.
#[must_use]
pub fn joined(held: &Fragment<'_>, came: &Fragment<'_>) -> Option<Joined> {
    let (old, new) = (&held.range.bytes, &came.range.bytes);
    let is_same = is_strongly_equal(entity_tag(held.fields)?, entity_tag(came.fields)?) && held.range.complete == came.range.complete;
    let is_adjacent = new.start <= old.end && old.start <= new.end;
    if !is_same || !is_adjacent {
        return None;
    }
    let range = ContentRange { bytes: old.start.min(new.start)..old.end.max(new.end), complete: came.range.complete };
    let mut pieces = vec![Piece::Came(0..came.range.length())];
    if old.start < new.start {
        pieces.insert(0, Piece::Held(0..new.start - old.start));
    }
    if old.end > new.end {
        pieces.push(Piece::Held(new.end - old.start..held.range.length()));
    }
    let mut fields = held.fields.clone();
    fields.extend(came.fields.clone());
    fields.insert(header::CONTENT_LENGTH, range.length().into());
    let status = if range.is_whole() {
        fields.remove(header::CONTENT_RANGE);
        StatusCode::OK
    } else {
        fields.insert(header::CONTENT_RANGE, range.to_value());
        StatusCode::PARTIAL_CONTENT
    };
    Some(Joined { status, fields, range, pieces })
}
