//! Revalidation: a cache that cannot know what it has missed compares versions with its peers (C2).
//!
//! | cause | what may be missing |
//! |---|---|
//! | a peer's log has lapsed | that peer's writes |
//! | this daemon has crashed | what it had acknowledged from memory, and its own writes that reached only some peers |
//! | a member was removed | its writes that reached only some peers |
//!
//! This daemon's stable time stands still until then, so its peers keep their tombstones.

mod comparison;
pub(super) mod listing;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use isochrone_ident::{Hlc, NodeId, StoreId, WallMicros, lock};
use isochrone_store::internal::ReplicaStore;
use isochrone_store::{FactKey, Store, WriteSet};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

pub(crate) use self::comparison::Cause;
use super::log::OperationLog;
use super::merge::StateExchange;
use crate::cluster::identity::{self, IdentityError};
use crate::cluster::local::LocalNode;
use crate::cluster::watermarks::MemberWatermarks;
use crate::options::Mutation;
use crate::wire;

const PROGRESS: FactKey = FactKey::fixed("received");
/// A write that was received may wait in the cache's queue while a later commit is synced.
const QUEUE_MARGIN_MICROS: u64 = 2_000_000;
const CONCURRENT_PEERS: usize = 4;

/// It is stored every second.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct CacheProgress {
    /// The time up to which each member's writes have arrived.
    received: BTreeMap<NodeId, (StoreId, Hlc)>,
    /// The peers to compare with, and the time after which writes may be missing.
    pending: BTreeMap<NodeId, Hlc>,
}

impl CacheProgress {
    /// Loads it together with the store's losses. `last` is the latest timestamp that the previous run stored.
    pub(crate) async fn load(store: &Store, me: NodeId, last: Hlc) -> Result<Self, IdentityError> {
        let mut progress: Self = identity::read(store, &PROGRESS, "replication progress")?.unwrap_or_default();
        if !store.restore_losses(last).await? && progress.received.len() > 1 {
            let own = progress.received_from(me);
            for peer in Vec::from_iter(progress.received.keys().copied().filter(|peer| *peer != me)) {
                let synced = own.min(progress.received_from(peer)).wall();
                progress.schedule(peer, Hlc::at(WallMicros(synced.0.saturating_sub(QUEUE_MARGIN_MICROS))));
            }
            store.commit(WriteSet::fact(PROGRESS, wire::encode(&progress))).await?;
        }
        Ok(progress)
    }

    fn received_from(&self, node: NodeId) -> Hlc {
        self.received.get(&node).map_or(Hlc::ZERO, |(_, at)| *at)
    }

    fn schedule(&mut self, peer: NodeId, since: Hlc) {
        self.pending.entry(peer).and_modify(|earlier| *earlier = since.min(*earlier)).or_insert(since);
    }

    /// The cache has every write up to this time that the watermarks say it has.
    pub(crate) fn verified_through(&self) -> Hlc {
        self.pending.values().min().copied().unwrap_or(Hlc(u64::MAX))
    }
}

/// Compares this daemon's evictable keys with its peers'.
pub(crate) struct Revalidation {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) operations: Arc<OperationLog>,
    pub(crate) states: Arc<StateExchange>,
    pub(crate) store: Store,
    pub(crate) progress: Mutex<CacheProgress>,
    pub(crate) scheduled: Notify,
    /// This daemon's earlier writes are from another run.
    pub(crate) started: Hlc,
}

impl Revalidation {
    /// The time up to which a member's writes have arrived, in this run or an earlier one.
    pub(crate) fn received_from(&self, node: NodeId) -> Hlc {
        let heard = lock(&self.watermarks.horizon).heard(node).sent_through;
        heard.max(lock(&self.progress).received_from(node))
    }

    pub(crate) fn is_pending(&self) -> bool {
        !lock(&self.progress).pending.is_empty()
    }

    /// Updates the progress, and schedules the comparisons for a removed member. Returns the fact to store.
    pub(crate) fn checkpoint(&self) -> Option<(FactKey, Option<Bytes>)> {
        if !self.local.has_cache_rules() || !self.local.is_member() {
            return None;
        }
        let view = self.local.view.load();
        let received = view.members.values().map(|member| (member.node, (member.store, self.received_from(member.node)))).collect();
        let mut progress = lock(&self.progress);
        for (node, (store, since)) in std::mem::replace(&mut progress.received, received) {
            if view.members.get(&node).is_none_or(|member| member.store != store) {
                for peer in self.local.others() {
                    progress.schedule(peer, since);
                }
                self.scheduled.notify_one();
            }
        }
        progress.pending.retain(|peer, _| view.members.contains_key(peer));
        self.watermarks.verified_through.store(progress.verified_through().0, Ordering::Release);
        Some((PROGRESS, Some(wire::encode(&*progress))))
    }

    /// Runs the scheduled comparisons. Runs forever.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut backoff = self.local.options.resend_pauses();
        let mut backlog_end = self.started;
        loop {
            if !self.is_pending() {
                backoff.reset();
                self.scheduled.notified().await;
            }
            if self.local.options.has_planted_bug(Mutation::AwaitPresent) {
                backlog_end = self.started;
            }
            // The clock may have been ahead at the start. The lower time is kept, because no watermark ever reaches the present.
            backlog_end = backlog_end.min(Hlc::at(self.local.now()));
            let pending = lock(&self.progress).pending.clone();
            stream::iter(pending).for_each_concurrent(CONCURRENT_PEERS, |(peer, since)| self.run_scheduled(peer, since, backlog_end)).await;
            tokio::time::sleep(backoff.next_pause()).await;
        }
    }

    async fn run_scheduled(self: &Arc<Self>, peer: NodeId, since: Hlc, backlog_end: Hlc) {
        // The peer's backlog comes first, or all of it would be pulled too.
        if self.received_from(peer) < backlog_end {
            self.watermarks.request_heartbeats(peer);
            return;
        }
        let removals = self.local.view.load().removals;
        if self.local.has_cache_rule(Mutation::NoRevalidation)
            && let Err(reason) = self.compare(peer, None, Cause::Crash, since).await
        {
            tracing::debug!(%peer, %reason, "cannot revalidate the cache yet; retrying");
            return;
        }
        let mut progress = lock(&self.progress);
        if progress.pending.get(&peer) == Some(&since) && self.local.view.load().removals == removals {
            progress.pending.remove(&peer);
        }
        self.watermarks.verified_through.store(progress.verified_through().0, Ordering::Release);
    }
}
