//! The fast path: runs a command on keys that are in this daemon's memory, without waiting. It gives up, with nothing applied, wherever
//! the slow path would wait or fail.

use isochrone_command::RedisDatabase;
use isochrone_command::internal::UNCHARGED_BYTES;
use isochrone_config::{Mode, NamespaceSpec, Retention};
use isochrone_ident::{Hlc, Key, Namespace, Slot};
use isochrone_redis::internal::{CommandResult, NoticeLevel, Property};
use isochrone_redis::{Batch, Command, Effect, Entry, Keyspace, NotLoaded, Outcome, ScanPage};
use isochrone_replica::Record;
use isochrone_store::internal::Lookup;
use tokio::sync::MutexGuard;

use super::RedisPath;
use super::interpreters::interpreter_for;
use super::local::{KeyAccess, LoadedKey};
use super::records::is_too_large_to_load;
use super::shape::borrowed;
use crate::cluster::view::ClusterView;

/// The most keys that a read may have on the fast path.
const KEYS_MAX: usize = 128;
/// The first keys of this many commands are brought into the processor's cache together.
const PREFETCH_COMMANDS: usize = 16;

/// A command that the fast path may run: a read, or a write of one evictable key.
#[derive(Clone, Copy)]
pub(super) struct FastCommand<'a> {
    pub(super) command: &'a Command,
    arguments: &'a [&'a [u8]],
    pub(super) spec: &'a NamespaceSpec,
    pub(super) key_count: usize,
}

impl<'a> FastCommand<'a> {
    /// Returns a command on eventual keys, or on none.
    pub(super) fn of(view: &'a ClusterView, database: &RedisDatabase, command: &'a Command, arguments: &'a [&'a [u8]]) -> Option<Self> {
        if command.is_script() || command.needs_strong_keys() || command.has(Property::MeasuresRecord) {
            return None;
        }
        let mut key_count = 0;
        for key in command.keys(arguments) {
            key_count += 1;
            if key_count > KEYS_MAX || (database.strong_keys.is_some() && *database.namespace_of(key) != database.namespace) {
                return None;
            }
        }
        let spec = view.namespace(&database.namespace)?;
        let is_fast = match key_count {
            0 => !command.may_write(),
            1 if command.may_write() => spec.mode == Mode::Eventual && spec.keeping == Retention::Evictable,
            _ => spec.mode == Mode::Eventual && !command.may_write(),
        };
        is_fast.then_some(Self { command, arguments, spec, key_count })
    }

    /// Returns a command that only reads, if it has keys and they are all in one namespace.
    pub(super) fn read_in_one_namespace(
        view: &'a ClusterView,
        database: &RedisDatabase,
        command: &'a Command,
        arguments: &'a [&'a [u8]],
    ) -> Option<Self> {
        if command.may_write() || command.is_script() || command.has(Property::MeasuresRecord) {
            return None;
        }
        let mut keys = command.keys(arguments);
        let ns = database.namespace_of(keys.next()?);
        let mut key_count = 1;
        for key in keys {
            key_count += 1;
            if key_count > KEYS_MAX || database.namespace_of(key) != ns {
                return None;
            }
        }
        Some(Self { command, arguments, spec: view.namespace(ns)?, key_count })
    }

    /// Its keys, not yet loaded. An invalid one is `None`.
    pub(super) fn keys(self) -> impl Iterator<Item = Option<LoadedKey<'a>>> {
        let access = if self.command.deletes() {
            KeyAccess::Delete
        } else if self.command.only_inspects() {
            KeyAccess::Inspect
        } else {
            KeyAccess::Use
        };
        self.command.keys(self.arguments).map(move |key| {
            let mut loaded = LoadedKey::missing(self.spec, Key::long(key).ok()?);
            loaded.access = access;
            Some(loaded)
        })
    }
}

/// What the caller of the fast path needs from it.
#[derive(Clone, Copy)]
pub(super) struct FastOptions {
    pub(super) notice_level: NoticeLevel,
    pub(super) reply_bytes_max: usize,
    /// Nothing is stored with a later version (R4).
    pub(super) fence: Option<Hlc>,
}

impl FastOptions {
    /// For a client of this daemon.
    pub(super) const fn local(notice_level: NoticeLevel) -> Self {
        Self { notice_level, reply_bytes_max: usize::MAX, fence: None }
    }
}

/// The keyspace of one command, whose keys are all loaded.
struct CommandKeys<'a, 'b> {
    path: &'a RedisPath,
    ns: &'a Namespace,
    keys: &'a mut [LoadedKey<'b>],
    /// A command goes through its keys in order, so a search starts where the last one ended.
    last_position: usize,
    now_ms: i64,
}

impl<'b> CommandKeys<'_, 'b> {
    fn find(&mut self, key: &[u8]) -> Option<&mut LoadedKey<'b>> {
        let mut positions = (self.last_position..self.keys.len()).chain(0..self.last_position);
        self.last_position = positions.find(|position| self.keys[*position].key.as_bytes() == key)?;
        Some(&mut self.keys[self.last_position])
    }
}

impl Keyspace for CommandKeys<'_, '_> {
    fn entry(&mut self, key: &[u8]) -> Result<&mut Option<Entry>, NotLoaded> {
        self.find(key).map(|loaded| &mut loaded.entry).ok_or(NotLoaded)
    }

    fn report_refusal(&self, command: &'static str, error: &str) {
        self.path.state.refused.refuse(command, error);
    }

    fn report_change(&mut self, key: &[u8]) {
        if let Some(loaded) = self.find(key) {
            loaded.has_changed = true;
        }
    }

    fn report_claim(&self, key: &[u8]) {
        self.path.record_claim(self.ns, key, self.now_ms);
    }

    fn report_removal(&self, key: &[u8]) {
        self.path.state.lock_keys.record_removal(self.ns, key, self.now_ms);
    }

    fn load_bytes(&mut self, _: &[u8]) -> Result<(), NotLoaded> {
        Err(NotLoaded)
    }

    fn scan(&mut self, _: &[u8], _: u64, _: usize, _: i64) -> Result<ScanPage, NotLoaded> {
        Err(NotLoaded)
    }

    fn key_count(&mut self, _: i64) -> Result<u64, NotLoaded> {
        Err(NotLoaded)
    }

    fn random_key(&mut self, _: u64, _: i64) -> Result<Option<bytes::Bytes>, NotLoaded> {
        Err(NotLoaded)
    }

    /// `PUBLISH` does not take the fast path.
    fn subscriber_count(&self, _: &[u8]) -> usize {
        0
    }
}

impl RedisPath {
    /// Runs a client's command if that needs no wait.
    pub(crate) fn try_run(
        &self,
        database: &RedisDatabase,
        command: &Command,
        arguments: &[&[u8]],
        level: NoticeLevel,
    ) -> Option<CommandResult> {
        let view = self.local.view.load();
        if !self.allows_fast_path(&view, database) {
            return None;
        }
        match FastCommand::of(&view, database, command, arguments) {
            Some(fast) => self.try_command(&view, fast, FastOptions::local(level)),
            None => self.try_leased_read(&view, database, command, arguments, level),
        }
    }

    /// Runs the first commands of a pipeline, as far as they need no wait and their replies fit.
    pub(super) fn try_pipeline(
        &self,
        database: &RedisDatabase,
        commands: &[Vec<bytes::Bytes>],
        mut options: FastOptions,
    ) -> Vec<CommandResult> {
        let view = self.local.view.load();
        let mut results = Vec::with_capacity(commands.len());
        if !self.allows_fast_path(&view, database) {
            return results;
        }
        for (index, arguments) in commands.iter().enumerate() {
            if index.is_multiple_of(PREFETCH_COMMANDS) && index + 1 < commands.len() {
                let next = commands[index..].iter().take(PREFETCH_COMMANDS);
                self.prefetch(&database.namespace, &Vec::from_iter(next.filter_map(|arguments| Some(&arguments.get(1)?[..]))));
            }
            let arguments = borrowed(arguments);
            let Ok(command) = Command::resolve(&arguments) else { break };
            let Some(fast) = FastCommand::of(&view, database, command, &arguments) else { break };
            let Some(result) = self.try_command(&view, fast, options) else { break };
            options.reply_bytes_max = options.reply_bytes_max.saturating_sub(result.bytes_max());
            results.push(result);
        }
        results
    }

    pub(super) fn allows_fast_path(&self, view: &ClusterView, database: &RedisDatabase) -> bool {
        self.local.knows_format() && !self.local.is_out_of_cluster() && view.may_keep(database.namespaces())
    }

    fn try_command(&self, view: &ClusterView, fast: FastCommand<'_>, options: FastOptions) -> Option<CommandResult> {
        match fast.key_count {
            0 => self.finish_read(view, fast, Vec::new(), options),
            1 => self.try_one_key(view, fast, options),
            _ => {
                let mut keys = fast.keys().collect::<Option<Vec<_>>>()?;
                self.prefetch(&fast.spec.name, &Vec::from_iter(fast.command.keys(fast.arguments)));
                self.try_load_together(view, &mut keys)?;
                self.finish_read(view, fast, keys, options)
            }
        }
    }

    fn try_one_key(&self, view: &ClusterView, fast: FastCommand<'_>, options: FastOptions) -> Option<CommandResult> {
        let FastCommand { command, arguments, spec, .. } = fast;
        let mut loaded = fast.keys().next()??;
        let _guard = self.try_lock_at_home(view, spec, loaded.slot)?;
        if !command.overwrites(arguments) {
            self.try_load(&mut loaded)?;
        }
        let now = self.local.now();
        let now_ms = now.millis().cast_signed();
        let (result, Outcome { effects, .. }) = self.run_on(fast, std::slice::from_mut(&mut loaded), now_ms, options)?;
        if effects.iter().any(|(_, effect)| *effect != Effect::Expired) {
            self.writes.check_writable(view, &spec.name, now).ok()?;
            let first = self.local.stamps.issue(now);
            let effects = effects.into_iter().map(|(_, effect)| effect);
            let is_stored = self.record_effects(&mut loaded, effects, &mut Some(first), now_ms).is_ok()
                && options.fence.is_none_or(|fence| self.local.stamps.last() <= fence)
                && self.put_in_memory(&loaded, first);
            if !is_stored {
                self.local.stamps.settle(first);
                return None;
            }
        }
        self.count_and_unload(view, loaded, command.may_write(), now_ms);
        Some(result)
    }

    /// Loads local keys as they all were at one time (C6).
    pub(super) fn try_load_together(&self, view: &ClusterView, keys: &mut [LoadedKey<'_>]) -> Option<()> {
        let _guards = self.try_lock_all(view, keys)?;
        keys.iter_mut().try_for_each(|loaded| self.try_load(loaded))
    }

    /// Runs a command that only reads, on its loaded keys.
    pub(super) fn finish_read(
        &self,
        view: &ClusterView,
        fast: FastCommand<'_>,
        mut keys: Vec<LoadedKey<'_>>,
        options: FastOptions,
    ) -> Option<CommandResult> {
        let now_ms = self.now_ms();
        let (result, _) = self.run_on(fast, &mut keys, now_ms, options)?;
        for loaded in keys {
            self.count_and_unload(view, loaded, false, now_ms);
        }
        Some(result)
    }

    /// Locks a slot of which this daemon is the home.
    fn try_lock_at_home(&self, view: &ClusterView, spec: &NamespaceSpec, slot: Slot) -> Option<MutexGuard<'_, ()>> {
        let guard = self.state.locks.of(slot).try_lock().ok()?;
        let is_home = self.is_serving(view, spec, slot) && self.home_of(view, spec, slot) == Some(self.local.id());
        is_home.then_some(guard)
    }

    pub(super) fn try_lock_all(&self, view: &ClusterView, keys: &[LoadedKey<'_>]) -> Option<Vec<MutexGuard<'_, ()>>> {
        let mut guards = Vec::with_capacity(keys.len());
        for (position, loaded) in keys.iter().enumerate() {
            if !keys[..position].iter().any(|earlier| earlier.slot == loaded.slot) {
                guards.push(self.try_lock_at_home(view, loaded.spec, loaded.slot)?);
            }
        }
        Some(guards)
    }

    /// A local key's record, if it is in memory and this replica lacks nothing of it. The inner `None` is a missing key.
    pub(super) fn try_read_record(&self, loaded: &LoadedKey<'_>) -> Option<Option<Record>> {
        let record = self.read_local(loaded, false).ok()?.in_memory()?;
        self.reads.states.is_complete(loaded.spec, record.as_ref()).then_some(record)
    }

    fn try_load(&self, loaded: &mut LoadedKey<'_>) -> Option<()> {
        let stable = self.watermarks.stable();
        let found = self.read_local(loaded, false).ok()?;
        let record = match &found {
            Lookup::Hit(record) if loaded.access == KeyAccess::Delete && is_too_large_to_load(record) => return None,
            Lookup::Hit(record) => Some(record),
            Lookup::Miss | Lookup::Indexed(_) => None,
            Lookup::OnDisk => return None,
        };
        if !self.reads.states.is_complete(loaded.spec, record) {
            return None;
        }
        self.load_found(loaded, found, stable).ok()
    }

    pub(super) fn run_on(
        &self,
        fast: FastCommand<'_>,
        keys: &mut [LoadedKey<'_>],
        now_ms: i64,
        options: FastOptions,
    ) -> Option<(CommandResult, Outcome)> {
        let interpreter = interpreter_for(&self.state.scripts).ok()?;
        let limits = self.limits(fast.spec);
        let mut keyspace = CommandKeys { path: self, ns: &fast.spec.name, keys, last_position: 0, now_ms };
        let mut batch = Batch::new(&mut keyspace, &interpreter, &limits, now_ms, self.state.seed());
        batch.set_notice_level(options.notice_level);
        let reply = batch.run_resolved(fast.command, fast.arguments).ok()?;
        let bytes = batch.reply_bytes();
        if bytes > options.reply_bytes_max || (bytes > UNCHARGED_BYTES && !self.state.memory.has_room(bytes)) {
            return None;
        }
        Some((batch.result_of(reply), batch.commit()))
    }

    pub(super) fn count_and_unload(&self, view: &ClusterView, loaded: LoadedKey<'_>, is_write: bool, now_ms: i64) {
        if !is_write {
            self.count_lookup(view, &loaded, loaded.access == KeyAccess::Use, now_ms);
        }
        self.local.traffic.count_key(&loaded.spec.name, loaded.key.as_bytes(), is_write);
        self.unload(loaded);
    }
}
