//! Password hashes as `htpasswd -B` writes them.

/// The highest bcrypt cost. Each step doubles the time, and one check at this cost takes about a second.
const COST_MAX: u32 = 14;

/// The error for a text that is no usable hash. It omits the text, which may be a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("it is not a bcrypt hash with a cost of at most {COST_MAX}; create one with: htpasswd -nB NAME")]
pub struct InvalidPasswordHash;

/// A bcrypt hash.
#[derive(Clone)]
pub struct PasswordHash(String);

impl PasswordHash {
    /// Parses a hash such as `$2y$05$...`.
    ///
    /// # Errors
    /// [`InvalidPasswordHash`].
    pub fn parse(text: &str) -> Result<Self, InvalidPasswordHash> {
        let is_usable = text.parse::<bcrypt::HashParts>().is_ok_and(|parts| (4..=COST_MAX).contains(&parts.get_cost()));
        is_usable.then(|| Self(text.to_owned())).ok_or(InvalidPasswordHash)
    }

    /// Whether this is the password's hash. It is slow by design, so do not call it on a serving thread.
    #[must_use]
    pub fn verify(&self, password: &[u8]) -> bool {
        bcrypt::verify(password, &self.0).unwrap_or(false)
    }
}

impl std::fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PasswordHash(hidden)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_bcrypt_hashes_are_accepted_and_only_their_password_matches() {
        let written_by_htpasswd = "$2y$04$z7OZpO4StGF8S9MGC3bNcOf6Oy1T4uKlwS5I7v6HAX6zhvnoZ1He.";
        let hash = PasswordHash::parse(written_by_htpasswd).expect("a hash");
        assert!(hash.verify("pä:ss".as_bytes()) && !hash.verify(b"pa:ss") && !hash.verify(b""));
        for other in ["secret", "$apr1$abcdefgh$0123456789abcdefghijkl", &written_by_htpasswd.replace("$04$", "$15$"), ""] {
            assert!(PasswordHash::parse(other).is_err(), "{other}");
        }
    }
}
