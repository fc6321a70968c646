//! Estimates each peer's clock offset, and decides whose clock is wrong (the alarm of rule E4).

use std::time::Duration;

use isochrone_ident::WallMicros;
use serde::Serialize;

/// The number of samples kept per peer.
const SAMPLES: usize = 6;

/// Older samples are ignored. They could be from before a jump, and seem to confirm it.
const SAMPLE_AGE_MAX: Duration = Duration::from_millis(2500);

/// The offset, in milliseconds, at which a clock is reported as wrong: the alarm threshold of rule E4.
pub const CLOCK_ALARM_MS: i64 = 100;

/// Samples of one peer's clock offset, from the timestamps in its heartbeats. They are accurate to half the path's asymmetry.
#[derive(Debug, Default)]
pub(crate) struct ClockOffsets {
    micros: Vec<i64>,
    next: usize,
    /// When each sample arrived.
    arrivals: [Duration; SAMPLES],
    /// The current queueing delay: how far the RTT exceeds its minimum, in microseconds.
    queued_micros: i64,
}

impl ClockOffsets {
    /// Records a heartbeat that was sent at `theirs` by the peer's clock and received at `ours` by this node's.
    pub(crate) fn push(&mut self, now: Duration, theirs: WallMicros, ours: WallMicros, round_trip: Duration) {
        let travelled = i128::try_from(round_trip.as_micros() / 2).unwrap_or(0);
        let offset = i128::from(theirs.0) + travelled - i128::from(ours.0);
        let offset = offset.clamp(i128::from(i64::MIN), i128::from(i64::MAX));
        let offset = i64::try_from(offset).unwrap_or(0);
        match self.micros.get_mut(self.next) {
            Some(slot) => *slot = offset,
            None => self.micros.push(offset),
        }
        self.arrivals[self.next] = now;
        self.next = (self.next + 1) % SAMPLES;
    }

    /// Sets how far the RTT exceeds its minimum. Heartbeats may be delayed by up to this much, which is not clock skew.
    pub(crate) fn set_queued(&mut self, queued: Duration) {
        self.queued_micros = i64::try_from(queued.as_micros()).unwrap_or(i64::MAX);
    }

    /// The offset in milliseconds: positive when the peer's clock is ahead of ours.
    ///
    /// A heartbeat that is delayed, by congestion or by a stall of either process, makes the peer appear behind. No delay makes it appear
    /// ahead. The largest sample is therefore the most accurate. With enough samples the second largest is used, in case one is an outlier.
    pub(crate) fn offset_ms(&self, now: Duration) -> Option<i64> {
        let recent = self.micros.iter().zip(self.arrivals).filter(|(_, at)| now.saturating_sub(*at) < SAMPLE_AGE_MAX);
        let mut micros: Vec<i64> = recent.map(|(micros, _)| *micros).collect();
        micros.sort_unstable();
        if micros.len() > SAMPLES / 2 {
            micros.pop();
        }
        micros.last().map(|seen| self.without_queueing_ms(*seen))
    }

    fn without_queueing_ms(&self, micros: i64) -> i64 {
        (if micros < 0 { (micros + self.queued_micros).min(0) } else { micros }) / 1000
    }
}

/// The lower median.
pub(crate) fn median<T: Ord + Copy>(mut values: Vec<T>) -> Option<T> {
    values.sort_unstable();
    values.get(values.len().checked_sub(1)? / 2).copied()
}

/// How this node's clock compares with the cluster's. `ms` is the absolute offset in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(tag = "verdict", rename_all = "lowercase")]
pub enum ClockVerdict {
    /// There is no peer to compare with yet.
    #[default]
    Unmeasured,
    /// Within [`CLOCK_ALARM_MS`] of the others' median.
    Agrees,
    /// There is only one peer, and its clock differs. Either clock may be wrong.
    Disputed {
        /// The difference.
        ms: u64,
    },
    /// This node's clock is ahead of most peers' clocks.
    Ahead {
        /// By how much.
        ms: u64,
    },
    /// This node's clock is behind most peers' clocks.
    Behind {
        /// By how much.
        ms: u64,
    },
}

impl ClockVerdict {
    /// Computes the verdict from the peers' clock offsets, in milliseconds.
    pub(crate) fn of(offsets_ms: Vec<i64>) -> Self {
        let peers = offsets_ms.len();
        let Some(offset) = median(offsets_ms) else { return Self::Unmeasured };
        let ms = offset.unsigned_abs();
        match offset {
            _ if ms < CLOCK_ALARM_MS.unsigned_abs() => Self::Agrees,
            _ if peers == 1 => Self::Disputed { ms },
            1.. => Self::Behind { ms },
            _ => Self::Ahead { ms },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn the_offset_is_corrected_by_half_the_round_trip() {
        let mut offsets = ClockOffsets::default();
        offsets.push(Duration::ZERO, WallMicros(1_000_000), WallMicros(1_050_000), Duration::from_millis(100));
        assert_eq!(offsets.offset_ms(Duration::ZERO), Some(0));
    }

    #[test]
    fn queueing_delay_neither_causes_nor_hides_a_clock_offset() {
        let offset = |theirs| {
            let mut offsets = ClockOffsets::default();
            offsets.push(Duration::ZERO, WallMicros(theirs), WallMicros(10_700_000), Duration::from_millis(100));
            offsets.set_queued(Duration::from_millis(1300));
            offsets.offset_ms(Duration::ZERO)
        };
        assert_eq!([10_000_000, 5_000_000, 15_000_000].map(offset), [Some(0), Some(-4350), Some(4350)]);
    }

    #[test]
    fn delayed_heartbeats_do_not_cause_a_clock_offset() {
        let mut offsets = ClockOffsets::default();
        // The process stalled for six seconds, and then read the heartbeats that had queued up.
        (1..=6).for_each(|sent| offsets.push(Duration::ZERO, WallMicros(sent * 1_000_000), WallMicros(7_000_000), Duration::ZERO));
        assert_eq!(offsets.offset_ms(Duration::ZERO), Some(-2000));
        (7..=8).for_each(|sent| offsets.push(Duration::ZERO, WallMicros(sent * 1_000_000), WallMicros(sent * 1_000_000), Duration::ZERO));
        assert_eq!(offsets.offset_ms(Duration::ZERO), Some(0), "two timely heartbeats are enough");
        // If our clock stays ahead, that is detected after five heartbeats.
        let found = (9..).find(|&at| {
            offsets.push(Duration::ZERO, WallMicros(at * 1_000_000), WallMicros(at * 1_000_000 + 60_000_000), Duration::ZERO);
            offsets.offset_ms(Duration::ZERO) == Some(-60_000)
        });
        assert_eq!(found, Some(13));
    }

    #[test]
    fn one_outlier_does_not_move_the_offset_and_extremes_do_not_overflow() {
        let mut offsets = ClockOffsets::default();
        (0..4).for_each(|_| offsets.push(Duration::ZERO, WallMicros(5_000), WallMicros(0), Duration::ZERO));
        offsets.push(Duration::ZERO, WallMicros(u64::MAX), WallMicros(0), Duration::MAX);
        assert_eq!(offsets.offset_ms(Duration::ZERO), Some(5));
    }

    #[test]
    fn a_clock_that_is_an_hour_off_is_identified() {
        let hour = 3_600_000;
        assert_eq!(ClockVerdict::of(vec![-hour, -hour + 3, 2 - hour]), ClockVerdict::Ahead { ms: 3_599_998 });
        assert_matches!(ClockVerdict::of(vec![hour, hour]), ClockVerdict::Behind { .. });
        assert_eq!(ClockVerdict::of(vec![0, 3, hour]), ClockVerdict::Agrees);
        assert_eq!(ClockVerdict::of(vec![hour]), ClockVerdict::Disputed { ms: 3_600_000 });
        assert_eq!(ClockVerdict::of(vec![]), ClockVerdict::Unmeasured);
    }
}
