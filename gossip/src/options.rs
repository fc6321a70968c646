//! The options and limits of a mesh.

use std::net::SocketAddr;
use std::time::Duration;

pub use isochrone_ident::WallClock;
use isochrone_ident::{Incarnation, StoreId, Zone};

use crate::{Credentials, PeerIdentity};

/// The options for starting a mesh.
#[derive(Clone)]
pub struct MeshOptions {
    /// Where to listen; port 0 lets the system choose.
    pub listen: SocketAddr,
    /// The `host:port` at which peers reach this daemon. Defaults to the bound address.
    pub advertise: Option<String>,
    /// The certificate, key and CA bundle.
    pub credentials: Credentials,
    /// How the cluster renews the certificate. `None` disables renewal.
    pub renewal: Option<crate::RenewalOptions>,
    /// Whether to watch [`Credentials::Files`] for changes. This uses a thread, so simulations turn it off.
    pub watch: bool,
    /// This daemon's identity. It must match the certificate.
    pub identity: PeerIdentity,
    /// Our zone inside our region.
    pub zone: Option<Zone>,
    /// Our durable store.
    pub store: StoreId,
    /// The number of times this daemon has started. It is incremented and synced to disk before the mesh starts (M1).
    pub incarnation: Incarnation,
    /// The seed for all randomness.
    pub seed: u64,
    /// The wall clock.
    pub wall: WallClock,
    /// The `host:port` of daemons to join through. They are retried indefinitely. The list may include this daemon.
    pub seeds: Vec<String>,
    /// Limits and timeouts.
    pub bounds: Bounds,
}

impl MeshOptions {
    /// Creates options with the defaults: any free port on loopback, and no seeds.
    #[must_use]
    pub fn new(
        identity: PeerIdentity,
        credentials: Credentials,
        store: StoreId,
        incarnation: Incarnation,
        wall: WallClock,
        seed: u64,
    ) -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            advertise: None,
            credentials,
            renewal: None,
            watch: false,
            identity,
            zone: None,
            store,
            incarnation,
            seed,
            wall,
            seeds: Vec::new(),
            bounds: Bounds::default(),
        }
    }
}

impl std::fmt::Debug for MeshOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MeshOptions")
            .field("identity", &self.identity)
            .field("listen", &self.listen)
            .field("seeds", &self.seeds)
            .field("bounds", &self.bounds)
            .finish_non_exhaustive()
    }
}

/// The limits of a mesh. Every queue, wait and retry has one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bounds {
    /// The idle time after which a keep-alive packet is sent. Default 500 ms.
    pub keep_alive: Duration,
    /// The idle time after which a connection is closed, and so the time to detect a dead peer. Default 2 s.
    pub idle_timeout: Duration,
    /// The timeout of a handshake, including the greeting. Default 3 s.
    pub handshake_timeout: Duration,
    /// The initial backoff before a peer or seed is dialed again. It doubles, with jitter. Default 50 ms.
    pub backoff_min: Duration,
    /// The maximum backoff. Default 500 ms.
    pub backoff_max: Duration,
    /// How long a call waits for a connection to be established. Default 1 s.
    pub connect_wait: Duration,
    /// The maximum number of connections. Each peer uses two. Default 4,096.
    pub connections_max: usize,
    /// The maximum number of concurrent handshakes. Default 128.
    pub handshakes_max: usize,
    /// The maximum number of concurrent inbound calls on foreground connections. Further calls get `busy`. Default 1,024.
    pub inbound_calls_max: usize,
    /// The maximum number of concurrent inbound calls on bulk connections. Default 64.
    pub inbound_bulk_calls_max: usize,
    /// The maximum number of open inbound channels. Default 1,024.
    pub inbound_channels_max: usize,
    /// The maximum total size of request bodies in memory. Further calls get `busy`. Large ones leave an eighth to small ones, unless the
    /// largest frame needs it. Default 256 MiB.
    pub inbound_bytes_max: usize,
    /// The maximum number of open streams per connection. Default 1,024.
    pub streams_max: u32,
    /// The maximum size of a request body, response body or channel frame. Default 17 MiB, for a 16 MiB value and its envelope.
    pub frame_bytes_max: usize,
    /// The maximum deadline of a call. Longer deadlines are clamped to it. Default 60 s.
    pub deadline_max: Duration,
    /// The size of a connection's datagram send queue. Further datagrams are dropped, because datagrams have priority over streams (M7).
    /// Default 64 KiB.
    pub datagram_bytes_max: usize,
    /// The flow control window of one stream. Default 16 MiB, which is 100 MB/s at 165 ms.
    pub stream_window_bytes: u32,
    /// The flow control window of one connection. Default 64 MiB.
    pub connection_window_bytes: u32,
    /// The percentage of calls that may be retried (M8). Default 10.
    pub retry_percent: u32,
    /// The number of retries that the budget can accumulate (M8). Default 10.
    pub retry_burst: u32,
    /// The number of daemons per region that gossip with other regions (M5). At least 1, and the same on all daemons. Default 2.
    pub gateways: usize,
    /// The time allowed for leaving: notifying the peers and letting calls end. Default 1 s.
    pub leave_timeout: Duration,
}

impl Bounds {
    /// Lowers `inbound_bytes_max` to `bytes`, or as far as leaves space for the largest frame beside small calls.
    pub fn limit_inbound_bytes(&mut self, bytes: usize) {
        let bytes_min = self.frame_bytes_max.saturating_add(self.frame_bytes_max / 4);
        self.inbound_bytes_max = self.inbound_bytes_max.min(bytes).max(bytes_min);
    }
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            keep_alive: Duration::from_millis(500),
            idle_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(3),
            backoff_min: Duration::from_millis(50),
            backoff_max: Duration::from_millis(500),
            connect_wait: Duration::from_secs(1),
            connections_max: 4096,
            handshakes_max: 128,
            inbound_calls_max: 1024,
            inbound_bulk_calls_max: 64,
            inbound_channels_max: 1024,
            inbound_bytes_max: 256 << 20,
            streams_max: 1024,
            frame_bytes_max: 17 << 20,
            deadline_max: Duration::from_secs(60),
            datagram_bytes_max: 64 << 10,
            stream_window_bytes: 16 << 20,
            connection_window_bytes: 64 << 20,
            retry_percent: 10,
            retry_burst: 10,
            gateways: 2,
            leave_timeout: Duration::from_secs(1),
        }
    }
}
