//! The parsers at the start of a TCP connection, compared with hyper and ppp.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::FutureExt;
use http::{HeaderMap, Method, Request, Response, Uri};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use isochrone_edge::fuzz::fast_path_request;
use isochrone_ident::lock;
use isochrone_proxy::front::fuzz::read_proxy_header;
use ppp::{HeaderResult, v1, v2};

use crate::input::{Reader, block_on, read_sizes};

/// A request as hyper read it.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Parsed {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    pub(crate) headers: HeaderMap,
    /// `None` if it is incomplete or invalid.
    pub(crate) body: Option<Bytes>,
}

/// The requests that hyper's server finds in a connection's bytes.
pub(crate) fn hyper_requests(bytes: &[u8]) -> Vec<Parsed> {
    let found = Arc::new(Mutex::new(Vec::new()));
    let service = service_fn(|request: Request<Incoming>| {
        let found = Arc::clone(&found);
        async move {
            let (parts, body) = request.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes());
            let parsed = Parsed { method: parts.method, uri: parts.uri, headers: parts.headers, body: body.as_ref().ok().cloned() };
            lock(&found).push(parsed);
            body.map(|_| Response::new(Empty::<Bytes>::new()))
        }
    });
    let io = TokioIo::new(tokio::io::join(bytes, tokio::io::sink()));
    drop(block_on(Builder::new().half_close(true).serve_connection(io, service)));
    std::mem::take(&mut lock(&found))
}

/// What the client API's fast path accepts, hyper reads as the same request of the same length.
pub fn api_fast_path(input: &[u8]) -> Option<()> {
    let (length, request) = fast_path_request(input)?;
    assert!(fast_path_request(&input[..length - 1]).is_none(), "an incomplete request was accepted");
    let (parts, body) = request.into_parts();
    let parsed = Parsed { method: parts.method, uri: parts.uri, headers: parts.headers, body: Some(body) };
    assert_eq!(hyper_requests(&input[..length].repeat(2)), [parsed.clone(), parsed]);
    Some(())
}

/// The PROXY header's reader consumes exactly the header that ppp finds, and returns its source port. Read sizes do not matter.
pub fn proxy_protocol(input: &[u8]) -> Option<()> {
    let read = |size| -> Option<(Option<SocketAddr>, usize)> {
        let mut reader = Reader { bytes: input, size };
        let source = read_proxy_header(&mut reader).now_or_never().expect("the reader is always ready").ok()?;
        Some((source, input.len() - reader.bytes.len()))
    };
    let whole = read(usize::MAX);
    for size in read_sizes(input) {
        assert_eq!(read(size), whole, "reads of {size} bytes");
    }
    let (source, consumed) = whole?;
    let (length, port) = match HeaderResult::parse(input) {
        HeaderResult::V1(Ok(header)) => match header.addresses {
            v1::Addresses::Tcp4(addresses) => (header.header.len(), Some(addresses.source_port)),
            v1::Addresses::Tcp6(addresses) => (header.header.len(), Some(addresses.source_port)),
            v1::Addresses::Unknown => (header.header.len(), None),
        },
        HeaderResult::V2(Ok(header)) => match (header.command, header.addresses) {
            (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => (header.len(), Some(addresses.source_port)),
            (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => (header.len(), Some(addresses.source_port)),
            _ => (header.len(), None),
        },
        error => panic!("an invalid header was accepted: {error:?}"),
    };
    assert_eq!((consumed, source.map(|source| source.port())), (length, port));
    Some(())
}
