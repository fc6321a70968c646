//! Strong keys: read from a quorum, and written on condition that they have not changed (R6).
//!
//! A key that has expired by this daemon's clock is deleted before a reply says so. Otherwise a daemon with a slower clock could show
//! it again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isochrone_command::{
    Condition, KeyRequirement, Level, Matcher, Object, Preconditions, ReadCommand, RedisDatabase, Refusal, TransactionAct,
    TransactionCommand, TransactionOp, TransactionResult, WriteCommand, WriteOp,
};
use isochrone_ident::{Key, Namespace, NodeId, Slot, Version, WallMicros};
use isochrone_quorum::KeyName;
use isochrone_redis::{Effect, Value};
use isochrone_replica::{Live, Record, Session, State};
use tokio::time::Instant;

use super::local::LoadedKey;
use super::{BATCH_TIMEOUT, RedisPath, records};
use crate::strong::journal::WriteSteps;
use crate::strong::values::StrongWriteOptions;

/// The most strong keys in one batch.
const KEYS_MAX: usize = 256;
/// The most bytes in their names. Every round of a transaction sends all of them to a majority, within the deadline of a small write.
pub(super) const NAME_BYTES_MAX: usize = 512 << 10;
/// A copy is as old as the start of its write, which can take a few round trips.
const GUESS_AGE_MAX_MS: u64 = 1000;
const READ_RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The TTLs that this module passes on count from here, so that deadlines are exact.
const TTL_ORIGIN: WallMicros = WallMicros(0);

pub(super) fn check_key_limits(keys: &[&Key]) -> Result<(), Refusal> {
    if keys.len() > KEYS_MAX {
        return Err(Refusal::TransactionTooLarge { what: "strong keys".into(), max: KEYS_MAX as u64, setting: "fixed".into() });
    }
    if keys.iter().map(|key| key.as_bytes().len()).sum::<usize>() > NAME_BYTES_MAX {
        let what = "bytes in the names of strong keys".into();
        return Err(Refusal::TransactionTooLarge { what, max: NAME_BYTES_MAX as u64, setting: "fixed".into() });
    }
    Ok(())
}

impl RedisPath {
    pub(super) async fn load_strong(&self, loaded: &mut LoadedKey<'_>, is_watched: bool, deadline: Instant) -> Result<(), Refusal> {
        let (ns, key) = (loaded.spec.name.clone(), loaded.key.clone());
        let command = ReadCommand { ns, key, level: Level::Strong, for_update: false, session: None, deadline };
        let (served, revision) = loop {
            match Box::pin(self.strong_path.read_with_revision(loaded.spec, command.clone(), is_watched)).await {
                Err(refusal) if self.is_contention(&refusal, &[(&loaded.spec.name, loaded.slot)]) => {
                    tokio::time::sleep(READ_RETRY_PAUSE).await
                }
                read => break read?,
            }
            if Instant::now() >= deadline {
                return Err(Refusal::DeadlineBefore);
            }
        };
        if served.object.is_none() {
            loaded.missing_since = revision;
        }
        self.load_object(loaded, served.object);
        Ok(())
    }

    pub(crate) fn can_block_on(&self, database: &RedisDatabase, keys: &[Key]) -> bool {
        let view = self.local.view.load();
        keys.iter().all(|key| view.is_strong(database.namespace_of(key.as_bytes()))) && check_key_limits(&Vec::from_iter(keys)).is_ok()
    }

    pub(super) fn owner_of(&self, ns: &Namespace, slot: Slot) -> Option<NodeId> {
        let strong = &self.strong_path.strong;
        strong.configuration_in(ns, slot).map(|configuration| strong.owner(&configuration))
    }

    /// The time for a read and a write, here or at the slot's owner. `None` without a reachable majority.
    pub(crate) fn quorum_write_time(&self, ns: &Namespace, slot: Slot) -> Option<Duration> {
        let strong = &self.strong_path.strong;
        let configuration = strong.configuration_in(ns, slot)?;
        let to_owner = Duration::from_micros(strong.round_trip_micros(strong.owner(&configuration)).unwrap_or(0));
        Some((2 * strong.quorum_timeout(&configuration)?).max(4 * to_owner).min(BATCH_TIMEOUT / 4))
    }

    /// Rounds also time out if they keep losing to others, or start late. Only an unreachable majority is an outage.
    fn is_contention(&self, refusal: &Refusal, slots: &[(&Namespace, Slot)]) -> bool {
        matches!(refusal, Refusal::NoQuorum { .. }) && slots.iter().all(|(ns, slot)| self.quorum_write_time(ns, *slot).is_some())
    }

    /// Slows the writers of a key to the rate that it can take. Redis clients do not expect an error for writing too fast.
    pub(super) async fn pace_writes(&self, loaded: &LoadedKey<'_>, deadline: Instant) {
        let key = KeyName { namespace: loaded.spec.name.clone(), key: loaded.key.clone() };
        let pause = self.strong_path.strong.ring_pause(loaded.slot, &key);
        if !pause.is_zero() {
            tokio::time::sleep(pause.min(deadline.saturating_duration_since(Instant::now()) / 2)).await;
        }
    }

    /// Loads what this daemon has just read or written, if anything. Only a conditional write can confirm that it is still current.
    pub(super) fn guess_strong(&self, loaded: &mut LoadedKey<'_>) -> bool {
        let key = KeyName { namespace: loaded.spec.name.clone(), key: loaded.key.clone() };
        let Some(served) = self.strong_path.copy_within(GUESS_AGE_MAX_MS, &key, &Session::default()) else { return false };
        self.load_object(loaded, served.object);
        true
    }

    pub(super) fn load_object(&self, loaded: &mut LoadedKey<'_>, object: Option<Object>) {
        let Some(object) = object else { return };
        let live = Live { value: object.value, content_type: object.content_type, expires_at: object.expires_at };
        let list = records::list_entry(&live);
        self.load_record(loaded, Some(Record::live(object.version, live)));
        if list.is_some() {
            loaded.entry = list;
        }
    }

    /// The write that stores a key's entry, unless nothing has changed.
    fn strong_write(
        &self,
        loaded: &mut LoadedKey<'_>,
        effects: &[Effect],
        is_conditional: bool,
        now_ms: i64,
    ) -> Result<Option<WriteOp>, Refusal> {
        let stayed_missing = loaded.stored.is_none() && effects.iter().all(|effect| *effect == Effect::Delete);
        if effects.is_empty() || (is_conditional && stayed_missing) {
            return Ok(None);
        }
        records::expiry_cap(loaded.spec, loaded.entry.as_ref(), now_ms).inspect(|cap| cap.apply_to(&mut loaded.entry));
        let Some(entry) = &loaded.entry else { return Ok(Some(WriteOp::Delete)) };
        let Live { value, mut content_type, expires_at } = records::live_of(entry);
        let is_same_string = matches!(entry.value, Value::String(_))
            && effects.iter().all(|effect| matches!(effect, Effect::SetExpiry(_) | Effect::Increment { .. }));
        if let Some(Record { state: State::Live(before), .. }) = loaded.record.take().filter(|_| is_same_string) {
            content_type = before.content_type;
        }
        let bytes_max = self.limits(loaded.spec).value_bytes;
        if value.len() > bytes_max {
            return Err(Refusal::ValueTooLarge { bytes_max: bytes_max as u64 });
        }
        Ok(Some(WriteOp::Put { value, content_type, ttl: expires_at.map(|at| Duration::from_micros(at.0 - TTL_ORIGIN.0)) }))
    }

    /// Stores the entries of the keys that have effects. Returns `false` if any of the keys has changed since it was loaded, or cannot take
    /// another write yet (Q11). The keys get their new versions, except that a transaction does not report those of its deletes.
    pub(super) async fn commit_strong(
        self: &Arc<Self>,
        keys: &mut [(&mut LoadedKey<'_>, Vec<Effect>)],
        steps: WriteSteps,
        is_conditional: bool,
        now_ms: i64,
        deadline: Instant,
    ) -> Result<bool, Refusal> {
        let (mut conditions, mut writes) = (Vec::new(), Vec::new());
        for (loaded, effects) in keys.iter_mut() {
            let (ns, key) = (loaded.spec.name.clone(), loaded.key.clone());
            writes.extend(self.strong_write(loaded, effects, is_conditional, now_ms)?.map(|op| (ns.clone(), key.clone(), op)));
            let demand = loaded.stored.map_or(KeyRequirement::Absent, |version| KeyRequirement::Version(Some(version)));
            conditions.extend(is_conditional.then_some(Condition { ns, key, demand }));
        }
        if writes.is_empty() && keys.len() > 1 && self.are_confirmed_by_leases(keys.iter().map(|(loaded, _)| &**loaded)) {
            return Ok(true);
        }
        let slots = Vec::from_iter(keys.iter().map(|(loaded, _)| (&loaded.spec.name, loaded.slot)));
        // A write that the deadline cuts short has an unknown outcome.
        let needed = slots.iter().filter_map(|(ns, slot)| self.quorum_write_time(ns, *slot)).max().unwrap_or_default();
        if !writes.is_empty() && Instant::now() + needed > deadline {
            return Err(Refusal::DeadlineBefore);
        }
        let as_conflict = |refusal| if self.is_contention(&refusal, &slots) { Ok(false) } else { Err(refusal) };
        // `WATCH` must notice a key that came and went, and only a transaction gives a missing key a new revision.
        let came_and_went = matches!(&writes[..], [(.., WriteOp::Delete)]) && keys[0].0.stored.is_none();
        if keys.len() > 1 || came_and_went {
            let written = Vec::from_iter(writes.iter().map(|(_, key, _)| key.clone()));
            let results = match self.transact(conditions, writes, deadline).await {
                Ok(Some(results)) => BTreeMap::from_iter(written.into_iter().zip(results)),
                Ok(None) => return Ok(false),
                Err(refusal) => return as_conflict(refusal),
            };
            for (loaded, _) in keys {
                if let Some(TransactionResult::Put(version)) = results.get(&loaded.key) {
                    loaded.stored = Some(*version);
                }
            }
            return Ok(true);
        }
        // One read is linearizable by itself.
        let Some((ns, key, op)) = writes.pop() else { return Ok(true) };
        let preconditions = match conditions.pop().map(|condition| condition.demand) {
            Some(KeyRequirement::Version(Some(version))) => {
                Preconditions { if_match: Some(Matcher::Versions(vec![version])), ..Preconditions::default() }
            }
            Some(_) => Preconditions { if_none_match: Some(Matcher::Any), ..Preconditions::default() },
            None => Preconditions::default(),
        };
        match self.write_strong(ns, key, op, preconditions, steps, deadline).await {
            Err(Refusal::PreconditionFailed { .. } | Refusal::RingFull { .. }) => Ok(false),
            Err(refusal) => as_conflict(refusal),
            Ok(version) => {
                keys[0].0.stored = Some(version);
                Ok(true)
            }
        }
    }

    pub(super) async fn write_strong(
        &self,
        ns: Namespace,
        key: Key,
        op: WriteOp,
        preconditions: Preconditions,
        steps: WriteSteps,
        deadline: Instant,
    ) -> Result<Version, Refusal> {
        let command = WriteCommand {
            ns,
            key,
            op,
            preconditions,
            idempotency_key: None,
            fingerprint: 0,
            level: Level::Strong,
            session: None,
            deadline,
        };
        let options = StrongWriteOptions { ttl_origin: Some(TTL_ORIGIN), steps: &steps, retries_unknown: true };
        Box::pin(self.strong_path.write_strong_with(command, options)).await.map(|written| written.version)
    }

    async fn transact(
        &self,
        conditions: Vec<Condition>,
        writes: Vec<(Namespace, Key, WriteOp)>,
        deadline: Instant,
    ) -> Result<Option<Vec<TransactionResult>>, Refusal> {
        let bytes = writes.iter().map(|(_, _, op)| if let WriteOp::Put { value, .. } = op { value.len() as u64 } else { 0 });
        let max = self.local.options.transaction_bytes;
        if bytes.sum::<u64>() > max {
            return Err(Refusal::TransactionTooLarge {
                what: "bytes of strong values".into(),
                max,
                setting: "transactions.bytes_max".into(),
            });
        }
        let operation = |(ns, key, op)| {
            let act = match op {
                WriteOp::Put { value, content_type, ttl } => TransactionAct::Put { value, content_type, ttl },
                WriteOp::Delete => TransactionAct::Delete,
            };
            TransactionOp { ns, key, act }
        };
        let (then, or_else) = (writes.into_iter().map(operation).collect(), Vec::new());
        let command =
            TransactionCommand { conditions, then, or_else, fence: None, idempotency_key: None, fingerprint: 0, session: None, deadline };
        match Box::pin(self.strong_path.transact_from(command, Some(TTL_ORIGIN))).await {
            Ok(done) => Ok(done.committed.then_some(done.results)),
            Err(Refusal::TransactionConflict { .. }) => Ok(None),
            Err(refusal) => Err(refusal),
        }
    }
}
