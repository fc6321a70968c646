//! A value's content coding. It is kept behind the value's content type, as a parameter that no client can give it: stores and messages between daemons have a place for the
//! type alone. A daemon of a release that knows nothing of it shows both as the type.

use std::sync::Arc;

use http::HeaderMap;
use http::header::CONTENT_ENCODING;

use super::write::CONTENT_TYPE_BYTES_MAX;
use crate::problem::ApiProblem;

/// A content type that a client gives holds no tab but this one, which an import of what a daemon has written down brings back.
const MARK: &str = ";\tcontent-encoding=";

/// What a coded value is called that came without a content type.
const UNTYPED: &str = "application/octet-stream";

/// The type and the coding of what is kept.
pub(super) fn parts(kept: &str) -> (&str, Option<&str>) {
    // Every read comes by here, and few values are coded.
    let marked = if kept.len() > MARK.len() && kept.as_bytes().contains(&b'\t') { kept.split_once(MARK) } else { None };
    marked.map_or((kept, None), |(kind, coding)| (kind, Some(coding)))
}

/// What is kept of a body that comes with that type and the codings that its header names.
pub(super) fn kept(kind: Option<Arc<str>>, headers: &HeaderMap) -> Result<Option<Arc<str>>, ApiProblem> {
    let mut codings = Vec::new();
    for field in headers.get_all(CONTENT_ENCODING) {
        let listed = field.as_bytes().split(|byte| *byte == b',').map(<[u8]>::trim_ascii).filter(|coding| !coding.is_empty());
        for coding in listed.filter(|coding| !coding.eq_ignore_ascii_case(b"identity")) {
            let text = std::str::from_utf8(coding).ok().filter(|text| text.bytes().all(is_of_token));
            codings.push(text.ok_or_else(|| {
                ApiProblem::malformed("`Content-Encoding` names codings such as `gzip` or `br`, with commas between them")
            })?);
        }
    }
    if codings.is_empty() {
        return Ok(kind);
    }
    let kept = format!("{}{MARK}{}", kind.as_deref().map_or(UNTYPED, |kind| parts(kind).0), codings.join(", "));
    if kept.len() > CONTENT_TYPE_BYTES_MAX {
        return Err(ApiProblem::malformed("the `Content-Type` and the `Content-Encoding` are too long together"));
    }
    Ok(Some(kept.into()))
}

/// RFC 9110 section 5.6.2.
const fn is_of_token(byte: u8) -> bool {
    byte.is_ascii_alphanumeric()
        || matches!(byte, b'!' | b'#' | b'$' | b'%' | b'&' | b'\'' | b'*' | b'+' | b'-' | b'.' | b'^' | b'_' | b'`' | b'|' | b'~')
}
