//! Translates the strong database's counters and locks for the [linearizability checker](crate::linear).
//!
//! The checker needs the order of a key's writes, which Redis replies do not state. A counter's value gives it. A lock is released only
//! with a token that some client has seen, so its tokens were written in the order in which they were first seen.

use std::collections::BTreeMap;

use super::Reply;
use super::history::{Op, OpId, Ops, Outcome};
use crate::linear::{self, Act, Demand, Micros, Operation, Revision, Seen, Stored, ValueId, Verdict, Violation};
use crate::violation::{RunViolation, ViolationKind};

/// The most commands in a failure report.
const REPORTED_OPS_MAX: usize = 40;

/// A command on a counter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CounterOp {
    Read,
    /// Adds one, and returns the result.
    Increment,
    /// Writes this successor of a value that it has watched. Returns nil if the key has changed.
    Swap(u64),
}

/// A command on a lock. A token is the id of the command that acquired the lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LockOp {
    Read,
    Acquire,
    Release(u64),
}

#[derive(Debug, Default)]
pub(super) struct StrongModel {
    pub(super) counters: BTreeMap<String, Vec<(OpId, CounterOp)>>,
    pub(super) locks: BTreeMap<String, Vec<(OpId, LockOp)>>,
}

type Translated = Vec<(OpId, Operation)>;

fn operation(ops: &Ops, id: OpId, act: Act) -> (OpId, Operation) {
    let completion = ops[id].completion.as_ref().filter(|_| ops[id].outcome() == Outcome::Acknowledged);
    (id, Operation { asked: ops[id].event, answered: completion.map_or(Micros::MAX, |completion| completion.event), act })
}

fn number(op: &Op) -> Option<u64> {
    op.reply()?.number()
}

/// Values that no acknowledged increment returned go to the increments with an unknown outcome, earliest first.
fn translate_counter(ops: &Ops, history: &[(OpId, CounterOp)]) -> Result<Translated, String> {
    let (mut writes, mut reads, mut unknown) = (Vec::new(), Vec::new(), Vec::new());
    for &(id, op) in history {
        match (op, ops[id].outcome()) {
            (CounterOp::Read, Outcome::Acknowledged) => reads.push((id, number(&ops[id]).unwrap_or(0))),
            (CounterOp::Read, _) | (_, Outcome::NotApplied) => {}
            (_, Outcome::Unknown) => unknown.push((id, op)),
            (CounterOp::Increment, _) => writes.push((id, number(&ops[id]).ok_or_else(|| ops[id].to_string())?)),
            (CounterOp::Swap(value), _) => writes.extend((ops[id].reply() != Some(&Reply::Nil)).then_some((id, value))),
        }
    }
    let mut writers: BTreeMap<u64, OpId> = writes.iter().map(|&(id, value)| (value, id)).collect();
    for value in 1..=writes.iter().chain(&reads).map(|(_, value)| *value).max().unwrap_or(0) {
        if writers.contains_key(&value) {
            continue;
        }
        // A swap can explain only its own value, so it is preferred if it was sent before the value was known to be reached.
        let ends = writes.iter().chain(&reads).filter(|(_, seen)| *seen >= value).filter_map(|(id, _)| ops[*id].completion.as_ref());
        let reached = ends.map(|completion| completion.event).min().unwrap_or(u64::MAX);
        let swap = unknown.iter().position(|&(id, op)| op == CounterOp::Swap(value) && ops[id].event < reached);
        let index = swap.or_else(|| unknown.iter().position(|(_, op)| *op == CounterOp::Increment));
        let (id, _) = unknown.remove(index.ok_or_else(|| format!("no command can have written {value}"))?);
        writers.insert(value, id);
        writes.push((id, value));
    }
    let put = |&(id, value): &(OpId, u64)| {
        let told = Some(Stored { revision: Revision(value), created: value == 1 });
        operation(ops, id, Act::Put { value: ValueId(id.0 as u64), demand: Demand::Anything, told })
    };
    let read = |&(id, value): &(OpId, u64)| {
        let seen = writers.get(&value).map(|writer| Seen { value: ValueId(writer.0 as u64), revision: Revision(value) });
        operation(ops, id, Act::Read(seen))
    };
    Ok(writes.iter().map(put).chain(reads.iter().map(read)).collect())
}

fn translate_lock(ops: &Ops, history: &[(OpId, LockOp)]) -> Translated {
    let mut first_seen = BTreeMap::<u64, u64>::new();
    for &(id, op) in history {
        let Some(completion) = &ops[id].completion else { continue };
        let token = match op {
            LockOp::Read => completion.reply.number(),
            LockOp::Acquire => completion.reply.text().map(|_| id.0 as u64),
            LockOp::Release(_) => None,
        };
        if let Some(token) = token {
            first_seen.entry(token).and_modify(|event| *event = completion.event.min(*event)).or_insert(completion.event);
        }
    }
    let revision = |token| Revision(first_seen.get(&token).copied().unwrap_or(0));
    let translate = |&(id, op): &(OpId, LockOp)| {
        let (token, result) = (id.0 as u64, number(&ops[id]));
        let put = |told| Act::Put { value: ValueId(token), demand: Demand::Absent, told };
        let act = match (op, ops[id].outcome()) {
            (LockOp::Read, Outcome::Acknowledged) => {
                Act::Read(result.map(|token| Seen { value: ValueId(token), revision: revision(token) }))
            }
            (LockOp::Read, _) | (_, Outcome::NotApplied) => return None,
            (LockOp::Acquire, Outcome::Unknown) => put(None),
            (LockOp::Acquire, _) if ops[id].reply() == Some(&Reply::Nil) => Act::Refused { demand: Demand::Absent },
            (LockOp::Acquire, _) => put(Some(Stored { revision: revision(token), created: true })),
            (LockOp::Release(token), _) if result == Some(0) => Act::Refused { demand: Demand::Is(revision(token)) },
            (LockOp::Release(token), _) => Act::Delete { demand: Demand::Is(revision(token)), told: result.is_some() },
        };
        Some(operation(ops, id, act))
    };
    history.iter().filter_map(translate).collect()
}

fn check_linearizable(ops: &Ops, translated: Translated) -> Result<(), String> {
    let (ids, operations): (Vec<OpId>, Vec<Operation>) = translated.into_iter().unzip();
    let violation = match linear::check(&operations) {
        Verdict::Linearizable => return Ok(()),
        Verdict::GaveUp { configurations } => return Err(format!("not decided after {configurations} configurations")),
        Verdict::Violated(violation) => violation,
    };
    let last = match &violation {
        Violation::NobodyWrote(at) | Violation::TwoRevisions { at, .. } | Violation::TwoValues { at, .. } => Some(ids[*at]),
        Violation::Stuck { waiting, .. } => waiting.iter().map(|at| ids[*at]).max(),
    };
    let mut before: Vec<OpId> = ids.into_iter().filter(|id| Some(*id) <= last).collect();
    before.sort_unstable();
    Err(format!("{violation}{}", ops.describe(before.split_off(before.len().saturating_sub(REPORTED_OPS_MAX)))))
}

impl StrongModel {
    pub(super) fn check(&self, ops: &Ops) -> Vec<RunViolation> {
        let counters = self.counters.iter().map(|(key, history)| (key, translate_counter(ops, history)));
        let locks = self.locks.iter().map(|(key, history)| (key, Ok(translate_lock(ops, history))));
        let check = |(key, translated): (&String, Result<Translated, String>)| {
            let problem = translated.and_then(|translated| check_linearizable(ops, translated)).err()?;
            Some(ViolationKind::NotLinearizable.because(format!("the Redis key {key}: {problem}")))
        };
        counters.chain(locks).filter_map(check).collect()
    }
}
