//! `isochrone why --fetch`.

use http::HeaderMap;
use isochrone_test_origin::Reply;
use serde_json::{Value, json};

use crate::rig::memory::Site;
use crate::rig::{Client, request, respond};

async fn fetch(site: &Site, headers: &str) -> Value {
    Box::pin(site.proxy.why_fetch(&"http://site.example/".parse().unwrap(), request("GET", "/", headers).headers())).await
}

#[tokio::test(start_paused = true)]
async fn the_verdict_is_what_the_cache_then_does() {
    let fresh = "cache-control: max-age=60";
    for (settings, sent, response, expected) in [
        ("", "", fresh, "\"Cache-Control\""),
        ("", "", "cache-control: max-age=60\nsurrogate-control: max-age=9", "\"Surrogate-Control\""),
        ("", "", "cache-control: public\nexpires: Fri, 01 Jan 2027 00:00:00 GMT", "\"Expires\""),
        ("", "", "last-modified: Wed, 01 Jan 2020 00:00:00 GMT", "\"Last-Modified\""),
        ("cache.ttl = '5m'", "", fresh, "\"cache.ttl\""),
        ("", "", "", "no-freshness"),
        ("", "", "cache-control: max-age=60\nset-cookie: a=1", "sets a cookie"),
        ("", "authorization: Basic eDp5", fresh, "has `Authorization`"),
        ("cache.statuses = [404]", "", fresh, "not in `cache.statuses`"),
        ("cache.store_if = { x-ok = '*' }", "", fresh, "that `cache.store_if` requires"),
        ("cache.store_unless = { x-no = '*' }", "", "cache-control: max-age=60\nx-no: 1", "matches `cache.store_unless`"),
        ("cache.echoed_headers = ['x-id']", "x-id: 1", fresh, "does not repeat"),
    ] {
        let site = Site::configured(settings, move |_| respond(200, response, "hello"));
        let why = || site.proxy.why(&"http://site.example/".parse().unwrap(), &HeaderMap::new());
        let (before, report) = (why(), fetch(&site, sent).await);
        assert!(report.to_string().contains(expected), "{expected}: {report}");
        assert_eq!((site.origin_requests(), why(), site.reports().len()), (1, before, 0), "{report}");
        assert_eq!(report["storable"], site.fetch("GET", "/", sent).await.cache_status().contains("; stored"), "{report}");
    }
}

#[tokio::test(start_paused = true)]
async fn it_shows_vary_tags_stale_windows_and_esi_and_hides_what_the_route_sets() {
    let headers =
        "cache-control: max-age=60, stale-while-revalidate=5\nvary: User-Agent\nsurrogate-key: a b\nsurrogate-control: content=\"ESI/1.0\"";
    let site = Site::configured("request.set = { x-gate = 'open' }", move |_| respond(200, headers, "<esi:include src=\"/a\"/>"));
    let report = fetch(&site, "accept-language: de\nif-none-match: \"1\"").await;
    assert_eq!(
        json!([report["ttl_s"], report["vary"], report["tags"], report["stale"]["while_revalidate_s"], report["esi"]]),
        json!([60, ["user-agent"], ["surrogate-key: a b"], 5, "not processed: ESI is off"])
    );
    assert_eq!(report["changes"].as_array().unwrap().len(), 2, "{report}");
    assert!(report["request_headers"].to_string().contains("x-gate: (hidden)"), "{report}");
    assert_eq!(["accept-language", "x-gate", "if-none-match"].map(|name| site.origin.last().header(name).to_owned()), ["de", "open", ""]);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_reached_the_origin_is_never_retried() {
    for reply in [|| respond(503, "", ""), Reply::hang_up] {
        let site = Site::with(|_| Reply::fresh("a"), |spec| spec.transfer.retry_on_5xx = true);
        site.get("/leaves-an-idle-connection").await;
        site.origin.change(move |_| reply());
        let report = fetch(&site, "").await;
        assert_eq!(site.origin.count("/"), 1, "{report}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_route_that_responds_itself_sends_nothing() {
    let site = Site::configured("[[origin.rule]]\nmatch.path = '/'\nrespond = 403", |_| Reply::fresh("a"));
    assert!(fetch(&site, "").await["error"].is_string());
    assert_eq!(site.origin_requests(), 0);
}

#[tokio::test(start_paused = true)]
async fn why_lists_the_settings_that_a_rule_inherits_and_overrides() {
    let settings = "esi = 'on'\ncache.statuses = [200]\n[[origin.rule]]\nmatch.path = '/'\ncache.statuses = [200, 404]";
    let site = Site::configured(settings, |_| Reply::fresh("a"));
    let policy = site.proxy.why(&"http://site.example/".parse().unwrap(), &HeaderMap::new()).unwrap().route.policy;
    assert!(["esi.mode: on", "cache.statuses: 200, 404"].iter().all(|line| policy.contains(&(*line).to_owned())), "{policy:?}");
}
