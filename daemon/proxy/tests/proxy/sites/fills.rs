//! Request collapsing: one fetch serves all waiting clients, each at its own pace.

use std::time::Duration;

use http_body_util::BodyExt;
use isochrone_test_origin::{Origin, Reply};

use crate::rig::sockets::{Site, TIMEOUT};
use crate::rig::{Client, request};

#[tokio::test]
async fn waiting_clients_get_the_bytes_received_so_far() {
    let origin = Origin::start(|_| {
        let reply = Reply::status("200 OK").header("Cache-Control", "max-age=60").header("Content-Length", "2000");
        reply.then("a".repeat(1000)).pause(Duration::from_secs(600))
    })
    .await;
    let site = Site::in_front_of(&origin);
    for client in 0..3 {
        let mut body = site.open(request("GET", "/slow", "")).await.into_body();
        let mut received_bytes = 0;
        while received_bytes < 1000 {
            let frame =
                tokio::time::timeout(TIMEOUT, body.frame()).await.unwrap_or_else(|_| panic!("client {client} has {received_bytes} bytes"));
            received_bytes += frame.expect("more").expect("no error").into_data().map_or(0, |data| data.len());
        }
        // Keep reading, so that all clients share one fill.
        tokio::spawn(async move { body.frame().await });
    }
    assert_eq!(origin.count("/slow"), 1);
}

#[tokio::test]
async fn a_fill_continues_when_the_first_client_disconnects() {
    let origin = Origin::start(|_| {
        let reply = Reply::status("200 OK").header("Cache-Control", "max-age=60").header("Content-Length", "8");
        reply.then("half").pause(Duration::from_millis(500)).then("half")
    })
    .await;
    let site = Site::in_front_of(&origin);
    let first = site.open(request("GET", "/", "")).await;
    let (second, ()) = tokio::join!(site.get("/"), async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        drop(first);
    });
    assert_eq!((second.is_whole(), second.text().as_str()), (true, "halfhalf"));
    assert!(site.get("/").await.is_hit());
    assert_eq!(origin.count("/"), 1);
}

#[tokio::test]
async fn one_request_refreshes_a_page_that_many_want() {
    let origin = Origin::start(|request| {
        let reply =
            Reply::page(format!("edition {}", request.number)).after(Duration::from_millis(if request.number == 1 { 0 } else { 300 }));
        let age = if request.number == 1 { "61" } else { "0" };
        reply.header("Cache-Control", "max-age=60, stale-while-revalidate=600").header("Age", age)
    })
    .await;
    let site = Site::in_front_of(&origin);
    site.get("/").await;
    assert!(site.get_concurrently(50, "/").await.iter().all(|got| got.text() == "edition 1"), "a client waited for the refresh");
    while site.get("/").await.text() != "edition 2" {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(origin.count("/"), 2);
}

#[tokio::test]
async fn what_is_stored_stays_within_its_memory() {
    let origin = Origin::start(|_| Reply::fresh(vec![b'x'; 1 << 20])).await;
    let site = Site::in_front_of(&origin);
    for number in 0..100 {
        assert_eq!(site.get(&format!("/{number}")).await.body.len(), 1 << 20);
    }
    let report = site.proxy.report();
    assert!(report.memory_bytes <= 64 << 20, "{report:?}");
    assert!(report.objects >= 20, "{report:?}");
}
