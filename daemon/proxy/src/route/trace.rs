//! Why a request went the way it did, in words.

use http::request::Parts;
use http::uri::PathAndQuery;
use serde::Serialize;

use super::client::ClientApproach;
use super::compiled::OwnUrl;
use super::fields::remove_ended;
use super::rules::RuleInput;
use super::{Errand, Origin, Prepared, Table};
use crate::visitor::Visitor;

/// The decisions about one request, for `isochrone why` and `config test`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RouteTrace {
    /// The origin's name; `None` where no origin has the host.
    pub origin: Option<String>,
    /// The rule that holds, or that none does.
    pub rule: String,
    /// The rules before it, and which condition each of them lacked.
    pub passed_over: Vec<String>,
    /// The page, as it is purged: host and path.
    pub page: Option<String>,
    /// What else is in its key.
    pub key: Option<String>,
    /// What holds for it, a setting a line.
    pub policy: Vec<String>,
    /// What is done: sent to the origin as this target, or answered here with that status.
    pub outcome: String,
}

impl Table {
    /// Tells how a request would go, without doing it.
    #[must_use]
    pub fn trace(&self, head: &Parts, visitor: &Visitor) -> RouteTrace {
        let passed_over = |rule| self.passed_over(head.clone(), visitor, rule).unwrap_or_default();
        match self.prepare(head.clone(), visitor) {
            Prepared::Errand(errand) => RouteTrace {
                origin: Some(errand.origin.name.to_string()),
                rule: rule_name(&errand.origin, errand.rule),
                passed_over: passed_over(errand.rule),
                page: Some(format!("{}{}", errand.key.host, errand.key.path)),
                key: (!errand.key.rest.is_empty()).then(|| errand.key.rest.to_string()),
                policy: errand.policy.describe(),
                outcome: outcome_of(&errand),
            },
            Prepared::Answer(answer) => RouteTrace {
                origin: answer.origin.as_ref().map(|origin| origin.name.to_string()),
                rule: answer.origin.as_ref().map_or_else(|| "none".to_owned(), |origin| rule_name(origin, answer.rule)),
                passed_over: answer.rule.map(|rule| passed_over(Some(rule))).unwrap_or_default(),
                page: None,
                key: None,
                policy: Vec::new(),
                outcome: format!("answered here with {}: {}", answer.response.status().as_u16(), answer.reason),
            },
        }
    }

    /// What each rule before that one lacked.
    fn passed_over(&self, mut head: Parts, visitor: &Visitor, rule: Option<usize>) -> Option<Vec<String>> {
        let approach = ClientApproach::of(&head.headers, visitor, &self.trusted, self.uses_forwarded);
        let text = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
        let located = self.locate(&head, &text, visitor).ok()?;
        remove_ended(&mut head.headers, approach.is_proxied);
        approach.tell(&mut head.headers, &located.host, self.uses_forwarded);
        let own = OwnUrl { approach: &approach, host: &located.host, path: &located.path.text, query: located.query };
        let input = RuleInput { path: own.path, query: own.query, method: &head.method, fields: &head.headers, client: approach.client };
        let rules = located.origin.rules.as_slice();
        let before = rules.iter().enumerate().take(rule.unwrap_or(rules.len()));
        let lacking = before.map(|(place, conditions)| {
            let reason = conditions
                .lacking(&input)
                .map_or_else(|| "it would redirect to the same URL".to_owned(), |condition| format!("`{condition}` does not match"));
            format!("{}: {reason}", rule_name(located.origin, Some(place)))
        });
        Some(lacking.collect())
    }
}

fn rule_name(origin: &Origin, rule: Option<usize>) -> String {
    let Some(place) = rule else { return "none: the origin's own settings hold".to_owned() };
    match origin.spec.rules[place].line {
        Some(line) => format!("rule {} in line {line}", place + 1),
        None => format!("rule {}", place + 1),
    }
}

fn outcome_of(errand: &Errand) -> String {
    let way = if errand.uses_cache { "looked up in the cache, and else" } else { "past the cache" };
    let host = errand.head.headers.get(http::header::HOST).map_or("", |host| host.to_str().unwrap_or_default());
    format!("{way} sent to the origin as {} {} for {host}", errand.head.method, errand.head.uri)
}
