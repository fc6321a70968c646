//! Rebuilds the cache's index from the heads in its files.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use isochrone_ident::Slot;

use super::flush::BackgroundSync;
use super::flush_queue::FlushQueue;
use super::full_disk::WriteFailures;
use super::queues::EvictionQueues;
use super::{CacheKeeper, Evictions};
use crate::eventual::cache::Cache;
use crate::eventual::cache::block::{BlockPosition, BlockRecord, EntryHead, FileId, Location, read_heads};
use crate::eventual::cache::entries::{EntryFlags, FlushedEntry, Ticket};
use crate::eventual::cache::files::CacheFiles;
use crate::eventual::cache::policies::CachePolicies;
use crate::eventual::cache::spilled_rows::SpillTotals;
use crate::eventual::cache::touch::Touch;
use crate::eventual::layers::RowLayers;
use crate::eventual::memory::BorrowedName;
use crate::{Medium, OpenError, StoreOptions};

/// A batch ends at either size.
const BATCH_RECORDS: usize = 1 << 17;
const BATCH_NAME_BYTES: usize = 8 << 20;

/// The live records of several blocks.
#[derive(Default)]
struct LoadBatch {
    records: Vec<LoadedRecord>,
    names: Vec<u8>,
}

struct LoadedRecord {
    slot: Slot,
    /// Ranges of [`LoadBatch::names`].
    ns: Range<usize>,
    key: Range<usize>,
    kind: u8,
    head: EntryHead,
    location: Location,
}

impl LoadBatch {
    fn push(&mut self, record: &BlockRecord<'_>) {
        let BlockRecord { slot, name, head, location } = *record;
        let [ns, key] = [name.ns, name.key].map(|part| {
            self.names.extend_from_slice(part);
            self.names.len() - part.len()..self.names.len()
        });
        self.records.push(LoadedRecord { slot, ns, key, kind: name.kind, head, location });
    }

    fn get(&self, index: usize) -> BlockRecord<'_> {
        let LoadedRecord { slot, ref ns, ref key, kind, head, location } = self.records[index];
        BlockRecord { slot, name: BorrowedName { ns: &self.names[ns.clone()], kind, key: &self.names[key.clone()] }, head, location }
    }
}

impl CacheKeeper {
    /// Loads the live records into `cache`, oldest first, and deletes the files that have none. Records that are missing or damaged are
    /// a loss (C10).
    pub(crate) fn open(
        cache: Arc<Cache>,
        medium: &Medium,
        margin_bytes: u64,
        layers: &RowLayers,
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let refused = |error: io::Error| medium.refused(&format!("cannot read its cache files: {error}"));
        let (files, is_damaged) =
            CacheFiles::read(medium, margin_bytes, Arc::clone(&cache.files), layers, cache.budget_bytes, options.seed)
                .map_err(|error| medium.refused(&error.to_string()))?;
        let policies = Arc::new(CachePolicies::read(layers).map_err(|error| medium.refused(&error.to_string()))?);
        cache.policies.store(Arc::clone(&policies));
        let spilled = SpillTotals::read(layers).map_err(|error| medium.refused(&error.to_string()))?;
        cache.spill_index.load(layers).map_err(|error| medium.refused(&error.to_string()))?;
        cache.spill.spill_through(spilled.latest);
        cache.spill.forget_all_through(spilled.forgotten_through);
        cache.meters.cache_spilled_bytes.set(spilled.bytes as f64);
        let present = files.directory.list().map_err(refused)?;
        let wanted = files.live.files();
        for id in present.iter().filter(|id| !wanted.contains(id)) {
            files.delete(*id);
        }
        let mut keeper = Self {
            cache,
            files,
            queues: EvictionQueues::new(),
            conditions: None,
            is_in_burst: false,
            name_bytes: Vec::new(),
            unlogged: Vec::new(),
            eviction_version: None,
            tombstones: VecDeque::new(),
            to_spill: Vec::new(),
            spilling_cost: 0,
            evicted: Evictions::default(),
            failures: WriteFailures::new(options.full_retry),
            policies,
            are_policies_saved: true,
            flushes: FlushQueue::default(),
            journal_bases: Vec::new(),
            sync: BackgroundSync::new(options.driver),
            committed: Vec::new(),
            committed_bytes: 0,
            compaction: None,
            compacted_after: 0,
            has_new_frame: false,
            writes: 0,
        };
        let mut lost = 0;
        for id in wanted {
            let mut end = BlockPosition::start_of(id);
            if present.contains(&id) {
                end = keeper.load_file(id, options).map_err(refused)?;
            }
            lost += keeper.files.live.clear_from(id, end.ordinal);
        }
        if lost > 0 || is_damaged {
            tracing::warn!(entries = lost, "some cache files are missing, torn or damaged; this daemon has lost their entries");
            keeper.cache.meters.cache_damaged.increment(lost);
            keeper.cache.losses.record();
        }
        keeper.cache.borrow_memory();
        Ok(keeper)
    }

    /// Loads a file up to its first invalid block, and returns that position.
    fn load_file(&mut self, id: FileId, options: &StoreOptions) -> io::Result<BlockPosition> {
        let file = self.files.directory.open(id)?;
        self.files.add(id, Arc::clone(&file));
        let mut at = BlockPosition::start_of(id);
        let mut buffer = Vec::new();
        let mut batch = LoadBatch::default();
        let length = file.len()?;
        while u64::from(at.offset) < length
            && let Ok((records, next)) = read_heads(&*file, self.files.salt(), at, &mut buffer)
        {
            self.files.add_block(records.iter().map(|record| record.location), next);
            records.iter().filter(|record| self.files.live.is_live(record.location)).for_each(|record| batch.push(record));
            if batch.records.len() >= BATCH_RECORDS || batch.names.len() >= BATCH_NAME_BYTES {
                self.load_batch(&std::mem::take(&mut batch), options);
            }
            at = next;
        }
        self.load_batch(&batch, options);
        Ok(at)
    }

    /// Inserts the records slot by slot, so that a slot's entries stay in the processor's cache. They are queued in the order of writing.
    fn load_batch(&mut self, batch: &LoadBatch, options: &StoreOptions) {
        let mut by_slot: Vec<(Slot, usize)> = batch.records.iter().map(|record| record.slot).zip(0..).collect();
        by_slot.sort_unstable();
        let mut tickets = vec![None; by_slot.len()];
        for (_, index) in by_slot {
            tickets[index] = self.load_record(&batch.get(index));
        }
        tickets.into_iter().flatten().for_each(|ticket| self.queues.push_loaded(ticket));
        // The budgets may have been lowered since the last run.
        self.evict((options.wall)(), 2 * batch.records.len());
        self.take_evictions();
    }

    /// Returns the entry's ticket, unless it is pinned.
    fn load_record(&mut self, record: &BlockRecord<'_>) -> Option<Ticket> {
        let BlockRecord { slot, name, head, location } = *record;
        let touch = self.files.live.touches.take_unloaded(location.id());
        let head = if touch.is_empty() { Some(head) } else { Touch::decode(&touch).map(|touch| touch.head) };
        let flushed = head.map(|head| FlushedEntry { head, location, touch: touch.into() });
        if let Some(ns) = name.namespace() {
            self.cache.namespaces.record_entry(&ns);
        }
        Arc::clone(&self.cache).edit(slot, |entries| {
            // A key has at most one live record.
            let position = match &flushed {
                Some(flushed) if entries.position_of(name).is_none() => entries.put_flushed(None, name, flushed),
                _ => None,
            };
            let Some(position) = position else {
                self.files.set_live(location, false);
                return None;
            };
            if self.files.live.journals.has_unloaded(location.id()) && self.replay_journal(slot, entries, position).is_none() {
                entries.remove(position);
                self.files.set_live(location, false);
                self.cache.losses.record();
                return None;
            }
            entries.apply_policy(position, self.policies.of(name.ns));
            if entries.has(position, EntryFlags::DELETED) {
                self.queue_tombstone(slot, entries, position);
                return None;
            }
            self.queues.register(slot, entries.state_mut(position)).then(|| entries.ticket(slot, position))
        })
    }
}
