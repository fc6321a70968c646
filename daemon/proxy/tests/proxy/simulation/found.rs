//! Faults that a seed has found, each as its own small scene.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::scripted_origin::{Script, Seen, answer, head};
use crate::scripted_site::Site;

/// Each request for such a variant was validated anew.
#[tokio::test(start_paused = true)]
async fn a_stored_answer_that_is_confirmed_for_another_variant_is_that_one_too() {
    let site = Site::new(|seen| match seen.field("if-none-match") {
        Some(_) => head(304, "cache-control: max-age=60\nvary: x-tone\netag: \"1\""),
        None => answer(200, "cache-control: max-age=60\nvary: x-tone\netag: \"1\"", "hello"),
    });
    site.ask("GET", "/", "x-tone: loud").await;
    for _ in 0..3 {
        assert_eq!(site.ask("GET", "/", "x-tone: soft").await.text(), "hello");
    }
    assert_eq!(site.ask("GET", "/", "x-tone: loud").await.cache_status(), "isochrone; hit; ttl=60");
    assert_eq!(site.asked(), 2);
}

/// Only answers for which others could wait were held back.
#[tokio::test(start_paused = true)]
async fn what_was_asked_for_before_a_post_is_not_stored_after_it() {
    let site = Site::new(|_| answer(200, "cache-control: private", "mine"));
    site.get("/").await;
    site.origin.change(|seen| match seen.method.as_str() {
        "POST" => answer(200, "", "done"),
        _ => head(200, "content-length: 6\ncache-control: max-age=60").wait(Duration::from_secs(1)).send("before"),
    });
    let slow = tokio::spawn({
        let site = site.clone();
        async move { site.get("/").await }
    });
    sleep(Duration::from_millis(500)).await;
    site.ask("POST", "/", "").await;
    assert_eq!(slow.await.expect("no panic").text(), "before");
    site.origin.change(|_| answer(200, "cache-control: max-age=60", "after"));
    assert_eq!(site.get("/").await.text(), "after");
}

/// Whoever came while a body was on its way got it, however old it was by then.
#[tokio::test(start_paused = true)]
async fn nobody_joins_an_answer_that_is_out_of_date_before_it_is_over() {
    let slow = |text: &'static str| {
        let half = text.len() / 2;
        let script: Script = head(200, &format!("content-length: {}\ncache-control: max-age=1", text.len()));
        script.send(&text[..half]).wait(Duration::from_secs(4)).send(&text[half..])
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

/// Whoever had looked at the cache before a purge, and waited, asked the origin about what he had seen, and its 304 brought that back for everybody.
#[tokio::test(start_paused = true)]
async fn what_was_purged_does_not_return_with_a_304_to_somebody_who_had_waited() {
    let site = Site::new(|_| answer(200, "cache-control: max-age=1\netag: \"1\"", "before"));
    site.get("/").await;
    sleep(Duration::from_secs(2)).await;
    let confirms_after = |seconds| {
        move |seen: &Seen| match seen.field("if-none-match") {
            Some(_) => Script::default().wait(Duration::from_secs(seconds)).then(head(304, "cache-control: max-age=60\netag: \"1\"")),
            None => answer(200, "cache-control: max-age=60\netag: \"2\"", "after"),
        }
    };
    site.origin.change(confirms_after(20));
    let visit = || {
        let site = site.clone();
        tokio::spawn(async move { site.get("/").await })
    };
    let (leads, waits) = (visit(), visit());
    sleep(Duration::from_secs(3)).await;
    site.purge_all().await;
    site.origin.change(confirms_after(0));
    for earlier in [leads, waits] {
        earlier.await.expect("no panic");
    }
    assert_eq!(site.get("/").await.text(), "after");
}

/// Nobody was left to hear the answer, from which the cache would have learnt that the page is another one.
#[tokio::test(start_paused = true)]
async fn a_page_is_forgotten_when_the_visitor_who_changes_it_does_not_wait_for_the_answer() {
    let site = Site::new(|_| answer(200, "cache-control: max-age=60", "before"));
    site.get("/").await;
    site.origin.change(|seen| match seen.method.as_str() {
        "POST" => Script::default().wait(Duration::from_secs(10)).then(answer(200, "", "done")),
        _ => answer(200, "cache-control: max-age=60", "after"),
    });
    timeout(Duration::from_secs(1), site.ask("POST", "/", "")).await.expect_err("he leaves");
    assert_eq!(site.get("/").await.text(), "after");
}
