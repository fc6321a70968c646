//! Request collapsing: one fetch serves all waiting clients, each at its own pace.

use std::time::Duration;

use http_body_util::BodyExt;

use crate::sites::answer::Answer;
use crate::sites::origin::Origin;
use crate::sites::site::Site;
use crate::sites::visitor::{self, Ask, PATIENCE};

#[tokio::test]
async fn waiting_clients_get_the_bytes_received_so_far() {
    let origin = Origin::start(|_| {
        let answer = Answer::status("200 OK").field("Cache-Control", "max-age=60").field("Content-Length", "2000");
        answer.then("a".repeat(1000)).pause(Duration::from_secs(600))
    })
    .await;
    let site = Site::before(&origin).await;
    for visitor in 0..3 {
        let mut body = visitor::open(site.address, Ask::get("/slow")).await.expect("a head").into_body();
        let mut come = 0;
        while come < 1000 {
            let frame = tokio::time::timeout(PATIENCE, body.frame()).await.unwrap_or_else(|_| panic!("visitor {visitor} has {come} bytes"));
            come += frame.expect("more").expect("no error").into_data().map_or(0, |data| data.len());
        }
        // Keep reading, so that all clients share one fill.
        tokio::spawn(async move { body.frame().await });
    }
    assert_eq!(origin.count("/slow"), 1);
}

#[tokio::test]
async fn a_fill_continues_when_the_first_client_disconnects() {
    let origin = Origin::start(|_| {
        let answer = Answer::status("200 OK").field("Cache-Control", "max-age=60").field("Content-Length", "8");
        answer.then("half").pause(Duration::from_millis(500)).then("half")
    })
    .await;
    let site = Site::before(&origin).await;
    let first = visitor::open(site.address, Ask::get("/")).await.expect("a head");
    let (second, ()) = tokio::join!(site.get("/"), async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(first);
    });
    assert_eq!((second.is_whole, second.text().as_str()), (true, "halfhalf"));
    assert!(site.get("/").await.is_hit());
    assert_eq!(origin.count("/"), 1);
}

#[tokio::test]
async fn one_request_refreshes_a_page_that_many_want() {
    let origin = Origin::start(|asked| {
        let answer =
            Answer::page(format!("edition {}", asked.number)).after(Duration::from_millis(if asked.number == 1 { 0 } else { 300 }));
        let age = if asked.number == 1 { "61" } else { "0" };
        answer.field("Cache-Control", "max-age=60, stale-while-revalidate=600").field("Age", age)
    })
    .await;
    let site = Site::before(&origin).await;
    site.get("/").await;
    assert!(site.crowd(50, "/").await.iter().all(|got| got.text() == "edition 1"), "somebody waited");
    while site.get("/").await.text() != "edition 2" {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(origin.count("/"), 2);
}

#[tokio::test]
async fn what_is_stored_stays_within_its_memory() {
    let origin = Origin::start(|_| Answer::fresh(vec![b'x'; 1 << 20])).await;
    let site = Site::before(&origin).await;
    for number in 0..100 {
        assert_eq!(site.get(&format!("/{number}")).await.body.len(), 1 << 20);
    }
    let report = site.proxy.report();
    assert!(report.memory_bytes <= 64 << 20, "{report:?}");
    assert!(report.objects >= 20, "{report:?}");
}
