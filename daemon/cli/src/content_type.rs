//! Guesses a file's content type from its extension. Text gets a charset only if its contents are verified to be UTF-8.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The content type of unknown files.
const UNKNOWN: &str = "application/octet-stream";
/// Text is validated in chunks of this size.
const CHUNK_BYTES: usize = 64 << 10;

/// The content type of a file.
///
/// # Errors
/// If a text file cannot be read.
pub(crate) fn of_file(path: &Path) -> io::Result<String> {
    let kind = from_extension(path);
    if kind.starts_with("text/") && is_utf8(&mut File::open(path)?)? { Ok(with_charset(&kind)) } else { Ok(kind) }
}

/// The content type of bytes under a file's name.
#[must_use]
pub(crate) fn of_bytes(path: &Path, bytes: &[u8]) -> String {
    let kind = from_extension(path);
    let is_text = kind.starts_with("text/") && has_no_nul_or_escape(bytes) && std::str::from_utf8(bytes).is_ok();
    if is_text { with_charset(&kind) } else { kind }
}

fn from_extension(path: &Path) -> String {
    mime_guess::from_path(path).first_raw().unwrap_or(UNKNOWN).to_owned()
}

fn with_charset(kind: &str) -> String {
    format!("{kind}; charset=utf-8")
}

/// Whether there is no NUL (UTF-16, binary) and no ESC (ISO 2022). Text with those can be valid UTF-8 and still use another encoding.
fn has_no_nul_or_escape(bytes: &[u8]) -> bool {
    !bytes.iter().any(|b| matches!(b, 0x00 | 0x1b))
}

fn is_utf8(source: &mut impl Read) -> io::Result<bool> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut carried = 0;
    loop {
        let count = source.read(&mut buffer[carried..])?;
        let bytes = &buffer[..carried + count];
        if !has_no_nul_or_escape(bytes) {
            return Ok(false);
        }
        let valid = match std::str::from_utf8(bytes) {
            Ok(_) => bytes.len(),
            // The chunk ends inside a character. Its first bytes are carried over to the next chunk.
            Err(error) if error.error_len().is_none() && count > 0 => error.valid_up_to(),
            Err(_) => return Ok(false),
        };
        if count == 0 {
            return Ok(true);
        }
        let end = carried + count;
        buffer.copy_within(valid..end, 0);
        carried = end - valid;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(name: &str, bytes: &[u8]) -> String {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).expect("written");
        let from_file = of_file(&path).expect("read");
        assert_eq!(from_file, of_bytes(&path, bytes), "both ways agree");
        from_file
    }

    #[test]
    fn text_has_a_charset_only_if_it_is_utf8() {
        assert_eq!(of("a.html", "<p>é".as_bytes()), "text/html; charset=utf-8");
        assert_eq!(of("a.html", b"<p>\xe9"), "text/html");
        assert_eq!(of("a.txt", b"h\0i\0"), "text/plain");
        assert_eq!(of("a.txt", b"\x1b$B%F%9"), "text/plain");
        assert_eq!(of("a.json", b"{}"), "application/json");
        assert_eq!(of("a.woff2", b"x"), "font/woff2");
        assert_eq!(of("LICENSE", b"x"), "application/octet-stream");
    }

    #[test]
    fn a_character_may_span_two_chunks() {
        let mut text = "x".repeat(CHUNK_BYTES - 1);
        text.push('é');
        text.push_str("tail");
        assert_eq!(of("a.css", text.as_bytes()), "text/css; charset=utf-8");
        assert_eq!(of("a.css", &text.as_bytes()[..CHUNK_BYTES]), "text/css");
    }
}
