//! Bearer tokens and what they allow.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use isochrone_ident::{InvalidName, Namespace};
use serde::{Deserialize, Serialize};

/// The reserved namespace that represents the `monitor` right in a [`Token`], like `isochrone-locks` for locks.
const MONITOR: &str = "isochrone-monitor";

/// The error for a string that is not 64 hexadecimal digits. It omits the string, which may be a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a SHA-256 sum is 64 hexadecimal digits")]
pub struct InvalidHash;

/// The SHA-256 sum of a bearer token. Never printed: `Debug` hides it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(try_from = "String")]
pub struct TokenHash([u8; 32]);

impl TokenHash {
    /// The sum's bytes, to be compared in constant time.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl FromStr for TokenHash {
    type Err = InvalidHash;

    fn from_str(text: &str) -> Result<Self, InvalidHash> {
        if text.len() != 64 || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(InvalidHash);
        }
        let mut bytes = [0; 32];
        for (byte, digits) in bytes.iter_mut().zip(text.as_bytes().chunks(2)) {
            let digits = std::str::from_utf8(digits).map_err(|_| InvalidHash)?;
            *byte = u8::from_str_radix(digits, 16).map_err(|_| InvalidHash)?;
        }
        Ok(Self(bytes))
    }
}

impl TryFrom<String> for TokenHash {
    type Error = InvalidHash;

    fn try_from(text: String) -> Result<Self, InvalidHash> {
        text.parse()
    }
}

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenHash(hidden)")
    }
}

/// One thing that a token may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Right {
    /// Read keys and list them.
    Read,
    /// Write and delete keys.
    Write,
    /// Administer. On `*`, it gives access to the admin listener.
    Admin,
}

/// Which namespaces a grant is for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Scope {
    /// All of them, `*`.
    All,
    /// That one.
    One(Namespace),
}

impl Scope {
    /// Whether the scope includes this namespace.
    #[must_use]
    pub fn covers(&self, namespace: &Namespace) -> bool {
        match self {
            Self::All => true,
            Self::One(one) => one == namespace,
        }
    }

    fn is_monitor(&self) -> bool {
        matches!(self, Self::One(namespace) if namespace.as_str() == MONITOR)
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => f.write_str("*"),
            Self::One(namespace) => namespace.fmt(f),
        }
    }
}

impl TryFrom<String> for Scope {
    type Error = InvalidName;

    fn try_from(text: String) -> Result<Self, InvalidName> {
        if text == "*" { Ok(Self::All) } else { Namespace::new(&text).map(Self::One) }
    }
}

impl From<Scope> for String {
    fn from(scope: Scope) -> Self {
        scope.to_string()
    }
}

/// Rights on some namespaces.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grant {
    /// The namespaces that the grant covers.
    pub namespace: Scope,
    /// The rights that it gives.
    pub allow: BTreeSet<Right>,
}

/// A bearer token by its hash, and what its holder may do.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "RawToken")]
pub struct Token {
    /// Who holds it; unique in its file.
    pub name: String,
    /// The token's hash; unique in its file.
    pub sha256: TokenHash,
    /// What it allows, added up. The `monitor` right appears as [`Right::Read`] on `isochrone-monitor`: see [`Token::is_monitor`].
    pub rights: Vec<Grant>,
}

impl Token {
    /// Whether the holder has that right in that namespace.
    #[must_use]
    pub fn allows(&self, namespace: &Namespace, right: Right) -> bool {
        self.rights.iter().any(|grant| grant.namespace.covers(namespace) && grant.allow.contains(&right))
    }

    /// Whether the holder has that right in all namespaces; [`Right::Admin`] there opens the admin listener.
    #[must_use]
    pub fn allows_everywhere(&self, right: Right) -> bool {
        self.rights.iter().any(|grant| grant.namespace == Scope::All && grant.allow.contains(&right))
    }

    /// Whether the token has the `monitor` right. `read` on `*` does not imply it.
    #[must_use]
    pub fn is_monitor(&self) -> bool {
        self.rights.iter().any(|grant| grant.namespace.is_monitor() && grant.allow.contains(&Right::Read))
    }
}

/// A token as written in a file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawToken {
    name: String,
    sha256: TokenHash,
    rights: Vec<RawGrant>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawGrant {
    namespace: Scope,
    allow: Vec<RawRight>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum RawRight {
    Read,
    Write,
    Admin,
    Monitor,
}

impl RawRight {
    const fn on_keys(self) -> Option<Right> {
        match self {
            Self::Read => Some(Right::Read),
            Self::Write => Some(Right::Write),
            Self::Admin => Some(Right::Admin),
            Self::Monitor => None,
        }
    }
}

impl TryFrom<RawToken> for Token {
    type Error = String;

    fn try_from(RawToken { name, sha256, rights: written }: RawToken) -> Result<Self, String> {
        Ok(Self { rights: grants(&name, written)?, name, sha256 })
    }
}

/// The grants in the field `rights` of a table.
pub(crate) fn grants_of(row: &crate::value::Row) -> Result<Vec<Grant>, String> {
    let written = row.fields.get("rights").map(|field| field.value.to_config(None).try_deserialize()).transpose();
    grants(row.text("name").unwrap_or_default(), written.map_err(|error| error.to_string())?.unwrap_or_default())
}

fn grants(name: &str, written: Vec<RawGrant>) -> Result<Vec<Grant>, String> {
    let mut rights = Vec::new();
    for RawGrant { namespace, allow } in written {
        if allow.contains(&RawRight::Monitor) {
            if namespace != Scope::All {
                return Err(format!("token `{name}` has the right \"monitor\" on `{namespace}`: grant it on the namespace \"*\""));
            }
            let reserved = Namespace::new(MONITOR).map_err(|error| error.to_string())?;
            rights.push(Grant { namespace: Scope::One(reserved), allow: BTreeSet::from([Right::Read]) });
        }
        // A file that names the reserved namespace gains nothing by it.
        if !namespace.is_monitor() {
            rights.push(Grant { namespace, allow: allow.into_iter().filter_map(RawRight::on_keys).collect() });
        }
    }
    Ok(rights)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rights_add_up_and_stay_in_their_namespaces() {
        let data = Namespace::new("data").expect("valid");
        let cache = Namespace::new("cache").expect("valid");
        let grant = |scope, right| Grant { namespace: scope, allow: BTreeSet::from([right]) };
        let rights = vec![grant(Scope::All, Right::Read), grant(Scope::One(data.clone()), Right::Write)];
        let token = Token { name: "x".into(), sha256: TokenHash([7; 32]), rights };
        assert!(token.allows(&cache, Right::Read) && token.allows(&data, Right::Write));
        assert!(!token.allows(&cache, Right::Write) && !token.allows(&data, Right::Admin));
        assert!(token.allows_everywhere(Right::Read) && !token.allows_everywhere(Right::Write));
    }

    #[test]
    fn a_hash_reads_hexadecimal_and_never_shows() {
        let hash: TokenHash = "AB".repeat(32).parse().expect("valid");
        assert_eq!(hash.as_bytes(), &[0xab; 32]);
        assert_eq!(format!("{hash:?}"), "TokenHash(hidden)");
        assert!("zz".repeat(32).parse::<TokenHash>().is_err() && "ab".parse::<TokenHash>().is_err());
        assert!("é".repeat(32).parse::<TokenHash>().is_err());
    }
}
