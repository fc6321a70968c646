//! Origins and rules as clients see them.

use std::collections::BTreeMap;
use std::time::Duration;

use http::StatusCode;
use isochrone_config::{QueryKeySpec, RouteSpec, RuleMatch, RuleSpec, SetCookieSpec};
use isochrone_test_origin::{Origin, Reply};

use crate::rig::Client;
use crate::rig::sockets::Site;

fn rule(path: &str, route: RouteSpec) -> RuleSpec {
    RuleSpec { line: None, when: RuleMatch { path: vec![path.to_owned()], ..RuleMatch::default() }, route }
}

#[tokio::test]
async fn dropped_parameters_share_the_entry_and_do_not_reach_the_origin() {
    let origin = Origin::start(|request| Reply::fresh(request.target.clone())).await;
    let site = Site::with(&origin.url(), |spec| spec.route.key.query = Some(QueryKeySpec::Drop(vec!["utm_*".to_owned()])));
    let first = site.get("/shop?b=2&utm_source=mail&a=1").await;
    assert!(!first.text().contains("utm"), "{}", first.text());
    let second = site.get("/shop?b=2&a=1&utm_source=%3Cscript%3E").await;
    assert_eq!((second.text(), second.is_hit()), (first.text(), true));
    assert_eq!(site.get("/shop?a=1&b=2").await.text(), "/shop?a=1&b=2", "the order of parameters counts");
}

#[tokio::test]
async fn the_first_matching_rule_decides() {
    let origin = Origin::start(|request| Reply::page(request.number.to_string())).await;
    let site = Site::with(&origin.url(), |spec| {
        let stored = RouteSpec { ttl: Some(Duration::from_secs(600)), ..RouteSpec::default() };
        spec.rules = vec![rule("/media/own/*", RouteSpec { cache: Some(false), ..stored.clone() }), rule("/media/*", stored)];
    });
    for (target, is_stored) in [("/media/a.png", true), ("/media/own/a.png", false), ("/other", false)] {
        let first = site.get(target).await.text();
        assert_eq!(site.get(target).await.text() == first, is_stored, "{target}");
    }
}

#[tokio::test]
async fn a_cookie_is_stripped_where_a_rule_says_so() {
    let origin = Origin::start(|_| Reply::fresh("style").header("Set-Cookie", "tracker=1")).await;
    let site = Site::with(&origin.url(), |spec| spec.route.set_cookie = Some(SetCookieSpec::Strip));
    for is_hit in [false, true] {
        let got = site.get("/a.css").await;
        assert_eq!((got.header("set-cookie"), got.is_hit()), ("", is_hit));
    }
}

#[tokio::test]
async fn a_client_with_a_session_gets_its_own_page() {
    let origin = Origin::start(|request| Reply::fresh(format!("for <{}>", request.header("cookie")))).await;
    let site = Site::with(&origin.url(), |spec| spec.route.bypass_cookies = Some(vec!["SESS*".to_owned()]));
    assert_eq!(site.get("/").await.text(), "for <>");
    let owner = site.fetch("GET", "/", "Cookie: lang=en; SESSabc=1").await;
    assert!(owner.text().contains("SESSabc=1") && !owner.is_hit(), "{}", owner.text());
    let other = site.fetch("GET", "/", "Cookie: lang=en").await;
    assert!(other.is_hit() && other.text() == "for <>", "{}", other.text());
}

#[tokio::test]
async fn a_redirect_from_the_origin_keeps_clients_on_the_site() {
    let origin = Origin::start(|request| {
        let to = format!("http://{}/app/login", request.header("host"));
        Reply::status("302 Found").header("Location", &to).header("Set-Cookie", "s=1; Path=/app/").body("")
    })
    .await;
    let own_name = origin.address.to_string();
    let site = Site::with(&origin.url(), |spec| {
        spec.transfer.host = Some(own_name.clone());
        spec.route.rewrite = Some("/app{path}".to_owned());
    });
    let got = site.get("/account").await;
    assert_eq!(origin.last().target, "/app/account");
    assert!(!got.header("location").contains(&own_name), "{}", got.header("location"));
}

#[tokio::test]
async fn clients_see_the_sites_own_page_while_its_origin_is_down() {
    let origin = Origin::start(|_| Reply::hang_up()).await;
    let site = Site::with(&origin.url(), |spec| spec.errors = BTreeMap::from([("5xx".to_owned(), "<h1>Back soon</h1>".to_owned())]));
    let got = site.fetch("GET", "/", "Accept: text/html").await;
    assert!(got.status.is_server_error() && got.text().contains("Back soon"), "{} {}", got.status, got.text());
    assert!(got.header("content-type").starts_with("text/html"));
    let program = site.fetch("GET", "/", "Accept: application/json").await;
    assert!(program.header("content-type").contains("json"), "{}", program.header("content-type"));
}

#[tokio::test]
async fn during_maintenance_only_allowed_clients_reach_the_origin() {
    let origin = Origin::start(|_| Reply::fresh("inside")).await;
    for (allowed, status) in [("10.0.0.0/8", StatusCode::SERVICE_UNAVAILABLE), ("127.0.0.0/8", StatusCode::OK)] {
        let site = Site::with(&origin.url(), |spec| {
            spec.maintenance = true;
            spec.maintenance_allow = vec![allowed.to_owned()];
        });
        assert_eq!(site.get("/").await.status, status, "{allowed}");
    }
    assert_eq!(origin.requests().len(), 1);
}
