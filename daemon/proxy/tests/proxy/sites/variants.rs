//! Variants of one URL: languages, encodings and anything else that `Vary` names.

use std::time::Instant;

use http::StatusCode;

use crate::sites::answer::Answer;
use crate::sites::origin::Origin;
use crate::sites::site::Site;
use crate::sites::visitor::{Ask, PATIENCE};

fn accepting(encodings: &str) -> Ask {
    Ask::get("/").field("Accept-Encoding", encodings)
}

/// Long enough to be worth compressing.
fn article() -> String {
    "The quick brown fox jumps over the lazy dog. ".repeat(200)
}

async fn newspaper() -> (Origin, Site) {
    let origin = Origin::start(|_| Answer::fresh(article()).field("Content-Type", "text/html").field("ETag", "\"1\"")).await;
    let site = Site::before(&origin).await;
    (origin, site)
}

#[tokio::test]
async fn clients_get_no_encoding_that_only_others_accept() {
    let origin = Origin::start(|asked| {
        let all: Vec<_> = asked.fields.get_all("accept-encoding").iter().filter_map(|value| value.to_str().ok()).collect();
        let answer = Answer::fresh("pretend").field("Vary", "Accept-Encoding").field("Content-Type", "text/plain");
        if all.join(",").contains("br") { answer.field("Content-Encoding", "br") } else { answer }
    })
    .await;
    let site = Site::before(&origin).await;
    site.ask(accepting("gzip").field("Accept-Encoding", "br")).await;
    for _ in 0..2 {
        assert_ne!(site.ask(accepting("gzip")).await.field("content-encoding"), "br");
    }
}

#[tokio::test]
async fn a_page_is_revalidated_in_every_encoding() {
    let (_origin, site) = newspaper().await;
    for encoding in ["br", "gzip", "zstd", "identity"] {
        let first = site.ask(accepting(encoding)).await;
        let etag = first.field("etag").to_owned();
        assert!(!etag.is_empty(), "{encoding} has no ETag");
        let again = site.ask(accepting(encoding).field("If-None-Match", &etag)).await;
        assert_eq!(again.status, StatusCode::NOT_MODIFIED, "{encoding} with {etag}");
        assert_eq!(again.field("etag"), etag, "{encoding}");
    }
}

#[tokio::test]
async fn text_is_compressed_and_says_that_it_varies() {
    let (_origin, site) = newspaper().await;
    // the first one gets the original while the copy is made
    let began = Instant::now();
    let mut compressed = site.ask(accepting("gzip, br")).await;
    while compressed.field("content-encoding") != "br" {
        assert!(began.elapsed() < PATIENCE, "it is never compressed");
        compressed = site.ask(accepting("gzip, br")).await;
    }
    assert!(compressed.body.len() < article().len() / 4);
    let plain = site.get("/").await;
    let unchanged = site.ask(Ask::get("/").field("If-None-Match", plain.field("etag"))).await;
    assert_eq!(unchanged.status, StatusCode::NOT_MODIFIED);
    for (what, got) in [("compressed", compressed), ("plain", plain), ("304", unchanged)] {
        assert!(got.field("vary").to_ascii_lowercase().contains("accept-encoding"), "{what}: {}", got.field("vary"));
    }
}

#[tokio::test]
async fn no_value_of_vary_does_harm() {
    let values = ["", ",", "*", "*,*", "Accept,,,", "\u{e4}", "a b c", "Host", ":", "\"quoted, *\"", "Cookie, *", &"x,".repeat(3000)]
        .map(str::to_owned);
    let count = values.len();
    let origin = Origin::start(move |asked| {
        let place: usize = asked.target[1..].parse().expect("a number");
        Answer::fresh(format!("page {place}")).field("Vary", &values[place])
    })
    .await;
    let site = Site::before(&origin).await;
    for place in 0..count {
        for _ in 0..2 {
            assert_eq!(site.get(&format!("/{place}")).await.text(), format!("page {place}"));
        }
    }
}

#[tokio::test]
async fn each_language_is_stored_for_itself() {
    let origin =
        Origin::start(|asked| Answer::fresh(format!("in {}", asked.field("accept-language"))).field("Vary", "Accept-Language")).await;
    let site = Site::before(&origin).await;
    for turn in 0..2 {
        for language in ["en", "fr", "de"] {
            let got = site.ask(Ask::get("/").field("Accept-Language", language)).await;
            assert_eq!((got.text(), got.is_hit()), (format!("in {language}"), turn == 1));
        }
    }
}
