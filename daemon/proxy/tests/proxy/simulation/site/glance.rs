//! Tries the fast path first for simple requests, as the listener does.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use isochrone_proxy::front::{GlanceBody, SimpleRequest};
use isochrone_proxy::{Proxy, Visitor};

use super::records::{End, Got, Visit};

/// Headers that exclude a request from the fast path.
const NOT_SIMPLE: [&str; 4] = ["authorization", "cache-control", "range", "if-range"];

/// The fast-path response, if the request is simple and there is one.
pub(crate) fn glance(proxy: &Proxy, visit: &Visit, (host, target): (&str, &str), visitor: &Visitor) -> Option<Got> {
    if visit.method == "POST" || NOT_SIMPLE.iter().any(|name| visit.field(name).is_some()) {
        return None;
    }
    let field = |name| visit.field(name).map(str::as_bytes);
    let mut fields = vec![httparse::Header { name: "host", value: host.as_bytes() }];
    fields.extend(visit.fields.iter().map(|(name, value)| httparse::Header { name, value: value.as_bytes() }));
    let request = SimpleRequest {
        is_head: visit.method == "HEAD",
        target,
        host: host.as_bytes(),
        accept_encoding: field("accept-encoding"),
        cookie: field("cookie"),
        if_none_match: field("if-none-match"),
        if_modified_since: field("if-modified-since"),
        fields: &fields,
    };
    let mut head = Vec::new();
    let body = match proxy.glance(&request, visitor, &mut head)? {
        _ if request.is_head => Vec::new(),
        GlanceBody::Whole(bytes) => bytes.to_vec(),
        GlanceBody::Pieces(pieces) => pieces.concat(),
    };
    head.extend_from_slice(b"\r\n");
    let (status, fields) = parse(&head);
    Some(Got { status, fields, body, end: End::Whole })
}

fn parse(head: &[u8]) -> (StatusCode, HeaderMap) {
    let mut lines = [httparse::EMPTY_HEADER; 100];
    let mut response = httparse::Response::new(&mut lines);
    let length = response.parse(head).expect("a head that can be read");
    assert_eq!(length, httparse::Status::Complete(head.len()), "it is one whole head");
    let status = response.code.and_then(|code| StatusCode::from_u16(code).ok()).expect("a status");
    let field = |line: &httparse::Header<'_>| {
        let name = HeaderName::from_bytes(line.name.as_bytes()).expect("a name");
        (name, HeaderValue::from_bytes(line.value).expect("a value"))
    };
    let fields = response.headers.iter().map(field).fold(HeaderMap::new(), |mut fields, (name, value)| {
        fields.append(name, value);
        fields
    });
    (status, fields)
}
