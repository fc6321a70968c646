//! The pages of a collection's B-trees. Each is a row of the `parts` table.
//!
//! ```text
//!   row key   id of the collection, height, number
//!   page      entries in the order of their keys, each: key, count, value
//!   leaf      the count is 1 for a live element, and 0 for a removed one
//!   branch    the count is the sum of the child's, and the value is its link. No key of the child is lower than the entry's, unless that is the first
//! ```

use bytes::Bytes;
use isochrone_ident::Hlc;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::codec::{as_bytes, encode_into};

/// The times of the elements below a page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PageTimes {
    /// The latest change.
    pub(super) changed_at: Hlc,
    /// The oldest live part.
    pub(super) live_since: Option<Hlc>,
    /// The earliest removal.
    pub(super) removed_at: Option<Hlc>,
}

impl PageTimes {
    pub(super) fn joined(self, other: Self) -> Self {
        Self {
            changed_at: self.changed_at.max(other.changed_at),
            live_since: self.live_since.into_iter().chain(other.live_since).min(),
            removed_at: self.removed_at.into_iter().chain(other.removed_at).min(),
        }
    }
}

/// Refers to a page. A page has no checksum of its own, so one that is damaged and one that is out of date are both noticed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PageLink {
    /// 0 for a leaf.
    pub(super) height: u8,
    pub(super) number: u64,
    checksum: [u8; 8],
    pub(super) times: PageTimes,
}

/// The height and the number of a page, as they end its row key. The upper pages are next to each other in the table.
pub(super) type PageName = [u8; 9];

impl PageLink {
    pub(super) fn new(height: u8, number: u64, page: &[u8], times: PageTimes) -> Self {
        Self { height, number, checksum: xxh3_64(page).to_le_bytes(), times }
    }

    pub(super) fn name(&self) -> PageName {
        let mut name = [self.height; 9];
        name[1..].copy_from_slice(&self.number.to_be_bytes());
        name
    }

    pub(super) fn is_intact(&self, page: &[u8]) -> bool {
        self.checksum == xxh3_64(page).to_le_bytes()
    }
}

pub(super) fn page_row(id: u64, name: PageName) -> [u8; 17] {
    let mut row = [0; 17];
    row[..8].copy_from_slice(&id.to_be_bytes());
    row[8..].copy_from_slice(&name);
    row
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct PageEntry<'p> {
    #[serde(serialize_with = "as_bytes")]
    pub(super) key: &'p [u8],
    pub(super) count: u32,
    #[serde(serialize_with = "as_bytes")]
    pub(super) value: &'p [u8],
}

impl PageEntry<'_> {
    /// About its encoded size.
    pub(super) const fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + 3
    }
}

pub(super) fn encode_page(entries: &[PageEntry<'_>]) -> Vec<u8> {
    let mut page = Vec::with_capacity(entries.iter().map(PageEntry::bytes).sum());
    for entry in entries {
        encode_into(entry, &mut page);
    }
    page
}

/// The entries of a page that has passed its checksum.
pub(super) fn entries(mut page: &[u8]) -> impl Iterator<Item = PageEntry<'_>> {
    std::iter::from_fn(move || {
        let (entry, rest) = postcard::take_from_bytes(page).ok()?;
        page = rest;
        Some(entry)
    })
}

/// The pages of one collection.
pub(crate) trait Pages {
    type Error;

    /// Reads a page, and checks it.
    fn page(&self, link: &PageLink) -> Result<Bytes, Self::Error>;

    /// The error for a page or an element that cannot be decoded.
    fn corrupt(&self) -> Self::Error;

    /// The link in an entry of a branch.
    fn child(&self, value: &[u8]) -> Result<PageLink, Self::Error> {
        postcard::from_bytes(value).map_err(|_| self.corrupt())
    }
}
