//! The effective settings of a route.

use std::collections::BTreeMap;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue};
use isochrone_config::{CacheProfile, RateLimitSpec, RouteSettings, SetCookieSpec};
use isochrone_freshness::{ClientDirectives, FreshnessOptions, SetCookie};

use super::client_headers::is_targeted;

/// The settings that apply to a request, computed when the table is compiled.
#[derive(Debug, Clone)]
pub struct Policy {
    /// Whether responses are cached.
    pub is_cached: bool,
    /// The freshness settings.
    pub freshness: FreshnessOptions,
    /// Whether the profile is `rfc9111`: sends `Surrogate-Capability` upstream, forwards `Cache-Groups`, and turns off hot-entry refreshes.
    pub is_pure_rfc: bool,
    /// The `max-age` sent to browsers.
    pub browser_ttl: Option<Duration>,
    /// How long a key stays marked as uncacheable.
    pub uncacheable_ttl: Duration,
    /// The largest response that is stored, in bytes.
    pub object_bytes: u64,
    /// The number of requests for a key at which its response is stored.
    pub min_uses: u32,
    /// Whether the proxy compresses responses. It then requests `identity` from the origin.
    pub is_compressed: bool,
    /// Whether a miss goes to a home daemon in another region. `None` does so if that is faster than the origin.
    pub shield: Option<bool>,
    /// How many requests one client may send.
    pub rate_limit: Option<RateLimitSpec>,
    /// Headers to set on responses to clients. `None` removes the header, or stands for a value with placeholders.
    pub response_fields: Vec<(HeaderName, Option<HeaderValue>)>,
}

/// The defaults for settings that are not configured.
impl Default for Policy {
    fn default() -> Self {
        Self {
            is_cached: true,
            freshness: FreshnessOptions::default(),
            is_pure_rfc: false,
            browser_ttl: None,
            uncacheable_ttl: Duration::from_secs(120),
            object_bytes: 1 << 30,
            min_uses: 1,
            is_compressed: true,
            shield: None,
            rate_limit: None,
            response_fields: Vec::new(),
        }
    }
}

impl Policy {
    /// Resolves a route's settings, with its profile's defaults. Invalid headers are reported to `report` and left out.
    pub(super) fn of(profile: CacheProfile, spec: &RouteSettings, report: &mut impl FnMut(String)) -> Self {
        let default = Self::of_profile(profile);
        let freshness = FreshnessOptions {
            set_cookie: spec.set_cookie.map_or(default.freshness.set_cookie, set_cookie),
            client_directives: match spec.client_directives {
                Some(true) => ClientDirectives::Honour,
                Some(false) => ClientDirectives::Ignore,
                None => default.freshness.client_directives,
            },
            ttl: spec.ttl,
            ttl_status: spec.ttl_status.iter().map(|(status, ttl)| (*status, *ttl)).collect(),
            default_ttl: spec.default_ttl.unwrap_or(default.freshness.default_ttl),
            stale_while_revalidate: spec.stale_while_revalidate.unwrap_or(default.freshness.stale_while_revalidate),
            stale_if_error: spec.stale_if_error.unwrap_or(default.freshness.stale_if_error),
            stale_on_disconnect: spec.stale_on_disconnect.unwrap_or(default.freshness.stale_on_disconnect),
            ..default.freshness
        };
        Self {
            is_cached: spec.cache.unwrap_or(default.is_cached),
            freshness,
            browser_ttl: spec.browser_ttl,
            uncacheable_ttl: spec.uncacheable_ttl.unwrap_or(default.uncacheable_ttl),
            object_bytes: spec.object_bytes.map_or(default.object_bytes, isochrone_config::ByteSize::as_u64),
            min_uses: spec.min_uses.unwrap_or(default.min_uses),
            is_compressed: spec.compress.unwrap_or(default.is_compressed),
            shield: spec.shield,
            rate_limit: spec.rate_limit.filter(|limit| limit.requests > 0),
            response_fields: header_changes(&spec.response_headers, report),
            ..default
        }
    }

    fn of_profile(profile: CacheProfile) -> Self {
        let safe = Self::default();
        match profile {
            CacheProfile::Safe => safe,
            CacheProfile::Rfc9111 => Self {
                is_pure_rfc: true,
                // Clients get the origin's bytes unchanged.
                is_compressed: false,
                freshness: FreshnessOptions { set_cookie: SetCookie::Store, cookies_bar_heuristics: false, ..safe.freshness },
                ..safe
            },
        }
    }

    /// Whether a response header is meant for this cache alone: tags, and lifetimes in one product's syntax. The name is in lower case.
    pub(crate) fn is_for_caches(&self, name: &str) -> bool {
        match name {
            "surrogate-key" | "xkey" | "cache-tag" | "cache-tags" | "x-cache-tags" | "x-magento-tags" | "x-tags" => true,
            "purge-cache-tags" | "typo3-pid" | "typo3-sitename" | "surrogate-control" | "x-accel-expires" | "x-reverse-proxy-ttl" => true,
            "x-drupal-cache-tags" => true,
            // A standard header (RFC 9875), which other caches on the way could use.
            "cache-groups" => !self.is_pure_rfc,
            _ => false,
        }
    }

    /// Whether the settings change what outer caches are told.
    pub(super) fn changes_caching_headers(&self) -> bool {
        let is_caching = |name: &str| matches!(name, "cache-control" | "expires" | "set-cookie") || is_targeted(name.as_bytes());
        self.browser_ttl.is_some() || self.response_fields.iter().any(|(name, _)| is_caching(name.as_str()))
    }

    /// Describes the settings, one per line.
    pub(super) fn describe(&self) -> Vec<String> {
        let mut lines = vec![format!("cache: {}", if self.is_cached { "on" } else { "off" })];
        let mut add_line = |name: &str, value: Option<Duration>| lines.extend(value.map(|value| format!("{name}: {value:?}")));
        let some = |value: Duration| (!value.is_zero()).then_some(value);
        add_line("ttl", self.freshness.ttl);
        self.freshness.ttl_status.iter().for_each(|(status, ttl)| add_line(&format!("ttl for status {status}"), Some(*ttl)));
        add_line("default ttl", some(self.freshness.default_ttl));
        add_line("browser ttl", self.browser_ttl);
        add_line("stale while revalidate", some(self.freshness.stale_while_revalidate));
        add_line("stale if error", some(self.freshness.stale_if_error));
        add_line("stale if the origin is unreachable", some(self.freshness.stale_on_disconnect));
        lines.push(match self.freshness.set_cookie {
            SetCookie::Pass => "responses with Set-Cookie: not stored".to_owned(),
            SetCookie::Store => "responses with Set-Cookie: stored with the header".to_owned(),
            SetCookie::Strip => "responses with Set-Cookie: stored without the header".to_owned(),
        });
        lines.push(format!("compression: {}", if self.is_compressed { "by the proxy" } else { "left to the origin" }));
        lines
    }
}

const fn set_cookie(spec: SetCookieSpec) -> SetCookie {
    match spec {
        SetCookieSpec::Pass => SetCookie::Pass,
        SetCookieSpec::Store => SetCookie::Store,
        SetCookieSpec::Strip => SetCookie::Strip,
    }
}

/// Applies changes returned by [`header_changes`].
pub(super) fn apply(changes: &[(HeaderName, Option<HeaderValue>)], headers: &mut HeaderMap) {
    for (name, value) in changes {
        match value {
            Some(value) => drop(headers.insert(name, value.clone())),
            None => drop(headers.remove(name)),
        }
    }
}

/// Parses headers to set, or to remove if the value is empty. Invalid ones are reported to `report` and left out.
pub(super) fn header_changes(texts: &BTreeMap<String, String>, report: &mut impl FnMut(String)) -> Vec<(HeaderName, Option<HeaderValue>)> {
    let change = |(name, text): (&String, &String)| {
        let Ok(name) = HeaderName::from_bytes(name.as_bytes()) else {
            report(format!("`{name}` is not a valid header name"));
            return None;
        };
        if text.is_empty() {
            return Some((name, None));
        }
        let value = HeaderValue::from_bytes(text.as_bytes())
            .map_err(|_| report(format!("the value of `{name}` has characters that are not allowed in a header")))
            .ok()?;
        Some((name, Some(value)))
    };
    texts.iter().filter_map(change).collect()
}
