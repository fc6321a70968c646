//! Rewrites request paths for the origin, and the origin's paths in responses back to public ones.

use isochrone_config::internal::Placeholder;
use isochrone_config::{UnixUpstream, UpstreamSpec};

use super::host::RequestHost;
use super::target::TargetPath;
use super::template::{TemplateSetting, TemplateValues};
use super::url_parts::{UrlParts, split_at_first};
use super::url_template::UrlTemplate;
use crate::planted::PlantedBug;

/// An address by which an origin may refer to itself.
#[derive(Debug, Clone, PartialEq, Eq)]
struct InnerAddress {
    host: RequestHost,
    /// The prefix of all its paths. Usually empty.
    base: Box<str>,
}

/// An origin's internal addresses, which clients should not see.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct InnerAddresses(Box<[InnerAddress]>);

impl InnerAddresses {
    pub(super) fn of(upstreams: &[UpstreamSpec], host: Option<&str>) -> Self {
        let upstreams = upstreams.iter().filter_map(|upstream| {
            if let Some(socket) = UnixUpstream::parse(&upstream.url) {
                return Some(InnerAddress { host: RequestHost::parse(b"localhost")?, base: socket.prefix.into() });
            }
            let url = UrlParts::parse(&upstream.url);
            Some(InnerAddress { host: url.host()?, base: url.path.trim_end_matches('/').into() })
        });
        let configured = host.and_then(|host| Some(InnerAddress { host: RequestHost::parse(host.as_bytes())?, base: "".into() }));
        Self(upstreams.chain(configured).collect())
    }

    /// The host of the first upstream.
    pub(super) fn first_host(&self) -> Option<&RequestHost> {
        self.0.first().map(|address| &address.host)
    }

    pub(super) fn has_bases(&self) -> bool {
        self.0.iter().any(|address| !address.base.is_empty())
    }

    fn without_base<'a>(&self, path: &'a str) -> &'a str {
        self.0.iter().filter(|address| !address.base.is_empty()).find_map(|address| below(path, &address.base)).unwrap_or(path)
    }
}

/// How a route changes paths.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PathChange {
    /// The stripped prefix, without a trailing slash.
    stripped: Option<Box<str>>,
    rewrite: Option<UrlTemplate>,
}

impl PathChange {
    /// Invalid settings are reported to `report` and left out.
    pub(super) fn new(strip_prefix: Option<&str>, rewrite: Option<&str>, groups: usize, report: &mut impl FnMut(String)) -> Self {
        let stripped = strip_prefix.map(|prefix| prefix.trim_end_matches('/')).filter(|prefix| !prefix.is_empty());
        if let Some(prefix) = stripped.filter(|prefix| !prefix.starts_with('/')) {
            report(format!("`strip_prefix` must start with a slash, but is `{prefix}`"));
        }
        let rewrite = rewrite.and_then(|text| UrlTemplate::new(text, TemplateSetting::Rewrite, groups).map_err(&mut *report).ok());
        if rewrite.as_ref().is_some_and(|template| !template.is_path()) {
            report("`rewrite` must be a path that starts with a slash".to_owned());
        }
        // Requests are compared in normal form.
        let normal = |prefix: &str| TargetPath::parse(prefix).map_or_else(|_| prefix.into(), |path| path.text.into());
        Self { stripped: stripped.map(normal), rewrite }
    }

    /// Whether a path has the prefix that is stripped. Without it, a client could reach a resource under a name that no rule protects (I1).
    pub(super) fn accepts(&self, path: &str) -> bool {
        path == "*" || self.stripped.as_deref().is_none_or(|prefix| below(path, prefix).is_some())
    }

    pub(super) const fn is_set(&self) -> bool {
        self.stripped.is_some() || self.rewrite.is_some()
    }

    pub(super) fn placeholders(&self) -> impl Iterator<Item = Placeholder> {
        self.rewrite.iter().flat_map(UrlTemplate::placeholders)
    }

    /// Whether captures have put a dot segment into an upstream target. With `^/img(.*)` and `/static/{1}`, `/img../x` would get out of
    /// `/static`.
    pub(super) fn has_captured_dots(&self, target: &str) -> bool {
        let is_plain = || TargetPath::parse(split_at_first(target, '?').0).is_ok_and(|path| path.with_dots.is_none());
        self.rewrite.as_ref().is_some_and(UrlTemplate::may_have_dots) && !is_plain()
    }

    /// The upstream target, or `None` if it is unchanged. The path in `values` is a spelling of `normal_path` with the same segments.
    pub(super) fn to_upstream(&self, normal_path: &str, values: TemplateValues<'_>) -> Option<String> {
        let prefix = self.stripped.as_deref().filter(|prefix| below(normal_path, prefix).is_some());
        let stripped = prefix.map(|prefix| {
            let segments = prefix.matches('/').count();
            values.path.match_indices('/').nth(segments).map_or("/", |(start, _)| &values.path[start..])
        });
        if stripped.is_none() && self.rewrite.is_none() {
            return None;
        }
        let values = TemplateValues { path: stripped.unwrap_or(values.path), ..values };
        Some(match &self.rewrite {
            Some(template) => template.fill(values),
            None => values.target(),
        })
    }

    /// Whether the origin's paths need no mapping to public ones.
    fn is_trivial(&self) -> bool {
        self.stripped.is_none() && self.rewrite.as_ref().and_then(UrlTemplate::prefix_of_path).is_none_or(str::is_empty)
    }

    /// Maps an origin's path to the public one. A path that already starts with the stripped prefix is assumed to be public.
    fn to_public(&self, path: &str) -> String {
        let path = match self.rewrite.as_ref().and_then(UrlTemplate::prefix_of_path) {
            Some(prefix) if !prefix.is_empty() => below(path, prefix.trim_end_matches('/')).unwrap_or(path),
            _ => path,
        };
        match &self.stripped {
            Some(prefix) if below(path, prefix).is_none() => format!("{prefix}{path}"),
            _ => path.to_owned(),
        }
    }

    /// Rewrites `Location` or `Content-Location` for clients, or returns `None` if it needs no change. The origin's internal URLs become
    /// paths, which work for both HTTP and HTTPS.
    pub(super) fn location(&self, value: &str, own: &RequestHost, inner: &InnerAddresses) -> Option<String> {
        let is_trivial = self.is_trivial() && !inner.has_bases();
        let mut url = UrlParts::parse(value);
        let is_own = match url.host() {
            Some(host) => host.name == own.name && own_port_of(&host) == own_port_of(own),
            None => url.scheme.is_none() && url.authority.is_none(),
        };
        if !is_own && inner.0.iter().any(|address| is_at(&url, &address.host)) {
            url = UrlParts { scheme: None, authority: None, path: if url.path.is_empty() { "/" } else { url.path }, ..url };
        } else if !is_own || is_trivial || !url.path.starts_with('/') {
            return None;
        }
        let mut public = self.to_public(inner.without_base(url.path));
        if url.authority.is_none() && public[1..].trim_start_matches('\t').starts_with(['/', '\\']) {
            // Browsers read `//host` and `/\host` as another site.
            public.insert_str(0, "/.");
        }
        Some(UrlParts { path: &public, ..url }.to_string())
    }

    /// Rewrites `Set-Cookie` for clients, or returns `None` if it needs no change. An internal domain is removed, because browsers would
    /// reject the cookie.
    pub(super) fn cookie(&self, value: &str, own: &RequestHost, inner: &InnerAddresses) -> Option<String> {
        // Browsers reject such a cookie with any path but `/` (RFC 6265bis, "Cookie Name Prefixes").
        let has_host_prefix = value.trim_start().get(.."__Host-".len()).is_some_and(|start| start.eq_ignore_ascii_case("__Host-"));
        let keeps_path = has_host_prefix && !PlantedBug::HostCookieMapped.is_planted();
        let mut is_changed = false;
        let mut parts = Vec::new();
        for (index, part) in value.split(';').enumerate() {
            let (name, content) = part.split_once('=').map_or((part, ""), |(name, content)| (name.trim(), content.trim()));
            if index > 0 && name.eq_ignore_ascii_case("domain") && is_inner_domain(content, own, inner) {
                is_changed = true;
                continue;
            }
            if index > 0 && name.eq_ignore_ascii_case("path") && content.starts_with('/') && !keeps_path {
                let public = self.to_public(inner.without_base(content));
                let public = if content == "/" && public.len() > 1 { public.trim_end_matches('/') } else { &public };
                if public != content {
                    is_changed = true;
                    parts.push(format!(" Path={public}"));
                    continue;
                }
            }
            parts.push(part.to_owned());
        }
        is_changed.then(|| parts.join(";"))
    }
}

/// The rest of `path` after `prefix`, which must end at a segment boundary.
fn below<'a>(path: &'a str, prefix: &str) -> Option<&'a str> {
    match path.strip_prefix(prefix)? {
        "" => Some("/"),
        rest => rest.starts_with('/').then_some(rest),
    }
}

/// The port, if it distinguishes one site from another. 80 and 443 do not.
fn own_port_of(host: &RequestHost) -> Option<u16> {
    host.port.filter(|port| !matches!(port, 80 | 443))
}

fn is_at(url: &UrlParts<'_>, inner: &RequestHost) -> bool {
    let default = if url.has_scheme("https") { 443 } else { 80 };
    url.host().is_some_and(|host| host.name == inner.name && host.port.unwrap_or(default) == inner.port.unwrap_or(default))
}

fn is_inner_domain(domain: &str, own: &RequestHost, inner: &InnerAddresses) -> bool {
    let domain = domain.trim_start_matches('.').to_ascii_lowercase();
    let covers_own = own.name.strip_suffix(domain.as_str()).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'));
    !covers_own && inner.0.iter().any(|address| *address.host.name == *domain)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(strip_prefix: Option<&str>, rewrite: Option<&str>) -> PathChange {
        PathChange::new(strip_prefix, rewrite, 0, &mut |error| panic!("{error}"))
    }

    fn inner(urls: &[&str], host: Option<&str>) -> InnerAddresses {
        let upstreams: Vec<_> = urls.iter().map(|url| UpstreamSpec { url: (*url).to_owned(), weight: 1, backup: false }).collect();
        InnerAddresses::of(&upstreams, host)
    }

    fn own() -> RequestHost {
        RequestHost::parse(b"shop.example").expect("a host")
    }

    #[test]
    fn origins_get_the_path_that_the_route_makes() {
        let cases = [
            (None, None, "/a", "q=1", None),
            (Some("/blog"), None, "/blog/a", "q=1", Some("/a?q=1")),
            (Some("/blog/"), None, "/blog", "", Some("/")),
            (Some("/blog"), None, "/blogger", "", None),
            (None, Some("/new{path}"), "/a", "q=1", Some("/new/a?q=1")),
            (Some("/blog"), Some("/wp{path}"), "/blog/a", "", Some("/wp/a")),
        ];
        for (strip, rewrite, path, query, expected) in cases {
            let query = Some(query).filter(|query| !query.is_empty());
            let values = TemplateValues { host: "shop.example", path, query, ..TemplateValues::default() };
            assert_eq!(change(strip, rewrite).to_upstream(path, values).as_deref(), expected, "{strip:?} {rewrite:?} {path}");
        }
    }

    #[test]
    fn redirects_of_the_origin_lead_to_the_public_site() {
        let plain = inner(&["http://app-1.internal:3000"], Some("inner.example"));
        let based = inner(&["http://app/base/"], None);
        let (same, blog, new) = (change(None, None), change(Some("/blog"), None), change(None, Some("/new{path}")));
        let cases = [
            (&same, &plain, "/login", None),
            (&same, &plain, "https://shop.example/login", None),
            (&same, &plain, "https://elsewhere.example/login", None),
            (&same, &plain, "http://app-1.internal:3000/login?x=1#y", Some("/login?x=1#y")),
            (&same, &plain, "http://app-1.internal:3000", Some("/")),
            (&same, &plain, "http://app-1.internal:4000/login", None),
            (&same, &plain, "http://inner.example:80/login", Some("/login")),
            (&same, &plain, "https://inner.example/login", Some("/login")),
            (&same, &plain, "http://app-1.internal:3000//evil.example/", Some("/.//evil.example/")),
            (&same, &based, "http://app/base/x", Some("/x")),
            (&same, &based, "/base/x", Some("/x")),
            (&blog, &plain, "/login", Some("/blog/login")),
            (&blog, &plain, "/blog/login", Some("/blog/login")),
            (&blog, &plain, "https://shop.example/login", Some("https://shop.example/blog/login")),
            (&blog, &plain, "https://elsewhere.example/login", None),
            (&blog, &plain, "next", None),
            (&new, &plain, "/new/x", Some("/x")),
            (&new, &plain, "/other", Some("/other")),
        ];
        for (change, inner, value, expected) in cases {
            assert_eq!(change.location(value, &own(), inner).as_deref(), expected, "{value}");
        }
    }

    #[test]
    fn cookies_come_with_paths_and_domains_that_browsers_accept() {
        let addresses = inner(&["http://app.internal"], None);
        let (same, blog) = (change(None, None), change(Some("/blog"), None));
        let cases = [
            (&same, "s=1; Path=/; Domain=shop.example", None),
            (&same, "s=1; Domain=.app.internal; HttpOnly", Some("s=1; HttpOnly")),
            (&same, "path=/x", None),
            (&blog, "s=1; path=/; Secure", Some("s=1; Path=/blog; Secure")),
            (&blog, "s=1; Path=/blog", None),
            (&blog, "__Host-s=1; Path=/; Secure", None),
            (&blog, "__host-Http-s=1; Path=/; Secure", None),
            (&blog, "s=1; Path=/admin", Some("s=1; Path=/blog/admin")),
        ];
        for (change, value, expected) in cases {
            assert_eq!(change.cookie(value, &own(), &addresses).as_deref(), expected, "{value}");
        }
    }
}
