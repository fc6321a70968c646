//! The subscriber counts of the other daemons, for `PUBLISH` and `PUBSUB`.
//!
//! While a daemon has subscribers, it keeps a stream to each peer, on which it reports their counts. They are valid while the stream lasts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_command::SubscriptionKind;
use isochrone_command::internal::events_namespace;
use isochrone_gossip::{Channel, Traffic};
use isochrone_ident::{Incarnation, Namespace, NodeId, lock};
use isochrone_redis::glob_matches;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::RedisPath;
use super::messages::{SubscriberCount, SubscriptionUpdate};
use crate::cluster::local::stopped;
use crate::wire;

/// How often streams to new and restarted peers are opened.
const PEER_POLL: Duration = Duration::from_millis(250);
/// How long `SUBSCRIBE` waits for the other daemons of its region.
const REGION_WAIT: Duration = Duration::from_millis(250);
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const UPDATE_NAMES_MAX: usize = 512;

/// Indexed by [`SubscriptionKind`].
type CountsByKind = [BTreeMap<Bytes, u32>; 2];

/// What one stream has reported.
struct PeerCounts {
    stream: u64,
    incarnation: Option<Incarnation>,
    namespaces: BTreeMap<Namespace, CountsByKind>,
}

#[derive(Default)]
pub(super) struct PeerSubscriptions {
    counts: Mutex<BTreeMap<NodeId, PeerCounts>>,
    next_stream: AtomicU64,
    /// Whether this daemon or a peer wants keyspace events.
    has_event_listeners: AtomicBool,
    /// The version of this daemon's subscriptions that each peer has.
    acknowledged: watch::Sender<BTreeMap<NodeId, u64>>,
}

impl RedisPath {
    /// Visits the counts of the peers that a message would reach.
    fn visit_peer_counts(&self, ns: &Namespace, mut visit: impl FnMut(&CountsByKind)) {
        for (peer, counts) in lock(&self.state.peer_subscriptions.counts).iter() {
            let incarnation = self.local.mesh.reachable_incarnation(*peer);
            if let Some(by_kind) = counts.namespaces.get(ns)
                && incarnation.is_some()
                && counts.incarnation.is_none_or(|reported| Some(reported) == incarnation)
            {
                visit(by_kind);
            }
        }
    }

    pub(crate) fn has_event_listeners(&self) -> bool {
        self.state.peer_subscriptions.has_event_listeners.load(Ordering::Acquire)
    }

    /// Call it when subscriptions have changed, here or at a peer.
    fn find_event_listeners(&self, counts: &BTreeMap<NodeId, PeerCounts>) {
        let at_peers = counts.values().filter_map(|counts| counts.namespaces.get(events_namespace())).any(|[names, _]| !names.is_empty());
        let here = !self.state.channels.names(events_namespace(), SubscriptionKind::Channel).is_empty();
        self.state.peer_subscriptions.has_event_listeners.store(here || at_peers, Ordering::Release);
    }

    /// The peers that want the keyspace events of a namespace.
    pub(super) fn event_listeners(&self, ns: &Namespace) -> Vec<NodeId> {
        let listens = |counts: &PeerCounts| {
            counts.namespaces.get(events_namespace()).is_some_and(|[names, _]| names.contains_key(ns.as_str().as_bytes()))
        };
        lock(&self.state.peer_subscriptions.counts).iter().filter(|(_, counts)| listens(counts)).map(|(peer, _)| *peer).collect()
    }

    /// The subscriptions in the cluster that match `channel`.
    pub(super) fn receiver_count(&self, ns: &Namespace, channel: &[u8]) -> usize {
        let mut count = self.state.channels.receiver_count(ns, channel);
        self.visit_peer_counts(ns, |[channels, patterns]| {
            let matching = patterns.iter().filter(|(pattern, _)| glob_matches(pattern, channel)).map(|(_, count)| count);
            count += matching.chain(channels.get(channel)).map(|count| *count as usize).sum::<usize>();
        });
        count
    }

    pub(crate) fn peer_subscriber_count(&self, ns: &Namespace, channel: &[u8]) -> usize {
        let mut count = 0;
        self.visit_peer_counts(ns, |[channels, _]| count += channels.get(channel).map_or(0, |count| *count as usize));
        count
    }

    pub(crate) fn peer_subscription_names(&self, ns: &Namespace, kind: SubscriptionKind) -> Vec<Bytes> {
        let mut names = Vec::new();
        self.visit_peer_counts(ns, |by_kind| names.extend(by_kind[kind as usize].keys().cloned()));
        names
    }

    /// Waits until the region's other daemons count the current subscriptions.
    pub(crate) async fn share_subscriptions(&self) {
        self.find_event_listeners(&lock(&self.state.peer_subscriptions.counts));
        let view = self.local.view.load_full();
        if view.neighbours.is_empty() {
            return;
        }
        let version = *self.state.channels.version().borrow();
        let mut acknowledged = self.state.peer_subscriptions.acknowledged.subscribe();
        let is_shared = |versions: &BTreeMap<NodeId, u64>| {
            view.neighbours.iter().all(|peer| versions.get(peer) >= Some(&version) || !self.local.is_reachable(*peer))
        };
        let _ = timeout(REGION_WAIT, async { acknowledged.wait_for(is_shared).await.map(drop) }).await;
    }

    /// Keeps a stream to each peer that needs one. Runs forever.
    pub(crate) async fn report_subscriptions(self: Arc<Self>) {
        let mut version = self.state.channels.version();
        let mut streams = FuturesUnordered::new();
        let mut streaming = BTreeSet::new();
        loop {
            let current = *version.borrow_and_update();
            self.find_event_listeners(&lock(&self.state.peer_subscriptions.counts));
            let has_subscribers = !self.state.channels.is_empty();
            for peer in self.local.others() {
                let is_behind = self.state.peer_subscriptions.acknowledged.borrow().get(&peer).is_some_and(|known| *known < current);
                if (has_subscribers || is_behind) && self.local.mesh.is_connected(peer) && streaming.insert(peer) {
                    let path = &self;
                    streams.push(async move {
                        if path.stream_subscriptions(peer).await.is_none() {
                            sleep(PEER_POLL).await;
                        }
                        peer
                    });
                }
            }
            tokio::select! {
                biased;
                Some(peer) = streams.next(), if !streams.is_empty() => {
                    streaming.remove(&peer);
                }
                _ = version.changed() => {}
                () = sleep(PEER_POLL), if has_subscribers => {}
            }
        }
    }

    /// Succeeds once the peer knows that no subscription is left.
    async fn stream_subscriptions(&self, peer: NodeId) -> Option<()> {
        let incarnation = self.local.mesh.reachable_incarnation(peer);
        let opened = timeout(SEND_TIMEOUT, self.local.mesh.open(peer, wire::SUBSCRIPTIONS, Traffic::Foreground)).await;
        let (mut out, mut responses) = opened.ok()?.ok()?.split();
        let mut version = self.state.channels.version();
        let mut sent = None;
        loop {
            version.mark_unchanged();
            let changes = self.state.channels.changes_since(sent);
            let mut is_reset = changes.is_snapshot;
            let mut counts = changes.counts.into_iter().peekable();
            while is_reset || counts.peek().is_some() {
                let message = |(ns, kind, name, count)| SubscriberCount { ns, is_pattern: kind == SubscriptionKind::Pattern, name, count };
                let update = SubscriptionUpdate { is_reset, counts: counts.by_ref().take(UPDATE_NAMES_MAX).map(message).collect() };
                timeout(SEND_TIMEOUT, out.send(wire::encode(&update))).await.ok()?.ok()?;
                timeout(SEND_TIMEOUT, responses.message()).await.ok()?.ok()??;
                is_reset = false;
            }
            sent = Some(changes.version);
            self.state.peer_subscriptions.acknowledged.send_modify(|versions| _ = versions.insert(peer, changes.version));
            if changes.is_empty {
                return Some(());
            }
            let has_restarted = async {
                while self.local.mesh.reachable_incarnation(peer) == incarnation {
                    sleep(PEER_POLL).await;
                }
            };
            tokio::select! {
                biased;
                _ = version.changed() => {}
                _ = responses.message() => return None,
                () = has_restarted => return None,
            }
        }
    }

    /// Serves a peer's stream.
    pub(crate) async fn receive_subscriptions(self: Arc<Self>, peer: NodeId, channel: Channel) {
        let (mut out, mut frames) = channel.split();
        let mut stopping = self.local.stopping();
        let stream = self.state.peer_subscriptions.next_stream.fetch_add(1, Ordering::Relaxed);
        let receive = async {
            while let Ok(Some(frame)) = frames.message().await
                && let Ok(update) = wire::read(&frame)
                && self.apply_update(peer, stream, update)
                && out.send(Bytes::from_static(&[0])).await.is_ok()
            {}
        };
        tokio::select! {
            biased;
            () = stopped(&mut stopping) => {}
            () = receive => {}
        }
        let mut all = lock(&self.state.peer_subscriptions.counts);
        all.retain(|_, counts| counts.stream != stream);
        self.find_event_listeners(&all);
    }

    /// Returns `false` if a later stream has replaced this one.
    fn apply_update(&self, peer: NodeId, stream: u64, update: SubscriptionUpdate) -> bool {
        let mut all = lock(&self.state.peer_subscriptions.counts);
        if update.is_reset && all.get(&peer).is_none_or(|counts| counts.stream <= stream) {
            all.insert(peer, PeerCounts { stream, incarnation: self.local.mesh.reachable_incarnation(peer), namespaces: BTreeMap::new() });
        }
        let Some(counts) = all.get_mut(&peer).filter(|counts| counts.stream == stream) else { return false };
        for SubscriberCount { ns, is_pattern, name, count } in update.counts {
            let names = &mut counts.namespaces.entry(ns).or_default()[usize::from(is_pattern)];
            if count == 0 {
                names.remove(&name);
            } else {
                names.insert(name, count);
            }
        }
        self.find_event_listeners(&all);
        true
    }
}
