//! The HTTP/1.1 fast path. It parses and serves plain requests (see `head`), and hands the connection to hyper at the first other one.
//!
//! ```text
//!   socket ──> buffer ──head──> hit: served from memory, in the same write as the responses before it
//!                 │        ├──> simple: one backend call at a time, whose result is written as bytes
//!                 │        └──> any other plain request: handled by the API with a header map
//!                 └──────────> not plain, or draining: hyper continues from that request's first byte, for the rest of the connection
//! ```
//!
//! With hyper, its parser, header maps, dispatcher and encoder take a third of the server's time for a hit of 1 KiB. The other two thirds
//! are in the kernel. Here, pipelined requests get their responses in one write, and an idle connection holds no buffer.

pub(crate) mod fuzz;
mod head;
mod outbox;
#[cfg(test)]
mod tests;
mod wire;

use std::future::{Future, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::Bytes;
use http::header::CONNECTION;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};

use crate::activity::{Activity, Watched};
use crate::api::{Api, BackendCall, MemoryHit, without_body};
use crate::body::ResponseBody;
use crate::connection::AltSvc;
use crate::limits::EdgeLimits;
use crate::transport::Transport;
use head::{ScannedHead, request_of, scan_head};
use outbox::{BodyFraming, put_headers};

pub(crate) use head::{SimpleCommand, SimpleRead, SimpleWrite};
pub(crate) use outbox::end_with_length;
pub use outbox::{Content, Outbox, begin, put_date, put_field};
pub use wire::{Left, Wire};

/// What the connection does next.
#[expect(clippy::large_enum_variant, reason = "one at a time, on the stack of its thread")]
enum PlainStep {
    /// All received requests have been served.
    Read,
    Flush,
    /// Run a backend call. Its request has been consumed from the buffer.
    Run(BackendCall),
    /// Pass the next request to the API.
    Handle(WholeRequest),
    FallBack,
}

/// A request that is completely in the buffer.
struct WholeRequest {
    head_bytes: usize,
    all_bytes: usize,
    /// Whether a lookup in memory has already missed.
    was_looked_up: bool,
}

/// Serves the plain requests on a connection.
pub(crate) async fn serve<T: Transport>(
    io: &mut Watched<T>,
    api: &Api,
    alt_svc: &AltSvc,
    activity: &Arc<Activity>,
    limits: &EdgeLimits,
) -> Left {
    let mut plain = PlainConnection { wire: Wire::new(io, activity, limits.header_bytes), api, alt_svc, activity, limits };
    // An I/O error just ends the connection.
    plain.run().await.unwrap_or(Left::Done)
}

struct PlainConnection<'a, T> {
    wire: Wire<'a, T>,
    api: &'a Api,
    alt_svc: &'a AltSvc,
    activity: &'a Arc<Activity>,
    limits: &'a EdgeLimits,
}

impl<T: Transport> PlainConnection<'_, T> {
    async fn run(&mut self) -> io::Result<Left> {
        loop {
            self.wire.give_way().await;
            match self.step() {
                PlainStep::Flush => self.wire.flush().await?,
                PlainStep::Run(call) => {
                    if !self.run_call(call).await? {
                        self.wire.flush().await?;
                        return Ok(Left::Done);
                    }
                }
                PlainStep::Handle(whole) => {
                    let Some(request) = self.take(&whole) else { break };
                    if !self.respond(request, whole.was_looked_up).await? {
                        self.wire.flush().await?;
                        return Ok(Left::Done);
                    }
                }
                PlainStep::Read => {
                    self.wire.flush().await?;
                    if !self.wire.read().await? {
                        return Ok(self.wire.leave());
                    }
                }
                PlainStep::FallBack => break,
            }
        }
        self.wire.flush().await?;
        Ok(self.wire.leave())
    }

    /// Serves hits until a request needs something else.
    fn step(&mut self) -> PlainStep {
        let alt_svc = self.alt_svc.load();
        while self.wire.has_header() {
            if self.activity.is_draining() {
                return PlainStep::FallBack;
            }
            if self.wire.is_full() {
                return PlainStep::Flush;
            }
            let (waiting, outbox) = self.wire.parts();
            let plain = match scan_head(waiting, self.limits) {
                ScannedHead::Incomplete => {
                    self.wire.is_part();
                    return PlainStep::Read;
                }
                ScannedHead::Other => return PlainStep::FallBack,
                ScannedHead::Plain(plain) => plain,
            };
            let (head_bytes, all_bytes) = (plain.head_bytes, plain.head_bytes + plain.body_bytes);
            let hit = match &plain.simple {
                Some(SimpleCommand::Read(simple_read)) => self.api.hit(simple_read, alt_svc.as_deref(), T::SENDS_FILES, outbox.room()),
                _ => MemoryHit::NeedsSlowPath,
            };
            let MemoryHit::Hit(body) = hit else {
                let body = &waiting[head_bytes..all_bytes];
                return match plain.simple.and_then(|simple| self.api.prepare_call(&simple, body)) {
                    Some(call) => {
                        self.wire.take(all_bytes);
                        PlainStep::Run(call)
                    }
                    None => PlainStep::Handle(WholeRequest { head_bytes, all_bytes, was_looked_up: matches!(hit, MemoryHit::Miss) }),
                };
            };
            outbox.push_content(body);
            self.wire.take(all_bytes);
            self.activity.end_header();
        }
        PlainStep::Read
    }

    /// Consumes a request from the buffer. Returns `None` if it is invalid, which hyper then reports.
    fn take(&mut self, whole: &WholeRequest) -> Option<Request<Full<Bytes>>> {
        let bytes = Bytes::copy_from_slice(&self.wire.parts().0[..whole.all_bytes]);
        let request = request_of(&bytes, whole.head_bytes)?;
        self.wire.take(whole.all_bytes);
        Some(request)
    }

    /// Runs a backend call and queues its response. Returns `false` if the connection must close.
    async fn run_call(&mut self, call: BackendCall) -> io::Result<bool> {
        let (_working, pending_response) = (self.activity.work(), self.activity.track_response());
        // Send the finished responses first, because this one may be slow.
        self.wire.flush().await?;
        let Some(done) = self.unless_disconnected(self.api.run(call)).await else { return Ok(false) };
        drop(pending_response);
        let (is_head, is_last) = (done.is_head(), self.activity.is_draining());
        match self.api.put_call_response(done, self.alt_svc.load().as_deref(), is_last, self.wire.parts().1.room()) {
            Ok(body) => {
                self.wire.parts().1.push(body);
                Ok(!is_last)
            }
            Err(problem) => {
                let response = self.api.add_cors(problem.into_response(), None);
                self.send(if is_head { without_body(response) } else { response }, is_head).await
            }
        }
    }

    /// Handles one request through the API. Returns `false` if the connection must close.
    async fn respond(&mut self, mut request: Request<Full<Bytes>>, was_looked_up: bool) -> io::Result<bool> {
        let _working = self.activity.work();
        let is_head = *request.method() == Method::HEAD;
        let response = match if was_looked_up { None } else { self.api.try_fast_path(&mut request) } {
            Some(response) => response,
            None => {
                // Send the finished responses first, because this one may be slow.
                self.wire.flush().await?;
                self.activity.allow(self.api.extra_timeout(request.method(), request.uri().path()));
                let (pending, pending_response) = (self.api.respond(request), self.activity.track_response());
                let Some(mut response) = self.unless_disconnected(pending).await else { return Ok(false) };
                response.body_mut().track_response(pending_response);
                response
            }
        };
        self.send(response, is_head).await
    }

    async fn send(&mut self, response: Response<ResponseBody>, is_head: bool) -> io::Result<bool> {
        let (parts, mut body) = response.into_parts();
        let has_none = is_head || matches!(parts.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
        let whole = body.take_whole();
        let framing = match &whole {
            _ if has_none => BodyFraming::None,
            Some(bytes) => BodyFraming::Length(bytes.len()),
            None => BodyFraming::Chunks,
        };
        let is_last = self.activity.is_draining() || parts.headers.contains_key(CONNECTION);
        let out = self.wire.parts().1.room();
        begin(out, parts.status, self.api.now(), self.alt_svc.load().as_deref());
        put_headers(out, &parts.headers, framing, is_last);
        match (framing, whole) {
            (BodyFraming::Chunks, _) => Ok(self.send_chunks(&mut body).await? && !is_last),
            (BodyFraming::Length(_), Some(bytes)) => {
                self.wire.parts().1.push(bytes);
                Ok(!is_last)
            }
            _ => Ok(!is_last),
        }
    }

    /// Sends the headers, then streams the body as chunks. Returns `false` if the client has disconnected.
    async fn send_chunks(&mut self, body: &mut ResponseBody) -> io::Result<bool> {
        self.wire.flush().await?;
        while let Some(frame) = self.unless_disconnected(body.frame()).await {
            match frame.and_then(|Ok(frame)| frame.into_data().ok()) {
                // An empty chunk would end the body.
                Some(bytes) if bytes.is_empty() => {}
                Some(bytes) => {
                    self.wire.parts().1.push_chunk(bytes);
                    self.wire.flush().await?;
                }
                None => {
                    self.wire.parts().1.push_chunk(Bytes::new());
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Waits for `making`, or drops it if the client disconnects. A client that has sent its next request counts as connected.
    async fn unless_disconnected<F: Future>(&mut self, making: F) -> Option<F::Output> {
        let mut making = pin!(making);
        poll_fn(|cx| {
            if let Poll::Ready(made) = making.as_mut().poll(cx) {
                return Poll::Ready(Some(made));
            }
            if !self.wire.parts().0.is_empty() {
                return Poll::Pending;
            }
            match ready!(self.wire.poll_input(cx)) {
                Ok(1..) => Poll::Pending,
                Ok(0) if self.activity.survives_half_close() => Poll::Pending,
                Ok(0) | Err(_) => Poll::Ready(None),
            }
        })
        .await
    }
}
