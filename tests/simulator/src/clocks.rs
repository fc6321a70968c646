//! Simulated wall clocks, one per node, with an offset, drift, and steps caused by faults.

use std::time::Duration;

use isochrone_ident::WallMicros;

/// The wall time at which every simulation begins: 2023-11-14T22:13:20Z.
pub const EPOCH: WallMicros = WallMicros(1_700_000_000_000_000);

/// One node's wall clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct Clock {
    /// The initial offset, in microseconds.
    pub offset_us: i64,
    /// Microseconds gained per second.
    pub drift_ppm: i64,
    /// An additional offset while a fault lasts, in microseconds.
    pub stepped_us: i64,
}

impl Clock {
    /// The wall time after the simulation has run for `elapsed`.
    #[must_use]
    pub fn show(&self, elapsed: Duration) -> WallMicros {
        let micros = i64::try_from(elapsed.as_micros()).unwrap_or(i64::MAX);
        let off = self.offset_us + self.stepped_us + micros / 1_000_000 * self.drift_ppm;
        WallMicros(EPOCH.0.saturating_add_signed(micros.saturating_add(off)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_shows_offset_drift_and_step() {
        let clock = Clock { offset_us: 7, drift_ppm: -10, stepped_us: 1_000 };
        assert_eq!(clock.show(Duration::from_secs(20)), WallMicros(EPOCH.0 + 20_000_000 + 7 - 200 + 1_000));
    }
}
