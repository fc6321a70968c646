//! Tries the fast path first for simple requests, as the listener does.

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use isochrone_proxy::front::{FastPathBody, SimpleRequest};
use isochrone_proxy::{ClientInfo, Proxy};

use super::records::{ClientRequest, ClientResponse, End};

/// Headers that exclude a request from the fast path.
const NOT_SIMPLE: [&str; 4] = ["authorization", "cache-control", "range", "if-range"];

/// The fast-path response, if the request is simple and there is one.
pub(crate) fn fast_path(
    proxy: &Proxy,
    planned: &ClientRequest,
    (host, target): (&str, &str),
    client: &ClientInfo,
) -> Option<ClientResponse> {
    if planned.method == "POST" || NOT_SIMPLE.iter().any(|name| planned.header(name).is_some()) {
        return None;
    }
    let header = |name| planned.header(name).map(str::as_bytes);
    let mut headers = vec![httparse::Header { name: "host", value: host.as_bytes() }];
    headers.extend(planned.headers.iter().map(|(name, value)| httparse::Header { name, value: value.as_bytes() }));
    let request = SimpleRequest {
        is_head: planned.method == "HEAD",
        target,
        host: host.as_bytes(),
        accept_encoding: header("accept-encoding"),
        cookie: header("cookie"),
        if_none_match: header("if-none-match"),
        if_modified_since: header("if-modified-since"),
        fields: &headers,
    };
    let mut head = Vec::new();
    let body = match proxy.try_fast_path(&request, client, &mut head)? {
        _ if request.is_head => Vec::new(),
        FastPathBody::Whole(bytes) => bytes.to_vec(),
        FastPathBody::Pieces(pieces) => pieces.concat(),
    };
    head.extend_from_slice(b"\r\n");
    let (status, headers) = parse(&head);
    Some(ClientResponse { status, headers, body, end: End::Whole })
}

fn parse(head: &[u8]) -> (StatusCode, HeaderMap) {
    let mut lines = [httparse::EMPTY_HEADER; 100];
    let mut response = httparse::Response::new(&mut lines);
    let length = response.parse(head).expect("valid headers");
    assert_eq!(length, httparse::Status::Complete(head.len()), "it is one complete header block");
    let status = response.code.and_then(|code| StatusCode::from_u16(code).ok()).expect("a status");
    let header = |line: &httparse::Header<'_>| {
        let name = HeaderName::from_bytes(line.name.as_bytes()).expect("a name");
        (name, HeaderValue::from_bytes(line.value).expect("a value"))
    };
    let headers = response.headers.iter().map(header).fold(HeaderMap::new(), |mut headers, (name, value)| {
        headers.append(name, value);
        headers
    });
    (status, headers)
}
