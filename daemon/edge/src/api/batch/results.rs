//! Buffers a batch's results until the client reads them. Many clients read nothing until they have sent their last line, and would
//! deadlock if the daemon stopped reading.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use futures_util::task::AtomicWaker;
use isochrone_ident::lock;
use isochrone_listener::meter::refused;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use super::large_value::LargeValue;
use crate::budget::HeldBytes;
use crate::problem::{ApiProblem, Kind};

/// Results are coalesced into chunks of about this size.
const CHUNK_BYTES: usize = 32 << 10;
/// A client that reads nothing for this long while the buffer is full is assumed not to read until it has sent everything.
const READ_STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The producer's end of a batch's results. Dropping it ends the stream.
pub(super) struct ResultQueue(Arc<QueueShared>);

/// The results as a response body. Dropping it aborts the batch.
pub(super) struct ResultStream {
    shared: Arc<QueueShared>,
    work: AbortHandle,
}

struct QueueShared {
    waiting: Mutex<BufferedResults>,
    reader: AtomicWaker,
    taken: Notify,
    bytes_max: usize,
}

/// The results that the client has not read yet.
struct BufferedResults {
    parts: VecDeque<ResultPart>,
    bytes: usize,
    held: HeldBytes,
    /// The error from the last attempt to reserve memory for them, if it failed.
    memory_error: Option<ApiProblem>,
    /// When the buffer last had space, or the client last read from it.
    since: Instant,
    is_ended: bool,
}

enum ResultPart {
    Lines(Vec<u8>),
    Large(LargeValue),
}

impl ResultPart {
    fn bytes(&self) -> usize {
        match self {
            Self::Lines(text) => text.len(),
            Self::Large(value) => value.bytes_left(),
        }
    }

    fn next_piece(&mut self) -> Option<Bytes> {
        match self {
            Self::Lines(text) if text.is_empty() => None,
            Self::Lines(text) => Some(std::mem::take(text).into()),
            Self::Large(value) => value.next_piece(),
        }
    }
}

impl BufferedResults {
    fn put(&mut self, line: &[u8], large: Option<LargeValue>) {
        self.bytes += line.len() + large.as_ref().map_or(0, LargeValue::bytes_left);
        match self.parts.back_mut() {
            Some(ResultPart::Lines(text)) if text.len() < CHUNK_BYTES => text.extend_from_slice(line),
            _ => self.parts.push_back(ResultPart::Lines(line.to_vec())),
        }
        self.parts.extend(large.map(ResultPart::Large));
        if self.memory_error.is_none() {
            self.hold();
        }
    }

    fn take(&mut self) -> Option<Bytes> {
        while let Some(part) = self.parts.front_mut() {
            let before = part.bytes();
            let piece = part.next_piece();
            self.bytes -= before - part.bytes();
            if piece.is_some() {
                self.hold();
                return piece;
            }
            self.parts.pop_front();
        }
        None
    }

    fn hold(&mut self) {
        self.memory_error = self.held.hold(self.bytes as u64).err();
    }
}

impl QueueShared {
    fn lock(&self) -> MutexGuard<'_, BufferedResults> {
        lock(&self.waiting)
    }

    /// Whether more results may be added. An empty buffer always has space, so a client that reads makes progress.
    fn has_space(&self, waiting: &BufferedResults) -> bool {
        waiting.bytes == 0 || (waiting.bytes < self.bytes_max && waiting.memory_error.is_none())
    }
}

impl ResultQueue {
    /// No new line starts while `bytes_max` bytes are buffered. `held` charges them to the memory budget for bodies.
    pub(super) fn new(bytes_max: usize, held: HeldBytes) -> Self {
        let waiting =
            BufferedResults { parts: VecDeque::new(), bytes: 0, held, memory_error: None, since: Instant::now(), is_ended: false };
        Self(Arc::new(QueueShared { waiting: Mutex::new(waiting), reader: AtomicWaker::new(), taken: Notify::new(), bytes_max }))
    }

    /// Returns the results as a body. `begin` spawns the task that produces them.
    pub(super) fn stream(self, begin: impl FnOnce(Self) -> AbortHandle) -> ResultStream {
        ResultStream { shared: Arc::clone(&self.0), work: begin(self) }
    }

    /// Appends a result line, which may end in a large value.
    pub(super) fn put(&self, line: &[u8], large: Option<LargeValue>) {
        let mut waiting = self.0.lock();
        if self.0.has_space(&waiting) {
            waiting.since = Instant::now();
        }
        waiting.put(line, large);
        drop(waiting);
        self.0.reader.wake();
    }

    /// Whether another line may start.
    pub(super) fn has_capacity(&self) -> bool {
        self.0.has_space(&self.0.lock())
    }

    /// Waits until another line may start.
    ///
    /// # Errors
    /// Fails if the client reads nothing while the buffer is full.
    pub(super) async fn capacity(&self) -> Result<(), ApiProblem> {
        loop {
            let taken = self.0.taken.notified();
            let since = {
                let waiting = self.0.lock();
                if self.0.has_space(&waiting) {
                    return Ok(());
                }
                waiting.since
            };
            if timeout_at(since + READ_STALL_TIMEOUT, taken).await.is_err() {
                let memory_error = self.0.lock().memory_error.clone();
                return Err(memory_error.unwrap_or_else(|| stalled_reader_error(self.0.bytes_max)));
            }
        }
    }
}

fn stalled_reader_error(bytes_max: usize) -> ApiProblem {
    refused("batch_unread");
    let advice = "read results while you send lines, or send smaller batches; this line and the following ones were not executed";
    Kind::TooLarge.because(format!("the client has not read {bytes_max} bytes of buffered results (`limits.batch_bytes_max`): {advice}"))
}

impl Drop for ResultQueue {
    fn drop(&mut self) {
        self.0.lock().is_ended = true;
        self.0.reader.wake();
    }
}

impl Stream for ResultStream {
    type Item = Bytes;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        self.shared.reader.register(cx.waker());
        let mut waiting = self.shared.lock();
        let Some(piece) = waiting.take() else {
            return if waiting.is_ended { Poll::Ready(None) } else { Poll::Pending };
        };
        waiting.since = Instant::now();
        drop(waiting);
        self.shared.taken.notify_one();
        Poll::Ready(Some(piece))
    }
}

impl Drop for ResultStream {
    fn drop(&mut self) {
        self.work.abort();
    }
}
