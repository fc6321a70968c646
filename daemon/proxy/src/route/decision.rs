//! The route phase: finds a request's client, site, rule and cache key, without changing or copying the request.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use http::header::{ALLOW, LOCATION};
use http::{HeaderValue, Method, StatusCode, Uri, Version};

use super::access::{AccessInput, AccessRule};
use super::cache_key::{KeyInput, UpstreamTarget};
use super::client::ClientPath;
use super::client_headers::ClientHeaders;
use super::compiled::{CompiledRoute, EsiSettings, OwnUrl, Protection};
use super::head::{Headers, RequestHead};
use super::header_templates::ExpandedHeaders;
use super::headers::{HeaderKind, wanted_protocol};
use super::host::RequestHost;
use super::refusal::{ALLOWED, ErrorFormat, RouteRefusal, fixed_response, is_handled_locally, refuse};
use super::spellings::MatchedRule;
use super::target::TargetPath;
use super::visible_headers::VisibleHeaders;
use super::{CacheKey, DirectResponse, Origin, Policy, Table};
use crate::cache::AcceptedEncodings;
use crate::client_info::ClientInfo;

/// The result of the route phase. It borrows only the table, so the request can be moved on afterwards.
#[derive(Debug)]
pub(crate) struct Route<'t> {
    pub(crate) origin: &'t Arc<Origin>,
    /// The index of the matching rule.
    pub(crate) rule: Option<usize>,
    pub(crate) key: CacheKey,
    /// False if the rule, a cookie, credentials or an upgrade bypass the cache.
    pub(crate) uses_cache: bool,
    pub(super) settings: &'t Arc<CompiledRoute>,
    pub(super) client: ClientPath,
    pub(super) port: Option<u16>,
    pub(super) target: UpstreamTarget,
    /// The protocol that the client wants to upgrade to.
    pub(super) upgrade: Option<HeaderValue>,
    pub(super) is_by_target: bool,
    pub(super) expanded: Option<Arc<ExpandedHeaders>>,
}

impl<'t> Route<'t> {
    pub(crate) fn access(&self) -> Option<&'t AccessRule> {
        self.settings.access.as_deref()
    }

    pub(crate) fn access_input<'a>(&'a self, head: &'a RequestHead<'a>) -> AccessInput<'a> {
        let target = self.target.normalised.as_deref().unwrap_or(head.target);
        AccessInput { head, host: &self.key.host, port: self.port, target, is_https: self.client.is_https, client: self.client.address }
    }

    /// Whether the origin would get `Authorization`.
    pub(crate) fn forwards_authorization(&self, head: &RequestHead<'_>) -> bool {
        head.summary.has_authorization && !self.settings.removes_authorization()
    }

    /// Whether the access phase has more to check than the client's address.
    pub(crate) fn is_guarded(&self) -> bool {
        self.is_protected() || self.origin.redirects_to_https && !self.client.is_https
    }

    fn is_protected(&self) -> bool {
        self.settings.access.is_some() || self.origin.client_certificates().is_some()
    }

    pub(crate) fn client_headers(&self, request: Headers<'_>) -> ClientHeaders {
        ClientHeaders::new(self.settings.header_rules.as_ref(), self.expanded.clone(), request, self.client.is_https, self.is_protected())
    }

    pub(crate) fn policy(&self) -> &Policy {
        &self.settings.policy
    }

    /// The client's address, seen through trusted proxies.
    pub(crate) const fn client(&self) -> IpAddr {
        self.client.address
    }

    /// The request's URL for the access log.
    pub(crate) fn public_url(&self, head: &RequestHead<'_>) -> Uri {
        let authority = RequestHost { name: self.key.host.clone(), port: self.port }.authority(self.client.is_https);
        let url = |target: &str| Uri::builder().scheme(self.client.scheme()).authority(authority.as_str()).path_and_query(target).build();
        let sent = if self.settings.signs_urls() { head.without_signature().target } else { head.target };
        url(self.target.normalised.as_deref().unwrap_or(sent)).or_else(|_| url(&self.key.path)).unwrap_or_default()
    }

    /// Whether the origin would get cookies, so that the response may be personalised.
    fn forwards_cookies(&self, head: &RequestHead<'_>) -> bool {
        let mut cookies = head.headers.values("cookie").flat_map(|line| line.split(|byte| *byte == b';')).map(<[u8]>::trim_ascii);
        head.summary.has_cookie
            && cookies.any(|cookie| self.settings.recipe.cookies.forwards(cookie) && !self.settings.removes_cookie(cookie))
    }

    /// Whether the origin would get nothing but the cache key by which it could tell users apart.
    pub(crate) fn is_anonymous(&self, head: &RequestHead<'_>) -> bool {
        !self.forwards_cookies(head) && !head.headers.has_name(|name| self.origin.is_unknown_header(self.settings, name))
    }

    pub(crate) fn esi(&self) -> Option<EsiSettings> {
        self.settings.esi
    }

    pub(crate) fn is_browser_no_store(&self) -> bool {
        self.settings.is_browser_no_store
    }

    /// Whether a redirect would get back parameters that the origin did not see.
    pub(crate) fn restores_parameters(&self, head: &RequestHead<'_>) -> bool {
        self.settings.recipe.query.for_scripts(head.path_and_query().1).next().is_some()
    }

    /// What [`super::RoutedRequest::request_origin_encoding`] would send for this request.
    pub(crate) fn origin_encodings(&self, head: &RequestHead<'_>) -> Option<&'static str> {
        self.settings.origin_encodings(AcceptedEncodings::parse(head.summary.accept_encoding?))
    }

    /// Whether a cached variant that was fetched with this value of a request header matches the request. `None` if that takes the full
    /// upstream request to tell, because the proxy changes the header on the way.
    pub(crate) fn matches_variant(&self, head: &RequestHead<'_>, name: &[u8], stored: Option<&[u8]>) -> Option<bool> {
        let name = str::from_utf8(name).ok()?;
        let is_set_by_route = self.settings.request_headers.iter().any(|(set, _)| set == name);
        let sent = match name {
            _ if is_set_by_route || self.origin.is_reserved_header(self.settings, name) => return None,
            "authorization" if self.settings.removes_authorization() => None,
            "cookie" if self.access().is_some_and(AccessRule::removes_a_cookie) => (!self.forwards_cookies(head)).then_some(None)?,
            // The key has the value, so all variants under it agree.
            _ if self.settings.recipe.replaces(name) => return Some(true),
            "accept-encoding" if self.policy().is_compressed || self.esi().is_some() => Some(&b"identity"[..]),
            "cookie" if !self.settings.recipe.cookies.is_transparent() => (!self.forwards_cookies(head)).then_some(None)?,
            "host" | "via" | "cdn-loop" | "surrogate-capability" | "if-none-match" | "if-modified-since" => return None,
            _ if HeaderKind::of(name) != HeaderKind::EndToEnd => return None,
            _ => {
                let mut lines = head.headers.values(name);
                let first = lines.next();
                lines.next().is_none().then_some(first)?
            }
        };
        Some(match (sent, stored) {
            (Some(sent), Some(stored)) => isochrone_freshness::is_same_vary_value(name.as_bytes(), sent, stored),
            (sent, stored) => sent.is_none() && stored.is_none(),
        })
    }
}

/// A request whose site and path are known.
pub(super) struct Location<'t, 'a> {
    pub(super) origin: &'t Arc<Origin>,
    pub(super) host: RequestHost,
    pub(super) path: TargetPath<'a>,
    pub(super) query: &'a str,
}

impl Table {
    /// Routes a request.
    ///
    /// # Errors
    /// The response, if this daemon generates it itself: a refusal, a redirect or a rule's status.
    pub(crate) fn route(&self, head: &RequestHead<'_>, client_info: &ClientInfo) -> Result<Route<'_>, Box<DirectResponse>> {
        let client = self.client_path(head.headers, client_info);
        let refuse = |refusal, origin| refused(refusal, origin, client.address, head.headers);
        let location = self.locate(head, client_info).map_err(|(refusal, origin)| refuse(refusal, origin))?;
        let origin = location.origin;
        self.check_request(head, client.address, origin)?;

        let headers = VisibleHeaders { head, client: &client, host: &location.host };
        let url = OwnUrl {
            client: &client,
            host: &location.host,
            path: &location.path.text,
            query: location.query,
            target: head.target,
            request_id: None,
        };
        let MatchedRule { chosen, needs_normal_form } =
            location.match_rule(&headers, &url).map_err(|refusal| refuse(refusal, Some(origin)))?;
        let rule = chosen.found.rule;
        let settings = origin.rules.route(rule);
        let request_id = settings.needs_request_id.then(|| self.request_ids.issue());
        let url = OwnUrl { request_id: request_id.as_ref(), ..url };
        if let Some(response) = respond_by_rule(origin, rule, &url, head) {
            return Err(response);
        }
        if !settings.paths.accepts(url.path) && settings.respond.is_none() {
            return Err(refuse(RouteRefusal::OutsidePrefix, Some(origin)));
        }

        let unsigned = settings.signs_urls().then(|| head.without_signature());
        let (headers, url) = match &unsigned {
            Some(head) => (VisibleHeaders { head, ..headers }, OwnUrl { query: head.path_and_query().1, target: head.target, ..url }),
            None => (headers, url),
        };
        let upgrade = if head.summary.has_connection_options { wanted_protocol(head.headers) } else { None };
        let uses_cache = upgrade.is_none() && !chosen.is_ambiguous && !origin.site.maintenance && may_use_cache(settings, &headers);
        let is_by_target = uses_cache
            && head.is_read()
            && chosen.found.is_by_target
            && !client.is_proxied
            && settings.recipe.is_by_target()
            && settings.bypass.is_empty()
            && settings.access.is_none()
            && origin.client_certificates().is_none();
        let input = KeyInput { headers, url, rule_part: origin.rule_key_part(rule), uses_cache, needs_normal_form };
        let (path, rest, target) = input.build(settings);
        if target.rewritten.as_deref().is_some_and(|target| settings.paths.has_captured_dots(target)) {
            return Err(refuse(RouteRefusal::RewrittenDots, Some(origin)));
        }
        let expanded = settings.expand_headers(&url, uses_cache && head.is_read());
        let RequestHost { name, port } = location.host;
        let key = CacheKey::of_parts(name, path, rest);
        Ok(Route { origin, rule, key, uses_cache, settings, client, port, target, upgrade, is_by_target, expanded })
    }

    pub(super) fn client_path(&self, headers: Headers<'_>, client_info: &ClientInfo) -> ClientPath {
        ClientPath::of(headers, client_info, &self.trusted, self.uses_forwarded)
    }

    /// Finds the site and normalises the path.
    pub(super) fn locate<'a>(
        &self,
        head: &RequestHead<'a>,
        client_info: &ClientInfo,
    ) -> Result<Location<'_, 'a>, (RouteRefusal, Option<&Arc<Origin>>)> {
        let host = self.host_of(head, client_info).map_err(|refusal| (refusal, None))?;
        let origin = self.origin_of(&host.name).ok_or((RouteRefusal::UnknownHost, None))?;
        let (path, query) = head.path_and_query();
        let path = match path {
            "*" if head.method == Method::OPTIONS => TargetPath { text: Cow::Borrowed("*"), lenient: None, with_dots: None },
            path if path.starts_with('/') || path.is_empty() => TargetPath::parse(path).map_err(|error| (error.into(), Some(origin)))?,
            _ => return Err((RouteRefusal::Target, Some(origin))),
        };
        Ok(Location { origin, host, path, query })
    }

    /// The host that a request is for (RFC 9112 section 3.2, RFC 9113 section 8.3.1).
    pub(super) fn host_of(&self, head: &RequestHead<'_>, client_info: &ClientInfo) -> Result<RequestHost, RouteRefusal> {
        if head.summary.has_second_host {
            return Err(RouteRefusal::Host);
        }
        let parse = |text: &[u8]| RequestHost::parse(text).ok_or(RouteRefusal::Host);
        let header = head.summary.host.map(parse).transpose()?;
        if let Some((uri, authority)) = head.absolute.and_then(|uri| Some((uri, uri.authority()?))) {
            let host = parse(authority.as_str().as_bytes())?;
            if !matches!(uri.scheme_str(), None | Some("http" | "https")) {
                return Err(RouteRefusal::Target);
            }
            // In HTTP/1.1 an absolute target overrides `Host`. In later versions the two must agree.
            let is_conflict = head.version > Version::HTTP_11 && header.is_some_and(|header| header != host);
            return if is_conflict { Err(RouteRefusal::HostConflict) } else { Ok(host) };
        }
        match header {
            Some(host) => Ok(host),
            // Load balancers send health checks like this.
            None if head.version < Version::HTTP_11 => self.default_host(client_info).ok_or(RouteRefusal::Host),
            None => Err(RouteRefusal::Host),
        }
    }

    /// The host of an HTTP/1.0 request without one: the TLS server name, or the upstream's own if one site takes all hosts.
    fn default_host(&self, client_info: &ClientInfo) -> Option<RequestHost> {
        let by_tls = client_info.server_name.as_ref().and_then(|name| RequestHost::parse(name.as_bytes()));
        by_tls.or_else(|| self.any_origin()?.backends.of(None).inner.first_host().cloned())
    }

    /// The checks that come before the rules: loops, methods that end here, maintenance and `Max-Forwards`.
    fn check_request(&self, head: &RequestHead<'_>, client: IpAddr, origin: &Arc<Origin>) -> Result<(), Box<DirectResponse>> {
        let refusal = match () {
            () if head.summary.has_via && self.own_mark.is_in(head.headers) => RouteRefusal::Loop,
            () if !head.is_read() && is_handled_locally(head.method) => RouteRefusal::Method,
            () if origin.is_in_maintenance_for(client) => RouteRefusal::Maintenance,
            () if max_forwards(head.method, head.headers) == Some(0) => {
                let mut response = refuse(StatusCode::NO_CONTENT, "", "", ErrorFormat::Either, None);
                response.headers_mut().insert(ALLOW, ALLOWED);
                return Err(Box::new(DirectResponse {
                    response,
                    reason: "max-forwards",
                    client,
                    origin: Some(origin.clone()),
                    rule: None,
                }));
            }
            () => return Ok(()),
        };
        Err(refused(refusal, Some(origin), client, head.headers))
    }
}

/// How many more proxies an OPTIONS request may pass (RFC 9110 section 7.6.2).
pub(super) fn max_forwards(method: &Method, headers: Headers<'_>) -> Option<u64> {
    if method != Method::OPTIONS {
        return None;
    }
    str::from_utf8(headers.get("max-forwards")?).ok()?.trim().parse().ok()
}

pub(super) fn refused(refusal: RouteRefusal, origin: Option<&Arc<Origin>>, client: IpAddr, headers: Headers<'_>) -> Box<DirectResponse> {
    let (status, token, detail, form) = (refusal.status(), refusal.token(), refusal.to_string(), ErrorFormat::of(headers));
    let response = origin.map_or_else(|| refuse(status, token, &detail, form, None), |origin| origin.refuse(status, token, &detail, form));
    Box::new(DirectResponse { response, reason: token, client, origin: origin.cloned(), rule: None })
}

/// A rule's redirect or fixed status, or the response to a CORS preflight, which has no credentials.
fn respond_by_rule(origin: &Arc<Origin>, rule: Option<usize>, url: &OwnUrl<'_>, head: &RequestHead<'_>) -> Option<Box<DirectResponse>> {
    let settings = origin.rules.route(rule);
    let headers = head.headers;
    let mut allowed = None;
    let (mut response, reason) = if let Some((status, location)) = settings.redirect(url) {
        let mut response = refuse(status, "redirect", &location, ErrorFormat::of(headers), None);
        // Neither a target nor a template has control characters, which a header cannot hold.
        response.headers_mut().extend(HeaderValue::from_bytes(location.as_bytes()).map(|location| (LOCATION, location)));
        (response, "redirect")
    } else if let Some(preflight) = settings.header_rules.as_ref().and_then(|rules| rules.preflight(head)) {
        let (status, detail) = preflight.as_ref().map_or_else(|why| (StatusCode::FORBIDDEN, *why), |_| (StatusCode::NO_CONTENT, ""));
        allowed = preflight.ok();
        (origin.refuse(status, "cors", detail, ErrorFormat::of(headers)), "cors")
    } else {
        let status = settings.respond?;
        let response = match &settings.respond_body {
            Some(body) if settings.protection() == Protection::Closed => fixed_response(status, body),
            // Content is only for clients that pass the access phase.
            Some(_) => return None,
            None => origin.refuse(status, "rule", "this response is set by a rule of this site", ErrorFormat::of(headers)),
        };
        (response, "rule")
    };
    let expanded = settings.expand_headers(url, false);
    let client_headers = ClientHeaders::new(settings.header_rules.as_ref(), expanded, headers, url.client.is_https, false);
    client_headers.apply(response.headers_mut());
    response.headers_mut().extend(allowed.unwrap_or_default());
    client_headers.apply_settings(&settings.policy, response.headers_mut(), "");
    if let Some(id) = url.request_id {
        response.extensions_mut().insert(*id);
    }
    Some(Box::new(DirectResponse { response, reason, client: url.client.address, origin: Some(origin.clone()), rule }))
}

/// Whether the route's settings let this request use the cache.
fn may_use_cache(settings: &CompiledRoute, headers: &VisibleHeaders<'_>) -> bool {
    let head = headers.head;
    let overrides_method = || {
        let mut found = false;
        head.headers.for_each(|name, _| found |= HeaderKind::of_dashed(name) == HeaderKind::Method);
        found
    };
    // Other methods go upstream with all their cookies and parameters, so their responses cannot stand for a GET that loses some.
    let is_keyed = head.is_read() || !settings.recipe.leaves_out() && !overrides_method();
    // I1: credentials bypass the cache unless the route opts in.
    let passes_credentials = head.summary.has_authorization && !settings.caches_authorized && !settings.removes_authorization()
        || head.summary.has_connection_auth;
    is_keyed && !passes_credentials && !settings.is_bypassed(headers)
}
