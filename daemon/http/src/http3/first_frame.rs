//! Buffers a request's HEADERS frame until it is complete, so that a path with a `#` can be marked. h3 would drop the fragment.

use bytes::Bytes;

use super::frames::integer;
use crate::fragment::mark_of_http3;

const HEADERS: u64 = 0x1;

/// The received part of a stream's first frame. The default value buffers nothing. The frame filter before it bounds the frame's size, and
/// returns no piece that extends past the frame.
#[derive(Debug, Default)]
pub(super) struct FirstFrame(Option<Vec<u8>>);

impl FirstFrame {
    pub(super) const fn of_request() -> Self {
        Self(Some(Vec::new()))
    }

    /// Takes the stream's next piece, and returns the bytes for h3, or `None` if more input is needed.
    pub(super) fn pass(&mut self, piece: Bytes) -> Option<Bytes> {
        let Some(frame) = &mut self.0 else { return Some(piece) };
        frame.extend_from_slice(&piece);
        let (kind, kind_bytes) = integer(frame)?;
        let (length, length_bytes) = integer(&frame[kind_bytes..])?;
        let section = &frame[kind_bytes + length_bytes..];
        if kind == HEADERS && (section.len() as u64) < length {
            return None;
        }
        if let Some(mark) = mark_of_http3(section) {
            // The eight-byte form of a variable-length integer (RFC 9000 section 16).
            let length = (0b11 << 62 | (length + mark.len() as u64)).to_be_bytes();
            *frame = [&frame[..kind_bytes], &length, section, mark].concat();
        }
        self.0.take().map(Bytes::from)
    }
}
