//! The UDP socket of HTTP/3, and connection admission.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use h3::error::Code;
use isochrone_listener::accept::Drained;
use isochrone_listener::meter::{ConnectionMeter, refused};
use isochrone_listener::sockets::ListenError;
use isochrone_listener::tls::Tls;
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{Endpoint, EndpointConfig, IdleTimeout, Incoming, ServerConfig, TokioRuntime, TransportConfig, VarInt};
use socket2::SockRef;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::connection::{self, Http3Phase, Http3Shared};
use super::handler::{Http3Handler, TlsProvider};
use super::request::SEND_WINDOW_BYTES;
use super::shared_socket::{SharedUdpSocket, TaggedIds};
use crate::limits::EdgeLimits;

/// The number of concurrent handshakes without address validation. Beyond it, a client must first echo a Retry token (RFC 9000 section
/// 8.1.2), which costs the client a round trip and this daemon no memory.
const UNVALIDATED_MAX: usize = 64;
/// The limits on connection attempts that wait to be accepted, and on the bytes that are buffered for them.
const WAITING_MAX: usize = 1024;
const WAITING_BYTES_MAX: u64 = 8 << 20;

/// The receive window of one request. It allows 80 Mbit/s at a round trip of 100 ms.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// The receive window of a whole connection.
const CONNECTION_WINDOW_BYTES: u32 = 2 << 20;
/// Control and QPACK need three unidirectional streams. Any others are discarded.
const CONTROL_STREAMS: u32 = 8;

/// A silent client is pinged, and dropped 30 seconds after it disappeared, as over TCP.
const KEEP_ALIVE: Duration = Duration::from_secs(10);
const IDLE_TIMEOUT_MS: u32 = 30_000;

/// Best effort: the system's maximum may be lower, and a smaller buffer only costs speed.
const SOCKET_BYTES: usize = 2 << 20;

/// How long the thread may take to exit after an abort, and how long the last packets may take to leave.
const ABORT_TIME: Duration = Duration::from_secs(2);
const CLOSE_FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// Where and how to listen.
pub struct Http3Options<T = Tls> {
    /// The address. It should be that of HTTP/1.1 and HTTP/2, so that `Alt-Svc` need not name another host.
    pub address: SocketAddr,
    /// The number of threads, or 0 for one per core.
    pub threads: usize,
    /// The certificate, which may be reloaded at any time.
    pub tls: Arc<T>,
    /// The limits. `h2_streams` also applies to HTTP/3 streams. `connections` counts HTTP/3 connections separately from TCP ones.
    pub limits: EdgeLimits,
}

/// An HTTP/3 listener with its own threads. Dropping it closes all connections.
pub struct Http3Listener {
    address: SocketAddr,
    phase: watch::Sender<Http3Phase>,
    open: Arc<AtomicUsize>,
    /// Closed when the thread has exited.
    ended: mpsc::Receiver<()>,
}

impl Http3Listener {
    /// Starts to listen.
    ///
    /// # Errors
    /// [`ListenError`] if the UDP address cannot be bound. Nothing is left open.
    pub fn start<T: TlsProvider>(options: Http3Options<T>, handler: impl Http3Handler) -> Result<Self, ListenError> {
        let socket = bind_udp(options.address)?;
        Self::start_on(socket, options, handler)
    }

    /// Starts to listen on a socket that is bound already, such as one from systemd.
    ///
    /// # Errors
    /// [`ListenError`] if the socket cannot be used.
    pub fn start_on<T: TlsProvider>(socket: UdpSocket, options: Http3Options<T>, handler: impl Http3Handler) -> Result<Self, ListenError> {
        Self::start_shared(SharedUdpSocket::new(socket, Vec::new()), options, handler)
    }

    /// Starts to listen on a socket that other processes may serve too.
    ///
    /// # Errors
    /// [`ListenError`] if the socket cannot be used.
    #[doc(hidden)]
    pub fn start_shared<T: TlsProvider>(
        shared_socket: SharedUdpSocket,
        options: Http3Options<T>,
        handler: impl Http3Handler,
    ) -> Result<Self, ListenError> {
        let socket = shared_socket.socket();
        let bind = |reason: io::Error| ListenError::Bind { address: options.address, reason };
        let _ = SockRef::from(socket).set_recv_buffer_size(SOCKET_BYTES);
        let _ = SockRef::from(socket).set_send_buffer_size(SOCKET_BYTES);
        socket.set_nonblocking(true).map_err(bind)?;
        let address = socket.local_addr().map_err(bind)?;
        let transport = transport(&options.limits, handler.upload_window_bytes());
        let certificate = QuicCertificate::new(options.tls, transport).map_err(|error| bind(io::Error::other(error)))?;
        let cores = || std::thread::available_parallelism().map_or(1, usize::from);
        let threads = if options.threads == 0 { cores() } else { options.threads };
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).thread_name("edge-http3").enable_all().build();
        let runtime = runtime.map_err(ListenError::Thread)?;

        let (phase_sender, phase) = watch::channel(Http3Phase::Serving);
        let (running, ended) = mpsc::channel(1);
        let open = Arc::new(AtomicUsize::new(0));
        let shared =
            Arc::new(Http3Shared { handler: Box::new(handler), limits: options.limits, meter: ConnectionMeter::of("client-http3") });
        let acceptor = QuicAcceptor {
            shared,
            certificate,
            phase,
            open: Arc::clone(&open),
            unvalidated: Arc::new(Semaphore::new(UNVALIDATED_MAX)),
            _running: running,
        };
        let mut phase = acceptor.phase.clone();
        let body = move || {
            runtime.block_on(async move {
                let config = acceptor.certificate.base.clone();
                let mut _forwarding = None;
                match open_endpoint(shared_socket, config) {
                    Ok(endpoint) => {
                        // The packets of other processes are forwarded for as long as the endpoint exists.
                        _forwarding = Some(endpoint.clone());
                        acceptor.run(endpoint).await;
                    }
                    Err(error) => tracing::error!(%error, "cannot use the HTTP/3 socket"),
                }
                while phase.changed().await.is_ok() {}
            });
        };
        std::thread::Builder::new().name("edge-http3".to_owned()).spawn(body).map_err(ListenError::Thread)?;
        Ok(Self { address, phase: phase_sender, open, ended })
    }

    /// The address, with the port that was chosen.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Stops accepting, completes every accepted request, and shuts down. Connections that are still open after `within` are closed.
    pub async fn drain(mut self, within: Duration) -> Drained {
        self.drain_connections(within).await
    }

    /// Like [`Self::drain`], but the thread and the tasks that requests have spawned on it run until the listener is dropped.
    pub async fn drain_connections(&mut self, within: Duration) -> Drained {
        self.phase.send_replace(Http3Phase::Draining);
        if timeout(within, self.ended.recv()).await.is_ok() {
            return Drained { cut: 0 };
        }
        let cut = self.open.load(Ordering::Relaxed);
        self.phase.send_replace(Http3Phase::Aborted);
        if timeout(ABORT_TIME, self.ended.recv()).await.is_err() {
            tracing::error!(listener = %self.address, "the HTTP/3 threads did not exit in time");
        }
        Drained { cut }
    }
}

/// Binds a UDP socket for HTTP/3.
///
/// # Errors
/// [`ListenError`] if the address cannot be bound.
pub fn bind_udp(address: SocketAddr) -> Result<UdpSocket, ListenError> {
    UdpSocket::bind(address).map_err(|reason| match reason.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse(address),
        _ => ListenError::Bind { address, reason },
    })
}

fn open_endpoint(socket: SharedUdpSocket, server: ServerConfig) -> io::Result<Endpoint> {
    let ids = TaggedIds(socket.tag());
    let socket = socket.open()?;
    let mut config = EndpointConfig::default();
    config.cid_generator(move || Box::new(ids));
    Endpoint::new_with_abstract_socket(config, Some(server), socket, Arc::new(TokioRuntime))
}

/// The current certificate, as a quinn configuration.
struct QuicCertificate {
    tls: Arc<dyn TlsProvider>,
    tls_config: Arc<rustls::ServerConfig>,
    /// The part that every configuration shares: the limits, and the key for address validation tokens.
    base: ServerConfig,
    newest: Arc<ServerConfig>,
}

/// The TLS configuration lacks the cipher suite for QUIC's Initial packets.
type UnsuitableCertificate = quinn::crypto::rustls::NoInitialCipherSuite;

impl QuicCertificate {
    fn new(tls: Arc<dyn TlsProvider>, transport: TransportConfig) -> Result<Self, UnsuitableCertificate> {
        let tls_config = tls.in_force();
        let mut base = ServerConfig::with_crypto(crypto(&tls_config)?);
        base.transport_config(Arc::new(transport)).max_incoming(WAITING_MAX).incoming_buffer_size_total(WAITING_BYTES_MAX);
        Ok(Self { tls, tls_config, newest: Arc::new(base.clone()), base })
    }

    fn in_force(&mut self) -> Arc<ServerConfig> {
        let now = self.tls.in_force();
        if !Arc::ptr_eq(&now, &self.tls_config) {
            match crypto(&now) {
                Ok(crypto) => {
                    let mut newest = self.base.clone();
                    newest.crypto = crypto;
                    self.newest = Arc::new(newest);
                }
                Err(error) => tracing::error!(%error, "cannot use the new certificate for HTTP/3; keeping the previous one"),
            }
            self.tls_config = now;
        }
        Arc::clone(&self.newest)
    }
}

/// Disables early data (0-RTT), because a replay would apply a write twice.
fn crypto(tls: &rustls::ServerConfig) -> Result<Arc<QuicServerConfig>, UnsuitableCertificate> {
    let mut tls = tls.clone();
    tls.alpn_protocols = vec![b"h3".to_vec()];
    tls.max_early_data_size = 0;
    Ok(Arc::new(QuicServerConfig::try_from(tls)?))
}

fn transport(limits: &EdgeLimits, upload_window_bytes: Option<u32>) -> TransportConfig {
    let connection_window = upload_window_bytes.map_or(CONNECTION_WINDOW_BYTES, |bytes| bytes.saturating_mul(limits.h2_streams.max(2)));
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(limits.h2_streams.into())
        .max_concurrent_uni_streams(CONTROL_STREAMS.into())
        .stream_receive_window(upload_window_bytes.unwrap_or(STREAM_WINDOW_BYTES).into())
        .receive_window(connection_window.into())
        .send_window(*SEND_WINDOW_BYTES.start())
        .datagram_receive_buffer_size(None)
        .keep_alive_interval(Some(KEEP_ALIVE))
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_TIMEOUT_MS))));
    transport
}

struct QuicAcceptor {
    shared: Arc<Http3Shared>,
    certificate: QuicCertificate,
    phase: watch::Receiver<Http3Phase>,
    open: Arc<AtomicUsize>,
    unvalidated: Arc<Semaphore>,
    _running: mpsc::Sender<()>,
}

/// Counts a connection as open until it is dropped.
struct CountedQuicConnection(Arc<AtomicUsize>, metrics::Gauge);

impl Drop for CountedQuicConnection {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
        self.1.decrement(1.0);
    }
}

impl QuicAcceptor {
    /// Accepts until the listener drains, then refuses new connections until the open ones have finished.
    async fn run(mut self, endpoint: Endpoint) {
        let mut connections = JoinSet::new();
        while *self.phase.borrow() == Http3Phase::Serving {
            tokio::select! {
                biased;
                changed = self.phase.changed() => if changed.is_err() { break },
                Some(_) = connections.join_next(), if !connections.is_empty() => {}
                Some(incoming) = endpoint.accept() => self.take(incoming, &mut connections),
            }
        }
        while !connections.is_empty() {
            tokio::select! {
                biased;
                Some(_) = connections.join_next() => {}
                Some(incoming) = endpoint.accept() => incoming.refuse(),
            }
        }
        endpoint.close(VarInt::from_u32(Code::H3_NO_ERROR.value() as u32), b"");
        let _ = timeout(CLOSE_FLUSH_TIMEOUT, endpoint.wait_idle()).await;
    }

    fn take(&mut self, incoming: Incoming, connections: &mut JoinSet<()>) {
        let unvalidated = Arc::clone(&self.unvalidated).try_acquire_owned().ok();
        if unvalidated.is_none() && !incoming.remote_address_validated() {
            // An unvalidated address has not had a Retry yet, so this cannot fail.
            let _ = incoming.retry();
            return;
        }
        let Some(counted) = self.admit() else { return incoming.refuse() };
        let (config, shared, phase) = (self.certificate.in_force(), Arc::clone(&self.shared), self.phase.clone());
        connections.spawn(async move {
            let _counted = counted;
            let accepted = accept_handshake(incoming, config, &shared).await;
            drop(unvalidated);
            if let Some(connection) = accepted {
                connection::serve(connection, shared, phase).await;
            }
        });
    }

    fn admit(&self) -> Option<CountedQuicConnection> {
        let meter = &self.shared.meter;
        meter.accepted.increment(1);
        meter.open.increment(1.0);
        let before = self.open.fetch_add(1, Ordering::Relaxed);
        let counted = CountedQuicConnection(Arc::clone(&self.open), meter.open.clone());
        if before < self.shared.limits.connections {
            return Some(counted);
        }
        refused("connections");
        None
    }
}

async fn accept_handshake(incoming: Incoming, config: Arc<ServerConfig>, shared: &Http3Shared) -> Option<quinn::Connection> {
    let handshake = async { incoming.accept_with(config)?.await };
    match timeout(shared.limits.tls_handshake, handshake).await {
        Ok(Ok(connection)) => return Some(connection),
        Ok(Err(error)) => {
            shared.meter.tls_errors.increment(1);
            tracing::debug!(%error, "an HTTP/3 handshake failed");
        }
        Err(_) => refused("tls_handshake"),
    }
    None
}
