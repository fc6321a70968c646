//! HTTP/2 clients.

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{SinkExt, StreamExt};
use h2::client::{ResponseFuture, SendRequest};
use h2::ext::Protocol;
use h2::{Reason, RecvStream};
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode};
use isochrone_http::activity::Activity;
use isochrone_ident::MemoryAccount;
use isochrone_test_origin::has_own_process;
use std::future::poll_fn;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::stub::{start, start_with};
use crate::front::http2::tunnel::Tunnel;
use crate::front::{FrontLimits, ProxyListenerOptions};
use crate::rig::Client;
use crate::rig::sockets::{connect_http2, options, read_http2};

/// A request for a test that drives the stream itself. It has `Host` as well as `:authority`.
fn request(target: &str) -> http::request::Builder {
    Request::get(format!("http://a.example{target}")).header("host", "a.example")
}

fn start_get(client: &mut SendRequest<Bytes>, target: &str) -> ResponseFuture {
    client.send_request(request(target).body(()).expect("a request"), true).expect("open").0
}

#[tokio::test]
async fn many_requests_are_served_concurrently() {
    let (listener, stub) = start();
    let client = connect_http2(&listener).await;
    let waiting = client.get("/wait");
    let all = join_all((0..100).map(|n| client.get(&format!("/{n}")))).await;
    for (n, reply) in all.into_iter().enumerate() {
        assert_eq!(
            (reply.status, reply.text(), reply.trailers),
            (StatusCode::OK, format!("GET http://site.example/{n} by 127.0.0.1"), None)
        );
    }
    stub.permit();
    assert_eq!(waiting.await.text(), "waited");
}

#[tokio::test]
async fn h5_streams_are_refused_while_memory_is_short_and_then_their_connection_is_closed() {
    if !has_own_process() {
        return;
    }
    let limits = FrontLimits { http2_streams: 1000, ..options().limits };
    let (listener, stub) = start_with(ProxyListenerOptions { limits, ..options() });
    let mut greedy = connect_http2(&listener).await;
    let other = connect_http2(&listener).await;
    MemoryAccount::of_process().set_exhausted(true);
    let held = Vec::from_iter((0..=512).map(|_| start_get(&mut greedy, "/wait")));
    assert_eq!(start_get(&mut greedy, "/a").await.expect_err("one too many").reason(), Some(Reason::REFUSED_STREAM));
    stub.until_working(held.len()).await;

    MemoryAccount::of_process().set_critical(true);
    assert_eq!(other.get("/a").await.status, StatusCode::OK, "a connection's only request is served");
    assert!(start_get(&mut greedy, "/a").await.is_err());
    stub.until_working(0).await;
    assert!(join_all(held).await.iter().all(Result::is_err));
}

#[tokio::test]
async fn a_body_longer_than_every_window_comes_back_with_its_trailers() {
    let (listener, _stub) = start();
    let mut client = connect_http2(&listener).await;
    let echo = request("/echo").method(Method::POST).body(()).expect("a request");
    let (response, mut sender) = client.send_request(echo, false).expect("open");
    let upload = async {
        for _ in 0..64 {
            sender.reserve_capacity(64 << 10);
            while sender.capacity() < 64 << 10 {
                poll_fn(|cx| sender.poll_capacity(cx)).await.expect("open").expect("open");
            }
            sender.send_data(Bytes::from(vec![b'x'; 64 << 10]), false).expect("open");
        }
        let sum = HeaderMap::from_iter([("x-sum".parse().expect("a name"), HeaderValue::from_static("7"))]);
        sender.send_trailers(sum).expect("open");
    };
    let ((), echoed) = tokio::join!(upload, read_http2(response));
    assert_eq!((echoed.status, echoed.text().len()), (StatusCode::OK, 4 << 20));
    assert_eq!(echoed.trailers.expect("some")["x-sum"], "7");
}

#[tokio::test]
async fn early_hints_come_before_the_response() {
    let (listener, _stub) = start();
    let mut client = connect_http2(&listener).await;
    let mut response = start_get(&mut client, "/hints");
    let hint = poll_fn(|cx| response.poll_informational(cx)).await.expect("one").expect("open");
    assert_eq!((hint.status(), &hint.headers()["link"]), (StatusCode::EARLY_HINTS, &HeaderValue::from_static("</a.css>; rel=preload")));
    assert_eq!(read_http2(response).await.text(), "hinted");
}

#[tokio::test]
async fn events_are_sent_one_by_one() {
    let (listener, stub) = start();
    let mut client = connect_http2(&listener).await;
    stub.permit();
    let mut body: RecvStream = start_get(&mut client, "/events").await.expect("a response").into_body();
    for count in 0..5 {
        assert_eq!(body.data().await.expect("more").expect("open"), format!("data: {count}\n\n"));
        stub.permit();
    }
}

#[tokio::test]
async fn a_cancelled_request_is_no_longer_processed() {
    let (listener, stub) = start();
    let mut client = connect_http2(&listener).await;
    let outgoing = request("/wait").body(()).expect("a request");
    let (response, mut sender) = client.send_request(outgoing, true).expect("open");
    stub.until_working(1).await;
    sender.send_reset(Reason::CANCEL);
    drop(response);
    stub.until_working(0).await;
    assert_eq!(client.get("/a").await.whole().status, StatusCode::OK, "the connection goes on");
}

#[tokio::test]
async fn a_truncated_response_does_not_look_complete() {
    let (listener, stub) = start();
    let mut client = connect_http2(&listener).await;
    let mut body = start_get(&mut client, "/broken").await.expect("a response").into_body();
    assert_eq!(body.data().await.expect("a part").expect("a part"), "begun");
    stub.permit();
    assert!(body.data().await.expect("an error").is_err());
}

#[tokio::test]
async fn a_websocket_passes_over_a_stream() {
    let (listener, _stub) = start();
    let mut client = connect_http2(&listener).await;
    // The setting that enables extended CONNECT arrives with the server's first frames.
    while !client.is_extended_connect_protocol_enabled() {
        client.get("/a").await.whole();
    }
    let mut outgoing = Request::builder().method(Method::CONNECT).uri("http://a.example/switch").body(()).expect("a request");
    outgoing.extensions_mut().insert(Protocol::from_static("websocket"));
    let (response, sender) = client.send_request(outgoing, false).expect("open");
    let (head, receiver) = response.await.expect("a response").into_parts();
    assert_eq!(head.status, StatusCode::OK);
    let tunnel = Tunnel::new(receiver, sender, Activity::begin().work());
    let mut socket = WebSocketStream::from_raw_socket(tunnel, Role::Client, None).await;
    for text in ["hello".to_owned(), "x".repeat(300_000)] {
        socket.send(Message::text(text.clone())).await.expect("open");
        assert_eq!(socket.next().await.expect("open").expect("a reply"), Message::text(text));
    }
    assert_eq!(client.get("/a").await.whole().status, StatusCode::OK, "other requests go on beside it");
}

#[tokio::test]
async fn plain_connect_and_oversized_headers_are_refused() {
    let (listener, _stub) = start();
    let mut client = connect_http2(&listener).await;
    let tunnel = Request::builder().method(Method::CONNECT).uri("b.example:443").body(()).expect("a request");
    assert_eq!(client.send_request(tunnel, true).expect("open").0.await.expect("a response").status(), StatusCode::NOT_IMPLEMENTED);
    let with = |bytes: usize, headers: usize| {
        let mut outgoing = request("/a").header("cookie", "x".repeat(bytes));
        for n in 0..headers {
            outgoing = outgoing.header(format!("x-{n}"), "1");
        }
        outgoing.body(()).expect("a request")
    };
    for (outgoing, status) in [(with(60_000, 0), 200), (with(70_000, 0), 431), (with(1, 190), 200), (with(1, 200), 431)] {
        assert_eq!(client.send_request(outgoing, true).expect("open").0.await.expect("a response").status(), status);
    }
}

#[tokio::test]
async fn a_draining_listener_sends_goaway_and_finishes_accepted_requests() {
    let (listener, stub) = start();
    let client = connect_http2(&listener).await;
    let waiting = client.get("/wait");
    stub.until_working(1).await;
    let draining = tokio::spawn(listener.drain(Duration::from_secs(60)));
    // Requests are accepted until the client has received the GOAWAY.
    while let Ok(mut ready) = client.clone().ready().await {
        let Ok((response, _)) = ready.send_request(request("/a").body(()).expect("a request"), true) else { break };
        if response.await.is_err() {
            break;
        }
    }
    stub.permit();
    assert_eq!(waiting.await.text(), "waited");
    assert_eq!(draining.await.expect("no panic").cut, 0);
}

#[tokio::test]
async fn an_idle_connection_ends_with_goaway() {
    let short = Duration::from_millis(200);
    let limits = FrontLimits { idle: short, header_read: short, ..FrontLimits::default() };
    let (listener, _stub) = start_with(ProxyListenerOptions { limits, ..options() });
    let stream = TcpStream::connect(listener.address()).await.expect("it listens");
    let (client, connection) = h2::client::handshake(stream).await.expect("it speaks HTTP/2");
    let connection = tokio::spawn(connection);
    assert_eq!(client.get("/a").await.whole().status, StatusCode::OK);
    connection.await.expect("no panic").expect("no error");
}

#[tokio::test]
async fn uploads_that_are_not_read_block_no_other_upload() {
    let (listener, stub) = start();
    let mut client = connect_http2(&listener).await;
    let mut post = |target: &str, bytes: usize| {
        let (response, mut sender) =
            client.send_request(request(target).method(Method::POST).body(()).expect("a request"), false).expect("open");
        sender.send_data(Bytes::from(vec![0; bytes]), true).expect("open");
        response
    };
    let _held: Vec<_> = (0..12).map(|_| post("/hold", 1 << 20)).collect();
    stub.until_working(12).await;
    // Several times what the held uploads can send, so it cannot finish before they have filled their windows.
    let read = tokio::time::timeout(Duration::from_secs(60), read_http2(post("/read", 4 << 20))).await;
    assert_eq!(read.expect("it is not blocked").text(), format!("{} bytes", 4 << 20));
}

#[tokio::test]
async fn a_paused_download_holds_little_and_blocks_no_other_stream() {
    let (listener, stub) = start();
    let stream = TcpStream::connect(listener.address()).await.expect("it listens");
    let handshake = h2::client::Builder::new().initial_connection_window_size(1 << 20).handshake(stream);
    let (mut client, connection) = handshake.await.expect("it speaks HTTP/2");
    tokio::spawn(connection);
    let _paused = start_get(&mut client, "/endless").await.expect("a response");
    while stub.produced() < 65_535 {
        assert_eq!(client.get("/a").await.whole().status, StatusCode::OK);
    }
    assert_eq!(client.get("/a").await.whole().status, StatusCode::OK);
    assert!(stub.produced() < 65_535 + (40 << 10), "{}", stub.produced());
}

#[tokio::test]
async fn a_request_whose_end_arrives_after_its_headers_has_no_body_and_ntlm_marks_the_connection() {
    let (listener, _stub) = start();
    let mut client = connect_http2(&listener).await;
    let delete = request("/describe").method(Method::DELETE).header("authorization", "Negotiate abc").body(()).expect("a request");
    let (response, mut sender) = client.send_request(delete, false).expect("open");
    assert_eq!(client.get("/describe").await.text(), "auth=true empty=true");
    sender.send_data(Bytes::new(), true).expect("open");
    assert_eq!(read_http2(response).await.text(), "auth=true empty=true");
}

#[tokio::test]
async fn a_client_may_stay_silent_while_it_receives_a_stream() {
    let limits = FrontLimits { body_idle: Duration::from_millis(50), ..FrontLimits::default() };
    let (listener, _stub) = start_with(ProxyListenerOptions { limits, ..options() });
    let mut client = connect_http2(&listener).await;
    let (response, mut sender) =
        client.send_request(request("/echo").method(Method::POST).body(()).expect("a request"), false).expect("open");
    tokio::time::sleep(Duration::from_millis(400)).await;
    sender.send_data(Bytes::from_static(b"late"), true).expect("open");
    assert_eq!(read_http2(response).await.text(), "late");
}
