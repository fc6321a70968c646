//! What the council records about strong replicas in addition to the tables: the epoch since which each has been in its slot (Q4), and
//! the stores of removed members that a table still lists (Q15). The quorum crate builds its configurations from both.
//!
//! # A move that cannot finish
//! A slot that moves from {a b c} to {b c d} needs a majority of each set. If d is dead, b and c form both majorities. If c and d are
//! dead, one of them must come back. Until then, the slot's keys respond with 503 `no-quorum`, the slot stays in the joint phase, and no
//! other epoch begins, not even for eventual slots (Q14g).
//!
//! The operator sees that the number of moving slots does not drop (`isochrone placement`), and which members are down (`isochrone
//! members`). The fix is to restart one of the two. If both are permanently lost, remove the first, which is allowed while the other is a
//! member. Then remove the other with `--lost`, which first reports what may be lost. If the council itself has lost its majority, see
//! [`crate::Recovery`].

use std::collections::BTreeMap;
use std::sync::Arc;

use isochrone_ident::{Epoch, NodeId, Slot, StoreId};
use isochrone_placement::{ClassPlacement, Cut, Joins, Placement, SlotTable};
use serde::{Deserialize, Serialize};

use crate::state::{ClusterState, Retired};

/// The facts about strong replicas that the tables and members do not hold. Only the council's commands change them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct StrongReplicas {
    joins: Joins,
    /// The removed members that a strong table still lists, with their stores.
    leaving: BTreeMap<NodeId, StoreId>,
}

impl StrongReplicas {
    /// Builds the records for an older snapshot that lacks them. The releases that wrote such snapshots stored no strong data, so every
    /// replica in the tables counts as joined at the current epoch.
    pub(crate) fn for_old_snapshot(strong: &ClassPlacement, removed: &Retired) -> Self {
        let mut replicas = Self { joins: Joins::together(strong), leaving: BTreeMap::new() };
        for (&node, stores) in removed {
            if let Some(&store) = stores.last()
                && lists_node(strong, node)
            {
                replicas.leaving.insert(node, store);
            }
        }
        replicas
    }

    /// Whether these records match the tables. Data from a disk or a peer may not.
    pub(crate) fn match_tables(&self, strong: &ClassPlacement) -> bool {
        self.joins.fit(strong)
    }

    /// The join epochs of the default table.
    pub(crate) const fn joins(&self) -> &Joins {
        &self.joins
    }

    /// Updates the join epochs after the default table advanced from `before` to `after`.
    pub(crate) fn after_move(&mut self, before: &ClassPlacement, after: &ClassPlacement) {
        self.joins = self.joins.followed(before, after);
    }
}

/// Whether the current or the next table lists `node`.
pub(crate) fn lists_node(class: &ClassPlacement, node: NodeId) -> bool {
    [Some(class.current()), class.next()].into_iter().flatten().any(|table| table.members().contains(&node))
}

impl ClusterState {
    /// The epoch since which `node` has continuously been in the replica sets of a strong slot (Q4). The node keeps its data for the slot
    /// exactly as long as this stays the same. `None` if the node is in no active set: neither R_e nor, in JOINT, R_{e+1}.
    #[must_use]
    pub fn strong_joined(&self, slot: Slot, node: NodeId) -> Option<Epoch> {
        self.strong.joins.of(&self.placement.strong, slot, node)
    }

    /// The active strong replica sets that contain `node`, and would have no majority without it and the members that were already
    /// removed.
    pub fn strong_cuts(&self, node: NodeId) -> impl Iterator<Item = Cut> {
        let is_lost = move |n: NodeId| n == node || !self.members.contains_key(&n);
        self.strong_classes().flat_map(move |class| {
            let concerns = move |cut: &Cut| {
                let (current, next) = class.write_sets(cut.slot);
                current.contains(node) || next.is_some_and(|next| next.contains(node))
            };
            class.cuts(is_lost).filter(concerns)
        })
    }

    /// Drops all non-members from the strong replica sets: see [`ClassPlacement::without`].
    pub(crate) fn drop_non_members(&mut self, fresh_table: &SlotTable) {
        let is_lost = |node| !self.members.contains_key(&node);
        let mut placement = Placement::clone(&self.placement);
        placement.strong = self.placement.strong.without(is_lost, fresh_table);
        Arc::make_mut(&mut self.strong_policies).drop_lost(is_lost, fresh_table);
        self.strong.joins = self.strong.joins.of_remains(&self.placement.strong, &placement.strong);
        self.placement = placement.into();
        self.forget_unlisted_stores();
    }

    /// Records the store of a member that was removed.
    pub(crate) fn record_leaving(&mut self, node: NodeId, store: StoreId) {
        self.strong.leaving.insert(node, store);
        self.forget_unlisted_stores();
    }

    /// Drops the stores of the removed members that no strong table lists any more.
    pub(crate) fn forget_unlisted_stores(&mut self) {
        let mut leaving = std::mem::take(&mut self.strong.leaving);
        leaving.retain(|&node, _| self.strong_classes().any(|class| lists_node(class, node)));
        self.strong.leaving = leaving;
    }

    /// The store of `node` in strong slots (Q15). For a removed member it is the store that it had, as long as a strong table lists it.
    #[must_use]
    pub fn strong_store(&self, node: NodeId) -> Option<StoreId> {
        self.members.get(&node).map(|member| member.store).or_else(|| self.strong.leaving.get(&node).copied())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a panic is how a test reports failure
mod tests {
    use std::assert_matches;

    use isochrone_ident::{ClusterName, Incarnation, Region};
    use isochrone_placement::{Capacity, Phase};
    use isochrone_quorum::{Configuration, TableHash};
    use proptest::prelude::*;

    use super::*;
    use crate::command::{Command, CouncilId, Member, Outcome, Refusal, SlotClass};
    use crate::tables::first_tables;

    const SAMPLED: u16 = 24;
    const NODES: u8 = 6;

    fn sampled() -> impl Iterator<Item = Slot> {
        (0..SAMPLED).map(|n| Slot::of_hash(u64::from(n) * 171))
    }

    /// The state, alongside the configurations that the quorum crate derives for each slot from the same history.
    struct World {
        state: ClusterState,
        slots: BTreeMap<Slot, Configuration>,
        stores: BTreeMap<NodeId, StoreId>,
    }

    fn member(node: u8, store: u128) -> Member {
        Member {
            node: NodeId(node.into()),
            store: StoreId(store),
            region: Region::new(&format!("r{node}")).unwrap(),
            zone: None,
            address: "there:1".into(),
            capacity: Capacity::ONE,
            incarnation: Incarnation(1),
        }
    }

    impl World {
        fn new() -> Self {
            let (name, founder) = (ClusterName::new("c").unwrap(), member(1, 1));
            let mut state = ClusterState::new(name.clone());
            let tables = Box::new(first_tables([&founder], 3));
            let text = String::new();
            let found = Command::Found { council: CouncilId(7), cluster: name, member: founder, text, width: 3, tables };
            assert_matches!(state.apply(found), Outcome::Applied { .. });
            let mut world = Self { state, slots: BTreeMap::new(), stores: BTreeMap::from([(NodeId(1), StoreId(1))]) };
            for slot in sampled() {
                let mut first = Configuration::first(slot, TableHash(0), world.members([NodeId(1)]));
                (first.phase, first.current[0].joined) = (isochrone_quorum::Phase::stable(Epoch(1)), Epoch(1));
                world.slots.insert(slot, first);
            }
            world
        }

        fn members(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<isochrone_quorum::Member> {
            nodes.into_iter().map(|node| isochrone_quorum::Member { node, store: self.stores[&node] }).collect()
        }

        fn is_applied(&mut self, command: Command) -> bool {
            matches!(self.state.apply(command), Outcome::Applied { .. })
        }

        /// Joins a node. A former member gets a new store.
        fn join(&mut self, node: u8, store: u128) {
            let known = self.state.members.get(&NodeId(node.into())).map(|m| m.store);
            let store = known.unwrap_or(StoreId(store));
            if self.is_applied(Command::Join(member(node, store.0))) {
                self.stores.insert(NodeId(node.into()), store);
            }
        }

        fn begin(&mut self, nodes: &[u8], width: u8) {
            let chosen: Vec<Member> =
                self.state.members.values().filter(|m| nodes.iter().any(|&n| m.node.0 == u128::from(n))).cloned().collect();
            let tables = first_tables(&chosen, width);
            let rows: Vec<_> = sampled().map(|slot| tables.strong.replicas(slot).collect::<Vec<_>>()).collect();
            let from = (self.state.placement.eventual.epoch, self.state.placement.strong.epoch);
            if !self.is_applied(Command::BeginEpoch { from, tables: Box::new(tables) }) {
                return;
            }
            for (slot, row) in sampled().zip(rows) {
                let next = self.members(row);
                let config = self.slots.get_mut(&slot).unwrap();
                let stays = config.current.iter().map(|r| r.member).eq(next.iter().copied());
                *config = config.begin(TableHash(0), next).unwrap();
                if stays {
                    *config = config.complete().unwrap();
                }
            }
        }

        fn complete(&mut self, slots: impl Iterator<Item = Slot>) {
            let (from, slots) = (self.state.placement.strong.epoch, slots.collect::<Vec<_>>());
            if self.state.placement.strong.is_moving() {
                for slot in &slots {
                    let Some(config) = self.slots.get_mut(slot) else { continue };
                    *config = config.complete().unwrap_or(config.clone());
                }
            }
            assert!(self.is_applied(Command::Moved { class: SlotClass::Strong, from, slots }));
            let from = self.state.placement.eventual.epoch;
            self.is_applied(Command::Moved { class: SlotClass::Eventual, from, slots: Slot::all().collect() });
        }

        /// If one of two replicas is removed, the other continues alone in the next epoch, and keeps its data.
        fn remove(&mut self, node: NodeId) {
            let before = self.state.placement.strong.epoch;
            if !self.is_applied(Command::Remove(node)) || self.state.placement.strong.epoch == before {
                return;
            }
            let members = &self.state.members;
            let cut = |set: &mut Vec<isochrone_quorum::Replica>| {
                let left = set.iter().filter(|replica| members.contains_key(&replica.member.node)).count();
                if left * 2 <= set.len() {
                    set.retain(|replica| members.contains_key(&replica.member.node));
                }
            };
            for config in self.slots.values_mut() {
                config.phase.0 += 2;
                cut(&mut config.current);
                config.next.as_mut().map(cut);
            }
        }

        /// Round-trips the state through a snapshot, as after a restart or a snapshot install.
        fn round_trip_snapshot(&mut self) {
            let decoded = crate::storage::decode_snapshot(&crate::storage::encode_snapshot(&self.state).unwrap()).unwrap();
            assert_eq!(decoded, self.state);
            self.state = decoded;
        }

        fn check(&self) {
            for (&slot, config) in &self.slots {
                let phase = match self.state.placement.strong.phase(slot) {
                    Phase::Stable(e) => 2 * e.0,
                    Phase::Joint { from, .. } => 2 * from.0 + 1,
                };
                assert_eq!(config.phase.0, phase, "{slot}");
                for member in config.members() {
                    assert_eq!(self.state.strong_store(member.node), Some(member.store), "Q15: {slot} {config:?}");
                }
                let counts = |n: u8| config.members().into_iter().find(|m| m.node.0 == u128::from(n)).and_then(|m| config.joined(m));
                for node in 1..=NODES {
                    assert_eq!(self.state.strong_joined(slot, NodeId(node.into())), counts(node), "Q4: {slot} node {node} {config:?}");
                }
            }
        }
    }

    #[derive(Debug, Clone)]
    enum Step {
        Join(u8),
        Remove(u8),
        Begin(Vec<u8>, u8),
        Complete(usize, usize),
        CompleteAll,
        RoundTripSnapshot,
    }

    fn step() -> impl Strategy<Value = Step> {
        let node = 1..=NODES;
        prop_oneof![
            3 => node.clone().prop_map(Step::Join),
            1 => node.clone().prop_map(Step::Remove),
            4 => (prop::collection::vec(node, 1..6), 1..=5_u8).prop_map(|(nodes, width)| Step::Begin(nodes, width)),
            2 => (0..4096_usize, 1..4096_usize).prop_map(|(from, count)| Step::Complete(from, count)),
            3 => Just(Step::CompleteAll),
            1 => Just(Step::RoundTripSnapshot),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]

        #[test]
        fn q4_q15_joins_and_stores_are_those_of_the_quorum_crate(steps in prop::collection::vec(step(), 1..40)) {
            let mut world = World::new();
            for (count, step) in (100..).zip(steps) {
                match step {
                    Step::Join(node) => world.join(node, count),
                    Step::Remove(node) => world.remove(NodeId(node.into())),
                    Step::Begin(nodes, width) => world.begin(&nodes, width),
                    Step::Complete(from, count) => world.complete(Slot::all().skip(from).take(count)),
                    Step::CompleteAll => world.complete(Slot::all()),
                    Step::RoundTripSnapshot => world.round_trip_snapshot(),
                }
                world.check();
            }
        }
    }

    #[test]
    fn q4_a_replica_that_left_and_returned_has_a_new_join_epoch() {
        let mut world = World::new();
        (2..=4).for_each(|node| world.join(node, node.into()));
        for nodes in [&[1, 2, 3][..], &[2, 3, 4], &[1, 2, 4]] {
            world.begin(nodes, 3);
            world.complete(Slot::all());
            world.check();
        }
        let slot = Slot::of_hash(0);
        let joined = [1, 2, 3, 4].map(|n| world.state.strong_joined(slot, NodeId(n)).map(|e| e.0));
        assert_eq!(joined, [Some(4), Some(2), None, Some(3)]);
    }

    #[test]
    fn q15_a_removed_member_counts_with_its_store_until_no_table_names_it() {
        let mut world = World::new();
        (2..=4).for_each(|node| world.join(node, 20));
        world.begin(&[1, 2, 3], 3);
        world.complete(Slot::all());
        assert!(world.is_applied(Command::Remove(NodeId(2))));
        assert_eq!(world.state.strong_store(NodeId(2)), Some(StoreId(20)));
        world.begin(&[1, 3, 4], 3);
        assert_eq!(world.state.strong_store(NodeId(2)), Some(StoreId(20)), "R_e still counts");
        world.complete(Slot::all());
        assert_eq!(world.state.strong_store(NodeId(2)), None);
    }

    fn give_up(world: &World, nodes: &[u128], left: &[u8]) -> Command {
        let left: Vec<Member> = left.iter().map(|&n| member(n, 0)).collect();
        let strong = Box::new(first_tables(&left, 3).strong);
        let digest = strong.digest();
        Command::GiveUp { nodes: nodes.iter().copied().map(NodeId).collect(), from: world.state.placement.strong.epoch, strong, digest }
    }

    fn placed(nodes: &[u8]) -> World {
        let mut world = World::new();
        nodes.iter().for_each(|&node| world.join(node, node.into()));
        world.begin(nodes, 3);
        world.complete(Slot::all());
        world
    }

    fn set(world: &World) -> Vec<u128> {
        world.state.placement.strong.read_set(Slot::of_hash(0)).map(|node| node.0).collect()
    }

    #[test]
    fn of_two_members_either_may_leave_and_nothing_is_lost() {
        let mut world = placed(&[1, 2]);
        assert_eq!(set(&world).len(), 2);
        assert!(world.is_applied(Command::Remove(NodeId(2))));
        let slot = Slot::of_hash(0);
        assert_eq!((set(&world), world.state.placement.strong.phase(slot)), (vec![1], Phase::Stable(Epoch(3))));
        assert_eq!(world.state.strong_joined(slot, NodeId(1)), Some(Epoch(1)), "Q4: it keeps what it has");
        assert_eq!(world.state.strong_store(NodeId(2)), None);
    }

    #[test]
    fn a_member_needed_for_a_strong_majority_is_not_removed() {
        let mut world = placed(&[1, 2, 3]);
        assert!(world.is_applied(Command::Remove(NodeId(3))));
        let outcome = world.state.apply(Command::Remove(NodeId(2)));
        assert_matches!(outcome, Outcome::Refused(Refusal::StrongMajority { node: NodeId(2), .. }), "{outcome:?}");
        world.begin(&[1, 2], 3);
        assert!(!world.is_applied(Command::Remove(NodeId(2))), "1 and 2 are still to take over from 3");
        world.complete(Slot::all());
        assert!(world.is_applied(Command::Remove(NodeId(2))));
    }

    #[test]
    fn every_slot_survives_giving_up_members() {
        let mut world = placed(&[1, 2, 3, 4]);
        let (slot, epoch) = (Slot::of_hash(0), world.state.placement.strong.epoch);
        assert!(!world.is_applied(give_up(&world, &[9], &[1])), "a stranger");
        assert!(!world.is_applied(give_up(&world, &[2, 3, 4], &[1, 2])), "2 is not left");
        let command = give_up(&world, &[2, 3, 4], &[1]);
        assert!(world.is_applied(command.clone()));
        assert_eq!((set(&world), world.state.placement.strong.epoch), (vec![1], Epoch(epoch.0 + 1)));
        assert!(Slot::all().all(|slot| world.state.strong_joined(slot, NodeId(1)).is_some()), "also those that it did not hold");
        assert_eq!(world.state.strong_joined(slot, NodeId(2)), None);
        assert!((2..=4).all(|n| world.state.is_removed(NodeId(n))), "and never come back");
        assert_eq!(world.state.apply(command), Outcome::Refused(Refusal::WrongEpoch), "once");
        assert!(world.state.strong.match_tables(&world.state.placement.strong));
    }

    #[test]
    fn a_snapshot_whose_replicas_mismatch_its_tables_is_invalid() {
        let mut world = World::new();
        (2..=3).for_each(|node| world.join(node, node.into()));
        let before = world.state.strong.clone();
        world.begin(&[1, 2, 3], 3);
        world.complete(Slot::all());
        assert!(crate::storage::is_valid_snapshot(&crate::storage::encode_snapshot(&world.state).unwrap()));
        world.state.strong = before;
        assert!(!crate::storage::is_valid_snapshot(&crate::storage::encode_snapshot(&world.state).unwrap()));
    }
}
