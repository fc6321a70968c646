//! The hand-over when a new placement moves a slot's home in this region (C3).
//!
//! ```text
//!   commands on the slot wait ──> Switch: the region's daemons adopt the placement, and finish their earlier batches
//!                             ──> the new home catches up ──> the commands continue
//! ```
//!
//! The new home does this. If the region is left without a replica, each of its daemons does it.

use std::collections::BTreeSet;
use std::sync::Arc;

use isochrone_config::NamespaceSpec;
use isochrone_ident::{NodeId, Slot};
use tokio::time::Instant;

use super::RedisPath;
use super::hand_over::STEP_TIMEOUT;
use super::messages::HandOverStep;
use crate::cluster::layout::ReplicaLayout;
use crate::cluster::view::ClusterView;
use crate::options::Mutation;

impl RedisPath {
    /// Whether commands on the slot must wait at this daemon.
    pub(super) fn is_home_moving(&self, view: &ClusterView, spec: &NamespaceSpec, slot: Slot) -> bool {
        let earlier = self.state.handed_over.load();
        !Arc::ptr_eq(&earlier.placement, &view.placement)
            && view
                .earlier_layout(&earlier, spec)
                .is_some_and(|before| !self.new_homes(view, before, view.layout_of(spec), slot).is_empty())
    }

    /// The replicas whose catching up this daemon must wait for. Empty unless it is the slot's new home, its region has lost the slot, or
    /// the replica that got the region's last write has.
    fn new_homes(&self, view: &ClusterView, before: ReplicaLayout<'_>, after: ReplicaLayout<'_>, slot: Slot) -> Vec<NodeId> {
        let home_in = |layout: ReplicaLayout<'_>| layout.readers(slot).find(|node| self.is_in_region(view, *node));
        let current = || after.readers(slot);
        let has_lost_stand_in = || {
            let Some((home, clock)) = self.state.recent_writes.last(slot) else { return false };
            let was_replica = before.readers(slot).any(|node| node == home);
            clock > self.watermarks.stable() && was_replica && !current().any(|node| node == home)
        };
        match (home_in(before), home_in(after)) {
            (old, Some(new)) if old != Some(new) && new == self.local.id() => vec![new],
            (old, None) if old.is_some() || has_lost_stand_in() => current().collect(),
            _ => Vec::new(),
        }
    }

    /// Runs the hand-over for each new placement. Runs forever.
    pub(crate) async fn follow_moved_homes(self: Arc<Self>) {
        let mut changed = self.local.view_changed.subscribe();
        loop {
            let view = self.local.view.load_full();
            let earlier = self.state.handed_over.load_full();
            if !Arc::ptr_eq(&earlier.placement, &view.placement) && !self.local.options.has_planted_bug(Mutation::MoveWithoutHandOver) {
                let mut homes = BTreeSet::new();
                for (before, after) in view.layout_changes(&earlier) {
                    homes.extend(Slot::all().flat_map(|slot| self.new_homes(&view, before, after, slot)));
                }
                if !homes.is_empty() {
                    self.hand_over_to(homes, &view).await;
                }
            }
            self.state.handed_over.store(Arc::clone(&view));
            if changed.changed().await.is_err() {
                return;
            }
        }
    }

    async fn hand_over_to(&self, mut homes: BTreeSet<NodeId>, view: &ClusterView) {
        let deadline = Instant::now() + STEP_TIMEOUT;
        let neighbours = self.connected_peers().into_iter().filter(|peer| self.is_in_region(view, *peer)).collect();
        self.call_all::<()>(neighbours, HandOverStep::Switch(view.applied), deadline).await;
        self.state.away.finish_earlier_batches(deadline).await;
        let deadline = Instant::now() + STEP_TIMEOUT;
        let writers = if homes.remove(&self.local.id()) { self.connected_peers() } else { BTreeSet::new() };
        tokio::join!(biased; self.catch_up(writers, deadline), self.call_all::<bool>(homes, HandOverStep::CatchUp, deadline));
    }
}
