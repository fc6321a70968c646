//! The head of a request of HTTP/1.1, as it stands in the buffer: whether a hit may answer it, and whether it has one meaning only.
//!
//! What is doubtful is refused here, so that no two readers of one connection can disagree on where a request ends (RFC 9112 section 11.2). What is left is read by hyper, which is
//! given the bytes of that one message.

use std::mem::MaybeUninit;

use httparse::{Error, Header, Request, Status};

use super::answerer::SimpleRequest;
use super::limits::FrontLimits;
use super::refusal::FrontRefusal;

/// Where the fields of a head are put.
pub(super) type FieldRoom<'a> = [MaybeUninit<Header<'a>>; FrontLimits::FIELDS_MAX];

/// What the bytes that have come are.
#[derive(Debug)]
pub(super) enum VisitorHead<'a> {
    /// The beginning of a head.
    Part,
    /// A request that a hit may answer; its head, which is all of it, has so many bytes.
    Simple(SimpleRequest<'a>, usize),
    /// Any other request.
    Other(MessageExtent),
    /// No request that is taken.
    Refused(FrontRefusal),
}

/// How far a message goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageExtent {
    /// So many bytes, head and body.
    Bytes(u64),
    /// To its last chunk, or not known: whoever reads it finds out.
    Open,
    /// It asks for another protocol, so that it may never end.
    Upgrade,
}

/// Reads what has come so far.
pub(super) fn read<'a>(bytes: &'a [u8], room: &'a mut FieldRoom<'a>, limits: &FrontLimits) -> VisitorHead<'a> {
    let mut request = Request::new(&mut []);
    match request.parse_with_uninit_headers(bytes, room) {
        Ok(Status::Complete(head_bytes)) => {
            let Request { method, path, version, headers } = request;
            let line = RequestLine { method: method.unwrap_or(""), target: path.unwrap_or(""), is_http11: version == Some(1) };
            check_size(&line, headers, head_bytes, limits)
                .and_then(|()| line.judge(headers, head_bytes))
                .unwrap_or_else(VisitorHead::Refused)
        }
        Ok(Status::Partial) if bytes.len() <= limits.head_bytes => VisitorHead::Part,
        Ok(Status::Partial) if !bytes.contains(&b'\n') => VisitorHead::Refused(FrontRefusal::TargetTooLong),
        Ok(Status::Partial) | Err(Error::TooManyHeaders) => VisitorHead::Refused(FrontRefusal::HeadTooLarge),
        Err(_) => VisitorHead::Refused(FrontRefusal::Malformed("the request's line or a header field is not HTTP/1.1")),
    }
}

fn check_size(line: &RequestLine<'_>, fields: &[Header<'_>], head_bytes: usize, limits: &FrontLimits) -> Result<(), FrontRefusal> {
    if line.target.len() > limits.line_bytes {
        return Err(FrontRefusal::TargetTooLong);
    }
    // A head that is shorter than one line may be has no line that is too long.
    let is_long = |field: &Header<'_>| field.name.len() + field.value.len() > limits.line_bytes;
    if head_bytes > limits.head_bytes || fields.len() > limits.fields || (head_bytes > limits.line_bytes && fields.iter().any(is_long)) {
        return Err(FrontRefusal::HeadTooLarge);
    }
    Ok(())
}

/// The first line.
struct RequestLine<'a> {
    method: &'a str,
    target: &'a str,
    is_http11: bool,
}

impl<'a> RequestLine<'a> {
    fn judge(&self, fields: &'a [Header<'a>], head_bytes: usize) -> Result<VisitorHead<'a>, FrontRefusal> {
        if self.method == "CONNECT" {
            return Err(FrontRefusal::Tunnel);
        }
        if self.target.contains('#') {
            // Some would cut it off there, and some would not.
            return Err(FrontRefusal::FRAGMENT);
        }
        let mut seen = SeenFields::default();
        for field in fields {
            seen.take(field)?;
        }
        let host = match (seen.hosts, self.is_http11) {
            (1, _) => seen.host,
            (0, false) => &[],
            _ => return Err(FrontRefusal::Malformed("a request has exactly one `Host` field")),
        };
        let length = match (seen.is_chunked, seen.length) {
            (true, Some(_)) => return Err(FrontRefusal::Malformed("a request has either a `Content-Length` or a transfer coding")),
            (true, None) if !self.is_http11 => return Err(FrontRefusal::Malformed("HTTP/1.0 has no transfer codings")),
            (true, None) => None,
            (false, length) => Some(length.unwrap_or(0)),
        };
        let is_read = self.is_http11 && matches!(self.method, "GET" | "HEAD") && self.target.starts_with('/');
        if is_read && !seen.is_special && length == Some(0) {
            let SeenFields { accept_encoding, cookie, if_none_match, if_modified_since, .. } = seen;
            let is_head = self.method == "HEAD";
            let request =
                SimpleRequest { is_head, target: self.target, host, accept_encoding, cookie, if_none_match, if_modified_since, fields };
            return Ok(VisitorHead::Simple(request, head_bytes));
        }
        Ok(VisitorHead::Other(match length {
            _ if seen.is_upgrade && self.is_http11 => MessageExtent::Upgrade,
            Some(length) => MessageExtent::Bytes(length.saturating_add(head_bytes as u64)),
            None => MessageExtent::Open,
        }))
    }
}

/// What the fields say of the request itself, and those that simple requests have.
#[derive(Default)]
struct SeenFields<'a> {
    hosts: u32,
    host: &'a [u8],
    length: Option<u64>,
    is_chunked: bool,
    is_upgrade: bool,
    accept_encoding: Option<&'a [u8]>,
    cookie: Option<&'a [u8]>,
    if_none_match: Option<&'a [u8]>,
    if_modified_since: Option<&'a [u8]>,
    /// Something that no simple request has.
    is_special: bool,
}

impl<'a> SeenFields<'a> {
    fn take(&mut self, field: &Header<'a>) -> Result<(), FrontRefusal> {
        let is = |name: &str| field.name.eq_ignore_ascii_case(name);
        let value = field.value;
        match field.name.len() {
            4 if is("host") => {
                self.hosts += 1;
                self.host = value;
            }
            5 if is("range") => self.is_special = true,
            6 if is("cookie") => self.is_special |= self.cookie.replace(value).is_some(),
            6 if is("pragma") || is("expect") => self.is_special = true,
            7 if is("upgrade") => (self.is_upgrade, self.is_special) = (true, true),
            8 if is("if-match") || is("if-range") => self.is_special = true,
            10 if is("connection") && !value.eq_ignore_ascii_case(b"keep-alive") => self.is_special = true,
            13 if is("if-none-match") => self.is_special |= self.if_none_match.replace(value).is_some(),
            13 if is("authorization") || is("cache-control") => self.is_special = true,
            14 if is("content-length") => {
                let is_second = self.length.replace(length(value)?).is_some();
                if is_second {
                    return Err(FrontRefusal::Malformed("a request has one `Content-Length` at most"));
                }
            }
            15 if is("accept-encoding") => self.is_special |= self.accept_encoding.replace(value).is_some(),
            17 if is("transfer-encoding") => {
                let was_chunked = std::mem::replace(&mut self.is_chunked, true);
                if was_chunked || !value.eq_ignore_ascii_case(b"chunked") {
                    return Err(FrontRefusal::UnknownCoding);
                }
            }
            17 if is("if-modified-since") => self.is_special |= self.if_modified_since.replace(value).is_some(),
            19 if is("if-unmodified-since") => self.is_special = true,
            _ => {}
        }
        Ok(())
    }
}

/// A length of digits alone (RFC 9110 section 8.6).
fn length(digits: &[u8]) -> Result<u64, FrontRefusal> {
    let is_number = (1..=19).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit);
    let number = std::str::from_utf8(digits).ok().filter(|_| is_number).and_then(|text| text.parse().ok());
    number.ok_or(FrontRefusal::Malformed("`Content-Length` is not a number"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// What a head is, in short.
    fn kind(head: &str) -> String {
        let mut room = [const { MaybeUninit::uninit() }; FrontLimits::FIELDS_MAX];
        match read(head.as_bytes(), &mut room, &FrontLimits::default()) {
            VisitorHead::Part => "part".to_owned(),
            VisitorHead::Simple(request, bytes) => format!("simple {} {bytes}", request.target),
            VisitorHead::Other(message) => format!("{message:?}"),
            VisitorHead::Refused(FrontRefusal::Malformed(_)) => "malformed".to_owned(),
            VisitorHead::Refused(refusal) => format!("{refusal:?}"),
        }
    }

    fn post(fields: &str) -> String {
        kind(&format!("POST /a HTTP/1.1\r\nHost: x\r\n{fields}\r\n\r\n"))
    }

    #[test]
    fn a_body_has_one_length_or_none() {
        // The head around the fields has 31 bytes.
        for (fields, expected) in [
            ("Content-Length: 5", "Bytes(53)"),
            ("Transfer-Encoding: chunked", "Open"),
            ("transfer-encoding: Chunked", "Open"),
            ("Content-Length: 5\r\nContent-Length: 6", "malformed"),
            ("Content-Length: 5\r\nContent-Length: 5", "malformed"),
            ("Content-Length: 5, 5", "malformed"),
            ("Content-Length: +5", "malformed"),
            ("Content-Length: 0x5", "malformed"),
            ("Content-Length:", "malformed"),
            ("Content-Length: 99999999999999999999", "malformed"),
            ("Content-Length: 5\r\nTransfer-Encoding: chunked", "malformed"),
            ("Transfer-Encoding: chunked\r\nContent-Length: 5", "malformed"),
            ("Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked", "UnknownCoding"),
            ("Transfer-Encoding: gzip, chunked", "UnknownCoding"),
            ("Transfer-Encoding: chunked, identity", "UnknownCoding"),
            ("Transfer-Encoding: \u{b}chunked", "malformed"),
            ("Transfer-Encoding : chunked", "malformed"),
            ("Host: y", "malformed"),
            (" folded", "malformed"),
        ] {
            assert_eq!(post(fields), expected, "{fields:?}");
        }
        assert_eq!(kind("POST /a HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n"), "malformed");
        assert_eq!(kind("GET /a HTTP/1.1\r\n\r\n"), "malformed", "no host");
        assert_eq!(kind("GET /a#b HTTP/1.1\r\nHost: x\r\n\r\n"), "malformed", "a fragment");
        assert_eq!(kind("CONNECT a:80 HTTP/1.1\r\nHost: a:80\r\n\r\n"), "Tunnel");
    }

    #[test]
    fn a_hit_may_answer_what_asks_for_nothing_out_of_the_ordinary() {
        let get = |fields: &str| kind(&format!("GET /a?b=1 HTTP/1.1\r\nHost: x\r\n{fields}\r\n"));
        for fields in [
            "",
            "Cookie: a=1\r\n",
            "Accept-Encoding: br\r\nIf-None-Match: \"1\"\r\n",
            "Connection: keep-alive\r\n",
            "Content-Length: 0\r\n",
        ] {
            assert_eq!(get(fields), format!("simple /a?b=1 {}", 32 + fields.len()));
        }
        for fields in [
            "Authorization: Basic x\r\n",
            "Cache-Control: no-cache\r\n",
            "Pragma: no-cache\r\n",
            "Range: bytes=0-1\r\n",
            "If-Match: \"1\"\r\n",
            "If-Unmodified-Since: x\r\n",
            "Connection: close\r\n",
            "Cookie: a=1\r\nCookie: b=1\r\n",
            "Expect: 100-continue\r\n",
        ] {
            assert_eq!(get(fields), format!("Bytes({})", 32 + fields.len()), "{fields}");
        }
        assert_eq!(get("Upgrade: websocket\r\nConnection: Upgrade\r\n"), "Upgrade");
        assert_eq!(kind("GET http://x/a HTTP/1.1\r\nHost: x\r\n\r\n"), "Bytes(36)");
        assert_eq!(kind("GET /a HTTP/1.1\r\nHo"), "part");
    }

    proptest! {
        #[test]
        fn no_bytes_make_it_panic(bytes: Vec<u8>, text in "(GET|POST) /[a-z?]{0,3} HTTP/1.[01]\r\n((host|cookie|content-length|transfer-encoding): ?[0-9a-z, ]{0,9}\r\n){0,4}\r\n") {
            for bytes in [bytes.as_slice(), text.as_bytes()] {
                let mut room = [const { MaybeUninit::uninit() }; FrontLimits::FIELDS_MAX];
                if let VisitorHead::Simple(_, head_bytes) = read(bytes, &mut room, &FrontLimits::default()) {
                    prop_assert_eq!(head_bytes, bytes.len());
                }
            }
        }
    }
}
