//! The eventual store's tables, their row keys, and their totals.

use std::collections::BTreeMap;

use isochrone_ident::{SLOTS, Slot};
use redb::{Database, ReadOnlyTable, ReadableDatabase, TableDefinition, TableError};
use serde::{Deserialize, Serialize};

use super::layers::RowLayers;
use super::stats::SlotTotals;
use crate::codec::{CorruptBytes, seal, unseal};

/// How many tables there are.
pub(crate) const TABLES: usize = 9;

/// A table, which maps byte keys to byte values. WAL frames identify a table by its index here. Integers in keys are big endian.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RowTable {
    /// Slot, namespace, kind, key -> sealed record.
    Records,
    /// Namespace, kind, key -> slot: the index for listings. It changes only when a key is created or removed.
    Names,
    /// Sequence -> sealed operation.
    Log,
    /// Insertion number -> the record's row key: the eviction order (E11).
    Evictable,
    /// Request key -> sealed response.
    Answers,
    /// Wall time, request key -> nothing: the order in which responses expire.
    Expiry,
    /// Name -> sealed fact.
    Facts,
    /// Slot -> sealed totals, and `ledger` -> the sealed totals of the whole store.
    Sums,
    /// Id, name -> one part of a split record, or one page of an indexed one. Id 0 lists the ids whose pages are to be removed. Since cluster
    /// format 6.
    Parts,
}

impl RowTable {
    pub(crate) const ALL: [Self; TABLES] =
        [Self::Records, Self::Names, Self::Log, Self::Evictable, Self::Answers, Self::Expiry, Self::Facts, Self::Sums, Self::Parts];

    pub(crate) const fn definition(self) -> TableDefinition<'static, &'static [u8], &'static [u8]> {
        TableDefinition::new(match self {
            Self::Records => "records",
            Self::Names => "names",
            Self::Log => "log",
            Self::Evictable => "evictable",
            Self::Answers => "answers",
            Self::Expiry => "expiry",
            Self::Facts => "facts",
            Self::Sums => "sums",
            Self::Parts => "parts",
        })
    }
}

/// The format version and the checkpoint mark.
pub(crate) const META: TableDefinition<'static, &'static str, &'static [u8]> = TableDefinition::new("meta");

/// The only format that this version reads and writes.
pub(crate) const FORMAT: u32 = 2;
pub(crate) const FORMAT_ROW: &str = "format";
pub(crate) const MARK_ROW: &str = "mark";
const LEDGER_ROW: &[u8] = b"ledger";

/// Decodes the integer at the start of a row key, such as a sequence number or an insertion number.
pub(crate) fn number_of(name: &[u8]) -> u64 {
    name.first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// What a row costs beyond its key and value: its share of the tree's offsets and branch pages.
const ROW_OVERHEAD_BYTES: u64 = 16;

/// The bytes that a record counts against the budget: its rows in `records` and in `names`.
pub(crate) fn record_cost(row: &[u8], sealed_bytes: usize) -> u64 {
    let names = row.len().saturating_sub(2);
    (row.len() + sealed_bytes + names + 2) as u64 + 2 * ROW_OVERHEAD_BYTES
}

/// The bytes that a part of a record counts against the budget.
pub(crate) const fn part_cost(row: &[u8], value: &[u8]) -> u64 {
    (row.len() + value.len()) as u64 + ROW_OVERHEAD_BYTES
}

/// The bytes that an operation log row counts against the budget.
pub(crate) fn log_cost(sealed_bytes: usize) -> u64 {
    8 + sealed_bytes as u64 + ROW_OVERHEAD_BYTES
}

/// The bytes that a stored response counts against the budget, including its row in `expiry`.
pub(crate) fn response_cost(row: &[u8], sealed_bytes: usize) -> u64 {
    (2 * row.len() + 8 + sealed_bytes) as u64 + 2 * ROW_OVERHEAD_BYTES
}

/// The store's totals and monotonic counters. Every commit that changes them writes them, so they always match the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct EventualLedger {
    pub(crate) last_sequence: u64,
    /// The last position in the eviction order, or id of a record's parts.
    pub(crate) last_insertion: u64,
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
    pub(crate) evictable_keys: u64,
    pub(crate) evictable_bytes: u64,
    pub(crate) log_entries: u64,
    pub(crate) log_bytes: u64,
    pub(crate) answers: u64,
    pub(crate) answers_bytes: u64,
}

impl EventualLedger {
    /// Bytes counted against the durable budget.
    pub(crate) fn durable_bytes(&self) -> u64 {
        self.bytes.saturating_sub(self.evictable_bytes) + self.log_bytes + self.answers_bytes
    }

    pub(crate) fn read(layers: &RowLayers) -> Result<Result<Self, CorruptBytes>, redb::Error> {
        Ok(layers.get(RowTable::Sums, LEDGER_ROW)?.map_or(Ok(Self::default()), |row| unseal(LEDGER_ROW, row.value())))
    }
}

/// Each slot's totals, and whether they have changed since the last checkpoint began.
#[derive(Debug, Clone)]
pub(crate) struct SlotLedger(Vec<(SlotTotals, bool)>);

impl SlotLedger {
    pub(crate) fn totals(&self, slot: Slot) -> SlotTotals {
        self.0[slot.index()].0
    }

    /// Applies the totals of a completed commit.
    pub(crate) fn adopt(&mut self, changed: &BTreeMap<Slot, SlotTotals>) {
        for (slot, totals) in changed {
            self.0[slot.index()] = (*totals, true);
        }
    }

    /// Returns the totals that have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeMap<Slot, SlotTotals> {
        let changed = Slot::all().zip(&mut self.0).filter(|(_, (_, changed))| *changed);
        changed
            .map(|(slot, (totals, changed))| {
                *changed = false;
                (slot, *totals)
            })
            .collect()
    }

    pub(crate) fn read(layers: &RowLayers) -> Result<Result<Self, CorruptBytes>, redb::Error> {
        let mut all = vec![(SlotTotals::default(), false); usize::from(SLOTS)];
        for (slot, (place, _)) in Slot::all().zip(&mut all) {
            let name = slot.number().to_be_bytes();
            let Some(row) = layers.get(RowTable::Sums, &name)? else { continue };
            let Ok((keys, bytes)) = unseal(&name, row.value()) else { return Ok(Err(CorruptBytes)) };
            *place = SlotTotals { keys, bytes };
        }
        Ok(Ok(Self(all)))
    }
}

/// The store's totals, and those of the slots that changed.
pub(crate) type EventualSums<'s> = (&'s EventualLedger, &'s BTreeMap<Slot, SlotTotals>);

/// Calls `write` with the key and sealed value of each row of totals.
pub(crate) fn write_sums((ledger, slots): EventualSums<'_>, mut write: impl FnMut(&[u8], &[u8])) {
    let mut sealed = Vec::new();
    for (slot, totals) in slots {
        let name = slot.number().to_be_bytes();
        seal(&name, &(totals.keys, totals.bytes), &mut sealed);
        write(&name, &sealed);
    }
    seal(LEDGER_ROW, ledger, &mut sealed);
    write(LEDGER_ROW, &sealed);
}

/// A snapshot of the tables as of the last checkpoint.
pub(crate) struct BaseTables(Vec<Option<BaseTable>>);

pub(crate) type BaseTable = ReadOnlyTable<&'static [u8], &'static [u8]>;

impl BaseTables {
    pub(crate) fn read(database: &Database) -> Result<Self, redb::Error> {
        let read = database.begin_read()?;
        let tables = RowTable::ALL.map(|table| match read.open_table(table.definition()) {
            Err(TableError::TableDoesNotExist(_)) if table == RowTable::Parts => Ok(None),
            opened => opened.map(Some),
        });
        Ok(Self(tables.into_iter().collect::<Result<_, _>>()?))
    }

    /// A store of an earlier release has no `parts` table until its next checkpoint.
    pub(crate) fn of(&self, table: RowTable) -> Option<&BaseTable> {
        self.0[table as usize].as_ref()
    }
}
