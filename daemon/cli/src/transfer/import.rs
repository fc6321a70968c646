//! `isochrone import`.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufRead, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::Method;
use isochrone_ident::{InvalidName, Key, Kind, Namespace};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::super::address::{KeyAddress, os_string};
use super::super::args::{ImportArgs, OutputFormat};
use super::super::client::{ApiRequest, DaemonClient, RequestPayload, RetryPatience};
use super::super::content_type;
use super::super::failure::{CommandFailure, ExitReason};
use super::super::keys::{kv_path, random_name, ttl_text};
use super::super::state_dir;
use super::foreign::{self, ForeignKeys};
use super::journal::{ContentStamp, ImportJournal, JournalHeader};
use super::line::NdjsonEntry;
use super::progress::TransferProgress;
use super::restore::{TargetState, WrittenRegisters, restore};
use super::source::lines_of;
use super::walk::{DirectoryWalk, FoundFile, WalkEntry};
use super::{MEMORY_BYTES, TransferOutcome, TransferSummary, header_text, label};

/// Files up to this size are read into memory. Larger ones are streamed.
const BUFFERED_FILE_BYTES_MAX: u64 = 256 << 10;
/// The longest line of an NDJSON file.
const LINE_BYTES_MAX: u64 = 96 << 20;
/// How many of a journal's keys are looked up in the cluster before the journal is trusted.
const JOURNAL_SAMPLE_KEYS: usize = 8;
/// How long requests in flight may continue after an interrupt.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

const BAD_LINE: &str = "the line cannot be imported";

/// One key to write.
struct ImportItem {
    key: Key,
    stamp: ContentStamp,
    value: ImportValue,
    /// Its share of the memory budget for buffered values.
    permit: Option<OwnedSemaphorePermit>,
}

enum ImportValue {
    File(PathBuf),
    Line(NdjsonEntry),
}

impl ImportItem {
    fn label(&self) -> String {
        let kind = if let ImportValue::Line(entry) = &self.value { entry.kind } else { Kind::Value };
        label(kind, &self.key)
    }
}

/// An item from the source: a key to write, or the label and outcome of an input that is skipped or invalid.
type SourceItem = Result<ImportItem, Box<(String, TransferOutcome)>>;

/// The result of one write.
struct WrittenItem {
    label: String,
    stamp: ContentStamp,
    result: Result<Option<String>, CommandFailure>,
}

/// The state that all requests of an import share.
struct ImportRun {
    client: DaemonClient,
    namespace: Namespace,
    ttl: Option<Duration>,
    name: String,
    written_registers: WrittenRegisters,
}

/// `isochrone import`.
///
/// # Errors
/// Fails if the source or the journal cannot be used. Exits with 7 if some files failed or the run was stopped.
pub(crate) async fn import(args: &ImportArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let concurrency = usize::from(args.concurrency);
    let client = DaemonClient::new(&args.data.url, &args.data.access, RetryPatience::of(args.attempts), concurrency)?;
    let is_resumed = args.resume || args.state.is_some();
    let mut journal = open_journal(args, is_resumed)?;
    let progress = Arc::new(TransferProgress::new("importing"));
    if is_resumed && is_journal_stale(&client, &args.namespace, &journal).await {
        progress.print_notice("the cluster has none of the keys sampled from the journal, so everything is imported again");
        journal = open_journal(args, false)?;
    } else if is_resumed {
        progress.print_notice(&format!("{} keys are in the journal {}", journal.len(), journal.path().display()));
    }
    let stop = Arc::new(AtomicBool::new(false));
    let input = spawn_reader(args, &stop, &progress)?;
    let run = Arc::new(ImportRun {
        client,
        namespace: args.namespace.clone(),
        ttl: args.ttl,
        name: random_name("import"),
        written_registers: WrittenRegisters::default(),
    });
    let summary = write_items(&run, input, concurrency, &mut journal, &progress, &stop).await?;
    progress.finish();
    let has_bad_lines = summary.listed_failures.iter().any(|failed| failed["title"] == BAD_LINE);
    let first = if has_bad_lines { "Fix the lines listed above, then run" } else { "Run" };
    summary.finish(format, false, &format!("{first} it again with --resume: keys that are already imported are skipped."))
}

/// Whether the cluster lacks all of a sample of the journal's keys. If so, the cluster has been recreated or everything has been deleted.
async fn is_journal_stale(client: &DaemonClient, namespace: &Namespace, journal: &ImportJournal) -> bool {
    let (mut looked, mut absent) = (0, 0);
    for key in journal.values().take(JOURNAL_SAMPLE_KEYS) {
        let response = client.send(&ApiRequest::new(Method::HEAD, format!("/v1/kv/{namespace}/{key}"))).await;
        looked += 1;
        absent += usize::from(response.is_err_and(|failure| failure.exit == ExitReason::Absent));
    }
    looked > 0 && absent == looked
}

fn open_journal(args: &ImportArgs, is_resumed: bool) -> Result<ImportJournal, CommandFailure> {
    let source = args.foreign.name()?;
    let source = source
        .as_ref()
        .or(args.dir.as_ref())
        .or(args.ndjson.as_ref())
        .map(|path| std::fs::canonicalize(path).unwrap_or_else(|_| path.clone()));
    let source = source.unwrap_or_default().to_string_lossy().into_owned();
    let header = JournalHeader::new(source, args.namespace.to_string(), args.prefix.clone(), args.data.url.clone());
    let path = args.state.clone().map_or_else(|| state_dir().map(|dir| header.default_path(&dir)), Ok)?;
    ImportJournal::open(&path, &header, is_resumed)
}

/// Starts a thread that reads the source slightly ahead of the requests.
fn spawn_reader(
    args: &ImportArgs,
    stop: &Arc<AtomicBool>,
    progress: &Arc<TransferProgress>,
) -> Result<mpsc::Receiver<SourceItem>, CommandFailure> {
    let (sender, input) = mpsc::channel(usize::from(args.concurrency) * 2);
    let (prefix, stop) = (args.prefix.clone().into_bytes(), Arc::clone(stop));
    if let Some(dir) = &args.dir {
        let unusable = |error| CommandFailure::file("import", dir, &error);
        if progress.is_shown() {
            let (walk, progress) = (DirectoryWalk::new(dir).map_err(unusable)?, Arc::clone(progress));
            std::thread::spawn(move || progress.set_total(walk.filter(|entry| matches!(entry, WalkEntry::File(_))).count() as u64));
        }
        let walk = DirectoryWalk::new(dir).map_err(unusable)?;
        std::thread::spawn(move || read_files(walk, &prefix, &stop, &sender));
    } else if let Some(path) = &args.ndjson {
        let source = lines_of(path)?;
        let handle = tokio::runtime::Handle::current();
        std::thread::spawn(move || read_lines(source, &prefix, &stop, &sender, &handle));
    } else if let Some(keys) = foreign::keys_of(args)? {
        let handle = tokio::runtime::Handle::current();
        std::thread::spawn(move || read_foreign(keys, &prefix, &stop, &sender, &handle));
    }
    Ok(input)
}

fn read_files(walk: DirectoryWalk, prefix: &[u8], stop: &AtomicBool, sender: &mpsc::Sender<SourceItem>) {
    for entry in walk {
        let input = match entry {
            WalkEntry::File(file) => file_item(file, prefix),
            WalkEntry::Skipped { path, why } => Err(Box::new((path.display().to_string(), TransferOutcome::Skipped { why: Some(why) }))),
        };
        if stop.load(Ordering::Relaxed) || sender.blocking_send(input).is_err() {
            return;
        }
    }
}

fn file_item(file: FoundFile, prefix: &[u8]) -> SourceItem {
    let key = key_of(prefix, &file.relative).map_err(|error| {
        let failure = CommandFailure::failed("its path is not a valid key", error.to_string());
        Box::new((file.path.display().to_string(), TransferOutcome::Failed(failure)))
    })?;
    Ok(ImportItem {
        key,
        stamp: ContentStamp { bytes: file.bytes, mark: file.modified_ns },
        value: ImportValue::File(file.path),
        permit: None,
    })
}

fn key_of(prefix: &[u8], rest: &[u8]) -> Result<Key, InvalidName> {
    Key::new([prefix, rest].concat())
}

fn read_lines(
    mut source: Box<dyn BufRead + Send>,
    prefix: &[u8],
    stop: &AtomicBool,
    sender: &mpsc::Sender<SourceItem>,
    handle: &tokio::runtime::Handle,
) {
    let memory = Arc::new(Semaphore::new(MEMORY_BYTES));
    let mut line = Vec::new();
    for number in 1_u64.. {
        line.clear();
        let read = source.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line);
        let (input, is_last) = match read {
            Ok(0) => return,
            Ok(_) if isochrone_text::is_blank(&line) => continue,
            Ok(count) if count as u64 == LINE_BYTES_MAX => (Err(bad_line(number, "longer than 96 MiB; the rest is not read")), true),
            Ok(_) => (line_item(&line, prefix, number), false),
            Err(error) => (Err(bad_line(number, &error.to_string())), true),
        };
        let input = input.map(|item| ImportItem { permit: handle.block_on(reserve_memory(&memory, item.stamp.bytes)), ..item });
        if stop.load(Ordering::Relaxed) || sender.blocking_send(input).is_err() || is_last {
            return;
        }
    }
}

fn read_foreign(keys: ForeignKeys, prefix: &[u8], stop: &AtomicBool, sender: &mpsc::Sender<SourceItem>, handle: &tokio::runtime::Handle) {
    let memory = Arc::new(Semaphore::new(MEMORY_BYTES));
    for found in keys {
        let input = found.and_then(|entry| {
            let key = entry.key.clone();
            let item = entry_item(entry, prefix).map_err(|error| foreign::refused(key.as_bytes(), &error.to_string()))?;
            Ok(ImportItem { permit: handle.block_on(reserve_memory(&memory, item.stamp.bytes)), ..item })
        });
        if stop.load(Ordering::Relaxed) || sender.blocking_send(input).is_err() {
            return;
        }
    }
}

async fn reserve_memory(memory: &Arc<Semaphore>, bytes: u64) -> Option<OwnedSemaphorePermit> {
    let share = u32::try_from(bytes).unwrap_or(u32::MAX).min(u32::try_from(MEMORY_BYTES).unwrap_or(u32::MAX));
    Arc::clone(memory).acquire_many_owned(share).await.ok()
}

fn bad_line(number: u64, why: &str) -> Box<(String, TransferOutcome)> {
    Box::new((format!("line {number}"), TransferOutcome::Failed(CommandFailure::failed(BAD_LINE, why))))
}

fn line_item(line: &[u8], prefix: &[u8], number: u64) -> SourceItem {
    let entry = NdjsonEntry::parse(line).map_err(|error| bad_line(number, &error.to_string()))?;
    entry_item(entry, prefix).map_err(|error| bad_line(number, &error.to_string()))
}

fn entry_item(entry: NdjsonEntry, prefix: &[u8]) -> Result<ImportItem, InvalidName> {
    let key = key_of(prefix, entry.key.as_bytes())?;
    let stamp = ContentStamp { bytes: entry.value.len() as u64, mark: xxh3_64(&entry.value) };
    Ok(ImportItem { key, stamp, value: ImportValue::Line(entry), permit: None })
}

/// Writes the items from the source, at most `concurrency` at a time, and records the results.
async fn write_items(
    run: &Arc<ImportRun>,
    mut input: mpsc::Receiver<SourceItem>,
    concurrency: usize,
    journal: &mut ImportJournal,
    progress: &TransferProgress,
    stop: &AtomicBool,
) -> Result<TransferSummary, CommandFailure> {
    let summary = TransferSummary::new("imported");
    let mut tracker =
        ImportTracker { summary, journal, progress, in_flight: HashSet::new(), fatal_failures: 0, fatal_failures_max: concurrency };
    let (mut next, mut number) = (None, 0);
    let mut in_flight = JoinSet::new();
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    let mut is_source_open = true;
    while tracker.summary.stopped.is_none() && (is_source_open || next.is_some() || !in_flight.is_empty()) {
        if let Some(item) = next.take_if(|item: &mut ImportItem| tracker.try_begin(item)) {
            number += 1;
            in_flight.spawn(write(Arc::clone(run), item, number));
        }
        tokio::select! { biased;
            _ = &mut interrupt => tracker.summary.stopped = Some("it was interrupted".to_owned()),
            Some(done) = in_flight.join_next() => tracker.written(done)?,
            received = input.recv(), if is_source_open && next.is_none() && in_flight.len() < concurrency => match received {
                None => is_source_open = false,
                Some(Err(left)) => tracker.count(&left.0, &left.1),
                Some(Ok(item)) => next = tracker.skip_if_journaled(item),
            },
        }
    }
    stop.store(true, Ordering::Relaxed);
    drop(input);
    tracker.drain(in_flight).await?;
    Ok(tracker.summary)
}

/// Records the results of an import in the journal, the progress bar and the summary.
struct ImportTracker<'a> {
    summary: TransferSummary,
    journal: &'a mut ImportJournal,
    progress: &'a TransferProgress,
    /// The keys that are being written.
    in_flight: HashSet<String>,
    /// The number of consecutive requests that failed with an error that would affect every request.
    fatal_failures: usize,
    /// The import stops when `fatal_failures` reaches this number.
    fatal_failures_max: usize,
}

impl ImportTracker<'_> {
    fn skip_if_journaled(&mut self, item: ImportItem) -> Option<ImportItem> {
        if self.journal.contains(&item.label(), item.stamp) {
            self.count("", &TransferOutcome::Skipped { why: None });
            return None;
        }
        Some(item)
    }

    /// Marks a key as in flight, or returns `false` if it already is. A key that appears twice in a file is written twice in sequence, so
    /// the last line wins.
    fn try_begin(&mut self, item: &ImportItem) -> bool {
        let label = item.label();
        self.journal.begin(&label);
        self.in_flight.insert(label)
    }

    fn count(&mut self, label: &str, outcome: &TransferOutcome) {
        if let Some(line) = self.summary.count(label, outcome) {
            self.progress.print_notice(&line);
        }
        self.progress.advance(if let TransferOutcome::Done { bytes } = outcome { *bytes } else { 0 });
    }

    fn written(&mut self, done: Result<WrittenItem, JoinError>) -> Result<(), CommandFailure> {
        let WrittenItem { label, stamp, result } =
            done.map_err(|error| CommandFailure::failed("a request task failed", error.to_string()))?;
        self.in_flight.remove(&label);
        match result {
            Ok(etag) => {
                self.fatal_failures = 0;
                self.journal.record(&label, stamp, etag)?;
                // Flushing is cheap compared with a request, and a killed run then loses only the writes in flight.
                self.journal.flush()?;
                self.count(&label, &TransferOutcome::Done { bytes: stamp.bytes });
            }
            Err(failure) => {
                self.fatal_failures = if is_fatal(&failure) { self.fatal_failures + 1 } else { 0 };
                if self.fatal_failures >= self.fatal_failures_max {
                    self.summary.stopped.get_or_insert(format!("{}: {}", failure.title, failure.detail));
                }
                self.count(&label, &TransferOutcome::Failed(failure));
            }
        }
        Ok(())
    }

    /// Waits up to `DRAIN_TIMEOUT` for the requests in flight. Those that have not finished by then count as failed.
    async fn drain(&mut self, mut in_flight: JoinSet<WrittenItem>) -> Result<(), CommandFailure> {
        let end = Instant::now() + DRAIN_TIMEOUT;
        while let Ok(Some(done)) = tokio::time::timeout_at(end, in_flight.join_next()).await {
            self.written(done)?;
        }
        for _ in 0..in_flight.len() {
            self.count("a request", &TransferOutcome::Failed(CommandFailure::failed("cancelled", "the run was stopped")));
        }
        self.journal.flush()
    }
}

/// Whether every write would fail the same way: unreachable daemon, missing permission, unknown namespace or full storage.
fn is_fatal(failure: &CommandFailure) -> bool {
    let status = failure.problem.as_ref().and_then(|problem| problem["status"].as_u64());
    failure.exit == ExitReason::Unreachable || matches!(status, Some(401 | 403 | 404 | 507))
}

async fn write(run: Arc<ImportRun>, item: ImportItem, number: u64) -> WrittenItem {
    let label = item.label();
    let result = put(&run, &item, number).await;
    drop(item.permit);
    WrittenItem { label, stamp: item.stamp, result }
}

/// Writes one key, and returns its `ETag`. All attempts use the same idempotency key.
async fn put(run: &ImportRun, item: &ImportItem, number: u64) -> Result<Option<String>, CommandFailure> {
    let address = KeyAddress { namespace: run.namespace.clone(), key: item.key.clone() };
    let ttl = if let ImportValue::Line(entry) = &item.value { entry.ttl } else { None };
    let query = ttl.or(run.ttl).map(|ttl| format!("?ttl={}", ttl_text(ttl))).unwrap_or_default();
    let name = format!("{}-{number}", run.name);
    if let ImportValue::Line(NdjsonEntry { kind, value, .. }) = &item.value
        && *kind != Kind::Value
    {
        return restore(
            &run.client,
            &run.written_registers,
            &TargetState { kind: *kind, address, body: value, query: &query, name: &name },
        )
        .await;
    }
    let (payload, kind) = load(item)?;
    let request = ApiRequest::new(Method::PUT, format!("{}{query}", kv_path(&address)?));
    let request = match &item.value {
        ImportValue::Line(NdjsonEntry { content_encoding: Some(coding), .. }) => request.header("content-encoding", coding)?,
        _ => request,
    };
    let request = request.header("content-type", &kind)?.header("idempotency-key", &name)?.payload(payload);
    let (headers, _) = run.client.fetch_body(&request).await?;
    Ok(header_text(&headers, "etag"))
}

/// Returns an item's payload and content type.
fn load(item: &ImportItem) -> Result<(RequestPayload, String), CommandFailure> {
    match &item.value {
        ImportValue::File(path) => load_file(path, item.stamp.bytes).map_err(|error| CommandFailure::file("read", path, &error)),
        ImportValue::Line(entry) => {
            let name = os_string(item.key.as_bytes());
            let kind = entry.content_type.clone().unwrap_or_else(|| content_type::of_bytes(Path::new(&name), &entry.value));
            Ok((RequestPayload::Bytes(entry.value.clone()), kind))
        }
    }
}

fn load_file(path: &Path, bytes: u64) -> io::Result<(RequestPayload, String)> {
    if bytes <= BUFFERED_FILE_BYTES_MAX {
        let mut value = Vec::with_capacity(usize::try_from(bytes).unwrap_or(0));
        File::open(path)?.take(BUFFERED_FILE_BYTES_MAX + 1).read_to_end(&mut value)?;
        if value.len() as u64 <= BUFFERED_FILE_BYTES_MAX {
            let kind = content_type::of_bytes(path, &value);
            return Ok((RequestPayload::Bytes(Bytes::from(value)), kind));
        }
    }
    Ok((RequestPayload::File(path.to_owned()), content_type::of_file(path)?))
}
