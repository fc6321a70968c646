//! What a site requires of the connection: HTTPS, and a client certificate. Also the responses to ACME's HTTP-01 challenges.

use std::sync::Arc;

use http::header::{CACHE_CONTROL, CONTENT_TYPE, LOCATION};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode, Version};
use isochrone_ident::WallMicros;
use isochrone_tls::{ClientCertificate, ClusterTls};

use super::{AuthDenial, Authenticator, seconds};
use crate::body::{self, ResponseBody};
use crate::client_info::ClientInfo;
use crate::route::{ACME_CHALLENGE, AccessInput, Identity, Origin};

/// The daemon's HTTPS set-up.
pub(crate) struct HttpsListener {
    /// The listener's port. `None` if the daemon serves no HTTPS.
    pub(crate) port: Option<u16>,
    pub(crate) cluster: Arc<ClusterTls>,
}

/// In a request's extensions: its handshake asked for a client certificate.
#[derive(Debug, Clone)]
pub(crate) struct VerifiedConnection {
    /// The file with the CAs that it accepted.
    pub(crate) ca: Arc<str>,
    pub(crate) certificate: Option<Arc<ClientCertificate>>,
}

/// The connection on which a request has arrived.
#[derive(Clone, Copy)]
pub(in crate::pipeline) struct Connection<'a> {
    pub(in crate::pipeline) client_info: &'a ClientInfo,
    pub(in crate::pipeline) verified: Option<&'a VerifiedConnection>,
    pub(in crate::pipeline) signed_page: Option<&'a SignedPage>,
}

/// In the extensions of an ESI include: its page on the same host had a valid signature for the access rule with this id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::pipeline) struct SignedPage(pub(in crate::pipeline) [u8; 32]);

impl Authenticator {
    /// The response to a CA's request for a challenge that is being validated. It comes before routing, so no rule or site can block it.
    pub(in crate::pipeline) fn challenge_response(&self, head: &Parts) -> Option<Response<ResponseBody>> {
        let proof = self.https.get()?.cluster.http_challenge(head.uri.path().strip_prefix(ACME_CHALLENGE)?)?;
        let mut response = Response::new(body::whole(proof.into()));
        let headers = [(CONTENT_TYPE, "application/octet-stream"), (CACHE_CONTROL, "no-store")];
        response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        Some(response)
    }

    /// The HTTPS port, if a request has to go there.
    fn https_redirect(&self, origin: &Origin, is_https: bool) -> Option<u16> {
        (origin.redirects_to_https && !is_https).then(|| self.https.get()?.port).flatten()
    }

    /// Returns the identity of the client's certificate, if the origin gets it.
    pub(super) fn check_connection(
        &self,
        origin: &Origin,
        input: &AccessInput<'_>,
        Connection { client_info, verified, .. }: Connection<'_>,
        now: WallMicros,
    ) -> Result<Option<Arc<Identity>>, AuthDenial> {
        let head = input.head;
        if let Some(port) = self.https_redirect(origin, input.is_https) {
            // A client that uses port 80 expects 443, whichever ports a container or a load balancer maps them to.
            let port = if port == 443 || input.port.is_none_or(|own| own == 80) { String::new() } else { format!(":{port}") };
            let location = format!("https://{}{port}{}", input.host, if head.target.starts_with('/') { head.target } else { "/" });
            let redirect = AuthDenial::new(StatusCode::PERMANENT_REDIRECT, "redirect", "this site uses HTTPS").without_warning();
            return Err(HeaderValue::from_bytes(location.as_bytes())
                .into_iter()
                .fold(redirect, |redirect, location| redirect.with_header(LOCATION, location)));
        }
        let Some((ca, subject_header)) = origin.client_certificates() else { return Ok(None) };
        let connection = verified.filter(|connection| connection.ca == *ca);
        let is_own_name = client_info.server_name.as_deref().is_some_and(|name| name.eq_ignore_ascii_case(input.host));
        // On a 421, a browser opens a new connection over TCP for this host (RFC 9110 section 15.5.20).
        if connection.is_none() && client_info.is_tls && (client_info.version == Version::HTTP_3 || !is_own_name) {
            let explanation = "this site needs a client certificate, and a TCP connection of its own";
            return Err(AuthDenial::new(StatusCode::MISDIRECTED_REQUEST, "client-certificate", explanation).without_warning());
        }
        let refused = |why: &str| AuthDenial::new(StatusCode::FORBIDDEN, "client-certificate", why);
        let certificate = connection.and_then(|connection| connection.certificate.as_ref());
        let certificate = certificate.ok_or_else(|| refused("this site needs a client certificate"))?;
        if seconds(now).cast_signed() > certificate.not_after {
            return Err(refused("the client certificate has expired"));
        }
        let Some(name) = subject_header else { return Ok(None) };
        if certificate.subject.is_empty() {
            return Err(refused("the client certificate has no subject"));
        }
        let identity = Identity::new(std::slice::from_ref(name), [Some(certificate.subject.clone().into_bytes())]);
        Ok(Some(Arc::new(identity.ok_or_else(AuthDenial::unusable_identity)?)))
    }
}
