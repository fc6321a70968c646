//! The proxy's HTTP/1.1 codec, compared with hyper.

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, Method};
use isochrone_edge::internal::http1::{BodyDecoder, Decoded, Framing, RequestLimits, header_slots, parse_request, parse_response};

use crate::http1::{Parsed, hyper_requests};
use crate::input::{block_on, read_sizes};
use crate::proxy::hyper_response;

/// Small, so that short inputs reach them.
const LIMITS: RequestLimits = RequestLimits { head_bytes: 1000, line_bytes: 500, headers: 20 };

/// A connection's buffer, which is filled `size` bytes at a time.
struct Connection<'a> {
    /// All that is not consumed yet. The first `buffered` bytes have been read.
    rest: &'a [u8],
    buffered: usize,
    size: usize,
}

impl<'a> Connection<'a> {
    const fn new(rest: &'a [u8], size: usize) -> Self {
        Self { rest, buffered: 0, size }
    }

    /// `None` at the end of the input.
    fn fill(&mut self) -> Option<()> {
        (self.buffered < self.rest.len()).then(|| self.buffered = self.buffered.saturating_add(self.size).min(self.rest.len()))
    }

    fn buffer(&self) -> &'a [u8] {
        &self.rest[..self.buffered]
    }

    fn consume(&mut self, count: usize) -> &'a [u8] {
        let consumed = &self.buffer()[..count];
        (self.rest, self.buffered) = (&self.rest[count..], self.buffered - count);
        consumed
    }

    /// Reads a body and its trailers. `None` if it is invalid or incomplete.
    fn body(&mut self, mut decoder: BodyDecoder) -> Option<(Bytes, HeaderMap)> {
        let mut body = Vec::new();
        loop {
            let (skipped, decoded) = decoder.decode(self.buffer()).ok()?;
            self.consume(skipped);
            match decoded {
                Decoded::Data(count) => {
                    assert_ne!(count, 0, "the caller would loop forever");
                    body.extend(self.consume(count));
                }
                Decoded::Trailers(trailers) => return Some((body.into(), trailers)),
                Decoded::End => return Some((body.into(), HeaderMap::new())),
                Decoded::Incomplete => self.fill().or_else(|| decoder.close().ok())?,
            }
        }
    }

    /// Reads a request. `None` if it is invalid or incomplete.
    fn request(&mut self) -> Option<Parsed> {
        loop {
            let mut slots = header_slots();
            let Some(head) = parse_request(self.buffer(), &mut slots, &LIMITS).ok()? else {
                self.fill()?;
                continue;
            };
            assert!(head.bytes.len() <= LIMITS.head_bytes && head.headers.len() <= LIMITS.headers);
            assert!(head.target.iter().all(|&byte| byte > b' ' && byte != b'#'), "the target is {}", head.target.escape_ascii());
            let (parts, ()) = head.to_request().ok()?.into_parts();
            self.consume(head.bytes.len());
            let (body, _) = self.body(BodyDecoder::for_request(head.framing()))?;
            return Some(Parsed { method: parts.method, uri: parts.uri, headers: parts.headers, body: Some(body) });
        }
    }
}

/// Checks that `read` gives the same result at every read size, and returns it.
fn at_every_size<T: PartialEq + std::fmt::Debug>(input: &[u8], read: impl Fn(&mut Connection<'_>) -> T) -> T {
    let whole = read(&mut Connection::new(input, usize::MAX));
    for size in read_sizes(input) {
        assert_eq!(read(&mut Connection::new(input, size)), whole, "reads of {size} bytes");
    }
    whole
}

/// The input is a client's connection. Where the proxy and hyper both accept a request it is the same one, so none can be smuggled.
/// Read sizes do not matter.
pub fn http1_request(input: &[u8]) -> Option<()> {
    let requests = at_every_size(input, |connection| std::iter::from_fn(|| connection.request()).collect::<Vec<_>>());
    for (ours, hyper) in requests.iter().zip(hyper_requests(input)).take_while(|(_, hyper)| hyper.body.is_some()) {
        assert_eq!(*ours, hyper);
    }
    requests.first().map(drop)
}

/// The input is an upstream's response. Its cleaned headers describe its body, which is the one that hyper reads. Read sizes do not matter.
pub fn http1_response(input: &[u8]) -> Option<()> {
    drop(parse_response(input, &Method::HEAD));
    let (status, headers, body) = at_every_size(input, |connection| {
        let head = loop {
            match parse_response(connection.buffer(), &Method::GET).ok()? {
                Some(head) => break head,
                None => connection.fill()?,
            }
        };
        connection.consume(head.length);
        assert!(!head.keep_alive || head.framing != Framing::UntilClose);
        let (body, _) = connection.body(BodyDecoder::for_response(head.framing))?;
        Some((head.response.status(), head.response.headers().clone(), body))
    })?;
    assert!(!headers.contains_key(TRANSFER_ENCODING) && headers.get_all(CONTENT_LENGTH).iter().count() <= 1, "{headers:?}");
    if let Some(length) = headers.get(CONTENT_LENGTH).filter(|_| status != 304) {
        assert_eq!(length.to_str().ok().and_then(|digits| digits.parse().ok()), Some(body.len()));
    }
    if let Some(hyper) = block_on(hyper_response(input)).filter(|_| !status.is_informational()) {
        assert_eq!((status, body), hyper);
    }
    Some(())
}

/// The input is a chunked body. What the strict decoder accepts, the lenient one and hyper read alike. Read sizes do not matter.
/// The input also survives being sent in chunks.
pub fn http1_chunked(input: &[u8]) -> Option<()> {
    let decode = |bytes: &[u8], decoder: fn(Framing) -> BodyDecoder| {
        at_every_size(bytes, |connection| connection.body(decoder(Framing::Chunked)).map(|body| (body, connection.rest.len())))
    };
    let chunks = input.chunks(read_sizes(input)[1]).chain([&[][..]]);
    let encoded: Vec<u8> = chunks.flat_map(|data| [format!("{:x}\r\n", data.len()).as_bytes(), data, b"\r\n"].concat()).collect();
    assert_eq!(decode(&encoded, BodyDecoder::for_request), Some(((Bytes::copy_from_slice(input), HeaderMap::new()), 0)));

    let (lenient, strict) = (decode(input, BodyDecoder::for_response), decode(input, BodyDecoder::for_request)?);
    assert_eq!(lenient.as_ref(), Some(&strict));
    let ((body, _), left) = strict;
    let before = b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n";
    let found = hyper_requests(&[before, &input[..input.len() - left], b"GET /next HTTP/1.1\r\n\r\n"].concat());
    if let Some(hyper) = &found[0].body {
        assert_eq!((hyper, found.get(1).map(|next| next.uri.path())), (&body, Some("/next")));
    }
    Some(())
}
