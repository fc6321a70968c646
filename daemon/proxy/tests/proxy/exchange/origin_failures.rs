//! When the origin fails, stale responses are served where allowed and the proxy backs off.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::rig::memory::Site;
use crate::rig::{Client, head, respond};

/// A known bug in other caches: stale is served, but every request still goes to the origin.
#[tokio::test(start_paused = true)]
async fn the_proxy_backs_off_from_a_failing_origin() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=1, stale-if-error=600", "good"));
    site.get("/").await;
    sleep(Duration::from_secs(2)).await;
    site.origin.change(|_| respond(500, "", "bad"));
    let before = site.origin_requests();
    for _ in 0..20 {
        let got = join_all((0..10).map(|_| site.get("/"))).await;
        assert!(got.iter().all(|got| got.text() == "good"));
        sleep(Duration::from_millis(100)).await;
    }
    assert!(site.origin_requests() - before <= 2, "{}", site.origin_requests() - before);
    let got = site.get("/").await;
    assert_eq!(got.cache_status(), "isochrone; hit; ttl=-3; detail=origin-error");
}

/// A known bug in other caches: a 500 in the background refresh replaces the good stale page.
#[tokio::test(start_paused = true)]
async fn a_failed_background_refresh_keeps_the_stale_entry() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=1, stale-while-revalidate=600", "good"));
    site.get("/").await;
    sleep(Duration::from_secs(2)).await;
    site.origin.change(|_| respond(500, "cache-control: max-age=60", "bad"));
    for _ in 0..10 {
        let got = site.get("/").await;
        assert_eq!(got.text(), "good");
        assert!(got.cache_status().ends_with("; detail=updating"), "{}", got.cache_status());
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(site.origin_requests(), 2);
}

#[tokio::test(start_paused = true)]
async fn one_refresh_per_entry_runs_while_stale_responses_are_served() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=1, stale-while-revalidate=600", "old"));
    site.get("/").await;
    sleep(Duration::from_secs(2)).await;
    site.origin.change(|_| respond(200, "cache-control: max-age=60", "new").after(Duration::from_millis(300)));
    let got = join_all((0..100).map(|client| {
        let site = &site;
        async move { site.fetch("GET", "/", &format!("x-client: {client}")).await.text() }
    }));
    assert!(got.await.iter().all(|text| text == "old"));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(site.get("/").await.text(), "new");
    assert_eq!(site.origin_requests(), 2);
    assert_eq!(
        site.origin.requests()[1].find_header("x-client"),
        Some("0"),
        "the refresh has the headers of the request that triggered it"
    );
}

#[tokio::test(start_paused = true)]
async fn stale_is_served_for_a_day_while_the_origin_is_unreachable() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=1", "good"));
    site.get("/").await;
    site.origin.set_down(true);
    sleep(Duration::from_secs(3600)).await;
    let got = site.get("/").await;
    assert_eq!((got.status.as_u16(), got.text().as_str()), (200, "good"));
    assert_eq!(got.cache_status(), "isochrone; fwd=stale; ttl=-3599; detail=origin-unreachable");
    sleep(Duration::from_secs(86_400)).await;
    let got = site.get("/").await;
    assert_eq!(got.status.as_u16(), 502);
    assert!(!got.header("retry-after").is_empty());
}

#[tokio::test(start_paused = true)]
async fn must_revalidate_is_never_served_stale() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=1, must-revalidate", "good"));
    site.get("/").await;
    site.origin.set_down(true);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(site.get("/").await.status.as_u16(), 502);
}

#[tokio::test(start_paused = true)]
async fn an_origin_error_is_forwarded_if_no_stale_entry_exists() {
    let site = Site::new(|_| respond(503, "retry-after: 7", "come back"));
    let got = site.get("/").await;
    assert_eq!((got.status.as_u16(), got.text().as_str(), got.header("retry-after")), (503, "come back", "7"));
}

#[tokio::test(start_paused = true)]
async fn a_purge_overtakes_the_fill_that_began_before_it() {
    let site =
        Site::new(|_| head(200, "cache-control: max-age=60\ncontent-length: 10").then("hello").pause(Duration::from_secs(1)).then("world"));
    let slow = tokio::spawn({
        let site = site.clone();
        async move { site.get("/").await }
    });
    sleep(Duration::from_millis(500)).await;
    site.purge_all().await;
    site.origin.change(|_| respond(200, "cache-control: max-age=60", "new"));
    assert_eq!(site.get("/").await.text(), "new");
    assert_eq!(slow.await.unwrap().text(), "helloworld");
    assert_eq!(site.get("/").await.text(), "new");
}

#[tokio::test(start_paused = true)]
async fn changes_to_other_pages_do_not_prevent_storing() {
    let site = Site::new(|seen| match seen.method.as_str() {
        "GET" => respond(200, "cache-control: max-age=60", "page").after(Duration::from_secs(1)),
        _ => respond(200, "", ""),
    });
    let get_all = || futures_util::future::join_all((0..100).map(async |page| site.get(&format!("/{page}")).await));
    let post_to_others = async {
        sleep(Duration::from_millis(500)).await;
        for order in 0..2000 {
            site.fetch("POST", &format!("/orders/{order}"), "").await;
        }
    };
    tokio::join!(get_all(), post_to_others);
    get_all().await;
    assert_eq!(site.origin_requests(), 2100);
}

#[tokio::test(start_paused = true)]
async fn a_response_from_before_a_change_is_not_stored_after_it() {
    let site = Site::new(|seen| match seen.method.as_str() {
        "GET" => respond(200, "cache-control: max-age=60", "old").after(Duration::from_secs(1)),
        _ => respond(200, "", ""),
    });
    let slow = tokio::spawn({
        let site = site.clone();
        async move { site.get("/").await }
    });
    sleep(Duration::from_millis(500)).await;
    site.fetch("POST", "/", "").await;
    site.origin.change(|_| respond(200, "cache-control: max-age=60", "new"));
    assert_eq!(site.get("/").await.text(), "new", "no request joins a fetch that began before the POST");
    assert_eq!(slow.await.unwrap().text(), "old");
    assert_eq!(site.get("/").await.text(), "new");
}

#[tokio::test(start_paused = true)]
async fn a_page_that_has_become_private_is_not_served_stale() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=1, stale-while-revalidate=600", "ours"));
    site.get("/").await;
    sleep(Duration::from_secs(2)).await;
    site.origin.change(|_| respond(200, "cache-control: private", "mine"));
    assert_eq!(site.get("/").await.text(), "ours");
    sleep(Duration::from_millis(10)).await;
    assert_eq!(site.get("/").await.text(), "mine");
}
