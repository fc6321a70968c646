//! The path of a request in its normal form (RFC 3986 section 6.2.2). It is for matching rules and purges. The origin gets the client's own spelling (I3).

use std::borrow::Cow;

/// Why a path is refused: servers disagree on what it means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum PathError {
    #[error("a % in the path is not followed by two hexadecimal digits")]
    Escape,
    #[error("the path has an encoded NUL")]
    Control,
    #[error("the path has a dot segment that is hidden by an encoded slash, a backslash or a semicolon")]
    HiddenDots,
}

/// A path as some servers read it: with encoded slashes and backslashes as slashes, several slashes as one, and without a final line
/// feed, which `$` skips in many regular expression engines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LenientReading {
    pub(super) path: String,
    /// Whether it differs in several of these ways, so that some servers read it in a third way.
    pub(super) is_mixed: bool,
}

/// A path in normal form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct TargetPath<'a> {
    pub(super) text: Cow<'a, str>,
    /// How lenient servers read the path, if that differs.
    pub(super) lenient: Option<LenientReading>,
    /// The path as servers read it that do not resolve `.` and `..`, if it has such segments.
    pub(super) with_dots: Option<String>,
}

impl<'a> TargetPath<'a> {
    /// Normalises the path of a request. Nearly all paths are normal already, and are borrowed.
    pub(super) fn parse(raw: &'a str) -> Result<Self, PathError> {
        if is_normal(raw) {
            return Ok(Self { text: Cow::Borrowed(raw), lenient: None, with_dots: None });
        }
        let escaped = normalise_escapes(raw)?;
        let text = resolve_dots(&escaped, false)?;
        let with_dots = (!raw.is_empty() && escaped != text).then_some(escaped);
        let differences = ["%2F", "%5C", "//"].iter().filter(|slash| text.contains(**slash)).count() + usize::from(text.ends_with("%0A"));
        let lenient = if differences > 0 { Some(read_leniently(&text, differences)?) } else { None };
        Ok(Self { text: Cow::Owned(text), lenient, with_dots })
    }
}

/// Whether the path is already normal. A false negative only costs time.
fn is_normal(raw: &str) -> bool {
    let mut before = 0;
    raw.starts_with('/')
        && raw.bytes().all(|byte| {
            let is_plain = is_plain(byte) && !(before == b'/' && matches!(byte, b'/' | b'.'));
            before = byte;
            is_plain
        })
}

/// Whether a byte stands for itself in a normal path.
const fn is_plain(byte: u8) -> bool {
    byte.is_ascii_graphic() && !matches!(byte, b'%' | b'"' | b'<' | b'>' | b'\\' | b'`' | b'{' | b'}' | b'#' | b'?')
}

const fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Decodes the `%XX` at the start of `text`.
fn escaped(text: &[u8]) -> Option<u8> {
    let digit = |at: usize| text.get(at).and_then(|digit| char::from(*digit).to_digit(16));
    (text.first() == Some(&b'%')).then(|| Some((digit(1)? * 16 + digit(2)?) as u8)).flatten()
}

pub(super) fn push_escape(byte: u8, text: &mut String) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    text.extend(['%', char::from(DIGITS[usize::from(byte >> 4)]), char::from(DIGITS[usize::from(byte & 15)])]);
}

/// A path as servers compare it: with all escapes decoded, except for slashes and control characters.
pub(super) fn decode_path(path: &str) -> Cow<'_, [u8]> {
    let mut rest = path.as_bytes();
    if !rest.contains(&b'%') {
        return Cow::Borrowed(rest);
    }
    let mut decoded = Vec::with_capacity(rest.len());
    while let Some(&first) = rest.first() {
        match escaped(rest) {
            Some(byte) if byte == b'/' || byte.is_ascii_control() => decoded.extend(rest[..3].to_ascii_uppercase()),
            Some(byte) => decoded.push(byte),
            None => decoded.push(first),
        }
        rest = &rest[if escaped(rest).is_some() { 3 } else { 1 }..];
    }
    Cow::Owned(decoded)
}

fn normalise_escapes(raw: &str) -> Result<String, PathError> {
    let bytes = raw.as_bytes();
    let mut text = String::with_capacity(raw.len() + 8);
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        if byte == b'%' {
            match escaped(&bytes[at..]).ok_or(PathError::Escape)? {
                0 => return Err(PathError::Control),
                byte if is_unreserved(byte) => text.push(char::from(byte)),
                byte => push_escape(byte, &mut text),
            }
            at += 3;
            continue;
        }
        if is_plain(byte) {
            text.push(char::from(byte))
        } else {
            push_escape(byte, &mut text)
        }
        at += 1;
    }
    Ok(text)
}

/// Removes `.` and `..` (RFC 3986 section 5.2.4). With `rejects_dots`, `..` is a fault instead.
fn resolve_dots(path: &str, rejects_dots: bool) -> Result<String, PathError> {
    let mut kept: Vec<&str> = Vec::new();
    let mut ends_in_folder = false;
    for segment in path.split('/').skip(usize::from(path.starts_with('/'))) {
        // Some servers drop what follows a semicolon before they resolve dots, others after.
        let name = segment.split_once(';').map_or(segment, |(name, _)| name);
        let is_dots = matches!(name, "." | "..");
        if is_dots && (rejects_dots && name == ".." || name != segment) {
            return Err(PathError::HiddenDots);
        }
        ends_in_folder = is_dots;
        match segment {
            "." => {}
            ".." => drop(kept.pop()),
            _ => kept.push(segment),
        }
    }
    let mut text = String::with_capacity(path.len() + 1);
    for segment in &kept {
        text.push('/');
        text.push_str(segment);
    }
    if ends_in_folder || text.is_empty() {
        text.push('/');
    }
    Ok(text)
}

fn read_leniently(path: &str, differences: usize) -> Result<LenientReading, PathError> {
    let slashed = path.strip_suffix("%0A").unwrap_or(path).replace("%2F", "/").replace("%5C", "/");
    // Not all servers that decode a slash also merge it, or resolve a dot beside it.
    let is_mixed = differences > 1 || slashed != path && (slashed.contains("//") || slashed.split('/').any(|segment| segment == "."));
    let slashed = resolve_dots(&slashed, true)?;
    let mut path = String::with_capacity(slashed.len());
    for c in slashed.chars() {
        if c != '/' || !path.ends_with('/') {
            path.push(c);
        }
    }
    Ok(LenientReading { path, is_mixed })
}

/// Part of a query in normal form. Unlike in paths, a lone `%` is common there and stands for itself.
pub(super) fn normalise_query(raw: &str) -> Cow<'_, str> {
    if raw.bytes().all(|byte| is_plain(byte) || matches!(byte, b'?' | b'\\' | b'`' | b'{' | b'}')) {
        return Cow::Borrowed(raw);
    }
    let bytes = raw.as_bytes();
    let mut text = String::with_capacity(raw.len() + 8);
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        let (byte, width) = escaped(&bytes[at..]).map_or((byte, 1), |byte| (byte, 3));
        let is_itself =
            if width == 3 { is_unreserved(byte) } else { byte.is_ascii_graphic() && !matches!(byte, b'%' | b'"' | b'<' | b'>' | b'#') };
        if is_itself {
            text.push(char::from(byte))
        } else {
            push_escape(byte, &mut text)
        }
        at += width;
    }
    Cow::Owned(text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn normal(raw: &str) -> Result<String, PathError> {
        TargetPath::parse(raw).map(|path| path.text.into_owned())
    }

    #[test]
    fn paths_that_mean_the_same_become_the_same() {
        let cases = [
            ("/", "/"),
            ("", "/"),
            ("/a/b.css", "/a/b.css"),
            ("/%61%2D%7e", "/a-~"),
            ("/caf%c3%a9", "/caf%C3%A9"),
            ("/café", "/caf%C3%A9"),
            ("/a/./b/../c", "/a/c"),
            ("/a/%2e%2E/c", "/c"),
            ("/../../a", "/a"),
            ("/a/..", "/"),
            ("/a/b/..", "/a/"),
            ("/a/.", "/a/"),
            ("/.well-known/x", "/.well-known/x"),
            ("/...", "/..."),
            ("/a//b", "/a//b"),
            ("/a%252Fb", "/a%252Fb"),
            ("/a%2fb", "/a%2Fb"),
            ("/a%3fb%23", "/a%3Fb%23"),
            ("/a;v=1/b", "/a;v=1/b"),
            ("/Icon%0d", "/Icon%0D"),
            ("/{a}|[b]", "/%7Ba%7D|[b]"),
        ];
        for (raw, expected) in cases {
            assert_eq!(normal(raw).as_deref(), Ok(expected), "{raw}");
        }
    }

    #[test]
    fn paths_on_which_servers_disagree_are_refused() {
        let cases = [
            ("/100%", PathError::Escape),
            ("/a%2", PathError::Escape),
            ("/a%zz", PathError::Escape),
            ("/a%00.css", PathError::Control),
            ("/static/..%2fadmin", PathError::HiddenDots),
            ("/static/%2e%2e%5cadmin", PathError::HiddenDots),
            (r"/static/..\admin", PathError::HiddenDots),
            ("/static%2F..%2Fadmin", PathError::HiddenDots),
            ("/static/..;/admin", PathError::HiddenDots),
            ("/static/.;x/admin", PathError::HiddenDots),
        ];
        for (raw, fault) in cases {
            assert_eq!(normal(raw), Err(fault), "{raw}");
        }
    }

    #[test]
    fn lenient_servers_read_hidden_and_doubled_slashes_as_one() {
        let read = |raw: &str| TargetPath::parse(raw).expect("a path").lenient.map(|lenient| (lenient.path, lenient.is_mixed));
        assert_eq!(read("/a/b"), None);
        assert_eq!(read("//a///b"), Some(("/a/b".to_owned(), false)));
        assert_eq!(read("/a%2fb"), Some(("/a/b".to_owned(), false)));
        assert_eq!(read("/a%2f%2fb"), Some(("/a/b".to_owned(), true)));
        assert_eq!(read("/a/.%2fb%0a"), Some(("/a/b".to_owned(), true)));
        assert_eq!(read(r"/a\b"), Some(("/a/b".to_owned(), false)));
    }

    #[test]
    fn queries_keep_their_meaning() {
        for (raw, expected) in [("q=100%", "q=100%25"), ("a=%41%2f", "a=A%2F"), ("a=b+c&d", "a=b+c&d"), ("é", "%C3%A9"), ("%%411", "%25A1")]
        {
            assert_eq!(normalise_query(raw), expected, "{raw}");
        }
    }

    proptest! {
        #[test]
        fn normalising_twice_is_normalising_once(raw in "(/|\\.|%2[eEfF5]|%5[cC]|%4[01]|[a-c;é{]){0,12}", query in "([%&=+a]|%[0-9a-f]{2}|é){0,12}") {
            if let Ok(once) = normal(&format!("/{raw}")) {
                prop_assert_eq!(normal(&once), Ok(once.clone()));
                prop_assert!(once.is_ascii() && !once.split('/').any(|segment| matches!(segment, "." | "..")));
            }
            let once = normalise_query(&query);
            prop_assert_eq!(normalise_query(&once), once.as_ref());
        }

        #[test]
        fn a_path_accepted_by_the_fast_path_is_unchanged_by_the_slow_path(raw in "/[a-c./%;]{0,10}") {
            if is_normal(&raw) {
                prop_assert_eq!(normalise_escapes(&raw).and_then(|text| resolve_dots(&text, false)), Ok(raw));
            }
        }
    }
}
