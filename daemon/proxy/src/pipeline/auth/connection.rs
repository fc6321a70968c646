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
use crate::route::{ACME_CHALLENGE, Identity, Origin, RequestHead, RoutedRequest};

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
    pub(super) fn https_redirect(&self, origin: &Origin, is_https: bool) -> Option<u16> {
        (origin.redirects_to_https && !is_https).then(|| self.https.get()?.port).flatten()
    }

    pub(super) fn check_connection(
        &self,
        request: &mut RoutedRequest,
        sent: &Parts,
        client_info: &ClientInfo,
        now: WallMicros,
    ) -> Result<(), AuthDenial> {
        let head = RequestHead::of(sent);
        let input = request.access_input(&head);
        if let Some(port) = self.https_redirect(&request.origin, input.is_https) {
            // A client that uses port 80 expects 443, whichever ports a container or a load balancer maps them to.
            let port = if port == 443 || input.port.is_none_or(|own| own == 80) { String::new() } else { format!(":{port}") };
            let location = format!("https://{}{port}{}", input.host, if head.target.starts_with('/') { head.target } else { "/" });
            let redirect = AuthDenial::new(StatusCode::PERMANENT_REDIRECT, "redirect", "this site uses HTTPS").without_warning();
            return Err(HeaderValue::try_from(location)
                .into_iter()
                .fold(redirect, |redirect, location| redirect.with_header(LOCATION, location)));
        }
        let Some((ca, subject_header)) = request.origin.client_certificates() else { return Ok(()) };
        let connection = sent.extensions.get::<VerifiedConnection>().filter(|connection| connection.ca == *ca);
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
        if let Some(name) = subject_header {
            let identity = Identity::new(std::slice::from_ref(name), [Some(certificate.subject.clone().into_bytes())]);
            request.add_identity(&identity.ok_or_else(AuthDenial::unusable_identity)?);
        }
        Ok(())
    }
}
