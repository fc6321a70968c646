//! Parses header names. The `http` crate allocates for every name outside its standard list, which lacks half of what browsers send.

use http::HeaderName;
use http::header::InvalidHeaderName;

static COMMON_NAMES: [HeaderName; 13] = [
    HeaderName::from_static("priority"),
    HeaderName::from_static("sec-ch-ua"),
    HeaderName::from_static("x-real-ip"),
    HeaderName::from_static("x-powered-by"),
    HeaderName::from_static("x-request-id"),
    HeaderName::from_static("sec-fetch-dest"),
    HeaderName::from_static("sec-fetch-mode"),
    HeaderName::from_static("sec-fetch-site"),
    HeaderName::from_static("sec-fetch-user"),
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("sec-ch-ua-mobile"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("sec-ch-ua-platform"),
];

/// As [`HeaderName::from_bytes`].
pub(super) fn header_name(name: &str) -> Result<HeaderName, InvalidHeaderName> {
    if matches!(name.as_bytes().first().map(u8::to_ascii_lowercase), Some(b'p' | b's' | b'x'))
        && let Some(common) = COMMON_NAMES.iter().find(|common| common.as_str().eq_ignore_ascii_case(name))
    {
        return Ok(common.clone());
    }
    HeaderName::from_bytes(name.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_parse_as_in_the_http_crate() {
        for common in COMMON_NAMES.iter().map(HeaderName::as_str) {
            for name in [common, &common.to_uppercase(), &common[1..], &format!("{common}s"), &common.replace('-', "\r"), ""] {
                assert_eq!(header_name(name).ok(), HeaderName::from_bytes(name.as_bytes()).ok(), "{name:?}");
            }
        }
    }
}
