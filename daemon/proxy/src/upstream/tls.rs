//! TLS towards upstreams: verified unless the settings say otherwise.

use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use arc_swap::ArcSwap;
use isochrone_config::TransferSpec;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{CertificateError, ClientConfig};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::Io;
use super::verifier::{TrustedCertificates, UpstreamVerifier};

const HTTP2: &[u8] = b"h2";
const HTTP1: &[u8] = b"http/1.1";

/// An origin's TLS configuration. Its files are reloaded when they change; if they are unusable, the last good version stays.
pub(super) struct UpstreamTlsFiles {
    transfer: TransferSpec,
    loaded: ArcSwap<LoadedTls>,
}

struct LoadedTls {
    tls: Result<Arc<TlsDialer>, String>,
    /// Detects changes to the files.
    stamps: Vec<Option<(u64, u64, i64, i64)>>,
}

impl UpstreamTlsFiles {
    pub(super) fn new(transfer: &TransferSpec) -> Self {
        let loaded = LoadedTls { stamps: stamps(transfer), tls: TlsDialer::new(transfer).map(Arc::new) };
        Self { transfer: transfer.clone(), loaded: ArcSwap::from_pointee(loaded) }
    }

    /// # Errors
    /// Which file cannot be used, and why.
    pub(super) fn load(&self) -> Result<Arc<TlsDialer>, String> {
        self.loaded.load().tls.clone()
    }

    /// Reads the files if they have changed.
    pub(super) fn refresh(&self) {
        let (old, stamps) = (self.loaded.load_full(), stamps(&self.transfer));
        if old.stamps == stamps {
            return;
        }
        let tls = match (TlsDialer::new(&self.transfer), &old.tls) {
            (Ok(tls), _) => Ok(Arc::new(tls)),
            (Err(fault), Ok(old)) => {
                tracing::warn!(%fault, "cannot load the changed TLS files for upstreams; keeping the previous ones");
                Ok(Arc::clone(old))
            }
            (Err(fault), Err(_)) => Err(fault),
        };
        self.loaded.store(Arc::new(LoadedTls { tls, stamps }));
    }
}

/// The identity, length and modification time of each configured file.
fn stamps(transfer: &TransferSpec) -> Vec<Option<(u64, u64, i64, i64)>> {
    let pair = transfer.client_certificate.iter().flat_map(|(certificate, key)| [certificate, key]);
    let stamp = |file: &String| {
        let metadata = fs::metadata(file).ok()?;
        Some((metadata.ino(), metadata.size(), metadata.mtime(), metadata.mtime_nsec()))
    };
    transfer.ca.iter().chain(pair).map(stamp).collect()
}

/// The TLS connectors of one origin.
pub(super) struct TlsDialer {
    /// Offers every protocol that the settings allow.
    any: TlsConnector,
    /// Offers only HTTP/1.1, for upgrades and connection authentication.
    http1: TlsConnector,
}

impl TlsDialer {
    /// # Errors
    /// Which file cannot be used, and why.
    pub(super) fn new(transfer: &TransferSpec) -> Result<Self, String> {
        let provider = isochrone_crypto::provider();
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| format!("TLS cannot be used: {error}"))?;
        let verifier = Arc::new(UpstreamVerifier { trusted: trusted(transfer)?, algorithms: provider.signature_verification_algorithms });
        let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = match &transfer.client_certificate {
            None => builder.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = certificates(certificate)?;
                let key_der = isochrone_pem::private_key(&read(key)?).map_err(|fault| format!("{key}: {fault}"))?;
                builder.with_client_auth_cert(chain, key_der).map_err(|error| format!("{certificate} and {key} do not match: {error}"))?
            }
        };
        config.alpn_protocols = vec![HTTP1.to_vec()];
        let http1 = TlsConnector::from(Arc::new(config.clone()));
        if transfer.http2 {
            config.alpn_protocols.insert(0, HTTP2.to_vec());
        }
        Ok(Self { any: TlsConnector::from(Arc::new(config)), http1 })
    }

    /// Runs the TLS handshake and verifies `name`. Also returns whether HTTP/2 was negotiated.
    pub(super) async fn connect(&self, io: Box<dyn Io>, name: &str, needs_http1: bool) -> Result<(TlsStream<Box<dyn Io>>, bool), String> {
        let name = ServerName::try_from(name.to_owned()).map_err(|_| format!("{name:?} is not a valid TLS server name"))?;
        let connector = if needs_http1 { &self.http1 } else { &self.any };
        let stream = connector.connect(name, io).await.map_err(|error| handshake_error(&error))?;
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(HTTP2);
        Ok((stream, is_http2))
    }
}

/// The certificates to verify against, or `None` if verification is off.
fn trusted(transfer: &TransferSpec) -> Result<Option<Arc<TrustedCertificates>>, String> {
    if transfer.insecure {
        return Ok(None);
    }
    let Some(file) = &transfer.ca else { return system_roots().map(Some) };
    let mut trusted = TrustedCertificates::empty();
    for certificate in certificates(file)? {
        trusted.add(certificate).map_err(|error| format!("{file} has an unusable CA certificate: {error}"))?;
    }
    Ok(Some(Arc::new(trusted)))
}

fn handshake_error(error: &io::Error) -> String {
    let advice = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::Other(_))) => {
            "; set `tls.ca` to a file with the upstream's CA, or with its own certificate if that is self-signed or of version 1"
        }
        _ => "",
    };
    format!("TLS: {error}{advice}")
}

fn certificates(file: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    isochrone_pem::certificates(&read(file)?).map_err(|fault| format!("{file}: {fault}"))
}

fn read(file: &str) -> Result<Vec<u8>, String> {
    std::fs::read(file).map_err(|error| format!("{file} cannot be read: {error}"))
}

/// Loaded once, because that takes milliseconds and they rarely change.
fn system_roots() -> Result<Arc<TrustedCertificates>, String> {
    static ROOTS: OnceLock<Arc<TrustedCertificates>> = OnceLock::new();
    let roots = ROOTS.get_or_init(|| {
        let mut roots = TrustedCertificates::empty();
        for certificate in rustls_native_certs::load_native_certs().certs {
            // One unusable certificate does not spoil the others.
            let _ = roots.add(certificate);
        }
        Arc::new(roots)
    });
    if roots.is_empty() { Err("the system has no CA certificates; set `ca` to a file with some".to_owned()) } else { Ok(Arc::clone(roots)) }
}
