//! Filters a stream for h3, which gets only frames that are relevant to a server and of bounded length.
//!
//! h3 (0.0.8) buffers every frame except DATA until it is complete, whatever length it declares. It also mistakes an empty or truncated
//! DATA frame for the end of the body. This filter protects it from both.

use bytes::{Buf, Bytes};

const DATA: u64 = 0x0;
const CANCEL_PUSH: u64 = 0x3;
const MAX_PUSH_ID: u64 = 0xd;
/// The frames of RFC 9114 section 7.2. Others are to be ignored (section 9).
const KNOWN: &[u64] = &[DATA, 0x1, 0x2, CANCEL_PUSH, 0x4, 0x5, 0x6, 0x7, 0x8, 0x9, MAX_PUSH_ID];
/// The type of a control stream (section 6.2.1).
const CONTROL: u64 = 0x0;
/// The longest frame header: two variable-length integers (RFC 9000 section 16).
const HEAD_BYTES_MAX: usize = 16;

/// The client's frames exceed the size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TooLong;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FramePosition {
    /// In the type of a unidirectional stream.
    StreamType,
    /// In a frame's type and length.
    Head,
    /// In a frame's payload.
    Payload { left: u64, is_passed: bool },
    /// Not an HTTP/3 frame stream, so it passes unchanged.
    PassThrough,
}

/// Filters the bytes of one client stream for h3.
#[derive(Debug)]
pub(super) struct FrameFilter {
    input: Bytes,
    position: FramePosition,
    head: [u8; HEAD_BYTES_MAX],
    head_len: usize,
    /// The remaining byte budget for frames other than DATA.
    bytes_left: u64,
    is_control: bool,
}

impl FrameFilter {
    /// A filter for a request, whose encoded headers and trailers may total `bytes_max`.
    pub(super) const fn of_request(bytes_max: u64) -> Self {
        Self::new(FramePosition::Head, bytes_max)
    }

    /// A filter for a unidirectional stream, whose frames may total `bytes_max` over its lifetime.
    pub(super) const fn of_unidirectional(bytes_max: u64) -> Self {
        Self::new(FramePosition::StreamType, bytes_max)
    }

    const fn new(position: FramePosition, bytes_left: u64) -> Self {
        Self { input: Bytes::new(), position, head: [0; HEAD_BYTES_MAX], head_len: 0, bytes_left, is_control: false }
    }

    /// Supplies more input. All earlier input must have been consumed.
    pub(super) fn take(&mut self, input: Bytes) {
        debug_assert!(self.input.is_empty(), "bytes would be lost");
        self.input = input;
    }

    /// Whether the stream may end here.
    pub(super) fn is_between_frames(&self) -> bool {
        self.head_len == 0 && !matches!(self.position, FramePosition::Payload { .. })
    }

    /// Returns the next bytes for h3, which are never empty, or `None` if more input is needed.
    ///
    /// # Errors
    /// [`TooLong`] if a frame exceeds the budget. The stream is then unusable.
    pub(super) fn next_output(&mut self) -> Result<Option<Bytes>, TooLong> {
        while !self.input.is_empty() {
            let output = match self.position {
                FramePosition::PassThrough => Some(std::mem::take(&mut self.input)),
                FramePosition::Payload { left, is_passed } => {
                    let payload = self.payload(left);
                    is_passed.then_some(payload)
                }
                FramePosition::StreamType => self.stream_type(),
                FramePosition::Head => self.frame_head()?,
            };
            if output.is_some() {
                return Ok(output);
            }
        }
        Ok(None)
    }

    fn payload(&mut self, left: u64) -> Bytes {
        let piece = self.input.split_to(usize::try_from(left).unwrap_or(usize::MAX).min(self.input.len()));
        let left = left - piece.len() as u64;
        self.position = match self.position {
            FramePosition::Payload { is_passed, .. } if left > 0 => FramePosition::Payload { left, is_passed },
            _ => FramePosition::Head,
        };
        piece
    }

    fn stream_type(&mut self) -> Option<Bytes> {
        self.push();
        let (kind, _) = integer(&self.head[..self.head_len])?;
        self.is_control = kind == CONTROL;
        self.position = if self.is_control { FramePosition::Head } else { FramePosition::PassThrough };
        Some(self.take_head())
    }

    fn frame_head(&mut self) -> Result<Option<Bytes>, TooLong> {
        self.push();
        let head = &self.head[..self.head_len];
        let Some((kind, width)) = integer(head) else { return Ok(None) };
        let Some((length, _)) = integer(&head[width..]) else { return Ok(None) };
        let head = self.take_head();
        let is_passed = self.is_relevant(kind, length);
        if is_passed && (kind != DATA || self.is_control) {
            self.bytes_left = self.bytes_left.checked_sub(length.saturating_add(head.len() as u64)).ok_or(TooLong)?;
        }
        self.position = if length > 0 { FramePosition::Payload { left: length, is_passed } } else { FramePosition::Head };
        Ok(is_passed.then_some(head))
    }

    /// Whether a frame is passed to h3. This server never pushes, so it drops the push frames on the control stream.
    fn is_relevant(&self, kind: u64, length: u64) -> bool {
        match kind {
            DATA => length > 0 || self.is_control,
            CANCEL_PUSH | MAX_PUSH_ID => !self.is_control,
            _ => KNOWN.contains(&kind),
        }
    }

    fn push(&mut self) {
        self.head[self.head_len] = self.input.get_u8();
        self.head_len += 1;
    }

    fn take_head(&mut self) -> Bytes {
        Bytes::copy_from_slice(&self.head[..std::mem::take(&mut self.head_len)])
    }
}

/// Decodes a variable-length integer, and returns it with its width. `None` if it is incomplete.
pub(super) fn integer(bytes: &[u8]) -> Option<(u64, usize)> {
    let width = 1 << (bytes.first()? >> 6);
    let first = u64::from(bytes[0] & 0x3f);
    Some((bytes.get(1..width)?.iter().fold(first, |value, byte| value << 8 | u64::from(*byte)), width))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The filter's output when the input arrives in pieces of size `piece`.
    fn filtered(mut filter: FrameFilter, bytes: &[u8], piece: usize) -> Result<(Vec<u8>, bool), TooLong> {
        let mut all = Vec::new();
        for piece in bytes.chunks(piece) {
            filter.take(Bytes::copy_from_slice(piece));
            while let Some(bytes) = filter.next_output()? {
                assert!(!bytes.is_empty(), "h3 takes no empty piece");
                all.extend_from_slice(&bytes);
            }
        }
        Ok((all, filter.is_between_frames()))
    }

    #[test]
    fn unknown_and_empty_frames_are_dropped_from_a_request() {
        let unknown = [&[0x40, 0x41, 5][..], b"hello"].concat();
        let (header, data, empty) = ([0x1, 2, 7, 7], [0x0, 3, 1, 2, 3], [0x0, 0]);
        let sent = [&unknown[..], &header, &empty, &data, &unknown, &empty, &data].concat();
        for piece in 1..=sent.len() {
            let wanted = [&header[..], &data, &data].concat();
            assert_eq!(filtered(FrameFilter::of_request(4), &sent, piece), Ok((wanted, true)), "in pieces of {piece}");
        }
    }

    #[test]
    fn a_truncated_frame_is_detected() {
        for cut in 1..5 {
            let (_, is_whole) = filtered(FrameFilter::of_request(9), &[0x0, 3, 1, 2, 3][..cut], 1).expect("short");
            assert!(!is_whole, "after {cut} bytes");
        }
    }

    #[test]
    fn no_frame_but_data_is_longer_than_allowed() {
        assert_eq!(filtered(FrameFilter::of_request(100), &[0x1, 0x40, 99], 1), Err(TooLong));
        let huge = [0x1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff];
        assert_eq!(filtered(FrameFilter::of_request(100), &huge, 9), Err(TooLong));
        assert_eq!(filtered(FrameFilter::of_request(8), &[0x1, 2, 0, 0, 0x1, 2, 0, 0, 0x1, 0], 10), Err(TooLong), "all together");
        let data = [&[0x0, 0x40, 200][..], &[7; 200]].concat();
        assert_eq!(filtered(FrameFilter::of_request(0), &data, 50), Ok((data.clone(), true)));
    }

    #[test]
    fn push_frames_are_dropped_from_a_control_stream() {
        let (settings, push) = ([0x4, 2, 6, 0], [0xd, 1, 9]);
        let sent = [&[0x0][..], &settings, &push, &push].concat();
        assert_eq!(filtered(FrameFilter::of_unidirectional(4), &sent, 3), Ok(([&[0x0][..], &settings].concat(), true)));
        assert_eq!(
            filtered(FrameFilter::of_unidirectional(4), &[0x0, 0x0, 9], 3),
            Err(TooLong),
            "not even DATA, which does not belong there"
        );
    }

    #[test]
    fn other_streams_pass() {
        let sent = [0x40, 0x54, 0x1, 0xff, 0xff];
        assert_eq!(filtered(FrameFilter::of_unidirectional(0), &sent, 2), Ok((sent.to_vec(), true)));
    }
}
