//! Runs a batch at this daemon: loads its keys from wherever they are, runs the commands, and commits their effects.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_command::{KeyVersion, RedisBatch, RedisDatabase, Refusal};
use isochrone_config::NamespaceSpec;
use isochrone_ident::{Key, Kind, Slot};
use isochrone_redis::{Batch, Command, Effect, Outcome, Reply};
use isochrone_replica::Session;
use tokio::time::Instant;

use super::interpreters::{interpreter_for, run_long};
use super::keyspace::{BatchKeys, KeyPlace, KeyRouter, Missing};
use super::local::{LoadedKey, SlotGuard};
use super::{BATCH_TIMEOUT, RedisPath, records, spec_of, strong};
use crate::eventual::find::KeyLookup;
use crate::options::Mutation;

/// How many keys are fetched from other daemons at a time.
const CONCURRENT_LOADS: usize = 64;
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
    needs_no_state: bool,
}

impl BatchShape {
    pub(super) fn of<'a>(commands: impl IntoIterator<Item = &'a Vec<Bytes>>, watched: &[(Key, KeyVersion)]) -> Self {
        let (keys, is_blind) = (watched.iter().map(|(key, _)| key.clone()).collect(), watched.is_empty());
        let mut shape =
            Self { keys, may_write: false, has_script: false, spans_keys: false, overwrites: is_blind, needs_no_state: is_blind };
        for arguments in commands.into_iter().map(|arguments| borrowed(arguments)) {
            let Ok(command) = Command::resolve(&arguments) else { continue };
            shape.keys.extend(command.keys(&arguments).filter_map(|key| Key::from_slice(key).ok()));
            shape.may_write |= command.may_write();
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

struct Execution<'a> {
    path: &'a Arc<RedisPath>,
    batch: &'a RedisBatch,
    /// Other clients' batches on the same key, which share the commit.
    followers: &'a [&'a RedisBatch],
    role: Role,
    shape: BatchShape,
    keys: BatchKeys<'a>,
    strong_guards: Vec<SlotGuard>,
    deadline: Instant,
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
        let (view, batch, followers) = (self.local.view.load_full(), batches[0], &batches[1..]);
        let keys = BatchKeys::new(KeyRouter { path: self, view: &view, database: &batch.database, is_chosen: role == Role::Home });
        let mut execution = Execution { path: self, batch, followers, role, shape, keys, strong_guards: Vec::new(), deadline };
        let result = execution.run().await;
        (1 + execution.followers.len(), result)
    }

    /// The version that `WATCH` remembers.
    pub(crate) async fn key_version(self: &Arc<Self>, database: &RedisDatabase, key: &Key) -> Result<KeyVersion, Refusal> {
        self.check_ready(database).await?;
        let view = self.local.view.load_full();
        let loaded =
            KeyRouter { path: self, view: &view, database, is_chosen: false }.read(self, key, Instant::now() + BATCH_TIMEOUT).await?;
        let version = loaded.version(self.now_ms());
        self.unload(loaded);
        Ok(version)
    }
}

impl<'a> KeyRouter<'a> {
    /// Reads a key without locking it.
    pub(super) async fn read(&self, path: &Arc<RedisPath>, key: &Key, deadline: Instant) -> Result<LoadedKey<'a>, Refusal> {
        let (spec, _, place) = self.locate(key.as_bytes())?;
        self.read_at(path, spec, place, key.clone(), deadline).await
    }

    async fn read_at(
        &self,
        path: &Arc<RedisPath>,
        spec: &'a NamespaceSpec,
        place: KeyPlace,
        key: Key,
        deadline: Instant,
    ) -> Result<LoadedKey<'a>, Refusal> {
        let mut loaded = LoadedKey::missing(spec, key.clone());
        let session = path.session_for(loaded.slot);
        let wanted = KeyLookup { spec, slot: loaded.slot, ns: &spec.name, kind: Kind::Value, key: &key, session: &session, deadline };
        match place {
            KeyPlace::Local => return path.load_local(&mut loaded).map(|()| loaded),
            KeyPlace::Strong => return path.load_strong(&mut loaded, deadline).await.map(|()| loaded),
            // Only the home is certain to have what the region's other daemons have written.
            KeyPlace::Remote(home) if path.is_in_region(self.view, home) => {
                let request = KeyLookup { session: &Session::default(), ..wanted }.request(None);
                let response = path.reads.read_from_replica(home, request, deadline.min(Instant::now() + path.local.options.read_deadline));
                if let Some(response) = response.await.ok().filter(|response| wanted.is_fresh_enough(response.age_ms)) {
                    path.load_record(&mut loaded, response.record);
                    return Ok(loaded);
                }
            }
            KeyPlace::Remote(_) | KeyPlace::Unreachable => {}
        }
        path.load_record(&mut loaded, path.reads.find(self.view, &wanted).await?.record);
        Ok(loaded)
    }
}

impl<'a> Execution<'a> {
    async fn run(&mut self) -> Result<Executed, Refusal> {
        let (seed, declared) = (self.path.state.seed(), self.shape.keys.len());
        loop {
            if !self.load().await? {
                return Ok(Executed::Declined);
            }
            let attempt = if self.shape.has_script { run_long(|| self.attempt(seed)) } else { self.attempt(seed) }?;
            match attempt {
                Attempt::Aborted => return Ok(Executed::Aborted),
                Attempt::Lacks(Missing::Failed(refusal)) => return Err(refusal),
                Attempt::Lacks(Missing::Key(key)) => {
                    self.keys.release_local();
                    let max = (self.shape.keys.len() - declared) as u64;
                    if max > 1 && Instant::now() + COMMIT_RESERVE >= self.deadline {
                        let what = "keys that are not in KEYS, because each costs a round trip".into();
                        return Err(Refusal::TransactionTooLarge { what, max, setting: "fixed".into() });
                    }
                    self.shape.keys.insert(key);
                }
                Attempt::Lacks(Missing::Listing(request)) => {
                    self.keys.release_local();
                    let listing = Box::pin(self.path.list(self.keys.router, &request)).await?;
                    self.keys.listings.insert(request, listing);
                    // A listing takes as long as the database is large, and has its own timeouts.
                    self.deadline = self.deadline.max(Instant::now() + BATCH_TIMEOUT / 2);
                }
                Attempt::Ran(replies, outcome) => {
                    if self.role == Role::Home && self.is_too_large_to_forward(&replies) {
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

    /// Loads the keys that are named and not loaded yet. The local ones come last, so that no lock on one is held across a round trip.
    /// Returns `false` if the batch must be declined.
    async fn load(&mut self) -> Result<bool, Refusal> {
        let router = self.keys.router;
        let (mut local, mut others) = (Vec::new(), Vec::new());
        for key in self.shape.keys.iter().filter(|key| !self.keys.keys.contains_key(*key)) {
            match router.locate(key.as_bytes())? {
                (spec, _, KeyPlace::Local) => local.push(LoadedKey::missing(spec, key.clone())),
                (_, _, KeyPlace::Remote(_) | KeyPlace::Unreachable) if self.role == Role::Home => return Ok(false),
                (spec, slot, place) => others.push((spec, slot, place, key.clone())),
            }
        }
        if !others.is_empty() {
            Box::pin(self.load_from_peers(others)).await?;
        }
        for slot in local.iter().map(|loaded| loaded.slot).collect::<BTreeSet<Slot>>() {
            self.keys.guards.insert(slot, self.path.state.locks.lock(slot, self.deadline).await?);
        }
        for mut loaded in local {
            if !self.shape.overwrites {
                self.path.load_local(&mut loaded)?;
            }
            self.keys.insert(KeyPlace::Local, loaded)?;
        }
        Ok(true)
    }

    async fn load_from_peers(&mut self, keys: Vec<(&'a NamespaceSpec, Slot, KeyPlace, Key)>) -> Result<(), Refusal> {
        let (path, router, deadline, shape) = (self.path, self.keys.router, self.deadline, &self.shape);
        let strong: Vec<Slot> = keys.iter().filter(|key| key.2 == KeyPlace::Strong).map(|key| key.1).collect();
        strong::check_key_count(strong.len() + self.keys.keys.values().filter(|key| key.place == KeyPlace::Strong).count())?;
        if shape.may_write && !shape.overwrites && self.strong_guards.is_empty() {
            for slot in strong.into_iter().collect::<BTreeSet<Slot>>() {
                self.strong_guards.push(path.state.strong_locks.lock(slot, deadline).await?);
            }
        }
        let read = |(spec, _, place, key): (&'a NamespaceSpec, Slot, KeyPlace, Key)| async move {
            if shape.overwrites {
                return Ok((place, LoadedKey::missing(spec, key)));
            }
            match router.read_at(path, spec, place, key.clone(), deadline).await {
                // A partitioned region can still delete a key that it knows nothing about.
                Err(_) if shape.needs_no_state && place == KeyPlace::Unreachable => Ok((place, LoadedKey::missing(spec, key))),
                loaded => loaded.map(|loaded| (place, loaded)),
            }
        };
        let reads: Vec<_> = keys.into_iter().map(read).collect();
        let mut reads = stream::iter(reads).buffer_unordered(CONCURRENT_LOADS);
        while let Some((place, loaded)) = reads.try_next().await? {
            self.keys.insert(place, loaded)?;
        }
        Ok(())
    }

    fn attempt(&mut self, seed: u64) -> Result<Attempt, Refusal> {
        let now_ms = self.path.now_ms();
        self.keys.now_ms = now_ms;
        let version_of = |key| self.keys.keys.get(key).map(|key| key.loaded.version(now_ms));
        if self.batch.watched.iter().any(|(key, version)| version_of(key) != Some(*version)) {
            self.keys.release_local();
            return Ok(Attempt::Aborted);
        }
        let limits = self.path.limits(spec_of(self.keys.router.view, &self.batch.database.namespace)?);
        let interpreter = interpreter_for(&self.path.state.scripts)?;
        let is_divisible = self.role == Role::Home && !self.batch.is_transaction;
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
        let (has_local, guards) = (!local.is_empty(), std::mem::take(&mut self.keys.guards).into_values().collect());
        let committed = path.commit_local(self.keys.router.view, local, guards, now_ms, deadline).await;
        committed.map_err(|refusal| if is_partly_applied { partly_applied(&refusal.to_string()) } else { refusal })?;
        is_partly_applied |= has_local;
        self.keys.release_local();
        for key in std::mem::take(&mut self.keys.keys).into_values().filter(|_| !is_partly_applied && remote.is_empty()) {
            path.unload(key.loaded);
        }
        if !remote.is_empty() {
            Box::pin(path.apply_at_homes(&self.batch.database, remote, deadline)).await?;
        }
        outcome.messages.into_iter().for_each(|(channel, payload)| path.publish(&self.batch.database.namespace, channel, payload));
        Ok(true)
    }
}

pub(super) fn partly_applied(cause: &str) -> Refusal {
    Refusal::OutcomeUnknown { detail: format!("its keys are on several daemons, and one of them failed: {cause}").into() }
}
