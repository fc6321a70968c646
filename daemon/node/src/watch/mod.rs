//! Watches: who asks is told what changes in a namespace, wherever its replicas are, and goes on at another daemon where this one has stopped.
//!
//! ```text
//!   store's commits, acceptor's accepts ─> Log ─┬─> a hub for each namespace that is watched ─> WatchSender ─> edge ─> clients
//!                                               │     └ Shown: what the key holds now          (an event is encoded once)
//!                                               └═ WATCH ═> hubs of other daemons: names of keys and versions, heartbeats
//! ```
//!
//! The cursors and the list of recent changes are `isochrone_replica`'s (its watch module). What is decided here:
//!
//! - **A change is a hint.** The hub then looks what the key holds and tells that: its own store's record; a replica's, where this daemon is none; what a
//!   quorum has chosen, in a strong namespace, since an acceptor knows what was accepted and not what was chosen. One task does it, a key at a time, so that
//!   no watcher sees an older state of a key after a newer one. In an eventual namespace, of writes that follow each other faster than that the last is told.
//! - **In a strong namespace every chosen write is told**, or a gap: those that the read passed over are fetched ([`history`]), and who comes back is told those that it lacks ([`replay`]).
//! - **Who must be listened to** ([`Needs`](needs::Needs)). In an eventual namespace every slot's changes come from this daemon if it is a replica, else
//!   from any replica; all of them are followed, so that the loss of one is no loss. In a strong one a quorum of each slot's replicas must be heard, or a write
//!   that none of those had accepted would be missed.
//! - **A gap instead of silence**: where changes may have been missed, and where slots have moved from or to this daemon, every watcher is told to read anew.
//! - **Expiry** is told when the deadline and the clocks' allowed difference have passed, of values that were told before; of others when they are forgotten.
//!   Who goes on at another daemon may be told it twice, the second time as of an earlier version.
//! - **Bounds**: what is remembered for those who come back, `watch.recent`; what waits for one watcher, `watch.queue`; watchers, `watch.watchers_max`.

mod backlog;
mod begin;
mod expiries;
mod history;
mod hub;
mod log;
mod needs;
mod peers;
#[cfg(test)]
mod pinned;
mod reading;
mod replay;
mod serve;
mod shown;
mod told;
mod watchers;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use isochrone_ident::{Hlc, Incarnation, Kind, Namespace, NodeId, Slot, WallMicros, lock};
use isochrone_replica::{Entry, Noted, Recent, State};
use isochrone_store::Changed;
use isochrone_store::Store;
use metrics::{describe_counter, describe_gauge};
use tokio::sync::{mpsc, watch};

use super::options::WatchOptions;
use crate::cluster::local::LocalNode;
use crate::cluster::sessions::SessionTokens;
use crate::cluster::watermarks::MemberWatermarks;
use crate::eventual::read::ReadPath;
use crate::strong::path::StrongPath;
use hub::JoinRequest;
use log::ChangeList;

/// Tells watchers of changes. It takes no writes.
pub(crate) struct WatchService {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) watermarks: Arc<MemberWatermarks>,
    pub(crate) sessions: Arc<SessionTokens>,
    pub(crate) reads: Arc<ReadPath>,
    pub(crate) strong_path: Arc<StrongPath>,
    pub(crate) watches: OpenWatches,
    pub(crate) store: Store,
}

/// What is watched here, and what has changed lately.
pub(crate) struct OpenWatches {
    eventual: ChangeList,
    strong: ChangeList,
    /// When this daemon started.
    started: Hlc,
    hubs: Mutex<BTreeMap<Namespace, mpsc::Sender<JoinRequest>>>,
    /// Watches of all hubs.
    count: Arc<AtomicUsize>,
    /// Those that are about to begin.
    beginning: Arc<AtomicUsize>,
    closing: watch::Sender<bool>,
}

/// A watch that is about to begin.
struct BeginningWatch(Arc<AtomicUsize>);

impl Drop for BeginningWatch {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl OpenWatches {
    /// No watches yet. Everything in the store was written at or before `last`, and everything accepted was at or before `now`.
    pub(crate) fn new(options: &WatchOptions, life: (NodeId, Incarnation), last: Hlc, now: Hlc) -> Self {
        let log = |began, is_strong| ChangeList::new(Recent::new(life, began, options.recent, options.recent_bytes), is_strong);
        Self {
            eventual: log(last, false),
            strong: log(now, true),
            started: now,
            hubs: Mutex::default(),
            count: Arc::default(),
            beginning: Arc::default(),
            closing: watch::Sender::new(false),
        }
    }

    fn log(&self, is_strong: bool) -> &ChangeList {
        if is_strong { &self.strong } else { &self.eventual }
    }

    /// Slots have moved to this daemon, with writes that it has not noted: everything that it holds was written at or before `last`, and accepted at or before `now`. Who comes
    /// back is told of a gap.
    pub(crate) fn begin_anew(&self, last: Hlc, now: Hlc) {
        self.eventual.begin_anew(last.max(self.started));
        self.strong.begin_anew(now);
    }

    /// Room for one more watch, held until it has begun. `None`: there are as many as there may be.
    fn begin(&self, watchers_max: usize) -> Option<BeginningWatch> {
        let before = self.beginning.fetch_add(1, Ordering::Relaxed);
        let beginning = BeginningWatch(Arc::clone(&self.beginning));
        (self.len() + before < watchers_max).then_some(beginning)
    }

    /// Ends every watch, and takes no more: clients go on at another daemon.
    pub(crate) fn close(&self) {
        self.closing.send_replace(true);
    }

    /// Watches of all namespaces.
    pub(crate) fn len(&self) -> usize {
        self.count.load(Ordering::Relaxed)
    }

    /// What is told now and then.
    pub(crate) fn gauges(&self) {
        metrics::gauge!("isochrone_watch_watchers").set(self.len() as f64);
        metrics::gauge!("isochrone_watch_hubs").set(lock(&self.hubs).len() as f64);
        let (eventual, strong) = (self.eventual.size(), self.strong.size());
        metrics::gauge!("isochrone_watch_recent_changes").set((eventual.0 + strong.0) as f64);
        metrics::gauge!("isochrone_watch_recent_bytes").set((eventual.1 + strong.1) as f64);
    }
}

impl WatchService {
    /// This daemon's store has committed. Called by the committer, before the commit is answered. Only what this daemon answers reads of is noted: of
    /// another slot's keys a replica tells. Nor is it news that a record is forgotten or evicted: its delete or expiry was noted before.
    pub(crate) fn note_commit(&self, changed: &[Changed]) {
        let view = self.local.view.load();
        let is_own = |change: &&Changed| {
            change.kind == Kind::Value
                && !change.removed
                && view.namespace(&change.ns).is_some_and(|spec| view.reads_here(spec, change.slot))
        };
        let noted = |change: &Changed| Noted { key: change.key.clone(), version: change.version, at: change.version.hlc, is_expiry: false };
        self.watches.eventual.note(changed.iter().filter(is_own).map(|change| (&change.ns, noted(change))));
    }

    /// The sweep has come to these records of a slot. Those that have expired are forgotten soon, so their watchers hear of it now at the latest.
    pub(crate) fn note_expired(&self, slot: Slot, entries: &[Entry], now: WallMicros) {
        let (view, skew_ms) = (self.local.view.load(), self.local.options.clock.ahead_ms_max);
        let is_expired = |entry: &&Entry| {
            matches!(entry.record.state, State::Live(_))
                && !entry.record.is_visible(now, skew_ms)
                && view.namespace(&entry.ns).is_some_and(|spec| view.reads_here(spec, slot))
        };
        let noted = |entry: &Entry| Noted { key: entry.key.clone(), version: entry.record.version, at: Hlc::at(now), is_expiry: true };
        self.watches.eventual.note(entries.iter().filter(is_expired).map(|entry| (&entry.ns, noted(entry))));
    }
}

/// Has the acceptor tell of what it accepts.
pub(crate) fn observe(context: &Arc<WatchService>) {
    let told = Arc::downgrade(context);
    context.strong_path.strong.on_accepted(Box::new(move |key, revision| {
        if let Some(context) = told.upgrade() {
            context.watches.strong.note_accepted(key, revision, &context.local.environment.wall);
        }
    }));
}

/// Describes the metrics to the recorder in force.
pub(crate) fn describe() {
    describe_gauge!("isochrone_watch_watchers", "Watches that are open");
    describe_gauge!("isochrone_watch_hubs", "Namespaces that are watched, or were a moment ago");
    describe_gauge!("isochrone_watch_recent_changes", "Changes that are remembered for watches that come back");
    describe_gauge!("isochrone_watch_recent_bytes", metrics::Unit::Bytes, "Memory that they take");
    describe_counter!("isochrone_watch_events_total", "Events told, each counted once however many were told, by what happened");
    describe_counter!("isochrone_watch_resumed_total", "Watches that went on from a cursor, and whether nothing was missing");
    describe_counter!("isochrone_watch_gaps_total", "Gaps told to watchers, by reason");
}
