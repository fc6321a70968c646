//! Completes a key before it is used: fetches it while the cache [recovers](super::recovery) (C10), or fetches its bytes (C8).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isochrone_config::{NamespaceSpec, Retention};
use isochrone_gossip::Traffic;
use isochrone_ident::{Key, Kind, Namespace, NodeId, Slot, lock};
use isochrone_replica::Record;
use isochrone_replica::internal::lacks_bytes;
use isochrone_store::internal::{ReplicaStore, ReplicatedCache};
use tokio::time::{Instant, timeout};
use xxhash_rust::xxh3::xxh3_64;

use crate::cluster::view::ClusterView;
use crate::eventual::announcements::is_announced;
use crate::eventual::merge::StateExchange;
use crate::eventual::pull::{NAMES_MAX, RecordName};
use crate::eventual::read::ReadPath;
use crate::options::Mutation;
use crate::wire::{self, ListRequest};

/// After this long, a client gets what is here.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
const REMEMBERED_MAX: usize = 1 << 16;

impl StateExchange {
    /// The other replicas of a slot that respond.
    pub(super) fn reachable_replicas(&self, view: &ClusterView, ns: &Namespace, slot: Slot) -> Vec<NodeId> {
        let mut replicas = view.replicas(ns, slot).read;
        replicas.retain(|replica| *replica != self.local.id() && self.local.is_reachable(*replica));
        replicas
    }

    /// Whether a string without its bytes is fetched. With `replicate = "keys"` it is a miss for this region's own clients.
    pub(crate) fn fetches_bytes(&self, ns: &Namespace, is_for_other_region: bool) -> bool {
        (is_for_other_region || !is_announced(&self.local, &self.local.view.load(), ns))
            && !self.local.options.has_planted_bug(Mutation::StandInWithoutBytes)
    }

    /// Whether a client of this region may be served what was just read from the store.
    #[inline]
    pub(crate) fn is_complete(&self, spec: &NamespaceSpec, record: Option<&Record>) -> bool {
        let needs_bytes = || record.is_some_and(lacks_bytes) && self.fetches_bytes(&spec.name, false);
        spec.keeping != Retention::Evictable || !(self.operations.recovery.is_fetching() || needs_bytes())
    }

    /// Whether [`Self::complete`] may have anything to do.
    pub(crate) fn may_be_incomplete(&self, spec: &NamespaceSpec) -> bool {
        spec.keeping == Retention::Evictable && (self.operations.recovery.is_fetching() || self.store.has_remote_strings())
    }

    /// Fetches what this replica lacks of the keys, as far as other replicas respond in time.
    pub(crate) async fn complete(self: &Arc<Self>, ns: &Namespace, kind: Kind, keys: Vec<Key>, with_bytes: bool) {
        let names = Vec::from_iter(keys.into_iter().map(|key| (ns.clone(), kind, key)));
        let fetch = async {
            if self.operations.recovery.is_fetching() {
                self.fetch_once(&names).await;
            }
            if with_bytes && kind == Kind::Value {
                self.fill_remote_strings(None, names).await;
            }
        };
        drop(timeout(FETCH_TIMEOUT, Box::pin(fetch)).await);
    }

    async fn fetch_once(self: &Arc<Self>, names: &[RecordName]) {
        let recovery = &self.operations.recovery;
        recovery.until_log_is_restored().await;
        let hash = |name: &RecordName| wire::with_encoded(name, xxh3_64);
        let names = BTreeSet::from_iter(names.iter().filter(|name| !lock(&recovery.fetched).contains(&hash(name))).cloned());
        if self.merge_from_replicas(&names).await {
            let mut fetched = lock(&recovery.fetched);
            if fetched.len() >= REMEMBERED_MAX {
                fetched.clear();
            }
            fetched.extend(names.iter().map(hash));
        }
    }

    /// Merges what each reachable replica has of the keys. Returns whether there were any, and all have responded.
    pub(super) async fn merge_from_replicas(self: &Arc<Self>, names: &BTreeSet<RecordName>) -> bool {
        let view = self.local.view.load_full();
        let mut by_replica: BTreeMap<NodeId, Vec<RecordName>> = BTreeMap::new();
        for name @ (ns, _, key) in names {
            for replica in self.reachable_replicas(&view, ns, ClusterView::slot(ns, key.as_bytes())) {
                by_replica.entry(replica).or_default().push(name.clone());
            }
        }
        let mut pulls = Vec::new();
        for (&replica, names) in &by_replica {
            pulls.extend(names.chunks(NAMES_MAX).map(|names| self.merge_from(replica, names)));
        }
        !pulls.is_empty() && join_all(pulls).await.iter().all(Option::is_some)
    }

    async fn merge_from(self: &Arc<Self>, replica: NodeId, mut names: &[RecordName]) -> Option<()> {
        while !names.is_empty() {
            let _hold = self.watermarks.hold_tombstones();
            let page = self.pull_page(replica, names, Traffic::Foreground).await.ok()?;
            names = &names[page.looked_at..];
            self.merge(Some(replica), page.entries).await.ok()?;
        }
        Some(())
    }
}

impl ReadPath {
    /// During a recovery, fetches the keys that other replicas list on this page. Returns the last key that they have covered, unless that
    /// is all.
    pub(crate) async fn complete_listing(&self, request: &ListRequest, deadline: Instant) -> Option<Key> {
        let view = self.local.view.load_full();
        let ListRequest { ns, kind, .. } = request;
        let mut by_replica: BTreeMap<NodeId, Vec<Slot>> = BTreeMap::new();
        for slot in request.slots.clone().unwrap_or_else(|| Slot::all().collect()) {
            for replica in self.states.reachable_replicas(&view, ns, slot) {
                by_replica.entry(replica).or_default().push(slot);
            }
        }
        // A replica does not pass on a request that includes dead keys.
        let list = |(replica, slots)| async move {
            self.list_remote(replica, &ListRequest { slots: Some(slots), dead: true, ..request.clone() }, deadline).await
        };
        let pages = Vec::from_iter(join_all(by_replica.into_iter().map(list)).await.into_iter().flatten());
        let listed = pages.iter().flat_map(|page| &page.entries).filter(|state| self.is_visible(state)).map(|state| &state.listed.key);
        let missing = listed.filter(|key| !self.store.contains(ClusterView::slot(ns, key.as_bytes()), ns, *kind, key)).cloned().collect();
        self.states.complete(ns, *kind, missing, false).await;
        pages.into_iter().filter_map(|page| page.next).min()
    }
}
