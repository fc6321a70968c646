//! Texts of settings in which parts of the request stand.

/// A part of a template.
#[derive(Debug, Clone, PartialEq, Eq)]
enum TemplatePiece {
    Text(Box<str>),
    Host,
    Path,
    Query,
}

/// What a request puts into a template.
#[derive(Debug, Clone, Copy)]
pub(super) struct TemplateValues<'a> {
    /// Without a port.
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    pub(super) query: &'a str,
}

/// A URL or path with `{host}`, `{path}` and `{query}` in it. One without any `?` or `{query}` keeps the request's query; one with a `?` at its end drops it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UrlTemplate {
    pieces: Box<[TemplatePiece]>,
    keeps_query: bool,
}

impl UrlTemplate {
    /// Reads a template; the error says what is wrong.
    pub(super) fn new(text: &str) -> Result<Self, String> {
        let mut pieces = Vec::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('{') {
            let (name, after) = after.split_once('}').ok_or_else(|| format!("`{text}` has a `{{` without its `}}`"))?;
            pieces.push(TemplatePiece::Text(escaped(before)));
            pieces.push(match name {
                "host" => TemplatePiece::Host,
                "path" => TemplatePiece::Path,
                "query" => TemplatePiece::Query,
                _ => return Err(format!("`{{{name}}}` in `{text}` is none of `{{host}}`, `{{path}}` and `{{query}}`")),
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
                // In a query a path is one value, and cannot end it to begin another.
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

    /// What stands before the path, where the template is that and the path alone: such a change can be turned back.
    pub(super) fn prefix_of_path(&self) -> Option<&str> {
        match &*self.pieces {
            [TemplatePiece::Path] => Some(""),
            [TemplatePiece::Text(prefix), TemplatePiece::Path] if !prefix.contains('?') => Some(prefix),
            _ => None,
        }
    }

    /// What every text made of it begins with.
    pub(super) fn literal_start(&self) -> &str {
        match self.pieces.first() {
            Some(TemplatePiece::Text(text)) => text,
            Some(TemplatePiece::Path) => "/",
            _ => "",
        }
    }

    /// Whether it follows the request's path, so that it may lead a request back to itself.
    pub(super) fn follows_path(&self) -> bool {
        self.pieces.contains(&TemplatePiece::Path)
    }
}

/// Characters that a URL cannot have, as it has them.
fn escaped(text: &str) -> Box<str> {
    const BARRED: &percent_encoding::AsciiSet = &percent_encoding::CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'\\').add(b'`');
    percent_encoding::utf8_percent_encode(text, BARRED).to_string().into()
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
    fn unknown_names_are_faults() {
        assert_eq!(UrlTemplate::new("/{uri}").expect_err("unknown"), "`{uri}` in `/{uri}` is none of `{host}`, `{path}` and `{query}`");
        assert_eq!(UrlTemplate::new("/{path").expect_err("open"), "`/{path` has a `{` without its `}`");
    }
}
