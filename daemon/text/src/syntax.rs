//! Removes the artefacts that copying from a web page, chat or word processor leaves between TOML or JSON values.

/// Invisible characters: byte order mark, zero-width space, word joiner, direction marks, and the DOS end-of-file mark.
const INVISIBLE: [char; 6] = ['\u{feff}', '\u{200b}', '\u{2060}', '\u{200e}', '\u{200f}', '\u{1a}'];
const CURLY_QUOTES: [char; 3] = ['\u{201c}', '\u{201d}', '\u{201e}'];

/// Trims whitespace and invisible characters.
#[must_use]
pub fn trim(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || INVISIBLE.contains(&character))
}

/// Whether a line looks empty or is a Markdown code fence.
#[must_use]
pub fn is_blank(line: &[u8]) -> bool {
    !line.starts_with(b"{") && std::str::from_utf8(line).is_ok_and(|line| trim(line).is_empty() || is_fence(line))
}

fn is_fence(line: &str) -> bool {
    trim(line).strip_prefix("```").is_some_and(|language| language.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}

/// Normalises the spaces, quotes and line endings between TOML or JSON values, and removes code fences. A valid document is unchanged.
#[must_use]
pub fn plain_syntax(text: &str) -> String {
    if text.is_ascii() && !b"`\r\x1a".iter().any(|byte| text.as_bytes().contains(byte)) {
        return text.to_owned();
    }
    let mut plain = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(character) = rest.chars().next() {
        let line = || &rest[..rest.find(['\r', '\n']).unwrap_or(rest.len())];
        let width = character.len_utf8();
        let kept = |bytes: usize| (bytes, &rest[..bytes]);
        let (taken, put) = match character {
            _ if is_ordinary(rest.as_bytes()[0]) => kept(rest.bytes().take_while(|byte| is_ordinary(*byte)).count()),
            '"' | '\'' => kept(quoted_bytes(rest.as_bytes())),
            '`' if is_fence(line()) => (line().len(), ""),
            '#' | '`' => kept(line().len()),
            '\r' if rest.starts_with("\r\r") && rest[2..].starts_with('\n') => (1, ""),
            '\r' if !rest.starts_with("\r\n") => (1, "\n"),
            _ if INVISIBLE.contains(&character) => (width, ""),
            _ if character.is_whitespace() && !character.is_ascii() => (width, " "),
            _ if CURLY_QUOTES.contains(&character) => match curly_quoted(&rest[width..]) {
                Some(inside) => {
                    plain.extend(["\"", inside]);
                    (inside.len() + 2 * width, "\"")
                }
                None => kept(width),
            },
            _ => kept(width),
        };
        plain.push_str(put);
        rest = &rest[taken..];
    }
    plain
}

/// Whether a byte is a character that is always kept, and that begins neither a string nor a comment.
const fn is_ordinary(byte: u8) -> bool {
    matches!(byte, b'\n' | b' '..=b'~') && !matches!(byte, b'"' | b'\'' | b'#' | b'`')
}

/// The text before the closing curly quote, unless a straight quote or the end of the line comes first.
fn curly_quoted(text: &str) -> Option<&str> {
    let (inside, rest) = text.split_at(text.find(|character| CURLY_QUOTES.contains(&character) || matches!(character, '"' | '\n'))?);
    rest.starts_with(CURLY_QUOTES).then_some(inside)
}

/// The length of the quoted string at the start of `text`. It handles TOML's four string forms, which include JSON's.
fn quoted_bytes(text: &[u8]) -> usize {
    let quote = text[0];
    let is_long = text.starts_with(&[quote; 3]);
    let mut at = if is_long { 3 } else { 1 };
    while let Some(&byte) = text.get(at) {
        if !is_long && (byte == quote || byte == b'\n') {
            return at + 1;
        }
        if text[at..].starts_with(&[quote; 3]) {
            return at + text[at..].iter().take_while(|byte| **byte == quote).count();
        }
        at += if byte == b'\\' && quote == b'"' { 2 } else { 1 };
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn pasted_text_is_normalised_and_keeps_its_lines() {
        let pasted = "```toml\n\u{200b}a\u{a0}= \u{201c}b\u{a0}c\u{201d} # it's\rd\u{202f}= 1\r\r\n```\n\u{1a}";
        assert_eq!(plain_syntax(pasted), "\na = \"b\u{a0}c\" # it's\nd = 1\r\n\n");
        assert!(["", "\u{feff}\r", "\u{a0}", "```json\r"].iter().all(|line| is_blank(line.as_bytes())));
        assert!(!is_blank(b"```{}") && !is_blank(b"title"));
    }

    #[test]
    fn quoted_strings_and_comments_are_unchanged() {
        for form in ["a = \"\\\"@\"", "a = ['\\', '@', \"\", \"@\"]", "a = [\"\"\"\n```\n\"@\"\"\"\", \"@\"]", "a = '''\n'@\r\n''' # @"] {
            let valid = form.replace('@', "\u{a0}\u{201c}x\u{201d}\u{feff}");
            assert_eq!(plain_syntax(&valid), valid);
        }
    }

    proptest! {
        #[test]
        fn no_text_panics_or_loses_a_line(text in "[\"'`#\\\\\na\u{e9}\u{a0}\u{201c}\u{201d}]{0,30}") {
            prop_assert_eq!(plain_syntax(&text).matches('\n').count(), text.matches('\n').count());
        }
    }
}
