//! A pool's timeouts (M5). They are derived from measured RTTs, and are not configurable.
//!
//! ```text
//!   probe_rtt     = 3 x p99 of the pool's round trips, within bounds     until the indirect probes start
//!   probe_period  = 3 x probe_rtt, at least the tuning's minimum         until the probe has failed
//!   suspicion     = probe_period x (2 + log2 members)                    until a suspect is declared down
//! ```
//!
//! The suspicion timeout grows with the logarithm of the pool size, like the time that a refutation needs to spread (SWIM, section 4.2).

use std::time::Duration;

use crate::tuning::MeshTuning;

/// The timeout of a direct probe before the first measurement, and its bounds.
const PROBE_ASSUMED: Duration = Duration::from_millis(300);
const PROBE_MIN: Duration = Duration::from_millis(150);
const PROBE_MAX: Duration = Duration::from_millis(1000);
const GOSSIP_MIN: Duration = Duration::from_millis(100);
const GOSSIP_MAX: Duration = Duration::from_millis(500);

/// The timeouts of one pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PoolTiming {
    /// The timeout of a direct probe.
    pub(crate) probe_rtt: Duration,
    /// The duration of one probe cycle, from ping to verdict.
    pub(crate) probe_period: Duration,
    /// The interval between gossip rounds.
    pub(crate) gossip: Duration,
}

impl PoolTiming {
    /// Derives the timeouts from the p99 RTT of the pool's members, which is `None` before the first measurement.
    pub(crate) fn of(tuning: &MeshTuning, round_trip_p99: Option<Duration>) -> Self {
        let probe_rtt = round_trip_p99.map_or(PROBE_ASSUMED, |p99| p99.saturating_mul(3).clamp(PROBE_MIN, PROBE_MAX));
        let probe_period = (probe_rtt * 3).max(tuning.probe_period_min);
        Self { probe_rtt, probe_period, gossip: (probe_period / 4).clamp(GOSSIP_MIN, GOSSIP_MAX) }
    }

    /// How long a suspect has to refute. `members` is the size of the pool, including this node.
    pub(crate) fn suspicion(&self, members: usize) -> Duration {
        self.probe_period * (2 + members.max(1).ilog2())
    }
}

/// The 99th percentile by nearest rank. With fewer than a hundred samples, this is the maximum.
pub(crate) fn p99(mut round_trips: Vec<Duration>) -> Option<Duration> {
    round_trips.sort_unstable();
    let rank = (round_trips.len() * 99).div_ceil(100);
    round_trips.get(rank.checked_sub(1)?).copied()
}

/// How many times an update is piggybacked before it is dropped. It grows with the logarithm of the pool size (SWIM, section 4.1).
///
/// A member misses an update with a probability of about e^-9 in a pool of 50. That is harmless: suspects refute directly, and
/// publishers send verdicts to every member.
pub(crate) fn transmissions(members: usize) -> u8 {
    let log2 = members.max(1).ilog2().min(30);
    u8::try_from(4 + log2).unwrap_or(u8::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn timeouts_follow_the_measured_round_trips_within_bounds() {
        assert_eq!(PoolTiming::of(&MeshTuning::FULL, Some(ms(232))).probe_rtt, ms(696));
        assert_eq!(PoolTiming::of(&MeshTuning::FULL, Some(ms(1))).probe_rtt, ms(150));
        assert_eq!(PoolTiming::of(&MeshTuning::FULL, Some(ms(1))).probe_period, ms(500));
        assert_eq!(PoolTiming::of(&MeshTuning::FULL, Some(Duration::MAX)).probe_rtt, ms(1000));
        assert_eq!(PoolTiming::of(&MeshTuning::FULL, None).probe_rtt, ms(300));
    }

    #[test]
    fn suspicion_grows_with_the_logarithm_of_the_pool() {
        let timing = PoolTiming::of(&MeshTuning::FULL, Some(ms(1)));
        assert_eq!(timing.suspicion(2), ms(1500));
        assert_eq!(timing.suspicion(32), ms(3500));
        assert_eq!(timing.suspicion(1024), ms(6000));
    }

    #[test]
    fn the_99th_percentile_leaves_out_the_one_slowest_of_a_hundred() {
        assert_eq!(p99((1..=100).map(ms).collect()), Some(ms(99)));
        assert_eq!(p99(vec![ms(3), ms(9)]), Some(ms(9)));
        assert_eq!(p99(vec![]), None);
    }
}
