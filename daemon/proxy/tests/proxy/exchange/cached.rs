//! Stored responses are reused, and private ones are not.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::sleep;

use crate::rig::memory::Site;
use crate::rig::{Client, head, request, respond};

#[tokio::test(start_paused = true)]
async fn the_second_client_gets_the_cached_response() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60", "hello"));
    let first = site.get("/").await;
    assert_eq!(first.text(), "hello");
    assert_eq!(first.cache_status(), "isochrone; fwd=uri-miss; stored");
    sleep(Duration::from_secs(10)).await;
    let second = site.get("/").await;
    assert_eq!(second.text(), "hello");
    assert_eq!(second.cache_status(), "isochrone; hit; ttl=50");
    assert_eq!(second.header("age"), "10");
    assert_eq!(site.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_head_is_served_from_the_stored_get() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60", "hello"));
    site.get("/").await;
    let head = site.fetch("HEAD", "/", "").await;
    assert_eq!((head.text().as_str(), head.header("content-length")), ("", "5"));
    assert_eq!(site.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_head_response_that_differs_forces_revalidation() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=5\netag: \"1\"", "hello"));
    site.get("/").await;
    sleep(Duration::from_secs(6)).await;
    site.origin.change(|seen| match seen.method.as_str() {
        "HEAD" => head(200, "content-length: 7\netag: \"2\"\ncache-control: max-age=60"),
        _ => respond(200, "cache-control: max-age=60\netag: \"2\"", "goodbye"),
    });
    assert_eq!(site.fetch("HEAD", "/", "").await.header("content-length"), "7");
    assert_eq!(site.get("/").await.text(), "goodbye");
}

/// A known bug in other caches: cached `Set-Cookie` logs people in as others.
#[tokio::test(start_paused = true)]
async fn each_client_gets_its_own_cookie() {
    let served = AtomicUsize::new(0);
    let site = Site::new(move |_| {
        let session = served.fetch_add(1, Ordering::Relaxed);
        respond(200, &format!("cache-control: max-age=60\nset-cookie: s={session}"), "hello")
    });
    for session in 0..5 {
        let got = site.get("/").await;
        assert_eq!(got.header("set-cookie"), format!("s={session}"));
        assert_eq!(got.cache_status(), "isochrone; fwd=uri-miss; detail=set-cookie");
    }
}

/// A known bug in other caches: the response to a request with `Authorization` is served to other clients.
#[tokio::test(start_paused = true)]
async fn a_response_to_credentials_is_not_served_to_other_clients() {
    let site = Site::new(|seen| respond(200, "cache-control: max-age=60", seen.find_header("authorization").unwrap_or("nobody")));
    assert_eq!(site.fetch("GET", "/", "authorization: Bearer alice").await.text(), "Bearer alice");
    assert_eq!(site.get("/").await.text(), "nobody");
}

#[tokio::test(start_paused = true)]
async fn variants_are_stored_separately() {
    let site = Site::new(|seen| respond(200, "cache-control: max-age=60\nvary: x-tone", seen.find_header("x-tone").unwrap_or("none")));
    for _ in 0..2 {
        for tone in ["loud", "soft"] {
            assert_eq!(site.fetch("GET", "/", &format!("x-tone: {tone}")).await.text(), tone);
        }
        assert_eq!(site.get("/").await.text(), "none");
    }
    assert_eq!(site.origin_requests(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_revalidated_entry_is_not_downloaded_again() {
    let site = Site::new(|seen| match seen.find_header("if-none-match") {
        Some("\"1\"") => head(304, "etag: \"1\"\ncache-control: max-age=100"),
        _ => respond(200, "cache-control: max-age=10\netag: \"1\"", "hello"),
    });
    site.get("/").await;
    sleep(Duration::from_secs(11)).await;
    let validated = site.get("/").await;
    assert_eq!(validated.text(), "hello");
    assert_eq!(validated.cache_status(), "isochrone; fwd=stale; fwd-status=304; ttl=100; stored");
    sleep(Duration::from_secs(50)).await;
    assert_eq!(site.get("/").await.cache_status(), "isochrone; hit; ttl=50");
    assert_eq!(site.origin_requests(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_client_with_a_current_copy_gets_no_body() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=10\netag: \"1\"", "hello"));
    for _ in 0..2 {
        let got = site.fetch("GET", "/", "if-none-match: \"1\"").await;
        assert_eq!((got.status.as_u16(), got.text().as_str()), (304, ""));
        assert_eq!(got.header("etag"), "\"1\"");
    }
    assert_eq!(site.get("/").await.text(), "hello");
    assert_eq!(site.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_unsafe_request_invalidates_its_entry() {
    let site = Site::new(|seen| match seen.method.as_str() {
        "GET" => respond(200, "cache-control: max-age=60", "hello"),
        _ => respond(201, "location: /other", ""),
    });
    for method in ["POST", "PUT", "M-SEARCH"] {
        site.get("/").await;
        site.get("/other").await;
        let before = site.origin_requests();
        assert_eq!(site.fetch(method, "/", "").await.cache_status(), "isochrone; fwd=method");
        site.get("/").await;
        site.get("/other").await;
        assert_eq!(site.origin_requests(), before + 3, "{method}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_failed_leaves_the_page_stored() {
    let site = Site::new(|seen| match seen.method.as_str() {
        "GET" => respond(200, "cache-control: max-age=60", "hello"),
        _ => respond(403, "", ""),
    });
    site.get("/").await;
    site.fetch("DELETE", "/", "").await;
    site.get("/").await;
    assert_eq!(site.origin_requests(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_post_response_that_represents_its_target_serves_later_gets() {
    let site = Site::new(|seen| respond(200, &format!("cache-control: max-age=60\ncontent-location: {}", seen.target), "posted"));
    site.fetch("POST", "/", "").await;
    assert_eq!(site.get("/").await.text(), "posted");
    assert_eq!(site.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_first_request_is_not_stored_if_min_uses_is_two() {
    let rule = |spec: &mut isochrone_config::OriginSpec| spec.route.min_uses = Some(2);
    let site = Site::with(|_| respond(200, "cache-control: max-age=60", "hello"), rule);
    assert_eq!(site.get("/").await.cache_status(), "isochrone; fwd=uri-miss; detail=min-uses");
    assert_eq!(site.get("/").await.cache_status(), "isochrone; fwd=uri-miss; stored");
    assert_eq!(site.get("/").await.cache_status(), "isochrone; hit; ttl=60");
}

#[tokio::test(start_paused = true)]
async fn a_get_with_a_body_is_not_cached() {
    let site = Site::new(|seen| respond(200, "cache-control: max-age=60", &seen.body));
    let fat = request("GET", "/", "content-length: 4").map(|_| isochrone_proxy::body::whole("evil".into()));
    assert_eq!(site.send(fat).await.text(), "evil");
    assert_eq!(site.get("/").await.text(), "");
}

/// An origin may send a 206 without a range request. The parts are combined.
#[tokio::test(start_paused = true)]
async fn parts_are_joined_under_one_strong_tag() {
    let site = Site::new(|seen| match seen.find_header("x-part") {
        Some("1") => respond(206, "cache-control: max-age=60\netag: \"1\"\ncontent-range: bytes 0-4/10", "hello"),
        _ => respond(206, "cache-control: max-age=60\netag: \"1\"\ncontent-range: bytes 5-9/10", "world"),
    });
    site.fetch("GET", "/", "x-part: 1\nrange: bytes=0-4").await;
    assert_eq!(site.fetch("GET", "/", "range: bytes=5-9").await.text(), "world");
    let whole = site.get("/").await;
    assert_eq!((whole.status.as_u16(), whole.text().as_str()), (200, "helloworld"));
    assert_eq!(site.origin_requests(), 2);
}

#[tokio::test(start_paused = true)]
async fn withheld_headers_reach_the_requesting_client() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60, private=\"x-mine\"\nx-mine: secret", "hello"));
    assert_eq!(site.get("/").await.header("x-mine"), "secret");
    let other = site.get("/").await;
    assert_eq!((other.text().as_str(), other.header("x-mine")), ("hello", ""));
}
