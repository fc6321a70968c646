//! What the eventual databases must contain once every write is delivered.
//!
//! Each increment of a counter is a different power of four, so the counter's digits show how often each one was counted. Each key or
//! member is written once, so no later write can hide its loss or its return.

use std::collections::{BTreeMap, BTreeSet};

use super::Reply;
use super::history::{Op, OpId, Ops, Outcome};
use crate::violation::{RunViolation, ViolationKind};

/// The increments of one counter. Together with its initial value they fit into the 53 bits of a score.
const INCREMENTS_MAX: usize = 26;
/// The value to which some counters are set first.
pub(super) const INITIAL_VALUE: u64 = amount(INCREMENTS_MAX);

/// The type and the elements of each key that exists. A string has one element with an empty name.
pub(super) type Snapshot = BTreeMap<String, (String, BTreeMap<String, String>)>;

const fn amount(position: usize) -> u64 {
    1 << (2 * position)
}

/// Whether a counter's value includes an increment more than once.
pub(super) fn counts_twice(value: u64) -> bool {
    (0..=INCREMENTS_MAX).any(|position| value / amount(position) % 4 > 1)
}

/// A key, or an element of it.
#[derive(Debug, Clone)]
pub(super) struct Place {
    pub(super) database: u32,
    pub(super) key: String,
    /// Empty for the key itself.
    pub(super) element: String,
}

/// How a counter is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CounterKind {
    NewString,
    /// A string that begins with `SET`.
    SetString,
    Field,
    Score,
}

#[derive(Debug)]
pub(super) struct Counter {
    pub(super) place: Place,
    pub(super) set: Option<OpId>,
    pub(super) increments: Vec<OpId>,
}

/// How an item is removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Removal {
    Delete,
    Expire,
    /// This command removes it from its collection.
    Element(&'static str),
}

/// A key or an element that is written once.
#[derive(Debug)]
pub(super) struct Item {
    pub(super) place: Place,
    pub(super) removal: Removal,
    pub(super) write: OpId,
    pub(super) removals: Vec<OpId>,
}

/// Which guarantees a check covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Nothing is counted twice, and no rejected write is visible.
    Lossy,
    /// In addition, no acknowledged write or removal is lost. Keys may be waiting to expire.
    Delivered,
    /// In addition, all deadlines have passed.
    Final,
}

#[derive(Debug, Default)]
pub(super) struct EventualModel {
    /// The last counter of each list gets the next increment.
    counters: BTreeMap<(u32, CounterKind), Vec<Counter>>,
    pub(super) items: Vec<Item>,
    pub(super) flushes: Vec<(u32, OpId)>,
    /// Every key that a client has used, by database.
    pub(super) keys: BTreeMap<u32, BTreeSet<String>>,
}

impl Counter {
    pub(super) const fn next_amount(&self) -> u64 {
        amount(self.increments.len())
    }

    fn check(&self, ops: &Ops, value: u64, scope: Scope) -> Option<(ViolationKind, String)> {
        // A `SET` resets the increments of a home that began before it and had not received it.
        let follows_set = |op: &Op| {
            self.set.filter(|_| value >= INITIAL_VALUE).is_none_or(|set| {
                op.reply().and_then(Reply::number).is_some_and(|result| result >= INITIAL_VALUE)
                    || self.increments.iter().all(|id| ops[set].precedes(&ops[*id]))
            })
        };
        let writer = |position| if position == INCREMENTS_MAX { self.set } else { self.increments.get(position).copied() };
        (0..u64::BITS as usize / 2).find_map(|position| {
            let (count, op) = (value / amount(position) % 4, writer(position).map(|id| &ops[id]));
            let (kind, problem) = match (count, op.map(Op::outcome)) {
                (2.., _) => (ViolationKind::TypedState, "is counted more than once"),
                (1, None | Some(Outcome::NotApplied)) => (ViolationKind::PhantomValue, "is counted, but was not applied"),
                (0, Some(Outcome::Acknowledged)) if scope != Scope::Lossy && op.is_some_and(follows_set) => {
                    (ViolationKind::LostWrite, "is lost")
                }
                _ => return None,
            };
            let history = ops.describe(self.set.iter().chain(&self.increments).copied());
            Some((kind, format!("{:?} is {value}, so {} {problem}:{history}", self.place, amount(position))))
        })
    }
}

impl EventualModel {
    /// The counter of this kind that has room for another increment.
    pub(super) fn open_counter(&mut self, database: u32, kind: CounterKind) -> &mut Counter {
        let counters = self.counters.entry((database, kind)).or_default();
        if counters.last().is_none_or(|counter| counter.increments.len() == INCREMENTS_MAX) {
            let (key, element) = match kind {
                CounterKind::NewString | CounterKind::SetString => (format!("{kind:?}{}", counters.len()), String::new()),
                CounterKind::Field | CounterKind::Score => (format!("{kind:?}{}", counters.len() / 3), format!("c{}", counters.len())),
            };
            self.keys.entry(database).or_default().insert(key.clone());
            counters.push(Counter { place: Place { database, key, element }, set: None, increments: Vec::new() });
        }
        counters.last_mut().expect("there is one")
    }

    fn flushes_of(&self, item: &Item) -> impl Iterator<Item = OpId> {
        self.flushes.iter().filter(|(database, _)| *database == item.place.database).map(|(_, id)| *id)
    }

    /// Whether an acknowledged removal or flush came after the item's write.
    pub(super) fn is_removed(&self, ops: &Ops, item: &Item) -> bool {
        let acknowledged = |id| Some(&ops[id]).filter(|op| op.outcome() == Outcome::Acknowledged);
        let removes =
            |op: &Op| op.reply().and_then(Reply::number) == Some(1) || (item.removal == Removal::Delete && ops[item.write].precedes(op));
        item.removals.iter().copied().filter_map(acknowledged).any(removes)
            || self.flushes_of(item).filter_map(acknowledged).any(|flush| ops[item.write].precedes(flush))
    }

    /// Whether the item's write was acknowledged, and nothing can have removed it.
    fn is_kept(&self, ops: &Ops, item: &Item) -> bool {
        let (write, maybe_applied) = (&ops[item.write], |id| Some(&ops[id]).filter(|op| op.outcome() != Outcome::NotApplied));
        // Only `DEL` also removes what its daemon has not received.
        let found_nothing = |op: &Op| item.removal != Removal::Delete && op.reply().and_then(Reply::number) == Some(0);
        write.outcome() == Outcome::Acknowledged
            && item.removals.iter().copied().filter_map(maybe_applied).all(found_nothing)
            && self.flushes_of(item).filter_map(maybe_applied).all(|flush| flush.precedes(write))
    }

    pub(super) fn describe(&self, ops: &Ops, item: &Item) -> String {
        ops.describe(std::iter::once(item.write).chain(item.removals.iter().copied()).chain(self.flushes_of(item)))
    }

    fn check_item(&self, ops: &Ops, item: &Item, exists: bool, scope: Scope) -> Option<(ViolationKind, String)> {
        let is_due = scope == Scope::Final || (scope == Scope::Delivered && item.removal != Removal::Expire);
        let (kind, problem) = if exists && ops[item.write].outcome() == Outcome::NotApplied {
            (ViolationKind::PhantomValue, "exists, but its write was not applied")
        } else if exists && is_due && self.is_removed(ops, item) {
            (ViolationKind::Resurrection, "exists, but was removed")
        } else if !exists && scope != Scope::Lossy && self.is_kept(ops, item) {
            (ViolationKind::LostWrite, "is lost")
        } else {
            return None;
        };
        Some((kind, format!("{:?} {problem}:{}", item.place, self.describe(ops, item))))
    }

    /// Checks what a daemon has returned for `keys` of a database. Returns the first violation.
    pub(super) fn check(&self, ops: &Ops, database: u32, keys: &BTreeSet<String>, shown: &Snapshot, scope: Scope) -> Option<RunViolation> {
        let was_read = |place: &Place| place.database == database && keys.contains(&place.key);
        let element = |place: &Place| shown.get(&place.key)?.1.get(&place.element);
        let counters = self.counters.values().flatten().filter(|counter| was_read(&counter.place)).filter_map(|counter| {
            match element(&counter.place).map_or(Ok(0), |value| value.parse()) {
                Ok(value) => counter.check(ops, value, scope),
                Err(_) => Some((ViolationKind::TypedState, format!("{:?} is {:?}", counter.place, element(&counter.place)))),
            }
        });
        let items = self.items.iter().filter(|item| was_read(&item.place)).filter_map(|item| {
            let exists = if item.place.element.is_empty() { shown.contains_key(&item.place.key) } else { element(&item.place).is_some() };
            self.check_item(ops, item, exists, scope)
        });
        counters.chain(items).next().map(|(kind, detail)| RunViolation { kind, detail })
    }
}
