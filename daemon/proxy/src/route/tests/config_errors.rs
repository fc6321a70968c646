//! The errors and warnings of `config check` for origins.

use isochrone_config::{CacheKeySpec, OriginSpec, QueryKeySpec, RouteSpec, RuleMatch};

use super::*;
use crate::route::TableError;

/// One line per fault: `3!` is an error in line 3, and `3?` a warning.
fn faults(origins: &[OriginSpec]) -> Vec<String> {
    let compiled = Table::new(&origins.iter().collect(), TableSettings::default());
    let faults = compiled.as_ref().map_or_else(Clone::clone, |table| table.warnings().to_vec());
    let line = |fault: &TableError| format!("{}{} {}", fault.line.unwrap_or(0), if fault.is_warning { '?' } else { '!' }, fault.reason);
    assert_eq!(compiled.is_err(), faults.iter().any(|fault| !fault.is_warning));
    faults.iter().map(line).collect()
}

fn with_rules(rules: Vec<(RuleMatch, RouteSpec)>) -> Vec<String> {
    let rules = rules.into_iter().enumerate().map(|(place, (when, route))| RuleSpec { line: Some(place + 1), when, route });
    faults(&[shop(RouteSpec::default(), rules.collect())])
}

#[test]
fn a_rule_that_never_matches_is_reported_with_its_line() {
    let cookie = RuleMatch { path: texts(&["/a/b"]), cookie: texts(&["x"]), ..RuleMatch::default() };
    let reported = with_rules(vec![
        (on_path("/a/*"), RouteSpec::default()),
        (cookie, RouteSpec::default()),
        (on_path("/a*"), RouteSpec::default()),
        (on_path("*"), RouteSpec::default()),
        (RuleMatch { method: texts(&["POST"]), ..RuleMatch::default() }, RouteSpec::default()),
    ]);
    assert_eq!(
        reported,
        [
            "2? the rule never matches: the rule on line 1 comes first and matches all of its requests",
            "5? the rule never matches: the rule on line 4 comes first and matches all of its requests",
        ]
    );
}

#[test]
fn an_impossible_condition_is_reported() {
    let method = |method: &str| RuleMatch { method: texts(&[method]), ..RuleMatch::default() };
    let reported = with_rules(vec![
        (on_path("api/*"), RouteSpec::default()),
        (method("PURGE"), RouteSpec::default()),
        (method("G T"), RouteSpec::default()),
    ]);
    assert_eq!(
        reported,
        [
            "3! `G T` is not a method",
            "1? the rule never matches: the path `api/` does not start with a slash",
            "2? PURGE is handled by the proxy itself and never reaches a rule",
        ]
    );
}

#[test]
fn every_invalid_setting_is_reported_once() {
    let base = RouteSpec {
        redirect: Some("shop.example{path}".to_owned()),
        rewrite: Some("/{file}".to_owned()),
        response_fields: [("a b".to_owned(), "1".to_owned()), ("x".to_owned(), "\n".to_owned())].into(),
        ..RouteSpec::default()
    };
    let key =
        CacheKeySpec { query: Some(QueryKeySpec::Only(texts(&["re:("]))), languages: Some(texts(&["en_US"])), ..CacheKeySpec::default() };
    let over = RouteSpec { respond: Some(99), redirect_status: Some(200), redirect: Some("/x".to_owned()), key, ..RouteSpec::default() };
    let mut origin = shop(
        base,
        vec![RuleSpec { line: Some(9), when: RuleMatch { client: texts(&["10.0.0.0/40"]), ..RuleMatch::default() }, route: over }],
    );
    origin.errors = [("50x".to_owned(), String::new())].into();
    origin.purge_clients = texts(&["me"]);
    assert_eq!(
        faults(&[origin]),
        [
            r#"9! "10.0.0.0/40" is not a range of addresses such as "10.0.0.0/8", an address, or "@private" for all private ones"#,
            "9! `redirect_status` must be 301, 302, 303, 307 or 308, not 200",
            "9! `en_US` is not a language tag: write `en` or `pt-BR`",
            "9! `re:(` is not a regular expression: unclosed group",
            "9! `respond` must be a status from 200 to 599, not 99",
            "0! `a b` is not a valid header name",
            "0! the value of `x` has characters that are not allowed in a header",
            "0! cannot expand `{file}` in `/{file}`: there is no such placeholder",
            "0! `redirect` must be a URL or a path, not `shop.example{path}`",
            "0! `50x` is neither a status, such as 502, nor a class: 4xx or 5xx",
            r#"0! "me" is not a range of addresses such as "10.0.0.0/8", an address, or "@private" for all private ones"#,
        ]
    );
}

#[test]
fn a_host_with_two_origins_is_an_error() {
    let other = OriginSpec { name: "other".to_owned(), hosts: texts(&["SHOP.example", "a b"]), ..OriginSpec::default() };
    let nowhere = OriginSpec { name: "nowhere".to_owned(), ..OriginSpec::default() };
    assert_eq!(
        faults(&[shop(RouteSpec::default(), Vec::new()), other, nowhere]),
        [
            "0! the host `SHOP.example` already belongs to the origin shop",
            "0! `a b` is not a valid host: write `shop.example`, `*.shop.example` or `*`",
            "0? it has no hosts, so it receives no requests",
        ]
    );
}

#[test]
fn a_private_range_that_may_purge_is_reported_if_no_balancer_is_trusted() {
    let purged_by = |clients: &str| OriginSpec { purge_clients: texts(&[clients]), ..shop(RouteSpec::default(), Vec::new()) };
    assert!(faults(&[purged_by("10.1.0.0/16")])[0].starts_with("0? private addresses may purge."));
    assert!(faults(&[purged_by("127.0.0.1")]).is_empty() && faults(&[purged_by("192.0.2.1")]).is_empty());
    assert!(table(&[purged_by("10.1.0.0/16")]).warnings().is_empty());
}
