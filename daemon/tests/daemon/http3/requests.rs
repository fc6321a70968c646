//! Requests behave the same over HTTP/3 as over the other protocols.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use h3::error::Code;
use isochrone_edge::{ChangeKind, EdgeLimits, WatchEvent};
use isochrone_ident::{Hlc, Incarnation, Key, NodeId, Version};
use isochrone_test_origin::until_async;
use tokio::time::timeout;

use crate::http3::client::{Client, read_response};
use crate::http3::server::{Server, TIMEOUT, VALUE_BYTES};

/// Bytes with no short repeating pattern.
fn patterned(count: usize) -> Bytes {
    (0..count).map(|n| (n ^ (n >> 8) ^ (n >> 16)) as u8).collect::<Vec<u8>>().into()
}

#[tokio::test]
async fn put_get_and_head_work_as_over_http1() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let put = client.send("PUT", "/v1/kv/data/a", &[("content-type", "text/plain")], "over h3").await;
    assert_eq!((put.status, put.header("isochrone-region")), (204, "us-east"));
    let got = client.get("/v1/kv/data/a").await;
    assert_eq!((got.status, got.header("content-type"), got.header("content-length")), (200, "text/plain", "7"));
    assert!(got.body == "over h3" && got.headers.contains_key("date"), "{got:?}");

    let head = client.send("HEAD", "/v1/kv/data/a", &[], "").await;
    assert_eq!((head.status, head.header("content-length"), head.body.len()), (200, "7", 0));
    let part = client.send("GET", "/v1/kv/data/a", &[("range", "bytes=5-6")], "").await;
    assert_eq!((part.status, part.header("content-range"), &part.body[..]), (206, "bytes 5-6/7", &b"h3"[..]));
    let same = client.send("GET", "/v1/kv/data/a", &[("if-none-match", got.header("etag"))], "").await;
    assert_eq!((same.status, same.body.len(), same.headers.contains_key("content-length")), (304, 0, false));

    assert_eq!(client.get("/v1/kv/data/none").await.status, 404);
    let from_a_page = client.send("PUT", "/v1/kv/data/a", &[("origin", "https://elsewhere.example")], "x").await;
    assert_eq!(from_a_page.status, 403, "{from_a_page:?}");
    let own_page = client.send("PUT", "/v1/kv/data/a", &[("origin", "https://localhost")], "x").await;
    assert_eq!(own_page.status, 204, "the host is the one of `:authority`");
}

#[tokio::test]
async fn a_value_larger_than_every_window_goes_both_ways() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let value = patterned(VALUE_BYTES as usize);
    assert_eq!(client.send("PUT", "/v1/kv/data/large", &[], value.clone()).await.status, 204);
    assert!(server.keys.value("large") == value, "as it was sent");
    let got = client.get("/v1/kv/data/large").await;
    assert!(got.body == value, "{} bytes came back", got.body.len());
}

#[tokio::test]
async fn a_value_that_is_too_large_is_413_and_the_connection_stays_open() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let value = patterned(VALUE_BYTES as usize + 1);
    let unannounced = client.send("PUT", "/v1/kv/data/a", &[], value.clone()).await;
    assert_eq!((unannounced.status, unannounced.header("content-type")), (413, "application/problem+json"));
    let length = value.len().to_string();
    let announced = client.begin("PUT", "/v1/kv/data/a", &[("content-length", &length)]).await;
    let mut announced = announced.unwrap();
    assert_eq!(timeout(TIMEOUT, announced.recv_response()).await.unwrap().unwrap().status(), 413, "before any of it is sent");
    for _ in 0..4 {
        announced.send_data(value.clone()).await.expect("Chromium shows no response after STOP_SENDING");
    }
    assert_eq!(server.keys.value("a"), b"");
    assert_eq!(client.get("/v1/kv/data/a").await.status, 404);
}

#[tokio::test]
async fn a_body_in_many_pieces_some_of_them_empty_is_stored_whole() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let mut stream = client.begin("PUT", "/v1/kv/data/a", &[]).await.unwrap();
    for piece in ["", "one", "", "", " two"] {
        stream.send_data(Bytes::from(piece)).await.unwrap();
    }
    stream.finish().await.unwrap();
    assert_eq!(stream.recv_response().await.unwrap().status(), 204);
    assert_eq!(server.keys.value("a"), b"one two");
}

#[tokio::test]
async fn a_body_that_is_not_as_long_as_announced_is_refused() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    for length in ["2", "9"] {
        let received = client.send("PUT", "/v1/kv/data/a", &[("content-length", length)], "four").await;
        assert_eq!(received.status, 400, "announced as {length}: {received:?}");
    }
    assert_eq!(server.keys.value("a"), b"");
}

#[tokio::test]
async fn a_fast_request_does_not_wait_for_a_slow_one() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let started = Instant::now();
    let slow = async { (client.get("/v1/kv/data/slow").await.status, started.elapsed()) };
    let fast = async { (client.get("/v1/kv/data/fast").await.status, started.elapsed()) };
    let ((slow, slow_took), (fast, fast_took)) = tokio::join!(slow, fast);
    assert_eq!((slow, fast), (404, 404));
    assert!(slow_took >= Duration::from_millis(500) && fast_took < slow_took, "{fast_took:?}, {slow_took:?}");
}

#[tokio::test]
async fn a_cancelled_request_is_aborted() {
    let server = Server::with(EdgeLimits { request_time: Duration::from_secs(99), ..EdgeLimits::default() });
    let client = Client::connect(&server).await;
    let mut stream = client.begin("GET", "/v1/kv/data/never", &[]).await.unwrap();
    stream.finish().await.unwrap();
    server.until_in_flight(1).await;
    stream.stop_sending(Code::H3_REQUEST_CANCELLED);
    server.until_in_flight(0).await;
    assert_eq!(client.get("/v1/kv/data/a").await.status, 404, "the connection goes on");

    let mut stream = client.begin("GET", "/v1/kv/data/never", &[]).await.unwrap();
    stream.finish().await.unwrap();
    server.until_in_flight(1).await;
    client.quic.close(0u32.into(), b"");
    server.until_in_flight(0).await;
}

#[tokio::test]
async fn a_watch_delivers_each_event_at_once_and_ends_with_its_client() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let mut stream = client.begin("GET", "/v1/watch/data", &[]).await.unwrap();
    let _ = stream.finish().await; // the server may have responded and stopped reading (RFC 9114 section 4.1)
    let response = stream.recv_response().await.unwrap();
    assert_eq!((response.status().as_u16(), &response.headers()["content-type"]), (200, &"text/event-stream".parse().unwrap()));
    let sender = server.keys.watches.lock().unwrap().pop().unwrap();
    let mut seen = String::new();
    for n in 0..3 {
        let version = Version { hlc: Hlc(n), node: NodeId(2), incarnation: Incarnation(3) };
        let value = ChangeKind::Put(Bytes::from(format!("value {n}")));
        sender.tell(&Arc::new(WatchEvent::new(Key::new("a").unwrap(), version, value, "c".into())), true);
        while !seen.contains(&format!("value {n}")) {
            let mut data = timeout(TIMEOUT, stream.recv_data()).await.expect("delivered at once").unwrap().unwrap();
            seen.push_str(&String::from_utf8_lossy(&data.copy_to_bytes(data.remaining())));
        }
    }
    drop(stream);
    until_async("the watch ends", TIMEOUT, || sender.is_gone()).await;
}

#[tokio::test]
async fn a_new_certificate_is_used_at_once_and_open_connections_survive() {
    let server = Server::start();
    let before = Client::connect(&server).await;
    server.rename("renamed");
    let renamed = Client::to(&server, "renamed").await.unwrap();
    assert_eq!(renamed.get("/v1/kv/data/a").await.status, 404);
    assert!(Client::to(&server, "localhost").await.is_err(), "the old name is not in the new certificate");
    assert_eq!(before.get("/v1/kv/data/a").await.status, 404);
}

#[tokio::test]
async fn a_batch_is_processed_line_by_line() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let mut stream = client.begin("POST", "/v1/batch", &[("content-type", "application/x-ndjson")]).await.unwrap();
    stream.send_data(Bytes::from("{\"op\":\"put\",\"ns\":\"data\",\"key\":\"a\",\"text\":\"one\"}\n")).await.unwrap();
    let response = timeout(TIMEOUT, stream.recv_response()).await.expect("before the request has ended").unwrap();
    until_async("the first line is done", TIMEOUT, || server.keys.value("a") == b"one").await;
    stream.send_data(Bytes::from("{\"op\":\"get\",\"ns\":\"data\",\"key\":\"a\"}\n")).await.unwrap();
    stream.finish().await.unwrap();
    let received = read_response(response, &mut stream).await.unwrap();
    assert_eq!((received.status, received.body.iter().filter(|byte| **byte == b'\n').count()), (200, 2), "{received:?}");
}
