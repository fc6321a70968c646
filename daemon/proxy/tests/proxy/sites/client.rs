//! Test clients and the responses that they receive.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, Request, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A timeout longer than any response takes, even under load.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A request to be sent.
#[derive(Debug, Clone)]
pub(crate) struct ClientRequest(Request<Bytes>);

impl ClientRequest {
    pub(crate) fn get(target: &str) -> Self {
        Self::new("GET", target)
    }

    pub(crate) fn new(method: &str, target: &str) -> Self {
        Self(Request::builder().method(method).uri(target).body(Bytes::new()).expect("the test's target is valid"))
    }

    pub(crate) fn header(mut self, name: &str, value: &str) -> Self {
        let name = HeaderName::from_bytes(name.as_bytes()).expect("the test's header is valid");
        self.0.headers_mut().append(name, value.parse().expect("the test's value is valid"));
        self
    }

    pub(crate) fn body(mut self, body: impl Into<Bytes>) -> Self {
        *self.0.body_mut() = body.into();
        self
    }
}

/// A response as the client received it.
#[derive(Debug, Clone)]
pub(crate) struct ClientResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    /// The body bytes received.
    pub(crate) body: Vec<u8>,
    /// Whether the body was complete.
    pub(crate) is_whole: bool,
}

impl ClientResponse {
    /// The body as text.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// A header's value, or an empty string.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap_or("not text"))
    }

    /// Whether `Cache-Status` reports a hit (RFC 9211).
    pub(crate) fn is_hit(&self) -> bool {
        self.header("cache-status").split(';').any(|part| part.trim() == "hit")
    }
}

/// Sends a request on a new connection and reads the response.
pub(crate) async fn fetch(site: SocketAddr, request: ClientRequest) -> ClientResponse {
    receive(open(site, request)).await
}

/// Sends a request on a new connection and returns once the response headers arrive.
pub(crate) async fn open(site: SocketAddr, request: ClientRequest) -> hyper::Result<http::Response<Incoming>> {
    let stream = TcpStream::connect(site).await.expect("the proxy listens");
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.expect("the handshake sends nothing");
    tokio::spawn(connection);
    let mut request = request.0.map(Full::new);
    if !request.headers().contains_key("host") {
        request.headers_mut().insert("host", "site.example".parse().expect("a name is a value"));
    }
    sender.send_request(request).await
}

/// An h2c client that uses one connection for all requests.
#[derive(Clone)]
pub(crate) struct Http2Client(http2::SendRequest<Full<Bytes>>);

impl Http2Client {
    pub(crate) async fn connect(site: SocketAddr) -> Self {
        let stream = TcpStream::connect(site).await.expect("the proxy listens");
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (sender, connection) = handshake.await.expect("the proxy speaks HTTP/2");
        tokio::spawn(connection);
        Self(sender)
    }

    pub(crate) async fn fetch(&mut self, request: ClientRequest) -> ClientResponse {
        receive(self.open(request)).await
    }

    /// Returns once the response headers arrive.
    pub(crate) async fn open(&mut self, request: ClientRequest) -> hyper::Result<http::Response<Incoming>> {
        let mut request = request.0.map(Full::new);
        let target = format!("http://site.example{}", request.uri());
        *request.uri_mut() = target.parse().expect("the test's target is valid");
        self.0.send_request(request).await
    }
}

async fn receive(reply: impl Future<Output = hyper::Result<http::Response<Incoming>>>) -> ClientResponse {
    let reply = tokio::time::timeout(TIMEOUT, reply).await.expect("a response arrives").expect("the response is valid HTTP");
    let (head, mut body) = reply.into_parts();
    let mut got = ClientResponse { status: head.status, headers: head.headers, body: Vec::new(), is_whole: true };
    while let Some(frame) = tokio::time::timeout(TIMEOUT, body.frame()).await.expect("the body comes to an end") {
        match frame {
            Ok(frame) => got.body.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Err(_) => got.is_whole = false,
        }
        if !got.is_whole {
            break;
        }
    }
    got
}

/// Sends raw bytes and reads until the proxy closes the connection or sends nothing for a second.
pub(crate) async fn send_raw(site: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(site).await.expect("the proxy listens");
    stream.write_all(bytes).await.expect("the proxy reads");
    let mut received = Vec::new();
    while let Ok(Ok(1..)) = tokio::time::timeout(Duration::from_secs(1), stream.read_buf(&mut received)).await {}
    String::from_utf8_lossy(&received).into_owned()
}
