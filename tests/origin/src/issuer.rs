//! An issuer of JWTs.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};

/// Signs tokens with an Ed25519 key that is derived from a number.
#[derive(Debug)]
pub struct TokenIssuer {
    id: u8,
    key: Ed25519KeyPair,
}

impl TokenIssuer {
    /// The issuer with this key id.
    pub fn new(id: u8) -> Self {
        Self { id, key: Ed25519KeyPair::from_seed_unchecked(&[id; 32]).expect("any 32 bytes are a seed") }
    }

    /// Its public key, as a JWKS.
    pub fn jwks(&self) -> Value {
        json!({ "keys": [{ "kty": "OKP", "crv": "Ed25519", "kid": self.id.to_string(), "x": URL_SAFE_NO_PAD.encode(self.key.public_key()) }] })
    }

    /// A token of the issuer `id` for the audience `shop` that expires in 2100, unless `claims` says otherwise.
    pub fn token(&self, mut claims: Value) -> String {
        for (name, value) in [("iss", json!("id")), ("aud", json!("shop")), ("exp", json!(4_102_444_800_u64))] {
            claims.as_object_mut().expect("claims are an object").entry(name).or_insert(value);
        }
        let signed =
            [json!({ "alg": "EdDSA", "kid": self.id.to_string() }), claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(self.key.sign(signed.as_bytes())))
    }
}
