//! The types of some settings for request handling.

use std::collections::BTreeMap;
use std::fmt;

/// Headers by name. `Debug` omits their values, which may be credentials.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct SecretHeaders(pub(crate) BTreeMap<String, String>);

impl SecretHeaders {
    /// The headers with their values.
    #[must_use]
    pub const fn expose(&self) -> &BTreeMap<String, String> {
        &self.0
    }
}

impl From<BTreeMap<String, String>> for SecretHeaders {
    fn from(headers: BTreeMap<String, String>) -> Self {
        Self(headers)
    }
}

impl fmt::Debug for SecretHeaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.keys().fmt(f)
    }
}

/// Which responses are searched for Edge Side Includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum EsiMode {
    /// None.
    #[default]
    Off,
    /// Those with `Surrogate-Control: content="ESI/1.0"`.
    On,
    /// Those, and all HTML responses.
    Always,
}
