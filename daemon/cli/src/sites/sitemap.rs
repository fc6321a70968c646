//! Reads the URLs of a sitemap or a sitemap index (sitemaps.org).

use std::collections::HashMap;

use anyhow::{Context, bail, ensure};
use quick_xml::NsReader;
use quick_xml::escape::resolve_xml_entity;
use quick_xml::events::{BytesRef, BytesStart, Event};
use quick_xml::name::ResolveResult;

/// The deepest nesting of elements, and of entities.
const DEPTH_MAX: usize = 64;
/// The most text that a document's own entities may expand to, in total.
const EXPANDED_BYTES_MAX: usize = 50 << 20;

/// The contents of a sitemap.
#[derive(Debug, Default)]
pub(super) struct Sitemap {
    /// Whether the URLs are those of further sitemaps.
    pub(super) is_index: bool,
    pub(super) urls: Vec<String>,
    /// Whether the document ends before its root element does.
    pub(super) is_incomplete: bool,
}

impl Sitemap {
    /// Collects the `loc` elements that have the root element's namespace, which excludes extensions such as `image:loc`.
    /// A truncated document gives the URLs that are complete. Whatever follows the root element is ignored.
    ///
    /// # Errors
    /// The line and the reason, if the document is not well-formed or is not a sitemap.
    pub(super) fn parse(xml: &str) -> anyhow::Result<Self> {
        let mut reader = NsReader::from_str(xml);
        // Many generators do not escape the `&` of a query.
        reader.config_mut().allow_dangling_amp = true;
        reader.config_mut().expand_empty_elements = true;
        let mut parser = SitemapParser::default();
        parser.read(&mut reader, xml.len() as u64).with_context(|| {
            let before = xml.bytes().take(usize::try_from(reader.buffer_position()).unwrap_or(usize::MAX));
            format!("line {}", 1 + before.filter(|&byte| byte == b'\n').count())
        })?;
        Ok(parser.sitemap)
    }
}

/// What an open element is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SitemapElement {
    Root,
    /// `url` or `sitemap`.
    Entry,
    Loc,
    Other,
}

#[derive(Default)]
struct SitemapParser {
    sitemap: Sitemap,
    open: Vec<SitemapElement>,
    /// The root element's namespace.
    namespace: String,
    /// The text of the open `loc`.
    url: String,
    /// The entities of the DOCTYPE. External ones have no text.
    entities: HashMap<String, Option<String>>,
    expanded_bytes: usize,
}

impl SitemapParser {
    fn read(&mut self, reader: &mut NsReader<&[u8]>, length: u64) -> anyhow::Result<()> {
        loop {
            let is_in_loc = self.open.last() == Some(&SitemapElement::Loc);
            match reader.read_event() {
                Ok(Event::Start(tag)) => self.start(&tag, &reader.resolver().resolve_element(tag.name()).0)?,
                Ok(Event::End(_)) => match self.open.pop() {
                    Some(SitemapElement::Root) => return Ok(()),
                    Some(SitemapElement::Loc) => {
                        let url = std::mem::take(&mut self.url);
                        self.sitemap.urls.extend(Some(url.trim().to_owned()).filter(|url| !url.is_empty()));
                    }
                    _ => {}
                },
                Ok(Event::Text(text)) if is_in_loc => self.url.push_str(&text),
                Ok(Event::CData(text)) if is_in_loc => self.url.push_str(&text),
                Ok(Event::GeneralRef(name)) if is_in_loc => self.expand(&name, 0)?,
                Ok(Event::DocType(text)) => self.declare_entities(&text),
                Ok(Event::Eof) => break,
                Ok(_) => {}
                // The input ended inside a tag, a comment or a CDATA section. After a final `<` or `<!` the position is before it.
                Err(quick_xml::Error::Syntax(_)) if !self.open.is_empty() && reader.buffer_position() + 2 >= length => break,
                Err(error) => bail!("invalid XML: {}", error.to_string().escape_debug()),
            }
        }
        self.sitemap.is_incomplete = true;
        Ok(())
    }

    fn start(&mut self, tag: &BytesStart<'_>, namespace: &ResolveResult<'_>) -> anyhow::Result<()> {
        ensure!(self.open.len() < DEPTH_MAX, "elements are nested more than {DEPTH_MAX} deep");
        let namespace = match namespace {
            ResolveResult::Bound(namespace) => namespace.as_ref(),
            ResolveResult::Unknown(prefix) => prefix.as_str(),
            ResolveResult::Unbound => "",
        };
        let element = match (self.open.last(), tag.local_name().into_inner()) {
            (None, name @ ("urlset" | "sitemapindex")) => {
                self.sitemap.is_index = name == "sitemapindex";
                self.namespace = namespace.to_owned();
                SitemapElement::Root
            }
            (None, name) => bail!("the root element is <{}>, but a sitemap has <urlset> or <sitemapindex>", name.escape_debug()),
            // XSLT generators often emit `xmlns=""` on the entries.
            _ if namespace != self.namespace && !namespace.is_empty() => SitemapElement::Other,
            (Some(SitemapElement::Root), "url" | "sitemap") => SitemapElement::Entry,
            (Some(SitemapElement::Root | SitemapElement::Entry), "loc") => SitemapElement::Loc,
            _ => SitemapElement::Other,
        };
        self.open.push(element);
        Ok(())
    }

    /// Records the general entities of a DOCTYPE's internal subset, which quick-xml leaves to its caller. The first declaration counts.
    fn declare_entities(&mut self, mut rest: &str) {
        while let Some((_, markup)) = rest.split_once("<!") {
            rest = markup;
            if let Some(comment) = markup.strip_prefix("--") {
                rest = comment.split_once("-->").unwrap_or_default().1;
            } else if let Some(entity) = markup.strip_prefix("ENTITY")
                && let Some((name, definition)) = entity.trim_start().split_once(char::is_whitespace)
            {
                let definition = definition.trim_start();
                let quoted = ['"', '\''].into_iter().find_map(|quote| definition.strip_prefix(quote)?.split_once(quote));
                self.entities.entry(name.to_owned()).or_insert_with(|| quoted.map(|(text, _)| text.to_owned()));
                rest = quoted.map_or(definition, |(_, after)| after);
            }
        }
    }

    /// Appends what `&name;` stands for to the URL. An undeclared name is taken for part of an unescaped query, as in `?a=1&b=2;3`.
    fn expand(&mut self, name: &str, depth: usize) -> anyhow::Result<()> {
        if let Ok(Some(character)) = BytesRef::new(name).resolve_char_ref() {
            self.url.push(character);
        } else if let Some(text) = resolve_xml_entity(name) {
            self.url.push_str(text);
        } else if let Some(text) = self.entities.get(name) {
            let text = text.clone().with_context(|| format!("the entity &{}; is external, and is not read", name.escape_debug()))?;
            self.expanded_bytes += text.len();
            let is_bounded = depth < DEPTH_MAX && self.expanded_bytes <= EXPANDED_BYTES_MAX;
            ensure!(is_bounded, "the entity &{}; is recursive, or entities expand to more than 50 MiB", name.escape_debug());
            let mut rest = text.as_str();
            while let Some((before, reference)) = rest.split_once('&')
                && let Some((name, after)) = reference.split_once(';')
            {
                self.url.push_str(before);
                self.expand(name, depth + 1)?;
                rest = after;
            }
            self.url.push_str(rest);
        } else {
            self.url.extend(["&", name, ";"]);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn namespaces_count_and_prefixes_do_not() {
        for xml in [
            "<urlset xmlns='s' xmlns:p='s'><p:url><p:loc>1</p:loc></p:url></urlset>",
            "<urlset xmlns='s'><url><loc>1</loc><loc xmlns='i'>2</loc><image xmlns='i'><loc>3</loc></image></url></urlset>",
            "<urlset xmlns='s'><url xmlns=''><loc>1</loc><image><loc>2</loc></image></url></urlset>",
            "<urlset><url note='a > b'><loc title='/>'>1</loc></url></urlset><b>Warning</i> <loc>2</loc>",
        ] {
            let sitemap = Sitemap::parse(xml).expect("it is well-formed");
            assert_eq!((sitemap.urls, sitemap.is_incomplete), (vec!["1".to_owned()], false), "{xml}");
        }
    }

    #[test]
    fn declared_entities_are_expanded_and_a_bare_ampersand_stays() {
        let xml = "<!DOCTYPE urlset [<!-- <!ENTITY host 'b'> --><!ENTITY host 'a'> <!ENTITY site \"http://&host;/\">]>\
                   <urlset><url><loc>&site;?a&#x3d;1&b=2;3&c&amp;amp;</loc></url></urlset>";
        assert_eq!(Sitemap::parse(xml).expect("it is read").urls, ["http://a/?a=1&b=2;3&c&amp;"]);
    }

    #[test]
    fn a_truncated_document_gives_only_complete_urls() {
        let xml = "<urlset><url><loc>http://a/1</loc></url><!-- c --><url id='2'><loc><![CDATA[http://a/2]]>&amp;</loc>";
        for length in "<urlset><url><loc>http://a/1</loc>".len()..xml.len() {
            let sitemap = Sitemap::parse(&xml[..length]).expect(&xml[..length]);
            assert_eq!((sitemap.urls, sitemap.is_incomplete), (vec!["http://a/1".to_owned()], true), "{length}");
        }
    }

    #[test]
    fn an_invalid_document_is_refused_with_its_line_and_the_reason() {
        let with_entities = |entities: &str| format!("<!DOCTYPE urlset [{entities}]><urlset><url><loc>&a;</loc></url></urlset>");
        let large = format!("<!ENTITY a '{}'><!ENTITY b '{}'>", "&b;".repeat(1000), "x".repeat(100_000));
        for (xml, expected) in [
            ("<!DOCTYPE html>\n<html><loc>1</loc></html>".to_owned(), "line 2: the root element is <html>"),
            ("<urlset>\n\n<url><loc>1</url></urlset>".to_owned(), "line 3: invalid XML"),
            (format!("<urlset>{}", "<a>".repeat(100)), "nested"),
            (with_entities("<!ENTITY a SYSTEM 'other.xml'>"), "external"),
            (with_entities("<!ENTITY a '&a;'>"), "recursive"),
            (with_entities(&large), "50 MiB"),
        ] {
            let error = format!("{:#}", Sitemap::parse(&xml).expect_err(expected));
            assert!(error.contains(expected), "{error}");
        }
    }
}
