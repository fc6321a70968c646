//! Turns a routed request into the one that the origin gets. Fresh hits never get this far.

use std::net::IpAddr;

use http::header::{ACCEPT_ENCODING, COOKIE, HOST, MAX_FORWARDS, SEC_WEBSOCKET_KEY};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, Version};
use xxhash_rust::xxh3::xxh3_128;

use super::decision::{Route, max_forwards, refused};
use super::head::Headers;
use super::headers::{OverrideAction, join_in_place, join_lines, remove_unforwarded, set_upgrade};
use super::host::RequestHost;
use super::policy::apply;
use super::refusal::RouteRefusal;
use super::{DirectResponse, RoutedRequest, Table, Upgrade};
use crate::cache::restore_etags;
use crate::http1::RawTarget;

const SURROGATE_CAPABILITY: HeaderName = HeaderName::from_static("surrogate-capability");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
/// How many headers every request gains on its way.
const ADDED_HEADERS: usize = 6;

impl Table {
    /// Applies a route to its request.
    ///
    /// # Errors
    /// 414 if the rewritten target is too long.
    pub(crate) fn upstream_request(&self, route: Route<'_>, mut head: Parts) -> Result<Box<RoutedRequest>, Box<DirectResponse>> {
        let host = RequestHost { name: route.key.host.clone(), port: route.port };
        let authority = authority_of(&head.headers, &host, route.client.is_https);
        let client_headers = route.client_headers(Headers::Map(&head.headers));
        let Some(target) = set_target(&route, &mut head, &authority) else {
            return Err(refused(RouteRefusal::TooLong, Some(route.origin), route.client(), Headers::Map(&head.headers)));
        };
        if let Some(left) = max_forwards(&head.method, Headers::Map(&head.headers)) {
            head.headers.insert(MAX_FORWARDS, left.saturating_sub(1).into());
        }
        let is_reduced = route.uses_cache && matches!(head.method, Method::GET | Method::HEAD);
        let headers = &mut head.headers;
        for name in remove_unforwarded(headers, route.client.is_proxied) {
            if OverrideAction::of(&name, &route.settings.recipe, route.client.is_proxied, is_reduced) == OverrideAction::Remove {
                headers.remove(name);
            }
        }
        route.origin.remove_reserved_headers(route.settings, headers);
        // Growing the map later would copy all of it.
        headers.reserve(ADDED_HEADERS);
        route.client.write_headers(headers, &host);
        headers.entry(X_FORWARDED_HOST).or_insert_with(|| authority.clone());
        // HTTP/2 sends cookies in several lines, and HTTP/1.1 servers read one.
        join_in_place(headers, &COOKIE, b"; ");
        route.access().inspect(|access| access.remove_credentials(headers));
        if is_reduced {
            route.settings.recipe.reduce(headers);
        }
        let accept_encoding = set_accept_encoding(&route, headers);
        let client_etags = if route.policy().is_compressed { restore_etags(&head.method, headers, accept_encoding.as_ref()) } else { None };
        headers.insert(HOST, route.origin.backends.of(route.rule).host.clone().unwrap_or(authority));
        self.own_mark.sign_request(headers, head.version);
        set_surrogate_capability(&route, headers);
        apply(&route.settings.request_headers, headers);
        if let Some(expanded) = &route.expanded {
            expanded.add_to_request(headers);
        }
        let client = route.client();
        Ok(Box::new(RoutedRequest {
            upgrade: route.upgrade.map_or(Upgrade::None, |protocol| request_upgrade(&mut head, protocol, client)),
            origin: route.origin.clone(),
            rule: route.rule,
            policy: route.settings.policy.clone(),
            uses_cache: route.uses_cache,
            key: route.key,
            target,
            client,
            is_by_target: route.is_by_target,
            accept_encoding,
            head,
            client_etags,
            client_headers,
            client_cookies: Vec::new(),
            settings: route.settings.clone(),
            port: route.port,
            mark: self.own_mark.clone(),
        }))
    }
}

/// Sets the upstream target, and returns the public one as an absolute URI. `None` if either is too long.
fn set_target(route: &Route<'_>, head: &mut Parts, authority: &HeaderValue) -> Option<Uri> {
    let mut sent = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    let is_signed = route.settings.signs_urls();
    if is_signed {
        sent = isochrone_auth::signed_url::unsigned(sent.as_str()).try_into().ok()?;
    }
    let parse = |text: &Option<String>| text.as_deref().map_or_else(|| Some(sent.clone()), |text| PathAndQuery::try_from(text).ok());
    let (public, upstream) = (parse(&route.target.normalised)?, parse(&route.target.rewritten)?);
    if route.target.rewritten.is_some() || is_signed {
        head.extensions.remove::<RawTarget>();
    }
    head.uri = Uri::from(upstream);
    let mut parts = http::uri::Parts::default();
    parts.scheme = Some(if route.client.is_https { Scheme::HTTPS } else { Scheme::HTTP });
    parts.authority = Authority::try_from(authority.as_bytes()).ok();
    parts.path_and_query = Some(public);
    Uri::from_parts(parts).ok()
}

/// Tells the origin what this cache can do. A client's own claim would make the origin put ESI tags into a shared response (I2).
fn set_surrogate_capability(route: &Route<'_>, headers: &mut HeaderMap) {
    if route.esi().is_some() {
        headers.insert(SURROGATE_CAPABILITY, HeaderValue::from_static("isochrone=\"Surrogate/1.0 ESI/1.0\""));
    } else if route.uses_cache && route.policy().is_pure_rfc {
        headers.append(SURROGATE_CAPABILITY, HeaderValue::from_static("isochrone=\"Surrogate/1.0\""));
    } else if route.uses_cache {
        headers.remove(SURROGATE_CAPABILITY);
    }
}

/// Requests `identity` where the proxy compresses cached responses itself, or has to read ESI tags. Returns what the client accepts.
fn set_accept_encoding(route: &Route<'_>, headers: &mut HeaderMap) -> Option<HeaderValue> {
    let accepted = join_lines(headers, &ACCEPT_ENCODING, b", ");
    if route.uses_cache && route.policy().is_compressed || route.esi().is_some() {
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    } else if let Some(value) = &accepted {
        headers.insert(ACCEPT_ENCODING, value.clone());
    }
    accepted
}

fn request_upgrade(head: &mut Parts, protocol: HeaderValue, client: IpAddr) -> Upgrade {
    set_upgrade(&mut head.headers, protocol);
    if head.version <= Version::HTTP_11 {
        return Upgrade::Http1;
    }
    head.headers.entry(SEC_WEBSOCKET_KEY).or_insert_with(|| websocket_key(client, &head.uri));
    Upgrade::ExtendedConnect
}

/// The key that HTTP/1.1 requires and HTTP/2 does not have (RFC 6455 section 4.1): 16 bytes in base64. It is not a secret.
fn websocket_key(client: IpAddr, target: &Uri) -> HeaderValue {
    let bits = xxh3_128(format!("{client} {target}").as_bytes());
    // Hexadecimal digits are valid base64. The last character has to end in four zero bits.
    HeaderValue::from_str(&format!("{:021x}A==", bits >> 44)).expect("digits are ASCII")
}

/// The host and port of the client's URL. Usually that is `Host` as it came.
fn authority_of(headers: &HeaderMap, host: &RequestHost, is_https: bool) -> HeaderValue {
    let written = headers.get(HOST).filter(|value| host.is_canonical(value.as_bytes(), is_https));
    written.cloned().unwrap_or_else(|| HeaderValue::from_str(&host.authority(is_https)).expect("a host is ASCII"))
}
