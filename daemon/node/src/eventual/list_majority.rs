//! Listings at level `quorum`. A majority of each slot's replicas list their keys, including tombstones. If they agree on a key, that
//! result is used. Otherwise the key is read at level `quorum`, which also repairs the stale replicas.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isochrone_command::{Level, ListPage, Listed, Refusal};
use isochrone_ident::{Key, Kind, Namespace, NodeId, SLOTS, Slot};
use isochrone_replica::internal::served_version;
use isochrone_replica::{Record, Session};
use tokio::time::Instant;

use super::find::KeyLookup;
use super::list::{ListingPage, written_bytes};
use crate::cluster::view::ClusterView;
use crate::eventual::read::ReadPath;
use crate::wire::{ListRequest, ListResponse, ListedState};

/// The responses collected so far.
struct MajorityListing<'a> {
    view: &'a ClusterView,
    ns: &'a Namespace,
    responses: BTreeMap<NodeId, ListResponse>,
}

impl MajorityListing<'_> {
    /// The replicas of `slot` that have responded, if they form a majority.
    fn of(&self, slot: Slot) -> Option<Vec<NodeId>> {
        let replicas = self.view.replicas(self.ns, slot).read;
        let responders: Vec<NodeId> = replicas.iter().copied().filter(|node| self.responses.contains_key(node)).collect();
        (2 * responders.len() > replicas.len()).then_some(responders)
    }

    fn is_complete(&self) -> bool {
        let mut known: BTreeMap<Vec<NodeId>, bool> = BTreeMap::new();
        Slot::all().all(|slot| {
            let replicas = self.view.replicas(self.ns, slot).read;
            *known.entry(replicas).or_insert_with(|| self.of(slot).is_some())
        })
    }

    /// The last key that all responses cover. `None` if they are all complete.
    fn complete_to(&self) -> Option<Key> {
        self.responses.values().filter_map(|response| response.next.clone()).min()
    }
}

impl ReadPath {
    /// Lists keys at level `quorum`.
    pub(crate) async fn list_at_majority(
        &self,
        view: &ClusterView,
        request: ListRequest,
        deadline: Instant,
        limit: usize,
    ) -> Result<ListPage, Refusal> {
        let began = Instant::now();
        let majority = self.collect_majority_listing(view, &request, deadline).await?;
        let complete_to = majority.complete_to();
        let mut keys: BTreeSet<&Key> = BTreeSet::new();
        keys.extend(majority.responses.values().flat_map(|response| &response.entries).map(|entry| &entry.listed.key));
        let mut entries = Vec::new();
        for key in keys {
            if entries.len() > limit || complete_to.as_ref().is_some_and(|bound| key > bound) {
                break;
            }
            entries.extend(self.agreed(&majority, &request, key, deadline).await?);
        }
        let spent_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let age_ms = majority.responses.values().filter_map(|response| response.age_ms).min().map(|age| age.saturating_add(spent_ms));
        let mut gone = Session::default();
        let hidden = majority.responses.values().flat_map(|response| &response.entries).filter(|state| !self.is_visible(state));
        hidden.for_each(|state| gone.note(state.listed.version.node, state.listed.version.hlc));
        Ok(self.page(request.session, ListingPage { entries, next: complete_to, age_ms, level: Level::Quorum, gone }, limit))
    }

    /// Sends the request to every replica, and waits until each slot has responses from a majority.
    async fn collect_majority_listing<'v>(
        &self,
        view: &'v ClusterView,
        request: &'v ListRequest,
        deadline: Instant,
    ) -> Result<MajorityListing<'v>, Refusal> {
        let mut slots_of: BTreeMap<NodeId, Vec<Slot>> = BTreeMap::new();
        for slot in Slot::all() {
            for node in view.replicas(&request.ns, slot).read {
                slots_of.entry(node).or_default().push(slot);
            }
        }
        let list_at = |(node, slots): (NodeId, Vec<Slot>)| {
            let slots = (slots.len() < usize::from(SLOTS)).then_some(slots);
            let request = ListRequest { slots, dead: true, ..request.clone() };
            async move { (node, self.list_at(node, &request, deadline).await) }
        };
        let mut pending: FuturesUnordered<_> = slots_of.into_iter().map(list_at).collect();
        let mut majority = MajorityListing { view, ns: &request.ns, responses: BTreeMap::new() };
        let mut failures = Vec::new();
        while let Some((node, response)) = pending.next().await {
            match response {
                Ok(response) => drop(majority.responses.insert(node, response)),
                Err(failure) => failures.push(format!("{node}: {failure}")),
            }
            if majority.is_complete() {
                return Ok(majority);
            }
        }
        metrics::counter!("isochrone_node_quorum_timeouts_total", "of" => "list").increment(1);
        Err(Refusal::NoQuorum { detail: Cow::Owned(failures.join("; ")) })
    }

    /// The majority's result for a key. `None` if the key is not visible.
    async fn agreed(
        &self,
        majority: &MajorityListing<'_>,
        request: &ListRequest,
        key: &Key,
        deadline: Instant,
    ) -> Result<Option<Listed>, Refusal> {
        let slot = ClusterView::slot(&request.ns, key.as_bytes());
        let nodes = majority.of(slot).unwrap_or_default();
        let state_at = |node: &NodeId| majority.responses.get(node).and_then(|response| response.find(key));
        let mut states = nodes.iter().map(state_at);
        let first = states.next().flatten();
        if states.all(|other| other == first) {
            return Ok(first.filter(|state| self.is_visible(state)).map(|state| state.listed.clone().into()));
        }
        let Some(spec) = majority.view.namespace(&request.ns) else { return Ok(None) };
        let (ns, kind) = (&request.ns, request.kind);
        let wanted = KeyLookup { spec, slot, ns, kind, key, session: &Session::default(), has_token: true, refuses_large: false, deadline };
        let found = self.find_at_majority(majority.view, &wanted).await?;
        Ok(found.record.and_then(|record| self.listed(kind, key, &self.local.flushes.apply(ns, key.as_bytes(), record))))
    }

    /// Converts a record to a listing entry. `None` if it is not visible.
    fn listed(&self, kind: Kind, key: &Key, record: &Record) -> Option<Listed> {
        if !record.is_visible(self.local.now(), self.local.options.clock.ahead_ms_max) {
            return None;
        }
        let bytes = match written_bytes(record) {
            Some(bytes) => bytes,
            None => postcard::serialized_size(record.as_typed()?).unwrap_or(0) as u64,
        };
        let etag = if kind == Kind::Value { None } else { self.visible_datum(Some(record)).as_ref().map(super::typed::etag_of) };
        Some(Listed { key: key.clone(), version: served_version(record), etag, bytes, expires_at: record.expires_at() })
    }

    /// Whether a listed key is visible: neither deleted nor expired.
    pub(crate) fn is_visible(&self, state: &ListedState) -> bool {
        let (now, skew_ms) = (self.local.now(), self.local.options.clock.ahead_ms_max);
        state.live && state.listed.expires_at.is_none_or(|at| now < at.plus_millis(skew_ms))
    }
}
