//! The calls between the caches of two daemons.

use std::sync::Arc;

use bytes::Bytes;
use isochrone_gossip::{Call, PeerBytes, Traffic};
use isochrone_ident::{Hlc, NodeId, Slot};
use isochrone_store::internal::{CacheCut, ReplicatedCache};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::eventual::merge::StateExchange;
use crate::eventual::pull::RecordName;
use crate::eventual::repair::messages::CompareRequest;
use crate::eventual::repair::{AntiEntropy, CALL_DEADLINE};
use crate::wire;
use crate::wire::cache::KeyTags;
use crate::wire::error::ExchangeError;

/// A call of [`wire::EVICTABLE`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum CacheRequest {
    /// Like a call of [`wire::COMPARE`], with the evictable keys.
    Compare { request: CompareRequest, cut: CacheCut, with_durable: bool },
    /// The response is the time up to which the receiver has forgotten tombstones, if it has (C11).
    ForgottenThrough,
    /// The response says for each key whether it may be among those. Each comes with its oldest write, and whether it has a deadline.
    Forgotten(Vec<(RecordName, Hlc, bool)>),
    /// The response lists the keys of which the receiver has the bytes (C8).
    HeldBytes(KeyTags),
    /// The sender is about to stop. The receiver responds once it has fetched the bytes that it lacks of these keys.
    FetchBytes(Vec<RecordName>),
    /// The sender has started at this time after a crash. The response says whether the receiver has since compared its cache with every
    /// member (C10).
    Crashed(Hlc),
    /// The sender gains these slots. The response is a [`super::uses::SlotUses`] (C9).
    Uses(Vec<Slot>),
}

impl StateExchange {
    pub(super) async fn call_cache<T: DeserializeOwned>(&self, peer: NodeId, request: &CacheRequest) -> Result<T, ExchangeError> {
        let call = Call { class: Traffic::Bulk, ..Call::new(wire::EVICTABLE, wire::encode(request), CALL_DEADLINE) };
        wire::read(&self.local.mesh.ask(peer, call).await?)
    }
}

impl AntiEntropy {
    /// Serves [`wire::EVICTABLE`].
    pub(crate) async fn serve_cache(self: &Arc<Self>, from: NodeId, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        Ok(match wire::read(body)? {
            CacheRequest::Compare { request, cut, with_durable } => {
                self.respond(from, request, Some(cut), with_durable, body.len()).await?
            }
            CacheRequest::ForgottenThrough => wire::encode(&self.store.forgotten_through()),
            CacheRequest::Forgotten(keys) => wire::encode(&self.states.serve_forgotten(&keys)),
            CacheRequest::HeldBytes(tags) => wire::encode(&self.states.serve_held_bytes(tags)),
            CacheRequest::FetchBytes(names) => {
                self.states.fill_remote_strings(Some(from), names).await;
                wire::encode(&())
            }
            CacheRequest::Crashed(started) => wire::encode(&self.operations.recovery.serve_crashed(from, started)),
            CacheRequest::Uses(slots) => wire::encode(&self.states.serve_uses(&slots)),
        })
    }
}
