//! Computes the tables of the next epoch (P2, P3, P7). The leader, a drain and a plan all use this, so a plan shows what will happen.
//!
//! A table takes tens of milliseconds, and a cluster may have 34. So each is computed in [`run_long`].

use std::collections::{BTreeMap, BTreeSet};

use isochrone_ident::{Namespace, NodeId};
use isochrone_placement::{
    Candidate, ClassPlacement, Demand, Goal, Policy, RegionWeights, RoundTrips, SlotTable, TableInputs, strong_width,
};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use crate::command::{Command, Member, Tables};
use crate::log_entry::{EpochTables, LogCommand};
use crate::long_work::run_long;
use crate::options::Observations;
use crate::state::ClusterState;

/// The inputs of the next tables. Change the public fields to plan a change of the cluster.
#[derive(Debug, Clone)]
pub struct NextTables<'a> {
    state: &'a ClusterState,
    /// The nodes that get slots.
    pub candidates: Vec<Candidate>,
    /// The highest number of replicas that a namespace has.
    pub width: u8,
    /// Whether the inputs differ from those of the current tables only by missing nodes. No other replica moves then.
    pub is_removal: bool,
    weights: RegionWeights,
    round_trips: RoundTrips,
    /// The traffic of the namespaces whose tables follow it.
    pub(crate) demands: BTreeMap<Namespace, Demand>,
}

impl<'a> NextTables<'a> {
    /// The inputs for the current members and cluster file.
    #[must_use]
    pub fn new(state: &'a ClusterState, seen: &dyn Observations) -> Self {
        let (weights, round_trips) = if seen.places_by_latency() {
            (RegionWeights::default(), seen.round_trips())
        } else {
            (state.weights.clone(), RoundTrips::default())
        };
        let followed = BTreeSet::from_iter(state.namespace_policies().filter_map(|(_, policy)| policy.follows.as_ref()));
        let demands = followed.into_iter().filter_map(|ns| Some((ns.clone(), seen.demand(ns)?))).collect();
        Self {
            state,
            demands,
            candidates: candidates(state.members.values()),
            width: state.file.width,
            is_removal: false,
            weights,
            round_trips,
        }
    }

    pub(crate) fn with_round_trips(self, round_trips: RoundTrips) -> Self {
        Self { round_trips, ..self }
    }

    /// Leaves out `nodes`.
    #[must_use]
    pub fn without(mut self, nodes: &BTreeSet<NodeId>) -> Self {
        self.candidates.retain(|candidate| !nodes.contains(&candidate.node));
        self.is_removal = self.state.basis == self.state.basis_of_members() && self.are_all_placed();
        self
    }

    /// Whether every candidate is in the newest table.
    pub(crate) fn are_all_placed(&self) -> bool {
        let placed = self.state.placement.eventual.newest().members();
        self.candidates.iter().all(|candidate| placed.binary_search(&candidate.node).is_ok())
    }

    /// The number of regions that have candidates.
    pub(crate) fn region_count(&self) -> usize {
        BTreeSet::from_iter(self.candidates.iter().map(|candidate| &candidate.region)).len()
    }

    /// Whether the round trips between all regions are known.
    pub(crate) fn is_measured(&self) -> bool {
        let regions = BTreeSet::from_iter(self.candidates.iter().map(|candidate| &candidate.region));
        regions.iter().all(|a| regions.iter().all(|b| a == b || self.round_trips.between(a, b).is_some()))
    }

    /// The table of the eventual slots.
    #[must_use]
    pub fn eventual(&self) -> SlotTable {
        self.table(&self.eventual_inputs(), &self.state.placement.eventual)
    }

    /// The table of a policy. `current` is the table on which the keys of its namespaces are, if they have any.
    #[must_use]
    pub fn policy_table(&self, policy: &Policy, current: Option<&SlotTable>) -> SlotTable {
        self.next_of(&self.policy_inputs(policy), self.placed_table(policy), current)
    }

    /// The same for a strong namespace, which always starts on the default table.
    #[must_use]
    pub fn strong_policy_table(&self, ns: &Namespace, policy: &Policy) -> SlotTable {
        let own = &self.state.strong_policies;
        let current = own.tables().get(ns).map_or(&self.state.placement.strong, |table| &table.class);
        self.next_of(&self.strong_policy_inputs(policy), own.placed_table(policy), Some(current.newest()))
    }

    fn next_of(&self, inputs: &TableInputs<'_>, placed: Option<&SlotTable>, current: Option<&SlotTable>) -> SlotTable {
        run_long(|| match placed {
            Some(placed) if self.is_removal => inputs.repaired(placed),
            Some(placed) => inputs.rebalanced(placed),
            None => current.map_or_else(|| inputs.first_table(), |current| inputs.rebalanced(current)),
        })
    }

    /// The newest table that was computed for a policy.
    #[must_use]
    pub fn placed_table(&self, policy: &Policy) -> Option<&'a SlotTable> {
        let mut groups = self.state.policies.groups().iter();
        groups.find(|group| group.is_up_to_date && group.policy == *policy).map(|group| group.class.newest())
    }

    /// All tables.
    pub(crate) fn tables(&self) -> EpochTables {
        let mut policies = BTreeMap::new();
        for group in self.state.policies.groups() {
            policies.entry(group.policy.clone()).or_insert_with(|| self.policy_table(&group.policy, Some(group.class.newest())));
        }
        let mut strong_policies = BTreeMap::new();
        for (ns, policy) in self.state.strong_policies.policies() {
            strong_policies.entry(policy.clone()).or_insert_with(|| self.strong_policy_table(ns, policy));
        }
        let strong = self.table(&self.strong_inputs(), &self.state.placement.strong);
        EpochTables { default: self.tables_of(self.eventual(), strong), policies, strong_policies }
    }

    /// All tables, if the round trips or the traffic make one of them worth replacing. All must be up to date.
    pub(crate) fn improved(&self) -> Option<EpochTables> {
        let mut is_improved = false;
        let mut improve = |inputs: TableInputs<'_>, class: &ClassPlacement| {
            let improved = run_long(|| inputs.improved(class.newest()));
            is_improved |= improved.is_some();
            improved.unwrap_or_else(|| class.newest().clone())
        };
        let eventual = improve(self.eventual_inputs(), &self.state.placement.eventual);
        let strong = improve(self.strong_inputs(), &self.state.placement.strong);
        let groups = self.state.policies.groups().iter();
        let policies = groups.map(|group| (group.policy.clone(), improve(self.policy_inputs(&group.policy), &group.class))).collect();
        let mut strong_policies = BTreeMap::new();
        for table in self.state.strong_policies.tables().values() {
            if let Some(policy) = &table.policy {
                strong_policies.entry(policy.clone()).or_insert_with(|| improve(self.strong_policy_inputs(policy), &table.class));
            }
        }
        is_improved.then(|| EpochTables { default: self.tables_of(eventual, strong), policies, strong_policies })
    }

    fn policy_inputs(&self, policy: &Policy) -> TableInputs<'_> {
        TableInputs::of_policy(&self.candidates, policy, &self.round_trips, self.demand(policy))
    }

    fn strong_policy_inputs(&self, policy: &Policy) -> TableInputs<'_> {
        TableInputs::of_strong_policy(&self.candidates, policy, &self.round_trips, self.demand(policy))
    }

    fn demand(&self, policy: &Policy) -> Option<Demand> {
        self.demands.get(policy.follows.as_ref()?).cloned()
    }

    fn eventual_inputs(&self) -> TableInputs<'_> {
        TableInputs::new(&self.candidates, self.width, Goal::FirstRead, &self.round_trips).with_weights(&self.weights)
    }

    fn strong_inputs(&self) -> TableInputs<'_> {
        let width = strong_width(self.width, self.candidates.len());
        TableInputs::new(&self.candidates, width, Goal::Majority, &self.round_trips).with_weights(&self.weights)
    }

    fn table(&self, inputs: &TableInputs<'_>, class: &ClassPlacement) -> SlotTable {
        self.next_of(inputs, Some(class.newest()), None)
    }

    /// The basis covers all members, even drained ones, so that the leader does not undo a drain with a new epoch.
    fn tables_of(&self, eventual: SlotTable, strong: SlotTable) -> Tables {
        let basis = basis(&candidates(self.state.members.values()), &self.weights, self.width);
        Tables::new(eventual, strong, basis, self.weights.clone())
    }
}

/// The tables for members that hold no data yet, by the ranking alone.
pub(crate) fn first_tables<'a>(members: impl IntoIterator<Item = &'a Member>, width: u8) -> Tables {
    let candidates = candidates(members);
    let table = |width, goal| run_long(|| TableInputs::new(&candidates, width, goal, &RoundTrips::default()).first_table());
    let eventual = table(width, Goal::FirstRead);
    let strong = table(strong_width(width, candidates.len()), Goal::Majority);
    let weights = RegionWeights::default();
    Tables::new(eventual, strong, basis(&candidates, &weights, width), weights)
}

/// Builds the [`Command::GiveUp`] for `nodes`, with a table of the remaining members.
pub(crate) fn give_up_command(state: &ClusterState, nodes: &BTreeSet<NodeId>) -> Command {
    let left = state.members.values().filter(|member| !nodes.contains(&member.node));
    let tables = first_tables(left, state.file.width);
    let nodes = nodes.iter().copied().collect();
    Command::GiveUp { nodes, from: state.placement.strong.epoch, strong: Box::new(tables.strong), digest: tables.strong_digest }
}

/// Builds the command that begins the epoch after that of `state`.
pub(crate) fn begin_command(state: &ClusterState, tables: EpochTables) -> LogCommand {
    LogCommand::begin_epoch((state.placement.eventual.epoch, state.placement.strong.epoch), tables)
}

impl ClusterState {
    /// The members that have been drained for removal: they hold no slots, and none are moving to them. The leader assigns them slots
    /// again when the membership changes.
    #[must_use]
    pub fn moved_away(&self) -> BTreeSet<NodeId> {
        self.members.keys().copied().filter(|&node| !self.is_placed(node) && self.basis == self.basis_of_members()).collect()
    }

    /// Differs from the stored basis once the tables are out of date.
    pub(crate) fn basis_of_members(&self) -> u64 {
        basis(&candidates(self.members.values()), &self.weights, self.file.width)
    }
}

pub(crate) fn candidates<'a>(members: impl IntoIterator<Item = &'a Member>) -> Vec<Candidate> {
    let candidate = |m: &Member| Candidate { node: m.node, region: m.region.clone(), zone: m.zone.clone(), capacity: m.capacity };
    members.into_iter().map(candidate).collect()
}

/// Hashes every input whose change moves data at once. Never 0, which means that there are no tables. Release 0.5.0 computes the same.
fn basis(candidates: &[Candidate], weights: &RegionWeights, width: u8) -> u64 {
    #[derive(Serialize)]
    struct Basis<'a>(&'a [Candidate], &'a RegionWeights, u8);
    let bytes = postcard::to_vec(&Basis(candidates, weights, width)).unwrap_or_default(); // plain values: always encodes
    xxh3_64(&bytes).max(1)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)] // a panic is how a test reports failure
mod tests {
    use super::*;
    use crate::absence::tests::cluster;
    use crate::options::NoObservations;

    /// Whether a task that waits for the runtime's only worker runs while that worker does nothing but `compute`.
    async fn lets_others_run(compute: fn(&ClusterState)) -> bool {
        let state = cluster(4, 3);
        let computing = tokio::spawn(async move {
            let other = tokio::spawn(async {});
            (0..100).any(|_| {
                compute(&state);
                other.is_finished()
            })
        });
        computing.await.unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_tables_are_computed() {
        assert!(lets_others_run(|state| drop(NextTables::new(state, &NoObservations).tables())).await, "for an epoch");
        assert!(lets_others_run(|state| drop(NextTables::new(state, &NoObservations).improved())).await, "for a review");
        assert!(lets_others_run(|state| drop(give_up_command(state, &[NodeId(4)].into()))).await, "for lost members");
    }
}
