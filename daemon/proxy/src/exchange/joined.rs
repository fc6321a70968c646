//! A proxy that has joined its cluster: what other daemons ask of it, and what it asks of all of them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Uri};
use http_body_util::BodyExt;
use isochrone_ident::{NodeId, lock};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::quest::{FillErrand, TierRole};
use super::rate::RateTable;
use super::{Proxy, ProxyInner};
use crate::cluster::wire::{CacheCall, WireFields, WireKey, decode, encode};
use crate::cluster::{CacheCluster, ClusterParts};
use crate::route::PageKey;

/// So many pages that unsafe requests have changed are remembered, and so many bytes of their names told with each heartbeat.
const CHANGED_MAX: usize = 16_384;
const TOLD_BYTES_MAX: usize = 128 << 10;

/// Pages that unsafe requests have changed here of late. Their homes may not have heard of it yet.
#[derive(Default)]
pub(super) struct ChangedPages(Mutex<RecentChanges>);

#[derive(Default)]
struct RecentChanges {
    since: BTreeMap<u128, Instant>,
    untold: BTreeMap<u128, WireKey>,
    untold_bytes: usize,
}

impl ChangedPages {
    fn lock(&self) -> MutexGuard<'_, RecentChanges> {
        lock(&self.0)
    }

    /// Whether a page may be among them.
    pub(super) fn has(&self, page: u128) -> bool {
        let recent = self.lock();
        recent.since.len() >= CHANGED_MAX || recent.since.contains_key(&page)
    }

    /// Those that the others are to be told of. What is older than `hold` is forgotten.
    fn take_untold(&self, hold: Duration) -> Vec<WireKey> {
        let (mut recent, now) = (self.lock(), Instant::now());
        recent.since.retain(|_, since| now < *since + hold);
        recent.untold_bytes = 0;
        std::mem::take(&mut recent.untold).into_values().collect()
    }
}

impl Proxy {
    /// Makes this cache one with those of the other daemons. Called once, before visitors come.
    pub fn join(&self, parts: ClusterParts) {
        let inner = &self.0;
        inner.cluster.get_or_init(|| {
            let cluster = CacheCluster::start(parts, inner.cache.clone(), inner.wall.clone(), inner.background.clone());
            inner.background.spawn(inner.clone().attend(cluster.clone()));
            inner.background.spawn(inner.clone().follow_denied_sets(cluster.clone()));
            cluster
        });
    }

    /// Whether it is cut off from the majority of the caches, and may miss purges.
    #[must_use]
    pub fn is_isolated(&self) -> bool {
        self.0.cluster.get().is_some_and(|cluster| cluster.is_isolated())
    }

    /// Answers a call of another daemon. `None` before [`Proxy::join`], and for what is no call of this version.
    pub async fn answer_call(&self, from: NodeId, body: &[u8]) -> Option<Bytes> {
        let (inner, cluster) = (&self.0, self.0.cluster.get()?);
        Some(match decode(body)? {
            CacheCall::Push(entries) => encode(&cluster.answer_push(entries).await?),
            CacheCall::Heartbeat { applied, lease } => encode(&cluster.answer_heartbeat(from, &applied, lease)),
            CacheCall::Hints { changed, spent } => {
                changed.into_iter().for_each(|key| inner.forget_changed_page(&PageKey::from_wire(key), false));
                for (client, cost) in spent {
                    inner.rates.get_or_init(RateTable::new).charge(client, cost, cluster.options.heartbeat);
                }
                Bytes::new()
            }
            CacheCall::Why { url, fields } => self.why_here(&url.parse().ok()?, &fields.read()?).to_string().into(),
            CacheCall::Warm { url } => Box::pin(inner.warm(&url.parse().ok()?)).await.to_string().into(),
        })
    }

    fn why_here(&self, url: &Uri, fields: &HeaderMap) -> Value {
        self.why(url, fields).map_or_else(|| json!({ "error": "no origin has the host" }), |why| json!(why))
    }

    /// [`Proxy::why`] of every daemon, this one first, each with `region` and `node`, or an `error`.
    pub async fn why_everywhere(&self, url: &Uri, fields: &HeaderMap) -> Vec<Value> {
        let call = CacheCall::Why { url: url.to_string(), fields: WireFields::of(fields) };
        let deadline = self.0.cluster.get().map(|cluster| cluster.options.lease / 2).unwrap_or_default();
        self.everywhere(&call, deadline, async { self.why_here(url, fields) }).await
    }

    /// Has every daemon fetch a page through its home, so that the origin is asked once. Tells `status` and `cached` of each, or an `error`.
    pub async fn warm_everywhere(&self, url: &Uri) -> Vec<Value> {
        let deadline = self.0.errand_for(url).map(|errand| errand.origin.spec.transfer.first_byte_timeout).unwrap_or_default();
        let here = async {
            let late = |_| json!({ "error": "it takes longer than the origin's first_byte_timeout" });
            tokio::time::timeout(deadline, Box::pin(self.0.warm(url))).await.unwrap_or_else(late)
        };
        self.everywhere(&CacheCall::Warm { url: url.to_string() }, deadline, here).await
    }

    async fn everywhere(&self, call: &CacheCall, deadline: Duration, here: impl Future<Output = Value>) -> Vec<Value> {
        let Some(cluster) = self.0.cluster.get() else { return vec![here.await] };
        let (mut others, own) = tokio::join!(cluster.call_all(call, deadline), here);
        others.sort_by(|a, b| a.0.region.cmp(&b.0.region));
        let read = |answer: Option<Bytes>| serde_json::from_slice(&answer?).ok().filter(Value::is_object);
        let others = others.into_iter().map(|(member, answer)| (member, read(answer).unwrap_or_else(|| json!({ "error": "no answer" }))));
        let all = [(cluster.me.clone(), own)].into_iter().chain(others).map(|(member, mut told)| {
            told["region"] = json!(member.region);
            told["node"] = member.node.to_string().into();
            told
        });
        all.collect()
    }
}

impl ProxyInner {
    /// Forgets a page that an unsafe request has changed. The other daemons are told where that was here.
    pub(super) fn forget_changed_page(&self, key: &PageKey, was_here: bool) {
        if self.cluster.get().is_some() {
            let mut recent = self.changed.lock();
            if recent.since.len() < CHANGED_MAX {
                recent.since.insert(key.hash, Instant::now());
            }
            if was_here && recent.untold_bytes < TOLD_BYTES_MAX && recent.untold.insert(key.hash, key.to_wire()).is_none() {
                recent.untold_bytes += key.host.len() + key.path.len() + key.rest.len();
            }
        }
        self.forget(key);
    }

    /// With each heartbeat: follows the members, and sends them hints.
    async fn attend(self: Arc<Self>, cluster: Arc<CacheCluster>) {
        let (lease, mut is_isolated) = (cluster.options.lease, false);
        loop {
            sleep(cluster.options.heartbeat).await;
            cluster.adopt_members();
            is_isolated = cluster.tell_isolation(is_isolated);
            let (changed, spent) = (self.changed.take_untold(lease), self.rates.get().map(RateTable::take_spent).unwrap_or_default());
            if !changed.is_empty() || !spent.is_empty() {
                let cluster = cluster.clone();
                tokio::spawn(async move { cluster.call_all(&CacheCall::Hints { changed, spent }, lease / 2).await });
            }
        }
    }

    async fn warm(self: &Arc<Self>, url: &Uri) -> Value {
        let Some(errand) = self.errand_for(url).filter(|errand| errand.uses_cache) else {
            return json!({ "error": "its route does not use the cache" });
        };
        let quest = FillErrand::in_tier(errand, TierRole { is_shielded: true, ..TierRole::default() });
        let (mut response, notes) = self.answer_cached(quest.clone()).await;
        while notes.not_stored.is_none() && matches!(response.body_mut().frame().await, Some(Ok(_))) {}
        let (is_cached, reason) =
            (self.cache.packed(&quest.errand.key).is_some(), notes.not_stored.map(|reason| reason.as_str()).or(notes.detail));
        json!({ "status": response.status().as_u16(), "cached": is_cached, "reason": reason })
    }
}
