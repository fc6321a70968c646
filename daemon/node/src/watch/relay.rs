//! Relays a watch of a namespace that stays in its regions (P10). The hub is at a daemon inside them. The daemon outside keeps only the
//! events that its client has yet to read.

use std::sync::Arc;

use isochrone_command::{
    ChangeKind, QueueOutcome, Receipt, Refusal, WatchEvent, WatchNotification, WatchReceiver, WatchSender, Watching, watch_queue,
};
use isochrone_gossip::{ChannelSender, Traffic};
use isochrone_ident::{Key, Version};
use serde::{Deserialize, Serialize};

use super::WatchService;
use crate::cluster::local::stopped;
use crate::cluster::pieces::{receive_pieces, send_pieces};
use crate::cluster::relay::{RelayStream, RelayedRequest};
use crate::wire;
use crate::wire::error::ExchangeError;
use crate::wire::mirror::{Mirrored, Wire};

/// A [`WatchNotification`] on the wire.
#[derive(Serialize, Deserialize)]
pub(crate) enum RelayedNotification {
    Event { key: Key, version: Version, change: Wire<ChangeKind>, is_eviction: bool, cursor: Arc<str>, is_resumable: bool },
    Gap { reason: Arc<str>, cursor: Arc<str> },
    Beat(Option<Arc<str>>),
    End(Arc<str>),
}

impl From<WatchNotification> for RelayedNotification {
    fn from(notification: WatchNotification) -> Self {
        match notification {
            WatchNotification::Event { event, is_resumable } => Self::Event {
                key: event.key().clone(),
                version: event.version(),
                change: event.happened().clone().into_wire(),
                is_eviction: event.is_eviction(),
                cursor: Arc::clone(event.cursor()),
                is_resumable,
            },
            WatchNotification::Gap { reason, cursor } => Self::Gap { reason, cursor },
            WatchNotification::Beat(cursor) => Self::Beat(cursor),
            WatchNotification::End(reason) => Self::End(reason),
        }
    }
}

impl RelayedNotification {
    fn deliver(self, out: &WatchSender) -> QueueOutcome {
        match self {
            Self::Event { key, version, is_eviction: true, cursor, is_resumable, .. } => {
                out.tell(&Arc::new(WatchEvent::eviction(key, version, cursor)), is_resumable)
            }
            Self::Event { key, version, change, cursor, is_resumable, .. } => {
                out.tell(&Arc::new(WatchEvent::new(key, version, ChangeKind::from_wire(change), cursor)), is_resumable)
            }
            Self::Gap { reason, cursor } => out.gap(reason, cursor),
            Self::Beat(cursor) => out.beat(cursor),
            Self::End(reason) => {
                out.end(reason);
                QueueOutcome::Gone
            }
        }
    }
}

/// Sends a watch's notifications to the daemon that has relayed it.
pub(crate) async fn send_notifications(mut news: WatchReceiver, out: &mut ChannelSender) -> Result<(), ExchangeError> {
    while let Some(notification) = news.next().await {
        send_pieces(out, &wire::encode(&RelayedNotification::from(notification))).await?;
    }
    Ok(())
}

async fn receive_notifications(mut stream: RelayStream, out: &WatchSender, frame_bytes: usize) -> Result<(), ExchangeError> {
    loop {
        out.room().await;
        let notification: RelayedNotification = wire::read(&receive_pieces(&mut stream.responses, frame_bytes).await?)?;
        if notification.deliver(out) == QueueOutcome::Gone {
            return Ok(());
        }
    }
}

impl WatchService {
    /// Starts a watch at a daemon inside the namespace's regions.
    pub(crate) async fn relay_watch(&self, request: RelayedRequest) -> Result<Watching, Refusal> {
        let permit = self.local.relays.reserve_watch()?;
        let (receipt, stream) = self.local.open_relay(request, Traffic::Bulk).await?;
        let (out, news) = watch_queue(self.local.options.watch.queue);
        let mut closing = self.watches.closing.subscribe();
        let frame_bytes = self.local.options.frame_bytes;
        tokio::spawn(async move {
            let _permit = permit;
            tokio::select! {
                biased;
                () = stopped(&mut closing) => out.end("this daemon is stopping".into()),
                ended = receive_notifications(stream, &out, frame_bytes) => {
                    if let Err(error) = ended {
                        out.end(format!("lost the daemon in the namespace's regions: {error}").into());
                    }
                }
            }
        });
        Ok(Watching { receipt: Receipt::from_wire(receipt), news })
    }
}
