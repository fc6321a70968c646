//! What is served while an origin is slow, failing or unreachable.

use std::time::Duration;

use http::StatusCode;
use isochrone_test_origin::{Origin, OriginRequest, Reply};

use crate::rig::Client;
use crate::rig::sockets::Site;

/// A response that is already stale on arrival.
fn aged(directives: &str) -> Reply {
    Reply::page("good").header("Cache-Control", &format!("max-age=60, {directives}")).header("Age", "61").header("ETag", "\"1\"")
}

/// One good response, and then only errors.
fn fails_after_first(directives: &'static str) -> impl Fn(&OriginRequest) -> Reply {
    move |request| if request.number == 1 { aged(directives) } else { Reply::status("500 Internal Server Error").body("oops") }
}

#[tokio::test]
async fn the_proxy_backs_off_from_a_failing_origin_and_serves_stale() {
    let origin = Origin::start(fails_after_first("stale-if-error=3600")).await;
    let site = Site::in_front_of(&origin);
    for _ in 0..50 {
        let got = site.get("/").await;
        assert_eq!((got.status, got.text().as_str()), (StatusCode::OK, "good"));
    }
    assert!(origin.count("/") <= 4, "{} requests to a failing origin", origin.count("/"));
}

#[tokio::test]
async fn an_error_in_the_background_does_not_replace_a_good_page() {
    let origin = Origin::start(fails_after_first("stale-while-revalidate=3600")).await;
    let site = Site::in_front_of(&origin);
    for turn in 1..=10 {
        let got = site.get("/").await;
        assert_eq!((got.status, got.text().as_str()), (StatusCode::OK, "good"), "at turn {turn}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(origin.count("/") >= 2, "it was never refreshed");
}

#[tokio::test]
async fn a_response_that_must_be_revalidated_is_not_served_stale() {
    for directive in ["must-revalidate", "proxy-revalidate", "no-cache", "s-maxage=1"] {
        let origin = Origin::start(move |request| if request.number == 1 { aged(directive) } else { Reply::hang_up() }).await;
        let site = Site::in_front_of(&origin);
        assert_eq!(site.get("/").await.text(), "good");
        let got = site.get("/").await;
        assert!(got.status == StatusCode::BAD_GATEWAY || got.status == StatusCode::GATEWAY_TIMEOUT, "{directive}: {}", got.status);
    }
}

#[tokio::test]
async fn stale_is_served_while_the_origin_is_unreachable() {
    let origin = Origin::start(|request| if request.number == 1 { aged("public") } else { Reply::hang_up() }).await;
    let site = Site::in_front_of(&origin);
    for _ in 0..3 {
        let got = site.get("/").await;
        assert_eq!((got.status, got.text().as_str()), (StatusCode::OK, "good"));
    }
}

#[tokio::test]
async fn concurrent_misses_are_collapsed_into_one_request() {
    let origin = Origin::start(|_| Reply::fresh("new").after(Duration::from_millis(300))).await;
    let site = Site::in_front_of(&origin);
    let responses = site.get_concurrently(200, "/new").await;
    assert!(responses.iter().all(|got| got.text() == "new"));
    assert_eq!(origin.count("/new"), 1);
}
