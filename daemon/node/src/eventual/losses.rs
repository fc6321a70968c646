//! What this daemon's cache has lost, and what it must therefore drop or must not store (C1, C2).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry::{Occupied, Vacant};
use std::time::Duration;

use isochrone_gossip::Call;
use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId, Slot};
use isochrone_replica::internal::{Loss, oldest_write, without_lives_through};
use isochrone_replica::{Entry, Record};
use isochrone_store::Placed;
use isochrone_store::internal::ReplicaStore;
use tokio::time::Instant;

use super::merge::{RecordToDrop, StateExchange};
use super::pull::RecordName;
use super::revalidation::listing::RevalidationRequest;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;
use crate::wire;
use crate::wire::error::ExchangeError;

/// An eviction fails if the key is written at the same moment.
const EVICTION_ATTEMPTS: usize = 16;
const LOSS_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The time up to which a peer cannot vouch for a key's contents. It has lost writes up to `loss` in the key's slot, and its own contents
/// of the key, if any, begin at `confirmed_from`.
pub(super) fn unconfirmed_through(kind: Kind, loss: Hlc, confirmed_from: Option<Hlc>) -> Hlc {
    // A value from the time of the loss has the lost write. A set may have only later changes of the life that this write began.
    let through = if kind == Kind::Value { loss.previous() } else { loss };
    confirmed_from.map_or(through, |from| through.min(from.previous()))
}

impl StateExchange {
    /// The record of an evictable key. One that cannot be read counts as lost.
    pub(super) fn cached(&self, slot: Slot, ns: &Namespace, kind: Kind, key: &Key) -> Option<Record> {
        self.store.peek(slot, ns, kind, key.as_bytes()).unwrap_or_else(|_| {
            self.store.record_loss(slot, self.local.stamps.last());
            None
        })
    }

    /// Call this after reading the key.
    pub(super) fn loss(&self, slot: Slot) -> Loss {
        let is_ignored = self.local.options.has_planted_bug(Mutation::IgnoreLosses);
        Loss { through: if is_ignored { Hlc::ZERO } else { self.store.lost_through(slot) }, settled: self.watermarks.settled() }
    }

    /// At a daemon that is no replica, records what the nearest replica has lost as its own loss. Call it after reading the key there.
    pub(super) async fn adopt_replicas_loss(&self, view: &ClusterView, ns: &Namespace, slot: Slot, deadline: Instant) {
        for replica in self.local.mesh.rank(&view.replicas(ns, slot).read) {
            let timeout = LOSS_TIMEOUT.min(deadline.saturating_duration_since(Instant::now()));
            if self.adopt_losses(replica, &[slot], timeout).await.is_ok() {
                return;
            }
        }
    }

    /// Records what `peer` has lost in these slots as this daemon's own losses, and returns their times.
    pub(super) async fn adopt_losses(&self, peer: NodeId, slots: &[Slot], timeout: Duration) -> Result<Vec<Hlc>, ExchangeError> {
        let request = wire::encode(&RevalidationRequest::Losses(slots.to_vec()));
        let times: Vec<Hlc> = wire::read(&self.local.mesh.ask(peer, Call::new(wire::REVALIDATE, request, timeout)).await?)?;
        if times.len() != slots.len() {
            return Err(ExchangeError::Protocol("the response does not have one loss for each slot"));
        }
        self.observe_latest(times.iter().copied().max())?;
        for (slot, through) in slots.iter().zip(&times) {
            self.store.record_loss(*slot, *through);
        }
        Ok(times)
    }

    /// What to store for another node's state of an evictable key, if anything.
    pub(super) fn admit(&self, slot: Slot, held: Option<&Record>, record: Record) -> Option<Record> {
        let loss = self.loss(slot);
        if record.kind() == Kind::Value {
            return loss.admit(held, record);
        }
        if loss.may_be_revived_by(held, &record) {
            self.store.record_loss(slot, record.version.hlc);
            return None;
        }
        Some(record)
    }

    /// The keys that would be outdated, because [`Self::admit`] rejects their entries.
    pub(super) fn outdated_by(&self, entries: &[Entry]) -> Vec<(RecordName, Hlc)> {
        let mut keys = Vec::new();
        for Entry { ns, kind, key, record } in entries {
            if *kind == Kind::Value || !self.local.has_cache_rules() || !self.local.view.load().is_evictable(ns) {
                continue;
            }
            let slot = ClusterView::slot(ns, key.as_bytes());
            let held = self.cached(slot, ns, *kind, key);
            if held.is_some() && self.loss(slot).may_be_revived_by(held.as_ref(), record) {
                keys.push(((ns.clone(), *kind, key.clone()), record.version.hlc));
            }
        }
        keys
    }

    /// Like [`Self::evict`], but a set or map keeps what a client began later, as it does in that client's region. Otherwise two regions
    /// that remove from one key would keep evicting it from each other.
    pub(super) async fn drop_lost_lives(&self, keys: &[(RecordName, Hlc)]) -> Result<(), ExchangeError> {
        let mut remainders = Vec::new();
        for ((ns, kind, key), through) in keys {
            let slot = ClusterView::slot(ns, key.as_bytes());
            self.store.record_loss(slot, *through);
            let Some(held) = self.cached(slot, ns, *kind, key) else { continue };
            if let Some(record) = without_lives_through(&held, *through) {
                remainders.push((Placed::merging(slot, Entry { ns: ns.clone(), kind: *kind, key: key.clone(), record }, true), held));
            }
        }
        if !remainders.is_empty() {
            self.store.replace(remainders).await?;
        }
        self.evict(keys).await.map(drop)
    }

    /// Evicts each key that has contents from up to its time. Returns how many had.
    ///
    /// A Redis command and a peer's write both read a value and store it whole. They are locked out, or they would bring it back (C2).
    pub(super) async fn evict(&self, keys: &[(RecordName, Hlc)]) -> Result<usize, ExchangeError> {
        let slot_of = |((ns, _, key), _): &(RecordName, Hlc)| ClusterView::slot(ns, key.as_bytes());
        let needs_locks = !self.local.options.has_planted_bug(Mutation::EvictDuringEdit);
        let mut waiting = Vec::from_iter(keys);
        let mut guards = BTreeMap::new();
        let mut count = 0;
        loop {
            let mut try_lock = |slot| match guards.entry(slot) {
                Occupied(_) => true,
                Vacant(entry) => self.edits.try_lock(slot).map(|guard| entry.insert(guard)).is_some(),
            };
            let (locked, contended): (Vec<_>, Vec<_>) =
                waiting.into_iter().partition(|entry @ ((_, kind, _), _)| *kind != Kind::Value || !needs_locks || try_lock(slot_of(entry)));
            let exclusive = if guards.is_empty() { None } else { Some(self.admission.write().await) };
            count += self.evict_locked(&locked).await?;
            drop(exclusive);
            guards.clear();
            let Some(slot) = contended.first().map(|entry| slot_of(entry)) else { return Ok(count) };
            let guard = self.edits.lock(slot, Instant::now() + LOCK_TIMEOUT).await;
            guards.insert(slot, guard.map_err(|_| ExchangeError::Unavailable("a key stayed locked while it was evicted"))?);
            waiting = contended;
        }
    }

    async fn evict_locked(&self, keys: &[&(RecordName, Hlc)]) -> Result<usize, ExchangeError> {
        let outdated = |((ns, kind, key), through): &(RecordName, Hlc)| {
            let slot = ClusterView::slot(ns, key.as_bytes());
            self.store.record_loss(slot, *through);
            let held = self.cached(slot, ns, *kind, key).filter(|held| oldest_write(held).is_some_and(|oldest| oldest <= *through))?;
            self.store.record_loss(slot, held.version.hlc);
            Some((slot, ns.clone(), *kind, key.clone(), held.version))
        };
        let mut count = 0;
        for _ in 0..EVICTION_ATTEMPTS {
            let records: Vec<RecordToDrop> = keys.iter().copied().filter_map(outdated).collect();
            count = count.max(records.len());
            if records.is_empty() || records.len() as u64 == self.store.forget(records).await? {
                return Ok(count);
            }
        }
        Err(ExchangeError::Unavailable("a key kept changing while it was evicted"))
    }
}
