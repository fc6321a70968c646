//! The clock of a lease holder (Q25).

use isochrone_ident::WallMicros;

use crate::Mutation;

/// A smaller step of the wall clock is not counted yet. Most are only the time between reading the two clocks.
const STEP_MICROS_MIN: i128 = 20_000;

/// A clock that also runs while the machine is suspended.
///
/// The monotonic clock stops during a suspend, but the wall clock is ahead afterwards. So every forward step of the wall clock is added
/// to the monotonic time. If the step had another cause, leases only expire early.
#[derive(Debug, Clone, Default)]
pub struct HolderClock {
    /// The lowest difference between the clocks since the last step that was counted.
    offset_micros: Option<i128>,
    stepped_micros: u64,
    mutation: Option<Mutation>,
}

impl HolderClock {
    /// Creates a clock. `mutation` is a planted bug, and `None` in production.
    #[must_use]
    pub fn new(mutation: Option<Mutation>) -> Self {
        Self { mutation, ..Self::default() }
    }

    /// Returns the time in microseconds, given a reading of both clocks. It never decreases.
    pub fn now(&mut self, monotonic_micros: u64, wall: WallMicros) -> u64 {
        let offset = i128::from(wall.0) - i128::from(monotonic_micros);
        let step = offset - *self.offset_micros.get_or_insert(offset);
        if step >= STEP_MICROS_MIN && !Mutation::IgnoreSuspend.is_planted(self.mutation) {
            self.stepped_micros = self.stepped_micros.saturating_add(u64::try_from(step).unwrap_or(u64::MAX));
        }
        if !(0..STEP_MICROS_MIN).contains(&step) {
            self.offset_micros = Some(offset);
        }
        monotonic_micros.saturating_add(self.stepped_micros)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn q25_forward_steps_of_the_wall_clock_count_and_backward_steps_and_jitter_do_not() {
        let mut clock = HolderClock::new(None);
        let mut now = |monotonic_ms: u64, wall_ms: u64| clock.now(monotonic_ms * 1000, WallMicros(wall_ms * 1000)) / 1000;
        assert_eq!(now(0, 50_000), 0);
        assert_eq!([now(10, 50_012), now(20, 50_020), now(30, 50_033)], [10, 20, 30], "jitter");
        assert_eq!(now(40, 53_040), 3040, "a suspend of 3 s");
        assert_eq!(now(50, 20_050), 3050, "the wall clock is set back");
        assert_eq!(now(60, 21_060), 4060, "a suspend of 1 s");
        assert_eq!([now(70, 21_085), now(80, 21_110)], [4070, 4110], "short suspends add up");
    }
}
