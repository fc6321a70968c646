//! An issuer's public keys (RFC 7517).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD_INDIFFERENT;
use ring::signature::{ECDSA_P256_SHA256_FIXED, ED25519, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey};
use serde::Deserialize;
use serde_json::Value;

use crate::JwtError;

/// The most keys that are tried for one token. It bounds the cost of a token without a key id.
const CANDIDATES_MAX: usize = 8;

/// A signature algorithm. There is deliberately no `none` and no HMAC, whose key would be the public one (RFC 8725 section 2.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Algorithm {
    Rs256,
    Es256,
    EdDsa,
}

impl Algorithm {
    pub(crate) fn named(name: &str) -> Option<Self> {
        match name {
            "RS256" => Some(Self::Rs256),
            "ES256" => Some(Self::Es256),
            "EdDSA" | "Ed25519" => Some(Self::EdDsa),
            _ => None,
        }
    }
}

/// Why a document is no usable key set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeySetError {
    /// It is not JSON with a list `keys`.
    #[error("it is not a JWKS: {0}")]
    Malformed(String),
    /// None of its keys is supported.
    #[error("it has no signing key for RS256, ES256 or EdDSA")]
    NoKey,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum KeyMaterial {
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// An uncompressed point.
    P256(Vec<u8>),
    Ed25519(Vec<u8>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PublicKey {
    id: Option<String>,
    material: KeyMaterial,
}

impl PublicKey {
    /// `None` for a key of another type or purpose, which a set may have (RFC 7517 section 5).
    fn of(jwk: &Value) -> Option<Self> {
        let text = |name: &str| jwk.get(name).and_then(Value::as_str);
        let bytes = |name: &str| URL_SAFE_NO_PAD_INDIFFERENT.decode(text(name)?).ok();
        // Some issuers write the sign byte of an ASN.1 integer, which ring rejects.
        let number = |name: &str| Some(bytes(name)?.into_iter().skip_while(|byte| *byte == 0).collect());
        let material = match (text("kty")?, text("crv")) {
            ("RSA", _) => KeyMaterial::Rsa { modulus: number("n")?, exponent: number("e")? },
            ("EC", Some("P-256")) => KeyMaterial::P256([vec![4], bytes("x")?, bytes("y")?].concat()),
            ("OKP", Some("Ed25519")) => KeyMaterial::Ed25519(bytes("x")?),
            _ => return None,
        };
        let key = Self { id: text("kid").map(str::to_owned), material };
        let fits = text("use").is_none_or(|purpose| purpose == "sig")
            && text("alg").is_none_or(|name| Algorithm::named(name) == Some(key.algorithm()));
        fits.then_some(key)
    }

    const fn algorithm(&self) -> Algorithm {
        match self.material {
            KeyMaterial::Rsa { .. } => Algorithm::Rs256,
            KeyMaterial::P256(_) => Algorithm::Es256,
            KeyMaterial::Ed25519(_) => Algorithm::EdDsa,
        }
    }

    fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        let result = match &self.material {
            KeyMaterial::Rsa { modulus, exponent } => {
                RsaPublicKeyComponents { n: modulus, e: exponent }.verify(&RSA_PKCS1_2048_8192_SHA256, message, signature)
            }
            KeyMaterial::P256(point) => UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).verify(message, signature),
            KeyMaterial::Ed25519(point) => UnparsedPublicKey::new(&ED25519, point).verify(message, signature),
        };
        result.is_ok()
    }
}

/// The supported keys of a JWKS document. The default has none, and verifies no token.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeySet(Vec<PublicKey>);

impl KeySet {
    /// Parses a JWKS document, and skips the keys that are not supported.
    ///
    /// # Errors
    /// [`KeySetError`].
    pub fn parse(document: &[u8]) -> Result<Self, KeySetError> {
        #[derive(Deserialize)]
        struct Document {
            keys: Vec<Value>,
        }
        let document = document.strip_prefix("\u{feff}".as_bytes()).unwrap_or(document);
        let Document { keys } = serde_json::from_slice(document).map_err(|error| KeySetError::Malformed(error.to_string()))?;
        let keys: Vec<_> = keys.iter().filter_map(PublicKey::of).collect();
        if keys.is_empty() { Err(KeySetError::NoKey) } else { Ok(Self(keys)) }
    }

    pub(crate) fn verify(&self, algorithm: Algorithm, id: Option<&str>, message: &[u8], signature: &[u8]) -> Result<(), JwtError> {
        let fits = |key: &&PublicKey| key.algorithm() == algorithm && id.zip(key.id.as_deref()).is_none_or(|(id, own)| id == own);
        let mut candidates = self.0.iter().filter(fits).take(CANDIDATES_MAX).peekable();
        candidates.peek().ok_or(JwtError::UnknownKey)?;
        candidates.any(|key| key.verifies(message, signature)).ok_or(JwtError::Signature)
    }
}
