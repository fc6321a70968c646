//! `access.forward`. The service gets the headers that Traefik, Caddy and nginx's `auth_request` send.

use bytes::Bytes;
use http::header::{CONTENT_TYPE, LOCATION, RETRY_AFTER, SET_COOKIE, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use isochrone_config::ForwardSpec;
use isochrone_ident::WallMicros;

use super::{AuthDenial, Authenticator, Verdict, identity_of};
use crate::route::{AccessInput, AccessRule, Headers, PartsDigest};

/// The headers of a refusal that the client gets.
const RELAYED: [HeaderName; 5] = [CONTENT_TYPE, LOCATION, RETRY_AFTER, SET_COOKIE, WWW_AUTHENTICATE];

/// Calls `visit` with each header of the request to the service. The daemon's own come last, and replace a client's.
fn for_each_header(spec: &ForwardSpec, input: &AccessInput<'_>, mut visit: impl FnMut(&str, &[u8])) {
    for name in &spec.request_headers {
        let lines: Vec<_> = input.head.headers.values(name).collect();
        if !lines.is_empty() {
            visit(name, &lines.join(if name == "cookie" { &b"; "[..] } else { b", " }));
        }
    }
    let (scheme, default_port) = if input.is_https { ("https", 443) } else { ("http", 80) };
    let host =
        input.port.filter(|port| *port != default_port).map_or_else(|| input.host.to_owned(), |port| format!("{}:{port}", input.host));
    visit("x-forwarded-for", input.client.to_string().as_bytes());
    visit("x-forwarded-proto", scheme.as_bytes());
    visit("x-forwarded-host", host.as_bytes());
    if spec.send_url {
        visit("x-forwarded-method", input.head.method.as_str().as_bytes());
        visit("x-forwarded-uri", input.target.as_bytes());
        visit("x-original-method", input.head.method.as_str().as_bytes());
        visit("x-original-url", format!("{scheme}://{host}{}", input.target).as_bytes());
    }
}

/// Covers everything that the service would get, so a cached verdict is the one for the same request.
pub(super) fn verdict_key(rule: &AccessRule, spec: &ForwardSpec, input: &AccessInput<'_>) -> Option<[u8; 32]> {
    let mut digest = (!spec.ttl.is_zero()).then(|| PartsDigest::new(&rule.id))?;
    for_each_header(spec, input, |name, value| [name.as_bytes(), value].into_iter().for_each(|part| digest.add(Some(part))));
    Some(digest.finish())
}

impl Authenticator {
    /// Also returns the service's `Set-Cookie` lines, with which it renews a session.
    pub(super) async fn verify_by_service(
        &self,
        rule: &AccessRule,
        spec: &ForwardSpec,
        input: &AccessInput<'_>,
        now: WallMicros,
    ) -> Result<(Verdict, Vec<HeaderValue>), AuthDenial> {
        let failed = |cause: &dyn std::fmt::Display| AuthDenial::unavailable(format!("`access.forward`: {cause}"));
        let mut request = Request::get(&spec.url).body(Bytes::new()).map_err(|error| failed(&error))?;
        for_each_header(spec, input, |name, value| {
            request.headers_mut().extend(name.parse::<HeaderName>().ok().zip(HeaderValue::from_bytes(value).ok()))
        });
        let (response, body) = self.client.send(request, spec.ca.clone(), spec.timeout).await.map_err(|error| failed(&error))?.into_parts();
        if response.status.is_success() {
            let values = rule.headers.iter().map(|name| Headers::Map(&response.headers).joined(name.as_str()).map(Vec::from));
            let verdict =
                Verdict { identity: identity_of(rule, values)?, expires: now.plus_millis(spec.ttl.as_millis() as u64), keys: None };
            return Ok((verdict, response.headers.get_all(SET_COOKIE).iter().cloned().collect()));
        }
        if !(300..500).contains(&response.status.as_u16()) || response.status == StatusCode::NOT_MODIFIED {
            return Err(failed(&format!("the service responded with {}", response.status)));
        }
        let is_relayed = |name: &HeaderName| RELAYED.contains(name) && (name != CONTENT_TYPE || !body.is_empty());
        let headers: HeaderMap =
            response.headers.iter().filter(|(name, _)| is_relayed(name)).map(|(name, value)| (name.clone(), value.clone())).collect();
        Err(AuthDenial::relayed(response.status, headers, body))
    }
}
