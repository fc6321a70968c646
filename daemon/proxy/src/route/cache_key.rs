//! The cache key phase. Everything that the proxy varies in the upstream request is in the key (I2).
//!
//! The key's host and path are in normal form, because purges name them. All other parts go into [`super::CacheKey::rest`].

use std::borrow::Cow;

use http::HeaderName;

use super::compiled::{CompiledRoute, OwnUrl};
use super::headers::{HeaderKind, OverrideAction};
use super::key::{KeyParts, RULE_PART, SCHEME_PART, TARGET_PART};
use super::template::TemplateValues;
use super::visible_headers::VisibleHeaders;
use crate::planted::PlantedBug;

/// How the request target changes on its way upstream.
#[derive(Debug, Default)]
pub(super) struct UpstreamTarget {
    /// The target that the origin gets. `None`: the client's, byte for byte (I3).
    pub(super) rewritten: Option<String>,
    /// The target with its path in normal form, if the client's is not.
    pub(super) normalised: Option<String>,
}

/// What a key is built from.
pub(super) struct KeyInput<'a> {
    pub(super) headers: VisibleHeaders<'a>,
    pub(super) url: OwnUrl<'a>,
    /// Identifies the matching rule, if other requests for this URL may get other settings.
    pub(super) rule_part: Option<u64>,
    pub(super) uses_cache: bool,
    pub(super) needs_normal_form: bool,
}

impl KeyInput<'_> {
    /// The key's path, its other parts, and the upstream target that belongs to them.
    pub(super) fn build(&self, settings: &CompiledRoute) -> (Box<str>, Box<str>, UpstreamTarget) {
        let head = self.headers.head;
        let OwnUrl { client, host, path, query, .. } = self.url;
        let is_reduced = self.uses_cache && head.is_read();
        let mut parts = KeyParts::default();
        if self.uses_cache && head.summary.has_override {
            self.add_overrides(settings, &mut parts);
        }
        if is_reduced {
            settings.recipe.add_parts(&self.headers, &mut parts);
        }
        if let Some(port) = host.non_default_port(client.is_https) {
            parts.add("port", itoa::Buffer::new().format(port).as_bytes());
        }
        // By default plain HTTP is the scheme that the key does not name.
        if settings.recipe.scheme.unwrap_or(client.is_https) && !PlantedBug::SchemeNotInKey.is_planted() {
            parts.add(SCHEME_PART, client.scheme().as_bytes());
        }
        if let Some(rule) = self.rule_part {
            parts.add(RULE_PART, itoa::Buffer::new().format(rule).as_bytes());
        }

        let chosen = settings.recipe.query.choose(query);
        let key_path = with_query(path, &chosen.key);
        let sent_query = if is_reduced { &chosen.sent } else { query };
        let sent_path = head.path_and_query().0;
        let mut rewritten = None;
        let spelled = match () {
            () if settings.paths.is_set() && path != "*" => {
                let (public, upstream) = self.rewrite(settings, sent_query);
                rewritten = upstream;
                Some(Cow::Owned(public))
            }
            () if self.needs_normal_form || sent_path.is_empty() => Some(with_query(path, sent_query)),
            () if sent_query != query => Some(with_query(sent_path, sent_query)),
            () => None,
        };
        // Origins may tell spellings apart that have one normal form, such as two orders of parameters.
        let spelling = spelled.as_deref().map_or(head.raw_target, str::as_bytes);
        if spelling != key_path.as_bytes() {
            parts.add(TARGET_PART, spelling);
        }
        let target = UpstreamTarget {
            rewritten: rewritten.or(spelled.map(Cow::into_owned)),
            normalised: (sent_path != path).then(|| with_query(path, query).into_owned()),
        };
        (key_path.into(), parts.finish(), target)
    }

    /// The target that `strip_prefix` and `rewrite` are applied to, and their result.
    fn rewrite(&self, settings: &CompiledRoute, query: &str) -> (String, Option<String>) {
        let path = if self.needs_normal_form { self.url.path } else { self.url.spelled_path() };
        let captures = settings.groups.capture(self.url.path, path);
        let values = TemplateValues { path, ..OwnUrl { query, ..self.url }.values(&captures) };
        (values.target(), settings.paths.to_upstream(self.url.path, values))
    }

    /// Adds the headers by which a trusted proxy gives the origin another host, prefix or scheme.
    fn add_overrides(&self, settings: &CompiledRoute, parts: &mut KeyParts) {
        let mut names = Vec::new();
        self.headers.head.headers.for_each(|name, _| {
            if HeaderKind::of_dashed(name).is_override() && !names.iter().any(|known: &HeaderName| known.as_str().as_bytes() == name) {
                names.extend(HeaderName::from_bytes(name));
            }
        });
        names.sort_unstable_by(|one, other| one.as_str().cmp(other.as_str()));
        for name in names {
            let action = OverrideAction::of(&name, &settings.recipe, self.url.client.is_proxied, self.headers.head.is_read());
            let value = self.headers.joined(&name).filter(|value| action == OverrideAction::Key && !self.is_implied(&name, value));
            if let Some(value) = value {
                parts.add(name.as_str(), &value);
            }
        }
    }

    /// Whether a trusted proxy's header only repeats what the key has.
    fn is_implied(&self, name: &HeaderName, value: &[u8]) -> bool {
        let is_https = self.url.client.is_https;
        match name.as_str() {
            "x-forwarded-host" => self.url.host.is_canonical(value, is_https),
            "x-forwarded-port" => matches!(value, b"80" | b"443"),
            _ => false,
        }
    }
}

pub(super) fn with_query<'a>(path: &'a str, query: &str) -> Cow<'a, str> {
    if query.is_empty() {
        return Cow::Borrowed(path);
    }
    let mut text = String::with_capacity(path.len() + 1 + query.len());
    text.extend([path, "?", query]);
    Cow::Owned(text)
}
