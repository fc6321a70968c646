//! The rows of [spilled](super::spill) records, and their index in memory (C11).
//!
//! Rows are sorted by *generation*, and then by slot and name. Only the latest generation gets new rows, and the oldest is removed first.
//! So a checkpoint rewrites a few megabytes however many rows there are. In one sorted run, it would rewrite a page for each new row.
//!
//! A key may have a row in several generations. The latest hides and includes the others, as an entry of the cache does all of them.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use isochrone_ident::{Hlc, SLOTS, Slot, lock};
use isochrone_replica::internal::{cache_hash, evicted_through};
use isochrone_replica::{Causes, Record};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::Cache;
use super::digests::short_hash;
use super::entries::find_tag;
use crate::codec::{StoredRecord, slot_of_row, slot_range, unseal};
use crate::eventual::layers::{RowLayers, RowView};
use crate::eventual::memory::{BorrowedName, reserve_one};
use crate::eventual::tables::RowTable;

/// A row key is this prefix, the generation, and the row key of a record.
pub(crate) const PREFIX: &[u8] = b"\xffdead";
/// The row of the [`SpillTotals`]. It follows all records.
pub(crate) const TOTALS_ROW: &[u8] = b"\xffdead\xff";
/// A row's memory in the index.
const INDEX_BYTES: u64 = 6;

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
    /// The size of the rows that are not pinned.
    pub(crate) bytes: u64,
    /// The generation that gets new rows, and their size so far.
    pub(crate) generation: u32,
    pub(crate) generation_bytes: u64,
    pub(crate) latest: Hlc,
    pub(crate) forgotten_through: Hlc,
}

impl SpillTotals {
    pub(crate) fn read(layers: &RowLayers) -> Result<Self, redb::Error> {
        let row = layers.get(RowTable::Facts, TOTALS_ROW)?;
        Ok(row.and_then(|row| unseal(TOTALS_ROW, row.value()).ok()).unwrap_or_default())
    }
}

pub(crate) fn spilled_row(generation: u32, slot: Slot, name: BorrowedName<'_>) -> Vec<u8> {
    [PREFIX, &generation.to_be_bytes(), &slot.number().to_be_bytes(), name.ns, &[name.kind], name.key].concat()
}

pub(crate) fn parse_spilled_row(row: &[u8]) -> Option<(u32, Slot, BorrowedName<'_>)> {
    let (generation, record_row) = row.strip_prefix(PREFIX)?.split_first_chunk()?;
    Some((u32::from_be_bytes(*generation), slot_of_row(record_row).ok()?, BorrowedName::of_row(record_row)?))
}

/// A row that a commit has added or removed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IndexChange {
    slot: Slot,
    tag: u16,
    generation: u32,
    is_added: bool,
}

impl IndexChange {
    pub(crate) fn of(row: &[u8], is_added: bool) -> Option<Self> {
        let (generation, slot, name) = parse_spilled_row(row)?;
        Some(Self { slot, tag: name.tag(), generation, is_added })
    }
}

/// The tag and the generation of each of a slot's rows, oldest first.
#[derive(Default)]
struct SlotIndex {
    tags: Vec<u16>,
    generations: Vec<u32>,
}

/// Finds a key's rows, so that a lookup of any other key rarely reads the disk.
#[derive(Default)]
pub(crate) struct SpillIndex {
    /// Empty while there are no rows.
    slots: Mutex<Vec<SlotIndex>>,
    rows: AtomicU64,
}

impl SpillIndex {
    pub(super) fn load(&self, layers: &RowLayers) -> Result<(), redb::Error> {
        for row in layers.range(RowTable::Facts, (Included(PREFIX), Excluded(TOTALS_ROW)))? {
            self.apply(IndexChange::of(row?.0.value(), true).as_slice());
        }
        Ok(())
    }

    /// Call this once a commit has succeeded, and before the spilled entries leave the cache.
    pub(crate) fn apply(&self, changes: &[IndexChange]) {
        for change in changes {
            let mut slots = lock(&self.slots);
            slots.resize_with(SLOTS.into(), SlotIndex::default);
            let SlotIndex { tags, generations } = &mut slots[change.slot.index()];
            if change.is_added {
                reserve_one(tags);
                reserve_one(generations);
                tags.push(change.tag);
                generations.push(change.generation);
                self.rows.fetch_add(1, Ordering::Relaxed);
            } else if let Some(position) = find_tag(tags, change.tag, |position| generations[position] == change.generation) {
                tags.remove(position);
                generations.remove(position);
                if self.rows.fetch_sub(1, Ordering::Relaxed) == 1 {
                    *slots = Vec::new();
                }
            }
        }
    }

    pub(super) fn memory_bytes(&self) -> u64 {
        self.rows.load(Ordering::Relaxed) * INDEX_BYTES
    }

    /// The generations in which a key may have a row, latest first.
    pub(crate) fn generations_of(&self, slot: Slot, name: BorrowedName<'_>) -> SmallVec<u32, 4> {
        let mut found = SmallVec::new();
        if let Some(SlotIndex { tags, generations }) = lock(&self.slots).get(slot.index()) {
            let tag = name.tag();
            let mut start = 0;
            while let Some(offset) = find_tag(&tags[start..], tag, |_| true) {
                found.push(generations[start + offset]);
                start += offset + 1;
            }
        }
        found.reverse();
        found
    }

    fn generations_in(&self, slot: Slot) -> Vec<u32> {
        let mut generations = lock(&self.slots).get(slot.index()).map(|index| index.generations.clone()).unwrap_or_default();
        generations.dedup();
        generations.reverse();
        generations
    }
}

impl Cache {
    /// The index may take an eighth of the memory.
    pub(crate) const fn spilled_rows_max(&self) -> u64 {
        self.memory_bytes_max / 8 / INDEX_BYTES
    }

    /// A settled row counts as absent before it is removed, because the entry that hid it may be gone already.
    fn unseal_spilled<'a>(&self, row: &[u8], sealed: &'a [u8]) -> Option<SpilledRecord<'a>> {
        unseal::<SpilledRecord<'a>>(row, sealed).ok().filter(|spilled| spilled.stored.version.hlc > self.spill.collected_through())
    }

    pub(crate) fn find_spilled(&self, view: RowView<'_>, slot: Slot, name: BorrowedName<'_>) -> Result<Option<Record>, redb::Error> {
        for generation in self.spill_index.generations_of(slot, name) {
            let row = spilled_row(generation, slot, name);
            if let Some(sealed) = view.get(RowTable::Facts, &row)? {
                let spilled = self.unseal_spilled(&row, sealed.value());
                return Ok(spilled.and_then(|spilled| Some(spilled.stored.to_record().ok()?.caused_by(spilled.causes))));
            }
        }
        Ok(None)
    }

    /// Visits the latest row of each of a slot's keys.
    pub(super) fn visit_spilled_rows(
        &self,
        layers: &RowLayers,
        slot: Slot,
        mut visit: impl FnMut(BorrowedName<'_>, &SpilledRecord<'_>),
    ) -> Result<(), redb::Error> {
        let (first, end) = slot_range(slot);
        let mut visited = BTreeSet::new();
        for generation in self.spill_index.generations_in(slot) {
            let [first, end] = [first, end].map(|bound| [PREFIX, &generation.to_be_bytes(), &bound].concat());
            for row in layers.range(RowTable::Facts, (Included(&first), Excluded(&end)))? {
                let (row, sealed) = row?;
                if let Some((_, _, name)) = parse_spilled_row(row.value())
                    && visited.insert((name.tag(), row.value()[first.len()..].to_vec()))
                    && let Some(spilled) = self.unseal_spilled(row.value(), sealed.value())
                {
                    visit(name, &spilled);
                }
            }
        }
        Ok(())
    }
}
