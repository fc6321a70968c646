//! `isochrone sync`: mirrors keys to files, and runs a command when they change.
//!
//! ```text
//!   open a watch ──> read all keys ──> stage ──settle──> rename into place ──> command
//!        ^   └─────── its events ────────^
//!        └── a gap, or --recheck
//! ```
//!
//! The watch is opened before the keys are read, so that no change is missed in between. The cluster id is checked before and after both.

mod args;
mod folder;
mod source;

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt;
use http::Method;
use isochrone_ident::Kind;
use serde::Deserialize;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until, timeout};

pub(crate) use args::SyncArgs;
use folder::{SyncFolder, SyncTally};
use source::{ClusterRelation, SourceCluster};

use super::export::{ExportSource, fetch, listing};
use super::line::one_of;
use crate::address::url_query;
use crate::args::OutputFormat;
use crate::client::{ApiRequest, DaemonClient, RetryPatience};
use crate::failure::{CommandFailure, ExitReason};
use crate::output::{print_notice, show};
use crate::watch::{EventParser, ServerEvent, is_retryable_watch_failure};

/// The initial backoff between connection attempts. It doubles up to `--retry` while no daemon responds.
const BACKOFF_MIN: Duration = Duration::from_millis(100);

/// The data of a watch event.
#[derive(Deserialize)]
struct ChangedKey {
    key: Option<String>,
    key_base64: Option<String>,
    text: Option<String>,
    base64: Option<String>,
}

struct SyncRun<'a> {
    args: &'a SyncArgs,
    format: OutputFormat,
    folder: SyncFolder,
    /// The watch cursor up to which changes are staged. `None` means that all keys have to be read.
    cursor: Option<String>,
    /// When all keys were last read.
    read_at: Option<Instant>,
    /// When to commit the staged changes and run the command, if it is pending.
    due: Option<Instant>,
    /// The number of consecutive failed attempts to follow a daemon.
    failures: usize,
}

/// Keeps the directory in sync until SIGTERM or SIGINT.
///
/// # Errors
/// Fails if no daemon responds at startup, a daemon rejects the request, or the directory cannot be written. With `--once`, also fails if a
/// file or the command fails.
pub(crate) async fn sync(args: &SyncArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let folder = SyncFolder::open(&args.into, format!("{}/{}", args.namespace, args.prefix)).map_err(unwritable(args))?;
    let mut run = SyncRun { args, format, folder, cursor: None, read_at: None, due: None, failures: 0 };
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    tokio::select! { biased;
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
        ended = run.run_with_failover() => return ended,
    }
    if args.once { Err(CommandFailure::new(ExitReason::Partly, "stopped before the end", "it was interrupted")) } else { Ok(()) }
}

fn unwritable(args: &SyncArgs) -> impl Fn(io::Error) -> CommandFailure {
    |error| CommandFailure::file("sync into", &args.into, &error)
}

impl SyncRun<'_> {
    async fn run_with_failover(&mut self) -> Result<(), CommandFailure> {
        let (urls, mut at, mut has_reported_mismatch) = (&self.args.url, 0, false);
        loop {
            let url = urls[at].trim();
            match if self.args.once { self.sync_once(url).await } else { self.follow(url).await } {
                Ok(()) if self.args.once => return Ok(()),
                Ok(()) => self.cursor = None,
                Err(failure) if failure.kind() == Some("cursor-invalid") => self.cursor = None,
                Err(failure) => {
                    (at, self.failures) = ((at + 1) % urls.len(), self.failures + 1);
                    let is_cluster_mismatch = source::is_cluster_mismatch(&failure);
                    if !(is_cluster_mismatch || is_retryable_watch_failure(&failure))
                        || (self.read_at.is_none() && self.failures == urls.len())
                    {
                        return Err(failure);
                    }
                    let is_due = self.failures == urls.len() + 1;
                    if is_due {
                        has_reported_mismatch = false;
                    }
                    let is_new_mismatch = is_cluster_mismatch && !std::mem::replace(&mut has_reported_mismatch, true);
                    if is_due || is_new_mismatch {
                        print_notice(&format!("{failure}\nStill trying; the files stay as they are."));
                    }
                }
            }
            sleep((BACKOFF_MIN * (1 << (self.failures / urls.len()).min(16))).min(self.args.retry).max(BACKOFF_MIN)).await;
        }
    }

    async fn sync_once(&mut self, url: &str) -> Result<(), CommandFailure> {
        let cluster = self.identify(url).await?;
        self.read_all(url, &cluster).await?;
        let failed = self.commit()?.failed;
        self.run_command().await?;
        if failed == 0 {
            Ok(())
        } else {
            Err(CommandFailure::new(ExitReason::Partly, "some keys could not be written as files", format!("{failed} failed")))
        }
    }

    fn relation(&self, cluster: &SourceCluster) -> ClusterRelation {
        if !self.folder.has_files() {
            return ClusterRelation::Trusted;
        }
        cluster.relation_to(self.folder.cluster_id(), self.args.accept_cluster.as_deref())
    }

    /// Fails if the daemon belongs to a cluster that is unrelated to the files.
    async fn identify(&self, url: &str) -> Result<SourceCluster, CommandFailure> {
        let cluster = SourceCluster::of(&DaemonClient::new(url, &self.args.access, RetryPatience::NONE, 1)?).await?;
        if self.relation(&cluster) == ClusterRelation::Unrelated {
            Err(cluster.mismatch_error(url, self.folder.cluster_id()))
        } else {
            Ok(cluster)
        }
    }

    /// Fails if the daemon at `url` has been replaced since `before` was read, or was still joining at that time.
    async fn check_unchanged(&self, url: &str, before: &SourceCluster) -> Result<(), CommandFailure> {
        if self.identify(url).await?.cluster_id == before.cluster_id {
            return Ok(());
        }
        Err(CommandFailure::new(ExitReason::Unreachable, "the daemon's cluster changed during the sync", url))
    }

    /// Follows one daemon until all keys have to be read again.
    async fn follow(&mut self, url: &str) -> Result<(), CommandFailure> {
        let args = self.args;
        let (client, cluster) = (DaemonClient::streaming(url, &args.access)?, self.identify(url).await?);
        // A cursor is valid only in the cluster that issued it.
        if cluster.cluster_id.as_deref() != self.folder.cluster_id() {
            self.cursor = None;
        }
        let request = ApiRequest::new(Method::GET, format!("/v1/watch/{}?prefix={}", args.namespace, url_query(args.prefix.as_bytes())));
        let mut response = client.send(&request.header("last-event-id", self.cursor.as_deref().unwrap_or_default())?).await?;
        if self.cursor.is_none() {
            self.read_all(url, &cluster).await?;
            self.publish().await?;
        } else {
            self.check_unchanged(url, &cluster).await?;
        }
        if std::mem::take(&mut self.failures) > args.url.len() {
            print_notice(&format!("following {url} again"));
        }
        let (mut events, recheck) = (EventParser::default(), self.read_at.unwrap_or_else(Instant::now) + args.recheck);
        loop {
            let chunk = tokio::select! { biased;
                () = sleep_until(recheck) => return Ok(()),
                () = sleep_until(self.due.unwrap_or(recheck)) => {
                    self.publish().await?;
                    continue;
                }
                chunk = response.chunk() => chunk.map_err(|error| client.broke_off(&error))?,
            };
            let chunk = chunk.ok_or_else(|| CommandFailure::new(ExitReason::Unreachable, "the daemon ended the watch", url))?;
            for (event, _) in events.take(&chunk)? {
                match event.name.as_str() {
                    "gap" => return Ok(()),
                    "put" | "delete" | "expire" => self.stage_event(&event)?,
                    _ => {}
                }
            }
            self.cursor = events.cursor.clone().or(self.cursor.take());
        }
    }

    async fn read_all(&mut self, url: &str, cluster: &SourceCluster) -> Result<(), CommandFailure> {
        let (args, concurrency) = (self.args, usize::from(self.args.concurrency));
        let client = DaemonClient::new(url, &args.access, RetryPatience::NONE, concurrency)?;
        let source = &Arc::new(ExportSource { client, namespace: args.namespace.clone(), prefix: args.prefix.clone().into_bytes() });
        let values = listing(source, Kind::Value).map_ok(|listed| async move {
            let gather = |value: &mut Vec<u8>, chunk: &[u8]| {
                value.extend_from_slice(chunk);
                Ok(())
            };
            let value = fetch(source, Kind::Value, &listed.key, || Ok(Vec::new()), gather).await?;
            Ok((listed.key, value.map(|(_, value)| value)))
        });
        let (mut values, mut is_empty) = (std::pin::pin!(values.try_buffer_unordered(concurrency)), true);
        self.folder.begin_resync().map_err(unwritable(args))?;
        while let Some((key, value)) = values.try_next().await? {
            is_empty = false;
            self.stage(key.as_bytes(), value.as_deref())?;
        }
        self.check_unchanged(url, cluster).await?;
        // Without ids, a cluster whose keys were all deleted cannot be distinguished from a new cluster.
        if is_empty && self.relation(cluster) == ClusterRelation::Unknown {
            return Err(cluster.mismatch_error(url, self.folder.cluster_id()));
        }
        if let Some(id) = &cluster.cluster_id {
            self.folder.set_cluster_id(id).map_err(unwritable(args))?;
        }
        if self.read_at.replace(Instant::now()).is_none() && is_empty {
            print_notice(&format!("no key of `{}` starts with {:?} yet", args.namespace, args.prefix));
        }
        Ok(())
    }

    fn stage_event(&mut self, event: &ServerEvent) -> Result<(), CommandFailure> {
        let invalid_event = |why: &dyn ToString| CommandFailure::failed("invalid watch event from the daemon", why.to_string());
        let data: ChangedKey = serde_json::from_str(&event.data).map_err(|error| invalid_event(&error))?;
        let key = one_of(("key", data.key), ("key_base64", data.key_base64)).map_err(|error| invalid_event(&error))?;
        let value = (event.name == "put").then(|| one_of(("text", data.text), ("base64", data.base64)));
        let settled = Instant::now() + self.args.settle;
        self.due = Some(self.due.map_or(settled, |due| due.min(settled)));
        self.stage(&key, value.transpose().map_err(|error| invalid_event(&error))?.as_deref())
    }

    fn stage(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), CommandFailure> {
        let Some(path) = key.strip_prefix(self.args.prefix.as_bytes()) else { return Ok(()) };
        self.folder.stage(path, value).map_err(unwritable(self.args))
    }

    async fn publish(&mut self) -> Result<(), CommandFailure> {
        self.commit()?;
        let result = self.run_command().await.inspect_err(|failure| print_notice(&format!("{failure}; retrying in {:?}", self.args.retry)));
        self.due = (result.is_err() || self.folder.has_failing()).then(|| Instant::now() + self.args.retry.max(BACKOFF_MIN));
        Ok(())
    }

    fn commit(&mut self) -> Result<SyncTally, CommandFailure> {
        let tally = self.folder.commit().map_err(unwritable(self.args))?;
        if self.args.once || tally != SyncTally::default() {
            show(self.format, &json!(tally), |_| format!("{} written, {} removed, {} failed", tally.written, tally.removed, tally.failed))?;
        }
        Ok(tally)
    }

    async fn run_command(&mut self) -> Result<(), CommandFailure> {
        if !self.folder.is_command_pending() {
            return Ok(());
        }
        if let Some((program, words)) = self.args.command.split_first() {
            let failed = |why: String| CommandFailure::failed(format!("the command {program:?} failed"), why);
            let running = tokio::process::Command::new(program).args(words).stdin(Stdio::null()).kill_on_drop(true).status();
            let ended =
                timeout(self.args.command_timeout, running).await.map_err(|_| failed("it was killed at --command-timeout".into()))?;
            let status = ended.map_err(|error| failed(format!("it cannot be started (it runs without a shell): {error}")))?;
            if !status.success() {
                return Err(failed(status.to_string()));
            }
        }
        self.folder.set_command_pending(false).map_err(unwritable(self.args))
    }
}
