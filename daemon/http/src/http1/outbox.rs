//! The output queue of a connection, and the pieces of a response that a fast path writes without a header map.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::{Buf, BufMut, Bytes};
use http::header::ALT_SVC;
use http::{HeaderValue, StatusCode};
use isochrone_ident::WallMicros;

use crate::sendfile::CachedFile;

/// Longer bodies are sent by reference, without a copy.
const COPIED_BYTES_MAX: usize = 16 << 10;
/// The initial capacity of a buffer.
pub(super) const BUFFER_BYTES: usize = 8 << 10;
/// The size of each thread's pool of buffers.
const BUFFERS_KEPT: usize = 64;
/// A buffer with a larger capacity is freed instead of pooled.
const KEPT_BYTES_MAX: usize = 64 << 10;
/// The maximum number of slices in one vectored write.
const SLICES: usize = 16;
/// The `Date` header for second 0. Every date has this length (RFC 9110 section 5.6.7).
const EPOCH_DATE: &[u8; 37] = b"date: Thu, 01 Jan 1970 00:00:00 GMT\r\n";

thread_local! {
    static BUFFERS: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
    /// The cached `Date` header, and the second that it is for.
    static DATE_NOW: Cell<(u64, [u8; EPOCH_DATE.len()])> = const { Cell::new((0, *EPOCH_DATE)) };
}

/// Takes a buffer from the thread's pool if `buffer` has no capacity. Idle connections hold none.
#[inline]
pub(super) fn borrow_buffer(buffer: &mut Vec<u8>) {
    if buffer.capacity() == 0 {
        *buffer = BUFFERS.with_borrow_mut(Vec::pop).unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES));
    }
}

/// Returns `buffer` to the thread's pool if it is empty.
#[inline]
pub(super) fn return_buffer(buffer: &mut Vec<u8>) {
    if !buffer.is_empty() || buffer.capacity() == 0 {
        return;
    }
    let buffer = std::mem::take(buffer);
    BUFFERS.with_borrow_mut(|kept| {
        if kept.len() < BUFFERS_KEPT && buffer.capacity() <= KEPT_BYTES_MAX {
            kept.push(buffer);
        }
    });
}

/// The source of a response body.
pub enum Content {
    /// Memory.
    Bytes(Bytes),
    /// A file.
    File(Arc<CachedFile>),
}

/// A piece of the output.
enum OutboxPiece {
    Bytes(Bytes),
    /// A file, and how many of its bytes were sent.
    File(Arc<CachedFile>, usize),
}

impl OutboxPiece {
    fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::File(file, sent) => file.bytes - sent,
        }
    }

    fn advance(&mut self, count: usize) {
        match self {
            Self::Bytes(bytes) => bytes.advance(count),
            Self::File(_, sent) => *sent += count,
        }
    }

    fn bytes(&self) -> Option<&[u8]> {
        if let Self::Bytes(bytes) = self { Some(bytes) } else { None }
    }
}

/// The data for one system call.
#[expect(clippy::large_enum_variant, reason = "one at a time, on the stack of its thread")]
pub(super) enum NextSend<'a> {
    /// The slices, how many of them are used, and whether a file follows.
    Slices([IoSlice<'a>; SLICES], usize, bool),
    /// A file, and the offset to send from.
    File(&'a CachedFile, usize),
}

/// A connection's unsent output: `pieces` in order, then `tail`.
#[derive(Default)]
pub struct Outbox {
    pieces: VecDeque<OutboxPiece>,
    tail: Vec<u8>,
    /// How many bytes of `tail` were sent.
    sent: usize,
}

impl Outbox {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.pieces.iter().map(OutboxPiece::len).sum::<usize>() + self.tail.len() - self.sent
    }

    /// The buffer to write a response into.
    #[inline]
    pub fn room(&mut self) -> &mut Vec<u8> {
        borrow_buffer(&mut self.tail);
        self.tail.reserve(BUFFER_BYTES / 2);
        &mut self.tail
    }

    /// Adds a body, or a part of one.
    pub fn push(&mut self, bytes: Bytes) {
        if bytes.len() <= COPIED_BYTES_MAX {
            return self.room().put_slice(&bytes);
        }
        self.push_piece(OutboxPiece::Bytes(bytes));
    }

    /// Adds a body.
    pub fn push_content(&mut self, content: Content) {
        match content {
            Content::Bytes(bytes) => self.push(bytes),
            Content::File(file) => self.push_piece(OutboxPiece::File(file, 0)),
        }
    }

    fn push_piece(&mut self, piece: OutboxPiece) {
        if !self.tail.is_empty() {
            let tail = Bytes::from(std::mem::take(&mut self.tail));
            self.pieces.push_back(OutboxPiece::Bytes(tail.slice(std::mem::take(&mut self.sent)..)));
        }
        self.pieces.push_back(piece);
    }

    /// All unsent output, if it is in one buffer, as most is.
    #[inline]
    pub(super) fn contiguous(&self) -> Option<&[u8]> {
        self.pieces.is_empty().then(|| &self.tail[self.sent..])
    }

    /// The data for the next write. The outbox must not be empty.
    pub(super) fn next(&self) -> NextSend<'_> {
        if let Some(OutboxPiece::File(file, sent)) = self.pieces.front() {
            return NextSend::File(file, *sent);
        }
        let mut slices = [IoSlice::new(&[]); SLICES];
        let in_memory = self.pieces.iter().map_while(OutboxPiece::bytes);
        let has_file = self.pieces.iter().any(|piece| piece.bytes().is_none());
        let tail = if has_file { &[][..] } else { &self.tail[self.sent..] };
        let all = in_memory.chain([tail]).filter(|piece| !piece.is_empty());
        let count = slices.iter_mut().zip(all).map(|(slice, piece)| *slice = IoSlice::new(piece)).count();
        NextSend::Slices(slices, count, has_file)
    }

    /// Consumes `count` bytes that were sent.
    pub(super) fn sent(&mut self, mut count: usize) {
        while let Some(first) = self.pieces.front_mut() {
            if count < first.len() {
                return first.advance(count);
            }
            count -= first.len();
            self.pieces.pop_front();
        }
        self.sent += count;
        if self.sent == self.tail.len() {
            self.sent = 0;
            self.tail.clear();
            return_buffer(&mut self.tail);
        }
    }
}

/// Starts a response: writes its status line, `Date` and, if given, `Alt-Svc`.
#[inline]
pub fn begin(out: &mut Vec<u8>, status: StatusCode, now: WallMicros, alt_svc: Option<&HeaderValue>) {
    if status == StatusCode::OK {
        out.put_slice(b"HTTP/1.1 200 OK\r\n");
    } else {
        out.put_slice(b"HTTP/1.1 ");
        out.put_slice(status.as_str().as_bytes());
        out.put_u8(b' ');
        out.put_slice(status.canonical_reason().unwrap_or("").as_bytes());
        out.put_slice(b"\r\n");
    }
    put_date(out, now);
    if let Some(value) = alt_svc {
        put_field(out, ALT_SVC.as_str(), value.as_bytes());
    }
}

/// Writes the `Date` header.
#[inline]
pub fn put_date(out: &mut Vec<u8>, now: WallMicros) {
    let seconds = now.0 / 1_000_000;
    let (cached_seconds, cached) = DATE_NOW.get();
    let header = if cached_seconds == seconds { cached } else { cache_date(seconds) };
    out.extend_from_slice(&header);
}

#[cold]
fn cache_date(seconds: u64) -> [u8; EPOCH_DATE.len()] {
    let mut header = *EPOCH_DATE;
    let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds));
    header["date: ".len()..][..date.len()].copy_from_slice(date.as_bytes());
    DATE_NOW.set((seconds, header));
    header
}

/// Writes one header.
#[inline]
pub fn put_field(out: &mut Vec<u8>, name: &str, value: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b": ");
    out.extend_from_slice(value);
    out.extend_from_slice(b"\r\n");
}

/// Writes `Content-Length` and the blank line that ends the headers.
#[inline]
pub fn end_with_length(out: &mut Vec<u8>, length: usize) {
    out.put_slice(b"content-length: ");
    put_decimal(out, length as u64);
    out.put_slice(b"\r\n\r\n");
}

/// Writes a number in decimal digits.
#[inline]
pub fn put_decimal(out: &mut Vec<u8>, number: u64) {
    match u8::try_from(number) {
        Ok(digit @ 0..=9) => out.push(b'0' + digit),
        _ => out.put_slice(itoa::Buffer::new().format(number).as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn the_date_follows_the_clock_in_both_directions() {
        let example = "date: Sun, 06 Nov 1994 08:49:37 GMT\r\n";
        let epoch = "date: Thu, 01 Jan 1970 00:00:00 GMT\r\n";
        for (micros, expected) in [(0, epoch), (784_111_777_000_000, example), (784_111_777_999_999, example), (1, epoch)] {
            let mut out = Vec::new();
            put_date(&mut out, WallMicros(micros));
            assert_eq!(out, expected.as_bytes());
        }
    }

    #[test]
    fn partial_writes_send_everything_in_order() {
        let mut outbox = Outbox::default();
        let large = Bytes::from(vec![b'l'; COPIED_BYTES_MAX + 1]);
        let mut expected = Vec::new();
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&[b'f'; 20_000]).expect("written");
        let file = Arc::new(CachedFile::new(file, 20_000));
        for part in [Bytes::from_static(b"one"), large.clone(), Bytes::from_static(b"two"), Bytes::from_static(b"three"), large] {
            expected.extend_from_slice(&part);
            outbox.push(part);
            expected.extend_from_slice(&[b'f'; 20_000]);
            outbox.push_content(Content::File(Arc::clone(&file)));
        }
        outbox.push(Bytes::from_static(b"end"));
        expected.extend_from_slice(b"end");
        assert_eq!(outbox.len(), expected.len());
        let mut sent = Vec::new();
        while outbox.len() > 0 {
            let all: Vec<u8> = match outbox.next() {
                NextSend::Slices(slices, count, _) => slices[..count].iter().flat_map(|slice| slice.iter().copied()).take(7_001).collect(),
                NextSend::File(file, at) => {
                    let mut part = vec![0; 7_001.min(file.bytes - at)];
                    file.file.read_exact_at(&mut part, at as u64).expect("read");
                    part
                }
            };
            sent.extend_from_slice(&all);
            outbox.sent(all.len());
        }
        assert!(sent == expected);
        assert_eq!(outbox.tail.capacity(), 0, "the buffer was returned to the pool");
    }
}
