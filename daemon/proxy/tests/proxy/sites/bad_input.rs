//! Invalid input from either side gets a clear error response. It never hangs, and the error is never stored.

use std::time::Duration;

use http::StatusCode;

use crate::sites::answer::Answer;
use crate::sites::origin::Origin;
use crate::sites::site::Site;
use crate::sites::visitor::{self, Ask};

#[tokio::test]
async fn a_request_with_two_meanings_goes_to_no_origin() {
    let origin = Origin::start(|_| Answer::page("hello")).await;
    let site = Site::before(&origin).await;
    for fields in [
        "Content-Length: 3\r\nContent-Length: 5\r\n",
        "Content-Length: 3\r\nTransfer-Encoding: chunked\r\n",
        "Content-Length: -1\r\n",
        "Content-Length: 3, 5\r\n",
        "Transfer-Encoding: gzip\r\n",
        "Host: other.example\r\n",
        "Bad Name: x\r\n",
    ] {
        let heard = visitor::say(site.address, format!("POST / HTTP/1.1\r\nHost: site.example\r\n{fields}\r\nabc").as_bytes()).await;
        let status = heard.split(' ').nth(1).unwrap_or("no answer");
        assert!(status.starts_with('4') || status == "501" || heard.is_empty(), "{fields:?}: {heard}");
    }
    assert!(origin.asked().is_empty(), "{:?}", origin.asked());
}

#[tokio::test]
async fn a_host_that_no_origin_has_is_misdirected() {
    let origin = Origin::start(|_| Answer::page("hello")).await;
    let site = Site::with(&origin.url(), |spec| spec.hosts = vec!["site.example".to_owned()]).await;
    assert_eq!(site.get("/").await.status, StatusCode::OK);
    assert_eq!(site.ask(Ask::get("/").field("Host", "other.example")).await.status, StatusCode::MISDIRECTED_REQUEST);
    assert_eq!(origin.asked().len(), 1);
}

#[tokio::test]
async fn an_invalid_origin_response_is_a_bad_gateway_and_not_stored() {
    let nonsense: [fn() -> Answer; 6] = [
        Answer::hang_up,
        || Answer::raw("SSH-2.0-OpenSSH_9.2\r\n"),
        || Answer::raw(vec![0x16, 3, 1, 0, 200]),
        || Answer::raw("HTTP/1.1 200 OK\r\nContent-Length: 3\r\nContent-Length: 5\r\n\r\nabcde"),
        || Answer::raw("HTTP/1.1 200 OK\r\nX-Endless: ".to_owned() + &"x".repeat(2 << 20)),
        || Answer::raw("HTTP/1.1 200 OK\r\n".to_owned() + &"X: y\r\n".repeat(200_000)),
    ];
    let origin = Origin::start(move |asked| {
        let place: usize = asked.target[1..].parse().expect("a number");
        if asked.field("x-now") == "well" { Answer::fresh("well") } else { nonsense[place]() }
    })
    .await;
    let site = Site::before(&origin).await;
    for place in 0..6 {
        let got = site.get(&format!("/{place}")).await;
        assert_eq!(got.status, StatusCode::BAD_GATEWAY, "nonsense {place}");
        assert!(!got.field("cache-status").is_empty(), "nonsense {place} has no reason");
        let next = site.ask(Ask::get(&format!("/{place}")).field("X-Now", "well")).await;
        assert_eq!((next.status, next.text().as_str()), (StatusCode::OK, "well"), "after nonsense {place}");
    }
}

#[tokio::test]
async fn an_origin_that_is_silent_is_a_timeout() {
    let origin = Origin::start(|_| Answer::page("late").after(Duration::from_secs(60))).await;
    let site = Site::with(&origin.url(), |spec| spec.transfer.first_byte_timeout = Duration::from_millis(200)).await;
    assert_eq!(site.get("/").await.status, StatusCode::GATEWAY_TIMEOUT);
}

#[tokio::test]
async fn a_stalled_response_is_aborted() {
    let origin =
        Origin::start(|_| Answer::status("200 OK").field("Content-Length", "10").then("half").pause(Duration::from_secs(60))).await;
    let site = Site::with(&origin.url(), |spec| spec.transfer.between_bytes_timeout = Duration::from_millis(200)).await;
    let got = site.get("/").await;
    assert!(!got.is_whole);
    assert_eq!(got.text(), "half");
}

#[tokio::test]
async fn a_proxy_that_is_its_own_origin_finds_the_loop() {
    let origin = Origin::start(|_| Answer::page("never")).await;
    let site = Site::before(&origin).await;
    let mut spec = site.spec.clone();
    spec.upstreams[0].url = format!("http://{}", site.address);
    site.proxy.apply(&[spec]).expect("a loop is found when it is run through");
    assert_eq!(site.get("/").await.status, StatusCode::LOOP_DETECTED);
    assert!(origin.asked().is_empty());
}

#[tokio::test]
async fn an_encoded_slash_does_not_lead_to_another_page() {
    let origin = Origin::start(|asked| Answer::fresh(asked.target.clone())).await;
    let site = Site::before(&origin).await;
    let folder = site.get("/a/b").await;
    assert_eq!(folder.text(), "/a/b");
    let encoded = site.get("/a%2Fb").await;
    assert!(encoded.status.is_client_error() || encoded.text().eq_ignore_ascii_case("/a%2fb"), "{} {}", encoded.status, encoded.text());
    let above = site.get("/a/../../secret").await;
    assert_eq!(above.text(), "/a/../../secret", "the origin gets the client's spelling");
    assert_eq!(site.get("/secret").await.text(), "/secret");

    let below = Site::with(&format!("{}/public", origin.url()), |_| {}).await;
    assert_eq!(below.get("/a/../../secret").await.text(), "/public/secret", "dots do not lead out of the upstream's path");
}
