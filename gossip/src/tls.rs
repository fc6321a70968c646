//! TLS for the mesh (rules M2, M4): mutual TLS 1.3, verified against the cluster's CAs. Certificates are read from files and reloaded live.
//!
//! Host names in certificates are not checked against addresses. A peer is identified by its SAN URI (M2), which the CA has signed,
//! regardless of its address. The TLS handshake verifies the chain, and [`crate::PeerIdentity`] is checked right after it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use isochrone_ident::WallMicros;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::CryptoProvider;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{DigitallySignedStruct, RootCertStore, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};

use crate::wire::VERSIONS;
use crate::{InvalidIdentity, PeerIdentity, WallClock};

/// The source of a daemon's certificate, key and CA bundle.
#[derive(Clone, Debug)]
pub enum Credentials {
    /// PEM files, read again at each reload and watched for changes.
    Files {
        /// The daemon's certificate, and intermediates after it if there are any.
        certificate: PathBuf,
        /// Its private key.
        key: PathBuf,
        /// The CA bundle. It holds several CAs during a rotation (M4).
        authorities: PathBuf,
    },
    /// PEM texts in memory, for simulations and tests.
    Memory {
        /// The daemon's certificate and key.
        own: crate::certs::CertificatePem,
        /// The CA bundle.
        authorities: String,
    },
}

/// Why certificates are unusable. Any that were in use before stay in use (M4).
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("{path}: {error}")]
    File {
        /// The file.
        path: String,
        /// The I/O error.
        error: String,
    },
    /// PEM text does not contain the expected item.
    #[error("{what}: {error}")]
    Pem {
        /// What was expected.
        what: &'static str,
        /// What is wrong.
        error: String,
    },
    /// The certificate does not identify a daemon.
    #[error("this daemon's certificate is invalid: {0}")]
    Identity(#[from] InvalidIdentity),
    /// The certificate belongs to another daemon.
    #[error("the certificate is for {found}, but this daemon is {expected}")]
    WrongIdentity {
        /// The identity in the certificate.
        found: String,
        /// This daemon's identity.
        expected: String,
    },
    /// The key does not match the certificate, or its type is unsupported.
    #[error("the private key does not match the certificate or is unsupported: {0}")]
    Key(String),
    /// This daemon's certificate does not verify against the CA bundle at this time, so peers would refuse it too.
    #[error("invalid peer certificate: {0}")]
    Chain(String),
}

/// A loaded and validated set of certificates, ready for new connections.
#[derive(Clone)]
pub(crate) struct TlsMaterial {
    pub(crate) server: Arc<QuicServerConfig>,
    pub(crate) client: Arc<QuicClientConfig>,
    /// When this daemon's certificate becomes valid, in Unix seconds.
    pub(crate) begins_at: i64,
    /// When it expires, in Unix seconds.
    pub(crate) expires_at: i64,
    /// A hash of the PEM texts, to detect changes.
    pub(crate) fingerprint: u128,
}

impl std::fmt::Debug for TlsMaterial {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Material").field("expires_at", &self.expires_at).finish_non_exhaustive()
    }
}

/// The PEM texts from which a [`TlsMaterial`] is built.
pub(crate) struct CredentialTexts {
    pub(crate) certificate: Vec<u8>,
    pub(crate) key: Vec<u8>,
    pub(crate) authorities: Vec<u8>,
}

impl CredentialTexts {
    /// Validates the texts and builds the TLS configurations.
    pub(crate) fn load(self, me: &PeerIdentity, wall: &WallClock) -> Result<TlsMaterial, TlsError> {
        let chain = certificates_of(&self.certificate)?;
        check_identity(&chain, me)?;
        let roots = roots_of(&self.authorities)?;
        let provider = isochrone_crypto::provider();
        check_chain(&chain, &roots, &provider, wall())?;
        let (begins_at, expires_at) = validity_of(&chain[0])?;
        let key = isochrone_pem::private_key(&self.key).map_err(|e| TlsError::Pem { what: "private key", error: e.to_string() })?;
        let clock = Arc::new(RustlsClock(wall.clone()));
        let server = server_config(&provider, &clock, roots.clone(), chain.clone(), key.clone_key())?;
        let client = client_config(&provider, &clock, roots, chain, key)?;
        let mut all = self.certificate;
        all.extend_from_slice(&self.key);
        all.extend_from_slice(&self.authorities);
        Ok(TlsMaterial { server, client, begins_at, expires_at, fingerprint: xxhash_rust::xxh3::xxh3_128(&all) })
    }
}

impl Credentials {
    pub(crate) fn read(&self) -> Result<CredentialTexts, TlsError> {
        let file =
            |path: &PathBuf| std::fs::read(path).map_err(|e| TlsError::File { path: path.display().to_string(), error: e.to_string() });
        match self {
            Self::Files { certificate, key, authorities } => {
                Ok(CredentialTexts { certificate: file(certificate)?, key: file(key)?, authorities: file(authorities)? })
            }
            Self::Memory { own, authorities } => Ok(CredentialTexts {
                certificate: own.certificate.clone().into_bytes(),
                key: own.key.clone().into_bytes(),
                authorities: authorities.clone().into_bytes(),
            }),
        }
    }

    /// Reads the credentials. Fails unless all of them are valid for `me` at the current time.
    pub(crate) fn load(&self, me: &PeerIdentity, wall: &WallClock) -> Result<TlsMaterial, TlsError> {
        self.read()?.load(me, wall).map_err(|error| match (error, self) {
            (TlsError::Chain(reason), Self::Files { certificate, .. }) => TlsError::Chain(format!("{}: {reason}", certificate.display())),
            (error, _) => error,
        })
    }

    /// Checks that a daemon with this identity could start with these credentials at the current time.
    ///
    /// # Errors
    /// [`TlsError`]: what is wrong with them.
    pub fn check(&self, me: &PeerIdentity, wall: &WallClock) -> Result<(), TlsError> {
        self.load(me, wall).map(drop)
    }

    /// The files to watch.
    pub(crate) fn files(&self) -> Vec<PathBuf> {
        match self {
            Self::Files { certificate, key, authorities } => vec![certificate.clone(), key.clone(), authorities.clone()],
            Self::Memory { .. } => Vec::new(),
        }
    }
}

/// Parses the certificates in a PEM text. Fails if there is none.
pub(crate) fn certificates_of(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    isochrone_pem::certificates(pem).map_err(|fault| TlsError::Pem { what: "certificate", error: fault.to_string() })
}

fn roots_of(pem: &[u8]) -> Result<Arc<RootCertStore>, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in certificates_of(pem)? {
        roots.add(authority).map_err(|e| TlsError::Pem { what: "CA certificate", error: e.to_string() })?;
    }
    Ok(Arc::new(roots))
}

fn check_identity(chain: &[CertificateDer<'_>], me: &PeerIdentity) -> Result<(), TlsError> {
    let found = PeerIdentity::of_certificate(&chain[0])?;
    if found == *me {
        return Ok(());
    }
    Err(TlsError::WrongIdentity { found: found.uri(), expected: me.uri() })
}

fn check_chain(chain: &[CertificateDer<'_>], roots: &RootCertStore, provider: &CryptoProvider, now: WallMicros) -> Result<(), TlsError> {
    let refused = |error: rustls::Error| {
        let outdated = chain.iter().find_map(|certificate| validity_fault(certificate, now));
        TlsError::Chain(outdated.unwrap_or_else(|| format!("it does not verify against the CAs in `peer.ca`: {error}")))
    };
    let certificate = ParsedCertificate::try_from(&chain[0]).map_err(refused)?;
    let algorithms = provider.signature_verification_algorithms.all;
    verify_server_cert_signed_by_trust_anchor(&certificate, roots, &chain[1..], unix_time(now), algorithms).map_err(refused)
}

/// Why a certificate is not valid at `now`, with readable dates. The errors of rustls have Unix times.
fn validity_fault(certificate: &CertificateDer<'_>, now: WallMicros) -> Option<String> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let (begins, ends) = (parsed.validity().not_before, parsed.validity().not_after);
    let now = x509_parser::time::ASN1Time::from_timestamp(i64::try_from(now.0 / 1_000_000).ok()?).ok()?;
    if now > ends {
        return Some(format!(
            "it expired on {ends}, and the clock says {now}. Issue a new one for the same node with \
             `isochrone certs node --force` (or `--node ID` in another directory), and keep the data"
        ));
    }
    (now < begins).then(|| format!("it is not valid before {begins}, and the clock says {now}. Check this machine's clock"))
}

pub(crate) fn validity_of(certificate: &CertificateDer<'_>) -> Result<(i64, i64), TlsError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(|_| TlsError::Identity(InvalidIdentity::Certificate))?;
    let validity = parsed.validity();
    Ok((validity.not_before.timestamp(), validity.not_after.timestamp()))
}

fn unix_time(wall: WallMicros) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_micros(wall.0))
}

/// Lets rustls see the daemon's own wall clock, which a simulation sets.
struct RustlsClock(WallClock);

impl std::fmt::Debug for RustlsClock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RustlsClock")
    }
}

impl rustls::time_provider::TimeProvider for RustlsClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time((self.0)()))
    }
}

fn alpn_protocols() -> Vec<Vec<u8>> {
    VERSIONS.iter().map(|version| version.alpn()).collect()
}

fn server_config(
    provider: &Arc<CryptoProvider>,
    clock: &Arc<RustlsClock>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<QuicServerConfig>, TlsError> {
    let failed = |e: &dyn std::fmt::Display| TlsError::Key(e.to_string());
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone()).build().map_err(|e| failed(&e))?;
    let mut config = rustls::ServerConfig::builder_with_details(provider.clone(), clock.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| failed(&e))?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|e| failed(&e))?;
    config.alpn_protocols = alpn_protocols();
    // No resumption and no 0-RTT: both would admit a peer without verifying its certificate again, and tickets vary in length.
    config.send_tls13_tickets = 0;
    Ok(Arc::new(QuicServerConfig::try_from(config).map_err(|e| failed(&e))?))
}

fn client_config(
    provider: &Arc<CryptoProvider>,
    clock: &Arc<RustlsClock>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<QuicClientConfig>, TlsError> {
    let failed = |e: &dyn std::fmt::Display| TlsError::Key(e.to_string());
    let mut config = rustls::ClientConfig::builder_with_details(provider.clone(), clock.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| failed(&e))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ChainVerifier { roots, provider: provider.clone() }))
        .with_client_auth_cert(chain, key)
        .map_err(|e| failed(&e))?;
    config.alpn_protocols = alpn_protocols();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(QuicClientConfig::try_from(config).map_err(|e| failed(&e))?))
}

/// Verifies a server's chain as rustls does, but not its name. The module documentation explains why.
#[derive(Debug)]
struct ChainVerifier {
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for ChainVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&certificate, &self.roots, intermediates, now, algorithms)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use isochrone_ident::{ClusterName, NodeId, Region};

    use super::*;
    use crate::certs::{self, CA_VALIDITY, CertificatePem, LEAF_VALIDITY};

    const NOW: WallMicros = WallMicros(1_700_000_000_000_000);

    fn wall() -> WallClock {
        Arc::new(|| NOW)
    }

    fn me() -> PeerIdentity {
        PeerIdentity {
            cluster: ClusterName::new("demo").expect("a name"),
            region: Region::new("us-east").expect("a name"),
            node: NodeId(1),
        }
    }

    fn authority() -> CertificatePem {
        certs::create_ca(&me().cluster, NOW, CA_VALIDITY).expect("made")
    }

    fn own(ca: &CertificatePem) -> CertificatePem {
        certs::issue_node(ca, &me(), &[], NOW, LEAF_VALIDITY).expect("made")
    }

    fn load(own: CertificatePem, authorities: String) -> Result<TlsMaterial, TlsError> {
        Credentials::Memory { own, authorities }.load(&me(), &wall())
    }

    #[test]
    fn m4_a_bundle_may_hold_several_cas() {
        let (old, new) = (authority(), authority());
        let bundle = format!("{}{}", old.certificate, new.certificate);
        for ca in [&old, &new] {
            let material = load(own(ca), bundle.clone()).expect("good");
            assert_eq!(material.expires_at, 1_700_000_000 + 365 * 86_400);
        }
    }

    #[test]
    fn a_client_facing_certificate_is_also_valid_between_daemons() {
        let names = ["node-1.example".to_owned()];
        for ca in [authority(), certs::create_ca_for_clients(&me().cluster, NOW, CA_VALIDITY).expect("made")] {
            let own = certs::issue_node(&ca, &me(), &names, NOW, LEAF_VALIDITY).expect("made");
            load(own, ca.certificate).expect("good");
        }
    }

    #[test]
    fn a_certificate_from_an_untrusted_ca_is_not_loaded() {
        let (ours, other) = (authority(), authority());
        assert_matches!(load(own(&ours), other.certificate), Err(TlsError::Chain(_)));
    }

    #[test]
    fn an_expired_certificate_is_not_loaded() {
        let ca = authority();
        let long_ago = WallMicros(NOW.0 - 800 * 86_400_000_000);
        let expired = certs::issue_node(&ca, &me(), &[], long_ago, LEAF_VALIDITY).expect("made");
        assert_matches!(load(expired, ca.certificate), Err(TlsError::Chain(_)));
    }

    #[test]
    fn another_daemons_certificate_is_not_loaded() {
        let ca = authority();
        let other = PeerIdentity { node: NodeId(2), ..me() };
        let other = certs::issue_node(&ca, &other, &[], NOW, LEAF_VALIDITY).expect("made");
        assert_matches!(load(other, ca.certificate), Err(TlsError::WrongIdentity { .. }));
    }

    #[test]
    fn a_key_that_is_not_the_certificates_is_not_loaded() {
        let ca = authority();
        let mixed = CertificatePem { certificate: own(&ca).certificate, key: own(&ca).key };
        assert_matches!(load(mixed, ca.certificate), Err(TlsError::Key(_)));
    }

    #[test]
    fn garbage_in_any_file_is_not_loaded() {
        let ca = authority();
        let good = own(&ca);
        let bad_certificate = CertificatePem { certificate: "garbage".to_owned(), key: good.key.clone() };
        let bad_key = CertificatePem { certificate: good.certificate.clone(), key: "garbage".to_owned() };
        assert_matches!(load(bad_certificate, ca.certificate.clone()), Err(TlsError::Pem { .. }));
        assert_matches!(load(bad_key, ca.certificate), Err(TlsError::Pem { .. }));
        assert_matches!(load(good, "garbage".to_owned()), Err(TlsError::Pem { .. }));
    }
}
