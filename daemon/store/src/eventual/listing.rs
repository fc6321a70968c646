//! The results of paginated scans.

use isochrone_ident::{Key, Kind, Namespace, Slot, Version, WallMicros};
use isochrone_replica::{Delta, Entry, Sequence};

use super::write_set::RequestKey;

/// A key in a listing, without its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The key.
    pub key: Key,
    /// Its version.
    pub version: Version,
    /// Length of its value; 0 for a tombstone.
    pub bytes: u64,
    /// Its expiry time. `None` for a value without one, and for a tombstone.
    pub expires_at: Option<WallMicros>,
    /// Whether it is a value and not a tombstone. The caller must check for expiry (E8).
    pub live: bool,
}

/// One page of a listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Listing {
    /// In key order; tombstones and expired values included.
    pub items: Vec<Listed>,
    /// The `after` argument for the next page, or `None` on the last page. It can be set on a short or empty page, because the number of
    /// keys examined per page is limited.
    pub next: Option<Key>,
}

/// One page of a slot's records.
#[derive(Debug, Clone, Default)]
pub struct Page {
    /// In the order of namespace, then kind, then key.
    pub entries: Vec<Entry>,
    /// The `after` argument for the next page, or `None` on the last page.
    pub next: Option<(Namespace, Kind, Key)>,
}

/// A page without the collections that are too large to read at once.
#[derive(Debug, Clone, Default)]
pub struct BoundedPage {
    /// The other records.
    pub page: Page,
    /// Those collections.
    pub omitted: Vec<(Namespace, Kind, Key)>,
}

/// One page of the operation log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LogPage {
    /// In order.
    pub operations: Vec<Logged>,
    /// The last position examined, even if that entry was corrupt. For an empty page, it is the position at which the scan began.
    pub through: Sequence,
    /// The number of corrupt entries that were skipped. Only anti-entropy can deliver their writes (E6).
    pub skipped: u64,
}

/// An entry of the operation log: which key changed, and to which version.
#[derive(Debug, Clone, PartialEq)]
pub struct Logged {
    /// Its position.
    pub sequence: Sequence,
    /// The key's slot.
    pub slot: Slot,
    /// The key's namespace.
    pub ns: Namespace,
    /// The key's data type.
    pub kind: Kind,
    /// The key.
    pub key: Key,
    /// The version of the write.
    pub version: Version,
    /// The delta, for a set, map or register that was changed on this daemon. For other kinds, replicas need only the record.
    /// A cached value may have its small edits here, for recovery after a crash.
    pub delta: Option<Delta>,
    /// The key of the request that made the write, if it had one.
    pub request: Option<RequestKey>,
}
