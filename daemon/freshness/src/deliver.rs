//! What of a whole answer a request gets: RFC 9110's conditionals and ranges.

use std::ops::Range;

use http::{HeaderMap, HeaderValue, Method, StatusCode};

use crate::conditions::{is_not_modified, is_range_meant};
use crate::part::ContentRange;
use crate::range::ByteRange;
use crate::stored::Asked;

/// One range of a body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// The bytes, of the whole: what `Content-Range` says.
    pub bytes: Range<u64>,
    /// The same bytes, counted from the start of the stored body: what is read. Differs from `bytes` where only a part is stored.
    pub stored: Range<u64>,
    /// The length of the whole.
    pub complete: u64,
}

impl Part {
    /// Its `Content-Range`.
    #[must_use]
    pub fn content_range(&self) -> HeaderValue {
        ContentRange { bytes: self.bytes.clone(), complete: self.complete }.to_value()
    }
}

/// What is sent of a stored answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Delivery {
    /// All of it, as it is.
    Whole,
    /// 304, without a body.
    NotModified,
    /// 206 with that part.
    Part(Part),
    /// 416; the length of the whole.
    Unsatisfiable(u64),
    /// Only a part is stored, and not the one that is asked for: the origin is asked.
    Absent,
}

/// Evaluates the request's conditions and its range (RFC 9110 sections 13.2.2 and 14.2) against an answer with that status, those fields and a body of `length`
/// bytes. A stored 206 is told by its status and its `Content-Range`. A request for several ranges gets the whole. Never 412: `If-Match` and
/// `If-Unmodified-Since` are for the origin (RFC 9111 section 4.3.2), and [`crate::choose`] sends such requests there unless they hold.
#[must_use]
pub fn deliver(asked: &Asked<'_>, status: StatusCode, fields: &HeaderMap, length: Option<u64>) -> Delivery {
    let range = if *asked.method == Method::GET && is_range_meant(asked.fields, fields) { ByteRange::of(asked.fields) } else { None };
    let delivery = match (status, length) {
        (StatusCode::PARTIAL_CONTENT, _) => deliver_of_part(range, ContentRange::of_fields(fields)),
        (StatusCode::OK, Some(length)) => deliver_of_whole(range, length),
        _ => Delivery::Whole,
    };
    let is_conditional = status.is_success() && delivery != Delivery::Absent;
    if is_conditional && is_not_modified(asked.fields, fields) { Delivery::NotModified } else { delivery }
}

fn deliver_of_whole(range: Option<ByteRange>, length: u64) -> Delivery {
    match range {
        None => Delivery::Whole,
        // An empty body has no last bytes that a 206 could name, and yet they can be asked for (RFC 9110 section 14.1.2).
        Some(ByteRange::Last(1..)) if length == 0 => Delivery::Whole,
        Some(range) => range
            .within(length)
            .map_or(Delivery::Unsatisfiable(length), |bytes| Delivery::Part(Part { stored: bytes.clone(), bytes, complete: length })),
    }
}

fn deliver_of_part(range: Option<ByteRange>, held: Option<ContentRange>) -> Delivery {
    let (Some(range), Some(held)) = (range, held) else { return Delivery::Absent };
    match range.within(held.complete) {
        None => Delivery::Unsatisfiable(held.complete),
        Some(bytes) if held.bytes.start <= bytes.start && bytes.end <= held.bytes.end => {
            let stored = bytes.start - held.bytes.start..bytes.end - held.bytes.start;
            Delivery::Part(Part { bytes, stored, complete: held.complete })
        }
        Some(_) => Delivery::Absent,
    }
}
