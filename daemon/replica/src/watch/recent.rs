//! A daemon's log of recent changes, in the order in which they became visible there.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use isochrone_ident::{Hlc, Incarnation, Key, Namespace, NodeId, Version};
use serde::{Deserialize, Serialize};

use super::Coverage;

/// The approximate size of an entry without its key, in bytes. It includes the queue's spare capacity.
const ENTRY_BYTES: usize = 160;

/// Each daemon notices expired values at a different time. So a watcher that resumes from another daemon may have missed expiries that were
/// recorded here up to this many microseconds before its watermark.
const EXPIRY_MICROS: u64 = 120_000_000;

/// A position in a daemon's change log. It starts at 1 after each restart and has no gaps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct ChangePosition(pub u64);

impl ChangePosition {
    /// The previous position. The first one is preceded by [`ChangePosition::default`].
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// A record that a key changed. The reader looks up the current value, since the key may have changed again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeRecord {
    /// The key.
    pub key: Key,
    /// The key's version after the change.
    pub version: Version,
    /// The time that is compared with a [`Coverage`]. In an eventual namespace it is the version's timestamp. In a strong namespace, and
    /// for an expiry, it is when the change was recorded.
    pub at: Hlc,
    /// Its value has expired, and its record may be gone.
    pub is_expiry: bool,
}

/// The point from which a watcher resumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Since {
    /// The daemon and incarnation whose change log `place` refers to. Incarnation 0, which no daemon uses, means that `place` is
    /// meaningless.
    pub life: (NodeId, Incarnation),
    /// Every change in that log up to here was delivered.
    pub place: ChangePosition,
    /// Every write that this covers was delivered, by some daemon.
    pub coverage: Coverage,
}

/// Some of the requested changes were dropped from this daemon's change log, or were never in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("some changes after this position are not in this daemon's change log")]
pub struct Missed;

/// Changes of one namespace, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangePage {
    /// The changes, each with its position.
    pub changes: Vec<(ChangePosition, ChangeRecord)>,
    /// The log was scanned up to this position.
    pub through: ChangePosition,
}

/// A [`ChangeRecord`] whose namespace and writer are interned, which saves over a third of the log's memory.
struct RecentEntry {
    key: Key,
    source: u32,
    hlc: Hlc,
    incarnation: Incarnation,
    at: Hlc,
    is_expiry: bool,
    /// The latest time in this entry and all before it.
    reached: Hlc,
}

/// Numbers each pair of a namespace and a writer that the log has seen.
#[derive(Default)]
struct EntrySources {
    by_number: Vec<(Namespace, NodeId)>,
    numbers: BTreeMap<(Namespace, NodeId), u32>,
}

impl EntrySources {
    fn number(&mut self, ns: &Namespace, node: NodeId) -> u32 {
        *self.numbers.entry((ns.clone(), node)).or_insert_with_key(|source| {
            self.by_number.push(source.clone());
            u32::try_from(self.by_number.len() - 1).expect("memory cannot hold more sources")
        })
    }

    fn ns(&self, entry: &RecentEntry) -> &Namespace {
        &self.by_number[entry.source as usize].0
    }

    fn node(&self, entry: &RecentEntry) -> NodeId {
        self.by_number[entry.source as usize].1
    }

    fn change(&self, entry: &RecentEntry) -> ChangeRecord {
        let version = Version { hlc: entry.hlc, node: self.node(entry), incarnation: entry.incarnation };
        ChangeRecord { key: entry.key.clone(), version, at: entry.at, is_expiry: entry.is_expiry }
    }
}

/// A summary of the changes dropped from one namespace.
#[derive(Default)]
struct DroppedChanges {
    last: ChangePosition,
    latest: BTreeMap<NodeId, Hlc>,
}

/// The change log. It is bounded in entries and bytes, and drops the oldest entries first.
pub struct Recent {
    life: (NodeId, Incarnation),
    entries: VecDeque<RecentEntry>,
    sources: EntrySources,
    /// The positions of the entries that are expiries.
    expiries: VecDeque<ChangePosition>,
    head: ChangePosition,
    bytes: usize,
    entries_max: usize,
    bytes_max: usize,
    /// Every write that precedes the log's start is at or before this time.
    began: Hlc,
    /// The head at the last [`Recent::begin_anew`]. A position up to here may have been issued before that call.
    reset_at: Option<ChangePosition>,
    /// The same two values for each namespace that was restarted on its own.
    restarted: BTreeMap<Namespace, (Hlc, ChangePosition)>,
    dropped: BTreeMap<Namespace, DroppedChanges>,
}

impl Recent {
    /// Creates an empty log for a starting daemon, all of whose data was written at or before `began`.
    #[must_use]
    pub fn new(life: (NodeId, Incarnation), began: Hlc, entries_max: usize, bytes_max: usize) -> Self {
        let (entries, expiries, dropped) = (VecDeque::new(), VecDeque::new(), BTreeMap::new());
        Self {
            life,
            entries,
            sources: EntrySources::default(),
            expiries,
            head: ChangePosition::default(),
            bytes: 0,
            entries_max,
            bytes_max,
            began,
            reset_at: None,
            restarted: BTreeMap::new(),
            dropped,
        }
    }

    /// Call this when the log starts to cover more keys. Their writes at or before `began` are not in it, so a watcher that resumes from an
    /// earlier time has missed changes.
    pub fn begin_anew(&mut self, began: Hlc) {
        self.began = self.began.max(began);
        self.reset_at = Some(self.head);
    }

    /// Like [`Recent::begin_anew`], for the watchers of one namespace.
    pub fn restart_namespace(&mut self, ns: &Namespace, began: Hlc) {
        self.restarted.insert(ns.clone(), (began, self.head));
    }

    /// The position of the last change.
    #[must_use]
    pub const fn head(&self) -> ChangePosition {
        self.head
    }

    /// The number of entries, and their approximate size in bytes.
    #[must_use]
    pub fn size(&self) -> (usize, usize) {
        (self.entries.len(), self.bytes)
    }

    /// Appends a change to a key in `ns`, and returns its position.
    pub fn note(&mut self, ns: &Namespace, change: ChangeRecord) -> ChangePosition {
        let reached = self.entries.back().map_or(Hlc::ZERO, |last| last.reached).max(change.at);
        // Drop first, because pushing onto a full queue would double its capacity.
        if self.entries.len() >= self.entries_max {
            self.drop_oldest();
        }
        self.head = ChangePosition(self.head.0 + 1);
        self.bytes += cost(&change.key);
        if change.is_expiry {
            self.expiries.push_back(self.head);
        }
        let ChangeRecord { key, version: Version { hlc, node, incarnation }, at, is_expiry } = change;
        let previous = self.entries.back().filter(|last| self.sources.node(last) == node && self.sources.ns(last) == ns);
        let source = previous.map_or_else(|| self.sources.number(ns, node), |previous| previous.source);
        self.entries.push_back(RecentEntry { key, source, hlc, incarnation, at, is_expiry, reached });
        while self.entries.len() > self.entries_max || self.bytes > self.bytes_max {
            self.drop_oldest();
        }
        self.head
    }

    fn drop_oldest(&mut self) {
        let last = self.first();
        let Some(entry) = self.entries.pop_front() else { return };
        self.bytes -= cost(&entry.key);
        self.expiries.pop_front_if(|place| *place == last);
        let dropped = self.dropped.entry(self.sources.ns(&entry).clone()).or_default();
        dropped.last = last;
        let latest = dropped.latest.entry(self.sources.node(&entry)).or_default();
        *latest = entry.at.max(*latest);
    }

    /// The position of the oldest entry.
    fn first(&self) -> ChangePosition {
        ChangePosition(self.head.0 + 1 - self.entries.len() as u64)
    }

    /// The resume point of a watcher that has received the whole log and has that `coverage`.
    #[must_use]
    pub const fn since(&self, coverage: Coverage) -> Since {
        Since { life: self.life, place: self.head, coverage }
    }

    /// Returns up to `most` changes of a namespace after `place`.
    ///
    /// # Errors
    /// [`Missed`] if some of them were dropped.
    pub fn after(&self, ns: &Namespace, place: ChangePosition, most: usize) -> Result<ChangePage, Missed> {
        if self.dropped.get(ns).is_some_and(|dropped| dropped.last > place) {
            return Err(Missed);
        }
        let first = self.first();
        let skipped = usize::try_from((place.0 + 1).saturating_sub(first.0)).unwrap_or(usize::MAX);
        let mut page = ChangePage { changes: Vec::new(), through: self.head.max(place) };
        for (n, entry) in self.entries.iter().enumerate().skip(skipped).filter(|(_, entry)| self.sources.ns(entry) == ns) {
            let at = ChangePosition(first.0 + n as u64);
            if page.changes.len() == most {
                page.through = at.previous();
                break;
            }
            page.changes.push((at, self.sources.change(entry)));
        }
        Ok(page)
    }

    /// Returns the last undelivered change of each key in a namespace, in the order in which they became visible. A watcher from this log
    /// resumes exactly at its position. Any other resumes from its coverage, and receives some changes again.
    ///
    /// # Errors
    /// [`Missed`] if some changes were dropped, or may precede the log's start.
    pub fn resume(&self, ns: &Namespace, since: &Since) -> Result<Vec<ChangeRecord>, Missed> {
        Ok(last_of_each(self.resume_every(ns, since)?.into_iter()))
    }

    /// Like [`Recent::resume`], but returns every change of each key.
    ///
    /// # Errors
    /// As [`Recent::resume`].
    pub fn resume_every(&self, ns: &Namespace, since: &Since) -> Result<Vec<ChangeRecord>, Missed> {
        let restarted = self.restarted.get(ns);
        let began = restarted.map_or(self.began, |(began, _)| self.began.max(*began));
        let reset_at = self.reset_at.max(restarted.map(|(_, head)| *head));
        if since.life == self.life && since.place <= self.head && reset_at.is_none_or(|reset_at| since.place > reset_at) {
            let page = self.after(ns, since.place, usize::MAX)?;
            return Ok(page.changes.into_iter().map(|(_, change)| change).collect());
        }
        let coverage = &since.coverage;
        let has = |node: NodeId, at: Hlc| at <= coverage.of_node(node);
        let is_complete = began <= coverage.of_all()
            && self.dropped.get(ns).is_none_or(|dropped| dropped.latest.iter().all(|(&node, &latest)| has(node, latest)));
        if !is_complete {
            return Err(Missed);
        }
        let covered = coverage.of_all();
        let late = self.entries.iter().rev().take_while(|entry| entry.reached > covered);
        let mut undelivered: Vec<ChangeRecord> = late
            .filter(|entry| self.sources.ns(entry) == ns && !has(self.sources.node(entry), entry.at))
            .map(|entry| self.sources.change(entry))
            .collect();
        undelivered.reverse();
        Ok(self.expired_since(ns, covered).chain(undelivered).collect())
    }

    /// The expiries in a namespace that another daemon may not have delivered, except for keys that were written again since.
    fn expired_since(&self, ns: &Namespace, covered: Hlc) -> impl DoubleEndedIterator<Item = ChangeRecord> + use<> {
        let first = self.first().0;
        let index = |place: &ChangePosition| usize::try_from(place.0 - first).unwrap_or(usize::MAX);
        let is_recent = |entry: &RecentEntry| entry.at.wall().0.saturating_add(EXPIRY_MICROS) > covered.wall().0;
        let recent = self.expiries.iter().rev().map(index).take_while(|&index| self.entries.get(index).is_some_and(is_recent));
        let recent: Vec<usize> = recent.filter(|&index| self.sources.ns(&self.entries[index]) == ns).collect();
        let mut open: BTreeSet<&Key> = recent.iter().map(|&index| &self.entries[index].key).collect();
        let since = recent.last().copied().unwrap_or(self.entries.len());
        let later = self.entries.range(since..).rev().filter(|entry| self.sources.ns(entry) == ns);
        let last = later.filter(|entry| open.remove(&entry.key)).filter(|entry| entry.is_expiry);
        let mut expired: Vec<ChangeRecord> = last.map(|entry| self.sources.change(entry)).collect();
        expired.reverse();
        expired.into_iter()
    }
}

fn cost(key: &Key) -> usize {
    key.as_bytes().len() + ENTRY_BYTES
}

/// The last change of each key.
fn last_of_each(changes: impl DoubleEndedIterator<Item = ChangeRecord>) -> Vec<ChangeRecord> {
    let mut seen = BTreeSet::new();
    let mut last: Vec<ChangeRecord> = changes.rev().filter(|change| seen.insert(change.key.clone())).collect();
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

    fn change(key: &str, node: NodeId, ms: u64) -> ChangeRecord {
        let version = Version { hlc: at(ms), node, incarnation: Incarnation(1) };
        ChangeRecord { key: Key::new(key.to_owned()).expect("a key"), version, at: at(ms), is_expiry: false }
    }

    fn recent(entries_max: usize) -> Recent {
        Recent::new(ME, at(100), entries_max, 1 << 20)
    }

    fn keys(changes: impl IntoIterator<Item = ChangeRecord>) -> Vec<String> {
        changes.into_iter().map(|change| change.key.to_string()).collect()
    }

    fn elsewhere(through: u64) -> Since {
        Since { life: (OTHER, Incarnation(1)), place: ChangePosition(1_000), coverage: Coverage::up_to(at(through)) }
    }

    #[test]
    fn restarting_one_namespace_gives_only_its_watchers_a_gap() {
        let mut recent = recent(10);
        let here = recent.since(Coverage::up_to(at(150)));
        recent.restart_namespace(&ns("a"), at(200));
        for since in [here, elsewhere(150)] {
            assert_eq!((recent.resume(&ns("a"), &since), recent.resume(&ns("b"), &since)), (Err(Missed), Ok(Vec::new())));
        }
        assert_eq!(recent.resume(&ns("a"), &elsewhere(200)), Ok(Vec::new()));
    }

    #[test]
    fn a_full_log_allocates_no_more_than_its_limit() {
        let mut recent = recent(64);
        (0..1_000).for_each(|ms| _ = recent.note(&ns("a"), change("k", ME.0, 200 + ms)));
        assert_eq!((recent.entries.len(), recent.entries.capacity()), (64, 64));
    }

    #[test]
    fn reading_after_a_position_returns_only_that_namespaces_changes() {
        let mut recent = recent(10);
        for (name, key) in [("a", "1"), ("b", "x"), ("a", "2"), ("a", "3")] {
            recent.note(&ns(name), change(key, ME.0, 200));
        }
        let page = recent.after(&ns("a"), ChangePosition(1), 1).expect("all is there");
        assert_eq!((keys(page.changes.into_iter().map(|(_, change)| change)), page.through), (vec!["2".to_owned()], ChangePosition(3)));
        let rest = recent.after(&ns("a"), ChangePosition(3), 9).expect("all is there");
        assert_eq!((rest.changes.len(), rest.through), (1, ChangePosition(4)));
    }

    #[test]
    fn dropped_changes_are_missed_only_by_watchers_that_had_not_received_them() {
        let mut recent = recent(2);
        recent.note(&ns("quiet"), change("q", ME.0, 150));
        for ms in [200, 300, 400] {
            recent.note(&ns("busy"), change("k", ME.0, ms));
        }
        assert_eq!(recent.after(&ns("busy"), ChangePosition(1), 9), Err(Missed));
        assert!(recent.after(&ns("busy"), ChangePosition(2), 9).is_ok(), "the dropped change was delivered");
        assert!(recent.after(&ns("quiet"), ChangePosition(1), 9).is_ok());
        assert_eq!(recent.resume(&ns("busy"), &elsewhere(199)), Err(Missed));
        assert_eq!(recent.resume(&ns("quiet"), &elsewhere(160)).map(keys), Ok(Vec::new()));
    }

    #[test]
    fn a_watcher_from_another_daemon_gets_the_uncovered_changes_once_per_key() {
        let mut recent = recent(10);
        for (key, node, ms) in [("a", ME.0, 200), ("late", OTHER, 210), ("b", ME.0, 300), ("a", ME.0, 310)] {
            recent.note(&ns("a"), change(key, node, ms));
        }
        assert_eq!(recent.resume(&ns("a"), &elsewhere(250)).map(keys), Ok(vec!["b".to_owned(), "a".to_owned()]));
        let mut since = elsewhere(250);
        since.coverage.set_behind(OTHER, at(205));
        assert_eq!(recent.resume(&ns("a"), &since).map(keys), Ok(vec!["late".to_owned(), "b".to_owned(), "a".to_owned()]));
        since.coverage.set_behind(OTHER, at(99));
        assert_eq!(recent.resume(&ns("a"), &since), Err(Missed), "a write may precede the log's start");
    }

    #[test]
    fn a_position_resumes_exactly_unless_the_daemon_has_restarted() {
        let mut recent = recent(10);
        recent.note(&ns("a"), change("a", ME.0, 200));
        recent.note(&ns("a"), change("b", ME.0, 201));
        let mut since = Since { life: ME, place: ChangePosition(1), coverage: Coverage::default() };
        assert_eq!(recent.resume(&ns("a"), &since).map(keys), Ok(vec!["b".to_owned()]));
        since.life.1 = Incarnation(3);
        assert_eq!(recent.resume(&ns("a"), &since), Err(Missed));
    }

    #[test]
    fn a_watcher_from_before_a_reset_has_missed_changes_whichever_daemon_it_used() {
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
    fn a_recent_expiry_is_delivered_even_if_the_coverage_includes_its_time() {
        let mut recent = recent(3);
        for (key, seconds) in [("long ago", 10), ("lately", 200), ("written again", 201)] {
            let expired = change(key, OTHER, seconds * 1_000);
            recent.note(&ns("a"), ChangeRecord { is_expiry: true, ..expired });
        }
        assert_eq!(recent.resume(&ns("a"), &elsewhere(210_000)).map(keys), Ok(vec!["lately".to_owned(), "written again".to_owned()]));
        recent.note(&ns("a"), change("written again", ME.0, 211_000));
        let undelivered = recent.resume(&ns("a"), &elsewhere(210_000)).expect("all is there");
        assert_eq!(
            undelivered.iter().map(|noted| noted.is_expiry).collect::<Vec<_>>(),
            [true, false],
            "the later write supersedes the expiry"
        );
        assert_eq!(recent.expiries.len(), 2);
        let later = recent.resume(&ns("a"), &elsewhere(212_000)).map(keys);
        assert_eq!(later, Ok(vec!["lately".to_owned()]), "a key that was written again is not reported as expired");
    }

    #[test]
    fn the_log_stays_within_its_byte_limit() {
        let mut recent = Recent::new(ME, Hlc::ZERO, usize::MAX, 1_000);
        for n in 0..100 {
            recent.note(&ns("a"), change(&format!("key-{n}"), ME.0, n));
            assert!(recent.size().1 <= 1_000);
        }
        assert!(recent.size().0 > 1);
    }
}
