//! A blocking HTTPS client that shows what the handshake did.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore, StreamOwned};

use crate::process::SOON;

/// It resumes its earlier sessions.
pub struct TlsClient(Arc<ClientConfig>);

/// The result of a request.
#[derive(Debug)]
pub struct TlsResponse {
    /// The server's certificate, which was verified.
    pub certificate: Vec<u8>,
    /// Whether a session was resumed.
    pub handshake: HandshakeKind,
    /// The status line, the headers and the body.
    pub text: String,
}

/// A TLS 1.3 configuration that trusts the CA with this PEM certificate.
pub(crate) fn trusting(ca: &str) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(isochrone_pem::certificates(ca.as_bytes()).expect("the CA has a certificate"));
    let builder = ClientConfig::builder_with_provider(isochrone_crypto::provider());
    builder
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring supports TLS 1.3")
        .with_root_certificates(roots)
        .with_no_client_auth()
}

impl TlsClient {
    /// Trusts the CA with this PEM certificate.
    #[must_use]
    pub fn new(ca: &str) -> Self {
        Self(Arc::new(trusting(ca)))
    }

    /// Sends a GET for `https://NAME/PATH` to an address.
    ///
    /// # Errors
    /// If the connection or the handshake fails.
    pub fn get(&self, to: SocketAddr, name: &str, path: &str) -> io::Result<TlsResponse> {
        self.send(to, name, format!("GET {path} HTTP/1.1\r\nhost: {name}\r\nconnection: close\r\n\r\n").as_bytes())
    }

    /// Sends a request that closes its connection.
    ///
    /// # Errors
    /// If the connection or the handshake fails.
    pub fn send(&self, to: SocketAddr, name: &str, request: &[u8]) -> io::Result<TlsResponse> {
        let (tcp, name) = (TcpStream::connect(to)?, name.to_owned().try_into().map_err(io::Error::other)?);
        tcp.set_read_timeout(Some(SOON))?;
        let (mut stream, mut bytes) =
            (StreamOwned::new(ClientConnection::new(self.0.clone(), name).map_err(io::Error::other)?, tcp), Vec::new());
        stream.write_all(request)?;
        stream.read_to_end(&mut bytes).or_else(|error| if bytes.is_empty() { Err(error) } else { Ok(0) })?;
        let certificate = stream.conn.peer_certificates().and_then(<[_]>::first).map(|leaf| leaf.to_vec()).unwrap_or_default();
        Ok(TlsResponse {
            certificate,
            handshake: stream.conn.handshake_kind().expect("finished"),
            text: String::from_utf8_lossy(&bytes).into_owned(),
        })
    }
}
