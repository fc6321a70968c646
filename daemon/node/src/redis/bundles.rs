//! The fast path at a neighbour. What a thread's clients send to one home in the same moment shares one call, a *bundle*.
//!
//! The home runs each part on its own fast path, and declines what would have to wait. So no client waits for another one's lock or disk
//! read. The sender takes the slow path for whatever was declined (R4).

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};

use isochrone_command::internal::UNCHARGED_BYTES;
use isochrone_command::{RedisBatch, RedisDatabase, Refusal};
use isochrone_gossip::CallError;
use isochrone_ident::{Hlc, Key, NodeId, lock};
use isochrone_redis::internal::CommandResult;
use isochrone_redis::{Command, Protocol};
use isochrone_replica::Record;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::fast_path::{FastCommand, FastOptions};
use super::forwarding::{FENCED_BYTES_MAX, decode_results, encode_results};
use super::local::LoadedKey;
use super::messages::{Bundle, BundlePart, BundleResponse, BundledOutcome, BundledWork, ForwardedLevel, RedisRequest};
use super::shape::borrowed;
use super::{BATCH_TIMEOUT, RedisPath};
use crate::cluster::format::REDIS_BUNDLES;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;

/// The most bytes of a part's request, and of its response.
const PART_BYTES_MAX: usize = UNCHARGED_BYTES;
/// What a part, an argument or a key counts for beside its bytes.
const OVERHEAD_BYTES: usize = 16;

/// A part that waits to be sent.
struct QueuedPart {
    part: BundlePart,
    may_write: bool,
    result: oneshot::Sender<PartResult>,
}

/// A part's outcome with the home's clock afterwards, or why there is none.
type PartResult = Result<(BundledOutcome, Hlc), PartError>;

/// Why a part has no outcome.
#[derive(Clone)]
pub(super) enum PartError {
    /// The home does not respond, and has applied nothing.
    Unreachable,
    Failed(Refusal),
}

/// A bundle that still accepts parts, unless its task has closed the queue.
struct OpenBundle {
    queue: mpsc::UnboundedSender<QueuedPart>,
    bytes: usize,
}

/// The latest bundle for each neighbour.
#[derive(Default)]
pub(super) struct OpenBundles(Mutex<BTreeMap<NodeId, OpenBundle>>);

impl OpenBundles {
    /// Adds a part. If that begins a bundle, returns its queue, which the caller must send.
    fn add(&self, home: NodeId, mut queued: QueuedPart, bytes: usize) -> Option<mpsc::UnboundedReceiver<QueuedPart>> {
        let mut bundles = lock(&self.0);
        if let Some(open) = bundles.get_mut(&home).filter(|open| open.bytes + bytes <= FENCED_BYTES_MAX) {
            open.bytes += bytes;
            queued = open.queue.send(queued).err()?.0;
        }
        let (queue, parts) = mpsc::unbounded_channel();
        queue.send(queued).ok()?;
        bundles.insert(home, OpenBundle { queue, bytes });
        Some(parts)
    }
}

fn unknown(home: NodeId, cause: impl std::fmt::Display) -> PartError {
    PartError::Failed(Refusal::OutcomeUnknown { detail: format!("{home}: {cause}").into() })
}

impl RedisPath {
    fn sends_bundles(&self, view: &ClusterView, home: NodeId) -> bool {
        self.local.has_format(REDIS_BUNDLES) && self.is_in_region(view, home)
    }

    /// Runs the first commands of a pipeline on their home's fast path. The commands without a result were not run.
    pub(super) async fn try_at_home(self: &Arc<Self>, home: NodeId, batch: &RedisBatch) -> Result<Vec<CommandResult>, PartError> {
        let mut written_slots = Vec::new();
        let mut bytes = OVERHEAD_BYTES;
        {
            let view = self.local.view.load();
            if !self.sends_bundles(&view, home) {
                return Ok(Vec::new());
            }
            for arguments in &batch.commands {
                bytes += arguments.iter().map(|argument| OVERHEAD_BYTES + argument.len()).sum::<usize>();
                let arguments = borrowed(arguments);
                let fast =
                    Command::resolve(&arguments).ok().and_then(|command| FastCommand::of(&view, &batch.database, command, &arguments));
                let Some(fast) = fast.filter(|fast| fast.key_count > 0 && bytes <= PART_BYTES_MAX) else { return Ok(Vec::new()) };
                if fast.command.may_write() {
                    written_slots.extend(fast.command.keys(&arguments).map(|key| ClusterView::slot(&fast.spec.name, key)));
                }
            }
        }
        let work = BundledWork::Run {
            commands: batch.commands.clone(),
            is_resp3: batch.protocol == Protocol::Resp3,
            notice_level: ForwardedLevel(batch.notice_level),
        };
        let (outcome, clock) = self.send_part(home, &batch.database, work, bytes, !written_slots.is_empty()).await?;
        let BundledOutcome::Ran(results) = outcome else { return Ok(Vec::new()) };
        let results = decode_results(results).filter(|results| results.len() <= batch.commands.len());
        if !written_slots.is_empty() && self.follow_forwarded_write(home, clock) {
            self.state.recent_writes.record(&written_slots, home, clock);
        }
        results.ok_or_else(|| unknown(home, "malformed reply"))
    }

    /// Runs a read whose keys are here and at one neighbour, with one exchange and no lock that outlasts it.
    ///
    /// The neighbour reads its keys together. If the local ones are the same before and after that, and not locked afterwards, then all
    /// of them had these states at one time, and no batch was half applied to them (C6).
    pub(super) async fn try_read_at_two_homes(self: &Arc<Self>, batch: &RedisBatch) -> Option<CommandResult> {
        let [arguments] = &batch.commands[..] else { return None };
        let arguments = borrowed(arguments);
        let view = self.local.view.load_full();
        let fast = FastCommand::of(&view, &batch.database, Command::resolve(&arguments).ok()?, &arguments)?;
        if fast.command.may_write() || !self.allows_fast_path(&view, &batch.database) {
            return None;
        }
        let mut local = Vec::with_capacity(fast.key_count);
        let mut remote = Vec::with_capacity(fast.key_count);
        let mut neighbour = None;
        for loaded in fast.keys() {
            let loaded = loaded?;
            let home = self.home_of(&view, fast.spec, loaded.slot)?;
            if home == self.local.id() {
                local.push(loaded);
            } else if *neighbour.get_or_insert(home) == home && !self.is_home_moving(&view, fast.spec, loaded.slot) {
                remote.push(loaded);
            } else {
                return None;
            }
        }
        let neighbour = neighbour.filter(|home| self.sends_bundles(&view, *home))?;
        let version_of = |loaded| Some(self.try_read_record(loaded)?.map(|record| record.version));
        let versions = local.iter().map(version_of).collect::<Option<Vec<_>>>()?;

        let records = self.try_read_at_home(neighbour, &batch.database, &remote).await?;

        self.try_load_together(&self.local.view.load(), &mut local)?;
        let is_unchanged = local.iter().map(|loaded| loaded.stored).eq(versions);
        if !is_unchanged && !self.local.options.has_planted_bug(Mutation::ReadHomesApart) {
            return None;
        }
        for (loaded, record) in remote.iter_mut().zip(records) {
            self.load_record(loaded, record);
        }
        local.append(&mut remote);
        self.finish_read(&view, fast, local, FastOptions::local(batch.notice_level))
    }

    /// The records that these keys had at one time.
    async fn try_read_at_home(
        self: &Arc<Self>,
        home: NodeId,
        database: &RedisDatabase,
        keys: &[LoadedKey<'_>],
    ) -> Option<Vec<Option<Record>>> {
        let names = Vec::from_iter(keys.iter().map(|loaded| loaded.key.clone()));
        let bytes = names.iter().map(|key| OVERHEAD_BYTES + key.as_bytes().len()).sum();
        if bytes > PART_BYTES_MAX {
            return None;
        }
        match self.send_part(home, database, BundledWork::Read(names), bytes, false).await {
            Ok((BundledOutcome::Records(records), _)) if records.len() == keys.len() => Some(records),
            _ => None,
        }
    }

    async fn send_part(
        self: &Arc<Self>,
        home: NodeId,
        database: &RedisDatabase,
        work: BundledWork,
        bytes: usize,
        may_write: bool,
    ) -> PartResult {
        let part = BundlePart { ns: database.namespace.clone(), flush: self.local.flushes.of(&database.namespace), work };
        let (result, received) = oneshot::channel();
        if let Some(parts) = self.state.bundles.add(home, QueuedPart { part, may_write, result }, bytes) {
            // A task of its own, because this client may disconnect while the others wait.
            tokio::spawn(Arc::clone(self).send_bundle(home, parts));
        }
        received.await.unwrap_or_else(|_| Err(if may_write { unknown(home, "the call was cancelled") } else { PartError::Unreachable }))
    }

    async fn send_bundle(self: Arc<Self>, home: NodeId, mut queue: mpsc::UnboundedReceiver<QueuedPart>) {
        // The thread first serves the other clients whose requests have arrived.
        tokio::task::yield_now().await;
        queue.close();
        let mut parts = Vec::with_capacity(queue.len());
        let mut readers = Vec::new();
        let mut writers = Vec::new();
        while let Some(QueuedPart { part, may_write, result }) = queue.recv().await {
            let waiters = if may_write { &mut writers } else { &mut readers };
            waiters.push((parts.len(), result));
            parts.push(part);
        }
        let part_count = parts.len();
        let fence = self.new_fence();
        let request = RedisRequest::Bundle(Bundle { clock: self.local.stamps.last(), fence, parts });
        let deadline = Instant::now() + BATCH_TIMEOUT;
        if self.local.options.has_planted_bug(Mutation::ResendForwarded) {
            let _ = self.call::<BundleResponse>(home, &request, deadline).await;
        }
        let mut call = pin!(self.call_until_fenced::<BundleResponse>(home, &request, Some(fence), deadline));
        let response = tokio::select! {
            biased;
            response = &mut call => response,
            () = self.local.until_unreachable(home) => {
                // Only writes have to wait for the fence.
                readers.clear();
                if writers.is_empty() {
                    return;
                }
                call.await
            }
        };
        let error = match response {
            Ok(BundleResponse { mut outcomes, clock }) if outcomes.len() == part_count => {
                for (position, result) in readers.into_iter().chain(writers) {
                    let _ = result.send(Ok((std::mem::replace(&mut outcomes[position], BundledOutcome::Declined), clock)));
                }
                return;
            }
            Ok(_) => unknown(home, "wrong number of replies"),
            Err(error) if CallError::is_unsent(&error) => PartError::Unreachable,
            Err(error) => unknown(home, error),
        };
        for (_, result) in writers {
            let _ = result.send(Err(error.clone()));
        }
    }

    /// Serves a neighbour's bundle.
    pub(super) fn run_bundle(&self, Bundle { clock, fence, parts }: Bundle) -> BundleResponse {
        let fence = if self.local.options.has_planted_bug(Mutation::IgnoreFence) { None } else { Some(fence) };
        let is_ready = self.local.stamps.observe(clock, self.local.now()).is_ok();
        let mut free_bytes = self.local.options.frame_bytes / 2;
        let mut outcomes = Vec::with_capacity(parts.len());
        for BundlePart { ns, flush, work } in parts {
            // Storing a flush time would wait for the disk (R5).
            if !is_ready || flush > self.local.flushes.of(&ns) {
                outcomes.push(BundledOutcome::Declined);
                continue;
            }
            let database = RedisDatabase::new(0, ns);
            let bytes_max = free_bytes.min(PART_BYTES_MAX);
            let outcome = match work {
                BundledWork::Run { commands, is_resp3, notice_level } => {
                    let options = FastOptions { notice_level: notice_level.0, reply_bytes_max: bytes_max, fence };
                    let results = self.try_pipeline(&database, &commands, options);
                    free_bytes = free_bytes.saturating_sub(results.iter().map(CommandResult::bytes_max).sum());
                    BundledOutcome::Ran(encode_results(results, if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }))
                }
                BundledWork::Read(keys) => match self.try_read_records(&database, keys) {
                    Some(records) if record_bytes(&records) <= bytes_max => {
                        free_bytes -= record_bytes(&records);
                        BundledOutcome::Records(records)
                    }
                    _ => BundledOutcome::Declined,
                },
            };
            outcomes.push(outcome);
        }
        BundleResponse { outcomes, clock: self.local.stamps.last() }
    }

    fn try_read_records(&self, database: &RedisDatabase, keys: Vec<Key>) -> Option<Vec<Option<Record>>> {
        let view = self.local.view.load();
        if !self.allows_fast_path(&view, database) || view.is_strong(&database.namespace) {
            return None;
        }
        let spec = view.namespace(&database.namespace)?;
        let keys = Vec::from_iter(keys.into_iter().map(|key| LoadedKey::missing(spec, key)));
        let _guards = self.try_lock_all(&view, &keys)?;
        keys.iter().map(|loaded| self.try_read_record(loaded)).collect()
    }
}

fn record_bytes(records: &[Option<Record>]) -> usize {
    records.iter().flatten().map(Record::bytes).sum()
}
