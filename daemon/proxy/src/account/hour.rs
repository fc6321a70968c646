//! An origin's traffic over the last hour, sampled every twenty seconds.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::tally::TrafficTotals;

/// The time between two points.
pub const POINT_EVERY: Duration = Duration::from_secs(20);

/// The number of points in an hour.
const POINTS_MAX: usize = 180;

/// The traffic in each interval of [`POINT_EVERY`], oldest first. All lists have the same length.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct HourPoints {
    /// Requests.
    pub requests: VecDeque<u64>,
    /// Cacheable requests.
    pub askable: VecDeque<u64>,
    /// Requests served from the cache.
    pub hits: VecDeque<u64>,
    /// Body bytes.
    pub bytes: VecDeque<u64>,
    /// 5xx responses.
    pub errors: VecDeque<u64>,
    /// Healthy upstreams at the end of the interval.
    pub upstreams_up: VecDeque<u64>,
}

/// The points, and the totals at the last one.
#[derive(Debug, Default)]
pub(super) struct HourlyTraffic {
    points: HourPoints,
    last: TrafficTotals,
}

impl HourlyTraffic {
    /// Adds a point for the traffic since the last one.
    pub(super) fn add_point(&mut self, now: TrafficTotals, upstreams_up: usize) {
        let before = std::mem::replace(&mut self.last, now);
        let points = &mut self.points;
        let delta = |of: fn(&TrafficTotals) -> u64| of(&now).saturating_sub(of(&before));
        push(&mut points.requests, delta(TrafficTotals::all));
        push(&mut points.askable, delta(TrafficTotals::cacheable));
        push(&mut points.hits, delta(TrafficTotals::hits));
        push(&mut points.bytes, delta(TrafficTotals::all_bytes));
        push(&mut points.errors, delta(|totals| totals.errors));
        push(&mut points.upstreams_up, upstreams_up as u64);
    }

    pub(super) const fn points(&self) -> &HourPoints {
        &self.points
    }
}

fn push(series: &mut VecDeque<u64>, value: u64) {
    if series.len() == POINTS_MAX {
        series.pop_front();
    }
    series.push_back(value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_hold_deltas_and_one_hour_is_kept() {
        let mut hour = HourlyTraffic::default();
        let mut totals = TrafficTotals::default();
        for point in 1..=200_u64 {
            totals.requests[0] += point;
            totals.requests[4] += 1;
            totals.bytes[0] += 10;
            hour.add_point(totals, 2);
        }
        let points = hour.points();
        assert_eq!(points.requests.len(), 180);
        assert_eq!((points.hits.front(), points.hits.back()), (Some(&21), Some(&200)));
        assert_eq!((points.askable.back(), points.bytes.back()), (Some(&201), Some(&10)));
        assert!(points.upstreams_up.iter().all(|up| *up == 2));
    }
}
