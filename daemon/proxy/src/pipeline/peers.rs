//! Calls between the proxies of a cluster, other than misses and purges: hints, `why` and `warm`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderMap, Uri};
use http_body_util::BodyExt;
use isochrone_ident::{NodeId, lock};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::context::{ClusterRole, FetchContext};
use super::lookup::{Lookup, Miss};
use super::{Pipeline, Proxy};
use crate::cache::Content;
use crate::client_info::NoInterim;
use crate::cluster::tunnel::PeerTunnels;
use crate::cluster::wire::{CacheCall, WireHeaders, WireKey, decode, encode};
use crate::cluster::{CacheCluster, ClusterParts};
use crate::route::{CacheKey, RoutedRequest};

/// How many invalidated URLs are remembered, and how many bytes of them are sent with each heartbeat.
const CHANGED_MAX: usize = 16_384;
const HINT_BYTES_MAX: usize = 128 << 10;

/// URLs that unsafe requests have invalidated recently. Their home daemons may not know yet.
#[derive(Default)]
pub(super) struct ChangedUrls(Mutex<RecentChanges>);

#[derive(Default)]
struct RecentChanges {
    since: BTreeMap<u128, Instant>,
    unsent: BTreeMap<u128, WireKey>,
    unsent_bytes: usize,
}

impl ChangedUrls {
    /// Whether the URL with this hash may be among them.
    pub(super) fn contains(&self, url: u128) -> bool {
        let recent = lock(&self.0);
        recent.since.len() >= CHANGED_MAX || recent.since.contains_key(&url)
    }

    fn insert(&self, key: &CacheKey, is_for_others: bool) {
        let mut recent = lock(&self.0);
        if recent.since.len() < CHANGED_MAX {
            recent.since.insert(key.url_hash(), Instant::now());
        }
        if is_for_others && recent.unsent_bytes < HINT_BYTES_MAX && recent.unsent.insert(key.hash, key.to_wire()).is_none() {
            recent.unsent_bytes += key.host.len() + key.path.len() + key.rest.len();
        }
    }

    /// The keys that the other daemons have not been sent. Also drops what is older than `hold`.
    fn take_unsent(&self, hold: Duration) -> Vec<WireKey> {
        let (mut recent, now) = (lock(&self.0), Instant::now());
        recent.since.retain(|_, since| now < *since + hold);
        recent.unsent_bytes = 0;
        std::mem::take(&mut recent.unsent).into_values().collect()
    }
}

impl Proxy {
    /// Connects this cache to those of the other daemons. Call it once, before serving clients.
    pub fn join(&self, parts: ClusterParts) {
        let (pipeline, storage) = (&self.0, &self.0.storage);
        pipeline.cluster.get_or_init(|| {
            let cluster = CacheCluster::start(parts, storage.cache.clone(), storage.wall.clone(), pipeline.background.clone());
            pipeline.fetcher.upstreams.use_tunnels(Arc::new(PeerTunnels(Arc::downgrade(&cluster))));
            pipeline.background.spawn(pipeline.clone().send_hints(cluster.clone()));
            pipeline.background.spawn(pipeline.clone().follow_deny_lists(cluster.clone()));
            cluster
        });
    }

    /// Whether it is partitioned from the majority of the caches, and may miss purges.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.0.cluster.get().is_some_and(|cluster| cluster.is_isolated())
    }

    /// Responds to another daemon's call. `None` before [`Proxy::join`], and for a call that this version does not know.
    pub async fn handle_peer_call(&self, from: NodeId, body: &[u8]) -> Option<Bytes> {
        let (pipeline, cluster) = (&self.0, self.0.cluster.get()?);
        Some(match decode(body)? {
            CacheCall::Push(entries) => encode(&cluster.handle_push(entries).await?),
            CacheCall::Heartbeat { .. } => return None,
            CacheCall::Sync { lease, own, since } => encode(&cluster.handle_sync(from, lease, own, since)),
            CacheCall::Fetch(known) => encode(&cluster.handle_fetch(&known)),
            CacheCall::RelayedPush(entries) => encode(&cluster.handle_relayed_push(entries).await?),
            CacheCall::Relay(request) => encode(&cluster.handle_relay(request).await),
            CacheCall::Hints { changed, spent } => {
                for key in changed.into_iter().map(CacheKey::from_wire) {
                    pipeline.fetcher.changed.insert(&key, false);
                    pipeline.invalidate_hinted(&key);
                }
                for (client, cost) in spent {
                    pipeline.access.rates().charge(client, cost, cluster.options.heartbeat);
                }
                Bytes::new()
            }
            CacheCall::Why { url, headers } => self.why_here(&url.parse().ok()?, &headers.read()?).to_string().into(),
            CacheCall::Warm { url } => Box::pin(pipeline.warm(&url.parse().ok()?)).await.to_string().into(),
            CacheCall::Tail { watcher, filter } => pipeline.poll_tail((Some(from), watcher), &filter).await,
            CacheCall::SiteHealth { host } => Box::pin(pipeline.report_fitness(&host)).await,
            CacheCall::TailEnd { watcher } => {
                pipeline.observer.tap.unsubscribe((Some(from), watcher));
                Bytes::new()
            }
        })
    }

    fn why_here(&self, url: &Uri, headers: &HeaderMap) -> Value {
        self.why(url, headers).map_or_else(|| json!({ "error": "no origin has the host" }), |why| json!(why))
    }

    /// [`Proxy::why`] from every daemon, this one first. Each result has `region` and `node`, and may be an `error`.
    pub fn why_everywhere<'a>(&'a self, url: &'a Uri, headers: &'a HeaderMap) -> BoxFuture<'a, Vec<Value>> {
        Box::pin(async move {
            let call = CacheCall::Why { url: url.to_string(), headers: WireHeaders::of(headers) };
            let deadline = self.0.cluster.get().map(|cluster| cluster.options.lease / 2).unwrap_or_default();
            self.everywhere(&call, deadline, async { self.why_here(url, headers) }).await
        })
    }

    /// Makes every daemon fetch a URL through its home, so that the origin gets one request. Returns `status` and `cached` for each daemon, or
    /// an `error`.
    pub fn warm_everywhere<'a>(&'a self, url: &'a Uri) -> BoxFuture<'a, Vec<Value>> {
        Box::pin(async move {
            let deadline = self.0.route_own(url).map(|request| request.backend().pool.transfer.first_byte_timeout).unwrap_or_default();
            let here = async {
                let timed_out = |_| json!({ "error": "timed out after the origin's first_byte_timeout" });
                tokio::time::timeout(deadline, Box::pin(self.0.warm(url))).await.unwrap_or_else(timed_out)
            };
            self.everywhere(&CacheCall::Warm { url: url.to_string() }, deadline, here).await
        })
    }

    async fn everywhere(&self, call: &CacheCall, deadline: Duration, here: impl Future<Output = Value>) -> Vec<Value> {
        let Some(cluster) = self.0.cluster.get() else { return vec![here.await] };
        let (mut others, own) = tokio::join!(cluster.call_all(call, deadline), here);
        others.sort_by(|a, b| a.0.region.cmp(&b.0.region));
        let parse = |reply: Option<Bytes>| serde_json::from_slice(&reply?).ok().filter(Value::is_object);
        let others = others.into_iter().map(|(member, reply)| (member, parse(reply).unwrap_or_else(|| json!({ "error": "no response" }))));
        let all = [(cluster.me.clone(), own)].into_iter().chain(others).map(|(member, mut result)| {
            result["region"] = json!(member.region);
            result["node"] = member.node.to_string().into();
            result
        });
        all.collect()
    }
}

impl Pipeline {
    /// Invalidates a request's URL here, and at the other daemons with the next heartbeat.
    pub(super) fn invalidate_everywhere(&self, request: &RoutedRequest) {
        if self.cluster.get().is_some() {
            self.announce_change(&request.key);
        }
        self.storage.invalidate(&request.key, request.origin.has_key_parts);
    }

    /// Queues an invalidation for the other daemons.
    pub(super) fn announce_change(&self, key: &CacheKey) {
        self.fetcher.changed.insert(key, true);
        if let Some(relay) = self.restart.relay() {
            relay.invalidate(key);
        }
    }

    /// Applies an invalidation that another process has reported.
    pub(super) fn invalidate_hinted(&self, key: &CacheKey) {
        self.storage.invalidate(key, self.table.load().origin_of(&key.host).is_some_and(|origin| origin.has_key_parts));
    }

    /// With each heartbeat, updates the members and sends them invalidations and the use of cluster-wide rate limits.
    async fn send_hints(self: Arc<Self>, cluster: Arc<CacheCluster>) {
        let (lease, mut is_isolated) = (cluster.options.lease, false);
        while !self.restart.is_retired() {
            sleep(cluster.options.heartbeat).await;
            cluster.adopt_members();
            is_isolated = cluster.report_isolation(is_isolated);
            let (changed, spent) = (self.fetcher.changed.take_unsent(lease), self.access.take_spent());
            if !changed.is_empty() || !spent.is_empty() {
                cluster.notify_all(&CacheCall::Hints { changed, spent });
            }
        }
    }

    async fn follow_deny_lists(self: Arc<Self>, cluster: Arc<CacheCluster>) {
        self.access.deny_lists.follow(&self.table, &cluster).await;
    }

    async fn is_wholly_cached(&self, context: &FetchContext) -> bool {
        let entry = match self.storage.lookup(context).await {
            Lookup::Hit { entry, .. } | Lookup::Miss(Miss { selected: Some(entry), .. }) => entry,
            Lookup::Miss(_) | Lookup::OnlyIfCached => return false,
        };
        match &entry.body.content {
            Content::Slices(set) => self.misses.slices.has_all(set, 0..set.length),
            Content::Whole(_) | Content::Pieces(_) => true,
        }
    }

    async fn warm(&self, url: &Uri) -> Value {
        let Some(request) = self.route_own(url).filter(|request| request.uses_cache) else {
            return json!({ "error": "the URL's route does not use the cache" });
        };
        let context = FetchContext::new(request, Arc::new(NoInterim), ClusterRole { is_warming: true, ..ClusterRole::default() });
        if context.skips_admission() {
            // It may join a client's fill.
            self.storage.cache.admit(context.key().hash);
        }
        let (mut response, status) = self.serve_cacheable(&context).await;
        let is_cacheable = status.is_storable || status.not_stored.is_none();
        while is_cacheable && matches!(response.body_mut().frame().await, Some(Ok(_))) {}
        let is_cached = is_cacheable && self.is_wholly_cached(&context).await;
        json!({ "status": response.status().as_u16(), "cached": is_cached, "reason": status.not_stored.map(|reason| reason.as_str()).or(status.detail) })
    }
}
