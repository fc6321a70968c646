//! Regions with realistic round trips, for `isochrone dev`, the simulator, tests and benchmarks.

use isochrone_ident::Region;

use crate::RoundTrips;

/// A cluster of n regions has the first n. They stand for Virginia, Ireland, Tokyo, Oregon, São Paulo, Frankfurt, Stockholm, Mumbai and Sydney.
pub const NAMES: [&str; 9] =
    ["us-east", "eu-west", "ap-northeast", "us-west", "sa-east", "eu-central", "eu-north", "ap-south", "ap-southeast"];

/// Round trips in milliseconds from each region to those before it, in clusters of up to five: the 95th percentiles of Azure's published
/// inter-region statistics.
const OF_FIVE: [&[u16]; 5] = [&[], &[75], &[165, 232], &[73, 138, 110], &[120, 176, 270, 170]];

/// The same in larger clusters: approximate round trips of a public cloud between those places.
const OF_NINE: [&[u16]; 9] = [
    &[],
    &[68],
    &[148, 202],
    &[65, 120, 98],
    &[115, 177, 258, 175],
    &[90, 25, 225, 142, 203],
    &[110, 40, 245, 158, 220, 22],
    &[190, 122, 128, 220, 300, 118, 140],
    &[200, 256, 105, 140, 312, 250, 272, 150],
];

/// The round trip between two regions of a cluster of `count`, in milliseconds. `None` within a region, or if one is not in the cluster.
#[must_use]
pub fn round_trip_ms(count: usize, a: &str, b: &str) -> Option<u16> {
    let rows: &[&[u16]] = if count <= OF_FIVE.len() { &OF_FIVE } else { &OF_NINE };
    let index = |name: &str| NAMES.iter().take(count).position(|known| *known == name);
    let a = index(a)?;
    let b = index(b)?;
    rows[a.max(b)].get(a.min(b)).copied()
}

/// All round trips of a cluster of `count` regions.
#[must_use]
pub fn round_trips(count: usize) -> RoundTrips {
    let trip = |a: &str, b: &str| Some((Region::new(a).ok()?, Region::new(b).ok()?, u32::from(round_trip_ms(count, a, b)?) * 1000));
    NAMES.iter().flat_map(|a| NAMES.iter().filter_map(move |b| trip(a, b))).collect()
}
