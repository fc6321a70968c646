//! Ordinary HTTP, all of it: methods, status codes, conditions, versions. Whatever worked without the proxy works with it.

use http::StatusCode;
use isochrone_test_origin::{Origin, Reply};

use crate::rig::Client;
use crate::rig::sockets::{Raw, Site, connect_http2};

#[tokio::test]
async fn every_method_and_status_passes() {
    let origin = Origin::start(|request| {
        let status = request.target.trim_start_matches('/').to_owned();
        Reply::status(&format!("{status} Whatever")).body(format!("{} {}", request.method, String::from_utf8_lossy(&request.body)))
    })
    .await;
    let site = Site::in_front_of(&origin);
    for method in ["GET", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PROPFIND", "M-SEARCH", "REPORT"] {
        let body = if method == "GET" { "" } else { "text" };
        for status in [200, 201, 207, 299, 302, 400, 418, 451, 500, 503, 599] {
            let got = site.upload(method, &format!("/{status}"), body).await;
            assert_eq!((got.status.as_u16(), got.text()), (status, format!("{method} {body}")), "{method} {status}");
        }
    }
}

#[tokio::test]
async fn head_is_served_from_the_cached_get_and_never_replaces_it() {
    let origin = Origin::start(|_| Reply::fresh("a page").header("ETag", "\"1\"")).await;
    let site = Site::in_front_of(&origin);
    let first = site.fetch("HEAD", "/", "").await;
    assert_eq!((first.status, first.header("content-length"), first.body.len()), (StatusCode::OK, "6", 0));
    assert_eq!(site.get("/").await.text(), "a page");
    let second = site.fetch("HEAD", "/", "").await;
    assert!(second.is_hit() && second.header("content-length") == "6" && second.body.is_empty());
}

#[tokio::test]
async fn a_client_with_a_current_copy_gets_no_body() {
    let origin = Origin::start(|request| {
        let etag = "\"1\"";
        let is_known = request.header("if-none-match").contains(etag);
        let reply = if is_known { Reply::status("304 Not Modified") } else { Reply::page("a page") };
        reply.header("ETag", etag).header("Cache-Control", "no-cache")
    })
    .await;
    let site = Site::in_front_of(&origin);
    for turn in 0..3 {
        let got = site.fetch("GET", "/", "If-None-Match: \"1\"").await;
        assert_eq!((got.status, got.text().as_str(), got.header("etag")), (StatusCode::NOT_MODIFIED, "", "\"1\""), "turn {turn}");
        assert_eq!(site.get("/").await.text(), "a page", "turn {turn}");
    }
}

#[tokio::test]
async fn clients_of_every_http_version_get_the_page() {
    let origin = Origin::start(|request| match request.target.as_str() {
        "/chunks" => Reply::status("200 OK")
            .header("Cache-Control", "max-age=60")
            .header("Transfer-Encoding", "chunked")
            .then("6\r\na page\r\n0\r\n\r\n"),
        _ => Reply::fresh("a page"),
    })
    .await;
    let site = Site::in_front_of(&origin);
    let http2 = connect_http2(&site.listener).await;
    for target in ["/length", "/chunks"] {
        for turn in 0..2 {
            let old = site.send_raw(&format!("GET {target} HTTP/1.0\r\nHost: site.example\r\n\r\n")).await;
            assert!(old.ends_with("\r\n\r\na page") && !old.contains("hunked"), "{target}, turn {turn}: {old}");
            assert_eq!(site.get(target).await.text(), "a page", "{target}, turn {turn}");
            assert_eq!(http2.get(target).await.text(), "a page", "{target}, turn {turn}");
        }
    }
}

#[tokio::test]
async fn pipelined_requests_get_their_responses_in_order() {
    let origin = Origin::start(|request| Reply::fresh(format!("<{}>", request.target))).await;
    let site = Site::in_front_of(&origin);
    site.get("/2").await;
    let requests: String = (1..=5).map(|number| format!("GET /{number} HTTP/1.1\r\nHost: site.example\r\n\r\n")).collect();
    let received = site.send_raw(&requests).await;
    let pages: Vec<&str> = received.split('<').skip(1).filter_map(|rest| rest.split('>').next()).collect();
    assert_eq!(pages, ["/1", "/2", "/3", "/4", "/5"]);
}

#[tokio::test]
async fn a_client_that_waits_for_100_continue_gets_it() {
    let origin = Origin::start(|request| Reply::page(request.body.clone())).await;
    let site = Site::in_front_of(&origin);
    let mut client = Raw::connect(&site.listener).await;
    client.send("PUT /file HTTP/1.1\r\nHost: site.example\r\nExpect: 100-continue\r\nContent-Length: 4\r\n\r\n").await;
    client.read_until("HTTP/1.1 100 Continue\r\n\r\n").await;
    client.send("data").await;
    client.read_until("\r\n\r\ndata").await;
}

#[tokio::test]
async fn what_is_not_in_the_key_cannot_change_the_page() {
    let origin = Origin::start(|request| {
        let headers: Vec<String> =
            request.headers.iter().map(|(name, value)| format!("{name}: {}", String::from_utf8_lossy(value.as_bytes()))).collect();
        Reply::fresh(format!("{} {}\n{}", request.method, request.target, headers.join("\n")))
    })
    .await;
    let site = Site::in_front_of(&origin);
    let names = [
        "X-Forwarded-Host",
        "X-Host",
        "X-Original-URL",
        "X-Rewrite-URL",
        "X-HTTP-Method-Override",
        "X-Forwarded-Scheme",
        "X-Forwarded-Proto",
        "Forwarded",
        "X-Forwarded-Prefix",
    ];
    for (place, name) in names.into_iter().enumerate() {
        let target = format!("/{place}");
        site.fetch("GET", &target, &format!("{name}: evil.example")).await;
        let next = site.get(&target).await;
        assert!(!next.text().contains("evil.example"), "{name} reached the origin and the cache: {}", next.text());
    }
}
