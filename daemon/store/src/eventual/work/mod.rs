//! A commit in progress. Write sets are applied one after another to a private layer, which becomes visible only when it is complete and
//! has been added to the WAL.

mod cached;
mod cleanup;
mod indexed;
mod plan;
mod responses;
mod rows;
mod spilled;

use std::collections::{BTreeMap, BTreeSet};

use self::indexed::DiscardProgress;
pub(crate) use self::spilled::RecordToSpill;
use self::spilled::SpillProgress;
use super::cache::spilled_rows::{IndexChange, SpillTotals};
use super::cache::{Cache, PendingFacts, StagedChanges};
use super::collections::OpenCollections;
use super::digests::{BucketDifference, DigestCounting};
use super::layers::{RowLayer, RowLayers, RowView};
use super::memory::MemoryTier;
use super::meters::EventualMeters;
use super::shared::EventualShared;
use super::stats::SlotTotals;
use super::tables::{EventualLedger, RowTable, SlotLedger, log_cost, record_cost, response_cost};
use super::write_set::{Changed, Committed, FactKey, Placed, Write, WriteSet};
use crate::codec::{CorruptBytes, StoredFact, StoredRecord, record_row, seal};
use crate::{StoreOptions, WriteError};
use bytes::Bytes;
use isochrone_ident::{Slot, WallMicros};
use isochrone_replica::Record;
use isochrone_replica::internal::oldest_write;

/// The maximum number of rows per commit for each kind of cleanup: eviction, log trimming and response expiry. It bounds a commit's
/// duration. A commit that appends to the operation log trims more.
pub(crate) const CLEANUP_ROWS_MAX: usize = 1024;

/// Deletes may exceed the durable budget by 1/64, so that a full store can be emptied.
const RESERVE_SHIFT: u32 = 6;

/// An upper bound on what a deadline adds to a record, including the error of [`estimate`].
const DEADLINE_BYTES_MAX: u64 = 256;

/// An upper bound on a stored response's overhead: the seal, the expiry time and a counter's value.
const RESPONSE_HEADER_BYTES: usize = 42;

/// The approximate size of a delta beyond the client's change: its actor, its version and the dots that it removes.
const DELTA_BYTES: usize = 128;

/// What the cluster format allows a commit to write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AllowedFormats {
    /// Whether evictable keys are written to the cache.
    pub(crate) may_cache: bool,
    /// Whether large durable records are split.
    pub(crate) may_split: bool,
    /// Whether large collections are indexed if they are durable, and have journals if they are evictable.
    pub(crate) may_index: bool,
}

/// The split records that a commit has written, other than plain values, by row key. They go to the memory tier, so that the next write
/// need not read their parts.
type DecodedRecords = BTreeMap<Vec<u8>, Record>;

/// A commit in progress.
pub(crate) struct CommitWork<'t> {
    below: &'t RowLayers,
    batch: RowLayer,
    ledger: EventualLedger,
    fronts: TableFronts,
    slots: &'t SlotLedger,
    memory: &'t MemoryTier,
    collections: &'t OpenCollections,
    decoded: DecodedRecords,
    changed_slots: BTreeMap<Slot, SlotTotals>,
    /// The last value of each changed fact. They are written once, at the end.
    changed_facts: BTreeMap<&'t FactKey, Option<&'t Bytes>>,
    touched: Vec<Changed>,
    registered: Vec<Changed>,
    cache: &'t Cache,
    formats: AllowedFormats,
    staged: StagedChanges,
    spilled: Vec<IndexChange>,
    counting: &'t DigestCounting,
    differences: Vec<BucketDifference>,
    recount: BTreeSet<Slot>,
    /// The number of entries appended to the operation log.
    appended: usize,
    /// How much more durable data the disk has space for.
    disk_bytes: u64,
    row: Vec<u8>,
    sealed: Vec<u8>,
    options: &'t StoreOptions,
    meters: &'t EventualMeters,
}

/// Lower bounds on the first key of each table that is used as a queue, so that scans skip rows that were already removed.
#[derive(Debug, Clone, Default)]
pub(crate) struct TableFronts {
    log: u64,
    evictable: u64,
    expiry: Vec<u8>,
    /// The last row that the migration has examined, or `None` once it is complete.
    migrated: Option<Vec<u8>>,
    spill: SpillProgress,
    discarded: DiscardProgress,
}

/// The committer's state between commits.
#[derive(Debug, Clone)]
pub(crate) struct CommitterState {
    pub(crate) ledger: EventualLedger,
    pub(crate) fronts: TableFronts,
    pub(crate) slots: SlotLedger,
}

impl CommitterState {
    /// Loads the state as of the last commit.
    pub(crate) fn read(layers: &RowLayers) -> Result<Result<Self, CorruptBytes>, redb::Error> {
        let (ledger, slots) = (EventualLedger::read(layers)?, SlotLedger::read(layers)?);
        let mut fronts = TableFronts { migrated: Some(Vec::new()), ..TableFronts::default() };
        fronts.spill.totals = SpillTotals::read(layers)?;
        Ok(ledger.and_then(|ledger| Ok(Self { ledger, fronts, slots: slots? })))
    }

    /// Whether the tables have evictable rows that can be migrated.
    pub(crate) const fn has_rows_to_migrate(&self) -> bool {
        self.ledger.evictable_keys > 0 && self.fronts.migrated.is_some()
    }
}

/// The changes of a finished commit.
pub(crate) struct CommitChanges {
    /// The rows.
    pub(crate) batch: RowLayer,
    pub(crate) ledger: EventualLedger,
    pub(crate) fronts: TableFronts,
    pub(crate) slots: BTreeMap<Slot, SlotTotals>,
    /// Keys whose cached copies must be invalidated.
    pub(crate) touched: Vec<Changed>,
    /// Keys that were written directly. They are reported to the observer, but not invalidated.
    pub(crate) registered: Vec<Changed>,
    pub(crate) staged: StagedChanges,
    pub(crate) spilled: Vec<IndexChange>,
    /// The changes to the digests (E6).
    pub(crate) differences: Vec<BucketDifference>,
    /// Slots whose digests must be rebuilt afterwards.
    pub(crate) recount: BTreeSet<Slot>,
    pub(crate) decoded: DecodedRecords,
}

impl<'t> CommitWork<'t> {
    pub(crate) fn on(
        below: &'t RowLayers,
        state: &'t CommitterState,
        counting: &'t DigestCounting,
        options: &'t StoreOptions,
        shared: &'t EventualShared,
        formats: AllowedFormats,
    ) -> Self {
        Self {
            below,
            batch: RowLayer::default(),
            ledger: state.ledger,
            fronts: state.fronts.clone(),
            slots: &state.slots,
            memory: &shared.memory,
            collections: &shared.collections,
            decoded: DecodedRecords::new(),
            changed_slots: BTreeMap::new(),
            changed_facts: BTreeMap::new(),
            touched: Vec::new(),
            registered: Vec::new(),
            cache: &shared.cache,
            formats,
            staged: StagedChanges::new(),
            spilled: Vec::new(),
            counting,
            differences: Vec::new(),
            recount: BTreeSet::new(),
            appended: 0,
            disk_bytes: u64::MAX,
            row: Vec::new(),
            sealed: Vec::new(),
            options,
            meters: &shared.meters,
        }
    }

    pub(crate) const fn limit_disk_bytes(&mut self, bytes: u64) {
        self.disk_bytes = bytes;
    }

    /// Returns a view of the store that includes this commit's changes so far.
    const fn view(&self) -> RowView<'_> {
        self.below.view_with(&self.batch)
    }

    /// Applies one write set, or rejects all of it. The outer error is a table error, which fails the whole commit.
    pub(crate) fn apply(&mut self, set: &'t WriteSet, now: WallMicros) -> Result<Result<Committed, WriteError>, redb::Error> {
        if let Some(earlier) = self.earlier_response(set, now)? {
            return Ok(Ok(Committed { outcomes: Vec::new(), earlier: Some(earlier) }));
        }
        if let Err(refusal) = self.admit(set)? {
            return Ok(Err(refusal));
        }
        let plans = match self.plan(set)? {
            Ok(plans) => plans,
            Err(refused) => return Ok(Err(WriteError::Refused(refused))),
        };
        let mut outcomes = Vec::with_capacity(set.entries.len());
        for (placed, plan) in set.entries.iter().zip(plans) {
            outcomes.push(self.execute_plan(placed, plan, set)?);
        }
        self.store_responses(set, &outcomes, now)?;
        self.set_facts(&set.facts);
        Ok(Ok(Committed { outcomes, earlier: None }))
    }

    /// Checks that the set fits in the budget (E11). It first assumes that every key is new, and looks up the rows to be replaced only if
    /// that estimate does not fit.
    fn admit(&mut self, set: &WriteSet) -> Result<Result<(), WriteError>, redb::Error> {
        for placed in set.entries.iter().filter(|placed| placed.evictable) {
            if estimate(placed) > self.options.evictable_bytes_max {
                return Ok(Err(self.full("the value is larger than the budget of evictable data; raise `store.evictable_bytes`")));
            }
            let has_deadline =
                || matches!(&placed.write, Write::Merge(record) if record.expires_at().is_some()) || placed.write.sets_deadline();
            // A peer has accepted its write already, so that may use the rest of the budget.
            let has_reserve = !set.log && self.cache.has_pinned_reserve();
            if self.cache.is_full_for(&placed.ns) && !has_reserve && !placed.write.frees() && !has_deadline() {
                return Ok(Err(self.full(
                    "keys without a TTL have filled `store.evictable_bytes`, `store.memory_bytes` or the disk (`evict = \"expiring\"`); \
                     delete some, give them a TTL, or raise that budget",
                )));
            }
        }
        let durable = durable_bytes(set);
        if durable > self.disk_bytes && !self.fits_as_removals(set)? {
            return Ok(Err(self.full("the disk is full; free some space, or delete keys")));
        }
        self.disk_bytes = self.disk_bytes.saturating_sub(durable);
        let bound = self.options.durable_bytes_max();
        if durable == 0 || self.ledger.durable_bytes() + durable <= bound || self.fits_as_removals(set)? {
            return Ok(Ok(()));
        }
        let replaced = self.replaced_bytes(set)?;
        if self.ledger.durable_bytes() + durable.saturating_sub(replaced) <= bound || durable <= replaced {
            return Ok(Ok(()));
        }
        Ok(Err(self.full("durable data has used up its disk budget; delete keys, raise `store.disk_bytes`, or use an evictable namespace")))
    }

    /// Whether the set only deletes, removes and sets deadlines, and fits in the reserve. A delete of a stored key always does (C7).
    fn fits_as_removals(&mut self, set: &WriteSet) -> Result<bool, redb::Error> {
        let bound = self.options.durable_bytes_max();
        let mut reserve = bound >> RESERVE_SHIFT;
        let mut only_shrinks = true;
        for placed in set.entries.iter().filter(|placed| !placed.evictable) {
            self.set_row(placed);
            if !placed.write.frees() {
                if !self.only_sets_deadline(placed)? {
                    return Ok(false);
                }
                // Sliding expiries must leave space for removals.
                reserve = bound >> (RESERVE_SHIFT + 1);
            }
            let is_delete = matches!(&placed.write, Write::Merge(record) if oldest_write(record).is_none());
            only_shrinks &= is_delete && self.held()?.is_some();
        }
        let has_reserve = self.ledger.durable_bytes() - self.ledger.log_bytes < bound + reserve;
        Ok(!set.entries.is_empty() && (only_shrinks || has_reserve))
    }

    /// Whether a write gives the record at `self.row` a deadline, and adds nothing of any size.
    fn only_sets_deadline(&mut self, placed: &Placed) -> Result<bool, redb::Error> {
        if !placed.write.sets_deadline() {
            return Ok(false);
        }
        Ok(self.replaced_cost(&placed.write)?.is_some_and(|replaced| estimate(placed) <= replaced + DEADLINE_BYTES_MAX))
    }

    fn full(&self, why: &str) -> WriteError {
        self.meters.refused_full.add(1);
        WriteError::Full(why.to_owned())
    }

    /// Returns the size of the durable rows that the set's entries would replace.
    fn replaced_bytes(&mut self, set: &WriteSet) -> Result<u64, redb::Error> {
        let mut seen = BTreeSet::new();
        let mut bytes = 0;
        for placed in set.entries.iter().filter(|placed| !placed.evictable && placed.write.replaces()) {
            self.set_row(placed);
            if seen.insert(self.row.clone()) {
                bytes += self.replaced_cost(&placed.write)?.unwrap_or(0);
            }
        }
        Ok(bytes)
    }

    /// How much of the record at `self.row` a write replaces, for comparison with an [`estimate`]. Neither includes the overhead of parts.
    fn replaced_cost(&self, write: &Write) -> Result<Option<u64>, redb::Error> {
        let Some(sealed) = self.view().get(RowTable::Records, &self.row)? else { return Ok(None) };
        let is_edit_of = |stored: &StoredRecord<'_>| {
            let is_object = matches!(write, Write::Merge(record) if record.as_object().is_some());
            is_object && stored.index().is_some() && (write.bytes() as u64) < stored.value_bytes()
        };
        let bytes = match StoredRecord::unseal(&self.row, sealed.value()) {
            _ if !write.replaces() => 0,
            Ok(stored) if is_edit_of(&stored) => 0,
            Ok(stored) if stored.parts_cost() > 0 => stored.value_bytes() as usize,
            _ => sealed.value().len(),
        };
        Ok(Some(record_cost(&self.row, bytes)))
    }

    /// Sets `self.row` to the row key of `placed`.
    fn set_row(&mut self, placed: &Placed) {
        record_row(placed.slot, &placed.ns, placed.kind, placed.key.as_bytes(), &mut self.row);
    }

    /// Stages changes to facts. The last value for a key wins.
    pub(crate) fn set_facts(&mut self, facts: &'t PendingFacts) {
        self.changed_facts.extend(facts.iter().map(|(key, value)| (key, value.as_ref())));
    }

    fn write_facts(&mut self) {
        for (key, value) in std::mem::take(&mut self.changed_facts) {
            let name = key.as_str().as_bytes();
            match value {
                Some(value) => {
                    seal(name, &StoredFact { value }, &mut self.sealed);
                    self.batch.insert(RowTable::Facts, name, &self.sealed, false);
                }
                None => self.batch.remove(RowTable::Facts, name),
            }
        }
    }

    /// Writes the facts and returns the changes. The committer writes the totals, into every frame and into each checkpoint.
    pub(crate) fn finish(mut self) -> CommitChanges {
        self.write_facts();
        let Self {
            batch, ledger, fronts, changed_slots: slots, touched, registered, staged, spilled, differences, recount, decoded, ..
        } = self;
        CommitChanges { batch, ledger, fronts, slots, touched, registered, staged, spilled, differences, recount, decoded }
    }
}

/// Returns an upper bound on what a set adds to the durable data. The operation log has its own limit, so evictable keys add nothing (C7).
pub(crate) fn durable_bytes(set: &WriteSet) -> u64 {
    let answers = set.answers.iter().map(|kept| (kept.key.as_bytes(), kept.body.len()));
    let learned = set.learned.iter().map(|(key, body, _)| (key.as_bytes(), body.len()));
    let responses = answers.chain(learned).map(|(key, body)| response_cost(key, body + RESPONSE_HEADER_BYTES));
    let records = set.entries.iter().filter(|placed| !placed.evictable);
    records.map(|placed| estimate(placed) + if set.log { logged_cost(placed) } else { 0 }).chain(responses).sum()
}

/// Returns an upper bound on a record's size: the key, the value and the largest possible header.
fn estimate(placed: &Placed) -> u64 {
    const HEAD_BYTES_MAX: usize = 96;
    let name = placed.ns.as_str().len() + 1 + placed.key.as_bytes().len();
    (2 * name + 4 + placed.write.bytes() + HEAD_BYTES_MAX) as u64
}

/// Returns an upper bound on the size of the write's operation log row.
fn logged_cost(placed: &Placed) -> u64 {
    let delta = if matches!(placed.write, Write::Change { .. }) { DELTA_BYTES + placed.write.bytes() } else { 0 };
    log_cost(64 + placed.key.as_bytes().len() + delta)
}
