//! Erases the keys of the namespaces in the cluster file's `removed_namespaces`, and reports when none is left (N1 to N3).
//!
//! Eventual records are dropped from each store without tombstones, which also works on a full disk. Strong keys are deleted through their
//! quorum.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use isochrone_gossip::{Call, CallError, PeerBytes};
use isochrone_ident::{Epoch, Hlc, Key, Kind, Namespace, NodeId, lock};
use isochrone_replica::Sequence;
use isochrone_store::{Store, StrongListed};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::cluster::identity::TRIMMED;
use crate::cluster::local::LocalNode;
use crate::cluster::view::ClusterView;
use crate::eventual::read::ReadPath;
use crate::eventual::repair::CALL_DEADLINE as REPAIR_DEADLINE;
use crate::strong::path::StrongPath;
use crate::watch::WatchService;
use crate::wire;
use crate::wire::error::ExchangeError;

/// The pause between two passes over the removed namespaces.
const PERIOD: Duration = Duration::from_secs(1);
/// Keys that are erased in one step.
const PAGE_KEYS: usize = 1024;
/// The pause after each step on eventual keys, which leaves the disk to clients.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
/// Strong deletes in flight.
const DELETES_MAX: usize = 128;
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// One daemon's progress in erasing a removed namespace. The response to [`wire::ERASURE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Erasure {
    /// The daemon's cluster file does not list the namespace.
    NotListed,
    HoldsKeys,
    /// Keys could still arrive with a slot.
    SlotsMoving,
    /// Requests, repair pages or log entries with keys of the namespace could still be in flight.
    Draining,
    /// Nothing is left, under these eventual and strong placement epochs.
    Done(Epoch, Epoch),
}

/// What a daemon must wait for after it last saw a key of the namespace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Drain {
    until: Instant,
    /// The operation log must be trimmed up to here.
    log_end: Sequence,
    are_copies_dropped: bool,
}

pub(crate) struct NamespaceEraser {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) strong_path: Arc<StrongPath>,
    pub(crate) watching: Arc<WatchService>,
    pub(crate) store: Store,
    pub(crate) drains: Mutex<BTreeMap<Namespace, Drain>>,
}

impl NamespaceEraser {
    /// Runs until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let view = self.local.view.load_full();
            for ns in view.spec.removed_namespaces() {
                if let Err(error) = self.erase(ns, view.file.revision).await {
                    tracing::warn!(namespace = %ns, %error, "cannot erase the keys of a removed namespace; retrying");
                }
            }
            sleep(PERIOD).await;
        }
    }

    /// Call after each change of the view, so that a name that is removed again starts from the beginning.
    pub(crate) fn forget_unlisted(&self, view: &ClusterView) {
        lock(&self.drains).retain(|ns, _| view.is_removed(ns));
    }

    /// One pass over a namespace that the cluster file of that revision lists.
    async fn erase(&self, ns: &Namespace, revision: u64) -> Result<(), ExchangeError> {
        if self.progress(ns).await? != Erasure::HoldsKeys {
            return Ok(());
        }
        for kind in Kind::ALL {
            self.erase_eventual(ns, kind, revision).await?;
        }
        self.erase_strong(ns, revision).await?;
        self.restart_drain(ns, REPAIR_DEADLINE);
        Ok(())
    }

    async fn erase_eventual(&self, ns: &Namespace, kind: Kind, revision: u64) -> Result<(), ExchangeError> {
        let mut after: Option<Key> = None;
        loop {
            let page = self.store.list(ns, kind, b"", after.as_ref().map(Key::as_bytes), PAGE_KEYS, &|_| true)?;
            // N2: this store accepts no record of a new namespace of that name before the view changes.
            if self.local.view.load().file.revision != revision {
                return Ok(());
            }
            if !page.items.is_empty() {
                let records = page
                    .items
                    .into_iter()
                    .map(|item| (ClusterView::slot(ns, item.key.as_bytes()), ns.clone(), kind, item.key, item.version));
                self.store.forget(records.collect()).await?;
            }
            let Some(next) = page.next else { return Ok(()) };
            after = Some(next);
            sleep(PAGE_PAUSE).await;
        }
    }

    async fn erase_strong(&self, ns: &Namespace, revision: u64) -> Result<(), ExchangeError> {
        let (strong, mut after) = (&self.strong_path.strong, None::<Key>);
        loop {
            let page = strong.store.list(ns, b"", after.as_ref().map(Key::as_bytes), PAGE_KEYS, &|slot| strong.maintains_slot(ns, slot))?;
            let keys: Vec<StrongListed> = page.items.into_iter().filter(has_value).collect();
            // N2: an acceptor stores keys of a new namespace of that name even while its own view is behind.
            if !keys.is_empty() && self.local.council.latest_file_revision(self.local.options.propose_deadline).await.ok() != Some(revision)
            {
                return Ok(());
            }
            let delete = |key: StrongListed| self.strong_path.delete_revision(key.name, key.revision);
            futures_util::stream::iter(keys).for_each_concurrent(DELETES_MAX, delete).await;
            let Some(next) = page.next else { return Ok(()) };
            after = Some(next);
            tokio::task::yield_now().await;
        }
    }

    /// Checks the stores, and drops the namespace's in-memory state once no more keys can arrive.
    async fn progress(&self, ns: &Namespace) -> Result<Erasure, ExchangeError> {
        if !self.local.view.load().is_removed(ns) {
            return Ok(Erasure::NotListed);
        }
        let placement = Arc::clone(&self.local.council.state().placement);
        if self.holds_keys(ns).await? {
            self.restart_drain(ns, REPAIR_DEADLINE);
            return Ok(Erasure::HoldsKeys);
        }
        let drain = lock(&self.drains).get(ns).copied();
        let Some(drain) = drain else {
            self.restart_drain(ns, self.local.options.write_deadline.max(self.local.options.read_deadline));
            return Ok(Erasure::Draining);
        };
        let trimmed: Sequence = self.store.fact(&TRIMMED)?.and_then(|bytes| wire::decode(&bytes).ok()).unwrap_or_default();
        if Instant::now() < drain.until || trimmed < drain.log_end {
            return Ok(Erasure::Draining);
        }
        if placement.eventual.is_moving() || placement.strong.is_moving() {
            return Ok(Erasure::SlotsMoving);
        }
        if !drain.are_copies_dropped {
            // Erased records must not come back after a crash.
            self.store.sync().await?;
            self.drop_copies(ns);
            tracing::info!(namespace = %ns, "erased the removed namespace from this daemon");
        }
        Ok(Erasure::Done(placement.eventual.epoch, placement.strong.epoch))
    }

    async fn holds_keys(&self, ns: &Namespace) -> Result<bool, ExchangeError> {
        for kind in Kind::ALL {
            if !self.store.list(ns, kind, b"", None, 1, &|_| true)?.items.is_empty() {
                return Ok(true);
            }
        }
        // Tombstones of strong keys may stay: they are collected as usual (Q16).
        let mut after: Option<Key> = None;
        loop {
            let page = self.strong_path.strong.store.list(ns, b"", after.as_ref().map(Key::as_bytes), PAGE_KEYS, &|_| true)?;
            if page.items.iter().any(has_value) {
                return Ok(true);
            }
            let Some(next) = page.next else { return Ok(false) };
            after = Some(next);
            tokio::task::yield_now().await;
        }
    }

    fn restart_drain(&self, ns: &Namespace, wait: Duration) {
        let drain = Drain { until: Instant::now() + wait, log_end: self.store.stats().last_sequence, are_copies_dropped: false };
        let mut drains = lock(&self.drains);
        if self.local.view.load().is_removed(ns) {
            drains.insert(ns.clone(), drain);
        }
    }

    /// A watch that resumes from a cursor of the old namespace gets a gap.
    fn drop_copies(&self, ns: &Namespace) {
        self.reads.copies.drop_namespace(ns);
        self.strong_path.strong.drop_copies_of(ns);
        let now = Hlc::at(self.local.now());
        self.watching.watches.restart_namespace(ns, self.local.stamps.last().max(now), now);
        lock(&self.drains).entry(ns.clone()).and_modify(|drain| drain.are_copies_dropped = true);
    }

    /// Serves [`wire::ERASURE`]. The request is a namespace.
    pub(crate) async fn serve(&self, request: &PeerBytes) -> Result<Bytes, ExchangeError> {
        Ok(wire::encode(&self.progress(&wire::read(request)?).await?))
    }

    /// Fetches a member's progress.
    pub(crate) async fn progress_at(self: &Arc<Self>, node: NodeId, ns: &Namespace) -> Result<Erasure, CallError> {
        let (eraser, ns) = (Arc::clone(self), ns.clone());
        let fetch = async move {
            if node == eraser.local.id() {
                return eraser.progress(&ns).await.map_err(|error| CallError::Refused(error.to_string()));
            }
            let response = eraser.local.mesh.call(node, Call::new(wire::ERASURE, wire::encode(&ns), CALL_TIMEOUT)).await?;
            wire::decode(&response).map_err(|error| CallError::Refused(error.to_string()))
        };
        // A connection that the call opens must live on the mesh's runtime.
        self.local.runtime.spawn(fetch).await.unwrap_or_else(|error| Err(CallError::Refused(error.to_string())))
    }
}

/// Whether a key has a value, or may get one from a transaction.
const fn has_value(key: &StrongListed) -> bool {
    key.is_live || key.is_marked
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_the_response_are_pinned() {
        let all = [Erasure::NotListed, Erasure::HoldsKeys, Erasure::SlotsMoving, Erasure::Draining, Erasure::Done(Epoch(7), Epoch(9))];
        assert_eq!(all.map(|erasure| wire::encode(&erasure)).concat(), [0, 1, 2, 3, 4, 7, 9]);
    }
}
