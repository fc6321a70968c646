//! The input of `isochrone import --ndjson`: a file or stdin.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use isochrone_text::Transcoder;

use super::super::failure::CommandFailure;

/// Opens a file, or stdin for `-`. Sniffs the first bytes, so that a file in another format causes one error instead of one per line.
///
/// # Errors
/// Fails if the input cannot be read, or is in another format.
pub(super) fn lines_of(path: &Path) -> Result<Box<dyn BufRead + Send>, CommandFailure> {
    let unusable = |error| CommandFailure::file("import", path, &error);
    let saved: Box<dyn Read + Send> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path).map_err(unusable)?) };
    let mut source = Box::new(BufReader::with_capacity(1 << 20, Utf8Reader::new(saved)));
    match detect_other_format(source.fill_buf().map_err(unusable)?) {
        None => Ok(source),
        Some((form, advice)) => {
            Err(CommandFailure::failed(format!("{} cannot be imported", path.display()), format!("it is {form}, not NDJSON"))
                .advise(advice))
        }
    }
}

/// A reader that transcodes UTF-16 to UTF-8, and passes UTF-8 through.
struct Utf8Reader<R> {
    saved: R,
    transcoder: Transcoder,
    ready: Cursor<Vec<u8>>,
}

impl<R> Utf8Reader<R> {
    fn new(saved: R) -> Self {
        Self { saved, transcoder: Transcoder::default(), ready: Cursor::default() }
    }
}

impl<R: Read> Read for Utf8Reader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut is_over = out.is_empty();
        while !is_over && self.ready.fill_buf()?.is_empty() {
            let count = self.saved.read(out)?;
            is_over = count == 0;
            self.ready = Cursor::new(if is_over { self.transcoder.finish() } else { self.transcoder.push(&out[..count]).into_owned() });
        }
        self.ready.read(out)
    }
}

/// Detects a format other than NDJSON from the first bytes. Returns its name and advice on converting it, or `None` if it may be NDJSON.
fn detect_other_format(beginning: &[u8]) -> Option<(&'static str, &'static str)> {
    if beginning.starts_with(b"\x1f\x8b") {
        return Some(("compressed with gzip", "`gzip -dc FILE | isochrone import --ndjson -` reads it."));
    }
    if beginning.starts_with(b"PK\x03\x04") {
        return Some(("a ZIP archive or a workbook", "Unpack it, or export it with a JSON object on each line."));
    }
    let text = String::from_utf8_lossy(beginning);
    let mut lines = text.lines().map(isochrone_text::trim).filter(|line| !isochrone_text::is_blank(line.as_bytes()));
    let first = lines.next()?;
    if first.starts_with('[') {
        Some(("a JSON array", "`jq -c '.[]' FILE | isochrone import --ndjson -` converts it to one line per element."))
    } else if (first == "{" && lines.next().is_some()) || first.contains("}\r{") {
        Some(("JSON that is not one object per line", "`jq -c . FILE | isochrone import --ndjson -` converts it."))
    } else if !first.starts_with('{') && first.contains([',', ';', '\t']) && !lines.any(|line| line.starts_with('{')) {
        Some(("a table (CSV)", r#"Convert each row to a line like {"key":"a","text":"b"}."#))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_formats_are_detected_from_the_first_bytes() {
        let form = |beginning: &[u8]| detect_other_format(beginning).map(|(form, _)| form);
        for lines in [&b""[..], b"{\"key\":\"a\"}", b"\xef\xbb\xbf{\"key\":\"a\"}", b"\r\n {", b"nonsense", b"Keys, May\n{}"] {
            assert_eq!(form(lines), None, "{lines:?}");
        }
        for array in [&b"[{\"key\":\"a\"}]"[..], b"\xef\xbb\xbf[", b" \r\n\t[\n", b"```json\n["] {
            assert_eq!(form(array), Some("a JSON array"), "{array:?}");
        }
        assert_eq!(form(b"key;text\r\na;b\r\n"), Some("a table (CSV)"));
        assert_eq!(form(b"{\n  \"key\": \"a\"\n}"), Some("JSON that is not one object per line"));
    }

    #[test]
    fn lines_that_were_saved_as_utf_16_are_read() {
        let text = "{\"key\":\"K\u{f6}ln \u{1f30d}\"}\r\n".repeat(1000);
        let saved: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(io::read_to_string(Utf8Reader::new(saved.as_slice())).expect("text"), text);
    }
}
