//! Parses headers whose value is a comma-separated list, across all their lines (RFC 9110 sections 5.3 and 5.6.1).

use http::{HeaderMap, header::AsHeaderName};

/// What a backslash means between quotes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BackslashMeaning {
    /// It escapes the next character, as in a quoted-string.
    Escapes,
    /// It is an ordinary character, as in an entity tag.
    Plain,
}

/// The members of one line, with whitespace trimmed. A quoted comma is not a separator, and empty members are skipped.
#[derive(Debug, Clone)]
pub(crate) struct ListMembers<'a> {
    rest: &'a [u8],
    backslash: BackslashMeaning,
    /// Cleared at the first unclosed quote. The rest is parsed as unquoted, so that an unclosed quote cannot hide a directive.
    is_quoting: bool,
}

/// The members of a line whose quotes are quoted-strings.
pub(crate) fn members(line: &[u8]) -> ListMembers<'_> {
    ListMembers { rest: line, backslash: BackslashMeaning::Escapes, is_quoting: true }
}

/// The members of all lines of a header.
pub(crate) fn field_members(fields: &HeaderMap, name: impl AsHeaderName) -> impl Iterator<Item = &[u8]> {
    fields.get_all(name).into_iter().flat_map(|line| members(line.as_bytes()))
}

/// The entity tags in all lines of a header.
pub(crate) fn entity_tags(fields: &HeaderMap, name: impl AsHeaderName) -> impl Iterator<Item = &[u8]> {
    let lines = fields.get_all(name).into_iter();
    lines.flat_map(|line| ListMembers { rest: line.as_bytes(), backslash: BackslashMeaning::Plain, is_quoting: true })
}

impl ListMembers<'_> {
    /// Where the next member ends: at a comma or the end of the line.
    fn end(&mut self) -> usize {
        let mut at = 0;
        while let Some(&byte) = self.rest.get(at) {
            match byte {
                b',' => return at,
                b'"' if self.is_quoting => match self.closing_quote(at + 1) {
                    Some(closing) => at = closing,
                    None => self.is_quoting = false,
                },
                _ => {}
            }
            at += 1;
        }
        at
    }

    fn closing_quote(&self, mut at: usize) -> Option<usize> {
        loop {
            match self.rest.get(at)? {
                b'"' => return Some(at),
                b'\\' if self.backslash == BackslashMeaning::Escapes => at += 2,
                _ => at += 1,
            }
        }
    }
}

impl<'a> Iterator for ListMembers<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        while !self.rest.is_empty() {
            let end = self.end();
            let member = self.rest[..end].trim_ascii();
            self.rest = self.rest.get(end + 1..).unwrap_or_default();
            if !member.is_empty() {
                return Some(member);
            }
        }
        None
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // in a test a panic is the message
mod tests {
    use super::*;

    fn split(line: &str) -> Vec<&str> {
        members(line.as_bytes()).map(|member| std::str::from_utf8(member).unwrap()).collect()
    }

    #[test]
    fn unquoted_commas_separate_members() {
        assert_eq!(split(r#" a , ,b="c, d" ,,e"#), ["a", r#"b="c, d""#, "e"]);
        assert_eq!(split(r#"a="b\", c", d"#), [r#"a="b\", c""#, "d"]);
        assert_eq!(split(""), [""; 0]);
        assert_eq!(split(" ,\t, "), [""; 0]);
    }

    #[test]
    fn a_quote_that_is_never_closed_hides_nothing() {
        assert_eq!(split(r#"a="b, no-store"#), [r#"a="b"#, "no-store"]);
        assert_eq!(split(r#"a="b\", no-store"#), [r#"a="b\""#, "no-store"]);
    }

    #[test]
    fn a_backslash_in_an_entity_tag_escapes_nothing() {
        let mut fields = HeaderMap::new();
        fields.insert("if-none-match", r#""a\", W/"b,c""#.parse().unwrap());
        assert_eq!(entity_tags(&fields, "if-none-match").collect::<Vec<_>>(), [&br#""a\""#[..], br#"W/"b,c""#]);
    }
}
