//! Frames a response body and sends it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{Response, StatusCode, Version};
use hyper::body::{Body, Frame};

use super::{BodyEncoder, Framing, Outbox, Wire, parse_length};
use crate::transport::Transport;

/// No more of a response body is read while this much waits for the client. It bounds what a slow client costs.
const UNSENT_BYTES_MAX: usize = 48 << 10;

/// The framing that the headers announce, and the one that the body has. They differ for a response without a body (RFC 9112 section 6.3).
pub fn response_framing(response: &Response<impl Body>, version: Version, is_head: bool) -> (Option<Framing>, Framing) {
    let declared = || parse_length(response.headers().get(CONTENT_LENGTH)?.as_bytes());
    let known = if response.body().is_end_stream() { Some(0) } else { response.body().size_hint().exact() };
    match response.status() {
        StatusCode::SWITCHING_PROTOCOLS | StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED => (None, Framing::Length(0)),
        _ if is_head => (declared().or(known.filter(|length| *length > 0)).map(Framing::Length), Framing::Length(0)),
        _ => {
            let unknown = if version == Version::HTTP_11 { Framing::Chunked } else { Framing::UntilClose };
            let framing = known.or_else(declared).map_or(unknown, Framing::Length);
            (Some(framing), framing)
        }
    }
}

/// Moves a response body into the outbox, no faster than the client reads.
pub struct BodyWriter<B> {
    body: B,
    encoder: BodyEncoder,
    sends_trailers: bool,
    /// A flush has started and not finished. Adding to the outbox meanwhile would let its buffer grow without a bound.
    is_blocked: bool,
}

impl<B: Body<Data = Bytes> + Unpin> BodyWriter<B> {
    /// Starts a body whose headers are written. Its trailers are dropped unless it `sends_trailers`.
    pub const fn new(body: B, framing: Framing, sends_trailers: bool) -> Self {
        Self { body, encoder: BodyEncoder::new(framing), sends_trailers, is_blocked: false }
    }

    /// Ready with false if the body failed or did not match its length. The last bytes are left in the outbox.
    pub fn poll_write<T: Transport>(&mut self, wire: &mut Wire<'_, T>, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        while !self.encoder.is_done() {
            if self.is_blocked || wire.unsent_bytes() >= UNSENT_BYTES_MAX {
                self.is_blocked = true;
                ready!(wire.poll_flush(cx))?;
                self.is_blocked = false;
            }
            let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx) else {
                self.is_blocked = wire.poll_flush(cx)?.is_pending();
                return Poll::Pending;
            };
            if !self.encode(frame, wire.parts().1) {
                return Poll::Ready(Ok(false));
            }
        }
        Poll::Ready(Ok(true))
    }

    fn encode(&mut self, frame: Option<Result<Frame<Bytes>, B::Error>>, outbox: &mut Outbox) -> bool {
        let trailers = match frame.map(|frame| frame.map(Frame::into_data)) {
            Some(Err(_)) => return false,
            Some(Ok(Ok(data))) if data.is_empty() => return true,
            Some(Ok(Ok(data))) => {
                if self.encoder.begin_data(data.len(), outbox.room()).is_err() {
                    return false;
                }
                outbox.push(data);
                if let end @ [_, ..] = self.encoder.end_data() {
                    outbox.room().extend_from_slice(end);
                }
                return true;
            }
            Some(Ok(Err(frame))) if self.sends_trailers => frame.into_trailers().ok(),
            Some(Ok(Err(_))) | None => None,
        };
        self.encoder.finish(trailers.as_ref(), outbox.room()).is_ok()
    }
}
