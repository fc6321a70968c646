//! The body of a fill: it arrives once, and every client reads it at its own pace.
//!
//! ```text
//!   upstream ──push──> [piece][piece][piece]···   kept: all pieces stay, and no reader waits for another
//!                        ^ reader      ^ reader   not kept: a piece goes once every reader has it, and upstream waits for the slowest
//! ```
//!
//! Pieces count against the memory budget until they are freed (I6). When there is no memory left, the body is no longer kept. A reader that
//! then holds up the others is detached, and fetches the rest on its own (I5).

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use isochrone_ident::lock;
use tokio::time::{Instant, timeout};

use crate::body::BodyError;
use crate::cache::{Cache, CountedBytes, PIECE_BYTES_MAX, StoredBody};
use crate::pipeline::delivery::too_short;
use crate::planted::PlantedBug;

const PIECE_BYTES: u64 = PIECE_BYTES_MAX as u64;
/// How far a body that is not kept is read ahead of its only reader.
const READ_AHEAD_BYTES: u64 = 16 << 10;
/// How far apart the readers of a body that is not kept may be.
const WINDOW_BYTES: u64 = 1 << 20;
/// How long, over the whole body, readers wait for a slower one before it is detached.
const LAG_WAIT: Duration = Duration::from_millis(500);
/// A shorter body is completed for the cache even if all its clients have left.
const FINISHED_BELOW_BYTES: u64 = 8 << 20;

/// A body on its way from upstream.
pub(in crate::pipeline) struct FillBody {
    cache: Arc<Cache>,
    state: Mutex<BodyState>,
}

#[derive(Default)]
struct BodyState {
    /// Each piece with the offset of its first byte.
    pieces: VecDeque<(u64, Bytes)>,
    /// From this offset on, the pieces are slices of the connection's buffer and are not counted yet.
    loose_from: u64,
    /// The pieces before that, while the body is kept.
    counted: Vec<CountedBytes>,
    received: u64,
    trailers: Option<HeaderMap>,
    end: Option<Result<(), BodyError>>,
    is_streaming_only: bool,
    readers: BTreeMap<u64, ReaderState>,
    next_reader: u64,
    /// How long readers have waited for slower ones.
    lag_waited: Duration,
    writer: Option<Waker>,
}

struct ReaderState {
    position: u64,
    /// Set while it waits for more bytes.
    waker: Option<Waker>,
}

impl FillBody {
    /// An empty body, and a reader of all of it.
    pub(in crate::pipeline) fn new(cache: Arc<Cache>, length: Option<u64>) -> (Arc<Self>, FillReader) {
        let body = Arc::new(Self { cache, state: Mutex::default() });
        let reader = body.add_reader(&mut body.state(), 0, length);
        (body, reader)
    }

    /// A reader of the bytes from `start` on. `None` if they are gone, or the body has failed.
    pub(in crate::pipeline) fn reader(self: &Arc<Self>, start: u64, end: Option<u64>) -> Option<FillReader> {
        let mut state = self.state();
        (state.first_offset() <= start && !matches!(state.end, Some(Err(_)))).then(|| self.add_reader(&mut state, start, end))
    }

    fn add_reader(self: &Arc<Self>, state: &mut BodyState, start: u64, end: Option<u64>) -> FillReader {
        state.next_reader += 1;
        state.readers.insert(state.next_reader, ReaderState { position: start, waker: None });
        FillReader { body: self.clone(), id: state.next_reader, position: start, end, is_done: false }
    }

    /// Whether the first byte can still be read.
    pub(in crate::pipeline) fn has_start(&self) -> bool {
        self.state().first_offset() == 0
    }

    /// Whether a reader is waiting for more bytes.
    pub(in crate::pipeline) fn is_awaited(&self) -> bool {
        self.state().has_starved_reader()
    }

    pub(in crate::pipeline) fn is_unread(&self) -> bool {
        self.state().readers.is_empty()
    }

    /// Waits until the first piece is full, or the body has ended.
    pub(in crate::pipeline) async fn started(self: &Arc<Self>) -> Result<(), BodyError> {
        if let Some(mut probe) = self.reader(PIECE_BYTES - 1, None) {
            probe.frame().await;
        }
        self.state().end.clone().unwrap_or(Ok(()))
    }

    /// Appends bytes. If the body is not kept, waits for its readers first. They learn of it from [`FillBody::wake_readers`].
    pub(in crate::pipeline) async fn push(&self, piece: Bytes) {
        if piece.is_empty() {
            return;
        }
        while !poll_fn(|cx| self.poll_state(cx, |state| (state.has_capacity() || state.has_starved_reader()).then(|| state.has_capacity())))
            .await
        {
            let (began, left) = (Instant::now(), LAG_WAIT.saturating_sub(self.state().lag_waited));
            let waited = timeout(left, poll_fn(|cx| self.poll_state(cx, |state| state.has_capacity().then_some(())))).await;
            let mut state = self.state();
            state.lag_waited += began.elapsed();
            if waited.is_err() {
                state.detach_slowest();
            }
        }
        let mut state = self.state();
        let offset = state.received;
        state.received += piece.len() as u64;
        state.pieces.push_back((offset, piece));
        state.trim();
        while state.loose_bytes() >= PIECE_BYTES && (!state.is_streaming_only || state.readers.len() > 1) && state.count_piece(&self.cache)
        {
        }
    }

    pub(in crate::pipeline) fn wake_readers(&self) {
        self.state().wake_readers();
    }

    /// Ends the body, with its trailers or an error. The first call counts.
    pub(in crate::pipeline) fn finish(&self, end: Result<Option<HeaderMap>, BodyError>) {
        let mut state = self.state();
        if state.end.is_none() {
            state.end = Some(end.map(|trailers| state.trailers = trailers));
        }
        state.wake_readers();
    }

    /// From now on, holds only what its readers still need.
    pub(in crate::pipeline) fn stop_keeping(&self) {
        self.state().stop_keeping();
    }

    /// All bytes so far, for the cache. `None` if they were not kept.
    pub(in crate::pipeline) fn stored_body(&self) -> Option<StoredBody> {
        let mut state = self.state();
        if !state.is_streaming_only && state.counted.is_empty() {
            // A copy, because a slice would keep all of the connection's buffer.
            let mut bytes = Vec::with_capacity(usize::try_from(state.received).ok()?);
            state.pieces.iter().for_each(|(_, piece)| bytes.extend_from_slice(piece));
            return Some(StoredBody::whole(bytes.into_boxed_slice().into()));
        }
        if !state.is_streaming_only && state.loose_bytes() > 0 {
            state.count_piece(&self.cache);
        }
        (!state.is_streaming_only).then(|| StoredBody::of_counted(state.counted.clone()))
    }

    /// Waits until the body has no readers and it is not worth completing.
    pub(in crate::pipeline) async fn abandoned(&self, length: Option<u64>) {
        poll_fn(|cx| self.poll_state(cx, |state| (state.readers.is_empty() && !state.is_worth_finishing(length)).then_some(()))).await;
    }

    /// Ready when `check` returns something. Readers wake the task when that may have changed.
    fn poll_state<T>(&self, cx: &Context<'_>, check: impl FnOnce(&BodyState) -> Option<T>) -> Poll<T> {
        let mut state = self.state();
        check(&state).map_or_else(
            || {
                state.writer = Some(cx.waker().clone());
                Poll::Pending
            },
            Poll::Ready,
        )
    }

    fn state(&self) -> MutexGuard<'_, BodyState> {
        lock(&self.state)
    }
}

/// A stored body of these bytes that counts against the memory budget. `None` if there is no memory for it.
pub(in crate::pipeline) fn count_bytes(cache: &Cache, bytes: Bytes) -> Option<StoredBody> {
    if bytes.len() < PIECE_BYTES_MAX {
        return Some(StoredBody::whole(bytes));
    }
    let pieces = bytes.chunks(PIECE_BYTES_MAX).map(|chunk| cache.allocate(&[bytes.slice_ref(chunk)]));
    Some(StoredBody::of_counted(pieces.collect::<Option<_>>()?))
}

impl BodyState {
    fn first_offset(&self) -> u64 {
        self.pieces.front().map_or(self.received, |(offset, _)| *offset)
    }

    fn loose_bytes(&self) -> u64 {
        self.received - self.loose_from.max(self.first_offset())
    }

    /// Copies up to one piece's worth of loose bytes into counted memory. If there is none, the body is no longer kept.
    fn count_piece(&mut self, cache: &Cache) -> bool {
        let first = self.pieces.partition_point(|(offset, _)| *offset < self.loose_from);
        let (mut parts, mut free) = (Vec::new(), PIECE_BYTES_MAX);
        for (_, piece) in self.pieces.range(first..) {
            parts.push(piece.slice(..piece.len().min(free)));
            free -= piece.len().min(free);
            if free == 0 {
                break;
            }
        }
        let Some(counted) = cache.allocate(&parts) else {
            self.stop_keeping();
            return false;
        };
        let start = self.pieces[first].0;
        self.loose_from = start + counted.bytes().len() as u64;
        let loose = self.pieces.split_off(first);
        self.pieces.push_back((start, counted.bytes().clone()));
        for (offset, piece) in loose {
            let copied = usize::try_from(self.loose_from.saturating_sub(offset)).unwrap_or(usize::MAX);
            self.pieces.extend((copied < piece.len()).then(|| (offset + copied as u64, piece.slice(copied..))));
        }
        self.counted.extend((!self.is_streaming_only).then_some(counted));
        true
    }

    fn stop_keeping(&mut self) {
        (self.is_streaming_only, self.counted) = (true, Vec::new());
        self.trim();
    }

    fn has_capacity(&self) -> bool {
        let lag = self.received.saturating_sub(self.slowest());
        if PlantedBug::FillWaitsForSlowestReader.is_planted() {
            return lag < PIECE_BYTES;
        }
        !self.is_streaming_only
            || PlantedBug::NoBackpressure.is_planted()
            || lag < READ_AHEAD_BYTES
            || self.readers.len() > 1 && lag < WINDOW_BYTES && self.loose_bytes() < PIECE_BYTES
    }

    fn has_starved_reader(&self) -> bool {
        self.readers.values().any(|reader| reader.waker.is_some()) && !PlantedBug::FillWaitsForSlowestReader.is_planted()
    }

    fn detach_slowest(&mut self) {
        if self.has_starved_reader() && !self.has_capacity() {
            let slowest = self.slowest();
            self.readers.retain(|_, reader| reader.position > slowest);
            self.trim();
        }
    }

    fn is_worth_finishing(&self, length: Option<u64>) -> bool {
        let expected = length.unwrap_or(self.received);
        !self.is_streaming_only && (expected < FINISHED_BELOW_BYTES || length.is_some_and(|length| self.received >= length / 2))
    }

    fn slowest(&self) -> u64 {
        self.readers.values().map(|reader| reader.position).min().unwrap_or(self.received)
    }

    fn trim(&mut self) {
        if !self.is_streaming_only {
            return;
        }
        let slowest = self.slowest();
        while self.pieces.front().is_some_and(|(offset, piece)| offset + piece.len() as u64 <= slowest) {
            self.pieces.pop_front();
        }
    }

    fn wake_readers(&mut self) {
        self.readers.values_mut().filter_map(|reader| reader.waker.take()).for_each(Waker::wake);
    }

    fn wake_writer(&mut self) {
        self.writer.take().into_iter().for_each(Waker::wake);
    }

    /// The rest of the piece that has this offset.
    fn piece_at(&self, position: u64) -> Option<Bytes> {
        let next = self.pieces.partition_point(|(offset, _)| *offset <= position);
        let (offset, piece) = self.pieces.get(next.checked_sub(1)?)?;
        let skipped = usize::try_from(position - offset).ok()?;
        (skipped < piece.len()).then(|| piece.slice(skipped..))
    }
}

/// One reader of a fill's body. If it is detached, it fails with [`BodyError::Visitor`].
pub(in crate::pipeline) struct FillReader {
    body: Arc<FillBody>,
    id: u64,
    position: u64,
    end: Option<u64>,
    is_done: bool,
}

impl FillReader {
    /// Reads along for as long as the body is kept, so that a fill without a client is completed whatever its size.
    pub(in crate::pipeline) async fn drain_while_kept(mut self) {
        while !self.body.state().is_streaming_only && matches!(self.frame().await, Some(Ok(_))) {}
    }

    fn poll_next(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let mut state = self.body.state();
        if self.end.is_some_and(|end| self.position >= end) {
            return Poll::Ready(state.trailers.clone().map(|trailers| Ok(Frame::trailers(trailers))));
        }
        let (piece, end) = (state.piece_at(self.position), state.end.clone());
        let Some(reader) = state.readers.get_mut(&self.id) else {
            return Poll::Ready(Some(Err(BodyError::Visitor("the client fell too far behind the others".to_owned()))));
        };
        let next = match (piece, end) {
            (Some(mut piece), _) => {
                piece.truncate(usize::try_from(self.end.map_or(u64::MAX, |end| end - self.position)).unwrap_or(usize::MAX));
                self.position += piece.len() as u64;
                *reader = ReaderState { position: self.position, waker: None };
                Poll::Ready(Some(Ok(Frame::data(piece))))
            }
            (None, None) => {
                reader.waker = Some(cx.waker().clone());
                Poll::Pending
            }
            (None, Some(Err(error))) => return Poll::Ready(Some(Err(error))),
            (None, Some(Ok(()))) if self.end.is_some() => return Poll::Ready(Some(Err(too_short()))),
            (None, Some(Ok(()))) => return Poll::Ready(state.trailers.clone().map(|trailers| Ok(Frame::trailers(trailers)))),
        };
        if state.is_streaming_only || PlantedBug::FillWaitsForSlowestReader.is_planted() {
            state.trim();
            state.wake_writer();
        }
        next
    }
}

impl Body for FillReader {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.is_done {
            return Poll::Ready(None);
        }
        let next = self.poll_next(cx);
        self.is_done = !matches!(&next, Poll::Pending) && !matches!(&next, Poll::Ready(Some(Ok(frame))) if frame.is_data());
        next
    }

    fn is_end_stream(&self) -> bool {
        self.is_done || (self.end == Some(self.position) && self.body.state().trailers.is_none())
    }

    fn size_hint(&self) -> SizeHint {
        self.end.map_or_else(SizeHint::new, |end| SizeHint::with_exact(end - self.position))
    }
}

impl Drop for FillReader {
    fn drop(&mut self) {
        let mut state = self.body.state();
        state.readers.remove(&self.id);
        state.trim();
        state.wake_writer();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::cache::CacheOptions;

    fn body(memory_bytes: u64) -> (Arc<FillBody>, FillReader) {
        FillBody::new(Arc::new(Cache::new(CacheOptions { memory_bytes, ..CacheOptions::default() })), None)
    }

    async fn fill(body: Arc<FillBody>, bytes: Bytes, frame_bytes: usize) {
        for frame in bytes.chunks(frame_bytes) {
            body.push(bytes.slice_ref(frame)).await;
            body.wake_readers();
            tokio::task::yield_now().await;
        }
        body.finish(Ok(None));
    }

    fn numbered(length: usize) -> Bytes {
        (0..=250).collect::<Vec<u8>>().repeat(length / 251 + 1)[..length].to_vec().into()
    }

    async fn read_all(reader: FillReader) -> Result<Bytes, BodyError> {
        Ok(reader.collect().await?.to_bytes())
    }

    #[tokio::test(start_paused = true)]
    async fn i5_a_paused_reader_is_detached_and_the_others_get_the_whole_body() {
        let ((body, paused), bytes, began) = (body(64 << 20), numbered(4 << 20), Instant::now());
        let quick = tokio::spawn(read_all(body.reader(0, None).expect("its start is there")));
        body.stop_keeping();
        fill(body, bytes.clone(), 50_000).await;
        assert!(quick.await.expect("no panic") == Ok(bytes) && began.elapsed() <= LAG_WAIT + Duration::from_millis(5));
        assert_matches!(read_all(paused).await, Err(BodyError::Visitor(_)), "a truncated body was reported as complete");
    }

    #[tokio::test(start_paused = true)]
    async fn i6_a_lone_reader_may_take_its_time_and_little_is_read_ahead() {
        let ((body, reader), bytes) = (body(64 << 20), numbered(2 << 20));
        body.stop_keeping();
        let filling = tokio::spawn(fill(body.clone(), bytes.clone(), 16 << 10));
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert_eq!(body.state().received, READ_AHEAD_BYTES);
        assert!(read_all(reader).await == Ok(bytes));
        filling.await.expect("no panic");
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_is_kept_in_any_frames_until_memory_runs_out() {
        for (memory_bytes, length, frame_bytes, is_kept) in [
            (64 << 20, 900, 7, true),
            (64 << 20, 300_001, 9_999, true),
            (64 << 20, 300_001, 200_000, true),
            (1 << 20, 3 << 20, 30_000, false),
        ] {
            let ((body, reader), bytes) = (body(memory_bytes), numbered(length));
            let reading = tokio::spawn(read_all(reader));
            fill(body.clone(), bytes.clone(), frame_bytes).await;
            assert!(body.stored_body().and_then(|stored| stored.joined()) == is_kept.then(|| bytes.clone()), "{length} in {frame_bytes}");
            assert!(reading.await.expect("no panic") == Ok(bytes));
        }
    }
}
