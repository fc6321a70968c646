//! What the HTTP API accepts and refuses of fills, stale windows, tags and invalidations. Whole clusters are in the simulations.

use std::time::Duration;

use futures_util::future::{join, join_all};
use http::Method;
use isochrone_simulator::shape::Shape;
use tests::clients::calls::ApiResponse;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};

fn one_daemon(script: impl AsyncFnOnce(Scenario) + 'static) {
    play(&Plan { shape: Some(Shape::of(1, 1, false, 1)), ..Plan::new(1, Duration::from_secs(120)) }, async |s| {
        s.settle(1).await;
        script(s).await;
    });
}

#[track_caller]
fn assert_refused(response: &ApiResponse, status: u16, cause: &str) {
    let body = String::from_utf8_lossy(&response.body);
    assert!(response.status == status && body.contains(cause), "{} {body}", response.status);
}

#[test]
fn f1_a_fill_is_stored_unless_the_key_has_changed_since_its_miss() {
    one_daemon(async |s| {
        let miss = s.get(0, "cache/k?fill").await;
        assert!(miss.is_key_missing() && miss.text("cache-control") == Some("no-store"), "{miss:?}");
        let token = miss.text("isochrone-fill").expect("a token");
        s.delete(0, "cache/k").await;
        assert_refused(&s.request(0, Method::PUT, "/v1/kv/cache/k", &[("isochrone-fill", token)], "old").await, 412, "fill-lost");

        pause(1_000).await;
        let token = s.fill_token(0, "cache/k").await;
        assert_eq!(s.put_with(0, "cache/other", &[("isochrone-fill", &token)], "new").await, 412);
        let put = async {
            pause(200).await;
            s.put_with(0, "cache/k", &[("isochrone-fill", &token), ("content-type", "text/html")], "new").await
        };
        let (waiter, status) = join(s.get(0, "cache/k?fill"), put).await;
        assert_eq!((status, &waiter.body[..], waiter.text("content-type")), (204, &b"new"[..], Some("text/html")));
        assert_eq!(waiter.text("isochrone-fill"), None);
    });
}

#[test]
fn f4_a_value_is_marked_as_stale_between_its_ttl_and_its_deadline() {
    one_daemon(async |s| {
        assert_eq!(s.put_with(0, "cache/k", &[("cache-control", "max-age=5, stale-while-revalidate=10")], "value").await, 204);
        let fresh = s.get(0, "cache/k?fill").await;
        assert_eq!((fresh.text("isochrone-stale"), fresh.text("isochrone-fill")), (None, None));
        pause(6_000).await;
        for (path, has_token) in [("cache/k", false), ("cache/k?fill", true), ("cache/k?fill", false)] {
            let stale = s.get(0, path).await;
            assert_eq!((&stale.body[..], stale.text("isochrone-stale")), (&b"value"[..], Some("true")));
            assert_eq!(stale.text("isochrone-fill").is_some(), has_token, "{path}");
        }
        pause(10_000).await;
        assert_eq!(s.value(0, "cache/k").await, "404");
    });
}

#[test]
fn f5_each_tag_header_of_the_proxy_works() {
    one_daemon(async |s| {
        for (header, tags) in [("cache-tag", "a, b"), ("surrogate-key", "a b"), ("xkey", "b")] {
            assert_eq!(s.put_with(0, "cache/k", &[(header, tags)], "value").await, 204);
            s.invalidate(0, "cache?tag=c").await;
            assert_eq!(s.value(0, "cache/k").await, "value", "{header}");
            s.invalidate(0, "cache?tag=c,b").await;
            assert_eq!(s.value(0, "cache/k").await, "404", "{header}");
        }
    });
}

#[test]
fn a_wrong_request_is_refused_with_its_cause() {
    one_daemon(async |s| {
        for (path, status, cause) in [
            ("cache/k?fill=10", 400, "a number and a unit"),
            ("cache/k?fill=601s", 400, "at most 600s"),
            ("cache/k?fill=0", 400, "at least 1ms"),
            ("cache/k?fill&wait=2m", 400, "at most 60s"),
            ("cache/k?wait=1s", 400, "`wait` needs `fill`"),
            ("cache/k?fill&consistency=quorum", 400, "always local"),
            ("strong/k?fill", 409, "eventual"),
        ] {
            assert_refused(&s.get(0, path).await, status, cause);
        }
        let too_many = Vec::from_iter((0..1025).map(|tag| tag.to_string()));
        for (header, value, cause) in
            [("isochrone-fill", "nonsense", "invalid fill token"), ("cache-tag", &too_many[..257].join(","), "256")]
        {
            assert_refused(&s.request(0, Method::PUT, "/v1/kv/cache/k", &[(header, value)], "value").await, 400, cause);
        }
        assert_eq!(s.put_with(0, "cache/k", &[("cache-tag", &too_many[..256].join(","))], "value").await, 204);
        for (target, status, cause) in [
            ("cache", 400, "exactly one of"),
            ("cache?tag=a&prefix=b", 400, "exactly one of"),
            ("cache?tag=", 400, "1 to 1024 tags"),
            (&format!("cache?tag={}", too_many.join(",")), 400, "1 to 1024 tags"),
            ("cache?prefix=", 400, "use `all`"),
            ("data?tag=a", 409, "evictable"),
            ("unknown?tag=a", 404, "unknown"),
        ] {
            assert_refused(&s.request(0, Method::POST, &format!("/v1/invalidate/{target}"), &[], "").await, status, cause);
        }
        assert_eq!(s.value(0, "cache/k").await, "value");
    });
}

#[test]
fn tokens_and_waiters_past_their_limits_are_refused_at_once() {
    const LIMIT: usize = 16_384;
    one_daemon(async |s| {
        for part in 0..LIMIT / 1024 {
            join_all((0..1024).map(async |key| s.fill_token(0, &format!("cache/{part}:{key}")).await)).await;
        }
        assert_refused(&s.get(0, "cache/more?fill").await, 429, "16384 open fill tokens");

        let waiter = async |number: usize| {
            pause(number as u64 / 100).await;
            s.get(0, "cache/0:0?fill&wait=1s").await.status
        };
        let one_more = async {
            pause(500).await;
            assert_refused(&s.get(0, "cache/0:1?fill").await, 429, "16384 clients that wait");
            assert_eq!(s.put(0, "cache/plain", "value").await, 204);
        };
        let (statuses, ()) = join(join_all((0..LIMIT).map(waiter)), one_more).await;
        assert!(statuses.iter().all(|status| *status == 404));

        pause(62_000).await;
        s.fill_token(0, "cache/more").await;
    });
}
