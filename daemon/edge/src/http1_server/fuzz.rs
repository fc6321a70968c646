//! Access to the fast path for the fuzz targets in `tests/fuzz`.

use bytes::Bytes;
use http::Request;
use isochrone_http::http1::{RawTarget, Recipient, header_slots, parse_request_as};
use isochrone_http::limits::EdgeLimits;

use super::simple::simple_command;

/// The request at the start of `bytes` and its length, if the fast path accepts it and its target is a URI.
#[must_use]
pub fn fast_path_request(bytes: &[u8]) -> Option<(usize, Request<Bytes>)> {
    let limits = EdgeLimits::default();
    let mut slots = header_slots();
    let head = parse_request_as(Recipient::Origin, bytes, &mut slots, &limits.of_requests()).ok()??;
    let body = head.buffered_body(bytes)?;
    simple_command(&head, body, &limits)?;
    let request = head.to_request_without_case().ok().filter(|request| request.extensions().get::<RawTarget>().is_none())?;
    Some((head.bytes.len() + body.len(), request.map(|()| Bytes::copy_from_slice(body))))
}
