//! What the index holds.

use std::sync::{Arc, Mutex};

use isochrone_ident::lock;

use super::counted::IndexedCharges;
use super::weight::{ENTRY_BYTES, SHARED_BYTES, allocated};
use super::{PackedPage, StoredBody};

/// An entry of the index.
#[derive(Debug, Clone)]
pub(super) enum HeldEntry {
    /// A small page.
    Small(PackedPage),
    /// What is larger. moka lets go of what it evicted only some time later, which would be too late for megabytes: so they can be taken out.
    Large(Arc<LargeHeld>),
    /// Bytes that are taken elsewhere.
    Room(u64),
}

/// A large page, or a slice of a file.
#[derive(Debug, Clone)]
pub(super) enum LargeEntry {
    Page(PackedPage),
    Slice(Arc<StoredBody>),
}

/// What is large, until it is evicted.
#[derive(Debug)]
pub(super) struct LargeHeld {
    bytes: u64,
    objects: u64,
    content: Mutex<Option<(LargeEntry, IndexedCharges)>>,
}

impl LargeHeld {
    pub(super) fn content(&self) -> Option<LargeEntry> {
        lock(&self.content).as_ref().map(|(content, _)| content.clone())
    }

    pub(super) fn take(&self) -> Option<LargeEntry> {
        lock(&self.content).take().map(|(content, _)| content)
    }
}

impl HeldEntry {
    pub(super) fn large(content: LargeEntry) -> Self {
        let (bytes, objects) = match &content {
            LargeEntry::Page(page) => (page.bytes(), page.variants().len() as u64),
            LargeEntry::Slice(body) => (allocated(SHARED_BYTES + size_of::<StoredBody>()) + body.bytes_outside(), 0),
        };
        let charges = match &content {
            LargeEntry::Page(page) => IndexedCharges::new(page.variants().iter().flat_map(|object| object.body().charges())),
            LargeEntry::Slice(body) => IndexedCharges::new(body.charges()),
        };
        let bytes = ENTRY_BYTES + allocated(SHARED_BYTES + size_of::<LargeHeld>()) + bytes;
        Self::Large(Arc::new(LargeHeld { bytes, objects, content: Mutex::new(Some((content, charges))) }))
    }

    /// The bytes of memory that it takes.
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Small(page) => ENTRY_BYTES + page.bytes(),
            Self::Large(large) => large.bytes,
            Self::Room(bytes) => *bytes,
        }
    }

    /// The answers in it.
    pub(super) fn objects(&self) -> u64 {
        match self {
            Self::Small(page) => page.variants().len() as u64,
            Self::Large(large) => large.objects,
            Self::Room(_) => 0,
        }
    }

    /// The page that it is, if it is one that is still there.
    pub(super) fn page(self) -> Option<PackedPage> {
        match self {
            Self::Small(page) => Some(page),
            Self::Large(large) => match large.content()? {
                LargeEntry::Page(page) => Some(page),
                LargeEntry::Slice(_) => None,
            },
            Self::Room(_) => None,
        }
    }
}
