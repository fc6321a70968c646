//! The conditions of rules. The first rule that holds is found without a look at those whose paths begin otherwise.

use std::collections::HashMap;
use std::net::IpAddr;

use foldhash::fast::FixedState;
use http::header::COOKIE;
use http::{HeaderMap, HeaderName, Method};
use isochrone_config::RuleMatch;

use super::pattern::{AnyOf, RulePattern};
use super::query::decoded_name;
use super::ranges::AddressSet;

/// What conditions look at.
#[derive(Debug, Clone, Copy)]
pub(super) struct RuleInput<'a> {
    /// In normal form.
    pub(super) path: &'a str,
    /// As it was sent.
    pub(super) query: &'a str,
    pub(super) method: &'a Method,
    pub(super) fields: &'a HeaderMap,
    pub(super) client: IpAddr,
}

/// A condition, by the name that it has in the settings.
pub(super) type ConditionName = &'static str;

/// When a rule holds. All conditions that it has must.
#[derive(Debug)]
pub(super) struct CompiledConditions {
    paths: Option<AnyOf>,
    methods: Vec<Method>,
    parameters: Option<AnyOf>,
    fields: Vec<(HeaderName, RulePattern)>,
    cookies: Option<AnyOf>,
    clients: Option<AddressSet>,
}

impl CompiledConditions {
    /// Bad conditions are told to `fault`.
    pub(super) fn new(spec: &RuleMatch, fault: &mut impl FnMut(String)) -> Self {
        let mut some = |texts: &[String]| (!texts.is_empty()).then(|| AnyOf::new(texts, fault));
        let (parameters, cookies) = (some(&spec.query), some(&spec.cookie));
        let paths = (!spec.path.is_empty()).then(|| AnyOf::for_paths(&spec.path, fault));
        let mut methods = Vec::new();
        for text in &spec.method {
            match Method::from_bytes(text.to_ascii_uppercase().as_bytes()) {
                Ok(method) => methods.push(method),
                Err(_) => fault(format!("`{text}` is no method")),
            }
        }
        let mut fields = Vec::new();
        for (name, pattern) in &spec.fields {
            match (HeaderName::from_bytes(name.as_bytes()), RulePattern::new(pattern)) {
                (Ok(name), Ok(pattern)) => fields.push((name, pattern)),
                (Err(_), _) => fault(format!("`{name}` is no name of a field")),
                (_, Err(error)) => fault(error),
            }
        }
        let clients = (!spec.client.is_empty()).then(|| AddressSet::parse(&spec.client, fault));
        Self { paths, methods, parameters, fields, cookies, clients }
    }

    /// The first condition that does not hold.
    pub(super) fn lacking(&self, input: &RuleInput<'_>) -> Option<ConditionName> {
        self.lacking_in_target(input).or_else(|| self.lacking_beside_target(input))
    }

    /// The same of those that depend on method and target alone.
    fn lacking_in_target(&self, input: &RuleInput<'_>) -> Option<ConditionName> {
        let has_path = self.paths.as_ref().is_none_or(|paths| paths.matches(input.path.as_bytes()));
        let has_method = self.methods.is_empty() || self.methods.contains(input.method) || self.takes_head(input.method);
        let has_parameter = |names: &AnyOf| input.query.split('&').any(|text| !text.is_empty() && names.matches(&decoded_name(text)));
        match () {
            () if !has_path => Some("path"),
            () if !has_method => Some("method"),
            () if !self.parameters.as_ref().is_none_or(has_parameter) => Some("query"),
            () => None,
        }
    }

    /// A rule for GET is one for HEAD, which asks what a GET would be answered.
    fn takes_head(&self, method: &Method) -> bool {
        method == Method::HEAD && self.methods.contains(&Method::GET)
    }

    fn lacking_beside_target(&self, input: &RuleInput<'_>) -> Option<ConditionName> {
        let has_field =
            |(name, pattern): &(HeaderName, RulePattern)| input.fields.get_all(name).iter().any(|value| pattern.matches(value.as_bytes()));
        match () {
            () if !self.fields.iter().all(has_field) => Some("fields"),
            () if !self.cookies.as_ref().is_none_or(|names| has_cookie(input.fields, names)) => Some("cookie"),
            () if !self.clients.as_ref().is_none_or(|ranges| ranges.contains(input.client)) => Some("client"),
            () => None,
        }
    }

    /// Whether host and target alone do not tell if it holds. HEAD without GET is such a case, since both are found by the same target.
    fn looks_beside_target(&self) -> bool {
        let splits_head = self.methods.contains(&Method::HEAD) && !self.methods.contains(&Method::GET);
        !self.fields.is_empty() || self.cookies.is_some() || self.clients.is_some() || splits_head
    }

    /// Whether it surely holds for every request for which the other one does.
    pub(super) fn covers(&self, other: &Self) -> bool {
        let covers = |wide: &Option<AnyOf>, narrow: &Option<AnyOf>| match (wide, narrow) {
            (None, _) => true,
            (Some(wide), Some(narrow)) => !narrow.is_empty() && wide.covers(narrow),
            (Some(wide), None) => wide.iter().any(|pattern| matches!(pattern, RulePattern::Any)),
        };
        let has_same = |(name, pattern): &(HeaderName, RulePattern)| {
            other.fields.iter().any(|(named, narrow)| named == name && pattern.covers(narrow))
        };
        let all_paths =
            self.paths.as_ref().is_some_and(|paths| paths.iter().any(|path| matches!(path, RulePattern::Prefix(start) if &**start == "/")));
        let takes = |method: &Method| self.methods.contains(method) || self.takes_head(method);
        (all_paths || covers(&self.paths, &other.paths))
            && (self.methods.is_empty() || !other.methods.is_empty() && other.methods.iter().all(takes))
            && (self.parameters.is_none() || other.parameters.is_some() && covers(&self.parameters, &other.parameters))
            && self.fields.iter().all(has_same)
            && (self.cookies.is_none() || other.cookies.is_some() && covers(&self.cookies, &other.cookies))
            && match (&self.clients, &other.clients) {
                (None, _) => true,
                (Some(wide), Some(narrow)) => wide.covers(narrow),
                (Some(_), None) => false,
            }
    }

    /// Why no request can ever fulfil them.
    pub(super) fn impossible(&self) -> Option<String> {
        if let Some(paths) = &self.paths
            && let Some(start) = paths.iter().map(RulePattern::literal_start).find(|start| !start.is_empty() && !start.starts_with('/'))
        {
            return Some(format!("paths begin with a slash, so `{start}` matches none"));
        }
        let is_answered_here = |method: &&Method| super::refusal::is_answered_here(method);
        self.methods.iter().find(is_answered_here).map(|method| format!("{method} is answered by the proxy itself and meets no rule"))
    }
}

fn has_cookie(fields: &HeaderMap, names: &AnyOf) -> bool {
    cookies(fields).any(|cookie| names.matches(cookie_name(cookie)))
}

/// All cookies of a request as `name=value`, whatever lines they came in.
pub(super) fn cookies(fields: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = fields.get_all(COOKIE).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b';'));
    lines.map(<[u8]>::trim_ascii).filter(|cookie| !cookie.is_empty())
}

/// The name of a `name=value`.
pub(super) fn cookie_name(cookie: &[u8]) -> &[u8] {
    cookie.split(|byte| *byte == b'=').next().unwrap_or_default()
}

/// What was found for a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RuleFound {
    /// By its place; `None`: no rule holds.
    pub(super) rule: Option<usize>,
    /// Whether another request with the same target would surely find the same.
    pub(super) is_by_target: bool,
}

/// An origin's rules.
#[derive(Debug, Default)]
pub(super) struct RuleList {
    rules: Vec<CompiledConditions>,
    /// Rules whose paths all begin with a whole first segment, by that segment; in order.
    by_segment: HashMap<Box<str>, Vec<usize>, FixedState>,
    /// All others; in order.
    anywhere: Vec<usize>,
}

impl RuleList {
    pub(super) fn new(rules: Vec<CompiledConditions>) -> Self {
        let mut list = Self::default();
        for (place, rule) in rules.iter().enumerate() {
            match segments_of(rule) {
                Some(segments) => segments.into_iter().for_each(|segment| {
                    let places = list.by_segment.entry(segment.into()).or_default();
                    if places.last() != Some(&place) {
                        places.push(place);
                    }
                }),
                None => list.anywhere.push(place),
            }
        }
        list.rules = rules;
        list
    }

    pub(super) fn as_slice(&self) -> &[CompiledConditions] {
        &self.rules
    }

    /// The first rule whose conditions hold and which is not passed over for another reason.
    pub(super) fn find(&self, input: &RuleInput<'_>, is_passed_over: impl Fn(usize) -> bool) -> RuleFound {
        let mut is_by_target = true;
        for place in self.candidates(input.path) {
            let rule = &self.rules[place];
            if rule.lacking_in_target(input).is_some() {
                continue;
            }
            is_by_target &= !rule.looks_beside_target();
            if rule.lacking_beside_target(input).is_none() && !is_passed_over(place) {
                return RuleFound { rule: Some(place), is_by_target };
            }
        }
        RuleFound { rule: None, is_by_target }
    }

    /// The rules whose paths may match, in order.
    fn candidates(&self, path: &str) -> impl Iterator<Item = usize> {
        let here = if self.by_segment.is_empty() { None } else { self.by_segment.get(first_segment(path).unwrap_or(path)) };
        let (mut here, mut anywhere) = (here.map_or(&[][..], Vec::as_slice), self.anywhere.as_slice());
        std::iter::from_fn(move || {
            let next = match (here.first(), anywhere.first()) {
                (Some(one), Some(other)) if one < other => &mut here,
                (None, _) | (Some(_), Some(_)) => &mut anywhere,
                (Some(_), None) => &mut here,
            };
            let (first, rest) = next.split_first()?;
            *next = rest;
            Some(*first)
        })
    }
}

/// `/a/` of `/a/b`; `None` where no slash follows.
fn first_segment(path: &str) -> Option<&str> {
    let end = path.get(1..)?.find('/')? + 2;
    Some(&path[..end])
}

/// The first segments that the paths of a rule begin with; `None` where one of them may begin with any.
fn segments_of(rule: &CompiledConditions) -> Option<Vec<&str>> {
    rule.paths.as_ref()?.iter().map(segment_of).collect()
}

fn segment_of(path: &RulePattern) -> Option<&str> {
    let start = path.literal_start();
    first_segment(start).or_else(|| matches!(path, RulePattern::Exact(_)).then_some(start))
}
