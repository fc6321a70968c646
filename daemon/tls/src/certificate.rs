//! One certificate chain with its key.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

/// Why a chain and a key cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The first certificate is missing or invalid.
    #[error("{0}")]
    Chain(String),
    /// The key does not match, or is of an unsupported type.
    #[error(transparent)]
    Key(#[from] rustls::Error),
}

/// A certificate chain with its key.
#[derive(Debug)]
pub struct Certificate {
    /// The hosts that it covers, in lower case. `*.` stands for exactly one label.
    pub names: Vec<Box<str>>,
    /// Its serial number, in hexadecimal.
    pub serial: Box<str>,
    /// The start of its validity, in seconds since 1970.
    pub not_before: i64,
    /// The end of its validity.
    pub not_after: i64,
    /// The chain and the key.
    pub key: Arc<CertifiedKey>,
}

impl Certificate {
    /// Parses a chain, and checks that the key belongs to it.
    ///
    /// # Errors
    /// [`CertificateError`].
    pub fn new(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> Result<Self, CertificateError> {
        let leaf = chain.first().ok_or_else(|| CertificateError::Chain("it has no certificate".to_owned()))?;
        let (_, leaf) = X509Certificate::from_der(leaf).map_err(|error| CertificateError::Chain(error.to_string()))?;
        let (names, not_before, not_after) =
            (names_in(&leaf), leaf.validity().not_before.timestamp(), leaf.validity().not_after.timestamp());
        let serial = format!("{:x}", leaf.serial).into();
        Ok(Self { names, serial, not_before, not_after, key: Arc::new(CertifiedKey::from_der(chain, key, &isochrone_crypto::provider())?) })
    }

    /// The same for a chain in PEM format.
    ///
    /// # Errors
    /// [`CertificateError`].
    pub fn from_pem(chain: &str, key: PrivateKeyDer<'static>) -> Result<Self, CertificateError> {
        Self::new(isochrone_pem::certificates(chain.as_bytes()).map_err(|fault| CertificateError::Chain(fault.to_string()))?, key)
    }

    /// Whether `now` is within its validity.
    #[must_use]
    pub fn is_valid_at(&self, now: UnixTime) -> bool {
        (self.not_before..=self.not_after).contains(&now.as_secs().cast_signed())
    }

    /// Whether it covers this host: a name, or an IP address as written in a URL.
    #[must_use]
    pub fn covers(&self, host: &[u8]) -> bool {
        let host = host.strip_suffix(b".").unwrap_or(host);
        let parent = host.iter().position(|byte| *byte == b'.').map_or(&[][..], |dot| &host[dot..]);
        self.names.iter().any(|name| match name.strip_prefix('*') {
            Some(suffix) => parent.eq_ignore_ascii_case(suffix.as_bytes()),
            None => host.eq_ignore_ascii_case(name.as_bytes()),
        })
    }
}

fn names_in(certificate: &X509Certificate<'_>) -> Vec<Box<str>> {
    let names = certificate.subject_alternative_name().ok().flatten().into_iter().flat_map(|names| &names.value.general_names);
    let host = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some(name.to_ascii_lowercase().into()),
        GeneralName::IPAddress(bytes) => match (<[u8; 4]>::try_from(*bytes), <[u8; 16]>::try_from(*bytes)) {
            (Ok(bytes), _) => Some(IpAddr::from(bytes).to_string().into()),
            (_, Ok(bytes)) => Some(format!("[{}]", IpAddr::from(bytes)).into()),
            _ => None,
        },
        _ => None,
    };
    names.filter_map(host).collect()
}
