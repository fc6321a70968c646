//! Sends a client's whole request to a daemon inside the regions of a namespace that stays in them (P10), or to the coordinator of a
//! fill (F1).
//!
//! Each request has a stream of its own. The request and each response are messages in pieces, so they may exceed a frame. The first
//! response is a `Result<_, Refusal>`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::Refusal;
use isochrone_gossip::{ChannelError, ChannelReceiver, ChannelSender, ServiceId, Traffic};
use isochrone_ident::{Namespace, NodeId, lock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::local::LocalNode;
use super::pieces::{receive_pieces, send_pieces};
use crate::wire;
use crate::wire::error::ExchangeError;
use crate::wire::mirror::{Mirrored, Wire};

/// The most requests in flight, and the most watches. A connection has 1,024 streams, which other traffic needs too.
const STREAMS_MAX: usize = 256;
/// A larger request uses the bulk connection (M7).
const BULK_BYTES: usize = 64 << 10;

pub(crate) struct RelayedRequest {
    pub(crate) service: ServiceId,
    pub(crate) namespaces: Vec<Namespace>,
    /// The only daemon that may serve it. With `None`, the nearest one inside the namespaces' regions does.
    pub(crate) daemon: Option<NodeId>,
    pub(crate) body: Bytes,
    /// Such a request is never sent to a second daemon unless the first has refused it.
    pub(crate) may_write: bool,
    pub(crate) deadline: Instant,
}

/// The stream of a request that has further responses. Dropping it ends the request.
pub(crate) struct RelayStream {
    pub(crate) responses: ChannelReceiver,
    _requests: ChannelSender,
}

pub(crate) struct RelayState {
    /// The daemon that served a namespace last. A Redis client would miss its own writes if its commands alternated between regions.
    chosen: Mutex<BTreeMap<Namespace, NodeId>>,
    requests: Semaphore,
    watches: Arc<Semaphore>,
}

impl Default for RelayState {
    fn default() -> Self {
        Self { chosen: Mutex::default(), requests: Semaphore::new(STREAMS_MAX), watches: Arc::new(Semaphore::new(STREAMS_MAX)) }
    }
}

fn overloaded(queue: &'static str) -> Refusal {
    Refusal::Overloaded { queue: queue.into(), retry_after: Duration::from_secs(1) }
}

/// Encodes the first response to a relayed request.
pub(crate) fn encode_response<T: Serialize>(response: Result<T, Refusal>) -> Bytes {
    wire::encode(&response.map_err(Refusal::into_wire))
}

impl RelayState {
    /// Reserves the stream for a watch.
    pub(crate) fn reserve_watch(&self) -> Result<OwnedSemaphorePermit, Refusal> {
        Arc::clone(&self.watches).try_acquire_owned().map_err(|_| overloaded("256 watches of namespaces that stay in other regions"))
    }
}

impl LocalNode {
    /// Returns the result of a request.
    pub(crate) async fn relay<T: DeserializeOwned>(&self, request: RelayedRequest) -> Result<T, Refusal> {
        let permit = timeout_at(request.deadline, self.relays.requests.acquire()).await;
        let _permit = permit.map_err(|_| overloaded("requests that another daemon must serve"))?;
        let class = if request.body.len() > BULK_BYTES { Traffic::Bulk } else { Traffic::Foreground };
        self.open_relay(request, class).await.map(|(response, _)| response)
    }

    /// Returns the first response to a request, and the stream with the others.
    pub(crate) async fn open_relay<T: DeserializeOwned>(
        &self,
        request: RelayedRequest,
        class: Traffic,
    ) -> Result<(T, RelayStream), Refusal> {
        let mut last = Refusal::NoReplica { detail: "the namespace stays in its regions, and no daemon there responds".into() };
        for node in request.daemon.map_or_else(|| self.inside_daemons(&request.namespaces), |daemon| vec![daemon]) {
            let Some(ticket) = self.forward_targets.ticket(node) else { continue };
            // A peer need not delay its stop for a read, which can go to the next daemon.
            let _ticket = request.may_write.then_some(ticket);
            let Ok(Ok(channel)) = timeout_at(request.deadline, self.mesh.open(node, request.service, class)).await else { continue };
            let (mut requests, mut responses) = channel.split();
            let exchange = async {
                send_pieces(&mut requests, &request.body).await?;
                let response: Result<T, Wire<Refusal>> = wire::read(&receive_pieces(&mut responses, self.options.frame_bytes).await?)?;
                Ok(response.map_err(Refusal::from_wire))
            };
            let response = tokio::select! {
                biased;
                response = timeout_at(request.deadline, exchange) => response.unwrap_or(Err(ExchangeError::Deadline)),
                // A write that is given up early could overtake the client's next one.
                () = self.until_unreachable(node), if !request.may_write => Err(ExchangeError::Deadline),
            };
            match response {
                // Another daemon may already know the namespace, or not be stopping.
                Ok(Err(refusal @ (Refusal::NotReady { .. } | Refusal::NoSuchNamespace(_)))) => last = refusal,
                Ok(result) => {
                    if request.daemon.is_none() {
                        lock(&self.relays.chosen).extend(request.namespaces.first().map(|ns| (ns.clone(), node)));
                    }
                    return result.map(|response| (response, RelayStream { responses, _requests: requests }));
                }
                Err(ExchangeError::Channel(ChannelError::Busy | ChannelError::Refused(_))) => {}
                Err(error) if request.may_write => return Err(Refusal::OutcomeUnknown { detail: format!("{node}: {error}").into() }),
                Err(_) => {}
            }
            if Instant::now() >= request.deadline {
                break;
            }
        }
        Err(last)
    }

    /// Whether a daemon is reachable, and is not about to stop.
    pub(crate) fn can_relay_to(&self, node: NodeId) -> bool {
        self.is_reachable(node) && !self.forward_targets.is_stopping(node)
    }

    /// The reachable daemons inside the regions of all these namespaces, in the order in which to try them.
    pub(crate) fn inside_daemons(&self, namespaces: &[Namespace]) -> Vec<NodeId> {
        let view = self.view.load();
        let inside = view.members.values().filter(|member| view.is_inside(member, namespaces)).map(|member| member.node);
        let mut ranked = self.mesh.rank(&Vec::from_iter(inside.filter(|node| *node != self.id() && self.can_relay_to(*node))));

        let peers = self.mesh.peers();
        let round_trip = |node: NodeId| peers.get(node).and_then(|peer| peer.round_trip).unwrap_or_default();
        let chosen = namespaces.first().and_then(|ns| lock(&self.relays.chosen).get(ns).copied());
        if let Some(position) = ranked.iter().position(|node| Some(*node) == chosen)
            && round_trip(ranked[position]) <= round_trip(ranked[0]) * 5 / 4
        {
            ranked[..=position].rotate_right(1);
        }
        ranked
    }
}
