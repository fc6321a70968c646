//! The connection loop for HTTP/1.0 and HTTP/1.1.
//!
//! Requests are parsed in the connection's buffer. Cache hits are written straight into the outbox, so pipelined hits leave in one write. Any
//! other request becomes an [`Exchange`]. An idle connection holds no buffer.

mod exchange;
mod hit;
mod interim;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use isochrone_http::activity::Watched;
use isochrone_http::guard::{End, Guard, last_word};
use isochrone_http::http1::{Left, Wire};
use isochrone_http::transport::Transport;
use tokio::sync::oneshot;

use self::exchange::Exchange;
pub(super) use self::hit::BodyFiles;
use self::interim::InterimQueue;
use super::refusal::FrontRefusal;
use super::session::ClientConnection;
use super::tunnel;
use crate::http1::{GuardedLoop, header_slots, parse_request};
use crate::upstream::Io;

/// Why the loop ended.
enum LoopExit {
    /// The client has left or has had its last response.
    Close,
    /// The connection failed, or a response was cut short that only the end of the connection delimits. TLS sends no `close_notify` then.
    Abort,
    /// The next request is invalid.
    Refuse(FrontRefusal),
    /// A 101 was sent. The connection goes to this receiver, starting with the bytes that were read ahead.
    Upgrade(oneshot::Sender<Box<dyn Io>>, Bytes),
}

/// Serves a connection until it ends.
pub(super) async fn serve<T: Transport>(mut io: Watched<T>, session: &ClientConnection, guard: &mut Guard) {
    let should_close = AtomicBool::new(false);
    let end = {
        let wire = Wire::new(&mut io, &session.activity, session.front.limits.head_bytes);
        let mut connection = ConnectionLoop { wire, session, interims: None, should_close: &should_close };
        let run = pin!(connection.run());
        guard.watch(pin!(GuardedLoop::new(run, &session.activity, &should_close))).await
    };
    let refusal = match end {
        End::Done(Ok(LoopExit::Close)) => return guard.linger(io).await,
        End::Done(Ok(LoopExit::Upgrade(receiver, read_ahead))) => {
            io.give_back(read_ahead);
            return tunnel::hand_over(io, receiver, guard).await;
        }
        End::Done(Ok(LoopExit::Refuse(refusal))) => {
            refusal.count(session.client_info.client);
            refusal
        }
        End::Cut("header_slow") => {
            FrontRefusal::HeaderTimeout.log(session.client_info.client);
            FrontRefusal::HeaderTimeout
        }
        End::Done(Ok(LoopExit::Abort) | Err(_)) | End::Cut(_) => return,
    };
    last_word(&mut io, &refusal.bytes((session.front.wall)())).await;
    guard.linger(io).await;
}

/// What the loop does after it has served all hits in the buffer.
enum LoopStep {
    Read,
    Flush,
    Respond(Exchange),
    Exit(LoopExit),
}

struct ConnectionLoop<'a, T> {
    wire: Wire<'a, T>,
    session: &'a ClientConnection,
    /// The previous request's queue, kept to save an allocation.
    interims: Option<Arc<InterimQueue>>,
    should_close: &'a AtomicBool,
}

impl<T: Transport> ConnectionLoop<'_, T> {
    async fn run(&mut self) -> io::Result<LoopExit> {
        loop {
            self.wire.give_way().await;
            let mut exchange = match self.step() {
                LoopStep::Respond(exchange) => exchange,
                LoopStep::Flush => {
                    self.wire.flush().await?;
                    continue;
                }
                LoopStep::Read => {
                    self.wire.flush().await?;
                    let should_close = self.should_close;
                    if self.wire.read_unless(|| should_close.load(Ordering::Relaxed)).await? {
                        continue;
                    }
                    return Ok(LoopExit::Close);
                }
                LoopStep::Exit(exit) => {
                    self.wire.flush().await?;
                    return Ok(exit);
                }
            };
            if let Some(exit) = exchange.respond(&mut self.wire, self.session).await? {
                return Ok(exit);
            }
        }
    }

    /// Serves hits until the buffer holds something else.
    #[inline(never)]
    fn step(&mut self) -> LoopStep {
        let session = self.session;
        if session.activity.is_draining() && session.front.handler.is_replaced_dyn() {
            return LoopStep::Exit(LoopExit::Close);
        }
        let limits = session.front.limits.of_requests();
        while self.wire.has_header() {
            if self.wire.is_full() {
                return LoopStep::Flush;
            }
            let is_last = session.activity.is_draining();
            let (input, outbox) = self.wire.parts();
            let mut slots = header_slots();
            let (consumed, step) = match parse_request(input, &mut slots, &limits) {
                Err(invalid) => return LoopStep::Exit(LoopExit::Refuse(invalid.into())),
                Ok(None) => (0, Some(LoopStep::Read)),
                Ok(Some(head)) if hit::try_write::<T>(&head, session, is_last, outbox) => {
                    session.activity.end_header();
                    (head.bytes.len(), is_last.then_some(LoopStep::Exit(LoopExit::Close)))
                }
                Ok(Some(head)) => match Exchange::start(&head, input, session, InterimQueue::reuse(&mut self.interims)) {
                    Ok((exchange, consumed)) => (consumed, Some(LoopStep::Respond(exchange))),
                    Err(invalid) => return LoopStep::Exit(LoopExit::Refuse(invalid.into())),
                },
            };
            self.wire.take(consumed);
            if consumed == 0 {
                self.wire.is_part();
            }
            if let Some(step) = step {
                return step;
            }
        }
        LoopStep::Read
    }
}

/// What the client has sent beyond the last request.
fn read_ahead<T: Transport>(wire: &mut Wire<'_, T>) -> Bytes {
    match wire.leave() {
        Left::Rest(rest) => rest,
        Left::Done => Bytes::new(),
    }
}
