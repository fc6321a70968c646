//! Patterns of rules: globs, and regular expressions after `re:`.

use globset::GlobBuilder;
use regex::bytes::Regex;

/// One pattern. Most globs are a text with a star at one end, and cost a comparison.
#[derive(Debug, Clone)]
pub(super) enum RulePattern {
    /// `*`
    Any,
    Exact(Box<str>),
    /// `text*`
    Prefix(Box<str>),
    /// `*text`
    Suffix(Box<str>),
    Regex(Regex),
}

impl RulePattern {
    /// A glob in which `*` stands for any text, slashes too; after `re:` a regular expression that is found anywhere unless it has anchors.
    pub(super) fn new(text: &str) -> Result<Self, String> {
        if let Some(expression) = text.strip_prefix("re:") {
            return Regex::new(expression)
                .map(Self::Regex)
                .map_err(|error| format!("`{text}` is no regular expression: {}", last_line(&error)));
        }
        let inner = text.trim_matches('*');
        if inner.contains(['*', '?', '[', ']', '{', '}', '\\']) {
            return Self::from_glob(text);
        }
        Ok(match (text.starts_with('*'), text.ends_with('*')) {
            _ if inner.is_empty() && !text.is_empty() => Self::Any,
            (false, false) => Self::Exact(inner.into()),
            (false, true) => Self::Prefix(inner.into()),
            (true, false) => Self::Suffix(inner.into()),
            (true, true) => return Self::from_glob(text),
        })
    }

    /// The same for paths: what is not ASCII is written as requests have it.
    pub(super) fn for_path(text: &str) -> Result<Self, String> {
        if text.starts_with("re:") || text.is_ascii() {
            return Self::new(text);
        }
        Self::new(&percent_encoding::utf8_percent_encode(text, percent_encoding::CONTROLS).to_string())
    }

    fn from_glob(text: &str) -> Result<Self, String> {
        let glob = GlobBuilder::new(text).literal_separator(false).backslash_escape(true).build();
        let glob = glob.map_err(|error| format!("`{text}` is no glob: {}", error.kind()))?;
        Regex::new(glob.regex()).map(Self::Regex).map_err(|error| format!("`{text}` is no glob: {}", last_line(&error)))
    }

    pub(super) fn matches(&self, text: &[u8]) -> bool {
        match self {
            Self::Any => true,
            Self::Exact(whole) => whole.as_bytes() == text,
            Self::Prefix(start) => text.starts_with(start.as_bytes()),
            Self::Suffix(end) => text.ends_with(end.as_bytes()),
            Self::Regex(regex) => regex.is_match(text),
        }
    }

    /// Whether every text that `other` matches is surely matched by this one too. `false` may mean that it is not known.
    pub(super) fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Any, _) => true,
            (_, Self::Exact(text)) => self.matches(text.as_bytes()),
            (Self::Prefix(start), Self::Prefix(longer)) => longer.starts_with(&**start),
            (Self::Suffix(end), Self::Suffix(longer)) => longer.ends_with(&**end),
            (Self::Regex(one), Self::Regex(same)) => one.as_str() == same.as_str(),
            _ => false,
        }
    }

    /// What every match begins with.
    pub(super) fn literal_start(&self) -> &str {
        match self {
            Self::Exact(text) | Self::Prefix(text) => text,
            Self::Any | Self::Suffix(_) | Self::Regex(_) => "",
        }
    }
}

/// A regex error shows the expression over several lines, and says what is wrong on the last one.
fn last_line(error: &regex::Error) -> String {
    let text = error.to_string();
    text.lines().last().unwrap_or_default().trim_start_matches("error: ").to_owned()
}

/// Patterns of which one has to match. Without any, none does.
#[derive(Debug, Clone, Default)]
pub(super) struct AnyOf(Box<[RulePattern]>);

impl AnyOf {
    /// Those texts. Each bad one is told to `fault`, and left out.
    pub(super) fn new<T: AsRef<str>>(texts: &[T], fault: &mut impl FnMut(String)) -> Self {
        Self(texts.iter().filter_map(|text| RulePattern::new(text.as_ref()).map_err(&mut *fault).ok()).collect())
    }

    /// The same for paths.
    pub(super) fn for_paths(texts: &[String], fault: &mut impl FnMut(String)) -> Self {
        Self(texts.iter().filter_map(|text| RulePattern::for_path(text).map_err(&mut *fault).ok()).collect())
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
    fn a_pattern_that_cannot_be_read_says_why() {
        let error = RulePattern::new("re:a(b").expect_err("unclosed");
        assert_eq!(error, "`re:a(b` is no regular expression: unclosed group");
        assert!(RulePattern::new("/a/[b").expect_err("unclosed").starts_with("`/a/[b` is no glob: "));
    }

    #[test]
    fn paths_outside_ascii_are_matched_as_they_are_requested() {
        assert!(RulePattern::for_path("/café/*").expect("a glob").matches(b"/caf%C3%A9/x"));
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
