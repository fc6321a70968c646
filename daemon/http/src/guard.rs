//! Enforces timeouts and graceful shutdown on a connection, for any protocol.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use isochrone_listener::accept::Phase;
use isochrone_listener::meter::refused;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch::{self, error::RecvError};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until, timeout};

use crate::activity::{Activity, Verdict, Watched};
use crate::limits::ConnectionLimits;

/// The timeout for the final write to a connection that is being closed.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of bytes that are discarded after the last response.
const LINGER_BYTES_MAX: usize = 4 << 20;

/// Completes `grace` after the listener starts draining, or at once if it is aborted.
pub async fn drained(phase: &mut watch::Receiver<Phase>, grace: Duration) {
    // An error means that the listener was dropped.
    if phase.wait_for(|phase| *phase != Phase::Serving).await.is_ok_and(|phase| *phase == Phase::Draining) {
        tokio::time::sleep(grace).await;
    }
}

/// How a guarded connection ended.
#[derive(Debug)]
pub enum End<T> {
    /// It ended by itself.
    Done(T),
    /// The guard closed it, for this reason.
    Cut(&'static str),
}

/// A future that drives a connection.
pub trait ConnectionDriver: Future {
    /// Whether requests are sequential, so that the header timeout applies.
    const IS_HTTP1: bool;
    /// Accepts no further requests, and ends after those in flight.
    fn finish(self: Pin<&mut Self>);
}

/// The watchdog that enforces timeouts and graceful shutdown on one connection.
pub struct Guard {
    /// What the connection is doing.
    pub activity: Arc<Activity>,
    /// Its limits.
    pub limits: ConnectionLimits,
    /// The listener's stage of shutdown.
    pub phase: watch::Receiver<Phase>,
}

impl Guard {
    /// Drives the connection until it ends, exceeds a limit, or the listener aborts.
    pub async fn watch<C: ConnectionDriver>(&mut self, mut connection: Pin<&mut C>) -> End<C::Output> {
        let mut look = pin!(sleep_until(Instant::now() + self.limits.header_read));
        // The listener may already have been draining when the connection was accepted.
        self.phase.mark_changed();
        let mut seen = self.phase.clone();
        loop {
            let is_settled = self.activity.is_draining();
            seen.mark_unchanged();
            tokio::select! {
                biased;
                // Check the phase first. A connection that always has requests uses up the task's cooperative budget, and would starve the
                // later branches.
                changed = next_phase(&mut self.phase, &seen) => {
                    let phase = changed.map_or(Phase::Aborted, |()| *self.phase.borrow());
                    match phase {
                        Phase::Serving => {}
                        Phase::Draining => {
                            self.drain(connection.as_mut());
                            look.as_mut().reset(Instant::now() + self.limits.drain_idle);
                        }
                        Phase::Aborted => return End::Cut("aborted"),
                    }
                }
                end = poll_fn(|cx| match connection.as_mut().poll(cx) {
                    Poll::Pending if !C::IS_HTTP1 && self.activity.is_shed() => Poll::Ready(cut("memory")),
                    polled => polled.map(End::Done),
                }) => return end,
                () = look.as_mut() => match self.activity.verdict(&self.limits, C::IS_HTTP1) {
                    Verdict::SlowHeader => return cut("header_slow"),
                    Verdict::Idle if self.activity.is_working() => return cut("client_stalled"),
                    Verdict::Idle => return End::Cut("idle"),
                    Verdict::Until(_) if is_settled => {
                        self.finish_when_idle(connection.as_mut());
                        look.as_mut().reset(Instant::now() + self.limits.drain_idle);
                    }
                    Verdict::Until(at) => look.as_mut().reset(at),
                },
            }
        }
    }

    /// Starts draining. An HTTP/2 client is notified at once, and an HTTP/1 client with the next response.
    fn drain<C: ConnectionDriver>(&self, connection: Pin<&mut C>) {
        self.activity.drain();
        if !C::IS_HTTP1 {
            connection.finish();
        }
    }

    /// While draining, closes an idle connection. One that is in the middle of a request closes after it.
    fn finish_when_idle<C: ConnectionDriver>(&self, connection: Pin<&mut C>) {
        if !self.activity.is_in_header() {
            connection.finish();
        }
    }

    /// Lingering close: briefly discards the client's remaining input. Closing a socket with unread bytes sends a reset, which may destroy
    /// the last response (RFC 9112 section 9.6).
    pub async fn linger<T: AsyncRead + AsyncWrite + Unpin>(&self, mut io: Watched<T>) {
        // It may have been shut down already.
        let _ = timeout(FINAL_WRITE_TIMEOUT, io.shutdown()).await;
        if self.activity.is_eof() {
            return;
        }
        let mut sink = BytesMut::with_capacity(16 << 10);
        let mut left = LINGER_BYTES_MAX;
        let discard_rest = async {
            while let Ok(count @ 1..) = io.read_buf(&mut sink).await {
                sink.clear();
                left = left.saturating_sub(count);
                if left == 0 {
                    break;
                }
            }
        };
        // A timeout is as good as EOF here.
        let _ = timeout(self.limits.linger, discard_rest).await;
    }
}

/// Like `phase.changed()`, which takes a lock that all threads share on every poll. This avoids the lock by first checking `seen`, a clone
/// that was up to date when the call began.
async fn next_phase(phase: &mut watch::Receiver<Phase>, seen: &watch::Receiver<Phase>) -> Result<(), RecvError> {
    let (mut changed, mut registered) = (pin!(unconstrained(phase.changed())), None::<Waker>);
    poll_fn(|cx| {
        if registered.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) && matches!(seen.has_changed(), Ok(false)) {
            return Poll::Pending;
        }
        registered = Some(cx.waker().clone());
        changed.as_mut().poll(cx)
    })
    .await
}

fn cut<T>(reason: &'static str) -> End<T> {
    refused(reason);
    End::Cut(reason)
}

/// Writes a final error response to a connection that is about to close. No other response may be in progress.
pub async fn last_word<T: AsyncWrite + Unpin>(io: &mut T, words: &[u8]) {
    // A client that does not read it in time does not get it.
    let _ = timeout(FINAL_WRITE_TIMEOUT, io.write_all(words)).await;
}
