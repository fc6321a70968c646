//! The cache's part of a slot's digest (C1, E6).
//!
//! It is summed when a comparison asks for it, from a short hash that each entry keeps. So a write does no work for it, and the requester
//! can leave out what has expired or is about to be collected. In a busy cache those would be thousands of differences.

use isochrone_ident::{Hlc, Namespace, Slot, Version, WallMicros};
use isochrone_replica::internal::{cache_hash, plain_cache_hash};
use isochrone_replica::{BUCKETS, Fingerprint, Item, SlotDigest, is_object_version};
use serde::{Deserialize, Serialize};

use super::Cache;
use super::entries::{EntryFlags, SlotEntries, second_of};
use super::spilled_rows::SpilledRecord;
use crate::eventual::layers::RowLayers;
use crate::eventual::memory::BorrowedName;

/// Which entries two caches compare. This is part of the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheCut {
    /// Those that exist at this time.
    pub now: WallMicros,
    /// If set, also the deleted and expired ones that were written later than this.
    pub dead_after: Option<Hlc>,
}

/// Reduces a record's hash to what an entry keeps, which is never zero.
pub(super) fn short_hash(hash: u64) -> u32 {
    (hash as u32).max(1)
}

const fn bucket_of(tag: u16) -> u8 {
    tag as u8
}

fn fingerprint(tag: u16, hash: u32) -> Fingerprint {
    Fingerprint(u128::from(hash) * u128::from(u32::from(tag) << 1 | 1))
}

fn item(name: BorrowedName<'_>, hash: u32, version: Version, gone_at: Option<WallMicros>) -> Item {
    Item { name: [name.ns, &[name.kind], name.key].concat().into(), fingerprint: fingerprint(name.tag(), hash), version, gone_at }
}

/// The positions of a slot's entries in the namespaces that `counts` selects.
fn counted(entries: &mut SlotEntries, counts: &dyn Fn(&Namespace) -> bool) -> impl Iterator<Item = usize> + use<> {
    let mut ranges = entries.key_spaces();
    ranges.retain(|range| entries.name_at(range.start).namespace().is_some_and(|ns| counts(&ns)));
    ranges.into_iter().flatten()
}

impl Cache {
    /// `None` if the entry is damaged. Only for a plain value is the version enough, so other records are read once.
    fn hash_at(&self, slot: Slot, entries: &mut SlotEntries, position: usize) -> Option<u32> {
        if entries.has(position, EntryFlags::DAMAGED) {
            return None;
        }
        if entries.states()[position].hash == 0 {
            let version = entries.version_at(position);
            let hash = if entries.is_value_at(position) && !is_object_version(version) {
                plain_cache_hash(version, entries.copy_at(position)?.expires_at())
            } else {
                cache_hash(&self.read_at(slot, entries, position)?.into_record()?)
            };
            entries.state_mut(position).hash = short_hash(hash);
        }
        Some(entries.states()[position].hash)
    }

    /// Visits the spilled records that no entry has replaced.
    fn visit_spilled(
        &self,
        layers: &RowLayers,
        slot: Slot,
        counts: &dyn Fn(&Namespace) -> bool,
        mut visit: impl FnMut(BorrowedName<'_>, &SpilledRecord<'_>),
    ) -> Result<(), redb::Error> {
        self.visit_spilled_rows(layers, slot, |name, spilled| {
            if name.namespace().is_some_and(|ns| counts(&ns)) && self.lock(slot).intact(name).is_none() {
                visit(name, spilled);
            }
        })
    }

    /// `layers` is needed if records have been spilled.
    pub(crate) fn digest(
        &self,
        layers: Option<&RowLayers>,
        slot: Slot,
        counts: &dyn Fn(&Namespace) -> bool,
        cut: CacheCut,
    ) -> Result<SlotDigest, redb::Error> {
        let mut rows = Vec::new();
        let mut entries = self.lock(slot);
        for position in counted(&mut entries, counts) {
            let state = entries.states()[position];
            let exists = state.is_live() && state.deadline >= second_of(cut.now);
            if (exists || cut.dead_after.is_some_and(|after| entries.version_at(position).hlc > after))
                && let Some(hash) = self.hash_at(slot, &mut entries, position)
            {
                rows.push((entries.tags()[position], hash));
            }
        }
        drop(entries);
        if let Some((layers, after)) = layers.zip(cut.dead_after) {
            self.visit_spilled(layers, slot, counts, |name, spilled| {
                if spilled.stored.version.hlc > after {
                    rows.push((name.tag(), spilled.hash));
                }
            })?;
        }
        let mut digest = SlotDigest::default();
        if rows.is_empty() {
            return Ok(digest);
        }
        let mut sums = [0; BUCKETS];
        for (tag, hash) in rows {
            sums[usize::from(bucket_of(tag))] += fingerprint(tag, hash).0;
        }
        for (bucket, sum) in (0..=u8::MAX).zip(sums).filter(|(_, sum)| *sum != 0) {
            digest.add(bucket, Fingerprint(sum));
        }
        Ok(digest)
    }

    /// All records in the wanted buckets, in any order.
    pub(crate) fn items(
        &self,
        layers: Option<&RowLayers>,
        slot: Slot,
        counts: &dyn Fn(&Namespace) -> bool,
        buckets: &[u8],
    ) -> Result<Vec<Item>, redb::Error> {
        let mut items = Vec::new();
        let mut entries = self.lock(slot);
        for position in counted(&mut entries, counts) {
            if buckets.contains(&bucket_of(entries.tags()[position]))
                && let Some(hash) = self.hash_at(slot, &mut entries, position)
                && let Some(copy) = entries.copy_at(position)
            {
                let gone_at = if entries.has(position, EntryFlags::DELETED) { Some(WallMicros(0)) } else { copy.expires_at() };
                items.push(item(entries.name_at(position), hash, copy.version, gone_at));
            }
        }
        drop(entries);
        if let Some(layers) = layers {
            self.visit_spilled(layers, slot, counts, |name, SpilledRecord { hash, stored, .. }| {
                if buckets.contains(&bucket_of(name.tag())) {
                    items.push(item(name, *hash, stored.version, if stored.is_live() { stored.expires_at() } else { Some(WallMicros(0)) }));
                }
            })?;
        }
        Ok(items)
    }
}
