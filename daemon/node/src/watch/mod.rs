//! Watches. A client receives the changes of a namespace wherever its replicas are, and can resume at any other daemon.
//!
//! ```text
//!   store commits, accepts ─> ChangeLog ──┬─> one hub per watched namespace ─> WatchSender ─> edge ─> clients
//!                                         │     └ reads the key's current state   (an event is encoded once)
//!                                         └═ WATCH ═> hubs of other daemons: keys, versions and heartbeats
//! ```
//!
//! Cursors and the change log are in the watch module of `isochrone_replica`. This module decides the following:
//!
//! - **A change is only a hint.** The hub reads the key's current state and delivers that. It reads the local store, or a replica if this
//!   daemon is not one. In a strong namespace it reads a quorum, because an acceptor knows what was accepted but not what was chosen. One
//!   task delivers all events, with one read per key at a time, so no watcher sees an older state of a key after a newer one. In an
//!   eventual namespace, rapid writes are coalesced into the last one.
//! - **In a strong namespace, every chosen write is delivered**, or else a gap. Writes that a read skipped are fetched ([`history`]), and a
//!   resumed watcher gets those that it lacks ([`replay`]).
//! - **Enough daemons must be followed** ([`ChangeSources`](sources::ChangeSources)). In an eventual namespace, a slot's changes come from
//!   this daemon if it is a replica, and from any replica otherwise. All replicas are followed, so losing one loses nothing. A strong
//!   namespace needs a quorum of each slot, or it could miss a write that none of the followed replicas accepted.
//! - **Changes are never lost silently.** If some may have been missed, or slots have moved to or from this daemon, every watcher gets a
//!   gap event and must reread its keys.
//! - **An expiry** is reported once its deadline plus the allowed clock skew has passed ([`deadlines`]). That of a strong value which was
//!   not delivered is reported when it is collected. A watcher that resumes at another daemon may get an expiry twice, the second time with
//!   an earlier version.
//! - **Limits**: `watch.recent` bounds the change log, `watch.queue` each watcher's queue, and `watch.watchers_max` the number of watchers.

mod backlog;
mod begin;
mod deadlines;
mod delivered;
mod expiries;
mod history;
mod hub;
mod key_state;
mod listeners;
mod log;
mod peers;
#[cfg(test)]
mod pinned;
mod reading;
pub(crate) mod relay;
mod replay;
mod serve;
mod sources;
mod watchers;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use isochrone_ident::{Hlc, Incarnation, Kind, Namespace, NodeId, Slot, Version, WallMicros, lock};
use isochrone_replica::{ChangeRecord, Entry, Recent, State};
use isochrone_store::Changed;
use isochrone_store::Store;
use metrics::{describe_counter, describe_gauge};
use tokio::sync::{mpsc, watch};

use super::options::WatchOptions;
use crate::cluster::local::LocalNode;
use crate::cluster::sessions::SessionTokens;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::read::ReadPath;
use crate::options::Mutation;
use crate::strong::path::StrongPath;
use deadlines::DeadlineLease;
use hub::JoinRequest;
use listeners::KeyListeners;
use log::ChangeLog;

/// Delivers changes to watchers. It accepts no writes.
pub(crate) struct WatchService {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) sessions: Arc<SessionTokens>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) strong_path: Arc<StrongPath>,
    pub(crate) watches: OpenWatches,
    pub(crate) store: Store,
}

/// The open watches and the logs of recent changes.
pub(crate) struct OpenWatches {
    eventual: ChangeLog,
    strong: ChangeLog,
    /// When this daemon started.
    started: Hlc,
    hubs: Mutex<BTreeMap<Namespace, mpsc::Sender<JoinRequest>>>,
    deadline_leases: Mutex<BTreeMap<Namespace, Weak<DeadlineLease>>>,
    pub(crate) listeners: KeyListeners,
    /// The number of watches in all hubs.
    count: Arc<AtomicUsize>,
    /// The number of watches that are still starting.
    beginning: Arc<AtomicUsize>,
    closing: watch::Sender<bool>,
}

/// Counts a watch as starting until it is dropped.
struct WatchPermit(Arc<AtomicUsize>);

impl Drop for WatchPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl OpenWatches {
    /// Creates the state with no watches. No record in the store is later than `last`, and no accept is later than `now`.
    pub(crate) fn new(options: &WatchOptions, life: (NodeId, Incarnation), last: Hlc, now: Hlc) -> Self {
        let log = |began, is_strong| ChangeLog::new(Recent::new(life, began, options.recent, options.recent_bytes), is_strong);
        Self {
            eventual: log(last, false),
            strong: log(now, true),
            started: now,
            hubs: Mutex::default(),
            deadline_leases: Mutex::default(),
            listeners: KeyListeners::default(),
            count: Arc::default(),
            beginning: Arc::default(),
            closing: watch::Sender::new(false),
        }
    }

    fn log(&self, is_strong: bool) -> &ChangeLog {
        if is_strong { &self.strong } else { &self.eventual }
    }

    /// Restarts the change logs, because slots have moved here with writes that are not in them. A watcher that resumes from an earlier
    /// cursor gets a gap. No local record is later than `last`, and no accept is later than `now`.
    pub(crate) fn restart(&self, last: Hlc, now: Hlc) {
        self.eventual.restart(last.max(self.started));
        self.strong.restart(now);
    }

    /// The same for one namespace, whose keys were erased.
    pub(crate) fn restart_namespace(&self, ns: &Namespace, last: Hlc, now: Hlc) {
        self.eventual.restart_namespace(ns, last);
        self.strong.restart_namespace(ns, now);
    }

    /// Reserves capacity for a watch while it starts. Returns `None` if `watchers_max` is reached.
    fn begin(&self, watchers_max: usize) -> Option<WatchPermit> {
        let before = self.beginning.fetch_add(1, Ordering::Relaxed);
        let beginning = WatchPermit(Arc::clone(&self.beginning));
        (self.len() + before < watchers_max).then_some(beginning)
    }

    /// Ends all watches and rejects new ones. Clients resume at another daemon.
    pub(crate) fn close(&self) {
        self.closing.send_replace(true);
    }

    /// The number of watches in all namespaces.
    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// Updates the gauges.
    pub(crate) fn gauges(&self) {
        metrics::gauge!("isochrone_watch_watchers").set(self.len() as f64);
        metrics::gauge!("isochrone_watch_hubs").set(lock(&self.hubs).len() as f64);
        let (eventual, strong) = (self.eventual.size(), self.strong.size());
        metrics::gauge!("isochrone_watch_recent_changes").set((eventual.0 + strong.0) as f64);
        metrics::gauge!("isochrone_watch_recent_bytes").set((eventual.1 + strong.1) as f64);
    }
}

impl WatchService {
    /// Logs the changes of a commit. The committer calls this before the commit is acknowledged.
    ///
    /// Only slots whose reads this daemon serves are logged, because their replicas report the others. Collected records are
    /// skipped: a delete, eviction or expiry was logged earlier.
    pub(crate) fn record_commit(&self, changed: &[Changed]) {
        let view = self.local.view.load();
        let is_own = |change: &&Changed| {
            change.kind == Kind::Value
                && !change.removed
                && view.namespace(&change.ns).is_some_and(|spec| view.reads_here(spec, change.slot))
        };
        let noted =
            |change: &Changed| ChangeRecord { key: change.key.clone(), version: change.version, at: change.version.hlc, is_expiry: false };
        self.watches.eventual.record(changed.iter().filter(is_own).map(|change| (&change.ns, noted(change))));
    }

    /// Logs the values that the cache has given up without a commit (C12).
    pub(crate) fn record_evicted(&self, evicted: &[Changed]) {
        if !self.local.options.has_planted_bug(Mutation::EvictUnnoticed) {
            self.record_uncommitted(evicted, false);
        }
    }

    /// Logs the expired values that a full cache has evicted before the sweep reached them.
    pub(crate) fn record_evicted_expired(&self, expired: &[Changed]) {
        self.record_uncommitted(expired, true);
    }

    fn record_uncommitted(&self, changes: &[Changed], is_expiry: bool) {
        let view = self.local.view.load();
        let at = Hlc::at(self.local.now());
        let is_own = |change: &&Changed| {
            change.kind == Kind::Value && view.namespace(&change.ns).is_some_and(|spec| view.reads_here(spec, change.slot))
        };
        let noted = |change: &Changed| {
            // An eviction without a record must follow the write that watchers have seen.
            let hlc = if change.removed && !is_expiry { change.version.hlc.next() } else { change.version.hlc };
            ChangeRecord { key: change.key.clone(), version: Version { hlc, ..change.version }, at, is_expiry }
        };
        self.watches.eventual.record(changes.iter().filter(is_own).map(|change| (&change.ns, noted(change))));
    }

    /// Logs the expired and flushed values among those that the sweep has reached. They will soon be collected, so this is the last chance to notify
    /// watchers.
    pub(crate) fn record_expired(&self, slot: Slot, entries: &[Entry], now: WallMicros) {
        let (view, skew_ms) = (self.local.view.load(), self.local.options.clock.ahead_ms_max);
        let is_expired = |entry: &&Entry| {
            entry.kind == Kind::Value
                && entry.record.state != State::Tombstone
                // A deleted object has this deadline.
                && entry.record.expires_at() != Some(WallMicros(0))
                && !self.local.flushes.after_flush(&entry.ns, entry.record.clone()).is_visible(now, skew_ms)
                && view.namespace(&entry.ns).is_some_and(|spec| view.reads_here(spec, slot))
        };
        let noted =
            |entry: &Entry| ChangeRecord { key: entry.key.clone(), version: entry.record.version, at: Hlc::at(now), is_expiry: true };
        self.watches.eventual.record(entries.iter().filter(is_expired).map(|entry| (&entry.ns, noted(entry))));
    }
}

/// Subscribes the strong change log to the acceptor's accepts.
pub(crate) fn observe(context: &Arc<WatchService>) {
    let weak = Arc::downgrade(context);
    context.strong_path.strong.on_accepted(Box::new(move |key, revision| {
        if let Some(context) = weak.upgrade() {
            context.watches.strong.record_accepted(key, revision, &context.local.environment.wall);
        }
    }));
}

/// Registers the descriptions of the metrics.
pub(crate) fn describe() {
    describe_gauge!("isochrone_watch_watchers", "Open watches");
    describe_gauge!("isochrone_watch_hubs", "Namespaces that have watchers, or had some recently");
    describe_gauge!("isochrone_watch_recent_changes", "Changes kept in the log for resuming watches");
    describe_gauge!("isochrone_watch_recent_bytes", metrics::Unit::Bytes, "Memory used by the log of recent changes");
    describe_counter!("isochrone_watch_events_total", "Watch events by type, each counted once regardless of the number of watchers");
    describe_counter!("isochrone_watch_resumed_total", "Watches resumed from a cursor, by whether all missed changes were recovered");
    describe_counter!("isochrone_watch_gaps_total", "Gap events sent to watchers, by reason");
}
