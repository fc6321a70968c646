//! The steps that involve all members: the cut (B1), the survey (B3), and raising floors (B4).

use std::sync::Arc;
use std::time::Duration;

use isochrone_council::ClusterState;
use isochrone_ident::{Hlc, NodeId};
use isochrone_quorum::{Configuration, SlotTables, Votes};
use tokio::time::Instant;

use super::peers::PeerRequest;
use super::{BackupContext, BackupError, ClusterSurvey, StrongCut};

/// Returns the first of `nodes` that form a quorum of the slot (Q1). All reads of a cut must use the same quorum, because another one could
/// resolve an in-flight write differently.
pub(super) fn quorum_among(slot: &Configuration, nodes: &[NodeId]) -> Result<Vec<NodeId>, BackupError> {
    let (mut quorum, mut votes) = (Vec::new(), Votes::NOBODY);
    for member in nodes.iter().filter_map(|node| slot.members().find(|member| member.node == *node)) {
        quorum.push(member.node);
        votes |= slot.vote_of(member);
        if slot.is_quorum(votes) {
            return Ok(quorum);
        }
    }
    Err(BackupError::TooFewReplicas(slot.slot))
}

fn check_quorums(slots: &[Arc<SlotTables>], nodes: &[NodeId]) -> Result<(), BackupError> {
    slots.first().ok_or(BackupError::Moving)?;
    slots.iter().flat_map(|tables| tables.iter()).try_for_each(|slot| quorum_among(slot, nodes).map(drop))
}

/// Takes a cut (B1). Members are probed first, so that the pause does not wait for a dead one.
pub(super) async fn cut(cx: &BackupContext<'_>, id: u128, longest: Duration) -> Result<StrongCut, BackupError> {
    let (alive, _) = cx.call_each::<(Hlc, Hlc)>(&cx.reachable(), &PeerRequest::Probe).await;
    let (slots, phases) = cx.strong.phases();
    check_quorums(&slots, &alive)?;
    let (paused, _) = cx.call_each::<()>(&alive, &PeerRequest::Pause { cut: id, longest }).await;
    let at = (cx.wall)();
    let (nodes, floors) = cx.call_each::<u64>(&paused, &PeerRequest::Image { cut: id, phases }).await;
    if !nodes.contains(&cx.me.node) || check_quorums(&slots, &nodes).is_err() {
        cx.call_each::<()>(&alive, &PeerRequest::Release(id)).await;
        return Err(BackupError::NoCut);
    }
    Ok(StrongCut { id, at, nodes, floor: floors.into_iter().max().unwrap_or(0) })
}

/// Waits up to `max_wait` until the reachable members have all eventual writes that were acknowledged earlier (B3).
pub(super) async fn survey(cx: &BackupContext<'_>, state: &ClusterState, max_wait: Duration) -> Result<ClusterSurvey, BackupError> {
    let (began, at) = (Instant::now(), (cx.wall)());
    let (mut nodes, mut marks) = cx.call_each::<(Hlc, Hlc)>(&cx.reachable(), &PeerRequest::Probe).await;
    let latest = marks.iter().map(|(given, _)| *given).fold(Hlc::at(at), Hlc::max);
    let shown = loop {
        let shown = marks.iter().map(|(_, shown)| *shown).min().ok_or(BackupError::Moving)?;
        if shown >= latest || began.elapsed() >= max_wait {
            break shown;
        }
        tokio::time::sleep(cx.options.heartbeat).await;
        (nodes, marks) = cx.call_each(&nodes, &PeerRequest::Probe).await;
    };
    let silent = state.members.values().filter(|member| !nodes.contains(&member.node));
    Ok(ClusterSurvey {
        cluster: cx.cluster.clone(),
        cluster_file: isochrone_config::reveal_origins(&state.file.text),
        revision: state.file.revision,
        stores: state.members.values().map(|member| member.store).collect(),
        at,
        silent: silent.map(|member| format!("{} in {}", member.node, member.region)).collect(),
        nodes,
        lags_since: (shown < latest).then(|| shown.wall()),
    })
}

/// Raises the floor of every slot at a quorum of its replicas (B4).
pub(super) async fn raise(cx: &BackupContext<'_>, floor: u64) -> Result<(), BackupError> {
    let ((slots, phases), reachable) = (cx.strong.phases(), cx.reachable());
    check_quorums(&slots, &reachable)?;
    let (raised, _) = cx.call_each::<()>(&reachable, &PeerRequest::Raise { floor, phases }).await;
    check_quorums(&slots, &raised).map_err(|_| BackupError::Moving)
}
