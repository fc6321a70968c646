//! M9. Two clusters under one name: `peer.join` was forgotten at a daemon's first start, or whoever founded the cluster has lost its disk. Both would take writes, and call themselves ready.
//!
//! The smaller one gives way: its daemons end, and say what to do. Of two that are as large, the one whose daemon was told to join the other; it takes no writes from the moment
//! on at which it sees the other. Where each was told to join the other, the council's number decides, and who would stay waits for a while.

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

/// Between two looks at who is there.
const LOOK_EVERY: Duration = Duration::from_secs(5);
/// Between two questions to a seed that does not answer, at most.
const SEED_PAUSE_MAX: Duration = Duration::from_secs(30);
/// So long somebody who was told to join waits for the other to give way.
const PATIENCE: Duration = Duration::from_secs(10);

/// What is to be done about another cluster of the same name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RivalRuling {
    /// It is this one.
    Same,
    /// It has to give way.
    Stay,
    /// This one has to.
    GiveWay,
    /// It gives way if this one does not within [`PATIENCE`].
    Wait,
}

fn judge(own: &ClusterState, other: &ClusterState, is_told_to_join: bool) -> RivalRuling {
    // A council that was recovered has a new id, and some of the same stores.
    let shares_a_store =
        own.members.values().any(|member| other.members.get(&member.node).is_some_and(|there| there.store == member.store));
    if !other.is_founded() || other.council == own.council || shares_a_store {
        return RivalRuling::Same;
    }
    match (own.members.len().cmp(&other.members.len()), is_told_to_join) {
        (std::cmp::Ordering::Less, _) => RivalRuling::GiveWay,
        (std::cmp::Ordering::Greater, _) | (std::cmp::Ordering::Equal, false) => RivalRuling::Stay,
        (std::cmp::Ordering::Equal, true) if own.council > other.council => RivalRuling::GiveWay,
        (std::cmp::Ordering::Equal, true) => RivalRuling::Wait,
    }
}

/// Looks for them, for ever: behind the seeds, and among those who connect.
pub(crate) async fn watch(local: Arc<LocalNode>) {
    if local.options.breaks(Mutation::IgnoreRivals) {
        return;
    }
    let mut view = local.view_changed.subscribe();
    while !local.is_member() && view.changed().await.is_ok() {}
    join(join_all(local.options.join.iter().map(|seed| settle(&local, seed))), watch_strangers(&local)).await;
}

async fn watch_strangers(local: &LocalNode) {
    let (mut told, mut changed) = (BTreeSet::new(), local.mesh.changed());
    loop {
        let _ = tokio::time::timeout(LOOK_EVERY, changed.changed()).await;
        for stranger in strangers(local) {
            let Some(other) = state_of(local, stranger).await else { continue };
            match judge(&local.council.state(), &other, false) {
                RivalRuling::GiveWay => return give_way(local, &stranger.to_string(), &other),
                RivalRuling::Stay | RivalRuling::Wait if told.insert(stranger) => tracing::warn!(
                    node = %stranger, members = other.members.len(),
                    "another cluster has this one's name: its daemons have to begin with an empty data directory to join"
                ),
                _ => {}
            }
        }
    }
}

/// Whether the cluster behind a seed is this one; if not, until one of them has given way.
async fn settle(local: &LocalNode, seed: &str) {
    let mut since: Option<Instant> = None;
    let mut backoff = Backoff::new(LOOK_EVERY / 5, SEED_PAUSE_MAX);
    loop {
        let Some(other) = state_behind(local, seed).await.filter(ClusterState::is_founded) else {
            // It has given way, or is a member's address. Anybody else may come up later.
            if since.is_some() || local.view.load().members.values().any(|member| member.address == seed) {
                break;
            }
            sleep(backoff.next_pause()).await;
            continue;
        };
        match judge(&local.council.state(), &other, true) {
            RivalRuling::Same | RivalRuling::Stay => break,
            RivalRuling::Wait if since.is_none_or(|since| since.elapsed() < PATIENCE) => {
                if since.is_none() {
                    since = Some(Instant::now());
                    local.parting.fetch_add(1, Ordering::AcqRel);
                }
                sleep(LOOK_EVERY / 5).await;
            }
            RivalRuling::Wait | RivalRuling::GiveWay => return give_way(local, seed, &other),
        }
    }
    if since.is_some() {
        local.parting.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The cluster as a seed knows it.
pub(crate) async fn state_behind(local: &LocalNode, seed: &str) -> Option<ClusterState> {
    local.council.state_via(|body, deadline| call_seed(&local.mesh, seed, body, deadline), local.options.propose_deadline).await.ok()
}

fn give_way(local: &LocalNode, who: &str, other: &ClusterState) {
    local.set_out();
    let (own, theirs) = (local.view.load().members.len(), other.members.len());
    (local.environment.on_fatal)(format!(
        "two clusters are called `{}`: this daemon's has {own} member{}, and {who} is of another one with {theirs}. Move this daemon's data directory away and start it again with \
         `peer.join`, and it joins them; what only it has can be exported before, from a start without `peer.join`",
        local.cluster,
        if own == 1 { "" } else { "s" },
    ));
}

/// Peers that this cluster's council does not know.
fn strangers(local: &LocalNode) -> Vec<NodeId> {
    let view = local.view.load();
    let is_known = |node: &NodeId| view.members.contains_key(node) || view.removed.contains(node);
    let peers = local.mesh.peers();
    let strangers = peers.peers.keys().copied().filter(|node| !is_known(node) && local.mesh.is_connected(*node));
    if view.members.contains_key(&local.id()) { strangers.collect() } else { Vec::new() }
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
    fn the_smaller_cluster_gives_way_and_of_two_as_large_exactly_one() {
        let (small, large) = (cluster(1, 1), cluster(2, 3));
        assert_eq!((judge(&small, &large, false), judge(&large, &small, true)), (RivalRuling::GiveWay, RivalRuling::Stay));
        assert_eq!(judge(&small, &cluster(1, 4), true), RivalRuling::Same);
        assert_eq!(judge(&small, &cluster(0, 0), true), RivalRuling::Same, "who has not founded anything is about to join");
        let other = cluster(2, 1);
        assert_eq!((judge(&small, &other, true), judge(&other, &small, true)), (RivalRuling::Wait, RivalRuling::GiveWay));
        assert_eq!((judge(&small, &other, false), judge(&other, &small, false)), (RivalRuling::Stay, RivalRuling::Stay));
    }
}
