//! Invalidation by unsafe requests.

use http::{Uri, header};

use crate::stored::{Answered, Asked};
use crate::uri::{is_same_origin, resolve};

/// The safe methods in the HTTP method registry (RFC 9110 section 16.1).
const SAFE: [&str; 8] = ["GET", "HEAD", "OPTIONS", "PROPFIND", "QUERY", "REPORT", "SEARCH", "TRACE"];

/// The absolute URIs that a response invalidates, without duplicates. After a 2xx or 3xx to an unsafe or unknown method, these are the
/// request's target and any same-origin `Location` and `Content-Location` (RFC 9111 section 4.4). Empty for safe methods.
#[must_use]
pub fn invalidated(asked: &Asked<'_>, answered: &Answered<'_>) -> Vec<Uri> {
    let has_failed = !answered.status.is_success() && !answered.status.is_redirection();
    if has_failed || SAFE.contains(&asked.method.as_str()) {
        return Vec::new();
    }
    let mut targets = vec![asked.target.clone()];
    for name in [header::LOCATION, header::CONTENT_LOCATION] {
        let target = answered.fields.get(name).and_then(|reference| resolve(asked.target, reference.as_bytes()));
        targets.extend(target.filter(|target| is_same_origin(asked.target, target) && !targets.contains(target)));
    }
    targets
}
