//! The cache key.

use xxhash_rust::xxh3::xxh3_128;

pub(super) const SCHEME_PART: &str = "scheme";
pub(super) const RULE_PART: &str = "rule";
/// The target as the origin gets it, where that is not the key's normal form.
pub(super) const TARGET_PART: &str = "target";
/// The values of [`CacheKey::rest`] that most keys have: plain HTTP, and HTTPS.
const PLAIN_RESTS: [&str; 2] = ["", "scheme=https"];

/// Builds [`CacheKey::rest`]: one `name=value` per line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct KeyParts(String);

impl KeyParts {
    /// Adds a part. Unprintable bytes and `%` are escaped, so two keys are equal only if all their parts are.
    pub(super) fn add(&mut self, name: &str, value: &[u8]) {
        let separator = if self.0.is_empty() { "" } else { "\n" };
        self.0.reserve_exact(separator.len() + name.len() + 1 + value.len());
        self.0.extend([separator, name, "="]);
        for &byte in value {
            if byte == b' ' || byte.is_ascii_graphic() && byte != b'%' {
                self.0.push(char::from(byte));
            } else {
                super::target::push_escape(byte, &mut self.0);
            }
        }
    }

    pub(super) fn finish(self) -> Box<str> {
        self.0.into()
    }
}

/// Names up to this many bytes are hashed without an allocation.
const SHORT: usize = 512;

/// A cache key: host, path, query and whatever else the route includes. All `Vary` variants share it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheKey {
    /// The hash of the key.
    pub hash: u128,
    /// The host, in lower case and without a port.
    pub host: Box<str>,
    /// The normalised path and retained query. Purges by URL and prefix match against it.
    pub path: Box<str>,
    /// The other parts (port, scheme, cookies, headers, device, language). Usually empty.
    pub rest: Box<str>,
}

impl CacheKey {
    /// Builds a key from its parts.
    #[must_use]
    pub fn new(host: &str, path: &str, rest: &str) -> Self {
        Self::of_parts(host.into(), path.into(), rest.into())
    }

    /// Appends a part whose value needs no escapes.
    pub(super) fn add_part(&mut self, name: &str, value: &str) {
        self.rest = [&*self.rest, if self.rest.is_empty() { "" } else { "\n" }, name, "=", value].concat().into();
        self.hash = hash(&self.host, &self.path, &self.rest);
    }

    /// The hash of host and path alone, which all keys of a URL share.
    pub(crate) fn url_hash(&self) -> u128 {
        if self.rest.is_empty() { self.hash } else { hash(&self.host, &self.path, "") }
    }

    /// A key without a name for something else that belongs to this one. A salt of zero gives the same hash.
    pub(crate) fn derived(&self, salt: u128) -> Self {
        // Tables index by either half of a hash, so an odd multiplier spreads the salt over both.
        let hash = self.hash ^ salt.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
        Self { hash, host: Box::default(), path: Box::default(), rest: Box::default() }
    }

    /// Whether the origin gets the target in another spelling than the key's path.
    pub(crate) fn has_spelling(&self) -> bool {
        self.rest.lines().any(|part| part.split('=').next() == Some(TARGET_PART))
    }

    /// Whether it is one of [`CacheKey::plain_keys`].
    pub(crate) fn is_plain(&self) -> bool {
        PLAIN_RESTS.contains(&&*self.rest)
    }

    /// The keys of the same URL that have no other part than the scheme.
    pub(crate) fn plain_keys(&self) -> [Self; 2] {
        PLAIN_RESTS.map(|rest| Self::new(&self.host, &self.path, rest))
    }

    /// The key that release 0.3.0 gives the same request. It has no rule and no spelling, and a scheme only with `key.scheme = true`.
    pub(crate) fn legacy(&self, has_scheme: bool) -> Self {
        let is_kept = |part: &&str| match part.split('=').next().unwrap_or_default() {
            SCHEME_PART => has_scheme,
            name => name != RULE_PART && name != TARGET_PART,
        };
        Self::new(&self.host, &self.path, &self.rest.lines().filter(is_kept).collect::<Vec<_>>().join("\n"))
    }

    /// Builds a key from owned parts, without copying.
    pub(super) fn of_parts(host: Box<str>, path: Box<str>, rest: Box<str>) -> Self {
        Self { hash: hash(&host, &path, &rest), host, path, rest }
    }
}

fn hash(host: &str, path: &str, rest: &str) -> u128 {
    let mut short = [0; SHORT];
    let mut at = 0;
    for part in [host, "\n", path, "\n", rest] {
        let Some(place) = short.get_mut(at..at + part.len()) else { return xxh3_128([host, path, rest].join("\n").as_bytes()) };
        place.copy_from_slice(part.as_bytes());
        at += part.len();
    }
    xxh3_128(&short[..at])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_are_hashed_like_short_ones() {
        for length in [0, 1, SHORT - 3, SHORT - 2, SHORT - 1, SHORT * 2] {
            let path = "p".repeat(length);
            assert_eq!(hash("h", &path, ""), xxh3_128(format!("h\n{path}\n").as_bytes()), "{length}");
        }
    }
}
