//! What h3 is shown of a stream: frames that mean something to a server, of a bounded length.
//!
//! h3 (0.0.8) keeps every frame but DATA in memory until it is whole, however long it says that it is, and takes a DATA frame without bytes, or
//! one that is cut short, for the end of a body. So neither reaches it.

use bytes::{Buf, Bytes};

const DATA: u64 = 0x0;
const CANCEL_PUSH: u64 = 0x3;
const MAX_PUSH_ID: u64 = 0xd;
/// The frames of RFC 9114 section 7.2. Others are to be ignored (section 9).
const KNOWN: &[u64] = &[DATA, 0x1, 0x2, CANCEL_PUSH, 0x4, 0x5, 0x6, 0x7, 0x8, 0x9, MAX_PUSH_ID];
/// The type of a control stream (section 6.2.1).
const CONTROL: u64 = 0x0;
/// Two integers (RFC 9000 section 16).
const HEAD_BYTES_MAX: usize = 16;

/// A client said more than it may.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TooLong;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FramePosition {
    /// In the type of a unidirectional stream.
    StreamType,
    /// In a frame's type and length.
    Head,
    /// In a frame's payload.
    Payload { left: u64, is_shown: bool },
    /// No frames of ours: passed on as it is.
    Foreign,
}

/// Takes what a client sends on one stream, and gives what h3 is shown of it.
#[derive(Debug)]
pub(super) struct FrameSieve {
    input: Bytes,
    place: FramePosition,
    head: [u8; HEAD_BYTES_MAX],
    head_len: usize,
    /// How many bytes all frames but DATA may still take.
    bytes_left: u64,
    is_control: bool,
}

impl FrameSieve {
    /// For a request, whose header and trailer may take so many bytes together, as they are encoded.
    pub(super) const fn of_request(bytes_max: u64) -> Self {
        Self::new(FramePosition::Head, bytes_max)
    }

    /// For a unidirectional stream, whose frames may take so many bytes as long as it lasts.
    pub(super) const fn of_unidirectional(bytes_max: u64) -> Self {
        Self::new(FramePosition::StreamType, bytes_max)
    }

    const fn new(place: FramePosition, bytes_left: u64) -> Self {
        Self { input: Bytes::new(), place, head: [0; HEAD_BYTES_MAX], head_len: 0, bytes_left, is_control: false }
    }

    /// Takes further bytes, once all earlier ones are given.
    pub(super) fn take(&mut self, input: Bytes) {
        debug_assert!(self.input.is_empty(), "bytes would be lost");
        self.input = input;
    }

    /// Whether the stream may end here.
    pub(super) fn is_between_frames(&self) -> bool {
        self.head_len == 0 && !matches!(self.place, FramePosition::Payload { .. })
    }

    /// The next bytes to show, never none at all; `None`: more have to come first.
    ///
    /// # Errors
    /// [`TooLong`] when a frame would not fit. The stream is of no more use.
    pub(super) fn give(&mut self) -> Result<Option<Bytes>, TooLong> {
        while !self.input.is_empty() {
            let shown = match self.place {
                FramePosition::Foreign => Some(std::mem::take(&mut self.input)),
                FramePosition::Payload { left, is_shown } => Some(self.payload(left)).filter(|_| is_shown),
                FramePosition::StreamType => self.stream_type(),
                FramePosition::Head => self.frame_head()?,
            };
            if shown.is_some() {
                return Ok(shown);
            }
        }
        Ok(None)
    }

    fn payload(&mut self, left: u64) -> Bytes {
        let piece = self.input.split_to(usize::try_from(left).unwrap_or(usize::MAX).min(self.input.len()));
        let left = left - piece.len() as u64;
        self.place = match self.place {
            FramePosition::Payload { is_shown, .. } if left > 0 => FramePosition::Payload { left, is_shown },
            _ => FramePosition::Head,
        };
        piece
    }

    fn stream_type(&mut self) -> Option<Bytes> {
        self.push();
        let (kind, _) = integer(&self.head[..self.head_len])?;
        self.is_control = kind == CONTROL;
        self.place = if self.is_control { FramePosition::Head } else { FramePosition::Foreign };
        Some(self.take_head())
    }

    fn frame_head(&mut self) -> Result<Option<Bytes>, TooLong> {
        self.push();
        let head = &self.head[..self.head_len];
        let Some((kind, width)) = integer(head) else { return Ok(None) };
        let Some((length, _)) = integer(&head[width..]) else { return Ok(None) };
        let head = self.take_head();
        let is_shown = self.is_meant(kind, length);
        if is_shown && (kind != DATA || self.is_control) {
            self.bytes_left = self.bytes_left.checked_sub(length.saturating_add(head.len() as u64)).ok_or(TooLong)?;
        }
        self.place = if length > 0 { FramePosition::Payload { left: length, is_shown } } else { FramePosition::Head };
        Ok(is_shown.then_some(head))
    }

    /// Nothing is pushed here, so what a client says of pushes on its control stream does not matter.
    fn is_meant(&self, kind: u64, length: u64) -> bool {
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

/// The integer at the beginning, and how many bytes it takes; `None`: it is not whole yet.
pub(super) fn integer(bytes: &[u8]) -> Option<(u64, usize)> {
    let width = 1 << (bytes.first()? >> 6);
    let first = u64::from(bytes[0] & 0x3f);
    Some((bytes.get(1..width)?.iter().fold(first, |value, byte| value << 8 | u64::from(*byte)), width))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All that is shown when the bytes come in pieces of that size.
    fn shown(mut sieve: FrameSieve, bytes: &[u8], piece: usize) -> Result<(Vec<u8>, bool), TooLong> {
        let mut all = Vec::new();
        for piece in bytes.chunks(piece) {
            sieve.take(Bytes::copy_from_slice(piece));
            while let Some(bytes) = sieve.give()? {
                assert!(!bytes.is_empty(), "h3 takes no empty piece");
                all.extend_from_slice(&bytes);
            }
        }
        Ok((all, sieve.is_between_frames()))
    }

    #[test]
    fn a_request_is_shown_without_what_means_nothing() {
        let unknown = [&[0x40, 0x41, 5][..], b"hello"].concat();
        let (header, data, empty) = ([0x1, 2, 7, 7], [0x0, 3, 1, 2, 3], [0x0, 0]);
        let sent = [&unknown[..], &header, &empty, &data, &unknown, &empty, &data].concat();
        for piece in 1..=sent.len() {
            let wanted = [&header[..], &data, &data].concat();
            assert_eq!(shown(FrameSieve::of_request(4), &sent, piece), Ok((wanted, true)), "in pieces of {piece}");
        }
    }

    #[test]
    fn a_frame_that_is_cut_short_is_seen() {
        for cut in 1..5 {
            let (_, is_whole) = shown(FrameSieve::of_request(9), &[0x0, 3, 1, 2, 3][..cut], 1).expect("short");
            assert!(!is_whole, "after {cut} bytes");
        }
    }

    #[test]
    fn no_frame_but_data_is_longer_than_allowed() {
        assert_eq!(shown(FrameSieve::of_request(100), &[0x1, 0x40, 99], 1), Err(TooLong));
        let huge = [0x1, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff];
        assert_eq!(shown(FrameSieve::of_request(100), &huge, 9), Err(TooLong));
        assert_eq!(shown(FrameSieve::of_request(8), &[0x1, 2, 0, 0, 0x1, 2, 0, 0, 0x1, 0], 10), Err(TooLong), "all together");
        let data = [&[0x0, 0x40, 200][..], &[7; 200]].concat();
        assert_eq!(shown(FrameSieve::of_request(0), &data, 50), Ok((data.clone(), true)));
    }

    #[test]
    fn a_control_stream_says_only_what_concerns_a_server() {
        let (settings, push) = ([0x4, 2, 6, 0], [0xd, 1, 9]);
        let sent = [&[0x0][..], &settings, &push, &push].concat();
        assert_eq!(shown(FrameSieve::of_unidirectional(4), &sent, 3), Ok(([&[0x0][..], &settings].concat(), true)));
        assert_eq!(shown(FrameSieve::of_unidirectional(4), &[0x0, 0x0, 9], 3), Err(TooLong), "not even DATA, which does not belong there");
    }

    #[test]
    fn other_streams_pass() {
        let sent = [0x40, 0x54, 0x1, 0xff, 0xff];
        assert_eq!(shown(FrameSieve::of_unidirectional(0), &sent, 2), Ok((sent.to_vec(), true)));
    }
}
