//! Validated names of clusters, regions, zones and namespaces.

use std::borrow::Borrow;
use std::fmt;
use std::str::FromStr;

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;

/// A name or key failed validation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidName {
    /// The name has invalid characters or an invalid length.
    #[error("{kind} {text:?} must match {rule}")]
    Text {
        /// The kind of name, such as "region".
        kind: &'static str,
        /// The rejected name.
        text: String,
        /// The rule, as a regular expression.
        rule: &'static str,
    },
    /// The key is empty or longer than [`Key::BYTES_MAX`](crate::Key::BYTES_MAX).
    #[error("a key must have 1 to 1024 bytes, not {0}")]
    KeyBytes(usize),
}

fn is_name(text: &str, length_max: usize, underscore: bool) -> bool {
    let allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
    let bytes = text.as_bytes();
    (1..=length_max).contains(&bytes.len())
        && allowed(bytes[0])
        && bytes.iter().all(|&b| allowed(b) || b == b'-' || (underscore && b == b'_'))
}

/// Decodes a name without a temporary `String`.
struct NameVisitor<T>(fn(&str) -> Result<T, InvalidName>);

impl<T> Visitor<'_> for NameVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        (self.0)(text).map_err(E::custom)
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $name:ident, $kind:literal, $max:literal, $underscore:literal, $rule:literal) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(SmolStr);

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                deserializer.deserialize_str(NameVisitor(Self::new))
            }
        }

        impl $name {
            /// Validates `text` and creates the name.
            ///
            /// # Errors
            /// [`InvalidName::Text`] if it has invalid characters or an invalid length.
            pub fn new(text: &str) -> Result<Self, InvalidName> {
                if is_name(text, $max, $underscore) {
                    Ok(Self(text.into()))
                } else {
                    Err(InvalidName::Text { kind: $kind, text: text.to_owned(), rule: $rule })
                }
            }

            /// The name as text.
            #[must_use]
            #[inline]
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl FromStr for $name {
            type Err = InvalidName;

            fn from_str(text: &str) -> Result<Self, InvalidName> {
                Self::new(text)
            }
        }

        impl TryFrom<String> for $name {
            type Error = InvalidName;

            fn try_from(text: String) -> Result<Self, InvalidName> {
                Self::new(&text)
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0.into()
            }
        }

        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }

        impl AsRef<str> for $name {
            fn as_ref(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }
    };
}

name! {
    /// A cluster's name, part of every certificate (M2).
    ClusterName, "cluster name", 63, false, "[a-z0-9][a-z0-9-]{0,62}"
}
name! {
    /// A region: a failure and latency domain.
    Region, "region", 63, false, "[a-z0-9][a-z0-9-]{0,62}"
}
name! {
    /// A zone: a failure domain inside a region.
    Zone, "zone", 63, false, "[a-z0-9][a-z0-9-]{0,62}"
}
name! {
    /// A namespace of keys, with one mode and one set of limits.
    Namespace, "namespace", 63, true, "[a-z0-9][a-z0-9_-]{0,62}"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_validated() {
        assert!(Namespace::new("my_ns-1").is_ok());
        assert!(Namespace::new("_ns").is_err());
        assert!(Namespace::new("").is_err());
        assert!(Namespace::new(&"a".repeat(64)).is_err());
        assert!(Region::new("us-east").is_ok());
        assert!(Region::new("us_east").is_err());
        assert!(Region::new("US").is_err());
    }

    #[test]
    fn a_bad_name_from_the_wire_does_not_decode() {
        let bytes = postcard::to_vec("Not A Region").expect("encodes");
        assert!(postcard::from_bytes::<Region>(&bytes).is_err());
    }
}
