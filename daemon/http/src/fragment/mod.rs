//! Detects a `#` in a request target. The HTTP libraries silently drop the fragment, so the request would address a different key.
//!
//! The HTTP/1 parser refuses it by itself. In HTTP/2 and HTTP/3, the compressed headers are scanned as they
//! arrive. A request with such a path gets an extra marker header, and its handler rejects it. A client that sends the marker itself is
//! rejected too. Input that the scan cannot parse is passed on unchanged, for the library to reject.

mod compression;
mod http2;

use http::{HeaderMap, HeaderName};

pub use http2::MarkFragments;

const MARK: HeaderName = HeaderName::from_static("isochrone-fragment");
/// The marker header as a literal without indexing (RFC 7541 section 6.2.2, RFC 9204 section 4.5.6).
const HPACK_MARK: &[u8] = b"\x00\x12isochrone-fragment\x011";
const QPACK_MARK: &[u8] = b"\x27\x0bisochrone-fragment\x011";

/// Whether the request with these headers had a `#` in its target.
#[must_use]
pub fn has_fragment(fields: &HeaderMap) -> bool {
    fields.contains_key(MARK)
}

/// The marker to append to an encoded HTTP/3 header section, or `None` if its path has no `#`.
#[must_use]
pub fn mark_of_http3(section: &[u8]) -> Option<&'static [u8]> {
    compression::qpack_has_fragment(section)?.then_some(QPACK_MARK)
}
