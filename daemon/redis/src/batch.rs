//! Runs commands atomically against a keyspace.

use bytes::Bytes;
use smallvec::SmallVec;

use crate::commands::Command;
use crate::effect::{Effect, Undo};
use crate::failure::{Failure, Result, WRONG_TYPE, error};
use crate::keyspace::{Keyspace, NotLoaded};
use crate::limits::Limits;
use crate::reply::Reply;
use crate::script::Interpreter;
use crate::value::{Entry, Hash, Set, SortedSet, Value};

/// What recording an effect or a message costs besides its payload.
const RECORD_OVERHEAD_BYTES: usize = 128;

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
    seed: u64,
    draws: u64,
    outcome: Outcome,
    /// One for each effect.
    undo: SmallVec<[Undo; 1]>,
    recorded_bytes: usize,
    reply_bytes: usize,
}

#[derive(Clone, Copy, Default)]
struct Savepoint {
    effects: usize,
    messages: usize,
    recorded_bytes: usize,
}

impl<'a> Batch<'a> {
    /// `now_ms` is the time since the Unix epoch. `seed` determines what `SPOP`, `math.random` and their relatives select.
    pub fn new(keyspace: &'a mut dyn Keyspace, interpreter: &'a Interpreter, limits: &'a Limits, now_ms: i64, seed: u64) -> Self {
        let (outcome, undo) = Default::default();
        Self { keyspace, interpreter, limits, now_ms, seed, draws: 0, outcome, undo, recorded_bytes: 0, reply_bytes: 0 }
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
        match self.undo_on_failure(|batch| command.run(batch, arguments).and_then(|reply| batch.charge_reply(reply))) {
            Ok(reply) => Ok(reply),
            Err(Failure::Error(message)) => Ok(Reply::error(&message)),
            Err(Failure::OverBudget(message)) => Ok(Reply::error(&message)),
            Err(Failure::NotLoaded) => Err(NotLoaded),
        }
    }

    /// An upper bound on the encoded size of the successful commands' replies.
    pub fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    /// The approximate size of its effects and messages. It is 0 only if there are none.
    pub fn written_bytes(&self) -> usize {
        self.recorded_bytes
    }

    /// Keeps the changes, and returns them.
    pub fn commit(mut self) -> Outcome {
        self.undo.clear();
        std::mem::take(&mut self.outcome)
    }

    pub(crate) fn run_command(&mut self, command: &Command, arguments: &[&[u8]]) -> Result<Reply> {
        self.undo_on_failure(|batch| command.run(batch, arguments))
    }

    fn undo_on_failure(&mut self, run: impl FnOnce(&mut Self) -> Result<Reply>) -> Result<Reply> {
        let savepoint = Savepoint { effects: self.undo.len(), messages: self.outcome.messages.len(), recorded_bytes: self.recorded_bytes };
        run(self).inspect_err(|_| self.roll_back(savepoint))
    }

    fn roll_back(&mut self, to: Savepoint) {
        for ((key, _), undo) in self.outcome.effects.drain(to.effects..).zip(self.undo.drain(to.effects..)).rev() {
            // Cannot fail: the key was loaded when it was written.
            if let Ok(slot) = self.keyspace.entry(&key) {
                undo.restore(slot);
            }
        }
        self.outcome.messages.truncate(to.messages);
        self.recorded_bytes = to.recorded_bytes;
    }

    /// The entry of `key`, unless it has expired.
    pub(crate) fn get(&mut self, key: &[u8]) -> Result<Option<&Entry>> {
        if key.len() > self.limits.key_bytes {
            return Err(format!("ERR key of {} bytes exceeds the limit of {} bytes", key.len(), self.limits.key_bytes).into());
        } else if key.is_empty() && !self.limits.allows_empty_key {
            return Err(error("ERR a key must not be empty"));
        }
        if self.keyspace.entry(key)?.as_ref().is_some_and(|entry| entry.has_expired(self.now_ms)) {
            self.record(key, Effect::Expired)?;
        }
        Ok(self.keyspace.entry(key)?.as_ref())
    }

    pub(crate) fn exists(&mut self, key: &[u8]) -> Result<bool> {
        Ok(self.get(key)?.is_some())
    }

    pub(crate) fn string(&mut self, key: &[u8]) -> Result<Option<&Bytes>> {
        self.typed(key, |value| if let Value::String(string) = value { Some(string) } else { None })
    }

    /// A missing key reads as an empty collection, here and below.
    pub(crate) fn hash(&mut self, key: &[u8]) -> Result<&Hash> {
        Ok(self.typed(key, |value| if let Value::Hash(hash) = value { Some(&**hash) } else { None })?.unwrap_or(Hash::empty()))
    }

    pub(crate) fn set(&mut self, key: &[u8]) -> Result<&Set> {
        Ok(self.typed(key, |value| if let Value::Set(set) = value { Some(&**set) } else { None })?.unwrap_or(Set::empty()))
    }

    pub(crate) fn sorted_set(&mut self, key: &[u8]) -> Result<&SortedSet> {
        Ok(self.typed(key, |value| if let Value::SortedSet(set) = value { Some(&**set) } else { None })?.unwrap_or(SortedSet::empty()))
    }

    fn typed<T>(&mut self, key: &[u8], as_type: impl FnOnce(&Value) -> Option<&T>) -> Result<Option<&T>> {
        self.get(key)?.map(|entry| as_type(&entry.value).ok_or(WRONG_TYPE)).transpose()
    }

    /// Applies `effect`. Before an effect on an element, the command must have checked the key's type.
    pub(crate) fn write(&mut self, key: &[u8], effect: Effect) -> Result<()> {
        self.get(key)?;
        let can_grow = effect.can_grow();
        self.record(key, effect)?;
        match self.keyspace.entry(key)? {
            Some(entry) if can_grow && entry.value.element_count() > self.limits.members => {
                Err(format!("ERR collection exceeds the limit of {} elements", self.limits.members).into())
            }
            Some(entry) if can_grow => {
                let bytes = entry.value.payload_bytes();
                self.check_value_bytes(bytes)
            }
            _ => Ok(()),
        }
    }

    /// Replaces `key` with `value` and no expiry, or deletes it if `value` is an empty collection. Returns the number of elements.
    pub(crate) fn store(&mut self, key: &[u8], value: Value) -> Result<usize> {
        let count = value.element_count();
        if count > 0 {
            self.write(key, Effect::Replace(Entry { value, expires_at_ms: None }))?;
        } else {
            self.delete(key)?;
        }
        Ok(count)
    }

    /// Returns whether the key existed.
    pub(crate) fn delete(&mut self, key: &[u8]) -> Result<bool> {
        let existed = self.exists(key)?;
        // Recorded even if the key is missing here, because an older write may still be on its way from another region.
        self.record(key, Effect::Delete)?;
        Ok(existed)
    }

    pub(crate) fn publish(&mut self, channel: &[u8], message: &[u8]) -> Result<()> {
        // Every daemon matches the channel against every subscribed pattern.
        if channel.len() > self.limits.key_bytes {
            return Err(format!("ERR a channel may have at most {} bytes", self.limits.key_bytes).into());
        }
        self.charge(channel.len() + message.len())?;
        self.outcome.messages.push((Bytes::copy_from_slice(channel), Bytes::copy_from_slice(message)));
        Ok(())
    }

    pub(crate) fn check_value_bytes(&self, bytes: usize) -> Result<()> {
        if bytes > self.limits.value_bytes {
            return Err(format!("ERR value exceeds the maximum allowed size of {} bytes", self.limits.value_bytes).into());
        }
        Ok(())
    }

    pub(crate) fn random(&mut self) -> u64 {
        self.draws += 1;
        xxhash_rust::xxh3::xxh3_64_with_seed(&self.draws.to_le_bytes(), self.seed)
    }

    fn record(&mut self, key: &[u8], effect: Effect) -> Result<()> {
        self.charge(key.len() + effect.payload_bytes())?;
        self.undo.push(effect.apply(self.keyspace.entry(key)?));
        self.outcome.effects.push((Bytes::copy_from_slice(key), effect));
        Ok(())
    }

    fn charge_reply(&mut self, reply: Reply) -> Result<Reply> {
        let bytes = self.reply_bytes + reply.encoded_bytes_max();
        if bytes > self.limits.reply_bytes {
            return Err(format!("ERR the replies of a command or transaction may have at most {} bytes", self.limits.reply_bytes).into());
        }
        self.reply_bytes = bytes;
        Ok(reply)
    }

    fn charge(&mut self, bytes: usize) -> Result<()> {
        self.recorded_bytes += bytes + RECORD_OVERHEAD_BYTES;
        if self.recorded_bytes > self.limits.batch_bytes {
            let limit = self.limits.batch_bytes;
            return Err(Failure::OverBudget(format!("ERR a command, transaction or script may write at most {limit} bytes")));
        }
        Ok(())
    }
}

impl Drop for Batch<'_> {
    fn drop(&mut self) {
        if !self.undo.is_empty() {
            self.roll_back(Savepoint::default());
        }
    }
}
