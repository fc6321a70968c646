//! The queries that anti-entropy uses to find where two replicas of a slot differ (E6).

use std::ops::Bound;

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Slot, WallMicros};
use isochrone_replica::{BUCKETS, DigestKey, Item, SlotDigest, bucket_of};

use super::layers::{RowLayers, RowView};
use super::parts;
use super::tables::RowTable;
use crate::codec::{name_row, namespace_of_row, parse_name_row, parse_record_row, slot_range};
use crate::{ReadError, Store};

/// One page of the records of some buckets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BucketPage {
    /// The items, ordered by name.
    pub items: Vec<Item>,
    /// The `after` argument for the next page, or `None` on the last page.
    pub next: Option<Bytes>,
}

impl BucketPage {
    /// Adds the items that belong on the page after `after`, and ends it earlier if they make it too long.
    pub(crate) fn add(&mut self, mut items: Vec<Item>, after: Option<&[u8]>, limit: usize) {
        items.retain(|item| Some(&*item.name) > after && self.next.as_ref().is_none_or(|last| item.name <= last));
        self.items.append(&mut items);
        self.items.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        let mut key_bytes = 0;
        for (count, item) in (1..self.items.len()).zip(&self.items) {
            key_bytes += item.name.len();
            if count >= limit || key_bytes > crate::internal::PAGE_KEY_BYTES_MAX {
                self.next = Some(item.name.clone());
                return self.items.truncate(count);
            }
        }
    }
}

/// The bytes are not a valid [`Item`] name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid record name")]
pub struct InvalidItemName;

/// Parses an [`Item`]'s name into the key that it identifies.
///
/// # Errors
/// [`InvalidItemName`]; the bytes may come from a peer.
pub fn parse_item_name(name: &[u8]) -> Result<(Namespace, Kind, Key), InvalidItemName> {
    parse_name_row(name).map_err(|_| InvalidItemName)
}

/// Returns a key's name as an [`Item`]. The encoding is part of the wire format.
#[must_use]
pub fn item_name(ns: &Namespace, kind: Kind, key: &[u8]) -> Bytes {
    let mut name = Vec::with_capacity(ns.as_str().len() + 1 + key.len());
    name_row(ns, kind, key, &mut name);
    name.into()
}

impl Store {
    /// Whether the digests cover all records. They are rebuilt after the store opens, which takes about a second per million records.
    /// Always false without [`StoreOptions::digest_key`](crate::StoreOptions::digest_key).
    #[must_use]
    pub fn digests_ready(&self) -> bool {
        self.shared.digests.is_ready()
    }

    /// Returns the root of each slot's digest over the namespaces that `counts` selects, in slot order, or `None` until the digests are
    /// ready. The roots may reflect different commits.
    #[must_use]
    pub fn slot_roots(&self, counts: impl Fn(Slot, &Namespace) -> bool) -> Option<Vec<u128>> {
        let root = |slot| self.shared.digests.of_slot(slot, |ns| counts(slot, ns)).root();
        self.digests_ready().then(|| Slot::all().map(root).collect())
    }

    /// Returns the digest of a slot's durable records in the namespaces that `counts` selects, or `None` until the digests are ready.
    #[must_use]
    pub fn slot_digest(&self, slot: Slot, counts: impl Fn(&Namespace) -> bool) -> Option<SlotDigest> {
        self.digests_ready().then(|| self.shared.digests.of_slot(slot, counts))
    }

    /// Returns a page of a slot's durable records after `after` that fall in `buckets` and in the namespaces that `counts` selects. A page
    /// ends after `limit` items, where 0 acts as 1.
    ///
    /// This scans all of the slot's records up to the end of the page. Corrupt records are skipped and counted. Without a digest key, the
    /// page is empty.
    ///
    /// # Errors
    /// [`ReadError::Disk`] and [`ReadError::Closed`].
    pub fn scan_buckets(
        &self,
        slot: Slot,
        buckets: &[u8],
        counts: impl Fn(&Namespace) -> bool,
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<BucketPage, ReadError> {
        let Some(key) = self.digest_key else { return Ok(BucketPage::default()) };
        let mut wanted = [false; BUCKETS];
        buckets.iter().for_each(|&bucket| wanted[usize::from(bucket)] = true);
        let (first, end) = slot_range(slot);
        let start = [first.as_slice(), after.unwrap_or_default()].concat();
        self.shared.read(|layers| {
            let mut page = BucketPage::default();
            let mut key_bytes = 0;
            let range = (Bound::Excluded(start.as_slice()), Bound::Excluded(end.as_slice()));
            for row in layers.range(RowTable::Records, range).map_err(|error| self.disk_error(&error))? {
                let (row, sealed) = row.map_err(|error| self.disk_error(&error))?;
                let name = &row.value()[first.len()..];
                if !wanted[usize::from(bucket_of(name))] || !namespace_of_row(row.value()).is_ok_and(|ns| counts(&ns)) {
                    continue;
                }
                page.items.extend(self.item(layers.view(None), key, row.value(), sealed.value())?);
                key_bytes += name.len();
                if page.items.len() >= limit || key_bytes > crate::internal::PAGE_KEY_BYTES_MAX {
                    page.next = Some(Bytes::copy_from_slice(name));
                    return Ok(page);
                }
            }
            Ok(page)
        })
    }

    /// Runs `read` with the layers if the cache has spilled records. Otherwise it does not hold up the committer.
    pub(crate) fn with_spilled<T>(&self, read: impl Fn(Option<&RowLayers>) -> Result<T, redb::Error>) -> Result<T, ReadError> {
        if self.shared.cache.spill.spilled_through().is_none() {
            return read(None).map_err(|error| self.disk_error(&error));
        }
        self.shared.read(|layers| read(Some(layers)).map_err(|error| self.disk_error(&error)))
    }

    fn item(&self, view: RowView<'_>, key: DigestKey, row: &[u8], sealed: &[u8]) -> Result<Option<Item>, ReadError> {
        let Ok((stored, fingerprint)) =
            parts::verify(view, &self.shared.collections, key, row, sealed).map_err(|error| self.disk_error(&error))?
        else {
            if let Ok((_, ns, kind, key)) = parse_record_row(row) {
                self.corrupt_record(&ns, kind, key.as_bytes());
            }
            return Ok(None);
        };
        let name = Bytes::copy_from_slice(row.get(2..).unwrap_or_default());
        let gone_at = if stored.is_live() { stored.expires_at() } else { Some(WallMicros(0)) };
        Ok(fingerprint.map(|fingerprint| Item { name, fingerprint, version: stored.version, gone_at }))
    }
}
