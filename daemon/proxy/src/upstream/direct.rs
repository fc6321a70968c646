//! HTTP/1.1 towards an upstream without a task of its own: whoever sends a request reads its answer. For requests without a body, which most are: nothing has to be sent and received
//! at the same time.

use std::future::{Future, poll_fn};
use std::mem::MaybeUninit;
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, Bytes, BytesMut};
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, Version};
use httparse::{EMPTY_HEADER, Header, Status};
use hyper::body::{Frame, SizeHint};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};

use super::fault::ExchangeFault;
use super::outgoing::OutgoingRequest;
use super::url::UpstreamUrl;
use super::wire::{UpstreamWire, WireNotes};
use super::{HEAD_BYTES_MAX, HEAD_LINES_MAX};
use crate::copied_head::CopiedHead;

/// What is read at a time, at least and at most.
const READ_BYTES: (usize, usize) = (8 << 10, 64 << 10);
/// Fields that an answer gets on its way: `Via`, `Cache-Status`.
const ADDED_FIELDS: usize = 2;
/// The longest line that tells a chunk's size, its extensions included.
const CHUNK_LINE_MAX: usize = 4 << 10;

/// A connection that nobody reads but who holds it.
pub(super) struct DirectConnection {
    wire: UpstreamWire,
    /// What has come and was not read.
    input: BytesMut,
    /// No further request can be sent.
    is_over: bool,
    /// Why the answer has broken off, until that is told.
    fault: Option<String>,
}

/// How an answer's body ends (RFC 9112 section 6.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyFraming {
    /// After so many more bytes.
    Length(u64),
    /// With the last chunk.
    Chunks(ChunkPosition),
    /// With the connection.
    Close,
}

/// Where in a chunked body the next byte stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChunkPosition {
    Size,
    Data(u64),
    DataEnd,
    Trailers,
    Over,
}

/// What the head of an answer says beside its fields.
struct UpstreamHead {
    response: Response<()>,
    framing: BodyFraming,
    is_last: bool,
}

impl DirectConnection {
    pub(super) fn new(wire: UpstreamWire) -> Self {
        Self { wire, input: BytesMut::new(), is_over: false, fault: None }
    }

    /// The bytes beneath it, for another way to speak over them.
    pub(super) fn into_wire(self) -> UpstreamWire {
        self.wire
    }

    /// Whether the upstream has closed it, or said something that nobody had asked for.
    pub(super) fn is_closed(&mut self) -> bool {
        if !self.is_over {
            let mut byte = [0];
            let mut buffer = ReadBuf::new(&mut byte);
            let polled = Pin::new(&mut self.wire).poll_read(&mut Context::from_waker(Waker::noop()), &mut buffer);
            self.is_over = !self.input.is_empty() || polled.is_ready();
        }
        self.is_over
    }

    /// Sends a request without a body, and reads the head of its answer. The fault says whether any of it left.
    pub(super) async fn ask(
        &mut self,
        request: &OutgoingRequest<'_>,
        url: &UpstreamUrl,
        notes: &WireNotes,
    ) -> Result<Response<BodyFraming>, ExchangeFault> {
        notes.listen();
        if self.is_closed() {
            return Err(ExchangeFault::Unsent("the upstream has closed the connection".to_owned()));
        }
        // Until the answer is read to its end.
        self.is_over = true;
        let mut left = &request.written(url)[..];
        let length = left.len();
        while !left.is_empty() {
            match self.wire.write(left).await {
                Ok(count) if count > 0 => left.advance(count),
                failed => {
                    let text = failed.map_or_else(|error| error.to_string(), |_| "the connection takes nothing".to_owned());
                    return Err(if left.len() == length { ExchangeFault::Unsent(text) } else { ExchangeFault::Silent(text) });
                }
            }
        }
        let broken = |text: String| if notes.has_heard() { ExchangeFault::Broken(text) } else { ExchangeFault::Silent(text) };
        self.wire.flush().await.map_err(|error| broken(error.to_string()))?;
        loop {
            match read_head(&mut self.input, &request.method).map_err(ExchangeFault::Garbage)? {
                ControlFlow::Break(UpstreamHead { response, .. }) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                    return Err(ExchangeFault::Garbage("it changed to another protocol, which was not asked for".to_owned()));
                }
                ControlFlow::Break(UpstreamHead { response, .. }) if response.status().is_informational() => {
                    request.interim.push(response.status(), response.headers());
                }
                ControlFlow::Break(UpstreamHead { response, framing, is_last }) => {
                    self.is_over = is_last;
                    return Ok(response.map(|()| framing));
                }
                ControlFlow::Continue(()) => match poll_fn(|cx| self.poll_more(cx, READ_BYTES.0)).await {
                    Ok(0) => return Err(broken("the connection ended before the answer's head".to_owned())),
                    Ok(_) => {}
                    Err(error) => return Err(broken(error.to_string())),
                },
            }
        }
    }

    /// Reads what has come; 0: the end.
    fn poll_more(&mut self, cx: &mut Context<'_>, bytes: usize) -> Poll<std::io::Result<usize>> {
        self.input.reserve(bytes);
        pin!(self.wire.read_buf(&mut self.input)).poll(cx)
    }

    /// The next part of an answer's body.
    pub(super) fn poll_frame(&mut self, framing: &mut BodyFraming, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, String>>> {
        if let Some(text) = self.fault.take() {
            return Poll::Ready(Some(Err(text)));
        }
        loop {
            match framing.take(&mut self.input) {
                Ok(TakenBytes::Data(data)) => return Poll::Ready(Some(Ok(Frame::data(data)))),
                Ok(TakenBytes::Trailers(trailers)) => return Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
                Ok(TakenBytes::End) => return Poll::Ready(None),
                Ok(TakenBytes::Nothing) => {}
                Err(text) => return self.break_off(text, cx),
            }
            match ready!(self.poll_more(cx, framing.wanted())) {
                Ok(0) if *framing == BodyFraming::Close => {
                    *framing = BodyFraming::Length(0);
                    return Poll::Ready(None);
                }
                Ok(0) => return self.break_off("the connection ended in mid-answer".to_owned(), cx),
                Ok(_) => {}
                Err(error) => return self.break_off(error.to_string(), cx),
            }
        }
    }

    /// The next look tells of it: what came before is sent on meanwhile, where an error would take it back.
    fn break_off(&mut self, text: String, cx: &Context<'_>) -> Poll<Option<Result<Frame<Bytes>, String>>> {
        (self.is_over, self.fault) = (true, Some(text));
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// What is at hand of a body.
#[derive(Debug, PartialEq, Eq)]
enum TakenBytes {
    Data(Bytes),
    Trailers(HeaderMap),
    End,
    /// More has to come.
    Nothing,
}

impl BodyFraming {
    pub(super) const fn is_end(&self) -> bool {
        matches!(self, Self::Length(0) | Self::Chunks(ChunkPosition::Over))
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        if let Self::Length(left) = self { SizeHint::with_exact(*left) } else { SizeHint::new() }
    }

    /// How much is worth reading at once.
    fn wanted(&self) -> usize {
        match self {
            Self::Length(left) | Self::Chunks(ChunkPosition::Data(left)) => {
                usize::try_from(*left).unwrap_or(READ_BYTES.1).clamp(READ_BYTES.0, READ_BYTES.1)
            }
            Self::Close => READ_BYTES.1,
            Self::Chunks(_) => READ_BYTES.0,
        }
    }

    /// Takes what it can out of what has come.
    fn take(&mut self, input: &mut BytesMut) -> Result<TakenBytes, String> {
        match self {
            Self::Length(left) => Ok(data(left, input)),
            Self::Close if input.is_empty() => Ok(TakenBytes::Nothing),
            Self::Close => Ok(TakenBytes::Data(input.split().freeze())),
            Self::Chunks(chunk) => chunk.take(input),
        }
    }
}

fn data(left: &mut u64, input: &mut BytesMut) -> TakenBytes {
    if *left == 0 {
        return TakenBytes::End;
    }
    if input.is_empty() {
        return TakenBytes::Nothing;
    }
    let count = input.len().min(usize::try_from(*left).unwrap_or(usize::MAX));
    *left -= count as u64;
    TakenBytes::Data(input.split_to(count).freeze())
}

impl ChunkPosition {
    fn take(&mut self, input: &mut BytesMut) -> Result<TakenBytes, String> {
        loop {
            match self {
                Self::Over => return Ok(TakenBytes::End),
                Self::Size => match input.iter().position(|byte| *byte == b'\n') {
                    Some(end) => {
                        let size = chunk_size(&input[..end]).ok_or_else(|| "a chunk's size is none".to_owned())?;
                        input.advance(end + 1);
                        *self = if size == 0 { Self::Trailers } else { Self::Data(size) };
                    }
                    None if input.len() > CHUNK_LINE_MAX => return Err("a chunk's size is none".to_owned()),
                    None => return Ok(TakenBytes::Nothing),
                },
                Self::Data(left) => {
                    let taken = data(left, input);
                    if *left == 0 {
                        *self = Self::DataEnd;
                    }
                    return Ok(taken);
                }
                Self::DataEnd => match input.get(..2) {
                    Some(b"\r\n") => {
                        input.advance(2);
                        *self = Self::Size;
                    }
                    Some(_) => return Err("a chunk is longer than announced".to_owned()),
                    None => return Ok(TakenBytes::Nothing),
                },
                Self::Trailers => {
                    let mut lines = [EMPTY_HEADER; HEAD_LINES_MAX];
                    let (length, trailers) = match httparse::parse_headers(input, &mut lines) {
                        Ok(Status::Complete((length, lines))) => (length, fields_of(lines, |value| HeaderValue::from_bytes(value).ok())?),
                        Ok(Status::Partial) if input.len() <= HEAD_BYTES_MAX => return Ok(TakenBytes::Nothing),
                        _ => return Err("the trailers are no fields".to_owned()),
                    };
                    input.advance(length);
                    *self = Self::Over;
                    return Ok(if trailers.is_empty() { TakenBytes::End } else { TakenBytes::Trailers(trailers) });
                }
            }
        }
    }
}

/// The size in a line such as `1f;name=value`, without its end.
fn chunk_size(line: &[u8]) -> Option<u64> {
    let digits = line.split(|byte| *byte == b';').next()?.trim_ascii();
    let is_number = (1..=16).contains(&digits.len()) && digits.iter().all(u8::is_ascii_hexdigit);
    u64::from_str_radix(std::str::from_utf8(digits).ok().filter(|_| is_number)?, 16).ok()
}

/// Takes the head of an answer out of what has come, once all of it is there.
fn read_head(input: &mut BytesMut, method: &Method) -> Result<ControlFlow<UpstreamHead>, String> {
    if input.is_empty() {
        return Ok(ControlFlow::Continue(()));
    }
    let mut lines = [const { MaybeUninit::uninit() }; HEAD_LINES_MAX];
    let mut parsed = httparse::Response::new(&mut []);
    let length = match httparse::ParserConfig::default().parse_response_with_uninit_headers(&mut parsed, input, &mut lines) {
        Ok(Status::Complete(length)) if length <= HEAD_BYTES_MAX => length,
        Ok(Status::Partial) if input.len() <= HEAD_BYTES_MAX => return Ok(ControlFlow::Continue(())),
        Ok(_) => return Err("the head of the answer is too large".to_owned()),
        Err(error) => return Err(format!("what came is not HTTP/1.1: {error}")),
    };
    let is_http11 = parsed.version == Some(1);
    let status = parsed.code.and_then(|code| StatusCode::from_u16(code).ok()).ok_or("the answer has no status code")?;
    let (head, mut is_plain) = (CopiedHead::of(&input[..length]), true);
    let mut fields = HeaderMap::with_capacity(parsed.headers.len() + ADDED_FIELDS);
    for line in &*parsed.headers {
        let name = HeaderName::from_bytes(line.name.as_bytes()).map_err(|_| "the answer has a field without a name")?;
        if name == CONNECTION && is_http11 && line.value.eq_ignore_ascii_case(b"keep-alive") {
            // It says what holds anyway, and would only have to be taken out again.
            continue;
        }
        is_plain &= name != CONNECTION;
        fields.append(name, HeaderValue::from_maybe_shared(head.part(line.value)).map_err(|_| "a field of the answer is no text")?);
    }
    input.advance(length);
    let framing = framing_of(method, status, &mut fields)?;
    let is_last = framing == BodyFraming::Close || !(is_http11 && is_plain || is_kept(is_http11, &fields));
    let mut response = Response::new(());
    (*response.status_mut(), *response.headers_mut()) = (status, fields);
    *response.version_mut() = if is_http11 { Version::HTTP_11 } else { Version::HTTP_10 };
    Ok(ControlFlow::Break(UpstreamHead { response, framing, is_last }))
}

fn fields_of(lines: &[Header<'_>], value: impl Fn(&[u8]) -> Option<HeaderValue>) -> Result<HeaderMap, String> {
    let field = |line: &Header<'_>| Some((HeaderName::from_bytes(line.name.as_bytes()).ok()?, value(line.value)?));
    let mut fields = HeaderMap::new();
    for line in lines {
        let (name, value) = field(line).ok_or("a trailer is no field")?;
        fields.append(name, value);
    }
    Ok(fields)
}

/// Whether the connection goes on after an answer (RFC 9112 section 9.3).
fn is_kept(is_http11: bool, fields: &HeaderMap) -> bool {
    let says = |word: &str| {
        let options = fields.get_all(CONNECTION).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
        options.into_iter().any(|option| option.trim_ascii().eq_ignore_ascii_case(word.as_bytes()))
    };
    if is_http11 { !says("close") } else { says("keep-alive") && !says("close") }
}

/// How the body ends. A length beside a transfer coding says nothing, and is not passed on.
fn framing_of(method: &Method, status: StatusCode, fields: &mut HeaderMap) -> Result<BodyFraming, String> {
    let has_none = status.is_informational() || matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED);
    if has_none || *method == Method::HEAD {
        return Ok(BodyFraming::Length(0));
    }
    if let Some(last) = fields.get_all(TRANSFER_ENCODING).iter().next_back() {
        let coding = last.as_bytes().rsplit(|byte| *byte == b',').next().unwrap_or_default().trim_ascii();
        let is_chunked = coding.eq_ignore_ascii_case(b"chunked");
        fields.remove(CONTENT_LENGTH);
        return Ok(if is_chunked { BodyFraming::Chunks(ChunkPosition::Size) } else { BodyFraming::Close });
    }
    let mut lengths = fields.get_all(CONTENT_LENGTH).iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    let Some(first) = lengths.next() else { return Ok(BodyFraming::Close) };
    let length = |text: &[u8]| {
        let text =
            std::str::from_utf8(text.trim_ascii()).ok().filter(|text| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit()))?;
        text.parse::<u64>().ok()
    };
    let is_one = lengths.all(|other| length(other) == length(first));
    length(first).filter(|_| is_one).map(BodyFraming::Length).ok_or_else(|| "`Content-Length` is not one number".to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// What a head says, in short; `None`: there is more to come.
    fn head(text: &str, method: &Method) -> Option<Result<(u16, BodyFraming, bool), String>> {
        match read_head(&mut BytesMut::from(text), method) {
            Ok(ControlFlow::Continue(())) => None,
            Ok(ControlFlow::Break(head)) => Some(Ok((head.response.status().as_u16(), head.framing, head.is_last))),
            Err(text) => Some(Err(text)),
        }
    }

    #[test]
    fn a_head_says_how_its_body_ends() {
        for (fields, framing, is_last) in [
            ("content-length: 5", BodyFraming::Length(5), false),
            ("content-length: 5, 5\r\ncontent-length: 5", BodyFraming::Length(5), false),
            ("content-length: 5\r\nconnection: Close", BodyFraming::Length(5), true),
            ("transfer-encoding: chunked", BodyFraming::Chunks(ChunkPosition::Size), false),
            ("transfer-encoding: gzip, Chunked\r\ncontent-length: 5", BodyFraming::Chunks(ChunkPosition::Size), false),
            ("transfer-encoding: gzip", BodyFraming::Close, true),
            ("x: y", BodyFraming::Close, true),
        ] {
            let answer = head(&format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n"), &Method::GET);
            assert_eq!(answer, Some(Ok((200, framing, is_last))), "{fields}");
        }
        assert_eq!(head("HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\n", &Method::HEAD), Some(Ok((200, BodyFraming::Length(0), false))));
        assert_eq!(head("HTTP/1.1 304 X\r\ncontent-length: 5\r\n\r\n", &Method::GET), Some(Ok((304, BodyFraming::Length(0), false))));
        assert_eq!(head("HTTP/1.0 200 OK\r\ncontent-length: 0\r\n\r\n", &Method::GET), Some(Ok((200, BodyFraming::Length(0), true))));
        assert_eq!(head("HTTP/1.1 200 OK\r\ncontent-", &Method::GET), None);
        for bad in [
            "HTTP/1.1 200 OK\r\ncontent-length: 5\r\ncontent-length: 6\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: +5\r\n\r\n",
            "SSH-2.0\r\n\r\n",
        ] {
            assert!(matches!(head(bad, &Method::GET), Some(Err(_))), "{bad}");
        }
    }

    /// What a body gives when it comes in pieces of that size; `Err`: it is none.
    fn read(mut framing: BodyFraming, bytes: &[u8], size: usize) -> Result<(Vec<u8>, Option<HeaderMap>, bool, usize), String> {
        let (mut input, mut body, mut trailers) = (BytesMut::new(), Vec::new(), None);
        let mut pieces = bytes.chunks(size);
        loop {
            match framing.take(&mut input)? {
                TakenBytes::Data(data) => body.extend_from_slice(&data),
                TakenBytes::Trailers(fields) => trailers = Some(fields),
                TakenBytes::End => return Ok((body, trailers, true, input.len() + pieces.map(<[u8]>::len).sum::<usize>())),
                TakenBytes::Nothing => match pieces.next() {
                    Some(piece) => input.extend_from_slice(piece),
                    None => return Ok((body, trailers, false, 0)),
                },
            }
        }
    }

    #[test]
    fn chunks_are_joined_however_they_come() {
        let text = b"5\r\nhello\r\n6;a=\"b\"\r\n world\r\n0\r\nx-end: 1\r\n\r\nHTTP";
        for size in 1..text.len() {
            let (body, trailers, is_whole, rest) = read(BodyFraming::Chunks(ChunkPosition::Size), text, size).unwrap();
            assert_eq!((&body[..], is_whole, rest), (&b"hello world"[..], true, 4), "{size}");
            assert_eq!(trailers.unwrap()["x-end"], "1");
        }
        assert!(!read(BodyFraming::Chunks(ChunkPosition::Size), &text[..20], 7).unwrap().2);
        for bad in ["x\r\n", "-1\r\n", "5\r\nhello!\r\n", "11111111111111111\r\n", "\r\n"] {
            assert!(read(BodyFraming::Chunks(ChunkPosition::Size), bad.as_bytes(), 3).is_err(), "{bad:?}");
        }
    }

    proptest! {
        #[test]
        fn no_bytes_make_it_panic(bytes: Vec<u8>, text in "(HTTP/1.1 200 OK\r\n)?([a-z-]{1,9}: ?[0-9a-f,; ]{0,5}\r?\n){0,4}(\r\n)?", size in 1usize..9) {
            for bytes in [bytes.as_slice(), text.as_bytes()] {
                let _ = read_head(&mut BytesMut::from(bytes), &Method::GET);
                let whole = read(BodyFraming::Chunks(ChunkPosition::Size), bytes, bytes.len().max(1));
                let pieces = read(BodyFraming::Chunks(ChunkPosition::Size), bytes, size);
                prop_assert_eq!(whole.is_ok(), pieces.is_ok());
            }
        }
    }
}
