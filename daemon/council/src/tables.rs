//! Computes the tables of the next epoch (P2, P3, P7). The leader, a drain and a plan all use this, so a plan shows what will happen.

use std::collections::BTreeSet;

use isochrone_ident::NodeId;
use isochrone_placement::{Candidate, ClassPlacement, Goal, RegionWeights, RoundTrips, SlotTable, TableInputs, strong_width};
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use crate::command::{Command, Member, Tables};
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
        Self { state, candidates: candidates(state.members.values()), width: state.file.width, is_removal: false, weights, round_trips }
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
        let placed = newest(&self.state.placement.eventual).members();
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

    /// Both tables.
    pub(crate) fn tables(&self) -> Tables {
        self.tables_of(self.eventual(), self.table(&self.strong_inputs(), &self.state.placement.strong))
    }

    /// Both tables, if the round trips make one of them worth replacing.
    pub(crate) fn improved(&self) -> Option<Tables> {
        let eventual = newest(&self.state.placement.eventual);
        let strong = newest(&self.state.placement.strong);
        match (self.eventual_inputs().improved(eventual), self.strong_inputs().improved(strong)) {
            (None, None) => None,
            (new_eventual, new_strong) => {
                Some(self.tables_of(new_eventual.unwrap_or_else(|| eventual.clone()), new_strong.unwrap_or_else(|| strong.clone())))
            }
        }
    }

    fn eventual_inputs(&self) -> TableInputs<'_> {
        TableInputs::new(&self.candidates, self.width, Goal::FirstRead, &self.round_trips).with_weights(&self.weights)
    }

    fn strong_inputs(&self) -> TableInputs<'_> {
        let width = strong_width(self.width, self.candidates.len());
        TableInputs::new(&self.candidates, width, Goal::Majority, &self.round_trips).with_weights(&self.weights)
    }

    fn table(&self, inputs: &TableInputs<'_>, class: &ClassPlacement) -> SlotTable {
        if self.is_removal { inputs.repaired(newest(class)) } else { inputs.rebalanced(newest(class)) }
    }

    /// The basis covers all members, even drained ones, so that the leader does not undo a drain with a new epoch.
    fn tables_of(&self, eventual: SlotTable, strong: SlotTable) -> Tables {
        let basis = basis(&candidates(self.state.members.values()), &self.weights, self.width);
        Tables::new(eventual, strong, basis, self.weights.clone())
    }
}

/// The table that slots are moving to, or else the current one.
fn newest(class: &ClassPlacement) -> &SlotTable {
    class.next().unwrap_or(class.current())
}

/// The tables for members that hold no data yet, by the ranking alone.
pub(crate) fn first_tables<'a>(members: impl IntoIterator<Item = &'a Member>, width: u8) -> Tables {
    let candidates = candidates(members);
    let table = |width, goal| TableInputs::new(&candidates, width, goal, &RoundTrips::default()).first_table();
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
pub(crate) fn begin_command(state: &ClusterState, tables: Tables) -> Command {
    Command::BeginEpoch { from: (state.placement.eventual.epoch, state.placement.strong.epoch), tables: Box::new(tables) }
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
    let bytes = postcard::to_allocvec(&Basis(candidates, weights, width)).unwrap_or_default(); // plain values: always encodes
    xxh3_64(&bytes).max(1)
}
