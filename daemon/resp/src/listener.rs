//! The listening port.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use isochrone_listener::accept::Drained;
use isochrone_listener::accept::{ConnectionServer, Listener, Phase};
use isochrone_listener::meter::ConnectionMeter;
use isochrone_listener::sockets::ListenError;
use isochrone_listener::sockets::Sockets;
use isochrone_listener::tls::Tls;
use isochrone_listener::tls::greet;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::connection;
use crate::service::RedisService;
use crate::session::Session;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const LAST_COMMAND_WAIT: Duration = Duration::from_secs(2);

/// Accepts Redis clients. Dropping it closes all connections.
pub struct RedisListener {
    listener: Listener,
    /// Wrapped because this type's auto traits are part of the released API.
    service: AssertUnwindSafe<Arc<RedisService>>,
}

impl RedisListener {
    /// Binds `address`, and starts `threads` threads.
    ///
    /// # Errors
    /// [`ListenError`]. Nothing is left open.
    pub fn start(address: SocketAddr, threads: usize, tls: Option<Arc<Tls>>, service: Arc<RedisService>) -> Result<Self, ListenError> {
        Self::start_on(Sockets::bind(address, threads)?, tls, service)
    }

    /// Starts a thread for each of these sockets.
    ///
    /// # Errors
    /// [`ListenError`]. Nothing is left open.
    pub fn start_on(sockets: Sockets, tls: Option<Arc<Tls>>, service: Arc<RedisService>) -> Result<Self, ListenError> {
        let server = RespServer { service: Arc::clone(&service), tls, meter: ConnectionMeter::of("redis") };
        Ok(Self { listener: Listener::start("redis", sockets, server)?, service: AssertUnwindSafe(service) })
    }

    /// The address, with the port that was chosen.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Stops accepting, and completes the commands and transactions that have begun. Connections that are open after `within` are closed.
    pub async fn drain(self, within: Duration) -> Drained {
        self.listener.drain(within).await
    }

    /// Like [`Self::drain`], but a command that is running after `within` gets two more seconds to finish and to send its reply. The node may
    /// stop afterwards without any client getting an error.
    #[doc(hidden)]
    pub async fn drain_to_command_boundary(mut self, within: Duration) -> Drained {
        self.service.is_handing_over.store(true, Ordering::Relaxed);
        if let Ok(drained) = timeout(within, self.listener.drain_connections(within + LAST_COMMAND_WAIT)).await {
            return drained;
        }
        self.service.is_closing.send_replace(true);
        self.listener.drain(LAST_COMMAND_WAIT).await
    }
}

struct RespServer {
    service: Arc<RedisService>,
    tls: Option<Arc<Tls>>,
    meter: ConnectionMeter,
}

impl RespServer {
    async fn serve_client(&self, stream: TcpStream, phase: watch::Receiver<Phase>) {
        let addresses = stream.peer_addr().ok().zip(stream.local_addr().ok());
        let session = || {
            let session = Session::new(Arc::clone(&self.service));
            isochrone_ident::lock(&session.client.record.names).addresses = addresses;
            session
        };
        let Some(tls) = &self.tls else { return connection::serve(stream, session(), &self.meter, phase).await };
        let mut config = rustls::ServerConfig::clone(&tls.config());
        config.alpn_protocols.clear();
        let handshake = Box::pin(TlsAcceptor::from(Arc::new(config)).accept(stream));
        if let Some(stream) = greet(handshake, HANDSHAKE_TIMEOUT, &self.meter).await {
            Box::pin(connection::serve(stream, session(), &self.meter, phase)).await;
        }
    }
}

impl ConnectionServer for RespServer {
    fn meter(&self) -> &ConnectionMeter {
        &self.meter
    }

    fn connections_max(&self) -> usize {
        self.service.options.connections_max
    }

    fn turned_away(&self) -> Option<Bytes> {
        self.tls.is_none().then(|| Bytes::from_static(b"-ERR max number of clients reached\r\n"))
    }

    /// A listing may wait for the disk.
    fn may_block(&self) -> bool {
        true
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, _: SocketAddr, phase: watch::Receiver<Phase>) {
        let mut aborted = phase.clone();
        tokio::select! {
            biased;
            () = self.serve_client(stream, phase) => {}
            _ = aborted.wait_for(|phase| *phase == Phase::Aborted) => {}
        }
    }
}
