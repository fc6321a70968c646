//! A listener's certificates: selected by SNI, and reloaded when their files change.

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use isochrone_edge::TlsError;
use isochrone_edge::serving::{Written, read_pair, written_at};
use isochrone_ident::lock;
use metrics::{counter, gauge};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;

/// Where certificates are stored, in PEM format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertificateSource {
    /// A chain and its key.
    Pair {
        /// The chain, leaf certificate first.
        certificate: PathBuf,
        /// The key.
        key: PathBuf,
    },
    /// Every `*.crt` or `*.pem` chain in a directory that has a `.key` file of the same name.
    Folder(PathBuf),
}

/// One certificate with its key.
#[derive(Debug)]
pub(super) struct SiteCertificate {
    /// The hosts that it covers, in lower case. `*.` stands for exactly one label.
    names: Vec<Box<str>>,
    /// The chain's file, which identifies the certificate.
    file: PathBuf,
    key: Arc<CertifiedKey>,
}

impl SiteCertificate {
    fn read(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let (chain, secret) = read_pair(certificate, key)?;
        let unusable = |reason: String| TlsError::File { path: certificate.to_owned(), reason };
        let (_, own) = X509Certificate::from_der(&chain[0]).map_err(|error| unusable(error.to_string()))?;
        let names = names_in(&own);
        if names.is_empty() {
            return Err(unusable("has no host name or IP address among its subject alternative names".to_owned()));
        }
        gauge!("isochrone_proxy_tls_not_after_seconds", "name" => names[0].to_string()).set(own.validity().not_after.timestamp() as f64);
        let pair = |reason| TlsError::Pair { certificate: certificate.to_owned(), key: key.to_owned(), reason };
        let key = CertifiedKey::from_der(chain, secret, &ring::default_provider()).map_err(pair)?;
        Ok(Self { names, file: certificate.to_owned(), key: Arc::new(key) })
    }

    /// Whether it covers this host: a name, or an IP address as written in a URL.
    pub(super) fn covers(&self, host: &[u8]) -> bool {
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

/// The active certificates.
#[derive(Debug, Default)]
struct ActiveCertificates {
    all: Vec<Arc<SiteCertificate>>,
    /// By name. A host has several if it has keys of several types.
    by_name: HashMap<Box<str>, Vec<Arc<SiteCertificate>>>,
}

impl ActiveCertificates {
    fn new(all: Vec<Arc<SiteCertificate>>) -> Self {
        let mut by_name: HashMap<Box<str>, Vec<Arc<SiteCertificate>>> = HashMap::new();
        for certificate in &all {
            for name in &certificate.names {
                by_name.entry(name.clone()).or_default().push(Arc::clone(certificate));
            }
        }
        Self { all, by_name }
    }

    /// The certificates for a name: exact matches, or else wildcards.
    fn of(&self, name: &str) -> &[Arc<SiteCertificate>] {
        let name = name.to_ascii_lowercase();
        let wildcard = || self.by_name.get(format!("*{}", &name[name.find('.')?..]).as_str());
        self.by_name.get(name.as_str()).or_else(wildcard).map_or(&[], Vec::as_slice)
    }
}

/// The certificate resolver for rustls.
#[derive(Debug, Default)]
struct CertificateChooser(ArcSwap<ActiveCertificates>);

impl ResolvesServerCert for CertificateChooser {
    /// `None` aborts the handshake, so an unknown name never gets another host's certificate. A client without SNI gets the first.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let active = self.0.load();
        let candidates = hello.server_name().map_or(&active.all[..], |name| active.of(name));
        let fits = |certificate: &&Arc<SiteCertificate>| certificate.key.key.choose_scheme(hello.signature_schemes()).is_some();
        candidates.iter().find(fits).or_else(|| candidates.first()).map(|certificate| Arc::clone(&certificate.key))
    }
}

/// The modification time of each file.
type FileStamps = Vec<(PathBuf, Option<Written>)>;

/// The certificates of a listener, with ALPN for HTTP/2 and HTTP/1.1. New connections use the newest; open ones keep theirs.
#[derive(Debug)]
pub struct Certificates {
    sources: Vec<CertificateSource>,
    chooser: Arc<CertificateChooser>,
    config: Arc<ServerConfig>,
    stamps: Mutex<FileStamps>,
}

impl Certificates {
    /// Reads all certificates.
    ///
    /// # Errors
    /// [`TlsError`] for the first one that cannot be used.
    pub fn load(sources: Vec<CertificateSource>) -> Result<Self, TlsError> {
        let pairs = pairs_of(&sources)?;
        let stamps = Mutex::new(stamps_of(&pairs));
        let all = pairs.iter().map(|(certificate, key)| SiteCertificate::read(certificate, key).map(Arc::new));
        let chooser = Arc::new(CertificateChooser(ArcSwap::from_pointee(ActiveCertificates::new(all.collect::<Result<_, _>>()?))));
        Ok(Self { sources, config: Arc::new(config(Arc::clone(&chooser))), chooser, stamps })
    }

    /// Reloads all certificates and reports errors. A pair that is unusable keeps its previous version, so its two files can be replaced one
    /// after the other.
    pub fn reload(&self) -> Vec<TlsError> {
        let pairs = match pairs_of(&self.sources) {
            Ok(pairs) => pairs,
            Err(error) => return vec![error],
        };
        let before = self.chooser.0.load_full();
        let mut errors = Vec::new();
        let mut all = Vec::with_capacity(pairs.len());
        for (certificate, key) in &pairs {
            match SiteCertificate::read(certificate, key) {
                Ok(read) => all.push(Arc::new(read)),
                Err(error) => {
                    errors.push(error);
                    all.extend(before.all.iter().find(|old| old.file == *certificate).cloned());
                }
            }
        }
        self.chooser.0.store(Arc::new(ActiveCertificates::new(all)));
        counter!("isochrone_http_tls_reloads_total", "result" => if errors.is_empty() { "ok" } else { "refused" }).increment(1);
        errors
    }

    /// Reloads all certificates if a file was changed, added or removed. Returns `None` if none was.
    pub fn reload_if_changed(&self) -> Option<Vec<TlsError>> {
        let now = stamps_of(&pairs_of(&self.sources).unwrap_or_default());
        let before = std::mem::replace(&mut *lock(&self.stamps), now.clone());
        (before != now).then(|| self.reload())
    }

    /// The rustls configuration, without early data. It stays the same across reloads.
    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config)
    }

    /// The certificate that this SNI name selects.
    pub(super) fn of(&self, name: &str) -> Option<Arc<SiteCertificate>> {
        self.chooser.0.load().of(name).first().cloned()
    }
}

fn config(chooser: Arc<CertificateChooser>) -> ServerConfig {
    let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider())).with_safe_default_protocol_versions();
    let mut config = builder.expect("ring has suites for both versions").with_no_client_auth().with_cert_resolver(chooser);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    match ring::Ticketer::new() {
        Ok(ticketer) => config.ticketer = ticketer,
        Err(error) => tracing::warn!(%error, "TLS sessions are kept in memory, without tickets"),
    }
    config
}

/// All chains and keys in configured order. Those of a directory are sorted by name.
fn pairs_of(sources: &[CertificateSource]) -> Result<Vec<(PathBuf, PathBuf)>, TlsError> {
    let mut pairs = Vec::new();
    for source in sources {
        match source {
            CertificateSource::Pair { certificate, key } => pairs.push((certificate.clone(), key.clone())),
            CertificateSource::Folder(folder) => {
                let entries = std::fs::read_dir(folder).map_err(|e| TlsError::File { path: folder.clone(), reason: e.to_string() })?;
                let files = entries.filter_map(|entry| entry.ok().map(|entry| entry.path()));
                let is_chain = |file: &PathBuf| file.extension().is_some_and(|end| end == "crt" || end == "pem");
                let mut found: Vec<_> = files.filter(is_chain).map(|file| (file.clone(), file.with_extension("key"))).collect();
                found.retain(|(_, key)| key.is_file());
                found.sort();
                pairs.extend(found);
            }
        }
    }
    Ok(pairs)
}

fn stamps_of(pairs: &[(PathBuf, PathBuf)]) -> FileStamps {
    pairs.iter().flat_map(|(certificate, key)| [certificate, key]).map(|file| (file.clone(), written_at(file))).collect()
}
