//! A hub is the task that serves all watches of one namespace. It learns of changes, reads the keys' current state, and delivers events.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use isochrone_command::internal::KeyListener;
use isochrone_command::{ChangeKind, Refusal, WatchReceiver, watch_queue};
use isochrone_ident::{Hlc, Incarnation, Key, Kind, Namespace, NodeId};
use isochrone_replica::{ChangePosition, ChangeRecord, ClusterTag, Coverage, Cursor, Session, Since, UnreplicatedWrites};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::backlog::{BacklogStep, ResumePoint, WatcherBacklog, find_backlog, read_batch};
use super::delivered::DeliveredVersions;
use super::expiries::PendingExpiries;
use super::history::RING_MS;
use super::key_state::ObservedState;
use super::log::ChangeLog;
use super::peers::{HubPeers, PeerEvent};
use super::reading::{HubReads, ReadResult};
use super::replay::{KeyEvents, ReplayState};
use super::sources::ChangeSources;
use super::watchers::HubWatchers;
use crate::cluster::format::REDIS_NOTICES;
use crate::cluster::local::stopped;
use crate::cluster::view::ClusterView;
use crate::eventual::copies::CopiedKey;
use crate::watch::WatchService;

/// How long a hub keeps running without watchers, because many of them reconnect.
const LINGER: Duration = Duration::from_secs(30);
/// How many changes are read from the log at a time.
const PAGE: usize = 256;

/// A request to add a watch to a hub.
pub(super) struct JoinRequest {
    pub(super) joiner: Joiner,
    /// How long to wait for the required peers' streams.
    pub(super) until: Instant,
}

pub(super) enum Joiner {
    Watcher { prefix: Bytes, from: Option<ResumePoint>, reply: oneshot::Sender<Result<WatchReceiver, Refusal>> },
    Listener { listener: Weak<dyn KeyListener>, reply: oneshot::Sender<Result<(), Refusal>> },
}

/// The watches of one namespace.
pub(super) struct WatchHub {
    context: Arc<WatchService>,
    ns: Namespace,
    is_strong: bool,
    sources: Arc<ChangeSources>,
    peers: HubPeers,
    /// The position up to which the local change log has been processed.
    place: ChangePosition,
    watchers: HubWatchers,
    joins: Vec<JoinRequest>,
    /// Whether a listener has joined. The hub then also follows the region's other daemons, which may be the homes of its keys.
    has_listeners: bool,
    /// Whether enough peers were followed at the last tick to miss no change.
    had_sources: bool,
    /// The listeners that want states, as watchers do.
    state_listeners: Vec<Weak<dyn KeyListener>>,
    /// The versions that were delivered to all watchers.
    delivered: DeliveredVersions,
    /// The versions that were delivered only to resumed watchers. They may be later than those in `delivered`.
    ahead: DeliveredVersions,
    reading: HubReads,
    backlogs: FuturesUnordered<BoxFuture<'static, BacklogStep>>,
    /// Those of delivered values whose replicas do not log them on time.
    expiries: PendingExpiries,
    /// All changes within this coverage have been delivered.
    coverage: Coverage,
    /// The next coverage. It takes effect once all reads up to this sequence number are delivered.
    next_coverage: Option<(Coverage, u64)>,
    /// The delivered writes.
    seen: Session,
    /// The part of `seen` that watchers saw at other daemons, and that some replica may still lack.
    seen_elsewhere: Arc<Session>,
    /// The part of `seen` that this daemon accepted recently.
    lone: UnreplicatedWrites,
    /// Strong namespaces only: whether the hub lags by more than the rings remember, and has sent a gap for that.
    is_past_rings: bool,
    turn: u64,
    used: Instant,
}

impl WatchHub {
    /// Creates a hub without watchers. Returns `None` if the namespace does not exist.
    pub(super) fn new(context: &Arc<WatchService>, ns: &Namespace) -> Option<Self> {
        let sources = ChangeSources::of(context, ns)?;
        let (log, is_strong) = context.log_of(ns)?;
        let mut peers = HubPeers::new();
        peers.follow(context, ns, &sources.peers());
        let keys_max = context.local.options.watch.recent.max(1);
        Some(Self {
            coverage: context.covered_here(is_strong),
            place: log.head(),
            context: Arc::clone(context),
            ns: ns.clone(),
            is_strong,
            sources: Arc::new(sources),
            peers,
            watchers: HubWatchers::new(Arc::clone(&context.watches.count)),
            joins: Vec::new(),
            has_listeners: false,
            had_sources: false,
            state_listeners: Vec::new(),
            delivered: DeliveredVersions::new(keys_max),
            ahead: DeliveredVersions::new(keys_max),
            reading: HubReads::default(),
            backlogs: FuturesUnordered::new(),
            expiries: context.pending_expiries(),
            next_coverage: None,
            seen: Session::default(),
            seen_elsewhere: Arc::default(),
            lone: UnreplicatedWrites::default(),
            is_past_rings: false,
            turn: 0,
            used: Instant::now(),
        })
    }

    /// Runs until the hub has had no watchers for [`LINGER`], the namespace is removed, or the daemon stops.
    pub(super) async fn run(mut self, mut joins: mpsc::Receiver<JoinRequest>) {
        let (mut closing, mut stopping) = (self.context.watches.closing.subscribe(), self.context.local.stopping());
        let (mut noted, mut view) = (self.log().subscribe(), self.context.local.view_changed.subscribe());
        let _deadlines = self.context.follow_deadlines(&self.ns);
        let mut tick = interval(self.context.local.options.heartbeat);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.used.elapsed() < LINGER {
            tokio::select! {
                biased;
                () = stopped(&mut closing) => break,
                () = stopped(&mut stopping) => break,
                _ = view.changed() => if !self.update_sources() { break },
                _ = tick.tick() => self.tick(),
                Some(join) = joins.recv() => self.request_join(join),
                (peer, heard) = self.peers.next() => self.on_peer_event(peer, heard),
                found = self.reading.next() => self.found(found),
                Some(step) = self.backlogs.next(), if !self.backlogs.is_empty() => self.caught_up(step),
                _ = noted.changed() => {}
            }
            self.process_log();
            self.admit_watchers();
            self.reading.begin(&self.context, &self.ns, &self.seen_elsewhere, &self.delivered);
        }
    }

    fn log(&self) -> &ChangeLog {
        self.context.watches.log(self.is_strong)
    }

    /// Updates the followed peers after a change of the cluster view. Returns `false` if the namespace was removed.
    fn update_sources(&mut self) -> bool {
        let Some(sources) = ChangeSources::of(&self.context, &self.ns) else { return false };
        if sources.here != self.sources.here {
            self.notify_missed();
            self.gap("moved", "slots of this namespace have moved to or from this daemon; reread the keys");
        }
        self.sources = Arc::new(sources);
        self.follow_peers();
        true
    }

    fn follow_peers(&mut self) {
        let mut peers = self.sources.peers();
        if self.has_listeners && !self.is_strong {
            peers.extend(self.context.local.view.load().neighbours.iter());
        }
        self.peers.follow(&self.context, &self.ns, &peers);
    }

    fn request_join(&mut self, join: JoinRequest) {
        if matches!(join.joiner, Joiner::Listener { .. }) && !self.has_listeners {
            self.has_listeners = true;
            self.follow_peers();
        }
        self.joins.push(join);
    }

    /// Admits the waiting watchers once enough peers are followed to miss no change. Rejects those that have timed out.
    fn admit_watchers(&mut self) {
        if self.joins.is_empty() {
            return;
        }
        let now = Instant::now();
        let is_sufficient = self.sources.are_sufficient(|node| node == self.context.local.id() || self.peers.is_up(node));
        // A stream that starts later makes listeners drop all that they know.
        let is_complete = self.peers.down().all(|node| !self.context.local.mesh.is_connected(node));
        let too_few = || Refusal::NoReplica { detail: "too few replicas of this namespace are reporting their changes".into() };
        for JoinRequest { joiner, until } in std::mem::take(&mut self.joins) {
            // The client may have disconnected.
            match joiner {
                Joiner::Watcher { prefix, from, reply } if is_sufficient => self.join(prefix, from, reply),
                Joiner::Listener { listener, reply } if is_sufficient && (is_complete || until <= now) => {
                    if listener.upgrade().is_some_and(|listener| listener.wants_states()) {
                        self.begin_reading();
                        self.state_listeners.push(Weak::clone(&listener));
                    }
                    self.context.watches.listeners.add(&self.ns, listener);
                    let _ = reply.send(Ok(()));
                }
                joiner if until > now => self.joins.push(JoinRequest { joiner, until }),
                Joiner::Watcher { reply, .. } => _ = reply.send(Err(too_few())),
                Joiner::Listener { reply, .. } => _ = reply.send(Err(too_few())),
            }
        }
    }

    fn reads_states(&self) -> bool {
        self.watchers.len() > 0 || !self.state_listeners.is_empty()
    }

    /// Writes that were made while no states were read need not be delivered.
    fn begin_reading(&mut self) {
        if self.is_strong && !self.reads_states() {
            self.delivered = DeliveredVersions::new(self.context.local.options.watch.recent);
        }
    }

    fn join(&mut self, prefix: Bytes, from: Option<ResumePoint>, reply: oneshot::Sender<Result<WatchReceiver, Refusal>>) {
        let (out, news) = watch_queue(self.context.local.options.watch.queue);
        if reply.send(Ok(news)).is_err() {
            return;
        }
        let (watch, skew_ms) = (self.context.local.options.watch, self.context.local.options.clock.ahead_ms_max);
        let replay = from
            .as_ref()
            .filter(|_| self.is_strong)
            .map(|from| ReplayState::new(Arc::clone(&from.cursor), skew_ms, watch.recent, watch.queue.events));
        self.begin_reading();
        let number = self.watchers.add(prefix.clone(), out.clone(), from.as_ref(), replay);
        let Some(from) = from else {
            out.beat(Some(self.cursor()));
            return;
        };
        // Cursors from this hub must include what the watcher saw elsewhere.
        self.seen.join(&from.cursor.shown);
        Arc::make_mut(&mut self.seen_elsewhere).join(&from.cursor.shown);
        out.beat(None);
        let backlog = WatcherBacklog { number, prefix, out, from: Arc::clone(&from.cursor), keys: std::collections::VecDeque::new() };
        let (context, ns, sources) = (Arc::clone(&self.context), self.ns.clone(), Arc::clone(&self.sources));
        self.backlogs.push(Box::pin(find_backlog(context, ns, sources, from, backlog)));
    }

    /// Delivers the next batch of a resumed watcher's backlog, or a gap if the backlog cannot be recovered.
    fn caught_up(&mut self, step: BacklogStep) {
        let (backlog, read) = match step {
            BacklogStep::Missed(backlog) => {
                metrics::counter!("isochrone_watch_resumed_total", "whole" => "false").increment(1);
                metrics::counter!("isochrone_watch_gaps_total", "reason" => "too_old").increment(1);
                let reason = "some changes since the cursor are not available here; reread the keys";
                backlog.out.gap(reason.into(), self.cursor());
                return self.watchers.caught_up(&backlog.prefix, backlog.number, &self.cursor());
            }
            BacklogStep::Read(backlog, read) => (backlog, read),
        };
        for (key, shown) in read {
            if self.is_strong {
                self.deliver_backlog(&backlog, &key, shown);
            } else if self.delivered.later(&key, shown.version).is_none() {
                // Otherwise a later version was delivered since the read, to this watcher too.
                self.ahead.record(&key, &shown);
                self.record_delivery(&key, &shown);
                let cursor = catch_up_cursor(&self.context, &self.ns, &self.seen, &backlog.from);
                backlog.out.owe(&shown.into_event(key, cursor));
            }
        }
        if backlog.out.is_gone() {
            return;
        }
        if backlog.keys.is_empty() {
            metrics::counter!("isochrone_watch_resumed_total", "whole" => "true").increment(1);
            return self.watchers.caught_up(&backlog.prefix, backlog.number, &self.cursor());
        }
        self.backlogs.push(Box::pin(read_batch(Arc::clone(&self.context), self.ns.clone(), backlog)));
    }

    /// Delivers the missed writes of a strong key to one watcher. No cursor lists them, so cursors are marked as incomplete up to now.
    fn deliver_backlog(&mut self, backlog: &WatcherBacklog, key: &Key, shown: ObservedState) {
        let (now, mut from) = (Hlc::at(self.context.local.now()), Cursor::clone(&backlog.from));
        from.lone.doubt_until(now);
        self.lone.doubt_until(now);
        self.record_delivery(key, &shown);
        let cursor = catch_up_cursor(&self.context, &self.ns, &self.seen, &from);
        self.watchers.deliver_backlog(&backlog.prefix, backlog.number, &KeyEvents::new(key, shown, |_| Arc::clone(&cursor)));
    }

    /// Delivers the writes of a strong key to all watchers. Returns how many of their queues overflowed.
    fn deliver_writes(&mut self, key: &Key, shown: ObservedState) -> u64 {
        let now = self.context.local.now();
        let is_past_rings = self.coverage.of_all().wall().plus_millis(RING_MS) < now;
        if !std::mem::replace(&mut self.is_past_rings, is_past_rings) && is_past_rings {
            self.gap("unheard", "no quorum was reachable for so long that some writes may have been missed; reread the keys");
        }
        let events = KeyEvents::new(key, shown, |revision| {
            self.lone.note_revision(key, revision, Hlc::at(now));
            self.cursor()
        });
        self.watchers.deliver_writes(&Arc::new(events))
    }

    /// Processes the new entries of the local change log.
    fn process_log(&mut self) {
        loop {
            let Ok(page) = self.log().after(&self.ns, self.place, PAGE) else {
                self.place = self.log().head();
                self.notify_missed();
                return self.gap("behind", "the change log overflowed (`watch.recent`); reread the keys");
            };
            let is_last = page.changes.len() < PAGE;
            self.notify_listeners(page.changes.iter().map(|(_, noted)| &noted.key));
            for (place, noted) in page.changes {
                self.place = place;
                self.changed(noted);
            }
            self.place = page.through;
            if is_last {
                return;
            }
        }
    }

    fn notify_listeners<'k>(&self, keys: impl ExactSizeIterator<Item = &'k Key>) {
        if !self.has_listeners || keys.len() == 0 {
            return;
        }
        let listeners = self.context.watches.listeners.of(&self.ns);
        for key in keys {
            for listener in &listeners {
                // A client that reads the key again must not get a read copy whose invalidation is still on its way.
                self.context.reads.copies.invalidate(&CopiedKey { ns: &self.ns, kind: Kind::Value, key: key.as_bytes() });
                listener.changed(key);
            }
        }
    }

    /// Handles a changed key. An eventual key in the local store is delivered at once, and any other is queued for a read.
    fn changed(&mut self, noted: ChangeRecord) {
        if !self.reads_states() || (self.delivered.has(&noted.key, noted.version) && !noted.is_expiry) {
            return;
        }
        let slot = ClusterView::slot(&self.ns, noted.key.as_bytes());
        if self.is_strong || !self.sources.here.contains(slot) {
            self.reading.want(noted);
            if self.reading.len() > self.context.local.options.watch.recent {
                self.reading.clear();
                self.gap("unread", "more keys have changed than could be read; reread the keys");
            }
            return;
        }
        match self.context.read_local_state(&self.ns, &noted) {
            Ok(shown) => shown.into_iter().for_each(|shown| self.notify(&noted.key, shown)),
            Err(error) => {
                tracing::error!(%error, ns = %self.ns, key = %noted.key, "a watched key cannot be read");
                self.gap("unread", "a changed key cannot be read; reread the keys");
            }
        }
    }

    /// Handles a finished read.
    ///
    /// If a resumed watcher has meanwhile received a later version, the result is dropped: that change's notification is in flight and
    /// triggers another read. A watcher that joined during the read may have seen a later version elsewhere, which the read did not account
    /// for. In that case the key is reread at once.
    fn found(&mut self, found: ReadResult) {
        self.reading.ended(&found);
        let ReadResult { key, seen_elsewhere, shown: Some(shown) } = found else { return };
        if shown.version.hlc <= self.seen_elsewhere.latest() && self.seen_elsewhere.latest() > seen_elsewhere.latest() {
            return self.reading.want(ChangeRecord { key, version: shown.version, at: shown.version.hlc, is_expiry: false });
        }
        if self.ahead.later(&key, shown.version).is_none() {
            self.notify(&key, shown);
        }
    }

    /// Records a delivered state. Schedules its expiry, and adds it to cursors so that a watcher that resumes elsewhere waits for it.
    fn record_delivery(&mut self, key: &Key, shown: &ObservedState) {
        if self.is_strong || !self.context.local.has_format(REDIS_NOTICES) {
            self.expiries.set(key, shown.expires.map(|at| (shown.version, at)));
        }
        if !self.is_strong {
            // The version of an eviction has no writer.
            for version in [shown.version, shown.logged].into_iter().filter(|version| version.node != NodeId(0)) {
                self.seen.note(version.node, version.hlc);
                if version.node == self.context.local.id() {
                    self.lone.note(key, version.hlc);
                }
            }
        }
    }

    fn notify(&mut self, key: &Key, shown: ObservedState) {
        if !self.delivered.record(key, &shown) {
            return;
        }
        self.record_delivery(key, &shown);
        for listener in self.state_listeners.iter().filter_map(Weak::upgrade) {
            shown.report_to(key, &*listener);
        }
        let what = match shown.happened {
            ChangeKind::Put(_) => "put",
            ChangeKind::Delete => "delete",
            ChangeKind::Expire => "expire",
        };
        metrics::counter!("isochrone_watch_events_total", "event" => what).increment(1);
        let overflowed = if self.is_strong {
            self.deliver_writes(key, shown)
        } else {
            let is_doubtful = shown.is_doubtful;
            self.watchers.notify(&shown.into_event(key.clone(), self.cursor()), is_doubtful, |from| {
                catch_up_cursor(&self.context, &self.ns, &self.seen, from)
            })
        };
        if overflowed > 0 {
            metrics::counter!("isochrone_watch_gaps_total", "reason" => "slow").increment(overflowed);
        }
    }

    /// The cursor for a watcher that is fully caught up. Its log position is exact, but is only valid if the hub follows no peers.
    fn cursor(&self) -> Arc<str> {
        let start = if self.sources.is_own() { self.context.local.me.incarnation } else { Incarnation(0) };
        let since = Since { life: (self.context.local.id(), start), place: self.place, coverage: self.coverage.clone() };
        Cursor { since, shown: self.seen.clone(), lone: self.lone.clone() }
            .encode(ClusterTag::of(&self.context.local.cluster), &self.ns)
            .into()
    }

    fn notify_missed(&self) {
        self.context.watches.listeners.notify(&self.ns, |listener| listener.missed());
    }

    /// Sends every watcher a gap event.
    fn gap(&mut self, label: &'static str, reason: &'static str) {
        metrics::counter!("isochrone_watch_gaps_total", "reason" => label).increment(self.watchers.len() as u64);
        for listener in self.state_listeners.iter().filter_map(Weak::upgrade) {
            listener.missed_states();
        }
        self.watchers.gap(&reason.into(), &self.cursor());
    }

    fn on_peer_event(&mut self, peer: NodeId, heard: PeerEvent) {
        if let PeerEvent::Begun { is_whole } = heard
            && !(is_whole && self.peers.is_whole_since(peer, Instant::now()))
        {
            self.notify_missed();
        }
        let missed_from = self.peers.record(peer, &heard);
        if let PeerEvent::Changed(changes) = heard {
            self.notify_listeners(changes.iter().map(|noted| &noted.key));
            // Changes to this daemon's own slots come from the local log.
            let here = |noted: &ChangeRecord| self.sources.here.contains(ClusterView::slot(&self.ns, noted.key.as_bytes()));
            let elsewhere: Vec<ChangeRecord> = changes.into_iter().filter(|noted| !here(noted)).collect();
            elsewhere.into_iter().for_each(|noted| self.changed(noted));
        }
        let (me, peers) = (self.context.local.id(), &self.peers);
        let is_missing = |then: Instant| !self.sources.are_sufficient(|node| node == me || peers.is_whole_since(node, then));
        if missed_from.is_some_and(is_missing) {
            self.gap("unheard", "some replicas were unreachable for too long, so changes may have been missed; reread the keys");
        }
    }

    /// Periodic work, about ten times a second.
    fn tick(&mut self) {
        self.turn += 1;
        self.state_listeners.retain(|listener| listener.strong_count() > 0);
        let has_sources = self.sources.are_sufficient(|node| node == self.context.local.id() || self.peers.is_up(node));
        if self.had_sources && !has_sources {
            self.notify_missed();
        }
        self.had_sources = has_sources;
        self.expire();
        self.advance_coverage();
        self.is_past_rings &= self.coverage.of_all().wall().plus_millis(RING_MS) < self.context.local.now();
        self.lone.prune(self.context.local.now());
        let turns = self.context.local.options.watch.heartbeat.as_millis() / self.context.local.options.heartbeat.as_millis().max(1);
        let turns = u64::try_from(turns).unwrap_or(u64::MAX).max(1);
        let cursor = self.cursor();
        self.watchers.beat(self.turn, turns, &cursor);
        if self.watchers.len() > 0 || !self.joins.is_empty() || !self.context.watches.listeners.of(&self.ns).is_empty() {
            self.used = Instant::now();
        }
    }

    /// Treats expired values as changed keys.
    fn expire(&mut self) {
        let skew_ms = self.context.local.options.clock.ahead_ms_max;
        while let Some((key, version)) = self.expiries.next(self.context.local.now(), skew_ms) {
            if self.delivered.later(&key, version).is_none() {
                self.changed(ChangeRecord { key, version, at: version.hlc, is_expiry: true });
            }
        }
    }

    /// Advances the coverage. A new coverage is sampled before the log is processed and before peers' changes are delivered, and takes
    /// effect only after that.
    fn advance_coverage(&mut self) {
        if let Some((coverage, turn)) = self.next_coverage.take() {
            if !self.reading.is_done(turn) {
                self.next_coverage = Some((coverage, turn));
                return;
            }
            self.coverage = self.coverage.join(&coverage);
            let stable = self.context.watermarks.stable();
            self.seen.prune(stable);
            if !self.seen_elsewhere.is_empty() {
                Arc::make_mut(&mut self.seen_elsewhere).prune(stable);
                self.watchers.settle(stable);
            }
        }
        let (me, peers) = (self.context.local.id(), &self.peers);
        if self.sources.are_sufficient(|node| node == me || peers.is_up(node)) {
            let own = self.context.covered_here(self.is_strong);
            let coverage = self.peers.covered(own);
            self.process_log();
            self.next_coverage = Some((coverage, self.reading.turn()));
        }
    }
}

/// The cursor for a watcher that is still catching up from `from`, and has also received `seen`. Resuming from it redelivers everything
/// since `from`, at a daemon that has the writes in `seen`.
fn catch_up_cursor(context: &WatchService, ns: &Namespace, seen: &Session, from: &Cursor) -> Arc<str> {
    let mut cursor = from.clone();
    cursor.shown.join(seen);
    cursor.encode(ClusterTag::of(&context.local.cluster), ns).into()
}

impl Drop for WatchHub {
    fn drop(&mut self) {
        if self.has_listeners {
            self.context.watches.listeners.end(&self.ns);
        }
        self.watchers.end(&"this daemon has stopped serving the watch; resume at another daemon, or here shortly".into());
    }
}

/// Spawns a hub, and returns its join channel.
pub(super) fn start(context: &Arc<WatchService>, ns: &Namespace) -> Option<mpsc::Sender<JoinRequest>> {
    // It outlives the listener whose client came first, and must not wait for that listener's scripts.
    let _runtime = context.local.runtime.enter();
    let hub = WatchHub::new(context, ns)?;
    let (join, joins) = mpsc::channel(64);
    tokio::spawn(hub.run(joins));
    Some(join)
}
