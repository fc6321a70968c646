//! Parses and classifies the host names in requests.

use http::header::HOST;
use http::{HeaderValue, Request};

use crate::byte_class::ByteClass;

/// A `Host` without its port.
pub(crate) fn host_name(host: &[u8]) -> &[u8] {
    let port = host.iter().rposition(|byte| *byte == b':').filter(|at| host[at + 1..].iter().all(u8::is_ascii_digit));
    &host[..port.unwrap_or(host.len())]
}

/// Whether a host is private: an IP address, or a name that cannot be registered in public DNS.
pub(crate) fn is_private_name(host: &[u8]) -> bool {
    let host = host.strip_suffix(b".").unwrap_or(host);
    let last = host.rsplit(|byte| *byte == b'.').next().unwrap_or_default();
    let is_reserved = || [&b"localhost"[..], b"internal", b"local"].iter().any(|name| name.eq_ignore_ascii_case(last));
    last.len() == host.len() || last.iter().all(u8::is_ascii_digit) || is_reserved()
}

/// Whether a `Host` is valid: empty, or a name or address with an optional port (RFC 9110 section 7.2). RFC 3986 allows a comma in a name,
/// but it is rejected here, because it indicates two `Host` headers that an intermediary has merged.
pub(crate) fn is_host(host: &[u8]) -> bool {
    let name = host.iter().position(|byte| !HOST_NAME_BYTES.contains(*byte)).unwrap_or(host.len());
    match &host[name..] {
        [] => true,
        [b':', port @ ..] => is_port(port),
        [b'[', address @ ..] if name == 0 => is_address(address),
        _ => false,
    }
}

/// Validates what follows the opening bracket of an IPv6 address, which may have a zone.
fn is_address(rest: &[u8]) -> bool {
    let Some(end) = rest.iter().position(|byte| *byte == b']') else { return false };
    let (address, rest) = (&rest[..end], &rest[end + 1..]);
    let is_whole = address.contains(&b':') && address.iter().all(|byte| *byte == b':' || HOST_NAME_BYTES.contains(*byte));
    is_whole && (rest.is_empty() || rest.strip_prefix(b":").is_some_and(is_port))
}

fn is_port(digits: &[u8]) -> bool {
    digits.iter().all(u8::is_ascii_digit) && (digits.len() < 5 || (digits.len() == 5 && digits <= &b"65535"[..]))
}

/// The bytes that are valid in a host name.
static HOST_NAME_BYTES: ByteClass = ByteClass::alphanumeric_and(b"-._~%!$&'()*+;=");

/// Whether the request's authority and all its `Host` headers are valid.
pub(crate) fn has_valid_host<B>(request: &Request<B>) -> bool {
    let target = request.uri().authority().map(|own| own.as_str().as_bytes());
    target.into_iter().chain(request.headers().get_all(HOST).iter().map(HeaderValue::as_bytes)).all(is_host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_a_name_or_an_address_and_maybe_a_port() {
        for good in
            ["", "x", "a_b.example.", "127.0.0.1:8080", "[::1]", "[::1]:65535", "[fe80::1%25eth0]:1", "a:", "xn--mnchen-3ya.example"]
        {
            assert!(is_host(good.as_bytes()), "{good}");
        }
        for bad in [
            "a b",
            "a,b",
            "a, b",
            "me@a",
            "a:b",
            "a:65536",
            "a:99999999999999999999",
            "a:1:2",
            "::1",
            "[]",
            "[a]",
            "[::1",
            "a/b",
            "http://a",
            "münchen.example",
        ] {
            assert!(!is_host(bad.as_bytes()), "{bad}");
        }
    }
}
