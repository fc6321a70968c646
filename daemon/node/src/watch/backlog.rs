//! The backlog of a resumed watcher. Finds the changes that it missed, here and at other daemons, and delivers them as fast as it reads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use isochrone_command::WatchSender;
use isochrone_gossip::{Call, Traffic};
use isochrone_ident::{Hlc, Incarnation, Key, Namespace, NodeId, Version, WallMicros, lock};
use isochrone_replica::{ChangeRecord, Coverage, Cursor, Missed, MissingWrites, Session, Since};
use tokio::time::Instant;

use super::history::UndeliveredWrites;
use super::key_state::{ObservedState, ReplicaBehind};
use super::replay::is_covered;
use super::serve::{WatchMissed, WatchRequest};
use super::sources::ChangeSources;
use crate::cluster::view::ClusterView;
use crate::watch::WatchService;
use crate::wire;

/// How many keys are read concurrently for one watcher.
const KEYS_MAX: usize = 16;

/// How long to wait for missing writes if their daemon is disconnected. It allows for a few heartbeats and the slowest link, so that the
/// other daemons' writes can arrive.
const DISCONNECTED_WAIT: Duration = Duration::from_millis(500);

/// A resumed watcher, and the keys that have yet to be delivered to it.
pub(super) struct WatcherBacklog {
    pub(super) number: u64,
    pub(super) prefix: Bytes,
    pub(super) out: WatchSender,
    /// The cursor that it resumed from.
    pub(super) from: Arc<Cursor>,
    pub(super) keys: VecDeque<(ChangeRecord, UndeliveredWrites)>,
}

/// The result of one step of catching up.
pub(super) enum BacklogStep {
    /// Some of the missed changes cannot be recovered.
    Missed(WatcherBacklog),
    /// A batch of keys was read.
    Read(WatcherBacklog, Vec<(Key, ObservedState)>),
}

/// The cursor that a watch resumes from, and which of the writes that it has seen are missing here.
#[derive(Clone)]
pub(super) struct ResumePoint {
    pub(super) cursor: Arc<Cursor>,
    pub(super) lack: Option<MissingWrites>,
    /// Whether this daemon has the writes of all daemons other than the one in `lack`.
    pub(super) has_others: bool,
}

impl ResumePoint {
    /// Whether the watcher may have seen a later version of `key` than `version`. That version could be missing here or, if `is_doubtful`,
    /// at the replica that was read. For writes that only the cursor's issuer had, the cursor lists the keys.
    pub(super) fn may_know_later(&self, key: &Key, version: Version, is_doubtful: bool) -> bool {
        if is_doubtful && version.hlc <= self.cursor.shown.latest() {
            return true;
        }
        let Some(lack) = &self.lack else { return false };
        let is_from_issuer = self.has_others && lack.node == self.cursor.since.life.0;
        version.hlc <= self.cursor.shown.latest() && (!is_from_issuer || self.cursor.lone.may_have(key, lack.has))
    }
}

/// Finds the keys that the watcher missed, and reads the first batch. The watcher receives new changes in the meantime.
pub(super) async fn find_backlog(
    context: Arc<WatchService>,
    ns: Namespace,
    sources: Arc<ChangeSources>,
    from: ResumePoint,
    mut backlog: WatcherBacklog,
) -> BacklogStep {
    match context.missed(&ns, &sources, &from).await {
        Ok(missed) => backlog.keys = missed.into_iter().filter(|(noted, _)| noted.key.as_bytes().starts_with(&backlog.prefix)).collect(),
        Err(Missed) => return BacklogStep::Missed(backlog),
    }
    read_batch(context, ns, backlog).await
}

/// Reads the next batch of keys, once the watcher has drained most of its queue.
pub(super) async fn read_batch(context: Arc<WatchService>, ns: Namespace, mut backlog: WatcherBacklog) -> BacklogStep {
    backlog.out.room().await;
    let count = backlog.keys.len().min(KEYS_MAX);
    let seen_elsewhere = Arc::new(backlog.from.shown.clone());
    let reads = backlog.keys.drain(..count).map(|(noted, undelivered)| {
        let (context, ns, seen_elsewhere) = (Arc::clone(&context), ns.clone(), Arc::clone(&seen_elsewhere));
        async move { (noted.key.clone(), context.read_state(ns, noted, undelivered, seen_elsewhere).await) }
    });
    let read = join_all(reads).await;
    // A change that has not reached the replica yet may already have been delivered to other watchers, and is not delivered again. Without
    // a gap, this watcher would miss it silently.
    let is_known = |shown: &Result<Option<ObservedState>, ReplicaBehind>| {
        shown.as_ref().is_ok_and(|shown| shown.as_ref().is_none_or(|shown| !shown.is_doubtful))
    };
    if !read.iter().all(|(_, shown)| is_known(shown)) {
        return BacklogStep::Missed(backlog);
    }
    BacklogStep::Read(backlog, read.into_iter().filter_map(|(key, shown)| Some((key, shown.ok()??))).collect())
}

/// The latest change of each key, in the order in which they were logged.
fn last_of_each(lists: impl Iterator<Item = Vec<ChangeRecord>>) -> Vec<ChangeRecord> {
    let mut last: BTreeMap<Key, ChangeRecord> = BTreeMap::new();
    for noted in lists.flatten() {
        let is_later = last.get(&noted.key).is_none_or(|known| known.version < noted.version);
        if is_later {
            last.insert(noted.key.clone(), noted);
        }
    }
    let mut all: Vec<ChangeRecord> = last.into_values().collect();
    all.sort_by_key(|noted| noted.at);
    all
}

impl WatchService {
    /// Collects the changes since a cursor, from the local change log and those of the required peers.
    ///
    /// It waits for every connected peer, not just for enough of them. One peer may still lack a change that another has already reported
    /// to the hub, and the hub does not deliver it twice. For this daemon's own slots only the local log counts, because a peer's changes
    /// may not have been replicated here yet.
    async fn missed(
        &self,
        ns: &Namespace,
        sources: &ChangeSources,
        from: &ResumePoint,
    ) -> Result<Vec<(ChangeRecord, UndeliveredWrites)>, Missed> {
        let Some((log, is_strong)) = self.log_of(ns) else { return Err(Missed) };
        if self.is_of_former_cluster(&from.cursor.since) {
            return Err(Missed);
        }
        let since = if is_strong { self.earlier(&from.cursor.since) } else { from.cursor.since.clone() };
        let mut lists: BTreeMap<NodeId, Vec<ChangeRecord>> = BTreeMap::new();
        if let Ok(own) = log.resume(ns, &since) {
            lists.insert(self.local.id(), own);
        }
        let is_elsewhere = |noted: &ChangeRecord| !sources.here.contains(ClusterView::slot(ns, noted.key.as_bytes()));
        let mut silent = sources.peers();
        let mut pending: FuturesUnordered<_> = silent.iter().map(|&peer| self.missed_at(peer, ns, &since)).collect();
        while !sources.are_sufficient(|node| lists.contains_key(&node)) || silent.iter().any(|&peer| self.local.mesh.is_connected(peer)) {
            let Some((peer, missed)) = pending.next().await else { return Err(Missed) };
            silent.remove(&peer);
            if let Some(missed) = missed {
                lists.insert(peer, missed.into_iter().filter(is_elsewhere).collect());
            }
        }
        let mut undelivered: BTreeMap<Key, UndeliveredWrites> = BTreeMap::new();
        for noted in lists.values().flatten().filter(|_| is_strong) {
            undelivered.entry(noted.key.clone()).or_default().record(noted);
        }
        let with_undelivered = |noted: ChangeRecord| {
            let mut undelivered = undelivered.remove(&noted.key).unwrap_or_default();
            let is_delivered = |(_, at): &(_, &Hlc)| is_covered(&from.cursor, **at, self.local.options.clock.ahead_ms_max);
            undelivered.after = undelivered.accepted.iter().rfind(is_delivered).map(|(revision, _)| *revision);
            (noted, undelivered)
        };
        let missed = last_of_each(lists.into_values());
        if missed.iter().any(|noted| from.may_know_later(&noted.key, noted.version, false)) {
            Err(Missed)
        } else {
            Ok(missed.into_iter().map(with_undelivered).collect())
        }
    }

    /// Whether a cursor was issued by a daemon that was never in this cluster, or by this daemon before its store was created.
    fn is_of_former_cluster(&self, since: &Since) -> bool {
        let (view, (issuer, _), given) = (self.local.view.load(), since.life, since.coverage.latest());
        let is_early = given > Hlc::ZERO && given < self.watches.started && self.local.me.incarnation == Incarnation(1);
        !(view.members.contains_key(&issuer) || view.removed.contains(&issuer)) || issuer == self.local.id() && is_early
    }

    async fn missed_at(&self, peer: NodeId, ns: &Namespace, since: &Since) -> (NodeId, WatchMissed) {
        let body = wire::encode(&WatchRequest { ns: ns.clone(), since: Some(since.clone()) });
        let deadline = self.local.options.read_deadline;
        let response =
            self.local.mesh.ask(peer, Call { service: wire::WATCH, class: Traffic::Foreground, deadline, body, retries: true }).await;
        (peer, response.ok().and_then(|bytes| wire::read::<WatchMissed>(&bytes).ok()).flatten())
    }

    /// Moves a strong cursor back by the write deadline plus the clock skew. Replicas accept a write at different times, each by its own
    /// clock, and it may be chosen as late as its deadline. The cursor may cover the first accept but not the last.
    fn earlier(&self, since: &Since) -> Since {
        let spread_ms = u64::try_from(self.local.options.strong.deadline.as_millis()).unwrap_or(u64::MAX);
        let back_micros = spread_ms.saturating_add(2 * self.local.options.clock.ahead_ms_max).saturating_mul(1000);
        let through = since.coverage.latest().wall().0.saturating_sub(back_micros);
        Since { coverage: Coverage::up_to(Hlc::at(WallMicros(through))), ..since.clone() }
    }

    /// Whether this daemon has all writes up to `through` from every daemon except `gone`.
    pub(super) fn has_heard_all_but(&self, gone: NodeId, through: Hlc) -> bool {
        let horizon = lock(&self.watermarks.horizon);
        let mut others = horizon.members().filter(|&node| node != gone && node != self.local.id());
        others.all(|node| horizon.heard(node).sent_through >= through)
    }

    /// Waits until this daemon has the writes that a watcher has seen elsewhere. On a timeout, returns what is still missing.
    pub(super) async fn catch_up_watch(&self, shown: &Session, deadline: Instant) -> Option<MissingWrites> {
        let (began, mut heard) = (Instant::now(), self.watermarks.heard.subscribe());
        while let Some(lack) = self.sessions.lacks(shown) {
            let patience = if self.local.mesh.is_connected(lack.node) {
                self.local.options.session_wait
            } else {
                self.local.options.session_wait.min(DISCONNECTED_WAIT)
            };
            if tokio::time::timeout_at(deadline.min(began + patience), heard.changed()).await.is_err() {
                return Some(lack);
            }
        }
        None
    }
}
