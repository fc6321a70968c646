//! An absence that exceeds the bound on a cache's tombstones (C11).
//!
//! The cache then keeps only a filter of the oldest tombstones' keys, and the time of the latest. If a peer has older contents of a key
//! in that filter, they may have been deleted, and the key is evicted everywhere. All other keys are merged as usual.

use isochrone_ident::{Hlc, NodeId, Slot, lock};
use isochrone_replica::internal::oldest_write;
use isochrone_replica::{Entry, Record};
use isochrone_store::internal::{ReplicaStore, ReplicatedCache};

use super::messages::CacheRequest;
use crate::cluster::view::ClusterView;
use crate::eventual::log::OperationLog;
use crate::eventual::merge::StateExchange;
use crate::eventual::pull::RecordName;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;

/// A request ends once its keys have about this size.
const REQUEST_BYTES: usize = 256 << 10;
const KEY_OVERHEAD_BYTES: usize = 32;

impl OperationLog {
    /// Whether this cache may have forgotten a tombstone that removes a key's contents from the time `written`.
    pub(crate) fn may_have_forgotten(&self, (ns, kind, key): &RecordName, written: Hlc, has_deadline: bool) -> bool {
        let Some(through) = self.store.forgotten_through() else { return false };
        let held = || self.store.peek(ClusterView::slot(ns, key.as_bytes()), ns, *kind, key.as_bytes()).ok()?;
        written <= through
            && self.store.may_have_forgotten(ns, key.as_bytes(), has_deadline)
            && held().as_ref().and_then(oldest_write).is_none_or(|oldest| oldest > written)
            && !self.local.options.has_planted_bug(Mutation::IgnoreForgotten)
    }
}

impl StateExchange {
    /// Whether a peer's record must be evicted, and not stored.
    pub(crate) fn may_be_deleted(&self, name: impl FnOnce() -> RecordName, record: &Record) -> bool {
        self.store.forgotten_through().is_some()
            && oldest_write(record).is_some_and(|oldest| self.operations.may_have_forgotten(&name(), oldest, record.expires_at().is_some()))
    }

    /// Whether there are other replicas, and the log was trimmed without any of them.
    pub(super) fn have_all_lapsed(&self, replicas: impl Iterator<Item = NodeId>) -> bool {
        let delivery = lock(&self.operations.delivery);
        let mut others = replicas.filter(|replica| *replica != self.local.id()).peekable();
        others.peek().is_some() && others.all(|replica| delivery.lapsed(replica).is_some())
    }

    /// A daemon that is no replica of a key leaves the verdict to a replica that has received its writes.
    pub(super) fn serve_forgotten(&self, keys: &[(RecordName, Hlc, bool)]) -> Vec<bool> {
        let view = self.local.view.load();
        let is_forgotten = |(name @ (ns, _, key), oldest, has_deadline): &(RecordName, Hlc, bool)| {
            let slot = ClusterView::slot(ns, key.as_bytes());
            (view.is_full(self.local.id(), ns, slot) || self.have_all_lapsed(view.write_receivers(ns, slot)))
                && self.operations.may_have_forgotten(name, *oldest, *has_deadline)
        };
        keys.iter().map(is_forgotten).collect()
    }

    /// Evicts the keys whose tombstones `peer` may have forgotten. Returns whether it has forgotten any.
    pub(crate) async fn evict_forgotten(&self, peer: NodeId) -> Result<bool, ExchangeError> {
        let Some::<Hlc>(through) = self.call_cache(peer, &CacheRequest::ForgottenThrough).await? else { return Ok(false) };
        let mut keys = Vec::new();
        let mut versions = Vec::new();
        let mut bytes = 0;
        for slot in Slot::all() {
            let mut after = None;
            loop {
                let page = self.store.scan_cache(slot, after.as_ref(), self.local.options.page_bytes, through);
                for Entry { ns, kind, key, record } in page.entries {
                    if let Some(oldest) = oldest_write(&record)
                        && self.local.view.load().needs_writes(self.local.id(), &ns, slot)
                    {
                        bytes += KEY_OVERHEAD_BYTES + key.as_bytes().len();
                        keys.push(((ns, kind, key), oldest, record.expires_at().is_some()));
                        versions.push(record.version.hlc);
                    }
                }
                if bytes >= REQUEST_BYTES {
                    bytes = 0;
                    self.evict_if_forgotten(peer, std::mem::take(&mut keys), std::mem::take(&mut versions)).await?;
                }
                tokio::task::consume_budget().await;
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }
        self.evict_if_forgotten(peer, keys, versions).await?;
        Ok(true)
    }

    async fn evict_if_forgotten(&self, peer: NodeId, keys: Vec<(RecordName, Hlc, bool)>, versions: Vec<Hlc>) -> Result<(), ExchangeError> {
        let verdicts: Vec<bool> = self.call_cache(peer, &CacheRequest::Forgotten(keys.clone())).await?;
        let evictions = keys.into_iter().map(|(name, ..)| name).zip(versions);
        Ok(self.evict(evictions.zip(verdicts).filter(|(_, is_forgotten)| *is_forgotten).map(|(key, _)| key).collect()).await?)
    }
}
