//! Prepares URLs, headers and cache keys for diagnostics: secrets are hidden, and everything is escaped and cut to a bounded length.
//!
//! What is named as a credential becomes `(hidden)`. Cookie values, unknown request headers and random-looking words become a digest, so
//! that two requests can still be compared.

use std::fmt::Write as _;

use http::HeaderMap;
use percent_encoding::percent_decode_str;

use crate::route::{CacheKey, Origin, shown_value};

const HIDDEN: &str = "(hidden)";
/// The longest text that is shown, after escaping.
const TEXT_BYTES_MAX: usize = 1024;
/// The most header lines that are shown of one message.
const HEADERS_MAX: usize = 100;
/// A shorter `request.set` value, such as `https`, is hidden only in its own header.
const SET_VALUE_BYTES_MIN: usize = 6;

/// Headers that are shown as they are, although their names or values may look like secrets.
const PLAIN_HEADERS: &str = "accept accept-charset accept-encoding accept-language accept-ranges age cache-control cache-groups \
    cache-status cache-tag cache-tags cdn-cache-control cdn-loop connection content-encoding content-language content-length content-range \
    content-type date dnt etag expect expires forwarded host if-match if-modified-since if-none-match if-range if-unmodified-since \
    last-modified pragma priority purpose range rsc save-data sec-gpc sec-purpose surrogate-capability surrogate-control surrogate-key te \
    traceparent transfer-encoding upgrade upgrade-insecure-requests user-agent vary via x-ban-tags x-cache-tags x-device x-forwarded-for \
    x-forwarded-host x-forwarded-port x-forwarded-proto x-magento-tags x-magento-tags-pattern x-purge-method x-real-ip x-request-id \
    x-requested-with x-tags xkey xkey-purge xkey-softpurge";
/// Request headers whose value is a URL.
const URL_HEADERS: [&str; 4] = ["origin", "referer", "x-url", "x-original-url"];
/// A header or parameter is a credential if its name contains one of these.
const SECRET_PARTS: &str =
    "auth bearer cert cookie cred csrf email hash hmac jwt key nonce otp pass pwd saml secret sess sig ticket token xsrf";
/// The same for whole names.
const SECRET_NAMES: [&str; 6] = ["code", "pin", "pw", "sid", "state", "tok"];
/// Common names that contain one of [`SECRET_PARTS`] by chance.
const PLAIN_NAMES: [&str; 4] = ["author", "design", "keyword", "keywords"];

/// Hides the secrets of one request and its response.
#[derive(Debug, Default)]
pub(crate) struct Redactor<'a> {
    /// The names and values of `request.set`, which an origin may echo.
    set_headers: Vec<(&'a String, &'a String)>,
}

impl<'a> Redactor<'a> {
    pub(crate) fn new(origin: &'a Origin, rule: Option<usize>) -> Self {
        let of_rule = rule.and_then(|rule| origin.site.rules.get(rule)).into_iter().flat_map(|rule| rule.route.request_headers.expose());
        Self {
            set_headers: origin.site.route.request_headers.expose().iter().chain(of_rule).filter(|(_, value)| !value.is_empty()).collect(),
        }
    }

    /// A URL, a path, or a message that may quote them.
    pub(crate) fn text(&self, text: &str) -> String {
        shown(&hide_in_text(&self.without_set_values(text)))
    }

    /// Request headers as `name: value`. Only those that are known to be harmless are readable.
    pub(crate) fn request_headers(&self, headers: &HeaderMap) -> Vec<String> {
        lines(headers, |name, value| self.request_value(name, value))
    }

    /// Response headers as `name: value`.
    pub(crate) fn response_headers(&self, headers: &HeaderMap) -> Vec<String> {
        lines(headers, |name, value| match name {
            "set-cookie" => {
                let (cookie, attributes) = value.split_at(value.find(';').unwrap_or(value.len()));
                hide_cookies(cookie) + &hide_tokens(&self.without_set_values(attributes))
            }
            _ => self.value_by_name(name, value).unwrap_or_else(|| hide_in_text(&self.without_set_values(value))),
        })
    }

    /// A cache key: its host and path, and then each other part.
    pub(crate) fn key(&self, key: &CacheKey) -> Vec<String> {
        let part = |part: &str| {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let value = match name {
                "cookies" => hide_cookies(value),
                "rule" | "client_ip" => value.to_owned(),
                "device" | "language" | "port" | "scheme" => hide_tokens(value),
                // A key escapes `%` once more.
                "target" => hide_in_text(&value.replace("%25", "%")),
                _ => self.request_value(name, value),
            };
            shown(&format!("{name}={value}"))
        };
        [shown(&key.host) + &self.text(&key.path)].into_iter().chain(key.rest.lines().take(HEADERS_MAX).map(part)).collect()
    }

    fn request_value(&self, name: &str, value: &str) -> String {
        match name {
            "cookie" if !self.is_set(name) => hide_cookies(value),
            _ => self.value_by_name(name, value).unwrap_or_else(|| match URL_HEADERS.contains(&name) {
                true => hide_in_text(&self.without_set_values(value)),
                false => digest(value),
            }),
        }
    }

    /// A header's value, if its name says that it is a secret or that it is none.
    fn value_by_name(&self, name: &str, value: &str) -> Option<String> {
        let is_plain = PLAIN_HEADERS.split(' ').any(|plain| plain == name) || name.starts_with("sec-ch-") || name.starts_with("sec-fetch-");
        match () {
            () if self.is_set(name) => Some(HIDDEN.to_owned()),
            () if is_plain => Some(self.without_set_values(value)),
            () => is_secret_name(name).then(|| HIDDEN.to_owned()),
        }
    }

    fn is_set(&self, name: &str) -> bool {
        self.set_headers.iter().any(|(set, _)| set.eq_ignore_ascii_case(name))
    }

    fn without_set_values(&self, text: &str) -> String {
        let values = self.set_headers.iter().map(|(_, value)| value.as_str()).filter(|value| value.len() >= SET_VALUE_BYTES_MIN);
        values.fold(text.to_owned(), |text, value| text.replace(value, HIDDEN))
    }
}

fn lines(headers: &HeaderMap, value_of: impl Fn(&str, &str) -> String) -> Vec<String> {
    let lines = headers
        .iter()
        .take(HEADERS_MAX)
        .map(|(name, value)| shown(&format!("{name}: {}", value_of(name.as_str(), &String::from_utf8_lossy(value.as_bytes())))));
    lines.chain((headers.len() > HEADERS_MAX).then(|| format!("({} more)", headers.len() - HEADERS_MAX))).collect()
}

/// Writes `\` and every byte that is not printable ASCII as `\xHH`, and cuts a long text.
pub(crate) fn shown(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len().min(TEXT_BYTES_MAX));
    for byte in text.bytes() {
        match byte {
            _ if escaped.len() >= TEXT_BYTES_MAX => return escaped + "...",
            b' '..=b'~' if byte != b'\\' => escaped.push(char::from(byte)),
            _ => _ = write!(escaped, "\\x{byte:02X}"),
        }
    }
    escaped
}

fn digest(value: &str) -> String {
    shown_value("cookie", value.as_bytes())
}

fn is_secret_name(name: &str) -> bool {
    let name = percent_decode_str(name).decode_utf8_lossy().to_ascii_lowercase();
    SECRET_NAMES.contains(&&*name) || !PLAIN_NAMES.contains(&&*name) && SECRET_PARTS.split(' ').any(|part| name.contains(part))
}

fn hide_cookies(cookies: &str) -> String {
    let hide = |cookie: &str| match cookie.trim().split_once('=') {
        Some((name, value)) if value.bytes().any(|byte| byte != b'=') => format!("{name}={}", digest(value)),
        Some((name, "")) => format!("{}=", hide_tokens(name)),
        // A value without a name, perhaps with the padding of Base64.
        _ => digest(cookie.trim()),
    };
    cookies.split(';').map(hide).collect::<Vec<_>>().join("; ")
}

fn hide_in_text(text: &str) -> String {
    text.split(' ').map(hide_in_url).collect::<Vec<_>>().join(" ")
}

/// Hides a URL's password, the tokens in its path, and its secret parameters.
fn hide_in_url(url: &str) -> String {
    const SEPARATORS: [char; 4] = ['?', '&', ';', '#'];
    let (start, parameters) = url.split_at(url.find(SEPARATORS).unwrap_or(url.len()));
    let (mut text, path) = match start.split_once("://") {
        Some((scheme, rest)) => {
            let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            let authority = authority.rsplit_once('@').map_or_else(|| authority.to_owned(), |(_, host)| format!("{HIDDEN}@{host}"));
            (format!("{}://{authority}", hide_tokens(scheme)), path)
        }
        None => (String::new(), start),
    };
    // The name of a static file often has a hash of its content.
    let is_static = |name: &str| name.rsplit_once('.').is_some_and(|(_, extension)| (2..=5).contains(&extension.len()));
    let (folder, file) = path.split_at(path.rfind('/').map(|slash| slash + 1).filter(|at| is_static(&path[*at..])).unwrap_or(path.len()));
    text += &hide_parameter(folder, false);
    text += file;
    for piece in parameters.split_inclusive(SEPARATORS) {
        let parameter = piece.trim_end_matches(SEPARATORS);
        text += &hide_parameter(parameter, true);
        text += &piece[parameter.len()..];
    }
    text
}

fn hide_parameter(parameter: &str, is_in_query: bool) -> String {
    let Some((name, value)) = parameter.split_once('=').filter(|(_, value)| !value.is_empty()) else { return hide_tokens(parameter) };
    let decoded = percent_decode_str(value).decode_utf8_lossy();
    let is_base64 = decoded.len() >= 24 && !decoded.starts_with('/') && is_token(&decoded.replace(['+', '/'], "_"));
    let value = match () {
        () if is_secret_name(name) => HIDDEN.to_owned(),
        // It may be another URL with parameters of its own.
        () if is_in_query && (decoded.contains(['=', '@']) || is_base64 || hide_tokens(&decoded) != decoded) => digest(value),
        () if is_in_query => value.to_owned(),
        () => hide_tokens(value),
    };
    format!("{}={value}", hide_tokens(name))
}

/// Replaces each random-looking word with its digest.
fn hide_tokens(text: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '_';
    let hide = |piece: &str| {
        let word = piece.trim_end_matches(is_separator);
        if is_token(word) { digest(word) + &piece[word.len()..] } else { piece.to_owned() }
    };
    text.split_inclusive(is_separator).map(hide).collect()
}

/// Whether a word looks like hexadecimal, Base64 or a UUID rather than like a slug.
fn is_token(word: &str) -> bool {
    let has = |text: &str, kind: fn(&u8) -> bool| text.as_bytes().iter().any(kind);
    let is_random = |run: &str| run.len() >= 32 || run.len() >= 16 && has(run, u8::is_ascii_digit) && has(run, u8::is_ascii_alphabetic);
    let is_uuid = word.len() >= 32 && word.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    let inner_capitals = word.as_bytes().windows(2).filter(|pair| pair[0].is_ascii_alphanumeric() && pair[1].is_ascii_uppercase()).count();
    let is_mixed = word.len() >= 16 && inner_capitals >= 4 && has(word, u8::is_ascii_lowercase);
    is_uuid || is_mixed || word.split(['-', '_']).any(is_random)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ordinary_urls_stay_readable() {
        for url in [
            "https://shop.example:8443/2026/01/my-10-best-hiking-boots-of-2026/?page=2&q=red+shoes&author=ann",
            "/assets/app-3f9a8c1d2e4b5a697887.js?v=12",
            "/wiki/List_of_Countries_by_Area?next=/account/orders/2026/01/overview",
        ] {
            assert_eq!(Redactor::default().text(url), url);
        }
    }

    #[test]
    fn secrets_in_urls_are_hidden_wherever_they_are() {
        for (url, secret) in [
            ("/a?b=1&access_token=hunter2", "hunter2"),
            ("/a?%74oken=hunter2", "hunter2"),
            ("/a;jsessionid=hunter2?b", "hunter2"),
            ("/a#id_token=hunter2", "hunter2"),
            ("/a?next=%2Fb%3Ftoken%3Dhunter2", "hunter2"),
            ("https://ann:hunter2@shop.example/", "hunter2"),
            ("/a?t=3f9a8c1d2e4b5a697887", "3f9a8c"),
            ("/a?3f9a8c1d2e4b5a697887", "3f9a8c"),
            ("/a?t=qZx+Wv/TrPk%2BLmNa/bCdEfGh+ijK", "TrPk"),
            ("/reset/123e4567-e89b-12d3-a456-426614174000/", "e89b"),
            ("/v/eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxMjM0In0.dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk", "dBjft"),
            ("the include /a?key=hunter2 failed", "hunter2"),
        ] {
            let text = Redactor::default().text(url);
            assert!(!text.contains(secret), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_text_becomes_short_printable_ascii(text in "([/?&;#=@:%. ]|://|\\PC|\\p{Cc}|[a-zA-Z0-9]{20}){0,200}") {
            let redactor = Redactor::default();
            for line in redactor.key(&CacheKey::new("", &text, &format!("cookies={text}"))) {
                prop_assert!(line.len() <= TEXT_BYTES_MAX + 8 && line.bytes().all(|byte| matches!(byte, b' '..=b'~')), "{line}");
            }
        }
    }
}
