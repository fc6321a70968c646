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
pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// A request to be sent.
#[derive(Debug, Clone)]
pub(crate) struct Ask(Request<Bytes>);

impl Ask {
    pub(crate) fn get(target: &str) -> Self {
        Self::new("GET", target)
    }

    pub(crate) fn new(method: &str, target: &str) -> Self {
        Self(Request::builder().method(method).uri(target).body(Bytes::new()).expect("the test's target is valid"))
    }

    pub(crate) fn field(mut self, name: &str, value: &str) -> Self {
        let name = HeaderName::from_bytes(name.as_bytes()).expect("the test's field is valid");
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
pub(crate) struct Got {
    pub(crate) status: StatusCode,
    pub(crate) fields: HeaderMap,
    /// The body bytes received.
    pub(crate) body: Vec<u8>,
    /// Whether the body was complete.
    pub(crate) is_whole: bool,
}

impl Got {
    /// The body as text.
    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// A header's value, or an empty string.
    pub(crate) fn field(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", |value| value.to_str().unwrap_or("not text"))
    }

    /// Whether `Cache-Status` reports a hit (RFC 9211).
    pub(crate) fn is_hit(&self) -> bool {
        self.field("cache-status").split(';').any(|part| part.trim() == "hit")
    }
}

/// Sends a request on a new connection and reads the response.
pub(crate) async fn ask(site: SocketAddr, ask: Ask) -> Got {
    receive(open(site, ask)).await
}

/// Sends a request on a new connection and returns once the response headers arrive.
pub(crate) async fn open(site: SocketAddr, ask: Ask) -> hyper::Result<http::Response<Incoming>> {
    let stream = TcpStream::connect(site).await.expect("the proxy listens");
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.expect("a connection needs no answer");
    tokio::spawn(connection);
    let mut request = ask.0.map(Full::new);
    if !request.headers().contains_key("host") {
        request.headers_mut().insert("host", "site.example".parse().expect("a name is a value"));
    }
    sender.send_request(request).await
}

/// An h2c client that uses one connection for all requests.
#[derive(Clone)]
pub(crate) struct Http2Visitor(http2::SendRequest<Full<Bytes>>);

impl Http2Visitor {
    pub(crate) async fn connect(site: SocketAddr) -> Self {
        let stream = TcpStream::connect(site).await.expect("the proxy listens");
        let handshake = http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
        let (sender, connection) = handshake.await.expect("the proxy speaks HTTP/2");
        tokio::spawn(connection);
        Self(sender)
    }

    pub(crate) async fn ask(&mut self, ask: Ask) -> Got {
        receive(self.open(ask)).await
    }

    /// Returns once the response headers arrive.
    pub(crate) async fn open(&mut self, ask: Ask) -> hyper::Result<http::Response<Incoming>> {
        let mut request = ask.0.map(Full::new);
        let target = format!("http://site.example{}", request.uri());
        *request.uri_mut() = target.parse().expect("the test's target is valid");
        self.0.send_request(request).await
    }
}

async fn receive(answer: impl Future<Output = hyper::Result<http::Response<Incoming>>>) -> Got {
    let answer = tokio::time::timeout(PATIENCE, answer).await.expect("an answer comes").expect("the answer is HTTP");
    let (head, mut body) = answer.into_parts();
    let mut got = Got { status: head.status, fields: head.headers, body: Vec::new(), is_whole: true };
    while let Some(frame) = tokio::time::timeout(PATIENCE, body.frame()).await.expect("the body comes to an end") {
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
pub(crate) async fn say(site: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(site).await.expect("the proxy listens");
    stream.write_all(bytes).await.expect("the proxy reads");
    let mut heard = Vec::new();
    while let Ok(Ok(1..)) = tokio::time::timeout(Duration::from_secs(1), stream.read_buf(&mut heard)).await {}
    String::from_utf8_lossy(&heard).into_owned()
}
