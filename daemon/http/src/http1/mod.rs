//! HTTP/1.1 (RFC 9112) for the APIs, the proxy's clients and its upstreams. The codec works on byte slices and does no I/O.
//!
//! | direction | headers | body |
//! |---|---|---|
//! | from a client | [`parse_request`], then [`RequestHead::to_request`] | [`BodyDecoder::for_request`] |
//! | from an upstream | [`parse_response`] | [`BodyDecoder::for_response`] |
//! | to either | `HeadWriter` | `BodyEncoder` |
//!
//! Requests are parsed strictly, because two parsers that disagree on where a request ends allow request smuggling. Responses are parsed as
//! leniently as browsers do, and cleaned. Everything that is sent is framed again, so no peer sees another peer's framing.
//!
//! A server's connection loop adds a [`Wire`] for its buffers, an [`UploadPump`] and a [`BodyWriter`] for bodies that stream, and a
//! [`GuardedLoop`] for timeouts and shutdown.
//!
//! hyper is not used because it cannot hand over the case of header names, and refuses targets that nginx and Varnish accept.

mod body_writer;
mod copied_head;
mod decoder;
mod encoder;
mod guarded_loop;
mod header_case;
mod header_name;
mod outbox;
mod request;
mod response;
#[cfg(test)]
mod tests;
mod upload;
mod wire;

pub use body_writer::{BodyWriter, response_framing};
pub use decoder::{BodyDecoder, Decoded, InvalidBody};
pub use encoder::{BodyEncoder, HeadWriter, LengthMismatch};
pub use guarded_loop::GuardedLoop;
pub use header_case::HeaderCase;
pub use outbox::{Content, Outbox, begin, end_with_length, put_date, put_decimal, put_field};
pub use request::{
    HeaderSlots, InvalidRequest, KnownHeaders, RawTarget, RequestHead, RequestLimits, header_slots, is_connection_auth_scheme,
    parse_request,
};
pub use request::{Recipient, parse_request_as};
pub use response::{InvalidResponse, ResponseHead, clean_framing, parse_response};
pub use upload::{UploadBody, UploadPump};
pub use wire::{Left, Wire};

/// The most header lines in one message.
pub const HEADERS_MAX: usize = 256;
/// The largest status line and headers of a response, together.
pub const RESPONSE_HEAD_BYTES_MAX: usize = 128 << 10;

/// How the end of a body is found (RFC 9112 section 6.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Framing {
    /// After this many bytes.
    Length(u64),
    /// At the last chunk.
    Chunked,
    /// When the connection closes. For responses only.
    UntilClose,
}

/// Parses a `Content-Length`: digits only (RFC 9110 section 8.6).
#[must_use]
pub fn parse_length(digits: &[u8]) -> Option<u64> {
    let is_number = (1..=19).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
    is_number.then(|| digits.iter().fold(0, |sum, digit| sum * 10 + u64::from(digit - b'0')))
}

/// The members of a comma-separated header value, trimmed.
fn members(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii)
}

/// Whether a comma-separated header value has this token, in any case.
#[must_use]
pub fn has_token(value: &[u8], token: &str) -> bool {
    members(value).any(|member| member.eq_ignore_ascii_case(token.as_bytes()))
}
