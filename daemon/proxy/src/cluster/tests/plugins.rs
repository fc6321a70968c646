//! Replays each plugin's purge requests against three regions, one of them partitioned, and checks which entries are purged.

use std::sync::Arc;

use tokio::time::Instant;

use super::ms;
use super::world::{CLIENT, World, ok, origin};
use crate::rig::{Client, request_to};

const CMS: &str = "192.0.2.5";
/// The key is `test`.
const RIGHTS: &str =
    "purge = { clients = \"192.0.2.5\", key_sha256 = \"9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08\" }";

/// Each page's letter, URL and tags. The last one belongs to an origin that the CMS may not purge.
const PAGES: [(char, &str, &str); 7] = [
    ('f', "/", "front"),
    ('a', "/news/1", "node:1 cat_p_1 /books/1"),
    ('b', "/news/11", "node:11 cat_p_11 /books/11"),
    ('q', "/news/1?page=2", "list"),
    ('c', "/about", "post-3 cat_c_3 /authors/3"),
    ('i', "/logo.png", "image"),
    ('x', "other.example/news/1", "node:1 cat_p_1 /books/1"),
];
const ALL: &str = "fabqci";

const SITE: &str = "shop.example";
/// The proxy's address, as the CMS knows it.
const OWN: &str = "cache.internal:6081";
/// The admin listener.
const API: &str = "cache.internal:9090";

/// The method and target, `Host`, further header lines with an optional body, and the letters of the pages that are purged.
type PluginCase<'a> = (&'a str, &'a str, &'a str, &'a str);

async fn world(preset: &str) -> Arc<World> {
    let settings = format!("preset = {preset:?}\n{RIGHTS}\n{}", origin("other.example", ""));
    World::new(3, &settings, |request| {
        assert_eq!(request.method, "GET", "no purge reaches the origin");
        let place = PAGES.iter().position(|page| request.target == page.1).expect("no purge reaches the origin");
        let response = ok("max-age=3600", request.number.to_string()).header("cache-tags", PAGES[place].2);
        let response = response.header("content-type", if PAGES[place].0 == 'i' { "image/png" } else { "text/html" });
        response.header("typo3-pid", &place.to_string()).header("typo3-sitename", "My Shop")
    })
    .await
}

/// Returns the response's status, and its `Isochrone-Purge` header or its body.
async fn send(world: &World, client: &str, (line, host, rest, _): PluginCase<'_>) -> (u16, String) {
    let (headers, body) = rest.split_once("\n\n").unwrap_or((rest, ""));
    let (method, target) = line.split_once(' ').unwrap();
    let request = request_to(host, method, target, headers);
    if host == API {
        let (head, _) = request.into_parts();
        let response = crate::compat::handle(&world.proxy(0), &head, body.as_bytes(), false).await;
        return (response.status().as_u16(), format!("{:?} {}", response.headers().get("isochrone-purge"), response.body()));
    }
    let got = world.site(0).for_address(client).send(request).await;
    (got.status.as_u16(), format!("{:?} {}", got.headers.get("isochrone-purge"), got.text()))
}

/// For each region, the letters of the pages that the origin generated after its first `count` requests.
async fn newer_than(world: &World, count: usize) -> [String; 3] {
    let mut newer: [String; 3] = Default::default();
    for (daemon, (letter, page, _)) in (0..3).flat_map(|daemon| PAGES.map(|page| (daemon, page))) {
        newer[daemon].extend((world.get(daemon, page).await.text().parse::<usize>().unwrap() > count).then_some(letter));
    }
    newer
}

async fn replay(preset: &str, cases: &[PluginCase<'_>]) {
    let world = world(preset).await;
    newer_than(&world, 0).await;
    for case in cases {
        world.partition(2);
        let (requests, began) = (world.origin_requests(), Instant::now());
        let (status, report) = send(&world, if case.2.contains(": test") { CLIENT } else { CMS }, *case).await;
        assert!(status == 200 && began.elapsed() < ms(1000), "{case:?}: {status} {report}");
        assert!(report.contains("regions=2/3") || case.0 == "GET /about", "{case:?}: {report}");
        world.heal().await;
        assert_eq!(newer_than(&world, requests).await, [case.3; 3], "{case:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn wordpress() {
    let cases = [
        // Proxy Cache Purge, WP Rocket
        ("PURGE /news/1?page=2", SITE, "X-Purge-Method: default", "q"),
        ("PURGE /.*", SITE, "X-Purge-Method: regex", ALL),
        ("PURGE /", SITE, "X-Purge-Method: default", "f"),
        ("PURGE /news/1.*", SITE, "X-Purge-Method: regex", "abq"),
        ("PURGE /", SITE, "X-Purge-Method: tags\nX-Cache-Tags-Pattern: post-3|front", "fc"),
        ("PURGE /", SITE, "X-Purge-Method: ban-regex\nX-Ban-Regex: ^/news/1+$", "ab"),
        ("PURGE /news/1", SITE, "X-Datadog-Tags: a=b\nX-Forwarded-Prefix: /\nX-Host: a\nX-Purge-Token: a\nCache-Control: no-cache", "a"),
        // W3 Total Cache
        (r"PURGE /([a-z]*?)ogo([a-z]*)?\.png", SITE, "", "i"),
        ("PURGE /news/1", SITE, "X-Purge-Key: test\nConnection: close", "a"),
        ("PURGE /.*", SITE, "", ALL),
        // Nginx Helper
        ("PURGE /purgeall", SITE, "", ALL),
        ("GET /purge/news/1", SITE, "", "a"),
        ("GET /purge/feed/atom/", SITE, "", ""),
        // Fastly
        ("POST /compat/fastly/service/SU1Z0/purge", API, "Fastly-Key: test\nFastly-Soft-Purge: 1\nSurrogate-Key: node:1 post-3", "ac"),
        ("POST /compat/fastly/service/SU1Z0/purge/node%3A11", API, "Fastly-Key: test", "b"),
        ("POST /compat/fastly/service/SU1Z0/purge_all", API, "Fastly-Key: test", ALL),
        ("POST /compat/fastly/purge/shop.example/news/1?page=2", API, "Fastly-Key: test", "q"),
        ("POST /about", SITE, "Fastly-Key: test", "c"),
        // Cloudflare
        (
            "DELETE /compat/cloudflare/zones/shop.example/purge_cache",
            API,
            "X-Auth-Key: test\n\n{\"files\":[\"https:\\/\\/shop.example\\/about\"]}",
            "c",
        ),
        ("DELETE /compat/cloudflare/client/v4/zones/1/purge_cache", API, "Authorization: Bearer test\n\n{\"purge_everything\":true}", ALL),
    ];
    replay("wordpress", &cases).await;
}

#[tokio::test(start_paused = true)]
async fn drupal() {
    let cases = [
        ("BAN /tags", OWN, "Cache-Tags: node:1 list", "aq"),
        ("PURGE /about", SITE, "", "c"),
        ("BAN /news/*", SITE, "", "abq"),
        ("BAN /*/11", SITE, "", "b"),
        ("BAN /.*", SITE, "", ALL),
        ("BAN /", OWN, "Cache-Tags: node:1|front|post-3", "fac"),
        ("BAN /", OWN, r"Purge-Cache-Tags: (^|\s)(node\:1|list)(\s|$)", "aq"),
        ("URIBAN /logo.png", OWN, "", "i"),
    ];
    replay("drupal", &cases).await;
}

#[tokio::test(start_paused = true)]
async fn magento() {
    let cases = [
        ("PURGE /", OWN, "X-Magento-Tags-Pattern: ((^|,)cat_p_1(,|$))|((^|,)cat_c_3(,|$))", "ac"),
        ("PURGE /", "shop.example:80", "X-Magento-Tags-Pattern: ((^|,)cat_p_11(,|$))", "b"),
        ("PURGE /", OWN, "X-Magento-Tags-Pattern: .*", ALL),
        ("PURGE /", OWN, "X-Pool: blue", ALL),
        ("PURGE /", OWN, "X-Pool: blue\nX-Magento-Tags-Pattern: ((^|,)cat_p_11(,|$))", ALL),
        ("PURGE /", OWN, "X-Magento-Tags-Pattern: cat_p_1\nX-Magento-Tags-Pattern: cat_c_3\nxkey: image", "aci"),
    ];
    replay("magento", &cases).await;
}

#[tokio::test(start_paused = true)]
async fn shopware() {
    replay("shopware", &[("PURGE /", OWN, "xkey: node:1 image", "ai"), ("PURGE /about", OWN, "", "c"), ("PURGE /", OWN, "", ALL)]).await;
    replay("shopware", &[("BAN /", OWN, "", ALL), ("BAN /11", OWN, "", "b")]).await;
}

#[tokio::test(start_paused = true)]
async fn fos_http_cache() {
    let cases = [
        // Varnish
        ("PURGE /about", SITE, "Connection: Close", "c"),
        ("BAN /", OWN, "X-Cache-Tags: (^|,)(node\\:1|post\\-3)(,|$)\nX-Host: .*\nX-Url: .*\nX-Content-Type: .*\nConnection: Close", "ac"),
        ("BAN /", SITE, "X-Host: ^(shop.example|other.example)$\nX-Url: ^/news/\nX-Content-Type: .*", "abq"),
        ("BAN /", OWN, "X-Host: .*\nX-Url: /news/\\d$\nX-Content-Type: .*", "a"),
        ("BAN /", OWN, "X-Host: .*\nX-Url: .*\nX-Content-Type: image/.*", "i"),
        ("BAN /", OWN, "X-Host: .*\nX-Url: .*\nX-Content-Type: .*", ALL),
        ("BAN /", OWN, "X-Host: ^(Shop.example:8080)$\nX-Url: ^/ab.ut$", "c"),
        ("PURGEKEYS /", OWN, "xkey-softpurge: node:1 front", "fa"),
        ("GET /about", SITE, "Cache-Control: no-cache", "c"),
        // nginx
        ("GET /about", SITE, "X-Refresh: 1", "c"),
        // Symfony
        ("PURGETAGS /", SITE, "X-Cache-Tags: node:1,list", "aq"),
        ("PURGE /", SITE, "Clear-Cache: true", ALL),
        // Fastly
        ("PURGE http://shop.example/news/11", SITE, "Fastly-Key: test\nFastly-Soft-Purge: 1", "b"),
        ("POST /service/1/purge", API, "Fastly-Key: test\n\n{\"surrogate_keys\":[\"node:1\",\"image\"]}", "ai"),
        // Cloudflare
        ("POST /client/v4/zones/1/purge_cache", API, "Authorization: Bearer test\n\n{\"tags\":[\"node:1\"]}", "a"),
        (
            "POST /client/v4/zones/1/purge_cache",
            API,
            "Authorization: Bearer test\n\n{\"files\":[{\"url\":\"http://shop.example/\",\"headers\":{}}]}",
            "f",
        ),
    ];
    replay("symfony", &cases).await;
    // nginx with a location for purges
    replay("wordpress", &[("PURGE /purge/about", SITE, "", "c")]).await;
}

#[tokio::test(start_paused = true)]
async fn api_platform() {
    let cases = [
        ("BAN /", OWN, r"ApiPlatform-Ban-Regex: (^|\,)/books/1($|\,)", "a"),
        ("BAN /", OWN, r"ApiPlatform-Ban-Regex: ((^|\,)/books/1($|\,))|((^|\,)/authors/3($|\,))", "ac"),
        ("BAN /", OWN, r"ApiPlatform-Ban-Regex: (/books/11|/authors/3)($|\,)", "bc"),
        ("PURGE /", OWN, "xkey: /books/1 /authors/3", "ac"),
    ];
    replay("api-platform", &cases).await;
}

#[tokio::test(start_paused = true)]
async fn typo3() {
    let cases = [
        ("BAN /", OWN, "Varnish-Ban-TYPO3-Pid: 1\nVarnish-Ban-TYPO3-Sitename: My Shop", "a"),
        ("BAN /", OWN, "Varnish-Ban-All: 1\nVarnish-Ban-TYPO3-Sitename: My Shop", ALL),
        ("BAN /", OWN, "X-Ban-Tags: post-3", "c"),
        ("BAN /", OWN, "X-Ban-All: 1", ALL),
        ("BAN /", OWN, r"X-Ban-Regex: \.png$", "i"),
    ];
    replay("typo3", &cases).await;
}

#[tokio::test(start_paused = true)]
async fn a_rejected_request_gives_a_reason_and_purges_nothing() {
    let (world, long) = (world("wordpress").await, format!("xkey: {}", "x".repeat(10_241)));
    let cases = [
        (CLIENT, 405, ("BAN /", OWN, "X-Ban-All: 1", "may not purge")),
        (CLIENT, 405, ("GET /purge/about", SITE, "", "may not purge")),
        (CMS, 400, ("PURGE /", SITE, "X-LiteSpeed-Purge: tag=front", "x-litespeed-purge")),
        (CMS, 400, ("PURGE /", SITE, "xkey: front\nX-Invalidate-Tag: list", "x-invalidate-tag")),
        (CMS, 400, ("PURGE /", SITE, "X-Url: ^/news", "x-url")),
        (CMS, 400, ("PURGE /", SITE, "X-Purge-Method: directory", "directory")),
        (CMS, 400, ("PURGE /", SITE, "X-Purge-Method: tags", "X-Cache-Tags-Pattern")),
        (CMS, 400, ("PURGE /", SITE, "Content-Length: 2\n\n{}", "the body is not read")),
        (CMS, 400, ("PURGE /", SITE, "xkey: node:*", "wildcard")),
        (CMS, 400, ("BAN /", OWN, "Cache-Tags: node:[0-9]+", "whole tags")),
        (CMS, 400, ("BAN /", OWN, "X-Url: ^https://shop.example/news", "matches no path")),
        (CMS, 400, ("BAN /", OWN, "X-Host: nowhere\nX-Url: png$", "nowhere")),
        (CMS, 200, ("GET /client/v4/zones?page=2", API, "X-Auth-Key: test", "\"result\":[]")),
        (CMS, 200, ("GET /client/v4/zones?name=contains%3Aexample", API, "X-Auth-Key: test", "\"total_count\":1")),
        (CMS, 400, ("GET /client/v4/zones?page=0", API, "X-Auth-Key: test", "above 0")),
        (CMS, 200, ("GET /client/v4/user/tokens/verify", API, "Authorization: Bearer test", "\"status\":\"active\"")),
        (CMS, 200, ("GET /tokens/self", API, "Fastly-Key: test", "[\"purge_all\",\"purge_select\"]")),
        (CMS, 401, ("GET /tokens/self", API, "Fastly-Key: wrong", "\"msg\"")),
        (CLIENT, 405, ("POST /", SITE, "Fastly-Key: wrong", "may not purge")),
        (CMS, 405, ("PURGE /.*", "other.example", "X-Purge-Key: test", "may not purge")),
        (CMS, 400, ("PURGE /about", OWN, "", "cache.internal")),
        (CMS, 400, ("BAN /", OWN, "", "in a header")),
        (CMS, 400, ("BAN /", OWN, "Cache-Tags:", "empty")),
        (CMS, 400, ("BAN /", OWN, "X-Url: (", "unclosed group")),
        (CMS, 400, ("PURGE /", OWN, "X-Magento-Tags-Pattern: cat_.*", "whole tags")),
        (CMS, 400, ("PURGE /", OWN, &long, "10240 bytes")),
        (CMS, 403, ("POST /service/other.example/purge_all", API, "Fastly-Key: test", "may not purge")),
        (
            CMS,
            403,
            ("POST /client/v4/zones/1/purge_cache", API, "X-Auth-Key: test\n\n{\"hosts\":[\"other.example\"]}", "\"success\":false"),
        ),
        (CMS, 400, ("POST /client/v4/zones/1/purge_cache", API, "X-Auth-Key: test\n\n{}", "nothing")),
        (CMS, 200, ("GET /client/v4/zones/?name=shop.example", API, "X-Auth-Key: test", "\"id\":\"shop.example\"")),
        (CMS, 200, ("GET /client/v4/zones/?name=other.example", API, "X-Auth-Key: test", "\"result\":[]")),
    ];
    newer_than(&world, 0).await;
    let requests = world.origin_requests();
    for (client, expected, case) in cases {
        let (status, report) = send(&world, client, case).await;
        assert!(status == expected && report.contains(case.3), "{case:?}: {status} {report}");
    }
    assert_eq!(newer_than(&world, requests).await, [""; 3]);
}
