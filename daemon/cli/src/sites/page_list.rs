//! Extracts URLs from a sitemap, an access log or a plain list.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::MultiGzDecoder;
use percent_encoding::{AsciiSet, CONTROLS, percent_encode, utf8_percent_encode};
use serde_json::Value;

use super::sitemap::Sitemap;

/// The size limit of a sitemap (sitemaps.org), and of one log line.
pub(super) const DOCUMENT_BYTES_MAX: u64 = 50 << 20;
/// The maximum number of distinct URLs.
const PAGES_MAX: usize = 1_000_000;
/// The ASCII characters that browsers percent-encode in both path and query.
const NOT_IN_URL: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>');

/// URLs collected from any number of sources.
#[derive(Debug, Default)]
pub(super) struct PageList {
    /// For each URL, its number of occurrences and its order of first appearance.
    pages: HashMap<String, (u64, usize)>,
    /// Whether there were more than [`PAGES_MAX`].
    pub(super) is_truncated: bool,
    /// Whether a sitemap ended before its root element did. The caller resets it.
    pub(super) was_incomplete: bool,
}

impl PageList {
    /// Adds the URLs of a source. For a sitemap index, returns the URLs of its sitemaps instead.
    pub(super) fn read(&mut self, mut source: Box<dyn BufRead + '_>, site: Option<&str>) -> io::Result<Vec<String>> {
        if source.fill_buf()?.starts_with(&[0x1f, 0x8b]) {
            source = Box::new(BufReader::new(MultiGzDecoder::new(source)));
        }
        if matches!(source.fill_buf()?, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [b'<', 0, ..] | [0, b'<', ..]) {
            source = Box::new(io::Cursor::new(read_text(source)?));
        }
        if source.fill_buf()?.starts_with("\u{feff}".as_bytes()) {
            source.consume(3);
        }
        if source.fill_buf()?.trim_ascii_start().starts_with(b"<") {
            let sitemap = Sitemap::parse(&read_text(source)?).map_err(|error| io::Error::other(format!("{error:#}")))?;
            self.was_incomplete |= sitemap.is_incomplete;
            if sitemap.is_index {
                return Ok(sitemap.urls);
            }
            sitemap.urls.iter().for_each(|url| self.add(url));
            return Ok(Vec::new());
        }
        let mut bytes = Vec::new();
        while source.by_ref().take(DOCUMENT_BYTES_MAX).read_until(b'\n', &mut bytes)? > 0 {
            match (page_of(with_encoded_bytes(&bytes).trim()), site) {
                (Some(url), _) if !url.starts_with('/') => self.add(&url),
                (Some(path), Some(site)) => self.add(&format!("{}{path}", site.trim_end_matches('/'))),
                (Some(_), None) => return Err(io::Error::other("it contains paths without a host: add --site https://shop.example")),
                (None, _) => {}
            }
            bytes.clear();
        }
        Ok(Vec::new())
    }

    fn add(&mut self, url: &str) {
        // Browsers percent-encode what is not ASCII, so that is the URL to cache.
        let url = utf8_percent_encode(url, NOT_IN_URL).to_string();
        let place = self.pages.len();
        if place < PAGES_MAX || self.pages.contains_key(&url) {
            self.pages.entry(url).or_insert((0, place)).0 += 1;
        } else {
            self.is_truncated = true;
        }
    }

    /// The distinct URLs, most frequent first.
    pub(super) fn into_urls(self) -> Vec<String> {
        let mut pages: Vec<_> = self.pages.into_iter().collect();
        pages.sort_by_key(|(_, (count, place))| (std::cmp::Reverse(*count), *place));
        pages.into_iter().map(|(url, _)| url).collect()
    }
}

fn read_text(source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if source.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > DOCUMENT_BYTES_MAX {
        return Err(io::Error::other("a sitemap or a UTF-16 list must not exceed 50 MiB"));
    }
    isochrone_text::decode(&bytes).map_err(io::Error::other)
}

/// Percent-encodes the bytes that are not UTF-8. nginx logs them as they are with `escape=json` or `escape=none`.
fn with_encoded_bytes(line: &[u8]) -> String {
    line.utf8_chunks().flat_map(|chunk| [chunk.valid()].into_iter().chain(percent_encode(chunk.invalid(), NOT_IN_URL))).collect()
}

/// In a log, only GETs with one of these statuses count.
const fn is_page(status: u64) -> bool {
    matches!(status, 200 | 206 | 304)
}

/// The URL or path in a line.
fn page_of(line: &str) -> Option<String> {
    if line.starts_with('{') {
        return page_of_json(&serde_json::from_str(&with_json_escapes(line)).ok()?);
    }
    if ["/", "http://", "https://"].iter().any(|start| line.starts_with(start)) {
        return Some(line.to_owned());
    }
    let (request, rest) = unquoted(line.split_once("] \"GET ")?.1.as_bytes())?;
    let target = request.split(|&byte| byte == b' ').next()?;
    let status = std::str::from_utf8(rest).ok()?.split_whitespace().next()?.parse().ok()?;
    is_page(status).then(|| percent_encode(target, NOT_IN_URL).to_string())
}

/// Reads this proxy's fields, or those named after nginx's variables. Without a scheme and a host, it returns the path.
fn page_of_json(entry: &Value) -> Option<String> {
    let field = |names: &[&str]| names.iter().find_map(|name| entry[name].as_str().filter(|text| !["", "-"].contains(text)));
    let request = |index: usize| field(&["request"])?.split(' ').nth(index);
    let method = field(&["method", "request_method"]).or_else(|| request(0))?;
    let target = field(&["request_uri"]).or_else(|| request(1)).or_else(|| field(&["path", "uri"]))?;
    let status = entry["status"].as_u64().or_else(|| field(&["status"])?.parse().ok())?;
    let url = match (field(&["scheme"]), field(&["http_host", "host"])) {
        (Some(scheme), Some(host)) if target.starts_with('/') => format!("{scheme}://{host}{target}"),
        _ => target.to_owned(),
    };
    (method == "GET" && entry["cache"] != "bypass" && is_page(status)).then_some(url)
}

/// Replaces `\xHH` and `\v`, which JSON lacks. Apache writes them in a JSON format too, and so does nginx without `escape=json`.
fn with_json_escapes(mut rest: &str) -> String {
    let mut json = String::with_capacity(rest.len());
    while let Some((before, escape)) = rest.split_once('\\') {
        json.push_str(before);
        let hex = escape.strip_prefix('x').and_then(|digits| u8::from_str_radix(digits.get(..2)?, 16).ok());
        let (_, length) = match (hex, escape.chars().next()) {
            (Some(byte @ 0x80..), _) => (write!(json, "%{byte:02X}"), 3),
            (Some(byte), _) => (write!(json, "\\u{byte:04x}"), 3),
            (None, Some('v')) => (json.write_str("\\u000b"), 1),
            (None, Some(other)) => (write!(json, "\\{other}"), other.len_utf8()),
            (None, None) => (Ok(()), 0),
        };
        rest = &escape[length..];
    }
    json + rest
}

/// Decodes a quoted field of the combined log format, and returns it with what follows the closing quote.
///
/// nginx escapes bytes as `\xHH`. Apache does too, but writes `\"`, `\\` and letters such as `\t`. nginx with `escape=json` writes
/// those and `\u00HH`.
fn unquoted(mut rest: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let mut field = Vec::new();
    loop {
        let (byte, tail) = match rest {
            [b'"', tail @ ..] => return Some((field, tail)),
            [b'\\', b'x', high, low, tail @ ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                (u8::try_from(digit(high)? * 16 + digit(low)?).ok()?, tail)
            }
            [b'\\', b'u', b'0', b'0', high @ b'0'..=b'7', low, tail @ ..] if low.is_ascii_hexdigit() => {
                (u8::try_from(digit(high)? * 16 + digit(low)?).ok()?, tail)
            }
            [b'\\', letter, tail @ ..] if let Some(control) = control_character(*letter) => (control, tail),
            [b'\\', byte @ (b'"' | b'\\'), tail @ ..] | [byte, tail @ ..] => (*byte, tail),
            [] => return None,
        };
        field.push(byte);
        rest = tail;
    }
}

/// The byte that a backslash and this letter stand for.
const fn control_character(letter: u8) -> Option<u8> {
    match letter {
        b'b' => Some(0x08),
        b't' => Some(b'\t'),
        b'n' => Some(b'\n'),
        b'v' => Some(0x0b),
        b'f' => Some(0x0c),
        b'r' => Some(b'\r'),
        _ => None,
    }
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
        for bytes in [xml.as_bytes(), &gzipped, &wide, &wide[2..]] {
            assert_eq!(urls(bytes, None).expect("it is well-formed"), ["http://a/?x=1&y=2&z", "http://a/&amp;"]);
        }
        let index = b"<sitemapindex><sitemap><loc>http://a/1.xml</loc></sitemap></sitemapindex>";
        assert_eq!(PageList::default().read(Box::new(&index[..]), None).expect("it is well-formed"), ["http://a/1.xml"]);
    }

    #[test]
    fn only_the_loc_elements_of_a_sitemap_count() {
        for (xml, expected) in [
            ("<!-- <sitemapindex> --><urlset><!-- <loc>http://a/old</loc> --><url><loc>http://a/<!-- x -->1</loc></url>", "http://a/1"),
            ("<s:urlset xmlns:s='x'><s:url><s:loc >http://a/1</s:loc ><i:loc>http://b/</i:loc></s:url>", "http://a/1"),
            ("<urlset><title><![CDATA[<!-- <loc>http://b/</loc>]]></title><loc/><loc> <![CDATA[http://a/1]]> </loc>", "http://a/1"),
            ("<?x <loc>http://b/</loc> ?><urlset><loc>http://a/café</loc><loc>http://a/trunc", "http://a/caf%C3%A9"),
        ] {
            assert_eq!(urls(xml.as_bytes(), None).expect("it is read"), [expected], "{xml}");
        }
    }

    #[test]
    fn the_escapes_of_nginx_and_apache_are_decoded() {
        for (logged, expected) in [
            (r"/caf\xC3\xA9", "/caf%C3%A9"),
            (r"/caf\xe9?q=%20", "/caf%E9?q=%20"),
            (r"/?q=\x22a\x5Cb\x22", r"/?q=%22a\b%22"),
            (r"/a\u0001\v\b\u005Cx", r"/a%01%0B%08\x"),
            (r#"/?q=\"a\\x41\""#, r"/?q=%22a\x41%22"),
        ] {
            let line = format!("192.0.2.1 - - [01/Jan/2026:00:00:00 +0000] \"GET {logged} HTTP/1.1\" 200 5");
            assert_eq!(urls(line.as_bytes(), Some("http://a")).expect("it is read"), [format!("http://a{expected}")]);
        }
    }

    #[test]
    fn json_logs_of_nginx_and_apache_are_read_with_their_escapes() {
        let lines: [(&[u8], &str); 6] = [
            (br#"{"method":"GET","scheme":"https","host":"b","path":"/caf\u00e9","status":200}"#, "https://b/caf%C3%A9"),
            (
                br#"{"method":"GET","scheme":"https","host":"b","path":"/caf\xC3\xA9\x22\\x41\v","status":200}"#,
                r"https://b/caf%C3%A9%22\x41%0B",
            ),
            (b"{\"request_method\":\"GET\",\"request_uri\":\"/caf\xe9?a\",\"uri\":\"/index.php\",\"status\":\"200\"}", "http://a/caf%E9?a"),
            (br#"{"request":"GET /a\"b HTTP/1.1","host":"192.0.2.1","status":"304"}"#, "http://a/a%22b"),
            (br#"{"method":"GET","uri":"/a","scheme":"http","http_host":"b:81","status":200}"#, "http://b:81/a"),
            (b"192.0.2.1 - - [01/Jan/2026:00:00:00 +0000] \"GET /caf\xe9 HTTP/1.1\" 200 5", "http://a/caf%E9"),
        ];
        for (line, expected) in lines {
            assert_eq!(urls(line, Some("http://a")).expect("it is read"), [expected]);
        }
        let skipped = br#"{"request":"POST /a HTTP/1.1","status":200}
            {"request":"GET /a HTTP/1.1","status":"404"}
            {"method":"GET","path":"/a","status":200,"cache":"bypass"}
            {"path":"\x"#;
        assert!(urls(skipped, Some("http://a")).expect("it is read").is_empty());
    }

    #[test]
    fn a_log_yields_its_successful_gets_most_frequent_first() {
        let line =
            |request, status| format!("192.0.2.1 - - [01/Jan/2026:00:00:00 +0000] \"{request} HTTP/1.1\" {status} 5 \"-\" \"curl\"\r\n");
        let json = r#"{"method":"GET","scheme":"https","host":"a","path":"/often","status":200}"#.to_owned();
        let log = [line("GET /once", 200), line("GET /often", 304), line("POST /form", 200), line("GET /gone", 404), json].concat();
        assert_eq!(urls(log.as_bytes(), Some("https://a/")).expect("it is well-formed"), ["https://a/often", "https://a/once"]);
        assert!(urls(log.as_bytes(), None).expect_err("it has no host").to_string().contains("--site"));
    }
}
