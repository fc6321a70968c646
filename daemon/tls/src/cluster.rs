//! What the cluster provides to a daemon's listeners: certificates from ACME, the responses to its challenges, and ticket keys.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};

use isochrone_ident::lock;
use rustls::ServerConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::{Certificate, TicketKeys};

/// The ALPN protocol with which a CA validates TLS-ALPN-01 (RFC 8737).
pub const ACME_ALPN: &[u8] = b"acme-tls/1";
/// The most challenge responses that are kept. The oldest one makes way for a new one.
const CHALLENGES_MAX: usize = 4096;

/// Gets a certificate for an SNI name that has none, if that is allowed. It completes when the certificate is in place, or will not be.
pub type OnDemand = Box<dyn Fn(String) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send + Sync>;

/// A challenge's response, and when it expires.
type ChallengeMap<T> = Mutex<HashMap<String, (T, i64)>>;

/// The TLS state that all listeners of a daemon share.
pub struct ClusterTls {
    certificates: RwLock<HashMap<Box<str>, Arc<Certificate>>>,
    /// By token.
    http_challenges: ChallengeMap<String>,
    /// By name.
    alpn_challenges: ChallengeMap<Arc<ServerConfig>>,
    on_demand: OnceLock<OnDemand>,
    /// The keys for session tickets.
    pub tickets: Arc<TicketKeys>,
}

impl ClusterTls {
    /// Starts without certificates. `now` is in seconds since 1970.
    #[must_use]
    pub fn new(now: i64) -> Self {
        Self {
            certificates: RwLock::default(),
            http_challenges: Mutex::default(),
            alpn_challenges: Mutex::default(),
            on_demand: OnceLock::new(),
            tickets: Arc::new(TicketKeys::new(now)),
        }
    }

    /// The certificate that was ordered for exactly this name or wildcard.
    #[must_use]
    pub fn certificate(&self, name: &str) -> Option<Arc<Certificate>> {
        self.certificates.read().unwrap_or_else(PoisonError::into_inner).get(name).cloned()
    }

    /// Replaces or removes it.
    pub fn set_certificate(&self, name: &str, certificate: Option<Arc<Certificate>>) {
        let mut certificates = self.certificates.write().unwrap_or_else(PoisonError::into_inner);
        match certificate {
            Some(certificate) => certificates.insert(name.into(), certificate),
            None => certificates.remove(name),
        };
    }

    /// Installs the function for certificates on demand. Only the first call has an effect.
    pub fn set_on_demand(&self, on_demand: OnDemand) {
        let _ = self.on_demand.set(on_demand);
    }

    /// Calls that function, if there is one.
    pub async fn obtain(&self, name: &str) {
        if let Some(on_demand) = self.on_demand.get() {
            on_demand(name.to_ascii_lowercase()).await;
        }
    }

    /// Serves an HTTP-01 response until [`ClusterTls::expire_challenges`] is called at `expires` or later.
    pub fn add_http_challenge(&self, token: String, response: String, expires: i64) {
        insert(&self.http_challenges, token, response, expires);
    }

    /// The HTTP-01 response for a token.
    #[must_use]
    pub fn http_challenge(&self, token: &str) -> Option<String> {
        lock(&self.http_challenges).get(token).map(|(response, _)| response.clone())
    }

    /// The same for TLS-ALPN-01. The certificate is not parsed, because webpki rejects its critical extension.
    ///
    /// # Errors
    /// If the key is of an unsupported type.
    pub fn add_alpn_challenge(
        &self,
        name: String,
        (certificate, key): (CertificateDer<'static>, PrivateKeyDer<'static>),
        expires: i64,
    ) -> Result<(), rustls::Error> {
        let key = CertifiedKey::new(vec![certificate], isochrone_crypto::provider().key_provider.load_private_key(key)?);
        let mut config = crate::config_builder().with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        config.alpn_protocols = vec![ACME_ALPN.to_vec()];
        insert(&self.alpn_challenges, name, Arc::new(config), expires);
        Ok(())
    }

    /// The configuration for a handshake that offers [`ACME_ALPN`].
    #[must_use]
    pub fn alpn_challenge(&self, name: &str) -> Option<Arc<ServerConfig>> {
        lock(&self.alpn_challenges).get(&name.to_ascii_lowercase()).map(|(config, _)| Arc::clone(config))
    }

    /// Drops the responses that have expired.
    pub fn expire_challenges(&self, now: i64) {
        lock(&self.http_challenges).retain(|_, (_, expires)| now < *expires);
        lock(&self.alpn_challenges).retain(|_, (_, expires)| now < *expires);
    }
}

fn insert<T>(challenges: &ChallengeMap<T>, key: String, response: T, expires: i64) {
    let mut challenges = lock(challenges);
    if challenges.len() >= CHALLENGES_MAX
        && let Some(oldest) = challenges.iter().min_by_key(|(_, (_, expires))| *expires).map(|(key, _)| key.clone())
    {
        challenges.remove(&oldest);
    }
    challenges.insert(key, (response, expires));
}

impl std::fmt::Debug for ClusterTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterTls")
    }
}
