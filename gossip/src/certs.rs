//! Issues certificates for a cluster's CA, daemons and clients.
//!
//! Keys are Ed25519, and serial numbers are 16 bytes with no leading zero, so certificates with the same names have the same length.
//! Handshake packets then have the same size in every run, which keeps a seeded simulation deterministic.
//!
//! Certificates that clients see use ECDSA P-256 instead, whose signatures vary in length by a byte or two. Browsers and Apple's clients do
//! not support Ed25519, either as a certificate's key or in its CA's signature.

use std::fs;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use isochrone_ident::{ClusterName, WallMicros};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PKCS_ED25519, PublicKeyData, SanType, SerialNumber, SignatureAlgorithm, SubjectPublicKeyInfo,
};
use x509_parser::extensions::GeneralName;

use crate::PeerIdentity;

/// The default lifetime of a CA certificate: ten years.
pub const CA_VALIDITY: Duration = Duration::from_secs(10 * 365 * 86_400);
/// The default lifetime of a node or client certificate: one year.
pub const LEAF_VALIDITY: Duration = Duration::from_secs(365 * 86_400);
/// Certificates are backdated by this much, so that daemons whose clocks are behind accept them.
pub const BACKDATED: Duration = Duration::from_secs(86_400);

/// The common name of the intermediate CA for HTTPS certificates.
pub(crate) const SERVER_ISSUER: &str = "issuer of servers";

/// A certificate and its private key, each as PEM text.
#[derive(Clone)]
pub struct CertificatePem {
    /// The certificate.
    pub certificate: String,
    /// Its private key, PKCS #8. A secret.
    pub key: String,
}

impl std::fmt::Debug for CertificatePem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CertificatePem").field("certificate", &self.certificate).finish_non_exhaustive()
    }
}

/// Why a certificate could not be issued. Nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum IssueError {
    /// An invalid name.
    #[error("{0:?} is neither an IP address nor a DNS name")]
    Name(String),
    /// The CA's certificate or key cannot be parsed.
    #[error("cannot parse the CA certificate or key: {0}")]
    Authority(String),
    /// Signing failed.
    #[error("signing failed: {0}")]
    Signing(String),
}

impl CertificatePem {
    /// Whether all clients, including browsers, can verify this CA's signatures.
    #[must_use]
    pub fn is_for_every_client(&self) -> bool {
        KeyPair::from_pem(&self.key).is_ok_and(|key| !key.is_compatible(&PKCS_ED25519))
    }

    /// Writes `<stem>.crt` (mode 0644) and `<stem>.key` (mode 0600) into an existing directory. Each file is written atomically, and
    /// replaces any existing one.
    ///
    /// # Errors
    /// Any I/O error. The key is written first, so a certificate never exists without its key.
    pub fn write(&self, directory: &Path, stem: &str) -> io::Result<()> {
        write_secret(&directory.join(format!("{stem}.key")), self.key.as_bytes())?;
        write_file(&directory.join(format!("{stem}.crt")), self.certificate.as_bytes(), 0o644)
    }
}

/// Atomically writes a file that only its owner can read. After a crash it holds either the old or the new contents.
///
/// # Errors
/// Any I/O error.
pub fn write_secret(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_file(path, bytes, 0o600)
}

/// Writes a temporary file next to `path`, syncs it, and renames it to `path`. The mode is set at creation, so a key is never readable by
/// other users, even briefly.
fn write_file(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let _ = fs::remove_file(&temporary);
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    #[cfg(not(unix))]
    let _ = mode;
    let mut file = options.open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    fs::File::open(path.parent().filter(|directory| !directory.as_os_str().is_empty()).unwrap_or(Path::new(".")))?.sync_all()
}

/// The start and end of the validity period of the first certificate in `pem`, in Unix seconds. `None` if there is no certificate.
#[must_use]
pub fn validity(pem: &[u8]) -> Option<(i64, i64)> {
    crate::tls::validity_of(isochrone_pem::certificates(pem).ok()?.first()?).ok()
}

/// The names and addresses in the first certificate in `pem`, if a cluster has issued it for HTTPS.
#[doc(hidden)]
#[must_use]
pub fn names_issued_by_cluster(pem: &[u8]) -> Option<Vec<String>> {
    let chain = isochrone_pem::certificates(pem).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
    if certificate.issuer().iter_common_name().next()?.as_str().ok()? != SERVER_ISSUER {
        return None;
    }
    let name_of = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(bytes) => {
            let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
            Some(ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()?.to_string())
        }
        _ => None,
    };
    certificate.subject_alternative_name().ok()??.value.general_names.iter().map(name_of).collect()
}

/// Creates a CA for traffic between daemons only. It is valid from [`BACKDATED`] before `now` until `validity` after it.
///
/// # Errors
/// [`IssueError::Signing`] if the system's random number generator fails.
pub fn create_ca(cluster: &ClusterName, now: WallMicros, validity: Duration) -> Result<CertificatePem, IssueError> {
    authority(cluster, &PKCS_ED25519, now, validity)
}

/// Like [`create_ca`], for daemons that also serve clients over TLS.
///
/// # Errors
/// As [`create_ca`].
pub fn create_ca_for_clients(cluster: &ClusterName, now: WallMicros, validity: Duration) -> Result<CertificatePem, IssueError> {
    authority(cluster, &PKCS_ECDSA_P256_SHA256, now, validity)
}

fn authority(
    cluster: &ClusterName,
    algorithm: &'static SignatureAlgorithm,
    now: WallMicros,
    validity: Duration,
) -> Result<CertificatePem, IssueError> {
    let key = new_key(algorithm)?;
    // Each CA gets a unique subject name, so that a verifier finds it in a bundle by name instead of trying every signature.
    let suffix = xxhash_rust::xxh3::xxh3_64(key.public_key_raw()) >> 32;
    let mut params = params(&format!("{cluster} authority {suffix:08x}"), &key, now, validity);
    // Allows one intermediate CA: the issuer that renews certificates.
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let certificate = params.self_signed(&key).map_err(|e| IssueError::Signing(e.to_string()))?;
    Ok(CertificatePem { certificate: certificate.pem(), key: key.serialize_pem() })
}

/// Issues a daemon's certificate, with its identity as SAN URI (M2) and the given DNS names and IP addresses. It is valid for both server
/// and client authentication. If `names` is not empty, the key is ECDSA so that clients can use it too.
///
/// # Errors
/// [`IssueError`].
pub fn issue_node(
    ca: &CertificatePem,
    identity: &PeerIdentity,
    names: &[String],
    now: WallMicros,
    validity: Duration,
) -> Result<CertificatePem, IssueError> {
    let key = new_key(if names.is_empty() { &PKCS_ED25519 } else { &PKCS_ECDSA_P256_SHA256 })?;
    Ok(CertificatePem { certificate: certify_node(ca, identity, names, &key, now, validity)?, key: key.serialize_pem() })
}

/// Like [`issue_node`], for an existing key.
pub(crate) fn certify_node(
    ca: &CertificatePem,
    identity: &PeerIdentity,
    names: &[String],
    key: &impl PublicKeyData,
    now: WallMicros,
    validity: Duration,
) -> Result<String, IssueError> {
    let usages = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    certify(ca, &LeafSubject { subject: identity.node.to_string(), uri: Some(identity.uri()), names, usages: &usages }, key, now, validity)
}

/// Generates the key of an HTTPS server. Returns it as PEM, and its public key as a DER `SubjectPublicKeyInfo`.
///
/// # Errors
/// [`IssueError::Signing`] if the system's random number generator fails.
pub fn new_server_key() -> Result<(String, Vec<u8>), IssueError> {
    let key = new_key(&PKCS_ECDSA_P256_SHA256)?;
    Ok((key.serialize_pem(), key.subject_public_key_info()))
}

/// Issues a certificate for an HTTPS server with this public key. Daemons do not accept it as a peer certificate.
///
/// # Errors
/// [`IssueError`].
pub fn issue_server(
    ca: &CertificatePem,
    names: &[String],
    public_key: &[u8],
    now: WallMicros,
    validity: Duration,
) -> Result<String, IssueError> {
    let key = SubjectPublicKeyInfo::from_der(public_key).map_err(|error| IssueError::Signing(error.to_string()))?;
    certify_server(ca, names, &key, now, validity)
}

pub(crate) fn certify_server(
    ca: &CertificatePem,
    names: &[String],
    key: &impl PublicKeyData,
    now: WallMicros,
    validity: Duration,
) -> Result<String, IssueError> {
    let usages = [ExtendedKeyUsagePurpose::ServerAuth];
    certify(ca, &LeafSubject { subject: "isochrone server".to_owned(), uri: None, names, usages: &usages }, key, now, validity)
}

/// Issues a client certificate with the SAN URI `spiffe://<cluster>/client/<name>`. Daemons do not accept it as a peer certificate.
///
/// # Errors
/// [`IssueError`].
pub fn issue_client(
    ca: &CertificatePem,
    cluster: &ClusterName,
    name: &str,
    now: WallMicros,
    validity: Duration,
) -> Result<CertificatePem, IssueError> {
    let plain = !name.is_empty() && name.len() <= 64 && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    if !plain {
        return Err(IssueError::Name(name.to_owned()));
    }
    let uri = format!("spiffe://{cluster}/client/{name}");
    let usages = [ExtendedKeyUsagePurpose::ClientAuth];
    let key = new_key(&PKCS_ECDSA_P256_SHA256)?;
    let certificate =
        certify(ca, &LeafSubject { subject: name.to_owned(), uri: Some(uri), names: &[], usages: &usages }, &key, now, validity)?;
    Ok(CertificatePem { certificate, key: key.serialize_pem() })
}

/// What distinguishes one leaf certificate from another.
struct LeafSubject<'a> {
    subject: String,
    uri: Option<String>,
    names: &'a [String],
    usages: &'a [ExtendedKeyUsagePurpose],
}

pub(crate) fn signer(ca: &CertificatePem) -> Result<Issuer<'static, KeyPair>, IssueError> {
    let authority = |e: rcgen::Error| IssueError::Authority(e.to_string());
    Issuer::from_ca_cert_pem(&ca.certificate, KeyPair::from_pem(&ca.key).map_err(authority)?).map_err(authority)
}

fn certify(
    ca: &CertificatePem,
    leaf: &LeafSubject<'_>,
    key: &impl PublicKeyData,
    now: WallMicros,
    validity: Duration,
) -> Result<String, IssueError> {
    let issuer = signer(ca)?;
    let mut params = params(&leaf.subject, key, now, validity);
    if let Some(uri) = &leaf.uri {
        params.subject_alt_names.push(SanType::URI(uri.as_str().try_into().map_err(|_| IssueError::Name(uri.clone()))?));
    }
    for name in leaf.names {
        params.subject_alt_names.push(san_of(name)?);
    }
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = leaf.usages.to_vec();
    params.use_authority_key_identifier_extension = true;
    Ok(params.signed_by(key, &issuer).map_err(|e| IssueError::Signing(e.to_string()))?.pem())
}

fn san_of(name: &str) -> Result<SanType, IssueError> {
    if let Ok(ip) = name.parse() {
        return Ok(SanType::IpAddress(ip));
    }
    let is_label =
        |label: &str| !label.is_empty() && label.len() <= 63 && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_');
    let refuse = || IssueError::Name(name.to_owned());
    if name.len() > 253 || !name.split('.').all(is_label) {
        return Err(refuse());
    }
    Ok(SanType::DnsName(name.try_into().map_err(|_| refuse())?))
}

pub(crate) fn new_key(algorithm: &'static SignatureAlgorithm) -> Result<KeyPair, IssueError> {
    KeyPair::generate_for(algorithm).map_err(|e| IssueError::Signing(e.to_string()))
}

/// The parameters that all certificates share.
pub(crate) fn params(subject: &str, key: &impl PublicKeyData, now: WallMicros, validity: Duration) -> CertificateParams {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    // X.509 times are whole seconds, and cannot go beyond the year 9999.
    let seconds = (now.0 / 1_000_000).min(250_000_000_000);
    let mut params = CertificateParams::default();
    params.not_before = epoch + Duration::from_secs(seconds.saturating_sub(BACKDATED.as_secs()));
    params.not_after = epoch + Duration::from_secs(seconds + validity.as_secs().min(3_000_000_000));
    params.serial_number = Some(serial_of(key));
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, subject);
    params.distinguished_name = name;
    params
}

/// A serial number of exactly 16 bytes: a hash of the (random, single-use) public key. The first byte is forced into 0x40 to 0x7f, so that
/// DER encoding neither drops nor adds a byte.
fn serial_of(key: &impl PublicKeyData) -> SerialNumber {
    let mut serial = xxhash_rust::xxh3::xxh3_128(key.der_bytes()).to_be_bytes();
    serial[0] = serial[0] & 0x3f | 0x40;
    SerialNumber::from_slice(&serial)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use isochrone_ident::{NodeId, Region};

    use super::*;
    use crate::tls::certificates_of;

    fn cluster() -> ClusterName {
        ClusterName::new("demo").expect("a name")
    }

    fn identity(node: u128) -> PeerIdentity {
        PeerIdentity { cluster: cluster(), region: Region::new("us-east").expect("a name"), node: NodeId(node) }
    }

    const NOW: WallMicros = WallMicros(1_700_000_000_000_000);

    #[test]
    fn m2_a_node_certificate_carries_its_identity_in_the_san() {
        let ca = create_ca(&cluster(), NOW, CA_VALIDITY).expect("made");
        let names = ["127.0.0.1".to_owned(), "node-1.example".to_owned()];
        let node = issue_node(&ca, &identity(7), &names, NOW, LEAF_VALIDITY).expect("made");
        let der = certificates_of(node.certificate.as_bytes()).expect("reads");
        assert_eq!(PeerIdentity::of_certificate(&der[0]), Ok(identity(7)));
    }

    /// The OIDs of a certificate's signature algorithm and key algorithm.
    fn algorithms(pem: &CertificatePem) -> (String, String) {
        let der = certificates_of(pem.certificate.as_bytes()).expect("reads");
        let (_, parsed) = x509_parser::parse_x509_certificate(&der[0]).expect("parses");
        (parsed.signature_algorithm.algorithm.to_id_string(), parsed.public_key().algorithm.algorithm.to_id_string())
    }

    #[test]
    fn client_facing_certificates_use_ecdsa_and_peer_only_ones_use_ed25519() {
        const ECDSA: (&str, &str) = ("1.2.840.10045.4.3.2", "1.2.840.10045.2.1");
        const ED25519: &str = "1.3.101.112";
        let is = |pem: &CertificatePem, (signature, key): (&str, &str)| assert_eq!(algorithms(pem), (signature.to_owned(), key.to_owned()));
        let (for_clients, for_daemons) =
            (create_ca_for_clients(&cluster(), NOW, CA_VALIDITY).expect("made"), create_ca(&cluster(), NOW, CA_VALIDITY).expect("made"));
        let node = |ca, names: &[String]| issue_node(ca, &identity(7), names, NOW, LEAF_VALIDITY).expect("made");
        let names = ["node-1.example".to_owned()];
        is(&for_clients, ECDSA);
        is(&node(&for_clients, &names), ECDSA);
        is(&issue_client(&for_clients, &cluster(), "alice", NOW, LEAF_VALIDITY).expect("made"), ECDSA);
        is(&for_daemons, (ED25519, ED25519));
        is(&node(&for_daemons, &[]), (ED25519, ED25519));
        is(&node(&for_daemons, &names), (ED25519, ECDSA.1));
        assert!(for_clients.is_for_every_client() && !for_daemons.is_for_every_client());
    }

    #[test]
    fn certificates_of_equal_names_have_equal_length() {
        let ca = create_ca(&cluster(), NOW, CA_VALIDITY).expect("made");
        let length = || issue_node(&ca, &identity(7), &[], NOW, LEAF_VALIDITY).expect("made").certificate.len();
        let first = length();
        assert!((0..20).all(|_| length() == first));
    }

    #[test]
    fn a_client_certificate_names_no_daemon() {
        let ca = create_ca(&cluster(), NOW, CA_VALIDITY).expect("made");
        let client = issue_client(&ca, &cluster(), "alice", NOW, LEAF_VALIDITY).expect("made");
        let der = certificates_of(client.certificate.as_bytes()).expect("reads");
        assert!(PeerIdentity::of_certificate(&der[0]).is_err());
        assert!(issue_client(&ca, &cluster(), "a/b", NOW, LEAF_VALIDITY).is_err());
    }

    #[test]
    fn an_invalid_name_is_refused() {
        let ca = create_ca(&cluster(), NOW, CA_VALIDITY).expect("made");
        for bad in ["", "a b", "a..b", "-é-"] {
            assert!(issue_node(&ca, &identity(7), &[bad.to_owned()], NOW, LEAF_VALIDITY).is_err(), "{bad:?}");
        }
        let not_ca = CertificatePem { certificate: "x".to_owned(), key: "y".to_owned() };
        assert_matches!(issue_node(&not_ca, &identity(7), &[], NOW, LEAF_VALIDITY), Err(IssueError::Authority(_)));
    }

    #[cfg(unix)]
    #[test]
    fn a_written_key_is_readable_by_its_owner_only() {
        use std::os::unix::fs::PermissionsExt;
        let directory = tempfile::tempdir().expect("a directory");
        let ca = create_ca(&cluster(), NOW, CA_VALIDITY).expect("made");
        ca.write(directory.path(), "ca").expect("written");
        ca.write(directory.path(), "ca").expect("written again");
        let mode = |name: &str| fs::metadata(directory.path().join(name)).expect("is there").permissions().mode() & 0o777;
        assert_eq!((mode("ca.key"), mode("ca.crt") & 0o600), (0o600, 0o600));
        assert!(!format!("{ca:?}").contains("PRIVATE"));
    }
}
