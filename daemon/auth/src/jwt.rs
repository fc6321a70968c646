//! JSON Web Tokens in the compact form (RFC 7519), validated as RFC 8725 recommends.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value};

use crate::KeySet;
use crate::jwks::Algorithm;

const TOKEN_BYTES_MAX: usize = 16 << 10;
/// How far the issuer's clock may be ahead, for `nbf`. There is no such allowance for `exp`.
const CLOCK_SKEW_SECONDS: u64 = 60;

/// Why a token is refused. The texts quote nothing from the token, so they can go to clients and logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JwtError {
    /// It is not three parts in base64url with JSON objects, is too long, or has critical extensions.
    #[error("the token is not a well-formed JWT")]
    Malformed,
    /// Its algorithm is not supported.
    #[error("the token is not signed with RS256, ES256 or EdDSA")]
    Algorithm,
    /// It has no `exp`.
    #[error("the token has no expiry")]
    NoExpiry,
    /// Its `exp` has passed.
    #[error("the token has expired")]
    Expired,
    /// Its `nbf` is in the future.
    #[error("the token is not valid yet")]
    NotYetValid,
    /// Its `iss` is another.
    #[error("the token is from another issuer")]
    Issuer,
    /// Its `aud` has none of the expected values.
    #[error("the token is for another audience")]
    Audience,
    /// The key set has no key for it. A newer key set may have one.
    #[error("the issuer does not publish the token's key")]
    UnknownKey,
    /// Its signature is wrong.
    #[error("the token's signature is invalid")]
    Signature,
    /// It is authentic, but does not have a required claim.
    #[error("the token lacks a required claim")]
    Claim,
}

/// What a token must claim.
#[derive(Debug, Clone, Copy)]
pub struct JwtRules<'a> {
    /// The value of `iss`.
    pub issuer: &'a str,
    /// `aud` must have one of these. In a token without it, `client_id` must.
    pub audiences: &'a [String],
    /// Claims, each with the value that it must have or contain.
    pub required: &'a BTreeMap<String, String>,
}

/// The claims of a valid token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claims {
    values: Map<String, Value>,
    /// The first second in which the token is no longer valid.
    pub expires: u64,
}

impl Claims {
    /// The claim with that name, or else the nested claim with that dotted path. The names in a path may have dots too.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Value> {
        select(&self.values, name)
    }

    /// A claim as text: a string as it is, and anything else as JSON.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<String> {
        self.get(name).map(text_of)
    }

    fn has(&self, name: &str, expected: &str) -> bool {
        match self.get(name) {
            Some(Value::Array(items)) => items.iter().any(|item| text_of(item) == expected),
            // RFC 8693 section 4.2, and Entra ID's name for it.
            Some(Value::String(scopes)) if matches!(name, "scope" | "scp") => scopes.split(' ').any(|scope| scope == expected),
            other => other.is_some_and(|value| text_of(value) == expected),
        }
    }
}

fn select<'a>(object: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let nested = |(dot, _): (usize, &str)| select(object.get(&path[..dot])?.as_object()?, &path[dot + 1..]);
    object.get(path).or_else(|| path.match_indices('.').find_map(nested))
}

fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// A token whose times, issuer and audience are right, and whose signature has not been checked. Tokens for other services are thus refused
/// before any key is fetched.
#[derive(Debug)]
pub struct UnverifiedJwt<'a> {
    algorithm: Algorithm,
    key_id: Option<String>,
    signed: &'a [u8],
    signature: Vec<u8>,
    claims: Claims,
    required: &'a BTreeMap<String, String>,
}

impl<'a> UnverifiedJwt<'a> {
    /// Parses a token at `now`, in seconds since 1970.
    ///
    /// # Errors
    /// [`JwtError`], except those of [`UnverifiedJwt::verify`].
    pub fn parse(token: &'a [u8], rules: JwtRules<'a>, now: u64) -> Result<Self, JwtError> {
        let mut parts = token.split(|byte| *byte == b'.').filter(|_| token.len() <= TOKEN_BYTES_MAX);
        let (Some(header), Some(payload), Some(signature), None) = (parts.next(), parts.next(), parts.next(), parts.next()) else {
            return Err(JwtError::Malformed);
        };
        let signed = &token[..header.len() + 1 + payload.len()];
        let (header, values) = (object(header)?, object(payload)?);
        let algorithm = header.get("alg").and_then(Value::as_str).and_then(Algorithm::named).ok_or(JwtError::Algorithm)?;
        if header.contains_key("crit") {
            return Err(JwtError::Malformed);
        }
        // The cast saturates, and rounds down.
        let time = |name: &str| values.get(name).map(|time| time.as_f64().map(|time| time as u64).ok_or(JwtError::Malformed)).transpose();
        let (expires, not_before) = (time("exp")?.ok_or(JwtError::NoExpiry)?, time("nbf")?.unwrap_or(0));
        // Amazon Cognito's access tokens have no `aud`.
        let audience_claim = if values.contains_key("aud") { "aud" } else { "client_id" };
        let claims = Claims { values, expires };
        match () {
            () if claims.values.get("iss").and_then(Value::as_str) != Some(rules.issuer) => Err(JwtError::Issuer),
            () if !rules.audiences.iter().any(|audience| claims.has(audience_claim, audience)) => Err(JwtError::Audience),
            () if now >= expires => Err(JwtError::Expired),
            () if not_before > now.saturating_add(CLOCK_SKEW_SECONDS) => Err(JwtError::NotYetValid),
            () => {
                let key_id = header.get("kid").and_then(Value::as_str).map(str::to_owned);
                Ok(Self { algorithm, key_id, signed, signature: decode(signature)?, claims, required: rules.required })
            }
        }
    }

    /// Checks the signature, and then the required claims.
    ///
    /// # Errors
    /// [`JwtError::UnknownKey`], [`JwtError::Signature`] or [`JwtError::Claim`].
    pub fn verify(&self, keys: &KeySet) -> Result<&Claims, JwtError> {
        keys.verify(self.algorithm, self.key_id.as_deref(), self.signed, &self.signature)?;
        self.required.iter().all(|(name, value)| self.claims.has(name, value)).then_some(&self.claims).ok_or(JwtError::Claim)
    }
}

fn decode(part: &[u8]) -> Result<Vec<u8>, JwtError> {
    URL_SAFE_NO_PAD.decode(part).map_err(|_| JwtError::Malformed)
}

fn object(part: &[u8]) -> Result<Map<String, Value>, JwtError> {
    serde_json::from_slice(&decode(part)?).map_err(|_| JwtError::Malformed)
}

#[cfg(test)]
mod tests {
    use ring::signature::{Ed25519KeyPair, KeyPair};
    use serde_json::json;

    use super::*;

    fn check(token: &str, keys: &KeySet, required: &[(&str, &str)]) -> Result<Claims, JwtError> {
        let required = required.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let rules = JwtRules { issuer: "id", audiences: &["other".to_owned(), "shop".to_owned()], required: &required };
        UnverifiedJwt::parse(token.as_bytes(), rules, 1000)?.verify(keys).cloned()
    }

    /// The file was written by PyJWT: a JWKS, and then a token for each of its keys.
    #[test]
    fn tokens_of_another_library_are_valid_until_any_character_changes() {
        let mut lines = include_str!("pyjwt.txt").lines();
        let keys = KeySet::parse(lines.next().expect("a JWKS").as_bytes()).expect("keys");
        assert_eq!(lines.clone().count(), 3);
        for token in lines {
            assert_eq!(check(token, &keys, &[]).map(|claims| claims.text("sub")), Ok(Some("alice".to_owned())), "{token}");
            for at in 0..token.len() {
                let changed = format!("{}{}{}", &token[..at], if &token[at..=at] == "A" { "B" } else { "A" }, &token[at + 1..]);
                assert!(check(&changed, &keys, &[]).is_err(), "{changed}");
            }
        }
    }

    #[test]
    fn each_fault_has_its_own_error() {
        let pair = Ed25519KeyPair::from_seed_unchecked(&[7; 32]).expect("a key");
        let jwk = json!({ "kty": "OKP", "crv": "Ed25519", "kid": "1", "x": URL_SAFE_NO_PAD.encode(pair.public_key()) });
        let keys = KeySet::parse(json!({ "keys": [{ "kty": "oct", "k": "AA" }, jwk] }).to_string().as_bytes()).expect("keys");
        let token = |header: Value, changes: Value| {
            let mut claims = json!({ "iss": "id", "aud": ["a", "shop"], "exp": 1001, "scope": "a b", "realm": { "roles": ["ops", 5] } });
            claims.as_object_mut().expect("an object").extend(changes.as_object().expect("an object").clone());
            claims.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
            let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
            format!("{signed}.{}", URL_SAFE_NO_PAD.encode(pair.sign(signed.as_bytes())))
        };
        let usual = || json!({ "alg": "EdDSA" });
        for (header, changes, expected) in [
            (usual(), json!({ "nbf": 1060 }), Ok(())),
            (json!({ "alg": "none" }), json!({}), Err(JwtError::Algorithm)),
            (json!({ "alg": "HS256" }), json!({}), Err(JwtError::Algorithm)),
            (json!({ "alg": "ES256" }), json!({}), Err(JwtError::UnknownKey)),
            (json!({ "alg": "EdDSA", "kid": "2" }), json!({}), Err(JwtError::UnknownKey)),
            (json!({ "alg": "EdDSA", "crit": ["b64"] }), json!({}), Err(JwtError::Malformed)),
            (usual(), json!({ "exp": 1000.9 }), Err(JwtError::Expired)),
            (usual(), json!({ "exp": -1 }), Err(JwtError::Expired)),
            (usual(), json!({ "exp": "2000" }), Err(JwtError::Malformed)),
            (usual(), json!({ "exp": null }), Err(JwtError::NoExpiry)),
            (usual(), json!({ "nbf": 1061 }), Err(JwtError::NotYetValid)),
            (usual(), json!({ "iss": "id/" }), Err(JwtError::Issuer)),
            (usual(), json!({ "aud": "shop two" }), Err(JwtError::Audience)),
            (usual(), json!({ "aud": null }), Err(JwtError::Audience)),
            (usual(), json!({ "aud": null, "client_id": "shop" }), Ok(())),
            (usual(), json!({ "aud": null, "client_id": "blog" }), Err(JwtError::Audience)),
            (usual(), json!({ "aud": "blog", "client_id": "shop" }), Err(JwtError::Audience)),
            (usual(), json!({ "scope": "ab" }), Err(JwtError::Claim)),
            (usual(), json!({ "realm": { "roles": "dev" } }), Err(JwtError::Claim)),
        ] {
            let result = check(&token(header.clone(), changes.clone()), &keys, &[("scope", "b"), ("realm.roles", "ops")]);
            assert_eq!(result.map(drop), expected, "{header} {changes}");
        }
    }

    #[test]
    fn claims_are_selected_from_the_tokens_of_common_providers() {
        let Value::Object(values) = json!({
            "kubernetes.io": { "namespace": "shop", "serviceaccount": { "name": "web" } },
            "https://shop.example/claims": { "tenant.id": 7 },
            "cognito:groups": ["ops"],
            "scp": "Files.Read User.Read",
        }) else {
            panic!("not an object")
        };
        let claims = Claims { values, expires: 0 };
        for (name, value) in [
            ("kubernetes.io.namespace", "shop"),
            ("kubernetes.io.serviceaccount.name", "web"),
            ("https://shop.example/claims.tenant.id", "7"),
            ("cognito:groups", "ops"),
            ("scp", "User.Read"),
        ] {
            assert!(claims.has(name, value) && !claims.has(name, "other"), "{name}");
        }
        assert_eq!(claims.get("kubernetes.io.namespace.more"), None);
    }
}
