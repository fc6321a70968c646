//! Rules P2, P3 and P7: computes a slot table from the candidates, the round trips and the table that it replaces.

use std::borrow::Cow;

use isochrone_ident::{SLOTS, Slot};

use crate::latency::{Goal, RegionDistances};
use crate::quorum::odd_within;
use crate::region_choice::{Earlier, READ_REPLICAS, RegionChoice};
use crate::topology::CandidateTopology;
use crate::{Candidate, Demand, Policy, RegionWeights, RoundTrips, SlotTable, WIDTH_MAX};

/// A table is replaced if the mean latency would fall by this fraction, and by [`GAIN_MS_MIN`].
const GAIN_MIN: f64 = 0.03;
const GAIN_MS_MIN: f64 = 2.0;
/// It is also replaced if a node is this far above its load cap.
const OVERLOAD_MAX: f64 = 1.05;

/// Which slots a table is for.
#[derive(Debug, Clone, Copy)]
pub enum Class<'a> {
    /// Slots that are placed by the ranking alone.
    Eventual,
    /// Slots of strong namespaces, placed for a short round trip to a majority (P6).
    Strong {
        /// Round trips between regions.
        round_trips: &'a RoundTrips,
    },
}

/// Computes a first slot table for these candidates. See [`TableInputs::first_table`].
#[must_use]
pub fn compute(candidates: &[Candidate], weights: &RegionWeights, width: u8, class: Class<'_>) -> SlotTable {
    let (goal, round_trips) = match class {
        Class::Eventual => (Goal::FirstRead, &RoundTrips::default()),
        Class::Strong { round_trips } => (Goal::Majority, round_trips),
    };
    TableInputs::new(candidates, width, goal, round_trips).with_weights(weights).first_table()
}

/// What a slot table is computed from. The result does not depend on the order of the candidates. It can differ between platforms because
/// of floating-point logarithms, so only the council's table is authoritative. Each computation costs O(`SLOTS` x candidates).
#[derive(Debug, Clone)]
pub struct TableInputs<'a> {
    candidates: Cow<'a, [Candidate]>,
    weights: RegionWeights,
    width: u8,
    goal: Goal,
    round_trips: &'a RoundTrips,
    /// How many replicas each of a slot's regions holds, if the regions are large enough.
    per_region: usize,
    /// `None` for a balanced table, for as many requests from each region.
    demand: Option<Demand>,
}

impl<'a> TableInputs<'a> {
    /// `width` is clamped to 1 to 7. With fewer nodes than that, the replica sets are shorter. If candidates share an id, the first in sort
    /// order is used. If there are more than [`MEMBERS_MAX`](crate::MEMBERS_MAX), those with the lowest ids are used.
    #[must_use]
    pub fn new(candidates: &'a [Candidate], width: u8, goal: Goal, round_trips: &'a RoundTrips) -> Self {
        let width = width.clamp(1, WIDTH_MAX);
        Self { candidates: candidates.into(), weights: RegionWeights::default(), width, goal, round_trips, per_region: 1, demand: None }
    }

    /// The inputs of a policy's table (P8). While its `demand` is not known, a table that follows one stays as it is.
    #[must_use]
    pub fn of_policy(all: &[Candidate], policy: &Policy, round_trips: &'a RoundTrips, demand: Option<Demand>) -> Self {
        let (candidates, width) = policy.resolve(all);
        let demand = policy.follows.as_ref().map(|_| demand.unwrap_or_default());
        let goal = if demand.is_some() { Goal::Both } else { Goal::FirstRead };
        let per_region = match (policy.replicas, policy.per_region) {
            (Some(_), Some(each)) => usize::from(each.max(1)),
            _ => 1,
        };
        Self { candidates: candidates.into(), weights: RegionWeights::default(), width, goal, round_trips, per_region, demand }
    }

    /// The same for a strong namespace (P9). With many replicas, no choice of regions brings a majority much nearer.
    #[must_use]
    pub fn of_strong_policy(all: &[Candidate], policy: &Policy, round_trips: &'a RoundTrips, demand: Option<Demand>) -> Self {
        let mut inputs = Self::of_policy(all, policy, round_trips, demand);
        if policy.per_region.is_none() {
            inputs.width = odd_within(inputs.width, inputs.candidates.len());
        }
        if inputs.width <= WIDTH_MAX {
            inputs.goal = Goal::Majority;
        }
        inputs
    }

    /// Multiplies the capacities in each region by its factor.
    #[must_use]
    pub fn with_weights(self, weights: &RegionWeights) -> Self {
        Self { weights: weights.clone(), ..self }
    }

    /// A table for slots that hold no data yet. Without round trips, the ranking alone decides.
    #[must_use]
    pub fn first_table(&self) -> SlotTable {
        self.table(Earlier::Nothing)
    }

    /// The table to move to from `current` when nodes or the width have changed. A replica changes its region only for balance, or if
    /// that shortens the slot's mean latency noticeably.
    #[must_use]
    pub fn rebalanced(&self, current: &SlotTable) -> SlotTable {
        self.table(Earlier::Preferred(current))
    }

    /// `current` with each replica that is no candidate replaced. Nothing else moves (P7).
    #[must_use]
    pub fn repaired(&self, current: &SlotTable) -> SlotTable {
        self.table(Earlier::Kept(current))
    }

    /// The [rebalanced](Self::rebalanced) table, if it is worth moving data for: it is at least 3 % faster, gives more slots a replica on
    /// each large continent, or relieves a node that is above its cap.
    #[must_use]
    pub fn improved(&self, current: &SlotTable) -> Option<SlotTable> {
        let next = self.rebalanced(current);
        let topology = self.topology();
        let distances = self.distances(&topology);
        let choice = self.choice(&topology, &distances);
        let before = choice.quality_of(current);
        let after = choice.quality_of(&next);
        let is_faster = before.mean_ms - after.mean_ms >= GAIN_MS_MIN.max(before.mean_ms * GAIN_MIN);
        let is_better_spread = after.missing_continents < before.missing_continents;
        let relieves_node = self.demand.is_none() && topology.peak_load(current) > topology.peak_load(&next).max(1.0) * OVERLOAD_MAX;
        (is_faster || is_better_spread || relieves_node).then_some(next)
    }

    fn topology(&self) -> CandidateTopology {
        CandidateTopology::new(&self.candidates, &self.weights, self.width)
    }

    fn distances(&self, topology: &CandidateTopology) -> RegionDistances {
        let Some(demand) = &self.demand else { return RegionDistances::new(topology.regions(), self.round_trips) };
        let clients = demand.requests.iter().map(|(region, percent)| (region, f64::from(*percent)));
        RegionDistances::with_clients(topology.regions(), self.round_trips, clients)
    }

    /// How many replicas each of a slot's regions holds, or 1 if they are spread evenly.
    fn group_size(&self, topology: &CandidateTopology) -> usize {
        let depth = topology.depth(self.width);
        let is_possible = depth.is_multiple_of(self.per_region)
            && topology.region_sizes().all(|nodes| nodes >= self.per_region)
            && topology.regions().len() >= depth / self.per_region;
        if is_possible { self.per_region } else { 1 }
    }

    fn choice<'b>(&self, topology: &'b CandidateTopology, distances: &'b RegionDistances) -> RegionChoice<'b> {
        let choice = RegionChoice::new(topology, distances, self.goal, topology.depth(self.width) / self.group_size(topology));
        let Some(demand) = &self.demand else { return choice };
        let each = self.group_size(topology) as f64;
        let room = |region| demand.room.get(region).map_or(1.0, |percent| f64::from(*percent) / 100.0 / each);
        choice.limited_only_by(topology.regions().iter().map(room).collect())
    }

    fn table(&self, earlier: Earlier<'_>) -> SlotTable {
        let mut topology = self.topology();
        let cells = self.assign_slots(&mut topology, earlier);
        SlotTable::from_valid_parts(self.width, topology.into_members(), cells)
    }

    /// Assigns replicas to all slots in order. Each slot uses the capacity that earlier slots have left below the caps.
    fn assign_slots(&self, topology: &mut CandidateTopology, earlier: Earlier<'_>) -> Vec<u16> {
        let depth = topology.depth(self.width);
        let each = self.group_size(topology);
        let distances = self.distances(topology);
        let chosen_regions = if self.round_trips.is_empty() && matches!(earlier, Earlier::Nothing) {
            Vec::new()
        } else {
            self.choice(topology, &distances).choose(earlier)
        };
        let kept = Vec::from_iter(Slot::all().map(|slot| match earlier {
            Earlier::Kept(table) => Vec::from_iter(table.replicas(slot).filter_map(|node| topology.site_of(node))),
            Earlier::Nothing | Earlier::Preferred(_) => Vec::new(),
        }));
        for &site in kept.iter().flatten() {
            topology.assign(site);
        }
        let mut cells = Vec::with_capacity(depth * usize::from(SLOTS));
        for (slot, kept) in Slot::all().zip(&kept) {
            if kept.len() == depth {
                cells.extend(kept.iter().map(|&site| topology.member_of(site)));
                continue;
            }
            let chosen = chosen_regions.get(slot.index()).map_or(&[][..], Vec::as_slice);
            let ranking = topology.rank(slot, depth, kept);
            let first_cell = cells.len();
            for contender in if each > 1 { ranking.pick_regions(depth / each, each, chosen) } else { ranking.pick(depth, chosen) } {
                if !kept.contains(&contender.site()) {
                    topology.assign(contender.site());
                }
                cells.push(topology.member_of(contender.site()));
            }
            if let Earlier::Kept(table) = earlier {
                let before = table.replicas(slot).map(|node| topology.site_of(node).map(|site| topology.member_of(site)));
                restore_positions(&mut cells[first_cell..first_cell + depth.min(READ_REPLICAS)], before);
            }
        }
        // The last slots may have needed two nodes in a zone where only one was below its cap. Earlier slots can move to that one.
        if depth > 0 && !matches!(earlier, Earlier::Kept(_)) {
            for members in cells.chunks_mut(depth).rev() {
                topology.relieve(members);
            }
        }
        cells
    }
}

/// Puts the replicas that stay where they were `before`. A namespace that uses only the first ones then gets the replacement too.
fn restore_positions(row: &mut [u16], before: impl Iterator<Item = Option<u16>>) {
    for (position, member) in before.take(row.len()).enumerate() {
        if let Some(found) = row.iter().position(|cell| Some(*cell) == member) {
            row.swap(position, found);
        }
    }
}

#[cfg(test)]
mod tests {
    use isochrone_ident::{NodeId, Region};
    use proptest::prelude::*;

    use super::*;
    use crate::{Capacity, WeightStep};

    fn region(number: usize) -> Region {
        Region::new(&format!("r{number}")).expect("a valid region")
    }

    fn candidate(number: usize, regions: usize, capacity: u32) -> Candidate {
        let capacity = Capacity::new(capacity).expect("in range");
        Candidate { node: NodeId(number as u128), region: region(number % regions), zone: None, capacity }
    }

    /// The load and the cap of each node that is above its cap in a first table. The regions lie on a line, `step_micros` apart.
    fn above_cap(candidates: &[Candidate], weights: &RegionWeights, width: u8, goal: Goal, step_micros: u32) -> Vec<(u32, u32)> {
        let mut topology = CandidateTopology::new(candidates, weights, width);
        let regions = topology.regions().len();
        let trip = |a: usize, b: usize| (region(a), region(b), (b - a) as u32 * step_micros + 500);
        let trips = (0..regions).flat_map(|a| (a..regions).map(move |b| trip(a, b))).collect();
        TableInputs::new(candidates, width, goal, &trips).assign_slots(&mut topology, Earlier::Nothing);
        topology.above_cap()
    }

    #[test]
    fn p2_the_last_slots_find_enough_regions_below_their_caps() {
        let clusters: [(usize, u8, &[u32]); 3] = [
            (15, 3, &[400, 400, 10, 400, 50, 100, 50, 400, 400, 100, 100, 100]),
            (11, 2, &[400, 100, 100, 10, 10, 100, 50, 100, 100, 50]),
            (11, 3, &[50, 50, 100, 10, 100, 100, 10, 100, 100, 400, 10]),
        ];
        for (nodes, width, capacities) in clusters {
            let regions = capacities.len();
            let candidates = Vec::from_iter((0..nodes).map(|n| candidate(n, regions, capacities[n % regions])));
            for step_micros in [15_000, 25_000, 40_000] {
                let above = above_cap(&candidates, &RegionWeights::default(), width, Goal::Majority, step_micros);
                assert_eq!(above, [], "{regions} regions, {step_micros} µs apart");
            }
        }
    }

    #[test]
    fn p2_a_region_with_two_replicas_of_the_last_slots_keeps_its_nodes_within_their_caps() {
        let candidates = Vec::from_iter((0..10).map(|n| candidate(n, 3, 100)));
        assert_eq!(above_cap(&candidates, &RegionWeights::default(), 4, Goal::Majority, 40_000), []);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn p2_no_node_is_above_its_cap_whatever_the_weights(
            capacities in proptest::collection::vec(50..200_u32, 12..40), regions in 2..6_usize, steps in proptest::collection::vec(-4..=4_i8, 6),
            width in 1..=5_u8, strong: bool,
        ) {
            let candidates: Vec<Candidate> = capacities.iter().enumerate().map(|(n, &capacity)| candidate(n, regions, capacity)).collect();
            let weights = steps.into_iter().enumerate().map(|(r, step)| (region(r), WeightStep::new(step).expect("in range"))).collect();
            let goal = if strong { Goal::Majority } else { Goal::FirstRead };
            prop_assert_eq!(above_cap(&candidates, &weights, width, goal, 40_000), [], "(load, cap)");
        }
    }
}
