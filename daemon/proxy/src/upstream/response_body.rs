//! The body of an upstream's response. At its end the connection is released; a failure or a long pause ends it with an error.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::{Response, header};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep, sleep};

use super::connections::UpstreamConnection;
use super::error::describe;
use super::http2::Http2Body;
use super::request_body::UploadProgress;
use super::server::ConnectionLease;
use crate::body::{BodyError, ResponseBody, empty, whole};
use crate::http1::BodyDecoder;

/// Where the bytes come from.
pub(super) enum BodySource {
    /// The leased connection.
    Http1(BodyDecoder),
    Http2(Http2Body),
    /// The response to an extended CONNECT.
    ExtendedConnect(Incoming),
}

pin_project! {
    struct UpstreamBody {
        source: BodySource,
        // `None` after the end or an error.
        lease: Option<ConnectionLease>,
        upload: Option<Arc<UploadProgress>>,
        idle_timeout: Option<Duration>,
        is_waiting: bool,
        #[pin]
        timer: Option<Sleep>,
    }
}

/// Gives the response its body. `idle_timeout` bounds the pause between two pieces in either direction, except in event streams.
pub(super) fn attach_body(
    response: Response<BodySource>,
    mut lease: ConnectionLease,
    upload: Option<Arc<UploadProgress>>,
    idle_timeout: Duration,
) -> Response<ResponseBody> {
    let (head, source) = response.into_parts();
    let complete = match (&source, lease.parts().0) {
        _ if source.is_end_stream() => Some(empty()),
        (BodySource::Http1(decoder), UpstreamConnection::Http1(connection)) => connection.take_buffered(decoder).map(whole),
        _ => None,
    };
    if let Some(body) = complete {
        lease.finish();
        return Response::from_parts(head, body);
    }
    let is_event_stream = head.headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/event-stream"));
    let idle_timeout = (!is_event_stream).then_some(idle_timeout);
    let body = UpstreamBody { source, lease: Some(lease), upload, idle_timeout, is_waiting: false, timer: None };
    Response::from_parts(head, ResponseBody::new(body))
}

impl BodySource {
    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(decoder) => decoder.is_done(),
            Self::Http2(body) => body.is_end_stream(),
            Self::ExtendedConnect(body) => body.is_end_stream(),
        }
    }

    fn remaining(&self) -> Option<u64> {
        match self {
            Self::Http1(decoder) => decoder.remaining(),
            Self::Http2(body) => body.remaining,
            Self::ExtendedConnect(body) => body.size_hint().exact(),
        }
    }

    fn poll_frame(&mut self, lease: &mut ConnectionLease, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, String>>> {
        match (self, lease.parts().0) {
            (Self::Http1(decoder), UpstreamConnection::Http1(connection)) => connection.poll_frame(decoder, cx),
            (Self::Http1(_), _) => Poll::Ready(Some(Err("the connection does not speak HTTP/1.1".to_owned()))),
            (Self::Http2(body), _) => body.poll_frame(cx),
            (Self::ExtendedConnect(body), _) => Pin::new(body).poll_frame(cx).map_err(|error| describe(&error)),
        }
    }
}

impl Body for UpstreamBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let mut this = self.project();
        let Some(lease) = this.lease.as_mut() else { return Poll::Ready(None) };
        let (reason, error) = match this.source.poll_frame(lease, cx).map(Option::transpose) {
            Poll::Ready(Ok(frame)) => {
                *this.is_waiting = false;
                if let Some(lease) = this.lease.take_if(|_| frame.is_none() || this.source.is_end_stream()) {
                    lease.finish();
                }
                return Poll::Ready(frame.map(Ok));
            }
            Poll::Ready(Err(error)) => (error.clone(), BodyError::Origin(error)),
            Poll::Pending => {
                let Some(idle_timeout) = *this.idle_timeout else { return Poll::Pending };
                if !std::mem::replace(this.is_waiting, true) {
                    match this.timer.as_mut().as_pin_mut() {
                        Some(timer) => timer.reset(Instant::now() + idle_timeout),
                        None => this.timer.set(Some(sleep(idle_timeout))),
                    }
                }
                let mut timer = this.timer.as_pin_mut().expect("it was set above");
                ready!(timer.as_mut().poll(cx));
                // A server may have nothing to send while it receives.
                while let Some(end) = this.upload.as_ref().map(|upload| upload.last_piece() + idle_timeout)
                    && Instant::now() < end
                {
                    timer.as_mut().reset(end);
                    ready!(timer.as_mut().poll(cx));
                }
                if let UpstreamConnection::Http2(connection) = lease.parts().0 {
                    connection.retire();
                }
                ("timed out reading the response body".to_owned(), BodyError::Silent)
            }
        };
        if let Some(lease) = this.lease.take().filter(|_| !this.upload.as_ref().is_some_and(|upload| upload.is_client_at_fault())) {
            lease.fail(&reason);
        }
        Poll::Ready(Some(Err(error)))
    }

    fn is_end_stream(&self) -> bool {
        self.lease.is_none()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.remaining().map_or_else(SizeHint::new, SizeHint::with_exact)
    }
}
