//! The settings that presets are made of: cookies, conditions for storing, browser caching, variants and stale windows.

use std::time::Duration;

use isochrone_proxy::cache::{Purge, PurgeWhat};
use isochrone_test_origin::{OriginRequest, Reply};
use tokio::time::sleep;

use crate::rig::Client;
use crate::rig::memory::Site;

fn echo_cookies(request: &OriginRequest) -> Reply {
    Reply::fresh(request.header("cookie").to_owned())
}

async fn text(site: &Site, headers: &str) -> String {
    site.fetch("GET", "/", headers).await.text()
}

#[tokio::test(start_paused = true)]
async fn one_cookie_is_in_the_key_while_the_origin_gets_all() {
    let site = Site::configured("key = { cookies = 'group', other_cookies = 'forward' }", echo_cookies);
    assert_eq!(text(&site, "cookie: s=1; group=a").await, "s=1; group=a");
    assert_eq!(text(&site, "cookie: group=a; s=2").await, "s=1; group=a");
    for cookies in ["group=b", "group=a; group=b", "group=b; group=a"] {
        assert_eq!(text(&site, &format!("cookie: {cookies}")).await, cookies);
    }
}

#[tokio::test(start_paused = true)]
async fn i1_a_response_that_changes_a_cookie_of_the_key_is_not_stored() {
    let settings = "key = { cookies = 'group', other_cookies = 'forward' }\ncache.set_cookie = 'strip'";
    for (sent, set, is_stored) in [
        ("s=1", "group=a; path=/", false),
        ("group=b", "group=a", false),
        ("group=a", "group=deleted; Max-Age=0", false),
        ("group=a", "group=a; path=/", true),
        ("s=1", "group=deleted; Max-Age=0", true),
        ("s=1", "s=2", true),
    ] {
        let site = Site::configured(settings, move |_| Reply::fresh("page").header("Set-Cookie", set));
        let first = site.fetch("GET", "/", &format!("cookie: {sent}")).await;
        text(&site, &format!("cookie: {sent}")).await;
        assert_eq!((site.origin_requests(), first.header("set-cookie")), if is_stored { (1, "") } else { (2, set) }, "{sent}, {set}");
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_cookies_do_not_count_for_vary_and_the_others_do() {
    let site = Site::configured("key.drop_cookies = '@analytics'", |request| echo_cookies(request).header("Vary", "Cookie"));
    for (sent, forwarded) in [("_ga=1", ""), ("_ga_X=2; _fbp=3", ""), ("_ga=1; cart=7", "cart=7"), ("cart=7", "cart=7"), ("_ga=4", "")] {
        assert_eq!(text(&site, &format!("cookie: {sent}")).await, forwarded);
    }
    assert_eq!(site.origin_requests(), 2);
    assert_eq!(site.fetch("POST", "/", "cookie: _ga=1").await.text(), "_ga=1");
}

#[tokio::test(start_paused = true)]
async fn dropped_cookies_are_not_in_a_key_that_has_all_cookies() {
    let site = Site::configured("key = { cookies = '*', drop_cookies = '@analytics' }", echo_cookies);
    for (sent, forwarded) in [("_ga=1; member=7", "member=7"), ("_ga=1", ""), ("_ga=2; _fbp=3", ""), ("member=7", "member=7")] {
        assert_eq!(text(&site, &format!("cookie: {sent}")).await, forwarded);
    }
    assert_eq!(site.origin_requests(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_response_is_stored_only_if_it_meets_the_routes_conditions() {
    for (setting, status, header, origin_requests) in [
        ("statuses = [200, 404]", "404 Not Found", "X-A", 1),
        ("statuses = [200, 404]", "301 Moved", "X-A", 2),
        ("store_if = { X-A = '1' }", "200 OK", "X-A", 1),
        ("store_if = { X-A = '1' }", "200 OK", "X-B", 2),
        ("store_unless = { X-A = '1' }", "200 OK", "X-A", 2),
        ("store_unless = { X-A = '2' }", "200 OK", "X-A", 1),
        ("echoed_headers = 'X-A'", "200 OK", "X-A", 1),
        ("echoed_headers = 'X-A'", "200 OK", "X-B", 2),
        ("echoed_headers = 'X-B'", "200 OK", "X-B", 2),
    ] {
        let reply = move |_: &_| Reply::status(status).header("Cache-Control", "max-age=60").header(header, "1").body("page");
        let site = Site::configured(&format!("cache.{setting}"), reply);
        assert_eq!([text(&site, "x-a: 1\nx-b: 2").await, text(&site, "x-a: 1\nx-b: 2").await], ["page", "page"]);
        assert_eq!(site.origin_requests(), origin_requests, "{setting}, {status}, {header}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_304_that_breaks_a_condition_does_not_renew_the_entry() {
    let site = Site::configured("cache.store_unless = { X-Skip = '*' }", |request| match request.header("if-none-match") {
        "" => Reply::page("page").header("Cache-Control", "max-age=5").header("ETag", "\"1\""),
        _ => Reply::status("304 Not Modified").header("Cache-Control", "max-age=60").header("ETag", "\"1\"").header("X-Skip", "1"),
    });
    site.get("/").await;
    sleep(Duration::from_secs(6)).await;
    site.get("/").await;
    assert!(!site.get("/").await.cache_status().contains("hit"));
}

#[tokio::test(start_paused = true)]
async fn browsers_are_told_no_store_on_misses_and_hits_unless_the_response_is_private() {
    let site = Site::configured("cache.browsers = 'no-store'", |request| {
        Reply::page("page").header("Cache-Control", &format!("{}, max-age=60", &request.target[1..])).header("Expires", "0")
    });
    for headers in ["", "", "cache-control: max-age=50"] {
        let page = site.fetch("GET", "/public", headers).await;
        assert_eq!((page.header("cache-control"), page.header("expires")), ("no-store, no-cache, must-revalidate, max-age=0", ""));
    }
    assert_eq!((site.origin_requests(), site.get("/private").await.header("cache-control")), (1, "private, max-age=60"));
}

#[tokio::test(start_paused = true)]
async fn variants_of_a_url_are_stored_apart_and_purged_with_it() {
    let site = Site::configured("key.variant_query = '_rsc'", |request| Reply::fresh(request.target.clone()));
    let targets = ["/a?p=1", "/a?p=1&_rsc=x", "/a?_rsc=y&p=1", "/a?p=2&_rsc=x"];
    for is_purged in [false, true, false] {
        for target in targets {
            assert_eq!(site.get(target).await.text(), target);
        }
        if is_purged {
            site.proxy.purge(&Purge { what: PurgeWhat::Url("site.example/a?p=1".to_owned()), soft: false }).await;
        }
    }
    assert_eq!(targets.map(|target| site.origin.count(target)), [2, 2, 2, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_redirect_within_the_site_keeps_each_clients_campaign_parameters() {
    for (location, expected) in [
        ("/b", "/b?utm_source=N"),
        ("https://site.example/b?p=1#top", "https://site.example/b?p=1&utm_source=N#top"),
        ("/b?utm_source=own", "/b?utm_source=own"),
        ("https://elsewhere.example/b", "https://elsewhere.example/b"),
    ] {
        let reply = move |_: &_| Reply::status("301 Moved").header("Location", location).header("Cache-Control", "max-age=60").body("");
        let site = Site::configured("key.query.drop = '@marketing'", reply);
        for source in ["1", "2"] {
            assert_eq!(site.get(&format!("/a?utm_source={source}")).await.header("location"), expected.replace('N', source));
        }
        assert_eq!((site.get("/a").await.header("location"), site.origin_requests()), (location, 1));
    }
}

#[tokio::test(start_paused = true)]
async fn stale_windows_apply_from_surrogate_control_and_despite_s_maxage_if_the_route_says_so() {
    const DESPITE: &str = "stale = { if_error = '1h', despite_s_maxage = true }";
    for (settings, header, value, status) in [
        (DESPITE, "Cache-Control", "s-maxage=5", 200),
        (DESPITE, "Cache-Control", "s-maxage=5, must-revalidate", 503),
        ("stale.if_error = '1h'", "Cache-Control", "s-maxage=5", 503),
        ("", "Surrogate-Control", "max-age=5, stale-if-error=60", 200),
        ("", "Surrogate-Control", "max-age=5, stale-while-revalidate=60", 200),
        ("", "Surrogate-Control", "max-age=5", 503),
    ] {
        let site = Site::configured(settings, move |request| match request.number {
            1 => Reply::page("page").header(header, value),
            _ => Reply::status("503 Down").body(""),
        });
        site.get("/").await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(site.get("/").await.status, status, "{settings}, {value}");
    }
}
