//! A request handler that takes the proxy's place behind the listener, so that a test controls exactly what the listener gets.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{BufMut, Bytes};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use http::header::{SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, TRAILER};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use isochrone_test_origin::{SOON, until_async};
use tokio::io::AsyncWriteExt;
use tokio::sync::Semaphore;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::Role;

use crate::body::{BodyError, RequestBody, ResponseBody, empty, whole};
use crate::front::{FastPathBody, ProxyListener, ProxyListenerOptions, RequestHandler, SimpleRequest};
use crate::rig::sockets::options;
use crate::{ClientInfo, UpgradeEnd};

/// A handler whose paths name their behaviour.
#[derive(Clone)]
pub(super) struct Stub(Arc<State>);

struct State {
    /// Requests served on the fast path.
    fast_path_hits: AtomicUsize,
    /// Requests in flight.
    working: AtomicUsize,
    /// `/wait` needs one permit to respond, and `/events` one per event.
    permits: Semaphore,
    /// A 1 MiB body whose chunks all differ.
    large: Arc<[Bytes]>,
    /// How many bytes have been read from `/endless`.
    produced: AtomicUsize,
}

impl Stub {
    pub(super) fn new() -> Self {
        let large = (b'a'..=b'p').map(|byte| Bytes::from(vec![byte; 64 << 10])).collect();
        Self(Arc::new(State {
            fast_path_hits: AtomicUsize::new(0),
            working: AtomicUsize::new(0),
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
        until_async(&format!("{count} requests are in flight"), SOON, || self.0.working.load(Ordering::Relaxed) == count).await;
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
        let stub = self.clone();
        let begun = stream::iter([Ok(Frame::data(Bytes::from_static(b"begun")))]);
        let end = stream::once(async move {
            stub.0.permits.acquire().await.expect("it is never closed").forget();
            Err(BodyError::Origin("gone".to_owned()))
        });
        StreamBody::new(begun.chain(end)).boxed_unsync()
    }

    fn events(&self) -> ResponseBody {
        let stub = self.clone();
        let events = stream::unfold(0, move |count| {
            let stub = stub.clone();
            async move {
                stub.0.permits.acquire().await.expect("it is never closed").forget();
                Some((Ok(Frame::data(Bytes::from(format!("data: {count}\n\n")))), count + 1))
            }
        });
        StreamBody::new(events).boxed_unsync()
    }
}

struct Working(Stub);

impl Working {
    fn begin(stub: &Stub) -> Self {
        stub.0.working.fetch_add(1, Ordering::Relaxed);
        Self(stub.clone())
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        self.0.0.working.fetch_sub(1, Ordering::Relaxed);
    }
}

impl RequestHandler for Stub {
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

pub(super) fn start() -> (ProxyListener, Stub) {
    start_with(options())
}

pub(super) fn start_with(options: ProxyListenerOptions) -> (ProxyListener, Stub) {
    let stub = Stub::new();
    (ProxyListener::start(options, stub.clone()).expect("a free port"), stub)
}
