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
use super::journal::{ContentStamp, ImportJournal, JournalHead};
use super::line::NdjsonEntry;
use super::progress::TransferProgress;
use super::restore::{BegunRegisters, WantedState, restore};
use super::source::lines_of;
use super::walk::{DirectoryWalk, FoundFile, WalkEntry};
use super::{MEMORY_BYTES, TransferOutcome, TransferSummary, label, text_of};

/// Files up to this size are read at once, larger ones as they are sent.
const WHOLE_BYTES_MAX: u64 = 256 << 10;
/// The longest line of an NDJSON file.
const LINE_BYTES_MAX: u64 = 96 << 20;
/// So many keys of a journal are looked up before it is believed.
const LOOKED_UP: usize = 8;
/// After an interrupt, what is under way gets so long.
const DRAIN: Duration = Duration::from_secs(5);

const BAD_LINE: &str = "the line cannot be imported";

/// One key to write.
struct ImportItem {
    key: Key,
    stamp: ContentStamp,
    value: ImportValue,
    /// Its share of the memory that lines may take.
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

/// What the source gives: a key to write, or something that cannot be one.
type FedItem = Result<ImportItem, Box<(String, TransferOutcome)>>;

/// What one request ended as.
struct WrittenItem {
    label: String,
    stamp: ContentStamp,
    result: Result<Option<String>, CommandFailure>,
}

/// What every request of a run shares.
struct ImportRun {
    client: DaemonClient,
    namespace: Namespace,
    ttl: Option<Duration>,
    name: String,
    begun: BegunRegisters,
}

/// Imports.
///
/// # Errors
/// When source or journal cannot be used; exit code 7 when some files failed or the run was stopped.
pub(crate) async fn import(args: &ImportArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let concurrency = usize::from(args.concurrency);
    let client = DaemonClient::new(&args.data.url, &args.data.access, RetryPatience::of(args.attempts), concurrency)?;
    let is_resumed = args.resume || args.state.is_some();
    let mut journal = open_journal(args, is_resumed)?;
    let progress = Arc::new(TransferProgress::new("importing"));
    if is_resumed && is_of_former_cluster(&client, &args.namespace, &journal).await {
        progress.tell("nothing is there of what the journal says was written, so all of it is imported anew");
        journal = open_journal(args, false)?;
    } else if is_resumed {
        progress.tell(&format!("{} keys are in the journal {}", journal.len(), journal.path().display()));
    }
    let stop = Arc::new(AtomicBool::new(false));
    let fed = feed(args, &stop, &progress)?;
    let run = Arc::new(ImportRun {
        client,
        namespace: args.namespace.clone(),
        ttl: args.ttl,
        name: random_name("import"),
        begun: BegunRegisters::default(),
    });
    let summary = pump(&run, fed, concurrency, &mut journal, &progress, &stop).await?;
    progress.finish();
    let has_bad_lines = summary.named.iter().any(|failed| failed["title"] == BAD_LINE);
    let first = if has_bad_lines { "Mend the lines that are named above, then run" } else { "Run" };
    summary.finish(format, false, &format!("{first} it again with --resume: what is done is skipped."))
}

/// Whether the daemon has none of some keys that earlier runs have written: then the cluster was set up anew since, or everything was deleted.
async fn is_of_former_cluster(client: &DaemonClient, namespace: &Namespace, journal: &ImportJournal) -> bool {
    let (mut looked, mut absent) = (0, 0);
    for key in journal.values().take(LOOKED_UP) {
        let answer = client.send(&ApiRequest::new(Method::HEAD, format!("/v1/kv/{namespace}/{key}"))).await;
        looked += 1;
        absent += usize::from(answer.is_err_and(|failure| failure.exit == ExitReason::Absent));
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
    let head = JournalHead::new(source, args.namespace.to_string(), args.prefix.clone(), args.data.url.clone());
    let path = args.state.clone().map_or_else(|| state_dir().map(|dir| head.default_path(&dir)), Ok)?;
    ImportJournal::open(&path, &head, is_resumed)
}

/// Starts reading the source on a thread of its own, a little ahead of the requests.
fn feed(args: &ImportArgs, stop: &Arc<AtomicBool>, progress: &Arc<TransferProgress>) -> Result<mpsc::Receiver<FedItem>, CommandFailure> {
    let (sender, fed) = mpsc::channel(usize::from(args.concurrency) * 2);
    let (prefix, stop) = (args.prefix.clone().into_bytes(), Arc::clone(stop));
    if let Some(dir) = &args.dir {
        let unusable = |error| CommandFailure::file("import", dir, &error);
        if progress.is_shown() {
            let (walk, progress) = (DirectoryWalk::new(dir).map_err(unusable)?, Arc::clone(progress));
            std::thread::spawn(move || progress.set_total(walk.filter(|met| matches!(met, WalkEntry::File(_))).count() as u64));
        }
        let walk = DirectoryWalk::new(dir).map_err(unusable)?;
        std::thread::spawn(move || feed_files(walk, &prefix, &stop, &sender));
    } else if let Some(path) = &args.ndjson {
        let source = lines_of(path)?;
        let handle = tokio::runtime::Handle::current();
        std::thread::spawn(move || feed_lines(source, &prefix, &stop, &sender, &handle));
    } else if let Some(keys) = foreign::keys_of(args)? {
        let handle = tokio::runtime::Handle::current();
        std::thread::spawn(move || feed_foreign(keys, &prefix, &stop, &sender, &handle));
    }
    Ok(fed)
}

fn feed_files(walk: DirectoryWalk, prefix: &[u8], stop: &AtomicBool, sender: &mpsc::Sender<FedItem>) {
    for met in walk {
        let fed = match met {
            WalkEntry::File(file) => file_item(file, prefix),
            WalkEntry::Skipped { path, why } => Err(Box::new((path.display().to_string(), TransferOutcome::Skipped { why: Some(why) }))),
        };
        if stop.load(Ordering::Relaxed) || sender.blocking_send(fed).is_err() {
            return;
        }
    }
}

fn file_item(file: FoundFile, prefix: &[u8]) -> FedItem {
    let key = key_of(prefix, &file.relative).map_err(|error| {
        let failure = CommandFailure::failed("its path is no key", error.to_string());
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

fn feed_lines(
    mut source: Box<dyn BufRead + Send>,
    prefix: &[u8],
    stop: &AtomicBool,
    sender: &mpsc::Sender<FedItem>,
    handle: &tokio::runtime::Handle,
) {
    let memory = Arc::new(Semaphore::new(MEMORY_BYTES));
    let mut line = Vec::new();
    for number in 1_u64.. {
        line.clear();
        let read = source.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line);
        let (fed, is_last) = match read {
            Ok(0) => return,
            Ok(_) if isochrone_text::is_blank(&line) => continue,
            Ok(count) if count as u64 == LINE_BYTES_MAX => (Err(bad_line(number, "longer than 96 MiB; the rest is not read")), true),
            Ok(_) => (line_item(&line, prefix, number), false),
            Err(error) => (Err(bad_line(number, &error.to_string())), true),
        };
        let fed = fed.map(|item| ImportItem { permit: handle.block_on(share_of(&memory, item.stamp.bytes)), ..item });
        if stop.load(Ordering::Relaxed) || sender.blocking_send(fed).is_err() || is_last {
            return;
        }
    }
}

fn feed_foreign(keys: ForeignKeys, prefix: &[u8], stop: &AtomicBool, sender: &mpsc::Sender<FedItem>, handle: &tokio::runtime::Handle) {
    let memory = Arc::new(Semaphore::new(MEMORY_BYTES));
    for found in keys {
        let fed = found.and_then(|entry| {
            let key = entry.key.clone();
            let item = entry_item(entry, prefix).map_err(|error| foreign::refused(key.as_bytes(), &error.to_string()))?;
            Ok(ImportItem { permit: handle.block_on(share_of(&memory, item.stamp.bytes)), ..item })
        });
        if stop.load(Ordering::Relaxed) || sender.blocking_send(fed).is_err() {
            return;
        }
    }
}

async fn share_of(memory: &Arc<Semaphore>, bytes: u64) -> Option<OwnedSemaphorePermit> {
    let share = u32::try_from(bytes).unwrap_or(u32::MAX).min(u32::try_from(MEMORY_BYTES).unwrap_or(u32::MAX));
    Arc::clone(memory).acquire_many_owned(share).await.ok()
}

fn bad_line(number: u64, why: &str) -> Box<(String, TransferOutcome)> {
    Box::new((format!("line {number}"), TransferOutcome::Failed(CommandFailure::failed(BAD_LINE, why))))
}

fn line_item(line: &[u8], prefix: &[u8], number: u64) -> FedItem {
    let entry = NdjsonEntry::parse(line).map_err(|error| bad_line(number, &error.to_string()))?;
    entry_item(entry, prefix).map_err(|error| bad_line(number, &error.to_string()))
}

fn entry_item(entry: NdjsonEntry, prefix: &[u8]) -> Result<ImportItem, InvalidName> {
    let key = key_of(prefix, entry.key.as_bytes())?;
    let stamp = ContentStamp { bytes: entry.value.len() as u64, mark: xxh3_64(&entry.value) };
    Ok(ImportItem { key, stamp, value: ImportValue::Line(entry), permit: None })
}

/// Sends what is fed, at most `concurrency` at a time, and keeps the books.
async fn pump(
    run: &Arc<ImportRun>,
    mut fed: mpsc::Receiver<FedItem>,
    concurrency: usize,
    journal: &mut ImportJournal,
    progress: &TransferProgress,
    stop: &AtomicBool,
) -> Result<TransferSummary, CommandFailure> {
    let summary = TransferSummary::new("imported");
    let mut books = ImportBooks { summary, journal, progress, under_way: HashSet::new(), hopeless: 0, hopeless_max: concurrency };
    let (mut next, mut number) = (None, 0);
    let mut under_way = JoinSet::new();
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    let mut is_fed = true;
    while books.summary.stopped.is_none() && (is_fed || next.is_some() || !under_way.is_empty()) {
        if let Some(item) = next.take_if(|item: &mut ImportItem| books.may_begin(item)) {
            number += 1;
            under_way.spawn(write(Arc::clone(run), item, number));
        }
        tokio::select! { biased;
            _ = &mut interrupt => books.summary.stopped = Some("it was interrupted".to_owned()),
            Some(done) = under_way.join_next() => books.written(done)?,
            come = fed.recv(), if is_fed && next.is_none() && under_way.len() < concurrency => match come {
                None => is_fed = false,
                Some(Err(left)) => books.count(&left.0, &left.1),
                Some(Ok(item)) => next = books.unless_done(item),
            },
        }
    }
    stop.store(true, Ordering::Relaxed);
    drop(fed);
    books.drain(under_way).await?;
    Ok(books.summary)
}

/// What is written down about a run: journal, progress, summary.
struct ImportBooks<'a> {
    summary: TransferSummary,
    journal: &'a mut ImportJournal,
    progress: &'a TransferProgress,
    /// The keys that are being written.
    under_way: HashSet<String>,
    /// How many requests in a row failed for a reason that all others will meet too.
    hopeless: usize,
    /// So many of them end the run.
    hopeless_max: usize,
}

impl ImportBooks<'_> {
    fn unless_done(&mut self, item: ImportItem) -> Option<ImportItem> {
        if self.journal.has(&item.label(), item.stamp) {
            self.count("", &TransferOutcome::Skipped { why: None });
            return None;
        }
        Some(item)
    }

    /// A key that stands twice in a file is written twice, one after the other, so that the last line counts.
    fn may_begin(&mut self, item: &ImportItem) -> bool {
        let label = item.label();
        self.journal.begin(&label);
        self.under_way.insert(label)
    }

    fn count(&mut self, label: &str, outcome: &TransferOutcome) {
        if let Some(line) = self.summary.count(label, outcome) {
            self.progress.tell(&line);
        }
        self.progress.advance(if let TransferOutcome::Done { bytes } = outcome { *bytes } else { 0 });
    }

    fn written(&mut self, done: Result<WrittenItem, JoinError>) -> Result<(), CommandFailure> {
        let WrittenItem { label, stamp, result } =
            done.map_err(|error| CommandFailure::failed("a request's task ended early", error.to_string()))?;
        self.under_way.remove(&label);
        match result {
            Ok(etag) => {
                self.hopeless = 0;
                self.journal.note(&label, stamp, etag)?;
                // Cheap beside a request, and a run that is killed loses no more than what is under way.
                self.journal.flush()?;
                self.count(&label, &TransferOutcome::Done { bytes: stamp.bytes });
            }
            Err(failure) => {
                self.hopeless = if is_hopeless(&failure) { self.hopeless + 1 } else { 0 };
                if self.hopeless >= self.hopeless_max {
                    self.summary.stopped.get_or_insert(format!("{}: {}", failure.title, failure.detail));
                }
                self.count(&label, &TransferOutcome::Failed(failure));
            }
        }
        Ok(())
    }

    /// Waits a little for what is under way; what then still is counts as failed.
    async fn drain(&mut self, mut under_way: JoinSet<WrittenItem>) -> Result<(), CommandFailure> {
        let end = Instant::now() + DRAIN;
        while let Ok(Some(done)) = tokio::time::timeout_at(end, under_way.join_next()).await {
            self.written(done)?;
        }
        for _ in 0..under_way.len() {
            self.count("a request", &TransferOutcome::Failed(CommandFailure::failed("cut off", "the run was stopped")));
        }
        self.journal.flush()
    }
}

/// No daemon, no right, no such namespace, no room: what one write meets, the next one will.
fn is_hopeless(failure: &CommandFailure) -> bool {
    let status = failure.problem.as_ref().and_then(|problem| problem["status"].as_u64());
    failure.exit == ExitReason::Unreachable || matches!(status, Some(401 | 403 | 404 | 507))
}

async fn write(run: Arc<ImportRun>, item: ImportItem, number: u64) -> WrittenItem {
    let label = item.label();
    let result = put(&run, &item, number).await;
    drop(item.permit);
    WrittenItem { label, stamp: item.stamp, result }
}

/// Writes one key, and gives its `ETag`. The name makes every attempt the same write.
async fn put(run: &ImportRun, item: &ImportItem, number: u64) -> Result<Option<String>, CommandFailure> {
    let address = KeyAddress { namespace: run.namespace.clone(), key: item.key.clone() };
    let ttl = if let ImportValue::Line(entry) = &item.value { entry.ttl } else { None };
    let query = ttl.or(run.ttl).map(|ttl| format!("?ttl={}", ttl_text(ttl))).unwrap_or_default();
    let name = format!("{}-{number}", run.name);
    if let ImportValue::Line(NdjsonEntry { kind, value, .. }) = &item.value
        && *kind != Kind::Value
    {
        return restore(&run.client, &run.begun, &WantedState { kind: *kind, address, body: value, query: &query, name: &name }).await;
    }
    let (payload, kind) = load(item)?;
    let ask = ApiRequest::new(Method::PUT, format!("{}{query}", kv_path(&address)?));
    let ask = match &item.value {
        ImportValue::Line(NdjsonEntry { content_encoding: Some(coding), .. }) => ask.header("content-encoding", coding)?,
        _ => ask,
    };
    let ask = ask.header("content-type", &kind)?.header("idempotency-key", &name)?.payload(payload);
    let (headers, _) = run.client.document(&ask).await?;
    Ok(text_of(&headers, "etag"))
}

/// A value, and its content type.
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
    if bytes <= WHOLE_BYTES_MAX {
        let mut value = Vec::with_capacity(usize::try_from(bytes).unwrap_or(0));
        File::open(path)?.take(WHOLE_BYTES_MAX + 1).read_to_end(&mut value)?;
        if value.len() as u64 <= WHOLE_BYTES_MAX {
            let kind = content_type::of_bytes(path, &value);
            return Ok((RequestPayload::Bytes(Bytes::from(value)), kind));
        }
    }
    Ok((RequestPayload::File(path.to_owned()), content_type::of_file(path)?))
}
