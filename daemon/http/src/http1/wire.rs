//! The input and output buffers of an HTTP/1.1 connection.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWrite};

use super::outbox::{BUFFER_BYTES, NextSend, Outbox, borrow_buffer, return_buffer};
use crate::activity::{Activity, Watched};
use crate::transport::Transport;

/// How much output may be buffered before it must be flushed.
const OUTBOX_BYTES_MAX: usize = 256 << 10;
/// After this many steps without waiting, a connection yields to the others on its thread, however much input it has.
const STEPS_MAX: u32 = 16;

/// What is left of a connection that a [`Wire`] gives up.
#[derive(Debug)]
pub enum Left {
    /// The client has disconnected, or was sent `Connection: close`.
    Done,
    /// The next protocol must continue with these bytes, which were read ahead.
    Rest(Bytes),
}

/// A connection with its unparsed input and unsent output. An idle connection holds no buffer.
pub struct Wire<'a, T> {
    io: &'a mut Watched<T>,
    activity: &'a Arc<Activity>,
    /// The size limit of a request's headers.
    header_bytes: usize,
    /// The received bytes. The first `consumed` of them have been parsed.
    input: Vec<u8>,
    consumed: usize,
    /// How many bytes after `consumed` are known to be an incomplete request head.
    incomplete_bytes: usize,
    outbox: Outbox,
    /// The transport may still hold bytes that were written, as TLS does.
    is_unflushed: bool,
    /// The steps since the connection last had to wait.
    steps: u32,
}

impl<'a, T: Transport> Wire<'a, T> {
    /// Wraps a connection whose request headers may have up to `header_bytes`.
    pub fn new(io: &'a mut Watched<T>, activity: &'a Arc<Activity>, header_bytes: usize) -> Self {
        Self {
            io,
            activity,
            header_bytes,
            input: Vec::new(),
            consumed: 0,
            incomplete_bytes: 0,
            outbox: Outbox::default(),
            is_unflushed: false,
            steps: 0,
        }
    }

    /// What the connection is doing.
    #[must_use]
    pub const fn activity(&self) -> &'a Arc<Activity> {
        self.activity
    }

    /// The unconsumed input, and the outbox.
    pub fn parts(&mut self) -> (&[u8], &mut Outbox) {
        (&self.input[self.consumed..], &mut self.outbox)
    }

    /// Consumes `count` bytes of input.
    pub const fn take(&mut self, count: usize) {
        self.consumed += count;
    }

    /// Records that the unconsumed input is only an incomplete request head.
    pub const fn is_part(&mut self) {
        self.incomplete_bytes = self.input.len() - self.consumed;
    }

    /// Whether the outbox should be flushed before more is added.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.outbox.len() > OUTBOX_BYTES_MAX
    }

    /// Yields periodically to the thread's other connections.
    pub async fn give_way(&mut self) {
        self.steps += 1;
        if self.steps == STEPS_MAX {
            self.steps = 0;
            tokio::task::yield_now().await;
        }
    }

    /// Returns the unconsumed input, for another protocol to continue with.
    pub fn leave(&mut self) -> Left {
        let rest = Bytes::from(std::mem::take(&mut self.input)).slice(std::mem::take(&mut self.consumed)..);
        // An idle connection that the client has closed is done. A draining one may still get a request.
        if rest.is_empty() && self.activity.is_eof() { Left::Done } else { Left::Rest(rest) }
    }

    /// Whether the input may hold a complete request head. This avoids parsing an incomplete one again for every new byte.
    pub fn has_header(&mut self) -> bool {
        // Empty lines before a request are ignored (RFC 9112 section 2.2).
        while self.incomplete_bytes == 0 && self.input[self.consumed..].starts_with(b"\r\n") {
            self.consumed += 2;
        }
        let waiting = &self.input[self.consumed..];
        let new = &waiting[self.incomplete_bytes.saturating_sub(3)..];
        let is_whole = || new.windows(2).any(|two| two == b"\n\n") || new.windows(3).any(|three| three == b"\n\r\n");
        let is_worth_it = !waiting.is_empty() && (self.incomplete_bytes == 0 || waiting.len() > self.header_bytes || is_whole());
        if is_worth_it {
            self.incomplete_bytes = 0;
        }
        is_worth_it
    }

    /// Waits for more of a request's headers. `false`: the client has closed its side, or the listener is draining.
    ///
    /// # Errors
    /// Any I/O error of the connection.
    pub async fn read(&mut self) -> io::Result<bool> {
        let activity = self.activity;
        self.read_unless(|| activity.is_draining()).await
    }

    /// Like [`Wire::read`], but the caller decides when to stop waiting. `should_stop` is checked whenever the task is polled.
    ///
    /// # Errors
    /// Any I/O error of the connection.
    pub async fn read_unless(&mut self, should_stop: impl Fn() -> bool) -> io::Result<bool> {
        if self.consumed < self.input.len() {
            self.activity.begin_header();
        }
        poll_fn(|cx| {
            if should_stop() {
                return Poll::Ready(Ok(false));
            }
            let polled = self.poll_input(cx);
            if polled.is_pending() {
                self.steps = 0;
            }
            polled.map_ok(|count| count > 0)
        })
        .await
    }

    /// Reads more input. 0: the client has closed its side.
    #[doc(hidden)]
    pub fn poll_input(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        self.poll_fill(cx, BUFFER_BYTES / 2)
    }

    /// Reads more input into a buffer with at least `spare_bytes` free. 0: the client has closed its side.
    pub fn poll_fill(&mut self, cx: &mut Context<'_>, spare_bytes: usize) -> Poll<io::Result<usize>> {
        self.input.drain(..std::mem::take(&mut self.consumed));
        borrow_buffer(&mut self.input);
        self.input.reserve(spare_bytes);
        let polled = pin!(self.io.read_buf(&mut self.input)).poll(cx);
        if polled.is_pending() {
            return_buffer(&mut self.input);
        }
        polled
    }

    /// Returns the input buffer to the thread if all of it was consumed, so that a long response does not hold it.
    pub fn release_input(&mut self) {
        if self.consumed == self.input.len() {
            self.input.clear();
            self.consumed = 0;
            return_buffer(&mut self.input);
        }
    }

    /// How many bytes wait in the outbox.
    #[must_use]
    pub fn unsent_bytes(&self) -> usize {
        self.outbox.len()
    }

    /// Sends everything in the outbox.
    ///
    /// # Errors
    /// Any I/O error of the connection.
    pub async fn flush(&mut self) -> io::Result<()> {
        let mut working = None;
        poll_fn(|cx| {
            let flushed = self.poll_flush(cx);
            if flushed.is_pending() {
                // The guard only looks for a client that has stopped reading on a connection that is working.
                working.get_or_insert_with(|| self.activity.work());
            }
            flushed
        })
        .await
    }

    /// Like [`Wire::flush`], for a caller that already holds a [`Working`](crate::activity::Working).
    pub fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.outbox.len() > 0 {
            self.is_unflushed = true;
            let written = if let Some(all) = self.outbox.contiguous() {
                Pin::new(&mut *self.io).poll_write(cx, all)
            } else {
                match self.outbox.next() {
                    NextSend::File(file, at) => self.io.poll_send_file(cx, file, at),
                    NextSend::Slices(slices, count, is_before_file) => match &slices[..count] {
                        [one] if is_before_file => self.io.poll_write_ahead(cx, one),
                        [one] => Pin::new(&mut *self.io).poll_write(cx, one),
                        many => Pin::new(&mut *self.io).poll_write_vectored(cx, many),
                    },
                }
            };
            match ready!(written)? {
                0 => return Poll::Ready(Err(io::Error::from(io::ErrorKind::WriteZero))),
                count => self.outbox.sent(count),
            }
        }
        if self.is_unflushed {
            ready!(Pin::new(&mut *self.io).poll_flush(cx))?;
            self.is_unflushed = false;
        }
        Poll::Ready(Ok(()))
    }
}
