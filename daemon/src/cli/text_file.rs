//! Files and standard input that people have written, in whichever form of Unicode they were saved.

use std::io::{self, Read};
use std::path::Path;

/// All text of a file.
pub(super) fn read(path: &Path) -> io::Result<String> {
    read_from(std::fs::File::open(path)?)
}

/// All text that a source gives.
pub(super) fn read_from(mut source: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    source.read_to_end(&mut bytes)?;
    isochrone_text::decode(&bytes).map_err(io::Error::other)
}
