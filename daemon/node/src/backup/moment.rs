//! The steps that all members take together: the cut (B1), the survey (B3), and raising floors (B4).

use std::sync::Arc;
use std::time::Duration;

use isochrone_council::ClusterState;
use isochrone_ident::{Hlc, NodeId};
use isochrone_quorum::{Configuration, Votes};
use tokio::time::Instant;

use super::peers::BackupAsk;
use super::{BackupContext, BackupError, ClusterSurvey, StrongCut};

/// The first of `nodes` that are a quorum of the slot (Q1). All reads of a cut use this one, since another may decide otherwise on a write in flight.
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

fn check_quorums(slots: &[Arc<Configuration>], nodes: &[NodeId]) -> Result<(), BackupError> {
    slots.first().ok_or(BackupError::Moving)?;
    slots.iter().try_for_each(|slot| quorum_among(slot, nodes).map(drop))
}

/// B1. Members are probed first, so that the pause does not wait for one that is dead.
pub(super) async fn cut(cx: &BackupContext<'_>, id: u128, longest: Duration) -> Result<StrongCut, BackupError> {
    let (awake, _) = cx.ask_each::<(Hlc, Hlc)>(&cx.reachable(), &BackupAsk::Probe).await;
    let (slots, phases) = cx.strong.phases();
    check_quorums(&slots, &awake)?;
    let (paused, _) = cx.ask_each::<()>(&awake, &BackupAsk::Pause { cut: id, longest }).await;
    let at = (cx.wall)();
    let (nodes, floors) = cx.ask_each::<u64>(&paused, &BackupAsk::Image { cut: id, phases }).await;
    if !nodes.contains(&cx.me.node) || check_quorums(&slots, &nodes).is_err() {
        cx.ask_each::<()>(&awake, &BackupAsk::Release(id)).await;
        return Err(BackupError::NoCut);
    }
    Ok(StrongCut { id, at, nodes, floor: floors.into_iter().max().unwrap_or(0) })
}

/// B3.
pub(super) async fn survey(cx: &BackupContext<'_>, state: &ClusterState, patience: Duration) -> Result<ClusterSurvey, BackupError> {
    let (began, at) = (Instant::now(), (cx.wall)());
    let (mut nodes, mut marks) = cx.ask_each::<(Hlc, Hlc)>(&cx.reachable(), &BackupAsk::Probe).await;
    let latest = marks.iter().map(|(given, _)| *given).fold(Hlc::at(at), Hlc::max);
    let shown = loop {
        let shown = marks.iter().map(|(_, shown)| *shown).min().ok_or(BackupError::Moving)?;
        if shown >= latest || began.elapsed() >= patience {
            break shown;
        }
        tokio::time::sleep(cx.options.heartbeat).await;
        (nodes, marks) = cx.ask_each(&nodes, &BackupAsk::Probe).await;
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

/// B4.
pub(super) async fn raise(cx: &BackupContext<'_>, floor: u64) -> Result<(), BackupError> {
    let ((slots, phases), reachable) = (cx.strong.phases(), cx.reachable());
    check_quorums(&slots, &reachable)?;
    let (raised, _) = cx.ask_each::<()>(&reachable, &BackupAsk::Raise { floor, phases }).await;
    check_quorums(&slots, &raised).map_err(|_| BackupError::Moving)
}
