//! M9. Resolves a split brain between two clusters with the same name. That happens if `peer.join` was missing at a daemon's first start,
//! or if the daemon that bootstrapped the cluster has lost its disk. Both clusters would accept writes and report ready.
//!
//! The smaller cluster yields: its daemons exit with an error that says what to do. If both have the same size, the one whose daemon is
//! configured to join the other yields, and that daemon rejects writes from the moment it sees the other cluster. If each is configured to
//! join the other, the higher council id yields, and the other side waits a while for that to happen.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join, join_all};
use isochrone_council::{ClusterState, WireError};
use isochrone_gossip::Call;
use isochrone_ident::Backoff;
use isochrone_ident::NodeId;
use tokio::time::{Instant, sleep};

use super::join::call_seed;
use crate::cluster::local::LocalNode;
use crate::options::Mutation;
use crate::wire;
use crate::wire::wire_error;

/// The interval for checking the connected peers.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The longest backoff between requests to a seed that does not respond.
const SEED_PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long a daemon that is configured to join the other cluster waits for that cluster to yield.
const YIELD_TIMEOUT: Duration = Duration::from_secs(10);

/// What to do about another cluster with the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resolution {
    /// It is the same cluster.
    Same,
    /// The other cluster must yield.
    Stay,
    /// This cluster must yield.
    Yield,
    /// This cluster yields unless the other one does so within [`YIELD_TIMEOUT`].
    Wait,
}

fn resolve(own: &ClusterState, other: &ClusterState, is_configured_to_join: bool) -> Resolution {
    // A recovered council has a new id, but keeps some of the same stores.
    let shares_a_store =
        own.members.values().any(|member| other.members.get(&member.node).is_some_and(|there| there.store == member.store));
    if !other.is_founded() || other.council == own.council || shares_a_store {
        return Resolution::Same;
    }
    match (own.members.len().cmp(&other.members.len()), is_configured_to_join) {
        (std::cmp::Ordering::Less, _) => Resolution::Yield,
        (std::cmp::Ordering::Greater, _) | (std::cmp::Ordering::Equal, false) => Resolution::Stay,
        (std::cmp::Ordering::Equal, true) if own.council > other.council => Resolution::Yield,
        (std::cmp::Ordering::Equal, true) => Resolution::Wait,
    }
}

/// Watches for another cluster with the same name, both at the seeds and among the peers that connect.
pub(crate) async fn watch(local: Arc<LocalNode>) {
    if local.options.has_planted_bug(Mutation::IgnoreRivals) {
        return;
    }
    let mut view = local.view_changed.subscribe();
    while !local.is_member() && view.changed().await.is_ok() {}
    join(join_all(local.options.join.iter().map(|seed| check_seed(&local, seed))), watch_unknown_peers(&local)).await;
}

async fn watch_unknown_peers(local: &LocalNode) {
    let (mut warned, mut changed) = (BTreeSet::new(), local.mesh.changed());
    loop {
        let _ = tokio::time::timeout(POLL_INTERVAL, changed.changed()).await;
        for peer in unknown_peers(local) {
            let Some(other) = state_of(local, peer).await else { continue };
            match resolve(&local.council.state(), &other, false) {
                Resolution::Yield => return yield_to_rival(local, &peer.to_string(), &other),
                Resolution::Stay | Resolution::Wait if warned.insert(peer) => tracing::warn!(
                    node = %peer, members = other.members.len(),
                    "another cluster has the same name: its daemons must restart with an empty data directory to join this one"
                ),
                _ => {}
            }
        }
    }
}

/// Checks whether a seed belongs to this cluster. If it does not, runs until one of the two clusters has yielded.
async fn check_seed(local: &LocalNode, seed: &str) {
    let mut since: Option<Instant> = None;
    let mut backoff = Backoff::new(POLL_INTERVAL / 5, SEED_PAUSE_MAX);
    loop {
        let Some(other) = state_at_seed(local, seed).await.filter(ClusterState::is_founded) else {
            // Stop if the other cluster has yielded, or if the seed is a member's address. Any other seed may come up later.
            if since.is_some() || local.view.load().members.values().any(|member| member.address == seed) {
                break;
            }
            sleep(backoff.next_pause()).await;
            continue;
        };
        match resolve(&local.council.state(), &other, true) {
            Resolution::Same | Resolution::Stay => break,
            Resolution::Wait if since.is_none_or(|since| since.elapsed() < YIELD_TIMEOUT) => {
                if since.is_none() {
                    since = Some(Instant::now());
                    local.leaving.fetch_add(1, Ordering::AcqRel);
                }
                sleep(POLL_INTERVAL / 5).await;
            }
            Resolution::Wait | Resolution::Yield => return yield_to_rival(local, seed, &other),
        }
    }
    if since.is_some() {
        local.leaving.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Fetches the cluster state from a seed.
pub(crate) async fn state_at_seed(local: &LocalNode, seed: &str) -> Option<ClusterState> {
    local.council.state_via(|body, deadline| call_seed(&local.mesh, seed, body, deadline), local.options.propose_deadline).await.ok()
}

fn yield_to_rival(local: &LocalNode, who: &str, other: &ClusterState) {
    local.set_out_of_cluster();
    let (own, theirs) = (local.view.load().members.len(), other.members.len());
    (local.environment.on_fatal)(format!(
        "two clusters are called `{}`: this daemon's has {own} member{}, and {who} belongs to another one with {theirs}. To join that one, \
         move this daemon's data directory away and restart it with `peer.join`. To export its data first, start it without `peer.join`",
        local.cluster,
        if own == 1 { "" } else { "s" },
    ));
}

/// Returns the connected peers that this cluster's council does not know.
fn unknown_peers(local: &LocalNode) -> Vec<NodeId> {
    let view = local.view.load();
    let is_known = |node: &NodeId| view.members.contains_key(node) || view.removed.contains(node);
    let peers = local.mesh.peers();
    let unknown_peers = peers.peers.keys().copied().filter(|node| !is_known(node) && local.mesh.has_open_connection(*node));
    if view.members.contains_key(&local.id()) { unknown_peers.collect() } else { Vec::new() }
}

pub(super) async fn state_of(local: &LocalNode, node: NodeId) -> Option<ClusterState> {
    let mesh = local.mesh.clone();
    let call = move |body: Bytes, deadline: Duration| -> BoxFuture<'static, Result<Bytes, WireError>> {
        Box::pin(async move { mesh.call(node, Call::new(wire::COUNCIL, body, deadline)).await.map_err(wire_error) })
    };
    local.council.state_via(call, local.options.propose_deadline).await.ok()
}

#[cfg(test)]
mod tests {
    use isochrone_council::CouncilId;
    use isochrone_ident::{ClusterName, Incarnation, Region, StoreId};
    use isochrone_placement::Capacity;

    use super::*;

    fn cluster(council: u64, members: u128) -> ClusterState {
        let mut state = ClusterState::new(ClusterName::new("c").expect("a name"));
        state.council = CouncilId(council);
        state.members = (1..=members).map(|node| node + 100 * u128::from(council)).map(|node| (NodeId(node), member(node))).collect();
        state
    }

    fn member(node: u128) -> isochrone_council::Member {
        isochrone_council::Member {
            node: NodeId(node),
            store: StoreId(node),
            region: Region::new("r").expect("a name"),
            zone: None,
            address: "there:1".into(),
            capacity: Capacity::ONE,
            incarnation: Incarnation(1),
        }
    }

    #[test]
    fn the_smaller_cluster_yields_and_exactly_one_of_two_equal_ones() {
        let (small, large) = (cluster(1, 1), cluster(2, 3));
        assert_eq!((resolve(&small, &large, false), resolve(&large, &small, true)), (Resolution::Yield, Resolution::Stay));
        assert_eq!(resolve(&small, &cluster(1, 4), true), Resolution::Same);
        assert_eq!(resolve(&small, &cluster(0, 0), true), Resolution::Same, "a daemon that has not bootstrapped is about to join");
        let other = cluster(2, 1);
        assert_eq!((resolve(&small, &other, true), resolve(&other, &small, true)), (Resolution::Wait, Resolution::Yield));
        assert_eq!((resolve(&small, &other, false), resolve(&other, &small, false)), (Resolution::Stay, Resolution::Stay));
    }
}
