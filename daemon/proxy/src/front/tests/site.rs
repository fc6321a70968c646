//! The site and the clients that these tests use.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::header::{HOST, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, TRAILER};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use isochrone_ident::WallMicros;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::body::{BodyError, RequestBody, ResponseBody, empty, whole};
use crate::front::{FastPathBody, FrontLimits, ProxyListener, ProxyListenerOptions, RequestHandler, SimpleRequest};
use crate::{ClientInfo, UpgradeEnd};

/// A timeout far longer than any step here takes, even under load.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A site whose paths name their behaviour.
#[derive(Clone)]
pub(super) struct Site(Arc<State>);

struct State {
    /// Requests served on the fast path.
    fast_path_hits: AtomicUsize,
    /// Requests in flight.
    working: watch::Sender<usize>,
    /// `/wait` needs one permit to respond, and `/events` one per event.
    permits: Semaphore,
    /// A 1 MiB body whose chunks all differ.
    large: Arc<[Bytes]>,
    /// How many bytes have been read from `/endless`.
    produced: AtomicUsize,
}

impl Site {
    pub(super) fn new() -> Self {
        let large = (b'a'..=b'p').map(|byte| Bytes::from(vec![byte; 64 << 10])).collect();
        Self(Arc::new(State {
            fast_path_hits: AtomicUsize::new(0),
            working: watch::Sender::new(0),
            permits: Semaphore::new(0),
            large,
            produced: AtomicUsize::new(0),
        }))
    }

    pub(super) fn fast_path_hits(&self) -> usize {
        self.0.fast_path_hits.load(Ordering::Relaxed)
    }

    pub(super) fn produced(&self) -> usize {
        self.0.produced.load(Ordering::Relaxed)
    }

    /// Lets `/wait` respond, or `/events` continue.
    pub(super) fn permit(&self) {
        self.0.permits.add_permits(1);
    }

    /// Waits until `count` requests are in flight.
    pub(super) async fn until_working(&self, count: usize) {
        let mut working = self.0.working.subscribe();
        let reached = working.wait_for(|working| *working == count);
        timeout(TIMEOUT, reached).await.expect("in time").expect("the site is there");
    }

    async fn respond(self, request: Request<RequestBody>, client_info: ClientInfo) -> Response<ResponseBody> {
        let _working = Working::begin(&self);
        match request.uri().path() {
            "/echo" => {
                let announced = request.headers().get(TRAILER).cloned();
                let mut response = Response::new(request.into_body());
                announced.map(|names| response.headers_mut().insert(TRAILER, names));
                response
            }
            "/read" => match request.into_body().collect().await {
                Ok(body) => text(format!("{} bytes", body.to_bytes().len())),
                Err(error) => with_status(StatusCode::REQUEST_TIMEOUT, error.to_string()),
            },
            "/refuse" => with_status(StatusCode::FORBIDDEN, "no".to_owned()),
            "/wait" => {
                self.0.permits.acquire().await.expect("it is never closed").forget();
                text("waited".to_owned())
            }
            "/events" => Response::new(self.events()),
            "/broken" => Response::new(self.broken()),
            "/unchanged" => with_status(StatusCode::NOT_MODIFIED, "never sent".to_owned()),
            "/pieces" => pieces(request.uri().query()),
            "/hit" => text("hit".to_owned()),
            "/hints" => {
                let link = HeaderMap::from_iter([(http::header::LINK, HeaderValue::from_static("</a.css>; rel=preload"))]);
                client_info.interim.send(StatusCode::EARLY_HINTS, link).await;
                text("hinted".to_owned())
            }
            "/hold" => {
                let _unread = request;
                std::future::pending().await
            }
            "/describe" => {
                let has_auth = crate::message::has_connection_auth(request.extensions());
                text(format!("auth={has_auth} empty={}", hyper::body::Body::is_end_stream(request.body())))
            }
            "/case" => {
                let (head, _) = request.into_parts();
                let mut response = text(String::new());
                (*response.headers_mut(), *response.extensions_mut()) = (head.headers, head.extensions);
                response.extensions_mut().insert(hyper::ext::ReasonPhrase::from_static(b"Fine"));
                response
            }
            "/endless" => {
                let piece = move || {
                    self.0.produced.fetch_add(1000, Ordering::Relaxed);
                    Ok(Frame::data(Bytes::from_static(&[b'x'; 1000])))
                };
                Response::new(StreamBody::new(stream::repeat_with(piece)).boxed_unsync())
            }
            "/switch" => switch(request),
            _ => text(format!("{} {} by {}", request.method(), request.uri(), client_info.client)),
        }
    }

    /// A body that fails once it gets a permit.
    fn broken(&self) -> ResponseBody {
        let site = self.clone();
        let begun = stream::iter([Ok(Frame::data(Bytes::from_static(b"begun")))]);
        let end = stream::once(async move {
            site.0.permits.acquire().await.expect("it is never closed").forget();
            Err(BodyError::Origin("gone".to_owned()))
        });
        StreamBody::new(begun.chain(end)).boxed_unsync()
    }

    fn events(&self) -> ResponseBody {
        let site = self.clone();
        let events = stream::unfold(0, move |count| {
            let site = site.clone();
            async move {
                site.0.permits.acquire().await.expect("it is never closed").forget();
                Some((Ok(Frame::data(Bytes::from(format!("data: {count}\n\n")))), count + 1))
            }
        });
        StreamBody::new(events).boxed_unsync()
    }
}

struct Working(Site);

impl Working {
    fn begin(site: &Site) -> Self {
        site.0.working.send_modify(|working| *working += 1);
        Self(site.clone())
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        self.0.0.working.send_modify(|working| *working -= 1);
    }
}

impl RequestHandler for Site {
    fn answer(&self, request: Request<RequestBody>, client_info: ClientInfo) -> BoxFuture<'static, Response<ResponseBody>> {
        Box::pin(self.clone().respond(request, client_info))
    }

    fn try_fast_path(&self, request: &SimpleRequest<'_>, _: &ClientInfo, head: &mut Vec<u8>) -> Option<FastPathBody> {
        head.put_slice(b"HTTP/1.1 200 OK\r\n");
        let body = match request.target {
            "/hit" => FastPathBody::Whole(Bytes::from_static(b"hit")),
            "/large-hit" => FastPathBody::Pieces(Arc::clone(&self.0.large)),
            _ => return None,
        };
        let length = match &body {
            FastPathBody::Whole(bytes) => bytes.len(),
            FastPathBody::Pieces(pieces) => pieces.iter().map(Bytes::len).sum(),
        };
        head.put_slice(format!("content-length: {length}\r\n").as_bytes());
        self.0.fast_path_hits.fetch_add(1, Ordering::Relaxed);
        Some(body)
    }
}

/// Accepts an upgrade and echoes everything that it receives.
fn switch(mut request: Request<RequestBody>) -> Response<ResponseBody> {
    let Some(end) = request.extensions_mut().remove::<UpgradeEnd>() else {
        return with_status(StatusCode::UPGRADE_REQUIRED, String::new());
    };
    let mut response = with_status(StatusCode::SWITCHING_PROTOCOLS, String::new());
    if let Some(key) = request.headers().get(SEC_WEBSOCKET_KEY) {
        response.headers_mut().insert(SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()).parse().expect("text"));
        tokio::spawn(async move {
            let (sink, stream) = WebSocketStream::from_raw_socket(end.await.expect("accepted"), Role::Server, None).await.split();
            // The client may disconnect at any time.
            let _ = stream.try_filter(|message| std::future::ready(message.is_text())).forward(sink).await;
        });
    } else {
        tokio::spawn(async move {
            let (mut reader, mut writer) = tokio::io::split(end.await.expect("accepted"));
            let _ = tokio::io::copy(&mut reader, &mut writer).await;
            let _ = writer.shutdown().await;
        });
    }
    response
}

/// Six bytes in several chunks, with `length` as `Content-Length`.
fn pieces(length: Option<&str>) -> Response<ResponseBody> {
    let frames = ["abc", "", "def"].map(|piece| Ok(Frame::data(Bytes::from(piece))));
    let mut response = Response::new(StreamBody::new(stream::iter(frames)).boxed_unsync());
    response.headers_mut().extend(length.map(|length| (http::header::CONTENT_LENGTH, length.parse().expect("text"))));
    response
}

fn text(text: String) -> Response<ResponseBody> {
    Response::new(if text.is_empty() { empty() } else { whole(text.into()) })
}

fn with_status(status: StatusCode, words: String) -> Response<ResponseBody> {
    let mut response = text(words);
    *response.status_mut() = status;
    response
}

/// Options for a free loopback port.
pub(super) fn options() -> ProxyListenerOptions {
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

pub(super) fn start() -> (ProxyListener, Site) {
    start_with(options())
}

pub(super) fn start_with(options: ProxyListenerOptions) -> (ProxyListener, Site) {
    let site = Site::new();
    (ProxyListener::start(options, site.clone()).expect("a free port"), site)
}

/// A client that writes raw requests.
pub(super) struct Raw<T> {
    pub(super) io: T,
    /// Bytes that were read but not yet parsed.
    rest: Vec<u8>,
}

/// A response as it was received.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RawResponse {
    pub(super) head: String,
    pub(super) body: String,
}

impl RawResponse {
    pub(super) fn status(&self) -> u16 {
        self.head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status line")
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

impl Raw<TcpStream> {
    pub(super) async fn connect(listener: &ProxyListener) -> Self {
        Self::over(TcpStream::connect(listener.address()).await.expect("it listens"))
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> Raw<T> {
    pub(super) const fn over(io: T) -> Self {
        Self { io, rest: Vec::new() }
    }

    pub(super) async fn send(&mut self, text: &str) {
        self.io.write_all(text.as_bytes()).await.expect("it reads");
    }

    /// Sends a GET.
    pub(super) async fn get(&mut self, target: &str) -> RawResponse {
        self.send(&format!("GET {target} HTTP/1.1\r\nHost: a.example\r\n\r\n")).await;
        self.response().await
    }

    /// Reads up to and including `end`.
    pub(super) async fn until(&mut self, end: &str) -> String {
        loop {
            if let Some(at) = self.rest.windows(end.len()).position(|part| part == end.as_bytes()) {
                let taken = self.rest.drain(..at + end.len()).collect();
                return String::from_utf8(taken).expect("text");
            }
            assert_ne!(self.more().await.expect("a connection"), 0, "it ended after {:?}", String::from_utf8_lossy(&self.rest));
        }
    }

    async fn more(&mut self) -> io::Result<usize> {
        timeout(TIMEOUT, self.io.read_buf(&mut self.rest)).await.expect("in time")
    }

    /// Reads the next response, interim or final, with its body.
    pub(super) async fn response(&mut self) -> RawResponse {
        let head = self.until("\r\n\r\n").await;
        let mut reply = RawResponse { head, body: String::new() };
        let is_chunked = reply.header("transfer-encoding") == Some("chunked");
        if let Some(length) = reply.header("content-length").and_then(|length| length.parse().ok()) {
            while self.rest.len() < length {
                assert_ne!(self.more().await.expect("a connection"), 0, "a part of {reply:?}");
            }
            reply.body = String::from_utf8(self.rest.drain(..length).collect()).expect("text");
        } else if is_chunked {
            while let Ok(length @ 1..) = usize::from_str_radix(self.until("\r\n").await.trim_end(), 16) {
                while self.rest.len() < length + 2 {
                    assert_ne!(self.more().await.expect("a connection"), 0, "a part of {reply:?}");
                }
                let chunk: Vec<u8> = self.rest.drain(..length + 2).take(length).collect();
                reply.body += std::str::from_utf8(&chunk).expect("text");
            }
            loop {
                let line = self.until("\r\n").await;
                if line == "\r\n" {
                    break;
                }
                reply.body += &line;
            }
        }
        reply
    }

    /// Reads until the connection closes.
    pub(super) async fn end(mut self) -> String {
        while self.more().await.is_ok_and(|count| count > 0) {}
        String::from_utf8(self.rest).expect("text")
    }
}

/// A builder with the headers that all HTTP/2 requests in these tests have.
pub(super) fn request(target: &str) -> http::request::Builder {
    Request::get(format!("http://a.example{target}")).header(HOST, "a.example")
}
