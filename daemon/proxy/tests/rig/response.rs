//! A response as a client received it.

use std::io::{self, Read};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};
use http_body_util::BodyExt;
use isochrone_proxy::{BodyError, ResponseBody};
use tokio::time::sleep;

/// How reading a body ended.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum End {
    /// The body appeared complete.
    #[default]
    Whole,
    /// The body was truncated, and the client noticed.
    Truncated(BodyError),
    /// The client disconnected.
    Left,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ClientResponse {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    /// The status line and headers as they were written. Empty unless the response is from a raw connection or the fast path.
    pub(crate) head: String,
    /// The bytes that arrived, even if the body was truncated.
    pub(crate) body: Bytes,
    pub(crate) trailers: Option<HeaderMap>,
    pub(crate) end: End,
}

impl ClientResponse {
    /// Parses an HTTP/1 status line and headers, including the empty line.
    pub(super) fn parse(head: String) -> Self {
        let mut lines = [httparse::EMPTY_HEADER; 100];
        let mut parsed = httparse::Response::new(&mut lines);
        assert_eq!(parsed.parse(head.as_bytes()), Ok(httparse::Status::Complete(head.len())), "{head:?}");
        assert_eq!(head.matches('\n').count(), head.matches("\r\n").count(), "a bare LF in {head:?}");
        let status = parsed.code.and_then(|code| StatusCode::from_u16(code).ok()).expect("a status");
        let mut headers = HeaderMap::new();
        for line in parsed.headers {
            headers.append(HeaderName::try_from(line.name).expect("a name"), HeaderValue::from_bytes(line.value).expect("a value"));
        }
        Self { status, headers, head, ..Self::default() }
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.end == End::Whole
    }

    /// Requires that the body is complete.
    #[track_caller]
    pub(crate) fn whole(self) -> Self {
        assert_eq!(self.end, End::Whole);
        self
    }

    /// The body as text. Panics unless it is complete.
    #[track_caller]
    pub(crate) fn text(&self) -> String {
        assert_eq!(self.end, End::Whole);
        String::from_utf8(self.body.to_vec()).expect("text")
    }

    /// The body without its `Content-Encoding`.
    pub(crate) fn decoded(&self) -> io::Result<Bytes> {
        let mut rest = &self.body[..];
        let mut plain = Vec::new();
        match self.header("content-encoding") {
            "" | "identity" => return Ok(self.body.clone()),
            "gzip" => flate2::bufread::GzDecoder::new(&mut rest).read_to_end(&mut plain)?,
            "br" => brotli::Decompressor::new(&mut rest, 4096).read_to_end(&mut plain)?,
            "zstd" => zstd::Decoder::new(&mut rest)?.read_to_end(&mut plain)?,
            other => return Err(io::Error::other(format!("unknown encoding: {other}"))),
        };
        if !rest.is_empty() {
            return Err(io::Error::other(format!("{} bytes follow the encoded body", rest.len())));
        }
        Ok(plain.into())
    }

    /// A header's first value, or an empty string.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.find_header(name).unwrap_or_default()
    }

    /// A header's first value, if the header is present.
    pub(crate) fn find_header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().expect("text"))
    }

    /// The `Cache-Status` header (RFC 9211), or an empty string.
    pub(crate) fn cache_status(&self) -> &str {
        self.header("cache-status")
    }

    /// Whether `Cache-Status` contains `word`. Panics if the header is missing.
    pub(crate) fn has_cache_status(&self, word: &str) -> bool {
        self.find_header("cache-status").expect("a Cache-Status header").contains(word)
    }

    pub(crate) fn is_hit(&self) -> bool {
        self.cache_status().split(';').any(|part| part.trim() == "hit")
    }
}

/// Reads a response to the end.
pub(crate) async fn read(response: Response<ResponseBody>) -> ClientResponse {
    read_paced(response, Duration::ZERO, usize::MAX).await
}

/// Reads a response with a pause after each frame, and disconnects after `frames_max` of them.
pub(crate) async fn read_paced(response: Response<ResponseBody>, pause: Duration, frames_max: usize) -> ClientResponse {
    let (head, mut body) = response.into_parts();
    let mut received = Vec::new();
    let mut trailers = None;
    let mut frames = 0;
    let end = loop {
        if frames == frames_max {
            break End::Left;
        }
        match body.frame().await {
            None => break End::Whole,
            Some(Err(error)) => break End::Truncated(error),
            Some(Ok(frame)) => match frame.into_data() {
                Ok(data) => received.extend_from_slice(&data),
                Err(frame) => trailers = frame.into_trailers().ok(),
            },
        }
        frames += 1;
        if !pause.is_zero() {
            sleep(pause).await;
        }
    };
    ClientResponse { status: head.status, headers: head.headers, head: String::new(), body: received.into(), trailers, end }
}
