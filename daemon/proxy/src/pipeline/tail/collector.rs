//! Gathers the events of all daemons for a watcher that is connected to this one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use isochrone_ident::NodeId;
use serde_json::json;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::TailError;
use super::tap::{PollHead, Subscription};
use crate::cluster::wire::{CacheCall, encode};
use crate::cluster::{CacheCluster, CacheMember, PeerFault};
use crate::pipeline::Pipeline;

/// An idle stream gets a line this often, so that both ends notice a dead connection.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// The pause in which events gather into a batch.
const BATCH_PAUSE: Duration = Duration::from_millis(20);
/// A poll that takes longer has failed.
const POLL_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a daemon that is not watched is tried again, and new members are looked for.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A running tail. Dropping it ends its subscriptions.
struct Collector {
    pipeline: Arc<Pipeline>,
    own: Arc<Subscription>,
    polling: Option<AbortHandle>,
}

/// What a watcher gets from a daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
enum DaemonState {
    Watching,
    Unreachable,
    NoProxy,
    Refused(String),
    Left,
    Stopping,
}

pub(super) fn start(pipeline: &Arc<Pipeline>, filter: &str) -> Result<BoxStream<'static, Bytes>, TailError> {
    let (tap, now, cluster) = (&pipeline.observer.tap, pipeline.storage.now(), pipeline.cluster.get());
    let own = tap.subscribe((None, tap.next_number(now)), filter, now)?;
    own.queue.update(|batch| drop(batch.states.insert(None, DaemonState::Watching.line(cluster.map(|cluster| &cluster.me)))));
    let poll = encode(&CacheCall::Tail { watcher: own.watcher.1, filter: filter.to_owned() });
    let polling = cluster.map(|cluster| tokio::spawn(poll_members(cluster.clone(), own.clone(), poll)).abort_handle());
    let collector = Collector { pipeline: pipeline.clone(), own, polling };
    Ok(Box::pin(stream::unfold(Some(collector), |collector| async {
        let collector = collector?;
        let (lines, is_last) = collector.next_lines().await;
        Some((lines, (!is_last).then_some(collector)))
    })))
}

impl Collector {
    /// The next lines of the stream, and whether it ends with them.
    async fn next_lines(&self) -> (Bytes, bool) {
        let _ = timeout(HEARTBEAT, self.own.queue.changed()).await;
        sleep(BATCH_PAUSE).await;
        let batch = self.own.queue.take();
        let mut lines: String = batch.states.into_values().chain([batch.lines]).collect();
        if batch.dropped > 0 {
            lines += &format!("{}\n", json!({ "event": "dropped", "count": batch.dropped }));
        }
        if batch.is_closed {
            lines += &DaemonState::Stopping.line(self.pipeline.cluster.get().map(|cluster| &cluster.me));
        }
        if lines.is_empty() {
            lines += "{\"event\":\"heartbeat\"}\n";
        }
        (lines.into(), batch.is_closed)
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        self.polling.iter().for_each(AbortHandle::abort);
        self.pipeline.observer.tap.unsubscribe(self.own.watcher);
        if let Some(cluster) = self.pipeline.cluster.get().cloned() {
            // A daemon that misses this lets the subscription expire.
            let end = CacheCall::TailEnd { watcher: self.own.watcher.1 };
            self.pipeline.background.spawn(async move { cluster.call_all(&end, POLL_TIMEOUT).await });
        }
    }
}

impl DaemonState {
    fn line(&self, member: Option<&CacheMember>) -> String {
        let (state, detail) = match self {
            Self::Watching => ("watching", None),
            Self::Unreachable => ("unreachable", Some("its requests are missing until it responds again")),
            Self::NoProxy => ("no-proxy", Some("`proxy.listen` is not set there")),
            Self::Refused(reason) => ("refused", Some(reason.as_str())),
            Self::Left => ("left", Some("it is no longer a member")),
            Self::Stopping => ("stopping", Some("this stream ends")),
        };
        let (region, node) = (member.map(|member| &*member.region), member.map(|member| member.node.to_string()));
        format!("{}\n", json!({ "event": "daemon", "region": region, "node": node, "state": state, "detail": detail }))
    }
}

/// Keeps one poller running for each other member.
async fn poll_members(cluster: Arc<CacheCluster>, own: Arc<Subscription>, poll: Bytes) {
    let (mut pollers, mut polled) = (JoinSet::new(), BTreeSet::new());
    loop {
        while let Some(Ok(node)) = pollers.try_join_next() {
            polled.remove(&node);
        }
        for member in cluster.peers.members().into_iter().filter(|member| member.node != cluster.me.node && polled.insert(member.node)) {
            pollers.spawn(Poller { cluster: cluster.clone(), own: own.clone(), poll: poll.clone(), member, seen: (0, 0) }.run());
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Moves one daemon's events into the watcher's queue. It never waits for the watcher.
struct Poller {
    cluster: Arc<CacheCluster>,
    own: Arc<Subscription>,
    poll: Bytes,
    member: CacheMember,
    /// The subscription and its cumulative event count, as of the last response.
    seen: (u64, u64),
}

impl Poller {
    /// Returns when the daemon is no longer a member.
    async fn run(mut self) -> NodeId {
        let (node, mut reported) = (self.member.node, None);
        loop {
            let state = match self.call(self.poll.clone()).await {
                Ok(response) => self.accept(&response),
                Err(PeerFault::NoCache) => DaemonState::NoProxy,
                Err(PeerFault::Unanswered) if self.is_member() => DaemonState::Unreachable,
                Err(PeerFault::Unanswered) => DaemonState::Left,
            };
            if reported.as_ref() != Some(&state) {
                self.own.queue.update(|batch| drop(batch.states.insert(Some(node), state.line(Some(&self.member)))));
            }
            match state {
                DaemonState::Left => return node,
                DaemonState::Watching => sleep(BATCH_PAUSE).await,
                _ => sleep(RETRY_PAUSE).await,
            }
            reported = Some(state);
        }
    }

    async fn call(&self, body: Bytes) -> Result<Bytes, PeerFault> {
        self.cluster.peers.call(self.member.node, body, POLL_TIMEOUT, true).await
    }

    fn accept(&mut self, response: &[u8]) -> DaemonState {
        let parts = str::from_utf8(response).ok().and_then(|text| text.split_once('\n'));
        let Some((head, lines)) = parts.and_then(|(head, lines)| Some((serde_json::from_str::<PollHead>(head).ok()?, lines))) else {
            return DaemonState::Refused("its response is invalid".to_owned());
        };
        if let Some(reason) = head.error {
            return DaemonState::Refused(reason);
        }
        lines.lines().for_each(|line| self.own.queue.push(|| line));
        let before = if self.seen.0 == head.subscription { self.seen.1 } else { 0 };
        let missing = head.total.saturating_sub(before).saturating_sub(lines.lines().count() as u64);
        if missing > 0 {
            self.own.queue.update(|batch| batch.dropped = batch.dropped.saturating_add(missing));
        }
        self.seen = (head.subscription, head.total);
        DaemonState::Watching
    }

    fn is_member(&self) -> bool {
        self.cluster.peers.members().iter().any(|member| member.node == self.member.node)
    }
}
