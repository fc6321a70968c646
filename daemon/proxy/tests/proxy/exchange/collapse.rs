//! Request collapsing: concurrent requests for one key cause one upstream request, and no client waits needlessly.

use std::time::Duration;

use futures_util::future::join_all;
use isochrone_test_origin::Reply;
use tokio::time::{Instant, sleep};

use crate::rig::memory::Site;
use crate::rig::{Client, head, read, request, respond};

#[tokio::test(start_paused = true)]
async fn a_thousand_concurrent_misses_are_one_request_at_the_origin() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60", "hello").after(Duration::from_millis(300)));
    let began = Instant::now();
    let got = site.get_concurrently(1000, "/").await;
    assert!(got.iter().all(|got| got.text() == "hello"));
    assert!(began.elapsed() < Duration::from_millis(350), "{:?}", began.elapsed());
    assert_eq!(site.origin_requests(), 1);
    let collapsed = got.iter().filter(|got| got.cache_status().contains("; collapsed")).count();
    assert_eq!(collapsed, 999);
}

/// A known bug in other caches: private pages are fetched one after another.
#[tokio::test(start_paused = true)]
async fn no_client_queues_for_private_pages() {
    let site = Site::new(|_| respond(200, "cache-control: private", "hello").after(Duration::from_millis(200)));
    let began = Instant::now();
    site.get_concurrently(100, "/").await;
    assert!(began.elapsed() < Duration::from_millis(600), "{:?}", began.elapsed());
    assert_eq!(site.origin_requests(), 100);
    let began = Instant::now();
    site.get_concurrently(100, "/").await;
    assert!(began.elapsed() < Duration::from_millis(300), "{:?}", began.elapsed());
    assert_eq!(site.origin_requests(), 200);
}

#[tokio::test(start_paused = true)]
async fn the_first_cacheable_response_clears_the_uncacheable_marker() {
    let site = Site::new(|_| respond(200, "cache-control: private", "mine"));
    site.get("/").await;
    site.origin.change(|_| respond(200, "cache-control: max-age=60", "ours"));
    assert_eq!(site.get("/").await.cache_status(), "isochrone; fwd=uri-miss; stored");
    assert_eq!(site.get("/").await.cache_status(), "isochrone; hit; ttl=60");
}

#[tokio::test(start_paused = true)]
async fn a_client_sends_its_own_request_after_the_lock_timeout() {
    let site = Site::configured("cache.lock_timeout = '5s'", |_| {
        respond(200, "cache-control: max-age=60", "hello").after(Duration::from_secs(20))
    });
    let slow = tokio::spawn({
        let site = site.clone();
        async move { site.get("/").await }
    });
    sleep(Duration::from_secs(1)).await;
    site.origin.change(|_| respond(200, "cache-control: max-age=60", "quick"));
    let began = Instant::now();
    assert_eq!(site.get("/").await.text(), "quick");
    assert_eq!(began.elapsed().as_secs(), 5);
    assert_eq!(slow.await.unwrap().text(), "hello");
}

#[tokio::test(start_paused = true)]
async fn clients_whose_vary_headers_differ_get_their_own_response() {
    let site = Site::new(|seen| {
        let tone = seen.find_header("x-tone").unwrap_or("none").to_owned();
        respond(200, "cache-control: max-age=60\nvary: x-tone", tone).after(Duration::from_millis(100))
    });
    let tones = ["loud", "soft", "low"];
    let requests = (0..300).map(|client| {
        let tone = tones[client % 3];
        let site = &site;
        async move { (tone, site.fetch("GET", "/", &format!("x-tone: {tone}")).await.text()) }
    });
    for (tone, got) in join_all(requests).await {
        assert_eq!(tone, got);
    }
    assert_eq!(site.origin_requests(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_blocks_no_other_client() {
    let piece = "x".repeat(64 << 10);
    let site = Site::new(move |_| {
        let mut script = head(200, &format!("cache-control: max-age=60\ncontent-length: {}", piece.len() * 32));
        for _ in 0..32 {
            script = script.then(&piece).pause(Duration::from_millis(1));
        }
        script
    });
    let slow = site.open(request("GET", "/", "")).await;
    let began = Instant::now();
    assert_eq!(site.get("/").await.text().len(), 2 << 20);
    assert!(began.elapsed() < Duration::from_secs(1));
    assert_eq!(read(slow).await.text().len(), 2 << 20);
    assert_eq!(site.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_fill_continues_when_its_client_disconnects() {
    let site =
        Site::new(|_| head(200, "cache-control: max-age=60\ncontent-length: 10").then("hello").pause(Duration::from_secs(1)).then("world"));
    drop(site.open(request("GET", "/", "")).await);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(site.get("/").await.cache_status(), "isochrone; hit; ttl=58");
    assert_eq!(site.origin_requests(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_large_fill_without_readers_is_abandoned() {
    let site = Site::new(|_| {
        let script = head(200, "cache-control: max-age=60\ncontent-length: 100000000").then("begin");
        (0..100).fold(script, |script, _| script.pause(Duration::from_secs(1)).then("more"))
    });
    drop(site.open(request("GET", "/", "")).await);
    sleep(Duration::from_secs(2)).await;
    site.origin.change(|_| respond(200, "cache-control: max-age=60", "hello"));
    assert_eq!(site.get("/").await.text(), "hello");
}

#[tokio::test(start_paused = true)]
async fn a_truncated_response_is_reported_as_broken_and_never_stored() {
    let site =
        Site::new(|_| head(200, "cache-control: max-age=60\ncontent-length: 10").then("hello").pause(Duration::from_millis(10)).close());
    for got in site.get_concurrently(10, "/").await {
        assert!(!got.is_whole());
    }
    site.origin.change(|_| respond(200, "cache-control: max-age=60", "whole"));
    assert_eq!(site.get("/").await.text(), "whole");
}

/// A known bug in other caches: collapsed requests hang until the timeout.
#[tokio::test(start_paused = true)]
async fn a_short_lived_entry_delays_no_client_for_longer_than_its_fetch() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=1", "hello").after(Duration::from_millis(300)));
    let clients = (0..50).map(|client| {
        let site = &site;
        async move {
            sleep(Duration::from_millis(7 * client)).await;
            let mut longest = Duration::ZERO;
            for _ in 0..40 {
                let began = Instant::now();
                assert_eq!(site.get("/").await.text(), "hello");
                longest = longest.max(began.elapsed());
                sleep(Duration::from_millis(200)).await;
            }
            longest
        }
    });
    let longest = join_all(clients).await.into_iter().max().unwrap();
    assert!(longest < Duration::from_secs(1), "{longest:?}");
    assert!(site.origin_requests() < 20, "{}", site.origin_requests());
}

#[tokio::test(start_paused = true)]
async fn no_more_than_ten_thousand_wait() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60", "hello").after(Duration::from_secs(1)));
    site.get_concurrently(10_003, "/").await;
    assert_eq!(site.origin_requests(), 3, "the first request, and the two that exceeded the waiter limit");
}

#[tokio::test(start_paused = true)]
async fn an_oversized_response_reaches_all_waiters_and_is_not_stored() {
    let piece = "x".repeat(64 << 10);
    let rule = |spec: &mut isochrone_config::OriginSpec| spec.route.object_bytes = Some("1MiB".parse().unwrap());
    let site = Site::with(
        move |_| {
            let script = head(200, "cache-control: max-age=60\ntransfer-encoding: chunked");
            let chunk = format!("{:x}\r\n{piece}\r\n", piece.len());
            (0..64).fold(script, |script, _| script.pause(Duration::from_micros(100)).then(&chunk)).then("0\r\n\r\n")
        },
        rule,
    );
    for got in site.get_concurrently(5, "/").await {
        assert_eq!(got.text().len(), 4 << 20);
    }
    assert_eq!(site.origin_requests(), 1);
    assert!(site.get("/").await.cache_status().starts_with("isochrone; fwd=uri-miss"));
}

#[tokio::test(start_paused = true)]
async fn a_truncated_response_of_unknown_length_is_reported_as_broken_too() {
    let site = Site::new(|_| {
        let script = head(200, "cache-control: max-age=60\ntransfer-encoding: chunked").then("5\r\nhello\r\n");
        script.pause(Duration::from_millis(10)).close()
    });
    for got in site.get_concurrently(10, "/").await {
        assert!(!got.is_whole());
    }
    site.origin.change(|_| respond(200, "cache-control: max-age=60", "whole"));
    assert_eq!(site.get("/").await.text(), "whole");
}

/// `no-cache` requires revalidation for each request, so the response is not shared with the waiting clients.
#[tokio::test(start_paused = true)]
async fn a_no_cache_response_is_not_shared_with_waiting_clients() {
    let site = Site::new(|seen| {
        let name = seen.find_header("cookie").unwrap_or("nobody").to_owned();
        respond(200, &format!("cache-control: no-cache\netag: \"{name}\""), name).after(Duration::from_millis(100))
    });
    let requests = (0..10).map(|client| {
        let site = &site;
        async move { (format!("name={client}"), site.fetch("GET", "/", &format!("cookie: name={client}")).await.text()) }
    });
    for (own, got) in join_all(requests).await {
        assert_eq!(own, got);
    }
}

#[tokio::test(start_paused = true)]
async fn no_client_waits_long_for_an_entry_that_keeps_expiring() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=1", "now").after(Duration::from_millis(100)));
    for _ in 0..25 {
        let began = Instant::now();
        assert!(site.get_concurrently(30, "/").await.iter().all(|got| got.text() == "now"));
        assert!(began.elapsed() < Duration::from_millis(150), "a client waited for {:?}, more than one fetch", began.elapsed());
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(site.origin_requests(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_slow_page_is_fetched_once_unless_the_lock_timeout_is_shorter() {
    for (settings, fetches) in [("", 1), ("cache.lock_timeout = '5s'", 50)] {
        let site = Site::configured(settings, |_| respond(200, "cache-control: max-age=60", "page").after(Duration::from_secs(8)));
        assert!(site.get_concurrently(50, "/").await.iter().all(|got| got.text() == "page"));
        assert_eq!(site.origin_requests(), fetches);
    }
}

#[tokio::test(start_paused = true)]
async fn head_fills_the_cache_and_gets_stale_responses() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60, stale-if-error=600", "page"));
    for got in join_all((0..3).map(|_| site.fetch("HEAD", "/", ""))).await {
        assert_eq!((got.text().as_str(), got.header("content-length")), ("", "4"));
    }
    assert_eq!(site.get("/").await.text(), "page");
    assert_eq!(site.origin_requests(), 1);
    site.origin.change(|_| respond(503, "", "down"));
    sleep(Duration::from_secs(100)).await;
    assert_eq!(site.fetch("HEAD", "/", "").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn a_link_that_is_signed_for_head_only_still_works() {
    let site = Site::new(|request| respond(if request.method == "HEAD" { 200 } else { 403 }, "cache-control: max-age=60", "page"));
    assert_eq!(site.fetch("HEAD", "/", "").await.status, 200);
    assert_eq!(site.get("/").await.status, 403);
}

#[tokio::test(start_paused = true)]
async fn the_number_of_variants_is_a_setting() {
    for (settings, fetches) in [("", 200), ("cache.max_variants = 100", 100)] {
        let site = Site::configured(settings, |_| respond(200, "cache-control: max-age=60\nvary: x-country", "page"));
        for country in (0..100).chain(0..100) {
            site.fetch("GET", "/", &format!("x-country: {country}")).await;
        }
        assert_eq!(site.origin_requests(), fetches);
    }
}

#[tokio::test(start_paused = true)]
async fn i5_no_request_waits_long_for_a_users_long_poll_or_gets_its_failure() {
    for (ann, bob) in [("cookie: session=ann", "cookie: session=bob"), ("x-api-key: ann", "x-api-key: bob"), ("cookie: session=ann", "")] {
        for (seconds, waited) in [(20, 3), (1, 1)] {
            let site = Site::new(move |request| match request.raw.contains("ann") {
                true => Reply::hang_up().after(Duration::from_secs(seconds)),
                false => respond(200, "cache-control: no-store", "for bob"),
            });
            let began = Instant::now();
            let first = tokio::spawn(site.fetch("GET", "/poll", ann));
            sleep(Duration::from_millis(10)).await;
            assert_eq!(site.fetch("GET", "/poll", bob).await.text(), "for bob");
            assert_eq!(began.elapsed().as_secs(), waited, "{bob}");
            assert_eq!(first.await.unwrap().status, 502);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn h2_a_slow_public_page_is_still_collapsed_for_guests_and_once_it_is_known_to_be_shared() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60", "page").after(Duration::from_secs(8)));
    let crowd = |cookie: &str| join_all((0..50).map(|client| site.fetch("GET", "/", &format!("cookie: {cookie}={client}"))));
    tokio::join!(biased; site.fetch("GET", "/", "cookie: session=ann"), crowd("_ga"));
    assert_eq!(site.origin_requests(), 2, "one for the user, and one for all guests");
    sleep(Duration::from_secs(61)).await;
    assert!(crowd("session").await.iter().all(|got| got.text() == "page"));
    assert_eq!(site.origin_requests(), 3);
}

#[tokio::test(start_paused = true)]
async fn h2_the_page_that_follows_an_error_is_fetched_once() {
    for status in [403, 404, 429, 503] {
        let site = Site::new(move |request| match request.number {
            1 | 2 => respond(status, "cache-control: no-store", "not yet").after(Duration::from_millis(100)),
            _ => respond(200, "cache-control: max-age=60", "video").after(Duration::from_secs(2)),
        });
        assert_eq!(site.get("/").await.status, status);
        assert_eq!(site.get_concurrently(50, "/").await.iter().filter(|got| got.text() == "video").count(), 49);
        assert_eq!(site.origin_requests(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn i3_a_head_that_may_name_a_user_stays_a_head() {
    for (headers, method) in [("cookie: session=ann", "HEAD"), ("tus-resumable: 1.0.0", "HEAD"), ("cookie: _ga=1", "GET")] {
        let site = Site::new(|_| Reply::fresh("page"));
        site.fetch("HEAD", "/", headers).await;
        assert_eq!(site.origin.last().method, method, "{headers}");
    }
}
