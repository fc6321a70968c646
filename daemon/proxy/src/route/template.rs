//! Templates in settings, with placeholders for parts of the request.

use std::fmt::Write;
use std::net::IpAddr;

use isochrone_config::internal::{Placeholder, TemplateToken, template_tokens};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::request_id::RequestId;

/// A part of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TemplatePiece {
    Text(String),
    Value(Placeholder),
}

/// The setting that a template is in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TemplateSetting {
    Redirect,
    Rewrite,
    RequestHeader,
    ResponseHeader,
}

impl TemplateSetting {
    /// The placeholder that a token stands for here, in a rule whose paths have this many groups.
    pub(super) fn placeholder(self, token: TemplateToken, groups: usize) -> Option<Placeholder> {
        match token {
            // Passwords and their hashes contain text such as `$2`.
            TemplateToken::Variable(Some(Placeholder::Capture(_))) if self == Self::RequestHeader => None,
            TemplateToken::Braces(known) | TemplateToken::Variable(known) => known.filter(|known| self.obstacle(*known, groups).is_none()),
            TemplateToken::Text => None,
        }
    }

    /// Why a placeholder has no value here.
    pub(super) fn obstacle(self, placeholder: Placeholder, groups: usize) -> Option<&'static str> {
        match placeholder {
            Placeholder::CacheStatus if self != Self::ResponseHeader => Some("only `response.set` knows the cache status"),
            Placeholder::RequestId if self == Self::Rewrite => Some("the origin can get the request id in `request.set` only"),
            Placeholder::Capture(group) if usize::from(group) > groups => {
                Some("`match.path` has no regular expression with that group, as in \"re:^/old/(.*)\"")
            }
            _ => None,
        }
    }

    /// Parses a value. Whatever is not a placeholder here stays text.
    pub(super) fn parse(self, text: &str, groups: usize) -> Vec<TemplatePiece> {
        let mut pieces = Vec::new();
        for (token, text) in template_tokens(text) {
            match (self.placeholder(token, groups), pieces.last_mut()) {
                (Some(placeholder), _) => pieces.push(TemplatePiece::Value(placeholder)),
                (None, Some(TemplatePiece::Text(before))) => before.push_str(text),
                (None, _) => pieces.push(TemplatePiece::Text(text.to_owned())),
            }
        }
        pieces
    }
}

pub(super) fn placeholders_in(pieces: &[TemplatePiece]) -> impl Iterator<Item = Placeholder> {
    pieces.iter().filter_map(|piece| if let TemplatePiece::Value(placeholder) = piece { Some(*placeholder) } else { None })
}

/// The values for a template's placeholders.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TemplateValues<'a> {
    pub(super) scheme: &'a str,
    /// Without a port.
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
    pub(super) client: Option<IpAddr>,
    pub(super) request_id: Option<RequestId>,
    /// From group 1 on, with their percent-escapes.
    pub(super) captures: &'a [String],
}

impl TemplateValues<'_> {
    pub(super) fn append(&self, placeholder: Placeholder, text: &mut String) {
        match placeholder {
            Placeholder::Scheme => text.push_str(self.scheme),
            Placeholder::Host => text.push_str(self.host),
            Placeholder::Uri if !self.query.is_empty() => text.extend([self.path, "?", self.query]),
            Placeholder::Path | Placeholder::Uri => text.push_str(self.path),
            Placeholder::Query => text.push_str(self.query),
            Placeholder::ClientIp => text.extend(self.client.as_ref().map(IpAddr::to_string)),
            Placeholder::RequestId => text.extend(self.request_id.as_ref().map(RequestId::to_string)),
            Placeholder::Capture(group) => text.extend(self.captures.get(usize::from(group) - 1).map(String::as_str)),
            // The respond phase inserts it.
            Placeholder::CacheStatus => {}
        }
    }
}

/// A URL or path with placeholders. Without `?`, `{query}` or `{uri}` it keeps the request's query. A trailing `?` drops the query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UrlTemplate {
    pieces: Box<[TemplatePiece]>,
    keeps_query: bool,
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
        let mut pieces = setting.parse(text, groups);
        for piece in &mut pieces {
            if let TemplatePiece::Text(text) = piece {
                *text = escaped(text);
            }
        }
        let has_query = placeholders_in(&pieces).any(|used| matches!(used, Placeholder::Query | Placeholder::Uri));
        Ok(Self { keeps_query: !text.contains('?') && !has_query, pieces: pieces.into() })
    }

    pub(super) fn fill(&self, values: TemplateValues<'_>) -> String {
        let mut text = String::with_capacity(values.path.len() + values.query.len() + 64);
        for (index, piece) in self.pieces.iter().enumerate() {
            let start = text.len();
            match piece {
                TemplatePiece::Text(piece) => text.push_str(piece),
                TemplatePiece::Value(placeholder) => values.append(*placeholder, &mut text),
            }
            let TemplatePiece::Value(used @ (Placeholder::Path | Placeholder::Uri | Placeholder::Capture(_))) = piece else { continue };
            if text[..start].contains('?') {
                // Inside a query the path is one value, so it must not be able to start another parameter.
                let value = text.split_off(start);
                text.push_str(&value.replace('&', "%26").replace('+', "%2B"));
            } else if matches!(used, Placeholder::Capture(_)) {
                let capture = text.split_off(start);
                append_capture(&mut text, &capture, self.pieces.get(index + 1));
            }
        }
        if self.keeps_query && !values.query.is_empty() {
            text.push('?');
            text.push_str(values.query);
        }
        text.truncate(text.trim_end_matches(['?', '&']).len());
        if self.is_path() && !text.starts_with('/') {
            text.insert(0, '/');
        }
        text
    }

    /// The prefix, if the template is just a literal prefix and the path. Such a rewrite is reversible.
    pub(super) fn prefix_of_path(&self) -> Option<&str> {
        match &*self.pieces {
            [TemplatePiece::Value(Placeholder::Path | Placeholder::Uri)] => Some(""),
            [TemplatePiece::Text(prefix), TemplatePiece::Value(Placeholder::Path | Placeholder::Uri)] if !prefix.contains('?') => {
                Some(prefix)
            }
            _ => None,
        }
    }

    /// Whether it expands to a path.
    pub(super) fn is_path(&self) -> bool {
        match self.pieces.first() {
            Some(TemplatePiece::Text(text)) => text.starts_with('/'),
            Some(TemplatePiece::Value(first)) => is_from_path(*first),
            None => false,
        }
    }

    /// Whether it expands to an absolute URL.
    pub(super) fn is_url(&self) -> bool {
        match &*self.pieces {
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
        placeholders_in(&self.pieces)
    }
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
        ];
        for (text, query, expected) in cases {
            let template = parse(text).expect("a template");
            assert_eq!(
                template.fill(TemplateValues { host: "shop.example", path: "/x", query, ..TemplateValues::default() }),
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
