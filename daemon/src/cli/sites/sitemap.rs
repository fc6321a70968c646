//! Reads the URLs of a sitemap or a sitemap index (sitemaps.org).

/// The contents of a sitemap.
#[derive(Debug, Default)]
pub(super) struct Sitemap {
    /// Whether the URLs are those of further sitemaps.
    pub(super) is_index: bool,
    pub(super) urls: Vec<String>,
}

impl Sitemap {
    /// Collects the `loc` elements that have the root element's namespace prefix, which excludes extensions such as `image:loc`.
    /// A truncated document gives the URLs that are complete.
    pub(super) fn parse(mut xml: &str) -> Self {
        let (mut sitemap, mut loc_name, mut url) = (Self::default(), None::<String>, None::<String>);
        while let Some((token, rest)) = next_token(xml) {
            xml = rest;
            match token {
                XmlToken::Start(name) if loc_name.is_none() => {
                    let (prefix, root) = name.split_at(name.find(':').map_or(0, |colon| colon + 1));
                    (sitemap.is_index, loc_name) = (root == "sitemapindex", Some(format!("{prefix}loc")));
                }
                XmlToken::Start(name) => url = (loc_name.as_deref() == Some(name)).then(String::new),
                XmlToken::End => sitemap.urls.extend(url.take().map(|url| url.trim().to_owned()).filter(|url| !url.is_empty())),
                XmlToken::Text(text) => url.iter_mut().for_each(|url| url.push_str(&unescaped(text))),
                XmlToken::Cdata(text) => url.iter_mut().for_each(|url| url.push_str(text)),
                XmlToken::Ignored => {}
            }
        }
        sitemap
    }
}

enum XmlToken<'a> {
    /// A start tag, with the element's name.
    Start(&'a str),
    End,
    Text(&'a str),
    Cdata(&'a str),
    /// A comment, processing instruction, declaration or empty element.
    Ignored,
}

/// The first token and the text after it. `None` if no complete token is left.
fn next_token(xml: &str) -> Option<(XmlToken<'_>, &str)> {
    let Some(markup) = xml.strip_prefix('<') else {
        let (text, rest) = xml.split_at(xml.find('<')?);
        return Some((XmlToken::Text(text), rest));
    };
    if let Some(section) = markup.strip_prefix("![CDATA[") {
        return section.split_once("]]>").map(|(text, rest)| (XmlToken::Cdata(text), rest));
    }
    for (open, close) in [("!--", "-->"), ("?", "?>"), ("!", ">")] {
        if let Some(ignored) = markup.strip_prefix(open) {
            return Some((XmlToken::Ignored, ignored.split_once(close)?.1));
        }
    }
    let (tag, rest) = markup.split_once('>')?;
    let token = match tag.split_whitespace().next() {
        _ if tag.starts_with('/') => XmlToken::End,
        Some(name) if !tag.ends_with('/') => XmlToken::Start(name),
        _ => XmlToken::Ignored,
    };
    Some((token, rest))
}

/// Resolves character references and the predefined entities.
fn unescaped(text: &str) -> String {
    let sign = |name: &str| match name.strip_prefix('#') {
        Some(number) => char::from_u32(number.strip_prefix('x').map_or_else(|| number.parse(), |hex| u32::from_str_radix(hex, 16)).ok()?),
        None => [("amp", '&'), ("lt", '<'), ("gt", '>'), ("quot", '"'), ("apos", '\'')]
            .iter()
            .find(|known| known.0 == name)
            .map(|known| known.1),
    };
    let mut parts = text.split('&');
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (sign, rest) = part.split_once(';').and_then(|(name, rest)| Some((sign(name)?, rest))).unwrap_or(('&', part));
        plain.push(sign);
        plain.push_str(rest);
    }
    plain
}
