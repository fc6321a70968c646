//! Joins or bootstraps a cluster, and applies the council's decisions to this node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::BoxFuture;
use isochrone_config::{ClusterSpec, Retention};
use isochrone_council::{ClusterState, Command, JoinError, Observations, ProposeError, Refusal, run_long};
use isochrone_gossip::{Call, Liveness, Mesh, Traffic as Class};
use isochrone_ident::{Hlc, Namespace, NodeId, Slot, lock};
use isochrone_placement::{Demand, RoundTrips};
use isochrone_store::internal::{CachePolicy, ReplicaStore};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::start_over::StartOver;
use crate::cluster::format::LATENCY_TABLES;
use crate::cluster::peers::measured_round_trips;
use crate::cluster::traffic::RegionTraffic;
use crate::cluster::view::ClusterView;
use crate::eventual::sender;
use crate::membership::ClusterMembership;
use crate::membership::admission::PeerAdmission;
use crate::membership::hooks::Hooks;
use crate::strong;
use crate::wire;
use crate::wire::wire_error;

/// Above this many members, the log advises a sparse mesh.
const FULL_MESH_ADVISED_MAX: usize = 16;

/// The council driver's view of the cluster: the mesh's measurements.
pub(crate) struct MeshObservations {
    pub(crate) mesh: Mesh,
    pub(crate) me: NodeId,
    /// The cluster format that may be written.
    pub(crate) format: Arc<AtomicU32>,
    pub(crate) traffic: RegionTraffic,
}

impl Observations for MeshObservations {
    fn round_trips(&self) -> RoundTrips {
        measured_round_trips(&self.mesh)
    }

    fn places_by_latency(&self) -> bool {
        self.format.load(Ordering::Acquire) >= LATENCY_TABLES
    }

    fn demand(&self, ns: &Namespace) -> Option<Demand> {
        lock(&self.traffic.followed().demands).get(ns).cloned()
    }

    fn has_sparse_mesh(&self) -> bool {
        self.mesh.is_sparse()
    }

    fn alive(&self, node: NodeId) -> bool {
        node == self.me || self.mesh.peers().get(node).is_some_and(|p| matches!(p.liveness, Liveness::Alive | Liveness::Suspect))
    }

    /// Only durable namespaces on the default table count. Evictable data may be lost, so no member is kept just to preserve it.
    fn replica_counts(&self, file: &str) -> BTreeSet<usize> {
        let Ok(spec) = ClusterSpec::parse_without_origins(file, "the active cluster file") else { return BTreeSet::from([1, usize::MAX]) };
        spec.namespaces()
            .filter(|ns| ns.keeping == Retention::Durable && spec.placement(&ns.name).is_none())
            .map(|ns| usize::from(ns.replicas))
            .collect()
    }
}

/// Makes this node a member. It bootstraps a cluster if there is none to join, and otherwise contacts the seeds until one admits it. A node
/// that is already a member reports its restart to the council.
pub(crate) async fn join(context: Arc<ClusterMembership>, hooks: Arc<Hooks>) {
    let mut rng = StdRng::seed_from_u64(context.local.environment.seed ^ 0x01_01);
    let mut backoff = context.local.options.resend_pauses();
    loop {
        match try_join(&context, &hooks).await {
            Ok(()) => return,
            Err(JoinFailure::Refused(Refusal::Retired(..))) => return start_over(&context, &hooks, "the council refuses its store"),
            Err(JoinFailure::Refused(_)) if context.departure.expects_removal() => return,
            Err(JoinFailure::Refused(refusal)) => return refused(&context, &refusal),
            Err(JoinFailure::LostDisk(member)) => return super::bootstrap::refuse(&context.local, &member),
            Err(JoinFailure::Transient(reason)) => tracing::info!(reason, "not a member yet; trying again"),
        }
        tokio::time::sleep(backoff.next_pause().mul_f64(rng.random_range(0.5..1.0))).await;
    }
}

/// Why an attempt to join failed.
enum JoinFailure {
    /// The council rejects this node permanently.
    Refused(Refusal),
    /// It would bootstrap a cluster, but this member of an existing one knows it.
    LostDisk(String),
    /// A transient failure. The attempt should be retried.
    Transient(String),
}

impl From<Refusal> for JoinFailure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            retryable @ (Refusal::StillPlaced(_) | Refusal::NotFounded) => Self::Transient(retryable.to_string()),
            permanent => Self::Refused(permanent),
        }
    }
}

async fn try_join(context: &ClusterMembership, hooks: &Hooks) -> Result<(), JoinFailure> {
    let transient = |reason: String| JoinFailure::Transient(reason);
    if context.local.council.is_initialised() {
        return match context.local.council.propose(Command::Join(context.local.me.clone()), context.local.options.propose_deadline).await {
            Err(ProposeError::Refused(refusal)) => Err(refusal.into()),
            other => other.map(|_| ()).map_err(|e| transient(e.to_string())),
        };
    }
    if context.local.options.join.is_empty() || context.local.options.found && !any_seed_has_cluster(context).await {
        if let Some(member) = super::bootstrap::former_member(&context.local).await {
            return Err(JoinFailure::LostDisk(member));
        }
        let more = (hooks.founding)().map_err(|error| transient(format!("cannot write the first token: {error}")))?;
        let text = context.local.options.cluster_file.clone() + &more;
        context.formats.bootstrap().await.map_err(|error| transient(error.to_string()))?;
        let width = context.local.options.cluster_width;
        return context.local.council.bootstrap(text, width).await.map_err(|e| transient(e.to_string()));
    }
    let mut failures = Vec::new();
    for seed in &context.local.options.join {
        match context
            .local
            .council
            .join_via(|body, deadline| call_seed(&context.local.mesh, seed, body, deadline), context.local.options.propose_deadline)
            .await
        {
            Ok(_) => return Ok(()),
            Err(JoinError::Refused(refusal)) => match refusal.into() {
                JoinFailure::Transient(reason) => failures.push(format!("{seed}: {reason}")),
                permanent => return Err(permanent),
            },
            Err(e) => failures.push(format!("{seed}: {e}")),
        }
    }
    Err(transient(format!("{}. If there is no cluster yet, start one daemon once with --bootstrap", failures.join("; "))))
}

async fn any_seed_has_cluster(context: &ClusterMembership) -> bool {
    let calls = context.local.options.join.iter().map(|seed| super::split_brain::state_at_seed(&context.local, seed));
    futures_util::future::join_all(calls).await.iter().flatten().any(isochrone_council::ClusterState::is_founded)
}

/// Ends the process because the council rejects this node permanently.
fn refused(context: &ClusterMembership, refusal: &Refusal) {
    (context.local.environment.on_fatal)(format!("the council refuses this node: {refusal}"));
}

/// Notifies the process that this node's store was retired (E7), so that it restarts the node with an empty store.
fn start_over(context: &ClusterMembership, hooks: &Hooks, how: &str) {
    tracing::warn!(store = %context.local.me.store, how, "this node was away for too long or was rolled back; it starts over with an empty store");
    context.local.set_out_of_cluster();
    (hooks.start_over)(StartOver::of(context));
}

/// Starts over once a peer rejects this node's store as retired. A node that was unreachable has no other way to learn that. One
/// authenticated peer is trusted, as its council log would be, and no data is deleted as a result.
pub(crate) async fn watch_retirement(context: Arc<ClusterMembership>, hooks: Arc<Hooks>) {
    let mut disowned = context.local.mesh.disowned();
    let by = disowned.wait_for(Option::is_some).await.ok().and_then(|by| *by);
    if let Some(by) = by {
        start_over(&context, &hooks, &format!("node {by} refuses its store"));
    }
}

/// Ends the process once a peer rejects this node as removed. The node may have been unreachable during its removal, and may have no other
/// way to learn of it. The process then exports the writes that only this node has.
pub(crate) async fn watch_removal(context: Arc<ClusterMembership>) {
    let mut expelled = context.local.mesh.expelled();
    if let Ok(Some(by)) = expelled.wait_for(Option::is_some).await.map(|by| *by) {
        tracing::warn!(%by, "a member reports that this daemon was removed");
        removed(&context);
    }
}

fn removed(context: &ClusterMembership) {
    context.local.set_out_of_cluster();
    if !context.departure.expects_removal() && !context.local.is_removed.swap(true, Ordering::AcqRel) {
        (context.local.environment.on_fatal)(
            "this node was removed from the cluster; to let it join again, empty its data directory and issue a certificate into an \
             empty directory, which gives it a new id"
                .to_owned(),
        );
    }
}

pub(crate) fn call_seed(
    mesh: &Mesh,
    seed: &str,
    body: bytes::Bytes,
    deadline: Duration,
) -> BoxFuture<'static, Result<bytes::Bytes, isochrone_council::WireError>> {
    let (mesh, seed) = (mesh.clone(), seed.to_owned());
    Box::pin(async move {
        let call = Call::new(wire::COUNCIL, body, deadline);
        mesh.call_addr(&seed, call).await.map(|(_, bytes)| bytes).map_err(wire_error)
    })
}

/// Applies each change of the council's state, and spawns the replication tasks for new members. Runs until the council stops.
pub(crate) async fn follow(context: Arc<ClusterMembership>, admission: Arc<PeerAdmission>, hooks: Arc<Hooks>) {
    let mut changed = context.local.council.changed();
    let mut replicating = BTreeSet::new();
    loop {
        changed.borrow_and_update();
        adopt(&context, &admission, &hooks).await;
        for peer in context.local.others() {
            if replicating.insert(peer) {
                context.local.spawn(sender::replicate(Arc::clone(&context.operations), peer));
                context.local.spawn(strong::maintain_link(Arc::clone(&context.strong_path), peer, Class::Foreground));
                context.local.spawn(strong::maintain_link(Arc::clone(&context.strong_path), peer, Class::Bulk));
            }
        }
        let members: BTreeSet<NodeId> = context.local.others().into_iter().collect();
        replicating.retain(|peer| members.contains(peer));
        if changed.changed().await.is_err() {
            return;
        }
    }
}

/// Builds this node's view from the council's current state, and updates every part that depends on it.
pub(crate) async fn adopt(context: &ClusterMembership, admission: &PeerAdmission, hooks: &Hooks) {
    let state = context.local.council.state();
    let spec = context.local.spec_of(&state.file).await;
    // A new epoch changes every slot of every table.
    run_long(|| adopt_state(context, admission, hooks, &state, spec));
}

fn adopt_state(context: &ClusterMembership, admission: &PeerAdmission, hooks: &Hooks, state: &ClusterState, spec: Arc<ClusterSpec>) {
    let old = context.local.view.load_full();
    let new = Arc::new(ClusterView::of(state, spec, context.local.id(), Arc::clone(&context.local.format)));
    // Before the view is published, so that a revision that is reported as active has its tokens.
    (hooks.tokens)(&new.spec.tokens);
    // Checks the store id and not just the node id: a new store that replays the council's log sees the removal of its predecessor.
    if state.is_retired(context.local.id(), context.local.me.store) {
        start_over(context, hooks, "the council has retired its store");
    } else if state.is_gone(context.local.id(), context.local.me.store) {
        removed(context);
    }
    admission.adopt(state);
    // Before the mesh learns of the members, which it would otherwise all dial.
    if state.is_founded() {
        context.local.mesh.set_sparse(new.spec.has_sparse_mesh());
    }
    context.local.mesh.learn_all(new.members.values().map(|member| (member.node, member.region.clone(), member.address.as_str())));
    if new.members.len() > old.members.len().max(FULL_MESH_ADVISED_MAX) && !new.spec.has_sparse_mesh() {
        tracing::warn!(
            members = new.members.len(),
            "background traffic grows with each member; set `mesh = \"sparse\"` in the cluster file"
        );
    }
    for &node in new.removed.difference(&old.removed) {
        context.local.mesh.forget(node);
    }
    let (gained, applied) = (nodes_gaining_slots(&old, &new), new.applied);
    // Publish the view first. A stream that starts in between then selects records by the new view, whichever pass it is in.
    context.local.view.store(Arc::clone(&new));
    context.eraser.forget_unlisted(&new);
    context.local.traffic.followed().adopt(state.namespace_policies());
    if state.is_founded() {
        context.store.set_cache_policies(cache_policies(&new.spec));
    }
    if old.served_fingerprint() != new.served_fingerprint() || old.phase_number() != new.phase_number() {
        context.watching.watches.restart(context.local.stamps.last(), Hlc::at(context.local.now()));
    }
    {
        let mut delivery = lock(&context.operations.delivery);
        delivery.set_peers(new.members.keys().copied().filter(|&n| n != context.local.id()));
        delivery.adopt(new.phase_number(), gained.iter().copied().filter(|&n| n != context.local.id()));
    }
    context.watermarks.with_horizon(|horizon| {
        horizon.set_members(new.members.keys().copied());
        horizon.set_departed(new.removed.iter().copied());
        if gained.contains(&context.local.id()) {
            horizon.forget_sent();
        }
    });
    context.strong_path.strong.adopt(state);
    context.local.view_changed.send_replace(applied);
}

fn cache_policies(spec: &ClusterSpec) -> Vec<(Namespace, CachePolicy)> {
    let policy = |name: &Namespace| {
        let settings = spec.cache_settings(name);
        (name.clone(), CachePolicy { evicts_only_expiring: settings.evicts_only_expiring, is_memory_only: settings.is_memory_only })
    };
    let declared = spec.namespaces().map(|namespace| policy(&namespace.name));
    declared.chain(spec.cache_databases().map(|database| policy(&database.name))).collect()
}

/// Returns the nodes that need some slot's writes under the new view but did not under the old one. It checks every layout, because
/// a node that moves up in a slot's ranking starts to need the writes of namespaces with fewer replicas.
fn nodes_gaining_slots(old: &ClusterView, new: &ClusterView) -> BTreeSet<NodeId> {
    if old.phase_number() == new.phase_number() && Arc::ptr_eq(&old.placement, &new.placement) {
        return BTreeSet::new();
    }
    let changes = new.layout_changes(old);
    let mut gained = BTreeSet::new();
    for slot in Slot::all() {
        for (before, after) in &changes {
            gained.extend(after.holders(slot).filter(|node| !before.holders(slot).any(|holder| holder == *node)));
        }
    }
    gained
}
