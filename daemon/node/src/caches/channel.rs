//! A mesh channel between a daemon with a cache miss and the home daemon of that cache key.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_command::caches::{CacheHook, PeerChannel};
use isochrone_gossip::{Channel, ChannelReceiver, ChannelSender};

pub(super) struct MeshChannel(pub(super) Channel);

impl PeerChannel for MeshChannel {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Option<()>> {
        Box::pin(async { self.0.send(frame).await.ok() })
    }

    fn receive(&mut self) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async { self.0.recv().await.ok()? })
    }

    fn finish(&mut self) {
        self.0.finish();
    }

    fn split(self: Box<Self>) -> Option<[Box<dyn PeerChannel>; 2]> {
        let (sender, receiver) = self.0.split();
        Some([Box::new(ChannelHalf::Sending(sender)), Box::new(ChannelHalf::Receiving(receiver))])
    }
}

enum ChannelHalf {
    Sending(ChannelSender),
    Receiving(ChannelReceiver),
}

impl PeerChannel for ChannelHalf {
    fn send(&mut self, frame: Bytes) -> BoxFuture<'_, Option<()>> {
        Box::pin(async {
            let Self::Sending(sender) = self else { return None };
            sender.send(frame).await.ok()
        })
    }

    fn receive(&mut self) -> BoxFuture<'_, Option<Bytes>> {
        Box::pin(async {
            let Self::Receiving(receiver) = self else { return None };
            receiver.recv().await.ok()?
        })
    }

    fn finish(&mut self) {
        if let Self::Sending(sender) = self {
            sender.finish();
        }
    }
}

/// Passes a channel from another daemon to the cache.
pub(crate) fn serve_channel(cache: &CacheHook, channel: Channel) {
    tokio::spawn(cache.0.serve(Box::new(MeshChannel(channel))));
}
