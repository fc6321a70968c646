//! The retention policy. It ignores the current time, so backups do not age out when no new ones are made.

use std::collections::BTreeSet;

use time::UtcDateTime;

use super::args::RetentionArgs;

/// Maps a time to its day, week or month in UTC.
type Period = fn(&UtcDateTime) -> (i32, u16);

impl RetentionArgs {
    /// Returns the ids to keep. `backups` is sorted newest first. Every rule keeps the newest backup.
    pub(super) fn select<'a>(&self, backups: &[(&'a str, UtcDateTime)]) -> BTreeSet<&'a str> {
        let mut kept: BTreeSet<_> = backups.iter().take(self.keep.map_or(0, usize::from)).map(|(id, _)| *id).collect();
        let rules: [(_, Period); 3] = [
            (self.keep_daily, |time| (time.year(), time.ordinal())),
            (self.keep_weekly, |time| (time.to_iso_week_date().0, time.iso_week().into())),
            (self.keep_monthly, |time| (time.year(), u8::from(time.month()).into())),
        ];
        for (count, period) in rules {
            let mut seen = BTreeSet::new();
            let newest_of_each = backups.iter().filter(|(_, time)| seen.insert(period(time)));
            kept.extend(newest_of_each.take(count.map_or(0, usize::from)).map(|(id, _)| *id));
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroUsize;

    use time::format_description::well_known::Rfc3339;

    use super::*;

    /// Returns the backups that the policy `[last, daily, weekly, monthly]` keeps. Each is named by its time, and they are sorted newest
    /// first.
    fn kept<'a>(counts: [usize; 4], times: &[&'a str]) -> Vec<&'a str> {
        let [keep, keep_daily, keep_weekly, keep_monthly] = counts.map(NonZeroUsize::new);
        let backups: Vec<_> =
            times.iter().map(|time| (*time, UtcDateTime::parse(&format!("{time}:00:00Z"), &Rfc3339).expect("a time"))).collect();
        let kept = RetentionArgs { keep, keep_daily, keep_weekly, keep_monthly }.select(&backups);
        times.iter().copied().filter(|time| kept.contains(time)).collect()
    }

    #[test]
    fn each_rule_keeps_the_newest_backup_of_periods_that_have_one() {
        // 2027-01-04 is a Monday, and the week before it spans two years.
        let times = ["2027-01-04T09", "2027-01-04T01", "2027-01-01T01", "2026-12-31T01", "2026-12-27T01", "2026-01-04T01"];
        let pick = |positions: &[usize]| positions.iter().map(|at| times[*at]).collect::<Vec<_>>();
        assert_eq!(kept([2, 0, 0, 0], &times), pick(&[0, 1]));
        assert_eq!(kept([0, 3, 0, 0], &times), pick(&[0, 2, 3]));
        assert_eq!(kept([0, 0, 3, 0], &times), pick(&[0, 2, 4]));
        assert_eq!(kept([0, 0, 0, 9], &times), pick(&[0, 3, 5]));
        assert_eq!(kept([2, 0, 2, 2], &times), pick(&[0, 1, 2, 3]));
    }

    #[test]
    fn a_wrong_clock_takes_up_one_period_and_no_more() {
        let times = ["1970-01-01T00", "2026-03-03T01", "2036-01-01T01", "2026-03-01T01", "2026-02-28T01"];
        assert_eq!(kept([0, 4, 0, 0], &times), times[..4]);
    }
}
