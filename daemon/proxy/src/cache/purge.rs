//! Purges, in the order of their numbers. An object is purged when a purge that concerns it is newer than the object's request.
//!
//! Every kind of purge has a table of what was purged and when last. Each object remembers up to which number it was checked, so that a hit costs one comparison,
//! and one look into each table after a purge, however many there were.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

use isochrone_ident::WallMicros;
use xxhash_rust::xxh3::xxh3_64;

use super::purge_marks::{MARK_BYTES, PurgeMark, PurgeMarks};
use super::purge_pattern::PageMatcher;
use super::{PackedObject, PagePattern, Tag};

/// How many purges have been applied: grows with each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize)]
pub struct PurgeEpoch(pub u64);

/// What a purge concerns.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PurgeWhat {
    /// One page with all its variants, by http and https: host, path and query, as in `shop.example/cart?id=1`. A scheme before it is left out.
    Url(String),
    /// All pages whose host and path begin so: `shop.example/media/`. A scheme before it is left out.
    Prefix(String),
    /// All pages of a host.
    Host(String),
    /// All answers with that tag.
    Tag(String),
    /// Everything.
    All(bool),
}

/// A purge.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Purge {
    /// What it concerns.
    #[serde(flatten)]
    pub what: PurgeWhat,
    /// Marks as stale in place of removing.
    #[serde(default)]
    pub soft: bool,
}

/// Stands for an origin's name. Two origins that share one purge each other's tags: too much, never too little.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct OriginId(u32);

impl OriginId {
    /// Of the origin with that name.
    #[must_use]
    pub fn of(name: &str) -> Self {
        Self(hash_of(name) as u32)
    }

    /// What its marks are told from those of other origins by.
    fn salt(self) -> u64 {
        xxh3_64(&self.0.to_le_bytes())
    }
}

/// All that one request purges: it has one number, and travels between daemons as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PurgeBatch {
    /// The origins to which tags, the pattern and [`PurgeWhat::All`] are confined; none: they are for all.
    pub origins: Vec<OriginId>,
    /// What it concerns.
    pub targets: Vec<PurgeWhat>,
    /// What else it concerns.
    pub pattern: Option<PagePattern>,
    /// Marks as stale in place of removing.
    pub soft: bool,
}

impl From<Purge> for PurgeBatch {
    fn from(purge: Purge) -> Self {
        Self { targets: vec![purge.what], soft: purge.soft, ..Self::default() }
    }
}

impl PurgeBatch {
    /// What has to be marked for one of its targets.
    fn marked(&self, what: &PurgeWhat) -> Vec<MarkSubject> {
        let salts = self.origins.iter().map(|origin| origin.salt());
        match MarkSubject::by(what) {
            _ if *what == PurgeWhat::All(false) => Vec::new(),
            MarkSubject::All if !self.origins.is_empty() => salts.map(MarkSubject::Host).collect(),
            MarkSubject::Tag(hash) if !self.origins.is_empty() => salts.map(|salt| MarkSubject::Tag(hash ^ salt)).collect(),
            marked => vec![marked],
        }
    }
}

/// What purges look at of an answer.
pub(super) struct PurgeableAnswer<'a> {
    /// Host, path and query.
    pub(super) page: &'a [u8],
    pub(super) origin: OriginId,
    pub(super) tags: &'a [Tag],
    /// The answer, where it is stored.
    pub(super) object: Option<&'a PackedObject>,
    /// Purges up to this one need not be found.
    pub(super) checked: PurgeEpoch,
}

/// A purge by a pattern.
#[derive(Debug)]
struct PatternMark {
    matcher: PageMatcher,
    origins: Vec<OriginId>,
    mark: PurgeMark,
    /// A purge of its whole origins, which takes its place on the disk and when there are too many.
    widened: Vec<PurgeRecord>,
}

/// A purge that was applied here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Purged {
    /// Its number.
    pub epoch: PurgeEpoch,
}

/// What the purges say of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PurgeVerdict {
    /// None concerns it.
    Kept,
    /// It is stale since then.
    Stale(WallMicros),
    /// It is gone.
    Purged,
}

/// Prefixes of so many lengths are told apart; each costs a look after a purge.
const LENGTHS_MAX: usize = 1024;
/// So many patterns are kept. The oldest then becomes a purge of all that nobody has looked at since.
const PATTERNS_MAX: usize = 64;
/// Tables of marks.
const TABLES: u64 = 4;

/// All purges that were applied.
#[derive(Debug)]
pub(super) struct PurgeLog {
    epoch: AtomicU64,
    tables: RwLock<PurgeTables>,
    /// The room that purges have taken in the tables since all answers were checked.
    unswept_bytes: AtomicU64,
    bytes_max: u64,
}

#[derive(Debug)]
struct PurgeTables {
    urls: PurgeMarks,
    hosts: PurgeMarks,
    tags: PurgeMarks,
    prefixes: PurgeMarks,
    /// The lengths of all prefixes that have marks, each with its last purge.
    lengths: BTreeMap<usize, PurgeEpoch>,
    /// The oldest first.
    patterns: VecDeque<PatternMark>,
}

/// What one mark is about, by its hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) enum MarkSubject {
    Url(u64),
    /// Or a whole origin.
    Host(u64),
    Tag(u64),
    /// With the length of the prefix.
    Prefix(u64, u32),
    /// Everything that has tags.
    Tagged,
    /// Everything.
    All,
}

/// A purge in the form in which it is kept.
pub(super) type PurgeRecord = (MarkSubject, PurgeMark);

impl PurgeLog {
    /// Without any purge yet; its tables take at most so many bytes.
    pub(super) fn new(bytes_max: u64) -> Self {
        let marks = || PurgeMarks::new(usize::try_from(bytes_max / TABLES / MARK_BYTES).unwrap_or(usize::MAX));
        let tables = PurgeTables {
            urls: marks(),
            hosts: marks(),
            tags: marks(),
            prefixes: marks(),
            lengths: BTreeMap::new(),
            patterns: VecDeque::new(),
        };
        Self { epoch: AtomicU64::default(), tables: RwLock::new(tables), unswept_bytes: AtomicU64::default(), bytes_max }
    }

    /// The purges that are in force.
    pub(super) fn epoch(&self) -> PurgeEpoch {
        PurgeEpoch(self.epoch.load(Ordering::Acquire))
    }

    pub(super) const fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// Applies a purge under the next number, or under `number` if that is higher.
    pub(super) fn apply(&self, batch: &PurgeBatch, number: PurgeEpoch, now: WallMicros) -> (PurgeEpoch, Vec<PurgeRecord>) {
        let matcher = batch.pattern.as_ref().map(PagePattern::compile);
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        let epoch = PurgeEpoch(number.0.max(self.epoch().0 + 1));
        let mark = PurgeMark::new(epoch, batch.soft, now);
        let records_of = |what| batch.marked(what).into_iter().map(|marked| (marked, mark));
        let mut records: Vec<_> = batch.targets.iter().flat_map(records_of).collect();
        tables.mark_each(&records);
        if let Some(matcher) = matcher {
            let widened: Vec<_> = records_of(&PurgeWhat::All(true)).collect();
            records.extend(&widened);
            match matcher {
                Ok(matcher) => tables.add_pattern(PatternMark { matcher, origins: batch.origins.clone(), mark, widened }),
                // A daemon of another version could compile it.
                Err(_) => tables.mark_each(&widened),
            }
        }
        let pattern_bytes = batch.pattern.as_ref().map_or(0, |_| self.bytes_max / TABLES / PATTERNS_MAX as u64);
        self.unswept_bytes.fetch_add(records.len() as u64 * MARK_BYTES + pattern_bytes, Ordering::Relaxed);
        self.epoch.store(epoch.0, Ordering::Release);
        (epoch, records)
    }

    /// Whether purges that answers were not checked against may fill a quarter of a table. From half of it on, they can be folded.
    pub(super) fn wants_sweep(&self) -> bool {
        self.unswept_bytes.load(Ordering::Relaxed) > self.bytes_max / TABLES / 4
    }

    /// All answers are about to be checked.
    pub(super) fn begin_sweep(&self) {
        self.unswept_bytes.store(0, Ordering::Relaxed);
    }

    /// Whether a purge of any kind has come for an answer since it was checked.
    pub(super) fn concerns(&self, answer: &PurgeableAnswer<'_>) -> bool {
        self.tables.read().unwrap_or_else(PoisonError::into_inner).latest(answer).latest() > answer.checked
    }

    /// All that is known, as records that [`PurgeLog::restore`] takes.
    pub(super) fn records(&self) -> Vec<PurgeRecord> {
        self.tables.read().unwrap_or_else(PoisonError::into_inner).records()
    }

    /// Applies what another log knew, under the numbers that it had.
    pub(super) fn restore(&self, records: &[PurgeRecord]) {
        let mut tables = self.tables.write().unwrap_or_else(PoisonError::into_inner);
        for (marked, mark) in records {
            tables.mark((*marked, *mark));
            self.epoch.fetch_max(mark.latest().0, Ordering::Release);
        }
    }

    /// What the purges that came after [`PackedObject::checked`] say of an object, and up to which one that holds.
    pub(super) fn judge(&self, object: &PackedObject) -> (PurgeVerdict, PurgeEpoch) {
        let tables = self.tables.read().unwrap_or_else(PoisonError::into_inner);
        let (page, checked) = (object.page_name().split(|byte| *byte == b'\n').next().unwrap_or_default(), object.checked());
        let mark = tables.latest(&PurgeableAnswer { page, origin: object.origin, tags: object.tags(), object: Some(object), checked });
        let verdict = if mark.hard > checked {
            PurgeVerdict::Purged
        } else if mark.soft > checked {
            PurgeVerdict::Stale(mark.softened)
        } else {
            PurgeVerdict::Kept
        };
        (verdict, self.epoch())
    }

    /// Whether no purge concerns an object. It remembers that.
    pub(super) fn pass(&self, object: &PackedObject) -> bool {
        let (verdict, epoch) = self.judge(object);
        let is_kept = verdict == PurgeVerdict::Kept;
        if is_kept {
            object.pass(epoch);
        }
        is_kept
    }
}

impl MarkSubject {
    fn by(what: &PurgeWhat) -> Self {
        match what {
            PurgeWhat::All(_) => Self::All,
            PurgeWhat::Url(url) => Self::Url(hash_of(&normal(url))),
            PurgeWhat::Host(host) => Self::Host(hash_of(&host.to_ascii_lowercase())),
            PurgeWhat::Tag(tag) => Self::Tag(Tag::new(tag).hash()),
            PurgeWhat::Prefix(prefix) => {
                let prefix = normal(prefix);
                // No page has so long a name, and then the mark is never found.
                Self::Prefix(hash_of(&prefix), u32::try_from(prefix.len()).unwrap_or(u32::MAX))
            }
        }
    }
}

impl PurgeTables {
    fn mark_each(&mut self, records: &[PurgeRecord]) {
        records.iter().for_each(|record| self.mark(*record));
    }

    fn add_pattern(&mut self, pattern: PatternMark) {
        self.patterns.push_back(pattern);
        if self.patterns.len() > PATTERNS_MAX
            && let Some(oldest) = self.patterns.pop_front()
        {
            self.mark_each(&oldest.widened);
        }
    }

    fn mark(&mut self, (marked, mark): PurgeRecord) {
        match marked {
            MarkSubject::All => self.urls.mark_all(mark),
            MarkSubject::Tagged => self.tags.mark_all(mark),
            MarkSubject::Url(hash) => self.urls.mark(hash, mark),
            MarkSubject::Host(hash) => self.hosts.mark(hash, mark),
            MarkSubject::Tag(hash) => self.tags.mark(hash, mark),
            MarkSubject::Prefix(hash, length) => {
                let last = self.lengths.entry(length as usize).or_default();
                *last = mark.latest().max(*last);
                self.prefixes.mark(hash, mark);
                if self.lengths.len() > LENGTHS_MAX {
                    self.prefixes.fold(PurgeEpoch(u64::MAX));
                    self.lengths.clear();
                }
            }
        }
    }

    fn records(&self) -> Vec<PurgeRecord> {
        let mut records = Vec::new();
        let (urls, all) = self.urls.all();
        records.extend(urls.map(|(hash, mark)| (MarkSubject::Url(hash), mark)));
        let (hosts, some_host) = self.hosts.all();
        records.extend(hosts.map(|(hash, mark)| (MarkSubject::Host(hash), mark)));
        let (tags, some_tag) = self.tags.all();
        records.extend(tags.map(|(hash, mark)| (MarkSubject::Tag(hash), mark)));
        // Lengths are not kept with their marks: each is noted once, under a hash that no prefix has.
        let lengths: Vec<_> = self.lengths.iter().filter_map(|(length, last)| Some((u32::try_from(*length).ok()?, *last))).collect();
        let (prefixes, some_prefix) = self.prefixes.all();
        records.extend(prefixes.map(|(hash, mark)| (MarkSubject::Prefix(hash, lengths.first().map_or(0, |first| first.0)), mark)));
        records.extend(
            lengths.iter().map(|(length, last)| (MarkSubject::Prefix(0, *length), PurgeMark { hard: *last, ..PurgeMark::default() })),
        );
        records.extend(self.patterns.iter().flat_map(|pattern| &pattern.widened));
        records.extend([
            (MarkSubject::All, all),
            (MarkSubject::All, some_host),
            (MarkSubject::All, some_prefix),
            (MarkSubject::Tagged, some_tag),
        ]);
        records
    }

    /// The latest purges that concern an answer.
    fn latest(&self, answer: &PurgeableAnswer<'_>) -> PurgeMark {
        let (page, salt) = (answer.page, answer.origin.salt());
        let host = page.split(|byte| *byte == b'/').next().unwrap_or_default();
        let mut latest = self.urls.latest(xxh3_64(page));
        latest.join(self.hosts.latest(xxh3_64(host)));
        latest.join(self.hosts.latest(salt));
        for tag in answer.tags {
            latest.join(self.tags.latest(tag.hash()));
            latest.join(self.tags.latest(tag.hash() ^ salt));
        }
        latest.join(self.prefixes.latest(xxh3_64(b"")));
        for (length, _) in self.lengths.range(..=page.len()).filter(|(_, last)| **last > answer.checked) {
            latest.join(self.prefixes.latest(xxh3_64(&page[..*length])));
        }
        for pattern in self.patterns.iter().rev().take_while(|pattern| pattern.mark.latest() > answer.checked) {
            let content_type = answer.object.map(|object| object.field("content-type").unwrap_or_default());
            let is_in_scope = pattern.origins.is_empty() || pattern.origins.contains(&answer.origin);
            if is_in_scope && pattern.matcher.matches(host, &page[host.len()..], content_type) {
                latest.join(pattern.mark);
            }
        }
        latest
    }
}

fn hash_of(text: &str) -> u64 {
    xxh3_64(text.as_bytes())
}

/// Host, path and query, as pages are named: without a scheme, the host in lower case.
fn normal(url: &str) -> String {
    let url = url.split_once("://").filter(|(scheme, _)| !scheme.contains('/')).map_or(url, |(_, rest)| rest);
    let (host, path) = url.split_at(url.find('/').unwrap_or(url.len()));
    host.to_ascii_lowercase() + path
}
