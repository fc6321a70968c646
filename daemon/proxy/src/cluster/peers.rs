//! The proxy's side of its interface with the node.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_command::caches::{CacheHook, CacheService};
pub use isochrone_command::caches::{CacheMember, CachePeers, ClusterOptions, ClusterParts, PeerChannel, PeerFault};
use isochrone_ident::NodeId;

use crate::Proxy;

impl CacheService for Proxy {
    fn call(&self, from: NodeId, body: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        let proxy = self.clone();
        Box::pin(async move { proxy.handle_peer_call(from, &body).await })
    }

    fn serve(&self, channel: Box<dyn PeerChannel>) -> BoxFuture<'static, ()> {
        let proxy = self.clone();
        Box::pin(async move {
            proxy.handle_peer_channel(channel).await;
        })
    }
}

impl From<&Proxy> for CacheHook {
    fn from(proxy: &Proxy) -> Self {
        Self(Arc::new(proxy.clone()))
    }
}
