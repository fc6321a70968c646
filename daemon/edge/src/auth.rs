//! Authentication and authorization. Tokens are stored as hashes, and have rights per namespace. A client sends its token as `Bearer`, or
//! as the password of `Basic`.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt};
use http::HeaderMap;
use http::header::{AUTHORIZATION, ORIGIN, USER_AGENT};
use isochrone_command::IdempotencyKey;
use isochrone_ident::{CACHE, Namespace, is_cache_database};
use sha2::{Digest, Sha256};

/// The reserved namespace that represents rights on locks: `read` to see a lock's holder, `write` for everything else. No real namespace
/// can have this name, because the prefix `isochrone-` is reserved.
pub const LOCKS: &str = "isochrone-locks";

/// The reserved namespace that represents rights on sagas: `read` to see their progress, `write` to start and cancel them. Each step also
/// needs the right for its own action.
pub const SAGAS: &str = "isochrone-sagas";

/// The reserved namespace that represents the `monitor` right: [`Right::Read`] on it opens the admin listener's health reports. `read` on
/// `*` does not.
pub const MONITOR: &str = "isochrone-monitor";

/// What a token allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// Reads and listings.
    Read,
    /// Puts and deletes. Does not imply [`Right::Read`].
    Write,
    /// Everything. With [`Scope::All`], this includes the admin API.
    Admin,
}

/// Where a right applies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Scope {
    /// `*`: every namespace, and the daemon itself.
    All,
    /// One namespace.
    Namespace(Namespace),
}

/// One right in one scope.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// Where the right applies.
    pub scope: Scope,
    /// What it allows.
    pub right: Right,
}

impl Grant {
    fn allows(&self, right: Right, namespace: Option<&str>) -> bool {
        let here = match (&self.scope, namespace) {
            (Scope::All, _) => true,
            (Scope::Namespace(mine), Some(requested)) => {
                mine.as_str() == requested || (mine.as_str() == CACHE && is_cache_database(requested))
            }
            (Scope::Namespace(_), None) => false,
        };
        here && (self.right == right || self.right == Right::Admin)
    }
}

/// A token as the daemon stores it. Its secret is not stored.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The token's name, which appears in logs.
    pub name: Arc<str>,
    /// SHA-256 of the token's text. Tokens are random and long, so no slow hash is needed.
    pub sha256: [u8; 32],
    /// Its rights. Everything else is denied.
    pub grants: Vec<Grant>,
}

impl Token {
    /// The hash that is stored for a token's secret.
    #[must_use]
    pub fn hash(text: &str) -> [u8; 32] {
        Sha256::digest(text.as_bytes()).into()
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Token").field("name", &self.name).field("grants", &self.grants).finish_non_exhaustive()
    }
}

/// Why a [`TokenVerifier`] does not accept a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenRejection {
    /// It is not a token of that kind.
    Unknown,
    /// It is invalid for this reason, which the client gets.
    Invalid(String),
    /// It cannot be checked at the moment.
    Unavailable,
}

/// Verifies tokens that are not listed, such as JWTs.
pub trait TokenVerifier: std::fmt::Debug + Send + Sync + 'static {
    /// Verifies the token of a new request.
    fn verify<'a>(&'a self, token: &'a [u8]) -> BoxFuture<'a, Result<Arc<Token>, TokenRejection>>;

    /// The token with this hash, if it was verified earlier and is still valid.
    fn current(&self, sha256: &[u8; 32]) -> Option<Arc<Token>>;

    /// Verifies the token of an open stream or connection again, without waiting. It is called when [`TokenVerifier::current`] does not
    /// know the token, such as after the issuer has published another key.
    fn verify_again(&self, _token: &[u8]) -> Option<Arc<Token>> {
        None
    }
}

/// The active tokens. They are replaced at run time when the cluster file changes.
#[derive(Debug)]
pub struct Auth {
    /// `None` if authentication is off.
    tokens: Option<ArcSwap<Vec<Arc<Token>>>>,
    verifier: OnceLock<Arc<dyn TokenVerifier>>,
}

/// The authenticated sender of a request.
#[derive(Debug, Clone)]
pub(crate) enum ClientIdentity {
    /// Authentication is off, or the route needs no token.
    Anyone,
    /// The bearer of that token, with its text if a [`TokenVerifier`] accepted it.
    Bearer(Arc<Token>, Option<TokenText>),
}

/// A token as the client sent it.
#[derive(Clone)]
pub(crate) struct TokenText(Arc<[u8]>);

impl std::fmt::Debug for TokenText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenText")
    }
}

/// Why authentication failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnknownClient {
    /// The request has no token.
    Missing,
    /// The token is not an active one.
    Wrong,
    /// A browser sent `Basic` credentials, which it may have added automatically.
    Ambient,
}

impl Auth {
    /// `auth.mode = "none"`: every request is allowed everything.
    #[must_use]
    pub const fn none() -> Self {
        Self { tokens: None, verifier: OnceLock::new() }
    }

    /// `auth.mode = "tokens"`: every request under `/v1` must present one of these.
    #[must_use]
    pub fn tokens(tokens: Vec<Token>) -> Self {
        Self { tokens: Some(ArcSwap::from_pointee(tokens.into_iter().map(Arc::new).collect())), verifier: OnceLock::new() }
    }

    /// Also accepts what `verifier` accepts. Only the first call has an effect.
    pub fn set_verifier(&self, verifier: Arc<dyn TokenVerifier>) {
        let _ = self.verifier.set(verifier);
    }

    /// Replaces the tokens immediately, also for requests on open connections. Does nothing if authentication is off.
    pub fn set(&self, tokens: Vec<Token>) {
        if let Some(current) = &self.tokens {
            current.store(Arc::new(tokens.into_iter().map(Arc::new).collect()));
        }
    }

    /// Whether authentication is off.
    #[must_use]
    pub const fn is_none(&self) -> bool {
        self.tokens.is_none()
    }

    /// Refreshes the identity of a long-running request with its token's current rights. A removed token has none.
    pub(crate) fn refresh(&self, identity: &ClientIdentity) -> ClientIdentity {
        let (Some(tokens), ClientIdentity::Bearer(presented, text)) = (&self.tokens, identity) else { return identity.clone() };
        let current = tokens.load().iter().rfind(|token| token.sha256 == presented.sha256).cloned();
        let current = current.or_else(|| {
            let verifier = self.verifier.get()?;
            verifier.current(&presented.sha256).or_else(|| verifier.verify_again(&text.as_ref()?.0))
        });
        ClientIdentity::Bearer(current.unwrap_or_else(|| Arc::new(Token { grants: Vec::new(), ..Token::clone(presented) })), text.clone())
    }

    /// Authenticates a request whose token [`Auth::identify`] does not know.
    pub(crate) async fn verify(&self, headers: &HeaderMap) -> Result<ClientIdentity, TokenRejection> {
        self.verify_unlisted(&presented_token(headers).map_err(|_| TokenRejection::Unknown)?).await
    }

    async fn verify_unlisted(&self, text: &[u8]) -> Result<ClientIdentity, TokenRejection> {
        let token = self.verifier.get().ok_or(TokenRejection::Unknown)?.verify(text).await?;
        Ok(ClientIdentity::Bearer(token, Some(TokenText(text.into()))))
    }

    /// Authenticates a request by a listed token.
    pub(crate) fn identify(&self, headers: &HeaderMap) -> Result<ClientIdentity, UnknownClient> {
        let Some(tokens) = &self.tokens else { return Ok(ClientIdentity::Anyone) };
        find_listed(&tokens.load(), &presented_token(headers)?).ok_or(UnknownClient::Wrong)
    }

    /// The credential of a client that has sent no token. `None` unless authentication is off.
    #[must_use]
    pub fn anonymous(&self) -> Option<Credential> {
        self.is_none().then_some(Credential(ClientIdentity::Anyone))
    }

    /// Authenticates a connection of a protocol in which the client sends its token once.
    ///
    /// # Errors
    /// [`TokenRejection`] if the token is neither listed nor accepted by the verifier.
    pub async fn authenticate(&self, token: &[u8]) -> Result<Credential, TokenRejection> {
        let listed = self.tokens.as_ref().map_or(Some(ClientIdentity::Anyone), |tokens| find_listed(&tokens.load(), token));
        Ok(Credential(match listed {
            Some(identity) => identity,
            None => self.verify_unlisted(token).await?,
        }))
    }

    /// Gives a credential its token's current rights. A token that was removed or has expired has none.
    pub fn refresh_credential(&self, credential: &mut Credential) {
        credential.0 = self.refresh(&credential.0);
    }
}

fn find_listed(tokens: &[Arc<Token>], presented: &[u8]) -> Option<ClientIdentity> {
    let presented = Sha256::digest(presented).into();
    // Compare every token in full, even after a match, so that the timing reveals nothing.
    let mut found = None;
    for token in tokens {
        if is_same(&token.sha256, &presented) {
            found = Some(token);
        }
    }
    found.map(|token| ClientIdentity::Bearer(Arc::clone(token), None))
}

/// The right that an open-ended response needs for as long as it lasts.
pub(crate) struct StreamGuard {
    pub(crate) auth: Arc<Auth>,
    pub(crate) identity: ClientIdentity,
    pub(crate) right: Right,
    /// `None` for the daemon itself.
    pub(crate) namespace: Option<Namespace>,
    /// What the client gets last, if it loses the right.
    pub(crate) notice: Option<Bytes>,
}

impl StreamGuard {
    /// Checks the token before each chunk, and ends the stream when it has lost the right.
    pub(crate) fn apply(self, chunks: impl Stream<Item = Bytes>) -> impl Stream<Item = Bytes> {
        let guarded = futures_util::stream::unfold(Some((self, Box::pin(chunks))), |open| async {
            let (guard, mut chunks) = open?;
            let chunk = chunks.next().await;
            if !guard.auth.refresh(&guard.identity).may(guard.right, guard.namespace.as_ref().map(Namespace::as_str)) {
                return Some((guard.notice?, None));
            }
            Some((chunk?, Some((guard, chunks))))
        });
        guarded.fuse()
    }
}

/// The rights of an authenticated connection.
#[derive(Debug, Clone)]
pub struct Credential(ClientIdentity);

impl Credential {
    /// Whether the client has `right` in the namespace.
    #[must_use]
    pub fn allows(&self, right: Right, namespace: &Namespace) -> bool {
        self.0.may(right, Some(namespace.as_str()))
    }
}

impl ClientIdentity {
    /// Whether the client has `right` in a namespace or, with `None`, on the daemon itself.
    pub(crate) fn may(&self, right: Right, namespace: Option<&str>) -> bool {
        match self {
            Self::Anyone => true,
            Self::Bearer(token, _) => token.grants.iter().any(|grant| grant.allows(right, namespace)),
        }
    }

    /// Whether it has a token with the `monitor` right.
    pub(crate) fn is_monitor(&self) -> bool {
        let is_monitor = |grant: &Grant| grant.scope != Scope::All && grant.allows(Right::Read, Some(MONITOR));
        matches!(self, Self::Bearer(token, _) if token.grants.iter().any(is_monitor))
    }

    /// Scopes an `Idempotency-Key` to this client's token name, so that keys survive a rotation of the secret.
    pub(crate) fn scope_key(&self, key: Option<IdempotencyKey>) -> Option<IdempotencyKey> {
        let Self::Bearer(token, _) = self else { return key };
        Some(key?.scoped_to(token.name.as_bytes()))
    }

    /// Scopes an `Idempotency-Key` to the token's hash, so that no other client can derive it. A lock's lease is derived from the result.
    pub(crate) fn scope_key_to_secret(&self, key: Option<IdempotencyKey>) -> Option<IdempotencyKey> {
        let Self::Bearer(token, _) = self else { return key };
        Some(key?.scoped_to(&token.sha256))
    }

    /// The client's name in logs.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Anyone => "anyone",
            Self::Bearer(token, _) => &token.name,
        }
    }
}

/// The token in `Authorization` (RFC 6750 section 2.1, RFC 7617). A repeated header or an empty token counts as missing.
fn presented_token(headers: &HeaderMap) -> Result<Cow<'_, [u8]>, UnknownClient> {
    let mut fields = headers.get_all(AUTHORIZATION).iter();
    let (Some(field), None) = (fields.next(), fields.next()) else { return Err(UnknownClient::Missing) };
    let after = |scheme: &[u8]| {
        let (named, rest) = field.as_bytes().split_at_checked(scheme.len())?;
        named.eq_ignore_ascii_case(scheme).then(|| rest.trim_ascii())
    };
    if let Some(token) = after(b"bearer ") {
        return (!token.is_empty()).then_some(token.into()).ok_or(UnknownClient::Missing);
    }
    let pair = after(b"basic ").and_then(|coded| STANDARD.decode(coded).ok()).ok_or(UnknownClient::Missing)?;
    if is_browser(headers) {
        return Err(UnknownClient::Ambient);
    }
    let colon = pair.iter().position(|byte| *byte == b':').ok_or(UnknownClient::Missing)?;
    let (user, password) = (&pair[..colon], pair[colon + 1..].trim_ascii());
    [password, user].into_iter().find(|token| !token.is_empty()).map(|token| token.to_vec().into()).ok_or(UnknownClient::Missing)
}

/// Whether the request comes from a browser. Once a browser knows a password, for example from a gateway's challenge, it adds it to
/// requests from any page. `User-Agent` is checked too, because a read over plain HTTP has neither `Origin` nor `Sec-Fetch-Site`.
fn is_browser(headers: &HeaderMap) -> bool {
    let says_so = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
    says_so || headers.contains_key(ORIGIN) || headers.contains_key("sec-fetch-site")
}

/// Compares in constant time.
fn is_same(a: &[u8; 32], b: &[u8; 32]) -> bool {
    let difference = a.iter().zip(b).fold(0, |sum, (x, y)| sum | (x ^ y));
    std::hint::black_box(difference) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(text: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(AUTHORIZATION, http::HeaderValue::from_static(text))])
    }

    fn token(text: &str, grants: Vec<Grant>) -> Token {
        Token { name: "t".into(), sha256: Token::hash(text), grants }
    }

    fn shared(text: &str, grants: Vec<Grant>) -> Arc<Token> {
        Arc::new(token(text, grants))
    }

    fn data(right: Right) -> Grant {
        Grant { scope: Scope::Namespace(Namespace::new("data").expect("a name")), right }
    }

    #[test]
    fn mode_none_allows_everything_without_a_token() {
        let identity = Auth::none().identify(&HeaderMap::new()).expect("known");
        assert!(identity.may(Right::Admin, None));
    }

    #[test]
    fn a_token_is_known_by_its_hash_alone() {
        let auth = Auth::tokens(vec![token("secret", vec![data(Right::Read)])]);
        assert!(auth.identify(&headers("Bearer secret")).is_ok());
        assert!(auth.identify(&headers("bearer  secret ")).is_ok());
        assert_eq!(auth.identify(&headers("Bearer wrong")).err(), Some(UnknownClient::Wrong));
        assert_eq!(auth.identify(&headers("Basic secret")).err(), Some(UnknownClient::Missing));
        assert_eq!(auth.identify(&HeaderMap::new()).err(), Some(UnknownClient::Missing));
    }

    #[test]
    fn two_authorization_headers_count_as_missing() {
        let auth = Auth::tokens(vec![token("a", vec![])]);
        let mut both = headers("Bearer a");
        both.append(AUTHORIZATION, http::HeaderValue::from_static("Bearer b"));
        assert_eq!(auth.identify(&both).err(), Some(UnknownClient::Missing));
    }

    #[test]
    fn rights_hold_in_their_namespace_only() {
        let reader = ClientIdentity::Bearer(shared("r", vec![data(Right::Read)]), None);
        assert!(reader.may(Right::Read, Some("data")));
        assert!(!reader.may(Right::Read, Some("cache")));
        assert!(!reader.may(Right::Write, Some("data")));
        assert!(!reader.may(Right::Read, None));
        let local_admin = ClientIdentity::Bearer(shared("a", vec![data(Right::Admin)]), None);
        assert!(local_admin.may(Right::Write, Some("data")));
        assert!(!local_admin.may(Right::Admin, None));
        let admin = ClientIdentity::Bearer(shared("a", vec![Grant { scope: Scope::All, right: Right::Admin }]), None);
        assert!(admin.may(Right::Admin, None) && admin.may(Right::Read, Some("cache")));
    }

    #[test]
    fn new_tokens_take_effect_immediately() {
        let auth = Auth::tokens(vec![token("old", vec![])]);
        auth.set(vec![token("new", vec![])]);
        assert!(auth.identify(&headers("Bearer old")).is_err());
        assert!(auth.identify(&headers("Bearer new")).is_ok());
    }

    #[test]
    fn a_token_is_never_printed() {
        let text = format!("{:?}", token("secret", vec![]));
        assert!(!text.contains("sha256") && !text.contains("secret"));
    }
}
