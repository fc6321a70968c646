//! The requester's side: pulls the entries that a peer has newer, and evicts those that the peer cannot vouch for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use isochrone_config::Retention;
use isochrone_gossip::{Call, Traffic};
use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId};
use isochrone_replica::internal::{oldest_write, stub_through};
use isochrone_replica::{Record, is_object_version, supersedes};
use isochrone_store::WriteError;
use isochrone_store::internal::ReplicaStore;
use serde::de::DeserializeOwned;

use super::Revalidation;
use super::listing::{KEYS_AT_ONCE, RevalidationRequest, VersionPage, VersionQuery};
use crate::cluster::view::ClusterView;
use crate::eventual::announcements::is_announced;
use crate::eventual::losses::unconfirmed_through;
use crate::eventual::pull::RecordName;
use crate::wire;
use crate::wire::error::ExchangeError;

const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Each compares one kind of record in one namespace. Most are empty, and cost only a round trip.
const CONCURRENT_COMPARISONS: usize = 32;

/// Why a cache is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The peer's log has lapsed.
    Lapse,
    /// This daemon has crashed, or another member is gone.
    Crash,
    /// An operator asked for it. No write is known to be missing, so only the keys that both hold are compared, in both directions.
    Repair,
}

/// The numbers of keys in a comparison.
#[derive(Debug, Default)]
pub(crate) struct CacheTally {
    pub(crate) compared: u64,
    pub(crate) pulled: u64,
    pub(crate) pushed: u64,
    evicted: usize,
}

/// A key as a peer has listed it.
pub(super) struct ListedKey {
    pub(super) name: RecordName,
    pub(super) written_at: Hlc,
    pub(super) has_contents: bool,
}

impl ListedKey {
    /// Whether the peer's present record has what it listed. It may have evicted that, and then stored a stub or begun the key again.
    fn is_included_in(&self, record: &Record) -> bool {
        if !self.has_contents || record.as_typed().is_none() {
            return true;
        }
        stub_through(record).is_none() && oldest_write(record).is_none_or(|oldest| oldest <= self.written_at)
    }
}

/// What to do about a page.
#[derive(Default)]
struct Differences {
    /// Each with the time up to which this daemon's contents are outdated.
    to_evict: Vec<(RecordName, Hlc)>,
    to_pull: Vec<ListedKey>,
    /// This daemon wrote them before its crash, so it must replicate them.
    to_recover: Vec<ListedKey>,
    to_push: Vec<RecordName>,
}

impl Revalidation {
    /// Compares one evictable namespace, or all of them, with a peer. This daemon has all writes up to `since`. The result is on disk.
    pub(crate) async fn compare(
        self: &Arc<Self>,
        peer: NodeId,
        only: Option<&Namespace>,
        cause: Cause,
        since: Hlc,
    ) -> Result<CacheTally, ExchangeError> {
        let view = self.local.view.load_full();
        let caches = view.namespaces().filter(|spec| spec.keeping == Retention::Evictable && only.is_none_or(|only| *only == spec.name));
        let queries = caches.flat_map(|spec| Kind::ALL.map(|kind| VersionQuery { ns: spec.name.clone(), kind, after: None, since }));
        let comparisons: Vec<_> = queries.map(|query| self.compare_pages(peer, query, cause)).collect();
        let mut tallies = stream::iter(comparisons).buffer_unordered(CONCURRENT_COMPARISONS);
        let mut total = CacheTally::default();
        while let Some(tally) = tallies.try_next().await? {
            total.compared += tally.compared;
            total.pulled += tally.pulled;
            total.pushed += tally.pushed;
            total.evicted += tally.evicted;
        }
        self.store.sync().await?;
        tracing::info!(%peer, ?cause, pulled = total.pulled, evicted = total.evicted, "revalidated the cache");
        Ok(total)
    }

    async fn compare_pages(self: &Arc<Self>, peer: NodeId, mut query: VersionQuery, cause: Cause) -> Result<CacheTally, ExchangeError> {
        let mut tally = CacheTally::default();
        loop {
            let mut page: VersionPage = self.call(peer, &RevalidationRequest::List(query.clone())).await?;
            let next = page.next.clone();
            if next.is_some() && next <= query.after {
                return Err(ExchangeError::Protocol("the listing does not advance"));
            }
            // A daemon that is no replica would vouch for nothing.
            let view = self.local.view.load_full();
            page.losses.retain(|slot, _| cause == Cause::Lapse || (cause == Cause::Crash && view.is_full(peer, &query.ns, *slot)));
            self.states.observe_latest(page.losses.values().copied().max())?;
            // An older write of another member may still arrive for a key that the peer has lost.
            for (slot, at) in &page.losses {
                self.store.record_loss(*slot, *at);
            }
            drop(self.states.admission.write().await);
            tally.compared += page.rows.len() as u64;
            let requester = Arc::clone(self);
            let asked = query.clone();
            let differences = self.local.run_blocking(move || requester.differences(peer, &asked, &page, cause)).await?;
            for keys in differences.to_evict.chunks(KEYS_AT_ONCE) {
                tally.evicted += self.states.evict(keys).await?;
            }
            tally.pulled += self.pull(peer, &differences.to_recover, true).await?;
            tally.pulled += self.pull(peer, &differences.to_pull, false).await?;
            for names in differences.to_push.chunks(KEYS_AT_ONCE) {
                tally.pushed += self.call::<u64>(peer, &RevalidationRequest::Pull(names.to_vec())).await?;
            }
            if next.is_none() {
                return Ok(tally);
            }
            query.after = next;
        }
    }

    fn differences(&self, peer: NodeId, query: &VersionQuery, page: &VersionPage, cause: Cause) -> Result<Differences, ExchangeError> {
        let VersionQuery { ns, kind, since, .. } = query;
        let view = self.local.view.load_full();
        let is_announced = is_announced(&self.local, &view, ns) && !view.neighbours.contains(&peer);
        let mut differences = Differences { to_evict: self.unconfirmed(query, page)?, ..Differences::default() };
        for (key, row) in page.rows.iter().filter(|(_, row)| row.version.hlc > *since) {
            let slot = ClusterView::slot(ns, key.as_bytes());
            let name = (ns.clone(), *kind, key.clone());
            let held = self.states.cached(slot, ns, *kind, key).map(|held| held.version);
            // Two sets with one version may differ in older writes.
            let includes = |one, other| *kind == Kind::Value && supersedes(one, other);
            let is_replica = view.needs_writes(self.local.id(), ns, slot);
            if cause == Cause::Repair && is_replica && held.is_some_and(|held| !includes(row.version, held)) {
                differences.to_push.push(name.clone());
            }
            if held.is_some_and(|held| includes(held, row.version)) {
                continue;
            }
            let listed = ListedKey { name, written_at: row.version.hlc, has_contents: row.oldest.is_some() };
            if cause != Cause::Repair && row.requesters_write.is_some_and(|at| *since < at && at < self.started) {
                differences.to_recover.push(listed);
            } else if held.is_none() && listed.has_contents && is_announced && !is_object_version(row.version) {
                // This region does not use the value (C8).
                if is_replica && cause != Cause::Repair {
                    self.store.record_loss(slot, row.version.hlc);
                }
            } else if is_replica && (held.is_some() || (cause != Cause::Repair && row.version.hlc > self.store.lost_through(slot))) {
                differences.to_pull.push(listed);
            }
        }
        Ok(differences)
    }

    /// This daemon's keys in the range of the page, of which the peer may have lost a later write.
    fn unconfirmed(&self, query: &VersionQuery, page: &VersionPage) -> Result<Vec<(RecordName, Hlc)>, ExchangeError> {
        let VersionQuery { ns, kind, .. } = query;
        let mut keys = Vec::new();
        let mut after = query.after.clone();
        let is_in_range = |key: &Key| page.next.as_ref().is_none_or(|last| key <= last);
        let has_loss = |key: &Key| page.losses.contains_key(&ClusterView::slot(ns, key.as_bytes()));
        while !page.losses.is_empty() {
            let listing = self.store.list(ns, *kind, b"", after.as_ref().map(Key::as_bytes), KEYS_AT_ONCE, &has_loss)?;
            for listed in listing.items.into_iter().filter(|listed| listed.live && is_in_range(&listed.key)) {
                let slot = ClusterView::slot(ns, listed.key.as_bytes());
                let through = unconfirmed_through(*kind, page.losses[&slot], page.rows.get(&listed.key).and_then(|row| row.oldest));
                if self.states.cached(slot, ns, *kind, &listed.key).as_ref().and_then(oldest_write).is_some_and(|oldest| oldest <= through)
                {
                    keys.push(((ns.clone(), *kind, listed.key), through));
                }
            }
            after = listing.next.filter(is_in_range);
            if after.is_none() {
                break;
            }
        }
        Ok(keys)
    }

    /// Pulls keys, and evicts those that the peer has lost meanwhile. With `log`, it replicates them. Returns the number that changed.
    pub(super) async fn pull(&self, peer: NodeId, mut keys: &[ListedKey], log: bool) -> Result<u64, ExchangeError> {
        let mut changed = 0;
        while !keys.is_empty() {
            let names: Vec<RecordName> = keys.iter().take(KEYS_AT_ONCE).map(|listed| listed.name.clone()).collect();
            let mut page = self.states.pull_page(peer, &names, Traffic::Bulk).await?;
            let (covered, rest) = keys.split_at(page.looked_at);
            keys = rest;
            page.entries.retain(|entry| self.local.view.load().is_evictable(&entry.ns));
            self.states.observe_times(&page.entries)?;
            let records: BTreeMap<&Key, &Record> = page.entries.iter().map(|entry| (&entry.key, &entry.record)).collect();
            let is_lost = |listed: &&ListedKey| !records.get(&listed.name.2).is_some_and(|record| listed.is_included_in(record));
            let outdated = |listed: &ListedKey| (listed.name.clone(), listed.written_at);
            let lost = Vec::from_iter(covered.iter().filter(is_lost).map(outdated));
            self.states.evict(&lost).await?;
            match self.states.merge(page.entries, log).await {
                Ok(committed) => {
                    changed += committed.outcomes.iter().filter(|outcome| outcome.taken).count() as u64;
                    if let Some(sequence) = committed.outcomes.iter().filter_map(|outcome| outcome.logged).max() {
                        self.operations.logged(sequence);
                    }
                }
                // One of them is larger than this cache.
                Err(ExchangeError::Write(WriteError::Full(_))) => {
                    self.states.evict(&Vec::from_iter(covered.iter().map(outdated))).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(changed)
    }

    async fn call<T: DeserializeOwned>(&self, peer: NodeId, request: &RevalidationRequest) -> Result<T, ExchangeError> {
        let call = Call { class: Traffic::Bulk, ..Call::new(wire::REVALIDATE, wire::encode(request), CALL_TIMEOUT) };
        wire::read(&self.local.mesh.ask(peer, call).await?)
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{Incarnation, Version, WallMicros};
    use isochrone_replica::internal::stub;
    use isochrone_replica::{Actor, Change, Stamp, Typed, TypedLimits};

    use super::*;

    fn set_begun_at(at: u64) -> Record {
        let version = Version { hlc: Hlc(at), node: NodeId(1), incarnation: Incarnation(1) };
        let stamp = Stamp { version, actor: Actor { node: NodeId(1), life: 1 }, now: WallMicros(0), skew_ms: 0, expires_at: None };
        let change = Change::UpdateSet { add: vec!["member".into()], remove: Vec::new() };
        Record::typed(version, Typed::change(None, Kind::Set, &change, &stamp, &TypedLimits::default()).expect("accepted").0)
    }

    #[test]
    fn c2_a_key_that_the_peer_has_evicted_and_begun_again_since_it_listed_it_counts_as_lost() {
        let name = (Namespace::new("cache").expect("a name"), Kind::Set, Key::from_slice(b"key").expect("a key"));
        let listed = ListedKey { name, written_at: Hlc(5), has_contents: true };
        let records = [set_begun_at(5), set_begun_at(6), stub(NodeId(1), Hlc(6))];
        assert_eq!(records.map(|record| listed.is_included_in(&record)), [true, false, false]);
    }
}
