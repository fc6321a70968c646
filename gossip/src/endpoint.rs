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

use crate::congestion::PatientFactory;
use crate::tls::TlsMaterial;
use crate::{Bounds, Sockets};

/// Bytes of a connection id.
const CONNECTION_ID_BYTES: usize = 8;

/// Packets that may overtake one before it is taken for lost. RFC 9002 (section 6.1.1) asks for at least 3; on paths that are long
/// and jitter, so few would take reordering for loss, so the time threshold (9/8 of a round trip) decides.
const PACKET_THRESHOLD: u32 = 128;
/// Packets that a peer may have received without acknowledging them, for as long as it may wait (25 ms, RFC 9000 section 18.2). By itself it answers every other one, which was a fifth of all
/// packets under strong writes (draft-ietf-quic-ack-frequency).
const UNACKNOWLEDGED_MAX: u32 = 10;

/// What a round trip is taken for before it is known: a first packet is sent again after three times as long (RFC 9002 section 6.2.2), which is above the longest one
/// on Earth.
const INITIAL_ROUND_TRIP: Duration = Duration::from_millis(200);

/// Bytes that a new connection may have under way before it has learned anything. Larger than RFC 9002 section 7.2 suggests for strangers: both ends are
/// daemons of one cluster, quinn paces the first flight, and from ten packets on, CUBIC takes many seconds to fill a link of 232 ms, which
/// is how long a daemon that came back would lack what it missed.
const INITIAL_WINDOW_BYTES: u64 = 256 << 10;

/// Draws connection ids from a seed. Cloning shares the sequence.
#[derive(Debug, Clone)]
pub(crate) struct ConnectionIds(Arc<Mutex<StdRng>>);

impl ConnectionIds {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(StdRng::seed_from_u64(seed))))
    }

    fn draw(&self) -> ConnectionId {
        ConnectionId::new(&lock(&self.0).random::<[u8; CONNECTION_ID_BYTES]>())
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
pub(crate) fn transport_of(bounds: &Bounds) -> Arc<TransportConfig> {
    let mut transport = TransportConfig::default();
    let mut acknowledging = AckFrequencyConfig::default();
    acknowledging.ack_eliciting_threshold(UNACKNOWLEDGED_MAX.into()).reordering_threshold((PACKET_THRESHOLD - 1).into());
    let idle = VarInt::from_u32(u32::try_from(bounds.idle_timeout.as_millis()).unwrap_or(u32::MAX));
    transport
        .max_idle_timeout(Some(IdleTimeout::from(idle)))
        .keep_alive_interval(Some(bounds.keep_alive))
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
        .congestion_controller_factory(Arc::new(PatientFactory::new(INITIAL_WINDOW_BYTES)));
    Arc::new(transport)
}

/// Settings for connections that we take.
pub(crate) fn server_config_of(material: &TlsMaterial, transport: &Arc<TransportConfig>, handshakes_max: usize) -> ServerConfig {
    let mut config = ServerConfig::with_crypto(material.server.clone());
    // No address validation tokens: every connection proves itself anew.
    let mut tokens = ValidationTokenConfig::default();
    tokens.sent(0);
    config.transport_config(transport.clone()).migration(false).max_incoming(handshakes_max).validation_token_config(tokens);
    config
}

/// Settings for connections that we make.
pub(crate) fn client_config_of(material: &TlsMaterial, transport: &Arc<TransportConfig>, ids: &ConnectionIds) -> ClientConfig {
    let mut config = ClientConfig::new(material.client.clone());
    let ids = ids.clone();
    config.transport_config(transport.clone()).token_store(Arc::new(NoneTokenStore)).initial_dst_cid_provider(Arc::new(move || ids.draw()));
    config
}

/// A listening endpoint, all of whose randomness that can be seen comes from the seed.
///
/// The key for stateless resets (RFC 9000 section 10.3) is derived from the daemon's private key. After a restart, even without its disk, the
/// daemon can therefore end its peers' old connections at once, and they reconnect without waiting for the idle timeout.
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
