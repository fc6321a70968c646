//! The pages that a sitemap, an access log or a list names.

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::MultiGzDecoder;
use serde_json::Value;

/// The largest sitemap (sitemaps.org), and the longest line of a log.
pub(super) const DOCUMENT_BYTES_MAX: u64 = 50 << 20;
/// So many different pages are counted.
const PAGES_MAX: usize = 1_000_000;

/// Pages, from any number of sources.
#[derive(Debug, Default)]
pub(super) struct PageList {
    /// How often each was named, and as which one first.
    pages: HashMap<String, (u64, usize)>,
    /// Whether there were more than [`PAGES_MAX`].
    pub(super) is_cut: bool,
}

impl PageList {
    /// Adds the pages of a source. Where it is an index of sitemaps, those are given.
    pub(super) fn read(&mut self, mut source: Box<dyn BufRead + '_>, site: Option<&str>) -> io::Result<Vec<String>> {
        if source.fill_buf()?.starts_with(&[0x1f, 0x8b]) {
            source = Box::new(BufReader::new(MultiGzDecoder::new(source)));
        }
        if matches!(source.fill_buf()?, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
            source = Box::new(io::Cursor::new(whole_text(source)?));
        }
        if source.fill_buf()?.starts_with("\u{feff}".as_bytes()) {
            source.consume(3);
        }
        if source.fill_buf()?.trim_ascii_start().starts_with(b"<") {
            let text = whole_text(source)?;
            if text.contains("<sitemapindex") {
                return Ok(locations(&text).collect());
            }
            locations(&text).for_each(|url| self.add(url));
            return Ok(Vec::new());
        }
        let mut bytes = Vec::new();
        while source.by_ref().take(DOCUMENT_BYTES_MAX).read_until(b'\n', &mut bytes)? > 0 {
            match (page_of(String::from_utf8_lossy(&bytes).trim()), site) {
                (Some(url), _) if !url.starts_with('/') => self.add(url),
                (Some(path), Some(site)) => self.add(format!("{}{path}", site.trim_end_matches('/'))),
                (Some(_), None) => return Err(io::Error::other("it names paths without a host: add --site https://shop.example")),
                (None, _) => {}
            }
            bytes.clear();
        }
        Ok(Vec::new())
    }

    fn add(&mut self, url: String) {
        let place = self.pages.len();
        if place < PAGES_MAX || self.pages.contains_key(&url) {
            self.pages.entry(url).or_insert((0, place)).0 += 1;
        } else {
            self.is_cut = true;
        }
    }

    /// Each once, those that were named most often first.
    pub(super) fn into_urls(self) -> Vec<String> {
        let mut pages: Vec<_> = self.pages.into_iter().collect();
        pages.sort_by_key(|(_, (count, place))| (std::cmp::Reverse(*count), *place));
        pages.into_iter().map(|(url, _)| url).collect()
    }
}

fn whole_text(source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if source.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > DOCUMENT_BYTES_MAX {
        return Err(io::Error::other("a sitemap, or a list in UTF-16, has 50 MiB at most"));
    }
    isochrone_text::decode(&bytes).map_err(io::Error::other)
}

/// The texts of all `loc` elements.
fn locations(xml: &str) -> impl Iterator<Item = String> {
    let texts = xml.split("<loc>").skip(1).filter_map(|rest| Some(rest.split_once("</loc>")?.0.trim()));
    texts
        .map(|text| text.strip_prefix("<![CDATA[").and_then(|data| data.strip_suffix("]]>")).map_or_else(|| unescaped(text), str::to_owned))
}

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

/// The URL or path of a line. Of a log only GETs count that were answered with the page.
fn page_of(line: &str) -> Option<String> {
    let is_page = |status: u64| matches!(status, 200 | 206 | 304);
    if line.starts_with('{') {
        let entry: Value = serde_json::from_str(line).ok()?;
        let url = format!("{}://{}{}", entry["scheme"].as_str()?, entry["host"].as_str()?, entry["path"].as_str()?);
        return (entry["method"] == "GET" && entry["cache"] != "bypass" && is_page(entry["status"].as_u64()?)).then_some(url);
    }
    if ["/", "http://", "https://"].iter().any(|start| line.starts_with(start)) {
        return Some(line.to_owned());
    }
    let (request, rest) = line.split_once("] \"GET ")?.1.split_once("\" ")?;
    let target = request.split(' ').next()?;
    is_page(rest.split(' ').next()?.parse().ok()?).then(|| target.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn urls(bytes: &[u8], site: Option<&str>) -> io::Result<Vec<String>> {
        let mut list = PageList::default();
        list.read(Box::new(bytes), site).map(|_| list.into_urls())
    }

    #[test]
    fn a_sitemap_is_read_with_entities_and_gzipped() {
        let xml = "\u{feff}<?xml?><urlset><url><loc>\r\n http://a/?x=1&amp;y=2&#038;z </loc><image:loc>http://b/</image:loc></url><url><loc><![CDATA[http://a/&amp;]]></loc>";
        let mut gzipped = Vec::new();
        flate2::read::GzEncoder::new(xml.as_bytes(), flate2::Compression::fast()).read_to_end(&mut gzipped).expect("it is well-formed");
        let wide: Vec<_> = xml.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [xml.as_bytes(), &gzipped, &wide] {
            assert_eq!(urls(bytes, None).expect("it is well-formed"), ["http://a/?x=1&y=2&z", "http://a/&amp;"]);
        }
        let index = b"<sitemapindex><sitemap><loc>http://a/1.xml</loc></sitemap></sitemapindex>";
        assert_eq!(PageList::default().read(Box::new(&index[..]), None).expect("it is well-formed"), ["http://a/1.xml"]);
    }

    #[test]
    fn a_log_gives_the_pages_that_were_got_the_most_wanted_first() {
        let line =
            |request, status| format!("192.0.2.1 - - [01/Jan/2026:00:00:00 +0000] \"{request} HTTP/1.1\" {status} 5 \"-\" \"curl\"\r\n");
        let json = r#"{"method":"GET","scheme":"https","host":"a","path":"/often","status":200}"#.to_owned();
        let log = [line("GET /once", 200), line("GET /often", 304), line("POST /form", 200), line("GET /gone", 404), json].concat();
        assert_eq!(urls(log.as_bytes(), Some("https://a/")).expect("it is well-formed"), ["https://a/often", "https://a/once"]);
        assert!(urls(log.as_bytes(), None).expect_err("it has no host").to_string().contains("--site"));
    }
}
