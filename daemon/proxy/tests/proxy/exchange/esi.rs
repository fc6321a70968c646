//! Edge Side Includes: pages are assembled for each client from separately cached fragments.

use std::io::{Read, Write};
use std::time::Duration;

use http_body_util::BodyExt;
use isochrone_auth::signed_url;
use isochrone_proxy::cache::{Purge, PurgeWhat};
use isochrone_test_origin::{OriginRequest, Reply};
use tokio::time::{Instant, sleep};

use crate::rig::memory::Site;
use crate::rig::{Client, End, request};

const ESI: &str = "esi = 'on'";

fn template(text: impl Into<String>) -> Reply {
    Reply::fresh(text.into()).header("Content-Type", "text/html").header("Surrogate-Control", "content=\"ESI/1.0\"")
}

fn include(src: &str) -> String {
    format!("<esi:include src=\"{src}\"/>")
}

fn shop(request: &OriginRequest) -> Reply {
    match request.target.as_str() {
        "/menu" => Reply::page(format!("menu{}", request.number)).header("Cache-Control", "max-age=10").header("Surrogate-Key", "menu"),
        "/me" => Reply::page(request.header("cookie").to_owned()).header("Cache-Control", "private").header("Set-Cookie", "a=1"),
        _ => template(format!("<p>{}|{}</p>", include("menu"), include("http://site.example/me"))).header("ETag", "\"1\""),
    }
}

#[tokio::test(start_paused = true)]
async fn i1_a_private_fragment_is_fetched_for_each_client_and_the_page_is_not_shareable() {
    // The page's own route removes the cookies that the fragment needs.
    let site = Site::configured("esi = 'on'\n[[origin.rule]]\nmatch.path = '/'\nkey.cookies = []", shop);
    for user in ["user=ann", "user=bo", "user=ann"] {
        let page = site.fetch("GET", "/", &format!("cookie: {user}")).await;
        assert!(page.text().ends_with(&format!("|{user}</p>")), "{page:?}");
        assert_eq!(page.header("content-length"), page.text().len().to_string());
        let shown = ["cache-control", "etag", "set-cookie", "surrogate-control"].map(|name| page.header(name));
        assert_eq!(shown, ["private, no-cache", "", "", ""]);
    }
    assert_eq!(["/", "/menu", "/me"].map(|target| site.origin.count(target)), [1, 1, 3]);
    assert!(site.origin.requests()[0].header("surrogate-capability").contains("ESI/1.0"));
}

#[tokio::test(start_paused = true)]
async fn a_fragment_has_its_own_lifetime_and_tags() {
    let site = Site::configured(ESI, shop);
    let first = site.get("/").await.text();
    site.proxy.purge(&Purge { what: PurgeWhat::Tag("menu".to_owned()), soft: false }).await;
    let purged = site.get("/").await.text();
    assert_eq!(site.get("/").await.text(), purged);
    sleep(Duration::from_secs(11)).await;
    assert!(first != purged && purged != site.get("/").await.text());
    assert_eq!(["/", "/menu"].map(|target| site.origin.count(target)), [1, 3]);
}

#[tokio::test(start_paused = true)]
async fn fragments_are_fetched_in_parallel_and_streamed_in_order() {
    let site = Site::configured(ESI, |request| match request.target[1..].parse() {
        Ok(seconds) => Reply::page(request.target.clone()).after(Duration::from_secs(seconds)),
        Err(_) => template(format!("start{}{}{}end", include("/3"), include("/1"), include("/5"))),
    });
    let (began, mut body, mut arrivals) = (Instant::now(), site.open(request("GET", "/", "")).await.into_body(), Vec::new());
    while let Some(frame) = body.frame().await {
        arrivals.push(format!("{}@{}", String::from_utf8_lossy(&frame.unwrap().into_data().unwrap()), began.elapsed().as_secs()));
    }
    assert_eq!(arrivals, ["start@0", "/3@3", "/1@3", "/5@5", "end@5"]);
}

fn faulty(request: &OriginRequest) -> Reply {
    let target = request.target.as_str();
    match target.split_once('?').unwrap_or((target, "")) {
        ("/page", tag) => template(format!("a<esi:include {}/>b", tag.replace('~', "\"").replace('+', " "))),
        ("/ok", _) => Reply::fresh("ok"),
        ("/loop", _) => template(include("/loop")),
        ("/deep", depth) => template(include(&format!("/deep?{depth}1"))),
        ("/wide", _) => template(include("/ok").repeat(300)),
        ("/huge", _) => Reply::page("x".repeat(9 << 20)),
        ("/choose", _) => template("<esi:choose>"),
        ("/cut", _) => Reply::status("200 OK").header("Content-Length", "9").then("half").close(),
        ("/endless", _) => Reply::status("200 OK").open_chunks(&["x"; 100], Duration::from_secs(1)),
        _ => Reply::status("500 Failed").body("stack trace"),
    }
}

const GUARDED: &str = "[[origin.rule]]\nmatch.path = '/admin'\nrespond = 403\n\
    [[origin]]\nhosts = ['other.example', '*']\nupstreams = 'http://origin.internal'";

#[tokio::test(start_paused = true)]
async fn with_strict_a_failed_include_is_an_error_with_its_reason_unless_alt_or_onerror_covers_it() {
    let site = Site::configured(&format!("esi = {{ mode = 'on', strict = true, max_includes = 256 }}\n{GUARDED}"), faulty);
    for (src, reason) in [
        ("/500", "got status 500"),
        ("/admin", "got status 403"),
        ("/loop", "form a loop"),
        ("/deep", "more than 5 deep"),
        ("/wide", "more than 256"),
        ("/huge", "more than 8 MiB"),
        ("/choose", "is not supported"),
        ("/cut", "is incomplete"),
        ("http://other.example/ok", "leaves the site"),
        ("//unknown.example/ok", "leaves the site"),
        ("file:///ok", "invalid URL"),
    ] {
        let page = site.get(&format!("/page?src=~{src}~")).await;
        assert!(page.status == 502 && page.text().contains(reason) && page.cache_status().ends_with("detail=esi"), "{src}: {page:?}");
        assert_eq!(site.get(&format!("/page?src=~{src}~+alt=~/ok~")).await.text(), "aokb", "{src}");
        assert_eq!(site.get(&format!("/page?src=~{src}~+alt=~/500~+onerror=~continue~")).await.text(), "ab", "{src}");
    }
    assert!(site.origin.requests().iter().all(|request| request.header("host") == "site.example" && request.target != "/admin"));
}

#[tokio::test(start_paused = true)]
async fn an_include_that_never_ends_aborts_the_page_at_the_timeout() {
    let (site, began) = (Site::configured("esi = { mode = 'on', strict = true, timeout = '4s' }", faulty), Instant::now());
    let End::Truncated(error) = site.get("/page?src=~/endless~").await.end else { panic!("the body is complete") };
    let error = error.to_string();
    assert!(error.contains("esi.timeout (4s): /endless") && began.elapsed().as_secs() == 4, "{error}");
    assert_eq!(site.get("/page?src=~/endless~+alt=~/ok~").await.text(), "aokb");
}

#[tokio::test(start_paused = true)]
async fn conditions_and_ranges_do_not_apply_to_the_template() {
    let site = Site::configured(ESI, shop);
    for headers in ["range: bytes=0-5", "if-none-match: \"1\"", "range: bytes=0-5", "range: bytes=900-", "if-none-match: *"] {
        let page = site.fetch("GET", "/", headers).await;
        assert!(page.status == 200 && page.text().starts_with("<p>menu"), "{headers}: {page:?}");
    }
    let head = site.fetch("HEAD", "/", "").await;
    assert_eq!((head.text().as_str(), head.header("content-length")), ("", ""));
}

#[tokio::test(start_paused = true)]
async fn an_uncached_and_compressed_template_is_assembled_and_compressed_again() {
    let site = Site::configured("esi = 'always'", |request| {
        if request.target == "/ok" {
            return Reply::fresh("ok".repeat(1000)).header("Content-Type", "text/plain");
        }
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(format!("a{}b", include("/ok")).as_bytes()).unwrap();
        Reply::page(gzip.finish().unwrap()).header("Content-Type", "text/html; charset=UTF-8").header("Content-Encoding", "gzip")
    });
    for method in ["GET", "POST"] {
        let page = site.fetch(method, "/", "accept-encoding: br, gzip").await;
        let mut text = String::new();
        flate2::read::GzDecoder::new(&page.whole().body[..]).read_to_string(&mut text).unwrap();
        assert_eq!(text, format!("a{}b", "ok".repeat(1000)));
    }
    assert!(site.origin.requests().iter().all(|request| request.header("accept-encoding") == "identity"));
}

#[tokio::test(start_paused = true)]
async fn tags_are_text_unless_the_site_and_the_response_ask_for_esi() {
    let off = Site::configured("", shop);
    assert!(off.fetch("GET", "/", "surrogate-capability: x=\"ESI/1.0\"").await.text().contains("<esi:include"));
    assert_eq!(off.origin.last().header("surrogate-capability"), "");
    for (settings, kind) in [(ESI, "text/html"), ("esi = 'always'", "text/plain")] {
        let site = Site::configured(settings, move |_| Reply::fresh(include("/a")).header("Content-Type", kind));
        assert_eq!([site.get("/").await.text(), site.get("/").await.text()], [include("/a"), include("/a")]);
    }
}

#[tokio::test(start_paused = true)]
async fn includes_count_only_against_the_rate_limit_of_their_own_rule() {
    let limit = "rate_limit = { requests = 2, per = '1h' }";
    let site = Site::configured(&format!("{ESI}\n{limit}"), shop);
    assert_eq!([site.get("/").await.status, site.get("/").await.status, site.get("/").await.status], [200, 200, 429]);
    let site = Site::configured(&format!("{ESI}\n[[origin.rule]]\nmatch.path = '/menu'\n{limit}"), shop);
    for has_menu in [true, true, false] {
        assert_eq!(site.get("/").await.text().contains("menu"), has_menu);
    }
}

#[tokio::test(start_paused = true)]
async fn by_default_a_failed_include_or_an_invalid_tag_is_left_out() {
    let site = Site::configured(&format!("{ESI}\n{GUARDED}"), faulty);
    for src in ["/500", "/admin", "/loop", "/deep", "/choose", "/cut", "/endless", "http://other.example/ok", "file:///ok", ""] {
        let page = site.get(&format!("/page?src=~{src}~")).await;
        assert!(page.status == 200 && page.text() == "ab", "{src}: {page:?}");
    }
    assert_eq!(site.get("/wide").await.text(), "ok".repeat(300));
    assert_eq!(site.get("/page?src=~/huge~").await.text().len(), (9 << 20) + 2);
    site.configure("esi = { mode = 'on', max_includes = 3 }");
    assert_eq!(site.get("/wide").await.text(), "okokok");
}

#[tokio::test(start_paused = true)]
async fn a_fragment_is_streamed_when_other_clients_hold_the_memory() {
    let site =
        Site::configured(ESI, |request| if request.target == "/" { template(include("/menu")) } else { Reply::fresh("m".repeat(300_000)) });
    site.get("/").await;
    let mut unread = Vec::new();
    for _ in 0..400 {
        unread.push(site.open(request("GET", "/", "")).await);
    }
    assert_eq!(site.get("/").await.text().len(), 300_000);
}

#[tokio::test(start_paused = true)]
async fn a_template_stays_one_after_a_304_that_does_not_declare_esi() {
    let site = Site::configured(ESI, |request| match request.find_header("if-none-match") {
        Some(_) => Reply::status("304 Not Modified").header("ETag", "\"1\"").header("Surrogate-Control", "max-age=60"),
        None => shop(request),
    });
    for _ in 0..3 {
        assert!(site.get("/").await.text().starts_with("<p>menu"));
        sleep(Duration::from_secs(4000)).await;
    }
    assert!(site.origin.requests().iter().any(|request| request.find_header("if-none-match").is_some()));
}

#[tokio::test(start_paused = true)]
async fn i8_a_signature_covers_the_includes_of_its_page_that_have_the_same_access() {
    let key = "k".repeat(32);
    let settings =
        format!("{ESI}\naccess.signed_url.key = '{key}'\n[[origin.rule]]\nmatch.path = '/me'\naccess.signed_url.key = 'other{key}'");
    let site = Site::configured(&settings, shop);
    let link = signed_url::sign(&signed_url::SigningKey::new(key.as_bytes()), "site.example", "/", 4_000_000_000);
    assert!(site.get(&link).await.text().starts_with("<p>menu"));
    assert_eq!(site.origin.count("/me"), 0);
    assert_eq!(site.get("/menu").await.status, 403);
}
