//! Reads a range of a large file, slice by slice.

use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};

use super::super::ProxyInner;
use super::super::fill::ReadRange;
use super::{SliceProgress, SlicedFile};
use crate::body::{BodyError, ResponseBody};
use crate::cache::SlicePart;

/// So many slices are fetched ahead where each may take a round trip to another region.
const AHEAD_FROM_HOMES: usize = 6;

/// Reads the slices of a range in their order, and has the next one fetched meanwhile.
pub(crate) struct SliceReader {
    inner: Arc<ProxyInner>,
    file: SlicedFile,
    parts: VecDeque<SlicePart>,
    current: Option<OpenPart>,
    progress: Option<SliceProgress>,
}

/// A slice that is being read.
struct OpenPart {
    index: u64,
    /// What is still to be read of it.
    left: Range<u64>,
    body: ResponseBody,
    is_second_try: bool,
}

impl SliceReader {
    /// Reads these bytes of the file.
    pub(crate) fn new(inner: Arc<ProxyInner>, file: SlicedFile, range: Range<u64>, progress: Option<SliceProgress>) -> Self {
        let parts = file.set.parts(range).collect();
        Self { inner, file, parts, current: None, progress }
    }

    /// Whether all its slices are stored.
    pub(crate) fn is_at_hand(&self) -> bool {
        self.parts.iter().all(|part| self.inner.cache.has_slice(&self.file.set, part.index))
    }

    /// What comes next. After an error nothing does.
    pub(crate) async fn next(&mut self) -> Option<Result<Bytes, BodyError>> {
        loop {
            if self.current.is_none() {
                let part = self.parts.pop_front()?;
                self.begin(part);
            }
            let current = self.current.as_mut()?;
            match current.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        current.left.start += data.len() as u64;
                        return Some(Ok(data));
                    }
                }
                None => self.current = None,
                Some(Err(error)) if current.is_second_try || error == BodyError::Changed => {
                    self.parts.clear();
                    self.current = None;
                    return Some(Err(error));
                }
                // Whoever brought it may have given up. What was read is of the same tag, so that the rest can be fetched.
                Some(Err(_)) => {
                    let (index, left) = (current.index, current.left.clone());
                    let body = self.open(index, left.clone());
                    self.current = Some(OpenPart { index, left, body, is_second_try: true });
                }
            }
        }
    }

    /// The rest as a body, behind what was read of it already.
    pub(crate) fn into_body(self, first: Option<Bytes>, length: u64) -> ResponseBody {
        let rest = stream::unfold(self, |mut reader| async move { reader.next().await.map(|next| (next, reader)) });
        let stream = stream::iter(first.map(Ok)).chain(rest).boxed();
        sized_body(stream, length)
    }

    fn begin(&mut self, part: SlicePart) {
        if let Some(progress) = &self.progress {
            progress.send_replace(part.index);
        }
        let body = self.open(part.index, part.bytes.clone());
        self.current = Some(OpenPart { index: part.index, left: part.bytes, body, is_second_try: false });
        let is_lacking = |next: &&SlicePart| self.inner.cache.slice(&self.file.set, next.index).is_none();
        let is_far = self.parts.front().filter(is_lacking).is_some() && self.inner.shares_slices(&self.file.quest);
        for next in self.parts.iter().take(if is_far { AHEAD_FROM_HOMES } else { 1 }).filter(is_lacking) {
            self.ensure(next.index);
        }
    }

    /// These bytes of a slice: stored, or on their way.
    fn open(&self, index: u64, bytes: Range<u64>) -> ResponseBody {
        if let Some(stored) = self.inner.cache.slice(&self.file.set, index) {
            return stored.read(bytes);
        }
        let body = self.ensure(index);
        match body.read(ReadRange::Part(bytes)) {
            Some(reader) => reader.boxed_unsync(),
            None => broken(),
        }
    }

    /// Has a slice fetched unless somebody brings it.
    fn ensure(&self, index: u64) -> Arc<super::FillBody> {
        let (body, lead) = self.inner.enter_slice(&self.file, index);
        if let Some(lead) = lead {
            tokio::spawn(self.inner.clone().fetch_slice(self.file.clone(), index, lead));
        }
        body
    }
}

/// A body that breaks off at once.
fn broken() -> ResponseBody {
    let error = BodyError::Origin("its slice broke off".to_owned());
    http_body_util::StreamBody::new(stream::iter([Err(error)])).boxed_unsync()
}

/// A body of so many bytes.
pub(crate) fn sized_body(stream: BoxStream<'static, Result<Bytes, BodyError>>, length: u64) -> ResponseBody {
    SliceBody { stream, left: length }.boxed_unsync()
}

/// A body of known length made of slices.
struct SliceBody {
    stream: BoxStream<'static, Result<Bytes, BodyError>>,
    left: u64,
}

impl Body for SliceBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        if self.left == 0 {
            return Poll::Ready(None);
        }
        let next = ready!(self.stream.poll_next_unpin(cx));
        if let Some(Ok(data)) = &next {
            self.left = self.left.saturating_sub(data.len() as u64);
        }
        Poll::Ready(next.map(|data| data.map(Frame::data)))
    }

    fn is_end_stream(&self) -> bool {
        self.left == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left)
    }
}
