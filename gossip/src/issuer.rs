//! The issuer: an intermediate CA with which a cluster renews its daemons' certificates (rule M10).
//!
//! ```text
//!     root CA ──signs──> issuer ──signs──> a daemon's identity and new public key
//!                          └─ its key, encrypted under the seal key = SealedIssuer, which the cluster stores
//! ```
//!
//! Signing requires both the sealed issuer and the seal key. The seal key is a file that the operator gives to some daemons. The cluster
//! never stores or sends it.

use std::time::Duration;

use isochrone_ident::WallMicros;
use isochrone_pem::PemFault;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose,
    NameConstraints, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, SubjectPublicKeyInfo,
};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

use crate::PeerIdentity;
use crate::certs::{self, CertificatePem, IssueError};

/// The key under which an issuer's key is encrypted. A secret.
#[derive(Debug)]
pub struct SealKey(LessSafeKey);

impl SealKey {
    /// Generates the contents of a new seal key file. It is a PEM private key, so that people and tools treat it as a secret.
    ///
    /// # Errors
    /// [`IssueError::Signing`] if the system's random number generator fails.
    pub fn generate_pem() -> Result<String, IssueError> {
        Ok(certs::new_key(&PKCS_ED25519)?.serialize_pem())
    }

    /// Derives the key from the contents of a seal key file.
    ///
    /// # Errors
    /// [`PemFault`] if the file contains no private key.
    pub fn from_pem(file: &[u8]) -> Result<Self, PemFault> {
        let secret = Salt::new(HKDF_SHA256, b"isochrone seal 1").extract(isochrone_pem::private_key(file)?.secret_der());
        let key = secret.expand(&[], &CHACHA20_POLY1305).expect("32 bytes are within what HKDF gives");
        Ok(Self(LessSafeKey::new(key.into())))
    }
}

/// An intermediate CA with an encrypted private key. Its JSON form is part of the storage format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedIssuer {
    /// Its certificate, as PEM text. Authenticated by the seal.
    pub certificate: String,
    /// The lifetime of the certificates that it signs. Authenticated by the seal.
    pub lifetime_seconds: u64,
    nonce: [u8; NONCE_LEN],
    sealed_key: Vec<u8>,
    /// A second intermediate CA, for the HTTPS certificates of machines that join (M15).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    https: Option<Box<Self>>,
}

/// Why an issuer did not sign a certificate.
#[derive(Debug, thiserror::Error)]
pub enum SignError {
    /// The issuer was sealed with another key, or has been modified.
    #[error("the seal key cannot decrypt the issuer: use the seal.key that `isochrone certs delegate` used")]
    WrongSeal,
    /// The CA would expire before the new certificate.
    #[error("the cluster's CA expires before a new certificate would: create a new CA, and run `isochrone certs delegate` with it")]
    EndsTooSoon,
    /// The request does not contain a valid public key.
    #[error("the request contains no valid public key")]
    PublicKey,
    /// Signing failed.
    #[error(transparent)]
    Issue(#[from] IssueError),
}

impl SealedIssuer {
    /// Creates an issuer that expires with its CA. Its constraints prevent it from certifying host names, IP addresses or further CAs.
    ///
    /// # Errors
    /// [`SignError`].
    pub fn create(ca: &CertificatePem, seal: &SealKey, now: WallMicros, lifetime: Duration) -> Result<Self, SignError> {
        let key = certs::new_key(&PKCS_ED25519)?;
        let mut params = issuer_params("issuer of daemons", ca, &key, now, lifetime)?;
        let every_address = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("invalid".to_owned())],
            excluded_subtrees: every_address.map(GeneralSubtree::IpAddress).into(),
        });
        Self::seal(ca, &params, &key, seal, lifetime)
    }

    /// Adds an issuer for HTTPS certificates. Those are valid for servers only, and name no daemon.
    ///
    /// # Errors
    /// [`SignError`].
    pub fn with_https(self, ca: &CertificatePem, seal: &SealKey, now: WallMicros) -> Result<Self, SignError> {
        let key = certs::new_key(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = issuer_params(certs::SERVER_ISSUER, ca, &key, now, Duration::ZERO)?;
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        Ok(Self { https: Some(Box::new(Self::seal(ca, &params, &key, seal, Duration::ZERO)?)), ..self })
    }

    /// Returns a PEM chain for an HTTPS server with these names, which expires with the CA. `None` without [`Self::with_https`].
    ///
    /// # Errors
    /// [`SignError`].
    pub fn sign_https(&self, seal: &SealKey, names: &[String], public_key: &[u8], now: WallMicros) -> Result<Option<String>, SignError> {
        self.sign_https_for(seal, names, public_key, now, Duration::MAX)
    }

    /// Like [`SealedIssuer::sign_https`], for a certificate that lasts at most `lifetime_max`.
    ///
    /// # Errors
    /// [`SignError`].
    #[doc(hidden)]
    pub fn sign_https_for(
        &self,
        seal: &SealKey,
        names: &[String],
        public_key: &[u8],
        now: WallMicros,
        lifetime_max: Duration,
    ) -> Result<Option<String>, SignError> {
        let Some(issuer) = &self.https else { return Ok(None) };
        let key = SubjectPublicKeyInfo::from_der(public_key).map_err(|_| SignError::PublicKey)?;
        let lifetime = remaining_lifetime(&issuer.certificate, now, Duration::ZERO)?.min(lifetime_max);
        Ok(Some(certs::certify_server(&issuer.open(seal)?, names, &key, now, lifetime)? + &issuer.certificate))
    }

    fn seal(ca: &CertificatePem, params: &CertificateParams, key: &KeyPair, seal: &SealKey, lifetime: Duration) -> Result<Self, SignError> {
        let certificate = params.signed_by(key, &certs::signer(ca)?).map_err(|error| IssueError::Signing(error.to_string()))?.pem();
        let sealed_key = key.serialize_pem().into_bytes();
        let mut issuer = Self { certificate, lifetime_seconds: lifetime.as_secs(), nonce: [0; NONCE_LEN], sealed_key, https: None };
        let unsealed = |_| IssueError::Signing("the issuer's key could not be sealed".to_owned());
        SystemRandom::new().fill(&mut issuer.nonce).map_err(unsealed)?;
        let nonce = Nonce::assume_unique_for_key(issuer.nonce);
        seal.0.seal_in_place_append_tag(nonce, issuer.associated_data(), &mut issuer.sealed_key).map_err(unsealed)?;
        Ok(issuer)
    }

    /// Returns a PEM chain that binds a public key (DER `SubjectPublicKeyInfo`) to a daemon's identity and to nothing else.
    ///
    /// # Errors
    /// [`SignError`].
    pub fn sign(&self, seal: &SealKey, identity: &PeerIdentity, public_key: &[u8], now: WallMicros) -> Result<String, SignError> {
        self.sign_for(seal, identity, public_key, now, Duration::MAX)
    }

    /// Like [`SealedIssuer::sign`], for a certificate that lasts at most `lifetime_max`.
    ///
    /// # Errors
    /// [`SignError`].
    pub fn sign_for(
        &self,
        seal: &SealKey,
        identity: &PeerIdentity,
        public_key: &[u8],
        now: WallMicros,
        lifetime_max: Duration,
    ) -> Result<String, SignError> {
        let (opened, lifetime) = (self.open(seal)?, Duration::from_secs(self.lifetime_seconds).min(lifetime_max));
        remaining_lifetime(&self.certificate, now, lifetime)?;
        let key = SubjectPublicKeyInfo::from_der(public_key).map_err(|_| SignError::PublicKey)?;
        Ok(certs::certify_node(&opened, identity, &[], &key, now, lifetime)? + &self.certificate)
    }

    /// Whether [`SealedIssuer::sign`] would succeed with this seal key.
    ///
    /// # Errors
    /// [`SignError::EndsTooSoon`] or [`SignError::WrongSeal`].
    pub fn check(&self, seal: &SealKey, now: WallMicros) -> Result<(), SignError> {
        self.open(seal)?;
        remaining_lifetime(&self.certificate, now, Duration::from_secs(self.lifetime_seconds)).map(drop)
    }

    fn open(&self, seal: &SealKey) -> Result<CertificatePem, SignError> {
        let (nonce, mut bytes) = (Nonce::assume_unique_for_key(self.nonce), self.sealed_key.clone());
        let key = seal.0.open_in_place(nonce, self.associated_data(), &mut bytes).map_err(|_| SignError::WrongSeal)?;
        Ok(CertificatePem { certificate: self.certificate.clone(), key: String::from_utf8_lossy(key).into_owned() })
    }

    fn associated_data(&self) -> Aad<String> {
        Aad::from(format!("{}\n{}", self.lifetime_seconds, self.certificate))
    }
}

/// An intermediate CA that expires with `ca`, which must last for at least `needed`.
fn issuer_params(
    name: &str,
    ca: &CertificatePem,
    key: &KeyPair,
    now: WallMicros,
    needed: Duration,
) -> Result<CertificateParams, SignError> {
    // An unreadable CA is reported as that, and not as one that expires.
    certs::signer(ca)?;
    let mut params = certs::params(name, key, now, remaining_lifetime(&ca.certificate, now, needed)?);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// The remaining lifetime of a CA certificate. Fails if it is less than `needed`.
fn remaining_lifetime(certificate: &str, now: WallMicros, needed: Duration) -> Result<Duration, SignError> {
    let ends = certs::validity(certificate.as_bytes()).and_then(|(_, ends)| u64::try_from(ends).ok()).unwrap_or(0);
    let left = Duration::from_secs(ends.saturating_sub(now.0 / 1_000_000));
    if left >= needed { Ok(left) } else { Err(SignError::EndsTooSoon) }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::Arc;

    use isochrone_ident::WallClock;

    use super::*;
    use crate::certs::{CA_VALIDITY, LEAF_VALIDITY};
    use crate::{Credentials, RenewalKey, TlsError};

    const NOW: WallMicros = WallMicros(1_700_000_000_000_000);

    fn me() -> PeerIdentity {
        "spiffe://demo/region/us-east/node/0000000000000000000000000000002a".parse().expect("an identity")
    }

    fn new_seal() -> SealKey {
        SealKey::from_pem(SealKey::generate_pem().expect("made").as_bytes()).expect("reads")
    }

    /// Creates a CA as release 0.1.0 did, with a path length of 0. That constraint is not enforced on a trust anchor.
    fn delegated() -> (CertificatePem, SealKey, SealedIssuer) {
        let key = certs::new_key(&PKCS_ED25519).expect("made");
        let mut params = certs::params("demo authority", &key, NOW, CA_VALIDITY);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let ca = CertificatePem { certificate: params.self_signed(&key).expect("made").pem(), key: key.serialize_pem() };
        let seal = new_seal();
        let issuer = SealedIssuer::create(&ca, &seal, NOW, LEAF_VALIDITY).expect("made");
        (ca, seal, issuer)
    }

    #[test]
    fn m10_an_issuer_can_certify_daemons_but_not_hosts() {
        let (ca, seal, issuer) = delegated();
        let wall: WallClock = Arc::new(|| NOW);
        let check = |names: &[String]| {
            let mut own = certs::issue_node(&issuer.open(&seal).expect("opens"), &me(), names, NOW, LEAF_VALIDITY).expect("made");
            own.certificate += &issuer.certificate;
            Credentials::Memory { own, authorities: ca.certificate.clone() }.check(&me(), &wall)
        };
        assert_eq!(check(&[]), Ok(()));
        for host in ["shop.example", "127.0.0.1", "::1"] {
            assert_matches!(check(&[host.to_owned()]), Err(TlsError::Chain(_)), "{host}");
        }
    }

    #[test]
    fn m10_nothing_is_signed_with_another_seal_a_changed_lifetime_or_past_the_cas_expiry() {
        let ((_, seal, issuer), key) = (delegated(), RenewalKey::generate().expect("made").public_der());
        assert!(issuer.sign(&seal, &me(), &key, NOW).is_ok());
        assert!(!String::from_utf8_lossy(&issuer.sealed_key).contains("PRIVATE"));
        assert_matches!(issuer.sign(&new_seal(), &me(), &key, NOW), Err(SignError::WrongSeal));
        let longer = SealedIssuer { lifetime_seconds: issuer.lifetime_seconds + 1, ..issuer.clone() };
        assert_matches!(longer.sign(&seal, &me(), &key, NOW), Err(SignError::WrongSeal));
        assert_matches!(issuer.sign(&seal, &me(), b"garbage", NOW), Err(SignError::PublicKey));
        let late = NOW.plus_millis((CA_VALIDITY - LEAF_VALIDITY / 2).as_secs() * 1000);
        assert_matches!(issuer.sign(&seal, &me(), &key, late), Err(SignError::EndsTooSoon));
    }
}
