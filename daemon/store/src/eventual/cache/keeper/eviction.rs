//! Eviction: when the next entry of the [queues](super::queues) goes, and what it leaves behind (C2, E11).
//!
//! All replicas have the same keys and hear of the same uses, so their queues are alike. Each starts a little below its budget, where it
//! evicts only the keys that it decides for, and *condemns* the others. It evicts those too if they are still there when it is full.

use std::sync::Arc;

use isochrone_ident::{Kind, Slot, Version, WallMicros};
use isochrone_replica::internal::{REMOTE_BYTES_MIN, eviction, remote_string, without_bytes, without_contents};
use isochrone_replica::{Record, is_object_version};

use super::CacheKeeper;
use super::queues::Candidate;
use crate::Changed;
use crate::eventual::cache::entries::{EntryFlags, SlotEntries, Ticket, second_of};
use crate::eventual::cache::{ClaimedValue, ClaimedWrite, EvictionForm, KeyRole, PendingWrite};
use crate::eventual::cached_read::PREFETCH_KEYS;
use crate::eventual::job::CommitListener;

/// The fullness at which a replica begins to evict.
const EARLY_FULLNESS: f64 = 1.0 - 1.0 / 32.0;
/// It does so in bursts of this much, whose evictions share their commits and packets.
const BURST_FULLNESS: f64 = 1.0 / 256.0;
/// The fullness up to which a starting daemon waits.
const STARTING_FULLNESS_MAX: f64 = 1.0 + 1.0 / 8.0;

/// What was evicted without a log entry.
#[derive(Default)]
pub(crate) struct Evictions {
    pub(crate) expired: Vec<Changed>,
    pub(crate) others: Vec<Changed>,
    pub(crate) without_bytes: Vec<Changed>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pressure {
    Early,
    Full,
}

impl CacheKeeper {
    pub(super) fn form(&self) -> Option<EvictionForm> {
        Some(self.conditions.as_ref()?.form)
    }

    /// `None` unless an entry must be evicted, and one can be.
    fn pressure(&self) -> Option<Pressure> {
        let usage = self.cache.usage();
        if usage.cost <= usage.pinned_cost {
            return None;
        }
        let fullness = self.cache.fullness();
        let without = |cost: u64| fullness * (1.0 - (cost + self.spilling_cost) as f64 / usage.cost as f64);
        if self.conditions.as_ref().is_none_or(|conditions| conditions.is_starting) {
            return (without(0) > STARTING_FULLNESS_MAX).then_some(Pressure::Full);
        } else if without(0) > 1.0 {
            return Some(Pressure::Full);
        }
        let fullness_max = if self.is_in_burst { EARLY_FULLNESS - BURST_FULLNESS } else { EARLY_FULLNESS };
        (self.form() == Some(EvictionForm::Record) && without(usage.condemned_cost) > fullness_max).then_some(Pressure::Early)
    }

    /// Examines candidates while the cache is too full. Returns whether `steps` were too few.
    pub(super) fn evict(&mut self, now: WallMicros, steps: usize) -> bool {
        let cache = Arc::clone(&self.cache);
        let now = second_of(now);
        if self.conditions.as_ref().is_some_and(|conditions| conditions.partitioned_since.is_none()) {
            self.queues.release_spared();
        }
        for step in 0..steps {
            let pressure = self.pressure();
            self.is_in_burst = pressure.is_some();
            let Some(pressure) = pressure else { return false };
            if step.is_multiple_of(PREFETCH_KEYS) {
                self.queues.prefetch(&cache);
            }
            let Some((ticket, candidate)) = self.queues.next(&cache, now, pressure == Pressure::Full) else { return false };
            cache.edit(ticket.slot, |entries| {
                let Some(position) = entries.redeem(ticket) else { return };
                let has_expired = entries.states()[position].deadline < now;
                let goes = match candidate {
                    Candidate::Expired => has_expired && !entries.has(position, EntryFlags::NEW),
                    _ => self.examine(ticket, candidate, pressure, entries, position),
                };
                if goes {
                    self.evict_entry(ticket.slot, entries, position, has_expired);
                }
            });
        }
        true
    }

    fn role_at(&self, slot: Slot, entries: &SlotEntries, position: usize) -> KeyRole {
        if let (Some(host), Some(conditions)) = (self.cache.host.get(), &self.conditions)
            && conditions.form != EvictionForm::Silent
            && let Some(ns) = entries.name_at(position).namespace()
        {
            return host.role(&ns, slot, conditions);
        }
        KeyRole::Replica { decides: true, may_drop_bytes: false }
    }

    /// Returns whether a candidate must be evicted. If not, it is queued again, unless it has been pinned or deleted.
    fn examine(&mut self, ticket: Ticket, candidate: Candidate, pressure: Pressure, entries: &mut SlotEntries, position: usize) -> bool {
        entries.set_condemned(position, false);
        let flags = entries.states()[position].flags;
        if flags.has(EntryFlags::PINNED) || flags.has(EntryFlags::DELETED) {
            entries.state_mut(position).flags.set(EntryFlags::TRACKED, false);
            return false;
        }
        // An entry whose latest write is not registered stays, and one that has lost its bytes changes queues.
        if flags.has(EntryFlags::NEW) || (flags.has(EntryFlags::REMOTE) && candidate == Candidate::Queued) {
            self.queues.push_main(ticket, flags);
            return false;
        }
        let KeyRole::Replica { decides, may_drop_bytes } = self.role_at(ticket.slot, entries, position) else {
            entries.state_mut(position).flags.set(EntryFlags::TRACKED, false);
            return true;
        };
        // Reads that the memory tier served did not reach the entry.
        let hits = if flags.has(EntryFlags::READ) { self.cache.memory.take_hits(entries.name_at(position)) } else { 0 };
        let state = entries.state_mut(position);
        state.credits.add_local(hits);
        let credits = state.credits;
        let cost = state.cost;
        state.credits.spend();
        let key = || entries.name_at(position).key.escape_ascii();
        tracing::trace!(key = %key(), cost, ?candidate, ?pressure, decides, local = credits.local(), shared = credits.shared(), "examining a key");
        if !credits.was_used() && candidate == Candidate::Queued {
            self.queues.keep_ghost(&self.cache, entries, position);
        }
        if credits.local() > 0 || (may_drop_bytes && self.drop_bytes(ticket.slot, entries, position).is_some()) || credits.shared() > 0 {
            self.queues.push_main(entries.ticket(ticket.slot, position), entries.states()[position].flags);
            return false;
        }
        if candidate != Candidate::Overdue {
            if self.may_be_used_elsewhere(entries, position) {
                self.queues.spare(ticket, credits.was_used());
                return false;
            }
            self.queues.record_victim();
        }
        if pressure == Pressure::Early && !decides {
            entries.set_condemned(position, true);
            self.queues.condemn(ticket);
            return false;
        }
        entries.state_mut(position).flags.set(EntryFlags::TRACKED, false);
        true
    }

    /// Whether the other side of a partition has written the entry, or may have used it before.
    fn may_be_used_elsewhere(&self, entries: &SlotEntries, position: usize) -> bool {
        let Some(conditions) = &self.conditions else { return false };
        conditions.partitioned_since.is_some_and(|since| {
            let version = entries.version_at(position);
            conditions.unreachable.contains(&version.node) || (version.hlc <= since && entries.states()[position].credits.was_used())
        })
    }

    /// Keeps only the key of a large string (C8). Returns `None` for any other entry.
    fn drop_bytes(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize) -> Option<()> {
        let remote = match entries.flushed_at(position).map(|flushed| flushed.head) {
            Some(head) if (head.value_bytes as usize) < REMOTE_BYTES_MIN => return None,
            Some(head) if entries.has(position, EntryFlags::UNTYPED) => remote_string(head.version, head.expires_at),
            _ => without_bytes(&self.cache.read_at(slot, entries, position)?.into_record()?)?,
        };
        let (ns, kind, key) = entries.name_at(position).parse()?;
        self.replace_entry(slot, entries, position, &remote);
        self.evicted.without_bytes.push(Changed { slot, ns, kind, key, version: remote.version, live: true, removed: false });
        Some(())
    }

    /// Frees an entry in the way that keeps the replicas equal.
    pub(super) fn evict_entry(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize, has_expired: bool) {
        let Some((ns, kind, key)) = entries.name_at(position).parse() else { return self.remove_entry(entries, position) };
        let version = entries.version_at(position);

        let changed = Changed { slot, ns, kind, key, version, live: false, removed: true };
        if self.role_at(slot, entries, position) == KeyRole::Writer {
            let is_delivered = self.conditions.as_ref().is_some_and(|conditions| version.hlc <= conditions.delivered_through);
            if is_delivered || self.form() != Some(EvictionForm::Record) || self.spill_entry(slot, entries, position).is_none() {
                self.remove_entry(entries, position);
            }
        } else if has_expired {
            self.cache.meters.evicted.add(1);
            if self.form() == Some(EvictionForm::Silent) || version.hlc <= self.cache.spill.collected_through() {
                self.remove_entry(entries, position);
            } else if let Some(remainder) = self.remainder_at(slot, entries, position) {
                self.replace_entry(slot, entries, position, &remainder);
            } else {
                self.evict_everywhere(changed.clone(), entries, position);
            }
            self.evicted.expired.push(changed);
        } else {
            tracing::trace!(key = %changed.key, "evicting a key");
            self.cache.count_eviction(&changed.ns);
            self.evict_everywhere(changed, entries, position);
        }
    }

    /// What stays of an expired string until it is settled. A collection is evicted, because a region that has extended its deadline would
    /// bring back only a part of it.
    fn remainder_at(&self, slot: Slot, entries: &mut SlotEntries, position: usize) -> Option<Record> {
        if !entries.is_value_at(position) {
            return None;
        } else if !is_object_version(entries.version_at(position)) {
            return entries.copy_at(position).map(without_contents);
        }
        let record = self.cache.read_at(slot, entries, position)?.into_record()?;
        record.as_object()?.collection_kind().is_none().then(|| without_contents(record))
    }

    fn evict_everywhere(&mut self, changed: Changed, entries: &mut SlotEntries, position: usize) {
        let earlier = self.eviction_version;
        let Some(made) = self.version_after(changed.version) else {
            if self.form() != Some(EvictionForm::Silent) {
                self.cache.losses.record();
            }
            self.remove_entry(entries, position);
            return self.evicted.others.push(changed);
        };
        let Changed { slot, ns, kind, key, version, .. } = changed;
        let record = match (self.form(), kind) {
            (Some(EvictionForm::Record), _) => Some(eviction(kind, version.hlc, made)),
            (_, Kind::Value) => Some(Record::tombstone(made)),
            // These have no delete. A log entry without a record is sent as an invalidation.
            _ => None,
        };
        match &record {
            Some(record) => self.replace_entry(slot, entries, position, record),
            None => self.remove_entry(entries, position),
        }
        let version = record.map_or(made, |record| record.version);
        let issued = (earlier != Some(made)).then_some(made.hlc);
        let pending = PendingWrite { slot, ns, kind, key, ended: CommitListener::none(), issued };
        self.unlogged.push(ClaimedWrite { pending, value: Some(ClaimedValue { version, is_unlogged: true, edits: None }) });
    }

    /// The version for the eviction of an entry, if it must be logged and can be.
    fn version_after(&mut self, held: Version) -> Option<Version> {
        if self.form()? == EvictionForm::Silent {
            return None;
        } else if self.eviction_version.is_none_or(|made| made.hlc <= held.hlc) {
            self.eviction_version = self.cache.host.get()?.issue(held.hlc);
        }
        self.eviction_version
    }

    pub(crate) const fn has_unlogged_evictions(&self) -> bool {
        !self.unlogged.is_empty()
    }

    /// Gives an entry a smaller record.
    pub(super) fn replace_entry(&mut self, slot: Slot, entries: &mut SlotEntries, position: usize, record: &Record) {
        let name = entries.name_at(position).copy_into(&mut self.name_bytes);
        if entries.may_be_in_memory_tier(position) {
            self.cache.memory.invalidate(name);
        }
        entries.put_dirty(Some(position), name, record);
        self.queue(slot, entries, position);
    }

    pub(super) fn remove_entry(&mut self, entries: &mut SlotEntries, position: usize) {
        if entries.may_be_in_memory_tier(position) {
            self.cache.memory.invalidate(entries.name_at(position));
        }
        if let Some(location) = entries.remove(position) {
            self.files.set_live(location, false);
        }
    }
}
