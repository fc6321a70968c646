//! Finds rules that do not do what they say: those that never match, and protected paths that stay open.

use std::sync::Arc;

use isochrone_config::Site;

use super::captures::PathGroups;
use super::compiled::{CompiledRoute, Protection};
use super::pattern::{AnyOf, RulePattern};
use super::pattern_examples::common_path;
use super::site_rules::{OwnRedirect, SiteRules};
use super::spelling_warnings::spelling_warnings;
use super::template_warnings::template_warnings;

/// The most pairs of a protected and an earlier rule that are searched for a common path, in one site.
const PAIRS_MAX: usize = 100_000;

/// What is wrong with a rule.
#[derive(Debug, Clone)]
pub(super) enum RuleWarning {
    Text(String),
    /// That earlier rule matches all of its requests.
    Shadowed(usize),
    /// That earlier rule takes this path away from its protection.
    Opened(usize, String),
    /// That earlier rule keeps it from turning `access` off.
    StaysProtected(usize),
    /// That rule protects another spelling of this path, and so takes it away.
    Overridden(usize, String),
}

impl RuleWarning {
    pub(super) fn describe(&self, name_of: impl Fn(usize) -> String) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Shadowed(earlier) => format!("the rule never matches: {} comes first and matches all of its requests", name_of(*earlier)),
            Self::StaysProtected(earlier) => {
                format!("`access = \"off\"` has no effect: {} comes first and needs credentials", name_of(*earlier))
            }
            Self::Overridden(other, path) => format!(
                "the rule does not apply to paths such as {path:?}: some origins read them as paths that {} protects. To open one, \
                 give its exact path a rule with `access = \"off\"`",
                name_of(*other)
            ),
            Self::Opened(earlier, path) => format!(
                "the rule does not protect paths such as {path:?}: {} comes first and matches them. Move this rule before it, or set `access` there",
                name_of(*earlier)
            ),
        }
    }
}

/// A site's warnings, each with the index of its rule, or `None` for the site's own settings.
pub(super) fn site_warnings(site: &Site, rules: &SiteRules) -> Vec<(Option<usize>, RuleWarning)> {
    let is_keyed_by_default = |route: &Arc<CompiledRoute>| route.policy.is_cached && route.is_keyed_by_client_by_default;
    let own = template_warnings(&site.route, 0, rules.routes().any(is_keyed_by_default));
    let mut warnings: Vec<_> = own.into_iter().map(|text| (None, RuleWarning::Text(text))).collect();
    for (index, conditions) in rules.conditions.as_slice().iter().enumerate() {
        let groups = PathGroups::of(conditions.paths.as_ref()).count();
        let texts = template_warnings(&site.rules[index].route, groups, is_keyed_by_default(&rules.rules[index].route));
        warnings.extend(texts.into_iter().map(|text| (Some(index), RuleWarning::Text(text))));
    }
    warnings.extend(match_warnings(site, rules).into_iter().chain(spelling_warnings(rules)).map(|(index, warning)| (Some(index), warning)));
    warnings
}

fn match_warnings(site: &Site, rules: &SiteRules) -> Vec<(usize, RuleWarning)> {
    let mut warnings = Vec::new();
    let mut pairs_left = PAIRS_MAX;
    let is_final =
        |earlier: usize| rules.rules[earlier].redirect == OwnRedirect::None || !rules.rules[earlier].route.may_redirect_to_itself();
    for (index, conditions) in rules.conditions.as_slice().iter().enumerate() {
        let is_protected = rules.rules[index].restricts && rules.protection(Some(index)) != Protection::Open;
        for path in &site.rules[index].when.path {
            if let Some(slip) = slip_in(path) {
                let effect = if is_protected { "protect" } else { "match" };
                warnings.push((index, RuleWarning::Text(format!("the path {path:?} does not {effect} what it seems to: {slip}"))));
            }
        }
        let when = &site.rules[index].when;
        for (condition, names) in [("cookie", &when.cookie), ("query", &when.query)] {
            if names.iter().any(|name| name.contains('=')) {
                let text =
                    format!("`match.{condition}` matches names, and never a text with `=`. Use `match.{condition}_value` for values");
                warnings.push((index, RuleWarning::Text(text)));
            }
        }
        let own = &site.rules[index].route;
        if own.access.is_some() && !own.needs_credentials() && rules.rules[index].route.access.is_some() {
            warnings.extend(rules.rules[index].parent.map(|parent| (index, RuleWarning::StaysProtected(parent))));
        }
        let mut warning = conditions
            .impossible()
            .map(RuleWarning::Text)
            .or_else(|| rules.conditions.shadowing(index, is_final).map(RuleWarning::Shadowed));
        if warning.is_none() && is_protected {
            let searched = index.min(pairs_left);
            pairs_left -= searched;
            warning = (0..searched).find_map(|earlier| Some(RuleWarning::Opened(earlier, opened_path(rules, earlier, index)?)));
        }
        warnings.extend(warning.map(|warning| (index, warning)));
    }
    warnings
}

/// A typing mistake that leaves a path pattern valid.
fn slip_in(path: &str) -> Option<&'static str> {
    let is_invisible = |c: char| c.is_whitespace() || matches!(c, '\u{200b}' | '\u{feff}');
    let expression = path.strip_prefix("re:");
    let text = expression.unwrap_or(path);
    if text.starts_with(is_invisible) || text.trim_end_matches(['*', '/', '$']).ends_with(is_invisible) {
        return Some("it has a space at its start or end. Remove it, or write it as %20");
    }
    if let Some(expression) = expression {
        let lacks_slash = expression.strip_prefix('^').is_some_and(|rest| rest.starts_with(char::is_alphanumeric));
        return lacks_slash.then_some("every path starts with a slash");
    }
    let has = |parts: &[&str]| parts.iter().any(|part| text.contains(part));
    if has(&[" /", "|/"]) || has(&[",/"]) && !has(&["{"]) {
        Some("write several paths as a list, such as [\"/a/*\", \"/b/*\"]")
    } else if text.split_once('?').is_some_and(|(_, query)| query.contains('=')) || has(&["#"]) {
        Some("paths are matched without the query and the fragment. Use `match.query` for parameters")
    } else if text.starts_with('/') && has(&["//", "/./", "/../"]) {
        Some("paths are matched without doubled slashes and dot segments")
    } else if text.ends_with('$') || has(&["(.*)", "/.+"]) || has(&["("]) && has(&["|"]) {
        Some("it is read as a glob. Put `re:` before a regular expression")
    } else {
        None
    }
}

/// A path of the rule `protected` that the rule `earlier` takes, and serves with less protection, although nothing says that it should.
fn opened_path(rules: &SiteRules, earlier: usize, protected: usize) -> Option<String> {
    let rule = &rules.rules[earlier];
    let first = &rules.conditions.as_slice()[earlier];
    let second = &rules.conditions.as_slice()[protected];
    let protection = rules.protection(Some(protected));
    let is_harmless =
        rule.route.protection() == protection || rule.route.respond.is_some() || rule.redirect != OwnRedirect::None && !rule.restricts;
    // Rules that allow some requests, followed by one that refuses the rest.
    let is_allow_list = protection == Protection::Closed && (second.covers(first) || !first.is_by_path() && first.paths.is_some());
    if is_harmless || is_allow_list || !first.shares_method_and_scheme(second) {
        return None;
    }
    let everything = RulePattern::Prefix((*b"/").into());
    let patterns = |paths: &Option<AnyOf>| paths.as_ref().map_or_else(|| vec![everything.clone()], |paths| paths.iter().cloned().collect());
    for own in patterns(&second.paths) {
        for other in patterns(&first.paths) {
            // With `access`, the earlier rule is a deliberate exception, unless it leaves nothing of this pattern.
            let is_exception = rule.sets_access && !(first.is_by_path() && other.covers(&own));
            if !is_exception && let Some(path) = common_path(&own, &other) {
                return Some(String::from_utf8_lossy(&path).into_owned());
            }
        }
    }
    None
}
