//! The proxy's part in a restart that overlaps two processes (M17).
//!
//! ```text
//!   old process:  relay ──────────────────> retire ──────────────> finishes its responses
//!                 │ serves from its cache   │ bypasses its cache
//!                 └ purges, invalidations   └ entries          ──> new process
//! ```
//!
//! Once its node has stopped, the old process can neither store nor send a purge, so the current one does that for it. Nor does it get
//! new access rules, so it stops accepting requests after [`LAST_REQUEST_WAIT`].

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::lock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout};

use super::invalidations::InvalidationCount;
use super::{Pipeline, Proxy};
use crate::cache::{ENTRY_BYTES_MAX, PurgeBatch, PurgeEpoch, TransferRecord};
use crate::cluster::wire::{WireKey, decode, encode};
use crate::cluster::{PurgeReceipt, RegionPurged};
use crate::route::CacheKey;
use crate::upstream::Io;

/// How long a replaced process still accepts the requests that were on their way, or whose TLS handshake was.
pub const LAST_REQUEST_WAIT: Duration = Duration::from_secs(2);
/// Purges and invalidations that wait for the new process. Beyond this, a purge is refused and an invalidation is lost.
const MESSAGES_MAX: usize = 65_536;
/// Entries are sent in batches of about this size, and few of them wait.
const BATCH_BYTES: usize = 256 << 10;
const BATCHES_MAX: usize = 4;
/// How long a purge waits for the new process to start and respond.
const PURGE_TIMEOUT: Duration = Duration::from_secs(30);

/// From the old process to the new one. The encoding is positional, so add a new message as the last variant.
#[derive(Debug, Serialize, Deserialize)]
enum ToSuccessor {
    /// Encoded [`TransferRecord`]s. The last batch is empty.
    Entries(Bytes),
    Invalidate(WireKey),
    /// For the audit log: who has requested a purge, and how it was read.
    ReportPurge(String, String),
    Purge {
        id: u64,
        batch: PurgeBatch,
        wait: Duration,
    },
    /// Follows all other messages.
    End,
}

/// The response to a purge: its id, and unless it was refused, the fields of its receipt.
type RelayedReceipt = (u64, Option<(PurgeEpoch, bool, Vec<(Arc<str>, usize, usize, Duration)>)>);

/// How far this process is in being replaced.
#[derive(Default)]
pub(super) struct RestartState {
    relay: OnceLock<SuccessorRelay>,
    is_retired: AtomicBool,
    /// From when on no request is accepted.
    replaced_at: OnceLock<Instant>,
    /// Held while the previous process's entries arrive, so that the next process gets them too.
    importing: tokio::sync::Mutex<()>,
}

impl RestartState {
    /// Set once the node is about to stop.
    pub(super) fn relay(&self) -> Option<&SuccessorRelay> {
        self.relay.get()
    }

    /// Whether the new process confirms purges that this cache does not get.
    pub(super) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Acquire) || self.is_replaced()
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.replaced_at.get().is_some_and(|at| *at <= Instant::now())
    }
}

/// Passes changes of the cache to the new process.
pub(super) struct SuccessorRelay {
    messages: mpsc::Sender<Bytes>,
    next_id: AtomicU64,
    purges: Mutex<BTreeMap<u64, oneshot::Sender<PurgeReceipt>>>,
}

impl SuccessorRelay {
    fn send(&self, message: &ToSuccessor) -> Option<()> {
        self.messages.try_send(encode(message)).ok()
    }

    pub(super) fn invalidate(&self, key: &CacheKey) {
        self.send(&ToSuccessor::Invalidate(key.to_wire()));
    }

    pub(super) fn report_purge(&self, actor: String, read_as: &str) {
        self.send(&ToSuccessor::ReportPurge(actor, read_as.to_owned()));
    }

    /// `None` if the purge was refused, or may not have been applied.
    pub(super) async fn purge(&self, batch: PurgeBatch, wait: Duration) -> Option<PurgeReceipt> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, receipt) = oneshot::channel();
        {
            let mut purges = lock(&self.purges);
            self.send(&ToSuccessor::Purge { id, batch, wait: wait.min(PURGE_TIMEOUT) })?;
            purges.insert(id, sender);
        }
        timeout(PURGE_TIMEOUT, receipt).await.ok()?.ok()
    }

    async fn read_receipts(&self, mut stream: impl AsyncRead + Unpin) {
        while let Some((id, fields)) = read_message::<RelayedReceipt>(&mut stream).await {
            let waiter = lock(&self.purges).remove(&id);
            if let Some((waiter, (epoch, is_settled, regions))) = waiter.zip(fields) {
                let regions =
                    regions.into_iter().map(|(region, daemons, confirmed, took)| RegionPurged { region, daemons, confirmed, took });
                let _ = waiter.send(PurgeReceipt { epoch, is_settled, regions: regions.collect() });
            }
        }
    }
}

/// The old process's side. Call [`Self::begin`], [`Self::stop_accepting`], [`Self::attach`] and [`Self::finish`], in this order.
pub struct CacheHandover {
    proxy: Proxy,
    streams: mpsc::Sender<Box<dyn Io>>,
    sending: JoinHandle<()>,
}

impl CacheHandover {
    /// Queues purges and invalidations for the next process from now on. Call it once, before the node stops.
    #[must_use]
    pub fn begin(proxy: &Proxy) -> Self {
        let (messages, queued) = mpsc::channel(MESSAGES_MAX);
        let (streams, attached) = mpsc::channel(1);
        let _ = proxy.0.restart.relay.set(SuccessorRelay { messages, next_id: AtomicU64::new(0), purges: Mutex::default() });
        Self { proxy: proxy.clone(), streams, sending: tokio::spawn(Arc::clone(&proxy.0).send_to_successors(queued, attached)) }
    }

    /// Refuses requests after [`LAST_REQUEST_WAIT`]. When this returns, the new process may open the disk tier.
    pub async fn stop_accepting(&self) {
        let _ = self.proxy.0.restart.replaced_at.set(Instant::now() + LAST_REQUEST_WAIT);
        let cache = Arc::clone(&self.proxy.0.storage.cache);
        drop(spawn_blocking(move || cache.close_disk()).await);
    }

    /// Stops using the cache, and sends over `stream` from now on. Its process may join its cluster afterwards.
    ///
    /// Only the first stream gets what is in memory, because its process may confirm purges that this cache lacks.
    pub async fn attach(&self, stream: impl Io + 'static) {
        self.proxy.0.restart.is_retired.store(true, Ordering::Release);
        drop(self.streams.send(Box::new(stream)).await);
    }

    /// Waits until the other process has read everything.
    pub async fn finish(self) {
        drop(self.streams);
        drop(self.sending.await);
    }
}

/// The new process's side. It runs until the old process has finished, or has attached another stream. It drops `loaded` once the entries
/// have arrived. Call it after [`Proxy::join`].
pub async fn take_over_cache(proxy: Proxy, stream: impl Io, loaded: Option<oneshot::Sender<()>>) {
    let Some(start_epoch) = proxy.0.cluster.get().map(|cluster| cluster.start_epoch) else { return };
    let (mut reader, mut writer) = tokio::io::split(stream);
    let (receipts, mut queued_receipts) = mpsc::channel::<Bytes>(MESSAGES_MAX);
    let mut loaded = match loaded {
        Some(loaded) => Some((loaded, proxy.0.restart.importing.lock().await)),
        None => None,
    };
    let receive = async {
        loop {
            match read_message(&mut reader).await {
                None | Some(ToSuccessor::End) => return,
                Some(ToSuccessor::Entries(_)) if loaded.is_none() => {}
                Some(ToSuccessor::Entries(batch)) if batch.is_empty() => {
                    tracing::info!(entries = proxy.report().entries, "received the cache of the previous process");
                    loaded.take();
                }
                Some(ToSuccessor::Entries(batch)) => {
                    let pipeline = Arc::clone(&proxy.0);
                    drop(spawn_blocking(move || pipeline.import(&batch, start_epoch)).await);
                }
                Some(ToSuccessor::Invalidate(key)) => {
                    let key = CacheKey::from_wire(key);
                    proxy.0.announce_change(&key);
                    proxy.0.invalidate_hinted(&key);
                }
                Some(ToSuccessor::ReportPurge(actor, read_as)) => proxy.notify_purge_listener(actor, &read_as),
                Some(ToSuccessor::Purge { id, batch, wait }) => {
                    tokio::spawn(purge_for_predecessor(proxy.clone(), id, batch, wait, receipts.clone()));
                }
            }
        }
    };
    let respond = async {
        while let Some(receipt) = queued_receipts.recv().await {
            // An error also ends `receive`.
            drop(write_message(&mut writer, &receipt).await);
        }
    };
    tokio::select! {
        biased;
        () = respond => {}
        () = receive => {}
    }
}

async fn purge_for_predecessor(proxy: Proxy, id: u64, batch: PurgeBatch, wait: Duration, receipts: mpsc::Sender<Bytes>) {
    let fields = proxy.purge_within(batch, wait).await.map(|receipt| {
        let regions = receipt.regions.into_iter().map(|region| (region.region, region.daemons, region.confirmed, region.took));
        (receipt.epoch, receipt.is_settled, regions.collect())
    });
    let receipt: RelayedReceipt = (id, fields);
    drop(receipts.send(encode(&receipt)).await);
}

impl Pipeline {
    /// Serves one attached stream after the other, until the [`CacheHandover`] finishes.
    async fn send_to_successors(self: Arc<Self>, mut messages: mpsc::Receiver<Bytes>, mut streams: mpsc::Receiver<Box<dyn Io>>) {
        let Some(relay) = self.restart.relay() else { return };
        let mut next = streams.recv().await;
        let mut is_first = true;
        while let Some(stream) = next.take() {
            let (batches, mut entries) = mpsc::channel(BATCHES_MAX);
            if std::mem::take(&mut is_first) {
                tokio::spawn(Arc::clone(&self).export_after_import(batches));
            } else {
                drop(batches.try_send(encode(&ToSuccessor::Entries(Bytes::new()))));
                drop(batches);
            }
            let (reader, mut writer) = tokio::io::split(stream);
            let send = async {
                loop {
                    let message: Bytes = tokio::select! {
                        biased;
                        Some(message) = messages.recv() => message,
                        batch = entries.recv() => match batch {
                            Some(batch) => batch,
                            None => break,
                        },
                    };
                    write_message(&mut writer, &message).await?;
                }
                next = loop {
                    tokio::select! {
                        biased;
                        Some(message) = messages.recv() => write_message(&mut writer, &message).await?,
                        stream = streams.recv() => break stream,
                    }
                };
                write_message(&mut writer, &encode(&ToSuccessor::End)).await?;
                // The other process closes the stream when it has read that.
                std::future::pending::<io::Result<()>>().await
            };
            tokio::select! {
                biased;
                () = relay.read_receipts(reader) => {}
                _ = send => {}
            }
            drop(entries);
            lock(&relay.purges).clear();
            if next.is_none() {
                next = streams.recv().await;
            }
        }
    }

    async fn export_after_import(self: Arc<Self>, entries: mpsc::Sender<Bytes>) {
        drop(self.restart.importing.lock().await);
        drop(spawn_blocking(move || self.export(&entries)).await);
    }

    fn export(&self, entries: &mpsc::Sender<Bytes>) {
        let send = |batch: &mut Vec<u8>| entries.blocking_send(encode(&ToSuccessor::Entries(std::mem::take(batch).into()))).is_ok();
        let mut batch = Vec::new();
        self.storage.cache.export(|record| {
            if !self.storage.has_disk {
                batch.extend_from_slice(&encode(&record));
            }
            batch.len() < BATCH_BYTES || send(&mut batch)
        });
        if !batch.is_empty() {
            send(&mut batch);
        }
        send(&mut batch);
    }

    /// Stores entries as if they had been requested when this process started, so later purges and invalidations apply to them.
    fn import(&self, mut batch: &[u8], start_epoch: PurgeEpoch) {
        while let Ok((record, rest)) = postcard::take_from_bytes::<TransferRecord>(batch) {
            self.storage.cache.import(record, start_epoch, |key| {
                if !key.is_plain() {
                    self.storage.keyed_urls.insert(key.url_hash());
                }
                !self.storage.is_invalidated(key, InvalidationCount::default())
            });
            batch = rest;
        }
    }
}

async fn write_message(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    stream.write_u32_le(u32::try_from(message.len()).map_err(io::Error::other)?).await?;
    stream.write_all(message).await
}

/// `None` at the end of the stream, and for a message that this release cannot read.
async fn read_message<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> Option<T> {
    let length = stream.read_u32_le().await.ok()?;
    if u64::from(length) > 2 * ENTRY_BYTES_MAX {
        return None;
    }
    let mut message = vec![0; length as usize];
    stream.read_exact(&mut message).await.ok()?;
    decode(&message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn m3_messages_to_the_next_process_keep_their_bytes() {
        isochrone_pins::MessagePins::default()
            .message::<ToSuccessor>("to-successor", [])
            .message::<RelayedReceipt>("receipt", [])
            .message::<TransferRecord>("entry", [])
            .check("handover");
    }
}
