//! Verification of client certificates.

use std::path::Path;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use crate::{TlsError, subject};

/// The CAs that verify a site's clients. A handshake without a certificate succeeds, so that the client can get an HTTP response that
/// says what it lacks. A handshake with an invalid one fails.
#[derive(Debug)]
pub struct ClientCa {
    pub(crate) verifier: Arc<dyn ClientCertVerifier>,
}

impl ClientCa {
    /// Reads a bundle in PEM format.
    ///
    /// # Errors
    /// [`TlsError::File`] if it cannot be read or has no CA.
    pub fn read(path: &Path) -> Result<Self, TlsError> {
        let unusable = |reason: &dyn std::fmt::Display| TlsError::File { path: path.to_owned(), reason: reason.to_string() };
        let (file, mut roots) = (std::fs::read(path).map_err(|error| unusable(&error))?, RootCertStore::empty());
        roots.add_parsable_certificates(isochrone_pem::certificates(&file).map_err(|fault| unusable(&fault))?);
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), isochrone_crypto::provider()).allow_unauthenticated();
        Ok(Self { verifier: builder.build().map_err(|error| unusable(&error))? })
    }
}

/// A client certificate that a handshake has verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientCertificate {
    /// Its subject, such as `O=Shop, CN=alice`.
    pub subject: String,
    /// The end of its validity, in seconds since 1970. A connection can outlast it.
    pub not_after: i64,
}

impl ClientCertificate {
    /// `None` if the certificate cannot be parsed.
    #[must_use]
    pub fn of(certificate: &CertificateDer<'_>) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        Some(Self { subject: subject::to_text(parsed.subject()), not_after: parsed.validity().not_after.timestamp() })
    }
}
