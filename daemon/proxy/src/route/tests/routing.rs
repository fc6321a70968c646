//! Hosts, targets and rules.

use http::{Method, Version};
use isochrone_config::{CacheKeySpec, OriginSpec, QueryKeySpec, RouteSpec, RuleMatch};
use proptest::prelude::*;

use super::*;
use crate::route::client::ClientPath;
use crate::route::host::RequestHost;
use crate::route::rules::{CompiledConditions, RuleInput, RuleList};
use crate::route::visible_headers::VisibleHeaders;
use crate::route::{AddressSet, RequestHead};

fn off() -> RouteSpec {
    RouteSpec { cache: Some(false), ..RouteSpec::default() }
}

#[test]
fn a_host_finds_its_origin_whatever_its_port_and_case() {
    let named =
        |name: &str, hosts: &[&str]| OriginSpec { name: name.to_owned(), hosts: texts(hosts), ..shop(RouteSpec::default(), Vec::new()) };
    let table = table(&[named("shop", &["shop.example"]), named("wild", &["*.shop.example"]), named("eu", &["*.eu.shop.example"])]);
    for (host, origin) in [("SHOP.example:8080", "shop"), ("a.shop.example", "wild"), ("b.eu.shop.example", "eu")] {
        assert_eq!(&*get(&table, "/", &[("host", host)]).origin.name, origin, "{host}");
    }
    assert_eq!(refusal(&table, "GET", "/", &[("host", "other.example")]), (421, "unknown-host"));
}

#[tokio::test]
async fn an_unknown_host_gets_a_problem() {
    let table = table(&[shop(RouteSpec::default(), Vec::new())]);
    let reply = direct(table.prepare(head("GET", "/", &[("host", "other.example")]), &client_info(CLIENT)));
    assert_eq!(reply.response.headers()["content-type"], "application/problem+json");
    assert!(body_of(reply).await.contains("no site is served under this host name"));
}

#[test]
fn a_request_has_one_host() {
    let table = table(&[shop(RouteSpec::default(), Vec::new())]);
    assert_eq!(refusal(&table, "GET", "/", &[("host", "shop.example"), ("host", "shop.example")]), (400, "bad-host"));
    assert_eq!(refusal(&table, "GET", "/", &[("host", "shop.example/x")]), (400, "bad-host"));
    let mut without = head("GET", "/", &[]);
    without.headers.clear();
    assert_eq!(direct(table.prepare(without, &client_info(CLIENT))).reason, "bad-host");

    // RFC 9112 section 3.2.2: the host of an absolute target counts, and Host is ignored.
    let absolute = get(&table, "http://shop.example/a?b=1", &[("host", "other.example")]);
    assert_eq!((&*absolute.key.host, &*absolute.key.path, absolute.head.uri.to_string()), ("shop.example", "/a?b=1", "/a?b=1".to_owned()));
    assert_eq!(absolute.head.headers["host"], "shop.example");
    assert_eq!(refusal(&table, "GET", "ftp://shop.example/a", &[]), (400, "bad-target"));

    let mut h2 = head("GET", "https://shop.example/a", &[("host", "www.shop.example")]);
    h2.version = Version::HTTP_2;
    assert_eq!(direct(table.prepare(h2, &client_info(CLIENT))).reason, "host-conflict");
}

#[test]
fn an_http_1_0_health_check_needs_no_host_with_a_catch_all_origin() {
    let all = OriginSpec { hosts: texts(&["*"]), ..shop(RouteSpec::default(), Vec::new()) };
    let mut check = head("GET", "/health", &[]);
    check.headers.clear();
    check.version = Version::HTTP_10;
    assert_eq!(routed(table(&[all]).prepare(check, &client_info(CLIENT))).head.headers["host"], "app.internal:3000");
}

#[test]
fn rules_see_the_normal_path_and_the_origin_the_clients() {
    let table = table(&[shop(RouteSpec::default(), vec![rule(on_path("/admin/*"), off())])]);
    for raw in ["/admin/x", "/%61dmin/x", "/static/../admin/x", "/./admin/x", "/admin/%78"] {
        let request = get(&table, raw, &[]);
        assert_eq!(
            (request.rule, &*request.key.path, request.head.uri.path(), request.uses_cache),
            (Some(0), "/admin/x", if raw.contains("/.") { "/admin/x" } else { raw }, false),
            "{raw}"
        );
    }
}

#[test]
fn a_hidden_slash_is_refused_only_where_it_matters() {
    let table = table(&[shop(RouteSpec::default(), vec![rule(on_path("/admin/*"), off())])]);
    assert_eq!(get(&table, "/@scope%2fpackage", &[]).head.uri.path(), "/@scope%2fpackage");
    let either = get(&table, "/admin%2Fusers", &[]);
    assert_eq!((either.rule, either.uses_cache, either.head.uri.path()), (Some(0), false, "/admin%2Fusers"));
    assert_eq!(refusal(&table, "GET", "/static/..%2fadmin", &[]), (400, "bad-target"));
    assert_eq!(refusal(&table, "GET", "/a%00", &[]), (400, "bad-target"));
}

#[test]
fn a_doubled_slash_works_and_evades_no_rule() {
    let table = table(&[shop(
        RouteSpec::default(),
        vec![rule(on_path("/media/*"), RouteSpec { ttl: Some(std::time::Duration::from_secs(9)), ..RouteSpec::default() })],
    )]);
    let doubled = get(&table, "//media/x.png", &[]);
    assert_eq!((doubled.rule, doubled.uses_cache, doubled.head.uri.path()), (Some(0), false, "//media/x.png"));
    assert!(get(&table, "/other//x.png", &[]).uses_cache);
}

#[test]
fn the_first_matching_rule_overrides_the_origins_settings() {
    let base = RouteSpec {
        compress: Some(false),
        response_fields: [("X-A".to_owned(), "1".to_owned()), ("x-b".to_owned(), "1".to_owned())].into(),
        ..RouteSpec::default()
    };
    let over = RouteSpec { min_uses: Some(3), response_fields: [("x-a".to_owned(), "2".to_owned())].into(), ..RouteSpec::default() };
    let table = table(&[shop(base, vec![rule(on_path("/a/*"), over), rule(on_path("/a/b/*"), off())])]);
    let policy = get(&table, "/a/b/c", &[]).policy;
    assert_eq!((policy.min_uses, policy.is_compressed, policy.is_cached), (3, false, true));
    let set: Vec<_> =
        policy.response_fields.iter().map(|(name, value)| (name.as_str(), value.as_ref().map(|value| value.as_bytes()))).collect();
    assert_eq!(set, [("x-a", Some(&b"2"[..])), ("x-b", Some(&b"1"[..]))]);
}

#[test]
fn every_kind_of_condition_can_decide() {
    let when = RuleMatch {
        path: texts(&["/a", "re:^/b"]),
        method: texts(&["get"]),
        fields: [("x-kind".to_owned(), "beta*".to_owned())].into(),
        cookie: texts(&["SESS*"]),
        query: texts(&["draft"]),
        client: texts(&["203.0.113.0/24"]),
    };
    let table = table(&[shop(RouteSpec::default(), vec![rule(when, off())])]);
    let matches = |method: &str, target: &str, kind: &str, cookie: &str, client: &str| {
        routed(table.prepare(head(method, target, &[("x-kind", kind), ("cookie", cookie)]), &client_info(client))).rule.is_some()
    };
    assert!(matches("GET", "/a?draft=1", "beta-2", "x=1; SESS9=1", CLIENT));
    assert!(matches("HEAD", "/bb?x&draft", "beta", "SESS=1", CLIENT));
    assert!(!matches("POST", "/a?draft=1", "beta", "SESS=1", CLIENT));
    assert!(!matches("GET", "/c?draft=1", "beta", "SESS=1", CLIENT));
    assert!(!matches("GET", "/a?drafts=1", "beta", "SESS=1", CLIENT));
    assert!(!matches("GET", "/a?draft=1", "alpha", "SESS=1", CLIENT));
    assert!(!matches("GET", "/a?draft=1", "beta", "OTHER=SESS", CLIENT));
    assert!(!matches("GET", "/a?draft=1", "beta", "SESS=1", "198.51.100.1"));
}

#[test]
fn a_request_is_routed_by_its_target_if_nothing_else_decides() {
    let cookie = RuleMatch { path: texts(&["/cart/*"]), cookie: texts(&["session"]), ..RuleMatch::default() };
    let by_cookie = CacheKeySpec { cookies: Some(texts(&["currency"])), ..CacheKeySpec::default() };
    let rules = vec![
        rule(cookie, off()),
        rule(on_path("/prices/*"), RouteSpec { key: by_cookie, ..RouteSpec::default() }),
        rule(on_path("/off/*"), off()),
    ];
    let table = table(&[shop(RouteSpec::default(), rules)]);
    for (target, expected) in [("/", true), ("/media/x", true), ("/cart/x", false), ("/prices/x", false), ("/off/x", false)] {
        assert_eq!(get(&table, target, &[]).is_by_target, expected, "{target}");
    }
    assert!(!routed(table.prepare(head("POST", "/", &[]), &client_info(CLIENT))).is_by_target);
    assert!(!routed(table.prepare(head("GET", "/", &[]), &client_info(BALANCER))).is_by_target);
}

#[test]
fn a_purge_reaches_the_entry_under_every_rules_key() {
    let drop = CacheKeySpec { query: Some(QueryKeySpec::Drop(texts(&["@marketing"]))), ..CacheKeySpec::default() };
    let mut origin = shop(
        RouteSpec::default(),
        vec![rule(RuleMatch { cookie: texts(&["a"]), ..RuleMatch::default() }, RouteSpec { key: drop, ..RouteSpec::default() })],
    );
    origin.purge_clients = texts(&["203.0.113.7"]);
    let table = table(&[origin]);
    let request = head("PURGE", "/x/../page?b=1&a=2&gclid=3", &[("host", "SHOP.example:8080")]);
    let purge = table.purge_request(&request, &client_info(CLIENT)).expect("an allowed client");
    let url = |url: &str| crate::cache::PurgeWhat::Url(url.to_owned());
    assert_eq!(purge.targets, ["shop.example/page?a=2&b=1&gclid=3", "shop.example/page?a=2&b=1"].map(url));
    let resolved = |written| table.resolve_purge(vec![url(written)], false, &table.all_rights()).map(|purge| purge.targets);
    assert_eq!(resolved("https://shop.example:8443/café#top"), Ok(vec![url("shop.example/caf%C3%A9")]));
    assert_eq!(resolved("shop.example"), Ok(vec![url("shop.example/")]));
    assert!(resolved("https://other.example/page").is_err());

    let page = get(&table, "/page?gclid=3&b=1&a=2", &[("cookie", "a=1")]).key;
    assert!(purge.targets.contains(&url(&format!("{}{}", page.host, page.path))));

    // Behind a trusted load balancer, the client's address counts and not the balancer's.
    let through = |client| table.purge_request(&head("PURGE", "/", &[("x-forwarded-for", client)]), &client_info(BALANCER));
    assert!(through(CLIENT).is_ok());
    assert_eq!(through("198.51.100.1").expect_err("an unauthorized client").status(), 405);
    assert_eq!(refusal(&table, "PURGE", "/page", &[]), (405, "method"), "never sent to an origin");
}

#[test]
fn a_trace_reports_each_decision() {
    let when = RuleMatch { path: texts(&["/a/*"]), cookie: texts(&["session"]), ..RuleMatch::default() };
    let mut rules = vec![rule(on_path("/b"), off()), rule(when, off()), rule(on_path("/a/*"), RouteSpec::default())];
    (rules[0].line, rules[2].line) = (Some(7), Some(15));
    let table = table(&[shop(RouteSpec::default(), rules)]);
    let trace = table.trace(&head("GET", "/a/x?b&a", &[]), &client_info(CLIENT));
    assert_eq!(trace.origin.as_deref(), Some("shop"));
    assert_eq!(trace.rule, "rule 3 on line 15");
    assert_eq!(trace.passed_over, ["rule 1 on line 7: `path` does not match", "rule 2: `cookie` does not match"]);
    assert_eq!(trace.page.as_deref(), Some("shop.example/a/x?a&b"));
    assert_eq!(trace.outcome, "looked up in the cache; on a miss, sent to the origin as GET /a/x?b&a for shop.example");
    assert!(trace.policy.contains(&"cache: on".to_owned()));
    let lost = table.trace(&head("GET", "/", &[("host", "other.example")]), &client_info(CLIENT));
    assert_eq!((lost.origin, lost.outcome.as_str()), (None, "the proxy responds with 421: unknown-host"));
}

fn any_rule() -> impl Strategy<Value = RuleMatch> {
    let path = prop::sample::select(vec![
        "*", "/*", "/a", "/a/*", "/a/b", "/a*", "*.css", "/b/*", "/b/?", "re:^/a/", "/{a,b}/*", "re:css$", "/*/x.css",
    ]);
    let paths = prop::collection::vec(path.prop_map(str::to_owned), 0..3);
    let methods = prop::collection::vec(prop::sample::select(vec!["GET", "HEAD", "POST"]).prop_map(str::to_owned), 0..2);
    let cookies = prop::collection::vec(prop::sample::select(vec!["s", "t*"]).prop_map(str::to_owned), 0..2);
    (paths, methods, cookies).prop_map(|(path, method, cookie)| RuleMatch { path, method, cookie, ..RuleMatch::default() })
}

proptest! {
    #[test]
    fn the_rule_that_is_found_is_the_first_that_matches(
        rules in prop::collection::vec(any_rule(), 0..12),
        path in prop::sample::select(vec!["/", "/a", "/a/", "/a/b", "/a/x.css", "/ab", "/b/c", "/b", "/c/d", "*"]),
        method in prop::sample::select(vec![Method::GET, Method::HEAD, Method::POST]),
        cookie in prop::sample::select(vec!["", "s=1", "x=1; tt=2"]),
    ) {
        let conditions = || rules.iter().map(|rule| CompiledConditions::new(&rule.clone().into(), &mut |fault| panic!("{fault}"))).collect::<Vec<_>>();
        let list = RuleList::new(conditions());
        let search = |cookie: &str| {
            let parts = head(method.as_str(), path, &[("cookie", cookie)]);
            let head = RequestHead::of(&parts);
            let client = ClientPath::of(head.headers, &client_info(CLIENT), &AddressSet::default(), false);
            let host = RequestHost::parse(b"shop.example").expect("a host");
            let headers = VisibleHeaders { head: &head, client: &client, host: &host };
            let input = RuleInput { path, decoded: path.as_bytes(), query: "", headers: &headers };
            (conditions().iter().position(|rule| rule.first_mismatch(&input).is_none()), list.find(&input, |_| false))
        };
        let (first, found) = search(cookie);
        prop_assert_eq!(found.rule, first);

        // A rule that is found by the target alone is found for every cookie.
        if found.is_by_target {
            for other in ["", "s=1; t=2"] {
                prop_assert_eq!(search(other).1.rule, found.rule);
            }
        }

        // A rule reported as unreachable never matches, except for `OPTIONS *`, whose target is not a path.
        let all = conditions();
        if let Some(first) = first.filter(|_| path != "*") {
            prop_assert!(!all[..first].iter().any(|earlier| earlier.covers(&all[first])));
        }
    }
}
