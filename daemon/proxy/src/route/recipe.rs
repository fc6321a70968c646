//! A route's `key` settings. What they leave out of the cache key is also removed from the upstream request, so no cached response can
//! depend on it. The exception is `key.other_cookies = "forward"`, which relies on the origin.

use http::header::{ACCEPT_LANGUAGE, COOKIE, HeaderMap, HeaderName, HeaderValue, USER_AGENT};
use isochrone_config::RouteSettings;
use isochrone_config::internal::Placeholder;

use super::cookies::CookieRecipe;
use super::key::KeyParts;
use super::negotiate::{CLIENT_HINT_MOBILE, DeviceKind, language};
use super::pattern::header_names;
use super::query::QueryRecipe;
use super::visible_headers::VisibleHeaders;

const X_DEVICE: HeaderName = HeaderName::from_static("x-device");
/// What browsers say about themselves besides `User-Agent`.
const CLIENT_HINTS: [&str; 3] = ["sec-ch-ua", "sec-ch-ua-mobile", "sec-ch-ua-platform"];

/// What is in a route's cache keys besides host and path.
#[derive(Debug, Clone)]
pub(super) struct KeyRecipe {
    /// `key.scheme`.
    pub(super) scheme: Option<bool>,
    pub(super) query: QueryRecipe,
    pub(super) cookies: CookieRecipe,
    pub(super) headers: Vec<HeaderName>,
    has_device: bool,
    pub(super) has_client_ip: bool,
    languages: Vec<HeaderValue>,
}

impl KeyRecipe {
    /// `sent` are the placeholders whose values go upstream. Invalid settings are reported to `report` and left out.
    pub(super) fn new(route: &RouteSettings, sent: &[Placeholder], report: &mut impl FnMut(String)) -> Self {
        let spec = &route.key;
        let headers = header_names(spec.fields.iter().flatten(), report);
        let mut languages = Vec::new();
        for tag in spec.languages.iter().flatten() {
            let is_tag = !tag.is_empty() && tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
            match HeaderValue::from_bytes(tag.as_bytes()) {
                Ok(language) if is_tag => languages.push(language),
                _ => report(format!("`{tag}` is not a language tag: write `en` or `pt-BR`")),
            }
        }
        Self {
            scheme: spec.scheme.filter(|is_keyed| *is_keyed || !sent.contains(&Placeholder::Scheme)),
            has_client_ip: route.key_client_ip.unwrap_or(sent.contains(&Placeholder::ClientIp)),
            query: QueryRecipe::new(spec.query.as_ref(), spec.sort, route.variant_query.as_deref().unwrap_or_default(), report),
            cookies: CookieRecipe::new(route, report),
            headers,
            has_device: spec.device.unwrap_or(false),
            languages,
        }
    }

    /// Whether no request header is in the key.
    pub(super) fn is_by_target(&self) -> bool {
        self.cookies.is_transparent() && self.headers.is_empty() && !self.has_device && !self.has_client_ip && self.languages.is_empty()
    }

    /// Whether the settings can add a part to [`super::CacheKey::rest`].
    pub(super) fn adds_parts(&self) -> bool {
        self.cookies.adds_parts()
            || self.query.has_variants()
            || !self.headers.is_empty()
            || self.has_device
            || self.has_client_ip
            || !self.languages.is_empty()
            || self.scheme == Some(true)
    }

    /// Whether a request can lose something on its way upstream.
    pub(super) fn leaves_out(&self) -> bool {
        self.query.leaves_out() || !self.cookies.is_transparent() || self.has_device || !self.languages.is_empty()
    }

    /// Whether `key.headers` names a header.
    pub(super) fn counts(&self, name: &HeaderName) -> bool {
        self.headers.contains(name)
    }

    /// Whether [`KeyRecipe::reduce`] replaces a header by something that the key determines.
    pub(super) fn replaces(&self, name: &str) -> bool {
        match name {
            "cookie" => self.cookies.is_fully_keyed(),
            "accept-language" => !self.languages.is_empty(),
            _ => self.has_device && (name == USER_AGENT || name == X_DEVICE || CLIENT_HINTS.contains(&name)),
        }
    }

    /// Adds the request's cookies, headers, address, device and language to its key.
    pub(super) fn add_parts(&self, headers: &VisibleHeaders<'_>, parts: &mut KeyParts) {
        let kept = self.cookies.key_part(headers.cookies());
        if !kept.is_empty() {
            parts.add("cookies", &kept);
        }
        for name in self.headers.iter().filter(|name| *name != COOKIE || !self.cookies.is_fully_keyed()) {
            if let Some(value) = headers.joined(name) {
                parts.add(name.as_str(), &value);
            }
        }
        if self.has_client_ip {
            parts.add("client_ip", headers.client.address.to_string().as_bytes());
        }
        if self.has_device {
            let (hint, agent) = (headers.values(&CLIENT_HINT_MOBILE).next(), headers.values(&USER_AGENT).next());
            parts.add("device", DeviceKind::of(hint.as_deref(), agent.as_deref()).as_str().as_bytes());
        }
        if !self.languages.is_empty() {
            let accepted = headers.joined(&ACCEPT_LANGUAGE).unwrap_or_default();
            parts.add("language", language(&accepted, &self.languages).map_or(&[], HeaderValue::as_bytes));
        }
    }

    /// Reduces the upstream request's headers to what [`KeyRecipe::add_parts`] put into the key.
    pub(super) fn reduce(&self, headers: &mut HeaderMap) {
        self.cookies.reduce(headers);
        if self.has_device {
            let value = |name| headers.get(name).map(HeaderValue::as_bytes);
            let device = DeviceKind::of(value(CLIENT_HINT_MOBILE), value(USER_AGENT));
            CLIENT_HINTS.iter().for_each(|name| drop(headers.remove(*name)));
            headers.insert(X_DEVICE, HeaderValue::from_static(device.as_str()));
            headers.insert(USER_AGENT, HeaderValue::from_static(device.user_agent()));
        }
        if !self.languages.is_empty() {
            let accepted = super::head::Headers::Map(headers).joined("accept-language").unwrap_or_default();
            if let Some(chosen) = language(&accepted, &self.languages).cloned() {
                headers.insert(ACCEPT_LANGUAGE, chosen);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use isochrone_config::{CacheKeySpec, RouteSpec};

    use super::super::tests::{get, shop, table};
    use super::*;

    fn reduced(spec: &CacheKeySpec, lines: &[(&str, &str)]) -> (String, HeaderMap) {
        let request = get(&table(&[shop(RouteSpec { key: spec.clone(), ..RouteSpec::default() }, Vec::new())]), "/", lines);
        let is_reduced = |name: &HeaderName| [COOKIE, USER_AGENT, X_DEVICE].contains(name);
        let headers = request.head.headers.iter().filter(|(name, _)| is_reduced(name));
        (request.key.rest.into(), headers.map(|(name, value)| (name.clone(), value.clone())).collect())
    }

    #[test]
    fn cookies_outside_the_key_are_removed() {
        let spec = CacheKeySpec { cookies: Some(vec!["X-Magento-Vary".to_owned(), "cur*".to_owned()]), ..CacheKeySpec::default() };
        let (key, headers) = reduced(&spec, &[("cookie", "_ga=1; currency=EUR"), ("cookie", "X-Magento-Vary=abc; session=secret")]);
        assert_eq!(key, "cookies=X-Magento-Vary=abc; currency=EUR");
        assert_eq!(headers["cookie"], "X-Magento-Vary=abc; currency=EUR");
        assert_eq!(reduced(&spec, &[("cookie", "_ga=1")]), (String::new(), HeaderMap::new()));
    }

    #[test]
    fn a_thousand_browsers_are_two_devices() {
        let spec = CacheKeySpec { device: Some(true), ..CacheKeySpec::default() };
        let seen: std::collections::HashSet<String> = (0..1000)
            .map(|number| {
                let kind = if number % 2 == 0 { "Mobile " } else { "" };
                format!("{:?}", reduced(&spec, &[("user-agent", &format!("Mozilla/5.0 (X{number}) {kind}Safari/{number}"))]))
            })
            .collect();
        assert_eq!(seen.len(), 2);
    }

    #[test]
    fn parts_of_a_key_cannot_be_mistaken_for_one_another() {
        let spec = CacheKeySpec { fields: Some(vec!["a".to_owned(), "b".to_owned()]), ..CacheKeySpec::default() };
        let (mut one, mut other) = (KeyParts::default(), KeyParts::default());
        one.add("a", b"1\nb=2");
        other.add("a", b"1");
        other.add("b", b"2");
        assert_ne!(one, other);
        assert_ne!(reduced(&spec, &[("a", "")]).0, reduced(&spec, &[]).0);
        assert_eq!(reduced(&spec, &[("a", "1"), ("a", "2")]).0, "a=1, 2");
    }
}
