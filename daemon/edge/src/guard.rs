//! Holds a connection to its limits and to its listener's end, whatever it is served by.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch::{self, error::RecvError};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep_until, timeout};

use crate::accept::Phase;
use crate::activity::{Activity, Verdict, Watched};
use crate::limits::ConnectionLimits;
use crate::meter::refused;

/// How long a last word to a client that is cut off may take.
const LAST_WORD: Duration = Duration::from_secs(1);

/// What a client still sends after the last answer is read up to so many bytes.
const LINGER_BYTES_MAX: usize = 4 << 20;

/// Some time after the listener has begun to drain.
pub async fn drained(phase: &mut watch::Receiver<Phase>, grace: Duration) {
    // An error says that the listener is gone altogether.
    if phase.wait_for(|phase| *phase != Phase::Serving).await.is_ok_and(|phase| *phase == Phase::Draining) {
        tokio::time::sleep(grace).await;
    }
}

/// How the watch over a connection ended.
#[derive(Debug)]
pub enum End<T> {
    /// It ended by itself.
    Done(T),
    /// It is cut off, for that reason.
    Cut(&'static str),
}

/// What conducts a connection.
pub trait Conduct: Future {
    /// Whether one request follows the other, so that a header that has begun is waited for.
    const IS_HTTP1: bool;
    /// Takes no further request, and ends after those under way.
    fn finish(self: Pin<&mut Self>);
}

/// Holds a connection to its limits and to its listener's end.
pub struct Guard {
    /// What the connection is doing.
    pub activity: Arc<Activity>,
    /// Its limits.
    pub limits: ConnectionLimits,
    /// How far the listener is.
    pub phase: watch::Receiver<Phase>,
}

impl Guard {
    /// Drives the connection until it ends, breaks a limit, or the listener cuts it.
    pub async fn watch<C: Conduct>(&mut self, mut connection: Pin<&mut C>) -> End<C::Output> {
        let mut look = pin!(sleep_until(Instant::now() + self.limits.header_read));
        // It may have been accepted while the listener was draining already.
        self.phase.mark_changed();
        let mut seen = self.phase.clone();
        loop {
            let is_settled = self.activity.is_draining();
            seen.mark_unchanged();
            tokio::select! {
                biased;
                // Before the connection: one that is never short of requests uses up the time that a task has in a turn, and nothing behind it would be looked at.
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
                result = connection.as_mut() => return End::Done(result),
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

    /// An HTTP/2 client is told at once; one of HTTP/1 with the next answer.
    fn drain<C: Conduct>(&self, connection: Pin<&mut C>) {
        self.activity.drain();
        if !C::IS_HTTP1 {
            connection.finish();
        }
    }

    /// While draining: a connection that has nothing to do ends; one in the midst of a request ends after it.
    fn finish_when_idle<C: Conduct>(&self, connection: Pin<&mut C>) {
        if !self.activity.is_in_header() {
            connection.finish();
        }
    }

    /// Reads away what the client still sends, for a short while: closing a socket with unread bytes resets it, and the reset may
    /// overtake the last answer (RFC 9112 section 9.6).
    pub async fn linger<T: AsyncRead + AsyncWrite + Unpin>(&self, mut io: Watched<T>) {
        // It may have been shut down already.
        let _ = timeout(LAST_WORD, io.shutdown()).await;
        if self.activity.is_eof() {
            return;
        }
        let mut sink = BytesMut::with_capacity(16 << 10);
        let mut left = LINGER_BYTES_MAX;
        let read_away = async {
            while let Ok(count @ 1..) = io.read_buf(&mut sink).await {
                sink.clear();
                left = left.saturating_sub(count);
                if left == 0 {
                    break;
                }
            }
        };
        // Running out of time is as good as an end.
        let _ = timeout(self.limits.linger, read_away).await;
    }
}

/// As `phase.changed()`, which takes a lock that all threads share whenever it is polled. This one asks `seen` first, a copy that was up to date when it began.
async fn next_phase(phase: &mut watch::Receiver<Phase>, seen: &watch::Receiver<Phase>) -> Result<(), RecvError> {
    let (mut changed, mut told) = (pin!(unconstrained(phase.changed())), None::<Waker>);
    poll_fn(|cx| {
        if told.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) && matches!(seen.has_changed(), Ok(false)) {
            return Poll::Pending;
        }
        told = Some(cx.waker().clone());
        changed.as_mut().poll(cx)
    })
    .await
}

fn cut<T>(reason: &'static str) -> End<T> {
    refused(reason);
    End::Cut(reason)
}

/// Says why its request is not answered to a client from which no further one is taken. No answer may be under way.
pub async fn last_word<T: AsyncWrite + Unpin>(io: &mut T, words: &[u8]) {
    // A client that does not take it gets none.
    let _ = timeout(LAST_WORD, io.write_all(words)).await;
}
