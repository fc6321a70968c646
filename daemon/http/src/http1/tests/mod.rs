//! The codec against examples, against itself, and against hyper.

#![allow(clippy::unwrap_used)] // in a test a panic is the message

mod bodies;
mod oracle;
mod requests;
mod responses;

use http::HeaderMap;

use super::*;

const LIMITS: RequestLimits = RequestLimits { head_bytes: 64 << 10, line_bytes: 32 << 10, headers: 200 };

/// A complete body.
#[derive(Debug, PartialEq, Eq)]
struct DecodedBody {
    data: Vec<u8>,
    trailers: Option<HeaderMap>,
    /// How much of the input it took.
    length: usize,
}

/// Decodes a body that arrives `step` bytes at a time, on a connection that closes after `bytes`.
fn decode(mut decoder: BodyDecoder, bytes: &[u8], step: usize) -> Result<DecodedBody, InvalidBody> {
    let (mut body, mut arrived) = (DecodedBody { data: Vec::new(), trailers: None, length: 0 }, 0);
    loop {
        let (skipped, decoded) = decoder.decode(&bytes[body.length..arrived])?;
        body.length += skipped;
        match decoded {
            Decoded::Data(count) => {
                body.data.extend_from_slice(&bytes[body.length..body.length + count]);
                body.length += count;
            }
            Decoded::Trailers(trailers) => body.trailers = Some(trailers),
            Decoded::End => return Ok(body),
            Decoded::Incomplete if arrived == bytes.len() => decoder.close()?,
            Decoded::Incomplete => arrived = bytes.len().min(arrived.saturating_add(step)),
        }
    }
}
