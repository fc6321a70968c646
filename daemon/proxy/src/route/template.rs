//! Templates in settings, with placeholders for parts of the request.

/// A part of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
enum TemplatePiece {
    Text(Box<str>),
    Host,
    Path,
    Query,
}

/// The values for a template's placeholders.
#[derive(Debug, Clone, Copy)]
pub(super) struct TemplateValues<'a> {
    /// Without a port.
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
}

/// A URL or path with `{host}`, `{path}` and `{query}` placeholders. Without `?` or `{query}` it keeps the request's query. A trailing `?`
/// drops the query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UrlTemplate {
    pieces: Box<[TemplatePiece]>,
    keeps_query: bool,
}

impl UrlTemplate {
    /// Parses a template, or explains why it is invalid.
    pub(super) fn new(text: &str) -> Result<Self, String> {
        let mut pieces = Vec::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('{') {
            let (name, after) = after.split_once('}').ok_or_else(|| format!("`{text}` has an unclosed `{{`"))?;
            pieces.push(TemplatePiece::Text(escaped(before)));
            pieces.push(match name {
                "host" => TemplatePiece::Host,
                "path" => TemplatePiece::Path,
                "query" => TemplatePiece::Query,
                _ => return Err(format!("unknown placeholder `{{{name}}}` in `{text}`: use `{{host}}`, `{{path}}` or `{{query}}`")),
            });
            rest = after;
        }
        pieces.push(TemplatePiece::Text(escaped(rest)));
        pieces.retain(|piece| !matches!(piece, TemplatePiece::Text(text) if text.is_empty()));
        Ok(Self { keeps_query: !text.contains('?') && !pieces.contains(&TemplatePiece::Query), pieces: pieces.into() })
    }

    pub(super) fn fill(&self, values: TemplateValues<'_>) -> String {
        let mut text = String::with_capacity(values.path.len() + values.query.len() + 64);
        for piece in &self.pieces {
            match piece {
                TemplatePiece::Text(piece) => text.push_str(piece),
                TemplatePiece::Host => text.push_str(values.host),
                // Inside a query the path is one value, so it must not be able to start another parameter.
                TemplatePiece::Path if text.contains('?') => text.push_str(&values.path.replace('&', "%26").replace('+', "%2B")),
                TemplatePiece::Path => text.push_str(values.path),
                TemplatePiece::Query => text.push_str(values.query),
            }
        }
        if self.keeps_query && !values.query.is_empty() {
            text.push('?');
            text.push_str(values.query);
        }
        text.truncate(text.trim_end_matches(['?', '&']).len());
        text
    }

    /// The prefix, if the template is just a literal prefix and the path. Such a rewrite is reversible.
    pub(super) fn prefix_of_path(&self) -> Option<&str> {
        match &*self.pieces {
            [TemplatePiece::Path] => Some(""),
            [TemplatePiece::Text(prefix), TemplatePiece::Path] if !prefix.contains('?') => Some(prefix),
            _ => None,
        }
    }

    /// The literal that every expansion starts with.
    pub(super) fn literal_start(&self) -> &str {
        match self.pieces.first() {
            Some(TemplatePiece::Text(text)) => text,
            Some(TemplatePiece::Path) => "/",
            _ => "",
        }
    }

    /// Whether it includes the request's path, and so may redirect a request to itself.
    pub(super) fn follows_path(&self) -> bool {
        self.pieces.contains(&TemplatePiece::Path)
    }
}

/// Percent-encodes the characters that a URL cannot contain.
fn escaped(text: &str) -> Box<str> {
    const ESCAPED: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'\\').add(b'`');
    percent_encoding::utf8_percent_encode(text, ESCAPED).to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let template = UrlTemplate::new(text).expect("a template");
            assert_eq!(template.fill(TemplateValues { host: "shop.example", path: "/x", query }), expected, "{text} with {query}");
        }
    }

    #[test]
    fn a_path_in_a_query_adds_no_parameter() {
        let template = UrlTemplate::new("/index.php?p={path}").expect("a template");
        let values = TemplateValues { host: "", path: "/x&admin=1+1", query: "" };
        assert_eq!(template.fill(values), "/index.php?p=/x%26admin=1%2B1");
    }

    #[test]
    fn unknown_placeholders_are_errors() {
        assert_eq!(
            UrlTemplate::new("/{uri}").expect_err("unknown"),
            "unknown placeholder `{uri}` in `/{uri}`: use `{host}`, `{path}` or `{query}`"
        );
        assert_eq!(UrlTemplate::new("/{path").expect_err("open"), "`/{path` has an unclosed `{`");
    }
}
