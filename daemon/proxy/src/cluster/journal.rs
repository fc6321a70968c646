//! The version vector of applied purges, and a journal of recent purges for peers that missed them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use isochrone_ident::StoreId;
use serde::{Deserialize, Serialize};

use super::wire::{PurgeEntry, decode};
use crate::cache::PurgeWhat;

/// A heartbeat response ends with the purge that exceeds this size.
const BATCH_BYTES: usize = 256 << 10;
/// Bounds one write of the journal to disk.
const BATCHES_MAX: usize = 16;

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

    /// The part of this vector for one daemon.
    pub(super) fn only(&self, source: StoreId) -> Self {
        Self(BTreeMap::from([(source, self.of(source))]))
    }

    /// The part of this vector for the daemons of which `other` has later purges.
    pub(super) fn behind(&self, other: &Self) -> Self {
        Self(
            other.0.iter().filter(|(source, number)| self.of(**source) < **number).map(|(source, _)| (*source, self.of(*source))).collect(),
        )
    }
}

/// A point in the history of one cache's vector, so that a heartbeat can carry only what has changed since.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JournalCursor {
    /// Identifies the process. It is never 0.
    run: u32,
    /// The number of changes to the vector in that run.
    changes: u64,
}

/// The most recent purges of all daemons.
pub(super) struct PurgeJournal {
    pub(super) applied: PurgeVector,
    pub(super) cursor: JournalCursor,
    /// For each daemon in `applied`, the count of changes when its number last changed. Absent if that was before this run.
    changed_at: BTreeMap<StoreId, u64>,
    entries: BTreeMap<StoreId, VecDeque<Arc<PurgeEntry>>>,
    /// The accepting daemon of each entry, in eviction order.
    sources: VecDeque<StoreId>,
    bytes: usize,
    bytes_max: usize,
}

impl PurgeJournal {
    /// The journal of a cache that has applied these purges. Each segment is an encoded batch of [`PurgeJournal::batches_after`].
    pub(super) fn restore(applied: PurgeVector, segments: &[Bytes], bytes_max: usize, run: u32) -> Self {
        let (cursor, changed_at) = (JournalCursor { run: run.max(1), changes: 0 }, BTreeMap::new());
        let mut journal = Self {
            applied: PurgeVector::default(),
            cursor,
            changed_at,
            entries: BTreeMap::new(),
            sources: VecDeque::new(),
            bytes: 0,
            bytes_max,
        };
        for entry in segments.iter().filter_map(|segment| decode::<Vec<Arc<PurgeEntry>>>(segment)).flatten() {
            if entry.number > journal.applied.of(entry.source) && entry.number <= applied.of(entry.source) {
                journal.add(entry);
            }
        }
        Self { applied, ..journal }
    }

    /// The purges that `known` lacks, in at most [`BATCHES_MAX`] batches.
    pub(super) fn batches_after(&self, mut known: PurgeVector) -> Vec<Vec<Arc<PurgeEntry>>> {
        let next = || {
            let (batch, _) = self.after(&known);
            known.0.extend(batch.iter().map(|entry| (entry.source, entry.number)));
            (!batch.is_empty()).then_some(batch)
        };
        std::iter::from_fn(next).take(BATCHES_MAX).collect()
    }

    fn advance(&mut self, source: StoreId, number: u64) {
        self.applied.0.insert(source, number);
        self.cursor.changes += 1;
        self.changed_at.insert(source, self.cursor.changes);
    }

    /// Counts all purges up to `reach` as applied.
    pub(super) fn skip_to(&mut self, reach: &PurgeVector) {
        self.applied.behind(reach).0.into_keys().for_each(|source| self.advance(source, reach.of(source)));
    }

    /// The part of the vector that has changed since `cursor`.
    pub(super) fn changes_since(&self, cursor: JournalCursor) -> PurgeVector {
        if cursor.run != self.cursor.run {
            return self.applied.clone();
        }
        let changed = self.changed_at.iter().take_while(|_| cursor != self.cursor).filter(|(_, at)| **at > cursor.changes);
        PurgeVector(changed.map(|(source, _)| (*source, self.applied.of(*source))).collect())
    }

    /// Appends a purge. It must be newer than all others from the same daemon.
    pub(super) fn add(&mut self, entry: Arc<PurgeEntry>) {
        self.advance(entry.source, entry.number);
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
        self.after_of(known, self.entries.keys())
    }

    /// Like [`PurgeJournal::after`], for only the daemons that `known` lists.
    pub(super) fn after_listed(&self, known: &PurgeVector) -> (Vec<Arc<PurgeEntry>>, bool) {
        self.after_of(known, known.0.keys())
    }

    fn after_of<'a>(&self, known: &PurgeVector, sources: impl Iterator<Item = &'a StoreId>) -> (Vec<Arc<PurgeEntry>>, bool) {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for (source, entries) in sources.filter_map(|source| self.entries.get_key_value(source)) {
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
