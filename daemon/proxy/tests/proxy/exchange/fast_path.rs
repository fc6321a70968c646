//! A hit is the same whether it is served from the connection's buffer, from a parsed request, or by the asynchronous phases.

use std::collections::BTreeMap;
use std::time::Duration;

use isochrone_proxy::CacheResult;
use isochrone_proxy::front::{FastPathBody, SimpleRequest};
use tokio::time::sleep;

use crate::scripted_origin::respond;
use crate::scripted_site::{Site, client_info};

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

/// The response's headers, with the status as one of them, and its body.
type FastPathResponse = (BTreeMap<String, String>, Vec<u8>);

fn fast_path(site: &Site, request: &SimpleRequest<'_>) -> Option<FastPathResponse> {
    let mut head = Vec::new();
    let body = match site.proxy.try_fast_path(request, &client_info(), &mut head)? {
        FastPathBody::Whole(bytes) => bytes.to_vec(),
        FastPathBody::Pieces(pieces) => pieces.concat(),
    };
    let head = String::from_utf8(head).unwrap();
    let lines = head.strip_suffix("\r\n").unwrap().split("\r\n");
    Some((
        lines.map(|line| line.split_once(": ").unwrap_or(("status", line))).map(|(name, value)| (name.into(), value.into())).collect(),
        body,
    ))
}

#[tokio::test(start_paused = true)]
async fn a_fast_path_hit_is_logged_and_equals_a_parsed_hit() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60\netag: \"1\"\nx-own: 7", "hello"));
    assert_eq!(fast_path(&site, &PLAIN), None, "nothing is stored");
    site.get("/").await;
    sleep(Duration::from_secs(5)).await;
    let hit = site.get("/").await;
    let (mut headers, body) = fast_path(&site, &PLAIN).unwrap();
    assert_eq!(headers.remove("status").as_deref(), Some("HTTP/1.1 200 Scripted"));
    assert_eq!(headers, hit.headers.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned())).collect());
    assert_eq!(body, b"hello");
    let last = site.reports().pop().unwrap();
    assert_eq!((last.answered_by, last.bytes, last.target.to_string().as_str()), (CacheResult::Hit, 5, "http://site.example/"));
}

#[tokio::test(start_paused = true)]
async fn a_client_with_a_current_copy_gets_no_body_on_the_fast_path() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60\netag: \"1\"", "hello"));
    site.get("/").await;
    let hit = site.fetch("GET", "/", "if-none-match: \"1\"").await;
    let (mut headers, body) = fast_path(&site, &SimpleRequest { if_none_match: Some(b"\"1\""), ..PLAIN }).unwrap();
    assert_eq!(headers.remove("status").as_deref(), Some("HTTP/1.1 304 Not Modified"));
    assert_eq!(headers, hit.headers.iter().map(|(name, value)| (name.to_string(), value.to_str().unwrap().to_owned())).collect());
    assert_eq!(body, b"");
    assert_eq!(fast_path(&site, &SimpleRequest { if_none_match: Some(b"\"1\", \"2\""), ..PLAIN }), None, "a list takes the slow path");
}

#[tokio::test(start_paused = true)]
async fn the_fast_path_serves_nothing_that_has_changed() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60", "hello"));
    let ready = || async {
        site.get("/").await;
        site.get("/").await;
        assert!(fast_path(&site, &PLAIN).is_some());
    };
    ready().await;
    site.purge_all().await;
    assert_eq!(fast_path(&site, &PLAIN), None, "purged");
    ready().await;
    site.fetch("POST", "/", "").await;
    assert_eq!(fast_path(&site, &PLAIN), None, "changed by an unsafe request");
    ready().await;
    site.proxy.activate(&isochrone_config::SiteList::default()).unwrap();
    assert_eq!(fast_path(&site, &PLAIN), None, "the route is gone");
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
    assert!(fast_path(&site, &PLAIN).is_some());
    assert!(fast_path(&site, &SimpleRequest { target: "/varies", ..PLAIN }).is_some());
    let tone = [httparse::Header { name: "X-Tone", value: b"soft" }];
    assert_eq!(fast_path(&site, &SimpleRequest { target: "/varies", fields: &tone, ..PLAIN }), None);
    assert_eq!(fast_path(&site, &SimpleRequest { host: b"other.example", ..PLAIN }), None);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(fast_path(&site, &PLAIN), None);
}

#[tokio::test(start_paused = true)]
async fn the_fast_path_serves_compressed_copies_to_clients_that_accept_them() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60\ncontent-type: text/plain", "hello ".repeat(1000)));
    site.get("/").await;
    let brotli = SimpleRequest { accept_encoding: Some(b"gzip, br"), ..PLAIN };
    while fast_path(&site, &brotli).is_none() {
        site.fetch("GET", "/", "accept-encoding: gzip, br").await;
        sleep(Duration::from_millis(1)).await;
    }
    let (headers, body) = fast_path(&site, &brotli).unwrap();
    assert_eq!((headers["content-encoding"].as_str(), headers["vary"].as_str()), ("br", "accept-encoding"));
    assert_eq!(headers["content-length"], body.len().to_string());
    assert_eq!(fast_path(&site, &PLAIN).unwrap().1.len(), 6000);
}
