//! Authentication in the access phase. It comes before the lookup, so a hit serves no client that a miss would refuse (I8).

mod basic;
mod connection;
mod denial;
mod forward;
mod jwt;

use std::sync::{Arc, OnceLock};

use http::request::Parts;
use isochrone_auth::{KeySet, signed_url};
use isochrone_ident::WallMicros;
use moka::sync::Cache;

use crate::jwks::JwksSource;
use crate::planted::PlantedBug;
use crate::route::{AccessInput, AccessRule, CompiledMethod, Identity, PartsDigest, RequestHead, Route, RoutedRequest};
use crate::service_client::ServiceClient;
use basic::PasswordChecks;
pub(super) use connection::{Connection, SignedPage};
pub(crate) use connection::{HttpsListener, VerifiedConnection};
pub(super) use denial::AuthDenial;

/// The most cached verdicts. One takes about 200 bytes, and more with claims.
const VERDICTS_MAX: u64 = 100_000;
const KEY_SOURCES_MAX: u64 = 10_000;

/// A key set's URL and CA file.
type KeyLocation = (String, Option<String>);

/// A credential that was verified.
#[derive(Debug)]
struct Verdict {
    identity: Option<Arc<Identity>>,
    expires: WallMicros,
    /// The keys that verified it.
    keys: Option<Arc<KeySet>>,
}

/// What is known about a client that has not been refused.
#[derive(Debug, Default)]
pub(super) struct Clearance {
    certificate: Option<Arc<Identity>>,
    user: Option<Arc<Identity>>,
    /// The request is admitted only if [`Authenticator::verify`] accepts its credential.
    pub(super) is_pending: bool,
}

impl Clearance {
    /// What the origin gets about the client, which is part of the cache key.
    pub(super) fn identities(&self) -> impl Iterator<Item = &Identity> {
        self.certificate.as_deref().into_iter().chain(self.user.as_deref())
    }
}

/// Checks credentials.
pub(super) struct Authenticator {
    client: ServiceClient,
    /// By a SHA-256 of the rule and the credential. Created on first use, as is the next one.
    verdicts: OnceLock<Cache<[u8; 32], Arc<Verdict>, foldhash::fast::FixedState>>,
    /// Sites share their issuer's keys, and keep them when their settings change.
    key_sources: OnceLock<Cache<KeyLocation, Arc<JwksSource>>>,
    passwords: PasswordChecks,
    pub(super) https: OnceLock<HttpsListener>,
}

/// The value of the only `Authorization` header after its scheme.
fn authorization<'a>(head: &RequestHead<'a>, scheme: &str) -> Option<&'a [u8]> {
    let mut lines = head.headers.values("authorization");
    let (line, None) = (lines.next()?, lines.next()) else { return None };
    let (named, rest) = line.split_at_checked(scheme.len())?;
    named.eq_ignore_ascii_case(scheme.as_bytes()).then_some(rest.strip_prefix(b" ")?.trim_ascii())
}

fn verdict_key(rule: &AccessRule, credential: &[u8]) -> [u8; 32] {
    let mut digest = PartsDigest::new(if PlantedBug::VerdictSharedByRules.is_planted() { &[] } else { &rule.id });
    digest.add(Some(credential));
    digest.finish()
}

const fn seconds(now: WallMicros) -> u64 {
    now.0 / 1_000_000
}

impl Authenticator {
    pub(super) fn new(client: ServiceClient) -> Self {
        Self {
            client,
            verdicts: OnceLock::new(),
            key_sources: OnceLock::new(),
            passwords: PasswordChecks::default(),
            https: OnceLock::new(),
        }
    }

    /// Checks the connection and the credentials, as far as that needs neither waiting nor much computation.
    pub(super) fn check(
        &self,
        route: &Route<'_>,
        head: &RequestHead<'_>,
        connection: Connection<'_>,
        now: WallMicros,
    ) -> Result<Clearance, AuthDenial> {
        let input = route.access_input(head);
        let mut clearance =
            Clearance { certificate: self.check_connection(route.origin, &input, connection, now)?, ..Clearance::default() };
        let Some(rule) = route.access() else { return Ok(clearance) };
        if let CompiledMethod::SignedUrl(keys) = &rule.method {
            if connection.signed_page != Some(&SignedPage(rule.id)) {
                check_signature(keys, &input, now)?;
            }
        } else if let Some(verdict) = self.cached_verdict(rule, &input, now) {
            clearance.user.clone_from(&verdict.identity);
        } else {
            clearance.is_pending = true;
        }
        Ok(clearance)
    }

    /// Verifies the credential that [`Authenticator::check`] has left pending, and adds its identity to the request. `sent` is the request
    /// as the client sent it.
    pub(super) async fn verify(&self, request: &mut RoutedRequest, sent: &Parts, now: WallMicros) -> Result<(), AuthDenial> {
        let Some(rule) = request.access() else { return Ok(()) };
        let head = RequestHead::of(sent);
        let input = &request.access_input(&head);
        let (verdict, cookies) = match &rule.method {
            CompiledMethod::SignedUrl(keys) => return check_signature(keys, input, now),
            CompiledMethod::Jwt(spec, source) => (self.verify_jwt(rule, spec, source, input.head, now).await?, Vec::new()),
            CompiledMethod::Basic(users) => (self.verify_password(rule, users, input, now).await?, Vec::new()),
            CompiledMethod::Forward(spec) => self.verify_by_service(rule, spec, input, now).await?,
        };
        let identity = verdict.identity.clone();
        self.remember(rule, input, verdict, now);
        if let Some(identity) = identity {
            request.add_identity(&identity);
        }
        request.client_cookies = cookies;
        Ok(())
    }

    fn remember(&self, rule: &AccessRule, input: &AccessInput<'_>, verdict: Verdict, now: WallMicros) {
        if let Some(key) = key_of(rule, input).filter(|_| now < verdict.expires) {
            let new = || {
                let builder = Cache::builder().max_capacity(VERDICTS_MAX).eviction_policy(moka::policy::EvictionPolicy::lru());
                builder.build_with_hasher(foldhash::fast::FixedState::default())
            };
            self.verdicts.get_or_init(new).insert(key, Arc::new(verdict));
        }
    }

    fn cached_verdict(&self, rule: &AccessRule, input: &AccessInput<'_>, now: WallMicros) -> Option<Arc<Verdict>> {
        let verdict = self.verdicts.get()?.get(&key_of(rule, input)?).filter(|verdict| now < verdict.expires)?;
        let CompiledMethod::Jwt(_, source) = &rule.method else { return Some(verdict) };
        let source = source.get()?;
        (!source.is_due(seconds(now)) && source.is_current(verdict.keys.as_ref()?)).then_some(verdict)
    }
}

fn check_signature(keys: &[signed_url::SigningKey], input: &AccessInput<'_>, now: WallMicros) -> Result<(), AuthDenial> {
    if !input.head.is_read() {
        return Err(AuthDenial::forbidden("a signed URL allows only GET and HEAD"));
    }
    signed_url::verify(keys, input.host, input.head.target, seconds(now)).map_err(AuthDenial::forbidden)
}

/// The key of a request's verdict. `None` if it has no credential, or its verdicts are not cached.
fn key_of(rule: &AccessRule, input: &AccessInput<'_>) -> Option<[u8; 32]> {
    match &rule.method {
        CompiledMethod::Jwt(spec, _) => Some(verdict_key(rule, jwt::token_of(spec, input.head)?)),
        CompiledMethod::Basic(_) => Some(verdict_key(rule, authorization(input.head, "basic")?)),
        CompiledMethod::Forward(spec) => forward::verdict_key(rule, spec, input),
        CompiledMethod::SignedUrl(_) => None,
    }
}

/// The identity with these values, if the rule has identities.
fn identity_of(rule: &AccessRule, values: impl IntoIterator<Item = Option<Vec<u8>>>) -> Result<Option<Arc<Identity>>, AuthDenial> {
    let identity = || Identity::new(&rule.headers, values).map(Arc::new).ok_or_else(AuthDenial::unusable_identity);
    rule.has_identities().then(identity).transpose()
}
