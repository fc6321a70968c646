//! The entry point for peers. Dispatches the mesh's calls and streams to the parts that handle them.

use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_command::caches::CacheHook;
use isochrone_council::{Council, Wire, WireError};
use isochrone_gossip::{Call, Channel, Mesh, PeerBytes, PeerIdentity, Refused, Service, ServiceId};
use isochrone_ident::{NodeId, lock};
use tokio::time::Instant;
use tokio::time::timeout;

use super::{caches, wire};
use crate::cluster::pieces::send_pieces;
use crate::components::NodeComponents;
use crate::eventual::count::CountedKeys;
use crate::wire::error::ExchangeError;
use crate::wire::wire_error;

/// Routes peer requests to the council and the node as each becomes available. The mesh starts first, then the council, then the node.
/// After startup the router holds no strong reference to either. That avoids a cycle, because both hold the mesh, which holds the router.
#[derive(Default)]
pub(crate) struct PeerRouter {
    components: OnceLock<Weak<NodeComponents>>,
    council: Mutex<Option<Council>>,
    /// The proxy's hook, if the daemon runs a proxy.
    cache: Option<CacheHook>,
}

impl PeerRouter {
    pub(crate) fn new(cache: Option<CacheHook>) -> Self {
        Self { cache, ..Self::default() }
    }

    /// Starts routing council messages.
    pub(crate) fn set_council(&self, council: Council) {
        *lock(&self.council) = Some(council);
    }

    /// Starts routing all other requests.
    pub(crate) fn set_node(&self, components: &Arc<NodeComponents>) {
        let _ = self.components.set(Arc::downgrade(components));
        *lock(&self.council) = None;
    }

    fn council(&self) -> Option<Council> {
        let early = lock(&self.council).clone();
        early.or_else(|| self.components().ok().map(|components| components.local.council.clone()))
    }

    fn components(&self) -> Result<Arc<NodeComponents>, Refused> {
        self.components.get().and_then(Weak::upgrade).ok_or_else(|| Refused("this daemon is starting".to_owned()))
    }
}

impl Service for PeerRouter {
    fn call(&self, from: &PeerIdentity, service: ServiceId, body: Bytes, deadline: Instant) -> BoxFuture<'static, Result<Bytes, Refused>> {
        self.answer(from, service, PeerBytes::own(body), deadline)
    }

    fn answer(
        &self,
        from: &PeerIdentity,
        service: ServiceId,
        body: PeerBytes,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Refused>> {
        if service == wire::COUNCIL {
            let Some(council) = self.council() else {
                return Box::pin(std::future::ready(Err(Refused("this daemon is starting".to_owned()))));
            };
            let from = from.node;
            return Box::pin(async move { council.handle(from, body.bytes).await.map_err(Refused) });
        }
        if let Some(cache) = self.cache.as_ref().filter(|_| service == wire::CACHES) {
            return Box::pin(caches::serve_call(cache.clone(), from.node, body.bytes));
        }
        if service == wire::RENEW {
            let (components, from) = (self.components(), from.clone());
            return Box::pin(async move { crate::admin::lifecycle::renewal(&components?.membership).serve_renewal(&from, &body).await });
        }
        if service == wire::RENEW_HTTPS {
            let components = self.components();
            let from = from.clone();
            return Box::pin(
                async move { crate::admin::lifecycle::renewal(&components?.membership).serve_https_renewal(&from, &body).await },
            );
        }
        let (components, from) = (self.components(), from.node);
        Box::pin(async move {
            let components = components?;
            let response = match service {
                crate::operator::survey::SURVEY => return components.operator.survey.serve(body.bytes).await,
                wire::CERTIFICATES => return components.serve_certificate_call(from, body.bytes).await,
                wire::READ => components.reads.serve_read(from, &body, deadline).await,
                wire::READ_HEDGE => components.reads.serve_hedge(from, &body, deadline).await,
                wire::READ_UNLESS_LARGE => components.reads.serve_unless_large(from, &body, deadline).await,
                wire::WRITE_LEASE => components.writes.leases.serve(from, &body),
                wire::LIST => components.reads.serve_list(&body, deadline).await,
                wire::COUNT => components.reads.serve_count(&body, CountedKeys::All, deadline).await,
                wire::COUNT_EXPIRING => components.reads.serve_count(&body, CountedKeys::Expiring, deadline).await,
                wire::FETCH | wire::FETCH_TABLE => components.slot_fetcher.serve_fetch(service, &body),
                wire::NAMESPACE_USE => components.operator.serve_namespace_use(&body),
                wire::FILLED => components.slot_fetcher.serve_fetched_slots(&body),
                wire::PULL | wire::PULL_KEYS => components.states.serve_pull(service, from, &body),
                wire::READ_REPAIR => components.reads.serve_read_repair(&body).await,
                wire::COMPARE => components.anti_entropy.serve_compare(from, &body).await,
                wire::STRONG => components.strong_path.serve_strong(from, &body),
                wire::WATCH => components.watching.serve_watch(&body),
                wire::UPGRADE => return components.membership.formats.serve(components.local.council.state().council, &body).await,
                wire::DRAIN => components.membership.serve_drain(&body).await,
                wire::DEPARTURE => return components.membership.departure.serve(&body).await,
                wire::ARBITER => components.strong_path.serve_as_arbiter(from, &body, deadline).await,
                wire::BACKUP => {
                    return crate::backup::serve_peer(&components.backup, &body).await.map_err(|error| Refused(error.to_string()));
                }
                wire::ACTIVATION => components.membership.activation.serve(&body).await,
                wire::CLOCK => Ok(wire::encode(&components.local.clock.system_time())),
                wire::FILE_LEVEL => Ok(crate::operator::file_level::serve()),
                wire::PROGRESS => components.membership.rollbacks.serve(from, &body),
                wire::WATERMARKS => components.watermark_exchange.serve(from, &body),
                wire::ERASURE => components.operator.eraser.serve(&body).await,
                wire::REDIS => Box::pin(components.redis.serve(from, &body, deadline)).await,
                wire::REVALIDATE => components.states.serve_revalidation(&body),
                wire::EVICTABLE => Box::pin(components.anti_entropy.serve_cache(from, &body)).await,
                wire::INVALIDATIONS => Box::pin(components.invalidator.serve(&body)).await,
                wire::JOURNAL => components.strong_path.journal.serve(&body),
                other => Err(ExchangeError::NoService(other)),
            };
            response.map_err(|error| Refused(error.to_string()))
        })
    }

    fn stream(&self, from: PeerIdentity, service: ServiceId, channel: Channel) {
        match self.components() {
            Ok(components) if service == wire::REPLICATE => {
                tokio::spawn(Arc::clone(&components.receiver).receive_replication(from, channel));
            }
            Ok(components) if service == wire::COPIES => {
                tokio::spawn(Arc::clone(&components.reads).announce_to(from, channel));
            }
            Ok(components) if service == wire::QUORUM => {
                tokio::spawn(Arc::clone(&components.strong_path).serve_quorum(from, channel));
            }
            Ok(components) if service == wire::STRONG_MOVE => {
                tokio::spawn(Arc::clone(&components.strong_path).serve_move(channel));
            }
            Ok(components) if service == wire::WATCH => {
                tokio::spawn(Arc::clone(&components.watching).serve_change_stream(from, channel));
            }
            Ok(components) if service == wire::REDIS || service == wire::MESSAGES => {
                tokio::spawn(Arc::clone(&components.redis).receive_published(service, channel));
            }
            Ok(components) if service == wire::SUBSCRIPTIONS => {
                tokio::spawn(Arc::clone(&components.redis).receive_subscriptions(from.node, channel));
            }
            Ok(components) if [wire::RELAY, wire::RELAY_REDIS, wire::RELAY_FILL].contains(&service) => {
                tokio::spawn(components.serve_relayed(service, channel));
            }
            Ok(components) if service == wire::COLLECTION => {
                tokio::spawn(Arc::clone(&components.states).serve_collection(channel));
            }
            Ok(components) if service == wire::PIECES => {
                tokio::spawn(components.serve_in_pieces(from.node, channel));
            }
            _ if service == wire::CACHES
                && let Some(cache) = &self.cache =>
            {
                caches::serve_channel(cache, channel)
            }
            // Dropping the channel notifies the peer, which retries later.
            _ => drop(channel),
        }
    }

    fn is_lasting(&self, service: ServiceId) -> bool {
        service == wire::CACHES
    }
}

/// Carries the council's messages over the mesh.
pub(crate) struct MeshWire(pub(crate) Mesh);

impl Wire for MeshWire {
    fn call(&self, to: NodeId, body: Bytes, deadline: Duration) -> BoxFuture<'static, Result<Bytes, WireError>> {
        let mesh = self.0.clone();
        Box::pin(async move { mesh.call(to, Call::new(wire::COUNCIL, body, deadline)).await.map_err(wire_error) })
    }
}

impl NodeComponents {
    /// Serves a call whose response may exceed one frame, by streaming it in chunks. An empty chunk ends the response. A stream that ends
    /// without one means that the call was refused.
    pub(crate) async fn serve_in_pieces(self: Arc<Self>, from: NodeId, channel: Channel) -> Option<()> {
        let (mut out, mut incoming) = channel.split();
        let request = timeout(self.local.options.read_deadline, incoming.message()).await.ok()?.ok()??;
        let deadline = Instant::now() + self.local.options.read_deadline;
        let response = match wire::read::<(ServiceId, Bytes)>(&request).ok()? {
            (wire::READ, body) => self.reads.serve_read(from, &request.with(body), deadline).await.ok()?,
            (wire::READ_UNLESS_LARGE, body) => self.reads.serve_unless_large(from, &request.with(body), deadline).await.ok()?,
            (wire::BACKUP, body) => crate::backup::serve_peer(&self.backup, &request.with(body)).await.ok()?,
            (service @ (wire::FETCH | wire::FETCH_TABLE), body) => self.slot_fetcher.serve_fetch(service, &request.with(body)).ok()?,
            (service @ (wire::PULL | wire::PULL_KEYS), body) => self.states.serve_pull(service, from, &request.with(body)).ok()?,
            _ => return None,
        };
        send_pieces(&mut out, &response).await.ok()?;
        // Keep the stream open until the caller has received everything.
        incoming.recv().await.ok().map(drop)
    }
}
