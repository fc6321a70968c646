//! Namespaces that stay in their regions (P10): whether this daemon may handle their values.

use std::collections::BTreeMap;

use isochrone_command::Refusal;
use isochrone_config::{ClusterSpec, Mode};
use isochrone_council::{ClusterState, Member};
use isochrone_ident::{Namespace, NodeId};

use super::local::LocalNode;
use super::view::ClusterView;

/// What this daemon may do with a namespace's values, the most permissive first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Residency {
    /// It may store and cache them.
    Inside,
    /// It is in one of the regions, but some replicas are not, so a write would leave them.
    Unplaced,
    /// It must relay the requests.
    Outside,
}

/// The namespaces whose residency at `me` is not [`Residency::Inside`].
pub(super) fn restricted_namespaces(state: &ClusterState, spec: &ClusterSpec, me: NodeId) -> BTreeMap<Namespace, Residency> {
    let mut restricted = BTreeMap::new();
    for namespace in spec.namespaces() {
        let name = &namespace.name;
        let Some(placement) = spec.placement(name).filter(|placement| placement.stays_in_regions) else { continue };
        let is_inside = |member: &Member| placement.regions.contains(&member.region);
        let class = match namespace.mode {
            Mode::Eventual => state.policies.group_of(name).map(|group| &group.class),
            Mode::Strong => state.strong_policies.tables().get(name).map(|table| &table.class),
        };
        let is_placed = class.is_some_and(|class| {
            let nodes = class.current().members().iter().chain(class.newest().members());
            nodes.filter_map(|node| state.members.get(node)).all(is_inside)
        });
        if !state.members.get(&me).is_some_and(is_inside) {
            restricted.insert(name.clone(), Residency::Outside);
        } else if !is_placed {
            restricted.insert(name.clone(), Residency::Unplaced);
        }
    }
    restricted
}

impl ClusterView {
    /// Whether the namespace has `stay_in_regions`.
    pub(crate) fn stays_in_regions(&self, ns: &Namespace) -> bool {
        self.spec.placement(ns).is_some_and(|placement| placement.stays_in_regions)
    }

    /// The most restrictive residency of these namespaces.
    #[inline]
    pub(crate) fn residency<'a>(&self, namespaces: impl IntoIterator<Item = &'a Namespace>) -> Residency {
        if self.restricted.is_empty() {
            return Residency::Inside;
        }
        namespaces.into_iter().filter_map(|ns| self.restricted.get(ns)).copied().max().unwrap_or(Residency::Inside)
    }

    /// Whether this daemon may handle the values of all these namespaces now.
    #[inline]
    pub(crate) fn may_keep<'a>(&self, namespaces: impl IntoIterator<Item = &'a Namespace>) -> bool {
        self.residency(namespaces) == Residency::Inside
    }

    /// Whether a member is in the regions of each of these namespaces that stays in them.
    pub(crate) fn is_inside(&self, member: &Member, namespaces: &[Namespace]) -> bool {
        let placements = namespaces.iter().filter_map(|ns| self.spec.placement(ns));
        placements.filter(|placement| placement.stays_in_regions).all(|placement| placement.regions.contains(&member.region))
    }
}

impl LocalNode {
    /// Whether this daemon is inside or outside. A new strong namespace takes some seconds to reach its regions, so this waits for that.
    pub(crate) async fn residency<'a>(&self, namespaces: impl IntoIterator<Item = &'a Namespace>) -> Result<Residency, Refusal> {
        let namespaces = Vec::from_iter(namespaces);
        let residency = || self.view.load().residency(namespaces.iter().copied());
        let mut changed = self.view_changed.subscribe();
        let _ = tokio::time::timeout(self.options.read_deadline, changed.wait_for(|_| residency() != Residency::Unplaced)).await;
        match residency() {
            Residency::Unplaced => Err(Refusal::NotReady {
                detail: "the namespace's replicas are still moving into its regions; see `isochrone placement`".into(),
            }),
            residency => Ok(residency),
        }
    }

    /// Fails unless this daemon may run a request that another has relayed. The sender then tries the next one.
    pub(crate) async fn check_inside<'a>(&self, namespaces: impl IntoIterator<Item = &'a Namespace>) -> Result<(), Refusal> {
        if *self.stop.borrow() {
            return Err(Refusal::NotReady { detail: "it is stopping".into() });
        }
        match self.residency(namespaces).await? {
            Residency::Inside => Ok(()),
            _ => Err(Refusal::NotReady { detail: "it is outside the namespace's regions".into() }),
        }
    }
}
