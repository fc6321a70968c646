//! UTF-8 and UTF-16, with or without a byte order mark. Windows PowerShell's `>` writes UTF-16.

use std::borrow::Cow;

/// A byte that no UTF-8 has. It stands for what is no UTF-16, so that whoever reads the line refuses it.
const INVALID: u8 = 0xff;

/// Text in an encoding that cannot be told from its bytes. Holds none of them: they may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8: save it as UTF-8")]
pub struct NotUnicode {
    /// The first line that cannot be read, from 1.
    pub line: usize,
}

#[derive(Debug, Clone, Copy)]
enum TextEncoding {
    Utf8,
    /// With the way from two bytes to a code unit.
    Utf16(fn([u8; 2]) -> u16),
}

/// Makes UTF-8 of text that comes in pieces. A byte order mark stays, as that of UTF-8.
#[derive(Debug, Default)]
pub struct Transcoder {
    encoding: Option<TextEncoding>,
    /// The beginning of a character.
    begun: Vec<u8>,
}

impl Transcoder {
    /// Takes the next piece, and gives what can be told so far.
    pub fn push<'a>(&mut self, piece: &'a [u8]) -> Cow<'a, [u8]> {
        let bytes = if self.begun.is_empty() { Cow::Borrowed(piece) } else { [&std::mem::take(&mut self.begun), piece].concat().into() };
        // Without a mark the first character tells: it is ASCII in everything that is read here.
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
        self.begun = bytes[2 * units.len()..].to_vec();
        let mut text = Vec::with_capacity(units.len());
        for letter in char::decode_utf16(units) {
            match letter {
                Ok(letter) => text.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes()),
                Err(_) => text.push(INVALID),
            }
        }
        text.into()
    }

    /// What is left when no more comes.
    pub fn finish(&mut self) -> Vec<u8> {
        let begun = std::mem::take(&mut self.begun);
        if self.encoding.is_none() || begun.is_empty() { begun } else { vec![INVALID] }
    }
}

/// The text of a whole file or body, without its byte order mark.
///
/// # Errors
/// [`NotUnicode`] when it is neither UTF-8 nor UTF-16.
pub fn decode(bytes: &[u8]) -> Result<String, NotUnicode> {
    let mut transcoder = Transcoder::default();
    let bytes = [&*transcoder.push(bytes), &transcoder.finish()].concat();
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    // Zeros are what is left of UTF-32.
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
        fn text_is_the_same_however_it_is_saved_and_cut(text in "[a-z]\\PC{0,20}", mark in "\u{feff}?", cut in 1..5_usize) {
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
