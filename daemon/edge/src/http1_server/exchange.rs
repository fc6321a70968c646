//! One request that the handler gets, from its headers to the end of its response. The upload makes progress all that time.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH};
use http::{Request, Response, Version};
use hyper::body::{Body, Frame, SizeHint};
use isochrone_http::http1::{
    BodyWriter, Framing, HeadWriter, InvalidBody, InvalidRequest, RequestHead, UploadBody, UploadPump, Wire, put_date, response_framing,
};
use isochrone_http::transport::Transport;

use crate::body::ResponseBody;
use crate::connection::{ConnectionShared, RequestHandler, host_or_target_error};

/// What the connection remembers of a request.
pub(super) struct ApiExchange {
    /// `None` if all of the body came with the headers.
    upload: Option<Box<UploadPump>>,
    version: Version,
    pub(super) is_head: bool,
    keep_alive: bool,
}

impl ApiExchange {
    pub(super) const fn of_simple() -> Self {
        Self { upload: None, version: Version::HTTP_11, is_head: false, keep_alive: true }
    }

    /// Builds the request. Its body streams unless it is `buffered`.
    pub(super) fn start(head: &RequestHead<'_>, buffered: Option<&[u8]>) -> Result<(Self, Request<Http1Body>), InvalidRequest> {
        let mut request = head.to_request_without_case()?;
        let mut exchange = Self { upload: None, version: head.version, is_head: head.method == "HEAD", keep_alive: head.keep_alive() };
        if head.has_overridden_length() {
            request.headers_mut().remove(CONTENT_LENGTH);
            exchange.keep_alive = false;
        }
        let body = match buffered {
            Some(body) => Http1Body::Whole(Bytes::copy_from_slice(body)),
            None => {
                let (pump, body) = UploadPump::new(head);
                exchange.upload = Some(Box::new(pump));
                Http1Body::Streamed(body)
            }
        };
        Ok((exchange, request.map(|()| body)))
    }

    /// Passes the request to the handler, and sends its response. Returns `false` if the connection must close.
    pub(super) async fn respond<T: Transport, H: RequestHandler>(
        mut self,
        request: Request<Http1Body>,
        wire: &mut Wire<'_, T>,
        shared: &ConnectionShared<H>,
    ) -> io::Result<bool> {
        let _working = wire.activity().work();
        let response = match host_or_target_error(&request) {
            Some(problem) => {
                self.keep_alive = false;
                // The upload is discarded only once its body is dropped.
                drop(request);
                problem.into_response()
            }
            None => {
                wire.activity().allow(shared.handler.extra_timeout(&request));
                self.wait_for(shared.handler.respond(request), wire).await?
            }
        };
        self.send(response, wire, shared).await
    }

    /// Waits for `work`, and fails if the client disconnects.
    pub(super) async fn wait_for<T: Transport, F: Future + Unpin>(&mut self, mut work: F, wire: &mut Wire<'_, T>) -> io::Result<F::Output> {
        // Send the finished responses first, because this one may be slow.
        wire.flush().await?;
        poll_fn(|cx| {
            if let Poll::Ready(output) = Pin::new(&mut work).poll(cx) {
                return Poll::Ready(Ok(output));
            }
            self.drive_input(wire, true, cx)?;
            // The upload may have added `100 Continue`.
            ready!(wire.poll_flush(cx))?;
            Poll::Pending
        })
        .await
    }

    /// Reads the upload. After it, fails if the client has disconnected. A client that has sent its next request counts as connected.
    ///
    /// One that has half-closed the connection still gets a finite response (RFC 9112 section 9.6), but leaves a long wait such as a
    /// lock's queue.
    fn drive_input<T: Transport>(&mut self, wire: &mut Wire<'_, T>, is_finite: bool, cx: &mut Context<'_>) -> io::Result<()> {
        if let Some(upload) = &mut self.upload {
            upload.drive(wire, cx);
            if !upload.has_ended() {
                return Ok(());
            }
        }
        if !wire.parts().0.is_empty() {
            return Ok(());
        }
        match wire.poll_input(cx)? {
            Poll::Ready(0) if !is_finite || wire.activity().is_in_long_wait() => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Sends a response, whose last bytes may stay in the outbox. Returns `false` if the connection must close.
    pub(super) async fn send<T: Transport, H: RequestHandler>(
        &mut self,
        response: Response<ResponseBody>,
        wire: &mut Wire<'_, T>,
        shared: &ConnectionShared<H>,
    ) -> io::Result<bool> {
        self.keep_alive &= !response.headers().contains_key(CONNECTION);
        if let Some(upload) = &mut self.upload {
            upload.accept(wire);
            self.keep_alive = self.keep_alive && Box::pin(upload.settle(wire, response.status())).await;
        }
        let framing = self.write_head(&response, wire, shared);
        let is_finite = response.body().is_finite();
        let mut writer = BodyWriter::new(response.into_body(), framing, false);
        let is_complete = poll_fn(|cx| {
            let written = writer.poll_write(wire, cx);
            if written.is_pending() {
                self.drive_input(wire, is_finite, cx)?;
            }
            written
        })
        .await?;
        drop(writer);
        let Some(upload) = &mut self.upload else { return Ok(is_complete && self.keep_alive) };
        // The client may read nothing until it has sent everything.
        poll_fn(|cx| {
            upload.drive(wire, cx);
            wire.poll_flush(cx)
        })
        .await?;
        Ok(is_complete && self.keep_alive && Box::pin(upload.finish(wire, false, shared.limits.body_idle)).await)
    }

    /// Writes the status line and headers, decides whether the connection is kept, and returns the framing of the body.
    fn write_head<T: Transport, H: RequestHandler>(
        &mut self,
        response: &Response<ResponseBody>,
        wire: &mut Wire<'_, T>,
        shared: &ConnectionShared<H>,
    ) -> Framing {
        let (announced, framing) = response_framing(response, self.version, self.is_head);
        self.keep_alive &= !wire.activity().is_draining() && framing != Framing::UntilClose;
        let mut writer = HeadWriter::response(wire.parts().1.room(), self.version, response.status(), response.extensions());
        put_date(writer.buffer(), shared.handler.now());
        if let Some(alt_svc) = shared.alt_svc.load().as_deref() {
            writer.header("alt-svc", alt_svc.as_bytes());
        }
        writer.headers(response.headers(), |name| name != "date" && name != "connection");
        if !self.keep_alive {
            writer.header("connection", b"close");
        } else if self.version == Version::HTTP_10 {
            writer.header("connection", b"keep-alive");
        }
        writer.finish(announced);
        framing
    }
}

/// The body of a request.
pub(super) enum Http1Body {
    Whole(Bytes),
    Streamed(UploadBody),
}

impl Body for Http1Body {
    type Data = Bytes;
    type Error = InvalidBody;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, InvalidBody>>> {
        match self.get_mut() {
            Self::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Streamed(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.size_hint().exact() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streamed(body) => body.size_hint(),
        }
    }
}
