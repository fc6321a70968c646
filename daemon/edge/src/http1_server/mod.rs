//! The connection loop of the client and admin APIs for HTTP/1.0 and HTTP/1.1.
//!
//! ```text
//!   socket ──> buffer ──head──> hit: served from memory, in the same write as the responses before it
//!                          ├──> simple: one backend call at a time, whose result is written as bytes
//!                          └──> any other request: an exchange with the handler, with a header map
//! ```
//!
//! Pipelined hits get their responses in one write, and an idle connection holds no buffer.

mod exchange;
pub(crate) mod fuzz;
mod simple;
#[cfg(test)]
mod tests;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::Request;
use isochrone_http::activity::Watched;
use isochrone_http::guard::{End, Guard, last_word};
use isochrone_http::http1::{GuardedLoop, InvalidRequest, Recipient, Wire, header_slots, parse_request_as};
use isochrone_http::transport::Transport;
use isochrone_listener::meter::refused;

use crate::api::{Api, BackendCall, without_body};
use crate::connection::{ConnectionShared, RequestHandler, closing_response};
use crate::problem::{ApiProblem, Kind};
use exchange::{ApiExchange, Http1Body};
use simple::simple_command;

pub(crate) use simple::{SimpleClient, SimpleCommand, SimpleRead, SimpleWrite};

/// What the connection does after it has served all hits in the buffer. A request has been consumed from the buffer by then.
enum ApiStep<'a> {
    Read,
    Flush,
    Run(&'a Api, BackendCall),
    Handle(ApiExchange, Request<Http1Body>),
    Refuse(InvalidRequest),
}

/// Serves a connection until it ends.
pub(crate) async fn serve<T: Transport, H: RequestHandler>(mut io: Watched<T>, shared: &ConnectionShared<H>, guard: &mut Guard) {
    let should_close = AtomicBool::new(false);
    let activity = Arc::clone(&guard.activity);
    let end = {
        let mut connection = ApiConnection { wire: Wire::new(&mut io, &activity, shared.limits.header_bytes_hard()), shared };
        let run = pin!(connection.run(&should_close));
        guard.watch(pin!(GuardedLoop::new(run, &activity, &should_close))).await
    };
    let problem = match end {
        End::Done(Ok(invalid)) => invalid.map(problem_of),
        End::Cut("header_slow") => Some(Kind::TooSlow.because("the request headers arrived too slowly; nothing was applied")),
        End::Done(Err(_)) | End::Cut(_) => return,
    };
    if let Some(problem) = problem {
        last_word(&mut io, &closing_response(&problem, shared.handler.now())).await;
    }
    guard.linger(io).await;
}

fn problem_of(invalid: InvalidRequest) -> ApiProblem {
    let reason = match invalid {
        InvalidRequest::Fragment => return crate::problem::fragment_in_target(),
        InvalidRequest::UnknownCoding => return Kind::TransferCoding.because("`chunked` is the only supported transfer coding"),
        InvalidRequest::HeadTooLarge | InvalidRequest::TargetTooLong => {
            refused("header_bytes");
            return Kind::HeadersTooLarge.because("the request line and headers far exceed the size limits; nothing was applied");
        }
        InvalidRequest::Malformed(reason) => reason,
        InvalidRequest::NotChunked => "the last transfer coding must be `chunked`",
        InvalidRequest::Connect => "this server opens no tunnels",
    };
    refused("malformed");
    ApiProblem::malformed(format!("{reason}; nothing was applied"))
}

struct ApiConnection<'a, T, H> {
    wire: Wire<'a, T>,
    shared: &'a ConnectionShared<H>,
}

impl<'a, T: Transport, H: RequestHandler> ApiConnection<'a, T, H> {
    /// Returns after the last response, or at an invalid request.
    async fn run(&mut self, should_close: &AtomicBool) -> io::Result<Option<InvalidRequest>> {
        let invalid = loop {
            self.wire.give_way().await;
            let goes_on = match self.step() {
                ApiStep::Read => {
                    self.wire.flush().await?;
                    self.wire.read_unless(|| should_close.load(Ordering::Relaxed)).await?
                }
                ApiStep::Flush => {
                    self.wire.flush().await?;
                    true
                }
                ApiStep::Run(api, call) => self.run_call(api, call).await?,
                ApiStep::Handle(exchange, request) => exchange.respond(request, &mut self.wire, self.shared).await?,
                ApiStep::Refuse(invalid) => break Some(invalid),
            };
            if !goes_on {
                break None;
            }
        };
        self.wire.flush().await?;
        Ok(invalid)
    }

    /// Serves hits until a request needs something else.
    fn step(&mut self) -> ApiStep<'a> {
        let shared = self.shared;
        let activity = self.wire.activity();
        while self.wire.has_header() {
            if self.wire.is_full() {
                return ApiStep::Flush;
            }
            let (input, outbox) = self.wire.parts();
            let mut slots = header_slots();
            let parsed = parse_request_as(Recipient::Origin, input, &mut slots, &shared.limits.of_requests());
            let head = match &parsed {
                Ok(Some(head)) => head,
                Ok(None) => {
                    self.wire.is_part();
                    return ApiStep::Read;
                }
                Err(invalid) => return ApiStep::Refuse(*invalid),
            };
            let body = head.buffered_body(input);
            let consumed = head.bytes.len() + body.map_or(0, <[u8]>::len);
            // A hit has no `Connection: close`, which a draining listener has to send.
            if let (Some(api), Some(body)) = (shared.handler.api(), body)
                && !activity.is_draining()
                && let Some((client, command)) = simple_command(head, body, &shared.limits)
                && let Some(identity) = api.identify_simple(&client)
            {
                if let SimpleCommand::Read(read) = &command
                    && let Some(content) = api.hit(&identity, read, shared.alt_svc.load().as_deref(), T::SENDS_FILES, outbox.room())
                {
                    outbox.push_content(content);
                    self.wire.take(consumed);
                    activity.end_header();
                    continue;
                }
                if let Some(call) = api.prepare_call(identity, &command, body) {
                    self.wire.take(consumed);
                    return ApiStep::Run(api, call);
                }
            }
            let started = ApiExchange::start(head, body);
            self.wire.take(consumed);
            return match started {
                Ok((exchange, request)) => ApiStep::Handle(exchange, request),
                Err(invalid) => ApiStep::Refuse(invalid),
            };
        }
        ApiStep::Read
    }

    /// Runs a backend call and queues its response. Returns `false` if the connection must close.
    async fn run_call(&mut self, api: &Api, call: BackendCall) -> io::Result<bool> {
        let activity = self.wire.activity();
        let _working = activity.work();
        let mut exchange = ApiExchange::of_simple();
        let done = exchange.wait_for(pin!(api.run(call)), &mut self.wire).await?;
        let is_last = activity.is_draining();
        exchange.is_head = done.is_head();
        match api.put_call_response(done, self.shared.alt_svc.load().as_deref(), is_last, self.wire.parts().1.room()) {
            Ok(body) => {
                self.wire.parts().1.push(body);
                Ok(!is_last)
            }
            Err(problem) => {
                let response = api.add_cors(problem.into_response(), None);
                let response = if exchange.is_head { without_body(response) } else { response };
                exchange.send(response, &mut self.wire, self.shared).await
            }
        }
    }
}
