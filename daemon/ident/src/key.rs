//! Keys.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use serde::de::{self, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::InvalidName;

/// The longest key that is stored inline. A [`Key`] then has 40 bytes, and fits in a cache line together with its namespace.
const INLINE_BYTES_MAX: usize = 38;

/// A key of 1 to 1,024 arbitrary bytes, or up to 64 KiB in the Redis protocol. Cloning never allocates.
#[derive(Clone)]
pub struct Key(KeyBytes);

/// A write clones and compares its key dozens of times. Inline, that needs no allocation, no reference count and no cache miss.
#[derive(Clone)]
enum KeyBytes {
    Inline { length: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Shared(Arc<[u8]>),
}

impl Key {
    /// The maximum length of a key, in bytes.
    pub const BYTES_MAX: usize = 1024;

    /// The maximum length of a key that a Redis command names.
    pub const LONG_BYTES_MAX: usize = 64 << 10;

    /// Creates a key.
    ///
    /// # Errors
    /// [`InvalidName::KeyBytes`] if it is empty or longer than [`Key::BYTES_MAX`].
    pub fn new(bytes: impl Into<Bytes>) -> Result<Self, InvalidName> {
        Self::from_slice(&bytes.into())
    }

    /// Creates a key from borrowed bytes.
    ///
    /// # Errors
    /// [`InvalidName::KeyBytes`] if it is empty or longer than [`Key::BYTES_MAX`].
    pub fn from_slice(key: &[u8]) -> Result<Self, InvalidName> {
        if key.len() > Self::BYTES_MAX {
            return Err(InvalidName::KeyBytes(key.len()));
        }
        Self::long(key)
    }

    /// Creates a key that a Redis command has named.
    ///
    /// # Errors
    /// [`InvalidName::KeyBytes`] if it is empty or longer than [`Key::LONG_BYTES_MAX`].
    pub fn long(key: &[u8]) -> Result<Self, InvalidName> {
        if !(1..=Self::LONG_BYTES_MAX).contains(&key.len()) {
            return Err(InvalidName::KeyBytes(key.len()));
        }
        let mut bytes = [0; INLINE_BYTES_MAX];
        let (Some(inline), Ok(length)) = (bytes.get_mut(..key.len()), u8::try_from(key.len())) else {
            return Ok(Self(KeyBytes::Shared(key.into())));
        };
        inline.copy_from_slice(key);
        Ok(Self(KeyBytes::Inline { length, bytes }))
    }

    /// The key's bytes.
    #[must_use]
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        match &self.0 {
            KeyBytes::Inline { length, bytes } => &bytes[..usize::from(*length)],
            KeyBytes::Shared(bytes) => bytes,
        }
    }
}

impl PartialEq for Key {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for Key {}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl PartialOrd for Key {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.as_bytes())
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_byte_buf(KeyVisitor)
    }
}

/// Accepts bytes, a string, or a list of numbers, which is how JSON holds bytes.
struct KeyVisitor;

impl<'de> Visitor<'de> for KeyVisitor {
    type Value = Key;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("byte array")
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Key, E> {
        Key::long(bytes).map_err(E::custom)
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Key, E> {
        self.visit_bytes(text.as_bytes())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, numbers: A) -> Result<Key, A::Error> {
        self.visit_bytes(&Vec::<u8>::deserialize(de::value::SeqAccessDeserializer::new(numbers))?)
    }
}

impl TryFrom<Bytes> for Key {
    type Error = InvalidName;

    fn try_from(bytes: Bytes) -> Result<Self, InvalidName> {
        Self::new(bytes)
    }
}

impl From<Key> for Bytes {
    fn from(key: Key) -> Self {
        Self::copy_from_slice(key.as_bytes())
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.as_bytes().escape_ascii())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({self})")
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

    use serde::de::value::{Error, SeqDeserializer, StrDeserializer};

    use super::*;

    #[test]
    fn a_key_has_one_to_1024_bytes() {
        assert!(Key::new("").is_err());
        assert!(Key::new(vec![0; 1024]).is_ok());
        assert_eq!(Key::new(vec![0; 1025]), Err(InvalidName::KeyBytes(1025)));
        assert!(postcard::from_bytes::<Key>(&postcard::to_vec(&Bytes::new()).expect("encodes")).is_err());
    }

    #[test]
    fn inline_and_shared_keys_behave_like_their_bytes() {
        let lengths = [1, 2, INLINE_BYTES_MAX - 1, INLINE_BYTES_MAX, INLINE_BYTES_MAX + 1, 256, Key::BYTES_MAX];
        let all: Vec<Bytes> = lengths.into_iter().flat_map(|length| [0, 7, 255].map(|byte| vec![byte; length].into())).collect();
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        for bytes in &all {
            let key = Key::from_slice(bytes).expect("a key");
            let encoded = postcard::to_vec(bytes).expect("encodes");
            assert_eq!(postcard::to_vec(&key).as_ref(), Ok(&encoded));
            assert_eq!(postcard::from_bytes::<Key>(&encoded).as_ref(), Ok(&key));
            assert_eq!((hasher.hash_one(&key), &Bytes::from(key.clone())), (hasher.hash_one(&bytes[..]), bytes));
            for other in &all {
                assert_eq!(key.cmp(&Key::from_slice(other).expect("a key")), bytes.cmp(other));
            }
        }
    }

    #[test]
    fn a_key_decodes_from_a_string_or_a_list_of_numbers() {
        let key = Key::new("ab").expect("a key");
        assert_eq!(Key::deserialize(StrDeserializer::<Error>::new("ab")).as_ref(), Ok(&key));
        assert_eq!(Key::deserialize(SeqDeserializer::<_, Error>::new(b"ab".iter().copied())), Ok(key));
    }
}
