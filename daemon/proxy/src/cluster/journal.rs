//! The version vector of applied purges, and a journal of recent purges for peers that missed them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use isochrone_ident::StoreId;
use serde::{Deserialize, Serialize};

use super::wire::PurgeEntry;
use crate::cache::PurgeWhat;

/// A heartbeat response ends with the purge that exceeds this size.
const BATCH_BYTES: usize = 256 << 10;

/// A version vector: for each accepting daemon, the number up to which its purges are applied. It only grows.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PurgeVector(BTreeMap<StoreId, u64>);

impl PurgeVector {
    pub(super) fn of(&self, source: StoreId) -> u64 {
        self.0.get(&source).copied().unwrap_or_default()
    }

    pub(super) fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|(source, number)| self.of(*source) >= *number)
    }

    pub(super) fn join(&mut self, other: &Self) {
        for (source, number) in &other.0 {
            self.0.insert(*source, self.of(*source).max(*number));
        }
    }
}

/// The most recent purges of all daemons, in memory.
pub(super) struct PurgeJournal {
    pub(super) applied: PurgeVector,
    entries: BTreeMap<StoreId, VecDeque<Arc<PurgeEntry>>>,
    /// The accepting daemon of each entry, in eviction order.
    sources: VecDeque<StoreId>,
    bytes: usize,
    bytes_max: usize,
}

impl PurgeJournal {
    pub(super) fn new(applied: PurgeVector, bytes_max: usize) -> Self {
        Self { applied, entries: BTreeMap::new(), sources: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Appends a purge. It must be newer than all others from the same daemon.
    pub(super) fn add(&mut self, entry: Arc<PurgeEntry>) {
        self.applied.0.insert(entry.source, entry.number);
        self.bytes += weight(&entry);
        self.sources.push_back(entry.source);
        self.entries.entry(entry.source).or_default().push_back(entry);
        while self.bytes > self.bytes_max
            && let Some(source) = self.sources.pop_front()
        {
            self.bytes -= self.entries.get_mut(&source).and_then(VecDeque::pop_front).map_or(0, |oldest| weight(&oldest));
        }
    }

    /// Returns one batch of the purges that `known` lacks, and whether the batch holds all of them.
    pub(super) fn after(&self, known: &PurgeVector) -> (Vec<Arc<PurgeEntry>>, bool) {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (source, entries) in &self.entries {
            for entry in entries.range(entries.partition_point(|entry| entry.number <= known.of(*source))..) {
                if bytes > BATCH_BYTES {
                    return (batch, false);
                }
                bytes += weight(entry);
                batch.push(entry.clone());
            }
        }
        (batch, true)
    }
}

/// The approximate memory size of an entry.
fn weight(entry: &PurgeEntry) -> usize {
    let batch = &entry.batch;
    let texts = batch.targets.iter().map(|what| match what {
        PurgeWhat::Url(text) | PurgeWhat::Prefix(text) | PurgeWhat::Host(text) | PurgeWhat::Tag(text) => text.len(),
        PurgeWhat::All(_) => 0,
    });
    let pattern = batch.pattern.as_ref().map_or(0, |pattern| pattern.host.len() + pattern.path.len() + pattern.content_type.len());
    size_of::<(PurgeEntry, StoreId)>() + size_of_val(&*batch.targets) + size_of_val(&*batch.origins) + texts.sum::<usize>() + pattern
}
