//! Implements h3's QUIC traits on quinn.
//!
//! h3-quinn does the same, but it panics when a stream is stopped during a pending read, and a panic ends the daemon. This implementation
//! also reports when a client cancels a request, and limits the length of frames ([`FrameFilter`]).

use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt};
use h3::error::Code;
use h3::quic::{self, ConnectionErrorIncoming, StreamErrorIncoming, StreamId, WriteBuf};
use isochrone_ident::lock;
use quinn::{ConnectionError, ReadError, VarInt, WriteError};

use super::first_frame::FirstFrame;
use super::frames::FrameFilter;

/// The lifetime budget for the frames of a client's control stream: one SETTINGS, and at most a few GOAWAYs.
const CONTROL_BYTES_MAX: u64 = 16 << 10;

/// Completes when the client has the whole response, cancels the request, or disconnects.
pub(super) type ResponseDelivered = BoxFuture<'static, ()>;

/// Passes each new request stream from the transport, beneath h3, to the connection. Both sides run on the connection's task.
#[derive(Default)]
pub(super) struct RequestArrivals {
    newest: Mutex<Option<ResponseDelivered>>,
    is_closed: AtomicBool,
}

impl RequestArrivals {
    /// Takes the completion future of the request that h3 accepted last, or `None` if it was taken already.
    pub(super) fn take_newest(&self) -> Option<ResponseDelivered> {
        lock(&self.newest).take()
    }

    /// Rejects all further requests as unprocessed.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Stores a new request's completion future. Returns `false` if the request must be rejected.
    fn announce(&self, ended: ResponseDelivered) -> bool {
        *lock(&self.newest) = Some(ended);
        !self.is_closed.load(Ordering::Relaxed)
    }
}

type StreamPair = (quinn::SendStream, quinn::RecvStream);

/// The server side of a QUIC connection.
pub(super) struct QuicTransport {
    opener: StreamOpener,
    requests: BoxStream<'static, Result<StreamPair, ConnectionError>>,
    others: BoxStream<'static, Result<quinn::RecvStream, ConnectionError>>,
    arrivals: Arc<RequestArrivals>,
    header_bytes: u64,
}

impl QuicTransport {
    /// `header_bytes` limits the encoded size of a request's headers and trailers.
    pub(super) fn new(connection: &quinn::Connection, arrivals: Arc<RequestArrivals>, header_bytes: u64) -> Self {
        let next_request = |connection: quinn::Connection| async { Some((connection.accept_bi().await, connection)) };
        let next_other = |connection: quinn::Connection| async { Some((connection.accept_uni().await, connection)) };
        Self {
            opener: StreamOpener { connection: connection.clone(), opening: None },
            requests: stream::unfold(connection.clone(), next_request).boxed(),
            others: stream::unfold(connection.clone(), next_other).boxed(),
            arrivals,
            header_bytes,
        }
    }
}

/// Unwraps an item of an endless stream of accepted QUIC streams.
fn accepted<T>(next: Option<Result<T, ConnectionError>>) -> Result<T, ConnectionErrorIncoming> {
    next.unwrap_or(Err(ConnectionError::LocallyClosed)).map_err(connection_error)
}

impl quic::Connection<Bytes> for QuicTransport {
    type RecvStream = QuicReceiver;
    type OpenStreams = StreamOpener;

    fn poll_accept_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<QuicReceiver, ConnectionErrorIncoming>> {
        let stream = accepted(ready!(self.others.poll_next_unpin(cx)))?;
        Poll::Ready(Ok(QuicReceiver { stream, filter: FrameFilter::of_unidirectional(CONTROL_BYTES_MAX), first: FirstFrame::default() }))
    }

    fn poll_accept_bidi(&mut self, cx: &mut Context<'_>) -> Poll<Result<BidirectionalStream, ConnectionErrorIncoming>> {
        loop {
            let (send, stream) = accepted(ready!(self.requests.poll_next_unpin(cx)))?;
            let stopped = send.stopped();
            let is_welcome = self.arrivals.announce(Box::pin(async move { drop(stopped.await) }));
            let sender = QuicSender { stream: send, writing: None, awaits_response: true };
            let mut exchange = BidirectionalStream {
                sender,
                receiver: QuicReceiver { stream, filter: FrameFilter::of_request(self.header_bytes), first: FirstFrame::of_request() },
            };
            if is_welcome {
                return Poll::Ready(Ok(exchange));
            }
            exchange.refuse(Code::H3_REQUEST_REJECTED);
        }
    }

    fn opener(&self) -> StreamOpener {
        StreamOpener { connection: self.opener.connection.clone(), opening: None }
    }
}

impl quic::OpenStreams<Bytes> for QuicTransport {
    type BidiStream = BidirectionalStream;
    type SendStream = QuicSender;

    fn poll_open_bidi(&mut self, cx: &mut Context<'_>) -> Poll<Result<BidirectionalStream, StreamErrorIncoming>> {
        self.opener.poll_open_bidi(cx)
    }

    fn poll_open_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<QuicSender, StreamErrorIncoming>> {
        self.opener.poll_open_send(cx)
    }

    fn close(&mut self, code: Code, reason: &[u8]) {
        self.opener.close(code, reason);
    }
}

/// Opens the few streams that a server needs: the control and QPACK streams.
pub(super) struct StreamOpener {
    connection: quinn::Connection,
    opening: Option<BoxFuture<'static, Result<quinn::SendStream, ConnectionError>>>,
}

impl quic::OpenStreams<Bytes> for StreamOpener {
    type BidiStream = BidirectionalStream;
    type SendStream = QuicSender;

    fn poll_open_bidi(&mut self, _: &mut Context<'_>) -> Poll<Result<BidirectionalStream, StreamErrorIncoming>> {
        let connection_error = ConnectionErrorIncoming::InternalError("a server sends no requests".to_owned());
        Poll::Ready(Err(StreamErrorIncoming::ConnectionErrorIncoming { connection_error }))
    }

    fn poll_open_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<QuicSender, StreamErrorIncoming>> {
        let connection = &self.connection;
        let opening = self.opening.get_or_insert_with(|| {
            let connection = connection.clone();
            Box::pin(async move { connection.open_uni().await })
        });
        let opened = ready!(opening.as_mut().poll(cx));
        self.opening = None;
        let stream = opened.map_err(|error| StreamErrorIncoming::ConnectionErrorIncoming { connection_error: connection_error(error) })?;
        Poll::Ready(Ok(QuicSender { stream, writing: None, awaits_response: false }))
    }

    fn close(&mut self, code: Code, reason: &[u8]) {
        self.connection.close(number(code.value()), reason);
    }
}

/// Both directions of a request.
pub(super) struct BidirectionalStream {
    sender: QuicSender,
    receiver: QuicReceiver,
}

impl BidirectionalStream {
    fn refuse(&mut self, code: Code) {
        quic::RecvStream::stop_sending(&mut self.receiver, code.value());
        quic::SendStream::reset(&mut self.sender, code.value());
    }
}

impl quic::BidiStream<Bytes> for BidirectionalStream {
    type SendStream = QuicSender;
    type RecvStream = QuicReceiver;

    fn split(self) -> (QuicSender, QuicReceiver) {
        (self.sender, self.receiver)
    }
}

impl quic::RecvStream for BidirectionalStream {
    type Buf = Bytes;

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamErrorIncoming>> {
        self.receiver.poll_data(cx)
    }

    fn stop_sending(&mut self, code: u64) {
        self.receiver.stop_sending(code);
    }

    fn recv_id(&self) -> StreamId {
        self.receiver.recv_id()
    }
}

impl quic::SendStream<Bytes> for BidirectionalStream {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamErrorIncoming>> {
        self.sender.poll_ready(cx)
    }

    fn send_data<T: Into<WriteBuf<Bytes>>>(&mut self, data: T) -> Result<(), StreamErrorIncoming> {
        self.sender.send_data(data)
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamErrorIncoming>> {
        self.sender.poll_finish(cx)
    }

    fn reset(&mut self, code: u64) {
        self.sender.reset(code);
    }

    fn send_id(&self) -> StreamId {
        self.sender.send_id()
    }
}

/// The receiving half of a stream.
pub(super) struct QuicReceiver {
    stream: quinn::RecvStream,
    filter: FrameFilter,
    first: FirstFrame,
}

impl quic::RecvStream for QuicReceiver {
    type Buf = Bytes;

    fn poll_data(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, StreamErrorIncoming>> {
        loop {
            match self.filter.next_output() {
                Ok(Some(bytes)) => match self.first.pass(bytes) {
                    None => continue,
                    shown => return Poll::Ready(Ok(shown)),
                },
                Ok(None) => {}
                Err(_too_long) => {
                    isochrone_listener::meter::refused("header_bytes");
                    return Poll::Ready(Err(broken(Code::H3_EXCESSIVE_LOAD)));
                }
            }
            // The future keeps no state between polls, so it can be recreated each time.
            match ready!(pin!(self.stream.read_chunk(usize::MAX, true)).poll(cx)).map_err(unreadable)? {
                Some(chunk) => self.filter.take(chunk.bytes),
                None if self.filter.is_between_frames() => return Poll::Ready(Ok(None)),
                None => return Poll::Ready(Err(broken(Code::H3_FRAME_ERROR))),
            }
        }
    }

    fn stop_sending(&mut self, code: u64) {
        // This fails only if the stream has already ended.
        let _ = self.stream.stop(number(code));
    }

    fn recv_id(&self) -> StreamId {
        id_of(self.stream.id())
    }
}

impl Drop for QuicReceiver {
    fn drop(&mut self) {
        // A server may respond before the request is complete, which is not an error (RFC 9114 section 4.1).
        quic::RecvStream::stop_sending(self, Code::H3_NO_ERROR.value());
    }
}

/// The sending half of a stream.
pub(super) struct QuicSender {
    stream: quinn::SendStream,
    writing: Option<WriteBuf<Bytes>>,
    /// A response is due, and none of it has been sent.
    awaits_response: bool,
}

impl quic::SendStream<Bytes> for QuicSender {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StreamErrorIncoming>> {
        while let Some(data) = self.writing.as_mut().filter(|data| data.has_remaining()) {
            let count = ready!(Pin::new(&mut self.stream).poll_write(cx, data.chunk())).map_err(unwritable)?;
            data.advance(count);
            self.awaits_response = false;
        }
        self.writing = None;
        Poll::Ready(Ok(()))
    }

    fn send_data<T: Into<WriteBuf<Bytes>>>(&mut self, data: T) -> Result<(), StreamErrorIncoming> {
        debug_assert!(self.writing.is_none(), "h3 waits until the stream is ready");
        self.writing = Some(data.into());
        Ok(())
    }

    fn poll_finish(&mut self, _: &mut Context<'_>) -> Poll<Result<(), StreamErrorIncoming>> {
        Poll::Ready(self.stream.finish().map_err(|error| StreamErrorIncoming::Unknown(Box::new(error))))
    }

    fn reset(&mut self, code: u64) {
        // This fails only if the stream has already ended.
        let _ = self.stream.reset(number(code));
    }

    fn send_id(&self) -> StreamId {
        id_of(self.stream.id())
    }
}

impl Drop for QuicSender {
    fn drop(&mut self) {
        // quinn would finish the stream cleanly, but an empty stream is not a valid response.
        if self.awaits_response {
            quic::SendStream::reset(self, Code::H3_REQUEST_CANCELLED.value());
        }
    }
}

fn number(code: u64) -> VarInt {
    VarInt::from_u64(code).unwrap_or(VarInt::MAX)
}

fn id_of(id: quinn::StreamId) -> StreamId {
    // Both crates use RFC 9000's variable-length integers as stream ids, so this always fits.
    StreamId::try_from(u64::from(VarInt::from(id))).expect("a valid QUIC stream id")
}

fn broken(code: Code) -> StreamErrorIncoming {
    StreamErrorIncoming::StreamTerminated { error_code: code.value() }
}

fn connection_error(error: ConnectionError) -> ConnectionErrorIncoming {
    match error {
        ConnectionError::ApplicationClosed(close) => {
            ConnectionErrorIncoming::ApplicationClose { error_code: close.error_code.into_inner() }
        }
        ConnectionError::TimedOut => ConnectionErrorIncoming::Timeout,
        other => ConnectionErrorIncoming::Undefined(Arc::new(other)),
    }
}

fn unreadable(error: ReadError) -> StreamErrorIncoming {
    match error {
        ReadError::Reset(code) => StreamErrorIncoming::StreamTerminated { error_code: code.into_inner() },
        ReadError::ConnectionLost(error) => StreamErrorIncoming::ConnectionErrorIncoming { connection_error: connection_error(error) },
        other => StreamErrorIncoming::Unknown(Box::new(other)),
    }
}

fn unwritable(error: WriteError) -> StreamErrorIncoming {
    match error {
        WriteError::Stopped(code) => StreamErrorIncoming::StreamTerminated { error_code: code.into_inner() },
        WriteError::ConnectionLost(error) => StreamErrorIncoming::ConnectionErrorIncoming { connection_error: connection_error(error) },
        other => StreamErrorIncoming::Unknown(Box::new(other)),
    }
}
