//! The import journal: a file of acknowledged writes, which a resumed run skips.
//!
//! The file is append-only NDJSON. A header identifies the import, and `{"key","bytes","mark","etag"}` follows for every acknowledged
//! write. A line truncated by a crash is discarded, and that key is written again.

use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader, BufWriter, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::super::failure::CommandFailure;

/// The format's version.
const VERSION: u32 = 1;

/// Identifies the import that a journal belongs to. A resumed run must match it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JournalHeader {
    /// The format's version.
    pub(super) isochrone_import: u32,
    /// The directory or file that is imported.
    pub(super) source: String,
    /// The target namespace.
    pub(super) namespace: String,
    /// The prefix of every key.
    pub(super) prefix: String,
    /// The URL of the daemon that the import started with. A resumed run may use another daemon of the same cluster.
    pub(super) url: String,
}

impl JournalHeader {
    /// Creates a header with the current format version.
    pub(super) fn new(source: String, namespace: String, prefix: String, url: String) -> Self {
        Self { isochrone_import: VERSION, source, namespace, prefix, url }
    }

    fn is_same_import(&self, other: &Self) -> bool {
        Self { url: String::new(), ..self.clone() } == Self { url: String::new(), ..other.clone() }
    }

    /// The default journal path. The file name is a hash of the source, namespace, prefix and URL.
    pub(super) fn default_path(&self, state: &Path) -> PathBuf {
        let name = format!("{}\0{}\0{}\0{}", self.source, self.namespace, self.prefix, self.url);
        state.join("import").join(format!("{:016x}.journal", xxh3_64(name.as_bytes())))
    }
}

/// A fingerprint that detects a changed file without reading it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ContentStamp {
    /// Its size.
    pub(super) bytes: u64,
    /// A file's modification time in nanoseconds since 1970, or the xxh3 hash of a line's value.
    pub(super) mark: u64,
}

#[derive(Debug, Serialize, Deserialize)]
struct AcknowledgedLine {
    key: String,
    #[serde(flatten)]
    stamp: ContentStamp,
    etag: Option<String>,
}

/// The journal of one import.
#[derive(Debug)]
pub(super) struct ImportJournal {
    path: PathBuf,
    file: BufWriter<File>,
    done: HashMap<String, ContentStamp>,
}

impl ImportJournal {
    /// Opens the journal. Keeps its entries if `is_resumed`, and truncates it otherwise.
    ///
    /// # Errors
    /// Fails if it cannot be read or written, or belongs to another import. The file is then left unchanged.
    pub(super) fn open(path: &Path, header: &JournalHeader, is_resumed: bool) -> Result<Self, CommandFailure> {
        let failed = |error: io::Error| CommandFailure::file("use the journal", path, &error);
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent).map_err(failed)?;
        }
        let mut file = OpenOptions::new().read(true).write(true).create(true).truncate(!is_resumed).open(path).map_err(failed)?;
        let (done, end) = read(&file, path, header)?;
        file.set_len(end).map_err(failed)?;
        file.seek(SeekFrom::Start(end)).map_err(failed)?;
        if end == 0 {
            let line = serde_json::to_string(header).map_err(|error| failed(error.into()))?;
            writeln!(file, "{line}").map_err(failed)?;
        }
        Ok(Self { path: path.to_owned(), file: BufWriter::new(file), done })
    }

    /// Whether an earlier run wrote this key with the same content.
    pub(super) fn contains(&self, key: &str, stamp: ContentStamp) -> bool {
        self.done.get(key) == Some(&stamp)
    }

    /// The number of keys that earlier runs wrote.
    pub(super) fn len(&self) -> usize {
        self.done.len()
    }

    /// The percent-encoded keys of the plain values that earlier runs wrote, in no particular order.
    pub(super) fn values(&self) -> impl Iterator<Item = &str> {
        self.done.keys().map(String::as_str).filter(|label| !label.contains(' '))
    }

    /// Call when a write of the key starts. Later lines for that key are then written too, even if an earlier run wrote them.
    pub(super) fn begin(&mut self, key: &str) {
        self.done.remove(key);
    }

    /// Records an acknowledged write. It is buffered until [`ImportJournal::flush`].
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(super) fn record(&mut self, key: &str, stamp: ContentStamp, etag: Option<String>) -> Result<(), CommandFailure> {
        let line =
            serde_json::to_string(&AcknowledgedLine { key: key.to_owned(), stamp, etag }).map_err(|error| self.failed(&error.into()))?;
        writeln!(self.file, "{line}").map_err(|error| self.failed(&error))
    }

    /// Passes the buffered entries to the operating system, without syncing.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(super) fn flush(&mut self) -> Result<(), CommandFailure> {
        self.file.flush().map_err(|error| self.failed(&error))
    }

    fn failed(&self, error: &io::Error) -> CommandFailure {
        CommandFailure::file("write the journal", &self.path, error)
    }

    /// The path of the journal file.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

/// Reads the journal. Returns the acknowledged keys, and the offset at which the last complete line ends.
fn read(file: &File, path: &Path, header: &JournalHeader) -> Result<(HashMap<String, ContentStamp>, u64), CommandFailure> {
    let failed = |error: io::Error| CommandFailure::file("read the journal", path, &error);
    let mut reader = BufReader::new(file);
    let (mut done, mut end, mut line) = (HashMap::new(), 0, Vec::new());
    loop {
        line.clear();
        let count = reader.read_until(b'\n', &mut line).map_err(failed)?;
        if count == 0 || line.last() != Some(&b'\n') {
            return Ok((done, end));
        }
        if end == 0 {
            check_header(&line, path, header)?;
        } else if let Ok(entry) = serde_json::from_slice::<AcknowledgedLine>(&line) {
            done.insert(entry.key, entry.stamp);
        }
        end += count as u64;
    }
}

fn check_header(line: &[u8], path: &Path, header: &JournalHeader) -> Result<(), CommandFailure> {
    let title = || format!("{} is not this import's journal", path.display());
    let found: JournalHeader = serde_json::from_slice(line).map_err(|error| CommandFailure::failed(title(), error.to_string()))?;
    if found.is_same_import(header) {
        return Ok(());
    }
    let detail = format!("it records an import of {} into {} with prefix {:?}", found.source, found.namespace, found.prefix);
    Err(CommandFailure::failed(title(), detail).advise("Pass another file with --state, or omit that flag."))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> JournalHeader {
        JournalHeader::new("/srv/doc".to_owned(), "data".to_owned(), "doc/".to_owned(), "http://a".to_owned())
    }

    const STAMP: ContentStamp = ContentStamp { bytes: 5, mark: 7 };

    fn written() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("deep/journal");
        let mut journal = ImportJournal::open(&path, &header(), true).expect("opens");
        journal.record("a", STAMP, Some("\"1\"".to_owned())).expect("noted");
        journal.record("b", STAMP, None).expect("noted");
        journal.flush().expect("flushed");
        (dir, path)
    }

    #[test]
    fn a_resumed_run_knows_what_was_acknowledged() {
        let (_dir, path) = written();
        let journal = ImportJournal::open(&path, &JournalHeader { url: "http://b".to_owned(), ..header() }, true).expect("opens");
        assert!(journal.contains("a", STAMP) && journal.contains("b", STAMP));
        assert!(!journal.contains("a", ContentStamp { mark: 8, ..STAMP }), "a changed file is written again");
        assert!(!journal.contains("c", STAMP));
        assert_eq!(journal.len(), 2);
    }

    #[test]
    fn a_fresh_run_truncates_the_journal() {
        let (_dir, path) = written();
        assert_eq!(ImportJournal::open(&path, &header(), false).expect("opens").len(), 0);
    }

    #[test]
    fn a_torn_last_line_costs_one_more_write_and_nothing_else() {
        let (_dir, path) = written();
        let whole = std::fs::read(&path).expect("read");
        std::fs::write(&path, &whole[..whole.len() - 3]).expect("written");
        let mut journal = ImportJournal::open(&path, &header(), true).expect("opens");
        assert!(journal.contains("a", STAMP) && !journal.contains("b", STAMP));
        journal.record("b", STAMP, None).expect("noted");
        journal.flush().expect("flushed");
        let journal = ImportJournal::open(&path, &header(), true).expect("opens");
        assert!(journal.contains("a", STAMP) && journal.contains("b", STAMP));
    }

    #[test]
    fn another_imports_journal_is_refused_and_left_alone() {
        let (_dir, path) = written();
        let before = std::fs::read(&path).expect("read");
        let other = JournalHeader { prefix: "x/".to_owned(), ..header() };
        let failure = ImportJournal::open(&path, &other, true).expect_err("refused");
        assert!(failure.detail.contains("doc/"), "{failure}");
        assert_eq!(std::fs::read(&path).expect("read"), before);
        std::fs::write(&path, "precious\n").expect("written");
        assert!(ImportJournal::open(&path, &header(), true).is_err());
        assert_eq!(std::fs::read(&path).expect("read"), b"precious\n");
    }
}
