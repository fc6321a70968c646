//! Serves the hubs of other daemons. Reports which keys have changed here, and up to which point that report is complete.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_config::Mode;
use isochrone_gossip::{Channel, ChannelSender, PeerBytes, PeerIdentity};
use isochrone_ident::{Hlc, Namespace, lock};
use isochrone_replica::{ChangePosition, ChangeRecord, Coverage, Since};
use serde::{Deserialize, Serialize};
use tokio::time::{MissedTickBehavior, interval};

use super::log::ChangeLog;
use crate::cluster::local::stopped;
use crate::watch::WatchService;
use crate::wire;
use crate::wire::error::ExchangeError;
use crate::wire::frames::FrameQueue;

/// The maximum number of changes in one frame.
const FRAME_MAX: usize = 256;

/// A hub's request, sent as the first frame of a stream or as an RPC.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WatchRequest {
    /// The namespace.
    pub(crate) ns: Namespace,
    /// The point to resume from, or `None` to start now.
    pub(crate) since: Option<Since>,
}

/// A message to a hub on a change stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum WatchMessage {
    /// Starts or restarts the stream. All changes since the requested point follow. If some are no longer in the log, only new changes
    /// follow.
    Begun {
        /// Whether no change was skipped.
        is_whole: bool,
    },
    /// Keys have changed.
    Changed(Vec<ChangeRecord>),
    /// A heartbeat: all changes up to this point have been sent.
    Heard(Since),
}

/// The response to the RPC: the changes since the requested point, or `None` if some are no longer in the log.
pub(crate) type WatchMissed = Option<Vec<ChangeRecord>>;

impl WatchService {
    /// A namespace's change log, and whether it is strong. `None` if the namespace does not exist.
    pub(super) fn log_of(&self, ns: &Namespace) -> Option<(&ChangeLog, bool)> {
        let is_strong = self.local.view.load().namespace(ns)?.mode == Mode::Strong;
        Some((self.watches.log(is_strong), is_strong))
    }

    /// The coverage that any later read of the local log is guaranteed to have.
    pub(super) fn covered_here(&self, is_strong: bool) -> Coverage {
        if is_strong { Coverage::up_to(Hlc::at(self.local.now())) } else { Coverage::of(&lock(&self.watermarks.horizon)) }
    }

    /// Handles a hub's RPC for the changes since a resume point.
    pub(crate) fn serve_watch(&self, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        let WatchRequest { ns, since } = wire::read(body)?;
        let (log, _) = self.log_of(&ns).ok_or_else(|| ExchangeError::UnknownNamespace(ns.clone()))?;
        let missed: WatchMissed = since.and_then(|since| log.resume(&ns, &since).ok());
        Ok(wire::encode(&missed))
    }

    /// Streams changes to a remote hub until the stream ends.
    pub(crate) async fn serve_change_stream(self: Arc<Self>, peer: PeerIdentity, channel: Channel) {
        let (out, incoming) = channel.split();
        let mut incoming = FrameQueue::of(incoming);
        let first = tokio::time::timeout(self.local.options.read_deadline, incoming.next()).await;
        let Ok(Some(Ok(bytes))) = first else { return };
        let Ok(request) = wire::read::<WatchRequest>(&bytes) else {
            tracing::warn!(peer = %peer.node, region = %peer.region, "invalid first frame on a change stream");
            return;
        };
        let Some((log, is_strong)) = self.log_of(&request.ns) else { return };
        let _deadlines = self.follow_deadlines(&request.ns);
        let mut stream = HubStream { context: &self, log, is_strong, ns: request.ns, place: log.head(), out };
        if stream.begin(request.since).await.is_ok() {
            stream.run(incoming).await;
        }
    }
}

/// A stream to one hub.
struct HubStream<'a> {
    context: &'a WatchService,
    log: &'a ChangeLog,
    is_strong: bool,
    ns: Namespace,
    /// All changes up to this position have been sent.
    place: ChangePosition,
    out: ChannelSender,
}

impl HubStream<'_> {
    /// Sends the changes that the hub has missed. Some may be sent again afterwards, because `place` was taken earlier.
    async fn begin(&mut self, since: Option<Since>) -> Result<(), ExchangeError> {
        let missed = since.map_or(Ok(Vec::new()), |since| self.log.resume(&self.ns, &since));
        self.send(&WatchMessage::Begun { is_whole: missed.is_ok() }).await?;
        for changes in missed.unwrap_or_default().chunks(FRAME_MAX) {
            self.send(&WatchMessage::Changed(changes.to_vec())).await?;
        }
        Ok(())
    }

    async fn run(&mut self, mut incoming: FrameQueue) {
        let (mut noted, mut stopping) = (self.log.subscribe(), self.context.local.stopping());
        let mut beat = interval(self.context.local.options.heartbeat);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let sent = tokio::select! {
                biased;
                () = stopped(&mut stopping) => return,
                // The hub sends nothing after its request, so this means that the stream has ended.
                _ = incoming.next() => return,
                _ = beat.tick() => self.beat().await,
                _ = noted.changed() => self.send_changes().await,
            };
            if sent.is_err() {
                return;
            }
        }
    }

    /// Sends all new log entries. If the hub is so slow that the log has dropped some, reports that instead.
    async fn send_changes(&mut self) -> Result<(), ExchangeError> {
        loop {
            let Ok(page) = self.log.after(&self.ns, self.place, FRAME_MAX) else {
                self.place = self.log.head();
                return self.send(&WatchMessage::Begun { is_whole: false }).await;
            };
            let is_last = page.changes.len() < FRAME_MAX;
            self.place = page.through;
            if !page.changes.is_empty() {
                self.send(&WatchMessage::Changed(page.changes.into_iter().map(|(_, noted)| noted).collect())).await?;
            }
            if is_last {
                return Ok(());
            }
        }
    }

    /// Sends a heartbeat. The coverage is sampled first, and sent after all the changes that it covers.
    async fn beat(&mut self) -> Result<(), ExchangeError> {
        let coverage = self.context.covered_here(self.is_strong);
        let since = self.log.since(coverage);
        while self.place < since.place {
            self.send_changes().await?;
        }
        self.send(&WatchMessage::Heard(since)).await
    }

    async fn send(&mut self, message: &WatchMessage) -> Result<(), ExchangeError> {
        self.out.send(wire::encode(message)).await.map_err(ExchangeError::from)
    }
}
