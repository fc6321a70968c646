//! Access to private parsers for the fuzz targets in `tests/fuzz`. Not a stable API.

use std::ops::Range;

pub use crate::http1_server::fuzz::fast_path_request;
use crate::path;
use crate::range::{self, RangeSelection};

/// The bytes that a `Range` header selects. `None`: the header is ignored. `Some(None)`: it is unsatisfiable.
#[must_use]
pub fn byte_range(header: &[u8], length: usize) -> Option<Option<Range<usize>>> {
    match range::select_range(header, length) {
        RangeSelection::Whole => None,
        RangeSelection::Part { from, to } => Some(Some(from..to)),
        RangeSelection::Unsatisfiable => Some(None),
    }
}

/// Decodes a key in a path.
#[must_use]
pub fn percent_decode(text: &[u8]) -> Option<Vec<u8>> {
    path::decode(text).map(Into::into)
}

/// Encodes a key for a path.
#[must_use]
pub fn percent_encode(key: &[u8]) -> String {
    path::encode(key).to_string()
}
