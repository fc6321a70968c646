//! Chooses the regions of each slot, for a low mean latency within bounds on each region's load (P3, P6).
//!
//! Each slot takes the cheapest set among the regions at the top of its rendezvous ranking:
//!
//! ```text
//!   cost = mean latency + a little for each step down the ranking + a little for each replica that moves + the regions' prices
//! ```
//!
//! Two much larger costs come first. The larger one keeps regions within their load caps: it avoids a full region, and prefers one whose
//! space the remaining slots cannot do without. The smaller one is that of a large continent without a replica.
//!
//! A region's price rises with each slot that it gets, and falls with each that it does not get, so that its load settles within its
//! bounds. The prices are the dual variables of the linear program, found by subgradient steps (Neely 2010, "Stochastic Network
//! Optimization with Application to Communication and Queueing Systems", chapter 3). All costs are in milliseconds.

use std::collections::BTreeMap;
use std::rc::Rc;

use isochrone_ident::{SLOTS, Slot};

use crate::SlotTable;
use crate::continents::large_continents;
use crate::latency::{Goal, RegionDistances};
use crate::share::{LOAD_CAP, cap};
use crate::spread::level;
use crate::topology::CandidateTopology;

/// How many regions a slot chooses from.
const POOL_MAX: usize = 9;
/// Only the first replicas of an eventual slot are chosen by latency, so that a namespace with more does not move the others' keys.
pub(crate) const READ_REPLICAS: usize = 3;
/// Fewer replicas cannot be on each continent that has a third of the regions.
const CONTINENT_REPLICAS_MIN: usize = 3;
/// The cost of each step down the ranking.
const RANK_MS: f64 = 0.05;
/// The cost of moving a replica to another region.
const MOVE_MS: f64 = 3.0;
/// A region gets more or less than its fair share only where that gains this much. It exceeds the cost of a move.
const BALANCE_MS: f64 = 4.0;
/// The same in a table that follows its traffic, where balance moves nothing.
const FOLLOWING_BALANCE_MS: f64 = 0.5;
/// The cost of each large continent without a replica. It exceeds the prices that the passes can reach.
const CONTINENT_MISSING_MS: f64 = 1e5;
/// The weight of a region's [`Space`]. It exceeds the cost of all continents, because their nodes may be too small for every slot.
const SPACE_MS: f64 = 1e6;
/// How much one slot changes a price, in each pass over the slots. Only the choices of the last pass count.
const PRICE_STEPS_MS: [f64; 5] = [1.0, 0.3, 0.1, 0.03, 0.02];

/// The table that a new one replaces.
#[derive(Clone, Copy)]
pub(crate) enum Earlier<'a> {
    Nothing,
    /// Its regions are cheaper than others.
    Preferred(&'a SlotTable),
    /// Its replicas stay, if they are still candidates.
    Kept(&'a SlotTable),
}

/// How well a table meets its goal.
pub(crate) struct TableQuality {
    pub(crate) mean_ms: f64,
    /// The large continents without a replica, summed over the slots.
    pub(crate) missing_continents: usize,
}

/// The choice of regions for the slots of one table.
pub(crate) struct RegionChoice<'a> {
    topology: &'a CandidateTopology,
    distances: &'a RegionDistances,
    goal: Goal,
    /// The number of replicas that count for the latency.
    replicas: usize,
    /// How many of them each region has in every slot, as the spread demands (P2).
    base: Vec<usize>,
    /// How many regions get one more. They are what is chosen.
    extra: usize,
    /// Whether each region has a node for one more.
    is_eligible: Vec<bool>,
    continents: Vec<Vec<usize>>,
    /// In a table that follows its traffic, the fraction of the slots that each region has space for.
    room: Option<Vec<f64>>,
}

/// A set of regions, as bits for their positions in a slot's pool.
#[derive(Clone, Copy)]
struct RegionSet {
    positions: u16,
    /// The mean latency, plus the cost of the continents that it misses.
    cost_ms: f64,
}

/// What one slot can choose from.
struct SlotOptions {
    /// Each region, with its cost for this slot apart from the price. They are in ascending order.
    pool: Vec<(usize, f64)>,
    /// The positions in the pool that it must keep.
    required: u16,
    sets: Rc<[RegionSet]>,
}

/// The sets for each pool and its required positions. Slots with the same pool share them.
type SetCache = BTreeMap<(Vec<usize>, u16), Rc<[RegionSet]>>;

/// A region's price, and the fractions of the slots that it should get.
struct RegionPrice {
    ms: f64,
    /// Beyond this price, the region's load may leave its fair share.
    balance_ms: f64,
    least: f64,
    fair: f64,
    most: f64,
    /// The slots that it is certain to get.
    load: u32,
    cap: u32,
    space: Space,
}

/// How a region's cap limits the next slot's choice. Regions are preferred in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Space {
    /// Without it, the other regions would be full before the last slot.
    Needed,
    Available,
    Full,
}

impl RegionPrice {
    fn update(&mut self, is_chosen: bool, step_ms: f64) {
        let target = match self.ms {
            ms if ms > self.balance_ms => self.most,
            ms if ms < -self.balance_ms => self.least,
            _ => self.fair,
        };
        self.ms += step_ms * (f64::from(u8::from(is_chosen)) - target);
    }
}

impl<'a> RegionChoice<'a> {
    /// `depth` is the number of replicas of a slot.
    pub(crate) fn new(topology: &'a CandidateTopology, distances: &'a RegionDistances, goal: Goal, depth: usize) -> Self {
        let replicas = if goal == Goal::Majority { depth } else { depth.min(READ_REPLICAS) };
        let sizes = topology.region_sizes();
        let (level, extra) = level(replicas, &sizes);
        let base = sizes.clone().map(|nodes| nodes.min(level)).collect();
        let is_eligible = sizes.map(|nodes| nodes > level).collect();
        let needs_continents = distances.is_measured && level == 0 && replicas >= CONTINENT_REPLICAS_MIN;
        let continents = if needs_continents { large_continents(distances, goal) } else { Vec::new() };
        Self { topology, distances, goal, replicas, base, extra, is_eligible, continents, room: None }
    }

    /// Replaces the rule for continents and the bounds on the load by the fraction of the slots that each region has space for.
    pub(crate) fn limited_only_by(self, room: Vec<f64>) -> Self {
        Self { continents: Vec::new(), room: Some(room), ..self }
    }

    /// The chosen regions of each slot. Empty if there is nothing to choose, or if every region serves its own reads anyway.
    pub(crate) fn choose(&self, earlier: Earlier<'_>) -> Vec<Vec<usize>> {
        if self.extra == 0 || (self.goal != Goal::Majority && !self.base.contains(&0)) {
            return Vec::new();
        }
        let mut prices = self.prices();
        let mut cache = SetCache::new();
        let mut slots = Vec::from_iter(Slot::all().map(|slot| self.options(slot, earlier, &prices, &mut cache)));
        let mut choices = Vec::new();
        for slot in &slots {
            slot.regions(slot.required).for_each(|region| prices[region].load += 1);
        }
        self.update_space(&mut prices, u32::from(SLOTS));
        for (pass, step_ms) in (1..).zip(PRICE_STEPS_MS) {
            let is_last_pass = pass == PRICE_STEPS_MS.len();
            for (slot, options) in Slot::all().zip(&mut slots) {
                // A pool may lack the regions that still have space.
                if is_last_pass && prices.len() > POOL_MAX && prices.iter().any(|price| price.space != Space::Available) {
                    *options = self.options(slot, earlier, &prices, &mut cache);
                }
                let positions = options.cheapest(&prices);
                let chosen = Vec::from_iter(options.regions(positions));
                for (region, price) in prices.iter_mut().enumerate() {
                    price.update(chosen.contains(&region), step_ms);
                }
                if is_last_pass {
                    options.regions(positions & !options.required).for_each(|region| prices[region].load += 1);
                    choices.push(chosen);
                    self.update_space(&mut prices, u32::from(SLOTS) - choices.len() as u32);
                }
            }
        }
        choices
    }

    /// A region takes at most one replica of each slot, so its space beyond `slots_left` is of no use. Once the usable space barely covers
    /// the replicas that are left, each slot has to take the regions that would otherwise lose some.
    fn update_space(&self, prices: &mut [RegionPrice], slots_left: u32) {
        let usable = |price: &RegionPrice| price.cap.saturating_sub(price.load).min(slots_left);
        let reachable: u32 = prices.iter().map(|price| price.load + usable(price)).sum();
        let is_tight = reachable < self.extra as u32 * (u32::from(SLOTS) + 1);
        for price in prices {
            price.space = match usable(price) {
                0 => Space::Full,
                slots if is_tight && slots == slots_left => Space::Needed,
                _ => Space::Available,
            };
        }
    }

    /// Reads gain little from an uneven load, and the smallest cache bounds what a slot holds. Majorities gain more.
    fn prices(&self) -> Vec<RegionPrice> {
        let (least, most) = if self.goal == Goal::Majority { (0.5, 1.24) } else { (0.9, 1.1) };
        let slots = |fraction: f64| if fraction < 1.0 { cap(fraction / LOAD_CAP) } else { u32::MAX };
        let price = |(region, share): (usize, f64)| {
            let extra = |factor: f64| (share * factor - self.base[region] as f64).clamp(0.0, 1.0);
            let fair = extra(1.0);
            let cap = slots(extra(LOAD_CAP));
            let balanced = RegionPrice {
                ms: 0.0,
                balance_ms: BALANCE_MS,
                least: extra(least),
                fair,
                most: extra(most),
                load: 0,
                cap,
                space: Space::Available,
            };
            let Some(most) = self.room.as_ref().map(|room| room[region]) else { return balanced };
            RegionPrice { balance_ms: FOLLOWING_BALANCE_MS, least: 0.0, fair: fair.min(most), most, cap: slots(most), ..balanced }
        };
        self.topology.fair_shares(self.replicas).into_iter().enumerate().map(price).collect()
    }

    /// The regions of the replicas that count for the latency. Nodes that are no candidates are left out.
    fn regions_in(&self, table: &SlotTable, slot: Slot) -> Vec<usize> {
        let replicas = table.replicas(slot).take(if self.goal == Goal::Majority { usize::MAX } else { self.replicas });
        replicas.filter_map(|node| self.topology.site_of(node)).map(|site| self.topology.region_of(site)).collect()
    }

    /// A slot's pool has the regions that hold it, the best of each large continent, and then the best others. Full regions come last.
    fn options(&self, slot: Slot, earlier: Earlier<'_>, prices: &[RegionPrice], cache: &mut SetCache) -> SlotOptions {
        let held = match earlier {
            Earlier::Nothing => Vec::new(),
            Earlier::Preferred(table) | Earlier::Kept(table) => self.regions_in(table, slot),
        };
        let has_extra = |region: usize| held.iter().filter(|held| **held == region).count() > self.base[region];
        let mut ranked = self.topology.rank(slot, 1, &[]).regions();
        ranked.retain(|region| self.is_eligible[*region]);
        let leader = |group: &Vec<usize>| ranked.iter().find(|region| group.contains(region) && prices[**region].space != Space::Full);
        let leaders = Vec::from_iter(self.continents.iter().filter_map(leader));
        let cost = |(rank, &region): (usize, &usize)| (region, rank as f64 * RANK_MS + if has_extra(region) { 0.0 } else { MOVE_MS });
        let mut pool = Vec::from_iter(ranked.iter().enumerate().map(cost));
        pool.sort_by_key(|(region, _)| (!has_extra(*region), prices[*region].space, !leaders.contains(&region)));
        pool.truncate(POOL_MAX);
        pool.sort_unstable_by_key(|(region, _)| *region);
        let kept = (0..pool.len()).filter(|&position| has_extra(pool[position].0)).fold(0_u16, |bits, position| bits | 1 << position);
        let is_required = matches!(earlier, Earlier::Kept(_)) && kept.count_ones() as usize <= self.extra;
        let required = if is_required { kept } else { 0 };
        let regions = Vec::from_iter(pool.iter().map(|(region, _)| *region));
        let sets = cache.entry((regions, required)).or_insert_with_key(|(regions, _)| self.sets(regions, required).into());
        SlotOptions { pool, required, sets: Rc::clone(sets) }
    }

    /// The sets in a pool that have the `required` positions.
    fn sets(&self, pool: &[usize], required: u16) -> Vec<RegionSet> {
        let mut regions = Vec::from_iter(self.base.iter().enumerate().flat_map(|(region, &count)| std::iter::repeat_n(region, count)));
        let base_replicas = regions.len();
        let mut sets = Vec::new();
        for positions in (0..1_u16 << pool.len()).filter(|bits| bits.count_ones() as usize == self.extra && bits & required == required) {
            regions.truncate(base_replicas);
            regions.extend(positions_in(positions).map(|position| pool[position]));
            let missing_ms = self.missing_continents(&regions) as f64 * CONTINENT_MISSING_MS;
            sets.push(RegionSet { positions, cost_ms: self.distances.mean_latency(&regions, self.goal) + missing_ms });
        }
        sets
    }

    fn missing_continents(&self, regions: &[usize]) -> usize {
        self.continents.iter().filter(|group| !regions.iter().any(|region| group.contains(region))).count()
    }

    pub(crate) fn quality_of(&self, table: &SlotTable) -> TableQuality {
        let mut quality = TableQuality { mean_ms: 0.0, missing_continents: 0 };
        for slot in Slot::all() {
            let regions = self.regions_in(table, slot);
            quality.mean_ms += self.distances.mean_latency(&regions, self.goal) / f64::from(SLOTS);
            quality.missing_continents += self.missing_continents(&regions);
        }
        quality
    }
}

impl SlotOptions {
    fn regions(&self, positions: u16) -> impl Iterator<Item = usize> {
        positions_in(positions).map(|position| self.pool[position].0)
    }

    /// The positions of the cheapest set.
    fn cheapest(&self, prices: &[RegionPrice]) -> u16 {
        let mut costs = [0.0; POOL_MAX];
        for (cost, (region, own_ms)) in costs.iter_mut().zip(&self.pool) {
            let price = &prices[*region];
            let space_ms = match price.space {
                Space::Needed => -SPACE_MS,
                Space::Available => 0.0,
                Space::Full => SPACE_MS,
            };
            *cost = own_ms + price.ms + space_ms;
        }
        let mut cheapest = (f64::INFINITY, 0);
        for set in self.sets.iter() {
            let cost = set.cost_ms + positions_in(set.positions).map(|position| costs[position]).sum::<f64>();
            if cost < cheapest.0 {
                cheapest = (cost, set.positions);
            }
        }
        cheapest.1
    }
}

/// The positions of the set bits.
fn positions_in(mut bits: u16) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let position = (bits != 0).then(|| bits.trailing_zeros() as usize)?;
        bits &= bits - 1;
        Some(position)
    })
}
