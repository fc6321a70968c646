//! A file cache for large bodies that are requested repeatedly, so that the kernel can send them without copying.
//!
//! ```text
//!   first request ──> from memory, and recorded      second ──> from memory, and written to a file      later ones ──> sendfile(2)
//! ```
//!
//! The files are unlinked, so nothing remains however the process ends. They are never synced, because they only duplicate memory, and they
//! live in the kernel's page cache. Each body has a unique name, such as its key and version, which no two writes share (E3). A replaced
//! value is simply not requested again, and is evicted when space is needed.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use isochrone_ident::lock;
use metrics::{Gauge, gauge};

/// Shorter bodies are sent from memory just as fast.
pub const FILE_BYTES_MIN: usize = 128 << 10;
/// How many names of bodies without a file are remembered, to detect a second request.
const CANDIDATES_MAX: usize = 64;

/// The location and size limit of the file cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileOptions {
    /// A directory on a disk. The files are unlinked, so they do not appear in it.
    pub folder: Arc<Path>,
    /// The total size of all files.
    pub bytes_max: u64,
}

/// A body in a file.
#[derive(Debug)]
pub struct CachedFile {
    pub(crate) file: File,
    pub(crate) bytes: usize,
    /// The second-chance bit: whether it was requested since it was last an eviction candidate.
    was_requested: AtomicBool,
}

impl CachedFile {
    pub(crate) const fn new(file: File, bytes: usize) -> Self {
        Self { file, bytes, was_requested: AtomicBool::new(false) }
    }
}

/// The file cache of one listener, keyed by the names of the bodies.
pub struct Files<N> {
    options: FileOptions,
    state: Mutex<FilesState<N>>,
    gauges: [Gauge; 2],
}

struct FilesState<N> {
    held: BTreeMap<N, Arc<CachedFile>>,
    /// The eviction order. The first entry is evicted next, unless it was requested in the meantime.
    order: VecDeque<N>,
    bytes: u64,
    candidates: VecDeque<N>,
    /// Only one file is written at a time, so that the disk is not flooded.
    is_writing: bool,
}

impl<N> Default for FilesState<N> {
    fn default() -> Self {
        Self { held: BTreeMap::new(), order: VecDeque::new(), bytes: 0, candidates: VecDeque::new(), is_writing: false }
    }
}

impl<N: Ord + Clone + Send + 'static> Files<N> {
    /// Creates an empty cache. Its size gauge is labelled with `listener`.
    #[must_use]
    pub fn new(listener: &'static str, options: FileOptions) -> Arc<Self> {
        // The client listener's gauge is exported both with and without the label, because both series have been released.
        let bare = if listener == "client" { gauge!("isochrone_http_file_bytes") } else { Gauge::noop() };
        Arc::new(Self { options, state: Mutex::default(), gauges: [bare, gauge!("isochrone_http_file_bytes", "listener" => listener)] })
    }

    fn lock(&self) -> MutexGuard<'_, FilesState<N>> {
        lock(&self.state)
    }

    /// Returns the file for a body of length `bytes`, if it has one. Otherwise records the request, so that a later one may find a file.
    /// Must be called inside a tokio runtime.
    pub fn of<P>(self: &Arc<Self>, name: N, bytes: usize, pieces: impl FnOnce() -> P) -> Option<Arc<CachedFile>>
    where
        P: AsRef<[Bytes]> + Send + 'static,
    {
        let mut state = self.lock();
        if let Some(held) = state.held.get(&name) {
            held.was_requested.store(true, Ordering::Relaxed);
            return Some(Arc::clone(held));
        }
        if state.is_writing || bytes as u64 > self.options.bytes_max {
            return None;
        }
        if let Some(at) = state.candidates.iter().position(|candidate| *candidate == name) {
            state.candidates.remove(at);
            state.is_writing = true;
            let (this, pieces) = (Arc::clone(self), pieces());
            tokio::task::spawn_blocking(move || this.write(name, pieces.as_ref()));
        } else {
            state.candidates.truncate(CANDIDATES_MAX - 1);
            state.candidates.push_front(name);
        }
        None
    }

    fn write(&self, name: N, pieces: &[Bytes]) {
        let write = |mut file: File| pieces.iter().try_for_each(|piece| file.write_all(piece)).map(|()| file);
        let written = tempfile::tempfile_in(&self.options.folder).and_then(write);
        let mut state = self.lock();
        state.is_writing = false;
        match written {
            Ok(file) => state.keep(name, CachedFile::new(file, pieces.iter().map(Bytes::len).sum()), self.options.bytes_max),
            // The body continues to be sent from memory.
            Err(error) => tracing::debug!(%error, folder = %self.options.folder.display(), "cannot cache a large body in a file"),
        }
        self.gauges.iter().for_each(|gauge| gauge.set(state.bytes as f64));
    }
}

impl<N: Ord + Clone> FilesState<N> {
    /// Adds a file, and evicts others until all fit. A send in progress from an evicted file completes.
    fn keep(&mut self, name: N, file: CachedFile, bytes_max: u64) {
        self.bytes += file.bytes as u64;
        while self.bytes > bytes_max {
            let Some(first) = self.order.pop_front() else { break };
            if self.held.get(&first).is_some_and(|held| held.was_requested.swap(false, Ordering::Relaxed)) {
                self.order.push_back(first);
            } else if let Some(gone) = self.held.remove(&first) {
                self.bytes -= gone.bytes as u64;
            }
        }
        self.order.push_back(name.clone());
        self.held.insert(name, Arc::new(file));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::time::Duration;

    use super::*;

    const KIB: usize = 1 << 10;

    struct Fixture {
        files: Arc<Files<String>>,
        folder: tempfile::TempDir,
    }

    impl Fixture {
        fn of(bytes_max: usize) -> Self {
            let folder = tempfile::tempdir().expect("a folder");
            let options = FileOptions { folder: folder.path().into(), bytes_max: bytes_max as u64 };
            Self { files: Files::new("test", options), folder }
        }

        fn request(&self, key: &str, hlc: u64, byte: u8) -> Option<Arc<CachedFile>> {
            self.files.of(format!("{key} {hlc}"), 200 * KIB, || [vec![byte; 100 * KIB].into(), vec![byte; 100 * KIB].into()])
        }

        /// Requests the body until it has a file.
        async fn settled(&self, key: &str, hlc: u64, byte: u8) -> Arc<CachedFile> {
            for _ in 0..10_000 {
                if let Some(file) = self.request(key, hlc, byte) {
                    return file;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            panic!("{key} never got a file");
        }
    }

    fn first_byte(file: &Arc<CachedFile>) -> u8 {
        let mut byte = [0];
        file.file.read_exact_at(&mut byte, file.bytes as u64 - 1).expect("as long as it says");
        byte[0]
    }

    #[tokio::test]
    async fn one_request_creates_no_file_and_a_new_version_gets_its_own() {
        let fixture = Fixture::of(1000 * KIB);
        assert!(fixture.request("a", 1, 1).is_none());
        assert!(!fixture.files.lock().is_writing && fixture.files.lock().held.is_empty(), "one request does not create a file");
        assert_eq!(first_byte(&fixture.settled("a", 1, 1).await), 1);
        assert!(fixture.request("a", 2, 2).is_none(), "the file holds an earlier value");
        assert_eq!(first_byte(&fixture.settled("a", 2, 2).await), 2);
        assert_eq!(std::fs::read_dir(fixture.folder.path()).expect("a folder").count(), 0, "no file has a name");
    }

    #[tokio::test]
    async fn files_that_are_not_requested_are_evicted() {
        let fixture = Fixture::of(500 * KIB);
        fixture.settled("a", 1, 1).await;
        let b = fixture.settled("b", 1, 2).await;
        // Both were requested. A third file clears their second-chance bits, and evicts the older one.
        fixture.settled("c", 1, 3).await;
        let held = |key: &str| fixture.files.lock().held.keys().any(|name| name.starts_with(&format!("{key} ")));
        assert_eq!((held("a"), held("b"), held("c"), fixture.files.lock().bytes), (false, true, true, 400 * KIB as u64));
        fixture.settled("d", 1, 4).await;
        assert_eq!((held("b"), held("c"), held("d")), (false, true, true), "c was requested after b");
        assert_eq!(first_byte(&b), 2, "a send in progress from b completes");
    }

    #[tokio::test]
    async fn a_body_that_cannot_be_cached_gets_no_file() {
        let fixture = Fixture::of(500 * KIB);
        let nowhere = FileOptions { folder: fixture.folder.path().join("nowhere").into(), bytes_max: 1 << 20 };
        let lost = Fixture { files: Files::new("test", nowhere), ..fixture };
        for _ in 0..20 {
            assert!(lost.request("a", 1, 1).is_none());
            while lost.files.lock().is_writing {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        let small = Fixture::of(100 * KIB);
        assert!((0..3).all(|_| small.request("a", 1, 1).is_none()) && small.files.lock().candidates.is_empty(), "it could never fit");
    }
}
