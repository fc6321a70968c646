//! The entries of the in-memory index.

use std::sync::{Arc, Mutex};

use isochrone_ident::lock;

use super::counted::IndexedCharges;
use super::weight::{ENTRY_BYTES, SHARED_BYTES, allocated};
use super::{PackedEntry, StoredBody};

/// An entry of the index.
#[derive(Debug, Clone)]
pub(super) enum IndexEntry {
    /// A small cache entry.
    Small(PackedEntry),
    /// A large entry. moka drops evicted values some time later, which is too late for megabytes, so the content can be taken out.
    Large(Arc<LargeCell>),
    /// A placeholder for bytes that are in use elsewhere. A tick marker is one of no bytes.
    Placeholder(u64),
}

/// A large cache entry, or a slice of a file.
#[derive(Debug, Clone)]
pub(super) enum LargeEntry {
    Responses(PackedEntry),
    Slice(Arc<StoredBody>),
}

/// Holds large content until it is evicted.
#[derive(Debug)]
pub(super) struct LargeCell {
    bytes: u64,
    objects: u64,
    content: Mutex<Option<(LargeEntry, IndexedCharges)>>,
}

impl LargeCell {
    pub(super) fn content(&self) -> Option<LargeEntry> {
        lock(&self.content).as_ref().map(|(content, _)| content.clone())
    }

    pub(super) fn take(&self) -> Option<LargeEntry> {
        lock(&self.content).take().map(|(content, _)| content)
    }
}

impl IndexEntry {
    pub(super) fn large(content: LargeEntry) -> Self {
        let (bytes, objects) = match &content {
            LargeEntry::Responses(packed) => (packed.bytes(), packed.variants().len() as u64),
            LargeEntry::Slice(body) => (allocated(SHARED_BYTES + size_of::<StoredBody>()) + body.bytes_outside(), 0),
        };
        let charges = match &content {
            LargeEntry::Responses(packed) => IndexedCharges::new(packed.variants().iter().flat_map(|object| object.body().charges())),
            LargeEntry::Slice(body) => IndexedCharges::new(body.charges()),
        };
        let bytes = ENTRY_BYTES + allocated(SHARED_BYTES + size_of::<LargeCell>()) + bytes;
        Self::Large(Arc::new(LargeCell { bytes, objects, content: Mutex::new(Some((content, charges))) }))
    }

    /// The bytes of memory that it takes.
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Small(packed) => ENTRY_BYTES + packed.bytes(),
            Self::Large(large) => large.bytes,
            Self::Placeholder(bytes) => *bytes,
        }
    }

    /// The number of responses in it.
    pub(super) fn objects(&self) -> u64 {
        match self {
            Self::Small(packed) => packed.variants().len() as u64,
            Self::Large(large) => large.objects,
            Self::Placeholder(_) => 0,
        }
    }

    /// Its cache entry, unless it is something else or was evicted.
    pub(super) fn packed(self) -> Option<PackedEntry> {
        match self {
            Self::Small(packed) => Some(packed),
            Self::Large(large) => match large.content()? {
                LargeEntry::Responses(packed) => Some(packed),
                LargeEntry::Slice(_) => None,
            },
            Self::Placeholder(_) => None,
        }
    }
}
