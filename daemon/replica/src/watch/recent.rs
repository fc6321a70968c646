//! What has changed lately at one daemon, in the order in which it became visible there.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use isochrone_ident::{Hlc, Incarnation, Key, Namespace, NodeId, Version};
use serde::{Deserialize, Serialize};

use super::Coverage;

/// About what an entry takes beside its key, in bytes.
const ENTRY_BYTES: usize = 160;

/// Each daemon comes upon the values that have expired in its own time. Who was told elsewhere up to some time may not have been told of those that were noted here so
/// long before, in microseconds.
const EXPIRY_MICROS: u64 = 120_000_000;

/// Where a change stands in a daemon's list: 1 is the first since its start, each is the one before plus 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Place(pub u64);

impl Place {
    /// The place before this one; the first has [`Place::default`] before it.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// A key has changed. What it holds now is for the reader to look up: it may have changed again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Noted {
    /// The key.
    pub key: Key,
    /// The version that it had then.
    pub version: Version,
    /// The time by which coverage is judged: in an eventual namespace the version's own, in a strong one, and of an expiry, when it was noted.
    pub at: Hlc,
    /// Its value has expired, and its record may be gone.
    pub is_expiry: bool,
}

/// How far somebody was told who wants to go on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Since {
    /// Who told it; `place` is in its list of that start. Of start 0, which there never was, where the place says nothing.
    pub life: (NodeId, Incarnation),
    /// Everything in that list up to here was told.
    pub place: Place,
    /// Everything in this was told, by whichever daemon.
    pub coverage: Coverage,
}

/// Some of what was asked for is not known here any more, or never was.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("some of the changes since then are no longer known here")]
pub struct Missed;

/// Changes of one namespace, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotedPage {
    /// The changes, each with its place.
    pub changes: Vec<(Place, Noted)>,
    /// Up to here the list was looked through.
    pub through: Place,
}

struct RecentEntry {
    ns: Namespace,
    change: Noted,
    /// The latest time in this entry and all before it.
    reached: Hlc,
}

/// What has been dropped of a namespace.
#[derive(Default)]
struct DroppedChanges {
    last: Place,
    latest: BTreeMap<NodeId, Hlc>,
}

/// The list. Bounded in entries and in bytes; the oldest go first.
pub struct Recent {
    life: (NodeId, Incarnation),
    entries: VecDeque<RecentEntry>,
    /// Where the expiries are among them.
    expiries: VecDeque<Place>,
    head: Place,
    bytes: usize,
    entries_max: usize,
    bytes_max: usize,
    /// Everything that was written before the list began is at or before this.
    began: Hlc,
    /// Where it began anew last: who was told up to there may have been so before that.
    anew: Option<Place>,
    dropped: BTreeMap<Namespace, DroppedChanges>,
}

impl Recent {
    /// An empty list of a daemon that starts now, when all that it holds was written at or before `began`.
    #[must_use]
    pub fn new(life: (NodeId, Incarnation), began: Hlc, entries_max: usize, bytes_max: usize) -> Self {
        let (entries, expiries, dropped) = (VecDeque::new(), VecDeque::new(), BTreeMap::new());
        Self { life, entries, expiries, head: Place::default(), bytes: 0, entries_max, bytes_max, began, anew: None, dropped }
    }

    /// From now on more keys are noted than before: what of them was written at or before `began` is not in the list. Who was told up to an earlier time has missed some.
    pub fn begin_anew(&mut self, began: Hlc) {
        self.began = self.began.max(began);
        self.anew = Some(self.head);
    }

    /// The place of the last change.
    #[must_use]
    pub const fn head(&self) -> Place {
        self.head
    }

    /// Entries that are kept, and about how many bytes they take.
    #[must_use]
    pub fn size(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }

    /// A key of that namespace has changed.
    pub fn note(&mut self, ns: &Namespace, change: Noted) -> Place {
        let reached = self.entries.back().map_or(Hlc::ZERO, |last| last.reached).max(change.at);
        // First, since a full list would double its room for the one that is too many.
        if self.entries.len() >= self.entries_max {
            self.drop_oldest();
        }
        self.head = Place(self.head.0 + 1);
        self.bytes += cost(&change);
        if change.is_expiry {
            self.expiries.push_back(self.head);
        }
        self.entries.push_back(RecentEntry { ns: ns.clone(), change, reached });
        while self.entries.len() > self.entries_max || self.bytes > self.bytes_max {
            self.drop_oldest();
        }
        self.head
    }

    fn drop_oldest(&mut self) {
        let last = self.first();
        let Some(RecentEntry { ns, change, .. }) = self.entries.pop_front() else { return };
        self.bytes -= cost(&change);
        self.expiries.pop_front_if(|place| *place == last);
        let dropped = self.dropped.entry(ns).or_default();
        dropped.last = last;
        let latest = dropped.latest.entry(change.version.node).or_default();
        *latest = change.at.max(*latest);
    }

    /// The place of the oldest entry.
    fn first(&self) -> Place {
        Place(self.head.0 + 1 - self.entries.len() as u64)
    }

    /// How far somebody was told who was told everything in the list, and has what `coverage` says.
    #[must_use]
    pub const fn since(&self, coverage: Coverage) -> Since {
        Since { life: self.life, place: self.head, coverage }
    }

    /// What has changed in a namespace after a place of this list, `most` changes at most.
    ///
    /// # Errors
    /// [`Missed`] when some of it was dropped.
    pub fn after(&self, ns: &Namespace, place: Place, most: usize) -> Result<NotedPage, Missed> {
        if self.dropped.get(ns).is_some_and(|dropped| dropped.last > place) {
            return Err(Missed);
        }
        let first = self.first();
        let skipped = usize::try_from((place.0 + 1).saturating_sub(first.0)).unwrap_or(usize::MAX);
        let mut page = NotedPage { changes: Vec::new(), through: self.head.max(place) };
        for (n, entry) in self.entries.iter().enumerate().skip(skipped).filter(|(_, entry)| entry.ns == *ns) {
            let at = Place(first.0 + n as u64);
            if page.changes.len() == most {
                page.through = at.previous();
                break;
            }
            page.changes.push((at, entry.change.clone()));
        }
        Ok(page)
    }

    /// The last change of each key of a namespace that somebody was not told of, in the order in which they became visible. Whoever was told by this list goes
    /// on at the place, which is exact; anybody else by what was covered, and is told some of it again.
    ///
    /// # Errors
    /// [`Missed`] when some of it was dropped, or may have been written before the list began.
    pub fn resume(&self, ns: &Namespace, since: &Since) -> Result<Vec<Noted>, Missed> {
        Ok(last_of_each(self.resume_every(ns, since)?.into_iter()))
    }

    /// The same with every change of each key.
    ///
    /// # Errors
    /// As [`Recent::resume`].
    pub fn resume_every(&self, ns: &Namespace, since: &Since) -> Result<Vec<Noted>, Missed> {
        if since.life == self.life && since.place <= self.head && self.anew.is_none_or(|anew| since.place > anew) {
            let page = self.after(ns, since.place, usize::MAX)?;
            return Ok(page.changes.into_iter().map(|(_, change)| change).collect());
        }
        let coverage = &since.coverage;
        let has = |node: NodeId, at: Hlc| at <= coverage.of_node(node);
        let is_whole = self.began <= coverage.of_all()
            && self.dropped.get(ns).is_none_or(|dropped| dropped.latest.iter().all(|(&node, &latest)| has(node, latest)));
        if !is_whole {
            return Err(Missed);
        }
        let covered = coverage.of_all();
        let late = self.entries.iter().rev().take_while(|entry| entry.reached > covered);
        let mut untold: Vec<Noted> = late
            .filter(|entry| entry.ns == *ns && !has(entry.change.version.node, entry.change.at))
            .map(|entry| entry.change.clone())
            .collect();
        untold.reverse();
        Ok(self.expired_since(ns, covered).chain(untold).collect())
    }

    /// Values of a namespace that have expired and were not written since, as far back as they may not have been told elsewhere.
    fn expired_since(&self, ns: &Namespace, covered: Hlc) -> impl DoubleEndedIterator<Item = Noted> + use<> {
        let first = self.first().0;
        let index = |place: &Place| usize::try_from(place.0 - first).unwrap_or(usize::MAX);
        let is_recent = |entry: &RecentEntry| entry.change.at.wall().0.saturating_add(EXPIRY_MICROS) > covered.wall().0;
        let recent = self.expiries.iter().rev().map(index).take_while(|&index| self.entries.get(index).is_some_and(is_recent));
        let recent: Vec<usize> = recent.filter(|&index| self.entries[index].ns == *ns).collect();
        let mut open: BTreeSet<&Key> = recent.iter().map(|&index| &self.entries[index].change.key).collect();
        let since = recent.last().copied().unwrap_or(self.entries.len());
        let later = self.entries.range(since..).rev().filter(|entry| entry.ns == *ns);
        let last = later.filter(|entry| open.remove(&entry.change.key)).filter(|entry| entry.change.is_expiry);
        let mut expired: Vec<Noted> = last.map(|entry| entry.change.clone()).collect();
        expired.reverse();
        expired.into_iter()
    }
}

fn cost(change: &Noted) -> usize {
    change.key.as_bytes().len() + ENTRY_BYTES
}

/// The last change of each key.
fn last_of_each(changes: impl DoubleEndedIterator<Item = Noted>) -> Vec<Noted> {
    let mut seen = BTreeSet::new();
    let mut last: Vec<Noted> = changes.rev().filter(|change| seen.insert(change.key.clone())).collect();
    last.reverse();
    last
}

#[cfg(test)]
mod tests {
    use isochrone_ident::WallMicros;

    use super::*;

    const ME: (NodeId, Incarnation) = (NodeId(1), Incarnation(4));
    const OTHER: NodeId = NodeId(2);

    fn ns(name: &str) -> Namespace {
        Namespace::new(name).expect("a name")
    }

    fn at(ms: u64) -> Hlc {
        Hlc::at(WallMicros(ms * 1000))
    }

    fn change(key: &str, node: NodeId, ms: u64) -> Noted {
        let version = Version { hlc: at(ms), node, incarnation: Incarnation(1) };
        Noted { key: Key::new(key.to_owned()).expect("a key"), version, at: at(ms), is_expiry: false }
    }

    fn recent(entries_max: usize) -> Recent {
        Recent::new(ME, at(100), entries_max, 1 << 20)
    }

    fn keys(changes: impl IntoIterator<Item = Noted>) -> Vec<String> {
        changes.into_iter().map(|change| change.key.to_string()).collect()
    }

    fn elsewhere(through: u64) -> Since {
        Since { life: (OTHER, Incarnation(1)), place: Place(1_000), coverage: Coverage::up_to(at(through)) }
    }

    #[test]
    fn a_full_list_has_room_for_no_more_than_it_may_hold() {
        let mut recent = recent(64);
        (0..1_000).for_each(|ms| _ = recent.note(&ns("a"), change("k", ME.0, 200 + ms)));
        assert_eq!((recent.entries.len(), recent.entries.capacity()), (64, 64));
    }

    #[test]
    fn a_namespace_is_read_on_from_a_place_and_no_other_ones_changes_come_along() {
        let mut recent = recent(10);
        for (name, key) in [("a", "1"), ("b", "x"), ("a", "2"), ("a", "3")] {
            recent.note(&ns(name), change(key, ME.0, 200));
        }
        let page = recent.after(&ns("a"), Place(1), 1).expect("all is there");
        assert_eq!((keys(page.changes.into_iter().map(|(_, change)| change)), page.through), (vec!["2".to_owned()], Place(3)));
        let rest = recent.after(&ns("a"), Place(3), 9).expect("all is there");
        assert_eq!((rest.changes.len(), rest.through), (1, Place(4)));
    }

    #[test]
    fn what_was_dropped_is_missed_by_those_who_were_not_told_and_by_nobody_in_a_quiet_namespace() {
        let mut recent = recent(2);
        recent.note(&ns("quiet"), change("q", ME.0, 150));
        for ms in [200, 300, 400] {
            recent.note(&ns("busy"), change("k", ME.0, ms));
        }
        assert_eq!(recent.after(&ns("busy"), Place(1), 9), Err(Missed));
        assert!(recent.after(&ns("busy"), Place(2), 9).is_ok(), "it was told of the one that was dropped");
        assert!(recent.after(&ns("quiet"), Place(1), 9).is_ok());
        assert_eq!(recent.resume(&ns("busy"), &elsewhere(199)), Err(Missed));
        assert_eq!(recent.resume(&ns("quiet"), &elsewhere(160)).map(keys), Ok(Vec::new()));
    }

    #[test]
    fn whoever_was_told_elsewhere_is_told_what_was_not_covered_once_for_each_key() {
        let mut recent = recent(10);
        for (key, node, ms) in [("a", ME.0, 200), ("late", OTHER, 210), ("b", ME.0, 300), ("a", ME.0, 310)] {
            recent.note(&ns("a"), change(key, node, ms));
        }
        assert_eq!(recent.resume(&ns("a"), &elsewhere(250)).map(keys), Ok(vec!["b".to_owned(), "a".to_owned()]));
        let mut since = elsewhere(250);
        since.coverage.set_behind(OTHER, at(205));
        assert_eq!(recent.resume(&ns("a"), &since).map(keys), Ok(vec!["late".to_owned(), "b".to_owned(), "a".to_owned()]));
        since.coverage.set_behind(OTHER, at(99));
        assert_eq!(recent.resume(&ns("a"), &since), Err(Missed), "it may have been written before this list began");
    }

    #[test]
    fn the_same_list_goes_on_exactly_and_that_of_an_earlier_start_does_not() {
        let mut recent = recent(10);
        recent.note(&ns("a"), change("a", ME.0, 200));
        recent.note(&ns("a"), change("b", ME.0, 201));
        let mut since = Since { life: ME, place: Place(1), coverage: Coverage::default() };
        assert_eq!(recent.resume(&ns("a"), &since).map(keys), Ok(vec!["b".to_owned()]));
        since.life.1 = Incarnation(3);
        assert_eq!(recent.resume(&ns("a"), &since), Err(Missed));
    }

    #[test]
    fn who_was_told_before_the_list_began_anew_has_missed_some_wherever_that_was() {
        let mut recent = recent(10);
        recent.note(&ns("a"), change("a", ME.0, 200));
        let own = recent.since(Coverage::default());
        recent.begin_anew(at(250));
        recent.note(&ns("a"), change("b", ME.0, 300));
        assert_eq!(recent.resume(&ns("a"), &elsewhere(249)), Err(Missed));
        assert_eq!(recent.resume(&ns("a"), &elsewhere(250)).map(keys), Ok(vec!["b".to_owned()]));
        assert_eq!(recent.resume(&ns("a"), &own), Err(Missed));
        let later = recent.since(Coverage::default());
        recent.note(&ns("a"), change("c", ME.0, 310));
        assert_eq!(recent.resume(&ns("a"), &later).map(keys), Ok(vec!["c".to_owned()]));
    }

    #[test]
    fn an_expiry_that_was_noted_here_before_what_is_covered_is_told_all_the_same_unless_it_is_long_ago() {
        let mut recent = recent(3);
        for (key, seconds) in [("long ago", 10), ("lately", 200), ("written again", 201)] {
            let expired = change(key, OTHER, seconds * 1_000);
            recent.note(&ns("a"), Noted { is_expiry: true, ..expired });
        }
        assert_eq!(recent.resume(&ns("a"), &elsewhere(210_000)).map(keys), Ok(vec!["lately".to_owned(), "written again".to_owned()]));
        recent.note(&ns("a"), change("written again", ME.0, 211_000));
        let untold = recent.resume(&ns("a"), &elsewhere(210_000)).expect("all is there");
        assert_eq!(untold.iter().map(|noted| noted.is_expiry).collect::<Vec<_>>(), [true, false], "the later write stands for its key");
        assert_eq!(recent.expiries.len(), 2);
        let later = recent.resume(&ns("a"), &elsewhere(212_000)).map(keys);
        assert_eq!(later, Ok(vec!["lately".to_owned()]), "what was written since has not expired, although that was told");
    }

    #[test]
    fn the_list_stays_within_its_bytes() {
        let mut recent = Recent::new(ME, Hlc::ZERO, usize::MAX, 1_000);
        for n in 0..100 {
            recent.note(&ns("a"), change(&format!("key-{n}"), ME.0, n));
            assert!(recent.size().1 <= 1_000);
        }
        assert!(recent.size().0 > 1);
    }
}
