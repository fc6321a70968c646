//! This daemon's copy of the invalidations by tag and prefix (F5), and how far it has evicted their values.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use isochrone_ident::{Epoch, Hlc, Namespace, lock};
use isochrone_replica::Record;
use isochrone_replica::internal::{Invalidation, InvalidationTable, InvalidationTarget, tags_of};
use isochrone_store::internal::ReplicaStore;
use isochrone_store::{FactKey, Store, WriteError, WriteSet};
use xxhash_rust::xxh3::xxh3_128;

use super::identity::{HLC_HIGH, IdentityError};
use crate::wire;

/// The most tags and prefixes that are not collected yet. Each takes about 120 bytes.
const TARGETS_MAX: usize = 200_000;
/// Each invalidation is a fact, whose name starts with this.
const FACT_PREFIX: &str = "invalidation/";

/// How far the store has been swept for a namespace's invalidations.
#[derive(Debug, Clone, Copy, Default)]
struct SweepProgress {
    /// No value is left that an invalidation up to this time applies to.
    through: Hlc,
    /// The placement for which that holds.
    phase: Option<Epoch>,
    /// What `through` becomes at the end of the running pass.
    next: Hlc,
}

pub(crate) struct Invalidations {
    table: RwLock<InvalidationTable>,
    /// The latest time in the table, and whether it has prefixes. With these, most reads need not lock it.
    latest: AtomicU64,
    has_prefixes: AtomicBool,
    swept: Mutex<BTreeMap<Namespace, SweepProgress>>,
    /// Held while changes are being stored.
    persisting: tokio::sync::Mutex<()>,
}

fn fact_key(ns: &Namespace, target: InvalidationTarget) -> Option<FactKey> {
    FactKey::new(format!("{FACT_PREFIX}{:032x}", wire::with_encoded(&(ns, target), xxh3_128))).ok()
}

impl Invalidations {
    pub(super) fn load(store: &Store) -> Result<Self, IdentityError> {
        let mut table = InvalidationTable::new(TARGETS_MAX);
        for fact in store.facts_with_prefix(FACT_PREFIX)? {
            table.merge(&wire::decode(&fact).map_err(|_| IdentityError::Malformed("invalidations"))?);
        }
        table.take_changes();
        let invalidations = Self {
            table: RwLock::new(table),
            latest: AtomicU64::new(0),
            has_prefixes: AtomicBool::new(false),
            swept: Mutex::default(),
            persisting: tokio::sync::Mutex::new(()),
        };
        invalidations.summarize(&invalidations.table());
        Ok(invalidations)
    }

    pub(crate) fn table(&self) -> RwLockReadGuard<'_, InvalidationTable> {
        self.table.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn table_mut(&self) -> RwLockWriteGuard<'_, InvalidationTable> {
        self.table.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn summarize(&self, table: &InvalidationTable) {
        self.has_prefixes.store(table.pending().any(|(ns, _)| table.has_prefixes(ns)), Ordering::Release);
        self.latest.store(table.pending().map(|(_, at)| at.time.0).max().unwrap_or(0), Ordering::Release);
    }

    /// The time that an eviction must name to apply the invalidations of a record. `None` if none applies.
    #[inline]
    pub(crate) fn eviction_time(&self, ns: &Namespace, key: &[u8], record: &Record) -> Option<Hlc> {
        if self.latest.load(Ordering::Acquire) == 0 || (tags_of(record).is_empty() && !self.has_prefixes.load(Ordering::Acquire)) {
            return None;
        }
        self.table().eviction_time(ns, key, record)
    }

    /// Whether an invalidation of the namespace has not been collected yet.
    pub(crate) fn has_pending(&self, ns: &Namespace) -> bool {
        self.latest_of(ns).is_some()
    }

    fn latest_of(&self, ns: &Namespace) -> Option<Hlc> {
        if self.latest.load(Ordering::Acquire) == 0 {
            return None;
        }
        self.table().pending().find(|(name, _)| *name == ns).map(|(_, at)| at.time)
    }

    /// Applies invalidations at once. Returns those that were new, and the table's sequence number. Call [`Self::persist`] before you
    /// confirm them.
    pub(crate) fn merge(&self, mut invalidations: Vec<Invalidation>) -> (Vec<Invalidation>, u64) {
        let mut table = self.table_mut();
        invalidations.retain(|invalidation| table.merge(invalidation));
        self.summarize(&table);
        invalidations.retain(|invalidation| invalidation.target != InvalidationTarget::Collected);
        let mut swept = lock(&self.swept);
        for Invalidation { ns, time, .. } in &invalidations {
            if let Some(progress) = swept.get_mut(ns) {
                progress.through = progress.through.min(time.previous());
                progress.next = progress.next.min(time.previous());
            }
        }
        (invalidations, table.sequence())
    }

    /// Returns once all that was merged before the call is on disk. Concurrent callers share a commit. `clock` reads the latest timestamp.
    pub(crate) async fn persist(&self, store: &Store, clock: impl FnOnce() -> Hlc) -> Result<(), WriteError> {
        let _persisting = self.persisting.lock().await;
        let mut unstored = UnstoredChanges { invalidations: self, changes: self.table_mut().take_changes() };
        if unstored.changes.is_empty() {
            return Ok(());
        }
        let mut facts = vec![(HLC_HIGH, Some(wire::encode(&clock())))];
        for ((ns, target), time) in &unstored.changes {
            let value = time.map(|time| wire::encode(&Invalidation { ns: ns.clone(), target: *target, time }));
            facts.extend(fact_key(ns, *target).map(|key| (key, value)));
        }
        store.commit(WriteSet { facts, ..WriteSet::default() }).await?;
        unstored.changes.clear();
        Ok(())
    }

    /// Begins a pass over a store that has every write up to `complete_through`.
    pub(crate) fn begin_sweep(&self, ns: &Namespace, complete_through: Hlc) {
        lock(&self.swept).entry(ns.clone()).or_default().next = complete_through;
    }

    /// Ends a pass that has seen every value of this placement.
    pub(crate) fn finish_sweep(&self, ns: &Namespace, phase: Epoch) {
        if let Some(progress) = lock(&self.swept).get_mut(ns) {
            progress.through = progress.next;
            progress.phase = Some(phase);
        }
    }

    /// The store has no value that an invalidation up to this time applies to.
    pub(crate) fn swept_through(&self, ns: &Namespace, phase: Epoch) -> Hlc {
        lock(&self.swept).get(ns).filter(|progress| progress.phase == Some(phase)).map_or(Hlc::ZERO, |progress| progress.through)
    }

    /// Whether the store has no invalidated value of the namespace.
    pub(crate) fn is_swept(&self, ns: &Namespace, phase: Epoch) -> bool {
        self.latest_of(ns).is_none_or(|latest| latest <= self.swept_through(ns, phase))
    }
}

/// Returns changes to the table if their commit fails, or its caller stops waiting.
struct UnstoredChanges<'a> {
    invalidations: &'a Invalidations,
    changes: isochrone_replica::internal::InvalidationChanges,
}

impl Drop for UnstoredChanges<'_> {
    fn drop(&mut self) {
        if !self.changes.is_empty() {
            self.invalidations.table_mut().restore_changes(std::mem::take(&mut self.changes));
        }
    }
}
