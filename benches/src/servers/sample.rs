//! Samples, each of which is one timed run against one server, and statistics over them.

use std::time::Duration;

use crate::Failure;
use crate::flood::FloodResult;
use crate::measurements::{Measurements, Unit, check_none_failed};

/// The results that a load generator reports.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct LoadResult {
    /// The number of successful responses.
    pub(crate) succeeded: u64,
    /// The number of unsuccessful responses, plus requests that got none.
    pub(crate) failed: u64,
    /// The bytes received, or zero if the generator does not count them.
    pub(crate) bytes: u64,
    pub(crate) took: Duration,
    /// p50, p99 and p99.9, or zero if they are not known.
    pub(crate) times: [Duration; 3],
}

impl From<FloodResult> for LoadResult {
    fn from(flood_result: FloodResult) -> Self {
        let times = [0.5, 0.99, 0.999].map(|quantile| flood_result.times.quantile(quantile));
        let succeeded = flood_result.times.count() - flood_result.failed;
        Self { succeeded, failed: flood_result.failed, bytes: 0, took: flood_result.took, times }
    }
}

/// A metric on which servers are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Figure {
    /// Microseconds of server CPU time per request.
    Cpu,
    /// Requests per second.
    Rate,
    /// Bytes per second.
    Bytes,
    /// The p99 latency in milliseconds.
    P99,
}

/// One timed run against one server.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sample {
    pub(crate) result: LoadResult,
    /// The server's CPU time.
    pub(crate) cpu: Duration,
}

impl Sample {
    pub(crate) fn figure(&self, figure: Figure) -> f64 {
        let seconds = self.result.took.as_secs_f64().max(1e-9);
        match figure {
            Figure::Cpu => self.cpu.as_secs_f64() * 1e6 / self.result.succeeded.max(1) as f64,
            Figure::Rate => self.result.succeeded as f64 / seconds,
            Figure::Bytes => self.result.bytes as f64 / seconds,
            Figure::P99 => self.result.times[1].as_secs_f64() * 1e3,
        }
    }
}

/// Measures each side once in each round, and returns the results of each. They take turns to go first.
pub(crate) fn alternate<T, const SIDES: usize>(
    rounds: u32,
    mut measure: impl FnMut(usize, u32) -> Result<T, Failure>,
) -> Result<[Vec<T>; SIDES], Failure> {
    let mut results = [const { Vec::new() }; SIDES];
    for round in 0..rounds {
        for side in (0..SIDES).map(|turn| (round as usize + turn) % SIDES) {
            results[side].push(measure(side, round)?);
        }
    }
    Ok(results)
}

/// Records one server's rate, p99 and CPU time.
pub(crate) fn record(measurements: &mut Measurements, label: &str, server: &str, samples: &[Sample]) -> Result<(), Failure> {
    check_none_failed(&format!("requests to {server} ({label})"), samples.iter().map(|sample| sample.result.failed).sum())?;
    for (figure, unit) in [(Figure::Rate, Unit::PerSecond), (Figure::P99, Unit::P99Millis), (Figure::Cpu, Unit::CpuMicros)] {
        measurements.add(label, unit, server, samples.iter().map(|sample| sample.figure(figure)));
    }
    Ok(())
}

/// The median of each side, or zero if it has no values.
pub(crate) fn medians(sides: [Vec<f64>; 2]) -> [f64; 2] {
    sides.map(|values| median(values.into_iter()).unwrap_or_default())
}

/// The median, or `None` if there are no values.
pub(crate) fn median(figures: impl Iterator<Item = f64>) -> Option<f64> {
    let mut sorted: Vec<f64> = figures.collect();
    sorted.sort_by(f64::total_cmp);
    let (low, high) = (sorted.get(sorted.len().wrapping_sub(1) / 2)?, sorted.get(sorted.len() / 2)?);
    Some(f64::midpoint(*low, *high))
}

/// The median of the per-round ratios. Machine noise then affects both sides of a ratio equally.
pub(crate) fn ratio(ours: &[Sample], theirs: &[Sample], figure: Figure) -> Option<f64> {
    let pairs = ours.iter().zip(theirs).map(|(ours, theirs)| (ours.figure(figure), theirs.figure(figure)));
    median(pairs.filter(|(_, theirs)| *theirs > 0.0).map(|(ours, theirs)| ours / theirs))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A one-second sample.
    pub(in crate::servers) fn sample(succeeded: u64, cpu_ms: u64) -> Sample {
        let result = LoadResult { succeeded, took: Duration::from_secs(1), bytes: succeeded * 1024, ..LoadResult::default() };
        Sample { result, cpu: Duration::from_millis(cpu_ms) }
    }

    #[test]
    fn the_sides_take_turns_to_go_first() {
        let mut turns = 0..;
        let results = alternate(3, |_, _| Ok(turns.next().expect("endless")));
        assert_eq!(results.expect("no failure"), [[0, 3, 4], [1, 2, 5]]);
    }

    #[test]
    fn a_median_is_the_middle_one_or_between_two() {
        assert_eq!(median([3.0, 1.0, 9.0].into_iter()), Some(3.0));
        assert_eq!(median([3.0, 1.0, 9.0, 5.0].into_iter()), Some(4.0));
        assert_eq!(median(std::iter::empty()), None);
    }

    #[test]
    fn a_slow_round_hurts_both_sides_alike() {
        let ours = [sample(100, 100), sample(50, 100), sample(100, 100)];
        let theirs = [sample(200, 100), sample(100, 100), sample(190, 100)];
        assert_eq!(ratio(&ours, &theirs, Figure::Rate), Some(0.5));
        assert_eq!(ratio(&ours, &theirs, Figure::Cpu), Some(2.0));
        assert_eq!(ratio(&ours, &[], Figure::Cpu), None);
    }

    #[test]
    fn cpu_time_is_divided_by_successful_responses_only() {
        let mut one = sample(1000, 20);
        one.result.failed = 1000;
        assert_eq!(one.figure(Figure::Cpu), 20.0);
    }
}
