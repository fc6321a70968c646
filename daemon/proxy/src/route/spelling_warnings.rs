//! Finds the rules that lose some of their paths to the guards in [`super::spellings`].

use std::collections::BTreeMap;

use super::pattern::{AnyOf, fold_case};
use super::pattern_examples::example_paths;
use super::rule_warnings::RuleWarning;
use super::rules::RuleList;
use super::site_rules::{OwnRedirect, SiteRules};
use super::spellings::{toggle_slash, without_parameters};
use super::target::TargetPath;

/// One warning for each such rule, by its index. It tries example paths, and so may miss a rule.
pub(super) fn spelling_warnings(rules: &SiteRules) -> BTreeMap<usize, RuleWarning> {
    let mut warnings = BTreeMap::new();
    let Some(folded) = &rules.folded else { return warnings };
    let mut check = |rule: usize, path: &[u8]| {
        if let Some(other) = overriding_rule(rules, folded, rule, path) {
            warnings.entry(rule).or_insert_with(|| RuleWarning::Overridden(other, String::from_utf8_lossy(path).into_owned()));
        }
    };
    for (index, conditions) in rules.conditions.as_slice().iter().enumerate() {
        for path in conditions.paths.iter().flat_map(AnyOf::iter).flat_map(example_paths) {
            check(index, &path);
            // A later rule for all other paths is expected to lose the spellings of a protected one. An earlier rule is not.
            let mut other_spelling = path.into();
            toggle_slash(&mut other_spelling);
            if rules.rules[index].restricts
                && let Some(earlier) =
                    rules.conditions.first_for_path(&other_spelling, |earlier| earlier < index && forwards(rules, earlier))
            {
                check(earlier, &other_spelling);
            }
        }
    }
    warnings
}

/// Whether a rule's requests may reach the origin. The guards leave the others alone.
fn forwards(rules: &SiteRules, index: usize) -> bool {
    let rule = &rules.rules[index];
    let may_skip_redirect = rule.redirect == OwnRedirect::WithSettings && rule.route.may_redirect_to_itself();
    rule.route.respond.is_none() && (rule.redirect == OwnRedirect::None || may_skip_redirect)
}

/// The rule that protects another spelling of a decoded path of `rule`.
fn overriding_rule(rules: &SiteRules, folded: &RuleList, rule: usize, path: &[u8]) -> Option<usize> {
    let conditions = rules.conditions.as_slice();
    let competes = |other: usize| {
        let always_applies = conditions[other].is_by_path() && rules.rules[other].redirect != OwnRedirect::Alone;
        other == rule || always_applies || rules.rules[other].restricts && conditions[other].shares_method_and_scheme(&conditions[rule])
    };
    if path.len() <= 1 || !forwards(rules, rule) || rules.conditions.first_for_path(path, competes) != Some(rule) {
        return None;
    }
    let overrides = |other: &usize| rules.overrides(*other, Some(rule), path, || conditions[*other].has_path(path));
    let mut spelling = fold_case(path);
    if let Some(other) = folded.first_for_path(&spelling, competes).filter(overrides) {
        return Some(other);
    }
    toggle_slash(&mut spelling);
    if let Some(other) = folded.first_for_path(&spelling, competes).filter(overrides)
        && (path.ends_with(b"/") || rules.covers_without_slash(folded, other, Some(rule), &spelling))
    {
        return Some(other);
    }
    let path = str::from_utf8(path).ok()?;
    let reading = without_parameters(path).or_else(|| Some(TargetPath::parse(path).ok()?.lenient?.path))?;
    rules.conditions.first_for_path(reading.as_bytes(), competes).filter(|other| rules.needs_more(Some(*other), Some(rule)))
}
