//! A request body that did not arrive together with its headers.
//!
//! The connection's task decodes it, because only that task can touch the socket. It passes one piece at a time to an [`UploadBody`], which any
//! task may read. If that body is dropped early, the rest is discarded so that the next request can be found.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{StatusCode, Version};
use hyper::body::{Body, Frame, SizeHint};
use isochrone_ident::lock;
use tokio::time::timeout;

use super::{BodyDecoder, Decoded, InvalidBody, RequestHead, Wire};
use crate::transport::Transport;

/// How much is read from the socket at a time.
const READ_BYTES: usize = 32 << 10;
/// An unwanted rest up to this size is read to keep the connection.
const SHORT_REST_BYTES: u64 = 64 << 10;
/// How long a response waits for such a rest.
const SHORT_REST_TIMEOUT: Duration = Duration::from_secs(1);
/// Discarding stops after this much, and the connection is closed.
const DISCARDED_BYTES_MAX: usize = 4 << 20;

type UploadFrame = Result<Frame<Bytes>, InvalidBody>;

#[derive(Default)]
struct UploadChannel {
    /// At most one piece of data, followed by trailers or an error.
    frames: VecDeque<UploadFrame>,
    /// Nothing follows `frames`.
    is_closed: bool,
    /// The body has been polled, so a client that sent `Expect: 100-continue` may send it.
    is_wanted: bool,
    is_dropped: bool,
    reader: Option<Waker>,
    connection: Option<Waker>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UploadState {
    /// The client waits for `100 Continue`.
    Expecting,
    Reading,
    Complete,
    /// The start of the next request cannot be found.
    Failed,
}

/// The connection's side of an upload.
pub struct UploadPump {
    channel: Arc<Mutex<UploadChannel>>,
    decoder: BodyDecoder,
    state: UploadState,
    is_discarding: bool,
    discarded_bytes: usize,
}

/// The request's side of an upload.
pub struct UploadBody {
    channel: Arc<Mutex<UploadChannel>>,
    remaining: Option<u64>,
}

impl UploadPump {
    /// Both sides of the body that follows `head`.
    #[must_use]
    pub fn new(head: &RequestHead<'_>) -> (Self, UploadBody) {
        let channel = Arc::<Mutex<UploadChannel>>::default();
        let decoder = BodyDecoder::for_request(head.framing());
        let expects_continue = head.known.expects_continue && head.version == Version::HTTP_11;
        let body = UploadBody { channel: Arc::clone(&channel), remaining: decoder.remaining() };
        let state = if expects_continue { UploadState::Expecting } else { UploadState::Reading };
        (Self { channel, decoder, state, is_discarding: false, discarded_bytes: 0 }, body)
    }

    /// Whether the connection's input no longer belongs to this body.
    pub fn has_ended(&self) -> bool {
        matches!(self.state, UploadState::Complete | UploadState::Failed)
    }

    /// Lets the client send a body that is still held but has not been polled, for a response that starts before it is read.
    pub fn accept<T: Transport>(&mut self, wire: &mut Wire<'_, T>) {
        if !lock(&self.channel).is_dropped {
            self.send_continue(wire);
        }
    }

    fn send_continue<T: Transport>(&mut self, wire: &mut Wire<'_, T>) {
        if self.state == UploadState::Expecting {
            self.state = UploadState::Reading;
            wire.parts().1.room().extend_from_slice(b"HTTP/1.1 100 Continue\r\n\r\n");
        }
    }

    /// Makes all progress that is possible now, and arranges a wake-up for more. It may add `100 Continue` to the outbox.
    pub fn drive<T: Transport>(&mut self, wire: &mut Wire<'_, T>, cx: &mut Context<'_>) {
        while self.poll_step(wire, cx).is_ready() {}
    }

    /// Called when the response is ready, before its headers are written. Returns whether the connection can carry another request; if not,
    /// the response must say so (RFC 9112 section 9.6).
    pub async fn settle<T: Transport>(&mut self, wire: &mut Wire<'_, T>, status: StatusCode) -> bool {
        if self.state == UploadState::Expecting {
            // The client may now send the body or not, so the next bytes could be either the body or a request.
            self.state = UploadState::Reading;
            return false;
        }
        poll_fn(|cx| {
            self.drive(wire, cx);
            Poll::Ready(())
        })
        .await;
        let is_short = self.decoder.remaining().is_some_and(|bytes| bytes <= SHORT_REST_BYTES);
        match self.state {
            UploadState::Reading if self.is_discarding && is_short => {
                timeout(SHORT_REST_TIMEOUT, self.finish(wire, false, SHORT_REST_TIMEOUT)).await.unwrap_or(false)
            }
            // A response that accepts the request may stream while the upload goes on.
            UploadState::Reading if !self.is_discarding => is_short || status.as_u16() < 300,
            state => state == UploadState::Complete,
        }
    }

    /// Reads the rest of the body, as long as it never pauses for `idle`. Returns whether the end was reached. If the connection is about to
    /// close, it only continues while the request's side wants the body.
    pub async fn finish<T: Transport>(&mut self, wire: &mut Wire<'_, T>, is_closing: bool, idle: Duration) -> bool {
        while self.state == UploadState::Reading && !(is_closing && self.is_discarding) {
            let step = poll_fn(|cx| match self.poll_step(wire, cx) {
                Poll::Pending if is_closing && self.is_discarding => Poll::Ready(()),
                polled => polled,
            });
            if timeout(idle, step).await.is_err() {
                return false;
            }
        }
        self.state == UploadState::Complete
    }

    /// Passes on or discards one piece. Stays pending once the body has ended.
    fn poll_step<T: Transport>(&mut self, wire: &mut Wire<'_, T>, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_ended() {
            return Poll::Pending;
        }
        {
            let mut channel = lock(&self.channel);
            channel.connection = Some(cx.waker().clone());
            self.is_discarding = channel.is_dropped;
            if !channel.frames.is_empty() || (self.state == UploadState::Expecting && !channel.is_wanted) {
                return Poll::Pending;
            }
        }
        self.send_continue(wire);
        let mut data = Vec::new();
        let last = loop {
            match self.decode_buffered(wire, &mut data) {
                Ok(None) if data.is_empty() && !self.decoder.is_done() => {}
                last => break last.transpose(),
            }
            if !matches!(ready!(wire.poll_fill(cx, READ_BYTES)), Ok(1..)) {
                break Some(Err(InvalidBody::Truncated));
            }
        };
        wire.release_input();
        self.deliver(data, last);
        Poll::Ready(())
    }

    /// Appends all body bytes in the read buffer to `data`, so that many small chunks travel as one piece. Returns the trailers, if any.
    fn decode_buffered<T: Transport>(&mut self, wire: &mut Wire<'_, T>, data: &mut Vec<u8>) -> Result<Option<Frame<Bytes>>, InvalidBody> {
        loop {
            let input = wire.parts().0;
            let (skipped, decoded) = self.decoder.decode(input)?;
            let Decoded::Data(count) = decoded else {
                wire.take(skipped);
                return Ok(if let Decoded::Trailers(trailers) = decoded { Some(Frame::trailers(trailers)) } else { None });
            };
            data.extend_from_slice(&input[skipped..skipped + count]);
            wire.take(skipped + count);
        }
    }

    fn deliver(&mut self, data: Vec<u8>, last: Option<UploadFrame>) {
        if self.is_discarding {
            self.discarded_bytes += data.len();
        }
        if self.decoder.is_done() {
            self.state = UploadState::Complete;
        } else if last.is_some() || self.discarded_bytes > DISCARDED_BYTES_MAX {
            self.state = UploadState::Failed;
        }
        let mut channel = lock(&self.channel);
        channel.is_closed = self.state != UploadState::Reading;
        if !channel.is_dropped {
            channel.frames.extend((!data.is_empty()).then(|| Ok(Frame::data(data.into()))).into_iter().chain(last));
        }
        wake(&mut channel.reader);
    }
}

/// If the connection ends first, the reader must not take the part that it got for the whole body.
impl Drop for UploadPump {
    fn drop(&mut self) {
        let mut channel = lock(&self.channel);
        if !std::mem::replace(&mut channel.is_closed, true) {
            channel.frames.push_back(Err(InvalidBody::Truncated));
            wake(&mut channel.reader);
        }
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

impl Body for UploadBody {
    type Data = Bytes;
    type Error = InvalidBody;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<UploadFrame>> {
        let Self { channel, remaining } = self.get_mut();
        let mut channel = lock(channel);
        let (frame, was_wanted) = (channel.frames.pop_front(), std::mem::replace(&mut channel.is_wanted, true));
        if !channel.is_closed && (frame.is_some() || !was_wanted) {
            wake(&mut channel.connection);
        }
        if let (Some(Ok(frame)), Some(remaining)) = (&frame, remaining) {
            *remaining -= frame.data_ref().map_or(0, |data| data.len() as u64);
        }
        if frame.is_some() || channel.is_closed {
            return Poll::Ready(frame);
        }
        channel.reader = Some(cx.waker().clone());
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for UploadBody {
    fn drop(&mut self) {
        let mut channel = lock(&self.channel);
        channel.is_dropped = true;
        channel.frames.clear();
        if !channel.is_closed {
            wake(&mut channel.connection);
        }
    }
}
