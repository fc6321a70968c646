//! The QUIC endpoint: transport settings and seeded connection ids.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use isochrone_ident::lock;
use quinn::{
    AckFrequencyConfig, ClientConfig, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, IdleTimeout, MtuDiscoveryConfig,
    NoneTokenStore, ServerConfig, TransportConfig, ValidationTokenConfig, VarInt,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use ring::hmac;

use crate::congestion::LossTolerantFactory;
use crate::tls::TlsMaterial;
use crate::{Bounds, Sockets};

/// The length of a connection id.
const CONNECTION_ID_BYTES: usize = 8;

/// How many packets may overtake one before it is declared lost. RFC 9002 (section 6.1.1) recommends at least 3. On long paths with jitter,
/// such a low value mistakes reordering for loss. With this value, the time threshold (9/8 of the RTT) decides instead.
const PACKET_THRESHOLD: u32 = 128;
/// How many packets a peer may receive without acknowledging them, within its maximum ACK delay (25 ms, RFC 9000 section 18.2). By default
/// it acknowledges every second packet, and ACKs are then a fifth of all packets under strong writes (draft-ietf-quic-ack-frequency).
const UNACKNOWLEDGED_MAX: u32 = 10;

/// The RTT assumed before the first measurement. The first packet is retransmitted after three times this (RFC 9002 section 6.2.2), which
/// is longer than any terrestrial round trip.
const INITIAL_ROUND_TRIP: Duration = Duration::from_millis(200);

/// The initial congestion window. It is larger than RFC 9002 section 7.2 recommends for arbitrary hosts, because both ends are daemons of
/// one cluster and quinn paces the first flight. Starting from ten packets, CUBIC takes many seconds to fill a link with a 232 ms RTT, and
/// a returning daemon would take that long to catch up.
const INITIAL_WINDOW_BYTES: u64 = 256 << 10;

/// The keep-alive interval and idle timeout of a quiet connection (M16). The interval is below the 180 s for which firewalls
/// commonly track an established UDP flow.
const QUIET_KEEP_ALIVE: Duration = Duration::from_secs(50);
const QUIET_IDLE_TIMEOUT: Duration = Duration::from_secs(150);

/// Generates connection ids from a seed. Clones share the sequence.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionIds {
    rng: Arc<Mutex<StdRng>>,
    prefix: Arc<[u8]>,
}

impl ConnectionIds {
    pub(crate) fn new(seed: u64, prefix: &[u8]) -> Self {
        Self { rng: Arc::new(Mutex::new(StdRng::seed_from_u64(seed))), prefix: prefix.into() }
    }

    fn draw(&self) -> ConnectionId {
        let mut id = lock(&self.rng).random::<[u8; CONNECTION_ID_BYTES]>();
        for (byte, fixed) in id.iter_mut().zip(&*self.prefix) {
            *byte = *fixed;
        }
        ConnectionId::new(&id)
    }
}

impl ConnectionIdGenerator for ConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        self.draw()
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Transport settings for both sides of every connection.
pub(crate) fn transport_of(bounds: &Bounds, is_quiet: bool) -> Arc<TransportConfig> {
    let (keep_alive, idle_timeout) =
        if is_quiet { (QUIET_KEEP_ALIVE, QUIET_IDLE_TIMEOUT) } else { (bounds.keep_alive, bounds.idle_timeout) };
    let mut transport = TransportConfig::default();
    let mut acknowledging = AckFrequencyConfig::default();
    acknowledging.ack_eliciting_threshold(UNACKNOWLEDGED_MAX.into()).reordering_threshold((PACKET_THRESHOLD - 1).into());
    let idle = VarInt::from_u32(u32::try_from(idle_timeout.as_millis()).unwrap_or(u32::MAX));
    transport
        .max_idle_timeout(Some(IdleTimeout::from(idle)))
        .keep_alive_interval(Some(keep_alive))
        .initial_rtt(INITIAL_ROUND_TRIP)
        .max_concurrent_bidi_streams(bounds.streams_max.into())
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(bounds.stream_window_bytes.into())
        .receive_window(bounds.connection_window_bytes.into())
        .send_window(bounds.connection_window_bytes.into())
        .datagram_send_buffer_size(bounds.datagram_bytes_max)
        .datagram_receive_buffer_size(Some(bounds.datagram_bytes_max))
        .packet_threshold(PACKET_THRESHOLD)
        .ack_frequency_config(Some(acknowledging))
        .mtu_discovery_config(Some(MtuDiscoveryConfig::default()))
        .congestion_controller_factory(Arc::new(LossTolerantFactory::new(INITIAL_WINDOW_BYTES)));
    Arc::new(transport)
}

/// Settings for inbound connections.
pub(crate) fn server_config_of(material: &TlsMaterial, transport: &Arc<TransportConfig>, handshakes_max: usize) -> ServerConfig {
    let mut config = ServerConfig::with_crypto(material.server.clone());
    // No address validation tokens: every connection is validated from scratch.
    let mut tokens = ValidationTokenConfig::default();
    tokens.sent(0);
    config.transport_config(transport.clone()).migration(false).max_incoming(handshakes_max).validation_token_config(tokens);
    config
}

/// Settings for outbound connections.
pub(crate) fn client_config_of(material: &TlsMaterial, transport: &Arc<TransportConfig>, ids: &ConnectionIds) -> ClientConfig {
    let mut config = ClientConfig::new(material.client.clone());
    let ids = ids.clone();
    config.transport_config(transport.clone()).token_store(Arc::new(NoneTokenStore)).initial_dst_cid_provider(Arc::new(move || ids.draw()));
    config
}

/// Creates a listening endpoint. All of its observable randomness derives from `seed`.
///
/// The key for stateless resets (RFC 9000 section 10.3) is derived from the daemon's private key. After a restart, even without its disk,
/// the daemon can therefore end its peers' old connections at once, and they reconnect without waiting for the idle timeout.
pub(crate) fn listen(
    sockets: &dyn Sockets,
    listen: std::net::SocketAddr,
    server: ServerConfig,
    ids: &ConnectionIds,
    seed: u64,
    private_key: &[u8],
) -> io::Result<Endpoint> {
    let reset_key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, private_key), b"isochrone stateless reset");
    let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, reset_key.as_ref())));
    let ids = ids.clone();
    let mut rng = StdRng::seed_from_u64(seed);
    config.rng_seed(Some(rng.random())).cid_generator(move || Box::new(ids.clone()));
    Endpoint::new_with_abstract_socket(config, Some(server), sockets.bind(listen)?, sockets.runtime())
}
