//! A channel of the mesh between a daemon with a miss and the page's home.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_gossip::Channel;
use isochrone_proxy::Proxy;
use isochrone_proxy::cluster::PeerChannel;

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
}

/// Has the proxy answer another daemon's miss.
pub(crate) fn answer_channel(proxy: Option<Arc<Proxy>>, channel: Channel) {
    tokio::spawn(async { proxy?.answer_channel(Box::new(MeshChannel(channel))).await });
}
