//! The replication streams that are closed while they are idle (M16). One task reads the log for all of them, and opens a stream when its
//! peer needs a write or has requested heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::{Epoch, NodeId, lock};
use isochrone_replica::{Pass, Sequence};
use isochrone_store::ReadError;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep};

use crate::eventual::log::OperationLog;

/// A stream is closed after this long without a write for its peer and without a request for heartbeats.
pub(super) const IDLE_CLOSE: Duration = Duration::from_secs(20);
/// Operations read from the log at a time.
const LOG_PAGE: usize = 512;
/// The pause between two passes over the log, which lets writes share one.
const PASS_PAUSE: Duration = Duration::from_millis(2);
/// The longest time between two passes. A peer can lapse without a change of the log or the view.
const PASS_EVERY: Duration = Duration::from_secs(1);

/// The peers without a stream, and those that want heartbeats.
#[derive(Default)]
pub(crate) struct IdleStreams {
    /// Dropping a sender opens that peer's stream.
    waiting: Mutex<BTreeMap<NodeId, oneshot::Sender<()>>>,
    /// When each peer last requested heartbeats.
    requests: Mutex<BTreeMap<NodeId, Instant>>,
    has_new: Notify,
}

impl IdleStreams {
    /// Waits until `peer` needs a stream.
    pub(super) async fn until_needed(&self, peer: NodeId) {
        let (sender, needed) = oneshot::channel();
        lock(&self.waiting).insert(peer, sender);
        if self.is_requested(peer) {
            lock(&self.waiting).remove(&peer);
        }
        self.has_new.notify_one();
        drop(needed.await);
    }

    /// Records that a session at `peer` waits for this daemon's watermark, which only a stream can give it in time.
    pub(super) fn request(&self, peer: NodeId) {
        let mut requests = lock(&self.requests);
        requests.retain(|_, at| at.elapsed() < IDLE_CLOSE);
        requests.insert(peer, Instant::now());
        drop(requests);
        lock(&self.waiting).remove(&peer);
    }

    pub(super) fn is_requested(&self, peer: NodeId) -> bool {
        lock(&self.requests).get(&peer).is_some_and(|at| at.elapsed() < IDLE_CLOSE)
    }
}

/// Reads the log on behalf of the closed streams. Runs forever.
pub(crate) async fn dispatch(context: Arc<OperationLog>) {
    let (mut head, mut view) = (context.head.subscribe(), context.local.view_changed.subscribe());
    loop {
        let until = *head.borrow_and_update();
        if context.local.mesh.tuning().keeps_idle_streams {
            lock(&context.idle.waiting).clear();
        }
        let has_closed = !lock(&context.idle.waiting).is_empty();
        let is_done = pass(&context, until).unwrap_or_else(|_| {
            // The streams report a read error themselves.
            lock(&context.idle.waiting).clear();
            true
        });
        sleep(PASS_PAUSE).await;
        if is_done {
            tokio::select! {
                biased;
                _ = head.changed(), if has_closed => {}
                _ = view.changed() => {}
                () = context.idle.has_new.notified() => {}
                () = sleep(PASS_EVERY), if has_closed => {}
            }
        }
    }
}

/// Reads one page of the log. Opens the streams of the peers that need a part of it, and acknowledges it for the others. Returns whether
/// that has reached `head`.
fn pass(context: &OperationLog, head: Sequence) -> Result<bool, ReadError> {
    let mut behind: BTreeMap<NodeId, (Pass, Sequence)> = BTreeMap::new();
    {
        let delivery = lock(&context.delivery);
        lock(&context.idle.waiting).retain(|&peer, _| {
            let place = delivery.resume(peer).filter(|_| delivery.lapsed(peer).is_none());
            behind.extend(place.filter(|(_, position)| *position < head).map(|place| (peer, place)));
            place.is_some()
        });
    }
    let Some(from) = behind.values().map(|(_, position)| *position).min() else { return Ok(true) };
    let page = context.store.log_after(from, LOG_PAGE)?;
    // After the passes and the page, so that the view is no older than either (N2).
    let view = context.local.view.load_full();
    let mut needing = BTreeSet::new();
    for logged in page.operations.iter().filter(|logged| !view.is_removed(&logged.ns)) {
        let lacks = |peer: &NodeId| behind.get(peer).is_some_and(|(_, position)| *position < logged.sequence);
        needing.extend(view.write_receivers(&logged.ns, logged.slot).filter(lacks));
    }
    {
        let mut delivery = lock(&context.delivery);
        for (peer, (pass, _)) in behind.iter().filter(|(peer, _)| !needing.contains(peer)) {
            delivery.acknowledge(*peer, *pass, page.through, Epoch::default());
        }
    }
    context.acknowledged.send_replace(());
    let mut waiting = lock(&context.idle.waiting);
    needing.iter().for_each(|peer| drop(waiting.remove(peer)));
    Ok(page.through >= head || page.through <= from)
}
