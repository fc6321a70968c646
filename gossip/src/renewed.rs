//! The certificate that the cluster has renewed, beside the operator's (rule M10).
//!
//! The operator's files are never written. The renewed key and chain share one file, so a crash cannot part them. Of the two certificates, the one that
//! was issued later is shown, as long as it holds.

use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

use isochrone_ident::{WallClock, lock};
use rcgen::{KeyPair, PKCS_ED25519, PublicKeyData};
use x509_parser::parse_x509_certificate;

use crate::certs::{self, IssueError};
use crate::tls::{CredentialTexts, TlsMaterial, certificates_of};
use crate::{Credentials, Mesh, MeshOptions, PeerIdentity, SealedIssuer, TlsError, reload};

/// An operator's order and the timer may renew at the same moment, and write the same file.
static ADOPTING: Mutex<()> = Mutex::new(());

/// What a daemon needs to have its certificate renewed.
#[derive(Debug, Clone)]
pub struct RenewalOptions {
    /// Where the renewed key and chain are kept.
    pub file: PathBuf,
    /// Where the seal key lies, if this daemon has it (`lifecycle.seal_key`).
    pub seal_key: PathBuf,
    /// Between two looks at whether a renewal is due (`lifecycle.renew_check`).
    pub check_every: Duration,
}

/// The key of a daemon's next certificate. Only its public half leaves the daemon.
#[derive(Debug)]
pub struct RenewalKey(KeyPair);

impl RenewalKey {
    /// A new key.
    ///
    /// # Errors
    /// [`IssueError::Signing`] when the system has no randomness to give.
    pub fn generate() -> Result<Self, IssueError> {
        certs::new_key(&PKCS_ED25519).map(Self)
    }

    /// What [`SealedIssuer::sign`] takes.
    #[must_use]
    pub fn public_der(&self) -> Vec<u8> {
        self.0.subject_public_key_info()
    }

    /// Pairs the private key with the chain that was signed for it.
    #[must_use]
    pub fn with_chain(&self, chain: String) -> certs::CertificatePem {
        certs::CertificatePem { certificate: chain, key: self.0.serialize_pem() }
    }
}

/// Why a renewed certificate was not taken. The one in use stays.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    /// The mesh was started without [`RenewalOptions`].
    #[error("this daemon has no place for a renewed certificate")]
    NoPlace,
    /// It is no good.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// It is older than the one in use.
    #[error("the new certificate is dated before the one in use: compare the clocks of the machines that made them")]
    Older,
    /// It cannot be kept.
    #[error("{0} cannot be written: {1}")]
    Write(PathBuf, std::io::Error),
}

impl Credentials {
    /// As [`Credentials::check`], for a daemon that keeps its renewed certificate in that file.
    ///
    /// # Errors
    /// [`TlsError`]: what is wrong with the operator's files.
    pub fn check_beside(&self, renewed: &Path, me: &PeerIdentity, wall: &WallClock) -> Result<(), TlsError> {
        self.load_newest(Some(renewed), me, wall).map(drop)
    }

    fn load_newest(&self, renewed: Option<&Path>, me: &PeerIdentity, wall: &WallClock) -> Result<TlsMaterial, TlsError> {
        let renewed = renewed.and_then(|file| self.load_renewed(&std::fs::read(file).ok()?, me, wall).ok());
        match (self.load(me, wall), renewed) {
            (Ok(given), Some(renewed)) if renewed.begins_at >= given.begins_at => Ok(renewed),
            (Err(TlsError::Chain(_)), Some(renewed)) => Ok(renewed),
            (given, _) => given,
        }
    }

    fn load_renewed(&self, pem: &[u8], me: &PeerIdentity, wall: &WallClock) -> Result<TlsMaterial, TlsError> {
        CredentialTexts { certificate: pem.to_vec(), key: pem.to_vec(), ..self.read()? }.load(me, wall)
    }
}

impl MeshOptions {
    /// Reads the certificates that are to be used now.
    pub(crate) fn load_material(&self) -> Result<TlsMaterial, TlsError> {
        self.credentials.load_newest(self.renewal.as_ref().map(|renewal| renewal.file.as_path()), &self.identity, &self.wall)
    }
}

impl Mesh {
    /// How this daemon's certificate is renewed; `None`: by the operator alone.
    #[must_use]
    pub fn renewal(&self) -> Option<&RenewalOptions> {
        self.core.options.renewal.as_ref()
    }

    /// The CA certificates that this daemon trusts, as DER. Empty if their file cannot be read now.
    #[must_use]
    pub fn ca_certificates(&self) -> Vec<Vec<u8>> {
        let bundle = self.core.options.credentials.read().and_then(|texts| certificates_of(&texts.authorities)).unwrap_or_default();
        bundle.iter().map(|der| der.to_vec()).collect()
    }

    /// Whether an issuer names one of this daemon's authorities. That catches a mix-up early; signatures are checked on each chain.
    #[must_use]
    pub fn knows_authority_of(&self, issuer: &SealedIssuer) -> bool {
        let bundle = self.ca_certificates();
        let chain = certificates_of(issuer.certificate.as_bytes()).unwrap_or_default();
        let Some(Ok((_, issuer))) = chain.first().map(|der| parse_x509_certificate(der)) else { return false };
        bundle.iter().filter_map(|der| parse_x509_certificate(der).ok()).any(|(_, ca)| ca.subject().as_raw() == issuer.issuer().as_raw())
    }

    /// Checks a chain for that key, makes both durable, and shows them on new connections.
    ///
    /// # Errors
    /// [`AdoptError`].
    pub fn adopt_renewed(&self, key: &RenewalKey, chain: &[u8]) -> Result<(), AdoptError> {
        let _one_at_a_time = lock(&ADOPTING);
        let (options, file) = (&self.core.options, &self.renewal().ok_or(AdoptError::NoPlace)?.file);
        let pem = [key.0.serialize_pem().as_bytes(), chain].concat();
        if options.credentials.load_renewed(&pem, &options.identity, &options.wall)?.begins_at < self.certificate_validity().0 {
            return Err(AdoptError::Older);
        }
        certs::write_secret(file, &pem).map_err(|error| AdoptError::Write(file.clone(), error))?;
        reload::reload(&self.core).map(drop).map_err(|error| error.0.into())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use isochrone_ident::WallMicros;

    use super::*;

    #[test]
    fn m10_the_later_certificate_is_shown_as_long_as_it_holds() {
        const DAY: u64 = 86_400;
        let day = |day: u64| WallMicros(day * DAY * 1_000_000);
        let me: PeerIdentity = "spiffe://demo/region/us-east/node/0000000000000000000000000000002a".parse().expect("an identity");
        let ca = certs::create_ca(&me.cluster, day(1), certs::CA_VALIDITY).expect("made");
        let issued = |on| certs::issue_node(&ca, &me, &[], day(on), Duration::from_secs(90 * DAY)).expect("made");
        let file = tempfile::NamedTempFile::new().expect("a file");
        let last_day = |given_on, today| {
            let wall: WallClock = Arc::new(move || day(today));
            let given = Credentials::Memory { own: issued(given_on), authorities: ca.certificate.clone() };
            given.load_newest(Some(file.path()), &me, &wall).ok().map(|material| material.expires_at.unsigned_abs() / DAY)
        };
        assert_eq!(last_day(10, 60), Some(100), "a damaged file is passed over");
        let renewed = issued(50);
        certs::write_secret(file.path(), (renewed.key + &renewed.certificate).as_bytes()).expect("written");
        assert_eq!([last_day(10, 60), last_day(10, 120), last_day(55, 60), last_day(10, 150)], [Some(140), Some(140), Some(145), None]);
    }
}
