//! The state that the requests of one client connection share, and the checks that all HTTP versions apply.

use std::sync::{Arc, OnceLock};

use arc_swap::Guard;
use http::header::HOST;
use http::{Extensions, HeaderValue, Request, Uri, Version};
use isochrone_http::activity::Activity;
use isochrone_tls::Certificate;

use super::FrontServer;
use super::limits::FrontLimits;
use super::refusal::FrontRefusal;
use crate::client_info::ClientInfo;
use crate::http1::InvalidRequest;
use crate::message::ConnectionAuth;
use crate::pipeline::VerifiedConnection;

/// One client connection.
pub(super) struct ClientConnection {
    pub(super) front: Arc<FrontServer>,
    pub(super) activity: Arc<Activity>,
    /// The client. Its version is HTTP/1.1 and it drops interim responses; each request overrides both.
    pub(super) client_info: ClientInfo,
    /// The certificate that SNI selected.
    pub(super) certificate: Option<Arc<Certificate>>,
    /// Set if the handshake requested a client certificate.
    pub(super) verified: Option<VerifiedConnection>,
    /// Set by the first request that uses NTLM or Negotiate.
    pub(super) auth: OnceLock<ConnectionAuth>,
}

impl ClientConnection {
    /// Whether the connection's certificate is valid for this `Host`.
    pub(super) fn covers(&self, host: &[u8]) -> bool {
        covers(self.certificate.as_deref(), host)
    }

    /// Calls [`check`] with this connection's certificate and limits.
    pub(super) fn check<B>(&self, request: &mut Request<B>) -> Result<(), FrontRefusal> {
        check(request, self.certificate.as_deref(), &self.front.limits)
    }

    pub(super) fn has_connection_auth(&self) -> bool {
        self.auth.get().is_some()
    }

    /// The `Alt-Svc` of responses. HTTP/3 cannot request a client certificate for some names only.
    pub(super) fn alt_svc(&self) -> Guard<Option<Arc<HeaderValue>>> {
        if self.verified.is_some() { Guard::from_inner(None) } else { self.front.alt_svc.load() }
    }

    /// Gives a request the connection's client certificate. Also marks one that starts connection authentication, and all later ones.
    pub(super) fn add_connection_state(&self, starts_auth: bool, extensions: &mut Extensions) {
        self.verified.iter().for_each(|verified| drop(extensions.insert(verified.clone())));
        if starts_auth || self.has_connection_auth() {
            extensions.insert(self.auth.get_or_init(ConnectionAuth::default).clone());
        }
    }
}

impl Drop for ClientConnection {
    fn drop(&mut self) {
        if let Some(auth) = self.auth.get() {
            auth.0.close();
        }
    }
}

fn covers(certificate: Option<&Certificate>, host: &[u8]) -> bool {
    certificate.is_none_or(|certificate| certificate.covers(without_port(host)))
}

/// Checks a request's size and host. Afterwards the request has a `Host` header if it names a host at all.
///
/// In HTTP/1.1 an absolute target overrides `Host` (RFC 9112 section 3.2.2). In later versions a `Host` that differs from `:authority` is
/// left in place, and routing refuses the request (RFC 9113 section 8.3.1).
pub(super) fn check<B>(request: &mut Request<B>, certificate: Option<&Certificate>, limits: &FrontLimits) -> Result<(), FrontRefusal> {
    if let Some(host) = host_of(request.uri()) {
        let default_port: &[u8] = if request.uri().scheme_str() == Some("http") { b":80" } else { b":443" };
        let agrees = |other: &HeaderValue| is_same_host(other.as_bytes(), host.as_bytes(), default_port);
        if request.version() <= Version::HTTP_11 || request.headers().get_all(HOST).iter().all(agrees) {
            request.headers_mut().insert(HOST, host);
        }
    }
    let headers = request.headers();
    let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum();
    if headers.len() > limits.fields || bytes > limits.head_bytes {
        return Err(InvalidRequest::HeadTooLarge.into());
    }
    if isochrone_http::fragment::has_fragment(headers) {
        return Err(InvalidRequest::Fragment.into());
    }
    let mut hosts = headers.get_all(HOST).iter();
    let is_covered = |host: &HeaderValue| covers(certificate, request.uri().host().map_or(host.as_bytes(), str::as_bytes));
    match (hosts.next(), hosts.next()) {
        (Some(host), None) if is_covered(host) => Ok(()),
        (Some(_), None) => Err(FrontRefusal::Misdirected),
        (None, _) if request.version() == Version::HTTP_10 => Ok(()),
        _ => Err(InvalidRequest::HOST_COUNT.into()),
    }
}

/// The host and port of an absolute target as a `Host` value, without user information.
fn host_of(uri: &Uri) -> Option<HeaderValue> {
    let authority = uri.authority()?.as_str();
    HeaderValue::try_from(authority.rsplit_once('@').map_or(authority, |(_, host)| host)).ok()
}

fn is_same_host(one: &[u8], other: &[u8], default_port: &[u8]) -> bool {
    one.strip_suffix(default_port).unwrap_or(one).eq_ignore_ascii_case(other.strip_suffix(default_port).unwrap_or(other))
}

fn without_port(host: &[u8]) -> &[u8] {
    let end = if host.first() == Some(&b'[') { host.iter().position(|byte| *byte == b']').map(|at| at + 1) } else { None };
    let end = end.or_else(|| host.iter().position(|byte| *byte == b':'));
    &host[..end.unwrap_or(host.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_is_not_part_of_a_host_name() {
        for (header, host) in
            [("a.example", "a.example"), ("a.example:443", "a.example"), ("[::1]:443", "[::1]"), ("[::1]", "[::1]"), ("", "")]
        {
            assert_eq!(without_port(header.as_bytes()), host.as_bytes(), "{header}");
        }
        assert_eq!(host_of(&Uri::from_static("http://user@a.example:80/")).expect("absolute"), "a.example:80");
    }

    #[test]
    fn a_host_that_conflicts_with_the_authority_is_left_for_routing_to_refuse() {
        for (version, sent, expected) in [
            (Version::HTTP_11, Some("b.example"), "a.example"),
            (Version::HTTP_2, None, "a.example"),
            (Version::HTTP_2, Some("A.example:443"), "a.example"),
            (Version::HTTP_2, Some("b.example"), "b.example"),
            (Version::HTTP_3, Some("a.example:8443"), "a.example:8443"),
        ] {
            let mut request = Request::get("https://a.example/").version(version).body(()).expect("a request");
            request.headers_mut().extend(sent.map(|host| (HOST, HeaderValue::from_static(host))));
            assert_eq!(check(&mut request, None, &FrontLimits::default()), Ok(()));
            assert_eq!(request.headers()[HOST], expected, "{version:?} {sent:?}");
        }
    }
}
