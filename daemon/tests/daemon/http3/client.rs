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

use crate::http3::server::{PATIENCE, Server};

pub(crate) type Exchange = RequestStream<h3_quinn::BidiStream<Bytes>, Bytes>;

/// An answer, taken in whole.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
}

impl Answer {
    pub(crate) fn field(&self, name: &str) -> &str {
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

/// A client's endpoint that trusts the server's authority.
pub(crate) fn endpoint(server: &Server) -> quinn::Endpoint {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(server.authority.der().to_vec())).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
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
        let quic = timeout(PATIENCE, endpoint.connect(address, name).unwrap()).await.unwrap()?;
        let (mut driver, requests) = h3::client::new(h3_quinn::Connection::new(quic.clone())).await.unwrap();
        let ended = tokio::spawn(async move { driver.wait_idle().await });
        Ok(Self { quic, requests, ended, _endpoint: endpoint })
    }

    /// Sends a request's header. A path stands for one of `localhost`, a URL for itself.
    pub(crate) async fn begin(&self, method: &str, path: &str, fields: &[(&str, &str)]) -> Result<Exchange, StreamError> {
        let url = if path.starts_with('/') { format!("https://localhost{path}") } else { path.to_owned() };
        let mut request = Request::builder().method(method).uri(url);
        for (name, value) in fields {
            request = request.header(*name, *value);
        }
        self.requests.clone().send_request(request.body(()).unwrap()).await
    }

    pub(crate) async fn try_ask(&self, method: &str, path: &str, fields: &[(&str, &str)], body: Bytes) -> Result<Answer, StreamError> {
        let mut stream = self.begin(method, path, fields).await?;
        if !body.is_empty() {
            // The server may have answered already and want no more.
            let _ = stream.send_data(body).await;
        }
        let _ = stream.finish().await;
        let response = timeout(PATIENCE, stream.recv_response()).await.expect("an answer in time")?;
        whole(response, &mut stream).await
    }

    pub(crate) async fn ask(&self, method: &str, path: &str, fields: &[(&str, &str)], body: impl Into<Bytes>) -> Answer {
        self.try_ask(method, path, fields, body.into()).await.unwrap()
    }

    pub(crate) async fn get(&self, path: &str) -> Answer {
        self.ask("GET", path, &[], Bytes::new()).await
    }
}

/// Takes in the body of an answer.
pub(crate) async fn whole(response: Response<()>, stream: &mut Exchange) -> Result<Answer, StreamError> {
    let mut body = BytesMut::new();
    while let Some(data) = timeout(PATIENCE, stream.recv_data()).await.expect("a body in time")? {
        let mut data = data;
        body.extend_from_slice(&data.copy_to_bytes(data.remaining()));
    }
    let (parts, ()) = response.into_parts();
    Ok(Answer { status: parts.status.as_u16(), headers: parts.headers, body: body.freeze() })
}

/// A longer way to the server, for one client: each packet takes so long.
pub(crate) async fn detour(server: &Server, one_way: Duration) -> SocketAddr {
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
        let (mut client, mut asked, mut answered) = (None, [0; 2048], [0; 2048]);
        loop {
            tokio::select! {
                biased;
                Ok((count, from)) = near.recv_from(&mut asked) => {
                    client = Some(from);
                    send(&far, &asked[..count], server);
                }
                Ok((count, _)) = far.recv_from(&mut answered) => {
                    // Nobody answers before the client has asked.
                    send(&near, &answered[..count], client.unwrap());
                }
                else => return,
            }
        }
    });
    address
}

/// Waits until something holds.
pub(crate) async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let end = tokio::time::Instant::now() + PATIENCE;
    while !holds() {
        assert!(tokio::time::Instant::now() < end, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}
