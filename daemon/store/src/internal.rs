//! Plumbing for the node. It is unsupported, and may change in any release.

use isochrone_ident::{Hlc, Key, Kind, Namespace, Slot};
use isochrone_replica::Record;

use crate::eventual::job::CommitJob;
use crate::eventual::losses::LOSSES;
use crate::eventual::memory::{BorrowedName, CacheMiss};
use crate::{Placed, ReadError, Store, WriteError, WriteSet};

/// What replication needs from a store that evicts and fills up.
pub trait ReplicaStore {
    /// Like [`Store::get`], but it does not count as a use of the key.
    fn peek(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &[u8]) -> Result<Option<Record>, ReadError>;

    /// Whether the key has a record that can be read. It is not decoded.
    fn contains(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &Key) -> bool;

    /// The time of the latest evictable write that the slot has lost (C1). Read it after the key that it is needed for.
    fn lost_through(&self, slot: Slot) -> Hlc;

    /// Records that the slot lacks an evictable write of this time.
    fn record_loss(&self, slot: Slot, at: Hlc);

    /// Loads the losses of earlier runs. Call it before any evictable write. Returns `false` after an unclean shutdown, which may have
    /// lost any write up to `last`.
    fn restore_losses(&self, last: Hlc) -> impl Future<Output = Result<bool, WriteError>> + Send;

    /// Stores each write's record without merging, if the tables still have the record that comes with it. Returns the number replaced.
    fn replace(&self, records: Vec<(Placed, Record)>) -> impl Future<Output = Result<u64, WriteError>> + Send;

    /// The budget of durable data and the operation log.
    fn durable_bytes_max(&self) -> u64;

    /// The share of the durable budget that is in use.
    fn durable_usage(&self) -> f64;
}

impl ReplicaStore for Store {
    fn peek(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &[u8]) -> Result<Option<Record>, ReadError> {
        match self.shared.write_back.find(slot, BorrowedName::new(ns, kind, key), &CacheMiss::default(), &self.shared.memory) {
            Some(dirty) => Ok(Some(dirty)),
            None => Ok(self.get_newest(slot, ns, kind, key)?.0),
        }
    }

    fn contains(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &Key) -> bool {
        matches!(self.listed(slot, (ns, kind), key), Ok(Some(_)))
    }

    fn lost_through(&self, slot: Slot) -> Hlc {
        self.shared.losses.of(slot)
    }

    fn record_loss(&self, slot: Slot, at: Hlc) {
        self.shared.losses.record(slot, at);
    }

    async fn restore_losses(&self, last: Hlc) -> Result<bool, WriteError> {
        let was_clean = self.shared.losses.restore(self.fact(&LOSSES).ok().flatten().as_deref(), last);
        if was_clean {
            self.commit(WriteSet { facts: vec![(LOSSES, None)], ..WriteSet::default() }).await?;
        }
        Ok(was_clean)
    }

    async fn replace(&self, records: Vec<(Placed, Record)>) -> Result<u64, WriteError> {
        self.submit(|reply| CommitJob::Replace { records, reply }).await
    }

    fn durable_bytes_max(&self) -> u64 {
        self.durable_bytes_max
    }

    fn durable_usage(&self) -> f64 {
        let stats = self.stats();
        (stats.bytes.saturating_sub(stats.evictable_bytes) + stats.log_bytes) as f64 / self.durable_bytes_max.max(1) as f64
    }
}

/// Whether a write deletes its key or removes from it. A full store accepts those (C7).
#[must_use]
pub fn frees(placed: &Placed) -> bool {
    placed.write.frees()
}

/// Whether a write ends with an `EXPIRE`. A full store accepts it for a key that it has, unless that grows (C7).
#[must_use]
pub fn sets_deadline(placed: &Placed) -> bool {
    placed.write.sets_deadline()
}
