//! The topology of a simulated cluster: its regions, its nodes, and the delays between them.

use std::time::Duration;

use isochrone_ident::{ClusterName, NodeId, Region};
use isochrone_placement::sample_regions::{NAMES, round_trip_ms};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// One-way delay inside a region, in microseconds.
const INTRA_REGION_US: u64 = 500;

/// The nodes of a cluster. The first one bootstraps it.
#[derive(Debug, Clone)]
pub struct Shape {
    /// The cluster's name.
    pub cluster: ClusterName,
    /// Its nodes.
    pub nodes: Vec<NodeSpec>,
    /// Whether the last node joins during the fault phase.
    pub joins_late: bool,
}

/// One node.
#[derive(Debug, Clone)]
pub struct NodeSpec {
    /// Its host name in the simulated network.
    pub name: String,
    /// Its id.
    pub node: NodeId,
    /// Its region.
    pub region: Region,
}

impl Shape {
    /// Generates three, four or five regions of one node, or three regions of two. In a third of the seeds an extra node joins late. Three
    /// nodes always get a fourth, so that every key has a daemon that is not one of its replicas.
    #[must_use]
    pub fn generate(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x5a_ae);
        let (regions, each) = [(3, 1), (4, 1), (5, 1), (3, 2)][rng.random_range(0..4)];
        Self::of(regions, each, rng.random_ratio(1, 3) || regions * each == 3, seed)
    }

    /// Like [`Self::generate`], but most shapes have daemons that are no gateways.
    #[must_use]
    pub fn generate_large(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x5a_ae);
        let (regions, each) = [(3, 3), (3, 3), (3, 4), (5, 1)][rng.random_range(0..4)];
        Self::of(regions, each, rng.random_ratio(1, 3), seed)
    }

    /// Nine regions of one node. In every other seed a tenth node joins late.
    #[must_use]
    pub fn generate_nine(seed: u64) -> Self {
        Self::of(9, 1, seed % 2 == 1, seed)
    }

    /// Builds `regions` regions of `each` nodes, plus one node in the last region if `joins_late`.
    #[must_use]
    pub fn of(regions: usize, each: usize, joins_late: bool, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x1d);
        let mut places: Vec<(usize, &str)> = (0..each).flat_map(|n| NAMES[..regions].iter().map(move |r| (n, *r))).collect();
        if joins_late {
            places.push((each, NAMES[regions - 1]));
        }
        let nodes = places.into_iter().map(|(n, region)| NodeSpec {
            name: format!("{region}-{n}"),
            node: NodeId(rng.random()),
            region: Region::new(region).expect("a region's name"),
        });
        Self { cluster: ClusterName::new("simulated").expect("a cluster's name"), nodes: nodes.collect(), joins_late }
    }

    /// The one-way delay between two nodes.
    #[must_use]
    pub fn delay(&self, a: usize, b: usize) -> Duration {
        let index = |spec: &NodeSpec| NAMES.iter().position(|name| *name == spec.region.as_str());
        let regions = self.nodes.iter().filter_map(index).max().map_or(0, |last| last + 1);
        let round_trip_ms = round_trip_ms(regions, self.nodes[a].region.as_str(), self.nodes[b].region.as_str());
        Duration::from_micros(round_trip_ms.map_or(INTRA_REGION_US, |ms| u64::from(ms) * 500))
    }

    /// Whether a node is there from the start.
    #[must_use]
    pub fn is_initial(&self, node: usize) -> bool {
        !self.joins_late || node + 1 < self.nodes.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pair_of_regions_has_its_delay() {
        let shape = Shape::of(9, 1, false, 1);
        for a in 0..9 {
            for b in 0..9 {
                assert_eq!(shape.delay(a, b) == Duration::from_micros(INTRA_REGION_US), a == b, "{a} {b}");
            }
        }
    }
}
