//! Tells the store's cache how to evict in this cluster (C2).

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use isochrone_ident::{Hlc, Namespace, NodeId, Slot, Version, lock};
use isochrone_store::internal::{CacheHost, ClusterConditions, EvictionForm, KeyRole, KeyTag, ReplicatedCache};
use isochrone_store::{Changed, Observer};
use tokio::time::Instant;

use crate::cluster::local::LocalNode;
use crate::eventual::announcements::is_announced;
use crate::eventual::merge::StateExchange;
use crate::options::Mutation;

/// How long the uses of a member are awaited once all regions are reachable again. It may be down.
const USES_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Reachability {
    unreachable: BTreeSet<NodeId>,
    /// The members behind a partition. They return one by one, and each counts until its uses have arrived (C9).
    partitioned: BTreeSet<NodeId>,
    /// When a whole region was last unreachable.
    partitioned_at: Option<Instant>,
}

#[derive(Default)]
struct HostState {
    node: OnceLock<(Weak<StateExchange>, Observer)>,
    reachability: Mutex<Reachability>,
}

/// The store has it from before the node is assembled. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct NodeCacheHost(Arc<HostState>);

impl NodeCacheHost {
    /// Call this once the store has its registrar. The observer learns of the values that the cache gives up without a commit.
    pub(crate) fn set_node(&self, node: &Arc<StateExchange>, observer: Observer) {
        let _ = self.0.node.set((Arc::downgrade(node), observer));
    }

    fn node(&self) -> Option<Arc<StateExchange>> {
        self.0.node.get()?.0.upgrade()
    }

    /// Call this with every heartbeat. A daemon whose neighbour responds is taken to be down, and to have no clients.
    pub(crate) fn update_reachability(&self) {
        let Some(node) = self.node().filter(|node| node.store.turnover().1 > 0) else { return };
        let view = node.local.view.load();
        let (reachable, unreachable): (Vec<_>, Vec<_>) = view.members.values().partition(|member| node.local.is_reachable(member.node));
        let regions = BTreeSet::from_iter(reachable.iter().map(|member| &member.region));
        let is_partitioned = unreachable.iter().any(|member| !regions.contains(&member.region));
        let state = &mut *lock(&self.0.reachability);
        state.unreachable = unreachable.iter().map(|member| member.node).collect();
        if is_partitioned {
            state.partitioned.extend(&state.unreachable);
            state.partitioned_at = Some(Instant::now());
        } else if state.partitioned_at.is_some_and(|at| at.elapsed() >= USES_TIMEOUT) {
            state.partitioned.clear();
        }
    }

    /// Call this for a peer's batches and heartbeats, which follow its uses.
    pub(crate) fn heard_from(&self, peer: NodeId) {
        lock(&self.0.reachability).partitioned.remove(&peer);
    }
}

/// How this daemon's evictions reach the other replicas (C2).
fn eviction_form(local: &LocalNode) -> EvictionForm {
    if local.view.load().members.len() <= 1 || local.is_out_of_cluster() || local.options.has_planted_bug(Mutation::EvictAlone) {
        return EvictionForm::Silent;
    }
    if local.options.has_planted_bug(Mutation::EvictByDelete) {
        return EvictionForm::Delete;
    }
    if local.replicates_evictions() { EvictionForm::Record } else { EvictionForm::Delete }
}

impl CacheHost for NodeCacheHost {
    fn conditions(&self) -> Option<ClusterConditions> {
        let node = self.node()?;
        let local = &node.local;
        let state = lock(&self.0.reachability);
        let unreachable = state.unreachable.union(&state.partitioned).copied().collect();
        let is_partitioned = !state.partitioned.is_empty();
        drop(state);
        let spares_keys =
            is_partitioned && node.store.forgotten_through().is_none() && !local.options.has_planted_bug(Mutation::SpareNothing);
        Some(ClusterConditions {
            node: local.id(),
            form: eviction_form(local),
            is_starting: local.home.phase().is_starting(),
            unreachable,
            partitioned_since: spares_keys.then(|| node.watermarks.complete_through()),
            delivered_through: node.watermarks.delivered_through(),
            spilled_bytes_max: local.options.hints.bytes_max,
        })
    }

    fn role(&self, ns: &Namespace, slot: Slot, conditions: &ClusterConditions) -> KeyRole {
        let Some(node) = self.node() else { return KeyRole::Replica { decides: false, may_drop_bytes: false } };
        let view = node.local.view.load();
        let mut is_first = true;
        for replica in view.write_receivers(ns, slot) {
            if replica == node.local.id() {
                return KeyRole::Replica { decides: is_first, may_drop_bytes: is_announced(&node.local, &view, ns) };
            }
            is_first &= conditions.unreachable.contains(&replica);
        }
        KeyRole::Writer
    }

    fn issue(&self, after: Hlc) -> Option<Version> {
        Some(self.node()?.local.stamps.issue_after(after))
    }

    fn evicted_silently(&self, keys: &[Changed]) {
        if !keys.is_empty()
            && let Some((_, observer)) = self.0.node.get()
        {
            observer(keys);
        }
    }

    fn dropped_bytes(&self, keys: &[Changed]) {
        if !keys.is_empty()
            && let Some(node) = self.node()
        {
            self.evicted_silently(keys);
            node.audits.request(keys.iter().map(|changed| KeyTag::of(changed.slot, changed.key.as_bytes())));
        }
    }
}
