//! `isochrone export`: writes a namespace's keys as files or NDJSON. `--verify` is in [`verify`](super::verify).

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures_util::{Stream, StreamExt, stream};
use http::{HeaderMap, Method, Uri};
use isochrone_ident::{Key, Kind, Namespace};
use serde::Deserialize;
use tokio::sync::Semaphore;

use super::super::address::{KeyAddress, encoded, url_query};
use super::super::args::{ExportArgs, OutputFormat};
use super::super::client::{ApiRequest, DaemonClient, RetryPatience};
use super::super::failure::{CommandFailure, ExitReason};
use super::super::keys::{kind_segment, path_of, random_name};
use super::super::output::print_notice;
use super::line::NdjsonEntry;
use super::paths::{make_parents, relative_path};
use super::progress::TransferProgress;
use super::typed;
use super::verify::verify;
use super::{MEMORY_BYTES, TransferOutcome, TransferSummary, header_text, label};

/// Keys per page of the listing.
const PAGE: usize = 1000;
/// How many times a value is fetched if the connection fails during the response body.
const FETCH_ATTEMPTS: u32 = 3;

/// The client, namespace and prefix that all requests of an export share.
#[derive(Debug, Clone)]
pub(super) struct ExportSource {
    pub(super) client: DaemonClient,
    pub(super) namespace: Namespace,
    pub(super) prefix: Vec<u8>,
}

/// A key with its metadata from the listing.
#[derive(Debug, Clone)]
pub(super) struct ListedKey {
    pub(super) kind: Kind,
    pub(super) key: Key,
    pub(super) bytes: u64,
    pub(super) ttl: Option<Duration>,
}

#[derive(Debug, Deserialize)]
struct ListedLine {
    key: Option<String>,
    key_base64: Option<String>,
    #[serde(default)]
    bytes: u64,
    expires_in_ms: Option<u64>,
}

/// `isochrone export`.
///
/// # Errors
/// Fails if listing keys or writing the output fails. Exits with 7 if some keys failed or differ, or if the run was stopped.
pub(crate) async fn export(args: &ExportArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let concurrency = usize::from(args.concurrency);
    let client = DaemonClient::new(&args.data.url, &args.data.access, RetryPatience::of(args.attempts), concurrency)?;
    let source = Arc::new(ExportSource { client, namespace: args.namespace.clone(), prefix: args.prefix.clone().into_bytes() });
    if let Some(dir) = &args.verify {
        let summary = verify(&source, dir, concurrency).await?;
        return summary.finish(format, false, "Import the directory again, then compare again.");
    }
    let is_stdout_taken = args.ndjson.as_deref() == Some(Path::new("-"));
    let run = async {
        match (&args.dir, &args.ndjson) {
            (Some(dir), _) => to_dir(&source, dir, concurrency).await,
            (None, Some(path)) => to_lines(&source, path, concurrency).await,
            (None, None) => Err(CommandFailure::new(ExitReason::Usage, "one of --dir, --ndjson and --verify is required", "")),
        }
    };
    let summary = run.await?;
    if args.ndjson.is_none()
        && let Some(omitted_kinds_note) = omitted_kinds_note(&source).await
    {
        print_notice(&omitted_kinds_note);
    }
    summary.finish(format, is_stdout_taken, "Run it again: existing output is overwritten.")
}

/// Returns a note that counts the counters, sets, maps and registers under the prefix, which a directory export omits.
async fn omitted_kinds_note(source: &ExportSource) -> Option<String> {
    let mut kinds = Vec::new();
    for kind in typed::KINDS {
        let Ok((page, next)) = fetch_page(source, kind, first_page(source, kind)).await else { continue };
        if !page.is_empty() {
            kinds.push(format!("{}{} {}", page.len(), if next.is_some() { " and more" } else { "" }, kind_segment(kind)));
        }
    }
    (!kinds.is_empty()).then(|| format!("omitted, because they cannot be stored as files: {}; --ndjson exports them too", kinds.join(", ")))
}

/// Streams all keys of one kind under the prefix in order, fetching a page at a time.
pub(super) fn listing(source: &Arc<ExportSource>, kind: Kind) -> impl Stream<Item = Result<ListedKey, CommandFailure>> + use<> {
    let state = (Arc::clone(source), Some(first_page(source, kind)), VecDeque::new());
    stream::try_unfold(state, move |(source, mut next, mut page)| async move {
        loop {
            if let Some(listed) = page.pop_front() {
                return Ok(Some((listed, (source, next, page))));
            }
            let Some(path) = next else { return Ok(None) };
            (page, next) = fetch_page(&source, kind, path).await?;
        }
    })
}

fn first_page(source: &ExportSource, kind: Kind) -> String {
    format!("/v1/{}/{}?prefix={}&limit={PAGE}", kind_segment(kind), source.namespace, url_query(&source.prefix))
}

async fn fetch_page(source: &ExportSource, kind: Kind, path: String) -> Result<(VecDeque<ListedKey>, Option<String>), CommandFailure> {
    let (headers, body) = match source.client.fetch_body(&ApiRequest::new(Method::GET, path.clone())).await {
        // A strong namespace has only plain values.
        Err(failure) if kind != Kind::Value && failure.kind() == Some("wrong-mode") => return Ok((VecDeque::new(), None)),
        other => other?,
    };
    let lines = body.split(|&b| b == b'\n').filter(|line| !line.trim_ascii().is_empty());
    let page = lines.map(|line| listed(kind, line)).collect::<Result<VecDeque<_>, CommandFailure>>()?;
    let next = next_page(&headers, &path);
    if next.as_ref() == Some(&path) {
        return Err(CommandFailure::failed("the listing's next-page link points to the same page", path));
    }
    Ok((page, next))
}

fn listed(kind: Kind, line: &[u8]) -> Result<ListedKey, CommandFailure> {
    let invalid = |why: String| CommandFailure::failed("invalid line in the listing", why);
    let line: ListedLine = serde_json::from_slice(line).map_err(|error| invalid(error.to_string()))?;
    let key = match (line.key_base64, line.key) {
        (Some(encoded), _) => BASE64.decode(encoded).map_err(|error| invalid(error.to_string()))?,
        (None, Some(key)) => key.into_bytes(),
        (None, None) => return Err(invalid("it has no key".to_owned())),
    };
    // A long key cannot be fetched, and is reported as a failure.
    let key = Key::long(&key).map_err(|error| invalid(error.to_string()))?;
    Ok(ListedKey { kind, key, bytes: line.bytes, ttl: line.expires_in_ms.map(Duration::from_millis) })
}

/// Returns the path and query of `Link: <...>; rel="next"` (RFC 8288). A target that starts with `?` is relative to `path`.
fn next_page(headers: &HeaderMap, path: &str) -> Option<String> {
    let links = headers.get_all("link").into_iter().filter_map(|value| value.to_str().ok());
    let target = links.flat_map(|value| value.split(", <")).find_map(|link| {
        let (target, rest) = link.trim_start_matches('<').split_once('>')?;
        let is_next = rest.split(';').any(|part| matches!(part.trim(), "rel=next" | "rel=\"next\""));
        is_next.then_some(target)
    })?;
    if target.starts_with('?') {
        return Some(format!("{}{target}", path.split('?').next().unwrap_or(path)));
    }
    target.parse::<Uri>().ok()?.path_and_query().map(ToString::to_string)
}

/// Streams one key's content into a sink. `start` creates a new sink for each attempt, and `write_chunk` appends to it. Returns `None` if
/// the key has been deleted.
///
/// # Errors
/// Fails if the request or the sink fails.
pub(super) async fn fetch<S>(
    source: &ExportSource,
    kind: Kind,
    key: &Key,
    mut start: impl FnMut() -> Result<S, CommandFailure>,
    mut write_chunk: impl FnMut(&mut S, &[u8]) -> Result<(), CommandFailure>,
) -> Result<Option<(HeaderMap, S)>, CommandFailure> {
    let address = KeyAddress { namespace: source.namespace.clone(), key: key.clone() };
    let request = ApiRequest::new(Method::GET, format!("{}{}", path_of(kind, &address)?, typed::query(kind)));
    let mut attempt = 1;
    'again: loop {
        let mut response = match source.client.send(&request).await {
            Err(failure) if failure.exit == ExitReason::Absent => return Ok(None),
            other => other?,
        };
        let mut sink = start()?;
        loop {
            match response.chunk().await {
                Ok(Some(chunk)) => write_chunk(&mut sink, &chunk)?,
                Ok(None) => return Ok(Some((response.headers().clone(), sink))),
                Err(error) if attempt == FETCH_ATTEMPTS => return Err(source.client.broke_off(&error)),
                Err(_) => {
                    attempt += 1;
                    continue 'again;
                }
            }
        }
    }
}

/// Returns the `Content-Type` of a response.
pub(super) fn content_type_of(headers: &HeaderMap) -> Option<String> {
    header_text(headers, "content-type")
}

async fn to_dir(source: &Arc<ExportSource>, dir: &Path, concurrency: usize) -> Result<TransferSummary, CommandFailure> {
    std::fs::create_dir_all(dir).map_err(|error| CommandFailure::file("make", dir, &error))?;
    let root: Arc<Path> = Arc::from(dir);
    let keys = listing(source, Kind::Value).map(|listed| {
        let (source, root) = (Arc::clone(source), Arc::clone(&root));
        async move {
            let listed = listed?;
            let outcome = write_file(&source, &root, &listed).await.unwrap_or_else(TransferOutcome::Failed);
            Ok((encoded(listed.key.as_bytes()), outcome))
        }
    });
    collect("exporting", "exported", keys.buffer_unordered(concurrency)).await
}

/// Counts outcomes until the stream ends, the user interrupts, or the listing fails.
pub(super) async fn collect(
    doing: &'static str,
    done: &'static str,
    outcomes: impl Stream<Item = Result<(String, TransferOutcome), CommandFailure>>,
) -> Result<TransferSummary, CommandFailure> {
    let (mut summary, progress) = (TransferSummary::new(done), TransferProgress::new(doing));
    let mut outcomes = std::pin::pin!(outcomes);
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        let next = tokio::select! { biased;
            _ = &mut interrupt => { summary.stopped = Some("it was interrupted".to_owned()); None }
            next = outcomes.next() => next,
        };
        match next {
            None => break,
            Some(Ok((label, outcome))) => {
                if let Some(line) = summary.count(&label, &outcome) {
                    progress.print_notice(&line);
                }
                progress.advance(if let TransferOutcome::Done { bytes } = outcome { bytes } else { 0 });
            }
            // Nothing has been done yet, so the error is more useful than an empty summary.
            Some(Err(failure)) if summary.is_empty() => return Err(failure),
            Some(Err(failure)) => {
                summary.stopped = Some(format!("{}: {}", failure.title, failure.detail));
                break;
            }
        }
    }
    progress.finish();
    Ok(summary)
}

/// A temporary file next to its target. It is renamed into place once it is complete.
struct PartialFile {
    file: File,
    path: PathBuf,
    bytes: u64,
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // The file still exists only if it was never completed.
        let _ = std::fs::remove_file(&self.path);
    }
}

async fn write_file(source: &ExportSource, root: &Path, listed: &ListedKey) -> Result<TransferOutcome, CommandFailure> {
    let rest = listed.key.as_bytes().strip_prefix(&source.prefix[..]).unwrap_or_default();
    let relative = relative_path(rest).map_err(|error| CommandFailure::failed("the key is not a safe file path", error.to_string()))?;
    let target = root.join(&relative);
    let unwritable = |error: io::Error| CommandFailure::file("write", &target, &error);
    make_parents(root, &relative).map_err(unwritable)?;
    let start = || {
        let path = target.with_file_name(random_name(".isochrone"));
        let file = OpenOptions::new().write(true).create_new(true).open(&path).map_err(unwritable)?;
        Ok(PartialFile { file, path, bytes: 0 })
    };
    let write_chunk = |part: &mut PartialFile, chunk: &[u8]| {
        part.bytes += chunk.len() as u64;
        part.file.write_all(chunk).map_err(unwritable)
    };
    match fetch(source, Kind::Value, &listed.key, start, write_chunk).await? {
        None => Ok(TransferOutcome::Skipped { why: None }),
        Some((_, part)) => {
            std::fs::rename(&part.path, &target).map_err(unwritable)?;
            Ok(TransferOutcome::Done { bytes: part.bytes })
        }
    }
}

async fn to_lines(source: &Arc<ExportSource>, path: &Path, concurrency: usize) -> Result<TransferSummary, CommandFailure> {
    let (mut sink, namespace) = (line_sink(path)?, source.namespace.clone());
    let memory = Arc::new(Semaphore::new(MEMORY_BYTES));
    // Memory permits are acquired in listing order, so the next line to be written always has its permit.
    let all = stream::iter(Kind::ALL.map(|kind| listing(source, kind))).flatten();
    let shared = all.then(move |listed| {
        let memory = Arc::clone(&memory);
        async move {
            let listed = listed?;
            let share = u32::try_from(listed.bytes.min(MEMORY_BYTES as u64)).unwrap_or(0);
            Ok::<_, CommandFailure>((memory.acquire_many_owned(share).await.ok(), listed))
        }
    });
    let lines = shared.map(|next| {
        let source = Arc::clone(source);
        async move {
            let (permit, listed) = next?;
            let lines = lines_of(&source, &listed).await;
            Ok::<_, CommandFailure>((label(listed.kind, &listed.key), lines, permit))
        }
    });
    let outcomes = lines.buffered(concurrency).map(|next| {
        let (label, lines, _permit) = next?;
        Ok((label, write_lines(&mut sink, lines, &namespace, path)?))
    });
    let summary = collect("exporting", "exported", outcomes.boxed_local()).await?;
    sink.flush().map_err(|error| CommandFailure::file("write", path, &error))?;
    Ok(summary)
}

fn line_sink(path: &Path) -> Result<Box<dyn Write + Send>, CommandFailure> {
    if path == Path::new("-") {
        return Ok(Box::new(BufWriter::new(io::stdout())));
    }
    let file = File::create(path).map_err(|error| CommandFailure::file("write", path, &error))?;
    Ok(Box::new(BufWriter::with_capacity(1 << 20, file)))
}

/// Fetches the lines for one key. A deleted or empty key has none, and a register has one per concurrent value.
async fn lines_of(source: &ExportSource, listed: &ListedKey) -> Result<Vec<NdjsonEntry>, CommandFailure> {
    let write_chunk = |value: &mut Vec<u8>, chunk: &[u8]| {
        value.extend_from_slice(chunk);
        Ok(())
    };
    let Some((headers, value)) = fetch(source, listed.kind, &listed.key, || Ok(Vec::new()), write_chunk).await? else {
        return Ok(Vec::new());
    };
    let entry = |value: Vec<u8>, content_type, content_encoding| {
        let (kind, key, ttl) = (listed.kind, listed.key.clone(), listed.ttl);
        NdjsonEntry { kind, key, value: value.into(), content_type, content_encoding, ttl }
    };
    if listed.kind == Kind::Value {
        return Ok(vec![entry(value, content_type_of(&headers), header_text(&headers, "content-encoding"))]);
    }
    let updates = typed::updates(listed.kind, &value);
    let updates = updates.map_err(|error| CommandFailure::failed("invalid response from the daemon", error.to_string()))?;
    Ok(updates.into_iter().map(|body| entry(body, None, None)).collect())
}

fn write_lines(
    sink: &mut impl Write,
    lines: Result<Vec<NdjsonEntry>, CommandFailure>,
    namespace: &Namespace,
    path: &Path,
) -> Result<TransferOutcome, CommandFailure> {
    let entries = match lines {
        Ok(entries) if entries.is_empty() => return Ok(TransferOutcome::Skipped { why: None }),
        Ok(entries) => entries,
        Err(failure) => return Ok(TransferOutcome::Failed(failure)),
    };
    let mut bytes = 0;
    for entry in entries {
        let line = entry.format(namespace).map_err(io::Error::from).and_then(|mut line| {
            line.push(b'\n');
            sink.write_all(&line)
        });
        line.map_err(|error| CommandFailure::file("write", path, &error))?;
        bytes += entry.value.len() as u64;
    }
    Ok(TransferOutcome::Done { bytes })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next(link: &str, path: &str) -> Option<String> {
        let mut headers = HeaderMap::new();
        headers.insert("link", link.parse().expect("a header"));
        next_page(&headers, path)
    }

    #[test]
    fn the_next_page_is_found_however_the_link_is_written() {
        assert_eq!(next("</v1/kv/data?after=a>; rel=\"next\"", "/v1/kv/data").as_deref(), Some("/v1/kv/data?after=a"));
        assert_eq!(next("<?after=a>; rel=next", "/v1/kv/data?limit=1").as_deref(), Some("/v1/kv/data?after=a"));
        assert_eq!(next("<http://h:1/v1/kv/data?after=a>; rel=\"next\"", "/x").as_deref(), Some("/v1/kv/data?after=a"));
        assert_eq!(next("</a>; rel=\"prev\", </b>; rel=\"next\"", "/x").as_deref(), Some("/b"));
        assert_eq!(next("</a>; rel=\"prev\"", "/x"), None);
        assert_eq!(next("nonsense", "/x"), None);
    }

    #[test]
    fn listed_keys_are_text_or_base64() {
        assert_eq!(
            listed(Kind::Value, br#"{"key":"a/b","etag":"\"1\"","bytes":3,"expires_in_ms":5}"#).expect("a line").ttl,
            Some(Duration::from_millis(5))
        );
        assert_eq!(listed(Kind::Value, br#"{"key_base64":"/w==","bytes":3}"#).expect("a line").key.as_bytes(), b"\xff");
        assert!(listed(Kind::Value, br#"{"bytes":3}"#).is_err());
        assert!(listed(Kind::Value, b"[]").is_err());
    }
}
