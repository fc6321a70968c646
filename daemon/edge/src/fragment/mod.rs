//! Finds a `#` in the target of a request. The libraries drop it with all that follows before anybody sees the request, which would then name another key.
//!
//! Over HTTP/1.1 it is made a byte that hyper refuses. Over HTTP/2 and HTTP/3 the compressed fields are looked at on their way in. A request with such a path gets one field more, the mark, and is refused by whoever answers it. A client that sends the
//! mark itself is refused likewise. What cannot be understood here is passed on as it is, for the library to refuse.

mod compression;
mod http1;
mod http2;

use http::{HeaderMap, HeaderName};

pub(crate) use http1::RequestScan;
pub use http2::MarkFragments;

use crate::meter::refused;
use crate::problem::ApiProblem;

const MARK: HeaderName = HeaderName::from_static("isochrone-fragment");
/// The mark as a literal that no table keeps (RFC 7541 section 6.2.2, RFC 9204 section 4.5.6).
const HPACK_MARK: &[u8] = b"\x00\x12isochrone-fragment\x011";
const QPACK_MARK: &[u8] = b"\x27\x0bisochrone-fragment\x011";

/// Whether the request with these fields had a `#` in its target.
#[must_use]
pub fn is_marked(fields: &HeaderMap) -> bool {
    fields.contains_key(MARK)
}

/// What to append to an encoded field section of HTTP/3; `None`: its path has no `#`.
#[must_use]
pub fn mark_of_http3(section: &[u8]) -> Option<&'static [u8]> {
    compression::qpack_has_fragment(section)?.then_some(QPACK_MARK)
}

pub(crate) fn refusal() -> ApiProblem {
    refused("malformed");
    ApiProblem::malformed(
        "a request's target has no `#` (RFC 9112 section 3.2): write `%23` for one that belongs to a name; nothing was applied",
    )
}
