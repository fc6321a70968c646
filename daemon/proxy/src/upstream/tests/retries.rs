//! Retries. A request that is unsafe to run twice is never resent if it may have run.

use std::assert_matches;
use std::time::Duration;

use http::Request;
use tokio::time::{Instant, sleep};

use super::*;
use crate::upstream::UpstreamError;

const HOST: &str = "10.0.0.1:80";
const URL: &str = "http://10.0.0.1";

#[tokio::test(start_paused = true)]
async fn a_connection_serves_one_request_after_another() {
    let net = MemoryNet::default();
    let seen = serve(&net, HOST, |request| ok(&request.earlier_requests.to_string()));
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    for number in 0..5 {
        assert_eq!(fetch_text(&pool, get("/a?b=1")).await, (200, number.to_string()));
    }
    assert_eq!(seen.requests()[0].raw, "GET /a?b=1 HTTP/1.1\r\nhost: shop.example\r\n\r\n");
}

#[tokio::test(start_paused = true)]
async fn a_get_survives_the_death_of_an_idle_connection() {
    let net = MemoryNet::default();
    // Each connection closes when its second request arrives, as if the request had raced with an idle close.
    let seen = serve(&net, HOST, |request| if request.earlier_requests == 0 { ok("well") } else { Reply::hang_up() });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    fetch_text(&pool, get("/1")).await;
    let fetched = send(&pool, get("/2")).await.unwrap();
    assert_eq!(fetched.tries.len(), 2);
    assert!(fetched.tries[0].failure.is_some());
    assert_eq!(seen.total(), 3);
    assert!(pool.health()[0].is_up);
}

#[tokio::test(start_paused = true)]
async fn a_post_that_may_have_run_is_not_retried() {
    let net = MemoryNet::default();
    let seen = serve(&net, HOST, |request| if request.earlier_requests == 0 { ok("well") } else { Reply::hang_up() });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    fetch_text(&pool, get("/1")).await;
    let failure = send(&pool, post("/2", "x")).await.unwrap_err();
    assert_matches!(failure.error, UpstreamError::Broken(_), "{failure:?}");
    assert_eq!((failure.tries.len(), seen.total()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn a_get_is_not_retried_once_a_response_began_or_on_a_new_connection() {
    let net = MemoryNet::default();
    let seen = serve(&net, HOST, |request| if request.earlier_requests == 0 { ok("well") } else { Reply::raw("HTTP/1.1 200 OK\r\nSet-") });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    fetch_text(&pool, get("/1")).await;
    let failure = send(&pool, get("/2")).await.unwrap_err();
    assert_matches!(failure.error, UpstreamError::Broken(_), "{failure:?}");
    assert_eq!(seen.total(), 2);

    let seen = serve(&net, "10.0.0.2:80", |_| Reply::hang_up());
    let pool = upstreams(&net).pool(&origin_of(&["http://10.0.0.2"]));
    assert!(send(&pool, get("/")).await.is_err());
    assert_eq!(seen.total(), 1, "this request may be what kills it");
}

#[tokio::test(start_paused = true)]
async fn a_post_takes_no_connection_that_was_idle_for_two_seconds() {
    let net = MemoryNet::default();
    serve(&net, HOST, |request| ok(&request.earlier_requests.to_string()));
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    assert_eq!(fetch_text(&pool, post("/", "x")).await.1, "0");
    sleep(Duration::from_millis(1900)).await;
    assert_eq!(fetch_text(&pool, post("/", "x")).await.1, "1");
    sleep(Duration::from_millis(2000)).await;
    assert_eq!(fetch_text(&pool, post("/", "x")).await.1, "0");
    sleep(Duration::from_secs(59)).await;
    assert_eq!(fetch_text(&pool, get("/")).await.1, "1", "a GET may");
    sleep(Duration::from_secs(60)).await;
    assert_eq!(fetch_text(&pool, get("/")).await.1, "0", "but not for ever");
}

#[tokio::test(start_paused = true)]
async fn any_request_goes_on_to_the_next_upstream_when_one_cannot_be_reached() {
    let net = MemoryNet::default();
    let seen = serve(&net, HOST, |_| ok("well"));
    let pool = upstreams(&net).pool(&origin_of(&["http://10.0.0.9", URL]));
    for _ in 0..20 {
        assert_eq!(fetch_text(&pool, post("/", "body")).await, (200, "well".to_owned()));
    }
    assert!(seen.requests().iter().all(|request| request.raw.ends_with("body")));
    let health = pool.health();
    assert!(!health[0].is_up && health[1].is_up, "{health:?}");
    assert!(health[0].reason.as_ref().is_some_and(|reason| reason.contains("refused")), "{health:?}");
}

#[tokio::test(start_paused = true)]
async fn no_upstream_at_all_is_an_error_at_once() {
    let net = MemoryNet::default();
    let pool = upstreams(&net).pool(&origin_of(&["http://10.0.0.8", "http://10.0.0.9"]));
    let began = Instant::now();
    let failure = send(&pool, get("/")).await.unwrap_err();
    assert_matches!(&failure.error, UpstreamError::Unreachable(text) if text.contains("10.0.0."), "{failure:?}");
    assert_eq!((failure.tries.len(), began.elapsed()), (2, Duration::ZERO));
    let pool = upstreams(&net).pool(&origin_of(&["ftp://app"]));
    assert!(send(&pool, get("/")).await.unwrap_err().to_string().contains("ftp://app"));
}

#[tokio::test(start_paused = true)]
async fn a_bad_gateway_is_retried_on_another_upstream_if_configured() {
    let net = MemoryNet::default();
    let bad = serve(&net, "10.0.0.2:80", |_| Reply::exact("HTTP/1.1 503 Busy\r\nContent-Length: 0\r\n\r\n"));
    serve(&net, HOST, |_| ok("well"));
    let mut spec = origin_of(&[URL, "http://10.0.0.2"]);
    spec.transfer.retry_on_5xx = true;
    let pool = upstreams(&net).pool(&spec);
    for _ in 0..20 {
        assert_eq!(fetch_text(&pool, get("/")).await.0, 200);
    }
    assert!((1..=3).contains(&bad.total()), "after three failures it is left alone: {}", bad.total());

    spec.upstreams.remove(0);
    spec.name = "other".to_owned();
    let pool = upstreams(&net).pool(&spec);
    let fetched = send(&pool, get("/")).await.unwrap();
    assert_eq!((fetched.response.status().as_u16(), fetched.tries.len()), (503, 2));
    assert_eq!(send(&pool, post("/", "x")).await.unwrap().tries.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_put_is_sent_again_with_its_whole_body() {
    let net = MemoryNet::default();
    let seen = serve(&net, HOST, |request| if request.earlier_requests == 0 { ok("well") } else { Reply::hang_up() });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    fetch_text(&pool, get("/")).await;
    let put = post("/", "x".repeat(50_000));
    let (mut head, body) = put.into_parts();
    head.method = http::Method::PUT;
    assert_eq!(fetch_text(&pool, Request::from_parts(head, body)).await.0, 200);
    let seen = seen.requests();
    assert_eq!(seen.len(), 3);
    assert!(seen[2].raw.ends_with(&"x".repeat(50_000)));
}
