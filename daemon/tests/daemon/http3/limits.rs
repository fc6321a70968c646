//! The listener's limits and timeouts, as a client sees them.

use std::assert_matches;
use std::time::Duration;

use bytes::Bytes;
use h3::error::{Code, StreamError};
use isochrone_edge::EdgeLimits;
use isochrone_ident::MemoryAccount;
use isochrone_test_origin::{has_own_process, until_async};
use tokio::time::timeout;

use crate::http3::client::{Client, delayed_relay, endpoint};
use crate::http3::server::{Server, TIMEOUT};

#[tokio::test]
async fn a_header_that_is_too_large_is_431() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let large = "x".repeat(20 << 10);
    let response = client.send("GET", "/v1/kv/data/a", &[("x", &large)], "").await;
    assert_eq!((response.status, response.header("content-type")), (431, "application/problem+json"));
    let huge = "x".repeat(40 << 10);
    assert!(client.begin("GET", "/v1/kv/data/a", &[("x", &huge)]).await.is_err(), "the client was told how much it may send");
    assert_eq!(client.get("/v1/kv/data/a").await.status, 404);
}

#[tokio::test]
async fn concurrent_requests_per_connection_are_limited() {
    let server = Server::with(EdgeLimits { h2_streams: 3, ..EdgeLimits::default() });
    let client = Client::connect(&server).await;
    let mut held = Vec::new();
    for _ in 0..3 {
        let mut stream = client.begin("GET", "/v1/kv/data/never", &[]).await.unwrap();
        stream.finish().await.unwrap();
        held.push(stream);
    }
    server.until_in_flight(3).await;
    let next = client.get("/v1/kv/data/a");
    tokio::pin!(next);
    assert!(timeout(Duration::from_millis(300), &mut next).await.is_err(), "it waits");
    held.pop().unwrap().stop_sending(Code::H3_REQUEST_CANCELLED);
    assert_eq!(timeout(TIMEOUT, next).await.unwrap().status, 404, "a stream is free again");
}

#[tokio::test]
async fn h5_concurrent_requests_are_limited_while_memory_is_short() {
    if !has_own_process() {
        return;
    }
    let server = Server::with(EdgeLimits { h2_streams: 1000, ..EdgeLimits::default() });
    let greedy = Client::connect(&server).await;
    let other = Client::connect(&server).await;
    MemoryAccount::of_process().set_exhausted(true);
    let mut held = Vec::new();
    for _ in 0..=512 {
        let mut stream = greedy.begin("GET", "/v1/kv/data/never", &[]).await.unwrap();
        stream.finish().await.unwrap();
        held.push(stream);
    }
    server.until_in_flight(held.len()).await;
    let refused = greedy.try_send("PUT", "/v1/kv/data/a", &[], "x".into()).await;
    assert_matches!(refused, Err(StreamError::RemoteTerminate { code, .. }) if code == Code::H3_REQUEST_REJECTED);
    assert_eq!(other.get("/v1/kv/data/a").await.status, 404, "a connection's only request is served, and the write had no effect");

    for mut stream in held.drain(1..) {
        stream.stop_sending(Code::H3_REQUEST_CANCELLED);
    }
    server.until_in_flight(1).await;
    assert_eq!(greedy.get("/v1/kv/data/a").await.status, 404, "requests that have ended make way");
}

#[tokio::test]
async fn a_stalled_body_is_408_and_stores_nothing() {
    let server = Server::with(EdgeLimits { body_idle: Duration::from_millis(300), ..EdgeLimits::default() });
    let client = Client::connect(&server).await;
    let mut stream = client.begin("PUT", "/v1/kv/data/a", &[]).await.unwrap();
    stream.send_data(Bytes::from("half")).await.unwrap();
    let response = timeout(TIMEOUT, stream.recv_response()).await.expect("in time").unwrap();
    assert_eq!((response.status().as_u16(), response.headers().contains_key("connection")), (408, false));
    assert_eq!(server.keys.value("a"), b"");
}

#[tokio::test]
async fn a_client_that_stops_reading_gets_a_stream_reset() {
    let server = Server::with(EdgeLimits { idle: Duration::from_millis(300), ..EdgeLimits::default() });
    let client = Client::connect(&server).await;
    assert_eq!(client.send("PUT", "/v1/kv/data/large", &[], vec![7; 6 << 20]).await.status, 204);
    let mut stream = client.begin("GET", "/v1/kv/data/large", &[]).await.unwrap();
    let _ = stream.finish().await; // the server may have responded and stopped reading (RFC 9114 section 4.1)
    assert_eq!(stream.recv_response().await.unwrap().status(), 200);
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let rest = async {
        while let Some(_data) = stream.recv_data().await? {}
        Ok::<(), StreamError>(())
    };
    let end = timeout(TIMEOUT, rest).await.expect("an end");
    assert_matches!(end, Err(StreamError::RemoteTerminate { .. }), "half a value does not pass for a whole one: {end:?}");
}

#[tokio::test]
async fn a_high_latency_client_gets_its_whole_response() {
    let server = Server::with(EdgeLimits { idle: Duration::from_millis(500), ..EdgeLimits::default() });
    let value = vec![7; 900 << 10];
    assert_eq!(Client::connect(&server).await.send("PUT", "/v1/kv/data/slow", &[], value.clone()).await.status, 204);
    let client = Client::at(endpoint(&server), delayed_relay(&server, Duration::from_millis(100)).await, "localhost").await.unwrap();
    // The server finishes sending long before the data arrives, and then looks idle.
    let got = client.get("/v1/kv/data/slow").await;
    assert!(got.body == value, "{} bytes came", got.body.len());

    let request = tokio::spawn(async move { client.get("/v1/kv/data/slow").await });
    server.until_in_flight(1).await;
    assert_eq!(server.listener.drain(TIMEOUT).await.cut, 0);
    let got = request.await.unwrap();
    assert!(got.body == value, "{} bytes came while the server ended", got.body.len());
}

#[tokio::test]
async fn a_connection_over_the_limit_is_refused_until_another_closes() {
    let server = Server::with(EdgeLimits { connections: 2, ..EdgeLimits::default() });
    let held = [Client::connect(&server).await, Client::connect(&server).await];
    let third = endpoint(&server).connect(server.address(), "localhost").unwrap().await;
    assert_matches!(third, Err(quinn::ConnectionError::ConnectionClosed(_)), "{third:?}");
    for client in &held {
        client.quic.close(0u32.into(), b"");
    }
    let mut next_client = Client::to(&server, "localhost").await;
    while next_client.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
        next_client = Client::to(&server, "localhost").await;
    }
    until_async("both are forgotten", TIMEOUT, || held.iter().all(|client| client.quic.close_reason().is_some())).await;
}
