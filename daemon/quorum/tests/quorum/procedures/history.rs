//! Whether transactions can have been carried out one after the other, in an order that agrees with the times at which they were asked and answered: no cycle in the
//! graph of who must come before whom (Adya, "Weak Consistency", 1999, chapter 4; Papadimitriou 1979).

use std::collections::{BTreeMap, BTreeSet};

use isochrone_quorum::{Content, KeyName};

use crate::procedures::world::Version;

/// The number that a value is; no two writes of a history write the same.
pub(crate) type ValueId = u64;

/// A transaction, a read or a write, as its client knows it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Record {
    pub(crate) asked: u64,
    /// `None`: it is not known how it ended.
    pub(crate) answered: Option<u64>,
    /// What it was shown. Absent keys are left out: there is no saying which absence it was.
    pub(crate) reads: BTreeMap<KeyName, ValueId>,
    /// What it may write: one of these as a whole, or nothing. Once it is answered, what it says that it wrote comes first.
    pub(crate) writes: Vec<BTreeMap<KeyName, ValueId>>,
}

pub(crate) fn value_of(content: &Content) -> Option<ValueId> {
    let Content::Live(value) = content else { return None };
    value.bytes.as_ref().try_into().ok().map(u64::from_be_bytes)
}

/// Which values each key had, in order.
fn chains(versions: &[Version]) -> BTreeMap<KeyName, Vec<ValueId>> {
    let mut chains: BTreeMap<KeyName, Vec<ValueId>> = BTreeMap::new();
    for version in versions {
        chains.entry(version.key.clone()).or_default().extend(value_of(&version.envelope.content));
    }
    chains
}

/// # Errors
/// What is wrong, in words.
pub(crate) fn check(records: &[Record], versions: &[Version]) -> Result<(), String> {
    let chains = chains(versions);
    let mut writers: BTreeMap<(&KeyName, ValueId), usize> = BTreeMap::new();
    for (number, record) in records.iter().enumerate() {
        is_whole(record, &chains)?;
        writers.extend(record.writes.iter().flatten().map(|(key, &value)| ((key, value), number)));
    }
    let mut after = vec![BTreeSet::new(); records.len()];
    for (key, chain) in &chains {
        if chain.iter().collect::<BTreeSet<_>>().len() != chain.len() {
            return Err(format!("{key:?} was written twice by one request: {chain:?}"));
        }
        for pair in chain.windows(2) {
            if let (Some(&first), Some(&second)) = (writers.get(&(key, pair[0])), writers.get(&(key, pair[1]))) {
                after[first].insert(second);
            }
        }
    }
    for (number, record) in records.iter().enumerate() {
        for (key, value) in &record.reads {
            let chain = chains.get(key).map_or(&[][..], Vec::as_slice);
            let Some(place) = chain.iter().position(|held| held == value) else {
                return Err(format!("{key:?} never was {value}, which {record:?} was shown"));
            };
            let writer = |at: usize| chain.get(at).and_then(|value| writers.get(&(key, *value))).copied();
            after_unless_same(&mut after, writer(place), Some(number));
            after_unless_same(&mut after, Some(number), writer(place + 1));
        }
        let later = records.iter().enumerate().filter(|(_, later)| record.answered.is_some_and(|answered| answered < later.asked));
        after[number].extend(later.map(|(later, _)| later));
    }
    match cycle(&after) {
        Some(cycle) => Err(format!("no order: {:#?}", cycle.into_iter().map(|number| &records[number]).collect::<Vec<_>>())),
        None => Ok(()),
    }
}

/// All that it says that it wrote is there, and nothing else; of one without an answer all of one branch, or nothing.
fn is_whole(record: &Record, chains: &BTreeMap<KeyName, Vec<ValueId>>) -> Result<(), String> {
    let applied = |(key, value): &(&KeyName, &ValueId)| chains.get(*key).is_some_and(|chain| chain.contains(value));
    let there: Vec<(usize, usize)> = record.writes.iter().map(|branch| (branch.iter().filter(applied).count(), branch.len())).collect();
    let some = there.iter().filter(|(count, _)| *count > 0).count();
    let is_partial = there.iter().any(|&(count, all)| count > 0 && count < all);
    let is_missing = record.answered.is_some() && there.first().is_some_and(|(count, all)| count < all);
    let is_other = record.answered.is_some() && there.iter().skip(1).any(|(count, _)| *count > 0);
    if some > 1 || is_partial || is_missing || is_other {
        return Err(format!("of the writes of {record:?} these are there: {there:?}"));
    }
    Ok(())
}

fn after_unless_same(after: &mut [BTreeSet<usize>], first: Option<usize>, second: Option<usize>) {
    if let (Some(first), Some(second)) = (first, second)
        && first != second
    {
        after[first].insert(second);
    }
}

/// Some that must each come before the next, and the last before the first.
fn cycle(after: &[BTreeSet<usize>]) -> Option<Vec<usize>> {
    /// 0: not seen; 1: on the path; 2: done.
    fn visit(at: usize, after: &[BTreeSet<usize>], seen: &mut [u8], path: &mut Vec<usize>) -> Option<Vec<usize>> {
        seen[at] = 1;
        path.push(at);
        for &next in &after[at] {
            if seen[next] == 1 {
                let from = path.iter().position(|on| *on == next).unwrap_or(0);
                return Some(path[from..].to_vec());
            }
            if seen[next] == 0
                && let Some(cycle) = visit(next, after, seen, path)
            {
                return Some(cycle);
            }
        }
        path.pop();
        seen[at] = 2;
        None
    }
    let (mut seen, mut path) = (vec![0; after.len()], Vec::new());
    (0..after.len()).find_map(|from| if seen[from] == 0 { visit(from, after, &mut seen, &mut path) } else { None })
}
