//! One HTTP/3 request: receives its body and sends its response.

use std::fmt;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, UNIX_EPOCH};

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use h3::error::{Code, StreamError};
use h3::server::{RequestResolver, RequestStream};
use http::header::{CONNECTION, CONTENT_LENGTH, DATE, HeaderName, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use isochrone_listener::meter::refused;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::connection::Http3Shared;
use super::handler::{Http3Body, Http3BodyError, InterimSender, Peer};
use super::transport::{QuicReceiver, QuicSender, QuicTransport, ResponseDelivered};
use crate::stream_limit::StreamPermit;

/// The connection-specific headers of HTTP/1.1. They make a request malformed (RFC 9114 section 4.2), and are removed from a response.
const CONNECTION_HEADERS: [HeaderName; 5] =
    [CONNECTION, TRANSFER_ENCODING, UPGRADE, HeaderName::from_static("keep-alive"), HeaderName::from_static("proxy-connection")];

/// The idle timeout applies to each piece of this size, so that a slow client is not mistaken for a stalled one.
const PIECE_BYTES: usize = 16 << 10;
/// How many interim responses may be queued. A handler that sends more waits for the client.
const INTERIM_MAX: usize = 1;
/// How much a connection may hold in memory until the client acknowledges it. Within this range it is twice the congestion window, so a
/// fast network path stays full and a slow client costs little.
pub(super) const SEND_WINDOW_BYTES: RangeInclusive<u64> = 128 << 10..=1 << 20;
/// The send window is adjusted each time a response has sent this much.
const ADJUST_EVERY_BYTES: usize = 64 << 10;

/// The limits for discarding the rest of a request's body: its size, its time, and a pause in it.
const DISCARD_BYTES_MAX: usize = 1 << 30;
const DISCARD_TIME_MAX: Duration = Duration::from_mins(10);
const DISCARD_PAUSE_MAX: Duration = Duration::from_secs(5);

/// Serves one request. Returns when the client has the whole response, cancels the request, or stalls. Without a permit it rejects the
/// request.
pub(super) async fn serve(
    resolver: RequestResolver<QuicTransport, Bytes>,
    permit: Option<StreamPermit>,
    mut ended: ResponseDelivered,
    quic: quinn::Connection,
    server_name: Option<Arc<str>>,
    shared: Arc<Http3Shared>,
) {
    let Http3Shared { handler, limits, .. } = &*shared;
    let (request, stream) = match timeout(limits.header_read, resolver.resolve_request()).await {
        Ok(Ok(whole)) => whole,
        Ok(Err(error)) => return tracing::debug!(%error, "invalid HTTP/3 request"),
        Err(_) => return refused("header_slow"),
    };
    let (mut sender, receiver) = stream.split();
    if permit.is_none() {
        return sender.stop_stream(Code::H3_REQUEST_REJECTED);
    }
    let (unread, rest) = oneshot::channel();
    let exchange = async {
        let Some(length) = length_of(request.headers()) else {
            refused("malformed");
            return sender.stop_stream(Code::H3_MESSAGE_ERROR);
        };
        let method = request.method().clone();
        let (interim, interim_queue) = mpsc::channel(INTERIM_MAX);
        let peer = Peer { address: quic.remote_address(), server_name, interim: InterimSender(interim) };
        let pending = handler.answer(request.map(|()| Upload { stream: Some((receiver, unread)), left: length }), peer);
        let sent = async {
            let response = send_interim(&mut sender, pending, interim_queue, limits.idle).await?;
            send(&mut sender, &quic, &method, response, limits.idle).await
        };
        if let Err(broken) = sent.await {
            tracing::debug!(%broken, "an HTTP/3 response was not sent completely");
            // Reset the stream, so that the partial response does not appear complete.
            sender.stop_stream(Code::H3_REQUEST_CANCELLED);
        }
    };
    let respond = async {
        tokio::select! {
            biased;
            // The client cancelled the request. Dropping the future notifies the handler.
            () = &mut ended => return,
            () = exchange => {}
        }
        wait_for_delivery(ended, &quic, limits.idle).await;
    };
    tokio::join!(biased; respond, discard_unread(rest));
}

/// Reads the rest of a body that the handler has dropped. RFC 9114 section 4.1 allows STOP_SENDING instead, but Chromium then waits for its
/// upload for ever, and never shows the response.
async fn discard_unread(rest: oneshot::Receiver<UploadStream>) {
    let Ok(mut stream) = rest.await else { return };
    let discard = async {
        let mut bytes = 0;
        while bytes < DISCARD_BYTES_MAX
            && let Ok(Ok(Some(data))) = timeout(DISCARD_PAUSE_MAX, stream.recv_data()).await
        {
            bytes += data.remaining();
        }
    };
    drop(timeout(DISCARD_TIME_MAX, discard).await);
}

/// Waits until the client has acknowledged the whole response, as long as it makes progress. Closing the connection earlier would discard
/// data in flight.
async fn wait_for_delivery(mut ended: ResponseDelivered, quic: &quinn::Connection, idle: Duration) {
    let sent = || quic.stats().frame_tx.stream;
    let mut before = sent();
    while timeout(idle, &mut ended).await.is_err() {
        let now = sent();
        if now == before {
            return refused("client_stalled");
        }
        before = now;
    }
}

/// The request's `Content-Length`, if it has one. The outer `None` means that the request is malformed.
fn length_of(headers: &HeaderMap) -> Option<Option<u64>> {
    let is_foreign = CONNECTION_HEADERS.iter().any(|name| headers.contains_key(name)) || headers.get(TE).is_some_and(|te| te != "trailers");
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    match (is_foreign, lengths.next(), lengths.next()) {
        (false, None, _) => Some(None),
        (false, Some(length), None) if length.as_bytes().iter().all(u8::is_ascii_digit) => Some(Some(length.to_str().ok()?.parse().ok()?)),
        _ => None,
    }
}

/// Why a response was aborted.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("the client stopped reading")]
    Stalled,
    #[error("the response body failed: {0}")]
    Broken(Http3BodyError),
    #[error(transparent)]
    Stream(#[from] StreamError),
}

type Http3Reply = RequestStream<QuicSender, Bytes>;
type UploadStream = RequestStream<QuicReceiver, Bytes>;

/// Sends interim responses until the final one is ready.
async fn send_interim(
    stream: &mut Http3Reply,
    mut pending: BoxFuture<'_, Response<Http3Body>>,
    mut interim_queue: mpsc::Receiver<Response<()>>,
    idle: Duration,
) -> Result<Response<Http3Body>, SendError> {
    loop {
        tokio::select! {
            biased;
            Some(mut interim) = interim_queue.recv() => {
                CONNECTION_HEADERS.iter().chain([&CONTENT_LENGTH]).for_each(|name| drop(interim.headers_mut().remove(name)));
                send_with_timeout(stream.send_response(interim), idle).await?;
            }
            response = &mut pending => return Ok(response),
        }
    }
}

async fn send(
    stream: &mut Http3Reply,
    quic: &quinn::Connection,
    method: &Method,
    response: Response<Http3Body>,
    idle: Duration,
) -> Result<(), SendError> {
    let (mut parts, mut body) = response.into_parts();
    complete(&mut parts.headers, parts.status, method, body.size_hint().exact());
    send_with_timeout(stream.send_response(Response::from_parts(parts, ())), idle).await?;
    let mut since_adjusted = 0;
    while let Some(frame) = body.frame().await {
        let mut bytes = match frame.map_err(SendError::Broken)?.into_data() {
            Ok(bytes) => bytes,
            Err(frame) => {
                if let Ok(trailers) = frame.into_trailers() {
                    send_with_timeout(stream.send_trailers(trailers), idle).await?;
                }
                continue;
            }
        };
        while !bytes.is_empty() {
            let piece = bytes.split_to(bytes.len().min(PIECE_BYTES));
            since_adjusted += piece.len();
            if since_adjusted >= ADJUST_EVERY_BYTES {
                since_adjusted = 0;
                quic.set_send_window(quic.stats().path.cwnd.saturating_mul(2).clamp(*SEND_WINDOW_BYTES.start(), *SEND_WINDOW_BYTES.end()));
            }
            send_with_timeout(stream.send_data(piece), idle).await?;
        }
    }
    Ok(stream.finish().await?)
}

/// Waits for a send that flow control may block, and fails after `idle`.
async fn send_with_timeout(sending: impl Future<Output = Result<(), StreamError>>, idle: Duration) -> Result<(), SendError> {
    match timeout(idle, sending).await {
        Ok(sent) => Ok(sent?),
        Err(_) => {
            refused("client_stalled");
            Err(SendError::Stalled)
        }
    }
}

/// Adjusts the response headers as hyper does for HTTP/2.
fn complete(headers: &mut HeaderMap, status: StatusCode, method: &Method, length: Option<u64>) {
    for name in &CONNECTION_HEADERS {
        headers.remove(name);
    }
    let has_length = method != Method::HEAD && status != StatusCode::NO_CONTENT && status != StatusCode::NOT_MODIFIED;
    if let (true, Some(length)) = (has_length, length) {
        headers.entry(CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
    }
    if let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_micros(crate::system_clock::now().0))) {
        headers.entry(DATE).or_insert(now);
    }
}

/// The streaming body of an HTTP/3 request.
pub struct Upload {
    /// The stream, and where it goes if it is dropped unread. `None` after its end or an error.
    stream: Option<(UploadStream, oneshot::Sender<UploadStream>)>,
    /// The bytes that remain according to `Content-Length`.
    left: Option<u64>,
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some((stream, unread)) = self.stream.take() {
            drop(unread.send(stream));
        }
    }
}

/// Why a request body is incomplete.
#[derive(Debug)]
pub enum Broken {
    /// It is shorter or longer than its `Content-Length` (RFC 9114 section 4.1.2).
    Length,
    /// The stream failed, for example because the client reset it.
    Stream(StreamError),
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Length => f.write_str("its length does not match `Content-Length`"),
            Self::Stream(error) => error.fmt(f),
        }
    }
}

impl Upload {
    fn record_received(&mut self, count: usize) -> Result<(), Broken> {
        let Some(left) = &mut self.left else { return Ok(()) };
        *left = left.checked_sub(count as u64).ok_or(Broken::Length)?;
        Ok(())
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Broken;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        let Some((stream, _)) = &mut self.stream else { return Poll::Ready(None) };
        let received = match ready!(stream.poll_recv_data(cx)) {
            Ok(Some(mut data)) => Ok(Some(data.copy_to_bytes(data.remaining()))),
            Ok(None) => Ok(None),
            Err(error) => Err(Broken::Stream(error)),
        };
        let next = match received {
            Ok(Some(bytes)) => Some(self.record_received(bytes.len()).map(|()| Frame::data(bytes))),
            Ok(None) => self.left.is_some_and(|left| left > 0).then_some(Err(Broken::Length)),
            Err(broken) => Some(Err(broken)),
        };
        if !matches!(next, Some(Ok(_))) {
            self.stream = None;
        }
        Poll::Ready(next)
    }

    fn size_hint(&self) -> SizeHint {
        self.left.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        fields.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))).collect()
    }

    fn length(fields: &[(&'static str, &'static str)]) -> Option<Option<u64>> {
        let mut all = HeaderMap::new();
        for (name, value) in fields {
            all.append(*name, HeaderValue::from_static(value));
        }
        length_of(&all)
    }

    #[test]
    fn connection_headers_and_invalid_lengths_make_a_request_malformed() {
        assert_eq!((length(&[]), length(&[("te", "trailers")])), (Some(None), Some(None)));
        assert_eq!(length(&[("content-length", "12")]), Some(Some(12)));
        let bad =
            [("connection", "close"), ("transfer-encoding", "chunked"), ("te", "gzip"), ("content-length", "+1"), ("content-length", "")];
        for field in bad {
            assert_eq!(length(&[field]), None, "{field:?}");
        }
        assert_eq!(length(&[("content-length", "1"), ("content-length", "2")]), None);
    }

    #[test]
    fn a_response_gets_a_length_and_a_date_and_loses_connection_headers() {
        let finished = |status, method, length| {
            let mut all = headers(&[("connection", "close"), ("etag", "1")]);
            complete(&mut all, status, &method, length);
            assert!(all.contains_key(DATE) && all.contains_key("etag") && !all.contains_key(CONNECTION));
            all.get(CONTENT_LENGTH).map(|value| value.to_str().expect("digits").to_owned())
        };
        assert_eq!(finished(StatusCode::OK, Method::GET, Some(3)), Some("3".to_owned()));
        assert_eq!(finished(StatusCode::OK, Method::GET, None), None, "a streamed body has no length");
        assert_eq!(finished(StatusCode::OK, Method::HEAD, Some(0)), None, "the API has set it where it is known");
        assert_eq!(finished(StatusCode::NOT_MODIFIED, Method::GET, Some(0)), None);
    }
}
