//! The short forms in which evictions (C2) and uses (C9) travel.

use bytes::Bytes;
use isochrone_store::internal::KeyTag;
use serde::{Deserialize, Serialize};

/// An eviction of a value by the sender, relative to the previous one in its list.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct PackedEviction {
    /// The length of the prefix that the two keys share, and the rest of this one.
    pub(crate) shared: u8,
    pub(crate) suffix: Bytes,
    /// The differences of the times at which they were made, and of those that they name.
    pub(crate) made: i64,
    pub(crate) named: i64,
}

/// A set of tags. Each is encoded as its distance from the previous one, which takes two to four bytes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct KeyTags(Vec<u32>);

impl KeyTags {
    pub(crate) fn of(mut tags: Vec<KeyTag>) -> Self {
        tags.sort_unstable();
        tags.dedup();
        let mut previous = 0;
        Self(tags.into_iter().map(|tag| tag.0 - std::mem::replace(&mut previous, tag.0)).collect())
    }

    /// In ascending order.
    pub(crate) fn into_tags(self) -> Vec<KeyTag> {
        let mut tag = 0_u32;
        let next = |distance| {
            tag = tag.saturating_add(distance);
            KeyTag(tag)
        };
        self.0.into_iter().map(next).collect()
    }
}
