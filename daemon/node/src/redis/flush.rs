//! `FLUSHDB`. An eventual namespace gets a new flush time, which spreads to every member (R5). Strong keys are deleted one by one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_command::{Preconditions, RedisDatabase, Refusal, WriteOp};
use isochrone_config::Mode;
use isochrone_ident::{Namespace, NodeId, StoreId, Version};
use isochrone_store::WriteSet;
use tokio::time::{Instant, timeout};

use super::messages::{FlushTimes, RedisRequest};
use super::strong::NAME_BYTES_MAX;
use super::{BATCH_TIMEOUT, RedisPath, spec_of};
use crate::cluster::flushes::FLUSHES;
use crate::cluster::identity::HLC_HIGH;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;
use crate::wire;
use crate::wire::error::ExchangeError;

const STRONG_KEYS_MAX: usize = 10_000;
const STRONG_PAGE_KEYS: usize = 1000;
const CONCURRENT_DELETES: usize = 256;
/// How long a client waits for the other daemons of its region, and for the keys to give up their space.
const REGION_WAIT: Duration = Duration::from_secs(1);
/// The interval at which members that have not confirmed the flush times are tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

impl RedisPath {
    /// Deletes all keys of a database.
    pub(crate) async fn flush(self: &Arc<Self>, database: &RedisDatabase) -> Result<(), Refusal> {
        self.check_ready(database).await?;
        let view = self.local.view.load_full();
        // The strong keys come first, because they can be refused.
        for ns in database.namespaces().filter(|ns| view.is_strong(ns)) {
            self.flush_strong(&view, database, ns).await?;
        }
        let spec = spec_of(&view, &database.namespace)?;
        if spec.mode == Mode::Strong {
            return Ok(());
        }
        let now = self.local.now();
        self.writes.check_writable(&view, &spec.name, now)?;
        let flush = [(spec.name.clone(), self.local.stamps.issue_untracked(now))];
        self.record_flushes(&flush).await.map_err(|error| Refusal::OutcomeUnknown { detail: error.to_string().into() })?;
        let neighbors = self.local.others().into_iter().filter(|node| self.is_in_region(&view, *node) && self.local.is_reachable(*node));
        let exchanged = join_all(neighbors.map(|node| self.exchange_flushes(node, REGION_WAIT)).collect::<Vec<_>>());
        let mut freed = self.local.flushes.freed.subscribe();
        let [(ns, time)] = &flush;
        let freed = async { drop(freed.wait_for(|freed| freed.get(ns) >= Some(time)).await) };
        drop(join(exchanged, timeout(REGION_WAIT, freed)).await);
        Ok(())
    }

    async fn flush_strong(self: &Arc<Self>, view: &ClusterView, database: &RedisDatabase, ns: &Namespace) -> Result<(), Refusal> {
        let (mut keys, mut after) = (Vec::new(), None);
        loop {
            let page = self.list_namespace(view, ns, &Bytes::new(), after, STRONG_PAGE_KEYS, None).await?;
            keys.extend(page.entries.into_iter().map(|listed| listed.key).filter(|key| database.namespace_of(key.as_bytes()) == ns));
            if keys.len() > STRONG_KEYS_MAX {
                let what = "strong keys to flush (use SCAN and DEL)".into();
                return Err(Refusal::TransactionTooLarge { what, max: STRONG_KEYS_MAX as u64, setting: "fixed".into() });
            }
            let Some(next) = page.next else { break };
            after = Some(next);
        }
        let delete = |key| async move {
            self.write_strong(ns.clone(), key, WriteOp::Delete, Preconditions::default(), Vec::new(), Instant::now() + BATCH_TIMEOUT).await
        };
        let longest = keys.iter().map(|key| key.as_bytes().len()).fold(1, usize::max);
        let concurrency = CONCURRENT_DELETES.min(NAME_BYTES_MAX / longest);
        let deletes: Vec<_> = keys.into_iter().map(delete).collect();
        let deleted = stream::iter(deletes).buffer_unordered(concurrency).map_ok(drop).try_collect().await;
        deleted.map_err(|refusal| Refusal::OutcomeUnknown { detail: format!("some keys were not deleted: {refusal}").into() })
    }

    /// Merges flush times into this daemon's, and returns the result. They take effect once they are on disk.
    pub(super) async fn record_flushes(&self, flushes: &[(Namespace, Version)]) -> Result<FlushTimes, ExchangeError> {
        let is_new = |(ns, flush): &(Namespace, Version)| self.local.flushes.of(ns) < Some(*flush);
        if flushes.iter().any(is_new) {
            let _flushing = self.state.flushing.lock().await;
            let mut all = BTreeMap::clone(&self.local.flushes.all());
            for (ns, flush) in flushes.iter().filter(|flush| is_new(flush)) {
                self.local.stamps.observe(flush.hlc, self.local.now())?;
                all.insert(ns.clone(), *flush);
            }
            let facts = vec![(FLUSHES, Some(wire::encode(&all))), (HLC_HIGH, Some(wire::encode(&self.local.stamps.last())))];
            self.store.commit(WriteSet { facts, ..WriteSet::default() }).await?;
            let flushed: Vec<_> = flushes.iter().filter(|flush| is_new(flush)).collect();
            self.local.flushes.set(all);
            for (ns, _) in flushed {
                self.watching.watches.listeners.notify(ns, |listener| listener.missed());
            }
            self.state.flushed.notify_one();
        }
        Ok(self.flush_times())
    }

    pub(super) fn flush_times(&self) -> FlushTimes {
        self.local.flushes.all().iter().map(|(ns, flush)| (ns.clone(), *flush)).collect()
    }

    /// Returns the flush times that the peer has on disk afterwards.
    async fn exchange_flushes(&self, peer: NodeId, timeout: Duration) -> Option<FlushTimes> {
        if self.local.options.has_planted_bug(Mutation::KeepFlushLocal) {
            return None;
        }
        let theirs: FlushTimes = self.call(peer, &RedisRequest::Flushes(self.flush_times()), Instant::now() + timeout).await.ok()?;
        self.record_flushes(&theirs).await.ok().map(|_| theirs)
    }
}

/// Sends the flush times to each member until it has confirmed them. Only the daemon that flushed sends them to all,
/// and the others to their neighbors. Runs forever.
pub(crate) async fn spread_flushes(path: Arc<RedisPath>) {
    let (local, mut view_changed) = (&path.local, path.local.view_changed.subscribe());
    let mut confirmed: BTreeMap<StoreId, FlushTimes> = BTreeMap::new();
    let (mut exchanges, mut in_flight) = (FuturesUnordered::new(), BTreeMap::<StoreId, Option<Instant>>::new());
    loop {
        let (view, flushes) = (local.view.load_full(), path.flush_times());
        confirmed.retain(|store, _| view.members.values().any(|member| member.store == *store));
        in_flight.retain(|_, retry_at| retry_at.is_none_or(|at| at > Instant::now()));
        let is_own = flushes.iter().any(|(_, flush)| flush.node == local.id());
        let mut is_complete = true;
        for member in view.members.values().filter(|member| member.node != local.id() && !flushes.is_empty()) {
            let (node, store) = (member.node, member.store);
            if confirmed.get(&store) != Some(&flushes) && (is_own || local.mesh.is_neighbor(node)) {
                is_complete = false;
                if local.mesh.is_connected(node) && !in_flight.contains_key(&store) {
                    in_flight.insert(store, None);
                    let path = Arc::clone(&path);
                    exchanges.push(async move { (store, path.exchange_flushes(node, path.local.options.read_deadline).await) });
                }
            }
        }
        tokio::select! {
            biased;
            Some((store, theirs)) = exchanges.next(), if !exchanges.is_empty() => {
                in_flight.insert(store, Some(Instant::now() + if theirs.is_some() { Duration::ZERO } else { RETRY_INTERVAL }));
                confirmed.extend(theirs.map(|theirs| (store, theirs)));
            }
            () = path.state.flushed.notified() => {}
            _ = view_changed.changed() => {}
            () = tokio::time::sleep(RETRY_INTERVAL), if !is_complete => {}
        }
    }
}
