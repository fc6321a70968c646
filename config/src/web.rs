//! Validation of HTTP strings in settings: hosts, URLs, headers and patterns. Each function returns the normalized string, or `None` if
//! it is invalid.

use std::net::Ipv6Addr;

use http::uri::Authority;
use http::{HeaderName, HeaderValue, Method, Uri};

use crate::placeholder::{Placeholder, TemplateToken, placeholders, template_tokens};
use crate::unix_upstream::UnixUpstream;

/// The longest pattern, template and header value, in bytes.
const TEXT_BYTES_MAX: usize = 4096;

/// Headers that settings may not change: `Host`, which has its own setting, and those that control framing or the connection.
const RESERVED_HEADERS: [&str; 10] =
    ["connection", "content-length", "expect", "host", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"];

/// A name or an IP address, IPv6 in brackets, in lower case.
fn name(text: &str) -> Option<String> {
    if let Some(address) = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        return address.parse::<Ipv6Addr>().ok().map(|address| format!("[{address}]"));
    }
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.' | b'_');
    let is_name = (1..=253).contains(&text.len()) && text.bytes().all(is_allowed) && !text.split('.').any(str::is_empty);
    is_name.then(|| text.to_ascii_lowercase())
}

/// `shop.example`, `*.shop.example` or `*`.
pub(crate) fn host_pattern(text: &str) -> Option<String> {
    match text.strip_prefix("*.") {
        Some(domain) => name(domain).filter(|domain| !domain.starts_with('[')).map(|domain| format!("*.{domain}")),
        None if text == "*" => Some(text.to_owned()),
        None => name(text),
    }
}

/// A `Host` header for an upstream: a name with an optional port.
pub(crate) fn host(text: &str) -> Option<String> {
    let authority: Authority = text.parse().ok()?;
    let port = text.strip_prefix(authority.host())?;
    let is_port = |port: &str| port.bytes().all(|b| b.is_ascii_digit()) && port.parse::<u16>().is_ok_and(|port| port > 0);
    name(authority.host())?;
    (port.is_empty() || port.strip_prefix(':').is_some_and(is_port)).then(|| text.to_ascii_lowercase())
}

/// A web origin as browsers send it in `Origin`: lower case, without a default port or trailing slash.
pub(crate) fn origin(text: &str) -> Option<String> {
    if text == "*" {
        return Some(text.to_owned());
    }
    let (scheme, rest) = text.split_once("://")?;
    let scheme = scheme.to_ascii_lowercase();
    let is_scheme = scheme.starts_with(|c: char| c.is_ascii_lowercase())
        && scheme.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'-' | b'.'));
    let host = host(rest.strip_suffix('/').unwrap_or(rest)).filter(|_| is_scheme)?;
    let default_port = match scheme.as_str() {
        "http" => ":80",
        "https" => ":443",
        _ => "",
    };
    Some(format!("{scheme}://{}", host.strip_suffix(default_port).unwrap_or(&host)))
}

/// A [`url`], whose host may end with a dot, or a Unix socket.
pub(crate) fn upstream_url(text: &str) -> Option<String> {
    let without_final_dot = || {
        let uri: Uri = text.parse().ok()?;
        let host = uri.host()?;
        url(&text.replacen(host, host.strip_suffix('.')?, 1))
    };
    (url(text).is_some() || UnixUpstream::parse(text).is_some() || without_final_dot().is_some()).then(|| text.to_owned())
}

/// `http`, `https` or `h2c`, a host, and an optional port and path.
pub(crate) fn url(text: &str) -> Option<String> {
    let uri: Uri = text.parse().ok()?;
    let is_supported = matches!(uri.scheme_str(), Some("http" | "https" | "h2c"));
    let has_more = uri.query().is_some() || text.contains('#');
    (is_supported && !has_more && host(uri.authority()?.as_str()).is_some()).then(|| text.to_owned())
}

/// A path with an optional query, as used for health checks.
pub(crate) fn path(text: &str) -> Option<String> {
    let is_visible = text.bytes().all(|b| b.is_ascii_graphic() && b != b'#');
    (text.starts_with('/') && is_visible && text.len() <= TEXT_BYTES_MAX).then(|| text.to_owned())
}

/// A glob, or a regular expression after `re:`.
pub(crate) fn pattern(text: &str) -> Option<String> {
    let is_text = (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.chars().any(char::is_control) && text != "re:";
    is_text.then(|| text.to_owned())
}

/// A pattern that can match a path, which always starts with a slash.
pub(crate) fn path_pattern(text: &str) -> Option<String> {
    let can_match = text.starts_with("re:") || text.starts_with(['/', '*', '?', '[', '{', '\\']);
    pattern(text).filter(|_| can_match)
}

/// A method in upper case.
pub(crate) fn method(text: &str) -> Option<String> {
    Method::from_bytes(text.to_ascii_uppercase().as_bytes()).ok().map(|method| method.to_string())
}

/// A header name in lower case.
pub(crate) fn field_name(text: &str) -> Option<String> {
    HeaderName::from_bytes(text.as_bytes()).ok().map(|name| name.as_str().to_owned())
}

/// The name of a header that settings may change.
pub(crate) fn free_field_name(text: &str) -> Option<String> {
    field_name(text).filter(|name| !RESERVED_HEADERS.contains(&name.as_str()))
}

/// A header value. A line break is rejected, because it would start a second header.
pub(crate) fn field_value(text: &str) -> Option<String> {
    (!text.is_empty() && text.len() <= TEXT_BYTES_MAX && HeaderValue::from_bytes(text.as_bytes()).is_ok()).then(|| text.to_owned())
}

/// A status from 100 to 599.
pub(crate) fn status(text: &str) -> Option<String> {
    let is_status = text.len() == 3 && text.parse().is_ok_and(|status: u16| (100..600).contains(&status));
    is_status.then(|| text.to_owned())
}

/// An error status or a class of them: `502`, `5xx`.
pub(crate) fn error_status(text: &str) -> Option<String> {
    (matches!(text, "4xx" | "5xx") || (status(text).is_some() && text.starts_with(['4', '5']))).then(|| text.to_owned())
}

/// A path, or a URL with one of these schemes, with placeholders. It may be empty.
pub(crate) fn template(text: &str, schemes: &[&str]) -> Option<String> {
    let starts_with_path = match template_tokens(text).next() {
        Some((TemplateToken::Braces(Some(first)) | TemplateToken::Variable(Some(first)), _)) => {
            matches!(first, Placeholder::Path | Placeholder::Uri | Placeholder::Capture(_))
        }
        _ => text.starts_with('/'),
    };
    let begins = text.is_empty() || starts_with_path || schemes.iter().any(|scheme| text.starts_with(scheme));
    let is_whole = text.matches(['{', '}']).count() == 2 * placeholders(text).count();
    let is_text = text.len() <= TEXT_BYTES_MAX && !text.chars().any(|c| c.is_control() || c == ' ');
    (begins && is_whole && is_text).then(|| text.to_owned())
}

/// A load balancing method.
pub(crate) fn balance(text: &str) -> Option<String> {
    let is_cookie = |name: &str| field_name(name).is_some();
    (matches!(text, "least" | "client" | "uri") || text.strip_prefix("cookie:").is_some_and(is_cookie)).then(|| text.to_owned())
}

/// A language tag such as `en` or `pt-BR`.
pub(crate) fn language(text: &str) -> Option<String> {
    let is_part = |part: &str| (1..=8).contains(&part.len()) && part.bytes().all(|b| b.is_ascii_alphanumeric());
    text.split('-').all(is_part).then(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(read: impl Fn(&str) -> Option<String>, good: &[(&str, &str)], bad: &[&str]) {
        for (text, expected) in good {
            assert_eq!(read(text).as_deref(), Some(*expected), "{text}");
        }
        for text in bad {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn hosts_are_names_addresses_and_wildcards_without_ports() {
        let good = [
            ("Shop.Example", "shop.example"),
            ("*.Shop.example", "*.shop.example"),
            ("*", "*"),
            ("127.0.0.1", "127.0.0.1"),
            ("[::0001]", "[::1]"),
            ("my_host", "my_host"),
        ];
        let bad = [
            "",
            ".",
            "shop.example.",
            "a..b",
            "shop.example:80",
            "https://shop.example",
            "*shop.example",
            "a.*.b",
            "*.",
            "*.[::1]",
            "münchen.example",
            "a b",
        ];
        check(host_pattern, &good, &bad);
        check(
            host,
            &[("App.internal:8080", "app.internal:8080"), ("app", "app")],
            &["", "app:", "app:99999", "user@app", "a/b", "a b", "*"],
        );
    }

    #[test]
    fn an_origin_is_spelled_as_browsers_send_it() {
        let good = [
            ("*", "*"),
            ("https://App.Example/", "https://app.example"),
            ("HTTPS://app.example:443", "https://app.example"),
            ("http://localhost:3000", "http://localhost:3000"),
            ("http://[::1]:80", "http://[::1]"),
            ("capacitor://localhost", "capacitor://localhost"),
        ];
        let bad = [
            "",
            "null",
            "app.example",
            "https://",
            "https://*.app.example",
            "https://app.example/shop",
            "https://a@b",
            "https://a,b",
            "1://a",
        ];
        check(origin, &good, &bad);
    }

    #[test]
    fn an_upstream_is_a_scheme_a_host_and_maybe_a_port_and_a_path() {
        let good = [
            "http://app",
            "https://app-1.internal:8443",
            "h2c://[::1]:50051",
            "http://10.0.0.1:3000/shop/",
            "http://_http._tcp.shop.internal",
            "http://shop_app.internal.:3000",
            "unix:/run/app.sock",
        ];
        let bad = [
            "",
            "app:3000",
            "http://",
            "http:///x",
            "ftp://app",
            "http://user:secret@app",
            "http://app?x=1",
            "http://app/#x",
            "http://app:0",
            "http://app..",
            "unix:app.sock",
            "http://app:",
            "http://app:99999",
            "http://a b",
            "/path",
        ];
        check(upstream_url, &good.map(|url| (url, url)), &bad);
    }

    #[test]
    fn patterns_of_paths_can_match_one() {
        check(path_pattern, &["/a/*", "*.css", "re:^/a", "{/a,/b}/*"].map(|p| (p, p)), &["", "api/*", "re:", "/a\nb"]);
        check(pattern, &[("SESS*", "SESS*")], &["", "a\u{0}"]);
        check(path, &[("/health?full=1", "/health?full=1")], &["", "health", "/a b", "/a#b", "/é"]);
    }

    #[test]
    fn header_fields_break_no_message() {
        check(field_name, &[("X-Device", "x-device")], &["", "a b", "a:", "é"]);
        check(free_field_name, &[("X-A", "x-a")], &["Host", "content-length", "Transfer-Encoding", "Connection"]);
        check(field_value, &[("a b", "a b")], &["", "a\r\nX-B: c", "a\nb", "\u{0}"]);
        check(method, &[("get", "GET"), ("M-SEARCH", "M-SEARCH")], &["", "GET /", "a b"]);
    }

    #[test]
    fn statuses_are_codes_or_classes_of_errors() {
        check(status, &[("404", "404"), ("101", "101")], &["", "99", "600", "4xx", "+40", "0404"]);
        check(error_status, &[("502", "502"), ("5xx", "5xx"), ("4xx", "4xx")], &["200", "3xx", "xx", "5XX", "600"]);
    }

    #[test]
    fn templates_name_parts_of_the_request_alone() {
        let url = |text: &str| template(text, &["http://", "https://", "/"]);
        check(
            url,
            &["https://{host}{path}", "/new?{query}", ""].map(|t| (t, t)),
            &["//{hosts}", "{path", "/{path", "/}", "ftp://x", "/a b", "/{}"],
        );
        let path = |text: &str| template(text, &["/", "{path}"]);
        check(path, &["/new{path}", "{path}"].map(|t| (t, t)), &["new", "https://x", "{query}"]);
    }

    #[test]
    fn balance_and_languages_have_few_forms() {
        check(balance, &["least", "client", "uri", "cookie:SID"].map(|t| (t, t)), &["", "random", "cookie:", "cookie:a b", "Least"]);
        check(language, &["en", "pt-BR"].map(|t| (t, t)), &["", "en_US", "en-", "e n", "*"]);
    }
}
