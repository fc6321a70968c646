//! Authenticates HTTP requests. A client sends its token as `Bearer`, or as the password of `Basic`.

use std::borrow::Cow;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use http::HeaderMap;
use http::header::{AUTHORIZATION, ORIGIN, USER_AGENT};
use isochrone_ident::Namespace;
use isochrone_listener::auth::{Auth, ClientIdentity, Right, TokenRejection};

/// The reserved namespace that represents rights on locks: `read` to see a lock's holder, `write` for everything else. No real namespace
/// can have this name, because the prefix `isochrone-` is reserved.
pub const LOCKS: &str = "isochrone-locks";

/// The reserved namespace that represents rights on sagas: `read` to see their progress, `write` to start and cancel them. Each step also
/// needs the right for its own action.
pub const SAGAS: &str = "isochrone-sagas";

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

/// Authenticates a request by a listed token.
pub(crate) fn identify(auth: &Auth, headers: &HeaderMap) -> Result<ClientIdentity, UnknownClient> {
    if auth.is_none() {
        return Ok(ClientIdentity::Anyone);
    }
    auth.identify_listed(&presented_token(headers)?).ok_or(UnknownClient::Wrong)
}

/// Authenticates a request whose token [`identify`] does not know.
pub(crate) async fn verify(auth: &Auth, headers: &HeaderMap) -> Result<ClientIdentity, TokenRejection> {
    auth.verify_unlisted(&presented_token(headers).map_err(|_| TokenRejection::Unknown)?).await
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

/// The token in `Authorization` (RFC 6750 section 2.1, RFC 7617). A repeated header or an empty token counts as missing.
fn presented_token(headers: &HeaderMap) -> Result<Cow<'_, [u8]>, UnknownClient> {
    let mut fields = headers.get_all(AUTHORIZATION).iter();
    let (Some(field), None) = (fields.next(), fields.next()) else { return Err(UnknownClient::Missing) };
    if let Some(token) = bearer_token(field.as_bytes()) {
        return Ok(token.into());
    }
    let pair = credentials(field.as_bytes(), b"basic ").and_then(|coded| STANDARD.decode(coded).ok()).ok_or(UnknownClient::Missing)?;
    if is_browser(headers) {
        return Err(UnknownClient::Ambient);
    }
    let colon = pair.iter().position(|byte| *byte == b':').ok_or(UnknownClient::Missing)?;
    let (user, password) = (&pair[..colon], pair[colon + 1..].trim_ascii());
    [password, user].into_iter().find(|token| !token.is_empty()).map(|token| token.to_vec().into()).ok_or(UnknownClient::Missing)
}

/// The token in a value of `Authorization`, if its scheme is `Bearer`.
pub(crate) fn bearer_token(field: &[u8]) -> Option<&[u8]> {
    credentials(field, b"bearer ").filter(|token| !token.is_empty())
}

/// What follows `scheme` in a value of `Authorization`.
fn credentials<'a>(field: &'a [u8], scheme: &[u8]) -> Option<&'a [u8]> {
    let (named, rest) = field.split_at_checked(scheme.len())?;
    named.eq_ignore_ascii_case(scheme).then(|| rest.trim_ascii())
}

/// Whether the request comes from a browser. Once a browser knows a password, for example from a gateway's challenge, it adds it to
/// requests from any page. `User-Agent` is checked too, because a read over plain HTTP has neither `Origin` nor `Sec-Fetch-Site`.
fn is_browser(headers: &HeaderMap) -> bool {
    let says_so = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
    says_so || headers.contains_key(ORIGIN) || headers.contains_key("sec-fetch-site")
}

#[cfg(test)]
mod tests {
    use isochrone_listener::auth::Token;

    use super::*;

    fn headers(text: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(AUTHORIZATION, http::HeaderValue::from_static(text))])
    }

    fn token(text: &str) -> Token {
        Token { name: "t".into(), sha256: Token::hash(text), grants: Vec::new() }
    }

    #[test]
    fn mode_none_allows_everything_without_a_token() {
        let identity = identify(&Auth::none(), &HeaderMap::new()).expect("known");
        assert!(identity.may(Right::Admin, None));
    }

    #[test]
    fn a_token_is_known_by_its_hash_alone() {
        let auth = Auth::tokens(vec![token("secret")]);
        assert!(identify(&auth, &headers("Bearer secret")).is_ok());
        assert!(identify(&auth, &headers("bearer  secret ")).is_ok());
        assert_eq!(identify(&auth, &headers("Bearer wrong")).err(), Some(UnknownClient::Wrong));
        assert_eq!(identify(&auth, &headers("Basic secret")).err(), Some(UnknownClient::Missing));
        assert_eq!(identify(&auth, &HeaderMap::new()).err(), Some(UnknownClient::Missing));
    }

    #[test]
    fn two_authorization_headers_count_as_missing() {
        let auth = Auth::tokens(vec![token("a")]);
        let mut both = headers("Bearer a");
        both.append(AUTHORIZATION, http::HeaderValue::from_static("Bearer b"));
        assert_eq!(identify(&auth, &both).err(), Some(UnknownClient::Missing));
    }
}
