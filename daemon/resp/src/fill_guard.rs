//! The keys that a connection has missed in a database with `fill_guard`. Its next `SET` of such a key is a fill (F6).

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use isochrone_command::internal::MissTime;
use isochrone_command::{RedisBatch, RedisDatabase, Refusal};
use isochrone_ident::Key;
use isochrone_redis::internal::CommandResult;
use isochrone_redis::{Command, Reply};
use tokio::time::Instant;

use crate::catalog::{Resolved, resolve};
use crate::session::{Client, borrowed};

/// With more misses, a connection forgets the older half.
const MISSES_MAX: usize = 2048;

/// By the hash of the database and the key, each with the end of its guard.
#[derive(Default)]
pub(crate) struct RecentMisses(BTreeMap<u64, (MissTime, Instant)>);

fn hash_of(database: &RedisDatabase, key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (database.number, key).hash(&mut hasher);
    hasher.finish()
}

fn reads_strings(command: &Command) -> bool {
    matches!(command.name(), "get" | "getex" | "mget")
}

fn data_command(arguments: &[&[u8]]) -> Option<&'static Command> {
    match resolve(arguments) {
        Ok(Resolved::Data(command)) => Some(command),
        _ => None,
    }
}

impl RecentMisses {
    fn get(&self, database: &RedisDatabase, key: &[u8]) -> Option<MissTime> {
        self.0.get(&hash_of(database, key)).filter(|(_, until)| Instant::now() < *until).map(|(miss, _)| *miss)
    }

    /// Whether the command writes a key that was missed. It must then run in a batch.
    pub(crate) fn is_written_by(&self, database: &RedisDatabase, command: &Command, arguments: &[&[u8]]) -> bool {
        !self.0.is_empty() && command.may_write() && command.keys(arguments).any(|key| self.get(database, key).is_some())
    }

    /// Records the misses in a command's reply, and forgets those of the other keys that it has read or written.
    pub(crate) fn record(
        &mut self,
        database: &RedisDatabase,
        command: &Command,
        arguments: &[&[u8]],
        reply: &Reply,
        miss_time: impl Fn() -> Option<MissTime>,
    ) {
        let Some(guard) = database.fill_guard else { return };
        let is_read = reads_strings(command);
        if matches!(reply, Reply::Error(_)) || !(is_read || command.may_write()) {
            return;
        }
        for (index, key) in command.keys(arguments).enumerate() {
            let value = if let Reply::Array(values) = reply { values.get(index) } else { Some(reply) };
            let is_miss = is_read && value == Some(&Reply::Nil) && *database.namespace_of(key) == database.namespace;
            if is_miss && let Some(miss) = miss_time() {
                self.insert(hash_of(database, key), miss, Instant::now() + guard);
            } else if !self.0.is_empty() {
                self.0.remove(&hash_of(database, key));
            }
        }
    }

    fn insert(&mut self, hash: u64, miss: MissTime, until: Instant) {
        if self.0.len() >= MISSES_MAX {
            let mut by_age = Vec::from_iter(std::mem::take(&mut self.0));
            by_age.sort_unstable_by_key(|(_, (_, until))| *until);
            self.0.extend(by_age.drain(MISSES_MAX / 2..));
        }
        self.0.insert(hash, (miss, until));
    }
}

impl Client {
    /// Runs a batch in a database with `fill_guard`. A write that depends on its key, such as `SET NX` or one after `WATCH`, is no fill.
    pub(crate) async fn run_guarded(&mut self, mut batch: RedisBatch) -> Result<Option<Vec<CommandResult>>, Refusal> {
        let database = Arc::clone(&batch.database);
        let commands: Vec<Vec<Bytes>> = batch.commands.clone();
        let mut has_reads = false;
        for arguments in commands.iter().map(|arguments| borrowed(arguments)) {
            let Some(command) = data_command(&arguments) else { continue };
            has_reads |= reads_strings(command);
            if command.overwrites(&arguments) && batch.watched.is_empty() {
                let missed = |key| Some((Key::long(key).ok()?, self.misses.get(&database, key)?));
                batch.misses.extend(command.keys(&arguments).filter_map(missed));
            }
        }
        // A key's home sees this clock with the read, so its later writes are later than the miss.
        let miss_time = if has_reads { self.service.backend.miss_time() } else { None };
        let results = self.service.backend.run_some(batch).await?;
        for (arguments, result) in commands.iter().map(|arguments| borrowed(arguments)).zip(results.iter().flatten()) {
            if let Some(command) = data_command(&arguments) {
                self.misses.record(&database, command, &arguments, &result.reply, || miss_time);
            }
        }
        Ok(results)
    }
}
