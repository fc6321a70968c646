//! Authentication and authorization. Tokens are stored as hashes, and have rights per namespace.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use isochrone_command::IdempotencyKey;
use isochrone_ident::{CACHE, Namespace, is_cache_database};
use sha2::{Digest, Sha256};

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

    /// What [`TokenVerifier::verify`] would return for a token that it accepts without waiting. `None` is always a valid result.
    fn verify_without_waiting(&self, _token: &[u8]) -> Option<Arc<Token>> {
        None
    }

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
pub enum ClientIdentity {
    /// Authentication is off, or the route needs no token.
    Anyone,
    /// The bearer of that token, with its text if a [`TokenVerifier`] accepted it.
    Bearer(Arc<Token>, Option<TokenText>),
}

/// A token as the client sent it.
#[derive(Clone)]
pub struct TokenText(Arc<[u8]>);

impl std::fmt::Debug for TokenText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenText")
    }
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
    #[doc(hidden)]
    #[must_use]
    pub fn refresh(&self, identity: &ClientIdentity) -> ClientIdentity {
        let (Some(tokens), ClientIdentity::Bearer(presented, text)) = (&self.tokens, identity) else { return identity.clone() };
        let current = tokens.load().iter().rfind(|token| token.sha256 == presented.sha256).cloned();
        let current = current.or_else(|| {
            let verifier = self.verifier.get()?;
            verifier.current(&presented.sha256).or_else(|| verifier.verify_again(&text.as_ref()?.0))
        });
        ClientIdentity::Bearer(current.unwrap_or_else(|| Arc::new(Token { grants: Vec::new(), ..Token::clone(presented) })), text.clone())
    }

    /// Authenticates a token that is not listed, such as a JWT.
    #[doc(hidden)]
    pub async fn verify_unlisted(&self, text: &[u8]) -> Result<ClientIdentity, TokenRejection> {
        let token = self.verifier.get().ok_or(TokenRejection::Unknown)?.verify(text).await?;
        Ok(ClientIdentity::Bearer(token, Some(TokenText(text.into()))))
    }

    /// Authenticates a listed token. Any is accepted if authentication is off.
    #[doc(hidden)]
    #[must_use]
    pub fn identify_listed(&self, token: &[u8]) -> Option<ClientIdentity> {
        self.tokens.as_ref().map_or(Some(ClientIdentity::Anyone), |tokens| find_listed(&tokens.load(), token))
    }

    /// Authenticates a token that is listed, or that the verifier accepts without waiting.
    #[doc(hidden)]
    #[must_use]
    pub fn identify_without_waiting(&self, text: &[u8]) -> Option<ClientIdentity> {
        self.identify_listed(text).or_else(|| {
            let token = self.verifier.get()?.verify_without_waiting(text)?;
            Some(ClientIdentity::Bearer(token, Some(TokenText(text.into()))))
        })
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
        Ok(Credential(match self.identify_listed(token) {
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

/// In the extensions of a vendor-compatible purge: the token that sent it, as the audit log names it.
#[derive(Debug, Clone)]
pub struct AuditActor(pub String);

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
    pub fn may(&self, right: Right, namespace: Option<&str>) -> bool {
        match self {
            Self::Anyone => true,
            Self::Bearer(token, _) => token.grants.iter().any(|grant| grant.allows(right, namespace)),
        }
    }

    /// Whether it has a token with the `monitor` right.
    pub fn is_monitor(&self) -> bool {
        let is_monitor = |grant: &Grant| grant.scope != Scope::All && grant.allows(Right::Read, Some(MONITOR));
        matches!(self, Self::Bearer(token, _) if token.grants.iter().any(is_monitor))
    }

    /// Scopes an `Idempotency-Key` to this client's token name, so that keys survive a rotation of the secret.
    pub fn scope_key(&self, key: Option<IdempotencyKey>) -> Option<IdempotencyKey> {
        let Self::Bearer(token, _) = self else { return key };
        Some(key?.scoped_to(token.name.as_bytes()))
    }

    /// Scopes an `Idempotency-Key` to the token's hash, so that no other client can derive it. A lock's lease is derived from the result.
    pub fn scope_key_to_secret(&self, key: Option<IdempotencyKey>) -> Option<IdempotencyKey> {
        let Self::Bearer(token, _) = self else { return key };
        Some(key?.scoped_to(&token.sha256))
    }

    /// The client's name in logs.
    pub fn name(&self) -> &str {
        match self {
            Self::Anyone => "anyone",
            Self::Bearer(token, _) => &token.name,
        }
    }
}

/// Compares in constant time.
fn is_same(a: &[u8; 32], b: &[u8; 32]) -> bool {
    let difference = a.iter().zip(b).fold(0, |sum, (x, y)| sum | (x ^ y));
    std::hint::black_box(difference) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(auth.identify_listed(b"old").is_none());
        assert!(auth.identify_listed(b"new").is_some());
    }

    #[test]
    fn a_token_is_never_printed() {
        let text = format!("{:?}", token("secret", vec![]));
        assert!(!text.contains("sha256") && !text.contains("secret"));
    }
}
