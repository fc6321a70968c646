//! A commit's changes to the cache. They are staged, because the commit may still fail, and installed once it has succeeded.

use std::collections::BTreeMap;
use std::sync::Arc;

use isochrone_ident::{Key, Kind, Namespace, Slot, Version};
use isochrone_replica::Record;

use super::CacheKeeper;
use crate::eventual::cache::block::Location;
use crate::eventual::cache::entries::{EntryFlags, FlushedEntry, SlotEntries};
use crate::eventual::cache::files::Stream;
use crate::eventual::cache::policies::CachePolicies;
use crate::eventual::cache::with_own_bytes;
use crate::eventual::layers::RowLayer;
use crate::eventual::memory::BorrowedName;

pub(crate) struct StagedChange {
    slot: Slot,
    ns: Namespace,
    kind: Kind,
    key: Key,
    /// The version of the entry that the commit read. A direct write may replace it before the change is installed.
    base: Option<Version>,
    /// `None` removes the entry.
    pub(crate) record: Option<Record>,
    /// Set once the record is in a cache file.
    written: Option<FlushedEntry>,
}

impl StagedChange {
    pub(crate) fn new((slot, ns, kind, key): (Slot, Namespace, Kind, Key), base: Option<Version>) -> Self {
        Self { slot, ns, kind, key, base, record: None, written: None }
    }

    fn name(&self) -> BorrowedName<'_> {
        BorrowedName::new(&self.ns, self.kind, self.key.as_bytes())
    }

    fn record_to_write(&self, policies: &CachePolicies) -> Option<&Record> {
        if policies.of(self.name().ns).is_memory_only { None } else { self.record.as_ref() }
    }

    fn bytes(&self) -> usize {
        self.key.as_bytes().len() + self.record.as_ref().map_or(0, Record::bytes)
    }
}

/// By row key.
pub(crate) type StagedChanges = BTreeMap<Vec<u8>, StagedChange>;

impl CacheKeeper {
    /// Whether the cache has changes that the next WAL frame must save.
    pub(crate) fn needs_frame(&self) -> bool {
        !self.committed.is_empty() || !self.files.live.is_saved() || !self.are_policies_saved
    }

    /// The size of the records that [`Self::prepare_frame`] would write.
    pub(crate) fn unsynced_bytes(&self, staged: &StagedChanges) -> usize {
        self.committed_bytes + staged.values().map(StagedChange::bytes).sum::<usize>()
    }

    /// Writes and syncs the records of this commit, and of earlier ones that had no frame. Returns the rows that the frame must include.
    /// A record that cannot be written is installed as a dirty entry.
    pub(crate) fn prepare_frame(&mut self, staged: &mut StagedChanges) -> RowLayer {
        self.flush_committed();
        let mut in_block = Vec::new();
        let mut planned = Vec::new();
        for change in staged.values_mut() {
            let entries = self.cache.lock(change.slot);
            let outdated = entries.position_of(change.name()).and_then(|position| entries.location_at(position));
            drop(entries);
            planned.extend(outdated.map(|location| (location, false)));
            if let Some(record) = change.record_to_write(&self.policies) {
                self.files.block.push(change.slot, change.name(), record);
                in_block.push(change);
            }
            if self.files.is_block_full() {
                self.write_staged(&mut in_block, &mut planned);
            }
        }
        self.write_staged(&mut in_block, &mut planned);
        self.files.take_sync_job(Stream::Committed).run();
        self.unsaved_rows(&planned)
    }

    /// Writes the block, which has the records of `changes`.
    fn write_staged(&mut self, changes: &mut Vec<&mut StagedChange>, planned: &mut Vec<(Location, bool)>) {
        let written = self.files.append(Stream::Committed).inspect_err(|error| self.failures.record(error));
        for (change, (head, location)) in changes.drain(..).zip(written.unwrap_or_default()) {
            change.written = Some(FlushedEntry::new(head, location));
            planned.push((location, true));
        }
    }

    /// Returns the rows that a checkpoint must include, because it has the other rows of commits that had no frame.
    pub(crate) fn prepare_checkpoint(&mut self) -> RowLayer {
        self.flush_committed();
        self.files.take_sync_job(Stream::Committed).run();
        self.unsaved_rows(&[])
    }

    fn unsaved_rows(&self, planned: &[(Location, bool)]) -> RowLayer {
        let mut rows = self.files.unsaved_rows(planned);
        if !self.are_policies_saved {
            self.policies.write_row(&mut rows);
        }
        rows
    }

    /// Makes the changes visible. `publish_rows` does that for the tables. A key that moves between the two is always in one of them.
    pub(crate) fn install(&mut self, staged: &StagedChanges, has_frame: bool, publish_rows: impl FnOnce()) {
        let cache = Arc::clone(&self.cache);
        for change in staged.values() {
            self.journal_bases.retain(|base| base.ticket.slot != change.slot);
            let Some(record) = &change.record else { continue };
            cache.namespaces.record_entry(&change.ns);
            cache.edit(change.slot, |entries| self.install_record(entries, change, record));
        }
        publish_rows();
        for change in staged.values() {
            match change.record {
                Some(_) => cache.namespaces.reopen(&change.ns),
                None => cache.edit(change.slot, |entries| self.install_removal(entries, change)),
            }
        }
        if has_frame {
            self.files.mark_saved();
            self.are_policies_saved = true;
            self.has_new_frame = true;
        }
    }

    fn install_record(&mut self, entries: &mut SlotEntries, change: &StagedChange, record: &Record) {
        let name = change.name();
        let held = entries.position_of(name);
        let is_overwritten = entries.intact(name).is_some_and(|position| Some(entries.version_at(position)) != change.base);
        if let Some(outdated) = held.and_then(|position| entries.location_at(position)) {
            self.files.set_live(outdated, false);
        }
        if let Some(written) = &change.written {
            self.files.set_live(written.location, true);
        }
        self.cache.memory.invalidate(name);
        if is_overwritten && let Some(position) = held {
            if let Some(merged) = self.cache.merge_with_held(change.slot, entries, held, record, None) {
                entries.put_dirty(held, name, &merged.record);
            }
            // The direct write is pending, and its registration kills this record.
            entries.replace_outdated(position, change.written.clone());
            return;
        }
        self.cache.count_if_eviction(entries, held, record);
        let position = match &change.written {
            Some(written) => entries.put_flushed(held, name, written),
            None => entries.put_dirty(held, name, &with_own_bytes(record)),
        };
        let Some(position) = position else { return };
        entries.state_mut(position).set_type(record);
        self.track(change.slot, entries, position);
        let must_flush = change.written.is_none() && !entries.has(position, EntryFlags::MEMORY_ONLY);
        if must_flush && !entries.state_mut(position).flags.set(EntryFlags::COMMITTED, true) {
            self.committed.push(entries.ticket(change.slot, position));
            self.committed_bytes += change.bytes();
        }
    }

    fn install_removal(&mut self, entries: &mut SlotEntries, change: &StagedChange) {
        let Some(position) = entries.position_of(change.name()) else { return };
        if Some(entries.version_at(position)) == change.base || !entries.has(position, EntryFlags::NEW) {
            entries.keep_uses(position);
            self.remove_entry(entries, position);
        } else if let Some(outdated) = entries.replace_outdated(position, None) {
            self.files.set_live(outdated, false);
        }
    }
}
