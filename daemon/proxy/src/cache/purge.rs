//! Purges as callers state them, and the marks that they turn into.

use xxhash_rust::xxh3::xxh3_64;

use super::purge_log::PurgeRecord;
use super::purge_marks::{MarkSubject, PurgeMark, ScopedMark};
use super::purge_pattern::PatternMark;
use super::purge_scope::PurgeScope;
use super::{Tag, UrlPattern};

/// A longer prefix is cut to this length. A lookup hashes the URL once for each purged length, so this bounds its cost.
const PREFIX_BYTES_MAX: usize = 4096;

/// The number of a purge. It grows with each purge that is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, serde::Serialize, serde::Deserialize)]
pub struct PurgeEpoch(pub u64);

/// What a purge matches.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PurgeWhat {
    /// Every entry of one URL, whatever else is in its key: host, path and query, as in `shop.example/cart?id=1`. A scheme is ignored.
    Url(String),
    /// All URLs with this prefix: `shop.example/media/`. A scheme is ignored.
    Prefix(String),
    /// All URLs of a host.
    Host(String),
    /// All responses with this tag.
    Tag(String),
    /// Everything.
    All(bool),
}

/// A purge.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Purge {
    /// What it matches.
    #[serde(flatten)]
    pub what: PurgeWhat,
    /// Marks responses as stale instead of removing them.
    #[serde(default)]
    pub soft: bool,
}

/// The hash of an origin's name. Two origins that share one purge each other's tags: too much, never too little.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, serde::Serialize, serde::Deserialize)]
pub struct OriginId(u32);

impl OriginId {
    /// The id of the origin with this name.
    #[must_use]
    pub fn of(name: &str) -> Self {
        Self(xxh3_64(name.as_bytes()) as u32)
    }

    /// Distinguishes its marks from those of other origins.
    pub(super) fn salt(self) -> u64 {
        xxh3_64(&self.0.to_le_bytes())
    }
}

/// Everything that one request purges. It has one epoch, and is sent between daemons as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PurgeBatch {
    /// The origins to which tags, the pattern and [`PurgeWhat::All`] are confined. Empty for all origins.
    pub origins: Vec<OriginId>,
    /// What it matches.
    pub targets: Vec<PurgeWhat>,
    /// A pattern that it matches as well.
    pub pattern: Option<UrlPattern>,
    /// Marks responses as stale instead of removing them.
    pub soft: bool,
}

impl From<Purge> for PurgeBatch {
    fn from(purge: Purge) -> Self {
        Self { targets: vec![purge.what], soft: purge.soft, ..Self::default() }
    }
}

/// A purge that was applied here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Purged {
    /// Its number.
    pub epoch: PurgeEpoch,
}

impl PurgeBatch {
    pub(super) fn records(&self, mark: PurgeMark) -> Vec<PurgeRecord> {
        let marks = self.targets.iter().flat_map(|what| self.marks(what, mark)).map(|(key, mark)| PurgeRecord::Mark(key, mark));
        let pattern = self.pattern.clone().map(|pattern| PatternMark { pattern, origins: self.origins.clone(), mark });
        marks.chain(pattern.map(|pattern| PurgeRecord::Pattern(pattern.into()))).collect()
    }

    fn marks(&self, what: &PurgeWhat, mark: PurgeMark) -> Vec<(u64, ScopedMark)> {
        let one = |subject, scopes| vec![ScopedMark::keyed(subject, scopes, mark)];
        match what {
            PurgeWhat::All(false) => Vec::new(),
            PurgeWhat::All(true) => origin_marks(&self.origins, mark),
            PurgeWhat::Url(url) => {
                let url = normal(url);
                one(MarkSubject::Url(xxh3_64(&url)), PurgeScope::of_host(host_of(&url)))
            }
            PurgeWhat::Host(host) => {
                let host = host.to_ascii_lowercase().into_bytes();
                one(MarkSubject::Host(xxh3_64(&host)), PurgeScope::of_host(&host))
            }
            PurgeWhat::Prefix(prefix) => {
                let mut prefix = normal(prefix);
                prefix.truncate(PREFIX_BYTES_MAX);
                let subject = if prefix.is_empty() { MarkSubject::All } else { MarkSubject::Prefix(xxh3_64(&prefix), prefix.len() as u32) };
                // Without a slash it may match many hosts.
                one(subject, if prefix.contains(&b'/') { PurgeScope::of_host(host_of(&prefix)) } else { PurgeScope::EVERYTHING.alone() })
            }
            PurgeWhat::Tag(tag) if self.origins.is_empty() => one(MarkSubject::Tag(Tag::new(tag).hash()), PurgeScope::TAGGED.alone()),
            PurgeWhat::Tag(tag) => {
                let hash = Tag::new(tag).hash();
                let of_origin = |origin: &OriginId| {
                    ScopedMark::keyed(MarkSubject::Tag(hash ^ origin.salt()), PurgeScope::of_origin_tags(*origin).alone(), mark)
                };
                self.origins.iter().map(of_origin).collect()
            }
        }
    }
}

/// The marks that purge these origins entirely, or everything if there are none.
pub(super) fn origin_marks(origins: &[OriginId], mark: PurgeMark) -> Vec<(u64, ScopedMark)> {
    if origins.is_empty() {
        return vec![ScopedMark::keyed(MarkSubject::All, PurgeScope::EVERYTHING.alone(), mark)];
    }
    origins.iter().map(|origin| ScopedMark::keyed(MarkSubject::Host(origin.salt()), PurgeScope::of_origin(*origin).alone(), mark)).collect()
}

/// The host of a URL without a scheme.
pub(super) fn host_of(url: &[u8]) -> &[u8] {
    url.split(|byte| *byte == b'/').next().unwrap_or_default()
}

/// Host, path and query as cache keys have them: without a scheme, and the host in lower case.
fn normal(url: &str) -> Vec<u8> {
    let url = url.split_once("://").filter(|(scheme, _)| !scheme.contains('/')).map_or(url, |(_, rest)| rest);
    let (host, path) = url.split_at(url.find('/').unwrap_or(url.len()));
    (host.to_ascii_lowercase() + path).into_bytes()
}
