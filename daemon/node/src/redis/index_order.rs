//! Orders a batch's writes at several homes, so that an entry is stored before a set lists it (C5).
//!
//! Applications write an entry and add its key to an index, such as a tag's set. If the addition ran first, a client could read the index
//! and delete the entry before it is written. The entry would survive, and no index would list it.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_ident::{Key, NodeId};
use isochrone_redis::internal::Property;
use isochrone_redis::{Effect, Entry, Value};

use super::RedisPath;
use super::shape::{BatchShape, command_of};
use crate::options::Mutation;

/// What one home's part of a transaction writes. Parts commit in this order. An entry is a string or a hash. Reads, removals and deadlines
/// do not count, so a part that also removes a key from its old tag still commits last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Writes {
    Entries,
    Both,
    Indexes,
}

impl Writes {
    const fn new(has_entry: bool, has_index: bool) -> Self {
        match (has_entry, has_index) {
            (_, false) => Self::Entries,
            (true, true) => Self::Both,
            (false, true) => Self::Indexes,
        }
    }

    pub(super) fn of_commands(commands: &[Vec<Bytes>]) -> Self {
        let has_any = |property| commands.iter().any(|command| has_property(command, property));
        Self::new(has_any(Property::WritesEntry), has_any(Property::AddsToIndex))
    }

    pub(super) fn of_effects<'a>(effects: impl Iterator<Item = &'a Effect>) -> Self {
        let mut has_entry = false;
        let mut has_index = false;
        for effect in effects {
            match effect {
                Effect::Replace(Entry { value: Value::String(_) | Value::Hash(_), .. }) | Effect::SetField { .. } => has_entry = true,
                Effect::Replace(_) | Effect::AddMember(_) | Effect::SetScore { .. } | Effect::IncrementScore { .. } => has_index = true,
                _ => {}
            }
        }
        Self::new(has_entry, has_index)
    }
}

fn has_property(command: &[Bytes], property: Property) -> bool {
    command_of(command).is_some_and(|command| command.has(property))
}

/// Chooses which commands of a pipeline must wait for the next round. The commands of one round run at their homes concurrently.
#[derive(Default)]
pub(super) struct PipelineRound {
    has_entry: bool,
    indexes: BTreeSet<Key>,
    deferred: BTreeSet<Key>,
}

impl PipelineRound {
    /// Call it for each command, in order. The commands of one key keep their order.
    pub(super) fn defers(&mut self, command: &[Bytes], shape: &BatchShape) -> bool {
        let adds_member = has_property(command, Property::AddsToIndex);
        if (adds_member && self.has_entry) || shape.keys.iter().any(|key| self.deferred.contains(key)) {
            self.deferred.extend(shape.keys.iter().cloned());
            return true;
        }
        if adds_member {
            self.indexes.extend(shape.keys.iter().cloned());
        } else if shape.may_write && !shape.keys.iter().all(|key| self.indexes.contains(key)) {
            self.has_entry = true;
        }
        false
    }
}

impl RedisPath {
    pub(super) fn orders_indexes(&self) -> bool {
        !self.local.options.has_planted_bug(Mutation::IndexBeforeEntry)
    }

    /// Commits each home's commands, and returns the results in the order of `parts`. Parts that write the same kinds run concurrently.
    pub(super) async fn commit_parts<F: Future>(
        &self,
        parts: Vec<(NodeId, Vec<Vec<Bytes>>)>,
        commit: impl Fn(NodeId, Vec<Vec<Bytes>>) -> F,
    ) -> Vec<F::Output> {
        let mut stages = [Vec::new(), Vec::new(), Vec::new()];
        for (position, (home, commands)) in parts.into_iter().enumerate() {
            let writes = if self.orders_indexes() { Writes::of_commands(&commands) } else { Writes::Entries };
            let committed = commit(home, commands);
            stages[writes as usize].push(async move { (position, committed.await) });
        }
        let mut results = Vec::new();
        for stage in stages {
            results.extend(join_all(stage).await);
        }
        results.sort_by_key(|(position, _)| *position);
        results.into_iter().map(|(_, result)| result).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn commands(text: &'static str) -> Vec<Vec<Bytes>> {
        text.split("; ").map(|command| command.split(' ').map(Bytes::from).collect()).collect()
    }

    fn deferred(text: &'static str) -> Vec<usize> {
        let mut round = PipelineRound::default();
        let defers = |(position, command): (usize, &Vec<Bytes>)| round.defers(command, &BatchShape::of([command], &[])).then_some(position);
        commands(text).iter().enumerate().filter_map(defers).collect()
    }

    #[test]
    fn c5_a_part_that_adds_to_an_index_and_writes_no_entry_commits_last() {
        let parts = ["HSET entry a 1; EXPIRE entry 9", "SET entry 1; sadd tag entry", "GET other; SREM old entry; ZADD tag 1 entry"];
        assert_eq!(parts.map(|part| Writes::of_commands(&commands(part))), [Writes::Entries, Writes::Both, Writes::Indexes]);
    }

    #[test]
    fn c5_a_pipeline_defers_additions_after_an_entry_and_the_later_commands_of_their_keys() {
        assert_eq!(deferred("SET a 1; SADD tag a; SET b 1; SADD tag b; SCARD tag; GET a"), [1, 3, 4]);
        assert_eq!(deferred("GET a; SADD one a; EXPIRE one 9; SADD two a; EXPIRE two 9"), [0; 0]);
    }
}
