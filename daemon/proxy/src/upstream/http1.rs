//! HTTP/1.1 to an upstream: one request at a time per connection.
//!
//! A connection has no task of its own. The task that sends the request also reads the response, and does both at once, so an early response
//! or a `100 Continue` is seen during an upload. Only an upload that outlasts the response headers is moved to a task.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http::{Response, StatusCode};
use hyper::body::{Body, Frame};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::time::timeout;

use super::attempt::Received;
use super::error::ExchangeError;
use super::outgoing::OutgoingRequest;
use super::pinned::ConnectionOwner;
use super::request_body::SentBody;
use super::task::BackgroundTask;
use super::url::UpstreamUrl;
use super::wire::UpstreamWire;
use crate::http1::{BodyDecoder, BodyEncoder, Decoded, ResponseHead, parse_response};

/// The read buffer for headers and small bodies. An idle connection keeps it.
const SMALL_READ_BYTES: usize = 8 << 10;
/// The read buffer for large bodies. A slow client keeps up to four of them alive.
const LARGE_READ_BYTES: usize = 32 << 10;
/// No more of a request body is read while this much waits for the upstream.
const UNSENT_BYTES_MAX: usize = 32 << 10;

/// An open connection. Dropping it closes it.
pub(super) struct Http1Connection {
    wire: UpstreamWire,
    input: BytesMut,
    has_large_buffer: bool,
    /// The last request was sent in full, and its response allows another.
    keep_alive: bool,
    /// An error in the response body that is not reported yet.
    error: Option<String>,
    /// The rest of an upload that the upstream has refused. It ends with the response.
    refused_upload: Option<BackgroundTask>,
}

impl Http1Connection {
    pub(super) fn new(wire: UpstreamWire) -> Self {
        Self { wire, input: BytesMut::new(), has_large_buffer: false, keep_alive: true, error: None, refused_upload: None }
    }

    /// The socket and the bytes that were read ahead, after a 101.
    pub(super) fn into_parts(self) -> (UpstreamWire, BytesMut) {
        (self.wire, self.input)
    }

    /// Called at the end of a response. Returns whether the connection can carry another request.
    pub(super) fn prepare_for_reuse(&mut self) -> bool {
        // Bytes beyond the response would be taken for the next one.
        self.keep_alive &= self.input.is_empty();
        if std::mem::take(&mut self.has_large_buffer) {
            self.input = BytesMut::new();
        }
        self.keep_alive
    }

    /// Whether the upstream has closed the idle connection or sent something on it. This makes a system call only if the socket is readable.
    pub(super) fn is_closed(&mut self) -> bool {
        let mut byte = [0];
        let mut cx = Context::from_waker(Waker::noop());
        self.keep_alive = self.keep_alive && Pin::new(&mut self.wire).poll_read(&mut cx, &mut ReadBuf::new(&mut byte)).is_pending();
        !self.keep_alive
    }

    /// Starts a request. `stall_timeout` bounds a pause of the upstream in an upload that outlasts the response headers.
    pub(super) fn send<'a>(
        &'a mut self,
        request: &'a OutgoingRequest<'a>,
        url: &UpstreamUrl,
        stall_timeout: Duration,
    ) -> Http1Exchange<'a> {
        self.keep_alive = false;
        let (output, framing) = request.http1_head(url);
        let encoder = BodyEncoder::new(framing);
        let body = (!encoder.is_done()).then(|| request.send_body());
        let writer = RequestWriter { output, sent: 0, total_sent: 0, body, encoder, piece: Bytes::new() };
        Http1Exchange { connection: self, request, writer: Some(writer), is_sent: false, has_read: false, held: None, stall_timeout }
    }

    /// Reads more input. 0: the upstream has closed the connection.
    fn poll_fill(&mut self, cx: &mut Context<'_>, wanted_bytes: usize) -> Poll<io::Result<usize>> {
        // Pieces that wait for a slow client keep their buffer alive, so a buffer is filled up before the next is allocated.
        if self.input.capacity() - self.input.len() < SMALL_READ_BYTES {
            self.input.reserve(wanted_bytes);
            self.has_large_buffer |= self.input.capacity() > 2 * SMALL_READ_BYTES;
        }
        pin!(self.wire.read_buf(&mut self.input)).poll(cx)
    }

    /// Takes a whole body of known length, if it has already arrived.
    pub(super) fn take_buffered(&mut self, decoder: &BodyDecoder) -> Option<Bytes> {
        let length = usize::try_from(decoder.remaining()?).ok().filter(|length| *length <= self.input.len())?;
        Some(self.input.split_to(length).freeze())
    }

    /// The next part of the response body.
    pub(super) fn poll_frame(&mut self, decoder: &mut BodyDecoder, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, String>>> {
        if let Some(error) = self.error.take() {
            return Poll::Ready(Some(Err(error)));
        }
        let error = loop {
            let (skipped, decoded) = match decoder.decode(&self.input) {
                Ok(decoded) => decoded,
                Err(error) => break error.to_string(),
            };
            self.input.advance(skipped);
            match decoded {
                Decoded::Data(count) => return Poll::Ready(Some(Ok(Frame::data(self.input.split_to(count).freeze())))),
                Decoded::Trailers(trailers) => return Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
                Decoded::End => return Poll::Ready(None),
                Decoded::Incomplete => {}
            }
            // A stream of small events never fills its buffer, and so keeps a small one.
            let is_bulk = decoder
                .remaining()
                .map_or(self.input.capacity() - self.input.len() < 64 || self.has_large_buffer, |left| left > SMALL_READ_BYTES as u64);
            match ready!(self.poll_fill(cx, if is_bulk { LARGE_READ_BYTES } else { SMALL_READ_BYTES })) {
                Ok(0) => match decoder.close() {
                    Ok(()) => return Poll::Ready(None),
                    Err(error) => break error.to_string(),
                },
                Ok(_) => {}
                Err(error) => break error.to_string(),
            }
        };
        // Reported at the next poll. That lets the client's connection send what came before, which an error would discard.
        (self.keep_alive, self.error) = (false, Some(error));
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// A request from its first byte to the headers of its final response.
pub(super) struct Http1Exchange<'a> {
    connection: &'a mut Http1Connection,
    request: &'a OutgoingRequest<'a>,
    /// `None` once the request is sent, or cannot be.
    writer: Option<RequestWriter>,
    is_sent: bool,
    has_read: bool,
    /// A final response that waits for the end of the upload.
    held: Option<Box<ResponseHead>>,
    stall_timeout: Duration,
}

impl Http1Exchange<'_> {
    /// Writes what it can of the request, and returns the next interim or final response.
    pub(super) fn poll_response(&mut self, cx: &mut Context<'_>) -> Poll<Result<Received<BodyDecoder>, ExchangeError>> {
        self.drive_writer(cx)?;
        if self.held.is_some() {
            return self.held.take_if(|_| self.writer.is_none()).map_or(Poll::Pending, |head| Poll::Ready(Ok(self.finish(*head))));
        }
        let head = ready!(self.poll_head(cx))?;
        let status = head.response.status();
        if status == StatusCode::SWITCHING_PROTOCOLS && self.request.upgrade.is_none() {
            return Poll::Ready(Err(ExchangeError::Invalid("the upstream switched protocols without being asked to".to_owned())));
        }
        if status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS {
            return Poll::Ready(Ok(Received::Interim(status, head.response.into_parts().0.headers)));
        }
        // After an upgrade or an NTLM challenge the same connection must go on, which it can only do behind a complete request.
        let is_challenge =
            status == StatusCode::UNAUTHORIZED && head.keep_alive && matches!(self.request.owner, ConnectionOwner::Client(..));
        if self.writer.is_some() && (is_challenge || status.is_informational()) && !self.request.body.awaits_continue() {
            self.held = Some(Box::new(head));
            return Poll::Pending;
        }
        Poll::Ready(Ok(self.finish(head)))
    }

    fn drive_writer(&mut self, cx: &mut Context<'_>) -> Result<(), ExchangeError> {
        let Some(writer) = &mut self.writer else { return Ok(()) };
        match writer.poll_write(&mut self.connection.wire, cx) {
            Poll::Pending => return Ok(()),
            Poll::Ready(Ok(())) => self.is_sent = true,
            Poll::Ready(Err(WriteError::Client(error))) => return Err(ExchangeError::Client(error)),
            Poll::Ready(Err(WriteError::Io(error))) if writer.total_sent == 0 => return Err(ExchangeError::NotSent(error.to_string())),
            // The upstream may have responded early and closed. Reading finds either that response or the error.
            Poll::Ready(Err(WriteError::Io(_))) => {}
        }
        self.writer = None;
        Ok(())
    }

    fn poll_head(&mut self, cx: &mut Context<'_>) -> Poll<Result<ResponseHead, ExchangeError>> {
        let connection = &mut *self.connection;
        loop {
            if !connection.input.is_empty() {
                let parsed = parse_response(&connection.input, self.request.method());
                if let Some(head) = parsed.map_err(|error| ExchangeError::Invalid(error.to_string()))? {
                    connection.input.advance(head.length);
                    return Poll::Ready(Ok(head));
                }
            }
            let error = match ready!(connection.poll_fill(cx, SMALL_READ_BYTES)) {
                Ok(0) => "the connection closed before the end of the response headers".to_owned(),
                Ok(_) => {
                    self.has_read = true;
                    continue;
                }
                Err(error) => error.to_string(),
            };
            return Poll::Ready(Err(if self.has_read { ExchangeError::Reset(error) } else { ExchangeError::NoResponse(error) }));
        }
    }

    /// Decides what becomes of an unfinished upload, and of the connection.
    fn finish(&mut self, head: ResponseHead) -> Received<BodyDecoder> {
        let ResponseHead { response, framing, keep_alive, .. } = head;
        self.connection.keep_alive = keep_alive && self.is_sent;
        let is_accepted = response.status().is_success();
        if let Some(writer) = self.writer.take().filter(|_| is_accepted || !self.request.body.awaits_continue()) {
            // Not polled through the response body: a client may read nothing until it has sent everything.
            let upload = tokio::spawn(writer.finish(self.connection.wire.split_writer(), self.stall_timeout));
            if !is_accepted {
                self.connection.refused_upload = Some(BackgroundTask(upload));
            }
        }
        Received::Final(Response::map(response, |()| BodyDecoder::for_response(framing)))
    }
}

enum WriteError {
    Io(io::Error),
    /// The request body failed or did not match its length.
    Client(String),
}

/// Writes a request. The headers and the start of the body leave in one write.
struct RequestWriter {
    output: Vec<u8>,
    /// How much of `output` is written.
    sent: usize,
    total_sent: u64,
    /// `None` once all of it is encoded.
    body: Option<SentBody>,
    encoder: BodyEncoder,
    /// Read from the body, and not encoded yet.
    piece: Bytes,
}

impl RequestWriter {
    fn poll_write(&mut self, wire: &mut UpstreamWire, cx: &mut Context<'_>) -> Poll<Result<(), WriteError>> {
        loop {
            self.encode(cx).map_err(WriteError::Client)?;
            if self.sent == self.output.len() {
                ready!(Pin::new(&mut *wire).poll_flush(cx)).map_err(WriteError::Io)?;
                return if self.body.is_none() { Poll::Ready(Ok(())) } else { Poll::Pending };
            }
            match ready!(Pin::new(&mut *wire).poll_write(cx, &self.output[self.sent..])).map_err(WriteError::Io)? {
                0 => return Poll::Ready(Err(WriteError::Io(io::ErrorKind::WriteZero.into()))),
                count => (self.sent, self.total_sent) = (self.sent + count, self.total_sent + count as u64),
            }
        }
    }

    /// Encodes the body until the buffer is full, the body is pending, or it ends.
    fn encode(&mut self, cx: &mut Context<'_>) -> Result<(), String> {
        while self.output.len() - self.sent < UNSENT_BYTES_MAX {
            let Some(body) = &mut self.body else { break };
            self.output.drain(..std::mem::take(&mut self.sent));
            let encoded = if self.piece.is_empty() {
                let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) else { break };
                match frame.transpose().map_err(|error| error.to_string())?.map(Frame::into_data) {
                    Some(Ok(data)) => {
                        self.piece = data;
                        continue;
                    }
                    Some(Err(frame)) => self.encoder.finish(frame.trailers_ref(), &mut self.output),
                    None => self.encoder.finish(None, &mut self.output),
                }
            } else {
                let data = self.piece.split_to(self.piece.len().min(UNSENT_BYTES_MAX));
                self.encoder.begin_data(data.len(), &mut self.output).map(|()| {
                    self.output.extend_from_slice(&data);
                    self.output.extend_from_slice(self.encoder.end_data());
                })
            };
            encoded.map_err(|error| error.to_string())?;
            if self.encoder.is_done() && self.piece.is_empty() {
                self.body = None;
            }
        }
        Ok(())
    }

    /// Writes the rest. If that fails, the upstream sees the end of the connection and knows that the request is incomplete.
    async fn finish(mut self, mut wire: UpstreamWire, stall_timeout: Duration) {
        loop {
            let before = self.total_sent;
            match timeout(stall_timeout, poll_fn(|cx| self.poll_write(&mut wire, cx))).await {
                Ok(Ok(())) => return,
                // The client's pauses are bounded by the body's own idle timeout.
                Err(_) if self.total_sent > before || (self.body.is_some() && self.sent == self.output.len()) => {}
                Ok(Err(_)) | Err(_) => break,
            }
        }
        drop(self);
        let _ = timeout(stall_timeout, wire.shutdown()).await;
    }
}
