//! E4: which time a daemon goes by when its machine's clock jumps, and whether that time is the cluster's.
//!
//! A time that was given to a write or promised to a peer cannot be taken back. So a daemon keeps a steady clock, which runs on evenly across a jump, and follows the machine's only once
//! most members' clocks say the same.

/// After a jump it takes so long, in milliseconds, until the offsets to other clocks have been measured anew.
const MEASURED_MS: u64 = 3_000;
/// A daemon that has started waits so long for another clock to compare with.
const UNCOMPARED_MS: u64 = 2_000;

/// How a daemon's steady clock stands to the cluster's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClockStanding {
    /// It has not been compared with another yet.
    #[default]
    Uncompared,
    /// Nothing says that it is wrong.
    Right,
    /// It is ahead by so many milliseconds, or behind where negative.
    Off(i64),
}

/// One look at the clocks. All times are milliseconds.
#[derive(Debug, Clone, Copy)]
pub struct ClockSample<'a> {
    /// A time that never jumps.
    pub elapsed_ms: u64,
    /// How far the machine's clock is ahead of the steady one.
    pub jump_ms: i64,
    /// How far the machines' clocks of the members that are heard are ahead of this machine's.
    pub offsets_ms: &'a [i64],
    /// Members, this daemon included; 0 while it is none.
    pub members: usize,
}

/// Decides from one look after the other.
#[derive(Debug, Clone, Default)]
pub struct ClockJudge {
    skew_ms: u64,
    standing: ClockStanding,
    /// The jump as it was seen last, and when it changed.
    jump: (i64, Option<u64>),
    /// When nothing last spoke against the clock.
    undoubted_at: u64,
}

/// The middle one; of two in the middle the one nearer to 0.
fn median(mut offsets: Vec<i64>) -> i64 {
    offsets.sort_unstable();
    let middle = [offsets.len().saturating_sub(1) / 2, offsets.len() / 2].map(|at| offsets.get(at).copied().unwrap_or_default());
    middle.into_iter().min_by_key(|offset| offset.unsigned_abs()).unwrap_or_default()
}

impl ClockJudge {
    /// For clocks that may differ by so many milliseconds.
    #[must_use]
    pub fn new(skew_ms: u64) -> Self {
        Self { skew_ms, ..Self::default() }
    }

    /// How the steady clock stands after the last look.
    #[must_use]
    pub const fn standing(&self) -> ClockStanding {
        self.standing
    }

    /// Takes a look. Says whether the steady clock is to be set to the machine's.
    pub fn look(&mut self, sample: ClockSample<'_>) -> bool {
        let (now, skew_ms) = (sample.elapsed_ms, self.skew_ms);
        let is_small = |ms: i64| ms.unsigned_abs() <= skew_ms;
        if !is_small(sample.jump_ms.saturating_sub(self.jump.0)) {
            self.jump.1 = Some(now);
        }
        let is_measured = self.jump.1.is_none_or(|at| now >= at + MEASURED_MS);
        let agreeing = 1 + sample.offsets_ms.iter().filter(|&&offset| is_small(offset)).count();
        let is_put_right = matches!(self.standing, ClockStanding::Off(off) if is_small(off.saturating_add(sample.jump_ms)));
        let is_unused = self.standing == ClockStanding::Uncompared;
        let follows =
            is_small(sample.jump_ms) || is_put_right || is_unused || sample.members == 1 || is_measured && 2 * agreeing > sample.members;
        self.jump.0 = if follows { 0 } else { sample.jump_ms };
        if sample.members == 1 || is_put_right {
            self.standing = ClockStanding::Right;
        }
        if is_measured && sample.members > 1 {
            self.compare(now, sample.offsets_ms, agreeing > 1);
        } else {
            self.undoubted_at = now;
        }
        follows
    }

    /// The cluster's clock is the median of all that are heard and our own: of two nobody can tell who is right.
    fn compare(&mut self, now: u64, offsets_ms: &[i64], has_witness: bool) {
        let off = median(offsets_ms.iter().map(|offset| offset.saturating_add(self.jump.0)).chain([0]).collect()).saturating_neg();
        let (is_off, doubted_ms) = (off.unsigned_abs() > self.skew_ms, now.saturating_sub(self.undoubted_at));
        self.standing = match self.standing {
            // A steady clock does not go wrong in a moment; a link that has just slowed down makes it seem so.
            ClockStanding::Right if is_off && doubted_ms < MEASURED_MS => return,
            _ if is_off => ClockStanding::Off(off),
            ClockStanding::Uncompared if !has_witness && doubted_ms < UNCOMPARED_MS => return,
            ClockStanding::Off(_) if !has_witness && offsets_ms.len() < 2 => return,
            _ => ClockStanding::Right,
        };
        self.undoubted_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::ClockStanding::{Off, Right, Uncompared};
    use super::*;

    const HOUR: i64 = 3_600_000;

    /// The verdicts of one of three members on looks a second apart.
    fn verdicts(looks: &[(i64, &[i64])]) -> Vec<(bool, ClockStanding)> {
        let mut judge = ClockJudge::new(500);
        let look = |(second, &(jump_ms, offsets_ms))| {
            (judge.look(ClockSample { elapsed_ms: second * 1000_u64, jump_ms, offsets_ms, members: 3 }), judge.standing())
        };
        (0_u64..).zip(looks).map(look).collect()
    }

    #[test]
    fn e4_the_clusters_clock_is_the_median_and_of_two_nobody_is_right() {
        assert_eq!(median(vec![0, 900, -900]), 0, "two that are wrong in opposite ways");
        assert_eq!(median(vec![0, 900, 950]), 900);
        assert_eq!((median(vec![0, 900]), median(vec![0, -900])), (0, 0));
        assert_eq!(median(vec![0, 10, 900, 950]), 10);
    }

    #[test]
    fn e4_a_jump_is_followed_only_when_most_machines_have_made_it() {
        let after_jump =
            |others: &[i64]| verdicts(&[(0, &[0, 0]), (HOUR, &[0, 0]), (HOUR, others), (HOUR, others), (HOUR, others)]).split_off(1);
        assert_eq!(after_jump(&[-HOUR, -HOUR]), [(false, Right); 4]);
        assert_eq!(after_jump(&[]), [(false, Right); 4], "cut off");
        assert_eq!(after_jump(&[0, -HOUR]), [(false, Right), (false, Right), (false, Right), (true, Right)]);
    }

    #[test]
    fn e4_a_clock_that_is_wrong_at_the_start_is_not_used_until_it_is_put_right() {
        let seen = verdicts(&[(0, &[]), (0, &[-HOUR]), (0, &[-HOUR, -HOUR]), (0, &[]), (-HOUR, &[-HOUR, -HOUR]), (0, &[-HOUR, -HOUR])]);
        assert_eq!(seen, [Uncompared, Uncompared, Off(HOUR), Off(HOUR), Right, Right].map(|standing| (true, standing)));
        assert_eq!(verdicts(&[(0, &[]), (0, &[]), (0, &[])])[2].1, Right, "who hears nobody goes on alone");
    }
}
