//! The short way through a connection of HTTP/1.1: what is plain is read, answered and written here; hyper takes over where something is not.
//!
//! ```text
//!   socket ──> buffer ──head──> hit: answered from memory, into the same write as those before it
//!                 │        ├──> simple: a command for the backend, one after the other, and its outcome written as bytes
//!                 │        └──> any other plain request: answered by the API as a request with a header map
//!                 └──────────> not plain, or the listener ends: hyper goes on from that request's first byte, until the connection ends
//! ```
//!
//! Why not hyper for all: for a hit of 1 KiB its parser, header maps, dispatcher and encoder took a third of the server's time, and the other two thirds are the
//! kernel's. Requests that come together are answered in one write. A connection that waits holds no buffer.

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
use crate::api::{Api, MemoryHit, SimpleErrand, without_body};
use crate::body::ResponseBody;
use crate::connection::AlternativeService;
use crate::limits::EdgeLimits;
use crate::transport::Transport;
use head::{ScannedHead, look_at, request_of};
use outbox::{AnswerFraming, put_head};

pub(crate) use head::{SimpleCommand, SimpleRead, SimpleWrite};
pub(crate) use outbox::end_with_length;
pub use outbox::{Content, Outbox, begin, put_date, put_field};
pub use wire::{Left, Wire};

/// What is to be done next.
#[expect(clippy::large_enum_variant, reason = "one at a time, on the stack of its thread")]
enum PlainStep {
    /// Everything that has come was answered.
    Read,
    Flush,
    /// The backend has to work on a request, which was taken from the buffer.
    Run(SimpleErrand),
    /// The API has to answer the next request.
    Ask(WholeRequest),
    Leave,
}

/// A request whose bytes are all here.
struct WholeRequest {
    head_bytes: usize,
    all_bytes: usize,
    /// Whether it is known that memory does not answer it.
    was_looked_up: bool,
}

/// Serves what is plain on a connection.
pub(crate) async fn serve<T: Transport>(
    io: &mut Watched<T>,
    api: &Api,
    alternative: &AlternativeService,
    activity: &Arc<Activity>,
    limits: &EdgeLimits,
) -> Left {
    let mut plain = PlainConnection { wire: Wire::new(io, activity, limits.header_bytes), api, alternative, activity, limits };
    // A connection that breaks is gone, which is an end like any other.
    plain.run().await.unwrap_or(Left::Done)
}

struct PlainConnection<'a, T> {
    wire: Wire<'a, T>,
    api: &'a Api,
    alternative: &'a AlternativeService,
    activity: &'a Arc<Activity>,
    limits: &'a EdgeLimits,
}

impl<T: Transport> PlainConnection<'_, T> {
    async fn run(&mut self) -> io::Result<Left> {
        loop {
            self.wire.give_way().await;
            match self.step() {
                PlainStep::Flush => self.wire.flush().await?,
                PlainStep::Run(errand) => {
                    if !self.carry_out(errand).await? {
                        self.wire.flush().await?;
                        return Ok(Left::Done);
                    }
                }
                PlainStep::Ask(asked) => {
                    let Some(request) = self.take(&asked) else { break };
                    if !self.answer(request, asked.was_looked_up).await? {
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
                PlainStep::Leave => break,
            }
        }
        self.wire.flush().await?;
        Ok(self.wire.leave())
    }

    /// Answers hits for as long as there are any. A function of its own in every build, for its instructions are counted (`.ci/run`).
    #[inline(never)]
    fn step(&mut self) -> PlainStep {
        let alternative = self.alternative.load();
        while self.wire.has_header() {
            if self.activity.is_draining() {
                return PlainStep::Leave;
            }
            if self.wire.is_full() {
                return PlainStep::Flush;
            }
            let (waiting, outbox) = self.wire.parts();
            let plain = match look_at(waiting, self.limits) {
                ScannedHead::Part => {
                    self.wire.is_part();
                    return PlainStep::Read;
                }
                ScannedHead::Other => return PlainStep::Leave,
                ScannedHead::Plain(plain) => plain,
            };
            let (head_bytes, all_bytes) = (plain.head_bytes, plain.head_bytes + plain.body_bytes);
            let hit = match &plain.simple {
                Some(SimpleCommand::Look(look)) => self.api.hit(look, alternative.as_deref(), T::SENDS_FILES, outbox.room()),
                _ => MemoryHit::NotPlain,
            };
            let MemoryHit::Answered(body) = hit else {
                let body = &waiting[head_bytes..all_bytes];
                return match plain.simple.and_then(|simple| self.api.errand(&simple, body)) {
                    Some(errand) => {
                        self.wire.take(all_bytes);
                        PlainStep::Run(errand)
                    }
                    None => PlainStep::Ask(WholeRequest { head_bytes, all_bytes, was_looked_up: matches!(hit, MemoryHit::NotAtHand) }),
                };
            };
            outbox.push_content(body);
            self.wire.take(all_bytes);
            self.activity.end_header();
        }
        PlainStep::Read
    }

    /// Takes a request out of the buffer; `None`: it is hyper that has to say what is wrong with it.
    fn take(&mut self, asked: &WholeRequest) -> Option<Request<Full<Bytes>>> {
        let bytes = Bytes::copy_from_slice(&self.wire.parts().0[..asked.all_bytes]);
        let request = request_of(&bytes, asked.head_bytes)?;
        self.wire.take(asked.all_bytes);
        Some(request)
    }

    /// Has the backend work on a request, and answers it. `false`: the connection is to end.
    async fn carry_out(&mut self, errand: SimpleErrand) -> io::Result<bool> {
        let (_working, owed) = (self.activity.work(), self.activity.owe());
        // Answers that are ready do not wait for one that may take its time.
        self.wire.flush().await?;
        let Some(done) = self.unless_gone(self.api.run(errand)).await else { return Ok(false) };
        drop(owed);
        let (is_head, is_last) = (done.is_head(), self.activity.is_draining());
        match self.api.put_done(done, self.alternative.load().as_deref(), is_last, self.wire.parts().1.room()) {
            Ok(body) => {
                self.wire.parts().1.push(body);
                Ok(!is_last)
            }
            Err(problem) => {
                let response = self.api.share(problem.into_response(), None);
                self.send(if is_head { without_body(response) } else { response }, is_head).await
            }
        }
    }

    /// Answers one request. `false`: the connection is to end.
    async fn answer(&mut self, mut request: Request<Full<Bytes>>, was_looked_up: bool) -> io::Result<bool> {
        let _working = self.activity.work();
        let is_head = *request.method() == Method::HEAD;
        let response = match if was_looked_up { None } else { self.api.glance(&mut request) } {
            Some(response) => response,
            None => {
                // Answers that are ready do not wait for one that may take its time.
                self.wire.flush().await?;
                self.activity.allow(self.api.patience(request.method(), request.uri().path()));
                let (answer, owed) = (self.api.answer(request), self.activity.owe());
                let Some(mut response) = self.unless_gone(answer).await else { return Ok(false) };
                response.body_mut().owe(owed);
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
            _ if has_none => AnswerFraming::None,
            Some(bytes) => AnswerFraming::Length(bytes.len()),
            None => AnswerFraming::Chunks,
        };
        let is_last = self.activity.is_draining() || parts.headers.contains_key(CONNECTION);
        let out = self.wire.parts().1.room();
        begin(out, parts.status, self.api.now(), self.alternative.load().as_deref());
        put_head(out, &parts.headers, framing, is_last);
        match (framing, whole) {
            (AnswerFraming::Chunks, _) => Ok(self.send_chunks(&mut body).await? && !is_last),
            (AnswerFraming::Length(_), Some(bytes)) => {
                self.wire.parts().1.push(bytes);
                Ok(!is_last)
            }
            _ => Ok(!is_last),
        }
    }

    /// Sends the header, and a body as it is made. `false`: the client is gone.
    async fn send_chunks(&mut self, body: &mut ResponseBody) -> io::Result<bool> {
        self.wire.flush().await?;
        while let Some(frame) = self.unless_gone(body.frame()).await {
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

    /// Waits for what is being made for the client, unless that goes away meanwhile: then it is dropped. A client that already sends its next request is there.
    async fn unless_gone<F: Future>(&mut self, making: F) -> Option<F::Output> {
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
                Ok(0) if self.activity.outlives_end() => Poll::Pending,
                Ok(0) | Err(_) => Poll::Ready(None),
            }
        })
        .await
    }
}
