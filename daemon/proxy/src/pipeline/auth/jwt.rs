//! `access.jwt`.

use std::sync::{Arc, OnceLock};

use http::HeaderValue;
use isochrone_auth::JwtError;
use isochrone_config::JwtSpec;
use isochrone_ident::WallMicros;
use moka::sync::Cache;

use super::{AuthDenial, Authenticator, KEY_SOURCES_MAX, Verdict, authorization, identity_of, seconds};
use crate::jwks::{JwksSource, TokenError};
use crate::route::{AccessRule, RequestHead};

/// The bearer token, or else the value of the configured cookie.
pub(super) fn token_of<'a>(spec: &JwtSpec, head: &RequestHead<'a>) -> Option<&'a [u8]> {
    authorization(head, "bearer").or_else(|| {
        let name = spec.cookie.as_ref()?.as_bytes();
        let mut cookies = head.headers.values("cookie").flat_map(|line| line.split(|byte| *byte == b';'));
        cookies.find_map(|cookie| cookie.trim_ascii().strip_prefix(name)?.strip_prefix(b"="))
    })
}

/// The responses of RFC 6750 section 3.
fn denial(error: TokenError) -> AuthDenial {
    match error {
        TokenError::NoKeys => AuthDenial::unavailable(error),
        TokenError::Invalid(JwtError::Claim) => AuthDenial::forbidden(error),
        TokenError::Invalid(_) => {
            let challenge = HeaderValue::from_bytes(format!("Bearer error=\"invalid_token\", error_description=\"{error}\"").as_bytes());
            AuthDenial::invalid(error, challenge.expect("the texts are ASCII"))
        }
    }
}

impl Authenticator {
    pub(super) async fn verify_jwt(
        &self,
        rule: &AccessRule,
        spec: &JwtSpec,
        source: &OnceLock<Arc<JwksSource>>,
        head: &RequestHead<'_>,
        now: WallMicros,
    ) -> Result<Verdict, AuthDenial> {
        let token =
            token_of(spec, head).ok_or_else(|| AuthDenial::missing("this URL needs a bearer token", HeaderValue::from_static("Bearer")))?;
        let source = source.get_or_init(|| {
            let place = (spec.issuer.jwks_url.clone(), spec.issuer.ca.clone());
            self.key_sources
                .get_or_init(|| Cache::new(KEY_SOURCES_MAX))
                .get_with(place, || JwksSource::new(self.client.clone(), &spec.issuer))
        });
        let (claims, keys) = source.verify(token, &spec.issuer, seconds(now)).await.map_err(denial)?;
        let names = || spec.headers.values().chain(&spec.key_claims);
        let mut values: Vec<_> = names().map(|claim| claims.text(claim).map(String::into_bytes)).collect();
        // A mistyped name is missing from every token, and must not put all tenants into one cache entry.
        if names().any(|claim| claims.get(claim).is_none_or(|value| value.is_null())) {
            values.push(Some(token.to_vec()));
        }
        Ok(Verdict {
            identity: identity_of(rule, values)?,
            expires: WallMicros(claims.expires.saturating_mul(1_000_000)),
            keys: Some(keys),
        })
    }
}
