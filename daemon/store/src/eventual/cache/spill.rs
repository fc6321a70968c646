//! The records that a cache keeps only for an absent member (C11): tombstones, and writes of keys that it does not replicate.
//!
//! ```text
//!   in memory ──it is full──> spilled: a row of the `facts` table ──past their bound──> forgotten: a few bits in a filter
//!       └──────────────────────────────┴── settled ──> collected
//! ```
//!
//! An entry of the cache hides its key's row, and includes it.

use std::ops::Bound::{Excluded, Included};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use isochrone_ident::{Hlc, Slot, lock};
use isochrone_replica::internal::{cache_hash, evicted_through};
use isochrone_replica::{Causes, Record};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use super::digests::short_hash;
use crate::codec::{StoredRecord, slot_range, unseal};
use crate::eventual::layers::{RowLayers, RowView};
use crate::eventual::memory::BorrowedName;
use crate::eventual::tables::RowTable;

/// A row key is this prefix, followed by that of a record. It sorts before the cache's other rows, which a start reads.
pub(crate) const PREFIX: &[u8] = b"\xffdead";
/// The row of the [`SpillTotals`]. It follows all records.
pub(crate) const TOTALS_ROW: &[u8] = b"\xffdead\xff";
/// The filter has 4 MiB. With four million keys in it, 2 % of all others match too.
const FILTER_WORDS: usize = 1 << 19;

/// The body of a row.
#[derive(Serialize, Deserialize)]
pub(crate) struct SpilledRecord<'a> {
    pub(super) hash: u32,
    /// Whether it may be the delete of a key that is never evicted. It is then kept past the bound.
    pub(crate) is_pinned: bool,
    causes: Option<Arc<Causes>>,
    #[serde(borrow)]
    pub(crate) stored: StoredRecord<'a>,
}

impl<'a> SpilledRecord<'a> {
    pub(crate) fn of(record: &'a Record, evicts_only_expiring: bool) -> Self {
        let has_deadline = record.as_object().map_or_else(|| record.expires_at(), |object| object.deadline()).is_some();
        Self {
            hash: short_hash(cache_hash(record)),
            is_pinned: evicts_only_expiring && !has_deadline && evicted_through(record).is_none(),
            causes: record.causes.clone(),
            stored: StoredRecord::of(record, None),
        }
    }
}

/// This is part of the on-disk format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpillTotals {
    pub(crate) rows: u64,
    /// The size of the rows that are not pinned, and a lower bound on their times.
    pub(crate) bytes: u64,
    pub(crate) oldest: Hlc,
    pub(crate) latest: Hlc,
    pub(crate) forgotten_through: Hlc,
}

impl SpillTotals {
    pub(crate) fn read(layers: &RowLayers) -> Result<Self, redb::Error> {
        let row = layers.get(RowTable::Facts, TOTALS_ROW)?;
        Ok(row.and_then(|row| unseal(TOTALS_ROW, row.value()).ok()).unwrap_or_default())
    }
}

pub(crate) fn find(view: RowView<'_>, slot: Slot, name: BorrowedName<'_>) -> Result<Option<Record>, redb::Error> {
    let row = [PREFIX, &slot.number().to_be_bytes(), name.ns, &[name.kind], name.key].concat();
    let Some(sealed) = view.get(RowTable::Facts, &row)? else { return Ok(None) };
    let spilled = unseal::<SpilledRecord<'_>>(&row, sealed.value());
    Ok(spilled.and_then(|spilled| Ok(spilled.stored.to_record()?.caused_by(spilled.causes))).ok())
}

pub(super) fn visit_slot(
    layers: &RowLayers,
    slot: Slot,
    mut visit: impl FnMut(BorrowedName<'_>, &SpilledRecord<'_>),
) -> Result<(), redb::Error> {
    let (first, end) = slot_range(slot);
    let [first, end] = [first, end].map(|bound| [PREFIX, &bound].concat());
    for row in layers.range(RowTable::Facts, (Included(&first), Excluded(&end)))? {
        let (row, sealed) = row?;
        if let (Some(name), Ok(spilled)) = (BorrowedName::of_row(&row.value()[PREFIX.len()..]), unseal(row.value(), sealed.value())) {
            visit(name, &spilled);
        }
    }
    Ok(())
}

/// The times up to which records have left memory in each way. Raise one before they do.
#[derive(Default)]
pub(crate) struct SpillMarks {
    collected: AtomicU64,
    spilled: AtomicU64,
    forgotten: AtomicU64,
    /// A Bloom filter of the forgotten keys. It is empty after a start, and then matches all keys.
    filter: Mutex<Vec<u64>>,
}

/// The words and masks of a key in the filter.
fn filter_bits(name: BorrowedName<'_>) -> [(usize, u64); 4] {
    let hash = xxh3_128_with_seed(name.key, xxh3_64(name.ns));
    [0, 32, 64, 96].map(|shift| ((hash >> shift >> 6) as usize % FILTER_WORDS, 1 << ((hash >> shift) % 64)))
}

impl SpillMarks {
    pub(crate) fn collected_through(&self) -> Hlc {
        Hlc(self.collected.load(Ordering::Acquire))
    }

    pub(crate) fn collect_through(&self, time: Hlc) {
        self.collected.fetch_max(time.0, Ordering::AcqRel);
        let mut filter = lock(&self.filter);
        if self.forgotten_through().is_none() {
            *filter = Vec::new();
        }
    }

    fn unless_collected(&self, mark: &AtomicU64) -> Option<Hlc> {
        Some(Hlc(mark.load(Ordering::Acquire))).filter(|time| *time > self.collected_through())
    }

    pub(crate) fn spilled_through(&self) -> Option<Hlc> {
        self.unless_collected(&self.spilled)
    }

    pub(crate) fn spill_through(&self, time: Hlc) {
        self.spilled.fetch_max(time.0, Ordering::AcqRel);
    }

    pub(crate) fn forgotten_through(&self) -> Option<Hlc> {
        self.unless_collected(&self.forgotten)
    }

    pub(crate) fn forget(&self, name: BorrowedName<'_>, time: Hlc) {
        let mut filter = lock(&self.filter);
        if time <= self.collected_through() {
            return;
        } else if self.forgotten_through().is_none() {
            tracing::warn!(
                "the cache's tombstones for an absent member exceed `replication.hint_bytes_max` or the disk; its return will evict keys"
            );
            *filter = vec![0; FILTER_WORDS];
        }
        self.forgotten.fetch_max(time.0, Ordering::AcqRel);
        for (index, mask) in filter_bits(name) {
            if let Some(word) = filter.get_mut(index) {
                *word |= mask;
            }
        }
    }

    pub(crate) fn forget_all_through(&self, time: Hlc) {
        let mut filter = lock(&self.filter);
        *filter = Vec::new();
        self.forgotten.fetch_max(time.0, Ordering::AcqRel);
    }

    pub(crate) fn may_have_forgotten(&self, name: BorrowedName<'_>) -> bool {
        let filter = lock(&self.filter);
        filter_bits(name).into_iter().all(|(index, mask)| filter.get(index).is_none_or(|word| word & mask != 0))
    }
}
