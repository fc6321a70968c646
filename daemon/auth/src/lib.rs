//! Verifies credentials: JSON Web Tokens, signed URLs and password hashes. The crate is pure, so the time is an argument.
//!
//! ```text
//!   token ──UnverifiedJwt::parse(rules, now)──> UnverifiedJwt ──verify(KeySet)──> Claims
//!   host, target ──signed_url::verify(keys, now)──> ()
//!   password ──PasswordHash::verify──> bool
//! ```

mod jwks;
mod jwt;
mod password;
pub mod signed_url;

pub use jwks::{KeySet, KeySetError};
pub use jwt::{Claims, JwtError, JwtRules, UnverifiedJwt};
pub use password::{InvalidPasswordHash, PasswordHash};
