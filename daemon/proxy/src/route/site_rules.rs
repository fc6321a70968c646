//! A site's rules with their routes, and the choice of one for a request.
//!
//! The first rule that matches applies. The exception is a rule whose redirect would lead to the request's own URL, such as one that sends
//! `/admin/*` to HTTPS. Only its redirect is skipped. It keeps its other settings, and hides no restriction of the rules after it (I8).

use std::cell::Cell;
use std::sync::Arc;

use isochrone_config::{BackendSettings, RouteSettings, Site};

use super::captures::PathGroups;
use super::compiled::{CompiledRoute, OwnUrl, Protection};
use super::rules::{CompiledConditions, RuleFound, RuleInput, RuleList};
use super::table::TableError;
use crate::planted::PlantedBug;

/// The compiled routes and rules of a site. Sites with the same settings share them.
#[derive(Debug)]
pub(super) struct SiteRules {
    /// The route for requests that match no rule.
    pub(super) base: Arc<CompiledRoute>,
    pub(super) rules: Vec<CompiledRule>,
    pub(super) conditions: RuleList,
    /// The conditions for paths in lower case. Only a site whose routes differ in their [`Protection`] has them.
    pub(super) folded: Option<RuleList>,
}

#[derive(Debug)]
pub(super) struct CompiledRule {
    pub(super) route: Arc<CompiledRoute>,
    /// Whether the rule itself has `access`, which may be `"off"`.
    pub(super) sets_access: bool,
    /// Whether the rule itself requires credentials, or has `respond`.
    pub(super) restricts: bool,
    pub(super) redirect: OwnRedirect,
    pub(super) backend: BackendSettings,
    /// The nearest earlier rule with [`OwnRedirect::WithSettings`] that matches all of this rule's requests. This one inherits from it.
    pub(super) parent: Option<usize>,
}

/// Whether a rule itself has `redirect`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnRedirect {
    None,
    Alone,
    WithSettings,
}

/// The rule that applies to a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChosenRule {
    pub(super) found: RuleFound,
    /// Another rule has a claim on the request too, so it bypasses the cache.
    pub(super) is_ambiguous: bool,
}

impl SiteRules {
    /// Adds the errors of the site's own settings to `general`, and those of its rules to `errors`.
    pub(super) fn new(site: &Site, general: &mut Vec<String>, errors: &mut Vec<TableError>) -> Self {
        let base = Arc::new(CompiledRoute::new(site.profile, &site.route, PathGroups::default(), &mut |reason| general.push(reason)));
        let mut conditions: Vec<CompiledConditions> = Vec::new();
        let mut rules = Vec::new();
        let mut parents: Vec<(usize, RouteSettings)> = Vec::new();
        for (index, rule) in site.rules.iter().enumerate() {
            let mut reasons = Vec::new();
            conditions.push(CompiledConditions::new(&rule.when, &mut |reason| reasons.push(reason)));
            let redirect = match rule.route.redirect.as_deref() {
                None | Some("") => OwnRedirect::None,
                _ if without_redirect(&rule.route) == RouteSettings::default() => OwnRedirect::Alone,
                _ => OwnRedirect::WithSettings,
            };
            let parent = parents.iter().rev().find(|(parent, _)| conditions[*parent].covers(&conditions[index]));
            let own = parent.map_or_else(|| rule.route.clone(), |(_, outer)| inherit(site, outer, &rule.route));
            let groups = PathGroups::of(conditions[index].paths.as_ref());
            let route = CompiledRoute::new(site.profile, &site.route.overlay(&own), groups, &mut |reason| reasons.push(reason));
            let is_parent = redirect == OwnRedirect::WithSettings && route.may_redirect_to_itself();
            rules.push(CompiledRule {
                route: Arc::new(route),
                sets_access: own.access.is_some(),
                restricts: own.needs_credentials() || own.respond.is_some(),
                redirect,
                backend: own.backend.clone(),
                parent: parent.map(|(parent, _)| *parent),
            });
            if is_parent {
                parents.push((index, own));
            }
            // Otherwise each rule would report the origin's invalid settings again.
            reasons.retain(|reason| !general.contains(reason));
            errors.extend(reasons.into_iter().map(|reason| TableError::error(&site.name, rule.line, reason)));
        }
        let conditions = RuleList::new(conditions);
        let folded = rules.iter().any(|rule| rule.route.protection() != base.protection()).then(|| conditions.folded());
        Self { base, rules, conditions, folded }
    }

    /// The settings that the route of `rule` was compiled from.
    pub(super) fn settings(&self, site: &Site, rule: Option<usize>) -> RouteSettings {
        let chain: Vec<usize> = std::iter::successors(rule, |rule| self.rules[*rule].parent).collect();
        let own = chain.iter().rev().map(|rule| site.rules[*rule].route.clone()).reduce(|outer, rule| inherit(site, &outer, &rule));
        site.route.overlay(&own.unwrap_or_default())
    }

    /// The route of `rule`, or the base route for `None`.
    pub(super) fn route(&self, rule: Option<usize>) -> &Arc<CompiledRoute> {
        rule.map_or(&self.base, |index| &self.rules[index].route)
    }

    /// The base route, and then that of each rule.
    pub(super) fn routes(&self) -> impl Iterator<Item = &Arc<CompiledRoute>> {
        std::iter::once(&self.base).chain(self.rules.iter().map(|rule| &rule.route))
    }

    pub(super) fn protection(&self, rule: Option<usize>) -> Protection<'_> {
        self.route(rule).protection()
    }

    /// Chooses a rule by `conditions`, which are the site's own or the folded ones.
    pub(super) fn choose(&self, conditions: &RuleList, input: &RuleInput<'_>, url: &OwnUrl<'_>) -> ChosenRule {
        let skips_redirect =
            |index: usize| self.rules[index].redirect != OwnRedirect::None && self.rules[index].route.redirect(url).is_none();
        let has_contradiction = Cell::new(false);
        let is_void = |index: usize| {
            // The origin may read the other value, so the request gets no exception from a later rule's protection (I8).
            if conditions.as_slice()[index].is_contradicted(input) {
                has_contradiction.set(true);
                if self.folded.is_some() && !self.rules[index].restricts {
                    return true;
                }
            }
            (self.rules[index].redirect == OwnRedirect::Alone || PlantedBug::RedirectRuleSkipped.is_planted()) && skips_redirect(index)
        };
        let mut chosen = ChosenRule { found: conditions.find(input, is_void), is_ambiguous: has_contradiction.get() };
        let Some(mut applied) = chosen.found.rule else { return chosen };
        let mut last = applied;
        while skips_redirect(last) {
            let next = conditions.find(input, |index| index <= last || is_void(index));
            chosen.found.is_by_target &= next.is_by_target;
            let Some(next) = next.rule else { break };
            let rule = &self.rules[next];
            let restricts = rule.restricts || rule.redirect != OwnRedirect::None && !skips_redirect(next);
            if rule.parent == Some(applied) {
                applied = next;
            } else {
                let unused = if restricts && !self.rules[applied].restricts { std::mem::replace(&mut applied, next) } else { next };
                let unused = &self.rules[unused].route;
                chosen.is_ambiguous |= unused.recipe.adds_parts() || unused.is_bypassed(input.headers);
            }
            last = next;
        }
        chosen.is_ambiguous |= has_contradiction.get();
        chosen.found.rule = Some(applied);
        chosen
    }
}

fn without_redirect(route: &RouteSettings) -> RouteSettings {
    let mut route = route.clone();
    route.redirect = None;
    route.redirect_status = None;
    route
}

/// A rule's settings on top of its parent's. It cannot lift the parent's `access` or `cache = "off"`.
fn inherit(site: &Site, parent: &RouteSettings, rule: &RouteSettings) -> RouteSettings {
    let mut settings = without_redirect(parent).overlay(rule);
    if parent.cache == Some(false) {
        settings.cache = parent.cache;
    }
    if site.route.overlay(parent).needs_credentials() && !settings.needs_credentials() {
        settings.access.clone_from(&parent.access);
    }
    settings
}
