//! `isochrone export --verify DIR`: checks that a namespace's keys match a directory's files, in both content and content type.

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use isochrone_ident::{Key, Kind};

use super::super::address::encoded;
use super::super::content_type;
use super::super::failure::CommandFailure;
use super::export::{ExportSource, collect, content_type_of, fetch, listing};
use super::paths::relative_path;
use super::walk::{DirectoryWalk, FoundFile, WalkEntry};
use super::{TransferOutcome, TransferSummary};

type ComparedFile = Result<(String, TransferOutcome), CommandFailure>;

/// Compares every file with its key, then looks for keys that have no file.
pub(super) async fn verify(source: &Arc<ExportSource>, dir: &Path, concurrency: usize) -> Result<TransferSummary, CommandFailure> {
    let walk = DirectoryWalk::new(dir).map_err(|error| CommandFailure::file("compare with", dir, &error))?;
    let files = stream::iter(walk).map(|entry| {
        let source = Arc::clone(source);
        async move { Ok(compare(&source, entry).await) }
    });
    let all = files.buffer_unordered(concurrency).chain(keys_without_file(source, dir));
    collect("comparing", "compared", all).await
}

fn keys_without_file(source: &Arc<ExportSource>, dir: &Path) -> impl Stream<Item = ComparedFile> + use<> {
    let (dir, prefix) = (dir.to_owned(), source.prefix.clone());
    listing(source, Kind::Value).filter_map(move |listed| {
        let found = listed.map(|listed| {
            let rest = listed.key.as_bytes().strip_prefix(&prefix[..]).unwrap_or_default();
            let has_file = relative_path(rest).is_ok_and(|path| dir.join(path).is_file());
            (!has_file).then(|| (encoded(listed.key.as_bytes()), differs("the directory has no such file", "only the key is there")))
        });
        std::future::ready(found.transpose())
    })
}

async fn compare(source: &ExportSource, entry: WalkEntry) -> (String, TransferOutcome) {
    match entry {
        WalkEntry::Skipped { path, why } => (path.display().to_string(), TransferOutcome::Skipped { why: Some(why) }),
        WalkEntry::File(file) => {
            let outcome = compare_file(source, &file).await.unwrap_or_else(TransferOutcome::Failed);
            (encoded(&[&source.prefix[..], &file.relative].concat()), outcome)
        }
    }
}

fn differs(title: &str, detail: impl Into<String>) -> TransferOutcome {
    TransferOutcome::Failed(CommandFailure::failed(title, detail))
}

/// The state of a streaming comparison between a value and a file.
struct FileComparison {
    file: File,
    bytes: u64,
    first_difference: Option<u64>,
}

async fn compare_file(source: &ExportSource, found: &FoundFile) -> Result<TransferOutcome, CommandFailure> {
    let unreadable = |error| CommandFailure::file("read", &found.path, &error);
    let key = Key::new([&source.prefix[..], &found.relative].concat())
        .map_err(|error| CommandFailure::failed("its path is not a valid key", error.to_string()))?;
    let start = || Ok(FileComparison { file: File::open(&found.path).map_err(unreadable)?, bytes: 0, first_difference: None });
    let take = |comparison: &mut FileComparison, chunk: &[u8]| comparison.take(chunk).map_err(unreadable);
    let Some((headers, comparison)) = fetch(source, Kind::Value, &key, start, take).await? else {
        return Ok(differs("the key is absent", "only the file is there"));
    };
    let bytes = comparison.bytes;
    if let Some(offset) = comparison.first_difference {
        return Ok(differs("the bytes differ", format!("first at offset {offset}")));
    }
    if bytes != found.bytes {
        return Ok(differs("the sizes differ", format!("{bytes} bytes under the key, {} in the file", found.bytes)));
    }
    let wanted = content_type::of_file(&found.path).map_err(unreadable)?;
    match content_type_of(&headers) {
        Some(kind) if kind == wanted => Ok(TransferOutcome::Done { bytes }),
        kind => {
            Ok(differs("the content types differ", format!("{} under the key, {wanted} for the file", kind.as_deref().unwrap_or("none"))))
        }
    }
}

impl FileComparison {
    /// Compares the next chunk. After the first difference, the file is not read any further.
    fn take(&mut self, chunk: &[u8]) -> std::io::Result<()> {
        let offset = self.bytes;
        self.bytes += chunk.len() as u64;
        if self.first_difference.is_some() {
            return Ok(());
        }
        let mut own = Vec::with_capacity(chunk.len());
        (&mut self.file).take(chunk.len() as u64).read_to_end(&mut own)?;
        let shared = own.iter().zip(chunk).take_while(|(a, b)| a == b).count();
        if shared < own.len() {
            self.first_difference = Some(offset + shared as u64);
        }
        Ok(())
    }
}
