//! Purges by regular expressions that do not reduce to a tag, host or prefix. Each is tried on a response once, at its next lookup or sweep.

use std::collections::{BTreeMap, VecDeque};

use regex::bytes::{Regex, RegexBuilder};

use super::purge_marks::PurgeMark;
use super::{OriginId, PurgeEpoch};

/// The most memory of one compiled expression.
const COMPILED_BYTES_MAX: usize = 64 << 10;
/// What a compiled pattern is counted as. The regex crate does not report its memory.
pub(super) const PATTERN_BYTES: u64 = 32 << 10;

/// Matches the responses in which each of three regular expressions is found. An empty one is found everywhere.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct UrlPattern {
    /// In the host.
    pub host: String,
    /// In path and query.
    pub path: String,
    /// In `Content-Type`.
    pub content_type: String,
}

/// A compiled [`UrlPattern`].
#[derive(Debug)]
pub(crate) struct UrlMatcher {
    pub(crate) host: Regex,
    path: Regex,
    content_type: Regex,
}

impl UrlPattern {
    /// # Errors
    /// An expression is invalid or too large.
    pub(crate) fn compile(&self) -> Result<UrlMatcher, regex::Error> {
        let compile =
            |text| RegexBuilder::new(text).unicode(false).size_limit(COMPILED_BYTES_MAX).dfa_size_limit(COMPILED_BYTES_MAX).build();
        Ok(UrlMatcher { host: compile(&self.host)?, path: compile(&self.path)?, content_type: compile(&self.content_type)? })
    }
}

impl UrlMatcher {
    /// A content type that is not known yet matches.
    pub(super) fn matches(&self, host: &[u8], path: &[u8], content_type: Option<&[u8]>) -> bool {
        self.host.is_match(host) && self.path.is_match(path) && content_type.is_none_or(|kind| self.content_type.is_match(kind))
    }
}

/// A purge by a pattern.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct PatternMark {
    pub(super) pattern: UrlPattern,
    /// Empty for all origins.
    pub(super) origins: Vec<OriginId>,
    pub(super) mark: PurgeMark,
}

/// The patterns that were purged, oldest first. The caller replaces a pattern that is removed by a purge of its whole origins.
#[derive(Debug, Default)]
pub(super) struct PurgePatterns(VecDeque<(PatternMark, UrlMatcher)>);

impl PurgePatterns {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// The patterns that were purged after `checked`, newest first.
    pub(super) fn after(&self, checked: PurgeEpoch) -> impl DoubleEndedIterator<Item = &(PatternMark, UrlMatcher)> {
        self.0.range(self.0.partition_point(|(pattern, _)| pattern.mark.latest() <= checked)..).rev()
    }

    /// Adds a pattern, unless it is known already: a snapshot on disk may overlap the records that follow it.
    pub(super) fn push(&mut self, pattern: PatternMark, matcher: UrlMatcher) {
        if self.0.back().is_none_or(|(last, _)| last.mark.latest() < pattern.mark.latest()) {
            self.0.push_back((pattern, matcher));
        }
    }

    /// Removes the oldest pattern of the origins that have the most.
    pub(super) fn pop_busiest(&mut self) -> Option<PatternMark> {
        let mut counts = BTreeMap::<&[OriginId], (usize, usize)>::new();
        for (at, (pattern, _)) in self.0.iter().enumerate() {
            counts.entry(&pattern.origins).or_insert((0, at)).0 += 1;
        }
        let (_, oldest) = counts.into_values().max()?;
        self.0.remove(oldest).map(|(pattern, _)| pattern)
    }

    /// Removes the oldest pattern if everything stored was checked against it.
    pub(super) fn pop_swept(&mut self, swept: PurgeEpoch) -> Option<PatternMark> {
        self.0.front().filter(|(pattern, _)| pattern.mark.latest() <= swept)?;
        self.0.pop_front().map(|(pattern, _)| pattern)
    }
}
