//! When what was purged last, in tables of a fixed size.

use std::collections::HashMap;

use foldhash::fast::FixedState;
use isochrone_ident::WallMicros;

use super::PurgeEpoch;

/// The bytes that one mark takes in a table that has just grown.
pub(super) const MARK_BYTES: u64 = 80;

/// When something was purged last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct PurgeMark {
    /// The last purge that removes.
    pub(super) hard: PurgeEpoch,
    /// The last one that marks as stale.
    pub(super) soft: PurgeEpoch,
    /// When that was.
    pub(super) softened: WallMicros,
}

impl PurgeMark {
    pub(super) fn new(epoch: PurgeEpoch, is_soft: bool, now: WallMicros) -> Self {
        if is_soft { Self { soft: epoch, softened: now, ..Self::default() } } else { Self { hard: epoch, ..Self::default() } }
    }

    /// Makes it as late as the other one.
    pub(super) fn join(&mut self, other: Self) {
        self.hard = self.hard.max(other.hard);
        if other.soft > self.soft {
            (self.soft, self.softened) = (other.soft, other.softened);
        }
    }

    /// The later one of both.
    pub(super) fn latest(self) -> PurgeEpoch {
        self.hard.max(self.soft)
    }
}

/// The marks of one kind of purge, by the hash of what was purged.
///
/// A table that is full folds its older half into one mark for everything. What has been looked at since then is not concerned; what has not is purged with them: too much, never too little.
#[derive(Debug)]
pub(super) struct PurgeMarks {
    marks: HashMap<u64, PurgeMark, FixedState>,
    folded: PurgeMark,
    count_max: usize,
}

impl PurgeMarks {
    pub(super) fn new(count_max: usize) -> Self {
        Self { marks: HashMap::default(), folded: PurgeMark::default(), count_max: count_max.max(2) }
    }

    pub(super) fn mark(&mut self, hash: u64, mark: PurgeMark) {
        self.marks.entry(hash).or_default().join(mark);
        if self.marks.len() > self.count_max {
            let mut epochs: Vec<_> = self.marks.values().map(|mark| mark.latest()).collect();
            let half = epochs.len() / 2;
            let median = *epochs.select_nth_unstable(half).1;
            self.fold(median);
        }
    }

    /// Folds all marks up to that purge.
    pub(super) fn fold(&mut self, epoch: PurgeEpoch) {
        let folded = &mut self.folded;
        self.marks.retain(|_, mark| {
            let is_kept = mark.latest() > epoch;
            if !is_kept {
                folded.join(*mark);
            }
            is_kept
        });
    }

    /// All marks by their hashes, and the one for everything.
    pub(super) fn all(&self) -> (impl Iterator<Item = (u64, PurgeMark)>, PurgeMark) {
        (self.marks.iter().map(|(hash, mark)| (*hash, *mark)), self.folded)
    }

    /// Makes the mark for everything as late as that.
    pub(super) fn mark_all(&mut self, mark: PurgeMark) {
        self.folded.join(mark);
    }

    /// The last purges of what has that hash.
    pub(super) fn latest(&self, hash: u64) -> PurgeMark {
        let mut latest = self.folded;
        latest.join(self.marks.get(&hash).copied().unwrap_or_default());
        latest
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// However small the table, no purge is lost; and what was purged last is known exactly.
        #[test]
        fn a_full_table_loses_no_purge(purged in prop::collection::vec(0..40_u64, 1..200), count_max in 2..30_usize) {
            let mut marks = PurgeMarks::new(count_max);
            let mut exact = HashMap::new();
            for (epoch, hash) in (1..).map(PurgeEpoch).zip(purged) {
                marks.mark(hash, PurgeMark::new(epoch, false, WallMicros(0)));
                exact.insert(hash, epoch);
                prop_assert!(marks.marks.len() <= count_max);
                prop_assert_eq!(marks.latest(hash).hard, epoch);
            }
            for (hash, epoch) in exact {
                prop_assert!(marks.latest(hash).hard >= epoch);
            }
        }
    }

    #[test]
    fn what_was_never_purged_is_concerned_by_folded_marks_alone() {
        let mut marks = PurgeMarks::new(4);
        for epoch in 1..=5 {
            marks.mark(epoch, PurgeMark::new(PurgeEpoch(epoch), false, WallMicros(0)));
        }
        assert_eq!(marks.latest(99).hard, PurgeEpoch(3), "three of five were folded");
        assert_eq!(marks.latest(5).hard, PurgeEpoch(5));
    }
}
