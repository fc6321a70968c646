//! TLS of a listener: certificate and key from files, read again on demand.

use std::future::Future;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use isochrone_ident::lock;
use metrics::counter;
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::time::timeout;

use crate::meter::{ConnectionMeter, refused};

/// Why a certificate or key cannot be used. What was in force before stays in force.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The file cannot be read, or is not PEM.
    #[error("{path}: {reason}")]
    File {
        /// Which.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// The certificate and the key do not belong together, or are of a kind that is not known.
    #[error("{certificate} and {key}: {reason}")]
    Pair {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
        /// Why.
        reason: rustls::Error,
    },
}

/// A listener's certificate, with ALPN for HTTP/2 and HTTP/1.1. New connections use the newest; open ones keep theirs.
#[derive(Debug)]
pub struct Tls {
    certificate: PathBuf,
    key: PathBuf,
    config: ArcSwap<ServerConfig>,
    /// When each file had been written that was read last.
    written: Mutex<[Option<Written>; 2]>,
}

impl Tls {
    /// Reads a certificate chain and its key, both PEM.
    ///
    /// # Errors
    /// [`TlsError`] when they cannot be used.
    pub fn load(certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Result<Self, TlsError> {
        let (certificate, key) = (certificate.into(), key.into());
        let written = Mutex::new([&certificate, &key].map(|file| written_at(file)));
        let config = ArcSwap::from_pointee(read(&certificate, &key)?);
        Ok(Self { certificate, key, config, written })
    }

    /// Reads both files again.
    ///
    /// # Errors
    /// [`TlsError`] when they cannot be used; the ones in force stay in force.
    pub fn reload(&self) -> Result<(), TlsError> {
        let result = read(&self.certificate, &self.key);
        counter!("isochrone_http_tls_reloads_total", "result" => if result.is_ok() { "ok" } else { "refused" }).increment(1);
        self.config.store(Arc::new(result?));
        Ok(())
    }

    /// Reads both files again if one was written since the last time. Tells whether it did.
    ///
    /// # Errors
    /// As [`Tls::reload`], once for each time that a file was written.
    pub fn follow(&self) -> Result<bool, TlsError> {
        let now = [&self.certificate, &self.key].map(|file| written_at(file));
        let before = std::mem::replace(&mut *lock(&self.written), now);
        if before == now { Ok(false) } else { self.reload().map(|()| true) }
    }

    /// The certificate in force, as rustls takes it, without early data. For a listener of another protocol, which puts its own ALPN in place of this
    /// one; another pointer than last time says that it was loaded again.
    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        self.config.load_full()
    }

    /// The file that the certificate is read from.
    #[must_use]
    pub fn certificate_path(&self) -> &Path {
        &self.certificate
    }

    pub(crate) fn acceptor(&self) -> tokio_rustls::TlsAcceptor {
        self.config().into()
    }
}

/// Waits for a handshake, and counts those that fail. `None`: there is no connection.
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

/// When a file was last written or given other rights, in seconds and nanoseconds by the file system's clock, and which file it is; only compared.
pub type Written = (i64, i64, u64);

/// `None` where that cannot be told, such as of a file that is gone for a moment.
#[must_use]
pub fn written_at(file: &Path) -> Option<Written> {
    std::fs::metadata(file).ok().map(|about| (about.ctime(), about.ctime_nsec(), about.ino()))
}

/// Reads a certificate chain, which is not empty, and its key, both PEM. Whether they belong together is not looked at.
///
/// # Errors
/// [`TlsError::File`] for the one that cannot be read.
pub fn read_pair(certificate: &Path, key: &Path) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), TlsError> {
    let file = |path: &Path, reason: &dyn std::fmt::Display| TlsError::File { path: path.to_owned(), reason: reason.to_string() };
    let text = |path: &Path| std::fs::read(path).map_err(|error| file(path, &error));
    let chain = isochrone_pem::certificates(&text(certificate)?).map_err(|fault| file(certificate, &fault))?;
    let secret = isochrone_pem::private_key(&text(key)?).map_err(|fault| file(key, &fault))?;
    Ok((chain, secret))
}

fn read(certificate: &Path, key: &Path) -> Result<ServerConfig, TlsError> {
    let (chain, secret) = read_pair(certificate, key)?;
    let pair = |reason| TlsError::Pair { certificate: certificate.to_owned(), key: key.to_owned(), reason };
    let builder =
        ServerConfig::builder_with_provider(Arc::new(ring::default_provider())).with_safe_default_protocol_versions().map_err(pair)?;
    let mut config = builder.with_no_client_auth().with_single_cert(chain, secret).map_err(pair)?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}
