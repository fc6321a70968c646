//! Decodes UTF-8 and UTF-16, with or without a byte order mark. Windows PowerShell's `>` writes UTF-16.

use std::borrow::Cow;

/// A byte that never occurs in UTF-8. It replaces invalid UTF-16, so that the line's parser rejects it.
const INVALID: u8 = 0xff;

/// The text is neither UTF-8 nor UTF-16. The error holds none of its bytes, which may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8: save it as UTF-8")]
pub struct NotUnicode {
    /// The first invalid line, counted from 1.
    pub line: usize,
}

#[derive(Debug, Clone, Copy)]
enum TextEncoding {
    Utf8,
    /// Holds the function that converts two bytes to a code unit.
    Utf16(fn([u8; 2]) -> u16),
}

/// Converts a stream of chunks to UTF-8. A byte order mark is converted too, not removed.
#[derive(Debug, Default)]
pub struct Transcoder {
    encoding: Option<TextEncoding>,
    /// The bytes of an incomplete character.
    pending: Vec<u8>,
}

impl Transcoder {
    /// Adds the next chunk, and returns the text that can be decoded so far.
    pub fn push<'a>(&mut self, piece: &'a [u8]) -> Cow<'a, [u8]> {
        let bytes =
            if self.pending.is_empty() { Cow::Borrowed(piece) } else { [&std::mem::take(&mut self.pending), piece].concat().into() };
        // Without a byte order mark, the first character reveals the encoding, because it is ASCII in all supported formats.
        self.encoding = self.encoding.or(match *bytes {
            [] | [_] => None,
            [0xff, 0xfe, ..] | [1..0x80, 0, ..] => Some(TextEncoding::Utf16(u16::from_le_bytes)),
            [0xfe, 0xff, ..] | [0, 1..0x80, ..] => Some(TextEncoding::Utf16(u16::from_be_bytes)),
            _ => Some(TextEncoding::Utf8),
        });
        let mut units: Vec<u16> = match self.encoding {
            Some(TextEncoding::Utf8) => return bytes,
            Some(TextEncoding::Utf16(unit)) => bytes.as_chunks().0.iter().copied().map(unit).collect(),
            None => Vec::new(),
        };
        units.pop_if(|last| (0xd800..0xdc00).contains(last));
        self.pending = bytes[2 * units.len()..].to_vec();
        let mut text = Vec::with_capacity(units.len());
        for character in char::decode_utf16(units) {
            match character {
                Ok(character) => text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes()),
                Err(_) => text.push(INVALID),
            }
        }
        text.into()
    }

    /// Returns the remaining output at the end of the input.
    pub fn finish(&mut self) -> Vec<u8> {
        let pending = std::mem::take(&mut self.pending);
        if self.encoding.is_none() || pending.is_empty() { pending } else { vec![INVALID] }
    }
}

/// Decodes a whole file or body, and removes its byte order mark.
///
/// # Errors
/// [`NotUnicode`] when it is neither UTF-8 nor UTF-16.
pub fn decode(bytes: &[u8]) -> Result<String, NotUnicode> {
    let mut transcoder = Transcoder::default();
    let bytes = [&*transcoder.push(bytes), &transcoder.finish()].concat();
    let valid = str::from_utf8(&bytes).unwrap_or_else(|_| bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid()));
    // Zero bytes indicate UTF-32, which is rejected.
    let valid = valid.split('\0').next().unwrap_or_default();
    if valid.len() < bytes.len() {
        return Err(NotUnicode { line: 1 + valid.matches('\n').count() });
    }
    Ok(valid.trim_start_matches('\u{feff}').to_owned())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn other_encodings_are_refused_with_their_line() {
        assert_eq!(decode(b"a\nK\xf6ln"), Err(NotUnicode { line: 2 }));
        for broken in [&b"\xff\xfe\0\0a\0\0\0"[..], b"a\0b", b"a\0\0\xdc"] {
            assert_eq!(decode(broken), Err(NotUnicode { line: 1 }), "{broken:?}");
        }
    }

    proptest! {
        #[test]
        fn text_decodes_the_same_in_any_encoding_and_chunk_size(text in "[a-z]\\PC{0,20}", mark in "\u{feff}?", cut in 1..5_usize) {
            let marked = format!("{mark}{text}");
            let wide = |bytes: fn(u16) -> [u8; 2]| marked.encode_utf16().flat_map(bytes).collect();
            for saved in [marked.clone().into_bytes(), wide(u16::to_le_bytes), wide(u16::to_be_bytes)] {
                prop_assert_eq!(decode(&saved), Ok(text.clone()));
                let mut transcoder = Transcoder::default();
                let pieces: Vec<u8> = saved.chunks(cut).flat_map(|piece| transcoder.push(piece).into_owned()).collect();
                prop_assert_eq!([pieces, transcoder.finish()].concat(), marked.as_bytes());
            }
        }
    }
}
