//! An origin's answer on its way to the visitor. At its end the connection serves others; silence or a break end it with an error.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::{Reason, RecvStream};
use http::{Response, header};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep, sleep};

use super::connections::UpstreamConnection;
use super::direct::BodyFraming;
use super::fault::describe;
use super::server::ConnectionLease;
use super::task::BackgroundTask;
use crate::body::{BodyError, ResponseBody};

/// Where the bytes come from.
pub(super) enum AnswerSource {
    /// Out of the connection, by whoever asks.
    Direct(BodyFraming),
    Http1(Incoming),
    Http2 {
        stream: RecvStream,
        /// By `Content-Length`, what is still to come.
        left: Option<u64>,
        is_at_trailers: bool,
        /// The request's body, which may still be on its way. Ends with the answer.
        _upload: Option<BackgroundTask>,
    },
}

pin_project! {
    struct AnswerBody {
        source: AnswerSource,
        lease: Option<ConnectionLease>,
        silence_max: Option<Duration>,
        is_silent: bool,
        #[pin]
        silence: Option<Sleep>,
    }
}

/// The answer as a visitor gets it. `silence_max` bounds the time between two pieces; event streams have no such bound.
pub(super) fn answer(response: Response<AnswerSource>, lease: ConnectionLease, silence_max: Duration) -> Response<ResponseBody> {
    let (head, source) = response.into_parts();
    if source.is_end_stream() {
        lease.finish();
        return Response::from_parts(head, crate::body::empty());
    }
    let is_event_stream = head.headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"));
    let silence_max = (!is_event_stream).then_some(silence_max);
    let body = AnswerBody { source, lease: Some(lease), silence_max, is_silent: false, silence: None };
    Response::from_parts(head, ResponseBody::new(body))
}

impl AnswerSource {
    pub(super) fn http2(response: Response<RecvStream>, upload: Option<BackgroundTask>) -> Response<Self> {
        let left = response.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        response.map(|stream| Self::Http2 { stream, left, is_at_trailers: false, _upload: upload })
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Direct(framing) => framing.is_end(),
            Self::Http1(body) => body.is_end_stream(),
            Self::Http2 { stream, .. } => stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Direct(framing) => framing.size_hint(),
            Self::Http1(body) => body.size_hint(),
            Self::Http2 { left, .. } => left.map_or_else(SizeHint::new, SizeHint::with_exact),
        }
    }

    fn poll_frame(&mut self, lease: &mut ConnectionLease, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, String>>> {
        match self {
            Self::Direct(framing) => {
                let connection = if let UpstreamConnection::Http1(connection) = lease.connection() { connection.direct() } else { None };
                match connection {
                    Some((connection, _)) => connection.poll_frame(framing, cx),
                    None => Poll::Ready(Some(Err("the connection is somebody else's".to_owned()))),
                }
            }
            Self::Http1(body) => Pin::new(body).poll_frame(cx).map_err(|error| describe(&error)),
            Self::Http2 { stream, left, is_at_trailers, .. } => poll_stream(stream, left, is_at_trailers, cx),
        }
    }
}

fn poll_stream(
    stream: &mut RecvStream,
    left: &mut Option<u64>,
    is_at_trailers: &mut bool,
    cx: &mut Context<'_>,
) -> Poll<Option<Result<Frame<Bytes>, String>>> {
    // A reset without an error ends an answer whose request was not needed to its end (RFC 9113 section 8.1).
    let ended = |error: h2::Error| (error.reason() != Some(Reason::NO_ERROR)).then(|| Err(error.to_string()));
    if !*is_at_trailers {
        match ready!(stream.poll_data(cx)) {
            Some(Ok(data)) => {
                let _ = stream.flow_control().release_capacity(data.len());
                *left = left.map(|left| left.saturating_sub(data.len() as u64));
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            Some(Err(error)) => return Poll::Ready(ended(error)),
            None => *is_at_trailers = true,
        }
    }
    match ready!(stream.poll_trailers(cx)) {
        Ok(trailers) => Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers)))),
        Err(error) => Poll::Ready(ended(error)),
    }
}

impl Body for AnswerBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let mut this = self.project();
        let Some(lease) = this.lease.as_mut() else { return Poll::Ready(None) };
        let Poll::Ready(frame) = this.source.poll_frame(lease, cx) else {
            let Some(silence_max) = *this.silence_max else { return Poll::Pending };
            if !*this.is_silent {
                *this.is_silent = true;
                match this.silence.as_mut().as_pin_mut() {
                    Some(silence) => silence.reset(Instant::now() + silence_max),
                    None => this.silence.set(Some(sleep(silence_max))),
                }
            }
            ready!(this.silence.as_pin_mut().expect("it was just set").poll(cx));
            this.lease.take().expect("looked at above").fail("it fell silent in mid-answer");
            return Poll::Ready(Some(Err(BodyError::Silent)));
        };
        *this.is_silent = false;
        let is_over = frame.is_none() || this.source.is_end_stream();
        match frame {
            Some(Err(error)) => {
                this.lease.take().expect("looked at above").fail(&error);
                Poll::Ready(Some(Err(BodyError::Origin(error))))
            }
            frame => {
                if is_over && let Some(lease) = this.lease.take() {
                    lease.finish();
                }
                Poll::Ready(frame.map(|frame| frame.map_err(BodyError::Origin)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.lease.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}
