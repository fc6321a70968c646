//! Runs a batch at this daemon: locks and loads its keys wherever they are, runs the commands, and commits their effects.
//!
//! A script is suspended while a further key or a listing is fetched. Nothing is stored before the commit, so an [`Interruption`] can
//! always start the batch again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::internal::{MEMORY_POLL, MemoryBudget};
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal};
use isochrone_ident::{Key, NodeId};
use isochrone_redis::internal::{BatchProgress, CommandResult};
use isochrone_redis::{Batch, Keyspace};
use tokio::time::{Instant, sleep};

use super::home_locks::HomeLocks;
use super::interpreters::{interpreter_for, run_possibly_long};
use super::keyspace::{BatchKeys, Missing};
use super::listing::ListingRequest;
use super::loading::ReadMode;
use super::local::LoadedKey;
use super::messages::UnderLocks;
use super::router::{KeyPlace, KeyRouter};
use super::shape::{BatchShape, borrowed};
use super::{BATCH_TIMEOUT, RedisPath, spec_of};
use crate::cluster::slot_locks::SlotGuard;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;

/// The longest pause before a batch that lost a conflict runs again.
const CONFLICT_PAUSE_MAX_MS: u64 = 50;
/// A script that still needs data this close to its deadline is refused.
const COMMIT_RESERVE: Duration = Duration::from_secs(1);
/// A script that must start again after finding this many keys locks every slot. It would otherwise collide again.
const LOCK_ALL_KEYS: usize = 64;
/// A batch with more keys may take as long as a script.
const QUICK_KEYS_MAX: usize = 1024;

/// How an execution ended.
#[derive(Clone)]
pub(super) enum Executed {
    /// A reply for each command, or for the first few of a pipeline.
    Ran(Vec<CommandResult>),
    /// A watched key has changed.
    Aborted,
    /// Nothing was applied, and another daemon should run the batch.
    Declined,
    /// Nothing was applied, because a home is changing. The batch must be routed again after a pause.
    Moved,
}

/// Why an attempt has applied nothing.
pub(super) enum Interruption {
    Ended(Executed),
    Failed(Refusal),
    /// A lock was held, and waiting for it could deadlock.
    Collision,
    /// A strong key has changed.
    Conflict,
    /// The batch needs this much of the memory budget.
    Memory(usize),
    /// A local key is on disk. It is loaded without locks, so that other clients do not wait for it.
    OnDisk(Key),
    /// A command outside a script needs a listing, which is fetched without locks.
    Listing(ListingRequest),
}

impl From<Refusal> for Interruption {
    fn from(refusal: Refusal) -> Self {
        Self::Failed(refusal)
    }
}

/// Why this daemon runs a batch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// Its client is here. It declines the batch after a conflict on a strong key.
    FirstTry,
    /// Its client is here, and no other daemon can run it.
    Coordinator,
    /// Another daemon has forwarded it. It declines the batch if that needs an eventual key that it does not replicate.
    Home,
    /// The same, if that daemon is in another region.
    StandIn,
}

impl Role {
    pub(super) const fn is_forwarded(self) -> bool {
        matches!(self, Self::Home | Self::StandIn)
    }
}

/// How a group's strong key is loaded. A busy key was probably last written here, and then a turn needs no read (R7).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StrongRead {
    Quorum,
    MayGuess,
    /// The replies are valid only if the commit writes that key.
    Guessed,
}

pub(super) struct Execution<'a> {
    pub(super) path: &'a Arc<RedisPath>,
    pub(super) batch: &'a RedisBatch,
    /// The batch's commands. A pipeline is cut to its first when memory is short.
    commands: &'a [Vec<Bytes>],
    /// Other clients' batches on the same key, which share the commit.
    pub(super) followers: &'a [&'a RedisBatch],
    pub(super) role: Role,
    /// Its keys include those that a script has found.
    pub(super) shape: BatchShape,
    pub(super) keys: BatchKeys<'a>,
    pub(super) strong_guards: Vec<SlotGuard>,
    pub(super) home_locks: HomeLocks<'a>,
    pub(super) locks_all_slots: bool,
    pub(super) strong_read: StrongRead,
    /// Set for a part of a larger batch, so that all parts agree on what has expired.
    fixed_now_ms: Option<i64>,
    pub(super) deadline: Instant,
}

impl RedisPath {
    /// Runs one batch, or the first few of a [group](super::groups). `shape` is that of all of them. Returns the number of batches to which
    /// the result applies.
    pub(super) async fn execute_together(
        self: &Arc<Self>,
        batches: &[&RedisBatch],
        shape: BatchShape,
        role: Role,
        strong_read: StrongRead,
        deadline: Instant,
    ) -> (usize, Result<Executed, Refusal>) {
        let view = self.local.view.load_full();
        let mut execution = Execution::new(self, &view, batches, shape, role, deadline);
        execution.strong_read = strong_read;
        let result = execution.run().await;
        (1 + execution.followers.len(), result)
    }

    /// Runs this home's part of a batch under the locks that `holder` has taken, and releases them.
    pub(super) async fn execute_locked(
        self: &Arc<Self>,
        batch: &RedisBatch,
        holder: NodeId,
        UnderLocks { locks, now_ms }: UnderLocks,
        deadline: Instant,
    ) -> Result<Executed, Refusal> {
        let locked = self.state.granted.take(holder, locks).ok_or_else(|| partly_applied("its locks have timed out"))?;
        let is_planted = self.local.options.has_planted_bug(Mutation::CommitInLatestView);
        let view = if is_planted { self.local.view.load_full() } else { Arc::clone(&locked.view) };
        let batches = [batch];
        let mut execution = Execution::new(self, &view, &batches, BatchShape::of(&batch.commands, &[]), Role::Home, deadline);
        // The holder may not know yet that its clock is ahead. Its time must not become a version here (E4).
        execution.fixed_now_ms = Some(now_ms.min(self.now_ms().saturating_add_unsigned(self.local.options.clock.ahead_ms_max)));
        execution.adopt(locked)?;
        execution.run().await
    }

    /// The version that `WATCH` remembers.
    pub(crate) async fn key_version(self: &Arc<Self>, database: &RedisDatabase, key: &Key) -> Result<KeyVersion, Refusal> {
        self.check_ready(database).await?;
        let view = self.local.view.load_full();
        let router = KeyRouter { path: self, view: &view, database, is_chosen: false };
        let (_, _, place) = router.locate(key.as_bytes())?;
        self.key_version_at(router, key, place).await
    }

    pub(super) async fn key_version_at(self: &Arc<Self>, router: KeyRouter<'_>, key: &Key, place: KeyPlace) -> Result<KeyVersion, Refusal> {
        let spec = spec_of(router.view, router.database.namespace_of(key.as_bytes()))?;
        let loaded =
            router.read_at(self, LoadedKey::missing(spec, key.clone()), place, ReadMode::Exact, Instant::now() + BATCH_TIMEOUT).await?;
        let version = loaded.version(self.now_ms());
        self.unload(loaded);
        Ok(version)
    }
}

impl<'a> Execution<'a> {
    fn new(
        path: &'a Arc<RedisPath>,
        view: &'a ClusterView,
        batches: &'a [&'a RedisBatch],
        shape: BatchShape,
        role: Role,
        deadline: Instant,
    ) -> Self {
        let batch = batches[0];
        let router = KeyRouter { path, view, database: &batch.database, is_chosen: role.is_forwarded() };
        let request_bytes = batch.commands.iter().flatten().map(Bytes::len).sum();
        let mut keys = BatchKeys::new(router, request_bytes);
        keys.is_stand_in = role == Role::StandIn;
        keys.only_inspects = shape.only_inspects;
        keys.ignores_strings = shape.ignores_strings;
        Self {
            path,
            batch,
            commands: &batch.commands,
            followers: &batches[1..],
            role,
            shape,
            keys,
            strong_guards: Vec::new(),
            home_locks: HomeLocks::new(path),
            locks_all_slots: false,
            strong_read: StrongRead::Quorum,
            fixed_now_ms: None,
            deadline,
        }
    }

    async fn run(&mut self) -> Result<Executed, Refusal> {
        let seed = self.path.state.seed();
        let declared = self.shape.keys.len();
        loop {
            let interruption = match self.attempt(seed).await {
                Ok(replies) => return Ok(Executed::Ran(replies)),
                Err(interruption) => interruption,
            };
            let was_guess = std::mem::replace(&mut self.strong_read, StrongRead::Quorum) == StrongRead::Guessed;
            match interruption {
                Interruption::Conflict | Interruption::Collision | Interruption::Listing(_) if was_guess => self.unload_all(),
                Interruption::Ended(executed) => return Ok(executed),
                Interruption::Failed(refusal) => return Err(refusal),
                Interruption::Collision => {
                    self.release_locks();
                    self.locks_all_slots = !self.role.is_forwarded() && self.shape.keys.len() > declared + LOCK_ALL_KEYS;
                }
                Interruption::Conflict if self.role == Role::FirstTry => return Ok(Executed::Declined),
                Interruption::Conflict => self.pause_after_conflict().await?,
                Interruption::OnDisk(key) => {
                    let reads = self.keys.disk_reads(&key);
                    if was_guess {
                        self.keys.clear();
                    }
                    self.release_locks();
                    Box::pin(self.keys.load_from_disk(reads)).await;
                }
                Interruption::Memory(bytes) => Box::pin(self.wait_for_memory(bytes)).await?,
                Interruption::Listing(request) => Box::pin(self.list_without_locks(request)).await?,
            }
            if Instant::now() >= self.deadline {
                return Err(Refusal::DeadlineBefore);
            }
        }
    }

    /// Runs and commits the commands. After an interruption other than a conflict, the loaded entries are unchanged.
    async fn attempt(&mut self, seed: u64) -> Result<Vec<CommandResult>, Interruption> {
        self.load_named_keys().await?;
        self.keys.now_ms = self.fixed_now_ms.unwrap_or_else(|| self.path.now_ms());
        self.check_watched()?;
        let mut progress = BatchProgress::new(seed);
        let mut replies = Vec::with_capacity(self.commands.len());
        if let Err(interruption) = self.run_commands(&mut progress, &mut replies).await {
            self.with_batch(progress, |batch| drop(batch))?;
            return Err(interruption);
        }
        let bytes = progress.memory_bytes();
        let mut outcome = self.with_batch(progress, |batch| batch.commit())?;
        let steps = self.run_followers(&mut replies, &mut outcome, bytes)?;
        if self.role.is_forwarded() && self.is_too_large_to_forward(&replies) {
            return Err(Interruption::Ended(Executed::Declined));
        }
        self.commit(outcome, steps, &mut replies).await?;
        Ok(replies)
    }

    fn check_watched(&mut self) -> Result<(), Interruption> {
        for (key, version) in &self.batch.watched {
            if self.keys.entry(key.as_bytes()).is_err() {
                return Err(self.keys.take_missing().into_interruption());
            } else if self.keys.get(key).map(|held| held.loaded.version(self.keys.now_ms)) != Some(*version) {
                self.keys.release_local();
                return Err(Interruption::Ended(Executed::Aborted));
            }
        }
        Ok(())
    }

    /// Lends `work` the batch. Dropping that undoes its changes.
    pub(super) fn with_batch<T>(&mut self, progress: BatchProgress, work: impl FnOnce(Batch<'_>) -> T) -> Result<T, Refusal> {
        let limits = self.path.limits(spec_of(self.keys.router.view, &self.batch.database.namespace)?);
        let interpreter = interpreter_for(&self.path.state.scripts)?;
        let now_ms = self.keys.now_ms;
        let batch = Batch::resume(&mut self.keys, &interpreter, &limits, now_ms, progress);
        Ok(work(batch))
    }

    pub(super) fn may_take_long(&self) -> bool {
        self.shape.has_script || self.shape.keys.len() > QUICK_KEYS_MAX
    }

    async fn run_commands(&mut self, progress: &mut BatchProgress, replies: &mut Vec<CommandResult>) -> Result<(), Interruption> {
        let mut has_waited = false;
        loop {
            let commands = &self.commands[replies.len()..];
            let reply_bytes_max = if self.batch.is_transaction { usize::MAX } else { self.path.local.options.batch_bytes };
            let deadline = self.deadline;
            let may_take_long = self.may_take_long();
            let notice_level = self.batch.notice_level;
            let runtime = &self.path.local.runtime;
            let stop;
            (*progress, stop) = self.with_batch(std::mem::take(progress), |mut batch| {
                batch.set_notice_level(notice_level);
                let stop = run_possibly_long(runtime, may_take_long, || {
                    run_until_stopped(&mut batch, commands, replies, reply_bytes_max, deadline)
                });
                (batch.suspend(), stop)
            })?;
            self.keys.charge(progress.memory_bytes())?;
            match stop {
                BatchStop::Done if has_waited => return self.check_homes(),
                BatchStop::Done => return Ok(()),
                BatchStop::Deadline => return Err(Refusal::DeadlineBefore.into()),
                BatchStop::NotLoaded => Box::pin(self.fetch_missing(progress)).await?,
            }
            has_waited = true;
        }
    }

    async fn fetch_missing(&mut self, progress: &mut BatchProgress) -> Result<(), Interruption> {
        let missing = self.keys.take_missing();
        if self.shape.has_script && Instant::now() + COMMIT_RESERVE >= self.deadline {
            let what = "seconds to fetch the keys that are not in KEYS, and its listings".into();
            let max = (BATCH_TIMEOUT - COMMIT_RESERVE).as_secs();
            return Err(Refusal::TransactionTooLarge { what, max, setting: "fixed".into() }.into());
        }
        match missing {
            Missing::Key(key) => self.load_found_keys(key, progress).await,
            Missing::Bytes(key) => {
                self.load_bytes(key).await;
                Ok(())
            }
            // A listing waits for the client's earlier writes, which only the client's daemon knows (R3).
            Missing::Listing(_) if self.role.is_forwarded() && !self.path.local.options.has_planted_bug(Mutation::ListAtHome) => {
                Err(Interruption::Ended(Executed::Declined))
            }
            // A script keeps its locks (R9), and so does a part of a larger batch (C6).
            Missing::OnDisk(key) if self.shape.has_script || self.fixed_now_ms.is_some() => {
                self.keys.load_from_disk(self.keys.disk_reads(&key)).await;
                Ok(())
            }
            Missing::Listing(request) if progress.has_script() => self.keys.list_for_script(self.path, request, self.deadline).await,
            other => Err(other.into_interruption()),
        }
    }

    async fn list_without_locks(&mut self, request: ListingRequest) -> Result<(), Refusal> {
        self.release_locks();
        loop {
            match self.keys.list(self.path, request.clone(), self.deadline).await {
                Ok(()) => break,
                Err(Interruption::Memory(bytes)) => self.wait_for_memory(bytes).await?,
                Err(Interruption::Failed(refusal)) => return Err(refusal),
                Err(_) => return Err(Refusal::DeadlineBefore),
            }
        }
        // A listing takes as long as the database is large, and has its own timeouts.
        if !self.shape.has_script {
            self.deadline = self.deadline.max(Instant::now() + BATCH_TIMEOUT / 2);
        }
        Ok(())
    }

    fn unload_all(&mut self) {
        self.keys.clear();
        self.release_locks();
    }

    async fn pause_after_conflict(&mut self) -> Result<(), Refusal> {
        self.unload_all();
        let random = xxhash_rust::xxh3::xxh3_64(&self.path.state.seed().to_le_bytes());
        sleep(Duration::from_millis(random % CONFLICT_PAUSE_MAX_MS)).await;
        if Instant::now() >= self.deadline {
            let detail = "its keys kept changing until the timeout".into();
            return Err(Refusal::TransactionConflict { detail, retry_after: Duration::from_millis(CONFLICT_PAUSE_MAX_MS) });
        }
        Ok(())
    }

    /// Holds neither memory nor locks meanwhile, so that waiting batches cannot block each other (R8).
    async fn wait_for_memory(&mut self, bytes: usize) -> Result<(), Refusal> {
        self.unload_all();
        self.strong_guards.clear();
        self.keys.memory.set(0);
        if !self.batch.is_transaction && self.commands.len() > 1 {
            self.commands = &self.commands[..1];
            self.followers = &[];
            self.shape = BatchShape::of(self.commands, &self.batch.watched);
            return Ok(());
        }
        let bytes_max = self.path.state.memory.bytes_max();
        if bytes > bytes_max {
            let what = "bytes in its keys and replies (`redis.memory_bytes`)".into();
            return Err(Refusal::TransactionTooLarge { what, max: bytes_max as u64, setting: "redis.memory_bytes".into() });
        }
        // It may need more than it has found out so far.
        while !self.keys.memory.try_grow(bytes_max.min(bytes + bytes / 2)) {
            sleep(MEMORY_POLL).await;
            if Instant::now() + COMMIT_RESERVE >= self.deadline {
                return Err(MemoryBudget::exhausted());
            } else if self.keys.memory.try_grow(bytes) {
                break;
            }
        }
        Ok(())
    }

    /// Whether the replies exceed a frame. Nothing is stored before the commit, so the sender can still run the batch itself.
    fn is_too_large_to_forward(&self, replies: &[CommandResult]) -> bool {
        replies.iter().map(CommandResult::bytes_max).sum::<usize>() > self.path.local.options.frame_bytes - (1 << 10)
    }
}

enum BatchStop {
    Done,
    Deadline,
    NotLoaded,
}

fn run_until_stopped(
    batch: &mut Batch<'_>,
    commands: &[Vec<Bytes>],
    replies: &mut Vec<CommandResult>,
    reply_bytes_max: usize,
    deadline: Instant,
) -> BatchStop {
    for arguments in commands {
        let Ok(reply) = batch.run(&borrowed(arguments)) else { return BatchStop::NotLoaded };
        replies.push(batch.result_of(reply));
        if Instant::now() >= deadline {
            return BatchStop::Deadline;
        } else if batch.reply_bytes() > reply_bytes_max {
            break;
        }
    }
    BatchStop::Done
}

pub(super) fn partly_applied(cause: &str) -> Refusal {
    Refusal::OutcomeUnknown { detail: format!("its keys are on several daemons, and one of them failed: {cause}").into() }
}
