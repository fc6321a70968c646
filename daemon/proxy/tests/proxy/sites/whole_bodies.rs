//! Clients get exactly the origin's bytes, on a miss and on a hit. A truncated body is never treated as complete.

use std::time::{Duration, Instant};

use http::StatusCode;
use isochrone_test_origin::{Origin, Reply};

use crate::rig::Client;
use crate::rig::sockets::{Site, TIMEOUT};

#[tokio::test]
async fn bodies_of_every_length_arrive_whole_in_every_encoding() {
    let text = |length: usize| b"All work and no play. ".iter().copied().cycle().take(length).collect::<Vec<u8>>();
    let origin = Origin::start(move |request| {
        let length = request.target[1..].parse().expect("a number");
        Reply::fresh(text(length)).header("Content-Type", "text/plain")
    })
    .await;
    let site = Site::in_front_of(&origin);
    for length in [0, 1, 511, 4095, 4096, 4097, 65_535, 65_536, 65_537, 10 << 20] {
        for encoding in ["br", "gzip", "identity", "zstd"] {
            for from in ["the origin", "the cache"] {
                let got = site.fetch("GET", &format!("/{length}"), &format!("Accept-Encoding: {encoding}")).await;
                assert!(
                    got.is_whole() && got.decoded().unwrap() == text(length),
                    "{length} bytes as {encoding} from {from}: {} came",
                    got.body.len()
                );
            }
        }
    }
    assert_eq!(origin.requests().len(), 10, "one request for each length");
}

#[tokio::test]
async fn large_headers_pass_and_are_stored() {
    let line = |number: usize| format!("{number}").repeat(7000);
    let origin =
        Origin::start(move |_| (0..10).fold(Reply::fresh("big"), |reply, number| reply.header(&format!("X-Big-{number}"), &line(number))))
            .await;
    let site = Site::in_front_of(&origin);
    let cookies = format!("a={}; b={}", "x".repeat(20_000), "y".repeat(20_000));
    let first = site.fetch("GET", "/", &format!("Cookie: {cookies}")).await;
    assert_eq!(first.status, StatusCode::OK);
    assert_eq!(origin.last().header("cookie"), cookies);
    let second = site.fetch("GET", "/", &format!("Cookie: {cookies}")).await;
    assert!(second.is_hit());
    for number in 0..10 {
        let name = format!("x-big-{number}");
        assert!(first.header(&name) == line(number) && second.header(&name) == line(number), "{name}");
    }
}

#[tokio::test]
async fn a_truncated_response_is_truncated_for_the_client_and_not_stored() {
    let short = || Reply::status("200 OK").header("Cache-Control", "max-age=60").header("Content-Length", "100").then("only this").close();
    let unended = || {
        Reply::status("200 OK")
            .header("Cache-Control", "max-age=60")
            .header("Transfer-Encoding", "chunked")
            .then("9\r\nonly this\r\n")
            .close()
    };
    let origin = Origin::start(move |request| match (request.number % 2, request.target.as_str()) {
        (1, "/length") => short(),
        (1, _) => unended(),
        _ => Reply::fresh("all of it"),
    })
    .await;
    let site = Site::in_front_of(&origin);
    for target in ["/length", "/chunks"] {
        let cut = site.get(target).await;
        assert!(!cut.is_whole(), "{target}: {cut:?}");
        let whole = site.get(target).await;
        assert!(whole.is_whole(), "{target}");
        assert_eq!(whole.text(), "all of it", "{target}");
    }
}

#[tokio::test]
async fn bytes_beyond_the_announced_length_reach_no_client() {
    let origin = Origin::start(|request| match request.target.as_str() {
        "/long" => Reply::page("right").then("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nwrong"),
        _ => Reply::page("other"),
    })
    .await;
    let site = Site::in_front_of(&origin);
    assert_eq!(site.get("/long").await.text(), "right");
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(site.get("/next").await.text(), "other");
    assert_ne!(origin.requests()[0].connection, origin.requests()[1].connection);
}

#[tokio::test]
async fn a_body_that_ends_with_its_connection_is_whole() {
    let origin = Origin::start(|_| Reply::status("200 OK").header("Cache-Control", "max-age=60").then("until the end").close()).await;
    let site = Site::in_front_of(&origin);
    for _ in 0..2 {
        let got = site.get("/").await;
        assert!(got.is_whole());
        assert_eq!(got.text(), "until the end");
    }
}

#[tokio::test]
async fn odd_but_valid_chunks_are_understood() {
    let chunks = "000005;name=\"a;b\"\r\nhello\r\n6 \r\n world\r\n0\r\nX-Checksum: 1\r\n\r\n";
    let origin = Origin::start(move |_| {
        Reply::status("200 OK").header("Cache-Control", "max-age=60").header("Transfer-Encoding", "chunked").then(chunks)
    })
    .await;
    let site = Site::in_front_of(&origin);
    for _ in 0..2 {
        let got = site.get("/").await;
        assert_eq!((got.is_whole(), got.text().as_str()), (true, "hello world"));
    }
}

#[tokio::test]
async fn a_response_that_stalls_after_its_client_left_is_abandoned() {
    let part = "x".repeat(60_000);
    let origin = Origin::start(move |request| match request.number {
        1 => Reply::status("200 OK")
            .header("Cache-Control", "max-age=60")
            .header("Content-Length", "120000")
            .then(part.clone())
            .pause(Duration::from_secs(60)),
        _ => Reply::fresh("whole"),
    })
    .await;
    let site = Site::with(&origin.url(), |spec| spec.transfer.between_bytes_timeout = Duration::from_millis(500));
    let left = tokio::time::timeout(Duration::from_millis(100), site.get("/big")).await;
    assert!(left.is_err(), "the response was complete");
    let began = Instant::now();
    while site.get("/big").await.body != "whole" {
        assert!(began.elapsed() < TIMEOUT, "the page is stuck on the stalled fill");
    }
}
