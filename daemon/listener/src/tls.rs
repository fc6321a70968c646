//! A listener's TLS certificate and key, which are read from files and can be reloaded.

use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use isochrone_tls::{CertificateSource, CertificateStore, ClusterTls, UnknownName};
pub use isochrone_tls::{TlsError, Written, read_pair, written_at};
use rustls::ServerConfig;
use tokio::time::timeout;

use crate::meter::{ConnectionMeter, refused};

/// A listener's certificate, with ALPN for HTTP/2 and HTTP/1.1. New connections use the newest; open ones keep theirs.
#[derive(Debug)]
pub struct Tls {
    certificate: PathBuf,
    store: Arc<CertificateStore>,
    config: ArcSwap<ServerConfig>,
}

impl Tls {
    /// Reads a certificate chain and its key, both PEM.
    ///
    /// # Errors
    /// [`TlsError`] when they cannot be used.
    pub fn load(certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Result<Self, TlsError> {
        Self::load_in_cluster(certificate.into(), key.into(), None)
    }

    /// The same with the cluster's session tickets. A client whose SNI name has a certificate from ACME gets that one.
    ///
    /// # Errors
    /// [`TlsError`] when the files cannot be used.
    pub fn load_in_cluster(certificate: PathBuf, key: PathBuf, cluster: Option<Arc<ClusterTls>>) -> Result<Self, TlsError> {
        let files = CertificateSource::Pair { certificate: certificate.clone(), key };
        let (store, mut errors) = CertificateStore::load(vec![files], UnknownName::FirstFile, cluster);
        errors.pop().map_or_else(|| Ok(Self { certificate, config: ArcSwap::from_pointee(store.config()), store }), Err)
    }

    /// Reloads both files.
    ///
    /// # Errors
    /// [`TlsError`] if they cannot be used. The previous ones stay active.
    pub fn reload(&self) -> Result<(), TlsError> {
        self.activate(self.store.reload())
    }

    /// Reloads both files if either has changed since the last call. Returns whether it did.
    ///
    /// # Errors
    /// As [`Tls::reload`], but only once per change.
    pub fn follow(&self) -> Result<bool, TlsError> {
        self.store.reload_if_changed().map_or(Ok(false), |errors| self.activate(errors).map(|()| true))
    }

    /// Like [`Tls::follow`], for these files from now on.
    ///
    /// # Errors
    /// As [`Tls::follow`].
    #[doc(hidden)]
    pub fn follow_files(&self, certificate: PathBuf, key: PathBuf) -> Result<bool, TlsError> {
        self.store.set_sources(vec![CertificateSource::Pair { certificate, key }]);
        self.follow()
    }

    fn activate(&self, mut errors: Vec<TlsError>) -> Result<(), TlsError> {
        errors.pop().map_or(Ok(()), Err)?;
        self.config.store(Arc::new(self.store.config()));
        Ok(())
    }

    /// The current rustls configuration, without early data. A listener for another protocol can clone it and replace the ALPN list. A
    /// different pointer than on the last call means that it was reloaded.
    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        self.config.load_full()
    }

    /// The file that the certificate is read from.
    #[must_use]
    pub fn certificate_path(&self) -> &Path {
        &self.certificate
    }

    #[doc(hidden)]
    #[must_use]
    pub fn acceptor(&self) -> tokio_rustls::TlsAcceptor {
        self.config().into()
    }
}

/// Waits for a TLS handshake. If it fails or times out, counts that and returns `None`.
pub async fn greet<T>(handshake: impl Future<Output = io::Result<T>>, within: Duration, meter: &ConnectionMeter) -> Option<T> {
    match timeout(within, handshake).await {
        Ok(Ok(stream)) => return Some(stream),
        Ok(Err(error)) => {
            meter.tls_errors.increment(1);
            tracing::debug!(%error, "a TLS handshake failed");
        }
        Err(_) => refused("tls_handshake"),
    }
    None
}
