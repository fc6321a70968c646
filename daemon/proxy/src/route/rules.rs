//! The conditions of rules, and the search for the first rule that matches.

use http::{HeaderName, Method};
use isochrone_config::Conditions;

use super::pattern::{AnyOf, RulePattern, header_patterns};
use super::query::decoded_name;
use super::ranges::AddressSet;
use super::rule_index::RuleIndex;
use super::value_conditions::{ValueConditions, ValueSource};
use super::visible_headers::{VisibleHeaders, cookie_name};

/// What conditions look at.
#[derive(Debug, Clone, Copy)]
pub(super) struct RuleInput<'a> {
    /// The path in normal form. Regular expressions may be written against it.
    pub(super) path: &'a str,
    /// The path with its escapes decoded, as origins compare it (I1).
    pub(super) decoded: &'a [u8],
    /// The query as it was sent.
    pub(super) query: &'a str,
    pub(super) headers: &'a VisibleHeaders<'a>,
}

/// A condition's name in the settings.
pub(super) type ConditionName = &'static str;

/// A rule's conditions. The rule matches if all of them do.
#[derive(Debug, Clone)]
pub(super) struct CompiledConditions {
    pub(super) paths: Option<AnyOf>,
    methods: Vec<Method>,
    parameters: Option<AnyOf>,
    headers: Vec<(HeaderName, RulePattern)>,
    cookies: Option<AnyOf>,
    clients: Option<AddressSet>,
    query_values: ValueConditions,
    cookie_values: ValueConditions,
    is_https: Option<bool>,
}

impl CompiledConditions {
    /// Invalid conditions are reported to `report`.
    pub(super) fn new(spec: &Conditions, report: &mut impl FnMut(String)) -> Self {
        let mut some = |texts: &[String]| (!texts.is_empty()).then(|| AnyOf::new(texts, report));
        let (parameters, cookies) = (some(&spec.query), some(&spec.cookie));
        let paths = (!spec.path.is_empty()).then(|| AnyOf::for_paths(&spec.path, report));
        let mut methods = Vec::new();
        for text in &spec.method {
            match Method::from_bytes(text.to_ascii_uppercase().as_bytes()) {
                Ok(method) => methods.push(method),
                Err(_) => report(format!("`{text}` is not a method")),
            }
        }
        let headers = header_patterns(&spec.fields, report);
        let clients = (!spec.client.is_empty()).then(|| AddressSet::parse(&spec.client, report));
        let query_values = ValueConditions::new(ValueSource::Query, &spec.query_values, report);
        let cookie_values = ValueConditions::new(ValueSource::Cookies, &spec.cookie_values, report);
        Self { paths, methods, parameters, headers, cookies, clients, query_values, cookie_values, is_https: spec.is_https }
    }

    /// Whether a matching request repeats a parameter or cookie with a value that does not match.
    pub(super) fn is_contradicted(&self, input: &RuleInput<'_>) -> bool {
        self.query_values.is_contradicted(input) || self.cookie_values.is_contradicted(input)
    }

    /// Whether its `path` condition holds for a decoded path.
    pub(super) fn has_path(&self, decoded: &[u8]) -> bool {
        self.paths.as_ref().is_none_or(|paths| paths.matches(decoded))
    }

    /// The first condition that fails.
    pub(super) fn first_mismatch(&self, input: &RuleInput<'_>) -> Option<ConditionName> {
        self.mismatch_in_target(input).or_else(|| self.mismatch_outside_target(input))
    }

    /// The first failing condition among those that depend only on method, scheme and target.
    fn mismatch_in_target(&self, input: &RuleInput<'_>) -> Option<ConditionName> {
        let has_path = self.paths.as_ref().is_none_or(|paths| {
            paths.matches(input.decoded) || input.path.len() != input.decoded.len() && paths.matches(input.path.as_bytes())
        });
        let method = input.headers.head.method;
        // Django and others take `post` for `POST`.
        let is_named = |own: &Method| own.as_str().eq_ignore_ascii_case(method.as_str());
        let has_method = self.methods.is_empty() || self.methods.iter().any(is_named) || self.matches_head(method);
        let has_parameter = |names: &AnyOf| input.query.split('&').any(|text| !text.is_empty() && names.matches(&decoded_name(text)));
        match () {
            () if !has_path => Some("path"),
            () if !has_method => Some("method"),
            () if !self.parameters.as_ref().is_none_or(has_parameter) => Some("query"),
            () if !self.query_values.matches(input) => Some("query_value"),
            () if self.is_https.is_some_and(|is_https| is_https != input.headers.client.is_https) => Some("scheme"),
            () => None,
        }
    }

    /// A rule for GET also matches HEAD, which asks for the headers of a GET.
    fn matches_head(&self, method: &Method) -> bool {
        method.as_str().eq_ignore_ascii_case("HEAD") && self.methods.contains(&Method::GET)
    }

    fn mismatch_outside_target(&self, input: &RuleInput<'_>) -> Option<ConditionName> {
        let has_header = |(name, pattern): &(HeaderName, RulePattern)| input.headers.has_match(name, pattern);
        match () {
            () if !self.headers.iter().all(has_header) => Some("header"),
            () if !self.cookies.as_ref().is_none_or(|names| input.headers.cookies().any(|cookie| names.matches(cookie_name(cookie)))) => {
                Some("cookie")
            }
            () if !self.cookie_values.matches(input) => Some("cookie_value"),
            () if !self.clients.as_ref().is_none_or(|ranges| ranges.contains(input.headers.client.address)) => Some("client"),
            () => None,
        }
    }

    /// Whether matching needs more than host and target. That includes a rule for HEAD without GET, since both methods share a target.
    fn needs_more_than_target(&self) -> bool {
        let splits_head = self.methods.contains(&Method::HEAD) && !self.methods.contains(&Method::GET);
        !self.headers.is_empty() || self.cookies.is_some() || !self.cookie_values.is_empty() || self.clients.is_some() || splits_head
    }

    /// Whether it can match one request and not another that has the same cache key.
    pub(super) fn is_conditional(&self) -> bool {
        self.needs_more_than_target()
            || self.parameters.is_some()
            || !self.query_values.is_empty()
            || self.is_https.is_some()
            || !self.methods.is_empty() && !self.methods.contains(&Method::GET)
    }

    /// Whether this rule is known to match every request that `other` matches.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let covers = |wide: &Option<AnyOf>, narrow: &Option<AnyOf>| match (wide, narrow) {
            (None, _) => true,
            (Some(wide), Some(narrow)) => !narrow.is_empty() && wide.covers(narrow),
            (Some(wide), None) => wide.iter().any(|pattern| matches!(pattern, RulePattern::Any)),
        };
        let has_same = |(name, pattern): &(HeaderName, RulePattern)| {
            other.headers.iter().any(|(named, narrow)| named == name && pattern.covers(narrow))
        };
        let all_paths = self
            .paths
            .as_ref()
            .is_some_and(|paths| paths.iter().any(|path| matches!(path, RulePattern::Prefix(start) if **start == *b"/")));
        let takes = |method: &Method| self.methods.contains(method) || self.matches_head(method);
        (all_paths || covers(&self.paths, &other.paths))
            && (self.methods.is_empty() || !other.methods.is_empty() && other.methods.iter().all(takes))
            && (self.parameters.is_none() || other.parameters.is_some() && covers(&self.parameters, &other.parameters))
            && self.query_values.covers(&other.query_values)
            && self.cookie_values.covers(&other.cookie_values)
            && (self.is_https.is_none() || self.is_https == other.is_https)
            && self.headers.iter().all(has_same)
            && (self.cookies.is_none() || other.cookies.is_some() && covers(&self.cookies, &other.cookies))
            && match (&self.clients, &other.clients) {
                (None, _) => true,
                (Some(wide), Some(narrow)) => wide.covers(narrow),
                (Some(_), None) => false,
            }
    }

    /// Whether it has no condition but `path`.
    pub(super) fn is_by_path(&self) -> bool {
        self.methods.is_empty() && !self.is_conditional()
    }

    /// Whether a request can have a method and a scheme that both rules match.
    pub(super) fn shares_method_and_scheme(&self, other: &Self) -> bool {
        if self.is_https.zip(other.is_https).is_some_and(|(one, other)| one != other) {
            return false;
        }
        let takes_any = |one: &Self, other: &Self| {
            one.methods.is_empty() || other.methods.iter().any(|method| one.methods.contains(method) || one.matches_head(method))
        };
        takes_any(self, other) || takes_any(other, self)
    }

    /// Why no request can match, if that is the case.
    pub(super) fn impossible(&self) -> Option<String> {
        for pattern in self.paths.iter().flat_map(AnyOf::iter) {
            if let RulePattern::Exact(start) | RulePattern::Prefix(start) = pattern
                && !start.is_empty()
                && !start.starts_with(b"/")
            {
                return Some(format!("the rule never matches: the path `{}` does not start with a slash", String::from_utf8_lossy(start)));
            }
        }
        let is_handled_locally = |method: &&Method| super::refusal::is_handled_locally(method);
        self.methods
            .iter()
            .find(is_handled_locally)
            .map(|method| format!("{method} is handled by the proxy itself and never reaches a rule"))
    }
}

/// The result of a rule search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RuleFound {
    /// The rule's index, or `None` if no rule matches.
    pub(super) rule: Option<usize>,
    /// Whether every request with the same target is certain to get the same result.
    pub(super) is_by_target: bool,
}

/// A site's rules, in order.
#[derive(Debug, Default)]
pub(super) struct RuleList {
    rules: Vec<CompiledConditions>,
    index: RuleIndex,
}

impl RuleList {
    pub(super) fn new(rules: Vec<CompiledConditions>) -> Self {
        Self { index: RuleIndex::new(rules.iter().map(|rule| rule.paths.as_ref())), rules }
    }

    /// The same rules for paths in lower case.
    pub(super) fn folded(&self) -> Self {
        Self::new(
            self.rules.iter().map(|rule| CompiledConditions { paths: rule.paths.as_ref().map(AnyOf::folded), ..rule.clone() }).collect(),
        )
    }

    pub(super) fn as_slice(&self) -> &[CompiledConditions] {
        &self.rules
    }

    /// The first rule that matches and is not skipped for another reason.
    pub(super) fn find(&self, input: &RuleInput<'_>, is_skipped: impl Fn(usize) -> bool) -> RuleFound {
        let (mut first, mut first_conditional) = (usize::MAX, usize::MAX);
        self.index.candidates(input.path.as_bytes(), input.decoded, |candidates| {
            for &index in candidates {
                let rule = &self.rules[index];
                if index >= first {
                    return;
                }
                if rule.mismatch_in_target(input).is_some() {
                    continue;
                }
                if rule.needs_more_than_target() {
                    first_conditional = first_conditional.min(index);
                }
                if rule.mismatch_outside_target(input).is_none() && !is_skipped(index) {
                    first = index;
                }
            }
        });
        let rule = (first < self.rules.len()).then_some(first);
        RuleFound { rule, is_by_target: first_conditional == usize::MAX || first_conditional > first }
    }

    /// The first rule for a decoded path, whatever its other conditions, among those that `is_wanted` accepts.
    pub(super) fn first_for_path(&self, decoded: &[u8], is_wanted: impl Fn(usize) -> bool) -> Option<usize> {
        let mut found = Vec::new();
        self.index.candidates(decoded, decoded, |candidates| {
            found.extend(candidates.iter().copied().find(|rule| is_wanted(*rule) && self.rules[*rule].has_path(decoded)));
        });
        found.into_iter().min()
    }

    /// The first earlier rule that matches every request that this one matches, among those that `may_shadow` accepts.
    pub(super) fn shadowing(&self, index: usize, may_shadow: impl Fn(usize) -> bool) -> Option<usize> {
        let rule = &self.rules[index];
        let shadows = |earlier: &usize| *earlier < index && may_shadow(*earlier) && self.rules[*earlier].covers(rule);
        let Some(literal) = rule.paths.iter().flat_map(AnyOf::iter).find_map(RulePattern::literal) else { return (0..index).find(shadows) };
        // A rule that covers this one matches its literal. `/*` covers suffixes too.
        let mut found = Vec::new();
        for path in [literal, b"/"] {
            self.index.candidates(path, path, |candidates| found.extend(candidates.iter().copied().find(shadows)));
        }
        found.into_iter().min()
    }
}
