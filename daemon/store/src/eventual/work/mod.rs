//! One commit in the making: write sets are carried out on what is there, one after the other. What they change is a layer that nobody else sees until it is
//! whole and in the log.

mod answers;
mod decoded;
mod plan;
mod rows;
mod tidy;
mod unwritten;

use std::collections::{BTreeMap, BTreeSet};

use super::digests::{BucketDifference, DigestCounting};
use super::layers::{RowLayer, RowLayers, SeenRows};
use super::meters::EventualMeters;
use super::tables::{EventualLedger, RowTable, SlotLedger, answer_cost, log_cost, record_cost};
use super::words::{Changed, Committed, FactKey, Placed, SlotTotals, Write, WriteSet};
use super::write_back::{PendingFacts, WriteBack};
use crate::codec::{CorruptBytes, StoredFact, record_row, seal};
use crate::{StoreOptions, WriteError};
use bytes::Bytes;
use isochrone_ident::{Slot, WallMicros};

use decoded::DecodedStates;
pub(crate) use unwritten::UnwrittenNote;

/// Most rows that one commit spends on each kind of tidying (eviction, trimming, expired answers), so that a commit's time is bounded. One that logs trims more.
pub(crate) const TIDY_ROWS_MAX: usize = 1024;

/// A delete may use this much of the durable budget beyond its end (1/64), so that a full store can be emptied.
const RESERVE_SHIFT: u32 = 6;

/// At most the bytes that a kept answer has beyond its body: the seal, the time, and a counter's value.
const ANSWER_HEAD_BYTES: usize = 42;

/// About the bytes that a delta has beyond what a client asked for: its actor, its version, the dots that it removes.
const DELTA_BYTES: usize = 128;

/// A commit in the making.
pub(crate) struct CommitWork<'t> {
    below: &'t RowLayers,
    batch: RowLayer,
    ledger: EventualLedger,
    fronts: TableFronts,
    slots: &'t SlotLedger,
    decoded: &'t DecodedStates,
    changed_slots: BTreeMap<Slot, SlotTotals>,
    /// Facts as the last set left them, written once at the end.
    changed_facts: BTreeMap<&'t FactKey, Option<&'t Bytes>>,
    touched: Vec<Changed>,
    told: Vec<Changed>,
    write_back: &'t WriteBack,
    counting: &'t DigestCounting,
    differences: Vec<BucketDifference>,
    recount: BTreeSet<Slot>,
    /// Operations that it has logged.
    appended: usize,
    row: Vec<u8>,
    sealed: Vec<u8>,
    options: &'t StoreOptions,
    meters: &'t EventualMeters,
}

/// Where the first rows of the tables lie that are emptied from their front, or before that: so that nobody walks over what has been removed.
#[derive(Debug, Clone, Default)]
pub(crate) struct TableFronts {
    log: u64,
    evictable: u64,
    expiry: Vec<u8>,
}

/// What the store's sums are before a commit, and after it.
#[derive(Debug, Clone)]
pub(crate) struct StoreStanding {
    pub(crate) ledger: EventualLedger,
    pub(crate) fronts: TableFronts,
    pub(crate) slots: SlotLedger,
    decoded: DecodedStates,
}

impl StoreStanding {
    /// As the last commit left them.
    pub(crate) fn read(layers: &RowLayers) -> Result<Result<Self, CorruptBytes>, redb::Error> {
        let (ledger, slots) = (EventualLedger::read(layers)?, SlotLedger::read(layers)?);
        Ok(ledger.and_then(|ledger| Ok(Self { ledger, fronts: TableFronts::default(), slots: slots?, decoded: DecodedStates::default() })))
    }
}

/// What a finished commit changes.
pub(crate) struct CommitChanges {
    /// The rows.
    pub(crate) batch: RowLayer,
    pub(crate) ledger: EventualLedger,
    pub(crate) fronts: TableFronts,
    pub(crate) slots: BTreeMap<Slot, SlotTotals>,
    /// Keys whose copies in memory are out of date.
    pub(crate) touched: Vec<Changed>,
    /// Keys whose new values lie in memory alone: only observers are to hear of them.
    pub(crate) told: Vec<Changed>,
    /// What the digests are to be changed by (E6).
    pub(crate) differences: Vec<BucketDifference>,
    /// Slots whose digests are to be made anew after that.
    pub(crate) recount: BTreeSet<Slot>,
}

impl<'t> CommitWork<'t> {
    pub(crate) fn on(
        below: &'t RowLayers,
        standing: &'t StoreStanding,
        (counting, write_back): (&'t DigestCounting, &'t WriteBack),
        options: &'t StoreOptions,
        meters: &'t EventualMeters,
    ) -> Self {
        Self {
            below,
            batch: RowLayer::default(),
            ledger: standing.ledger,
            fronts: standing.fronts.clone(),
            slots: &standing.slots,
            decoded: &standing.decoded,
            changed_slots: BTreeMap::new(),
            changed_facts: BTreeMap::new(),
            touched: Vec::new(),
            told: Vec::new(),
            write_back,
            counting,
            differences: Vec::new(),
            recount: BTreeSet::new(),
            appended: 0,
            row: Vec::new(),
            sealed: Vec::new(),
            options,
            meters,
        }
    }

    /// What is there, with what this commit has changed so far.
    const fn seen(&self) -> SeenRows<'_> {
        self.below.under(&self.batch)
    }

    /// Applies one write set, or refuses it whole. An error of the tables spoils the commit.
    pub(crate) fn apply(&mut self, set: &'t WriteSet, now: WallMicros) -> Result<Result<Committed, WriteError>, redb::Error> {
        if let Some(earlier) = self.earlier_answer(set, now)? {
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
            outcomes.push(self.carry_out(placed, plan, set)?);
        }
        self.keep_answers(set, &outcomes, now)?;
        self.set_facts(&set.facts);
        Ok(Ok(Committed { outcomes, earlier: None }))
    }

    /// Whether there is room for the set (E11). Sizes are summed first as if every key were new; only when that doesn't fit are the rows that would be
    /// replaced looked at.
    fn admit(&mut self, set: &WriteSet) -> Result<Result<(), WriteError>, redb::Error> {
        let answers = set.answers.iter().map(|kept| (kept.key.as_bytes(), kept.body.len()));
        let learned = set.learned.iter().map(|(key, body, _)| (key.as_bytes(), body.len()));
        let mut durable: u64 = answers.chain(learned).map(|(key, body)| answer_cost(key, body + ANSWER_HEAD_BYTES)).sum();
        let mut only_deletes = durable == 0;
        for placed in &set.entries {
            let cost = estimate(placed);
            if placed.evictable && cost > self.options.evictable_bytes_max {
                return Ok(Err(self.full("the value is larger than the budget of evictable data")));
            }
            durable += if placed.evictable { 0 } else { cost };
            durable += if set.log { logged_cost(placed) } else { 0 };
            only_deletes &= placed.write.frees();
        }
        let bound = self.options.durable_bytes_max();
        let bound = if only_deletes { bound + (bound >> RESERVE_SHIFT) } else { bound };
        if durable == 0 || self.ledger.durable_bytes() + durable <= bound {
            return Ok(Ok(()));
        }
        let replaced = self.replaced_bytes(set)?;
        if self.ledger.durable_bytes() + durable.saturating_sub(replaced) <= bound || durable <= replaced {
            return Ok(Ok(()));
        }
        Ok(Err(self.full("durable data has used up its disk budget")))
    }

    fn full(&self, why: &str) -> WriteError {
        self.meters.refused_full.add(1);
        WriteError::Full(why.to_owned())
    }

    /// Bytes of the durable rows that the set's entries would replace, rather than add to.
    fn replaced_bytes(&mut self, set: &WriteSet) -> Result<u64, redb::Error> {
        let mut seen = BTreeSet::new();
        let mut bytes = 0;
        for placed in set.entries.iter().filter(|placed| !placed.evictable && placed.write.replaces()) {
            self.go_to(placed);
            if let Some(row) = self.seen().get(RowTable::Records, &self.row)?
                && seen.insert(self.row.clone())
            {
                bytes += record_cost(&self.row, row.value().len());
            }
        }
        Ok(bytes)
    }

    /// Makes `self.row` the row of that key.
    fn go_to(&mut self, placed: &Placed) {
        record_row(placed.slot, &placed.ns, placed.kind, placed.key.as_bytes(), &mut self.row);
    }

    /// Sets facts, as the last of a set.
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

    /// Writes the facts. The sums are for the committer: they go into every frame, and into the tables once a round.
    pub(crate) fn finish(mut self) -> CommitChanges {
        self.write_facts();
        let Self { batch, ledger, fronts, changed_slots: slots, touched, told, differences, recount, .. } = self;
        CommitChanges { batch, ledger, fronts, slots, touched, told, differences, recount }
    }
}

/// At most the bytes that a record will take up: the name, the value, and the largest head there can be.
fn estimate(placed: &Placed) -> u64 {
    const HEAD_BYTES_MAX: usize = 96;
    let name = placed.ns.as_str().len() + 1 + placed.key.as_bytes().len();
    (2 * name + 4 + placed.write.bytes() + HEAD_BYTES_MAX) as u64
}

/// At most the bytes that its row in the log will take up.
fn logged_cost(placed: &Placed) -> u64 {
    let delta = if matches!(placed.write, Write::Change { .. }) { DELTA_BYTES + placed.write.bytes() } else { 0 };
    log_cost(64 + placed.key.as_bytes().len() + delta)
}
