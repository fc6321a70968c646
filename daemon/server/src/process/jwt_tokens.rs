//! `[[jwt_token]]`: JWTs as bearer tokens of the client and admin APIs.

use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use isochrone_auth::{Claims, JwtError, KeySet};
use isochrone_config::JwtToken;
use isochrone_edge::{Token, TokenRejection, TokenVerifier};
use isochrone_ident::{WallClock, lock};
use isochrone_proxy::{JwksSource, ServiceClient, TokenError};
use moka::sync::Cache;
use sha2::{Digest, Sha256};

use super::settings::grants;

const VERIFIED_MAX: u64 = 100_000;
const SUBJECT_CHARS_MAX: usize = 200;

/// The cluster file's JWT issuers.
pub(super) struct JwtTokens {
    client: ServiceClient,
    wall: WallClock,
    active: Mutex<Option<Arc<ActiveIssuers>>>,
}

/// It is replaced, with its cache, when the settings change.
struct ActiveIssuers {
    issuers: Vec<(JwtToken, Arc<JwksSource>)>,
    /// By the token's hash.
    verified: Cache<[u8; 32], Arc<VerifiedToken>>,
}

struct VerifiedToken {
    token: Arc<Token>,
    /// In seconds since 1970.
    expires: u64,
    /// The keys that verified it.
    keys: Vec<(Arc<JwksSource>, Arc<KeySet>)>,
}

impl JwtTokens {
    pub(super) const fn new(client: ServiceClient, wall: WallClock) -> Self {
        Self { client, wall, active: Mutex::new(None) }
    }

    /// Activates a cluster file's issuers. Keys that were fetched before are kept.
    pub(super) fn configure(&self, specs: Vec<JwtToken>) {
        let mut active = lock(&self.active);
        let old = active.as_ref().map_or(&[][..], |active| &active.issuers);
        if old.iter().map(|(spec, _)| spec).eq(&specs) {
            return;
        }
        let mut issuers: Vec<(JwtToken, Arc<JwksSource>)> = Vec::new();
        for spec in specs {
            let is_same = |other: &JwtToken| other.issuer.jwks_url == spec.issuer.jwks_url && other.issuer.ca == spec.issuer.ca;
            let known = old.iter().chain(&issuers).find(|(other, _)| is_same(other)).map(|(_, source)| Arc::clone(source));
            let source = known.unwrap_or_else(|| JwksSource::new(self.client.clone(), &spec.issuer));
            issuers.push((spec, source));
        }
        let verified = Cache::builder().max_capacity(VERIFIED_MAX).eviction_policy(moka::policy::EvictionPolicy::lru()).build();
        *active = (!issuers.is_empty()).then(|| Arc::new(ActiveIssuers { issuers, verified }));
    }

    fn now(&self) -> u64 {
        (self.wall)().millis() / 1000
    }
}

impl ActiveIssuers {
    fn cached(&self, sha256: &[u8; 32], now: u64) -> Option<Arc<VerifiedToken>> {
        self.verified
            .get(sha256)
            .filter(|verified| now < verified.expires && verified.keys.iter().all(|(source, keys)| source.is_current(keys)))
    }

    /// Verifies a token with the keys at hand, and remembers it. It has the rights of all entries that accept it, and the first one's name
    /// with its own subject.
    fn verify(&self, text: &[u8], now: u64) -> Result<Arc<Token>, TokenError> {
        self.accept(text, self.issuers.iter().map(|(spec, source)| source.verify_now(text, &spec.issuer, now)))
    }

    /// The same, but it fetches keys that are due or missing.
    async fn fetch_and_verify(&self, text: &[u8], now: u64) -> Result<Arc<Token>, TokenError> {
        let mut results = Vec::new();
        for (spec, source) in &self.issuers {
            results.push(source.verify(text, &spec.issuer, now).await);
        }
        self.accept(text, results.into_iter())
    }

    /// `results` has one item for each issuer.
    fn accept(
        &self,
        text: &[u8],
        results: impl Iterator<Item = Result<(Claims, Arc<KeySet>), TokenError>>,
    ) -> Result<Arc<Token>, TokenError> {
        let sha256 = Sha256::digest(text).into();
        let mut accepted = None;
        let mut keys = Vec::new();
        let mut error = TokenError::Invalid(JwtError::Issuer);
        for ((spec, source), result) in self.issuers.iter().zip(results) {
            match result {
                Ok((claims, set)) => {
                    let subject: String = claims.text("sub").unwrap_or_default().escape_debug().take(SUBJECT_CHARS_MAX).collect();
                    let first = || (Token { name: format!("{}:{subject}", spec.name).into(), sha256, grants: Vec::new() }, claims.expires);
                    accepted.get_or_insert_with(first).0.grants.extend(grants(&spec.rights));
                    keys.push((Arc::clone(source), set));
                }
                Err(TokenError::Invalid(JwtError::Issuer)) => {}
                Err(other) => error = other,
            }
        }
        let (token, expires) = accepted.ok_or(error)?;
        let token = Arc::new(token);
        self.verified.insert(sha256, Arc::new(VerifiedToken { token: Arc::clone(&token), expires, keys }));
        Ok(token)
    }
}

impl TokenVerifier for JwtTokens {
    fn verify<'a>(&'a self, token: &'a [u8]) -> BoxFuture<'a, Result<Arc<Token>, TokenRejection>> {
        Box::pin(async move {
            if let Some(known) = self.verify_without_waiting(token) {
                return Ok(known);
            }
            let active = lock(&self.active).clone().ok_or(TokenRejection::Unknown)?;
            active.fetch_and_verify(token, self.now()).await.map_err(|error| match error {
                TokenError::NoKeys => TokenRejection::Unavailable,
                TokenError::Invalid(JwtError::Malformed) => TokenRejection::Unknown,
                TokenError::Invalid(why) => TokenRejection::Invalid(why.to_string()),
            })
        })
    }

    fn verify_without_waiting(&self, token: &[u8]) -> Option<Arc<Token>> {
        let active = lock(&self.active).clone()?;
        let now = self.now();
        let known = active.cached(&Sha256::digest(token).into(), now)?;
        let needs_new_keys = known.keys.iter().any(|(source, _)| source.is_due(now));
        (!needs_new_keys).then(|| Arc::clone(&known.token))
    }

    fn current(&self, sha256: &[u8; 32]) -> Option<Arc<Token>> {
        let (active, now) = (lock(&self.active).clone()?, self.now());
        let verified = active.cached(sha256, now)?;
        verified.keys.iter().filter(|(source, _)| source.is_due(now)).for_each(|(source, _)| source.refresh_in_background(now));
        Some(Arc::clone(&verified.token))
    }

    fn verify_again(&self, token: &[u8]) -> Option<Arc<Token>> {
        let active = lock(&self.active).clone()?;
        let now = self.now();
        for (_, source) in active.issuers.iter().filter(|(_, source)| source.is_due(now)) {
            source.refresh_in_background(now);
        }
        active.verify(token, now).ok()
    }
}

impl std::fmt::Debug for JwtTokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JwtTokens")
    }
}
