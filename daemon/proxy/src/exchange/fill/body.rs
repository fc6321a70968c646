//! The body of a fill: it comes from the origin once, and everybody who waits for it reads it at their own pace.
//!
//! ```text
//!   origin ──push──> [piece][piece][piece]···        kept: all pieces stay, nobody waits for anybody
//!                       ^ reader     ^ reader        not kept: pieces go once the slowest has them, and the origin waits for it
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use hyper::body::{Body, Frame, SizeHint};
use isochrone_ident::lock;
use tokio::time::timeout;

use crate::body::BodyError;

/// So many bytes may lie between the origin and the slowest reader of a body that is not kept.
const WINDOW_BYTES: u64 = 1 << 20;

/// So long the others wait for a reader who takes nothing. Then he is left behind: his answer breaks off, and he may ask for the rest.
const PATIENCE: Duration = Duration::from_secs(5);

/// What has come is gathered into pieces of at least this size: a frame is a slice of the connection's buffer, and keeps all of that.
const GATHERED_BYTES: usize = 64 << 10;

/// A fill that nobody reads goes on below this size.
const FINISHED_BELOW_BYTES: u64 = 8 << 20;

/// A body on its way from the origin.
#[derive(Debug, Default)]
pub(crate) struct FillBody(Mutex<BodyState>);

#[derive(Debug, Default)]
struct BodyState {
    /// The pieces with the place of their first byte.
    pieces: VecDeque<(u64, Bytes)>,
    /// So many of the last pieces are as they came, and so many bytes.
    loose: usize,
    loose_bytes: usize,
    /// Bytes that have come.
    come: u64,
    trailers: Option<HeaderMap>,
    end: Option<Result<(), BodyError>>,
    /// Too large to keep: pieces go once everybody has them.
    is_passing: bool,
    readers: BTreeMap<u64, ReaderState>,
    readers_ever: u64,
    filler: Option<Waker>,
}

#[derive(Debug)]
struct ReaderState {
    position: u64,
    waker: Option<Waker>,
}

impl FillBody {
    /// Reads these bytes as they come. `None` for a body whose beginning is gone, or which broke off.
    pub(crate) fn read(self: &Arc<Self>, bytes: ReadRange) -> Option<FillReader> {
        let (start, end) = match bytes {
            ReadRange::Whole { length } => (0, length),
            ReadRange::Part(part) => (part.start, Some(part.end)),
        };
        let mut state = self.state();
        let is_gone = state.is_passing && state.pieces.front().map_or(state.come, |(at, _)| *at) > start;
        if is_gone || matches!(state.end, Some(Err(_))) {
            return None;
        }
        let id = state.readers_ever;
        state.readers_ever += 1;
        state.readers.insert(id, ReaderState { position: start, waker: None });
        Some(FillReader { body: self.clone(), id, position: start, end, is_done: false })
    }

    /// Adds what came. Waits for the slowest reader where the body is not kept. Readers learn of it by [`Self::tell`].
    pub(crate) async fn push(&self, piece: Bytes) {
        if piece.is_empty() {
            return;
        }
        while timeout(PATIENCE, poll_fn(|cx| self.poll_room(cx))).await.is_err() {
            self.state().leave_behind();
        }
        self.state().push(piece);
    }

    /// Tells readers that more has come.
    pub(crate) fn tell(&self) {
        self.state().wake_readers();
    }

    /// Ends the body: whole, with its trailers, or broken off. What is said first holds.
    pub(crate) fn finish(&self, end: Result<Option<HeaderMap>, BodyError>) {
        let mut state = self.state();
        if state.end.is_none() {
            state.end = Some(end.map(|trailers| state.trailers = trailers));
        }
        state.wake_readers();
    }

    /// Keeps no more than readers need from now on.
    pub(crate) fn pass(&self) {
        let mut state = self.state();
        state.is_passing = true;
        (state.loose, state.loose_bytes) = (0, 0);
        state.trim();
    }

    /// What has come of a body that is kept.
    pub(crate) fn pieces(&self) -> Vec<Bytes> {
        let mut state = self.state();
        state.gather();
        state.pieces.iter().map(|(_, piece)| piece.clone()).collect()
    }

    /// Resolves once nobody reads any more and too little is there to go on for its own sake.
    pub(crate) async fn deserted(&self, length: Option<u64>) {
        poll_fn(|cx| {
            let mut state = self.state();
            if state.readers.is_empty() && !state.is_worth_finishing(length) {
                return Poll::Ready(());
            }
            state.filler = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn poll_room(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state();
        if !state.is_passing || state.come.saturating_sub(state.slowest()) < WINDOW_BYTES {
            return Poll::Ready(());
        }
        state.filler = Some(cx.waker().clone());
        Poll::Pending
    }

    fn state(&self) -> MutexGuard<'_, BodyState> {
        lock(&self.0)
    }
}

impl BodyState {
    fn push(&mut self, piece: Bytes) {
        self.loose += 1;
        self.loose_bytes += piece.len();
        self.come += piece.len() as u64;
        self.pieces.push_back((self.come - piece.len() as u64, piece));
        if self.is_passing {
            self.trim();
        } else if self.loose_bytes >= GATHERED_BYTES {
            self.gather();
        }
    }

    /// Copies the last pieces into one that takes no more memory than it has bytes.
    fn gather(&mut self) {
        let loose = self.pieces.split_off(self.pieces.len() - self.loose);
        if let Some((at, _)) = loose.front() {
            let mut gathered = Vec::with_capacity(self.loose_bytes);
            loose.iter().for_each(|(_, piece)| gathered.extend_from_slice(piece));
            self.pieces.push_back((*at, Bytes::from(gathered.into_boxed_slice())));
        }
        (self.loose, self.loose_bytes) = (0, 0);
    }

    fn is_worth_finishing(&self, length: Option<u64>) -> bool {
        let expected = length.unwrap_or(self.come);
        !self.is_passing && (expected < FINISHED_BELOW_BYTES || length.is_some_and(|length| self.come >= length / 2))
    }

    /// Gives up those who hold the origin up, where somebody else has all that came and waits for more.
    fn leave_behind(&mut self) {
        let come = self.come;
        if self.readers.values().any(|reader| reader.position >= come) {
            let slow = self.readers.extract_if(.., |_, reader| come.saturating_sub(reader.position) >= WINDOW_BYTES);
            slow.filter_map(|(_, reader)| reader.waker).for_each(Waker::wake);
            self.trim();
        }
    }

    fn slowest(&self) -> u64 {
        self.readers.values().map(|reader| reader.position).min().unwrap_or(self.come)
    }

    fn trim(&mut self) {
        if !self.is_passing {
            return;
        }
        let slowest = self.slowest();
        while self.pieces.front().is_some_and(|(at, piece)| at + piece.len() as u64 <= slowest) {
            self.pieces.pop_front();
        }
    }

    fn wake_readers(&mut self) {
        self.readers.values_mut().filter_map(|reader| reader.waker.take()).for_each(Waker::wake);
    }

    fn wake_filler(&mut self) {
        if let Some(filler) = self.filler.take() {
            filler.wake();
        }
    }

    /// What is there from that place on, as one piece.
    fn piece_at(&self, position: u64) -> Option<Bytes> {
        let next = self.pieces.partition_point(|(at, _)| *at <= position);
        let (at, piece) = self.pieces.get(next.checked_sub(1)?)?;
        let skipped = usize::try_from(position - at).ok()?;
        (skipped < piece.len()).then(|| piece.slice(skipped..))
    }
}

/// Which bytes of a fill are read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReadRange {
    /// All, and the trailers; so many where that is known.
    Whole {
        /// The announced length.
        length: Option<u64>,
    },
    /// These.
    Part(Range<u64>),
}

/// One reader of a fill's body.
#[derive(Debug)]
pub(crate) struct FillReader {
    body: Arc<FillBody>,
    id: u64,
    position: u64,
    end: Option<u64>,
    is_done: bool,
}

impl FillReader {
    /// What comes next, or that it is over.
    fn next(&mut self, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let mut state = self.body.state();
        let is_complete = self.end.is_some_and(|end| self.position >= end);
        if !is_complete && !state.readers.contains_key(&self.id) {
            return Poll::Ready(Some(Err(BodyError::Visitor("others waited too long for it to take what came".to_owned()))));
        }
        if let Some(mut piece) = (!is_complete).then(|| state.piece_at(self.position)).flatten() {
            let wanted = self.end.map_or(u64::MAX, |end| end - self.position);
            piece.truncate(usize::try_from(wanted).unwrap_or(usize::MAX));
            self.position += piece.len() as u64;
            if let Some(reader) = state.readers.get_mut(&self.id) {
                reader.position = self.position;
            }
            if state.is_passing {
                state.trim();
                state.wake_filler();
            }
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        match state.end.clone() {
            None if !is_complete => {
                if let Some(reader) = state.readers.get_mut(&self.id) {
                    reader.waker = Some(cx.waker().clone());
                }
                Poll::Pending
            }
            Some(Err(error)) if !is_complete => Poll::Ready(Some(Err(error))),
            Some(Ok(())) if !is_complete && self.end.is_some() => {
                Poll::Ready(Some(Err(BodyError::Origin("it is shorter than announced".to_owned()))))
            }
            _ => Poll::Ready(state.trailers.clone().map(|trailers| Ok(Frame::trailers(trailers)))),
        }
    }
}

impl Body for FillReader {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.is_done {
            return Poll::Ready(None);
        }
        let next = self.next(cx);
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
        state.wake_filler();
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    /// Reads all of it; the bytes that came, and whether it ended well.
    async fn read_all(mut reader: FillReader) -> (usize, bool) {
        let mut come = 0;
        while let Some(frame) = reader.frame().await {
            let Ok(frame) = frame else { return (come, false) };
            come += frame.into_data().map_or(0, |data| data.len());
        }
        (come, true)
    }

    #[tokio::test(start_paused = true)]
    async fn who_takes_nothing_is_left_behind_and_the_others_get_all_of_it() {
        const PIECES: usize = 64;
        let body = Arc::new(FillBody::default());
        let whole = || body.read(ReadRange::Whole { length: None }).expect("its beginning is there");
        let (quick, idle) = (tokio::spawn(read_all(whole())), whole());
        body.pass();
        for _ in 0..PIECES {
            body.push(Bytes::from(vec![7; 64 << 10])).await;
            body.tell();
            tokio::task::yield_now().await;
        }
        body.finish(Ok(None));
        assert_eq!(quick.await.expect("no panic"), (PIECES << 16, true));
        assert!(!read_all(idle).await.1, "a part passed for the whole");
    }

    #[tokio::test(start_paused = true)]
    async fn a_reader_by_himself_may_take_his_time() {
        let body = Arc::new(FillBody::default());
        let reader = body.read(ReadRange::Whole { length: None }).expect("its beginning is there");
        body.pass();
        let filling = tokio::spawn({
            let body = Arc::clone(&body);
            async move {
                for _ in 0..32 {
                    body.push(Bytes::from(vec![7; 64 << 10])).await;
                    body.tell();
                }
                body.finish(Ok(None));
            }
        });
        tokio::time::sleep(Duration::from_secs(3600)).await;
        assert_eq!(read_all(reader).await, (32 << 16, true));
        filling.await.expect("no panic");
    }
}
