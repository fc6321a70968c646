//! Rebuilds the cache's index from the heads in its files.

use std::io;
use std::sync::Arc;

use super::eviction::EvictionPolicy;
use super::flush::FlushQueue;
use super::{CacheKeeper, Evictions, STEPS_MIN};
use crate::eventual::cache::Cache;
use crate::eventual::cache::block::{BlockPosition, BlockRecord, FileId, read_heads};
use crate::eventual::cache::directory::CacheDirectory;
use crate::eventual::cache::files::CacheFiles;
use crate::eventual::cache::policies::CachePolicies;
use crate::eventual::layers::RowLayers;
use crate::{Medium, OpenError, StoreOptions};

impl CacheKeeper {
    /// Loads the live records into `cache`, oldest first, and deletes the files that have none. Records that are missing or damaged are
    /// losses (C1).
    pub(crate) fn open(cache: Arc<Cache>, medium: &Medium, layers: &RowLayers, options: &StoreOptions) -> Result<Self, OpenError> {
        let refused = |error: io::Error| medium.refused(&format!("cannot read its cache files: {error}"));
        let directory = CacheDirectory::of(medium);
        let present = directory.list().map_err(refused)?;
        let (files, is_damaged) = CacheFiles::read(directory, Arc::clone(&cache.files), layers, cache.budget_bytes, options.seed)
            .map_err(|error| medium.refused(&error.to_string()))?;
        let policies = Arc::new(CachePolicies::read(layers).map_err(|error| medium.refused(&error.to_string()))?);
        cache.policies.store(Arc::clone(&policies));
        let wanted = files.live.files();
        present.iter().filter(|id| !wanted.contains(id)).for_each(|id| files.delete(*id));
        let mut keeper = Self {
            cache,
            files,
            eviction: EvictionPolicy::new(),
            policies,
            are_policies_saved: true,
            flushes: FlushQueue::new(options.driver),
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
            tracing::warn!(entries = lost, "some cache files are missing, torn or damaged; their entries are misses");
            keeper.cache.meters.cache_damaged.increment(lost);
            keeper.cache.losses.record_unknown();
        }
        keeper.writes = 0;
        keeper.cache.borrow_memory();
        Ok(keeper)
    }

    /// Loads a file up to its first invalid block, and returns that position.
    fn load_file(&mut self, id: FileId, options: &StoreOptions) -> io::Result<BlockPosition> {
        let file = self.files.directory.open(id)?;
        self.files.add(id, Arc::clone(&file));
        let mut at = BlockPosition::start_of(id);
        let mut buffer = Vec::new();
        let length = file.len()?;
        while u64::from(at.offset) < length
            && let Ok((records, next)) = read_heads(&*file, self.files.salt(), at, &mut buffer)
        {
            self.files.add_block(records.iter().map(|record| record.location), next);
            records.iter().for_each(|record| self.load_record(record));
            // The budgets may have been lowered since the last run.
            self.evict((options.wall)(), STEPS_MIN + records.len(), &mut Evictions::default());
            at = next;
        }
        Ok(at)
    }

    fn load_record(&mut self, record: &BlockRecord<'_>) {
        if !self.files.live.is_live(record.location) {
            return;
        }
        let cache = Arc::clone(&self.cache);
        let position = cache.edit(record.slot, |entries| {
            // A key has at most one live record.
            let is_new = entries.position_of(record.name).is_none();
            let position = is_new.then(|| entries.put_flushed(None, record.name, &record.head, record.location))??;
            self.track(record.slot, entries, position);
            Some(position)
        });
        match record.name.namespace().filter(|_| position.is_some()) {
            Some(ns) => cache.namespaces.record_entry(&ns),
            None => self.files.set_live(record.location, false),
        }
    }
}
