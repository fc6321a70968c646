//! TLS towards upstreams: verified unless the settings say otherwise.

use std::os::unix::fs::MetadataExt;
use std::sync::{Arc, OnceLock};
use std::{fmt, fs};

use arc_swap::ArcSwap;
use isochrone_config::TransferSpec;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::Io;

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
        let provider = Arc::new(ring::default_provider());
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| format!("TLS cannot be used: {error}"))?;
        let verifier = verifier(transfer, provider)?;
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
        let stream = connector.connect(name, io).await.map_err(|error| format!("TLS: {error}"))?;
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(HTTP2);
        Ok((stream, is_http2))
    }
}

fn verifier(transfer: &TransferSpec, provider: Arc<CryptoProvider>) -> Result<Arc<dyn ServerCertVerifier>, String> {
    if transfer.insecure {
        return Ok(Arc::new(AnyCertificate(provider)));
    }
    let roots = match &transfer.ca {
        None => system_roots()?,
        Some(file) => {
            let mut roots = RootCertStore::empty();
            for certificate in certificates(file)? {
                roots.add(certificate).map_err(|error| format!("{file} has an unusable CA certificate: {error}"))?;
            }
            Arc::new(roots)
        }
    };
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider).build();
    Ok(verifier.map_err(|error| format!("TLS cannot be used: {error}"))?)
}

fn certificates(file: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    isochrone_pem::certificates(&read(file)?).map_err(|fault| format!("{file}: {fault}"))
}

fn read(file: &str) -> Result<Vec<u8>, String> {
    std::fs::read(file).map_err(|error| format!("{file} cannot be read: {error}"))
}

/// Loaded once, because that takes milliseconds and they rarely change.
fn system_roots() -> Result<Arc<RootCertStore>, String> {
    static ROOTS: OnceLock<Arc<RootCertStore>> = OnceLock::new();
    let roots = ROOTS.get_or_init(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    });
    if roots.is_empty() { Err("the system has no CA certificates; set `ca` to a file with some".to_owned()) } else { Ok(Arc::clone(roots)) }
}

/// Accepts any certificate, for `insecure`. The server must still prove that it holds the key.
struct AnyCertificate(Arc<CryptoProvider>);

impl fmt::Debug for AnyCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AnyCertificate")
    }
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.0.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.0.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
