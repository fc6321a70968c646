//! What copying from a page, a chat or a word processor leaves between the values of TOML or JSON.

/// Characters that nobody sees: byte order mark, zero-width space, word joiner, marks of direction, the end of a DOS file.
const INVISIBLE: [char; 6] = ['\u{feff}', '\u{200b}', '\u{2060}', '\u{200e}', '\u{200f}', '\u{1a}'];
const CURLY_QUOTES: [char; 3] = ['\u{201c}', '\u{201d}', '\u{201e}'];

/// The text without white space and invisible characters around it.
#[must_use]
pub fn trim(text: &str) -> &str {
    text.trim_matches(|letter: char| letter.is_whitespace() || INVISIBLE.contains(&letter))
}

/// Whether a line says nothing: it looks empty, or is a code fence of Markdown.
#[must_use]
pub fn is_blank(line: &[u8]) -> bool {
    !line.starts_with(b"{") && std::str::from_utf8(line).is_ok_and(|line| trim(line).is_empty() || is_fence(line))
}

fn is_fence(line: &str) -> bool {
    trim(line).strip_prefix("```").is_some_and(|language| language.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}

/// TOML or JSON with plain spaces, quotes and line ends between its values, and without code fences. A valid document stays as it is.
#[must_use]
pub fn plain_syntax(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(letter) = rest.chars().next() {
        let line = || &rest[..rest.find(['\r', '\n']).unwrap_or(rest.len())];
        let width = letter.len_utf8();
        let kept = |bytes: usize| (bytes, &rest[..bytes]);
        let (taken, put) = match letter {
            '"' | '\'' => kept(quoted_bytes(rest.as_bytes())),
            '`' if is_fence(line()) => (line().len(), ""),
            '#' | '`' => kept(line().len()),
            '\r' if rest.starts_with("\r\r") && rest[2..].starts_with('\n') => (1, ""),
            '\r' if !rest.starts_with("\r\n") => (1, "\n"),
            _ if INVISIBLE.contains(&letter) => (width, ""),
            _ if letter.is_whitespace() && !letter.is_ascii() => (width, " "),
            _ if CURLY_QUOTES.contains(&letter) => match curly_quoted(&rest[width..]) {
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

/// What stands before the closing curly quote, if that comes before any straight one and the line's end.
fn curly_quoted(text: &str) -> Option<&str> {
    let (inside, rest) = text.split_at(text.find(|letter| CURLY_QUOTES.contains(&letter) || matches!(letter, '"' | '\n'))?);
    rest.starts_with(CURLY_QUOTES).then_some(inside)
}

/// The length of the string that the text begins with, in any of TOML's four forms, which include JSON's.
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
    fn what_was_pasted_becomes_plain_and_keeps_its_lines() {
        let pasted = "```toml\n\u{200b}a\u{a0}= \u{201c}b\u{a0}c\u{201d} # it's\rd\u{202f}= 1\r\r\n```\n\u{1a}";
        assert_eq!(plain_syntax(pasted), "\na = \"b\u{a0}c\" # it's\nd = 1\r\n\n");
        assert!(["", "\u{feff}\r", "\u{a0}", "```json\r"].iter().all(|line| is_blank(line.as_bytes())));
        assert!(!is_blank(b"```{}") && !is_blank(b"title"));
    }

    #[test]
    fn what_stands_in_quotes_or_comments_stays() {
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
