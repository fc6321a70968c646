//! The TLS configurations of a listener, and the choice between them for each handshake.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use isochrone_ident::lock;
use isochrone_listener::tls::TlsError;
use isochrone_tls::{ACME_ALPN, Certificate, CertificateSource, CertificateStore, ClientCa, UnknownName, Written, written_at};
use metrics::gauge;
use rustls::ServerConfig;
use rustls::server::ClientHello;
use rustls_pki_types::UnixTime;

use crate::Proxy;

/// What a handshake is for.
pub(super) enum HandshakePurpose {
    Http,
    /// HTTP for a site that requires a client certificate from the CAs in this file.
    HttpWithClientCertificate(Arc<str>),
    /// A CA validates TLS-ALPN-01. The connection ends after the handshake.
    Challenge,
}

/// A configuration for one CA file, and the file's change stamp.
type ClientCaConfig = (Option<Written>, Option<Arc<ServerConfig>>);

/// The certificates of a listener, with ALPN for HTTP/2 and HTTP/1.1. New connections use the newest; open ones keep theirs.
pub struct Certificates {
    store: Arc<CertificateStore>,
    config: Arc<ServerConfig>,
    /// The sites, some of which may require client certificates.
    proxy: Option<Proxy>,
    /// By the path of the CA file.
    client_configs: Mutex<HashMap<Arc<str>, ClientCaConfig>>,
}

impl Certificates {
    /// Reads all certificates.
    ///
    /// # Errors
    /// [`TlsError`] for the first one that cannot be used.
    pub fn load(sources: Vec<CertificateSource>) -> Result<Self, TlsError> {
        let (store, errors) = CertificateStore::load(sources, UnknownName::Abort, None);
        errors.into_iter().next().map_or_else(|| Ok(Self::of_store(store, None)), Err)
    }

    /// Serves a store's certificates. With `proxy`, handshakes for its sites with `client_certificates` request one.
    #[must_use]
    pub fn of_store(store: Arc<CertificateStore>, proxy: Option<Proxy>) -> Self {
        let certificates = Self { config: Arc::new(store.config()), store, proxy, client_configs: Mutex::default() };
        certificates.record_expiry();
        certificates
    }

    fn record_expiry(&self) {
        for (_, certificate) in self.store.in_files() {
            let name = certificate.names.first().map(ToString::to_string).unwrap_or_default();
            gauge!("isochrone_proxy_tls_not_after_seconds", "name" => name).set(certificate.not_after as f64);
        }
    }

    /// Reloads all certificates and reports errors. A pair that is unusable keeps its previous version, so its two files can be replaced one
    /// after the other.
    pub fn reload(&self) -> Vec<TlsError> {
        let errors = self.store.reload();
        self.record_expiry();
        errors
    }

    /// Reloads the certificates whose files were changed, added or removed. Returns `None` if none was.
    pub fn reload_if_changed(&self) -> Option<Vec<TlsError>> {
        self.store.reload_if_changed().inspect(|_| self.record_expiry())
    }

    /// The rustls configuration, without early data. It stays the same across reloads.
    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.config)
    }

    /// The certificate that this SNI name selects.
    pub(super) fn of(&self, name: &str) -> Option<Arc<Certificate>> {
        self.store.find(name)
    }

    /// Waits for a certificate on demand, if the name has no valid one.
    pub(super) async fn obtain(&self, name: &str) {
        if let Some(cluster) = self.store.cluster()
            && !self.of(name).is_some_and(|certificate| certificate.is_valid_at(UnixTime::now()))
        {
            cluster.obtain(name).await;
        }
    }

    pub(super) fn choose(&self, hello: &ClientHello<'_>) -> (Arc<ServerConfig>, HandshakePurpose) {
        let name = hello.server_name().unwrap_or_default();
        if hello.alpn().is_some_and(|mut offered| offered.any(|protocol| protocol == ACME_ALPN)) {
            // Without a challenge, the usual configuration refuses the protocol.
            let challenge = self.store.cluster().and_then(|cluster| cluster.alpn_challenge(name));
            return (challenge.unwrap_or_else(|| self.config()), HandshakePurpose::Challenge);
        }
        let ca = self.proxy.as_ref().and_then(|proxy| proxy.client_ca_of(name));
        match ca.and_then(|ca| Some((self.config_for_clients_of(&ca)?, ca))) {
            Some((config, ca)) => (config, HandshakePurpose::HttpWithClientCertificate(ca)),
            None => (self.config(), HandshakePurpose::Http),
        }
    }

    /// `None` if the file has never been usable. The site then refuses all requests.
    fn config_for_clients_of(&self, file: &Arc<str>) -> Option<Arc<ServerConfig>> {
        let (path, mut configs) = (Path::new(&**file), lock(&self.client_configs));
        let (stamp, known) = (written_at(path), configs.get(file));
        if let Some((_, config)) = known.filter(|(read_at, _)| *read_at == stamp) {
            return config.clone();
        }
        let read = ClientCa::read(path).inspect_err(|error| tracing::warn!(%error, "cannot read `client_certificates.ca`"));
        let config = read.ok().map(|ca| Arc::new(self.store.config_for_clients_of(&ca))).or_else(|| known?.1.clone());
        configs.insert(Arc::clone(file), (stamp, config.clone()));
        config
    }
}

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.store.fmt(f)
    }
}
