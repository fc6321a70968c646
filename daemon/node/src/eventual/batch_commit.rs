//! Stores the items of a replication batch, and pulls the keys whose base is missing (E2, C2).

use std::collections::BTreeSet;
use std::sync::Arc;

use isochrone_config::Retention;
use isochrone_gossip::Traffic;
use isochrone_ident::{NodeId, Version};
use isochrone_replica::internal::{ObjectChanges, evicts_edits, includes_write};
use isochrone_replica::{Delta, Entry, Record};
use isochrone_store::internal::{ReplicaStore, frees, sets_deadline};
use isochrone_store::{Placed, RequestKey, Write, WriteError, WriteSet};

use super::merge::StateExchange;
use super::pull::RecordName;
use crate::cluster::clock::millis;
use crate::cluster::view::ClusterView;
use crate::eventual::merge::{CacheFollowUp, name_of};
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
    /// The keys that lack the base of a delta.
    gaps: BTreeSet<RecordName>,
    follow_up: CacheFollowUp,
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
        let mut commit =
            BatchCommit { states: self, peer, gaps: BTreeSet::new(), follow_up: CacheFollowUp::default(), stored: Stored::All };
        let mut set = self.write_set(commit.plan(items).map_err(|reason| ("namespace", reason))?);
        // A peer's stored responses are kept no longer than this node's own.
        let latest = self.local.now().plus_millis(millis(self.local.options.idempotency_ttl) + self.local.options.clock.ahead_ms_max);
        let learned = |entry: AnsweredRequest| Some((RequestKey::new(entry.request).ok()?, entry.answer, entry.until.min(latest)));
        set.learned = answers.into_iter().filter_map(learned).collect();
        commit.store(set).await.map_err(|error| ("store", error.into()))?;

        if !commit.gaps.is_empty() && !self.local.options.has_planted_bug(Mutation::IgnoreGaps) {
            commit.close_gaps().await.map_err(|reason| ("gap", reason))?;
        }
        self.follow_up(Some(peer), commit.follow_up).await.map_err(|error| ("store", error.into()))?;
        Ok(commit.stored)
    }
}

impl BatchCommit<'_> {
    fn plan(&mut self, items: Vec<ReplicationItem>) -> Result<Vec<Placed>, ExchangeError> {
        let view = self.states.local.view.load();
        let mut entries: Vec<Placed> = Vec::with_capacity(items.len());
        for ReplicationItem { ns, kind, key, what } in items {
            let Some(spec) = view.namespace(&ns) else { return Err(ExchangeError::UnknownNamespace(ns)) };
            let evictable = spec.keeping == Retention::Evictable;
            let slot = ClusterView::slot(&ns, key.as_bytes());
            let held = || self.states.store.peek(slot, &ns, kind, key.as_bytes()).ok()?;
            let write = match what {
                ItemBody::State(record) => Write::Merge(record),
                ItemBody::Delta { delta, causes, .. } if evictable && let Some(merged) = merged_changes(&delta, held) => {
                    Write::Merge(merged.also_caused_by(causes))
                }
                ItemBody::Delta { version, delta, causes } => Write::Apply { version, delta, causes },
                ItemBody::Invalidate { node, at } if evictable => {
                    if !held().is_some_and(|held| includes_write(&held, Version { hlc: at, node, ..Version::default() })) {
                        self.follow_up.to_evict.push(((ns, kind, key), at));
                    }
                    continue;
                }
                ItemBody::Invalidate { .. } | ItemBody::Evictions(_) => {
                    return Err(ExchangeError::Protocol("a durable key cannot be invalidated"));
                }
            };
            let placed = Placed { slot, ns, kind, key, write, evictable };
            if !evictable || self.states.admit(&view, Some(self.peer), &placed, &mut self.follow_up) {
                entries.push(placed);
            }
        }
        Ok(entries)
    }

    /// Commits a set. If the store is full, commits as much of it as C7 requires.
    async fn store(&mut self, set: WriteSet) -> Result<(), WriteError> {
        let Err(set) = self.states.store.commit_in_memory(set, || Box::new(|_| ())) else { return Ok(()) };
        let entries = set.entries.clone();
        match self.commit(set).await {
            Err(WriteError::Full(_)) if !self.states.local.options.has_planted_bug(Mutation::RejectWhenFull) => {}
            result => return result,
        }
        let (cached, durable): (Vec<_>, Vec<_>) = entries.into_iter().partition(|placed| placed.evictable);
        if !self.try_commit(cached.clone()).await? {
            // If the disk is full, the evictions fail too.
            for placed in cached {
                if !self.try_commit(vec![placed.clone()]).await? {
                    self.follow_up.evict(&placed);
                }
            }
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
        let deltas = Vec::from_iter(set.entries.iter().map(|placed| matches!(placed.write, Write::Apply { .. }).then(|| name_of(placed))));
        let committed = self.states.store.commit(set).await?;
        self.states.operations.logged_by(&committed);
        self.gaps.extend(deltas.into_iter().zip(&committed.outcomes).filter(|(_, outcome)| outcome.gap).filter_map(|(delta, _)| delta));
        Ok(())
    }

    /// Pulls the whole states of the keys with a gap. The sender's state contains the delta and its base, or a write that replaces them.
    async fn close_gaps(&mut self) -> Result<(), ExchangeError> {
        let gaps = std::mem::take(&mut self.gaps);
        metrics::counter!("isochrone_node_feed_gaps_total").increment(gaps.len() as u64);
        let pulled = self.states.pull(self.peer, &Vec::from_iter(gaps), Traffic::Foreground).await?;
        self.states.check_namespaces(&pulled.entries)?;
        self.states.observe_times(&pulled.entries)?;
        let item = |Entry { ns, kind, key, record }| ReplicationItem { ns, kind, key, what: ItemBody::State(record) };
        let entries = self.plan(pulled.entries.into_iter().map(item).collect())?;
        Ok(self.store(self.states.write_set(entries)).await?)
    }
}

/// An object with a peer's changes, which the cache can store without the committer. `None` if the committer must decide.
fn merged_changes(delta: &Delta, held: impl FnOnce() -> Option<Record>) -> Option<Record> {
    let changes = ObjectChanges::of(delta)?;
    let record = changes.to_record();
    held().filter(|held| changes.builds_on(held) && !evicts_edits(held, &record))?.merge(record).ok()
}
