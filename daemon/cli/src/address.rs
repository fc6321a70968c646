//! Key syntax: `NAMESPACE/KEY` on the command line, and the encodings for URLs and JSON.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use clap::builder::{PossibleValue, TypedValueParser};
use isochrone_ident::{Key, Namespace};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

/// The characters to percent-encode in a path: all but RFC 3986's unreserved characters and the slash.
const PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~').remove(b'/');
/// Also encodes the slash, for keys with `.` or `..` segments that a URL library would normalize.
const SEGMENT: &AsciiSet = &PATH.add(b'/');

/// A key and its namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyAddress {
    /// The namespace.
    pub(crate) namespace: Namespace,
    /// The key.
    pub(crate) key: Key,
}

/// Why a `NAMESPACE/KEY` argument is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidKeyAddress {
    /// There is no slash.
    #[error("missing slash: expected NAMESPACE/KEY, such as data/greeting")]
    NoSlash,
    /// The namespace or the key is invalid.
    #[error(transparent)]
    Name(#[from] isochrone_ident::InvalidName),
    /// The namespace is not UTF-8.
    #[error("a namespace must match [a-z0-9][a-z0-9_-]{{0,62}}")]
    NamespaceText,
}

impl KeyAddress {
    /// Splits at the first slash. The rest is the literal key, which may be any bytes.
    ///
    /// # Errors
    /// See [`InvalidKeyAddress`].
    pub(crate) fn parse(text: &OsStr) -> Result<Self, InvalidKeyAddress> {
        let bytes = text.as_bytes();
        let slash = bytes.iter().position(|&b| b == b'/').ok_or(InvalidKeyAddress::NoSlash)?;
        let namespace = std::str::from_utf8(&bytes[..slash]).map_err(|_| InvalidKeyAddress::NamespaceText)?;
        Ok(Self { namespace: Namespace::new(namespace)?, key: Key::new(bytes[slash + 1..].to_vec())? })
    }
}

/// Lets clap read a [`KeyAddress`], keys that are not UTF-8 included.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyAddressParser;

impl TypedValueParser for KeyAddressParser {
    type Value = KeyAddress;

    fn parse_ref(&self, command: &clap::Command, arg: Option<&clap::Arg>, value: &OsStr) -> Result<Self::Value, clap::Error> {
        KeyAddress::parse(value).map_err(|error| {
            let name = arg.map_or_else(|| "NAMESPACE/KEY".to_owned(), ToString::to_string);
            let text = format!("invalid value {value:?} for '{name}': {error}\n");
            clap::Error::raw(clap::error::ErrorKind::ValueValidation, text).with_cmd(command)
        })
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        None
    }
}

/// Encodes a key for a URL path. Returns `None` for the keys `.` and `..`, which must go through `/v1/batch`. No URL can carry them,
/// because `%2e%2e` also counts as `..` (WHATWG URL, "double-dot URL path segment").
#[must_use]
pub(crate) fn url_path(key: &Key) -> Option<String> {
    let bytes = key.as_bytes();
    let is_dots = |segment: &[u8]| matches!(segment, b"." | b"..");
    if is_dots(bytes) {
        None
    } else if bytes.split(|&b| b == b'/').any(is_dots) || bytes.starts_with(b"/") {
        Some(percent_encode(bytes, SEGMENT).to_string())
    } else {
        Some(percent_encode(bytes, PATH).to_string())
    }
}

/// Encodes bytes as a query parameter's value.
#[must_use]
pub(crate) fn url_query(bytes: &[u8]) -> String {
    percent_encode(bytes, SEGMENT).to_string()
}

/// Percent-encodes bytes like a path, losslessly. Journals and messages use this form for keys.
#[must_use]
pub(crate) fn encoded(bytes: &[u8]) -> String {
    percent_encode(bytes, PATH).to_string()
}

/// A key's bytes as part of a file's path.
#[must_use]
pub(crate) fn os_string(bytes: &[u8]) -> OsString {
    OsString::from_vec(bytes.to_vec())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn address(text: &str) -> Result<KeyAddress, InvalidKeyAddress> {
        KeyAddress::parse(OsStr::new(text))
    }

    fn key(bytes: &[u8]) -> Key {
        Key::new(bytes.to_vec()).expect("a key")
    }

    #[test]
    fn the_first_slash_separates_namespace_and_key() {
        let parsed = address("data/a/b c").expect("an address");
        assert_eq!(parsed.namespace.as_str(), "data");
        assert_eq!(parsed.key.as_bytes(), b"a/b c");
        assert_eq!(address("data//x").expect("an address").key.as_bytes(), b"/x");
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        assert_eq!(address("data"), Err(InvalidKeyAddress::NoSlash));
        assert_matches!(address("Data/x"), Err(InvalidKeyAddress::Name(_)));
        assert_matches!(address("data/"), Err(InvalidKeyAddress::Name(_)));
        assert_matches!(address(&format!("data/{}", "x".repeat(1025))), Err(InvalidKeyAddress::Name(_)));
    }

    #[test]
    fn a_key_of_any_bytes_is_an_address() {
        let parsed = KeyAddress::parse(OsStr::from_bytes(b"data/\xff\xfe")).expect("an address");
        assert_eq!(parsed.key.as_bytes(), b"\xff\xfe");
    }

    #[test]
    fn paths_carry_any_key_but_the_two_dots() {
        assert_eq!(url_path(&key(b"a/b c?%\xff")).as_deref(), Some("a/b%20c%3F%25%FF"));
        assert_eq!(url_path(&key(b"a/../b")).as_deref(), Some("a%2F..%2Fb"));
        assert_eq!(url_path(&key(b"/a")).as_deref(), Some("%2Fa"));
        assert_eq!(url_path(&key(b"..")), None);
        assert_eq!(url_path(&key(b".")), None);
        assert_eq!(url_path(&key(b"...")).as_deref(), Some("..."));
    }

    #[test]
    fn encoding_loses_nothing() {
        let bytes: Vec<u8> = (0..=255).collect();
        let decoded: Vec<u8> = percent_encoding::percent_decode(encoded(&bytes).as_bytes()).collect();
        assert_eq!(decoded, bytes);
    }
}
