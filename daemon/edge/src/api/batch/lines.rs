//! Splits the body of a batch into lines.

use bytes::{Buf, Bytes, BytesMut};
use isochrone_http::limits::EdgeLimits;
use isochrone_text::Transcoder;

use crate::budget::HeldBytes;
use crate::problem::ApiProblem;
use crate::upload::{self, RequestBody, UploadPace};

/// Splits a body into lines.
pub(super) struct BatchLines<B> {
    body: B,
    pace: UploadPace,
    /// This batch's share of the memory budget for bodies.
    memory: HeldBytes,
    transcoder: Transcoder,
    /// How many more bytes the body may have.
    body_bytes_left: u64,
    body_bytes_max: u64,
    buffer: BytesMut,
    /// The length of the buffer's prefix that is known to contain no newline.
    searched: usize,
    bytes_max: usize,
    is_skipping: bool,
    /// No more lines will be returned.
    is_finished: bool,
    /// No more of the body will be read.
    is_body_finished: bool,
}

/// A line, or the reason why it could not be read.
#[derive(Debug, PartialEq)]
pub(super) enum BatchLine {
    /// The line's text, without the newline. It is never empty.
    Text(Bytes),
    /// The line exceeded the length limit and was discarded.
    TooLong,
    /// Reading the body failed. A partial line is not executed, and no line follows.
    ReadFailed(ApiProblem),
}

impl<B: RequestBody> BatchLines<B> {
    pub(super) fn new(body: B, limits: &EdgeLimits, memory: HeldBytes) -> Self {
        Self {
            body,
            pace: UploadPace::of_stream(limits),
            memory,
            transcoder: Transcoder::default(),
            body_bytes_left: limits.batch_bytes,
            body_bytes_max: limits.batch_bytes,
            buffer: BytesMut::new(),
            searched: 0,
            bytes_max: limits.batch_line_bytes,
            is_skipping: false,
            is_finished: false,
            is_body_finished: false,
        }
    }

    /// Returns the next line, or `None` after the last. `ahead_bytes` is the size of the earlier lines that are still in flight.
    /// Cancel-safe.
    pub(super) async fn next(&mut self, ahead_bytes: usize) -> Option<BatchLine> {
        self.pace.restart_idle_timeout();
        loop {
            if let Some(line) = self.split_line() {
                return Some(line);
            }
            if self.is_finished {
                return None;
            }
            if let Err(problem) = self.read(ahead_bytes).await {
                self.is_finished = true;
                self.buffer.clear();
                self.searched = 0;
                self.is_skipping = false;
                return Some(BatchLine::ReadFailed(problem));
            }
        }
    }

    /// Reads the next chunk, within the limits on the body.
    async fn read(&mut self, ahead_bytes: usize) -> Result<(), ApiProblem> {
        self.memory.hold((self.buffer.len() + ahead_bytes) as u64)?;
        let Some(bytes) = self.read_chunk().await? else {
            self.is_finished = true;
            self.buffer.extend_from_slice(&self.transcoder.finish());
            return Ok(());
        };
        let bytes = self.transcoder.push(&bytes);
        self.memory.hold((self.buffer.len() + bytes.len() + ahead_bytes) as u64)?;
        self.buffer.extend_from_slice(&bytes);
        Ok(())
    }

    async fn read_chunk(&mut self) -> Result<Option<Bytes>, ApiProblem> {
        let taken = upload::next(&mut self.body, &mut self.pace).await;
        self.is_body_finished = !matches!(taken, Ok(Some(_)));
        let Some(bytes) = taken? else { return Ok(None) };
        let left = self.body_bytes_left.checked_sub(bytes.len() as u64);
        self.is_body_finished = left.is_none();
        self.body_bytes_left = left.ok_or_else(|| upload::batch_too_large(self.body_bytes_max))?;
        Ok(Some(bytes))
    }

    /// Discards the rest of the body, so that a client that reads only after it has sent everything gets its results.
    pub(super) async fn discard_rest(&mut self) {
        self.pace.restart_idle_timeout();
        while !self.is_body_finished {
            // The results are complete, so an error here has nowhere to go.
            let _ = self.read_chunk().await;
        }
    }

    /// Takes the next complete line from the buffer.
    fn split_line(&mut self) -> Option<BatchLine> {
        loop {
            match self.buffer[self.searched..].iter().position(|&b| b == b'\n') {
                Some(at) => {
                    let text = self.buffer.split_to(self.searched + at).freeze();
                    self.buffer.advance(1);
                    self.searched = 0;
                    if let Some(line) = self.line(text) {
                        return Some(line);
                    }
                }
                None if self.is_finished => return self.last(),
                None => {
                    self.discard_oversized_line();
                    return None;
                }
            }
        }
    }

    fn last(&mut self) -> Option<BatchLine> {
        self.searched = 0;
        let text = self.buffer.split().freeze();
        self.line(text)
    }

    /// Skips blank lines.
    fn line(&mut self, text: Bytes) -> Option<BatchLine> {
        if std::mem::take(&mut self.is_skipping) || text.len() > self.bytes_max {
            return Some(BatchLine::TooLong);
        }
        let is_blank = isochrone_text::is_blank(&text);
        (!is_blank).then_some(BatchLine::Text(text))
    }

    /// Discards a partial line that is already too long.
    fn discard_oversized_line(&mut self) {
        if self.is_skipping || self.buffer.len() > self.bytes_max {
            self.is_skipping = true;
            self.buffer.clear();
        }
        self.searched = self.buffer.len();
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::budget::BodyBudget;
    use crate::problem::Kind;
    use futures_util::stream::{self, StreamExt};
    use http_body_util::{Full, StreamBody};
    use hyper::body::Frame;
    use proptest::prelude::*;
    use std::convert::Infallible;

    fn limits(line: usize) -> EdgeLimits {
        EdgeLimits { batch_line_bytes: line, ..EdgeLimits::default() }
    }

    fn memory(bytes: u64) -> HeldBytes {
        BodyBudget::new(bytes).hold(0).expect("nothing is held")
    }

    fn lines_of(chunks: Vec<Vec<u8>>, line_max: usize) -> Vec<BatchLine> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        let frames = chunks.into_iter().map(|chunk| Ok::<_, Infallible>(Frame::data(Bytes::from(chunk))));
        runtime.block_on(async move {
            let mut lines = BatchLines::new(StreamBody::new(stream::iter(frames)), &limits(line_max), memory(1000));
            let mut all = Vec::new();
            while let Some(line) = lines.next(0).await {
                all.push(line);
            }
            all
        })
    }

    #[test]
    fn a_line_that_is_too_long_does_not_affect_the_others() {
        let all = lines_of(vec![b"ab\n".to_vec(), b"cdefg".to_vec(), b"hij\nkl\n\n \r\nm".to_vec()], 4);
        let text = |t: &'static str| BatchLine::Text(Bytes::from(t));
        assert_eq!(all, vec![text("ab"), BatchLine::TooLong, text("kl"), text("m")]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_times_out_in_the_middle_of_a_line_ends_without_that_line() {
        let frames = stream::iter([Ok::<_, Infallible>(Frame::data(Bytes::from("a\nhalf")))]).chain(stream::pending());
        let mut lines = BatchLines::new(StreamBody::new(frames), &limits(100), memory(1000));
        assert_eq!(lines.next(0).await, Some(BatchLine::Text(Bytes::from("a"))));
        assert_matches!(lines.next(0).await, Some(BatchLine::ReadFailed(problem)) if problem.kind == Kind::TooSlow);
        assert_eq!(lines.next(0).await, None);
    }

    #[tokio::test]
    async fn an_empty_body_has_no_lines() {
        assert_eq!(BatchLines::new(Full::new(Bytes::new()), &limits(9), memory(1000)).next(0).await, None);
    }

    proptest! {
        #[test]
        fn lines_do_not_depend_on_chunk_boundaries(text in "[a-c\n ]{0,60}", cut in 1usize..9, longest in 1usize..12) {
            let whole = lines_of(vec![text.clone().into_bytes()], longest);
            let pieces = lines_of(text.as_bytes().chunks(cut).map(<[u8]>::to_vec).collect(), longest);
            prop_assert_eq!(whole, pieces);
        }
    }
}
