//! The values of `{1}` to `{9}`: the groups of a rule's regular expressions.

use std::sync::Arc;

use regex::bytes::Regex;

use super::pattern::{AnyOf, RulePattern};
use super::target::{TargetPath, decode_path};

/// The regular expressions in a rule's `match.path` that have groups.
#[derive(Debug, Default)]
pub(super) struct PathGroups(Vec<Arc<Regex>>);

impl PathGroups {
    pub(super) fn of(paths: Option<&AnyOf>) -> Self {
        let with_groups = |pattern: &RulePattern| match pattern {
            RulePattern::Regex { regex, .. } if regex.captures_len() > 1 => Some(regex.clone()),
            _ => None,
        };
        Self(paths.into_iter().flat_map(AnyOf::iter).filter_map(with_groups).collect())
    }

    /// The most groups that one expression has.
    pub(super) fn count(&self) -> usize {
        self.0.iter().map(|regex| regex.captures_len() - 1).max().unwrap_or_default()
    }

    pub(super) fn expressions(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|regex| regex.as_str())
    }

    /// The groups of the first expression that matches `path`, which is in normal form. They are cut from `spelled`, the same path with
    /// other percent-escapes. Those are kept, so an encoded `?` or line break stays harmless.
    pub(super) fn capture(&self, path: &str, spelled: &str) -> Vec<String> {
        if self.0.is_empty() {
            return Vec::new();
        }
        // The rule may have been chosen for the path without its doubled or encoded slashes.
        let lenient = || {
            let path = TargetPath::parse(path).ok()?.lenient?.path;
            self.first_match(&path, &path)
        };
        self.first_match(path, spelled).or_else(lenient).unwrap_or_default()
    }

    fn first_match(&self, path: &str, spelled: &str) -> Option<Vec<String>> {
        let decoded = decode_path(path);
        let groups = |regex: &Regex, text: &[u8], source: &str, offset: &dyn Fn(usize) -> usize| {
            let found = regex.captures(text)?;
            let spans = found.iter().skip(1).map(|group| group.map_or(0..0, |group| offset(group.start())..offset(group.end())));
            Some(spans.map(|span| source.get(span).unwrap_or_default().to_owned()).collect())
        };
        self.0.iter().find_map(|regex| {
            groups(regex, &decoded, spelled, &|at| encoded_offset(spelled, at)).or_else(|| groups(regex, path.as_bytes(), path, &|at| at))
        })
    }
}

/// The offset in `path` that corresponds to one in its [decoded form](decode_path). It never splits an escape.
fn encoded_offset(path: &str, decoded_offset: usize) -> usize {
    let mut encoded = 0;
    let mut decoded = 0;
    while decoded < decoded_offset {
        let escape = path.get(encoded..encoded + 3).filter(|text| text.starts_with('%'));
        encoded += escape.map_or(1, str::len);
        decoded += escape.map_or(1, |escape| decode_path(escape).len());
    }
    encoded
}
