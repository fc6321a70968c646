//! Reads user-written text from a file or stdin, in any Unicode encoding that an editor may have used.

use std::io::{self, Read};
use std::path::Path;

/// Reads and decodes a whole file.
pub(super) fn read(path: &Path) -> io::Result<String> {
    read_from(std::fs::File::open(path)?)
}

/// Reads and decodes a source to its end.
pub(super) fn read_from(mut source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    source.read_to_end(&mut bytes)?;
    isochrone_text::decode(&bytes).map_err(io::Error::other)
}
