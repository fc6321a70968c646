//! Moves the entries in memory to another process.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::disk::OtherVariants;
use super::packed::ObjectRecord;
use super::{Cache, Content, PackedObject, PurgeEpoch, SliceSet, StoredBody};
use crate::route::CacheKey;

/// A larger entry is not transferred, because it would be copied whole.
pub(crate) const ENTRY_BYTES_MAX: u64 = 64 << 20;

/// An entry or a slice.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TransferRecord(RecordContent);

#[derive(Debug, Serialize, Deserialize)]
enum RecordContent {
    Entry(u128, Vec<(ObjectRecord, TransferBody)>),
    Slice(SliceSet, u64, Vec<Bytes>),
}

#[derive(Debug, Serialize, Deserialize)]
enum TransferBody {
    Pieces(Vec<Bytes>),
    Slices(SliceSet),
}

impl Cache {
    /// Passes each entry that no purge matches to `send`, until that returns false, and removes it from memory. Slices stay, because
    /// downloads may still need them.
    pub(crate) fn export(&self, mut send: impl FnMut(TransferRecord) -> bool) {
        for (hash, entry) in self.memory.entries() {
            self.memory.remove(hash);
            let variants = self.valid_variants(&entry.variants()[0].key(hash), &entry);
            if variants.is_empty() || entry.bytes() > ENTRY_BYTES_MAX {
                continue;
            }
            let mut sets = Vec::new();
            let records = variants.iter().map(|object| match &object.body().content {
                Content::Slices(set) => {
                    sets.push(**set);
                    (object.record(), TransferBody::Slices(**set))
                }
                _ => (object.record(), TransferBody::Pieces(object.body().pieces().to_vec())),
            });
            if !send(TransferRecord(RecordContent::Entry(hash, records.collect()))) {
                return;
            }
            for (set, index) in sets.iter().flat_map(|set| (0..set.count()).map(move |index| (set, index))) {
                if let Some(slice) = self.memory.slice(set.slot(index)) {
                    send(TransferRecord(RecordContent::Slice(*set, index, slice.pieces().to_vec())));
                }
            }
        }
        self.memory.settle();
    }

    /// Stores what [`Cache::export`] has sent, unless its key has an entry. The purges after `checked` still apply to it.
    /// `is_wanted` runs under the entry's lock.
    pub(crate) fn import(&self, record: TransferRecord, checked: PurgeEpoch, is_wanted: impl FnOnce(&CacheKey) -> bool) {
        let (hash, records) = match record.0 {
            RecordContent::Entry(hash, records) => (hash, records),
            RecordContent::Slice(set, index, pieces) => {
                let _ = self.store_slice(&set, index, StoredBody::of_pieces(pieces));
                return;
            }
        };
        let restore = |(record, body): (ObjectRecord, TransferBody)| {
            let mut body = match body {
                TransferBody::Pieces(pieces) => StoredBody::of_pieces(pieces),
                TransferBody::Slices(set) => StoredBody::sliced(set),
            };
            body.count_in(&self.memory.ledger);
            PackedObject::restore(record.checked_at(checked), body).map(Arc::new)
        };
        let variants: Vec<_> = records.into_iter().filter_map(restore).collect();
        let Some(key) = variants.first().map(|object| object.key(hash)) else { return };
        let _changing = self.lock(hash);
        if is_wanted(&key) && !self.memory.has_entry(hash) {
            let valid = variants.into_iter().filter_map(|object| self.purges.revise(hash, object)).collect();
            // A smaller cache may have no room for it.
            let _ = self.put(&key, valid, OtherVariants::Remove);
        }
    }
}
