//! Invalid input from either side gets a clear error response. It never hangs, and the error is never stored.

use std::time::Duration;

use http::StatusCode;
use isochrone_test_origin::{Origin, Reply};

use crate::rig::sockets::Site;
use crate::rig::{Client, request_to};

#[tokio::test]
async fn an_ambiguous_request_never_reaches_the_origin() {
    let origin = Origin::start(|_| Reply::page("hello")).await;
    let site = Site::in_front_of(&origin);
    for headers in [
        "Content-Length: 3\r\nContent-Length: 5\r\n",
        "Content-Length: 3\r\nTransfer-Encoding: chunked\r\n",
        "Content-Length: -1\r\n",
        "Content-Length: 3, 5\r\n",
        "Transfer-Encoding: gzip\r\n",
        "Host: other.example\r\n",
        "Bad Name: x\r\n",
    ] {
        let received = site.send_raw(&format!("POST / HTTP/1.1\r\nHost: site.example\r\n{headers}\r\nabc")).await;
        let status = received.split(' ').nth(1).unwrap_or("no response");
        assert!(status.starts_with('4') || status == "501" || received.is_empty(), "{headers:?}: {received}");
    }
    assert!(origin.requests().is_empty(), "{:?}", origin.requests());
}

#[tokio::test]
async fn a_host_that_no_origin_has_is_misdirected() {
    let origin = Origin::start(|_| Reply::page("hello")).await;
    let site = Site::with(&origin.url(), |spec| spec.hosts = vec!["site.example".to_owned()]);
    assert_eq!(site.get("/").await.status, StatusCode::OK);
    assert_eq!(site.send(request_to("other.example", "GET", "/", "")).await.status, StatusCode::MISDIRECTED_REQUEST);
    assert_eq!(origin.requests().len(), 1);
}

#[tokio::test]
async fn an_invalid_origin_response_is_a_bad_gateway_and_not_stored() {
    let invalid: [fn() -> Reply; 6] = [
        Reply::hang_up,
        || Reply::raw("SSH-2.0-OpenSSH_9.2\r\n"),
        || Reply::raw(vec![0x16, 3, 1, 0, 200]),
        || Reply::raw("HTTP/1.1 200 OK\r\nContent-Length: 3\r\nContent-Length: 5\r\n\r\nabcde"),
        || Reply::raw("HTTP/1.1 200 OK\r\nX-Endless: ".to_owned() + &"x".repeat(2 << 20)),
        || Reply::raw("HTTP/1.1 200 OK\r\n".to_owned() + &"X: y\r\n".repeat(200_000)),
    ];
    let origin = Origin::start(move |request| {
        let place: usize = request.target[1..].parse().expect("a number");
        if request.header("x-now") == "well" { Reply::fresh("well") } else { invalid[place]() }
    })
    .await;
    let site = Site::in_front_of(&origin);
    for place in 0..6 {
        let got = site.get(&format!("/{place}")).await;
        assert_eq!(got.status, StatusCode::BAD_GATEWAY, "invalid response {place}");
        assert!(!got.header("cache-status").is_empty(), "invalid response {place} has no reason");
        let next = site.fetch("GET", &format!("/{place}"), "X-Now: well").await;
        assert_eq!((next.status, next.text().as_str()), (StatusCode::OK, "well"), "after invalid response {place}");
    }
}

#[tokio::test]
async fn an_unresponsive_origin_is_a_gateway_timeout() {
    let origin = Origin::start(|_| Reply::page("late").after(Duration::from_secs(60))).await;
    let site = Site::with(&origin.url(), |spec| spec.transfer.first_byte_timeout = Duration::from_millis(200));
    assert_eq!(site.get("/").await.status, StatusCode::GATEWAY_TIMEOUT);
}

#[tokio::test]
async fn a_stalled_response_is_aborted() {
    let origin =
        Origin::start(|_| Reply::status("200 OK").header("Content-Length", "10").then("half").pause(Duration::from_secs(60))).await;
    let site = Site::with(&origin.url(), |spec| spec.transfer.between_bytes_timeout = Duration::from_millis(200));
    let got = site.get("/").await;
    assert!(!got.is_whole());
    assert_eq!(got.body, "half");
}

#[tokio::test]
async fn a_proxy_that_is_its_own_origin_finds_the_loop() {
    let origin = Origin::start(|_| Reply::page("never")).await;
    let site = Site::in_front_of(&origin);
    let mut spec = site.spec.clone();
    spec.upstreams[0].url = format!("http://{}", site.listener.address());
    site.proxy.activate(&[spec].iter().collect()).expect("a loop is found when it is run through");
    assert_eq!(site.get("/").await.status, StatusCode::LOOP_DETECTED);
    assert!(origin.requests().is_empty());
}

#[tokio::test]
async fn an_encoded_slash_does_not_lead_to_another_page() {
    let origin = Origin::start(|request| Reply::fresh(request.target.clone())).await;
    let site = Site::in_front_of(&origin);
    let folder = site.get("/a/b").await;
    assert_eq!(folder.text(), "/a/b");
    let encoded = site.get("/a%2Fb").await;
    assert!(encoded.status.is_client_error() || encoded.text().eq_ignore_ascii_case("/a%2fb"), "{} {}", encoded.status, encoded.text());
    let above = site.get("/a/../../secret").await;
    assert_eq!(above.text(), "/a/../../secret", "the origin gets the client's spelling");
    assert_eq!(site.get("/secret").await.text(), "/secret");

    let below = Site::with(&format!("{}/public", origin.url()), |_| {});
    assert_eq!(below.get("/a/../../secret").await.text(), "/public/secret", "dots do not lead out of the upstream's path");
}
