//! Holds a request's HEADERS frame back until it is whole, so that one with a `#` in its path can be marked: h3 would drop what follows it.

use bytes::Bytes;

use super::frames::integer;
use crate::serving::mark_of_http3;

const HEADERS: u64 = 0x1;

/// What has come of a stream's first frame; the default holds nothing back. The sieve before it bounds the frame, and gives no piece that goes beyond it.
#[derive(Debug, Default)]
pub(super) struct FirstFrame(Option<Vec<u8>>);

impl FirstFrame {
    pub(super) const fn of_request() -> Self {
        Self(Some(Vec::new()))
    }

    /// Takes the stream's next piece, and gives what h3 is shown; `None`: more has to come first.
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
            // In eight bytes (RFC 9000 section 16).
            let length = (0b11 << 62 | (length + mark.len() as u64)).to_be_bytes();
            *frame = [&frame[..kind_bytes], &length, section, mark].concat();
        }
        self.0.take().map(Bytes::from)
    }
}
