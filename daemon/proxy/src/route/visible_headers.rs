//! The request headers that rules and the cache key may look at: those that the origin will get.

use std::borrow::Cow;

use http::header::{CONNECTION, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue};

use super::client::ClientPath;
use super::head::RequestHead;
use super::headers::{HeaderKind, wanted_protocol};
use super::host::RequestHost;
use super::pattern::RulePattern;

/// A request's headers without the hop-by-hop ones, and with `X-Forwarded-For` and the like as this daemon writes them.
#[derive(Debug, Clone, Copy)]
pub(super) struct VisibleHeaders<'a> {
    pub(super) head: &'a RequestHead<'a>,
    pub(super) client: &'a ClientPath,
    pub(super) host: &'a RequestHost,
}

impl<'a> VisibleHeaders<'a> {
    /// Every line of a header.
    pub(super) fn values(&self, name: &HeaderName) -> impl Iterator<Item = Cow<'a, [u8]>> {
        let (is_passed, own) = match HeaderKind::of(name.as_str()) {
            HeaderKind::HopByHop => (false, None),
            HeaderKind::Client => {
                let own = self.own_value(name);
                (own.is_none() && self.client.is_proxied && name != http::header::FORWARDED, own)
            }
            _ => (!self.is_connection_option(name.as_str()), None),
        };
        let passed = self.head.headers.values(name.as_str()).filter(move |_| is_passed);
        passed.map(Cow::Borrowed).chain(own.map(Cow::Owned))
    }

    /// Whether a rule's condition on a header holds. Unlike the key, a rule also sees hop-by-hop headers.
    pub(super) fn has_match(&self, name: &HeaderName, pattern: &RulePattern) -> bool {
        if HeaderKind::of(name.as_str()) != HeaderKind::HopByHop {
            return self.values(name).any(|value| pattern.matches(&value));
        }
        let headers = self.head.headers;
        let is_upgrade = wanted_protocol(headers).is_some();
        // A rule for WebSockets must not apply to a request that the origin gets as an ordinary one.
        if name == UPGRADE && !is_upgrade {
            return false;
        }
        // These are lists of tokens, whose case does not matter. Browsers differ in both.
        headers.values(name.as_str()).any(|line| pattern.matches(line))
            || headers.members(name.as_str()).any(|token| pattern.matches(token.to_ascii_lowercase().as_bytes()))
            || name == CONNECTION && is_upgrade && pattern.matches(b"Upgrade")
    }

    /// All lines of a header as one value.
    pub(super) fn joined(&self, name: &HeaderName) -> Option<Cow<'a, [u8]>> {
        self.values(name).reduce(|all, line| Cow::Owned([&all, &b", "[..], &line].concat()))
    }

    /// Every cookie as `name=value`.
    pub(super) fn cookies(&self) -> impl Iterator<Item = &'a [u8]> {
        let has_any = self.head.summary.has_cookie && !self.is_connection_option("cookie");
        let lines = has_any.then(|| self.head.headers.values("cookie")).into_iter().flatten();
        lines.flat_map(|line| line.split(|byte| *byte == b';')).map(<[u8]>::trim_ascii).filter(|cookie| !cookie.is_empty())
    }

    fn is_connection_option(&self, name: &str) -> bool {
        self.head.summary.has_connection_options && self.head.headers.members("connection").any(|option| option.eq_ignore_ascii_case(name))
    }

    /// The value that this daemon writes into a header about the client.
    fn own_value(&self, name: &HeaderName) -> Option<Vec<u8>> {
        let mut headers = HeaderMap::new();
        let is_sent = self.client.is_proxied && self.head.headers.get(name.as_str()).is_some();
        headers.extend(is_sent.then(|| (name.clone(), HeaderValue::from_static(""))));
        self.client.write_headers(&mut headers, self.host);
        headers.get(name).filter(|value| !value.is_empty()).map(|value| value.as_bytes().to_vec())
    }
}

/// The name of a `name=value`.
pub(super) fn cookie_name(cookie: &[u8]) -> &[u8] {
    cookie.split(|byte| *byte == b'=').next().unwrap_or_default()
}
