//! Runs commands atomically against a keyspace.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use crate::commands::Command;
use crate::effect::{Effect, Undo};
use crate::events::is_removal_event;
use crate::failure::{Failure, Result, WRONG_TYPE, excerpt};
use crate::keyspace::{Keyspace, NotLoaded};
use crate::limits::Limits;
use crate::notice::{CommandResult, Notice, NoticeLevel};
use crate::reply::Reply;
use crate::script::{Interpreter, RunningScript};
use crate::value::{Collection, Elements, Entry, Hash, List, Set, SortedSet, Value};

/// What recording an effect or a message costs besides its payload.
const RECORD_OVERHEAD_BYTES: usize = 128;
const CHANNEL_BYTES_MAX: usize = 1024;
/// A longer value is not the name of a lock's holder.
const CLAIM_BYTES_MAX: usize = 256;

/// What a committed batch did, in order.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Outcome {
    /// Each key with its effect. They have been applied to the keyspace.
    pub effects: Vec<(Bytes, Effect)>,
    /// Each channel with the message to publish on it.
    pub messages: Vec<(Bytes, Bytes)>,
}

/// Commands that take effect together, at one instant. Call [`run`](Self::run) for each and then [`commit`](Self::commit).
/// Dropping a batch undoes its changes to the keyspace.
pub struct Batch<'a> {
    pub(crate) keyspace: &'a mut dyn Keyspace,
    pub(crate) interpreter: &'a Interpreter,
    pub(crate) limits: &'a Limits,
    pub(crate) now_ms: i64,
    pub(crate) progress: BatchProgress,
}

/// What a batch has done so far. It can wait, and move to another thread, while the keyspace loads what the batch needs.
#[derive(Default)]
pub struct BatchProgress {
    seed: u64,
    draws: u64,
    outcome: Outcome,
    /// One for each effect.
    undo: SmallVec<Undo, 1>,
    recorded_bytes: usize,
    reply_bytes: usize,
    pub(crate) can_suspend: bool,
    notice_level: NoticeLevel,
    /// Those of the running command.
    notices: Vec<Notice>,
    read_notice_bytes: usize,
    /// The name of the running command.
    pub(crate) command: &'static str,
    /// Whether the running command only reads.
    pub(crate) is_read_only: bool,
    /// Whether the running command writes only what does not exist yet.
    pub(crate) is_only_if_missing: bool,
    /// The hash of the key that the running script has read last.
    tested_key: Option<u64>,
    /// The script that waits, and where it began.
    pub(crate) script: Option<Box<RunningScript>>,
    script_start: Savepoint,
}

impl BatchProgress {
    /// That of a batch which has run nothing.
    pub fn new(seed: u64) -> Self {
        Self { seed, can_suspend: true, ..Self::default() }
    }

    /// For a script that waits for `key`: the keys of its command, those that it will probably use next, and whether it deletes them.
    pub fn wanted_keys(&mut self, key: &[u8]) -> (Vec<Bytes>, bool) {
        let Some(script) = &mut self.script else { return (Vec::new(), false) };
        let arguments: Vec<&[u8]> = script.pending.iter().map(AsRef::as_ref).collect();
        let Ok(command) = Command::resolve(&arguments) else { return (Vec::new(), false) };
        let mut keys: Vec<Bytes> = command.keys(&arguments).map(Bytes::copy_from_slice).collect();
        keys.extend(script.read_ahead.after(key));
        (keys, command.deletes())
    }

    /// Whether a script waits. Otherwise the batch can only repeat the command that lacked something.
    pub fn has_script(&self) -> bool {
        self.script.is_some()
    }

    /// Whether it has changed a key.
    pub fn has_effects(&self) -> bool {
        !self.outcome.effects.is_empty()
    }

    /// The memory of its effects, its replies and its script.
    pub fn memory_bytes(&self) -> usize {
        self.recorded_bytes + self.reply_bytes + self.read_notice_bytes + self.script.as_ref().map_or(0, |script| script.memory_bytes())
    }
}

#[derive(Clone, Copy, Default)]
struct Savepoint {
    effects: usize,
    messages: usize,
    notices: usize,
    recorded_bytes: usize,
}

impl<'a> Batch<'a> {
    /// `now_ms` is the time since the Unix epoch. `seed` determines what `SPOP`, `math.random` and their relatives select.
    pub fn new(keyspace: &'a mut dyn Keyspace, interpreter: &'a Interpreter, limits: &'a Limits, now_ms: i64, seed: u64) -> Self {
        Self::resume(keyspace, interpreter, limits, now_ms, BatchProgress { seed, ..BatchProgress::default() })
    }

    /// Continues a batch, with the same keyspace and time. After [`NotLoaded`], run the same command again.
    #[doc(hidden)]
    pub fn resume(
        keyspace: &'a mut dyn Keyspace,
        interpreter: &'a Interpreter,
        limits: &'a Limits,
        now_ms: i64,
        progress: BatchProgress,
    ) -> Self {
        Self { keyspace, interpreter, limits, now_ms, progress }
    }

    /// Leaves the changes in the keyspace, and releases it.
    #[doc(hidden)]
    pub fn suspend(mut self) -> BatchProgress {
        std::mem::take(&mut self.progress)
    }

    /// Runs one command. `arguments` starts with its name.
    ///
    /// A command that fails has no effect, and the batch can continue. As in Redis, a script that raises an error keeps its earlier
    /// writes. A script that exceeds a limit keeps none.
    pub fn run(&mut self, arguments: &[&[u8]]) -> std::result::Result<Reply, NotLoaded> {
        Command::resolve(arguments).map_or_else(Ok, |command| self.run_resolved(command, arguments))
    }

    /// Like [`run`](Self::run), if the caller has [resolved](Command::resolve) the command.
    pub fn run_resolved(&mut self, command: &Command, arguments: &[&[u8]]) -> std::result::Result<Reply, NotLoaded> {
        if !command.accepts(arguments.len()) {
            return Ok(Reply::error(&crate::failure::wrong_arity(command.name())));
        }
        let (start, result) = match self.progress.script.take() {
            Some(script) => (self.progress.script_start, self.interpreter.resume(self, *script)),
            None => {
                self.progress.tested_key = None;
                (self.savepoint(), command.run(self, arguments))
            }
        };
        let failure = match result.and_then(|reply| self.charge_reply(reply)) {
            Ok(reply) => return Ok(reply),
            Err(failure) => failure,
        };
        if self.progress.has_script() {
            self.progress.script_start = start;
        } else {
            self.roll_back(start);
        }
        match failure {
            Failure::Error(message) => Ok(Reply::error(&message)),
            Failure::Limit(limit) => Ok(Reply::error(&self.exceed(command, &limit))),
            Failure::Fatal(message) => {
                self.keyspace.report_refusal(command.name(), &message);
                Ok(Reply::error(&message))
            }
            Failure::NotLoaded => Err(NotLoaded),
        }
    }

    /// Selects the notices that the following commands record.
    #[doc(hidden)]
    pub fn set_notice_level(&mut self, level: NoticeLevel) {
        self.progress.notice_level = level;
    }

    /// Adds its notices to the reply of the command that has just run.
    #[doc(hidden)]
    pub fn result_of(&mut self, reply: Reply) -> CommandResult {
        CommandResult { reply, notices: std::mem::take(&mut self.progress.notices) }
    }

    /// An upper bound on the encoded size of the successful commands' replies.
    pub fn reply_bytes(&self) -> usize {
        self.progress.reply_bytes
    }

    /// The approximate size of its effects and messages. It is 0 only if there are none.
    pub fn written_bytes(&self) -> usize {
        self.progress.recorded_bytes
    }

    /// Keeps the changes, and returns them.
    pub fn commit(mut self) -> Outcome {
        self.progress.undo.clear();
        std::mem::take(&mut self.progress.outcome)
    }

    /// Runs a command for a script.
    pub(crate) fn run_command(&mut self, command: &Command, arguments: &[&[u8]]) -> Result<Reply> {
        if !command.may_write()
            && let Some(key) = command.keys(arguments).next()
        {
            self.progress.tested_key = Some(xxh3_64(key));
        }
        let start = self.savepoint();
        match command.run(self, arguments).inspect_err(|_| self.roll_back(start)) {
            Err(Failure::Limit(limit)) => Err(self.exceed(command, &limit).into()),
            result => result,
        }
    }

    /// Reports that a command has exceeded a limit, and returns its error (R11).
    fn exceed(&self, command: &Command, limit: &str) -> String {
        let message = format!("LIMIT {limit}");
        self.keyspace.report_refusal(command.name(), &message);
        message
    }

    fn savepoint(&self) -> Savepoint {
        let BatchProgress { ref outcome, recorded_bytes, .. } = self.progress;
        Savepoint { effects: outcome.effects.len(), messages: outcome.messages.len(), notices: self.progress.notices.len(), recorded_bytes }
    }

    /// Reports a command as not supported, and returns its error.
    pub(crate) fn refuse(&mut self, name: &'static str, message: String) -> Failure {
        self.keyspace.report_unsupported(name, &message);
        message.into()
    }

    /// Fails unless the key may hold a list.
    pub(crate) fn require_strong(&mut self, command: &'static str, key: &[u8]) -> Result<()> {
        match self.keyspace.list_refusal(key) {
            Some(reason) => Err(self.refuse(command, format!("LIMIT unsupported command '{command}' on '{}': {reason}", excerpt(key)))),
            None => Ok(()),
        }
    }

    fn roll_back(&mut self, to: Savepoint) {
        for ((key, _), undo) in self.progress.outcome.effects.drain(to.effects..).zip(self.progress.undo.drain(to.effects..)).rev() {
            // Cannot fail: the key was loaded when it was written.
            if let Ok(slot) = self.keyspace.entry(&key) {
                undo.restore(slot);
            }
        }
        self.progress.outcome.messages.truncate(to.messages);
        // An error depends on what was read, and a script's reply may depend on the error.
        self.progress.notices.extract_if(to.notices.., |notice| !matches!(notice, Notice::Read { .. })).for_each(drop);
        self.progress.recorded_bytes = to.recorded_bytes;
    }

    fn check_key(&self, key: &[u8]) -> Result<()> {
        if key.len() > self.limits.key_bytes {
            return Err(Failure::Limit(format!("key of {} bytes exceeds the limit of {} bytes", key.len(), self.limits.key_bytes)));
        } else if key.is_empty() && !self.limits.allows_empty_key {
            return Err(Failure::Limit("a key must not be empty".to_owned()));
        }
        Ok(())
    }

    /// The entry of `key`, unless it has expired.
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<&Entry>> {
        self.check_key(key)?;
        if self.keyspace.entry(key)?.as_ref().is_some_and(|entry| entry.has_expired(self.now_ms)) {
            self.record(key, Effect::Expired)?;
            // Its commit is a delete, so the store cannot report the expiry any more.
            if self.keyspace.is_strong(key) {
                self.notify(key, "expired");
            }
        }
        if self.progress.notice_level == NoticeLevel::Reads && self.progress.is_read_only {
            self.notice_read(key)?;
        }
        Ok(self.keyspace.entry(key)?.as_ref())
    }

    fn notice_read(&mut self, key: &[u8]) -> Result<()> {
        if matches!(self.progress.notices.last(), Some(Notice::Read { key: last, .. }) if last == key) {
            return Ok(());
        }
        let expires_at_ms = self.keyspace.entry(key)?.as_ref().and_then(|entry| entry.expires_at_ms);
        let notice = Notice::Read { key: Bytes::copy_from_slice(key), ttl_ms: expires_at_ms.map(|at_ms| at_ms.abs_diff(self.now_ms) + 1) };
        self.progress.read_notice_bytes += notice.bytes();
        if self.progress.read_notice_bytes > self.limits.batch_bytes {
            return Err(Failure::Limit(format!("a tracking client may read at most {} bytes of keys at once", self.limits.batch_bytes)));
        }
        self.progress.notices.push(notice);
        Ok(())
    }

    /// Records a keyspace event after its write. If that has emptied a collection, `del` follows.
    pub(crate) fn notify(&mut self, key: &[u8], name: &'static str) {
        if self.progress.notice_level < NoticeLevel::Changes {
            return;
        }
        self.notice_event(key, Some(name));
        if !is_removal_event(name.as_bytes()) && matches!(self.keyspace.entry(key), Ok(None)) {
            self.notice_event(key, Some("del"));
        }
    }

    /// The same for an event that has its command's name.
    pub(crate) fn notify_command(&mut self, key: &[u8]) {
        self.notify(key, self.progress.command);
    }

    pub(crate) fn notice_event(&mut self, key: &[u8], name: Option<&'static str>) {
        let BatchProgress { notice_level, notices, .. } = &mut self.progress;
        let is_repeated = name.is_none() && matches!(notices.last(), Some(Notice::Event { key: last, .. }) if last == key);
        if *notice_level >= NoticeLevel::Changes && !is_repeated {
            notices.push(Notice::Event { key: Bytes::copy_from_slice(key), name: name.map(Bytes::from), revision: None });
        }
    }

    fn notice_change(&mut self, key: &[u8]) {
        self.keyspace.report_change(key);
        let BatchProgress { notice_level, notices, .. } = &mut self.progress;
        if *notice_level >= NoticeLevel::Changes && !matches!(notices.last(), Some(Notice::Changed(last)) if last == key) {
            notices.push(Notice::Changed(Bytes::copy_from_slice(key)));
        }
    }

    pub(crate) fn exists(&mut self, key: &[u8]) -> Result<bool> {
        Ok(self.get(key)?.is_some())
    }

    /// Whether a read of the key is a hit.
    pub(crate) fn is_readable(&mut self, key: &[u8]) -> Result<bool> {
        Ok(self.get(key)?.is_some_and(|entry| !matches!(entry.value, Value::RemoteString)))
    }

    /// Call this before a command builds on a key's value. Returns whether the key is readable then.
    pub(crate) fn load_bytes(&mut self, key: &[u8]) -> Result<bool> {
        if self.exists(key)? && !self.is_readable(key)? {
            self.keyspace.load_bytes(key)?;
        }
        self.is_readable(key)
    }

    pub(crate) fn string(&mut self, key: &[u8]) -> Result<Option<&Bytes>> {
        match self.get(key)?.map(|entry| &entry.value) {
            Some(Value::String(string)) => Ok(Some(string)),
            Some(Value::RemoteString) | None => Ok(None),
            Some(_) => Err(WRONG_TYPE),
        }
    }

    /// The text of a counter. That of a remote string, which is too long for a number, is empty.
    pub(crate) fn counter(&mut self, key: &[u8]) -> Result<Option<&[u8]>> {
        match self.get(key)?.map(|entry| &entry.value) {
            Some(Value::String(string)) => Ok(Some(string)),
            Some(Value::RemoteString) => Ok(Some(&[])),
            None => Ok(None),
            Some(_) => Err(WRONG_TYPE),
        }
    }

    /// A missing key reads as an empty collection, here and below.
    pub(crate) fn elements<C: Collection>(&mut self, key: &[u8]) -> Result<Elements<'_, C>> {
        self.get(key)?.map_or(Some(Elements::empty()), |entry| Elements::of(&entry.value)).ok_or(WRONG_TYPE)
    }

    pub(crate) fn hash(&mut self, key: &[u8]) -> Result<Elements<'_, Hash>> {
        self.elements(key)
    }

    pub(crate) fn set(&mut self, key: &[u8]) -> Result<Elements<'_, Set>> {
        self.elements(key)
    }

    pub(crate) fn sorted_set(&mut self, key: &[u8]) -> Result<Elements<'_, SortedSet>> {
        self.elements(key)
    }

    pub(crate) fn list(&mut self, key: &[u8]) -> Result<&VecDeque<Bytes>> {
        match self.get(key)?.map(|entry| &entry.value) {
            Some(Value::List(list)) => Ok(list.elements()),
            Some(_) => Err(WRONG_TYPE),
            None => Ok(List::empty().elements()),
        }
    }

    /// Applies `effect`. Before an effect on an element, the command must have checked the key's type.
    pub(crate) fn write(&mut self, key: &[u8], effect: Effect) -> Result<()> {
        if let Some(name) = effect.element_name()
            && let Some(Entry { value: Value::Stored(collection), .. }) = self.keyspace.entry(key)?
        {
            Arc::make_mut(collection).load(name)?;
        }
        let before = self.get(key)?;
        let was_missing = before.is_none();
        let is_redundant = before.is_some_and(|entry| effect.is_redundant(&entry.value));
        if is_redundant && self.keyspace.is_strong(key) {
            return Ok(());
        }
        let is_conditional = self.progress.is_only_if_missing || self.progress.tested_key.is_some_and(|tested| tested == xxh3_64(key));
        if was_missing && is_conditional && effect.payload_bytes() <= CLAIM_BYTES_MAX {
            self.keyspace.report_claim(key);
        }
        let can_grow = effect.can_grow();
        self.record(key, effect)?;
        if is_redundant {
            self.notice_event(key, None);
        } else {
            self.notice_change(key);
        }
        match self.keyspace.entry(key)? {
            Some(entry) if can_grow && entry.value.element_count() > self.limits.members => {
                Err(Failure::Limit(format!("collection exceeds the limit of {} elements", self.limits.members)))
            }
            Some(entry) if can_grow => {
                let bytes = entry.value.payload_bytes();
                self.check_value_bytes(bytes)
            }
            Some(_) => Ok(()),
            None => {
                self.keyspace.report_removal(key);
                Ok(())
            }
        }
    }

    /// Replaces `key` with `value` and no expiry, or deletes it if `value` is an empty collection. Returns the number of elements.
    pub(crate) fn store(&mut self, key: &[u8], value: Value) -> Result<usize> {
        let count = value.element_count();
        if count > 0 {
            self.write(key, Effect::Replace(Entry { value, expires_at_ms: None }))?;
            self.notify_command(key);
        } else {
            self.delete(key)?;
        }
        Ok(count)
    }

    /// Returns whether the key existed.
    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<bool> {
        self.check_key(key)?;
        self.charge(key.len())?;
        let slot = self.keyspace.entry_to_delete(key)?;
        let existed = slot.as_ref().is_some_and(|entry| !entry.has_expired(self.now_ms));
        // Recorded even if the key is missing here, because an older write may still be on its way from another region.
        self.progress.undo.push(Effect::Delete.apply(slot));
        self.progress.outcome.effects.push((Bytes::copy_from_slice(key), Effect::Delete));
        if existed {
            self.notice_change(key);
            self.keyspace.report_removal(key);
        }
        self.notice_event(key, existed.then_some("del"));
        Ok(existed)
    }

    pub(crate) fn publish(&mut self, channel: &[u8], message: &[u8]) -> Result<()> {
        // Every daemon matches the channel against every subscribed pattern.
        let bytes_max = self.limits.key_bytes.min(CHANNEL_BYTES_MAX);
        if channel.len() > bytes_max {
            return Err(Failure::Limit(format!("a channel may have at most {bytes_max} bytes")));
        }
        self.charge(channel.len() + message.len())?;
        let channel = Bytes::copy_from_slice(channel);
        let payload = Bytes::copy_from_slice(message);
        self.progress.outcome.messages.push((channel.clone(), payload.clone()));
        self.progress.notices.push(Notice::Message { channel, payload });
        Ok(())
    }

    pub(crate) fn check_value_bytes(&self, bytes: usize) -> Result<()> {
        if bytes > self.limits.value_bytes {
            return Err(Failure::Limit(format!("value exceeds the maximum allowed size of {} bytes", self.limits.value_bytes)));
        }
        Ok(())
    }

    pub(crate) fn random(&mut self) -> u64 {
        self.progress.draws += 1;
        xxhash_rust::xxh3::xxh3_64_with_seed(&self.progress.draws.to_le_bytes(), self.progress.seed)
    }

    fn record(&mut self, key: &[u8], effect: Effect) -> Result<()> {
        self.charge(key.len() + effect.payload_bytes())?;
        self.progress.undo.push(effect.apply(self.keyspace.entry(key)?));
        self.progress.outcome.effects.push((Bytes::copy_from_slice(key), effect));
        Ok(())
    }

    fn charge_reply(&mut self, reply: Reply) -> Result<Reply> {
        let bytes = self.progress.reply_bytes + reply.encoded_bytes_max();
        if bytes > self.limits.reply_bytes {
            return Err(Failure::Limit(format!(
                "the replies of a command or transaction may have at most {} bytes",
                self.limits.reply_bytes
            )));
        }
        self.progress.reply_bytes = bytes;
        Ok(reply)
    }

    pub(crate) fn charge(&mut self, bytes: usize) -> Result<()> {
        self.progress.recorded_bytes += bytes + RECORD_OVERHEAD_BYTES;
        if self.progress.recorded_bytes > self.limits.batch_bytes {
            let limit = self.limits.batch_bytes;
            return Err(Failure::Fatal(format!("LIMIT a command, transaction or script may write at most {limit} bytes")));
        }
        Ok(())
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        if !self.progress.undo.is_empty() {
            self.roll_back(Savepoint::default());
        }
    }
}
