//! Groups regions into continents by their round trips (P3). Region names mean nothing to Isochrone.

use crate::latency::{Goal, RegionDistances};

/// All regions of a continent are within this round trip of each other. A coast-to-coast round trip in North America takes about 70 ms.
const CONTINENT_MS: f64 = 80.0;

/// The groups of regions in each of which every slot needs a replica: the continents with at least a third of the regions.
///
/// For reads, smaller continents are combined until they are that large, such as North and South America. That costs reads nothing. A
/// majority is faster if two of its replicas are close, so strong slots do without.
pub(crate) fn large_continents(distances: &RegionDistances, goal: Goal) -> Vec<Vec<usize>> {
    let is_large = |group: &[usize]| group.len() * 3 >= distances.len();
    let mut groups = Vec::from_iter((0..distances.len()).map(|region| vec![region]));
    merge_nearest(&mut groups, distances, |_, _, ms| ms <= CONTINENT_MS);
    if goal == Goal::FirstRead {
        merge_nearest(&mut groups, distances, |a, b, _| !is_large(a) && !is_large(b));
    }
    groups.retain(|group| is_large(group));
    groups
}

/// Complete-linkage clustering: merges the two groups whose farthest regions are nearest, for as long as `may_merge` allows a pair.
fn merge_nearest(groups: &mut Vec<Vec<usize>>, distances: &RegionDistances, may_merge: impl Fn(&[usize], &[usize], f64) -> bool) {
    loop {
        let mut nearest: Option<(f64, usize, usize)> = None;
        for (second, b) in groups.iter().enumerate() {
            for (first, a) in groups[..second].iter().enumerate() {
                let ms = a.iter().flat_map(|&a| b.iter().map(move |&b| distances.between(a, b))).fold(0.0, f64::max);
                if may_merge(a, b, ms) && nearest.is_none_or(|(least, ..)| ms < least) {
                    nearest = Some((ms, first, second));
                }
            }
        }
        let Some((_, first, second)) = nearest else { return };
        let merged = groups.remove(second);
        groups[first].extend(merged);
    }
}
