//! Accepts a client connection: the PROXY header, TLS, and the choice of HTTP version.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::TryFutureExt;
use http::Version;
use isochrone_http::activity::{Activity, Watched};
use isochrone_http::guard::Guard;
use isochrone_http::protocol::{Protocol, tell};
use isochrone_http::transport::Transport;
use isochrone_listener::accept::{ConnectionServer, Phase};
use isochrone_listener::meter::ConnectionMeter;
use isochrone_listener::meter::refused;
use isochrone_listener::tls::greet;
use isochrone_tls::{Certificate, ClientCertificate};
use rustls::server::Acceptor;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::certificates::{Certificates, HandshakePurpose};
use super::refusal::FrontRefusal;
use super::session::ClientConnection;
use super::{FrontServer, http1, http2, proxy_header};
use crate::account::log_refused;
use crate::client_info::{ClientInfo, NoInterim};
use crate::pipeline::VerifiedConnection;

impl ConnectionServer for FrontServer {
    fn meter(&self) -> &ConnectionMeter {
        &self.meter
    }

    fn connections_max(&self) -> usize {
        self.limits.connections
    }

    fn turned_away(&self) -> Option<Bytes> {
        self.tls.is_none().then(|| FrontRefusal::TooManyConnections.bytes((self.wall)()))
    }

    async fn serve(self: Arc<Self>, mut stream: TcpStream, peer: SocketAddr, phase: watch::Receiver<Phase>) {
        // A dual-stack socket reports IPv4 clients as mapped IPv6 addresses.
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        let Some(client) = self.client_of(&mut stream, peer).await else { return };
        let client_info = ClientInfo {
            peer,
            client: client.ip().to_canonical(),
            is_tls: self.tls.is_some(),
            server_name: None,
            version: Version::HTTP_11,
            interim: Arc::new(NoInterim),
        };
        // Boxed, so that a plain connection does not pay for the size of the TLS future.
        match self.tls.clone() {
            Some(certificates) => Box::pin(self.serve_tls(&certificates, stream, client_info, phase)).await,
            None => Box::pin(self.serve_http(stream, Protocol::Unknown, client_info, (None, None), phase)).await,
        }
    }
}

/// Reads the ClientHello, and completes the handshake with the configuration for its name.
async fn handshake(certificates: &Certificates, stream: TcpStream) -> std::io::Result<(TlsStream<TcpStream>, HandshakePurpose)> {
    let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    let (config, purpose) = certificates.choose(&start.client_hello());
    let name = start.client_hello().server_name().map(str::to_owned);
    if let Some(name) = name.filter(|_| !matches!(purpose, HandshakePurpose::Challenge)) {
        certificates.obtain(&name).await;
    }
    Ok((start.into_stream(config).await?, purpose))
}

/// A handshake's error, with the remedy where its text names none.
fn explain(error: &std::io::Error) -> String {
    let text = error.to_string();
    if !text.contains("UnsupportedCertVersion") {
        return text;
    }
    "the client's certificate is not X.509 version 3; issue it again with an extension, such as extendedKeyUsage=clientAuth".to_owned()
}

impl FrontServer {
    /// The client's address: the peer's, or the one in its PROXY header. `None` if a required header is missing or invalid.
    async fn client_of(&self, stream: &mut TcpStream, peer: SocketAddr) -> Option<SocketAddr> {
        if !self.proxy_protocol.iter().any(|range| range.contains(&peer.ip())) {
            return Some(peer);
        }
        match timeout(self.limits.handshake, proxy_header::read(stream)).await {
            Ok(Ok(named)) => return Some(named.unwrap_or(peer)),
            // Health checks connect and leave.
            Ok(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => {}
            Ok(Err(error)) => log_refused(peer.ip(), "proxy_protocol", &error),
            Err(_) => log_refused(peer.ip(), "proxy_protocol", &"timed out reading the PROXY header"),
        }
        refused("proxy_protocol");
        None
    }

    async fn serve_tls(
        self: &Arc<Self>,
        certificates: &Certificates,
        stream: TcpStream,
        mut client_info: ClientInfo,
        phase: watch::Receiver<Phase>,
    ) {
        let handshake = Box::pin(handshake(certificates, stream)).inspect_err(|error| {
            if error.kind() == ErrorKind::InvalidData {
                log_refused(client_info.client, "tls_handshake", &explain(error));
            }
        });
        let Some((mut stream, purpose)) = greet(handshake, self.limits.handshake, &self.meter).await else { return };
        let (_, tls) = stream.get_ref();
        let verified = match purpose {
            HandshakePurpose::Challenge => return drop(timeout(self.limits.handshake, stream.shutdown()).await),
            HandshakePurpose::Http => None,
            HandshakePurpose::HttpWithClientCertificate(ca) => {
                let certificate = tls.peer_certificates().and_then(|chain| ClientCertificate::of(chain.first()?)).map(Arc::new);
                Some(VerifiedConnection { ca, certificate })
            }
        };
        let protocol = if tls.alpn_protocol() == Some(b"h2") { Protocol::Http2 } else { Protocol::Http1 };
        client_info.server_name = tls.server_name().map(Arc::from);
        let certificate = client_info.server_name.as_deref().and_then(|name| certificates.of(name));
        Box::pin(self.serve_http(stream, protocol, client_info, (certificate, verified), phase)).await;
    }

    async fn serve_http<T: Transport>(
        self: &Arc<Self>,
        io: T,
        protocol: Protocol,
        client_info: ClientInfo,
        (certificate, verified): (Option<Arc<Certificate>>, Option<VerifiedConnection>),
        phase: watch::Receiver<Phase>,
    ) {
        let activity = Activity::begin();
        let mut io = Watched::new(io, Arc::clone(&activity), self.meter.received.clone(), self.meter.sent.clone());
        let mut guard = Guard { activity: Arc::clone(&activity), limits: self.limits.of_connections(), phase };
        let Some(protocol) = tell(protocol, &mut io, &mut guard).await else { return };
        let session =
            Arc::new(ClientConnection { front: Arc::clone(self), activity, client_info, certificate, verified, auth: OnceLock::new() });
        match protocol {
            Protocol::Http2 => Box::pin(http2::serve(io, session, &mut guard)).await,
            _ => http1::serve(io, &session, &mut guard).await,
        }
    }
}
