//! Writes heads and body framing.

use std::io::Write;

use http::{Extensions, HeaderMap, Method, StatusCode, Version};
use hyper::ext::ReasonPhrase;

use super::header_case::Speller;
use super::{Framing, RawTarget};

/// Appends a start line and headers to a buffer, in the spelling that the message's extensions record.
pub struct HeadWriter<'a> {
    out: &'a mut Vec<u8>,
    speller: Speller<'a>,
}

impl<'a> HeadWriter<'a> {
    /// Starts a request for `prefix` followed by `target`. A [`RawTarget`] in the extensions replaces `target`.
    pub fn request(out: &'a mut Vec<u8>, method: &Method, prefix: &str, target: &str, extensions: &'a Extensions) -> Self {
        let raw = extensions.get::<RawTarget>().map(|raw| &raw.0[..]);
        // A raw target may have come from another daemon, so it is checked again.
        let raw = raw.filter(|raw| raw.starts_with(b"/") && raw.iter().all(|byte| *byte > b' ' && *byte != 0x7f));
        for part in [method.as_str().as_bytes(), b" ", prefix.as_bytes(), raw.unwrap_or(target.as_bytes()), b" HTTP/1.1\r\n"] {
            out.extend_from_slice(part);
        }
        Self { out, speller: Speller::new(extensions.get()) }
    }

    /// Starts a response, with the [`ReasonPhrase`] from the extensions or else the canonical one.
    pub fn response(out: &'a mut Vec<u8>, version: Version, status: StatusCode, extensions: &'a Extensions) -> Self {
        let canonical = || status.canonical_reason().unwrap_or("").as_bytes();
        let reason = extensions.get::<ReasonPhrase>().map_or_else(canonical, ReasonPhrase::as_bytes);
        let version = if version == Version::HTTP_10 { b"HTTP/1.0 " } else { b"HTTP/1.1 " };
        for part in [version, status.as_str().as_bytes(), b" ", reason, b"\r\n"] {
            out.extend_from_slice(part);
        }
        Self { out, speller: Speller::new(extensions.get()) }
    }

    /// Adds one header. The name is given in lower case.
    #[inline]
    pub fn header(&mut self, name: &str, value: &[u8]) {
        self.out.extend_from_slice(self.speller.spell(name));
        self.out.extend_from_slice(b": ");
        self.out.extend_from_slice(value);
        self.out.extend_from_slice(b"\r\n");
    }

    /// Adds the headers that `keep` accepts. The framing headers are always left to [`HeadWriter::finish`].
    pub fn headers(&mut self, headers: &HeaderMap, mut keep: impl FnMut(&str) -> bool) {
        for (name, value) in headers {
            match name.as_str() {
                "content-length" | "transfer-encoding" => {}
                name if keep(name) => self.header(name, value.as_bytes()),
                _ => {}
            }
        }
    }

    /// The buffer, for a header line that is already rendered.
    pub const fn buffer(&mut self) -> &mut Vec<u8> {
        self.out
    }

    /// Announces the framing, if there is any to announce, and ends the head.
    pub fn finish(mut self, framing: Option<Framing>) {
        match framing {
            Some(Framing::Length(length)) => self.header("content-length", itoa::Buffer::new().format(length).as_bytes()),
            Some(Framing::Chunked) => self.header("transfer-encoding", b"chunked"),
            Some(Framing::UntilClose) | None => {}
        }
        self.out.extend_from_slice(b"\r\n");
    }
}

/// A body is longer or shorter than its `Content-Length`. The connection must be closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the body does not match its `Content-Length`")]
pub struct LengthMismatch;

/// Frames one body. For each piece call `begin_data`, send the piece, and call `end_data`; call `finish` after the last.
#[derive(Debug)]
pub struct BodyEncoder(Framing);

impl BodyEncoder {
    /// Starts a body.
    #[must_use]
    pub const fn new(framing: Framing) -> Self {
        Self(framing)
    }

    /// Whether nothing more belongs to the body.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.0 == Framing::Length(0)
    }

    /// Writes what precedes a piece. The piece must not be empty, because an empty chunk ends the body.
    ///
    /// # Errors
    /// If the body exceeds its length.
    pub fn begin_data(&mut self, length: usize, out: &mut Vec<u8>) -> Result<(), LengthMismatch> {
        match &mut self.0 {
            Framing::Length(left) => *left = left.checked_sub(length as u64).ok_or(LengthMismatch)?,
            // Writing to a `Vec` cannot fail.
            Framing::Chunked => drop(write!(out, "{length:x}\r\n")),
            Framing::UntilClose => {}
        }
        Ok(())
    }

    /// What follows a piece.
    #[must_use]
    pub fn end_data(&self) -> &'static [u8] {
        if self.0 == Framing::Chunked { b"\r\n" } else { b"" }
    }

    /// Ends the body. Only a chunked body can carry trailers.
    ///
    /// # Errors
    /// If the body has not reached its length.
    pub fn finish(&mut self, trailers: Option<&HeaderMap>, out: &mut Vec<u8>) -> Result<(), LengthMismatch> {
        match self.0 {
            Framing::Length(1..) => return Err(LengthMismatch),
            Framing::Length(0) | Framing::UntilClose => {}
            Framing::Chunked => {
                out.extend_from_slice(b"0\r\n");
                let mut writer = HeadWriter { out, speller: Speller::new(None) };
                if let Some(trailers) = trailers {
                    writer.headers(trailers, is_allowed_in_trailers);
                }
                writer.finish(None);
            }
        }
        self.0 = Framing::Length(0);
        Ok(())
    }
}

/// A recipient that merges trailers into the headers must not get ones that affect routing, authentication or caching (RFC 9110 section 6.5.1).
fn is_allowed_in_trailers(name: &str) -> bool {
    let describes_content = matches!(name, "content-encoding" | "content-range" | "content-type" | "cache-control" | "trailer");
    let controls_request = matches!(name, "authorization" | "cookie" | "set-cookie" | "host" | "max-forwards" | "te" | "connection");
    !describes_content && !controls_request && name != "forwarded" && !name.starts_with("x-forwarded-")
}
