//! Upstreams, `Host` and timeouts per rule. All upstreams lead to one origin, and differ in their paths.

use std::time::Duration;

use isochrone_test_origin::Reply;
use tokio::time::{Instant, sleep};

use super::access_rules::{rule, site};
use crate::rig::memory::{Site, cluster_file};
use crate::rig::{Client, respond};

const API: &str = "upstreams = 'http://api.internal/v2'";

#[tokio::test(start_paused = true)]
async fn a_rule_has_its_own_upstream_whose_address_stays_hidden() {
    let site = Site::configured(&rule("/api/*", &[API, "host = 'api.example'"]), |request| {
        respond(302, "location: http://api.internal/v2/api/next", format!("{}{}", request.find_header("host").unwrap(), request.target))
    });
    assert_eq!(site.get("/a").await.text(), "site.example/a");
    let api = site.get("/api/a").await;
    assert_eq!(api.text(), "api.example/v2/api/a");
    assert_eq!(api.header("location"), "/api/next");
    assert_eq!(site.get("/../api/a").await.text(), "api.example/v2/api/a");
}

#[tokio::test(start_paused = true)]
async fn i2_upstreams_that_a_condition_selects_share_no_entries() {
    for (condition, target, headers) in [
        ("header.Accept = '*json*'", "/a", "accept: application/activity+json"),
        ("cookie_value.beta = '1'", "/a", "cookie: beta=1"),
        ("query_value.beta = '1'", "/a?beta=1", ""),
    ] {
        let site = site(&format!("key = {{ cookies = [], query.only = [] }}\n[[origin.rule]]\nmatch.{condition}\n{API}"));
        for _ in 0..2 {
            assert_eq!(site.get("/a").await.text(), "/a", "{condition}");
            assert_eq!(site.fetch("GET", target, headers).await.text(), "/v2/a", "{condition}");
        }
        assert_eq!(site.origin_requests(), 2);
        site.fetch("POST", "/a", "").await;
        assert!(!site.fetch("GET", target, headers).await.cache_status().contains("hit"), "{condition}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_rule_has_its_own_timeout_and_shares_the_limit_on_connections() {
    let settings = format!("first_byte_timeout = '5s'\nmax_connections = 1{}", rule("/export", &["first_byte_timeout = '1min'"]));
    let site =
        Site::configured(&settings, |request| Reply::page("").after(Duration::from_secs(if request.path() == "/" { 4 } else { 20 })));
    let began = Instant::now();
    let (page, export) = tokio::join!(site.get("/"), site.get("/export"));
    assert_eq!([page.status, export.status], [200, 200]);
    assert_eq!(began.elapsed().as_secs(), 24);
    assert_eq!(site.get("/other").await.status, 504);
}

#[tokio::test(start_paused = true)]
async fn each_upstream_is_listed_once_and_gets_only_its_own_health_check() {
    let rules = [
        rule("/a", &[API]),
        rule("/b", &[API, "connect_timeout = '1s'"]),
        rule("/c", &["upstreams = 'http://jobs.internal'", "health = '/down'"]),
    ];
    let settings = format!("health = '/up'{}", rules.concat());
    let site = Site::configured(&settings, |request| respond(if request.path() == "/up" { 200 } else { 404 }, "", ""));
    assert_eq!(site.proxy.upstreams_up()["site"], 3);
    sleep(Duration::from_secs(20)).await;
    let health = site.proxy.upstream_health();
    let listed: Vec<_> = health["site"].iter().map(|health| (&*health.upstream, health.is_up)).collect();
    assert_eq!(listed, [("http://origin.internal", true), ("http://api.internal/v2", true), ("http://jobs.internal", false)]);
}

#[tokio::test(start_paused = true)]
#[expect(deprecated)]
async fn the_released_origins_refuse_what_they_would_send_to_the_wrong_server() {
    let site = site("");
    site.proxy.apply(cluster_file(&rule("/api/*", &[API])).origins()).unwrap();
    assert_eq!([site.get("/").await.status, site.get("/api/a").await.status], [200, 403]);
}
