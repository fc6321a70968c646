//! Targets for tokens, key sets and signed URLs.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use isochrone_auth::signed_url::{SigningKey, sign, unsigned, verify};
use isochrone_auth::{Claims, JwtError, JwtRules, KeySet, UnverifiedJwt};

/// A JWKS, and a token for each of its keys.
const ISSUED: &str = include_str!("../../../daemon/auth/src/pyjwt.txt");
static KEYS: LazyLock<KeySet> = LazyLock::new(|| KeySet::parse(ISSUED.lines().next().expect("a JWKS").as_bytes()).expect("keys"));

fn check(token: &[u8], keys: &KeySet) -> Result<Claims, JwtError> {
    let rules = JwtRules { issuer: "id", audiences: &["shop".to_owned()], required: &BTreeMap::new() };
    UnverifiedJwt::parse(token, rules, 1000)?.verify(keys).cloned()
}

/// Only the issued tokens are valid. An input with a line break is also tried as a header and claims that are not encoded yet.
pub fn jwt(input: &[u8]) -> Option<()> {
    let issued = || ISSUED.lines().skip(1);
    let parts = input.splitn(2, |byte| *byte == b'\n').map(|part| URL_SAFE_NO_PAD.encode(part));
    let encoded = parts.chain(issued().next()?.rsplit('.').next().map(str::to_owned)).collect::<Vec<_>>().join(".");
    let results = [input, encoded.as_bytes()].map(|token| {
        let result = check(token, &KEYS);
        // ECDSA has two signatures for each message, so only the signed part has to be the same.
        let is_issued = issued().any(|own| token.starts_with(&own.as_bytes()[..=own.rfind('.').expect("three parts")]));
        assert!(result.is_err() || is_issued, "a forged token is valid");
        result
    });
    results.iter().any(|result| matches!(result, Ok(_) | Err(JwtError::Signature))).then_some(())
}

/// No key set causes a panic, when it is parsed or used.
pub fn jwks(input: &[u8]) -> Option<()> {
    let keys = KeySet::parse(input).ok()?;
    ISSUED.lines().skip(1).for_each(|token| drop(check(token.as_bytes(), &keys)));
    Some(())
}

/// A target is valid only after it is signed, and removing the signature restores it.
pub fn signed_url(input: &[u8]) -> Option<()> {
    let (target, keys) = (str::from_utf8(input).ok()?, [SigningKey::new(b"key")]);
    assert!(verify(&keys, "a.test", target, 0).is_err() && target.starts_with(unsigned(target)));
    let signed = target.starts_with('/').then(|| sign(&keys[0], "a.test", target, 7))?;
    assert_eq!((verify(&keys, "a.test", &signed, 6), unsigned(&signed)), (Ok(()), target));
    for (host, changed, now) in
        [("a.test", &signed, 7), ("b.test", &signed, 6), ("a.test", &format!("/{signed}"), 6), ("a.test", &format!("{signed}&a"), 6)]
    {
        assert!(verify(&keys, host, changed, now).is_err());
    }
    Some(())
}
