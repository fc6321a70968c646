//! Compressed copies are made once, served to clients that accept them, and correct for every precondition.

use std::time::Duration;

use tokio::time::sleep;

use crate::rig::memory::Site;
use crate::rig::{Client, ClientResponse, respond};

const TEXT: &str = "All work and no play makes Jack a dull boy. ";

fn site() -> Site {
    Site::new(|_| respond(200, "cache-control: max-age=60\ncontent-type: text/plain\netag: \"1\"", TEXT.repeat(100)))
}

/// Repeats the request until the copy, which is made in the background, exists.
async fn compressed(site: &Site, encoding: &str) -> ClientResponse {
    for _ in 0..1000 {
        let got = site.fetch("GET", "/", &format!("accept-encoding: {encoding}")).await;
        assert_eq!(got.header("content-encoding"), encoding, "until then it is compressed as it streams");
        if !got.header("content-length").is_empty() {
            return got;
        }
        sleep(Duration::from_millis(10)).await;
    }
    panic!("no copy in {encoding}");
}

#[tokio::test(start_paused = true)]
async fn clients_that_accept_a_copy_get_it_and_others_the_original() {
    let site = site();
    for encoding in ["br", "zstd", "gzip"] {
        let got = compressed(&site, encoding).await;
        assert!(got.is_whole() && got.body.len() < TEXT.len() * 4, "{encoding}");
        assert_eq!(got.headers["vary"], "accept-encoding");
    }
    let plain = site.get("/").await;
    assert_eq!((plain.text(), plain.header("content-encoding"), plain.header("vary")), (TEXT.repeat(100), "", "accept-encoding"));
    assert_eq!(site.fetch("HEAD", "/", "accept-encoding: br").await.header("content-encoding"), "br");
    assert_eq!(site.origin_requests(), 1);
    assert_eq!(site.origin.requests()[0].find_header("accept-encoding"), Some("identity"));
}

/// A known bug in other caches: the tag vanishes or never matches after compression.
#[tokio::test(start_paused = true)]
async fn a_copy_is_validated_by_its_own_tag() {
    let site = site();
    let tag = compressed(&site, "br").await.header("etag").to_owned();
    assert_ne!(tag, "\"1\"");
    let again = site.fetch("GET", "/", &format!("accept-encoding: br\nif-none-match: {tag}")).await;
    assert_eq!((again.status.as_u16(), again.header("etag"), again.header("vary")), (304, tag.as_str(), "accept-encoding"));
    let other = site.fetch("GET", "/", &format!("accept-encoding: gzip\nif-none-match: {tag}")).await;
    assert_eq!(other.status.as_u16(), 200);
}

#[tokio::test(start_paused = true)]
async fn ranges_are_of_the_original() {
    let site = site();
    compressed(&site, "br").await;
    let got = site.fetch("GET", "/", "accept-encoding: br\nrange: bytes=0-7").await;
    assert_eq!((got.text().as_str(), got.header("content-encoding")), ("All work", ""));
}

/// The origin compresses private responses, and those are not served to other clients.
#[tokio::test(start_paused = true)]
async fn private_pages_are_compressed_by_the_origin() {
    let site = Site::new(|seen| match seen.find_header("accept-encoding") {
        Some("gzip") => respond(200, "cache-control: private\ncontent-encoding: gzip", "packed"),
        _ => respond(200, "cache-control: private", "plain"),
    });
    site.get("/").await;
    assert_eq!(site.fetch("GET", "/", "accept-encoding: gzip").await.text(), "packed");
    site.origin.change(|seen| match seen.find_header("accept-encoding") {
        Some("gzip") => respond(200, "cache-control: max-age=60\nvary: accept-encoding\ncontent-encoding: gzip", "packed"),
        _ => respond(200, "cache-control: max-age=60\nvary: accept-encoding", "plain"),
    });
    assert_eq!(site.fetch("GET", "/", "accept-encoding: gzip").await.text(), "packed");
    assert_eq!(site.get("/").await.text(), "plain");
    assert_eq!(site.get("/").await.cache_status(), "isochrone; hit; ttl=60");
}

#[tokio::test(start_paused = true)]
async fn i3_the_first_client_and_those_collapsed_with_it_get_compression() {
    let site = site();
    for got in futures_util::future::join_all((0..5).map(|_| site.fetch("GET", "/", "accept-encoding: gzip"))).await {
        assert_eq!(got.header("content-encoding"), "gzip", "{got:?}");
    }
    assert_eq!(site.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn i3_what_the_proxy_cannot_compress_is_cached_as_the_origin_compresses_it() {
    for headers in [
        "cache-control: max-age=60, no-transform\ncontent-type: text/css",
        "cache-control: max-age=60\ncontent-type: application/x-protobuf",
    ] {
        // The compressed response lacks `Vary`, and still must not reach a client that cannot read it.
        let site = Site::new(move |request| match request.header("accept-encoding").contains("gzip") {
            true => respond(200, &format!("{headers}\ncontent-encoding: gzip"), "compressed"),
            false => respond(200, &format!("{headers}\nvary: Accept-Encoding"), TEXT.repeat(100)),
        });
        for accepted in ["gzip", "deflate, gzip", "zstd, gzip;q=0.5"] {
            assert_eq!(site.get("/").await.text(), TEXT.repeat(100));
            assert_eq!(site.fetch("GET", "/", &format!("accept-encoding: {accepted}")).await.text(), "compressed");
            assert_eq!(site.fetch("GET", "/", "accept-encoding: gzip\nrange: bytes=0-2").await.text(), "All");
        }
        assert_eq!(site.origin_requests(), 2);
    }
}
