//! `match.query_value` and `match.cookie_value`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use percent_encoding::percent_decode;

use super::pattern::RulePattern;
use super::rules::RuleInput;

/// Where a request has names with values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueSource {
    Query,
    Cookies,
}

/// Parameters or cookies that must all be present, each with a matching value.
#[derive(Debug, Clone)]
pub(super) struct ValueConditions {
    source: ValueSource,
    patterns: Vec<(String, RulePattern)>,
}

impl ValueConditions {
    /// Invalid patterns are reported to `report` and left out.
    pub(super) fn new(source: ValueSource, texts: &BTreeMap<String, String>, report: &mut impl FnMut(String)) -> Self {
        let compile = |(name, text): (&String, &String)| Some((name.clone(), RulePattern::new(text).map_err(&mut *report).ok()?));
        Self { source, patterns: texts.iter().filter_map(compile).collect() }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.patterns.is_empty()
    }

    pub(super) fn matches(&self, input: &RuleInput<'_>) -> bool {
        self.patterns.iter().all(|(name, pattern)| self.has_value(input, name, |value| pattern.matches(value)))
    }

    /// Whether one of the names also has a value that does not match. Origins differ in which of several values they read.
    pub(super) fn is_contradicted(&self, input: &RuleInput<'_>) -> bool {
        self.patterns.iter().any(|(name, pattern)| self.has_value(input, name, |value| !pattern.matches(value)))
    }

    /// Whether these are known to match every request that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.patterns.iter().all(|(name, wide)| other.patterns.iter().any(|(named, narrow)| named == name && wide.covers(narrow)))
    }

    fn has_value(&self, input: &RuleInput<'_>, name: &str, is_wanted: impl Fn(&[u8]) -> bool) -> bool {
        let is_match = |pair: &[u8]| {
            let mut parts = pair.splitn(2, |byte| *byte == b'=').map(|part| self.decode(part));
            parts.next().is_some_and(|own| *own == *name.as_bytes()) && is_wanted(&parts.next().unwrap_or_default())
        };
        match self.source {
            ValueSource::Query => input.query.split('&').map(str::as_bytes).any(is_match),
            ValueSource::Cookies => input.headers.cookies().any(is_match),
        }
    }

    /// A name or value as applications read it.
    fn decode<'a>(&self, text: &'a [u8]) -> Cow<'a, [u8]> {
        match (self.source, text.trim_ascii()) {
            (ValueSource::Query, text) if text.contains(&b'+') => {
                let spaced: Vec<u8> = text.iter().map(|byte| if *byte == b'+' { b' ' } else { *byte }).collect();
                percent_decode(&spaced).collect()
            }
            (ValueSource::Cookies, [b'"', text @ .., b'"']) | (_, text) => percent_decode(text).into(),
        }
    }
}
