//! The response headers that depend on the client: CORS, security headers, `response.set`, and `private` for protected responses.
//! They are added each time a response is served, and never stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::header::{
    ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, CACHE_CONTROL, STRICT_TRANSPORT_SECURITY, VARY,
};
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use isochrone_config::{CorsSpec, RouteSettings};

use super::head::{Headers, RequestHead};
use super::header_templates::ExpandedHeaders;
use super::policy::{Policy, header_changes};
use super::request_id::RequestId;
use crate::planted::PlantedBug;

/// Response headers in either form. Names are in lower case.
pub(crate) trait HeaderSink {
    /// All lines of a header as one value.
    fn joined(&self, name: &str) -> Option<Vec<u8>>;

    fn remove_where(&mut self, is_removed: &dyn Fn(&[u8]) -> bool);

    fn add(&mut self, name: &HeaderName, value: &[u8]);
}

impl HeaderSink for HeaderMap {
    fn joined(&self, name: &str) -> Option<Vec<u8>> {
        Headers::Map(self).joined(name).map(Vec::from)
    }

    fn remove_where(&mut self, is_removed: &dyn Fn(&[u8]) -> bool) {
        while let Some(name) = self.keys().find(|name| is_removed(name.as_str().as_bytes())).cloned() {
            self.remove(name);
        }
    }

    fn add(&mut self, name: &HeaderName, value: &[u8]) {
        if let Ok(value) = HeaderValue::from_bytes(value) {
            self.append(name, value);
        }
    }
}

/// A route's `cors` and `security_headers`.
#[derive(Debug)]
pub(super) struct HeaderRules {
    cors: Option<Arc<CorsSpec>>,
    security: Vec<(HeaderName, Option<HeaderValue>)>,
}

impl HeaderRules {
    /// `None` if the route has neither.
    pub(super) fn new(spec: &RouteSettings, report: &mut impl FnMut(String)) -> Option<Arc<Self>> {
        let security = header_changes(spec.security_headers.as_deref().unwrap_or(&BTreeMap::new()), report);
        (spec.cors.is_some() || !security.is_empty()).then(|| Arc::new(Self { cors: spec.cors.clone(), security }))
    }

    /// The index of the allowed web origin that a request comes from.
    fn allowed_origin(&self, headers: Headers<'_>) -> Option<usize> {
        let (origins, sent) = (&self.cors.as_ref()?.origins, headers.get("origin"));
        origins.iter().position(|origin| origin == "*").or_else(|| origins.iter().position(|origin| Some(origin.as_bytes()) == sent))
    }

    /// For a preflight request: the headers that allow it, or else which setting does not.
    pub(super) fn preflight(&self, head: &RequestHead<'_>) -> Option<Result<HeaderMap, &'static str>> {
        let cors = self.cors.as_ref().filter(|_| head.method == Method::OPTIONS && head.headers.get("origin").is_some())?;
        let method = head.headers.get("access-control-request-method")?;
        let requested: Vec<_> = head.headers.members("access-control-request-headers").filter(|name| !name.is_empty()).collect();
        let is_allowed = |name: &&str| cors.headers.iter().any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(name));
        Some(match () {
            () if self.allowed_origin(head.headers).is_none() => Err("this site does not allow requests from that origin (`cors.origins`)"),
            () if !cors.methods.iter().any(|allowed| allowed == "*" || allowed.as_bytes() == method) => {
                Err("this site does not allow that method from other origins (`cors.methods`)")
            }
            () if !requested.iter().all(is_allowed) => Err("this site does not allow those headers from other origins (`cors.headers`)"),
            () => {
                let mut headers = HeaderMap::new();
                headers.add(&ACCESS_CONTROL_ALLOW_METHODS, method);
                requested.iter().for_each(|name| headers.add(&ACCESS_CONTROL_ALLOW_HEADERS, name.as_bytes()));
                headers.insert(ACCESS_CONTROL_MAX_AGE, cors.max_age.as_secs().into());
                Ok(headers)
            }
        })
    }
}

/// The changes to one client's response.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClientHeaders {
    rules: Option<Arc<HeaderRules>>,
    allowed_origin: Option<usize>,
    is_https: bool,
    is_protected: bool,
    expanded: Option<Arc<ExpandedHeaders>>,
}

impl ClientHeaders {
    pub(super) fn new(
        rules: Option<&Arc<HeaderRules>>,
        expanded: Option<Arc<ExpandedHeaders>>,
        request: Headers<'_>,
        is_https: bool,
        is_protected: bool,
    ) -> Self {
        Self {
            rules: rules.cloned(),
            allowed_origin: rules.and_then(|rules| rules.allowed_origin(request)),
            is_https,
            is_protected,
            expanded,
        }
    }

    pub(crate) fn request_id(&self) -> Option<RequestId> {
        self.expanded.as_ref()?.request_id
    }

    /// Applies `response.set` and `response.remove`. `cache_status` is the value of that placeholder.
    pub(crate) fn apply_settings(&self, policy: &Policy, response: &mut impl HeaderSink, cache_status: &str) {
        if let Some(expanded) = &self.expanded {
            expanded.replace_echoed_id(response);
        }
        if policy.response_fields.is_empty() {
            return;
        }
        response.remove_where(&|name| policy.response_fields.iter().any(|(set, _)| name.eq_ignore_ascii_case(set.as_ref())));
        for (name, value) in &policy.response_fields {
            if let Some(value) = value {
                response.add(name, value.as_bytes());
            }
        }
        if let Some(expanded) = &self.expanded {
            expanded.add_to_response(response, cache_status);
        }
    }

    /// Applies `cors` and `security_headers`.
    pub(crate) fn apply(&self, response: &mut impl HeaderSink) {
        let Some(rules) = &self.rules else { return };
        if let Some(cors) = &rules.cors {
            self.apply_cors(cors, response);
        }
        for (name, value) in rules.security.iter().filter(|(name, _)| self.is_https || name != STRICT_TRANSPORT_SECURITY) {
            if let Some(value) = value.as_ref().filter(|_| response.joined(name.as_str()).is_none()) {
                response.add(name, value.as_bytes());
            }
        }
    }

    /// Marks a protected response as private. It comes after every other change, so that no setting can undo it.
    pub(crate) fn protect(&self, response: &mut impl HeaderSink) {
        if self.is_protected && !PlantedBug::PrivateOverridden.is_planted() {
            make_private(response);
        }
    }

    fn apply_cors(&self, cors: &CorsSpec, response: &mut impl HeaderSink) {
        response.remove_where(&|name| name.get(..15).is_some_and(|start| start.eq_ignore_ascii_case(b"access-control-")));
        let allowed = self.allowed_origin.map(|index| cors.origins[index].as_str());
        if allowed != Some("*") {
            response.add(&VARY, b"origin");
        }
        let Some(allowed) = allowed else { return };
        response.add(&ACCESS_CONTROL_ALLOW_ORIGIN, allowed.as_bytes());
        if cors.credentials {
            response.add(&ACCESS_CONTROL_ALLOW_CREDENTIALS, b"true");
        }
        cors.expose.iter().for_each(|name| response.add(&ACCESS_CONTROL_EXPOSE_HEADERS, name.as_bytes()));
    }
}

/// Keeps caches between this proxy and the client from serving the response to others (I8).
pub(super) fn make_private(response: &mut impl HeaderSink) {
    let (sent, mut value) = (response.joined("cache-control").unwrap_or_default(), Vec::with_capacity(64));
    value.extend_from_slice(b"private");
    for directive in sent.split(|byte| *byte == b',').map(<[u8]>::trim_ascii) {
        let name = directive.split(|byte| *byte == b'=').next().unwrap_or_default();
        let is_dropped = [&b""[..], b"private"].iter().any(|whole| directive.eq_ignore_ascii_case(whole))
            || [&b"public"[..], b"s-maxage"].iter().any(|shared| name.eq_ignore_ascii_case(shared));
        if !is_dropped {
            value.extend_from_slice(b", ");
            value.extend_from_slice(directive);
        }
    }
    response.remove_where(&|name| name.eq_ignore_ascii_case(b"cache-control") || is_targeted(name));
    response.add(&CACHE_CONTROL, &value);
}

/// Whether some caches obey this header in place of `Cache-Control`. Those of RFC 9213 have names such as `CDN-Cache-Control`.
pub(super) fn is_targeted(name: &[u8]) -> bool {
    const OTHERS: [&str; 4] = ["surrogate-control", "edge-control", "x-accel-expires", "x-reverse-proxy-ttl"];
    name.last_chunk::<14>().is_some_and(|end| end.eq_ignore_ascii_case(b"-cache-control"))
        || OTHERS.iter().any(|other| name.eq_ignore_ascii_case(other.as_bytes()))
}

/// Removes the headers that could make a response shareable despite its `Cache-Control`.
pub(crate) fn remove_targeted_headers(response: &mut HeaderMap) {
    response.remove_where(&is_targeted);
}
