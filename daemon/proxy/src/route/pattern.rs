//! Patterns in rules: globs, and regular expressions after `re:`.

mod interner;

use std::collections::BTreeMap;
use std::sync::Arc;

use globset::GlobBuilder;
use http::HeaderName;
use regex::bytes::{Regex, RegexSet};
use smallvec::SmallVec;

use super::target::decode_path;
use interner::Interner;

/// One pattern. Most globs are a literal with a star at one end, and cost one comparison.
#[derive(Debug, Clone)]
pub(super) enum RulePattern {
    /// `*`
    Any,
    Exact(Box<[u8]>),
    /// `text*`
    Prefix(Box<[u8]>),
    /// `*text`
    Suffix(Box<[u8]>),
    Regex {
        regex: Arc<Regex>,
        /// A literal that every match begins with; may be empty.
        start: Box<[u8]>,
    },
}

const GLOB_SIGNS: [char; 7] = ['*', '?', '[', ']', '{', '}', '\\'];

impl RulePattern {
    /// A glob, in which `*` matches slashes too. After `re:`, a regular expression, which matches anywhere unless it is anchored.
    pub(super) fn new(text: &str) -> Result<Self, String> {
        if let Some(expression) = text.strip_prefix("re:") {
            let regex = shared_regex(expression).map_err(|error| format!("`{text}` is not a regular expression: {}", last_line(&error)))?;
            return Ok(Self::Regex { regex, start: anchored_literal(expression).as_bytes().into() });
        }
        let inner = text.trim_matches('*');
        if inner.contains(GLOB_SIGNS) {
            return Self::from_glob(text);
        }
        Ok(match (text.starts_with('*'), text.ends_with('*')) {
            _ if inner.is_empty() && !text.is_empty() => Self::Any,
            (false, false) => Self::Exact(inner.as_bytes().into()),
            (false, true) => Self::Prefix(inner.as_bytes().into()),
            (true, false) => Self::Suffix(inner.as_bytes().into()),
            (true, true) => return Self::from_glob(text),
        })
    }

    /// A pattern for paths. Percent-escapes in a glob are decoded, as they are in the paths that it is matched against.
    pub(super) fn for_path(text: &str) -> Result<Self, String> {
        let decode = |literal: &[u8]| decode_path(&String::from_utf8_lossy(literal)).into_owned().into_boxed_slice();
        Ok(match Self::new(text)? {
            Self::Exact(literal) => Self::Exact(decode(&literal)),
            Self::Prefix(literal) => Self::Prefix(decode(&literal)),
            Self::Suffix(literal) => Self::Suffix(decode(&literal)),
            Self::Regex { .. } if text.contains('%') && !text.starts_with("re:") => Self::from_glob(&decode_glob(text))?,
            other => other,
        })
    }

    fn from_glob(text: &str) -> Result<Self, String> {
        let glob = GlobBuilder::new(text).literal_separator(false).backslash_escape(true).build();
        let glob = glob.map_err(|error| format!("`{text}` is not a glob: {}", error.kind()))?;
        let regex = shared_regex(glob.regex()).map_err(|error| format!("`{text}` is not a glob: {}", last_line(&error)))?;
        // `/a/**` also matches `/a`.
        let start = text.split(GLOB_SIGNS).next().unwrap_or_default().trim_end_matches('/');
        Ok(Self::Regex { regex, start: start.as_bytes().into() })
    }

    pub(super) fn matches(&self, text: &[u8]) -> bool {
        match self {
            Self::Any => true,
            Self::Exact(whole) => **whole == *text,
            Self::Prefix(start) => text.starts_with(start),
            Self::Suffix(end) => text.ends_with(end),
            Self::Regex { regex, .. } => regex.is_match(text),
        }
    }

    /// Whether this pattern is known to match every text that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Any, _) => true,
            (_, Self::Exact(text)) => self.matches(text),
            (Self::Prefix(start), Self::Prefix(longer) | Self::Regex { start: longer, .. }) => longer.starts_with(start),
            (Self::Suffix(end), Self::Suffix(longer)) => longer.ends_with(end),
            (Self::Regex { regex: one, .. }, Self::Regex { regex: same, .. }) => one.as_str() == same.as_str(),
            _ => false,
        }
    }

    /// The same pattern for texts that [`fold_case`] has returned.
    fn folded(&self) -> Self {
        let fold = |text: &[u8]| fold_case(text).to_vec().into_boxed_slice();
        match self {
            Self::Any => Self::Any,
            Self::Exact(text) => Self::Exact(fold(text)),
            Self::Prefix(text) => Self::Prefix(fold(text)),
            Self::Suffix(text) => Self::Suffix(fold(text)),
            // It can only fail by exceeding the size limit.
            Self::Regex { regex, start } => {
                shared_regex(&format!("(?i){regex}")).map_or_else(|_| self.clone(), |regex| Self::Regex { regex, start: fold(start) })
            }
        }
    }

    /// The literal of a pattern that is not a regular expression.
    pub(super) fn literal(&self) -> Option<&[u8]> {
        match self {
            Self::Exact(text) | Self::Prefix(text) | Self::Suffix(text) => Some(text),
            Self::Any | Self::Regex { .. } => None,
        }
    }
}

/// A text in lower case.
pub(super) fn fold_case(text: &[u8]) -> SmallVec<u8, 128> {
    if !text.is_ascii()
        && let Ok(text) = str::from_utf8(text)
    {
        return text.to_lowercase().into_bytes().into();
    }
    let mut folded = SmallVec::from(text);
    folded.make_ascii_lowercase();
    folded
}

fn shared_regex(expression: &str) -> Result<Arc<Regex>, regex::Error> {
    static IN_USE: Interner<String, Regex> = Interner::new();
    IN_USE.get(expression.to_owned(), |expression| Regex::new(expression))
}

/// Compiles a set of expressions, unless another site uses the same one.
pub(super) fn shared_regex_set(expressions: Vec<String>) -> Result<Arc<RegexSet>, regex::Error> {
    static IN_USE: Interner<Vec<String>, RegexSet> = Interner::new();
    IN_USE.get(expressions, |expressions| RegexSet::new(expressions))
}

/// The literal after the `^` of an expression without alternatives.
fn anchored_literal(expression: &str) -> &str {
    let Some(rest) = expression.strip_prefix('^').filter(|rest| !rest.contains('|')) else { return "" };
    let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '/' | '-' | '_')).unwrap_or(rest.len());
    // A repetition may leave out the last character.
    &rest[..end.saturating_sub(usize::from(rest[end..].starts_with(['?', '*', '{'])))]
}

/// Decodes the percent-escapes of a glob. Those that would become wildcards, or are not UTF-8, stay as they are.
fn decode_glob(glob: &str) -> String {
    let decode = |piece: &str| {
        let literal = piece.trim_end_matches(GLOB_SIGNS);
        let decoded = String::from_utf8(decode_path(literal).into_owned()).ok().filter(|text| !text.contains(GLOB_SIGNS));
        decoded.map_or_else(|| piece.to_owned(), |text| text + &piece[literal.len()..])
    };
    glob.split_inclusive(GLOB_SIGNS).map(decode).collect()
}

/// A regex error shows the expression over several lines, and says what is wrong on the last one.
fn last_line(error: &regex::Error) -> String {
    let text = error.to_string();
    text.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned()
}

/// Replaces the name of a built-in group, such as `@marketing`, with its members.
pub(super) fn expand_group<'a>(texts: &'a [String], group: &str, members: &[&'a str]) -> Vec<&'a str> {
    texts.iter().flat_map(|text| if text == group { members.to_vec() } else { vec![text.as_str()] }).collect()
}

/// Parses header names. Invalid ones are reported to `report` and left out.
pub(super) fn header_names<'a>(names: impl IntoIterator<Item = &'a String>, report: &mut impl FnMut(String)) -> Vec<HeaderName> {
    let parse = |name: &String| name.parse().map_err(|_| report(format!("`{name}` is not a valid header name"))).ok();
    names.into_iter().filter_map(parse).collect()
}

/// Compiles a pattern for each of some headers, in the same way.
pub(super) fn header_patterns(texts: &BTreeMap<String, String>, report: &mut impl FnMut(String)) -> Vec<(HeaderName, RulePattern)> {
    let compile =
        |(name, text): (&String, &String)| Some((header_names([name], report).pop()?, RulePattern::new(text).map_err(&mut *report).ok()?));
    texts.iter().filter_map(compile).collect()
}

/// A list of patterns, any of which may match. An empty list matches nothing.
#[derive(Debug, Clone, Default)]
pub(super) struct AnyOf(Box<[RulePattern]>);

impl AnyOf {
    /// Compiles `texts`. Invalid ones are reported to `report` and left out.
    pub(super) fn new<T: AsRef<str>>(texts: &[T], report: &mut impl FnMut(String)) -> Self {
        Self(texts.iter().filter_map(|text| RulePattern::new(text.as_ref()).map_err(&mut *report).ok()).collect())
    }

    /// Compiles path patterns in the same way.
    pub(super) fn for_paths(texts: &[String], report: &mut impl FnMut(String)) -> Self {
        Self(texts.iter().filter_map(|text| RulePattern::for_path(text).map_err(&mut *report).ok()).collect())
    }

    /// The same patterns for texts that [`fold_case`] has returned.
    pub(super) fn folded(&self) -> Self {
        Self(self.0.iter().map(RulePattern::folded).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn matches(&self, text: &[u8]) -> bool {
        self.0.iter().any(|pattern| pattern.matches(text))
    }

    /// Whether each of the others is covered by one of these.
    pub(super) fn covers(&self, others: &Self) -> bool {
        others.0.iter().all(|other| self.0.iter().any(|pattern| pattern.covers(other)))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &RulePattern> {
        self.0.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(pattern: &str, text: &str) -> bool {
        RulePattern::new(pattern).expect("a pattern").matches(text.as_bytes())
    }

    #[test]
    fn globs_and_expressions_match_what_they_say() {
        let cases = [
            ("*", "", true),
            ("*", "/a/b", true),
            ("", "", true),
            ("", "a", false),
            ("/a/*", "/a/b/c.css", true),
            ("/a/*", "/a", false),
            ("*.css", "/a/b.css", true),
            ("*.css", "/a/b.css/x", false),
            ("*utm*", "a_utm_b", true),
            ("/a/*/c", "/a/b/b/c", true),
            ("*.{css,js}", "/x.js", true),
            ("*.{css,js}", "/x.json", false),
            ("SESS[0-9]?", "SESS1a", true),
            (r"re:^/v\d+/", "/v12/x", true),
            (r"re:\.php$", "/a/b.php", true),
            (r"re:^\.php$", "/a/b.php", false),
        ];
        for (pattern, text, expected) in cases {
            assert_eq!(matches(pattern, text), expected, "{pattern} on {text}");
        }
    }

    #[test]
    fn an_invalid_pattern_gives_a_reason() {
        let error = RulePattern::new("re:a(b").expect_err("unclosed");
        assert_eq!(error, "`re:a(b` is not a regular expression: unclosed group");
        assert!(RulePattern::new("/a/[b").expect_err("unclosed").starts_with("`/a/[b` is not a glob: "));
    }

    #[test]
    fn paths_outside_ascii_are_matched_as_they_are_requested() {
        assert!(RulePattern::for_path("/café/*").expect("a glob").matches(&decode_path("/caf%C3%A9/x")));
        assert!(RulePattern::for_path("/caf%c3%a9/*/a%20b").expect("a glob").matches(&decode_path("/caf%C3%A9/x/a%20b")));
    }

    #[test]
    fn a_pattern_covers_those_that_match_less() {
        let covers = |wide: &str, narrow: &str| RulePattern::new(wide).expect("wide").covers(&RulePattern::new(narrow).expect("narrow"));
        assert!(
            covers("*", "re:x")
                && covers("/a/*", "/a/b/*")
                && covers("/a/*", "/a/b")
                && covers("*.css", "*.min.css")
                && covers("re:x", "re:x")
        );
        assert!(!covers("/a/*", "/a*") && !covers("*.css", "/a/*") && !covers("/a", "/a/*") && !covers("re:x", "re:y"));
    }
}
