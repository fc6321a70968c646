//! Regression tests for bugs that the simulation found.

use std::time::Duration;

use isochrone_test_origin::{OriginRequest, Reply};
use tokio::time::{sleep, timeout};

use crate::rig::memory::Site;
use crate::rig::{Client, head, respond};

/// The bug: every request for such a variant was revalidated again.
#[tokio::test(start_paused = true)]
async fn variants_that_share_an_etag_are_each_fetched_once() {
    let site = Site::new(|seen| match seen.find_header("if-none-match") {
        Some(_) => head(304, "cache-control: max-age=60\nvary: x-tone\netag: \"1\""),
        None => respond(200, "cache-control: max-age=60\nvary: x-tone\netag: \"1\"", "hello"),
    });
    site.fetch("GET", "/", "x-tone: loud").await;
    for _ in 0..3 {
        assert_eq!(site.fetch("GET", "/", "x-tone: soft").await.text(), "hello");
    }
    assert_eq!(site.fetch("GET", "/", "x-tone: loud").await.cache_status(), "isochrone; hit; ttl=60");
    assert_eq!(site.origin_requests(), 2);
}

/// The bug: only responses to collapsible requests were kept from being stored.
#[tokio::test(start_paused = true)]
async fn a_response_requested_before_a_post_is_not_stored_after_it() {
    let site = Site::new(|_| respond(200, "cache-control: private", "mine"));
    site.get("/").await;
    site.origin.change(|seen| match seen.method.as_str() {
        "POST" => respond(200, "", "done"),
        _ => head(200, "content-length: 6\ncache-control: max-age=60").pause(Duration::from_secs(1)).then("before"),
    });
    let slow = tokio::spawn({
        let site = site.clone();
        async move { site.get("/").await }
    });
    sleep(Duration::from_millis(500)).await;
    site.fetch("POST", "/", "").await;
    assert_eq!(slow.await.expect("no panic").text(), "before");
    site.origin.change(|_| respond(200, "cache-control: max-age=60", "after"));
    assert_eq!(site.get("/").await.text(), "after");
}

/// The bug: a client that arrived while a body was in flight got it, however stale it was by then.
#[tokio::test(start_paused = true)]
async fn no_client_joins_a_fill_that_has_become_stale() {
    let slow = |text: &'static str| {
        let half = text.len() / 2;
        let script: Reply = head(200, &format!("content-length: {}\ncache-control: max-age=1", text.len()));
        script.then(&text[..half]).pause(Duration::from_secs(4)).then(&text[half..])
    };
    let site = Site::new(move |_| slow("first"));
    let first = tokio::spawn({
        let site = site.clone();
        async move { site.get("/").await }
    });
    sleep(Duration::from_secs(2)).await;
    site.origin.change(move |_| slow("second"));
    assert_eq!(site.get("/").await.text(), "second");
    assert_eq!(first.await.expect("no panic").text(), "first");
}

/// The bug: a request that did its lookup before a purge and then waited revalidated the purged entry, and the 304 restored it for all
/// clients.
#[tokio::test(start_paused = true)]
async fn a_304_to_a_waiting_request_does_not_restore_a_purged_entry() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=1\netag: \"1\"", "before"));
    site.get("/").await;
    sleep(Duration::from_secs(2)).await;
    let confirms_after = |seconds| {
        move |seen: &OriginRequest| match seen.find_header("if-none-match") {
            Some(_) => head(304, "cache-control: max-age=60\netag: \"1\"").after(Duration::from_secs(seconds)),
            None => respond(200, "cache-control: max-age=60\netag: \"2\"", "after"),
        }
    };
    site.origin.change(confirms_after(20));
    let spawn_get = || {
        let site = site.clone();
        tokio::spawn(async move { site.get("/").await })
    };
    let (lock_holder, waiter) = (spawn_get(), spawn_get());
    sleep(Duration::from_secs(3)).await;
    site.purge_all().await;
    site.origin.change(confirms_after(0));
    for earlier in [lock_holder, waiter] {
        earlier.await.expect("no panic");
    }
    assert_eq!(site.get("/").await.text(), "after");
}

/// The bug: with the client gone, the response that would have invalidated the entry was never read.
#[tokio::test(start_paused = true)]
async fn an_entry_is_invalidated_even_if_the_writing_client_disconnects() {
    let site = Site::new(|_| respond(200, "cache-control: max-age=60", "before"));
    site.get("/").await;
    site.origin.change(|seen| match seen.method.as_str() {
        "POST" => respond(200, "", "done").after(Duration::from_secs(10)),
        _ => respond(200, "cache-control: max-age=60", "after"),
    });
    timeout(Duration::from_secs(1), site.fetch("POST", "/", "")).await.expect_err("the client disconnects");
    assert_eq!(site.get("/").await.text(), "after");
}
