//! An issuer's key set: fetched on first use, refreshed while it is used, and kept while the issuer is down.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::Request;
use isochrone_auth::{Claims, JwtError, JwtRules, KeySet, KeySetError, UnverifiedJwt};
use isochrone_config::JwtIssuerSpec;
use metrics::counter;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::ServiceClient;
use crate::account::escape_text;

const REFRESH_SECONDS: u64 = 300;
/// Keys that are older than this are used only after another attempt to fetch them.
const STALE_SECONDS: u64 = 3600;
/// The shortest time between two fetches. Any client can cause one with an unknown key id.
const FETCH_INTERVAL: Duration = Duration::from_secs(10);
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a token is not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token is at fault.
    #[error(transparent)]
    Invalid(#[from] JwtError),
    /// No key set has been fetched yet.
    #[error("the issuer's keys are unavailable")]
    NoKeys,
}

/// The keys at one URL.
#[derive(Debug)]
pub struct JwksSource {
    client: ServiceClient,
    url: String,
    ca: Option<String>,
    /// It keeps its address as long as the keys are the same.
    keys: ArcSwapOption<KeySet>,
    /// In seconds since 1970.
    fetched_at: AtomicU64,
    refresh_at: AtomicU64,
    /// When the last fetch ended. Held during a fetch.
    last_fetch: Arc<Mutex<Option<Instant>>>,
}

impl JwksSource {
    /// A source that has not fetched anything yet.
    #[must_use]
    pub fn new(client: ServiceClient, issuer: &JwtIssuerSpec) -> Arc<Self> {
        let (url, ca, keys, last_fetch) = (issuer.jwks_url.clone(), issuer.ca.clone(), ArcSwapOption::empty(), Arc::default());
        Arc::new(Self { client, url, ca, keys, fetched_at: AtomicU64::new(0), refresh_at: AtomicU64::new(0), last_fetch })
    }

    /// Whether these keys have not been replaced. A token that they verified is then still authentic.
    #[must_use]
    pub fn is_current(&self, keys: &Arc<KeySet>) -> bool {
        self.keys.load().as_ref().is_some_and(|current| Arc::ptr_eq(current, keys))
    }

    /// Whether the keys should be fetched again. `now` is in seconds since 1970.
    #[must_use]
    pub fn is_due(&self, now: u64) -> bool {
        now >= self.refresh_at.load(Ordering::Relaxed)
    }

    /// Verifies a token with the keys at hand, and returns them with its claims.
    ///
    /// # Errors
    /// [`TokenError`].
    pub fn verify_now(&self, token: &[u8], issuer: &JwtIssuerSpec, now: u64) -> Result<(Claims, Arc<KeySet>), TokenError> {
        let rules = JwtRules { issuer: &issuer.issuer, audiences: &issuer.audiences, required: &issuer.required };
        let token = UnverifiedJwt::parse(token, rules, now)?;
        let keys = self.keys.load_full().ok_or(TokenError::NoKeys)?;
        Ok((token.verify(&keys)?.clone(), keys))
    }

    /// The same, but it fetches the keys if they are due, or lack the token's key.
    ///
    /// # Errors
    /// [`TokenError`].
    pub fn verify<'a>(
        self: &'a Arc<Self>,
        token: &'a [u8],
        issuer: &'a JwtIssuerSpec,
        now: u64,
    ) -> BoxFuture<'a, Result<(Claims, Arc<KeySet>), TokenError>> {
        Box::pin(async move {
            let result = self.verify_now(token, issuer, now);
            let is_stale = || self.is_due(now) && now >= self.fetched_at.load(Ordering::Relaxed) + STALE_SECONDS;
            if result.as_ref().map_or_else(TokenError::needs_newer_keys, |_| is_stale()) {
                self.refresh(now).await;
                return self.verify_now(token, issuer, now);
            }
            if result.is_ok() && self.is_due(now) {
                self.refresh_in_background(now);
            }
            result
        })
    }

    /// Starts a fetch, unless one is running or has just ended.
    pub fn refresh_in_background(self: &Arc<Self>, now: u64) {
        if let Ok(last_fetch) = Arc::clone(&self.last_fetch).try_lock_owned() {
            self.start_fetch(last_fetch, now);
        }
    }

    /// The same, but it waits for that fetch.
    pub async fn refresh(self: &Arc<Self>, now: u64) {
        self.start_fetch(Arc::clone(&self.last_fetch).lock_owned().await, now);
        drop(self.last_fetch.lock().await);
    }

    /// The fetch is a task of its own, so that a client that disconnects does not cancel it.
    fn start_fetch(self: &Arc<Self>, mut last_fetch: tokio::sync::OwnedMutexGuard<Option<Instant>>, now: u64) {
        if last_fetch.is_some_and(|ended| ended.elapsed() < FETCH_INTERVAL) {
            return;
        }
        let source = Arc::clone(self);
        source.refresh_at.store(now + FETCH_INTERVAL.as_secs(), Ordering::Relaxed);
        tokio::spawn(async move {
            let result = source.fetch().await;
            counter!("isochrone_jwks_fetches_total", "result" => if result.is_ok() { "ok" } else { "failed" }).increment(1);
            match result {
                Ok(keys) => source.install(keys, now),
                Err(error) => {
                    tracing::warn!(
                        url = source.url,
                        error = escape_text(&error),
                        "cannot fetch the JWKS; the last keys, if any, stay in use"
                    );
                }
            }
            *last_fetch = Some(Instant::now());
        });
    }

    fn install(&self, keys: KeySet, now: u64) {
        if self.keys.load().as_deref() != Some(&keys) {
            self.keys.store(Some(Arc::new(keys)));
        }
        self.fetched_at.store(now, Ordering::Relaxed);
        self.refresh_at.store(now + REFRESH_SECONDS, Ordering::Relaxed);
    }

    async fn fetch(&self) -> Result<KeySet, String> {
        let request = Request::get(&self.url).body(Bytes::new()).map_err(|error| error.to_string())?;
        let response = self.client.send(request, self.ca.clone(), FETCH_TIMEOUT).await?;
        if !response.status().is_success() {
            return Err(format!("it responded with {}", response.status()));
        }
        match KeySet::parse(response.body()) {
            // The issuer is up, and has withdrawn its keys.
            Err(error @ KeySetError::NoKey) => {
                tracing::warn!(url = self.url, %error, "the JWKS has no usable key; all tokens of this issuer are rejected");
                Ok(KeySet::default())
            }
            parsed => parsed.map_err(|error| error.to_string()),
        }
    }
}

impl TokenError {
    /// Whether a newer key set could make the token valid. Issuers that use no key ids, or reuse them, replace a key silently.
    #[must_use]
    pub const fn needs_newer_keys(&self) -> bool {
        matches!(self, Self::NoKeys | Self::Invalid(JwtError::UnknownKey | JwtError::Signature))
    }
}
