//! Certificates and keys in PEM files.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::{Certificate, CertificateError};

/// Why a certificate or key cannot be used. The previous ones stay active.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The file cannot be read, or is not PEM.
    #[error("{path}: {reason}")]
    File {
        /// The file.
        path: PathBuf,
        /// The cause.
        reason: String,
    },
    /// The certificate and key do not match, or are of an unsupported type.
    #[error("{certificate} and {key}: {reason}")]
    Pair {
        /// The certificate's file.
        certificate: PathBuf,
        /// The key's file.
        key: PathBuf,
        /// The cause.
        reason: rustls::Error,
    },
}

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

/// A file's change stamp: its ctime in seconds and nanoseconds, and its inode. It is only compared for equality.
pub type Written = (i64, i64, u64);

/// A file's change stamp, or `None` if it is unavailable, for example while the file is being replaced.
#[must_use]
pub fn written_at(file: &Path) -> Option<Written> {
    std::fs::metadata(file).ok().map(|about| (about.ctime(), about.ctime_nsec(), about.ino()))
}

/// Reads a non-empty certificate chain and its key, both PEM. It does not check that they match.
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

/// The files of a chain and of its key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct FilePair {
    pub(crate) certificate: PathBuf,
    key: PathBuf,
}

impl FilePair {
    pub(crate) fn stamps(&self) -> [Option<Written>; 2] {
        [&self.certificate, &self.key].map(|file| written_at(file))
    }

    pub(crate) fn read(&self, needs_names: bool) -> Result<Certificate, TlsError> {
        let (chain, key) = read_pair(&self.certificate, &self.key)?;
        let unusable = |reason| Err(TlsError::File { path: self.certificate.clone(), reason });
        match Certificate::new(chain, key) {
            Ok(read) if needs_names && read.names.is_empty() => {
                unusable("has no host name or IP address among its subject alternative names".to_owned())
            }
            Ok(read) => Ok(read),
            Err(CertificateError::Chain(reason)) => unusable(reason),
            Err(CertificateError::Key(reason)) => {
                Err(TlsError::Pair { certificate: self.certificate.clone(), key: self.key.clone(), reason })
            }
        }
    }
}

/// All chains and keys in configured order. Those of a directory are sorted by name.
pub(crate) fn pairs_of(sources: &[CertificateSource]) -> Result<Vec<FilePair>, TlsError> {
    let mut pairs = Vec::new();
    for source in sources {
        match source {
            CertificateSource::Pair { certificate, key } => pairs.push(FilePair { certificate: certificate.clone(), key: key.clone() }),
            CertificateSource::Folder(folder) => {
                let entries = std::fs::read_dir(folder).map_err(|e| TlsError::File { path: folder.clone(), reason: e.to_string() })?;
                let files = entries.filter_map(|entry| entry.ok().map(|entry| entry.path()));
                let is_chain = |file: &PathBuf| file.extension().is_some_and(|end| end == "crt" || end == "pem");
                let mut found: Vec<_> =
                    files.filter(is_chain).map(|file| FilePair { key: file.with_extension("key"), certificate: file }).collect();
                found.retain(|pair| pair.key.is_file());
                found.sort_by(|one, other| one.certificate.as_os_str().cmp(other.certificate.as_os_str()));
                pairs.extend(found);
            }
        }
    }
    Ok(pairs)
}
