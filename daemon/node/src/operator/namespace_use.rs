//! How much the members use and hold of a namespace. The council's leader polls that for the tables that follow their traffic (P8).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use isochrone_council::Role;
use isochrone_gossip::{Call, PeerBytes};
use isochrone_ident::{CACHE, Namespace, NodeId, Region, is_cache_database, lock};
use isochrone_placement::Demand;
use isochrone_store::internal::ReplicaStore;
use serde::{Deserialize, Serialize};

use super::AdminService;
use crate::wire;
use crate::wire::error::ExchangeError;

const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Fewer requests in a day say nothing about where a namespace is used.
const REQUESTS_MIN: u64 = 100;
/// A move may fill the budget of durable keys up to this fraction. The health summary warns above it.
const FULLNESS_MAX: f64 = 0.8;

/// One namespace at one daemon. A call of [`wire::NAMESPACE_USE`] lists namespaces, and its response has one of these for each.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct NamespaceUse {
    /// The requests of its clients in the last `seconds`.
    requests: u64,
    seconds: u64,
    pub(super) held_bytes: u64,
    /// How many bytes of the namespace it could hold.
    room_bytes: u64,
}

impl AdminService {
    /// Serves [`wire::NAMESPACE_USE`].
    pub(crate) fn serve_namespace_use(&self, body: &PeerBytes) -> Result<Bytes, ExchangeError> {
        Ok(wire::encode(&self.own_use(&wire::read::<Vec<Namespace>>(body)?)))
    }

    fn own_use(&self, namespaces: &[Namespace]) -> Vec<NamespaceUse> {
        let view = self.local.view.load();
        let usage = self.store.usage();
        let bytes_where = |is_counted: &dyn Fn(&Namespace) -> bool| {
            usage.bytes.iter().filter(|(ns, _)| is_counted(ns)).map(|(_, bytes)| bytes).sum::<u64>()
        };
        let use_of = |ns: &Namespace| {
            let (requests, seconds) = self.local.traffic.followed().requests(ns);
            if view.is_strong(ns) {
                // The strong store has one total for all namespaces.
                let held_bytes = self.strong_path.strong.store.stats().bytes;
                let room_bytes = held_bytes.max((FULLNESS_MAX * self.local.options.disk_bytes_max as f64) as u64);
                return NamespaceUse { requests, seconds, held_bytes, room_bytes };
            }
            let held_bytes = bytes_where(&|other| other == ns || (ns.as_str() == CACHE && is_cache_database(other.as_str())));
            let room_bytes = if !view.is_evictable(ns) {
                held_bytes + ((FULLNESS_MAX - self.store.durable_usage()) * self.local.options.disk_bytes_max as f64) as u64
            } else if usage.cache_fullness > 0.0 {
                // It competes with the other caches for the whole budget.
                (bytes_where(&|other| view.is_evictable(other)) as f64 / usage.cache_fullness) as u64
            } else {
                u64::MAX
            };
            NamespaceUse { requests, seconds, held_bytes, room_bytes }
        };
        namespaces.iter().map(use_of).collect()
    }

    /// The region of each member, and its use of `namespaces`. `None` for a member that does not respond.
    pub(super) async fn poll_use(&self, namespaces: &[Namespace]) -> Vec<Option<(Region, Vec<NamespaceUse>)>> {
        let view = self.local.view.load_full();
        let poll = |node: NodeId| async move {
            if node == self.local.id() {
                return Some(self.own_use(namespaces));
            }
            let mesh = self.local.mesh.clone();
            let call = Call::new(wire::NAMESPACE_USE, wire::encode(&namespaces), self.local.options.read_deadline);
            // A connection that the call opens must live on the mesh's runtime.
            let response = self.local.runtime.spawn(async move { mesh.ask(node, call).await }).await.ok()?.ok()?;
            wire::read::<Vec<NamespaceUse>>(&response).ok().filter(|uses| uses.len() == namespaces.len())
        };
        let uses = join_all(Vec::from_iter(view.members.keys().copied().map(poll))).await;
        view.members.values().zip(uses).map(|(member, uses)| Some((member.region.clone(), uses?))).collect()
    }

    /// On the council's leader, keeps the demands up to date. Runs forever.
    pub(crate) async fn follow_traffic(self: Arc<Self>) {
        let mut changed = self.local.view_changed.subscribe();
        let followed = || {
            let state = self.local.council.state();
            Vec::from_iter(BTreeSet::from_iter(state.namespace_policies().filter_map(|(_, policy)| policy.follows.clone())))
        };
        while changed.wait_for(|_| !followed().is_empty()).await.is_ok() {
            tokio::time::sleep(POLL_INTERVAL).await;
            let namespaces = followed();
            let mut demands = BTreeMap::new();
            if self.local.council.status().role == Role::Leader {
                // A region that does not respond must not look unused.
                let Some(members) = self.poll_use(&namespaces).await.into_iter().collect::<Option<Vec<_>>>() else { continue };
                let view = self.local.view.load();
                for (index, ns) in namespaces.into_iter().enumerate() {
                    let replicas =
                        view.strong_policies.tables().get(&ns).map_or(view.layout(&ns).class, |table| &table.class).current().depth();
                    let demand = demand_of(members.iter().map(|(region, uses)| (region, uses[index])), replicas);
                    demands.extend(demand.map(|demand| (ns, demand)));
                }
            }
            *lock(&self.local.traffic.followed().demands) = demands;
        }
    }
}

/// The figures are rounded, so that the leader computes a table only when they have changed.
fn demand_of<'a>(members: impl Iterator<Item = (&'a Region, NamespaceUse)> + Clone, replicas: usize) -> Option<Demand> {
    if members.clone().map(|(_, member)| member.requests).fold(0, u64::saturating_add) < REQUESTS_MIN {
        return None;
    }
    let mut rates: BTreeMap<&Region, f64> = BTreeMap::new();
    let mut rooms: BTreeMap<&Region, f64> = BTreeMap::new();
    let mut bytes = 0.0;
    for (region, member) in members {
        *rates.entry(region).or_default() += member.requests as f64 / member.seconds.max(1) as f64;
        *rooms.entry(region).or_default() += member.room_bytes as f64;
        bytes += member.held_bytes as f64 / replicas.max(1) as f64;
    }
    let total_rate: f64 = rates.values().sum();
    let mut demand = Demand::default();
    demand.requests = rates.into_iter().map(|(region, rate)| (region.clone(), (100.0 * rate / total_rate).round() as u8)).collect();
    let is_short = |(_, room): &(&Region, f64)| *room < bytes * replicas as f64;
    let percent = |room: f64| ((20.0 * room / bytes).floor() * 5.0) as u8;
    demand.room = rooms.into_iter().filter(is_short).map(|(region, room)| (region.clone(), percent(room))).collect();
    Some(demand)
}

#[cfg(test)]
mod tests {
    use isochrone_pins::MessagePins;

    use super::*;

    #[test]
    fn m3_messages_keep_their_bytes() {
        MessagePins::default().message::<Vec<Namespace>>("request", []).message::<Vec<NamespaceUse>>("response", []).check("namespace-use");
    }

    #[test]
    fn p8_a_region_counts_by_its_rate_and_holds_what_its_daemons_have_space_for() {
        let [near, far] = ["near", "far"].map(|name| Region::new(name).expect("a region"));
        let member = |requests, seconds, room_bytes| NamespaceUse { requests, seconds, held_bytes: 1_000, room_bytes };
        let members = [(&near, member(300, 100, 200)), (&near, member(6_000, 1_000, 230)), (&far, member(1_000, 1_000, u64::MAX))];
        let demand = demand_of(members.into_iter(), 3).expect("enough requests");
        assert_eq!(demand.requests, BTreeMap::from([(near.clone(), 90), (far.clone(), 10)]));
        assert_eq!(demand.room, BTreeMap::from([(near.clone(), 40)]));
        assert_eq!(demand_of([(&far, member(99, 100, 0))].into_iter(), 3), None);
    }
}
