//! Scans an HTTP/2 client's frames (RFC 9113 section 4.1), and appends the marker header to a header block in a CONTINUATION frame.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::HPACK_MARK;
use super::compression::HpackTable;

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
/// The listeners allow no larger frame.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 0x1;
const CONTINUATION: u8 = 0x9;
const FLAGS_AT: usize = 4;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Wraps an HTTP/2 connection from its preface on, and marks the requests whose path has a `#`.
pub struct MarkFragments<T> {
    io: T,
    frames: FrameScan,
    /// Bytes that were read but not yet returned.
    held: BytesMut,
    /// How many of those have been scanned.
    ready: usize,
}

struct FrameScan {
    /// How many of the next bytes need no scanning.
    skip_bytes: usize,
    /// The header block so far.
    block: Vec<u8>,
    block_bytes_max: usize,
    table: HpackTable,
}

impl FrameScan {
    /// Scans the next bytes. Returns how many may be passed on, and a frame to insert after them.
    fn scan(&mut self, bytes: &mut [u8]) -> io::Result<(usize, Option<Vec<u8>>)> {
        let mut at = 0;
        loop {
            let passed = self.skip_bytes.min(bytes.len() - at);
            (at, self.skip_bytes) = (at + passed, self.skip_bytes - passed);
            let Some((head, rest)) = bytes[at..].split_first_chunk_mut::<FRAME_HEADER_BYTES>() else { return Ok((at, None)) };
            let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
            if !matches!(head[3], HEADERS | CONTINUATION) || length > PAYLOAD_BYTES_MAX {
                self.skip_bytes = FRAME_HEADER_BYTES + length;
                continue;
            }
            let Some(payload) = rest.get(..length) else { return Ok((at, None)) };
            at += FRAME_HEADER_BYTES + length;
            self.block.extend_from_slice(if head[3] == HEADERS { fields_of(payload, head[FLAGS_AT]).unwrap_or_default() } else { payload });
            if self.block.len() > self.block_bytes_max {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the request headers far exceed the size limit"));
            }
            if head[FLAGS_AT] & END_HEADERS != 0 && self.table.has_fragment(&std::mem::take(&mut self.block)) == Some(true) {
                head[FLAGS_AT] &= !END_HEADERS;
                return Ok((
                    at,
                    Some([&[0, 0, HPACK_MARK.len() as u8, CONTINUATION, END_HEADERS], &head[FLAGS_AT + 1..], HPACK_MARK].concat()),
                ));
            }
        }
    }
}

/// The payload of a HEADERS frame without its padding and priority (section 6.2).
fn fields_of(mut payload: &[u8], flags: u8) -> Option<&[u8]> {
    let padding = if flags & PADDED == 0 { 0 } else { usize::from(*payload.split_off_first()?) };
    payload.get(if flags & PRIORITY == 0 { 0 } else { 5 }..payload.len().checked_sub(padding)?)
}

impl<T> MarkFragments<T> {
    /// `header_bytes` is the listener's header limit. A header block of several times that size closes the connection.
    pub fn new(io: T, header_bytes: u32) -> Self {
        let block_bytes_max = (header_bytes as usize).max(2 * PAYLOAD_BYTES_MAX).saturating_mul(4);
        let frames = FrameScan { skip_bytes: PREFACE_BYTES, block: Vec::new(), block_bytes_max, table: HpackTable::default() };
        Self { io, frames, held: BytesMut::new(), ready: 0 }
    }

    /// Scans the buffered bytes. None of them may have been scanned yet.
    fn scan_held(&mut self) -> io::Result<()> {
        let (count, mark) = self.frames.scan(&mut self.held)?;
        self.ready = count;
        if let Some(mark) = mark {
            let rest = self.held.split_off(count);
            self.hold(&mark, &rest);
        }
        Ok(())
    }

    fn hold(&mut self, mark: &[u8], rest: &[u8]) {
        self.ready += mark.len();
        self.held.extend_from_slice(mark);
        self.held.extend_from_slice(rest);
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for MarkFragments<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        while buffer.filled().len() == before {
            if self.ready == 0 {
                self.scan_held()?;
            }
            if self.ready > 0 {
                let count = self.ready.min(buffer.remaining());
                buffer.put_slice(&self.held[..count]);
                self.held.advance(count);
                self.ready -= count;
                break;
            }
            ready!(Pin::new(&mut self.io).poll_read(cx, buffer))?;
            let read = &mut buffer.filled_mut()[before..];
            if read.is_empty() {
                break;
            }
            // Usually the whole read is scanned in place, and nothing is copied.
            let (count, mark) = if self.held.is_empty() { self.frames.scan(read)? } else { (0, None) };
            self.hold(&mark.unwrap_or_default(), &read[count..]);
            buffer.set_filled(before + count);
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for MarkFragments<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(mut self: Pin<&mut Self>, cx: &mut Context<'_>, slices: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1], payload].concat()
    }

    #[tokio::test]
    async fn only_the_marker_is_added_for_any_read_size() {
        let lookalike = frame(0, 0, &frame(HEADERS, END_HEADERS, b"\x04\x02/#"));
        let before =
            [frame(HEADERS, END_HEADERS, b"\x04\x02/a"), lookalike, frame(HEADERS, PADDED | PRIORITY, b"\x01prio.\x04\x03/a\0")].concat();
        let twice = |end: &[u8]| [&[b'P'; PREFACE_BYTES][..], &before, end, &before, end].concat();
        let sent = twice(&frame(CONTINUATION, END_HEADERS, b"#"));
        let marked = twice(&[frame(CONTINUATION, 0, b"#"), frame(CONTINUATION, END_HEADERS, HPACK_MARK)].concat());
        for piece in 1..=sent.len() {
            let (mut client, server) = tokio::io::duplex(piece);
            let sent = sent.clone();
            tokio::spawn(async move { client.write_all(&sent).await });
            let mut shown = Vec::new();
            MarkFragments::new(server, 1024).read_to_end(&mut shown).await.expect("reads");
            assert_eq!(shown, marked, "{piece}");
        }
    }
}
