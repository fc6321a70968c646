//! Signed URLs. The last two query parameters are `expires`, in seconds since 1970, and `signature`, in hexadecimal.
//!
//! The signature is the HMAC-SHA256 of the host, in lower case and without a port, followed by the target up to `&signature=`.

use std::fmt::Write;

use ring::hmac;

const SIGNATURE: &str = "&signature=";
const EXPIRES: &str = "expires=";
const TAG_BYTES: usize = 32;

/// A secret that signs URLs.
#[derive(Debug, Clone)]
pub struct SigningKey(hmac::Key);

impl SigningKey {
    /// A key from the bytes of its text.
    #[must_use]
    pub fn new(secret: &[u8]) -> Self {
        Self(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    fn tag(&self, host: &str, target: &str) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&self.0);
        context.update(host.as_bytes());
        context.update(target.as_bytes());
        context.sign()
    }
}

/// Why a URL is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SignedUrlError {
    /// It does not end with the two parameters.
    #[error("the URL must end with the parameters expires and signature")]
    Unsigned,
    /// No key gives that signature.
    #[error("the signature does not match the URL")]
    Signature,
    /// It is authentic, but its time has passed.
    #[error("the link has expired")]
    Expired,
}

/// Appends the two parameters to a target, which starts with a slash.
#[must_use]
pub fn sign(key: &SigningKey, host: &str, target: &str, expires: u64) -> String {
    let mut signed = format!("{target}{}{EXPIRES}{expires}", if target.contains('?') { '&' } else { '?' });
    let tag = key.tag(host, &signed);
    signed.push_str(SIGNATURE);
    tag.as_ref().iter().for_each(|byte| write!(signed, "{byte:02x}").expect("writing to a string cannot fail"));
    signed
}

struct SignedTarget<'a> {
    unsigned: &'a str,
    message: &'a str,
    expires: &'a str,
    signature: &'a str,
}

fn split(target: &str) -> Option<SignedTarget<'_>> {
    let (message, signature) = target.split_at(target.rfind('&')?);
    let query = message.find('?')?;
    let separator = message.rfind('&').filter(|at| *at > query).unwrap_or(query);
    let expires = message[separator + 1..].strip_prefix(EXPIRES)?;
    Some(SignedTarget { unsigned: &target[..separator], message, expires, signature: signature.strip_prefix(SIGNATURE)? })
}

/// The target without the two parameters. It is a prefix of `target`.
#[must_use]
pub fn unsigned(target: &str) -> &str {
    split(target).map_or(target, |signed| signed.unsigned)
}

/// Checks a target at `now`, in seconds since 1970. It does not allocate.
///
/// # Errors
/// [`SignedUrlError`].
pub fn verify(keys: &[SigningKey], host: &str, target: &str, now: u64) -> Result<(), SignedUrlError> {
    let signed = split(target).filter(|_| target.starts_with('/')).ok_or(SignedUrlError::Unsigned)?;
    let presented = tag_of(signed.signature).ok_or(SignedUrlError::Signature)?;
    if !keys.iter().any(|key| is_same(key.tag(host, signed.message).as_ref(), &presented)) {
        return Err(SignedUrlError::Signature);
    }
    signed.expires.parse().is_ok_and(|expires: u64| now < expires).ok_or(SignedUrlError::Expired)
}

fn tag_of(hex: &str) -> Option<[u8; TAG_BYTES]> {
    let (pairs, mut tag) = (hex.as_bytes().as_chunks::<2>().0, [0; TAG_BYTES]);
    for (byte, [high, low]) in tag.iter_mut().zip(pairs) {
        *byte = (char::from(*high).to_digit(16)? << 4 | char::from(*low).to_digit(16)?) as u8;
    }
    (hex.len() == 2 * TAG_BYTES).then_some(tag)
}

/// Compares in constant time.
fn is_same(one: &[u8], other: &[u8; TAG_BYTES]) -> bool {
    std::hint::black_box(one.iter().zip(other).fold(0, |difference, (a, b)| difference | (a ^ b))) == 0
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// printf %s 'a.example/f?v=1&expires=10' | openssl dgst -sha256 -hmac key
    #[test]
    fn the_signature_is_what_openssl_computes() {
        assert_eq!(
            sign(&SigningKey::new(b"key"), "a.example", "/f?v=1", 10),
            "/f?v=1&expires=10&signature=8a1a455d18dcbd9bfacedeeb7c12572417c2cf30bf0041019b57b3c47446e623"
        );
    }

    proptest! {
        #[test]
        fn a_link_is_valid_only_as_signed_and_until_it_expires(
            target in "/(a|/|\\?|&|=|%20|expires=1|&signature=){0,6}",
            at in any::<prop::sample::Index>(),
            inserted in "[a1/?&.]",
        ) {
            let keys = [SigningKey::new(b"new"), SigningKey::new(b"old")];
            let link = sign(&keys[1], "a.example", &target, 10);
            prop_assert_eq!(unsigned(&link), &target);
            prop_assert_eq!(verify(&keys, "a.example", &link, 9), Ok(()));
            prop_assert_eq!(verify(&keys, "a.example", &link, 10), Err(SignedUrlError::Expired));
            prop_assert_eq!(verify(&keys, "b.example", &link, 9), Err(SignedUrlError::Signature));
            prop_assert_eq!(verify(&keys[..1], "a.example", &link, 9), Err(SignedUrlError::Signature));
            let mut changed = link.clone();
            changed.insert_str(at.index(link.len() + 1), &inserted);
            prop_assert!(verify(&keys, "a.example", &changed, 9).is_err());
        }
    }
}
