//! The parts of a URL or of a relative reference (RFC 3986 appendix B).

use std::fmt;

use super::host::RequestHost;

/// A URL, split without any decoding. It prints as the text that it was parsed from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct UrlParts<'a> {
    pub(super) scheme: Option<&'a str>,
    pub(super) authority: Option<&'a str>,
    pub(super) path: &'a str,
    /// `Some("")` if nothing follows the `?`.
    pub(super) query: Option<&'a str>,
    pub(super) fragment: Option<&'a str>,
}

impl<'a> UrlParts<'a> {
    pub(super) fn parse(text: &'a str) -> Self {
        let (rest, fragment) = split_at_first(text, '#');
        let (rest, query) = split_at_first(rest, '?');
        let mut url = Self { path: rest, query, fragment, ..Self::default() };
        if let Some((scheme, rest)) = url.path.split_once(':')
            && !scheme.contains('/')
        {
            url.scheme = Some(scheme);
            url.path = rest;
        }
        if let Some(rest) = url.path.strip_prefix("//") {
            let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
            url.authority = Some(authority);
            url.path = path;
        }
        url
    }

    /// `None` if it has no authority, or an invalid one.
    pub(super) fn host(&self) -> Option<RequestHost> {
        RequestHost::parse(self.authority?.as_bytes())
    }

    pub(super) fn has_scheme(&self, scheme: &str) -> bool {
        self.scheme.is_some_and(|own| own.eq_ignore_ascii_case(scheme))
    }
}

impl fmt::Display for UrlParts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(scheme) = self.scheme {
            write!(f, "{scheme}:")?;
        }
        for (delimiter, part) in [("//", self.authority), ("", Some(self.path)), ("?", self.query), ("#", self.fragment)] {
            if let Some(part) = part {
                write!(f, "{delimiter}{part}")?;
            }
        }
        Ok(())
    }
}

/// The text before the first `delimiter`, and the text after it if there is one.
pub(super) fn split_at_first(text: &str, delimiter: char) -> (&str, Option<&str>) {
    text.split_once(delimiter).map_or((text, None), |(before, after)| (before, Some(after)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_url_in_the_query_or_the_fragment_is_no_authority() {
        assert_eq!(UrlParts::parse("?next=http://a/b"), UrlParts { query: Some("next=http://a/b"), ..UrlParts::default() });
        let url = UrlParts::parse("http://a:1#//b?c");
        assert_eq!((url.authority, url.path, url.query, url.fragment), (Some("a:1"), "", None, Some("//b?c")));
    }

    proptest! {
        #[test]
        fn a_url_prints_as_it_was_parsed(text in "[aé:/?#&]{0,16}") {
            prop_assert_eq!(UrlParts::parse(&text).to_string(), text);
        }
    }
}
