//! The topology of a simulated cluster: its regions, its nodes, and the delays between them.

use std::time::Duration;

use isochrone_ident::{ClusterName, NodeId, Region};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// One-way delays between regions in microseconds: half of the round trips that Azure publishes (95th percentile).
const ONE_WAY_US: [(&str, &str, u64); 10] = [
    ("us-east", "eu-west", 37_500),
    ("us-east", "ap-northeast", 82_500),
    ("eu-west", "ap-northeast", 116_000),
    ("us-west", "us-east", 36_500),
    ("us-west", "eu-west", 69_000),
    ("us-west", "ap-northeast", 55_000),
    ("sa-east", "us-east", 60_000),
    ("sa-east", "us-west", 85_000),
    ("sa-east", "eu-west", 88_000),
    ("sa-east", "ap-northeast", 135_000),
];
const REGIONS: [&str; 5] = ["us-east", "eu-west", "ap-northeast", "us-west", "sa-east"];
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

    /// Builds `regions` regions of `each` nodes, plus one node in the last region if `joins_late`.
    #[must_use]
    pub fn of(regions: usize, each: usize, joins_late: bool, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed ^ 0x1d);
        let mut places: Vec<(usize, &str)> = (0..each).flat_map(|n| REGIONS[..regions].iter().map(move |r| (n, *r))).collect();
        if joins_late {
            places.push((each, REGIONS[regions - 1]));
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
        let (a, b) = (self.nodes[a].region.as_str(), self.nodes[b].region.as_str());
        let listed = ONE_WAY_US.iter().find(|(x, y, _)| (*x, *y) == (a, b) || (*x, *y) == (b, a));
        Duration::from_micros(listed.map_or(INTRA_REGION_US, |(_, _, us)| *us))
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
        let shape = Shape::of(5, 1, false, 1);
        for a in 0..5 {
            for b in 0..5 {
                assert_eq!(shape.delay(a, b) == Duration::from_micros(INTRA_REGION_US), a == b, "{a} {b}");
            }
        }
    }
}
