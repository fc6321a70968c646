//! Bodies that are served from the disk piece by piece, because memory has no room for them.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, SizeHint};
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use super::super::PIECE_BYTES_MAX;
use super::read_pool::ReadPool;
use super::record::BodyPlace;
use super::segments::SegmentFile;
use crate::body::{BodyError, ResponseBody};

const PIECE_BYTES: u64 = PIECE_BYTES_MAX as u64;

/// A body in a segment. It was verified as a whole before its response began, and each piece is verified again when it is read.
pub(in super::super) struct BodyOnDisk {
    file: SegmentFile,
    pub(super) place: BodyPlace,
    /// XXH3-64 of each piece.
    checksums: Vec<u64>,
    pool: ReadPool,
}

impl BodyOnDisk {
    /// Reads the body once to verify it, and keeps none of it.
    pub(super) fn verify(file: SegmentFile, place: BodyPlace, pool: ReadPool) -> io::Result<Self> {
        let mut checksums = Vec::new();
        read_pieces(&file, place, |piece| {
            checksums.push(xxh3_64(&piece));
            Ok(())
        })?;
        Ok(Self { file, place, checksums, pool })
    }

    /// All pieces, read on the calling thread.
    pub(super) fn pieces(&self) -> impl Iterator<Item = io::Result<Bytes>> {
        (0..self.checksums.len() as u64).map(|index| self.piece(index))
    }

    fn piece(&self, index: u64) -> io::Result<Bytes> {
        let checksum = self.checksums.get(index as usize).ok_or(io::ErrorKind::UnexpectedEof)?;
        let piece = self.file.read(piece_range(self.place, index))?;
        if xxh3_64(&piece) == *checksum { Ok(piece.into()) } else { Err(checksum_mismatch()) }
    }

    /// Streams a range. A piece is read only when the client is ready for it.
    pub(in super::super) fn stream(self: Arc<Self>, range: Range<u64>) -> ResponseBody {
        DiskStream { body: self, range, reading: None }.boxed_unsync()
    }
}

impl std::fmt::Debug for BodyOnDisk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("BodyOnDisk").field(&self.place).finish()
    }
}

/// Passes each piece of a body to `accept`, and then checks the checksum of the whole.
pub(super) fn read_pieces(file: &SegmentFile, place: BodyPlace, mut accept: impl FnMut(Vec<u8>) -> io::Result<()>) -> io::Result<()> {
    let mut checksum = Xxh3Default::new();
    for index in 0..place.length.div_ceil(PIECE_BYTES) {
        let piece = file.read(piece_range(place, index))?;
        checksum.update(&piece);
        accept(piece)?;
    }
    if checksum.digest() == place.checksum { Ok(()) } else { Err(checksum_mismatch()) }
}

/// Where a piece is in its segment.
fn piece_range(place: BodyPlace, index: u64) -> Range<u64> {
    let offset = |index: u64| place.offset.saturating_add(index.saturating_mul(PIECE_BYTES).min(place.length));
    offset(index)..offset(index + 1)
}

fn checksum_mismatch() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch in the disk tier")
}

struct DiskStream {
    body: Arc<BodyOnDisk>,
    /// What is left to send.
    range: Range<u64>,
    reading: Option<BoxFuture<'static, io::Result<Bytes>>>,
}

impl Body for DiskStream {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { body, range, reading } = &mut *self;
        if range.is_empty() {
            return Poll::Ready(None);
        }
        let (index, skipped) = (range.start / PIECE_BYTES, range.start % PIECE_BYTES);
        let read = reading.get_or_insert_with(|| {
            let (pool, body) = (body.pool.clone(), body.clone());
            Box::pin(async move { pool.run(move || body.piece(index)).await.ok_or(io::ErrorKind::BrokenPipe)? })
        });
        let piece = ready!(read.as_mut().poll(cx)).and_then(|piece| {
            let end = (piece.len() as u64).min(range.end - index * PIECE_BYTES);
            if skipped < end { Ok(piece.slice(skipped as usize..end as usize)) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
        });
        *reading = None;
        range.start = piece.as_ref().map_or(range.end, |piece| range.start + piece.len() as u64);
        Poll::Ready(Some(piece.map(Frame::data).map_err(|error| BodyError::Store(error.to_string()))))
    }

    fn is_end_stream(&self) -> bool {
        self.range.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.range.end.saturating_sub(self.range.start))
    }
}
