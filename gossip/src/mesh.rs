//! [`Mesh`], the crate's public handle.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use isochrone_ident::{Incarnation, NodeId, Region, lock};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::channel::Channel;
use crate::endpoint::{self, ConnectionIds};
use crate::peers::{PeerTable, PeerTracker, PeersOptions};
use crate::reload::{self, ReloadError};
use crate::round_trips::RegionMatrix;
use crate::shared::{MeshCore, MeshParts};
use crate::tls::TlsError;
use crate::tuning::MeshTuning;
use crate::wire::{PeerBytes, Profile};
use crate::{Admission, Call, CallError, MeshOptions, PeerIdentity, Service, ServiceId, Sockets, Traffic, dial, driver, metrics, rpc};

/// The hedge delay for an unknown peer.
const HEDGE_UNKNOWN: Duration = Duration::from_millis(100);

/// Why a mesh did not start. No task or socket is left behind.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The certificates are unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The advertised address is invalid.
    #[error("invalid advertised address: {0}")]
    Advertise(String),
    /// The listen address cannot be bound.
    #[error("can't listen on {listen}: {error}")]
    Listen {
        /// The address.
        listen: SocketAddr,
        /// The operating system's error.
        error: io::Error,
    },
}

/// This daemon's handle to the peer network. Cheap to clone. The mesh runs until [`Mesh::leave`] is called or its runtime shuts down.
#[derive(Clone)]
pub struct Mesh {
    pub(crate) core: Arc<MeshCore>,
}

impl std::fmt::Debug for Mesh {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mesh").field("me", &self.core.me).finish_non_exhaustive()
    }
}

impl Mesh {
    /// Binds the socket, starts dialing the seeds, and serves peers.
    ///
    /// # Errors
    /// [`StartError`] if the certificates or the advertised address are invalid, or the listen address cannot be bound.
    pub fn start(
        options: MeshOptions,
        sockets: Arc<dyn Sockets>,
        service: Arc<dyn Service>,
        admission: Arc<dyn Admission>,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let core = Arc::new(build(options, sockets, service, admission)?);
            tokio::spawn(driver::accept(core.clone()));
            tokio::spawn(driver::run(core.clone()));
            for seed in &core.options.seeds {
                tokio::spawn(dial::seed(core.clone(), seed.clone()));
            }
            if core.options.watch
                && let Err(error) = reload::watch(&core)
            {
                warn!(%error, "cannot watch the certificate files; they are reloaded only on request");
            }
            info!(me = %core.me.identity, address = core.me.address, "listening for peers");
            Ok(Self { core })
        })
    }

    /// The profile that this daemon sends to its peers.
    #[must_use]
    pub fn me(&self) -> &Profile {
        &self.core.me
    }

    /// The address that the mesh listens on.
    ///
    /// # Errors
    /// Any error from the socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.core.endpoint.local_addr()
    }

    /// Sends a request to a peer, or to this daemon itself, and waits for the response (M8).
    ///
    /// # Errors
    /// [`CallError`], which says whether the peer may have executed the request.
    pub async fn call(&self, to: NodeId, call: Call) -> Result<Bytes, CallError> {
        rpc::call(&self.core, to, &call).await.map(|response| response.bytes)
    }

    /// Like [`Mesh::call`], but also returns the wire version with which to decode the response (M3).
    ///
    /// # Errors
    /// As for [`Mesh::call`].
    pub async fn ask(&self, to: NodeId, call: Call) -> Result<PeerBytes, CallError> {
        rpc::call(&self.core, to, &call).await
    }

    /// Calls the daemon at `host:port`, for use before membership knows any peer. The call is not retried.
    ///
    /// # Errors
    /// [`CallError`], which says whether the peer may have executed the request.
    pub async fn call_addr(&self, addr: &str, call: Call) -> Result<(PeerIdentity, Bytes), CallError> {
        rpc::call_addr(&self.core, addr, &call).await
    }

    /// Opens a channel to a peer. If the peer rejects it, the first receive fails.
    ///
    /// # Errors
    /// [`CallError`]. The peer's service has not seen the channel.
    pub async fn open(&self, to: NodeId, service: ServiceId, class: Traffic) -> Result<Channel, CallError> {
        rpc::open(&self.core, to, service, class).await
    }

    /// A snapshot of the known peers, excluding this daemon.
    #[must_use]
    pub fn peers(&self) -> Arc<PeerTable> {
        self.core.table.load_full()
    }

    /// A counter that increases whenever [`Mesh::peers`] or [`Mesh::round_trips`] changes.
    #[must_use]
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.core.changed.subscribe()
    }

    /// Round trips between regions, as measured by all daemons (M6).
    #[must_use]
    pub fn round_trips(&self) -> Arc<RegionMatrix> {
        self.core.matrix.load_full()
    }

    /// Sorts nodes in the order in which to try them: this daemon first, then live peers by RTT, and unhealthy links last (M6).
    #[must_use]
    pub fn rank(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        self.core.table.load().rank(nodes)
    }

    /// Whether there is a connection to the peer now. A peer also counts if it is alive and the next call would dial it.
    #[must_use]
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.core.is_linked(node) || self.core.table.load().get(node).is_some_and(|peer| peer.link.is_healthy())
    }

    /// The peer's incarnation, if it [is connected](Mesh::is_connected).
    #[must_use]
    pub fn reachable_incarnation(&self, node: NodeId) -> Option<Incarnation> {
        let table = self.core.table.load();
        table.get(node).filter(|peer| peer.link.is_healthy() || self.core.is_linked(node)).map(|peer| peer.incarnation)
    }

    /// Whether there is a connection to the peer now, so that a call needs no handshake.
    #[must_use]
    pub fn has_open_connection(&self, node: NodeId) -> bool {
        self.core.is_linked(node)
    }

    /// Whether this daemon keeps a connection to the peer while it has nothing to send.
    #[must_use]
    pub fn is_neighbor(&self, node: NodeId) -> bool {
        self.core.is_neighbor(node)
    }

    /// Whether a channel to or from the peer is open.
    #[must_use]
    pub fn has_open_channel(&self, node: NodeId) -> bool {
        lock(&self.core.links).has_channels(node)
    }

    /// How often peers have declared this daemon dead since it started, and it has rejoined.
    #[must_use]
    pub fn rejoin_count(&self) -> u64 {
        lock(&self.core.peers).rejoin_count()
    }

    /// The number of open connections.
    #[must_use]
    pub fn connection_count(&self) -> usize {
        lock(&self.core.links).all().count()
    }

    /// Chooses between a full mesh and a sparse one (M16). All daemons of a cluster must make the same choice. Until the first call, the
    /// mesh is full, unless a peer says that it is sparse.
    pub fn set_sparse(&self, is_sparse: bool) {
        self.core.with_peers(|peers, now| peers.configure(now, MeshTuning::of(!is_sparse)));
    }

    /// Whether the mesh is sparse (M16).
    #[must_use]
    pub fn is_sparse(&self) -> bool {
        !self.core.tuning().all_are_gateways
    }

    /// The parameters that [`Mesh::set_sparse`] has selected.
    #[doc(hidden)]
    #[must_use]
    pub fn tuning(&self) -> &'static MeshTuning {
        self.core.tuning()
    }

    /// How many daemons of each region gossip with other regions.
    #[must_use]
    pub fn gateways_per_region(&self) -> usize {
        self.core.options.bounds.gateways.max(1)
    }

    /// How far the clock of each connected gateway is ahead of this daemon's, in milliseconds.
    #[must_use]
    pub fn gateway_clock_offsets_ms(&self) -> Vec<(NodeId, i64)> {
        lock(&self.core.peers).gateway_clock_offsets_ms(self.core.now())
    }

    /// Dials the peer if there is no connection to it. If there is one, restarts its idle timer.
    pub fn connect(&self, node: NodeId) {
        match self.core.best(node, Traffic::Foreground) {
            Some(link) => drop(link.activity.begin_call(self.core.now())),
            None => dial::dial_once(&self.core, node, Traffic::Foreground),
        }
    }

    /// The bytes that were sent to the peer over the connections that are in use.
    #[must_use]
    pub fn sent_bytes(&self, node: NodeId) -> u64 {
        let links = [Traffic::Foreground, Traffic::Bulk].into_iter().filter_map(|class| self.core.best(node, class));
        links.map(|link| link.connection.stats().udp_tx.bytes).sum()
    }

    /// How long to wait for a peer before also trying the next one (M8): the 95th percentile of its recent call latencies.
    #[must_use]
    pub fn hedge_after(&self, to: NodeId) -> Duration {
        self.core.table.load().get(to).map_or(HEDGE_UNKNOWN, |peer| peer.hedge_after)
    }

    /// Records a member's address as given by the council, and starts connecting to it.
    pub fn learn(&self, node: NodeId, region: Region, address: &str) {
        self.learn_all([(node, region, address)]);
    }

    /// Like [`Mesh::learn`] for each member, but updates the peer table only once.
    pub fn learn_all<'a>(&self, members: impl IntoIterator<Item = (NodeId, Region, &'a str)>) {
        self.core.learn(members);
    }

    /// Closes the connections to a member that the council has removed, and drops its state. [`Admission`] must refuse its reconnection.
    pub fn forget(&self, node: NodeId) {
        self.core.expel(node, "removed from the cluster");
    }

    /// The first authenticated peer that reported this daemon's store as retired ([`crate::CloseCode::StoreRetired`]). It is `None` until
    /// then, and never changes afterwards.
    #[must_use]
    pub fn disowned(&self) -> watch::Receiver<Option<NodeId>> {
        self.core.disowned.subscribe()
    }

    /// The last authenticated peer that refused this daemon as a clone of a running one.
    #[doc(hidden)]
    #[must_use]
    pub fn refused_as_clone(&self) -> watch::Receiver<Option<NodeId>> {
        self.core.refused_as_clone.subscribe()
    }

    /// The first authenticated peer that reported that the council has removed this daemon ([`crate::CloseCode::NotAdmitted`]). It is
    /// `None` until then, and never changes afterwards.
    #[must_use]
    pub fn expelled(&self) -> watch::Receiver<Option<NodeId>> {
        self.core.expelled.subscribe()
    }

    /// The longest time from this daemon's start until a peer that knows its address has dialed it, if the peer has the same settings.
    #[must_use]
    pub fn redial_time(&self) -> std::time::Duration {
        self.core.options.bounds.backoff_max + 2 * crate::handshake::FIRST_RESPONSE_TIMEOUT
    }

    /// The start and end of the validity period of this daemon's certificate, in Unix seconds.
    #[must_use]
    pub fn certificate_validity(&self) -> (i64, i64) {
        let material = self.core.material.load();
        (material.begins_at, material.expires_at)
    }

    /// Reloads the certificates for new connections (M4). With [`MeshOptions::watch`], this also happens when the files change.
    ///
    /// # Errors
    /// [`ReloadError`] if the new certificates are invalid. The old ones stay in use.
    pub fn reload(&self) -> Result<(), ReloadError> {
        reload::reload(&self.core).map(|_| ())
    }

    /// Leaves gracefully: notifies the peers, then closes all connections. In-flight calls fail with [`CallError::Broken`]. Takes at most
    /// `leave_timeout`. The mesh is unusable afterwards.
    pub async fn leave(&self) {
        driver::leave(&self.core).await;
    }

    /// Like [`Mesh::leave`], for a process that keeps running. Its [lasting channels](Service::is_lasting) continue (M17).
    #[doc(hidden)]
    pub async fn leave_for_successor(&self) {
        driver::leave_for_successor(&self.core).await;
    }

    /// Waits until the channels that [`Mesh::leave_for_successor`] has kept have ended.
    #[doc(hidden)]
    pub async fn wait_for_lasting_channels(&self) {
        crate::linger::wait_until_closed(&self.core).await;
    }
}

/// Performs every fallible step of startup, before any task is spawned.
fn build(
    options: MeshOptions,
    sockets: Arc<dyn Sockets>,
    service: Arc<dyn Service>,
    admission: Arc<dyn Admission>,
) -> Result<MeshCore, StartError> {
    let material = options.load_material()?;
    metrics::certificate(material.expires_at);
    let mut rng = StdRng::seed_from_u64(start_seed(&options));
    let transport = endpoint::transport_of(&options.bounds, false);
    let connection_ids = ConnectionIds::new(rng.random(), sockets.connection_id_prefix());
    let server = endpoint::server_config_of(&material, &transport, options.bounds.handshakes_max);
    let listen_error = |error| StartError::Listen { listen: options.listen, error };
    let key = options.credentials.read()?.key;
    let quic = endpoint::listen(&*sockets, options.listen, server, &connection_ids, rng.random(), &key).map_err(listen_error)?;
    let bound = quic.local_addr().map_err(listen_error)?;
    let me = Profile {
        identity: options.identity.clone(),
        zone: options.zone.clone(),
        store: options.store,
        incarnation: options.incarnation,
        address: options.advertise.clone().unwrap_or_else(|| bound.to_string()),
    };
    let started = Instant::now();
    let peers_options = PeersOptions { publishers: options.bounds.gateways, ..PeersOptions::new(me.clone(), rng.random()) };
    let peers = PeerTracker::new(peers_options, started.elapsed()).map_err(|e| StartError::Advertise(e.to_string()))?;
    let process = rng.random();
    let parts = MeshParts { options, me, process, endpoint: quic, transport, sockets, service, admission, material, connection_ids, peers };
    Ok(MeshCore::new(parts, started))
}

/// Derives a different seed for every start, even from the same configured seed. Connection ids and process ids must not repeat.
fn start_seed(options: &MeshOptions) -> u64 {
    let mut bytes = options.identity.node.0.to_le_bytes().to_vec();
    bytes.extend_from_slice(&options.incarnation.0.to_le_bytes());
    xxhash_rust::xxh3::xxh3_64_with_seed(&bytes, options.seed)
}
