//! Strict JSON objects.

use serde::de::{DeserializeOwned, Error as _};

/// Reads an object, and nothing else: serde's own reading of a struct would take an array of its members, too. It may be saved as UTF-16, or pasted from a page.
///
/// # Errors
/// What it is instead, or what in it does not fit.
pub fn object<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, serde_json::Error> {
    strict(bytes).or_else(|_| {
        let text = isochrone_text::decode(bytes).map_err(|_| serde_json::Error::custom("it is not UTF-8: save it as UTF-8"))?;
        strict(isochrone_text::plain_syntax(&text).as_bytes())
    })
}

fn strict<T: DeserializeOwned>(text: &[u8]) -> Result<T, serde_json::Error> {
    match text.trim_ascii_start().first() {
        Some(b'{') => serde_json::from_slice(text),
        Some(b'[') => Err(serde_json::Error::custom("it is no object but a JSON array")),
        Some(b'/' | b'#') => Err(serde_json::Error::custom("it begins with a comment, which JSON does not have")),
        Some(_) => Err(serde_json::Error::custom("it is no object: it does not begin with `{`")),
        None => Err(serde_json::Error::custom("it is empty")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct One {
        a: u8,
    }

    #[test]
    fn an_array_is_no_object() {
        assert_eq!(object::<One>(b" {\"a\": 1}").ok(), Some(One { a: 1 }));
        for bad in ["", " ", "[1]", "1", "null", "{\"a\": 1} 2"] {
            assert!(object::<One>(bad.as_bytes()).is_err(), "{bad}");
        }
    }
}
