//! A hash, set or sorted set as one plain value. Strong keys, backups, exports, watches and the HTTP API use this form.
//!
//! The body is a RESP array of bulk strings: fields and values, members, or members and scores. The content type names the kind.

use bytes::Bytes;
use isochrone_ident::WallMicros;

use crate::Live;

/// The type of a Redis collection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CollectionKind {
    /// Fields with values.
    Hash,
    /// Members, whose values are empty.
    Set,
    /// Members, whose values are scores in decimal.
    SortedSet,
}

impl CollectionKind {
    pub(super) const ALL: [Self; 3] = [Self::Hash, Self::Set, Self::SortedSet];

    /// The content type of its plain form.
    #[must_use]
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Hash => "application/vnd.isochrone.hash",
            Self::Set => "application/vnd.isochrone.set",
            Self::SortedSet => "application/vnd.isochrone.zset",
        }
    }

    pub(super) fn of_content_type(live: &Live) -> Option<Self> {
        let content_type = live.content_type.as_deref()?;
        Self::ALL.into_iter().find(|kind| kind.content_type() == content_type)
    }

    const fn strings_per_element(self) -> usize {
        if matches!(self, Self::Set) { 1 } else { 2 }
    }

    /// Encodes a collection from its names and values.
    pub fn encode(self, elements: impl Iterator<Item = (Bytes, Bytes)>, expires_at: Option<WallMicros>) -> Live {
        let strings: Vec<Bytes> = elements.flat_map(|(name, value)| [name, value].into_iter().take(self.strings_per_element())).collect();
        let mut body = format!("*{}\r\n", strings.len()).into_bytes();
        for string in strings {
            for part in [b"$", itoa::Buffer::new().format(string.len()).as_bytes(), b"\r\n", &string, b"\r\n"] {
                body.extend_from_slice(part);
            }
        }
        Live { value: body.into(), content_type: Some(self.content_type().into()), expires_at }
    }

    /// The kind, names and values of a collection. `None` if the value is anything else, in which case it counts as a string.
    #[must_use]
    pub fn decode(live: &Live) -> Option<(Self, Vec<(Bytes, Bytes)>)> {
        let kind = Self::of_content_type(live)?;
        let (count, mut rest) = length(b'*', &live.value)?;
        let mut string = || {
            let (length, after) = length(b'$', rest)?;
            let (string, after) = after.split_at_checked(length)?;
            rest = after.strip_prefix(b"\r\n")?;
            Some(live.value.slice_ref(string))
        };
        let mut elements = Vec::new();
        for _ in 0..count / kind.strings_per_element() {
            elements.push((string()?, if kind == Self::Set { Bytes::new() } else { string()? }));
        }
        let is_score = |text: &[u8]| std::str::from_utf8(text).is_ok_and(|text| text.parse::<f64>().is_ok_and(|score| !score.is_nan()));
        let has_valid_scores = kind != Self::SortedSet || elements.iter().all(|(_, score)| is_score(score));
        let is_complete = rest.is_empty() && count > 0 && count == elements.len() * kind.strings_per_element();
        (is_complete && has_valid_scores).then_some((kind, elements))
    }
}

/// Parses a line such as `$5`, and returns the number and what follows.
fn length(marker: u8, bytes: &[u8]) -> Option<(usize, &[u8])> {
    let bytes = bytes.strip_prefix(&[marker])?;
    let (digits, rest) = bytes.split_at(bytes.iter().position(|byte| !byte.is_ascii_digit())?);
    Some((std::str::from_utf8(digits).ok()?.parse().ok()?, rest.strip_prefix(b"\r\n")?))
}

/// The score that a member of a sorted set has with this value. It is never -0 or NaN, so that scores have one order.
#[must_use]
pub fn score_of(value: &[u8]) -> f64 {
    let score: f64 = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok()).unwrap_or_default();
    if score == 0.0 || score.is_nan() { 0.0 } else { score }
}
