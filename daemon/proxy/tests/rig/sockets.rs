//! The rig on loopback sockets, with the real listener and real time.
//!
//! A [`Site`] is a [`Client`] over HTTP/1.1, and [`connect_http2`] returns one over HTTP/2. [`Raw`] is for tests of the bytes on the wire.

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, stream};
use h2::client::{ResponseFuture, SendRequest};
use http::{HeaderName, Request, Response};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::{Body, Frame};
use hyper_util::rt::TokioIo;
use isochrone_config::OriginSpec;
use isochrone_ident::WallMicros;
use isochrone_proxy::front::{FrontLimits, ProxyListener, ProxyListenerOptions};
use isochrone_proxy::upstream::SystemNet;
use isochrone_proxy::{BodyError, Proxy, ProxyParts, RequestBody, ResponseBody};
use isochrone_test_origin::{Origin, SOON};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::{Client, ClientResponse, HOST, default_parts, read, site_spec};

/// A timeout longer than any response takes, even under load.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// A proxy behind its listener.
pub(crate) struct Site {
    pub(crate) proxy: Proxy,
    pub(crate) spec: OriginSpec,
    pub(crate) listener: ProxyListener,
}

impl Site {
    /// Starts the proxy that `build` makes of the default parts.
    pub(crate) fn start(spec: OriginSpec, build: impl FnOnce(ProxyParts) -> Proxy) -> Self {
        let mut parts = default_parts(Arc::new(wall), Arc::new(SystemNet::from_system()));
        parts.cache.memory_bytes = 64 << 20;
        parts.table.own_name = "isochrone-test".to_owned();
        let proxy = build(parts);
        proxy.activate(&[&spec].into_iter().collect()).expect("valid settings");
        let limits = FrontLimits { head_bytes: 80 << 10, line_bytes: 80 << 10, ..FrontLimits::default() };
        let options = ProxyListenerOptions { threads: 1, limits, wall: Arc::new(wall), ..options() };
        let listener = ProxyListener::start(options, proxy.clone()).expect("a free port");
        Self { proxy, spec, listener }
    }

    /// A site for all hosts, with default settings.
    pub(crate) fn in_front_of(origin: &Origin) -> Self {
        Self::with(&origin.url(), |_| {})
    }

    /// A site for all hosts, with this upstream and changed settings.
    pub(crate) fn with(url: &str, change: impl FnOnce(&mut OriginSpec)) -> Self {
        let mut spec = site_spec(&["*"], url);
        change(&mut spec);
        Self::start(spec, Proxy::new)
    }

    /// Sends raw bytes, and reads until the proxy closes the connection or sends nothing for a second.
    pub(crate) async fn send_raw(&self, text: &str) -> String {
        let mut client = Raw::connect(&self.listener).await;
        client.send(text).await;
        while let Ok(Ok(1..)) = timeout(Duration::from_secs(1), client.more()).await {}
        String::from_utf8(client.rest).expect("text")
    }
}

/// Listener options with a free loopback port, the default limits and a fixed date.
pub(crate) fn options() -> ProxyListenerOptions {
    ProxyListenerOptions {
        address: SocketAddr::from(([127, 0, 0, 1], 0)),
        threads: 2,
        inherited: Vec::new(),
        tls: None,
        proxy_protocol: Vec::new(),
        limits: FrontLimits::default(),
        wall: Arc::new(|| WallMicros(784_111_777_000_000)),
    }
}

fn wall() -> WallMicros {
    let since_1970 = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("the clock is set");
    WallMicros(since_1970.as_micros().try_into().expect("the time fits into 64 bits"))
}

/// Each request has a new connection.
impl Client for Site {
    fn open(&self, request: Request<RequestBody>) -> BoxFuture<'static, Response<ResponseBody>> {
        let address = self.listener.address();
        Box::pin(async move {
            let stream = TokioIo::new(TcpStream::connect(address).await.expect("it listens"));
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.expect("the handshake sends nothing");
            tokio::spawn(connection);
            let response = timeout(TIMEOUT, sender.send_request(request)).await.expect("a response arrives").expect("valid HTTP");
            response.map(|body| body_with_timeout(BodyStream::new(body)))
        })
    }
}

/// A body that panics if a frame takes longer than [`TIMEOUT`].
fn body_with_timeout<E: Display + 'static>(frames: impl Stream<Item = Result<Frame<Bytes>, E>> + Send + 'static) -> ResponseBody {
    let frames = stream::unfold(Box::pin(frames), |mut frames| async move {
        let frame = timeout(TIMEOUT, frames.next()).await.expect("the body continues or ends")?;
        Some((frame.map_err(|error| BodyError::Origin(error.to_string())), frames))
    });
    StreamBody::new(frames).boxed_unsync()
}

/// Opens an h2c connection.
pub(crate) async fn connect_http2(listener: &ProxyListener) -> SendRequest<Bytes> {
    let (client, connection) = h2::client::handshake(Raw::connect(listener).await.io).await.expect("it speaks HTTP/2");
    tokio::spawn(connection);
    client.ready().await.expect("open")
}

/// The request is sent at once, even if the future is not polled.
impl Client for SendRequest<Bytes> {
    fn open(&self, request: Request<RequestBody>) -> BoxFuture<'static, Response<ResponseBody>> {
        let (mut head, body) = request.into_parts();
        assert!(body.is_end_stream(), "to send a body over HTTP/2, use send_request and read_http2");
        let host = head.headers.remove("host").expect("a host");
        head.uri = format!("http://{}{}", host.to_str().expect("text"), head.uri).parse().expect("a valid target");
        let (response, _) = self.clone().send_request(Request::from_parts(head, ()), true).expect("open");
        Box::pin(async { timeout(TIMEOUT, receive_http2(response)).await.expect("a response arrives") })
    }
}

/// Reads the response on a stream that the test has opened itself.
pub(crate) async fn read_http2(response: ResponseFuture) -> ClientResponse {
    read(receive_http2(response).await).await
}

async fn receive_http2(response: ResponseFuture) -> Response<ResponseBody> {
    let (head, body) = response.await.expect("a response").into_parts();
    let frames = stream::try_unfold(body, |mut body| async move {
        let Some(data) = body.data().await.transpose()? else {
            return Ok::<_, h2::Error>(body.trailers().await?.map(|trailers| (Frame::trailers(trailers), body)));
        };
        body.flow_control().release_capacity(data.len())?;
        Ok(Some((Frame::data(data), body)))
    });
    Response::from_parts(head, body_with_timeout(frames))
}

/// A connection on which the test writes HTTP/1 itself.
pub(crate) struct Raw<T> {
    pub(crate) io: T,
    /// Bytes that were read but not yet parsed.
    rest: Vec<u8>,
}

impl Raw<TcpStream> {
    pub(crate) async fn connect(listener: &ProxyListener) -> Self {
        Self::over(TcpStream::connect(listener.address()).await.expect("it listens"))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> Raw<T> {
    pub(crate) const fn over(io: T) -> Self {
        Self { io, rest: Vec::new() }
    }

    pub(crate) async fn send(&mut self, text: &str) {
        self.io.write_all(text.as_bytes()).await.expect("it reads");
    }

    pub(crate) async fn get(&mut self, target: &str) -> ClientResponse {
        self.send(&format!("GET {target} HTTP/1.1\r\nHost: {HOST}\r\n\r\n")).await;
        self.response().await
    }

    /// Reads up to and including `end`.
    pub(crate) async fn read_until(&mut self, end: &str) -> String {
        loop {
            if let Some(at) = self.rest.windows(end.len()).position(|part| part == end.as_bytes()) {
                return String::from_utf8(self.read_exact(at + end.len()).await).expect("text");
            }
            self.require_more().await;
        }
    }

    /// Reads the next response, interim or final. Panics if its body is truncated.
    pub(crate) async fn response(&mut self) -> ClientResponse {
        let mut response = ClientResponse::parse(self.read_until("\r\n\r\n").await);
        let mut body = Vec::new();
        if let Ok(length) = response.header("content-length").parse() {
            body = self.read_exact(length).await;
        } else if response.header("transfer-encoding") == "chunked" {
            while let length @ 1.. = usize::from_str_radix(self.read_until("\r\n").await.trim_end(), 16).expect("a chunk size") {
                body.extend(self.read_exact(length).await);
                assert_eq!(self.read_exact(2).await, b"\r\n");
            }
            loop {
                let line = self.read_until("\r\n").await;
                if line == "\r\n" {
                    break;
                }
                let (name, value) = line.trim_end_matches("\r\n").split_once(": ").expect("a trailer");
                let name = HeaderName::try_from(name).expect("a name");
                response.trailers.get_or_insert_default().append(name, value.parse().expect("a value"));
            }
        }
        ClientResponse { body: body.into(), ..response }
    }

    /// Reads until the connection closes.
    pub(crate) async fn end(mut self) -> String {
        while self.more().await.is_ok_and(|count| count > 0) {}
        String::from_utf8(self.rest).expect("text")
    }

    async fn read_exact(&mut self, length: usize) -> Vec<u8> {
        while self.rest.len() < length {
            self.require_more().await;
        }
        let rest = self.rest.split_off(length);
        std::mem::replace(&mut self.rest, rest)
    }

    async fn require_more(&mut self) {
        assert_ne!(self.more().await.expect("a connection"), 0, "it ended after {:?}", String::from_utf8_lossy(&self.rest));
    }

    async fn more(&mut self) -> io::Result<usize> {
        timeout(SOON, self.io.read_buf(&mut self.rest)).await.expect("in time")
    }
}
