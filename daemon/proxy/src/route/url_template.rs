//! The templates of `redirect` and `rewrite`. Each part of the URL is expanded by itself, so a request's bytes are never taken for delimiters.

use std::fmt::Write;

use isochrone_config::internal::{Placeholder, TemplateToken, template_tokens};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::template::{TemplatePiece, TemplateSetting, TemplateValues, placeholders_in};
use super::url_parts::split_at_first;
use crate::planted::PlantedBug;

const PATH: TemplatePiece = TemplatePiece::Value(Placeholder::Path);
const QUERY: TemplatePiece = TemplatePiece::Value(Placeholder::Query);
const URI: TemplatePiece = TemplatePiece::Value(Placeholder::Uri);

/// A URL or path with placeholders. Without `?`, `{query}` or `{uri}` it keeps the request's query. A trailing `?` drops the query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UrlTemplate {
    /// The scheme, authority and path.
    base: Vec<TemplatePiece>,
    /// The parameters of the query. `{query}` by itself stands for all of the request's.
    parameters: Vec<Vec<TemplatePiece>>,
    fragment: Option<Vec<TemplatePiece>>,
}

impl UrlTemplate {
    /// Parses a template, or explains why it is invalid.
    pub(super) fn new(text: &str, setting: TemplateSetting, groups: usize) -> Result<Self, String> {
        for (token, written) in template_tokens(text) {
            let problem = match token {
                TemplateToken::Braces(Some(placeholder)) => setting.obstacle(placeholder, groups),
                TemplateToken::Braces(None) => Some("there is no such placeholder"),
                _ => written.contains('{').then_some("its `{` is not closed"),
            };
            if let Some(problem) = problem {
                return Err(format!("cannot expand `{written}` in `{text}`: {problem}"));
            }
        }
        let parse = |part: &str| setting.parse(&escaped(part).replace("{path}?{query}", "{uri}"), groups);
        let (url, fragment) = split_at_first(text.strip_suffix('?').unwrap_or(text), '#');
        let (mut base, mut query) = split_at_first(url, '?');
        // `{uri}&a=1` adds a parameter, as `{uri}?a=1` does.
        if let (before, Some(after)) = split_at_first(url, '&')
            && before.len() < base.len()
            && parse(before).ends_with(&[URI])
        {
            base = before;
            query = Some(after);
        }
        let mut template = Self {
            base: parse(base),
            parameters: query.unwrap_or_default().split('&').filter(|parameter| !parameter.is_empty()).map(parse).collect(),
            fragment: fragment.map(parse),
        };
        let names_query = text.contains('?') || template.placeholders().any(|used| matches!(used, Placeholder::Query | Placeholder::Uri));
        if !names_query || template.base.contains(&URI) {
            template.parameters.insert(0, vec![QUERY]);
        }
        for piece in template.base.iter_mut().filter(|piece| **piece == URI) {
            *piece = PATH;
        }
        Ok(template)
    }

    pub(super) fn fill(&self, values: TemplateValues<'_>) -> String {
        let mut url = String::with_capacity(values.path.len() + values.query.map_or(0, str::len) + 64);
        self.append_base(values, &mut url);
        self.append_query(values, &mut url);
        if let Some(fragment) = &self.fragment {
            url.push('#');
            for piece in fragment {
                append_piece(piece, values, &mut url);
            }
        }
        if PlantedBug::TemplateTrimsTarget.is_planted() {
            url.truncate(url.trim_end_matches(['?', '&']).len());
        }
        url
    }

    fn append_base(&self, values: TemplateValues<'_>, url: &mut String) {
        for (index, piece) in self.base.iter().enumerate() {
            if is_client_text(piece) {
                append_capture(url, &expand(piece, values).replace('?', "%3F"), self.base.get(index + 1));
            } else {
                append_piece(piece, values, url);
            }
        }
        if self.is_path() && !url.starts_with('/') {
            url.insert(0, '/');
        }
    }

    /// A parameter that expands to nothing is left out.
    fn append_query(&self, values: TemplateValues<'_>, url: &mut String) {
        if let ([only], Some(query)) = (&self.parameters[..], values.query)
            && *only == [QUERY]
        {
            return url.extend(["?", query]);
        }
        let mut delimiter = "?";
        for pieces in &self.parameters {
            let mut parameter = String::new();
            for piece in pieces {
                if matches!(piece, TemplatePiece::Value(used) if is_from_path(*used)) {
                    // Inside a query the path is one value, so it must not be able to start another parameter.
                    parameter.push_str(&expand(piece, values).replace('&', "%26").replace('+', "%2B"));
                } else {
                    append_piece(piece, values, &mut parameter);
                }
            }
            if !parameter.is_empty() {
                url.extend([delimiter, &parameter]);
                delimiter = "&";
            }
        }
    }

    /// The prefix, if the template is just a literal prefix, the path and the query. Such a rewrite is reversible.
    pub(super) fn prefix_of_path(&self) -> Option<&str> {
        match &self.base[..] {
            _ if self.parameters != [[QUERY]] => None,
            [path] if *path == PATH => Some(""),
            [TemplatePiece::Text(prefix), path] if *path == PATH => Some(prefix),
            _ => None,
        }
    }

    /// Whether a request can put a dot segment into the path.
    pub(super) fn may_have_dots(&self) -> bool {
        self.base.iter().any(is_client_text)
    }

    /// Whether it expands to a path.
    pub(super) fn is_path(&self) -> bool {
        match self.base.first() {
            Some(TemplatePiece::Text(text)) => text.starts_with('/'),
            Some(TemplatePiece::Value(first)) => is_from_path(*first),
            None => false,
        }
    }

    /// Whether it expands to an absolute URL.
    pub(super) fn is_url(&self) -> bool {
        match &self.base[..] {
            [TemplatePiece::Text(text), ..] => text.starts_with("http://") || text.starts_with("https://"),
            [TemplatePiece::Value(Placeholder::Scheme), TemplatePiece::Text(text), ..] => text.starts_with("://"),
            _ => false,
        }
    }

    /// Whether it includes the request's path, and so may redirect a request to itself.
    pub(super) fn follows_path(&self) -> bool {
        self.placeholders().any(is_from_path)
    }

    pub(super) fn placeholders(&self) -> impl Iterator<Item = Placeholder> {
        std::iter::once(&self.base).chain(&self.parameters).chain(&self.fragment).flat_map(|part| placeholders_in(part))
    }
}

fn append_piece(piece: &TemplatePiece, values: TemplateValues<'_>, text: &mut String) {
    match piece {
        TemplatePiece::Text(piece) => text.push_str(piece),
        TemplatePiece::Value(placeholder) => values.append(*placeholder, text),
    }
}

fn expand(piece: &TemplatePiece, values: TemplateValues<'_>) -> String {
    let mut text = String::new();
    append_piece(piece, values, &mut text);
    text
}

/// Whether the client chooses how it starts, unlike a path, which starts with a slash.
const fn is_client_text(piece: &TemplatePiece) -> bool {
    matches!(piece, TemplatePiece::Value(Placeholder::Capture(_) | Placeholder::Query))
}

const fn is_from_path(placeholder: Placeholder) -> bool {
    matches!(placeholder, Placeholder::Path | Placeholder::Uri | Placeholder::Capture(_))
}

/// Appends a capture so that the client cannot choose another site. In `https://{1}.shop.example` it cannot end the host, and in
/// `https://shop.example{1}` it cannot continue it.
fn append_capture(url: &mut String, capture: &str, next: Option<&TemplatePiece>) {
    const NOT_IN_HOST: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
    let Some(host) = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://")).filter(|rest| !rest.contains('/')) else {
        return url.push_str(capture);
    };
    let is_first_label = !host.contains('.') && matches!(next, Some(TemplatePiece::Text(text)) if text.starts_with(['.', '-']));
    if is_first_label || host.is_empty() || host.ends_with(['.', '-', ':']) {
        return write!(url, "{}", utf8_percent_encode(capture, NOT_IN_HOST)).expect("writing to a string cannot fail");
    }
    if !capture.is_empty() && !capture.starts_with('/') {
        url.push('/');
    }
    url.push_str(capture);
}

/// Percent-encodes the characters that a URL cannot contain.
fn escaped(text: &str) -> String {
    const ESCAPED: &AsciiSet = &percent_encoding::CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'\\').add(b'`');
    utf8_percent_encode(text, ESCAPED).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<UrlTemplate, String> {
        UrlTemplate::new(text, TemplateSetting::Redirect, 1)
    }

    #[test]
    fn the_query_stays_unless_the_template_says_otherwise() {
        let cases = [
            ("https://new.example{path}", "a=1", "https://new.example/x?a=1"),
            ("https://new.example{path}", "", "https://new.example/x"),
            ("https://{host}{path}?", "a=1", "https://shop.example/x"),
            ("/find?q=b&{query}", "a=1", "/find?q=b&a=1"),
            ("/find?q=b&{query}", "", "/find?q=b"),
            ("/index.php?p={path}", "a=1", "/index.php?p=/x"),
            ("/ü b", "", "/%C3%BC%20b"),
            ("/new#top", "a=1", "/new?a=1#top"),
            ("/#{uri}", "a=1&b", "/#/x?a=1&b"),
            ("/find?{query}&q=b", "", "/find?q=b"),
            ("{uri}?q=b", "a=1", "/x?a=1&q=b"),
            ("{uri}&q=b", "", "/x?q=b"),
            ("{uri}/", "a=1", "/x/?a=1"),
            ("/login?next={path}?{query}", "", "/login?next=/x"),
            ("/login?next={path}?{query}", "a&b", "/login?next=/x?a%26b"),
            ("https://new.example{query}", ".other?", "https://new.example/.other%3F"),
        ];
        for (text, query, expected) in cases {
            let template = parse(text).expect("a template");
            assert_eq!(
                template.fill(TemplateValues {
                    host: "shop.example",
                    path: "/x",
                    query: Some(query).filter(|query| !query.is_empty()),
                    ..TemplateValues::default()
                }),
                expected,
                "{text} with {query}"
            );
        }
    }

    #[test]
    fn a_path_in_a_query_adds_no_parameter() {
        let template = parse("/index.php?p={path}").expect("a template");
        let values = TemplateValues { path: "/x&admin=1+1", ..TemplateValues::default() };
        assert_eq!(template.fill(values), "/index.php?p=/x%26admin=1%2B1");
    }

    #[test]
    fn a_capture_chooses_no_other_site_and_adds_no_parameter() {
        for (text, capture, expected) in [
            ("https://shop.example{1}", "/a", "https://shop.example/a"),
            ("https://shop.example{1}", ".other.example", "https://shop.example/.other.example"),
            ("https://shop.example{1}.html", "@other.example/", "https://shop.example/@other.example/.html"),
            ("https://cdn{1}.shop.example/", "2", "https://cdn2.shop.example/"),
            ("https://{1}.shop.example/", "other.example/", "https://other.example%2F.shop.example/"),
            ("{1}", "https://other.example", "/https://other.example"),
            ("/find?q={1}", "a&admin=1", "/find?q=a%26admin=1"),
        ] {
            let values = TemplateValues { captures: &[capture.to_owned()], ..TemplateValues::default() };
            assert_eq!(parse(text).expect("a template").fill(values), expected);
        }
    }

    #[test]
    fn unknown_placeholders_are_errors() {
        assert_eq!(parse("/{url}").expect_err("unknown"), "cannot expand `{url}` in `/{url}`: there is no such placeholder");
        assert_eq!(parse("/{path").expect_err("open"), "cannot expand `{path` in `/{path`: its `{` is not closed");
        assert!(parse("/{2}").expect_err("one group").contains("no regular expression with that group"));
    }
}
