//! Moves bytes between a socket and its [`Session`].
//!
//! It keeps reading while replies wait to be sent, because many clients send a whole pipeline before they read. Commands pause at
//! `redis.output_bytes` of unsent replies, and reading pauses at the size of the largest request. Both pause earlier while the memory
//! budget is used up (R8).

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use isochrone_command::internal::{MemoryBudget, UNCHARGED_BYTES};
use isochrone_listener::accept::Phase;
use isochrone_listener::meter::ConnectionMeter;
use isochrone_redis::Limits;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::blocking::BlockedCommand;
use crate::connection_memory::{ConnectionMemory, FREE_BUFFER_BYTES};
use crate::meters::count_disconnect;
use crate::service::RedisService;
use crate::session::Session;

/// The free space for one read.
const READ_BYTES: usize = 16 << 10;
/// An empty buffer keeps at most this much memory, and only while less than a quarter of the budget is in use.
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

    /// The end of a large buffer has not been touched yet.
    fn memory_bytes(&self) -> usize {
        self.bytes.capacity().min(self.bytes.len() + IDLE_BUFFER_BYTES)
    }

    /// Moves the rest to the front only once that is at most half of the buffer, so that the total cost is linear.
    fn consume(&mut self, count: usize, budget: &MemoryBudget) {
        self.start += count;
        if self.start == 0 || self.start < self.bytes.len() - self.start {
            return;
        }
        self.bytes.drain(..std::mem::take(&mut self.start));
        let capacity = self.bytes.capacity();
        if capacity > READ_BYTES && (capacity > IDLE_BUFFER_BYTES || budget.used_bytes() > budget.bytes_max() / 4) {
            self.bytes.shrink_to_fit();
        }
    }
}

struct Connection<'a, S> {
    stream: S,
    session: Session,
    service: Arc<RedisService>,
    meter: &'a ConnectionMeter,
    memory: ConnectionMemory,
    input: Buffer,
    output: Buffer,
    /// Whether the input has no complete request.
    needs_input: bool,
    /// Whether the client has closed its half of the connection.
    has_ended: bool,
    /// Whether TLS may still hold written bytes.
    needs_flush: bool,
}

/// What a connection has to do next.
#[derive(Default)]
struct Readiness {
    can_process: bool,
    can_deliver: bool,
}

/// Serves a client until it disconnects. While the listener drains, the connection closes as soon as it is between requests.
pub(crate) async fn serve<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    session: Session,
    meter: &ConnectionMeter,
    phase: watch::Receiver<Phase>,
) {
    let service = Arc::clone(&session.client.service);
    let mut connection = Connection {
        stream,
        session,
        memory: ConnectionMemory::new(&service),
        service,
        meter,
        input: Buffer::default(),
        output: Buffer::default(),
        needs_input: true,
        has_ended: false,
        needs_flush: false,
    };
    if let Err(error) = connection.run(phase).await {
        tracing::debug!(%error, "a Redis connection failed");
    }
    // The connection counts as open until its pops are undone, so a daemon that stops waits for them.
    let attempts = connection.session.client.attempts.take();
    drop(connection);
    if let Some(attempts) = attempts {
        attempts.finished().await;
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<'_, S> {
    async fn run(&mut self, mut phase: watch::Receiver<Phase>) -> io::Result<()> {
        let mut draining = pin!(async move { phase.wait_for(|phase| *phase != Phase::Serving).await.map(drop) });
        let mut is_draining = false;
        let mut has_run_command = false;
        let service = Arc::clone(&self.service);
        let mut closing = pin!(async { service.is_closing.subscribe().wait_for(|is_closing| *is_closing).await.map(drop) });
        loop {
            if is_draining && *service.is_closing.borrow() {
                self.session.client.must_close = true;
                return self.close().await;
            }
            // A client that has just connected may not retry its first command, which is on its way.
            let is_command_expected = is_draining && !has_run_command && service.is_handing_over.load(Ordering::Relaxed);
            let is_between_requests = self.input.pending().is_empty() && self.session.client.transaction.is_none() && !is_command_expected;
            let is_blocked = self.session.client.blocked.is_some();
            let is_waiting = self.session.client.blocked.as_ref().is_some_and(BlockedCommand::is_waiting);
            if (self.has_ended && (self.needs_input || is_blocked)) || (is_draining && (is_between_requests || is_waiting)) {
                return self.close().await;
            }
            let ready = poll_fn(|context| {
                let transferred = self.poll_transfer(context);
                if transferred.is_ready() {
                    return transferred;
                }
                if is_draining {
                    drop(ready!(closing.as_mut().poll(context)));
                } else {
                    drop(ready!(draining.as_mut().poll(context)));
                }
                is_draining = true;
                Poll::Ready(Ok(Readiness::default()))
            });
            let ready = ready.await?;
            if ready.can_process {
                self.session.client.buffered = (self.input.pending().len(), self.output.pending().len());
                let progress = self.session.process_unconfirmed(self.input.pending(), &mut self.output.bytes).await;
                self.input.consume(progress.consumed, &self.service.memory);
                self.needs_input = progress.needs_input;
                if progress.consumed > 0 {
                    has_run_command = true;
                    self.memory.record_request();
                }
                self.charge_buffers();
                if progress.must_close {
                    return self.close().await;
                } else if !progress.needs_input {
                    // A long pipeline must not hold up the thread's other connections.
                    tokio::task::yield_now().await;
                }
            }
            if ready.can_deliver && !self.session.deliver_messages(&mut self.output.bytes) {
                return Ok(());
            }
        }
    }

    /// Removes output that was sent, and confirms the pops whose replies that completes.
    fn consume_output(&mut self, sent: usize) {
        let receipts = &mut self.session.client.receipts;
        let sent_through = self.output.start + sent;
        while let Some((_, receipt)) = receipts.pop_front_if(|(end, _)| *end <= sent_through) {
            receipt.confirm();
        }
        self.output.consume(sent, &self.service.memory);
        for (end, _) in receipts {
            *end -= sent_through - self.output.start;
        }
    }

    fn charge_buffers(&mut self) {
        self.memory.charge(self.input.memory_bytes() + self.output.memory_bytes());
    }

    /// Writes and reads what it can. Ready once the session has something to do.
    fn poll_transfer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Readiness>> {
        self.poll_write(context)?;
        let unsent = self.output.pending().len();
        // Clients that read slowly leave half of the budget to the others.
        let RedisService { options, memory, .. } = &*self.service;
        let has_capacity = unsent == 0 || (unsent < options.output_bytes && memory.used_bytes() < memory.bytes_max() / 2);
        let may_process = has_capacity && self.session.client.poll_unblocked(context).is_ready();
        // A blocked client gets its reply only if it is still there.
        let must_read = !may_process || self.session.client.blocked.is_some();
        while !self.has_ended && (self.needs_input || must_read) && self.input.pending().len() <= Limits::default().request_bytes {
            let is_small = self.input.bytes.len() + READ_BYTES <= FREE_BUFFER_BYTES;
            if !is_small && self.memory.poll_room(context, READ_BYTES, self.needs_input && unsent == 0).is_pending() {
                break;
            }
            self.input.bytes.reserve(READ_BYTES);
            let Poll::Ready(read) = pin!(self.stream.read_buf(&mut self.input.bytes)).poll(context)? else { break };
            self.meter.received.increment(read as u64);
            self.service.meters.received_bytes.fetch_add(read as u64, Ordering::Relaxed);
            self.memory.record_transfer(read);
            self.has_ended = read == 0;
            self.needs_input = false;
            self.charge_buffers();
        }
        self.charge_buffers();
        let ready = Readiness { can_process: may_process && !self.needs_input, can_deliver: self.poll_messages(context).is_ready() };
        if self.has_ended && self.session.client.blocked.is_some() {
            // It must not pop an element that no client would get.
            return Poll::Ready(Ok(Readiness::default()));
        }
        let held_bytes = self.input.pending().len() + unsent + self.session.client.transaction.as_ref().map_or(0, |queued| queued.bytes);
        if self.memory.poll_stalled(context, held_bytes, unsent > 0).is_ready() {
            tracing::warn!(
                bytes = held_bytes,
                "disconnected a stalled Redis client, because others need its share of `redis.memory_bytes`"
            );
            count_disconnect("memory");
            return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
        }
        if ready.can_process || ready.can_deliver { Poll::Ready(Ok(ready)) } else { Poll::Pending }
    }

    fn poll_write(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while !self.output.pending().is_empty()
            && let Poll::Ready(written) = Pin::new(&mut self.stream).poll_write(context, self.output.pending())?
        {
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.meter.sent.increment(written as u64);
            self.service.meters.sent_bytes.fetch_add(written as u64, Ordering::Relaxed);
            self.memory.record_transfer(written);
            self.consume_output(written);
            self.needs_flush = true;
        }
        self.needs_flush = self.needs_flush && Pin::new(&mut self.stream).poll_flush(context)?.is_pending();
        Ok(())
    }

    /// Ready once messages can be delivered, or the subscriber must be disconnected.
    fn poll_messages(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let is_flushed = self.output.pending().is_empty();
        if self.session.client.poll_invalidations(context, is_flushed).is_ready() {
            return Poll::Ready(());
        }
        let Some(mailbox) = &self.session.client.subscriber.mailbox else { return Poll::Pending };
        if is_flushed && self.input.pending().is_empty() {
            self.memory.record_request();
        }
        ready!(mailbox.poll_ready(context, is_flushed));
        let bytes = mailbox.next_bytes();
        if bytes > UNCHARGED_BYTES { self.memory.poll_room(context, bytes, true) } else { Poll::Ready(()) }
    }

    /// Sends the last replies. It then discards input until the client closes, because a reset would destroy them.
    async fn close(&mut self) -> io::Result<()> {
        self.session.client.blocked = None;
        while !self.output.pending().is_empty() {
            let written = timeout(CLOSE_TIMEOUT, self.stream.write(self.output.pending())).await??;
            if written == 0 {
                return Ok(());
            }
            self.consume_output(written);
        }
        timeout(CLOSE_TIMEOUT, self.stream.shutdown()).await??;
        if self.session.client.must_close {
            timeout(CLOSE_TIMEOUT, tokio::io::copy(&mut self.stream, &mut tokio::io::sink())).await??;
        }
        Ok(())
    }
}
