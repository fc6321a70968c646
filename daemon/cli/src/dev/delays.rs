//! The simulated latencies between the regions of `dev`.

use std::collections::BTreeMap;

use isochrone_placement::sample_regions::{NAMES, round_trip_ms};

/// The mean of the random part of each delay, in milliseconds.
pub(super) const JITTER_MEAN_MS: f64 = 0.1;

/// One-way delays in milliseconds, from each region to each other one.
pub(super) type OneWayMs = BTreeMap<&'static str, BTreeMap<&'static str, f64>>;

/// The first `count` regions.
pub(super) fn regions(count: usize) -> &'static [&'static str] {
    &NAMES[..count.min(NAMES.len())]
}

/// The delay matrix of the first `count` regions, multiplied by `scale` and rounded to whole microseconds.
pub(super) fn one_way_ms(count: usize, scale: f64) -> OneWayMs {
    let regions = regions(count);
    let row = |from: &'static str| {
        let others = regions.iter().copied().filter(move |&to| to != from);
        others.map(move |to| (to, (round_trip_ms(count, from, to).map_or(0.0, f64::from) / 2.0 * scale * 1e3).round() / 1e3)).collect()
    };
    regions.iter().map(|&from| (from, row(from))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pair_of_nine_regions_has_a_delay() {
        let matrix = one_way_ms(9, 1.0);
        assert_eq!(matrix.values().flat_map(BTreeMap::values).filter(|ms| **ms >= 11.0).count(), 9 * 8);
    }

    #[test]
    fn one_way_is_half_of_the_round_trip_and_the_same_both_ways() {
        let matrix = one_way_ms(5, 1.0);
        assert_eq!(matrix["us-east"]["eu-west"], 37.5);
        assert_eq!(matrix["eu-west"]["ap-northeast"], 116.0);
        assert_eq!(matrix["sa-east"]["ap-northeast"], 135.0);
        for (from, row) in &matrix {
            assert_eq!(row.len(), 4);
            row.iter().for_each(|(to, ms)| assert_eq!(matrix[to][from], *ms));
        }
    }

    #[test]
    fn a_scale_stretches_every_delay() {
        assert_eq!(one_way_ms(3, 0.5)["us-east"]["ap-northeast"], 41.25);
        assert_eq!(one_way_ms(3, 0.1)["eu-west"]["ap-northeast"].to_string(), "11.6", "a node file rejects more digits");
        assert!(one_way_ms(3, 0.0).values().flat_map(BTreeMap::values).all(|&ms| ms == 0.0));
    }
}
