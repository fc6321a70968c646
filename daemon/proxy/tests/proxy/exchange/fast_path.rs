//! A hit is the same whether it is served from the connection's buffer, from a parsed request, or by the asynchronous phases.

use std::time::Duration;

use isochrone_proxy::CacheResult;
use isochrone_proxy::front::SimpleRequest;
use tokio::time::sleep;

use crate::rig::memory::Site;
use crate::rig::{Client, respond};

pub(super) const PLAIN: SimpleRequest<'_> = SimpleRequest {
    is_head: false,
    target: "/",
    host: b"site.example",
    accept_encoding: None,
    cookie: None,
    if_none_match: None,
    if_modified_since: None,
    fields: &[],
};

#[tokio::test(start_paused = true)]
async fn a_fast_path_hit_is_logged_and_equals_a_parsed_hit() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60\netag: \"1\"\nx-own: 7", "hello"));
    assert_eq!(site.fast_path(&PLAIN), None, "nothing is stored");
    site.get("/").await;
    sleep(Duration::from_secs(5)).await;
    let hit = site.get("/").await;
    let fast = site.fast_path(&PLAIN).unwrap();
    assert_eq!(fast.head.lines().next(), Some("HTTP/1.1 200 Scripted"));
    assert_eq!(fast.headers, hit.headers);
    assert_eq!(fast.text(), "hello");
    let last = site.reports().pop().unwrap();
    assert_eq!((last.answered_by, last.bytes, last.target.to_string().as_str()), (CacheResult::Hit, 5, "http://site.example/"));
}

#[tokio::test(start_paused = true)]
async fn a_client_with_a_current_copy_gets_no_body_on_the_fast_path() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60\netag: \"1\"", "hello"));
    site.get("/").await;
    let hit = site.fetch("GET", "/", "if-none-match: \"1\"").await;
    let fast = site.fast_path(&SimpleRequest { if_none_match: Some(b"\"1\""), ..PLAIN }).unwrap();
    assert_eq!(fast.head.lines().next(), Some("HTTP/1.1 304 Not Modified"));
    assert_eq!(fast.headers, hit.headers);
    assert_eq!(fast.text(), "");
    assert_eq!(site.fast_path(&SimpleRequest { if_none_match: Some(b"\"1\", \"2\""), ..PLAIN }), None, "a list takes the slow path");
}

#[tokio::test(start_paused = true)]
async fn the_fast_path_serves_nothing_that_has_changed() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60", "hello"));
    let ready = || async {
        site.get("/").await;
        site.get("/").await;
        assert!(site.fast_path(&PLAIN).is_some());
    };
    ready().await;
    site.purge_all().await;
    assert_eq!(site.fast_path(&PLAIN), None, "purged");
    ready().await;
    site.fetch("POST", "/", "").await;
    assert_eq!(site.fast_path(&PLAIN), None, "changed by an unsafe request");
    ready().await;
    site.proxy.activate(&isochrone_config::SiteList::default()).unwrap();
    assert_eq!(site.fast_path(&PLAIN), None, "the route is gone");
}

#[tokio::test(start_paused = true)]
async fn the_fast_path_selects_the_variant_and_serves_nothing_stale() {
    let site = Site::new(|seen| match seen.target.as_str() {
        "/" => respond(200, "cache-control: max-age=10", "hello"),
        _ => respond(200, "cache-control: max-age=10\nvary: x-tone", "hello"),
    });
    for _ in 0..2 {
        site.get("/").await;
        site.get("/varies").await;
    }
    assert!(site.fast_path(&PLAIN).is_some());
    assert!(site.fast_path(&SimpleRequest { target: "/varies", ..PLAIN }).is_some());
    let tone = [httparse::Header { name: "X-Tone", value: b"soft" }];
    assert_eq!(site.fast_path(&SimpleRequest { target: "/varies", fields: &tone, ..PLAIN }), None);
    assert_eq!(site.fast_path(&SimpleRequest { host: b"other.example", ..PLAIN }), None);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(site.fast_path(&PLAIN), None);
}

#[tokio::test(start_paused = true)]
async fn the_fast_path_serves_compressed_copies_to_clients_that_accept_them() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60\ncontent-type: text/plain", "hello ".repeat(1000)));
    site.get("/").await;
    let brotli = SimpleRequest { accept_encoding: Some(b"gzip, br"), ..PLAIN };
    while site.fast_path(&brotli).is_none() {
        site.fetch("GET", "/", "accept-encoding: gzip, br").await;
        sleep(Duration::from_millis(1)).await;
    }
    let fast = site.fast_path(&brotli).unwrap();
    assert_eq!((fast.header("content-encoding"), fast.header("vary")), ("br", "accept-encoding"));
    assert_eq!(fast.header("content-length"), fast.body.len().to_string());
    assert_eq!(site.fast_path(&PLAIN).unwrap().body.len(), 6000);
}
