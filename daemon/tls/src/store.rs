//! A listener's certificates: selected by SNI, and reloaded when their files change.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use isochrone_ident::lock;
use metrics::counter;
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, SignatureScheme};
use rustls_pki_types::UnixTime;

use crate::files::{FilePair, pairs_of};
use crate::{Certificate, CertificateSource, ClientCa, ClusterTls, TlsError, Written};

/// Fewer files than this are not worth another thread.
const PAIRS_PER_THREAD_MIN: usize = 64;

/// What a client gets whose SNI name no certificate covers. A client without SNI always gets the first file's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnknownName {
    /// A failed handshake, so that it never sees another site's certificate.
    Abort,
    /// The first file's certificate.
    FirstFile,
}

/// A pair of files as it was last read.
#[derive(Debug, Clone)]
struct LoadedPair {
    files: FilePair,
    stamps: [Option<Written>; 2],
    /// The last version that could be used.
    certificate: Option<Arc<Certificate>>,
    /// Why the current version cannot.
    problem: Option<String>,
}

#[derive(Debug, Default)]
struct FileCertificates {
    pairs: Vec<LoadedPair>,
    all: Vec<Arc<Certificate>>,
    /// A host has several if it has keys of several types.
    by_name: HashMap<Box<str>, Vec<Arc<Certificate>>>,
}

impl FileCertificates {
    fn new(pairs: Vec<LoadedPair>) -> Self {
        let all: Vec<_> = pairs.iter().filter_map(|pair| pair.certificate.clone()).collect();
        let mut by_name: HashMap<Box<str>, Vec<Arc<Certificate>>> = HashMap::with_capacity(all.len());
        for certificate in &all {
            for name in &certificate.names {
                by_name.entry(name.clone()).or_default().push(Arc::clone(certificate));
            }
        }
        Self { pairs, all, by_name }
    }
}

/// The certificates of a listener. New connections use the newest, and open ones keep theirs.
///
/// A valid certificate takes precedence over an expired one, then an exact name over a wildcard, and then one from ACME over a file.
#[derive(Debug)]
pub struct CertificateStore {
    sources: Mutex<Vec<CertificateSource>>,
    unknown_name: UnknownName,
    files: ArcSwap<FileCertificates>,
    /// Held during a reload. It has the last error of listing the sources.
    reloading: Mutex<Option<String>>,
    cluster: Option<Arc<ClusterTls>>,
}

impl CertificateStore {
    /// Reads all files, and returns the errors of those that cannot be used.
    #[must_use]
    pub fn load(
        sources: Vec<CertificateSource>,
        unknown_name: UnknownName,
        cluster: Option<Arc<ClusterTls>>,
    ) -> (Arc<Self>, Vec<TlsError>) {
        let store = Self { sources: Mutex::new(sources), unknown_name, files: ArcSwap::default(), reloading: Mutex::default(), cluster };
        let errors = store.read(true).unwrap_or_default();
        (Arc::new(store), errors)
    }

    /// Reads all files again. A pair that is unusable keeps its previous version, so its two files can be replaced one after the other.
    pub fn reload(&self) -> Vec<TlsError> {
        self.read(true).inspect(|errors| count_reload(errors)).unwrap_or_default()
    }

    /// The same for the files that were changed, added or removed. Returns `None` if there are none.
    pub fn reload_if_changed(&self) -> Option<Vec<TlsError>> {
        self.read(false).inspect(|errors| count_reload(errors))
    }

    /// Makes the next reload read these files instead.
    #[doc(hidden)]
    pub fn set_sources(&self, sources: Vec<CertificateSource>) {
        *lock(&self.sources) = sources;
    }

    fn read(&self, is_forced: bool) -> Option<Vec<TlsError>> {
        let mut last_error = lock(&self.reloading);
        let pairs = match pairs_of(&lock(&self.sources)) {
            Ok(pairs) => pairs,
            Err(error) => return (last_error.replace(error.to_string()).is_none() || is_forced).then(|| vec![error]),
        };
        *last_error = None;
        let before = self.files.load_full();
        let known: HashMap<&FilePair, &LoadedPair> = before.pairs.iter().map(|pair| (&pair.files, pair)).collect();
        let read = |files: &FilePair| {
            let (stamps, old) = (files.stamps(), known.get(files).copied());
            if let Some(old) = old.filter(|old| old.stamps == stamps && !is_forced) {
                return (old.clone(), None);
            }
            let result = files.read(self.unknown_name == UnknownName::Abort).map(Arc::new);
            let certificate = result.as_ref().ok().cloned().or_else(|| old?.certificate.clone());
            let problem = result.as_ref().err().map(ToString::to_string);
            (LoadedPair { files: files.clone(), stamps, certificate, problem }, Some(result.map(drop)))
        };
        let (pairs, results): (Vec<_>, Vec<_>) = map_in_parallel(&pairs, read).into_iter().unzip();
        if !is_forced && pairs.len() == before.pairs.len() && results.iter().all(Option::is_none) {
            return None;
        }
        self.files.store(Arc::new(FileCertificates::new(pairs)));
        Some(results.into_iter().flatten().filter_map(Result::err).collect())
    }

    /// The certificates from files, each with the path of its chain.
    #[must_use]
    pub fn in_files(&self) -> Vec<(PathBuf, Arc<Certificate>)> {
        self.files.load().pairs.iter().filter_map(|pair| Some((pair.files.certificate.clone(), pair.certificate.clone()?))).collect()
    }

    /// Why files are not in use.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        self.files.load().pairs.iter().filter_map(|pair| pair.problem.clone()).collect()
    }

    /// What the cluster provides.
    #[must_use]
    pub fn cluster(&self) -> Option<&Arc<ClusterTls>> {
        self.cluster.as_ref()
    }

    /// The certificate that covers an SNI name.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<Arc<Certificate>> {
        self.find_for(name, &[])
    }

    fn find_for(&self, name: &str, schemes: &[SignatureScheme]) -> Option<Arc<Certificate>> {
        let exact = name.to_ascii_lowercase();
        let wildcard = exact.find('.').map(|dot| format!("*{}", &exact[dot..]));
        let files = self.files.load();
        let candidates = [exact].into_iter().chain(wildcard).flat_map(|name| {
            let issued = self.cluster.as_ref().and_then(|cluster| cluster.certificate(&name));
            issued.into_iter().chain(files.by_name.get(&*name).into_iter().flatten().cloned())
        });
        choose(candidates, schemes)
    }

    /// A rustls configuration with ALPN for HTTP/2 and HTTP/1.1, and without early data.
    #[must_use]
    pub fn config(self: &Arc<Self>) -> ServerConfig {
        let mut config = with_http(crate::config_builder().with_no_client_auth().with_cert_resolver(self.clone()));
        match self.cluster.as_ref().map_or_else(rustls::crypto::ring::Ticketer::new, |cluster| Ok(cluster.tickets.clone())) {
            Ok(ticketer) => config.ticketer = ticketer,
            Err(error) => tracing::warn!(%error, "TLS sessions are kept in memory, without tickets"),
        }
        config
    }

    /// The same, but it requests a client certificate. It resumes no sessions, because a resumed session's certificate is not verified again.
    #[must_use]
    pub fn config_for_clients_of(self: &Arc<Self>, ca: &ClientCa) -> ServerConfig {
        let mut config = with_http(crate::config_builder().with_client_cert_verifier(ca.verifier.clone()).with_cert_resolver(self.clone()));
        (config.session_storage, config.send_tls13_tickets) = (Arc::new(NoServerSessionStorage {}), 0);
        config
    }
}

impl ResolvesServerCert for CertificateStore {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let (name, schemes) = (hello.server_name(), hello.signature_schemes());
        let may_get_first = name.is_none() || self.unknown_name == UnknownName::FirstFile;
        let first = || may_get_first.then(|| choose(self.files.load().all.iter().cloned(), schemes)).flatten();
        name.and_then(|name| self.find_for(name, schemes)).or_else(first).map(|certificate| Arc::clone(&certificate.key))
    }
}

/// The first valid certificate whose key type the client supports. Without one, the first that meets the most of that.
fn choose(candidates: impl Iterator<Item = Arc<Certificate>>, schemes: &[SignatureScheme]) -> Option<Arc<Certificate>> {
    let now = UnixTime::now();
    let mut imperfect = Vec::new();
    for certificate in candidates {
        let is_unsupported = !schemes.is_empty() && certificate.key.key.choose_scheme(schemes).is_none();
        let is_invalid = !certificate.is_valid_at(now);
        if !is_unsupported && !is_invalid {
            return Some(certificate);
        }
        imperfect.push(((is_unsupported, is_invalid), certificate));
    }
    imperfect.into_iter().min_by_key(|(faults, _)| *faults).map(|(_, certificate)| certificate)
}

fn with_http(mut config: ServerConfig) -> ServerConfig {
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config
}

fn count_reload(errors: &[TlsError]) {
    counter!("isochrone_http_tls_reloads_total", "result" => if errors.is_empty() { "ok" } else { "refused" }).increment(1);
}

/// Maps `items` on all cores, and keeps their order. Parsing a key is mostly computation.
pub fn map_in_parallel<T: Sync, R: Send>(items: &[T], map: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let mut chunks = items.chunks(items.len().div_ceil(threads).max(PAIRS_PER_THREAD_MIN));
    std::thread::scope(|scope| {
        let own = chunks.next().unwrap_or_default();
        let others: Vec<_> = chunks.map(|chunk| scope.spawn(|| chunk.iter().map(&map).collect::<Vec<_>>())).collect();
        let joined = others.into_iter().flat_map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        own.iter().map(&map).chain(joined).collect()
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::path::Path;

    use super::*;

    fn write(directory: &Path, file: &str, name: &str) -> Arc<Certificate> {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
        std::fs::write(directory.join(format!("{file}.crt")), made.cert.pem()).expect("written");
        std::fs::write(directory.join(format!("{file}.key")), made.signing_key.serialize_pem()).expect("written");
        Arc::new(Certificate::new(vec![made.cert.der().clone()], made.signing_key.into()).expect("a pair"))
    }

    fn load(directory: &Path, cluster: Option<Arc<ClusterTls>>) -> (Arc<CertificateStore>, Vec<TlsError>) {
        CertificateStore::load(vec![CertificateSource::Folder(directory.to_owned())], UnknownName::Abort, cluster)
    }

    #[test]
    fn a_bad_file_among_many_is_reported_once_and_used_when_it_is_repaired() {
        let directory = tempfile::tempdir().expect("a directory");
        (0..200).for_each(|number| drop(write(directory.path(), &number.to_string(), &format!("{number}.test"))));
        std::fs::write(directory.path().join("7.crt"), "<html>").expect("written");
        let (store, errors) = load(directory.path(), None);
        assert_matches!(&errors[..], [error] if error.to_string().contains("7.crt"), "{errors:?}");
        assert_eq!((0..200).filter(|number| store.find(&format!("{number}.TEST")).is_none()).collect::<Vec<_>>(), [7]);
        assert!(store.reload_if_changed().is_none() && store.problems().len() == 1);
        let untouched = store.find("8.test").expect("loaded");
        write(directory.path(), "7", "7.test");
        assert!(store.reload_if_changed().is_some_and(|errors| errors.is_empty()) && store.problems().is_empty());
        assert!(store.find("7.test").is_some() && Arc::ptr_eq(&untouched, &store.find("8.test").expect("loaded")));
    }

    #[test]
    fn an_exact_name_comes_before_a_wildcard_and_acme_before_a_file() {
        let (directory, other) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
        let [_, file] = ["a.test", "b.test"].map(|name| write(directory.path(), name, name));
        let cluster = Arc::new(ClusterTls::new(0));
        let [exact, wildcard] = ["a.test", "*.test"].map(|name| write(other.path(), "issued", name));
        cluster.set_certificate("a.test", Some(exact.clone()));
        cluster.set_certificate("*.test", Some(wildcard.clone()));
        let (store, _) = load(directory.path(), Some(cluster));
        for (name, expected) in [("a.test", Some(exact)), ("b.test", Some(file)), ("c.test", Some(wildcard)), ("x.c.test", None)] {
            assert_eq!(store.find(name).map(|found| found.key.cert.clone()), expected.map(|expected| expected.key.cert.clone()), "{name}");
        }
    }

    #[test]
    fn any_valid_certificate_comes_before_an_expired_one() {
        let directory = tempfile::tempdir().expect("a directory");
        let file = write(directory.path(), "a", "a.test");
        let wildcard = write(directory.path(), "wildcard", "*.b.test");
        let cluster = Arc::new(ClusterTls::new(0));
        let (store, _) = load(directory.path(), Some(cluster.clone()));
        for (name, valid) in [("a.test", Some(file)), ("www.b.test", Some(wildcard)), ("c.test", None)] {
            let key = rcgen::KeyPair::generate().expect("a key");
            let mut params = rcgen::CertificateParams::new([name.to_owned()]).expect("a name");
            params.not_after = rcgen::date_time_ymd(2020, 1, 1);
            let chain = vec![params.self_signed(&key).expect("signed").der().clone()];
            let expired = Arc::new(Certificate::new(chain, key.into()).expect("a pair"));
            cluster.set_certificate(name, Some(expired.clone()));
            assert_eq!(store.find(name).expect("found").key.cert, valid.unwrap_or(expired).key.cert, "{name}");
        }
    }
}
