//! Stores the items of a replication batch, and pulls the keys whose base is missing (E2, C1).

use std::collections::BTreeMap;
use std::sync::Arc;

use isochrone_gossip::Traffic;
use isochrone_ident::{Hlc, Kind, NodeId, Slot};
use isochrone_replica::internal::{ObjectChanges, oldest_write, string_of, stub, stub_of, stub_through};
use isochrone_replica::{Applied, Delta, Record, Typed};
use isochrone_store::internal::{ReplicaStore, frees, sets_deadline};
use isochrone_store::{Placed, RequestKey, Write, WriteError, WriteSet};

use super::announcements::is_announced;
use super::merge::StateExchange;
use super::pull::RecordName;
use crate::cluster::clock::millis;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;
use crate::wire::error::ExchangeError;
use crate::wire::{AnsweredRequest, ItemBody, ReplicationItem};

/// The label for the metric, and the cause.
pub(super) type BatchError = (&'static str, ExchangeError);

/// How much of a batch the store had space for.
#[derive(Clone, Copy)]
pub(super) enum Stored {
    All,
    /// Some durable writes were left out (C7).
    Part,
}

struct BatchCommit<'a> {
    states: &'a StateExchange,
    peer: NodeId,
    /// Keys whose value a stub has replaced (C8).
    to_fetch: Vec<RecordName>,
    /// The last delta of each key that lacks its base.
    gaps: BTreeMap<RecordName, Delta>,
    /// Keys that must go if they have contents from up to that time.
    to_evict: Vec<(RecordName, Hlc)>,
    /// The oldest write of the sets, maps and registers that had to be decoded.
    oldest: BTreeMap<RecordName, Option<Hlc>>,
    stored: Stored,
}

impl StateExchange {
    /// Commits a peer's batch. Fails on a namespace that this node does not know yet. The peer retries, and the council's decision arrives
    /// in the meantime.
    pub(super) async fn commit_batch(
        self: &Arc<Self>,
        peer: NodeId,
        items: Vec<ReplicationItem>,
        answers: Vec<AnsweredRequest>,
    ) -> Result<Stored, BatchError> {
        let invalidated = self.invalidated_types(&items);
        self.drop_lost_lives(&invalidated).await.map_err(|reason| ("store", reason))?;
        let mut commit = BatchCommit {
            states: self,
            peer,
            to_fetch: Vec::new(),
            gaps: BTreeMap::new(),
            to_evict: Vec::new(),
            oldest: BTreeMap::new(),
            stored: Stored::All,
        };
        let admitting = self.admission.read().await;
        let mut set = self.write_set(commit.plan(items).map_err(|reason| ("namespace", reason))?);
        // A peer's stored responses are kept no longer than this node's own.
        let latest = self.local.now().plus_millis(millis(self.local.options.idempotency_ttl) + self.local.options.clock.ahead_ms_max);
        let learned = |entry: AnsweredRequest| Some((RequestKey::new(entry.request).ok()?, entry.answer, entry.until.min(latest)));
        set.learned = answers.into_iter().filter_map(learned).collect();
        commit.store(set).await.map_err(|error| ("store", error.into()))?;
        drop(admitting);
        // Until the invalidations are settled, a third replica may still send what they have dropped.
        for ((ns, _, key), _) in invalidated {
            self.store.record_loss(ClusterView::slot(&ns, key.as_bytes()), self.local.stamps.last());
        }
        if !commit.to_fetch.is_empty() {
            self.fetch_announced(peer, std::mem::take(&mut commit.to_fetch));
        }
        if !commit.gaps.is_empty() && !self.local.options.has_planted_bug(Mutation::IgnoreGaps) {
            commit.close_gaps().await.map_err(|reason| ("gap", reason))?;
        }
        self.evict(&commit.to_evict).await.map_err(|reason| ("store", reason))?;
        Ok(commit.stored)
    }

    /// The counters, sets, maps and registers that the items invalidate, each with the latest time.
    fn invalidated_types(&self, items: &[ReplicationItem]) -> Vec<(RecordName, Hlc)> {
        let mut keys = BTreeMap::new();
        for ReplicationItem { ns, kind, key, what } in items {
            if let ItemBody::Invalidate { at, .. } = *what
                && *kind != Kind::Value
                && self.local.view.load().is_evictable(ns)
            {
                let latest = keys.entry((ns.clone(), *kind, key.clone())).or_insert(at);
                *latest = at.max(*latest);
            }
        }
        keys.into_iter().collect()
    }
}

impl BatchCommit<'_> {
    fn plan(&mut self, items: Vec<ReplicationItem>) -> Result<Vec<Placed>, ExchangeError> {
        let view = self.states.local.view.load();
        let mut entries: Vec<Placed> = Vec::with_capacity(items.len());
        for ReplicationItem { ns, kind, key, what } in items {
            if view.namespace(&ns).is_none() {
                return Err(ExchangeError::UnknownNamespace(ns));
            }
            let slot = ClusterView::slot(&ns, key.as_bytes());
            let evictable = view.is_evictable(&ns);
            let write = match what {
                ItemBody::State(record) if !(evictable && self.states.local.has_cache_rules()) => Some(Write::Merge(record)),
                ItemBody::Delta { version, delta, causes } if !evictable => Some(Write::Apply { version, delta, causes }),
                ItemBody::Invalidate { .. } if !evictable => return Err(ExchangeError::Protocol("a durable key cannot be invalidated")),
                what => {
                    // A key's invalidation and its new state follow each other.
                    let held = match entries.last().filter(|last| (&last.key, &last.ns, last.kind) == (&key, &ns, kind)) {
                        Some(Placed { write: Write::Merge(planned), .. }) => Some(planned.clone()),
                        // The store applies a set's delta, so the set is not decoded here.
                        _ if kind != Kind::Value && !matches!(what, ItemBody::State(_)) => None,
                        _ => self.states.cached(slot, &ns, kind, &key),
                    };
                    let write = self.plan_evictable(slot, || (ns.clone(), kind, key.clone()), held.as_ref(), what);
                    if held.as_ref().and_then(string_of).is_some() && is_announced(&self.states.local, &view, &ns) {
                        self.states.announcements.record_holder(self.peer, &ns, &key);
                        if matches!(&write, Some(Write::Merge(record)) if stub_through(record).is_some()) {
                            self.to_fetch.push((ns.clone(), kind, key.clone()));
                        }
                    }
                    write
                }
            };
            entries.extend(write.map(|write| Placed { slot, ns, kind, key, write, evictable }));
        }
        Ok(entries)
    }

    fn plan_evictable(&mut self, slot: Slot, name: impl Fn() -> RecordName, held: Option<&Record>, what: ItemBody) -> Option<Write> {
        let loss = self.states.loss(slot);
        match what {
            ItemBody::State(record) => {
                if record.kind() != Kind::Value && loss.may_be_revived_by(held, &record) {
                    self.to_evict.push((name(), record.version.hlc));
                }
                self.states.admit(slot, held, record).map(Write::Merge)
            }
            ItemBody::Invalidate { node, at } if name().1 == Kind::Value => loss.admit(held, stub(node, at)).map(Write::Merge),
            // It was applied before the batch.
            ItemBody::Invalidate { .. } => None,
            ItemBody::Delta { version, delta, causes } => {
                if let Some(changes) = ObjectChanges::of(&delta) {
                    let merged = loss.admit_changes(held, changes);
                    if merged.is_none() {
                        self.gaps.insert(name(), delta);
                    }
                    return merged.map(|merged| Write::Merge(merged.also_caused_by(causes)));
                }
                if loss.may_include_base_of(&delta, || self.oldest_of(slot, name())) {
                    self.to_evict.push((name(), version.hlc));
                    return None;
                }
                Some(Write::Apply { version, delta, causes })
            }
        }
    }

    fn oldest_of(&mut self, slot: Slot, name: RecordName) -> Option<Hlc> {
        let read = |(ns, kind, key): &RecordName| oldest_write(&self.states.cached(slot, ns, *kind, key)?);
        *self.oldest.entry(name).or_insert_with_key(read)
    }

    /// Commits a set. If the store is full, commits as much of it as C7 requires.
    async fn store(&mut self, set: WriteSet) -> Result<(), WriteError> {
        let Err(set) = self.states.store.commit_in_memory(set, || Box::new(|_| ())) else { return Ok(()) };
        let entries = set.entries.clone();
        match self.commit(set).await {
            Err(WriteError::Full(_)) if self.states.local.has_cache_rule(Mutation::RejectWhenFull) => {}
            result => return result,
        }
        let (cached, durable): (Vec<_>, Vec<_>) = entries.into_iter().partition(|placed| placed.evictable);
        if !self.try_commit(cached.clone()).await? {
            // One of them is larger than this cache. If the disk is full instead, the eviction fails too.
            let now = self.states.local.stamps.last();
            self.to_evict.extend(cached.into_iter().map(|placed| ((placed.ns, placed.kind, placed.key), now)));
            self.states.store.sync().await?;
        }
        let (removals, others): (Vec<_>, Vec<_>) = durable.into_iter().partition(frees);
        let is_stored = |placed: &Placed| self.states.store.contains(placed.slot, &placed.ns, placed.kind, &placed.key);
        let (of_stored, of_missing): (Vec<_>, Vec<_>) = removals.into_iter().partition(is_stored);
        let (deadlines, others): (Vec<_>, Vec<_>) = others.into_iter().partition(|placed| sets_deadline(placed) && is_stored(placed));
        for entries in [of_stored, of_missing, deadlines, others] {
            if !self.try_commit(entries).await? {
                self.stored = Stored::Part;
            }
        }
        Ok(())
    }

    /// Returns `false` if the entries do not fit.
    async fn try_commit(&mut self, entries: Vec<Placed>) -> Result<bool, WriteError> {
        match self.commit(self.states.write_set(entries)).await {
            Err(WriteError::Full(_)) => Ok(false),
            result => result.map(|()| true),
        }
    }

    async fn commit(&mut self, set: WriteSet) -> Result<(), WriteError> {
        if set.entries.is_empty() && set.learned.is_empty() {
            return Ok(());
        }
        let delta_of = |placed: &Placed| match &placed.write {
            Write::Apply { delta, .. } => Some(((placed.ns.clone(), placed.kind, placed.key.clone()), delta.clone())),
            _ => None,
        };
        let deltas: Vec<_> = set.entries.iter().map(delta_of).collect();
        let committed = self.states.store.commit(set).await?;
        self.gaps.extend(deltas.into_iter().zip(&committed.outcomes).filter(|(_, outcome)| outcome.gap).filter_map(|(delta, _)| delta));
        Ok(())
    }

    /// Pulls the whole states of the keys with a gap. The sender's state contains the delta and its base, unless it has lost the key.
    async fn close_gaps(&mut self) -> Result<(), ExchangeError> {
        let gaps = std::mem::take(&mut self.gaps);
        metrics::counter!("isochrone_node_feed_gaps_total").increment(gaps.len() as u64);
        let pulled = self.states.pull(self.peer, &Vec::from_iter(gaps.keys().cloned()), Traffic::Foreground).await?;
        self.states.check_namespaces(&pulled.entries)?;
        self.states.observe_times(&pulled.entries)?;
        let mut records: BTreeMap<RecordName, Record> =
            pulled.entries.into_iter().map(|entry| ((entry.ns, entry.kind, entry.key), entry.record)).collect();
        let mut items = Vec::new();
        for (name, delta) in gaps {
            let record = records.remove(&name);
            let item = |record| ReplicationItem { ns: name.0.clone(), kind: name.1, key: name.2.clone(), what: ItemBody::State(record) };
            if self.states.local.view.load().is_evictable(&name.0) {
                match ObjectChanges::of(&delta) {
                    Some(changes) if record.as_ref().is_some_and(|record| changes.are_included_in(record)) => {}
                    Some(changes) => items.push(item(stub_of(&changes.to_record()))),
                    None if Typed::apply(record.as_ref().and_then(Record::as_typed), &delta) == Ok(Applied::Covered) => {}
                    None => self.to_evict.push((name.clone(), delta.latest())),
                }
            }
            items.extend(record.map(item));
        }
        let _admitting = self.states.admission.read().await;
        let entries = self.plan(items)?;
        Ok(self.store(self.states.write_set(entries)).await?)
    }
}
