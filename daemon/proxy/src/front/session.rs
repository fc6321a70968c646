//! What the requests of one connection have in common.

use std::sync::Arc;

use http::header::HOST;
use http::uri::Authority;
use http::{HeaderValue, Request, Version};
use isochrone_edge::serving::Activity;

use super::FrontServer;
use super::certificates::SiteCertificate;
use super::limits::FrontLimits;
use super::refusal::FrontRefusal;
use crate::visitor::Visitor;

/// One connection of a visitor.
pub(super) struct VisitorConnection {
    pub(super) front: Arc<FrontServer>,
    pub(super) activity: Arc<Activity>,
    /// Who is there. The version is HTTP/1.1, and interim answers go nowhere.
    pub(super) visitor: Visitor,
    /// The certificate that the visitor asked for by name.
    pub(super) certificate: Option<Arc<SiteCertificate>>,
}

impl VisitorConnection {
    /// Whether the connection's certificate is for that host.
    pub(super) fn covers(&self, host: &[u8]) -> bool {
        covers(self.certificate.as_deref(), host)
    }

    /// As [`check`].
    pub(super) fn check<B>(&self, request: &mut Request<B>) -> Result<(), FrontRefusal> {
        check(request, self.certificate.as_deref(), &self.front.limits)
    }
}

fn covers(certificate: Option<&SiteCertificate>, host: &[u8]) -> bool {
    certificate.is_none_or(|certificate| certificate.covers(name_of(host)))
}

/// Looks at the head of a request that takes the long way. From then on `Host` is there where the request names a host at all, and says the same as its target.
pub(super) fn check<B>(request: &mut Request<B>, certificate: Option<&SiteCertificate>, limits: &FrontLimits) -> Result<(), FrontRefusal> {
    if let Some(host) = request.uri().authority().map(host_of) {
        request.headers_mut().insert(HOST, host);
    }
    let fields = request.headers();
    let bytes: usize = fields.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum();
    if fields.len() > limits.fields || bytes > limits.head_bytes {
        return Err(FrontRefusal::HeadTooLarge);
    }
    if isochrone_edge::serving::has_fragment(fields) {
        return Err(FrontRefusal::FRAGMENT);
    }
    let mut hosts = fields.get_all(HOST).iter();
    match (hosts.next(), hosts.next()) {
        (Some(host), None) if covers(certificate, host.as_bytes()) => Ok(()),
        (Some(_), None) => Err(FrontRefusal::Misdirected),
        (None, _) if request.version() == Version::HTTP_10 => Ok(()),
        _ => Err(FrontRefusal::Malformed("a request has exactly one `Host` field")),
    }
}

/// The host and port of a target as a field. Names of users are no part of it.
fn host_of(authority: &Authority) -> HeaderValue {
    let text = authority.as_str();
    let host = text.rsplit_once('@').map_or(text, |(_, host)| host);
    HeaderValue::try_from(host).expect("an authority is printable ASCII")
}

/// The host of a `Host` field, without its port.
fn name_of(host: &[u8]) -> &[u8] {
    let end = if host.first() == Some(&b'[') { host.iter().position(|byte| *byte == b']').map(|at| at + 1) } else { None };
    let end = end.or_else(|| host.iter().position(|byte| *byte == b':'));
    &host[..end.unwrap_or(host.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_what_stands_before_its_port() {
        for (field, host) in
            [("a.example", "a.example"), ("a.example:443", "a.example"), ("[::1]:443", "[::1]"), ("[::1]", "[::1]"), ("", "")]
        {
            assert_eq!(name_of(field.as_bytes()), host.as_bytes(), "{field}");
        }
        let target: Authority = "user@a.example:80".parse().expect("an authority");
        assert_eq!(host_of(&target), "a.example:80");
    }
}
