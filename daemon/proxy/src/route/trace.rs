//! A readable explanation of how a request is routed.

mod explanation;

use http::request::Parts;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::head::RequestHead;
use super::rules::RuleInput;
use super::target::decode_path;
use super::visible_headers::VisibleHeaders;
use super::{Origin, Prepared, RoutedRequest, Table};
use crate::client_info::ClientInfo;

/// The decisions about one request, for `isochrone why` and `config test`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RouteTrace {
    /// The origin's name. `None` if no origin serves the host.
    pub origin: Option<String>,
    /// The matching rule, or a note that none matches.
    pub rule: String,
    /// The earlier rules, each with the condition that failed.
    pub passed_over: Vec<String>,
    /// The host and path by which the entry is purged.
    pub page: Option<String>,
    /// The other parts of the cache key.
    pub key: Option<String>,
    /// The effective settings, one per line.
    pub policy: Vec<String>,
    /// The result: the target sent to the origin, or the status of a direct response.
    pub outcome: String,
}

impl Table {
    /// Explains how a request would be routed, without sending it.
    #[must_use]
    pub fn trace(&self, head: &Parts, client_info: &ClientInfo) -> RouteTrace {
        let passed_over = |rule| self.passed_over(head, client_info, rule).unwrap_or_default();
        match self.prepare(head.clone(), client_info) {
            Prepared::Errand(request) => RouteTrace {
                origin: Some(request.origin.name.to_string()),
                rule: rule_name(&request.origin, request.rule),
                passed_over: passed_over(request.rule),
                page: Some(format!("{}{}", request.key.host, request.key.path)),
                key: (!request.key.rest.is_empty()).then(|| shown_parts(&request.key.rest)),
                policy: [request.policy.describe(), request.describe_extensions()].concat(),
                outcome: outcome_of(&request),
            },
            Prepared::Answer(direct) => RouteTrace {
                origin: direct.origin.as_ref().map(|origin| origin.name.to_string()),
                rule: direct.origin.as_ref().map_or_else(|| "none".to_owned(), |origin| rule_name(origin, direct.rule)),
                passed_over: direct.rule.map(|rule| passed_over(Some(rule))).unwrap_or_default(),
                page: None,
                key: None,
                policy: Vec::new(),
                outcome: format!("the proxy responds with {}: {}", direct.response.status().as_u16(), direct.reason),
            },
        }
    }

    /// Why each rule before `rule` did not match.
    fn passed_over(&self, head: &Parts, client_info: &ClientInfo, rule: Option<usize>) -> Option<Vec<String>> {
        let head = RequestHead::of(head);
        let (client, located) = (self.client_path(head.headers, client_info), self.locate(&head, client_info).ok()?);
        let headers = VisibleHeaders { head: &head, client: &client, host: &located.host };
        let path = &located.path.text;
        let input = RuleInput { path, decoded: &decode_path(path), query: located.query, headers: &headers };
        let rules = located.origin.rules.conditions.as_slice();
        let before = rules.iter().enumerate().take(rule.unwrap_or(rules.len()));
        let skipped = before.map(|(index, conditions)| {
            let reason = match conditions.first_mismatch(&input) {
                Some(condition) => format!("`{condition}` does not match"),
                None if conditions.is_contradicted(&input) => "a parameter or cookie is repeated with another value".to_owned(),
                None => "it would redirect to the same URL".to_owned(),
            };
            format!("{}: {reason}", rule_name(located.origin, Some(index)))
        });
        Some(skipped.collect())
    }
}

/// A request header's value for diagnostics, which people paste into tickets. Unless the header is known to be harmless, it is a digest (I1).
pub(crate) fn shown_value(name: &str, value: &[u8]) -> String {
    const HARMLESS: [&str; 3] = ["origin", "user-agent", "x-device"];
    let is_harmless =
        HARMLESS.contains(&name) || ["accept", "sec-ch-", "sec-fetch-", "x-forwarded-"].iter().any(|start| name.starts_with(start));
    if is_harmless {
        return value.escape_ascii().to_string().replace("\\\"", "\"");
    }
    let digest = Sha256::digest(value);
    format!("(digest {:08x})", u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]))
}

/// The other parts of a key. The request is the operator's own, so only its cookies and credentials are hidden.
fn shown_parts(rest: &str) -> String {
    let show = |part: &str| match part.split_once('=') {
        Some((name @ ("cookies" | "cookie" | "authorization"), value)) => format!("{name}={}", shown_value(name, value.as_bytes())),
        _ => part.to_owned(),
    };
    rest.lines().map(show).collect::<Vec<_>>().join("\n")
}

fn rule_name(origin: &Origin, rule: Option<usize>) -> String {
    let Some(index) = rule else { return "none: the origin's own settings apply".to_owned() };
    match origin.rule_line(index) {
        Some(line) => format!("rule {} on line {line}", index + 1),
        None => format!("rule {}", index + 1),
    }
}

fn outcome_of(request: &RoutedRequest) -> String {
    if let Some(status) = request.settings.respond {
        return format!("the proxy responds with {}: rule", status.as_u16());
    }
    let cache = if request.uses_cache { "looked up in the cache; on a miss," } else { "bypasses the cache;" };
    let host = request.head.headers.get(http::header::HOST).map_or("", |host| host.to_str().unwrap_or_default());
    format!("{cache} sent to the origin as {} {} for {host}", request.head.method, request.head.uri)
}
