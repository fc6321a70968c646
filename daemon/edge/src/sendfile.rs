//! Large bodies that are asked for again and again: each lies in a file as well, out of which the kernel sends it without copying a byte.
//!
//! ```text
//!   first ask ──> from memory, and remembered      second ──> from memory, and written into a file      from then on ──> sendfile(2)
//! ```
//!
//! A file has no name, so that nothing is left of it however the process ends, and is never synced: it is a copy of what memory holds, and its pages are the system's. A body goes by a name
//! that no other has, such as a key with its version, which no two writes share (E3): what was replaced is not asked for any more, and goes when others need its room.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use isochrone_ident::lock;
use metrics::{Gauge, gauge};

/// Shorter bodies are sent from memory as quickly.
pub const FILE_BYTES_MIN: usize = 128 << 10;
/// Names of bodies that were asked for and have no file.
const ASKED_MAX: usize = 64;

/// Where files of large bodies may lie, and how many bytes of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileOptions {
    /// A folder on a disk. Nothing can be seen there.
    pub folder: Arc<Path>,
    /// Bytes of all files together.
    pub bytes_max: u64,
}

/// A body in a file.
#[derive(Debug)]
pub struct CachedFile {
    pub(crate) file: File,
    pub(crate) bytes: usize,
    /// Since it was last in the way.
    was_asked_for: AtomicBool,
}

impl CachedFile {
    pub(crate) const fn new(file: File, bytes: usize) -> Self {
        Self { file, bytes, was_asked_for: AtomicBool::new(false) }
    }
}

/// The files of one listener, by the names of their bodies.
pub struct Files<N> {
    options: FileOptions,
    state: Mutex<FilesState<N>>,
    gauges: [Gauge; 2],
}

struct FilesState<N> {
    held: BTreeMap<N, Arc<CachedFile>>,
    /// The first is the next to go, unless it was asked for meanwhile.
    order: VecDeque<N>,
    bytes: u64,
    asked: VecDeque<N>,
    /// One at a time, so that the disk is never flooded.
    is_writing: bool,
}

impl<N> Default for FilesState<N> {
    fn default() -> Self {
        Self { held: BTreeMap::new(), order: VecDeque::new(), bytes: 0, asked: VecDeque::new(), is_writing: false }
    }
}

impl<N: Ord + Clone + Send + 'static> Files<N> {
    /// None yet. The gauge that counts their bytes has the listener's name.
    #[must_use]
    pub fn new(listener: &'static str, options: FileOptions) -> Arc<Self> {
        // The first release has the client listener's series without a label, the second with one: both stay.
        let bare = if listener == "client" { gauge!("isochrone_http_file_bytes") } else { Gauge::noop() };
        Arc::new(Self { options, state: Mutex::default(), gauges: [bare, gauge!("isochrone_http_file_bytes", "listener" => listener)] })
    }

    fn lock(&self) -> MutexGuard<'_, FilesState<N>> {
        lock(&self.state)
    }

    /// The file of a body of so many bytes, if it has one; another ask may then find one. Must be called inside a tokio runtime.
    pub fn of<P>(self: &Arc<Self>, name: N, bytes: usize, pieces: impl FnOnce() -> P) -> Option<Arc<CachedFile>>
    where
        P: AsRef<[Bytes]> + Send + 'static,
    {
        let mut state = self.lock();
        if let Some(held) = state.held.get(&name) {
            held.was_asked_for.store(true, Ordering::Relaxed);
            return Some(Arc::clone(held));
        }
        if state.is_writing || bytes as u64 > self.options.bytes_max {
            return None;
        }
        if let Some(at) = state.asked.iter().position(|asked| *asked == name) {
            state.asked.remove(at);
            state.is_writing = true;
            let (this, pieces) = (Arc::clone(self), pieces());
            tokio::task::spawn_blocking(move || this.write(name, pieces.as_ref()));
        } else {
            state.asked.truncate(ASKED_MAX - 1);
            state.asked.push_front(name);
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
            // It is sent from memory, as before.
            Err(error) => tracing::debug!(%error, folder = %self.options.folder.display(), "a large body was not written into a file"),
        }
        self.gauges.iter().for_each(|gauge| gauge.set(state.bytes as f64));
    }
}

impl<N: Ord + Clone> FilesState<N> {
    /// Takes a file up, and lets go of others until all fit. What is being sent from one that goes is sent to its end.
    fn keep(&mut self, name: N, file: CachedFile, bytes_max: u64) {
        self.bytes += file.bytes as u64;
        while self.bytes > bytes_max {
            let Some(first) = self.order.pop_front() else { break };
            if self.held.get(&first).is_some_and(|held| held.was_asked_for.swap(false, Ordering::Relaxed)) {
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

    struct Scene {
        files: Arc<Files<String>>,
        folder: tempfile::TempDir,
    }

    impl Scene {
        fn of(bytes_max: usize) -> Self {
            let folder = tempfile::tempdir().expect("a folder");
            let options = FileOptions { folder: folder.path().into(), bytes_max: bytes_max as u64 };
            Self { files: Files::new("test", options), folder }
        }

        fn ask(&self, key: &str, hlc: u64, byte: u8) -> Option<Arc<CachedFile>> {
            self.files.of(format!("{key} {hlc}"), 200 * KIB, || [vec![byte; 100 * KIB].into(), vec![byte; 100 * KIB].into()])
        }

        /// Asks until there is a file.
        async fn settled(&self, key: &str, hlc: u64, byte: u8) -> Arc<CachedFile> {
            for _ in 0..10_000 {
                if let Some(file) = self.ask(key, hlc, byte) {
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
    async fn what_is_asked_for_once_gets_no_file_and_what_is_replaced_gets_another() {
        let scene = Scene::of(1000 * KIB);
        assert!(scene.ask("a", 1, 1).is_none());
        assert!(!scene.files.lock().is_writing && scene.files.lock().held.is_empty(), "nobody may ask for it again");
        assert_eq!(first_byte(&scene.settled("a", 1, 1).await), 1);
        assert!(scene.ask("a", 2, 2).is_none(), "the file holds an earlier value");
        assert_eq!(first_byte(&scene.settled("a", 2, 2).await), 2);
        assert_eq!(std::fs::read_dir(scene.folder.path()).expect("a folder").count(), 0, "no file has a name");
    }

    #[tokio::test]
    async fn files_that_nobody_asks_for_make_room() {
        let scene = Scene::of(500 * KIB);
        scene.settled("a", 1, 1).await;
        let b = scene.settled("b", 1, 2).await;
        // Both were asked for; a third one takes those marks away, and the place of the older one.
        scene.settled("c", 1, 3).await;
        let held = |key: &str| scene.files.lock().held.keys().any(|name| name.starts_with(&format!("{key} ")));
        assert_eq!((held("a"), held("b"), held("c"), scene.files.lock().bytes), (false, true, true, 400 * KIB as u64));
        scene.settled("d", 1, 4).await;
        assert_eq!((held("b"), held("c"), held("d")), (false, true, true), "c was asked for after b");
        assert_eq!(first_byte(&b), 2, "whoever is being sent b gets all of it");
    }

    #[tokio::test]
    async fn what_cannot_be_written_is_no_trouble() {
        let scene = Scene::of(500 * KIB);
        let nowhere = FileOptions { folder: scene.folder.path().join("nowhere").into(), bytes_max: 1 << 20 };
        let lost = Scene { files: Files::new("test", nowhere), ..scene };
        for _ in 0..20 {
            assert!(lost.ask("a", 1, 1).is_none());
            while lost.files.lock().is_writing {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        let small = Scene::of(100 * KIB);
        assert!((0..3).all(|_| small.ask("a", 1, 1).is_none()) && small.files.lock().asked.is_empty(), "it could never fit");
    }
}
