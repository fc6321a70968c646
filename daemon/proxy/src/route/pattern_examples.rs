//! Example paths for patterns, with which `config check` finds and shows a conflict between rules.

use regex_syntax::hir::{Class, Hir, HirKind};

use super::pattern::RulePattern;

/// The most example texts for one regular expression.
const EXAMPLES_MAX: usize = 8;

/// Some short paths that a pattern matches.
pub(super) fn example_paths(pattern: &RulePattern) -> Vec<Vec<u8>> {
    let mut paths = examples(pattern);
    for path in &mut paths {
        if !path.starts_with(b"/") {
            path.splice(..0, *b"/x");
        }
    }
    paths.retain(|path| pattern.matches(path));
    paths
}

/// A path that both patterns match. It may miss one.
pub(super) fn common_path(one: &RulePattern, other: &RulePattern) -> Option<Vec<u8>> {
    fn start(pattern: &RulePattern) -> &[u8] {
        match pattern {
            RulePattern::Exact(start) | RulePattern::Prefix(start) | RulePattern::Regex { start, .. } => start,
            RulePattern::Any | RulePattern::Suffix(_) => b"",
        }
    }
    if !start(one).starts_with(start(other)) && !start(other).starts_with(start(one)) {
        return None;
    }
    let seconds = examples(other);
    for first in examples(one) {
        for second in &seconds {
            for mut path in [first.clone(), second.clone(), [&first[..], second].join(&b'x'), [second, &first[..]].join(&b'x')] {
                if !path.starts_with(b"/") {
                    path.insert(0, b'/');
                }
                if one.matches(&path) && other.matches(&path) {
                    return Some(path);
                }
            }
        }
    }
    None
}

/// Some short texts that a pattern matches.
fn examples(pattern: &RulePattern) -> Vec<Vec<u8>> {
    let RulePattern::Regex { regex, .. } = pattern else { return vec![pattern.literal().unwrap_or_default().to_vec()] };
    regex_syntax::ParserBuilder::new()
        .utf8(false)
        .build()
        .parse(regex.as_str())
        .map(|expression| examples_of(&expression))
        .unwrap_or_default()
}

fn examples_of(expression: &Hir) -> Vec<Vec<u8>> {
    match expression.kind() {
        HirKind::Empty | HirKind::Look(_) => vec![Vec::new()],
        HirKind::Literal(literal) => vec![literal.0.to_vec()],
        HirKind::Class(class) => {
            let is_member = |byte: &u8| match class {
                Class::Bytes(class) => class.iter().any(|range| (range.start()..=range.end()).contains(byte)),
                Class::Unicode(class) => class.iter().any(|range| (range.start()..=range.end()).contains(&char::from(*byte))),
            };
            vec![(b'a'..=b'z').chain(b'!'..=b'~').find(is_member).into_iter().collect()]
        }
        HirKind::Repetition(repetition) => examples_of(&repetition.sub).iter().map(|text| text.repeat(repetition.min as usize)).collect(),
        HirKind::Capture(capture) => examples_of(&capture.sub),
        HirKind::Alternation(choices) => choices.iter().flat_map(examples_of).take(EXAMPLES_MAX).collect(),
        HirKind::Concat(parts) => parts.iter().map(examples_of).fold(vec![Vec::new()], |starts, ends| {
            starts.iter().flat_map(|start| ends.iter().map(move |end| [&start[..], end].concat())).take(EXAMPLES_MAX).collect()
        }),
    }
}
