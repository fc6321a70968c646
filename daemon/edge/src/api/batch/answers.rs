//! Answers that wait for their client: many a one reads none before it has sent its last line, and waits for ever if that is not taken from it.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use futures_util::task::AtomicWaker;
use isochrone_ident::lock;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use super::large::LargeValue;
use crate::budget::HeldBytes;
use crate::meter::refused;
use crate::problem::{ApiProblem, Kind};

/// Answers leave together up to about this many bytes.
const CHUNK_BYTES: usize = 32 << 10;
/// Who takes nothing for so long, while there is no room for more, reads no answer before it has sent everything.
const READS_NOTHING: Duration = Duration::from_secs(5);

/// Where a batch's answers are put. Dropping it ends them.
pub(super) struct BatchAnswers(Arc<AnswersShared>);

/// The answers as a body. Dropping it ends the work on the batch.
pub(super) struct AnswerStream {
    shared: Arc<AnswersShared>,
    work: AbortHandle,
}

struct AnswersShared {
    waiting: Mutex<WaitingAnswers>,
    reader: AtomicWaker,
    taken: Notify,
    bytes_max: usize,
}

/// What the client has not taken.
struct WaitingAnswers {
    parts: VecDeque<AnswerPart>,
    bytes: usize,
    held: HeldBytes,
    /// Why the memory for all of it was not to be had.
    short: Option<ApiProblem>,
    /// When there was room last, or something was taken.
    since: Instant,
    is_ended: bool,
}

enum AnswerPart {
    Lines(Vec<u8>),
    Large(LargeValue),
}

impl AnswerPart {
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

impl WaitingAnswers {
    fn put(&mut self, line: &[u8], large: Option<LargeValue>) {
        self.bytes += line.len() + large.as_ref().map_or(0, LargeValue::bytes_left);
        match self.parts.back_mut() {
            Some(AnswerPart::Lines(text)) if text.len() < CHUNK_BYTES => text.extend_from_slice(line),
            _ => self.parts.push_back(AnswerPart::Lines(line.to_vec())),
        }
        self.parts.extend(large.map(AnswerPart::Large));
        if self.short.is_none() {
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
        self.short = self.held.hold(self.bytes as u64).err();
    }
}

impl AnswersShared {
    fn lock(&self) -> MutexGuard<'_, WaitingAnswers> {
        lock(&self.waiting)
    }

    /// Whether more may come. A client that takes all that there is always gets some.
    fn is_roomy(&self, waiting: &WaitingAnswers) -> bool {
        waiting.bytes == 0 || (waiting.bytes < self.bytes_max && waiting.short.is_none())
    }
}

impl BatchAnswers {
    /// No further line is begun while so many bytes wait. `held`: their part of the memory for bodies.
    pub(super) fn new(bytes_max: usize, held: HeldBytes) -> Self {
        let waiting = WaitingAnswers { parts: VecDeque::new(), bytes: 0, held, short: None, since: Instant::now(), is_ended: false };
        Self(Arc::new(AnswersShared { waiting: Mutex::new(waiting), reader: AtomicWaker::new(), taken: Notify::new(), bytes_max }))
    }

    /// What is put in, as a body. The task that `begin` gives a batch puts it in.
    pub(super) fn stream(self, begin: impl FnOnce(Self) -> AbortHandle) -> AnswerStream {
        AnswerStream { shared: Arc::clone(&self.0), work: begin(self) }
    }

    /// Adds a line, whose end may be a large value.
    pub(super) fn put(&self, line: &[u8], large: Option<LargeValue>) {
        let mut waiting = self.0.lock();
        if self.0.is_roomy(&waiting) {
            waiting.since = Instant::now();
        }
        waiting.put(line, large);
        drop(waiting);
        self.0.reader.wake();
    }

    /// Whether a further line may begin.
    pub(super) fn has_room(&self) -> bool {
        self.0.is_roomy(&self.0.lock())
    }

    /// Waits until it may.
    ///
    /// # Errors
    /// Why it may not, when the client takes nothing.
    pub(super) async fn room(&self) -> Result<(), ApiProblem> {
        loop {
            let taken = self.0.taken.notified();
            let since = {
                let waiting = self.0.lock();
                if self.0.is_roomy(&waiting) {
                    return Ok(());
                }
                waiting.since
            };
            if timeout_at(since + READS_NOTHING, taken).await.is_err() {
                let short = self.0.lock().short.clone();
                return Err(short.unwrap_or_else(|| unread(self.0.bytes_max)));
            }
        }
    }
}

fn unread(bytes_max: usize) -> ApiProblem {
    refused("batch_unread");
    let advice = "read answers while lines are still sent, or send fewer at a time; this line and those after it were not carried out";
    Kind::TooLarge.because(format!("{bytes_max} bytes of answers wait for a client that reads none (`limits.batch_bytes_max`): {advice}"))
}

impl Drop for BatchAnswers {
    fn drop(&mut self) {
        self.0.lock().is_ended = true;
        self.0.reader.wake();
    }
}

impl Stream for AnswerStream {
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

impl Drop for AnswerStream {
    fn drop(&mut self) {
        self.work.abort();
    }
}
