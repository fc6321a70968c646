//! A well-behaved client.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use h3::client::{RequestStream, SendRequest};
use h3::error::StreamError;
use http::{HeaderMap, Request, Response};
use quinn::crypto::rustls::QuicClientConfig;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::http3::server::{Server, TIMEOUT};

pub(crate) type Exchange = RequestStream<h3_quinn::BidiStream<Bytes>, Bytes>;

/// A fully read response.
#[derive(Debug)]
pub(crate) struct FullResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl FullResponse {
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }
}

/// One connection.
pub(crate) struct Client {
    pub(crate) quic: quinn::Connection,
    requests: SendRequest<h3_quinn::OpenStreams, Bytes>,
    /// Ends when the connection does.
    pub(crate) ended: tokio::task::JoinHandle<h3::error::ConnectionError>,
    _endpoint: quinn::Endpoint,
}

/// A client endpoint that trusts the server's CA.
pub(crate) fn endpoint(server: &Server) -> quinn::Endpoint {
    trusting(server.authority.der())
}

pub(crate) fn trusting(ca: &[u8]) -> quinn::Endpoint {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(ca.to_vec())).unwrap();
    let provider = isochrone_crypto::provider();
    let builder = rustls::ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13]).unwrap();
    let mut tls = builder.with_root_certificates(roots).with_no_client_auth();
    tls.alpn_protocols = vec![b"h3".to_vec()];
    let mut endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap())));
    endpoint
}

impl Client {
    pub(crate) async fn connect(server: &Server) -> Self {
        Self::to(server, "localhost").await.unwrap()
    }

    pub(crate) async fn to(server: &Server, name: &str) -> Result<Self, quinn::ConnectionError> {
        Self::at(endpoint(server), server.address(), name).await
    }

    pub(crate) async fn at(endpoint: quinn::Endpoint, address: SocketAddr, name: &str) -> Result<Self, quinn::ConnectionError> {
        let quic = timeout(TIMEOUT, endpoint.connect(address, name).unwrap()).await.unwrap()?;
        let (mut driver, requests) = h3::client::new(h3_quinn::Connection::new(quic.clone())).await.unwrap();
        let ended = tokio::spawn(async move { driver.wait_idle().await });
        Ok(Self { quic, requests, ended, _endpoint: endpoint })
    }

    /// Sends a request's headers. `path` is either a path on `localhost` or a full URL.
    pub(crate) async fn begin(&self, method: &str, path: &str, fields: &[(&str, &str)]) -> Result<Exchange, StreamError> {
        let url = if path.starts_with('/') { format!("https://localhost{path}") } else { path.to_owned() };
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in fields {
            request = request.header(*name, *value);
        }
        self.requests.clone().send_request(request.body(()).unwrap()).await
    }

    pub(crate) async fn try_send(
        &self,
        method: &str,
        path: &str,
        fields: &[(&str, &str)],
        body: Bytes,
    ) -> Result<FullResponse, StreamError> {
        let mut stream = self.begin(method, path, fields).await?;
        if !body.is_empty() {
            // The server may have responded already and stopped reading.
            let _ = stream.send_data(body).await;
        }
        let _ = stream.finish().await;
        let response = timeout(TIMEOUT, stream.recv_response()).await.expect("a response in time")?;
        read_response(response, &mut stream).await
    }

    pub(crate) async fn send(&self, method: &str, path: &str, fields: &[(&str, &str)], body: impl Into<Bytes>) -> FullResponse {
        self.try_send(method, path, fields, body.into()).await.unwrap()
    }

    pub(crate) async fn get(&self, path: &str) -> FullResponse {
        self.send("GET", path, &[], Bytes::new()).await
    }
}

/// Reads a response's body to the end.
pub(crate) async fn read_response(response: Response<()>, stream: &mut Exchange) -> Result<FullResponse, StreamError> {
    let mut body = BytesMut::new();
    while let Some(data) = timeout(TIMEOUT, stream.recv_data()).await.expect("a body in time")? {
        let mut data = data;
        body.extend_from_slice(&data.copy_to_bytes(data.remaining()));
    }
    let (parts, ()) = response.into_parts();
    Ok(FullResponse { status: parts.status.as_u16(), headers: parts.headers, body: body.freeze() })
}

/// Starts a UDP relay to the server for one client. It delays each packet by `one_way`.
pub(crate) async fn delayed_relay(server: &Server, one_way: Duration) -> SocketAddr {
    let bind = || async { Arc::new(UdpSocket::bind("127.0.0.1:0").await.unwrap()) };
    let (near, far, server) = (bind().await, bind().await, server.address());
    let address = near.local_addr().unwrap();
    let send = move |socket: &Arc<UdpSocket>, packet: &[u8], to: SocketAddr| {
        let (socket, packet) = (Arc::clone(socket), packet.to_vec());
        tokio::spawn(async move {
            tokio::time::sleep(one_way).await;
            let _ = socket.send_to(&packet, to).await;
        });
    };
    tokio::spawn(async move {
        let (mut client, mut from_client, mut from_server) = (None, [0; 2048], [0; 2048]);
        loop {
            tokio::select! {
                biased;
                Ok((count, from)) = near.recv_from(&mut from_client) => {
                    client = Some(from);
                    send(&far, &from_client[..count], server);
                }
                Ok((count, _)) = far.recv_from(&mut from_server) => {
                    // The server never sends before the client has.
                    send(&near, &from_server[..count], client.unwrap());
                }
                else => return,
            }
        }
    });
    address
}
