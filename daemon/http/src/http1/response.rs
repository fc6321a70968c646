//! Parses the status line and headers from an upstream, and cleans the framing headers of HTTP/1.1 and HTTP/2 responses.

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Version};
use httparse::{ParserConfig, Status};
use hyper::ext::ReasonPhrase;

use super::copied_head::CopiedHead;
use super::header_name::header_name;
use super::{Framing, RESPONSE_HEAD_BYTES_MAX, has_token, header_slots, members, parse_length};

/// Spare capacity in the header map for `Via` and `Cache-Status`.
const ADDED_HEADERS: usize = 2;
/// Transfer codings that change the bytes of a body. The proxy never offers them in `TE`.
const COMPRESSING_CODINGS: [&str; 7] = ["gzip", "x-gzip", "deflate", "compress", "x-compress", "br", "zstd"];

/// Why a response cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidResponse {
    /// The status line or a header is malformed.
    #[error("the response is not HTTP/1.1: {0}")]
    Syntax(httparse::Error),
    /// The headers are too large.
    #[error("the response headers are larger than {RESPONSE_HEAD_BYTES_MAX} bytes")]
    TooLarge,
    /// `Content-Length` is not a number, or has several values.
    #[error("`Content-Length` is not one number")]
    Length,
    /// The body has a transfer coding that the proxy cannot remove.
    #[error("the response has a `Transfer-Encoding` other than `chunked`; compress with `Content-Encoding` instead")]
    TransferCoding,
}

/// A parsed and cleaned status line with headers.
#[derive(Debug)]
pub struct ResponseHead {
    /// The response. Header case and an unusual reason phrase are in its extensions.
    pub response: Response<()>,
    /// How many bytes of the input it took.
    pub length: usize,
    /// How the body ends.
    pub framing: Framing,
    /// Whether the connection can carry another request afterwards.
    pub keep_alive: bool,
}

/// Parses the start of `bytes` as the response to a request with this method. Returns `None` if the head is incomplete.
///
/// Folded headers are unfolded and spaces before a colon are removed (RFC 9112 sections 5.1 and 5.2).
///
/// # Errors
/// [`InvalidResponse`] if it is malformed or too large, or the end of its body cannot be found.
pub fn parse_response(bytes: &[u8], method: &Method) -> Result<Option<ResponseHead>, InvalidResponse> {
    let mut config = ParserConfig::default();
    config.allow_obsolete_multiline_headers_in_responses(true).allow_spaces_after_header_name_in_responses(true);
    config.allow_multiple_spaces_in_response_status_delimiters(true);
    let (mut slots, mut parsed) = (header_slots(), httparse::Response::new(&mut []));
    let length = match config.parse_response_with_uninit_headers(&mut parsed, bytes, &mut slots).map_err(InvalidResponse::Syntax)? {
        Status::Complete(length) if length <= RESPONSE_HEAD_BYTES_MAX => length,
        Status::Partial if bytes.len() <= RESPONSE_HEAD_BYTES_MAX => return Ok(None),
        _ => return Err(InvalidResponse::TooLarge),
    };
    let status = parsed.code.and_then(|code| StatusCode::from_u16(code).ok()).ok_or(InvalidResponse::Syntax(httparse::Error::Status))?;
    let is_http11 = parsed.version == Some(1);
    let copy = CopiedHead::new(&bytes[..length], parsed.headers);
    let mut headers = HeaderMap::with_capacity(parsed.headers.len() + ADDED_HEADERS);
    let (mut says_close, mut says_keep_alive) = (false, false);
    for header in &*parsed.headers {
        let name = header_name(header.name).map_err(|_| InvalidResponse::Syntax(httparse::Error::HeaderName))?;
        if name == CONNECTION {
            if header.value.eq_ignore_ascii_case(b"keep-alive") {
                // It names no other header, so dropping it here saves removing it later.
                says_keep_alive = true;
                continue;
            }
            says_close |= has_token(header.value, "close");
            says_keep_alive |= has_token(header.value, "keep-alive");
        }
        // A line break is the only invalid byte that httparse lets through.
        let value = HeaderValue::from_maybe_shared(copy.part(header.value)).or_else(|_| unfold(header.value))?;
        headers.append(name, value);
    }
    let (framing, is_unambiguous) = clean_framing(method, status, &mut headers)?;
    let is_persistent = if is_http11 { true } else { says_keep_alive && framing != Framing::Chunked };
    let keep_alive = is_persistent && !says_close && is_unambiguous && framing != Framing::UntilClose;

    let mut response = Response::new(());
    (*response.status_mut(), *response.headers_mut()) = (status, headers);
    *response.version_mut() = if is_http11 { Version::HTTP_11 } else { Version::HTTP_10 };
    if parsed.reason != status.canonical_reason()
        && let Ok(reason) = ReasonPhrase::try_from(copy.part(reason_phrase(&bytes[..length])))
    {
        response.extensions_mut().insert(reason);
    }
    copy.keep_case(response.extensions_mut());
    Ok(Some(ResponseHead { response, length, framing, keep_alive }))
}

/// The reason phrase of a valid status line. httparse returns an empty one if it has bytes above 127.
fn reason_phrase(head: &[u8]) -> &[u8] {
    let line = head.trim_ascii_start().split(|byte| *byte == b'\n').next().unwrap_or_default();
    let status_and_reason = line.get("HTTP/1.1".len()..).unwrap_or_default().trim_ascii_start();
    status_and_reason.get("200".len()..).unwrap_or_default().trim_ascii()
}

/// Replaces each line break, and the white space around it, with one space.
fn unfold(value: &[u8]) -> Result<HeaderValue, InvalidResponse> {
    let lines: Vec<&[u8]> = value.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).filter(|line| !line.is_empty()).collect();
    HeaderValue::from_maybe_shared(Bytes::from(lines.join(&b' '))).map_err(|_| InvalidResponse::Syntax(httparse::Error::HeaderValue))
}

/// Works out how a response's body ends, and makes the headers valid in every HTTP version: no `Transfer-Encoding`, and at most one
/// `Content-Length` that is a single number and agrees with the framing.
///
/// The flag is false if the upstream may have meant another framing. Stray bytes could then follow, so the connection must not be reused.
///
/// # Errors
/// [`InvalidResponse`] if the end of the body cannot be found.
pub fn clean_framing(method: &Method, status: StatusCode, headers: &mut HeaderMap) -> Result<(Framing, bool), InvalidResponse> {
    let has_coding = headers.contains_key(TRANSFER_ENCODING);
    let coded = if has_coding { transfer_framing(headers) } else { Ok(None) };
    if has_coding {
        headers.remove(TRANSFER_ENCODING);
    }
    if status.is_informational() || status == StatusCode::NO_CONTENT {
        let announces_body = headers.remove(CONTENT_LENGTH).is_some_and(|length| length != "0");
        return Ok((Framing::Length(0), !has_coding && !announces_body));
    }
    if status == StatusCode::NOT_MODIFIED || *method == Method::HEAD {
        // The length describes the body that a GET would get.
        if coded != Ok(None) || single_length(headers).is_err() {
            headers.remove(CONTENT_LENGTH);
        }
        return Ok((Framing::Length(0), true));
    }
    match coded? {
        Some(framing) => Ok((framing, headers.remove(CONTENT_LENGTH).is_none())),
        None => Ok((single_length(headers)?.map_or(Framing::UntilClose, Framing::Length), !has_coding)),
    }
}

/// The framing that `Transfer-Encoding` asks for. `None` if it only says `identity`.
///
/// A coding that is not registered cannot have been applied by any known server, so the body passes as it is (RFC 9112 section 6.3).
fn transfer_framing(headers: &HeaderMap) -> Result<Option<Framing>, InvalidResponse> {
    let mut framing = None;
    for coding in headers.get_all(TRANSFER_ENCODING).iter().flat_map(|line| members(line.as_bytes())) {
        let name = coding.split(|byte| *byte == b';').next().unwrap_or_default().trim_ascii();
        let is = |known: &str| name.eq_ignore_ascii_case(known.as_bytes());
        if coding.eq_ignore_ascii_case(b"chunked") {
            framing = Some(Framing::Chunked);
        } else if name.is_empty() || is("identity") {
            continue;
        } else if framing == Some(Framing::Chunked) || is("chunked") || COMPRESSING_CODINGS.into_iter().any(is) {
            return Err(InvalidResponse::TransferCoding);
        } else {
            framing = Some(Framing::UntilClose);
        }
    }
    Ok(framing)
}

/// Reads `Content-Length`, and replaces a repeated value with one (RFC 9110 section 8.6).
fn single_length(headers: &mut HeaderMap) -> Result<Option<u64>, InvalidResponse> {
    let mut lines = headers.get_all(CONTENT_LENGTH).iter();
    let Some(first) = lines.next() else { return Ok(None) };
    if let (Some(length), None) = (parse_length(first.as_bytes()), lines.next()) {
        return Ok(Some(length));
    }
    let length = {
        let mut lengths = headers.get_all(CONTENT_LENGTH).iter().flat_map(|line| members(line.as_bytes())).map(parse_length);
        lengths.next().flatten().filter(|first| lengths.all(|other| other == Some(*first))).ok_or(InvalidResponse::Length)?
    };
    headers.insert(CONTENT_LENGTH, length.into());
    Ok(Some(length))
}
