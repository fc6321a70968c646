//! One request: its body on the way in, its answer on the way out.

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
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::answerer::{AnswerBody, AnswerError, InterimAnswers, Peer};
use super::connection::Http3Shared;
use super::transport::{AnswerDelivered, QuicReceiver, QuicSender, QuicTransport};
use crate::refused;

/// Fields that belong to a connection of HTTP/1.1. In a request they make it malformed (RFC 9114 section 4.2); in an answer they are left out.
const OF_CONNECTIONS: [HeaderName; 5] =
    [CONNECTION, TRANSFER_ENCODING, UPGRADE, HeaderName::from_static("keep-alive"), HeaderName::from_static("proxy-connection")];

/// A client has `idle` for each piece of this size, so that a slow one is not taken for one that has stalled.
const PIECE_BYTES: usize = 16 << 10;
/// So many interim answers wait until the client takes them; whoever has more waits too.
const INTERIM_MAX: usize = 1;
/// How much a connection may hold in memory until the client acknowledges it. Within this range it is twice the congestion window, so a fast
/// path stays full and a slow client costs little.
pub(super) const SEND_WINDOW_BYTES: RangeInclusive<u64> = 128 << 10..=1 << 20;
/// The send window is adjusted each time a response has sent this much.
const ADJUST_EVERY_BYTES: usize = 64 << 10;

/// Answers one request. Ends when the client has the whole answer, has given the request up, or takes nothing any more.
pub(super) async fn answer(
    resolver: RequestResolver<QuicTransport, Bytes>,
    mut ended: AnswerDelivered,
    quic: quinn::Connection,
    server_name: Option<Arc<str>>,
    shared: Arc<Http3Shared>,
) {
    let Http3Shared { answerer, limits, .. } = &*shared;
    let (request, stream) = match timeout(limits.header_read, resolver.resolve_request()).await {
        Ok(Ok(whole)) => whole,
        Ok(Err(error)) => return tracing::debug!(%error, "a request of HTTP/3 was not understood"),
        Err(_) => return refused("header_slow"),
    };
    let (mut sender, receiver) = stream.split();
    let exchange = async {
        let Some(length) = length_of(request.headers()) else {
            refused("malformed");
            return sender.stop_stream(Code::H3_MESSAGE_ERROR);
        };
        let method = request.method().clone();
        let (interim, informed) = mpsc::channel(INTERIM_MAX);
        let peer = Peer { address: quic.remote_address(), server_name, interim: InterimAnswers(interim) };
        let answering = answerer.answer(request.map(|()| Upload { stream: receiver, left: length, is_over: false }), peer);
        let sent = async {
            let response = inform(&mut sender, answering, informed, limits.idle).await?;
            send(&mut sender, &quic, &method, response, limits.idle).await
        };
        if let Err(broken) = sent.await {
            tracing::debug!(%broken, "an answer was not sent to its end");
            // Otherwise what was sent would pass for the whole.
            sender.stop_stream(Code::H3_REQUEST_CANCELLED);
        }
    };
    tokio::select! {
        biased;
        // The client has given it up: whoever works on it is told so by the drop of the future.
        () = &mut ended => return,
        () = exchange => {}
    }
    arrival(ended, &quic, limits.idle).await;
}

/// Waits until the client has all of an answer, as long as it goes on taking it: closing the connection would take back what is under way.
async fn arrival(mut ended: AnswerDelivered, quic: &quinn::Connection, idle: Duration) {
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

/// The announced length of a request's body, if there is one. `None`: the request is malformed.
fn length_of(headers: &HeaderMap) -> Option<Option<u64>> {
    let is_foreign = OF_CONNECTIONS.iter().any(|name| headers.contains_key(name)) || headers.get(TE).is_some_and(|te| te != "trailers");
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    match (is_foreign, lengths.next(), lengths.next()) {
        (false, None, _) => Some(None),
        (false, Some(length), None) if length.as_bytes().iter().all(u8::is_ascii_digit) => Some(Some(length.to_str().ok()?.parse().ok()?)),
        _ => None,
    }
}

/// Why an answer was cut off.
#[derive(Debug, thiserror::Error)]
enum SendError {
    #[error("the client takes nothing")]
    Stalled,
    #[error("it broke off: {0}")]
    Broken(AnswerError),
    #[error(transparent)]
    Stream(#[from] StreamError),
}

type Http3Reply = RequestStream<QuicSender, Bytes>;

/// Sends interim answers until the final one is there.
async fn inform(
    stream: &mut Http3Reply,
    mut answering: BoxFuture<'_, Response<AnswerBody>>,
    mut informed: mpsc::Receiver<Response<()>>,
    idle: Duration,
) -> Result<Response<AnswerBody>, SendError> {
    loop {
        tokio::select! {
            biased;
            Some(mut interim) = informed.recv() => {
                OF_CONNECTIONS.iter().chain([&CONTENT_LENGTH]).for_each(|name| drop(interim.headers_mut().remove(name)));
                taken(stream.send_response(interim), idle).await?;
            }
            response = &mut answering => return Ok(response),
        }
    }
}

async fn send(
    stream: &mut Http3Reply,
    quic: &quinn::Connection,
    method: &Method,
    response: Response<AnswerBody>,
    idle: Duration,
) -> Result<(), SendError> {
    let (mut parts, mut body) = response.into_parts();
    complete(&mut parts.headers, parts.status, method, body.size_hint().exact());
    taken(stream.send_response(Response::from_parts(parts, ())), idle).await?;
    let mut since_adjusted = 0;
    while let Some(frame) = body.frame().await {
        let mut bytes = match frame.map_err(SendError::Broken)?.into_data() {
            Ok(bytes) => bytes,
            Err(frame) => {
                if let Ok(trailers) = frame.into_trailers() {
                    taken(stream.send_trailers(trailers), idle).await?;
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
            taken(stream.send_data(piece), idle).await?;
        }
    }
    Ok(stream.finish().await?)
}

/// Waits until the client has made room for what is sent.
async fn taken(sending: impl Future<Output = Result<(), StreamError>>, idle: Duration) -> Result<(), SendError> {
    match timeout(idle, sending).await {
        Ok(sent) => Ok(sent?),
        Err(_) => {
            refused("client_stalled");
            Err(SendError::Stalled)
        }
    }
}

/// What hyper does for answers of HTTP/1.1 and HTTP/2.
fn complete(headers: &mut HeaderMap, status: StatusCode, method: &Method, length: Option<u64>) {
    for name in &OF_CONNECTIONS {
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

/// The body of a request, as it comes.
pub struct Upload {
    stream: RequestStream<QuicReceiver, Bytes>,
    /// Bytes that `Content-Length` still promises.
    left: Option<u64>,
    is_over: bool,
}

/// Why a body is not whole.
#[derive(Debug)]
pub enum Broken {
    /// It is shorter or longer than its `Content-Length` (RFC 9114 section 4.1.2).
    Length,
    /// The client broke off.
    Stream(StreamError),
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Length => f.write_str("it is not as long as its `Content-Length` says"),
            Self::Stream(error) => error.fmt(f),
        }
    }
}

impl Upload {
    fn took(&mut self, count: usize) -> Result<(), Broken> {
        let Some(left) = &mut self.left else { return Ok(()) };
        *left = left.checked_sub(count as u64).ok_or(Broken::Length)?;
        Ok(())
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Broken;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        if self.is_over {
            return Poll::Ready(None);
        }
        let received = match ready!(self.stream.poll_recv_data(cx)) {
            Ok(Some(mut data)) => Ok(Some(data.copy_to_bytes(data.remaining()))),
            Ok(None) => Ok(None),
            Err(error) => Err(Broken::Stream(error)),
        };
        let next = match received {
            Ok(Some(bytes)) => Some(self.took(bytes.len()).map(|()| Frame::data(bytes))),
            Ok(None) => self.left.is_some_and(|left| left > 0).then_some(Err(Broken::Length)),
            Err(broken) => Some(Err(broken)),
        };
        self.is_over = !matches!(next, Some(Ok(_)));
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
    fn a_request_is_not_both_of_http3_and_of_http1() {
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
    fn an_answer_has_its_length_and_date_and_nothing_of_a_connection() {
        let finished = |status, method, length| {
            let mut all = headers(&[("connection", "close"), ("etag", "1")]);
            complete(&mut all, status, &method, length);
            assert!(all.contains_key(DATE) && all.contains_key("etag") && !all.contains_key(CONNECTION));
            all.get(CONTENT_LENGTH).map(|value| value.to_str().expect("digits").to_owned())
        };
        assert_eq!(finished(StatusCode::OK, Method::GET, Some(3)), Some("3".to_owned()));
        assert_eq!(finished(StatusCode::OK, Method::GET, None), None, "it ends when it ends");
        assert_eq!(finished(StatusCode::OK, Method::HEAD, Some(0)), None, "the API has set it where it is known");
        assert_eq!(finished(StatusCode::NOT_MODIFIED, Method::GET, Some(0)), None);
    }
}
