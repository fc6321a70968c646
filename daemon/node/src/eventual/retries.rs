//! Detects requests that two daemons have both applied, and restores writes that the retry overwrote (E13). [`DoubleWrite`] implements the
//! rule.
//!
//! Stored responses are replicated with their writes, so a replica sees both versions of such a request. A write between the two attempts
//! is in the replica's store or in the batch. If the retry has already overwritten it, the daemon that accepted it still has it in memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;

use bytes::Bytes;
use isochrone_ident::{Key, Kind, Namespace, Version, lock};
use isochrone_replica::{DoubleWrite, Entry, Record, State, is_put_back};
use isochrone_store::RequestKey;

use super::write::IdempotencyRecord;
use crate::cluster::view::ClusterView;
use crate::eventual::write::WritePath;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;
use crate::wire::{self, AnsweredRequest, ItemBody, ReplicationItem};

/// The approximate overhead of a remembered write, in addition to its key and value.
const ENTRY_BYTES: usize = 256;

/// The state needed to undo the effect of retries.
pub(crate) struct RetriedWrites {
    /// Maps each retry's version to that of its first attempt, until no write between them can still arrive.
    first_attempts: Mutex<BTreeMap<Version, Version>>,
    /// The most recent values that this node accepted, and their total size.
    taken: Mutex<(VecDeque<Entry>, usize)>,
    bytes_max: usize,
}

fn cost(key: &Key, record: &Record) -> usize {
    ENTRY_BYTES + key.as_bytes().len() + record.bytes()
}

impl RetriedWrites {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { first_attempts: Mutex::default(), taken: Mutex::default(), bytes_max }
    }

    /// Copies a write for `remember`. Returns `None` if it is so large that it would evict too many others.
    pub(crate) fn copy_of(&self, ns: &Namespace, key: &Key, record: &Record) -> Option<Entry> {
        let mut record = Some(record).filter(|record| cost(key, record) <= self.bytes_max / 8)?.clone();
        if let State::Live(live) = &mut record.state {
            // The client's value is a slice of its connection's read buffer, and would keep all of that alive.
            live.value = Bytes::copy_from_slice(&live.value);
        }
        Some(Entry { ns: ns.clone(), kind: Kind::Value, key: key.clone(), record })
    }

    /// Remembers a write that this node accepted.
    pub(crate) fn remember(&self, entry: Entry) {
        let (entries, bytes) = &mut *lock(&self.taken);
        *bytes += cost(&entry.key, &entry.record);
        entries.push_back(entry);
        while let Some(oldest) = entries.pop_front_if(|_| *bytes > self.bytes_max) {
            *bytes -= cost(&oldest.key, &oldest.record);
        }
    }

    /// The record that should replace the later of the two `known` records, if that one is a retry and another write came between its
    /// attempts.
    fn restored(&self, item: &ReplicationItem, known: [&Record; 2]) -> Option<Record> {
        let (first_attempts, taken) = (lock(&self.first_attempts), lock(&self.taken));
        let latest = known[0].version.max(known[1].version);
        let (&repeat, &first) =
            first_attempts.range(..=latest).next_back().filter(|(repeat, _)| (repeat.hlc, repeat.node) == (latest.hlc, latest.node))?;
        let own = taken.0.iter().filter(|entry| entry.key == item.key && entry.ns == item.ns).map(|entry| &entry.record);
        // A retry of another request counts at the time of its own first attempt.
        let counted = |record: &Record| first_attempts.get(&record.version).copied().unwrap_or(record.version);
        let between = own.chain(known).filter_map(|record| Some((DoubleWrite { first, repeat }.put_back(counted(record))?, record)));
        let (version, record) = between.max_by_key(|(version, _)| *version).filter(|(version, _)| *version > latest)?;
        Some(Record { version, ..record.clone() })
    }
}

impl WritePath {
    /// Restores writes that retries have overwritten or are about to overwrite, and replicates them. Called before a peer's batch is
    /// applied.
    pub(crate) async fn undo_retries(&self, items: &mut Vec<ReplicationItem>, answers: &[AnsweredRequest]) -> Result<(), ExchangeError> {
        let held = |item: &ReplicationItem| {
            self.store.get(ClusterView::slot(&item.ns, item.key.as_bytes()), &item.ns, item.kind, item.key.as_bytes()).ok().flatten()
        };
        // A restored write may arrive after its timestamp is stable, when a later tombstone has already been dropped (E7).
        let is_late = |record: &Record| is_put_back(record.version) && record.version.hlc <= self.watermarks.highest_stable();
        items.retain(|item| !matches!(&item.what, ItemBody::State(record) if is_late(record) && held(item).is_none()));
        if !self.detect_retries(answers) || self.local.options.has_planted_bug(Mutation::RepeatsWin) {
            return Ok(());
        }
        let restore = |item: &ReplicationItem| {
            let (ItemBody::State(sent), Kind::Value) = (&item.what, item.kind) else { return None };
            // A version from here would not describe an object's state.
            let record = self.retries.restored(item, [sent, &held(item)?]).filter(|record| record.as_object().is_none())?;
            Some(Entry { ns: item.ns.clone(), kind: item.kind, key: item.key.clone(), record })
        };
        let restored: Vec<Entry> = items.iter().filter_map(restore).collect();
        if !restored.is_empty() {
            tracing::debug!(keys = restored.len(), "restoring writes that the retry of an earlier request overwrote");
            self.states.commit(restored.into_iter().map(|entry| self.states.placed(entry)).collect(), true).await?;
        }
        Ok(())
    }

    /// Finds retries by comparing a peer's stored responses with the local ones. Returns whether any retry is known.
    fn detect_retries(&self, answers: &[AnsweredRequest]) -> bool {
        let double = |remote: &AnsweredRequest| {
            let (kept, _) = self.store.kept_answer(&RequestKey::new(remote.request.clone()).ok()?).ok()??;
            let (here, there): (IdempotencyRecord, IdempotencyRecord) = (wire::decode(&kept).ok()?, wire::decode(&remote.answer).ok()?);
            let (first, repeat) = (here.version.min(there.version), here.version.max(there.version));
            let is_in_time =
                repeat.hlc.wall() < first.hlc.wall().plus_millis(crate::cluster::clock::millis(self.local.options.idempotency_ttl));
            (here.fingerprint == there.fingerprint && first != repeat && is_in_time).then_some(DoubleWrite { first, repeat })
        };
        let doubles: Vec<DoubleWrite> = answers.iter().filter_map(double).collect();
        let mut first_attempts = lock(&self.retries.first_attempts);
        while first_attempts
            .first_key_value()
            .is_some_and(|(repeat, _)| repeat.hlc < self.watermarks.stable() || first_attempts.len() * ENTRY_BYTES > self.retries.bytes_max)
        {
            first_attempts.pop_first();
        }
        for DoubleWrite { first, repeat } in doubles {
            first_attempts.entry(repeat).and_modify(|known| *known = first.min(*known)).or_insert(first);
        }
        !first_attempts.is_empty()
    }
}
