//! Redirects, maintenance, loops and upgrades.

use http::Version;
use isochrone_config::{OriginSpec, RouteSpec};

use super::*;
use crate::route::Upgrade;

fn redirect(to: &str) -> RouteSpec {
    RouteSpec { redirect: Some(to.to_owned()), ..RouteSpec::default() }
}

/// The status and `Location` of a direct response.
fn sent_to(prepared: Prepared) -> (u16, String) {
    let response = direct(prepared).response;
    (response.status().as_u16(), str::from_utf8(response.headers()["location"].as_bytes()).expect("text").to_owned())
}

fn over_tls(client: &str) -> ClientInfo {
    ClientInfo { is_tls: true, ..client_info(client) }
}

#[test]
fn a_site_can_be_moved_to_https_without_a_loop() {
    let table = table(&[shop(
        redirect("https://{host}{path}"),
        vec![rule(on_path("/off"), RouteSpec { respond: Some(403), ..RouteSpec::default() })],
    )]);
    let from = |client: &str, lines: &[(&str, &str)], target: &str| table.prepare(head("GET", target, lines), &client_info(client));
    assert_eq!(sent_to(from(CLIENT, &[], "/a?b=1")), (308, "https://shop.example/a?b=1".to_owned()));
    assert_eq!(sent_to(from(CLIENT, &[("x-forwarded-proto", "https")], "/a")).0, 308, "an untrusted client's header is ignored");
    assert_eq!(sent_to(from(CLIENT, &[("host", "shop.example:8080")], "/a")), (308, "https://shop.example/a".to_owned()));

    let secure = routed(from(BALANCER, &[("x-forwarded-proto", "https")], "/a"));
    assert_eq!(
        (secure.target.to_string(), &secure.head.headers["x-forwarded-proto"]),
        ("https://shop.example/a".to_owned(), &HeaderValue::from_static("https"))
    );
    assert_eq!(sent_to(from(BALANCER, &[("x-forwarded-proto", "http")], "/a")).0, 308);
    routed(table.prepare(head("GET", "/a?b=1", &[]), &over_tls(CLIENT)));
    routed(table.prepare(head("GET", "/a", &[("host", "shop.example:8443")]), &over_tls(CLIENT)));
    assert_eq!(direct(table.prepare(head("GET", "/off", &[]), &over_tls(CLIENT))).response.status(), 403, "rules apply after the redirect");
    routed(from(CLIENT, &[], "/.well-known/acme-challenge/token"));
}

#[test]
fn a_redirect_rule_skips_requests_already_at_its_target() {
    let rules = vec![
        rule(RuleMatch::default(), redirect("https://www.shop.example{path}")),
        rule(on_path("/off/*"), RouteSpec { cache: Some(false), ..RouteSpec::default() }),
    ];
    let table = table(&[shop(RouteSpec::default(), rules)]);
    assert!(table.warnings().is_empty(), "the second rule matches those requests");
    assert_eq!(sent_to(table.prepare(head("GET", "/off/x", &[]), &over_tls(CLIENT))), (302, "https://www.shop.example/off/x".to_owned()));
    let there = routed(table.prepare(head("GET", "/off/x", &[("host", "www.shop.example")]), &over_tls(CLIENT)));
    assert_eq!((there.rule, there.uses_cache), (Some(1), false));
}

#[test]
fn a_rule_can_respond_to_preflights() {
    let when = RuleMatch { method: texts(&["OPTIONS"]), ..RuleMatch::default() };
    let cors = RouteSpec {
        respond: Some(204),
        response_fields: [("access-control-allow-origin".to_owned(), "*".to_owned())].into(),
        ..RouteSpec::default()
    };
    let reply =
        direct(table(&[shop(RouteSpec::default(), vec![rule(when, cors)])]).prepare(head("OPTIONS", "/", &[]), &client_info(CLIENT)));
    assert_eq!(
        (reply.response.status().as_u16(), &reply.response.headers()["access-control-allow-origin"]),
        (204, &HeaderValue::from_static("*"))
    );
}

#[test]
fn a_redirect_keeps_every_query() {
    let table = table(&[shop(redirect("https://{host}{path}"), Vec::new())]);
    assert_eq!(sent_to(table.prepare(head("GET", "/?q=é&r=100%", &[]), &client_info(CLIENT))).1, "https://shop.example/?q=é&r=100%");
}

#[test]
fn a_redirect_never_leaves_the_site_by_accident() {
    let table = table(&[shop(
        RouteSpec::default(),
        vec![rule(on_path("/go*"), redirect("/")), rule(RuleMatch::default(), redirect("/new{path}"))],
    )]);
    assert_eq!(sent_to(table.prepare(head("GET", "/go", &[]), &client_info(CLIENT))), (302, "http://shop.example/".to_owned()));
    assert_eq!(
        sent_to(table.prepare(head("GET", "//evil.example/x", &[]), &client_info(CLIENT))).1,
        "http://shop.example/new//evil.example/x"
    );
}

#[tokio::test]
async fn a_fixed_status_uses_the_sites_error_page() {
    let errors = [("403".to_owned(), "<p>no".to_owned()), ("5xx".to_owned(), "<p>sorry".to_owned())].into();
    let respond = |status| RouteSpec { respond: Some(status), ..RouteSpec::default() };
    let rules = vec![rule(on_path("/secret"), respond(403)), rule(on_path("/gone"), respond(410)), rule(on_path("/empty"), respond(204))];
    let table = table(&[OriginSpec { errors, ..shop(RouteSpec::default(), rules) }]);
    let get = |target: &str| direct(table.prepare(head("GET", target, &[("accept", "text/html")]), &client_info(CLIENT)));
    let secret = get("/secret");
    assert_eq!(
        (secret.response.status().as_u16(), secret.reason, secret.rule, secret.response.headers()["cache-control"].clone()),
        (403, "rule", Some(0), "no-store".parse().expect("a value"))
    );
    assert_eq!(body_of(secret).await, "<p>no");
    assert!(body_of(get("/gone")).await.contains("<h1>Gone</h1>"));
    assert_eq!(body_of(get("/empty")).await, "");
    let failed =
        super::get(&table, "/", &[("accept", "application/json")]).fail(http::StatusCode::BAD_GATEWAY, "the origin is unreachable");
    assert_eq!(failed.headers()["content-type"], "application/problem+json");
}

#[test]
fn during_maintenance_only_the_allowed_pass_and_nothing_is_stored() {
    let origin = OriginSpec { maintenance: true, maintenance_allow: texts(&["198.51.100.0/24"]), ..shop(RouteSpec::default(), Vec::new()) };
    let table = table(&[origin]);
    let closed = direct(table.prepare(head("GET", "/", &[]), &client_info(CLIENT)));
    assert_eq!((closed.response.status().as_u16(), closed.reason), (503, "maintenance"));
    assert!(closed.response.headers().contains_key("retry-after"));
    let allowed = routed(table.prepare(head("GET", "/", &[]), &client_info("198.51.100.9")));
    assert_eq!((allowed.uses_cache, allowed.is_by_target), (false, false));
    let through = routed(table.prepare(head("GET", "/", &[("x-forwarded-for", "198.51.100.9")]), &client_info(BALANCER)));
    assert_eq!(through.client, "198.51.100.9".parse::<IpAddr>().expect("an address"));
}

#[test]
fn a_loop_between_two_daemons_is_detected() {
    let one = table(&[shop(RouteSpec::default(), Vec::new())]);
    let settings = TableSettings { own_name: "edge-2".to_owned(), ..TableSettings::default() };
    let two = Table::new(&[shop(RouteSpec::default(), Vec::new())].iter().collect(), settings).expect("a table");
    let first = get(&one, "/", &[]);
    let second = routed(two.prepare(first.head, &client_info("198.51.100.1")));
    let third = direct(one.prepare(second.head, &client_info("198.51.100.2")));
    assert_eq!((third.response.status().as_u16(), third.reason), (508, "loop"));
}

#[test]
fn an_upgrade_reaches_the_origin_and_never_the_cache() {
    let table = table(&[shop(RouteSpec::default(), Vec::new())]);
    let lines =
        [("connection", "keep-alive, Upgrade"), ("upgrade", "websocket"), ("sec-websocket-key", "x"), ("sec-websocket-version", "13")];
    let socket = get(&table, "/live", &lines);
    assert_eq!((socket.upgrade, socket.uses_cache, socket.is_by_target), (Upgrade::Http1, false, false));
    assert_eq!(
        (&socket.head.headers["connection"], &socket.head.headers["upgrade"]),
        (&HeaderValue::from_static("Upgrade"), &HeaderValue::from_static("websocket"))
    );
    assert_eq!(socket.head.headers["sec-websocket-key"], "x");

    let mut h2 = head("GET", "/live", &[lines[0], lines[1], lines[3]]);
    h2.version = Version::HTTP_2;
    let over_h2 = routed(table.prepare(h2, &client_info(CLIENT)));
    assert_eq!((over_h2.upgrade, over_h2.head.headers["sec-websocket-key"].len()), (Upgrade::ExtendedConnect, 24));

    let h2c = get(&table, "/", &[("connection", "upgrade, http2-settings"), ("upgrade", "h2c"), ("http2-settings", "x")]);
    assert_eq!((h2c.upgrade, h2c.uses_cache, h2c.head.headers.get("upgrade")), (Upgrade::None, true, None));
}

#[test]
fn methods_are_forwarded_unless_they_are_for_this_daemon() {
    let table = table(&[shop(RouteSpec::default(), Vec::new())]);
    for method in ["PROPFIND", "M-SEARCH", "OPTIONS", "DELETE"] {
        assert_eq!(routed(table.prepare(head(method, "/", &[]), &client_info(CLIENT))).head.method, method);
    }
    for method in ["TRACE", "PURGE", "BAN"] {
        assert_eq!(refusal(&table, method, "/", &[]), (405, "method"), "{method}");
    }
    assert_eq!(routed(table.prepare(head("OPTIONS", "*", &[]), &client_info(CLIENT))).head.uri, "*");
    assert_eq!(refusal(&table, "GET", "*", &[]), (400, "bad-target"));

    assert_eq!(refusal(&table, "OPTIONS", "/", &[("max-forwards", "0")]), (204, "max-forwards"));
    let on = routed(table.prepare(head("OPTIONS", "/", &[("max-forwards", "3")]), &client_info(CLIENT)));
    assert_eq!(on.head.headers["max-forwards"], "2");
}

#[test]
fn the_route_rewrites_the_upstream_request() {
    let route = RouteSpec {
        strip_prefix: Some("/blog".to_owned()),
        request_fields: [("X-Site".to_owned(), "blog".to_owned()), ("referer".to_owned(), String::new())].into(),
        ..RouteSpec::default()
    };
    let mut origin = shop(route, Vec::new());
    origin.transfer.host = Some("inner.example".to_owned());
    let request = get(&table(&[origin]), "/blog/a?b=1", &[("referer", "x")]);
    let headers = &request.head.headers;
    assert_eq!(
        (request.head.uri.to_string(), &*request.key.path, request.target.to_string()),
        ("/a?b=1".to_owned(), "/blog/a?b=1", "http://shop.example/blog/a?b=1".to_owned())
    );
    assert_eq!(
        (&headers["host"], &headers["x-forwarded-host"], &headers["x-site"], headers.get("referer")),
        (&HeaderValue::from_static("inner.example"), &HeaderValue::from_static("shop.example"), &HeaderValue::from_static("blog"), None)
    );
}
