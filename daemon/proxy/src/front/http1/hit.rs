//! The fast path: a cache hit goes from the read buffer to the outbox without an allocation.

use std::cmp::Ordering;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use http::Version;
use isochrone_http::http1::{Content, Outbox, put_field};
use isochrone_http::sendfile::{FILE_BYTES_MIN, Files};
use isochrone_http::transport::Transport;

use crate::front::session::ClientConnection;
use crate::front::{FastPathBody, SimpleRequest};
use crate::http1::{Framing, KnownHeaders, RequestHead};

/// Writes the response if the request is simple and a hit. Otherwise returns false and leaves the outbox as it was.
#[inline]
pub(super) fn try_write<T: Transport>(head: &RequestHead<'_>, session: &ClientConnection, is_last: bool, outbox: &mut Outbox) -> bool {
    let accepts_authorization = || session.front.handler.accepts_authorization_dyn();
    let Some(request) =
        simple_request(head, accepts_authorization).filter(|request| !session.has_connection_auth() && session.covers(request.host))
    else {
        return false;
    };
    let front = &session.front;
    let out = outbox.room();
    let start = out.len();
    let Some(body) = front.handler.try_fast_path_dyn(&request, &session.client_info, out) else {
        out.truncate(start);
        return false;
    };
    if let Some(alt_svc) = session.alt_svc().as_deref() {
        put_field(out, "alt-svc", alt_svc.as_bytes());
    }
    if is_last {
        put_field(out, "connection", b"close");
    }
    out.extend_from_slice(b"\r\n");
    if !request.is_head {
        push_body(outbox, body, front.files.as_ref().filter(|_| T::SENDS_FILES));
    }
    true
}

fn simple_request<'a>(head: &'a RequestHead<'_>, accepts_authorization: impl Fn() -> bool) -> Option<SimpleRequest<'a>> {
    let KnownHeaders { host, accept_encoding, cookie, if_none_match, if_modified_since, needs_slow_path, has_authorization, .. } =
        head.known;
    let is_read = matches!(head.method, "GET" | "HEAD") && head.framing() == Framing::Length(0);
    if !is_read || needs_slow_path || head.version != Version::HTTP_11 || has_authorization && !accepts_authorization() {
        return None;
    }
    let target = head.target_text.filter(|target| target.starts_with('/'))?;
    let is_head = head.method == "HEAD";
    Some(SimpleRequest { is_head, target, host: host?, accept_encoding, cookie, if_none_match, if_modified_since, fields: &head.headers })
}

fn push_body(outbox: &mut Outbox, body: FastPathBody, files: Option<&Arc<BodyFiles>>) {
    let pieces = match body {
        FastPathBody::Whole(bytes) => return outbox.push(bytes),
        FastPathBody::Pieces(pieces) => pieces,
    };
    let length = pieces.iter().map(Bytes::len).sum();
    let files = files.filter(|_| length >= FILE_BYTES_MIN);
    match files.and_then(|files| files.of(BodyId(Arc::downgrade(&pieces)), length, || Arc::clone(&pieces))) {
        Some(file) => outbox.push_content(Content::File(file)),
        None => pieces.iter().for_each(|piece| outbox.push(piece.clone())),
    }
}

/// Copies of large, popular bodies in files, for `sendfile`.
pub(in crate::front) type BodyFiles = Files<BodyId>;

/// Identifies a body by its address. The weak reference keeps the address from being reused after the body is freed.
#[derive(Clone)]
pub(in crate::front) struct BodyId(Weak<[Bytes]>);

impl BodyId {
    fn address(&self) -> usize {
        self.0.as_ptr().cast::<Bytes>().addr()
    }
}

impl PartialEq for BodyId {
    fn eq(&self, other: &Self) -> bool {
        self.address() == other.address()
    }
}

impl Eq for BodyId {}

impl Ord for BodyId {
    fn cmp(&self, other: &Self) -> Ordering {
        self.address().cmp(&other.address())
    }
}

impl PartialOrd for BodyId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::front::FrontLimits;
    use crate::http1::{header_slots, parse_request};

    fn is_simple(text: &str) -> bool {
        let mut slots = header_slots();
        let head = parse_request(text.as_bytes(), &mut slots, &FrontLimits::default().of_requests());
        simple_request(&head.expect("valid").expect("complete"), || false).is_some()
    }

    #[test]
    fn only_ordinary_reads_take_the_fast_path() {
        let get = |headers: &str| is_simple(&format!("GET /a?b=1 HTTP/1.1\r\nHost: x\r\n{headers}\r\n"));
        for headers in [
            "",
            "Cookie: a=1\r\n",
            "Accept-Encoding: br\r\nIf-None-Match: \"1\"\r\n",
            "Connection: keep-alive\r\n",
            "Content-Length: 0\r\n",
        ] {
            assert!(get(headers), "{headers}");
        }
        for header in [
            "Authorization: Basic x",
            "Cache-Control: no-cache",
            "Pragma: no-cache",
            "Range: bytes=0-1",
            "If-Match: \"1\"",
            "If-Unmodified-Since: x",
            "Connection: close",
            "Cookie: a=1\r\nCookie: b=1",
            "Expect: 100-continue",
            "Upgrade: websocket",
            "Content-Length: 1",
            "Transfer-Encoding: chunked",
        ] {
            assert!(!get(&format!("{header}\r\n")), "{header}");
        }
        for line in ["GET http://x/a HTTP/1.1", "GET /a HTTP/1.0", "POST /a HTTP/1.1"] {
            assert!(!is_simple(&format!("{line}\r\nHost: x\r\n\r\n")), "{line}");
        }
    }
}
