//! Runs a batch at this daemon: loads its keys from wherever they are, runs the commands, and commits their effects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal};
use isochrone_ident::{Key, NodeId};
use isochrone_redis::{Batch, Command, Effect, Outcome, Reply};
use tokio::time::Instant;

use super::forwarding::UnderLocks;
use super::home_locks::HomeLocks;
use super::index_order::Writes;
use super::interpreters::{interpreter_for, run_long};
use super::keyspace::{BatchKeys, KeyPlace, KeyRouter, Missing};
use super::local::LoadedKey;
use super::{BATCH_TIMEOUT, RedisPath, records, spec_of};
use crate::cluster::slot_locks::SlotGuard;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;

/// The longest pause before a batch that lost a conflict runs again.
const CONFLICT_PAUSE_MAX_MS: u64 = 50;
/// A script that still needs further keys this close to its deadline is refused.
const COMMIT_RESERVE: Duration = Duration::from_secs(2);

/// How an execution ended.
#[derive(Clone)]
pub(super) enum Executed {
    /// A reply for each command, or for the first few of a forwarded pipeline.
    Ran(Vec<Reply>),
    /// A watched key has changed.
    Aborted,
    /// Nothing was applied, and another daemon should run the batch.
    Declined,
    /// Nothing was applied, because a home is changing. The batch must be routed again after a pause.
    Moved,
}

/// Why this daemon runs a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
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

fn borrowed(arguments: &[Bytes]) -> Vec<&[u8]> {
    arguments.iter().map(AsRef::as_ref).collect()
}

/// What is known of commands before they run.
pub(super) struct BatchShape {
    /// The valid keys that they name.
    pub(super) keys: BTreeSet<Key>,
    pub(super) may_write: bool,
    has_script: bool,
    /// Whether one of them can depend on keys that it does not name, as a script or a listing does, or must follow all earlier writes.
    pub(super) spans_keys: bool,
    /// Whether their replies and effects are the same whatever the keys hold.
    pub(super) overwrites: bool,
    /// Whether their effects are.
    pub(super) needs_no_state: bool,
    /// Whether none of them counts as a use of its keys.
    pub(super) only_inspects: bool,
}

impl BatchShape {
    pub(super) fn of<'a>(commands: impl IntoIterator<Item = &'a Vec<Bytes>>, watched: &[(Key, KeyVersion)]) -> Self {
        let (keys, is_blind) = (watched.iter().map(|(key, _)| key.clone()).collect(), watched.is_empty());
        let mut shape = Self {
            keys,
            may_write: false,
            has_script: false,
            spans_keys: false,
            overwrites: is_blind,
            needs_no_state: is_blind,
            only_inspects: true,
        };
        for arguments in commands.into_iter().map(|arguments| borrowed(arguments)) {
            let Ok(command) = Command::resolve(&arguments) else { continue };
            shape.keys.extend(command.keys(&arguments).filter_map(|key| Key::from_slice(key).ok()));
            shape.may_write |= command.may_write();
            shape.only_inspects &= command.only_inspects();
            shape.has_script |= command.is_script();
            shape.spans_keys |= command.is_script() || command.keys(&arguments).next().is_none();
            shape.overwrites &= command.overwrites(&arguments);
            shape.needs_no_state &= command.overwrites(&arguments) || command.deletes();
        }
        shape
    }
}

/// The result of running the commands once.
enum Attempt {
    Ran(Vec<Reply>, Outcome),
    Aborted,
    Lacks(Missing),
}

pub(super) struct Execution<'a> {
    pub(super) path: &'a Arc<RedisPath>,
    batch: &'a RedisBatch,
    /// Other clients' batches on the same key, which share the commit.
    followers: &'a [&'a RedisBatch],
    pub(super) role: Role,
    pub(super) shape: BatchShape,
    pub(super) keys: BatchKeys<'a>,
    pub(super) strong_guards: Vec<SlotGuard>,
    pub(super) home_locks: HomeLocks<'a>,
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
        deadline: Instant,
    ) -> (usize, Result<Executed, Refusal>) {
        let view = self.local.view.load_full();
        let mut execution = Execution::new(self, &view, batches, shape, role, deadline);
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
        execution.fixed_now_ms = Some(now_ms);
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
        let loaded = router.read_at(self, LoadedKey::missing(spec, key.clone()), place, true, Instant::now() + BATCH_TIMEOUT).await?;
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
        let mut keys = BatchKeys::new(KeyRouter { path, view, database: &batch.database, is_chosen: role.is_forwarded() });
        keys.is_stand_in = role == Role::StandIn;
        let home_locks = HomeLocks::new(path);
        Self {
            path,
            batch,
            followers: &batches[1..],
            role,
            shape,
            keys,
            strong_guards: Vec::new(),
            home_locks,
            fixed_now_ms: None,
            deadline,
        }
    }

    async fn run(&mut self) -> Result<Executed, Refusal> {
        let (seed, declared) = (self.path.state.seed(), self.shape.keys.len());
        loop {
            if let Some(ended) = self.load().await? {
                return Ok(ended);
            }
            let attempt = if self.shape.has_script { run_long(|| self.attempt(seed)) } else { self.attempt(seed) }?;
            match attempt {
                Attempt::Aborted => return Ok(Executed::Aborted),
                Attempt::Lacks(Missing::Failed(refusal)) => return Err(refusal),
                Attempt::Lacks(Missing::OtherHome) => return Ok(Executed::Declined),
                Attempt::Lacks(Missing::Key(key)) => {
                    let max = (self.shape.keys.len() - declared) as u64;
                    if max > 1 && Instant::now() + COMMIT_RESERVE >= self.deadline {
                        let what = "keys that are not in KEYS, because each costs a round trip".into();
                        return Err(Refusal::TransactionTooLarge { what, max, setting: "fixed".into() });
                    }
                    self.shape.keys.insert(key);
                }
                Attempt::Lacks(Missing::Listing(request)) => {
                    self.release_locks();
                    let listing = Box::pin(self.path.list(self.keys.router, &request)).await?;
                    self.keys.listings.insert(request, listing);
                    // A listing takes as long as the database is large, and has its own timeouts.
                    self.deadline = self.deadline.max(Instant::now() + BATCH_TIMEOUT / 2);
                }
                Attempt::Ran(replies, outcome) => {
                    if self.role.is_forwarded() && self.is_too_large_to_forward(&replies) {
                        return Ok(Executed::Declined);
                    } else if self.commit(outcome).await? {
                        return Ok(Executed::Ran(replies));
                    } else if self.role == Role::FirstTry {
                        return Ok(Executed::Declined);
                    }
                    self.pause_after_conflict().await?;
                }
            }
            if Instant::now() >= self.deadline {
                return Err(Refusal::DeadlineBefore);
            }
        }
    }

    async fn pause_after_conflict(&mut self) -> Result<(), Refusal> {
        self.keys = BatchKeys::new(self.keys.router);
        self.keys.is_stand_in = self.role == Role::StandIn;
        self.release_locks();
        let random = xxhash_rust::xxh3::xxh3_64(&self.path.state.seed().to_le_bytes());
        tokio::time::sleep(Duration::from_millis(random % CONFLICT_PAUSE_MAX_MS)).await;
        if Instant::now() >= self.deadline {
            let detail = "its keys kept changing until the timeout".into();
            return Err(Refusal::TransactionConflict { detail, retry_after: Duration::from_millis(CONFLICT_PAUSE_MAX_MS) });
        }
        Ok(())
    }

    /// Whether the replies exceed a frame. Nothing is stored before the commit, so the sender can still run the batch itself.
    fn is_too_large_to_forward(&self, replies: &[Reply]) -> bool {
        replies.iter().map(Reply::encoded_bytes_max).sum::<usize>() > self.path.local.options.frame_bytes - (1 << 10)
    }

    fn attempt(&mut self, seed: u64) -> Result<Attempt, Refusal> {
        let now_ms = self.fixed_now_ms.unwrap_or_else(|| self.path.now_ms());
        self.keys.now_ms = now_ms;
        let version_of = |key| self.keys.keys.get(key).map(|key| key.loaded.version(now_ms));
        if self.batch.watched.iter().any(|(key, version)| version_of(key) != Some(*version)) {
            self.keys.release_local();
            return Ok(Attempt::Aborted);
        }
        let limits = self.path.limits(spec_of(self.keys.router.view, &self.batch.database.namespace)?);
        let interpreter = interpreter_for(&self.path.state.scripts)?;
        let is_divisible = self.role.is_forwarded() && !self.batch.is_transaction;
        let mut replies = Vec::with_capacity(self.batch.commands.len());
        let mut batch = Batch::new(&mut self.keys, &interpreter, &limits, now_ms, seed);
        for arguments in &self.batch.commands {
            let Ok(reply) = batch.run(&borrowed(arguments)) else {
                drop(batch);
                let unknown = || Missing::Failed(Refusal::Internal { detail: "a command did not say what it lacks".into() });
                return Ok(Attempt::Lacks(self.keys.missing.take().unwrap_or_else(unknown)));
            };
            replies.push(reply);
            if Instant::now() >= self.deadline {
                return Err(Refusal::DeadlineBefore);
            } else if is_divisible && batch.reply_bytes() > self.path.local.options.batch_bytes {
                break;
            }
        }
        let (bytes, mut outcome) = (batch.reply_bytes() + batch.written_bytes(), batch.commit());
        self.run_followers(&mut replies, &mut outcome, bytes)?;
        Ok(Attempt::Ran(replies, outcome))
    }

    /// Runs followers until the group's replies and writes, of which `bytes` exist already, would fill a message. Drops the others.
    /// None fits after a pipeline that was cut short.
    fn run_followers(&mut self, replies: &mut Vec<Reply>, outcome: &mut Outcome, mut bytes: usize) -> Result<(), Refusal> {
        let (path, now_ms) = (self.path, self.keys.now_ms);
        for (index, follower) in self.followers.iter().enumerate() {
            // Watchers of a strong key must see each client's write.
            let may_write = outcome.effects.is_empty() || self.keys.keys.values().all(|key| key.place != KeyPlace::Strong);
            let limits = path.limits(spec_of(self.keys.router.view, &follower.database.namespace)?);
            let interpreter = interpreter_for(&path.state.scripts)?;
            let mut batch = Batch::new(&mut self.keys, &interpreter, &limits, now_ms, path.state.seed());
            let run = |arguments: &Vec<Bytes>| {
                let reply = batch.run(&borrowed(arguments)).ok()?;
                let fits = bytes + batch.reply_bytes() + batch.written_bytes() <= path.local.options.batch_bytes;
                (fits && (may_write || batch.written_bytes() == 0) && Instant::now() < self.deadline).then_some(reply)
            };
            let Some(ran) = follower.commands.iter().map(run).collect::<Option<Vec<_>>>() else {
                self.followers = &self.followers[..index];
                break;
            };
            bytes += batch.reply_bytes() + batch.written_bytes();
            replies.extend(ran);
            outcome.effects.extend(batch.commit().effects);
        }
        Ok(())
    }

    /// Stores the effects, and publishes the messages. Returns `false`, with nothing applied, if a strong key has changed.
    async fn commit(&mut self, outcome: Outcome) -> Result<bool, Refusal> {
        let (path, now_ms, deadline) = (self.path, self.keys.now_ms, self.deadline);
        let mut effects: BTreeMap<Bytes, Vec<Effect>> = BTreeMap::new();
        outcome.effects.into_iter().for_each(|(key, effect)| effects.entry(key).or_default().push(effect));
        let (mut strong, mut local, mut remote) = (Vec::new(), Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for (name, key) in &mut self.keys.keys {
            let effects = effects.remove(name.as_bytes()).unwrap_or_default();
            path.local.traffic.count_key(&key.loaded.spec.name, name.as_bytes(), !effects.is_empty());
            if effects.iter().all(|effect| *effect == Effect::Expired) && !self.shape.needs_no_state {
                path.local.lookups.count(&key.loaded.spec.name, key.loaded.exists(now_ms));
            }
            match key.place {
                KeyPlace::Strong => strong.push((&mut key.loaded, effects)),
                _ if effects.iter().all(|effect| *effect == Effect::Expired) => {}
                KeyPlace::Remote(home) => {
                    remote.entry(home).or_default().extend(records::commands_for(name.as_bytes(), key.initial_type, effects));
                }
                KeyPlace::Unreachable if !effects.last().is_some_and(records::is_plain) || key.loaded.spec.ttl_max.is_some() => {
                    return Err(Refusal::NoReplica { detail: "only SET and DEL work without one; nothing was applied".into() });
                }
                KeyPlace::Local | KeyPlace::Unreachable => local.push((&mut key.loaded, effects)),
            }
        }
        let mut is_partly_applied = strong.iter().any(|(_, effects)| !effects.is_empty());
        let is_conditional = !self.shape.overwrites && !path.local.options.has_planted_bug(Mutation::CommitWithoutCondition);
        if !strong.is_empty() && !Box::pin(path.commit_strong(strong, is_conditional, now_ms, deadline)).await? {
            return Ok(false);
        }
        self.strong_guards.clear();
        let own = Writes::of_effects(local.iter().flat_map(|(_, effects)| effects));
        let goes_first = |_: &NodeId, commands: &mut Vec<Vec<Bytes>>| path.orders_indexes() && Writes::of_commands(commands) < own;
        let earlier = BTreeMap::from_iter(remote.extract_if(.., goes_first));
        if !earlier.is_empty() {
            Box::pin(path.apply_at_homes(&self.batch.database, earlier, &mut self.home_locks, now_ms, deadline)).await?;
            is_partly_applied = true;
        }
        let (has_local, guards) = (!local.is_empty(), std::mem::take(&mut self.keys.guards).into_values().collect());
        let committed = path.commit_local(self.keys.router.view, local, guards, now_ms, deadline).await;
        committed.map_err(|refusal| if is_partly_applied { partly_applied(&refusal.to_string()) } else { refusal })?;
        is_partly_applied |= has_local;
        self.keys.release_local();
        for key in std::mem::take(&mut self.keys.keys).into_values().filter(|_| !is_partly_applied && remote.is_empty()) {
            path.unload(key.loaded);
        }
        if !remote.is_empty() {
            Box::pin(path.apply_at_homes(&self.batch.database, remote, &mut self.home_locks, now_ms, deadline)).await?;
        }
        outcome.messages.into_iter().for_each(|(channel, payload)| path.publish(&self.batch.database.namespace, channel, payload));
        Ok(true)
    }
}

pub(super) fn partly_applied(cause: &str) -> Refusal {
    Refusal::OutcomeUnknown { detail: format!("its keys are on several daemons, and one of them failed: {cause}").into() }
}
