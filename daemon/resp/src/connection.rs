//! Moves bytes between a socket and its [`Session`].
//!
//! It keeps reading while replies wait to be sent, because many clients send a whole pipeline before they read. Commands pause at
//! `redis.output_bytes` of unsent replies, and reading pauses at the size of the largest request.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use isochrone_edge::ConnectionMeter;
use isochrone_edge::serving::Phase;
use isochrone_redis::Limits;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::session::Session;

/// The free space for one read.
const READ_BYTES: usize = 16 << 10;
/// An empty buffer keeps at most this much memory.
const IDLE_BUFFER_BYTES: usize = 128 << 10;
/// How long the last replies may take before the connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Bytes that are consumed from the front.
#[derive(Default)]
struct Buffer {
    bytes: Vec<u8>,
    start: usize,
}

impl Buffer {
    fn pending(&self) -> &[u8] {
        &self.bytes[self.start..]
    }

    /// Moves the rest to the front only once that is at most half of the buffer, so that the total cost is linear.
    fn consume(&mut self, count: usize) {
        self.start += count;
        if self.start >= self.bytes.len() - self.start {
            self.bytes.drain(..std::mem::take(&mut self.start));
            if self.bytes.is_empty() && self.bytes.capacity() > IDLE_BUFFER_BYTES {
                self.bytes = Vec::new();
            }
        }
    }
}

struct Connection<'a, S> {
    stream: S,
    session: Session,
    meter: &'a ConnectionMeter,
    input: Buffer,
    output: Buffer,
    /// Whether the input has no complete request.
    needs_input: bool,
    /// Whether the client has closed its half of the connection.
    has_ended: bool,
    /// Whether TLS may still hold written bytes.
    needs_flush: bool,
}

/// Serves a client until it disconnects. While the listener drains, the connection closes as soon as it is between requests.
pub(crate) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    session: Session,
    meter: &ConnectionMeter,
    phase: watch::Receiver<Phase>,
) {
    let (input, output) = Default::default();
    let mut connection = Connection { stream, session, meter, input, output, needs_input: true, has_ended: false, needs_flush: false };
    if let Err(error) = connection.run(phase).await {
        tracing::debug!(%error, "a Redis connection failed");
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<'_, S> {
    async fn run(&mut self, mut phase: watch::Receiver<Phase>) -> io::Result<()> {
        let output_max = self.session.client.service.options.output_bytes;
        let mut draining = pin!(async move { phase.wait_for(|phase| *phase != Phase::Serving).await.map(drop) });
        let mut is_draining = false;
        loop {
            if !self.needs_input && self.output.pending().len() < output_max {
                let progress = self.session.process(self.input.pending(), &mut self.output.bytes).await;
                self.input.consume(progress.consumed);
                self.needs_input = progress.needs_input;
                if progress.must_close {
                    return self.close().await;
                } else if !progress.needs_input {
                    // A long pipeline must not hold up the thread's other connections.
                    tokio::task::yield_now().await;
                }
            }
            if let Some(mailbox) = &self.session.client.subscriber.mailbox
                && (self.output.pending().is_empty() || mailbox.has_overflowed())
                && !self.session.deliver_messages(&mut self.output.bytes)
            {
                return Ok(());
            }
            let is_between_requests = self.input.pending().is_empty() && self.session.client.transaction.is_none();
            if self.needs_input && (self.has_ended || (is_draining && is_between_requests)) {
                return self.close().await;
            }
            poll_fn(|context| {
                let transferred = self.poll_transfer(context, output_max);
                if transferred.is_pending() && !is_draining && draining.as_mut().poll(context).is_ready() {
                    is_draining = true;
                    return Poll::Ready(Ok(()));
                }
                transferred
            })
            .await?;
        }
    }

    /// Writes and reads what it can. Ready once the session has something to do.
    fn poll_transfer(&mut self, context: &mut Context<'_>, output_max: usize) -> Poll<io::Result<()>> {
        while !self.output.pending().is_empty()
            && let Poll::Ready(written) = Pin::new(&mut self.stream).poll_write(context, self.output.pending())?
        {
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.meter.sent.increment(written as u64);
            self.output.consume(written);
            self.needs_flush = true;
        }
        self.needs_flush = self.needs_flush && Pin::new(&mut self.stream).poll_flush(context)?.is_pending();
        let can_process = self.output.pending().len() < output_max;
        while !self.has_ended && (self.needs_input || !can_process) && self.input.pending().len() <= Limits::default().request_bytes {
            self.input.bytes.reserve(READ_BYTES);
            let Poll::Ready(read) = pin!(self.stream.read_buf(&mut self.input.bytes)).poll(context)? else { break };
            self.meter.received.increment(read as u64);
            (self.has_ended, self.needs_input) = (read == 0, false);
        }
        let mailbox = self.session.client.subscriber.mailbox.as_ref();
        let has_messages = mailbox.is_some_and(|mailbox| mailbox.poll_ready(context, self.output.pending().is_empty()).is_ready());
        if (can_process && !self.needs_input) || has_messages { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Sends the last replies. It then discards input until the client closes, because a reset would destroy them.
    async fn close(&mut self) -> io::Result<()> {
        while !self.output.pending().is_empty() {
            let written = timeout(CLOSE_TIMEOUT, self.stream.write(self.output.pending())).await??;
            self.output.consume(if written == 0 { return Ok(()) } else { written });
        }
        timeout(CLOSE_TIMEOUT, self.stream.shutdown()).await??;
        if self.session.client.must_close {
            timeout(CLOSE_TIMEOUT, tokio::io::copy(&mut self.stream, &mut tokio::io::sink())).await??;
        }
        Ok(())
    }
}
