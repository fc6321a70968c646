//! The history of client operations in strong namespaces, and the check that each key is a linearizable register (Q9, Q10, Q11, Q17).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use crate::linear::{self, Act, Demand, Micros, Now, Operation, Revision, Seen, Stored, ValueId, Verdict, Violation};

/// The maximum number of operations in the failure report for one key.
const REPORTED_OPS_MAX: usize = 120;

/// An operation's sequence number, in start order. A put's value begins with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct StrongId(pub usize);

/// The kind of an operation, with its precondition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StrongOp {
    /// Reads the key.
    Read,
    /// Puts the value that [`value_of`] derives from the operation's id.
    Put(Demand),
    /// Deletes the key.
    Delete(Demand),
}

/// The result of one attempt at an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StrongResult {
    /// The read returned this state. It was current at most the given age before the request, or at any earlier time if the age is `None`.
    Read(Option<Seen>, Option<Duration>),
    /// The put was applied.
    Stored(Stored),
    /// The delete was applied.
    Deleted,
    /// 412: the condition does not hold.
    ConditionFailed,
    /// This attempt was not applied and never will be (503 and similar).
    NotApplied,
    /// The outcome is unknown (504 and similar).
    Unknown,
}

/// One operation, including all of its attempts.
#[derive(Debug)]
struct OpRecord {
    key: String,
    op: StrongOp,
    sent_at: Duration,
    /// Whether any attempt had an unknown outcome.
    is_unknown: bool,
    /// The first definite result, with its time.
    ended: Option<(Duration, StrongResult)>,
    /// The time spans of attempts that got 412 after an unknown outcome. The condition failed then, but the earlier attempt may still be in
    /// flight.
    refusals: Vec<(Duration, Duration)>,
    /// The daemon, start time and result of each attempt.
    tries: Vec<(usize, Duration, StrongResult)>,
}

/// All client operations in strong namespaces.
#[derive(Debug, Default)]
pub struct StrongHistory {
    records: Vec<OpRecord>,
    listed: Vec<(String, Revision, usize)>,
    violations: Vec<String>,
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// Reads that a lease served.
    pub leased_reads: u64,
}

/// The value for a put: its id followed by padding derived from it.
#[must_use]
pub fn value_of(id: StrongId) -> Bytes {
    format!("s{}.{}", id.0, "x".repeat(id.0 % 40)).into()
}

/// The put that wrote `value`.
#[must_use]
pub fn writer_of(value: &[u8]) -> Option<ValueId> {
    let (number, _) = std::str::from_utf8(value).ok()?.strip_prefix('s')?.split_once('.')?;
    let id = StrongId(number.parse().ok()?);
    (value_of(id) == value).then_some(ValueId(id.0 as u64))
}

fn micros(at: Duration) -> Micros {
    u64::try_from(at.as_micros()).unwrap_or(u64::MAX)
}

impl StrongHistory {
    /// Records the start of an operation.
    pub fn begin(&mut self, key: &str, op: StrongOp, at: Duration) -> StrongId {
        let (is_unknown, ended, refusals, tries) = (false, None, Vec::new(), Vec::new());
        self.records.push(OpRecord { key: key.to_owned(), op, sent_at: at, is_unknown, ended, refusals, tries });
        StrongId(self.records.len() - 1)
    }

    /// Records the result of an attempt that began at `sent_at`.
    pub fn end(&mut self, id: StrongId, daemon: usize, sent_at: Duration, now: Duration, result: StrongResult) {
        let record = &mut self.records[id.0];
        record.tries.push((daemon, sent_at, result));
        match (record.ended, result) {
            (_, StrongResult::NotApplied) => {}
            (None, StrongResult::Unknown) => record.is_unknown = true,
            (None, StrongResult::ConditionFailed) if record.is_unknown => record.refusals.push((sent_at, now)),
            (None, result) => {
                record.ended = Some((now, result));
                self.acknowledged += u64::from(matches!(result, StrongResult::Stored(_) | StrongResult::Deleted));
            }
            (Some((_, first)), result) if first == result || result == StrongResult::Unknown => {}
            (Some((_, first)), result) => {
                let text = format!("operation {} of {} returned {first:?}, but its retry {result:?}", id.0, record.key);
                self.violations.push(text);
            }
        }
    }

    /// Records that a listing returned a key.
    pub fn list(&mut self, daemon: usize, key: &str, revision: Revision) {
        self.listed.push((key.to_owned(), revision, daemon));
    }

    /// Every key that any client has used.
    #[must_use]
    pub fn keys(&self) -> BTreeSet<String> {
        self.records.iter().map(|record| record.key.clone()).collect()
    }

    /// Returns a description of each violation.
    #[must_use]
    pub fn check(&self) -> Vec<String> {
        let mut wrong = self.violations.clone();
        for key in self.keys() {
            let (operations, records): (Vec<_>, Vec<_>) = self.operations(&key).into_iter().unzip();
            match linear::check(&operations) {
                Verdict::Linearizable => {}
                Verdict::GaveUp { configurations } => {
                    wrong.push(format!("{key}: not decided after {configurations} configurations of {} operations", operations.len()));
                }
                Verdict::Violated(violation) => {
                    wrong.push(format!("{key} is not linearizable: {violation}"));
                    wrong.extend(self.describe_history(&key, &violation, &operations, &records));
                }
            }
        }
        wrong.extend(self.phantom_listings());
        wrong
    }

    /// A key's operations in the checker's format, each with the index of the record that it comes from.
    fn operations(&self, key: &str) -> Vec<(Operation, usize)> {
        let records = self.records.iter().enumerate().filter(|(_, record)| record.key == key);
        records.flat_map(|(at, record)| record.operations(at).into_iter().map(move |operation| (operation, at))).collect()
    }

    /// Describes the operations that lead up to the violation.
    fn describe_history(&self, key: &str, violation: &Violation, operations: &[Operation], records: &[usize]) -> Vec<String> {
        let at: Vec<usize> = match violation {
            Violation::NobodyWrote(at) | Violation::TwoRevisions { at, .. } | Violation::TwoValues { at, .. } => vec![*at],
            Violation::Stuck { waiting, .. } => waiting.clone(),
        };
        let value = |value: ValueId| usize::try_from(value.0).ok();
        let shown = at.iter().filter_map(|&at| match operations[at].act {
            Act::Read(Some(seen)) => value(seen.value),
            _ => None,
        });
        let there = match violation {
            Violation::Stuck { now: Now::Value(id), .. } => value(*id),
            _ => None,
        };
        let named: BTreeSet<usize> = at.iter().map(|&at| records[at]).chain(shown).chain(there).collect();
        let until = at.iter().map(|&at| operations[at].answered).max().unwrap_or_default();
        let before = |record: &OpRecord| record.key == key && micros(record.sent_at) <= until;
        let result: Vec<_> = self.records.iter().enumerate().filter(|(at, record)| before(record) || named.contains(at)).collect();
        let newest = result.iter().skip(result.len().saturating_sub(REPORTED_OPS_MAX));
        newest.map(|(at, record)| format!("    {}operation {at}: {record}", if named.contains(at) { "* " } else { "" })).collect()
    }

    /// Describes the listed revisions that no write can have produced.
    fn phantom_listings(&self) -> Vec<String> {
        let is_known = |key: &str, revision: Revision| {
            let of_key = || self.records.iter().filter(|record| record.key == key);
            of_key().any(|record| record.revision() == Some(revision)) || of_key().any(|record| record.is_lost_put())
        };
        let unknown = self.listed.iter().filter(|(key, revision, _)| !is_known(key, *revision));
        unknown.map(|(key, revision, daemon)| format!("daemon {daemon} lists {key} with {revision:?}, which no write produced")).collect()
    }
}

impl OpRecord {
    fn revision(&self) -> Option<Revision> {
        match self.ended {
            Some((_, StrongResult::Stored(stored))) => Some(stored.revision),
            Some((_, StrongResult::Read(Some(seen), _))) => Some(seen.revision),
            _ => None,
        }
    }

    fn is_lost_put(&self) -> bool {
        matches!(self.op, StrongOp::Put(_)) && self.ended.is_none() && (self.is_unknown || self.tries.is_empty())
    }

    fn operations(&self, at: usize) -> Vec<Operation> {
        let demand = match self.op {
            StrongOp::Put(demand) | StrongOp::Delete(demand) => demand,
            StrongOp::Read => Demand::Anything,
        };
        let refused = |(sent_at, answered)| Operation { asked: micros(sent_at), answered: micros(answered), act: Act::Refused { demand } };
        let mut operations: Vec<Operation> = self.refusals.iter().copied().map(refused).collect();
        let value = ValueId(at as u64);
        let act = match (self.op, self.ended.map(|(_, result)| result)) {
            (_, Some(StrongResult::ConditionFailed)) => Act::Refused { demand },
            (StrongOp::Read, Some(StrongResult::Read(seen, _))) => Act::Read(seen),
            (StrongOp::Put(_), Some(StrongResult::Stored(stored))) => Act::Put { value, demand, told: Some(stored) },
            (StrongOp::Delete(_), Some(StrongResult::Deleted)) => Act::Delete { demand, told: true },
            (StrongOp::Read, _) => return operations,
            // Every attempt was definitely not applied.
            _ if !self.is_unknown && !self.tries.is_empty() => return operations,
            (StrongOp::Put(_), _) => Act::Put { value, demand, told: None },
            (StrongOp::Delete(_), _) => Act::Delete { demand, told: false },
        };
        let sent_at = match self.ended {
            Some((_, StrongResult::Read(_, Some(age)))) => self.sent_at.saturating_sub(age),
            Some((_, StrongResult::Read(_, None))) => Duration::ZERO,
            _ => self.sent_at,
        };
        let answered = self.ended.map_or(self.sent_at, |(at, _)| at);
        operations.push(Operation { asked: micros(sent_at), answered: micros(answered), act });
        operations
    }
}

impl std::fmt::Display for OpRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}, begun {:.3}", self.op, self.sent_at.as_secs_f64())?;
        for (daemon, sent_at, result) in &self.tries {
            write!(f, "; at daemon {daemon} from {:.3}: {result:?}", sent_at.as_secs_f64())?;
        }
        match self.ended {
            Some((at, _)) => write!(f, "; ended {:.3}", at.as_secs_f64()),
            None => f.write_str("; no definite result"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn put(history: &mut StrongHistory, from: u64, result: &[StrongResult]) -> StrongId {
        let id = history.begin("k", StrongOp::Put(Demand::Anything), at(from));
        for (n, result) in (0..).zip(result) {
            history.end(id, 0, at(from + 10 * n), at(from + 10 * n + 5), *result);
        }
        id
    }

    fn stored(revision: u64, created: bool) -> StrongResult {
        StrongResult::Stored(Stored { revision: Revision(revision), created })
    }

    fn read(history: &mut StrongHistory, from: u64, age: Option<Duration>, shown: Option<(StrongId, u64)>) {
        let id = history.begin("k", StrongOp::Read, at(from));
        let seen = shown.map(|(id, revision)| Seen { value: ValueId(id.0 as u64), revision: Revision(revision) });
        history.end(id, 1, at(from), at(from + 5), StrongResult::Read(seen, age));
    }

    const NEW: Option<Duration> = Some(Duration::ZERO);

    #[test]
    fn q10_a_write_reported_as_not_applied_must_never_be_seen() {
        let mut history = StrongHistory::default();
        let refused = put(&mut history, 0, &[StrongResult::NotApplied, StrongResult::NotApplied]);
        read(&mut history, 100, NEW, None);
        assert_eq!(history.check(), Vec::<String>::new());
        read(&mut history, 200, NEW, Some((refused, 3)));
        assert!(history.check()[0].contains("no write could have stored"), "{:?}", history.check());
    }

    #[test]
    fn q10_a_write_with_an_unknown_outcome_may_or_may_not_be_seen() {
        let mut history = StrongHistory::default();
        let lost = put(&mut history, 0, &[StrongResult::Unknown, StrongResult::NotApplied]);
        read(&mut history, 100, NEW, None);
        read(&mut history, 200, NEW, Some((lost, 3)));
        assert_eq!(history.check(), Vec::<String>::new());
        read(&mut history, 300, NEW, None);
        assert_eq!(history.check().len(), 5, "{:?}", history.check());
    }

    #[test]
    fn q11_a_retry_gets_the_same_result() {
        let mut history = StrongHistory::default();
        let first = put(&mut history, 0, &[StrongResult::Unknown, stored(3, true), stored(3, true), StrongResult::Unknown]);
        read(&mut history, 100, NEW, Some((first, 3)));
        assert_eq!(history.check(), Vec::<String>::new());
        put(&mut history, 200, &[stored(5, false), stored(7, false)]);
        assert!(history.check()[0].contains("its retry"), "{:?}", history.check());
    }

    #[test]
    fn q17_a_copy_may_be_as_old_as_it_says() {
        let history = |age| {
            let mut history = StrongHistory::default();
            let first = put(&mut history, 0, &[stored(3, true)]);
            put(&mut history, 50, &[stored(5, false)]);
            read(&mut history, 100, age, Some((first, 3)));
            history.check().len()
        };
        assert_eq!(history(Some(at(60))), 0);
        assert_eq!(history(None), 0);
        assert!(history(Some(at(40))) > 0);
    }

    #[test]
    fn a_listing_shows_what_was_written() {
        let mut history = StrongHistory::default();
        put(&mut history, 0, &[stored(3, true)]);
        history.list(0, "k", Revision(3));
        assert_eq!(history.check(), Vec::<String>::new());
        history.list(0, "k", Revision(4));
        assert_eq!(history.check().len(), 1);
    }
}
