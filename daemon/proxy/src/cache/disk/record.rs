//! The records of cache entries and slices. Variants may be added only at the end of these enums.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::super::SliceSet;
use super::super::packed::ObjectRecord;

/// One change of what is stored. The last record for a hash is the current one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DiskRecord {
    /// A cache entry in format 1, which is only read. Its key may lack the scheme and the rule.
    LegacyPage(u128, Vec<(ObjectRecord, DiskBody)>),
    /// A slice of a file, by its slot.
    Slice(u128, BodyPlace),
    /// A tombstone.
    Gone(u128),
    /// A cache entry in format 2, by its hash: its variants and where their bodies are.
    Page(u128, Vec<(ObjectRecord, DiskBody)>),
}

/// Where the body of a response is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum DiskBody {
    /// In the record itself.
    Here(Bytes),
    At(BodyPlace),
    /// In slices, each with a record of its own.
    Slices(SliceSet),
}

/// The position of a body in a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BodyPlace {
    pub(super) segment: u32,
    pub(super) offset: u64,
    pub(super) length: u64,
    /// XXH3-64 of the bytes.
    pub(super) checksum: u64,
}

impl DiskRecord {
    pub(super) const fn hash(&self) -> u128 {
        match self {
            Self::Page(hash, _) | Self::LegacyPage(hash, _) | Self::Slice(hash, _) | Self::Gone(hash) => *hash,
        }
    }

    /// The places of all bodies that it refers to.
    pub(super) fn places(&self) -> Vec<BodyPlace> {
        match self {
            Self::Page(_, objects) | Self::LegacyPage(_, objects) => objects.iter().filter_map(|(_, body)| body.place()).collect(),
            Self::Slice(_, place) => vec![*place],
            Self::Gone(_) => Vec::new(),
        }
    }
}

impl DiskBody {
    pub(super) const fn place(&self) -> Option<BodyPlace> {
        match self {
            Self::At(place) => Some(*place),
            Self::Here(_) | Self::Slices(_) => None,
        }
    }
}
