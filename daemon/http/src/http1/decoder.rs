//! Removes the framing from a body (RFC 9112 sections 6 and 7).

use http::{HeaderMap, HeaderName, HeaderValue};
use httparse::{EMPTY_HEADER, Status};

use super::{Framing, HEADERS_MAX, RESPONSE_HEAD_BYTES_MAX};

/// The longest chunk size line, extensions included.
const CHUNK_LINE_BYTES_MAX: usize = 4 << 10;
/// The largest trailer section of a request.
const REQUEST_TRAILER_BYTES_MAX: usize = 16 << 10;

/// Why a body cannot be read to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidBody {
    /// A chunk size line is malformed or too long.
    #[error("invalid chunk size")]
    ChunkSize,
    /// A chunk's data is not followed by CRLF.
    #[error("a chunk is longer than its size")]
    ChunkEnd,
    /// The trailers are malformed or too large.
    #[error("invalid trailers")]
    Trailers,
    /// The connection closed first.
    #[error("the connection closed before the end of the body")]
    Truncated,
}

/// What follows the framing bytes that [`BodyDecoder::decode`] skipped.
#[derive(Debug, PartialEq, Eq)]
pub enum Decoded {
    /// This many bytes of the body, at least one. The caller consumes them too.
    Data(usize),
    /// The trailers. The body is complete.
    Trailers(HeaderMap),
    /// The body is complete. The remaining input belongs to the next message.
    End,
    /// More input is needed.
    Incomplete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DecoderState {
    Length(u64),
    UntilClose,
    ChunkSize,
    ChunkData(u64),
    ChunkEnd,
    /// `scanned` bytes are known not to hold the empty line.
    Trailers {
        scanned: usize,
    },
}

/// Decodes one body. Call [`BodyDecoder::decode`] with the unconsumed input until it reports the end, and [`BodyDecoder::close`] if the
/// connection closes first. The result does not depend on how the input is split.
#[derive(Debug)]
pub struct BodyDecoder {
    state: DecoderState,
    /// Lines must end in CRLF. Parsers that disagree about a bare LF allow request smuggling.
    is_strict: bool,
}

impl BodyDecoder {
    /// A strict decoder, for a client's request.
    #[must_use]
    pub const fn for_request(framing: Framing) -> Self {
        Self { is_strict: true, ..Self::for_response(framing) }
    }

    /// A decoder that also accepts a bare LF after a chunk size or a trailer.
    #[must_use]
    pub const fn for_response(framing: Framing) -> Self {
        let state = match framing {
            Framing::Length(length) => DecoderState::Length(length),
            Framing::Chunked => DecoderState::ChunkSize,
            Framing::UntilClose => DecoderState::UntilClose,
        };
        Self { state, is_strict: false }
    }

    /// How many bytes of the body are left, if that is known.
    #[must_use]
    pub const fn remaining(&self) -> Option<u64> {
        if let DecoderState::Length(left) = self.state { Some(left) } else { None }
    }

    /// Whether the body is complete.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.state == DecoderState::Length(0)
    }

    /// Reports that the connection has closed.
    ///
    /// # Errors
    /// [`InvalidBody::Truncated`] unless that is how this body ends.
    pub fn close(&mut self) -> Result<(), InvalidBody> {
        if self.state == DecoderState::UntilClose {
            self.state = DecoderState::Length(0);
        }
        if self.is_done() { Ok(()) } else { Err(InvalidBody::Truncated) }
    }

    /// Returns how many framing bytes at the start of `input` the caller must skip, and what follows them.
    ///
    /// # Errors
    /// [`InvalidBody`] if the chunked framing is malformed.
    pub fn decode(&mut self, input: &[u8]) -> Result<(usize, Decoded), InvalidBody> {
        let mut skipped = 0;
        loop {
            let rest = &input[skipped..];
            match self.state {
                DecoderState::Length(0) => return Ok((skipped, Decoded::End)),
                _ if rest.is_empty() => return Ok((skipped, Decoded::Incomplete)),
                DecoderState::UntilClose => return Ok((skipped, Decoded::Data(rest.len()))),
                DecoderState::Length(left) | DecoderState::ChunkData(left) => {
                    let count = rest.len().min(usize::try_from(left).unwrap_or(usize::MAX));
                    self.state = match (self.state, left - count as u64) {
                        (DecoderState::Length(_), left) => DecoderState::Length(left),
                        (_, 0) => DecoderState::ChunkEnd,
                        (_, left) => DecoderState::ChunkData(left),
                    };
                    return Ok((skipped, Decoded::Data(count)));
                }
                DecoderState::ChunkSize => {
                    let Some(end) = rest.iter().take(CHUNK_LINE_BYTES_MAX).position(|byte| *byte == b'\n') else {
                        let may_go_on = rest.len() < CHUNK_LINE_BYTES_MAX;
                        return if may_go_on { Ok((skipped, Decoded::Incomplete)) } else { Err(InvalidBody::ChunkSize) };
                    };
                    let size = self.chunk_size(&rest[..end]).ok_or(InvalidBody::ChunkSize)?;
                    skipped += end + 1;
                    self.state = if size == 0 { DecoderState::Trailers { scanned: 0 } } else { DecoderState::ChunkData(size) };
                }
                DecoderState::ChunkEnd => match rest {
                    [b'\r'] => return Ok((skipped, Decoded::Incomplete)),
                    [b'\r', b'\n', ..] => (skipped, self.state) = (skipped + 2, DecoderState::ChunkSize),
                    _ => return Err(InvalidBody::ChunkEnd),
                },
                DecoderState::Trailers { scanned } => {
                    let (length, decoded) = self.trailers(rest, scanned)?;
                    return Ok((skipped + length, decoded));
                }
            }
        }
    }

    /// Parses a line such as `1f;name=value`, given without its LF.
    fn chunk_size(&self, line: &[u8]) -> Option<u64> {
        let line = if self.is_strict { line.strip_suffix(b"\r")? } else { line.trim_ascii() };
        let (digits, rest) = line.split_at(line.iter().take_while(|byte| byte.is_ascii_hexdigit()).count());
        let is_extension = matches!(rest.iter().find(|byte| !matches!(byte, b' ' | b'\t')), None | Some(b';'));
        if !is_extension || rest.iter().any(|byte| byte.is_ascii_control() && *byte != b'\t') {
            return None;
        }
        u64::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
    }

    fn trailers(&mut self, input: &[u8], scanned: usize) -> Result<(usize, Decoded), InvalidBody> {
        let bytes_max = if self.is_strict { REQUEST_TRAILER_BYTES_MAX } else { RESPONSE_HEAD_BYTES_MAX };
        let input = &input[..input.len().min(bytes_max)];
        let ends_empty_line = |at: &usize| input[*at] == b'\n' && matches!(input[..*at], [] | [b'\r'] | [.., b'\n'] | [.., b'\n', b'\r']);
        let Some(end) = (scanned..input.len()).find(ends_empty_line) else {
            self.state = DecoderState::Trailers { scanned: input.len() };
            return if input.len() < bytes_max { Ok((0, Decoded::Incomplete)) } else { Err(InvalidBody::Trailers) };
        };
        let section = &input[..=end];
        if self.is_strict && !section.split_inclusive(|byte| *byte == b'\n').all(|line| line.ends_with(b"\r\n")) {
            return Err(InvalidBody::Trailers);
        }
        let decoded =
            if section.len() <= 2 { Decoded::End } else { Decoded::Trailers(parse_trailers(section).ok_or(InvalidBody::Trailers)?) };
        self.state = DecoderState::Length(0);
        Ok((section.len(), decoded))
    }
}

fn parse_trailers(section: &[u8]) -> Option<HeaderMap> {
    let mut slots = [EMPTY_HEADER; HEADERS_MAX];
    let Ok(Status::Complete((_, lines))) = httparse::parse_headers(section, &mut slots) else { return None };
    lines.iter().map(|line| Some((HeaderName::from_bytes(line.name.as_bytes()).ok()?, HeaderValue::from_bytes(line.value).ok()?))).collect()
}
