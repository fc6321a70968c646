//! Variants of one URL: languages, encodings and anything else that `Vary` names.

use std::time::Instant;

use http::StatusCode;
use isochrone_test_origin::{Origin, Reply};

use crate::rig::Client;
use crate::rig::sockets::{Site, TIMEOUT};

/// Long enough to be worth compressing.
fn article() -> String {
    "The quick brown fox jumps over the lazy dog. ".repeat(200)
}

async fn newspaper() -> (Origin, Site) {
    let origin = Origin::start(|_| Reply::fresh(article()).header("Content-Type", "text/html").header("ETag", "\"1\"")).await;
    let site = Site::in_front_of(&origin);
    (origin, site)
}

#[tokio::test]
async fn clients_get_no_encoding_that_only_others_accept() {
    let origin = Origin::start(|request| {
        let all: Vec<_> = request.headers.get_all("accept-encoding").iter().filter_map(|value| value.to_str().ok()).collect();
        let reply = Reply::fresh("pretend").header("Vary", "Accept-Encoding").header("Content-Type", "text/plain");
        if all.join(",").contains("br") { reply.header("Content-Encoding", "br") } else { reply }
    })
    .await;
    let site = Site::in_front_of(&origin);
    site.fetch("GET", "/", "Accept-Encoding: gzip\nAccept-Encoding: br").await;
    for _ in 0..2 {
        assert_ne!(site.fetch("GET", "/", "Accept-Encoding: gzip").await.header("content-encoding"), "br");
    }
}

#[tokio::test]
async fn a_page_is_revalidated_in_every_encoding() {
    let (_origin, site) = newspaper().await;
    for encoding in ["br", "gzip", "zstd", "identity"] {
        let first = site.fetch("GET", "/", &format!("Accept-Encoding: {encoding}")).await;
        let etag = first.header("etag").to_owned();
        assert!(!etag.is_empty(), "{encoding} has no ETag");
        let again = site.fetch("GET", "/", &format!("Accept-Encoding: {encoding}\nIf-None-Match: {etag}")).await;
        assert_eq!(again.status, StatusCode::NOT_MODIFIED, "{encoding} with {etag}");
        assert_eq!(again.header("etag"), etag, "{encoding}");
    }
}

#[tokio::test]
async fn text_is_compressed_and_says_that_it_varies() {
    let (_origin, site) = newspaper().await;
    // the first one gets the original while the copy is made
    let began = Instant::now();
    let mut compressed = site.fetch("GET", "/", "Accept-Encoding: gzip, br").await;
    while compressed.header("content-encoding") != "br" {
        assert!(began.elapsed() < TIMEOUT, "it is never compressed");
        compressed = site.fetch("GET", "/", "Accept-Encoding: gzip, br").await;
    }
    assert!(compressed.body.len() < article().len() / 4);
    let plain = site.get("/").await;
    let unchanged = site.fetch("GET", "/", &format!("If-None-Match: {}", plain.header("etag"))).await;
    assert_eq!(unchanged.status, StatusCode::NOT_MODIFIED);
    for (what, got) in [("compressed", compressed), ("plain", plain), ("304", unchanged)] {
        assert!(got.header("vary").to_ascii_lowercase().contains("accept-encoding"), "{what}: {}", got.header("vary"));
    }
}

#[tokio::test]
async fn malformed_vary_values_are_harmless() {
    let values = ["", ",", "*", "*,*", "Accept,,,", "\u{e4}", "a b c", "Host", ":", "\"quoted, *\"", "Cookie, *", &"x,".repeat(3000)]
        .map(str::to_owned);
    let count = values.len();
    let origin = Origin::start(move |request| {
        let place: usize = request.target[1..].parse().expect("a number");
        Reply::fresh(format!("page {place}")).header("Vary", &values[place])
    })
    .await;
    let site = Site::in_front_of(&origin);
    for place in 0..count {
        for _ in 0..2 {
            assert_eq!(site.get(&format!("/{place}")).await.text(), format!("page {place}"));
        }
    }
}

#[tokio::test]
async fn each_language_is_stored_as_a_variant() {
    let origin =
        Origin::start(|request| Reply::fresh(format!("in {}", request.header("accept-language"))).header("Vary", "Accept-Language")).await;
    let site = Site::in_front_of(&origin);
    for turn in 0..2 {
        for language in ["en", "fr", "de"] {
            let got = site.fetch("GET", "/", &format!("Accept-Language: {language}")).await;
            assert_eq!((got.text(), got.is_hit()), (format!("in {language}"), turn == 1));
        }
    }
}
