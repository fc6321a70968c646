//! The table of purge marks: when each URL, host, prefix and tag was last purged.
//!
//! The table makes room by folding marks into one mark for their [scope](PurgeScope). That mark purges every response of the scope that
//! was last checked before it. Folding is therefore harmless for marks that a sweep has applied to everything stored. Other marks
//! are folded only when the table is full, and then only those of the scopes that fill it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use foldhash::fast::FixedState;
use isochrone_ident::WallMicros;
use serde::{Deserialize, Serialize};

use super::PurgeEpoch;
use super::purge_scope::{PurgeScope, SCOPE_LEVELS, ScopeChain};
use super::weight::table_bytes;

/// The bytes that one mark takes in a table that has just grown.
pub(super) const MARK_BYTES: u64 = 112;
/// The bytes that one prefix length takes in its tree.
const LENGTH_BYTES: u64 = 32;

/// When something was last purged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PurgeMark {
    /// The last purge that removes.
    pub(super) hard: PurgeEpoch,
    /// The last purge that marks as stale.
    pub(super) soft: PurgeEpoch,
    /// The time of that soft purge.
    pub(super) softened: WallMicros,
}

impl PurgeMark {
    pub(super) fn new(epoch: PurgeEpoch, is_soft: bool, now: WallMicros) -> Self {
        if is_soft { Self { soft: epoch, softened: now, ..Self::default() } } else { Self { hard: epoch, ..Self::default() } }
    }

    /// Keeps the later purge of each kind.
    pub(super) fn join(&mut self, other: Self) {
        self.hard = self.hard.max(other.hard);
        if other.soft > self.soft {
            (self.soft, self.softened) = (other.soft, other.softened);
        }
    }

    /// The last purge of either kind.
    pub(super) fn latest(self) -> PurgeEpoch {
        self.hard.max(self.soft)
    }
}

/// What a mark matches, by its hash. Disk format 1 stores this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum MarkSubject {
    Url(u64),
    /// A host, or a whole origin.
    Host(u64),
    Tag(u64),
    /// With the length of the prefix.
    Prefix(u64, u32),
    /// All responses that have tags.
    Tagged,
    /// All responses.
    All,
}

impl MarkSubject {
    /// Its key in the table. Keys are part of the disk format.
    pub(super) fn key(self) -> u64 {
        match self {
            Self::Url(hash) => hash,
            Self::Host(hash) => hash.rotate_left(16),
            Self::Tag(hash) => hash.rotate_left(32),
            // Format 1 lists each prefix length under the hash 0.
            Self::Prefix(0, length) => length.into(),
            Self::Prefix(hash, _) => hash.rotate_left(48),
            Self::Tagged => PurgeScope::TAGGED.key(),
            Self::All => PurgeScope::EVERYTHING.key(),
        }
    }
}

/// A mark with what is needed to find it and to fold it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ScopedMark {
    pub(super) mark: PurgeMark,
    scopes: ScopeChain,
    /// 0 unless it is the mark of a prefix.
    prefix_length: u32,
}

impl ScopedMark {
    /// A mark and its key.
    pub(super) fn keyed(subject: MarkSubject, scopes: ScopeChain, mark: PurgeMark) -> (u64, Self) {
        let (scopes, prefix_length) = match subject {
            MarkSubject::All => (PurgeScope::EVERYTHING.alone(), 0),
            MarkSubject::Tagged => (PurgeScope::TAGGED.alone(), 0),
            MarkSubject::Prefix(_, length) => (scopes, length),
            MarkSubject::Url(_) | MarkSubject::Host(_) | MarkSubject::Tag(_) => (scopes, 0),
        };
        (subject.key(), Self { mark, scopes, prefix_length })
    }
}

/// The marks to fold.
enum FoldTarget {
    /// Those whose scope at this level of their chain is in the set.
    Scopes(usize, HashSet<PurgeScope, FixedState>),
    /// All, because no scope has enough of them.
    Everything,
}

impl FoldTarget {
    /// The chain of the mark that replaces one with these scopes; `None` if that one stays.
    fn widen(&self, mut scopes: ScopeChain) -> Option<ScopeChain> {
        let Self::Scopes(level, chosen) = self else { return Some(PurgeScope::EVERYTHING.alone()) };
        let scope = *chosen.get(&scopes[*level])?;
        scopes[..*level].fill(scope);
        Some(scopes)
    }
}

/// All marks, by key.
#[derive(Debug)]
pub(super) struct PurgeMarks {
    marks: HashMap<u64, ScopedMark, FixedState>,
    /// The lengths of the purged prefixes of each host, with the last purge of each length.
    lengths: BTreeMap<(PurgeScope, u32), PurgeEpoch>,
    /// The last purge among the marks of whole scopes.
    last_of_scopes: PurgeEpoch,
    count_max: usize,
}

impl PurgeMarks {
    pub(super) fn new(count_max: usize) -> Self {
        Self { marks: HashMap::default(), lengths: BTreeMap::new(), last_of_scopes: PurgeEpoch::default(), count_max: count_max.max(2) }
    }

    pub(super) fn len(&self) -> usize {
        self.marks.len()
    }

    /// The memory that it takes now.
    pub(super) fn bytes(&self) -> u64 {
        table_bytes(self.marks.capacity(), size_of::<(u64, ScopedMark)>()) + self.lengths.len() as u64 * LENGTH_BYTES
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, ScopedMark)> {
        self.marks.iter().map(|(key, mark)| (*key, *mark))
    }

    /// The last purges under a key.
    pub(super) fn get(&self, key: u64) -> PurgeMark {
        self.marks.get(&key).map(|found| found.mark).unwrap_or_default()
    }

    /// Whether the mark of any whole scope is later than `checked`.
    pub(super) fn has_scope_marks_after(&self, checked: PurgeEpoch) -> bool {
        self.last_of_scopes > checked
    }

    /// The lengths, up to `length_max`, of the prefixes of a scope that were purged after `checked`.
    pub(super) fn prefix_lengths(&self, scope: PurgeScope, length_max: usize, checked: PurgeEpoch) -> impl Iterator<Item = usize> {
        let lengths = self.lengths.range((scope, 0)..=(scope, u32::try_from(length_max).unwrap_or(u32::MAX)));
        lengths.filter(move |(_, last)| **last > checked).map(|((_, length), _)| *length as usize)
    }

    /// Adds a mark, and returns whether its key is new. A full table folds the older half of the marks of its largest scopes.
    pub(super) fn mark(&mut self, key: u64, mark: ScopedMark) -> bool {
        let is_new = self.insert(key, mark);
        if self.len() > self.count_max {
            let all = PurgeEpoch(u64::MAX);
            let target = self.largest_scopes(all, 8);
            let chosen = self.marks.values().filter(|mark| target.widen(mark.scopes).is_some());
            let mut epochs: Vec<_> = chosen.map(|mark| mark.mark.latest()).collect();
            let half = epochs.len() / 2;
            self.fold(&target, *epochs.select_nth_unstable(half).1);
            if self.len() > self.count_max - self.count_max / 128 {
                self.fold(&target, all);
            }
        }
        is_new
    }

    /// Folds some marks that everything stored was checked against. Returns `false` when few of them are left.
    ///
    /// The newest marks stay, because fills in flight have not been checked against them.
    pub(super) fn fold_swept(&mut self, swept: PurgeEpoch) -> bool {
        let mut epochs: Vec<_> = self.marks.values().map(|mark| mark.mark.latest()).collect();
        let Some(older) = epochs.len().checked_sub(self.count_max / 32 + 1) else { return false };
        let up_to = swept.min(*epochs.select_nth_unstable(older).1);
        if epochs.iter().filter(|epoch| **epoch <= up_to).count() <= (self.count_max / 16).max(1) {
            return false;
        }
        self.fold(&self.largest_scopes(up_to, 2), up_to);
        self.marks.shrink_to_fit();
        true
    }

    fn insert(&mut self, key: u64, mut mark: ScopedMark) -> bool {
        mark.mark.join(self.get(key));
        if key == mark.scopes[0].key() {
            self.last_of_scopes = self.last_of_scopes.max(mark.mark.latest());
        }
        record_length(&mut self.lengths, &mark);
        self.marks.insert(key, mark).is_none()
    }

    /// The fewest and narrowest scopes that are worth folding, among the marks up to an epoch.
    ///
    /// The widest scopes must free one in `share` of those marks, and each narrower level half as many. Going from wide to narrow
    /// ensures that a site with a million hosts is chosen before a site with one busy host.
    fn largest_scopes(&self, up_to: PurgeEpoch, share: usize) -> FoldTarget {
        let mut chains: Vec<_> = self.marks.values().filter(|mark| mark.mark.latest() <= up_to).map(|mark| mark.scopes).collect();
        let (mut target, mut wanted) = (FoldTarget::Everything, (chains.len() / share).max(1));
        for level in (0..SCOPE_LEVELS).rev() {
            let mut counts = HashMap::<PurgeScope, usize, FixedState>::default();
            chains.iter().for_each(|chain| *counts.entry(chain[level]).or_default() += 1);
            let mut counts: Vec<_> = counts.into_iter().collect();
            counts.sort_unstable_by_key(|(scope, count)| (Reverse(*count), *scope));
            let (mut chosen, mut freed) = (HashSet::default(), 0);
            for (scope, count) in counts {
                if freed < wanted {
                    chosen.insert(scope);
                    freed += count - 1;
                }
            }
            if freed < wanted {
                break;
            }
            chains.retain(|chain| chosen.contains(&chain[level]));
            (target, wanted) = (FoldTarget::Scopes(level, chosen), wanted.div_ceil(2));
        }
        target
    }

    fn fold(&mut self, target: &FoldTarget, up_to: PurgeEpoch) {
        let mut folded = BTreeMap::<ScopeChain, PurgeMark>::new();
        let mut lengths = BTreeMap::new();
        self.marks.retain(|_, mark| {
            let wider = target.widen(mark.scopes).filter(|_| mark.mark.latest() <= up_to);
            match wider {
                Some(scopes) => folded.entry(scopes).or_default().join(mark.mark),
                None => record_length(&mut lengths, mark),
            }
            wider.is_none()
        });
        self.lengths = lengths;
        for (scopes, mark) in folded {
            self.insert(scopes[0].key(), ScopedMark { mark, scopes, prefix_length: 0 });
        }
    }
}

fn record_length(lengths: &mut BTreeMap<(PurgeScope, u32), PurgeEpoch>, mark: &ScopedMark) {
    if mark.prefix_length > 0 {
        let last = lengths.entry((mark.scopes[0], mark.prefix_length)).or_default();
        *last = mark.mark.latest().max(*last);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn purge(marks: &mut PurgeMarks, host: &str, url: u64, epoch: u64) {
        let mark = PurgeMark::new(PurgeEpoch(epoch), false, WallMicros(0));
        let (key, mark) = ScopedMark::keyed(MarkSubject::Url(url), PurgeScope::of_host(host.as_bytes()), mark);
        marks.mark(key, mark);
    }

    fn last_purge(marks: &PurgeMarks, host: &str, url: u64) -> u64 {
        let scopes = PurgeScope::of_host(host.as_bytes()).into_iter().chain([PurgeScope::EVERYTHING]);
        scopes.map(PurgeScope::key).chain([url]).map(|key| marks.get(key).hard.0).max().unwrap_or_default()
    }

    proptest! {
        /// However small the table, no purge is lost, and the last one is known exactly.
        #[test]
        fn a_full_table_loses_no_purge(purged in prop::collection::vec((0..40_u64, any::<bool>()), 1..200), count_max in 2..30_usize) {
            let host = |url: u64| format!("{}.{}.site-{}.test", url % 7, url % 5, url % 3);
            let mut marks = PurgeMarks::new(count_max);
            let mut exact = HashMap::new();
            for (epoch, (url, is_swept)) in (1..).zip(purged) {
                purge(&mut marks, &host(url), url, epoch);
                exact.insert(url, epoch);
                if is_swept {
                    marks.fold_swept(PurgeEpoch(epoch / 2));
                }
                prop_assert!(marks.len() <= count_max);
                prop_assert_eq!(last_purge(&marks, &host(url), url), epoch);
            }
            for (url, epoch) in exact {
                prop_assert!(last_purge(&marks, &host(url), url) >= epoch);
            }
        }
    }

    #[test]
    fn only_folded_marks_match_a_url_that_was_never_purged() {
        let mut marks = PurgeMarks::new(4);
        (1..=5).for_each(|epoch| purge(&mut marks, "blog.test", epoch, epoch));
        assert_eq!(last_purge(&marks, "blog.test", 99), 3, "three of five were folded");
        assert_eq!(last_purge(&marks, "blog.test", 5), 5);
        assert_eq!(last_purge(&marks, "www.blog.test", 99), 0);
    }

    #[test]
    fn a_site_with_many_hosts_is_folded_before_a_site_with_many_purges() {
        let mut marks = PurgeMarks::new(200);
        (1..=60).for_each(|epoch| purge(&mut marks, "shop.example.com", epoch, epoch));
        (61..=2_000).for_each(|epoch| purge(&mut marks, &format!("{epoch}.blog.example.com"), epoch, epoch));
        assert_eq!((last_purge(&marks, "shop.example.com", 0), last_purge(&marks, "shop.example.com", 7)), (0, 7));
    }
}
