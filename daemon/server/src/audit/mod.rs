//! The audit log: who changed the cluster, purged or restored.
//!
//! ```text
//!   admin API, purges ──> throttle ──> queue ──> outbox, a file ──> one strong key for each batch ──> reader ──> isochrone audit
//! ```
//!
//! A change never waits for a quorum. During a network partition its event stays in the outbox, also across restarts.

mod outbox;
mod reader;
mod throttle;

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use isochrone_edge::{AuditLog, AuditRecord, Preconditions, Refusal};
use isochrone_ident::{WallClock, lock};
use isochrone_node::{InternalNamespace, Node};
use metrics::{counter, gauge};
use rand::RngExt;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, sleep};

use outbox::Outbox;
use throttle::{SUMMARY_INTERVAL, Throttle};

const QUEUE_MAX: usize = 4096;
const DETAILS_MAX: usize = 200;
const TEXT_CHARS_MAX: usize = 300;
/// The shortest time between two batches, and the time until a failed one is retried.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);

/// One entry of the log. It is stored and served as JSON. Fields may only be added, with a default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct AuditEvent {
    /// Unique. A batch whose write timed out may be stored twice.
    pub(crate) id: String,
    /// In milliseconds since 1970.
    pub(crate) at_ms: u64,
    /// The daemon that got the request.
    pub(crate) node: String,
    pub(crate) region: String,
    pub(crate) actor: String,
    pub(crate) action: String,
    pub(crate) details: Vec<String>,
    pub(crate) confirmed: bool,
}

type QueuedEvent = (AuditEvent, oneshot::Sender<()>);

/// This daemon's part of the audit log.
pub(crate) struct ClusterAudit {
    node: Node,
    wall: WallClock,
    queue: mpsc::Sender<QueuedEvent>,
    throttle: Mutex<Throttle>,
    outbox: Arc<Mutex<Outbox>>,
    /// Held while a batch is written to the cluster.
    sending: tokio::sync::Mutex<()>,
    has_events: Notify,
}

/// Describes the metrics to the installed recorder.
pub(crate) fn describe() {
    metrics::describe_gauge!("isochrone_audit_events_pending", "Audit events that this daemon has not stored in the cluster yet");
    metrics::describe_counter!("isochrone_audit_events_dropped_total", "Audit events that were dropped because too many were pending");
}

fn count_dropped(events: usize) {
    counter!("isochrone_audit_events_dropped_total").increment(events as u64);
}

/// A batch's key starts with the time of its write, so new batches are at the end of a listing.
fn key_prefix(at_ms: u64) -> String {
    format!("{at_ms:015}")
}

fn shortened(text: &str) -> String {
    text.char_indices().nth(TEXT_CHARS_MAX).map_or_else(|| text.to_owned(), |(end, _)| format!("{}...", &text[..end]))
}

impl ClusterAudit {
    /// Reads the outbox, and starts the tasks.
    pub(crate) fn start(node: Node, data_dir: &Path, wall: WallClock) -> Arc<Self> {
        let (queue, queued) = mpsc::channel(QUEUE_MAX);
        let (outbox, throttle) = (Arc::new(Mutex::new(Outbox::open(data_dir))), Mutex::new(Throttle::new(Instant::now())));
        let audit =
            Arc::new(Self { node, wall, queue, throttle, outbox, sending: tokio::sync::Mutex::default(), has_events: Notify::new() });
        count_dropped(0);
        tokio::spawn(Arc::clone(&audit).save_queued(queued));
        audit.node.spawn(Arc::clone(&audit).send_saved());
        audit.node.spawn(Arc::clone(&audit).summarize_periodically());
        audit
    }

    fn enqueue(&self, record: &AuditRecord) -> oneshot::Receiver<()> {
        let (me, left_out) = (self.node.mesh().me().identity.clone(), record.details.len().saturating_sub(DETAILS_MAX));
        let details = record.details.iter().take(DETAILS_MAX).map(|line| shortened(line));
        let event = AuditEvent {
            id: format!("{:016x}", rand::rng().random::<u64>()),
            at_ms: (self.wall)().millis(),
            node: me.node.to_string(),
            region: me.region.to_string(),
            actor: shortened(&record.actor),
            action: record.action.to_owned(),
            details: details.chain((left_out > 0).then(|| format!("and {left_out} more"))).collect(),
            confirmed: record.is_confirmed,
        };
        let (saved, is_saved) = oneshot::channel();
        if self.queue.try_send((event, saved)).is_err() {
            count_dropped(1);
        }
        is_saved
    }

    async fn with_outbox<T: Default + Send + 'static>(&self, work: impl FnOnce(&mut Outbox) -> T + Send + 'static) -> T {
        let outbox = Arc::clone(&self.outbox);
        let run = move || {
            let mut outbox = lock(&outbox);
            let result = work(&mut outbox);
            gauge!("isochrone_audit_events_pending").set(outbox.len() as f64);
            result
        };
        tokio::task::spawn_blocking(run).await.unwrap_or_default()
    }

    async fn save_queued(self: Arc<Self>, mut queued: mpsc::Receiver<QueuedEvent>) {
        let mut batch = Vec::new();
        while queued.recv_many(&mut batch, QUEUE_MAX).await > 0 {
            let (events, waiting): (Vec<_>, Vec<_>) = batch.drain(..).unzip();
            count_dropped(self.with_outbox(move |outbox| outbox.append(&events)).await);
            drop(waiting);
            self.has_events.notify_one();
        }
    }

    async fn send_saved(self: Arc<Self>) {
        loop {
            match self.send_batch().await {
                Ok(false) => self.has_events.notified().await,
                Ok(true) | Err(_) => sleep(BATCH_INTERVAL).await,
            }
        }
    }

    /// Returns false if the outbox is empty.
    async fn send_batch(&self) -> Result<bool, Refusal> {
        let _sending = self.sending.lock().await;
        let (count, lines) = self.with_outbox(|outbox| outbox.first_batch()).await;
        if count > 0 {
            let key = format!("{}-{:016x}", key_prefix((self.wall)().millis()), rand::rng().random::<u64>());
            let value = (Bytes::from(lines), Some(self.node.cluster_spec().audit_retention()));
            self.node.write_internal(InternalNamespace::Audit, &key, value, Preconditions::default()).await?;
            self.with_outbox(move |outbox| outbox.remove_first(count)).await;
        }
        Ok(count > 0)
    }

    /// Writes the events that were throttled to the outbox.
    pub(crate) async fn summarize(&self) {
        let summaries = lock(&self.throttle).take_summaries();
        futures_util::future::join_all(summaries.iter().map(|record| self.enqueue(record))).await;
    }

    async fn summarize_periodically(self: Arc<Self>) {
        loop {
            sleep(SUMMARY_INTERVAL).await;
            self.summarize().await;
        }
    }

    /// Before the node stops: tries briefly to store what is pending. The rest is stored after the next start.
    pub(crate) async fn flush(&self) {
        self.summarize().await;
        drop(tokio::time::timeout(BATCH_INTERVAL, self.send_batch()).await);
    }
}

impl AuditLog for ClusterAudit {
    fn record(&self, record: AuditRecord) -> BoxFuture<'static, ()> {
        let is_admitted = lock(&self.throttle).admit(&record, Instant::now());
        let is_saved = is_admitted.then(|| self.enqueue(&record));
        Box::pin(async move {
            if let Some(is_saved) = is_saved {
                drop(is_saved.await);
            }
        })
    }

    fn events(&self, since: u64, follow: bool) -> BoxFuture<'_, Result<BoxStream<'static, Bytes>, Refusal>> {
        Box::pin(async move {
            // So that an operator sees the change that they have just made here.
            drop(tokio::time::timeout(BATCH_INTERVAL, self.send_batch()).await);
            reader::events(self.node.clone(), self.wall.clone(), since.saturating_mul(1000), follow).await
        })
    }
}
