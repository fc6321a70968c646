//! Decides which daemons a hub must follow in order to miss no change of a namespace.

use std::collections::BTreeSet;
use std::sync::Arc;

use isochrone_config::Mode;
use isochrone_ident::{Namespace, NodeId, Slot};
use isochrone_placement::SlotSet;
use isochrone_quorum::{Configuration, Votes};

use crate::watch::WatchService;

/// The daemons that report the changes of each slot.
#[derive(Debug, Default)]
pub(super) struct ChangeSources {
    /// Eventual namespaces: the slots of which this daemon is a replica.
    pub(super) here: SlotSet,
    /// The distinct replica sets of the other slots. Any one member of each set is enough.
    elsewhere: BTreeSet<Vec<NodeId>>,
    /// Strong namespaces: the distinct configurations. A quorum of each is required.
    quorums: Vec<Arc<Configuration>>,
    me: NodeId,
}

impl ChangeSources {
    /// Computes the sources from the current cluster view. Returns `None` if the namespace does not exist.
    pub(super) fn of(context: &WatchService, ns: &Namespace) -> Option<Self> {
        let view = context.local.view.load_full();
        let spec = view.namespace(ns)?;
        let mut sources = Self { me: context.local.id(), ..Self::default() };
        if spec.mode == Mode::Strong {
            sources.quorums = context.strong_path.strong.distinct_configurations_in(ns);
            if sources.quorums.is_empty() {
                // The replicas are not known yet. An empty set can never be satisfied.
                sources.elsewhere.insert(Vec::new());
            }
            return Some(sources);
        }
        sources.here = Slot::all().filter(|&slot| view.reads_here(spec, slot)).collect();
        sources.elsewhere = Slot::all().filter(|&slot| !sources.here.contains(slot)).map(|slot| view.replicas(ns, slot).read).collect();
        Some(sources)
    }

    /// The daemons to follow, excluding this one.
    pub(super) fn peers(&self) -> BTreeSet<NodeId> {
        let members = self.quorums.iter().flat_map(|configuration| configuration.members().map(|member| member.node));
        let all: BTreeSet<NodeId> = self.elsewhere.iter().flatten().copied().chain(members).collect();
        all.into_iter().filter(|&node| node != self.me).collect()
    }

    /// Whether the local log has every change.
    pub(super) fn is_own(&self) -> bool {
        self.elsewhere.is_empty() && self.quorums.is_empty()
    }

    /// Whether the daemons for which `tells` is true together report every change. `tells` is also called for this daemon.
    pub(super) fn are_sufficient(&self, tells: impl Fn(NodeId) -> bool) -> bool {
        let is_quorum = |configuration: &Arc<Configuration>| {
            let heard = configuration.members().filter(|member| tells(member.node)).map(|member| configuration.vote_of(member));
            configuration.is_quorum(heard.fold(Votes::NOBODY, std::ops::BitOr::bitor))
        };
        let has_own = self.here.is_empty() || tells(self.me);
        has_own && self.elsewhere.iter().all(|replicas| replicas.iter().any(|&node| tells(node))) && self.quorums.iter().all(is_quorum)
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::StoreId;
    use isochrone_quorum::{Member, TableHash};

    use super::*;

    const ME: NodeId = NodeId(1);

    fn reporters(nodes: &'static [u128]) -> impl Fn(NodeId) -> bool {
        |node| nodes.contains(&node.0)
    }

    #[test]
    fn an_eventual_slot_needs_any_replica_and_a_local_one_needs_no_peer() {
        let mut sources = ChangeSources { me: ME, here: [Slot::of_hash(1)].into_iter().collect(), ..ChangeSources::default() };
        assert!(sources.is_own() && sources.are_sufficient(reporters(&[1])) && !sources.are_sufficient(reporters(&[2])));
        sources.elsewhere = BTreeSet::from([vec![NodeId(2), NodeId(3)], vec![NodeId(3), NodeId(4)]]);
        assert!(
            sources.are_sufficient(reporters(&[1, 3]))
                && sources.are_sufficient(reporters(&[1, 2, 4]))
                && !sources.are_sufficient(reporters(&[1, 2]))
        );
        assert_eq!(sources.peers(), BTreeSet::from([NodeId(2), NodeId(3), NodeId(4)]));
    }

    #[test]
    fn a_strong_slot_needs_a_quorum() {
        let members = (1..=3).map(|node| Member { node: NodeId(node), store: StoreId(node) });
        let configuration = Arc::new(Configuration::first(Slot::of_hash(1), TableHash(1), members));
        let sources = ChangeSources { me: ME, quorums: vec![configuration], ..ChangeSources::default() };
        assert!(
            sources.are_sufficient(reporters(&[1, 3]))
                && sources.are_sufficient(reporters(&[2, 3]))
                && !sources.are_sufficient(reporters(&[1]))
        );
        assert!(!sources.is_own());
    }
}
