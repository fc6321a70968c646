//! The candidates as a tree of regions, zones and nodes, and their ranking for one slot (P2).

use std::cmp::Reverse;

use isochrone_ident::{NodeId, Region, Slot};

use crate::score::{NodeScorer, SlotScore};
use crate::share::{WeightedBin, cap, shares};
use crate::spread::{GroupPart, allocate, interleave};
use crate::table::MEMBERS_MAX;
use crate::{Candidate, RegionWeights, SlotTable};

/// One candidate in the tree.
struct CandidateNode {
    member: u16,
    region: usize,
    zone: usize,
    scorer: NodeScorer,
    load: u32,
    cap: u32,
}

/// A zone (a range of `sites`) or a region (a range of `zones`). `open` counts its nodes that are below their cap.
struct FailureDomain {
    first: usize,
    end: usize,
    nodes: usize,
    open: usize,
}

/// All candidates, grouped by region and zone, with the loads assigned so far.
pub(crate) struct CandidateTopology {
    members: Vec<NodeId>,
    /// The index in `sites` of each member.
    member_sites: Vec<usize>,
    names: Vec<Region>,
    regions: Vec<FailureDomain>,
    zones: Vec<FailureDomain>,
    sites: Vec<CandidateNode>,
}

/// A node in one slot's ranking. Replicas that are kept rank first, then nodes below their cap. Then the score decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SlotContender {
    /// Its position among the kept replicas.
    kept: Option<Reverse<usize>>,
    open: bool,
    score: SlotScore,
    site: Reverse<usize>,
}

impl SlotContender {
    /// The node's index in the tree.
    pub(crate) const fn site(self) -> usize {
        self.site.0
    }
}

/// The best nodes of each zone for one slot.
pub(crate) struct SlotRanking<'a> {
    topology: &'a CandidateTopology,
    tops: Vec<Vec<SlotContender>>,
}

impl CandidateTopology {
    /// Builds the tree. The order of `candidates` does not matter. If a node appears twice, the first in sort order is used.
    pub(crate) fn new(candidates: &[Candidate], weights: &RegionWeights, width: u8) -> Self {
        let mut by_node: Vec<&Candidate> = candidates.iter().collect();
        by_node.sort_unstable();
        by_node.dedup_by_key(|candidate| candidate.node);
        by_node.truncate(MEMBERS_MAX);
        let members: Vec<NodeId> = by_node.iter().map(|candidate| candidate.node).collect();
        let mut places: Vec<(u16, &Candidate)> = (0..).zip(by_node).collect();
        places.sort_by_key(|(member, candidate)| (&candidate.region, &candidate.zone, *member));
        let member_sites = vec![0; members.len()];
        let mut topology = Self { members, member_sites, names: Vec::new(), regions: Vec::new(), zones: Vec::new(), sites: Vec::new() };
        let mut last: Option<&Candidate> = None;
        for (member, candidate) in places {
            topology.push(member, candidate, last, weights);
            last = Some(candidate);
        }
        topology.set_caps(topology.depth(width));
        topology
    }

    fn push(&mut self, member: u16, candidate: &Candidate, last: Option<&Candidate>, weights: &RegionWeights) {
        let is_same_region = last.is_some_and(|last| last.region == candidate.region);
        if !is_same_region {
            self.names.push(candidate.region.clone());
            self.regions.push(FailureDomain { first: self.zones.len(), end: self.zones.len(), nodes: 0, open: 0 });
        }
        if !is_same_region || last.is_none_or(|last| last.zone != candidate.zone) {
            self.zones.push(FailureDomain { first: self.sites.len(), end: self.sites.len(), nodes: 0, open: 0 });
        }
        let (region, zone) = (self.regions.len() - 1, self.zones.len() - 1);
        let weight = f64::from(candidate.capacity.hundredths()) / 100.0 * weights.step(&candidate.region).factor();
        self.member_sites[usize::from(member)] = self.sites.len();
        self.sites.push(CandidateNode { member, region, zone, scorer: NodeScorer::new(candidate.node, weight), load: 0, cap: 0 });
        self.regions[region].grow(self.zones.len());
        self.zones[zone].grow(self.sites.len());
    }

    fn set_caps(&mut self, depth: usize) {
        for (region, share) in self.fair_shares(depth).into_iter().enumerate() {
            let zones = self.regions[region].first..self.regions[region].end;
            let bins: Vec<WeightedBin> = zones.clone().map(|zone| self.bin(zone..zone + 1)).collect();
            for (zone, share) in zones.zip(shares(share, &bins)) {
                let sites = &mut self.sites[self.zones[zone].first..self.zones[zone].end];
                let bins: Vec<WeightedBin> = sites.iter().map(|site| WeightedBin { nodes: 1, weight: site.scorer.weight() }).collect();
                for (site, share) in sites.iter_mut().zip(shares(share, &bins)) {
                    site.cap = cap(share);
                }
            }
        }
    }

    fn bin(&self, zones: std::ops::Range<usize>) -> WeightedBin {
        let sites = zones.flat_map(|zone| &self.sites[self.zones[zone].first..self.zones[zone].end]);
        sites.fold(WeightedBin { nodes: 0, weight: 0.0 }, |bin, site| WeightedBin {
            nodes: bin.nodes + 1,
            weight: bin.weight + site.scorer.weight(),
        })
    }

    /// How many replicas a slot gets: min(width, nodes).
    pub(crate) fn depth(&self, width: u8) -> usize {
        self.members.len().min(usize::from(width))
    }

    /// The load and the cap of each node whose load is above its cap.
    #[cfg(test)]
    pub(crate) fn above_cap(&self) -> Vec<(u32, u32)> {
        self.sites.iter().filter(|site| site.load > site.cap).map(|site| (site.load, site.cap)).collect()
    }

    /// The nodes, ascending.
    pub(crate) fn into_members(self) -> Vec<NodeId> {
        self.members
    }

    /// The regions' names, in the order of their indices.
    pub(crate) fn regions(&self) -> &[Region] {
        &self.names
    }

    /// How many nodes each region has.
    pub(crate) fn region_sizes(&self) -> impl Iterator<Item = usize> + Clone {
        self.regions.iter().map(|region| region.nodes)
    }

    /// How many of `count` replicas each region holds on average, by its weight.
    pub(crate) fn fair_shares(&self, count: usize) -> Vec<f64> {
        let regions: Vec<WeightedBin> = self.regions.iter().map(|region| self.bin(region.first..region.end)).collect();
        shares(count as f64, &regions)
    }

    /// A node's index in the tree, or `None` if it is no candidate.
    pub(crate) fn site_of(&self, node: NodeId) -> Option<usize> {
        self.members.binary_search(&node).ok().map(|member| self.member_sites[member])
    }

    /// The index of a node's region.
    pub(crate) fn region_of(&self, site: usize) -> usize {
        self.sites[site].region
    }

    /// A node's index in the members.
    pub(crate) fn member_of(&self, site: usize) -> u16 {
        self.sites[site].member
    }

    /// The highest ratio of a node's load in `table` to its cap.
    pub(crate) fn peak_load(&self, table: &SlotTable) -> f64 {
        let ratio = |(node, load): (&NodeId, u32)| Some(f64::from(load) / f64::from(self.sites[self.site_of(*node)?].cap));
        table.members().iter().zip(table.loads()).filter_map(ratio).fold(0.0, f64::max)
    }

    /// The best nodes of each zone for a slot, at most `limit` of each. The nodes in `kept` rank first.
    pub(crate) fn rank(&self, slot: Slot, limit: usize, kept: &[usize]) -> SlotRanking<'_> {
        let tops = self.zones.iter().map(|zone| self.top(zone, slot, limit, kept)).collect();
        SlotRanking { topology: self, tops }
    }

    fn top(&self, zone: &FailureDomain, slot: Slot, limit: usize, kept: &[usize]) -> Vec<SlotContender> {
        let mut top: Vec<SlotContender> = Vec::with_capacity(limit + 1);
        for (index, site) in (zone.first..).zip(&self.sites[zone.first..zone.end]) {
            let contender = SlotContender {
                kept: kept.iter().position(|kept| *kept == index).map(Reverse),
                open: site.load < site.cap,
                score: site.scorer.score(slot),
                site: Reverse(index),
            };
            if top.len() < limit || top.last().is_some_and(|last| contender > *last) {
                let place = top.partition_point(|better| *better > contender);
                top.insert(place, contender);
                top.truncate(limit);
            }
        }
        top
    }

    /// Replaces each of a slot's members that is above its cap by another node of its zone that is below its own.
    pub(crate) fn relieve(&mut self, members: &mut [u16]) {
        for position in 0..members.len() {
            let site = self.member_sites[usize::from(members[position])];
            if self.sites[site].load <= self.sites[site].cap {
                continue;
            }
            let zone = &self.zones[self.sites[site].zone];
            let has_space = |node: &CandidateNode| node.load < node.cap && !members.contains(&node.member);
            let Some(other) = (zone.first..zone.end).find(|other| has_space(&self.sites[*other])) else { continue };
            self.sites[site].load -= 1;
            self.assign(other);
            members[position] = self.sites[other].member;
        }
    }

    /// Assigns one more slot to the node.
    pub(crate) fn assign(&mut self, site: usize) {
        let site = &mut self.sites[site];
        site.load += 1;
        if site.load == site.cap {
            self.zones[site.zone].open -= 1;
            self.regions[site.region].open -= 1;
        }
    }
}

impl FailureDomain {
    fn grow(&mut self, end: usize) {
        self.end = end;
        self.nodes += 1;
        self.open += 1;
    }
}

impl SlotRanking<'_> {
    /// The indices of the regions, best first.
    pub(crate) fn regions(&self) -> Vec<usize> {
        let regions = &self.topology.regions;
        let mut ranked = Vec::from_iter(0..regions.len());
        ranked.sort_by_cached_key(|&region| Reverse(self.best(&regions[region])));
        ranked
    }

    /// Picks the slot's `count` replicas with an even spread (P2), in order of preference: the first of each region in rank order, then the
    /// second of each, and so on. The `chosen` regions rank first (P3). `count` must not exceed the number of nodes or the ranking's limit.
    pub(crate) fn pick(&self, count: usize, chosen: &[usize]) -> Vec<SlotContender> {
        let regions = &self.topology.regions;
        let region_part = |(index, region)| part(region, chosen.contains(&index), self.best(region));
        let parts: Vec<_> = regions.iter().enumerate().map(region_part).collect();
        let lists = allocate(count, &parts).into_iter().map(|(region, count)| self.pick_in(&regions[region], count));
        interleave(&lists.collect::<Vec<_>>())
    }

    /// Like [`Self::pick`], with `each` replicas in each of `count` regions. All regions must have that many nodes.
    pub(crate) fn pick_regions(&self, count: usize, each: usize, chosen: &[usize]) -> Vec<SlotContender> {
        let region_of = |first: SlotContender| &self.topology.regions[self.topology.region_of(first.site())];
        interleave(&Vec::from_iter(self.pick(count, chosen).into_iter().map(|first| self.pick_in(region_of(first), each))))
    }

    fn pick_in(&self, region: &FailureDomain, count: usize) -> Vec<SlotContender> {
        let zones = &self.topology.zones[region.first..region.end];
        let tops = &self.tops[region.first..region.end];
        if count == 1 {
            return self.best(region).into_iter().collect();
        }
        let parts: Vec<_> = zones.iter().zip(tops).map(|(zone, top)| part(zone, false, top.first().copied())).collect();
        let lists = allocate(count, &parts).into_iter().map(|(zone, count)| tops[zone][..count].to_vec());
        interleave(&lists.collect::<Vec<_>>())
    }

    fn best(&self, region: &FailureDomain) -> Option<SlotContender> {
        self.tops[region.first..region.end].iter().filter_map(|top| top.first().copied()).max()
    }
}

fn part(domain: &FailureDomain, is_chosen: bool, best: Option<SlotContender>) -> GroupPart<(bool, Option<SlotContender>)> {
    // The load of a chosen region, or of a kept replica, has been counted already.
    let is_counted = is_chosen || best.is_some_and(|best| best.kept.is_some());
    GroupPart { nodes: domain.nodes, open: if is_counted { domain.nodes } else { domain.open }, best: (is_chosen, best) }
}
