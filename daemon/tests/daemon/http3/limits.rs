//! The bounds that a client runs into.

use std::time::Duration;

use bytes::Bytes;
use isochrone_edge::EdgeLimits;
use tokio::time::timeout;

use crate::http3::client::{Client, detour, endpoint, until};
use crate::http3::server::{PATIENCE, Server};

#[tokio::test]
async fn a_header_that_is_too_large_is_431() {
    let server = Server::start();
    let client = Client::connect(&server).await;
    let large = "x".repeat(20 << 10);
    let answer = client.ask("GET", "/v1/kv/data/a", &[("x", &large)], "").await;
    assert_eq!((answer.status, answer.field("content-type")), (431, "application/problem+json"));
    let huge = "x".repeat(40 << 10);
    assert!(client.begin("GET", "/v1/kv/data/a", &[("x", &huge)]).await.is_err(), "the client was told how much it may send");
    assert_eq!(client.get("/v1/kv/data/a").await.status, 404);
}

#[tokio::test]
async fn one_connection_has_no_more_requests_at_a_time_than_allowed() {
    let server = Server::with(EdgeLimits { h2_streams: 3, ..EdgeLimits::default() });
    let client = Client::connect(&server).await;
    let mut held = Vec::new();
    for _ in 0..3 {
        let mut stream = client.begin("GET", "/v1/kv/data/never", &[]).await.unwrap();
        stream.finish().await.unwrap();
        held.push(stream);
    }
    server.until_working(3).await;
    let next = client.get("/v1/kv/data/a");
    tokio::pin!(next);
    assert!(timeout(Duration::from_millis(300), &mut next).await.is_err(), "it waits");
    held.pop().unwrap().stop_sending(h3::error::Code::H3_REQUEST_CANCELLED);
    assert_eq!(timeout(PATIENCE, next).await.unwrap().status, 404, "room is made again");
}

#[tokio::test]
async fn a_body_that_stands_still_is_408_and_stores_nothing() {
    let server = Server::with(EdgeLimits { body_idle: Duration::from_millis(300), ..EdgeLimits::default() });
    let client = Client::connect(&server).await;
    let mut stream = client.begin("PUT", "/v1/kv/data/a", &[]).await.unwrap();
    stream.send_data(Bytes::from("half")).await.unwrap();
    let response = timeout(PATIENCE, stream.recv_response()).await.expect("in time").unwrap();
    assert_eq!((response.status().as_u16(), response.headers().contains_key("connection")), (408, false));
    assert_eq!(server.keys.value("a"), b"");
}

#[tokio::test]
async fn a_client_that_takes_nothing_is_cut_off_and_sees_that_it_was() {
    let server = Server::with(EdgeLimits { idle: Duration::from_millis(300), ..EdgeLimits::default() });
    let client = Client::connect(&server).await;
    assert_eq!(client.ask("PUT", "/v1/kv/data/large", &[], vec![7; 6 << 20]).await.status, 204);
    let mut stream = client.begin("GET", "/v1/kv/data/large", &[]).await.unwrap();
    let _ = stream.finish().await; // the server may have responded and stopped reading (RFC 9114 section 4.1)
    assert_eq!(stream.recv_response().await.unwrap().status(), 200);
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let rest = async {
        while let Some(_data) = stream.recv_data().await? {}
        Ok::<(), h3::error::StreamError>(())
    };
    let end = timeout(PATIENCE, rest).await.expect("an end");
    assert!(matches!(end, Err(h3::error::StreamError::RemoteTerminate { .. })), "half a value does not pass for a whole one: {end:?}");
}

#[tokio::test]
async fn a_client_that_is_merely_far_away_gets_all_of_its_answer() {
    let server = Server::with(EdgeLimits { idle: Duration::from_millis(500), ..EdgeLimits::default() });
    let value = vec![7; 900 << 10];
    assert_eq!(Client::connect(&server).await.ask("PUT", "/v1/kv/data/slow", &[], value.clone()).await.status, 204);
    let client = Client::at(endpoint(&server), detour(&server, Duration::from_millis(100)).await, "localhost").await.unwrap();
    // The server has said all of it long before it is there, and has nothing else to do.
    let got = client.get("/v1/kv/data/slow").await;
    assert!(got.body == value, "{} bytes came", got.body.len());

    let asked = tokio::spawn(async move { client.get("/v1/kv/data/slow").await });
    server.until_working(1).await;
    assert_eq!(server.listener.drain(PATIENCE).await.cut, 0);
    let got = asked.await.unwrap();
    assert!(got.body == value, "{} bytes came while the server ended", got.body.len());
}

#[tokio::test]
async fn a_connection_too_many_is_refused_and_room_is_made_again() {
    let server = Server::with(EdgeLimits { connections: 2, ..EdgeLimits::default() });
    let held = [Client::connect(&server).await, Client::connect(&server).await];
    let third = endpoint(&server).connect(server.address(), "localhost").unwrap().await;
    assert!(matches!(third, Err(quinn::ConnectionError::ConnectionClosed(_))), "{third:?}");
    for client in &held {
        client.quic.close(0u32.into(), b"");
    }
    let mut again = Client::to(&server, "localhost").await;
    while again.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
        again = Client::to(&server, "localhost").await;
    }
    until("both are forgotten", || held.iter().all(|client| client.quic.close_reason().is_some())).await;
}
