//! A key as stored in a backup: the content that a reader sees, without any cluster-specific metadata.
//! Backups store these types in postcard, so their fields and the order of their variants never change.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Slot, WallMicros};
use isochrone_replica::internal::{fresh_until, tags_of};
use isochrone_replica::{FieldView, Record, View};
use serde::{Deserialize, Serialize};

/// A key's position in its namespace. Stores and backups are sorted by it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntryPlace {
    /// The key's slot (P1).
    pub slot: Slot,
    /// The key's type.
    pub kind: Kind,
    /// The key's name.
    pub key: Key,
}

/// A key and its content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupEntry {
    /// Identifies the key.
    pub place: EntryPlace,
    /// `None` if the key is deleted.
    pub content: Option<SavedContent>,
    /// `None` if the key does not expire.
    pub expires: Option<WallMicros>,
}

/// The content of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SavedContent {
    /// A value, eventual or strong.
    Value(SavedValue),
    /// A counter.
    Counter(i64),
    /// A set's members, in order.
    Set(Vec<Bytes>),
    /// A map's fields, in order.
    Map {
        /// The fields that hold values.
        values: Vec<(Bytes, Bytes)>,
        /// The fields that hold counters.
        counters: Vec<(Bytes, i64)>,
    },
    /// A register's concurrent values, oldest first.
    Register(Vec<SavedValue>),
}

/// A value with its content type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedValue {
    /// The body.
    pub bytes: Bytes,
    /// Its media type and encoding, as stored.
    pub content_type: Option<Arc<str>>,
}

impl BackupEntry {
    /// Returns an entry that deletes the key.
    #[must_use]
    pub const fn deleted(place: EntryPlace) -> Self {
        Self { place, content: None, expires: None }
    }

    /// Whether the key exists and has not expired at `at`.
    #[must_use]
    pub fn is_live(&self, at: WallMicros) -> bool {
        self.content.is_some() && self.expires.is_none_or(|expires| at < expires)
    }

    /// The entry's encoded size.
    #[must_use]
    pub fn bytes(&self) -> usize {
        postcard::serialized_size(self).unwrap_or_default()
    }

    pub(super) fn of_record(place: EntryPlace, record: Record, at: WallMicros) -> Self {
        // A backup has no place for tags, and no invalidation would reach the value without them.
        if !tags_of(&record).is_empty() {
            return Self::deleted(place);
        }
        let expires = fresh_until(&record);
        let content = match record.as_typed().filter(|_| place.kind != Kind::Value) {
            Some(typed) => typed.view(at, 0).and_then(SavedContent::of_view),
            None => record
                .into_visible(at, 0)
                .map(|live| SavedContent::Value(SavedValue { bytes: live.value, content_type: live.content_type })),
        };
        Self { place, content, expires }
    }
}

impl SavedContent {
    /// Returns `None` for an empty set, map or register, which is the closest that these types get to being deleted.
    pub(super) fn of_view(view: View) -> Option<Self> {
        match view {
            View::Counter(count) => Some(Self::Counter(count)),
            View::Set(members) => (!members.is_empty()).then_some(Self::Set(members)),
            View::Map(fields) => {
                let (mut values, mut counters) = (Vec::new(), Vec::new());
                for (name, field) in fields {
                    match field {
                        FieldView::Value(value) => values.push((name, value)),
                        FieldView::Counter(count) => counters.push((name, count)),
                    }
                }
                (values.len() + counters.len() > 0).then_some(Self::Map { values, counters })
            }
            View::Register { values, .. } => {
                let values: Vec<_> =
                    values.into_iter().map(|sibling| SavedValue { bytes: sibling.value, content_type: sibling.content_type }).collect();
                (!values.is_empty()).then_some(Self::Register(values))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_entries_never_change() {
        let (x, place) =
            (Bytes::from_static(b"x"), EntryPlace { slot: Slot::of_hash(5), kind: Kind::Map, key: Key::new("k").expect("a key") });
        let value = SavedValue { bytes: x.clone(), content_type: Some("t".into()) };
        let pinned: [(SavedContent, &[u8]); 5] = [
            (SavedContent::Value(value.clone()), b"\0\x01x\x01\x01t"),
            (SavedContent::Counter(-2), b"\x01\x03"),
            (SavedContent::Set(vec![x.clone()]), b"\x02\x01\x01x"),
            (SavedContent::Map { values: vec![(x.clone(), x.clone())], counters: vec![(x, 1)] }, b"\x03\x01\x01x\x01x\x01\x01x\x02"),
            (SavedContent::Register(vec![value]), b"\x04\x01\x01x\x01\x01t"),
        ];
        for (content, bytes) in pinned {
            let entry = BackupEntry { place: place.clone(), content: Some(content), expires: Some(WallMicros(9)) };
            assert_eq!(postcard::to_vec(&entry), Ok([b"\x05\x03\x01k\x01", bytes, b"\x01\x09"].concat()));
        }
    }
}
