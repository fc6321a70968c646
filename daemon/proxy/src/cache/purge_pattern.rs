//! Purges by regular expressions that stand for no tag, host or prefix. Each is tried on an answer once, when that is asked for next.

use regex::bytes::{Regex, RegexBuilder};

/// The most memory of one compiled expression.
const COMPILED_BYTES_MAX: usize = 64 << 10;

/// Answers in which each of three regular expressions is found. An empty one is found everywhere.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PagePattern {
    /// In the host.
    pub host: String,
    /// In path and query.
    pub path: String,
    /// In `Content-Type`.
    pub content_type: String,
}

/// The same, compiled.
#[derive(Debug)]
pub(crate) struct PageMatcher {
    pub(crate) host: Regex,
    path: Regex,
    content_type: Regex,
}

impl PagePattern {
    /// # Errors
    /// Why one of them is no regular expression, or too large.
    pub(crate) fn compile(&self) -> Result<PageMatcher, regex::Error> {
        let compile =
            |text| RegexBuilder::new(text).unicode(false).size_limit(COMPILED_BYTES_MAX).dfa_size_limit(COMPILED_BYTES_MAX).build();
        Ok(PageMatcher { host: compile(&self.host)?, path: compile(&self.path)?, content_type: compile(&self.content_type)? })
    }
}

impl PageMatcher {
    /// A type that is not known yet may be any.
    pub(super) fn matches(&self, host: &[u8], path: &[u8], content_type: Option<&[u8]>) -> bool {
        self.host.is_match(host) && self.path.is_match(path) && content_type.is_none_or(|kind| self.content_type.is_match(kind))
    }
}
