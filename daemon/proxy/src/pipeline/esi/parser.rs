//! Finds the ESI markup in a template, which may arrive in pieces of any size.
//!
//! As in Varnish, markup inside an ordinary comment or a CDATA section is text.

use bytes::Bytes;

use super::error::{EsiCause, EsiError};

/// The longest ESI tag. Symfony's fragment URLs carry the controller's arguments.
const TAG_BYTES_MAX: usize = 16 << 10;

/// A part of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Segment {
    Text(Bytes),
    Include(IncludeTag),
    /// Markup that is left out, or that fails the page with `esi.strict`.
    Invalid(EsiError),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct IncludeTag {
    pub(super) src: String,
    /// Tried if `src` fails.
    pub(super) alt: Option<String>,
    /// `onerror="continue"`: if it fails, it is left out.
    pub(super) is_optional: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Markup,
    /// Everything is text up to and including this marker.
    Verbatim(&'static [u8]),
    /// Inside `<esi:remove>`.
    Removing,
}

/// What the next bytes are.
enum Token {
    Text(usize),
    Dropped(usize),
    Include(usize, IncludeTag),
    Invalid(usize, EsiError),
    /// It cannot be told yet.
    Incomplete,
}

#[derive(Debug, Default)]
pub(super) struct Parser {
    state: State,
    /// Inside `<!--esi … -->`, whose delimiters are dropped.
    is_in_esi_comment: bool,
    /// The end of the last piece, if it may begin some markup.
    unread: Bytes,
}

impl Parser {
    /// Parses the next piece. `is_last` ends the template.
    pub(super) fn feed(&mut self, piece: Bytes, is_last: bool) -> Vec<Segment> {
        let mut input = if self.unread.is_empty() { piece } else { [std::mem::take(&mut self.unread), piece].concat().into() };
        let (mut segments, mut text) = (Vec::new(), 0);
        loop {
            let token = if text == input.len() { Token::Incomplete } else { self.token(&input[text..], is_last) };
            if let Token::Text(length) = token {
                text += length;
                continue;
            }
            segments.extend((text > 0).then(|| Segment::Text(input.split_to(std::mem::take(&mut text)))));
            match token {
                Token::Text(_) | Token::Incomplete => break,
                Token::Dropped(length) => drop(input.split_to(length)),
                Token::Invalid(length, error) => {
                    drop(input.split_to(length));
                    segments.push(Segment::Invalid(error));
                }
                Token::Include(length, tag) => {
                    drop(input.split_to(length));
                    segments.push(Segment::Include(tag));
                }
            }
        }
        self.unread = input;
        if is_last && self.state == State::Removing {
            segments.push(Segment::Invalid(EsiCause::Syntax("<esi:remove> is not closed").into()));
        }
        segments
    }

    fn token(&mut self, rest: &[u8], is_last: bool) -> Token {
        let marker = match self.state {
            State::Markup => return self.markup(rest, is_last),
            State::Verbatim(marker) => marker,
            State::Removing => b"</esi:remove",
        };
        let is_removing = self.state == State::Removing;
        let length = match rest.windows(marker.len()).position(|window| window == marker) {
            Some(start) => {
                self.state = State::Markup;
                // The closing tag is parsed as markup.
                if is_removing { start } else { start + marker.len() }
            }
            None if is_last => rest.len(),
            None if rest.len() < marker.len() => return Token::Incomplete,
            None => rest.len() + 1 - marker.len(),
        };
        if is_removing { Token::Dropped(length) } else { Token::Text(length) }
    }

    fn markup(&mut self, rest: &[u8], is_last: bool) -> Token {
        const STARTS: [&[u8]; 5] = [b"<!--esi", b"<![CDATA[", b"<esi:", b"</esi:", b"-->"];
        let may_start = |byte: &u8| *byte == b'<' || *byte == b'-' && self.is_in_esi_comment;
        match rest.iter().position(may_start) {
            Some(0) => {}
            start => return Token::Text(start.unwrap_or(rest.len())),
        }
        match () {
            () if !is_last && STARTS.iter().any(|start| start.len() > rest.len() && start.starts_with(rest)) => Token::Incomplete,
            () if rest.starts_with(b"<esi:") || rest.starts_with(b"</esi:") => self.tag(rest, is_last),
            () if rest.starts_with(b"<!--esi") || rest.starts_with(b"-->") => {
                self.is_in_esi_comment = rest[0] == b'<';
                Token::Dropped(if self.is_in_esi_comment { 7 } else { 3 })
            }
            () if rest.starts_with(b"<!--") => {
                self.state = State::Verbatim(b"-->");
                // `<!-->` is a whole comment.
                Token::Text(2)
            }
            () if rest.starts_with(b"<![CDATA[") => {
                self.state = State::Verbatim(b"]]>");
                Token::Text(9)
            }
            () => Token::Text(1),
        }
    }

    fn tag(&mut self, rest: &[u8], is_last: bool) -> Token {
        let Some(end) = tag_end(&rest[..rest.len().min(TAG_BYTES_MAX)]) else {
            if !is_last && rest.len() < TAG_BYTES_MAX {
                return Token::Incomplete;
            }
            return Token::Invalid(rest.len().min(TAG_BYTES_MAX), EsiCause::Syntax("a tag is not closed, or has more than 16 KiB").into());
        };
        self.closed_tag(rest, end).unwrap_or_else(|error| Token::Invalid(end + 1, error))
    }

    fn closed_tag(&mut self, rest: &[u8], end: usize) -> Result<Token, EsiError> {
        let inner = str::from_utf8(&rest[1..end]).map_err(|_| EsiCause::Syntax("a tag is not UTF-8"))?;
        let (inner, is_empty) = inner.strip_suffix('/').map_or((inner, false), |inner| (inner, true));
        let (name, attributes) = inner.split_once(|sign: char| sign.is_ascii_whitespace()).unwrap_or((inner, ""));
        match name {
            "esi:include" => return Ok(Token::Include(end + 1, include_tag(attributes)?)),
            "esi:remove" if !is_empty => self.state = State::Removing,
            "esi:remove" | "esi:comment" | "/esi:include" | "/esi:remove" | "/esi:comment" => {}
            _ => return Err(EsiError::from(EsiCause::Unsupported).at(name)),
        }
        Ok(Token::Dropped(end + 1))
    }
}

/// The position of the first `>` outside quotes.
fn tag_end(tag: &[u8]) -> Option<usize> {
    let mut quote = None;
    tag.iter().position(|&byte| {
        match quote {
            Some(open) if open == byte => quote = None,
            None if matches!(byte, b'"' | b'\'') => quote = Some(byte),
            _ => {}
        }
        quote.is_none() && byte == b'>'
    })
}

fn include_tag(mut attributes: &str) -> Result<IncludeTag, EsiCause> {
    let mut tag = IncludeTag::default();
    while !attributes.trim_ascii().is_empty() {
        let (name, value, rest) = attribute(attributes).ok_or(EsiCause::Syntax("an attribute of esi:include has no quoted value"))?;
        match name {
            "src" => tag.src = unescape(value),
            "alt" => tag.alt = Some(unescape(value)).filter(|alt| !alt.is_empty()),
            "onerror" => tag.is_optional = value == "continue",
            _ => {}
        }
        attributes = rest;
    }
    if tag.src.is_empty() { Err(EsiCause::Syntax("esi:include has no src")) } else { Ok(tag) }
}

/// The first attribute's name and value, and the text after it.
fn attribute(text: &str) -> Option<(&str, &str, &str)> {
    let (name, rest) = text.split_once('=')?;
    let rest = rest.trim_ascii_start();
    let quote = rest.chars().next().filter(|sign| matches!(sign, '"' | '\''))?;
    let (value, rest) = rest[1..].split_once(quote)?;
    Some((name.trim_ascii(), value, rest))
}

/// Decodes what template engines escape in an attribute. A bare `&` stays, as Symfony writes it.
fn unescape(value: &str) -> String {
    const ENTITIES: [(&str, &str); 8] =
        [("&lt;", "<"), ("&gt;", ">"), ("&quot;", "\""), ("&apos;", "'"), ("&#39;", "'"), ("&#039;", "'"), ("&#x27;", "'"), ("&amp;", "&")];
    ENTITIES.iter().fold(value.trim_ascii().to_owned(), |text, (entity, sign)| text.replace(entity, sign))
}

/// Parses a template in pieces of that size, and writes `[src|alt|optional]` for each include. For tests and fuzzing.
pub(super) fn outline(template: &[u8], piece_bytes: usize) -> Result<Vec<u8>, EsiCause> {
    let (mut parser, mut output) = (Parser::default(), Vec::new());
    for (piece, is_last) in template.chunks(piece_bytes).map(|piece| (piece, false)).chain([(&b""[..], true)]) {
        for segment in parser.feed(Bytes::copy_from_slice(piece), is_last) {
            output.extend(match segment {
                Segment::Text(text) => text.to_vec(),
                Segment::Invalid(error) => return Err(error.cause),
                Segment::Include(tag) => format!("[{}|{}|{}]", tag.src, tag.alt.unwrap_or_default(), tag.is_optional).into_bytes(),
            });
        }
    }
    Ok(output)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    fn render(template: &str, piece_bytes: usize) -> Result<String, EsiCause> {
        outline(template.as_bytes(), piece_bytes).map(|output| String::from_utf8(output).expect("the template is UTF-8"))
    }

    #[test]
    fn markup_is_replaced_and_everything_else_is_kept() {
        for (template, expected) in [
            (r#"a<esi:include src="/x?a=1&amp;b=2&c=>"/>b"#, "a[/x?a=1&b=2&c=>||false]b"),
            ("<esi:include\n  alt = '/y' onerror=\"continue\" src='/x' ></esi:include>é", "[/x|/y|true]é"),
            (r#"a<esi:remove><esi:include src="/x"/><!-- </esi:remove >b<esi:comment text="c"/>"#, "ab"),
            (r#"<!--esi <p>a-b</p><esi:include src="/x"/> -->-->"#, " <p>a-b</p>[/x||false] -->"),
            (r#"<!-- <esi:include src="/x"/> --><![CDATA[<esi:a>]]>"#, r#"<!-- <esi:include src="/x"/> --><![CDATA[<esi:a>]]>"#),
            (r#"<!--><esi:include src="/x"/>1<2 <es"#, "<!-->[/x||false]1<2 <es"),
        ] {
            for piece_bytes in [1, 2, 7, 1000] {
                assert_eq!(render(template, piece_bytes).as_deref(), Ok(expected), "{template} in pieces of {piece_bytes}");
            }
        }
    }

    #[test]
    fn invalid_and_unsupported_markup_is_an_error() {
        let long = format!("<esi:include src=\"/{}\"/>", "a".repeat(TAG_BYTES_MAX));
        for template in ["<esi:include/>", "<esi:include src=/x/>", "<esi:include src=\"/x", "<esi:remove>a", &long] {
            assert_matches!(render(template, 1000), Err(EsiCause::Syntax(_)), "{template}");
        }
        assert_eq!(render("<esi:choose>", 1000), Err(EsiCause::Unsupported));
    }

    proptest! {
        #[test]
        fn the_size_of_the_pieces_makes_no_difference(
            template in r#"(<|-|>|"|a|<!--|<!--esi|-->|<!\[CDATA\[|\]\]>|<esi:include src="/x"/>|<esi:remove>|</esi:remove>|<esi:){0,12}"#,
            piece_bytes in 1..12_usize,
        ) {
            prop_assert_eq!(render(&template, piece_bytes), render(&template, 1000));
        }
    }
}
