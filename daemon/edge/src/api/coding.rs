//! A value's `Content-Encoding`. Stores and peer messages have a field only for the content type, so the encoding is appended to it as a
//! parameter that clients cannot send. An older release that does not know this returns both as the content type.

use std::sync::Arc;

use http::HeaderMap;
use http::header::CONTENT_ENCODING;

use super::write::CONTENT_TYPE_BYTES_MAX;
use crate::problem::ApiProblem;

/// The separator. Its tab is the only one that a content type may contain, and is accepted so that an export can be imported again.
const SEPARATOR: &str = ";\tcontent-encoding=";

/// The content type of an encoded value that was written without one.
const DEFAULT_TYPE: &str = "application/octet-stream";

/// Splits a stored content type into the type and the encoding.
pub(super) fn parts(stored: &str) -> (&str, Option<&str>) {
    // This runs on every read, and few values are encoded.
    let split = if stored.len() > SEPARATOR.len() && stored.as_bytes().contains(&b'\t') { stored.split_once(SEPARATOR) } else { None };
    split.map_or((stored, None), |(kind, coding)| (kind, Some(coding)))
}

/// The `content_type` and `content_encoding` of a value in a JSON result.
pub(super) fn owned_parts(stored: Option<&str>) -> (Option<String>, Option<String>) {
    let Some((kind, coding)) = stored.map(parts) else { return (None, None) };
    (Some(kind.to_owned()), coding.map(str::to_owned))
}

/// Combines a content type with the request's `Content-Encoding` headers for storage.
pub(super) fn combine(kind: Option<Arc<str>>, headers: &HeaderMap) -> Result<Option<Arc<str>>, ApiProblem> {
    let mut codings = Vec::new();
    for field in headers.get_all(CONTENT_ENCODING) {
        let listed = field.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii).filter(|coding| !coding.is_empty());
        for coding in listed.filter(|coding| !coding.eq_ignore_ascii_case(b"identity")) {
            let text = std::str::from_utf8(coding).ok().filter(|text| text.bytes().all(is_token_char));
            codings.push(text.ok_or_else(|| {
                ApiProblem::malformed("`Content-Encoding` must be a comma-separated list of codings such as `gzip` or `br`")
            })?);
        }
    }
    if codings.is_empty() {
        return Ok(kind);
    }
    let stored = format!("{}{SEPARATOR}{}", kind.as_deref().map_or(DEFAULT_TYPE, |kind| parts(kind).0), codings.join(", "));
    if stored.len() > CONTENT_TYPE_BYTES_MAX {
        return Err(ApiProblem::malformed("the `Content-Type` and the `Content-Encoding` are too long together"));
    }
    Ok(Some(stored.into()))
}

/// RFC 9110 section 5.6.2.
const fn is_token_char(byte: u8) -> bool {
    byte.is_ascii_alphanumeric()
        || matches!(byte, b'!' | b'#' | b'$' | b'%' | b'&' | b'\'' | b'*' | b'+' | b'-' | b'.' | b'^' | b'_' | b'`' | b'|' | b'~')
}
