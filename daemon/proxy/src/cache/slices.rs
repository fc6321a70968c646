//! Large files, of which only the requested slices are stored (rule H3).

use std::ops::Range;

use http::HeaderValue;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::PurgeEpoch;
use crate::route::CacheKey;

/// The length of a slice; the last one of a file may be shorter.
pub const SLICE_BYTES: u64 = 1 << 20;

/// The slices of one version of a file. Another `ETag` makes another set, and so does a fetch after a purge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SliceSet {
    /// The length of the file in bytes.
    pub length: u64,
    version: u128,
}

/// The part of a range that is in one slice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlicePart {
    /// Which slice.
    pub index: u64,
    /// The bytes of the slice that belong to the range.
    pub bytes: Range<u64>,
}

impl SliceSet {
    /// The slices of a response with this strong `ETag` and length, requested at this epoch. `None` for a weak `ETag`, whose bytes
    /// may differ (RFC 9110 section 8.8.1).
    #[must_use]
    pub fn new(key: &CacheKey, tag: &HeaderValue, length: u64, epoch: PurgeEpoch) -> Option<Self> {
        let tag = tag.as_bytes();
        let is_strong = tag.len() >= 2 && tag.starts_with(b"\"") && tag.ends_with(b"\"");
        let name = [&key.hash.to_le_bytes()[..], &length.to_le_bytes(), tag].concat();
        is_strong.then(|| Self { length, version: xxh3_128_with_seed(&name, epoch.0) })
    }

    /// The number of slices.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.length.div_ceil(SLICE_BYTES)
    }

    /// The bytes of the file that a slice holds, and that are requested from the origin.
    #[must_use]
    pub fn range(&self, index: u64) -> Range<u64> {
        let start = index.saturating_mul(SLICE_BYTES).min(self.length);
        start..start.saturating_add(SLICE_BYTES).min(self.length)
    }

    /// The slices that a range of the file touches, in their order.
    pub fn parts(&self, range: Range<u64>) -> impl Iterator<Item = SlicePart> + use<> {
        let set = *self;
        let range = range.start.min(set.length)..range.end.min(set.length);
        let indices = if range.is_empty() { 0..0 } else { range.start / SLICE_BYTES..range.end.div_ceil(SLICE_BYTES) };
        indices.map(move |index| {
            let slice = set.range(index);
            SlicePart { index, bytes: range.start.max(slice.start) - slice.start..range.end.min(slice.end) - slice.start }
        })
    }

    /// What a slice is stored under.
    pub(crate) fn slot(&self, index: u64) -> u128 {
        xxh3_128_with_seed(&self.version.to_le_bytes(), index)
    }
}
