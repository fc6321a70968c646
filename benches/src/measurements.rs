//! The samples that benchmarks record for the report: one value for each figure, server and round.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Failure;

pub(crate) const ISOCHRONE: &str = "Isochrone";

/// The unit of a figure. Tables list their rows in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Unit {
    Micros,
    Millis,
    Seconds,
    PerSecond,
    #[serde(rename = "p99_millis")]
    P99Millis,
    Percent,
    Bytes,
    Mebibytes,
    Connections,
    CpuMicros,
    CpuMillis,
}

impl Unit {
    pub(crate) const fn is_more_better(self) -> bool {
        matches!(self, Self::PerSecond | Self::Percent)
    }
}

impl fmt::Display for Unit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Micros => "µs",
            Self::Millis => "ms",
            Self::Seconds => "s",
            Self::PerSecond => "per second",
            Self::P99Millis => "p99 in ms",
            Self::Mebibytes => "MiB",
            Self::Percent => "%",
            Self::Bytes => "bytes",
            Self::Connections => "connections",
            Self::CpuMicros => "µs of CPU",
            Self::CpuMillis => "ms of CPU",
        })
    }
}

/// One server's samples, in the order of the rounds.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Series {
    pub(crate) server: String,
    pub(crate) samples: Vec<f64>,
}

/// One figure, for Isochrone and then for the servers that it is compared with.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Measurement {
    pub(crate) label: String,
    pub(crate) unit: Unit,
    pub(crate) series: Vec<Series>,
}

/// The figures of one benchmark.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Measurements(pub(crate) Vec<Measurement>);

impl Measurements {
    /// Appends rounds to a server's series.
    pub(crate) fn add(&mut self, label: &str, unit: Unit, server: &str, samples: impl IntoIterator<Item = f64>) {
        let found = self.0.iter().position(|one| one.label == label && one.unit == unit);
        let index = found.unwrap_or(self.0.len());
        if found.is_none() {
            self.0.push(Measurement { label: label.to_owned(), unit, series: Vec::new() });
        }
        // Further decimals are noise, and would make the file of samples hard to read.
        let samples = samples.into_iter().map(|value| (value * 1e4).round() / 1e4);
        let all = &mut self.0[index].series;
        match all.iter_mut().find(|series| series.server == server) {
            Some(series) => series.samples.extend(samples),
            None => all.push(Series { server: server.to_owned(), samples: samples.collect() }),
        }
    }

    /// Appends Isochrone's rounds and another server's.
    pub(crate) fn add_pair(&mut self, label: &str, unit: Unit, other: &str, [ours, theirs]: [Vec<f64>; 2]) {
        self.add(label, unit, ISOCHRONE, ours);
        self.add(label, unit, other, theirs);
    }

    /// Appends one round of Isochrone.
    pub(crate) fn add_own(&mut self, label: &str, unit: Unit, value: f64) {
        self.add(label, unit, ISOCHRONE, [value]);
    }

    /// Appends the p50 and p99 of one round of Isochrone.
    pub(crate) fn add_percentiles(&mut self, label: &str, unit: Unit, quantile: impl Fn(f64) -> f64) {
        self.add_own(&format!("{label}, p50"), unit, quantile(0.5));
        self.add_own(&format!("{label}, p99"), unit, quantile(0.99));
    }

    /// Checks that each series has a sample of every round, and that every ratio can be computed.
    pub(crate) fn check(&self, rounds: u32) -> Result<(), Failure> {
        if self.0.is_empty() {
            return Err("nothing was measured".into());
        }
        for Measurement { label, series, .. } in &self.0 {
            if series.first().is_none_or(|first| first.server != ISOCHRONE) {
                return Err(format!("{label}: the first series is not Isochrone's").into());
            }
            for Series { server, samples } in series {
                let is_valid = |value: &f64| value.is_finite() && (server == ISOCHRONE || *value > 0.0);
                if samples.len() != rounds as usize || !samples.iter().all(is_valid) {
                    return Err(format!("{label}: expected {rounds} valid samples of {server}, but got {samples:?}").into());
                }
            }
        }
        Ok(())
    }
}

/// A round with failed requests gives no figure, because errors can be faster than successes.
pub(crate) fn check_none_failed(what: &str, failed: u64) -> Result<(), Failure> {
    if failed == 0 { Ok(()) } else { Err(format!("{failed} {what} failed").into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_round_or_a_zero_divisor_is_refused() {
        let check = |theirs: &[f64]| {
            let mut measurements = Measurements::default();
            measurements.add_pair("GET", Unit::PerSecond, "Redis", [vec![1.0; 3], theirs.to_vec()]);
            measurements.check(3)
        };
        assert!(check(&[1.0, 2.0, 3.0]).is_ok());
        assert!(check(&[1.0, 2.0]).is_err());
        assert!(check(&[1.0, 2.0, 0.0]).is_err());
        assert!(Measurements::default().check(3).is_err());
    }
}
