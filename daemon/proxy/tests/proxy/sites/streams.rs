//! Long-lived streams: events, uploads and WebSockets. The proxy neither buffers nor ends them.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{SinkExt, StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use isochrone_proxy::ResponseBody;
use isochrone_test_origin::{Origin, Reply};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, accept_async, client_async};

use crate::rig::sockets::{Raw, Site, TIMEOUT, connect_http2};
use crate::rig::{Client, request};

async fn next_text(body: &mut ResponseBody) -> String {
    let frame = tokio::time::timeout(TIMEOUT, body.frame()).await.expect("an event comes at once");
    let data = frame.expect("the stream goes on").expect("the stream has no error").into_data().expect("an event");
    String::from_utf8(data.to_vec()).expect("events are text")
}

#[tokio::test]
async fn events_arrive_while_the_stream_is_open() {
    let origin = Origin::start(|_| {
        Reply::status("200 OK")
            .header("Content-Type", "text/event-stream")
            .open_chunks(&["data: 1\n\n", "data: 2\n\n"], Duration::from_millis(300))
    })
    .await;
    let site = Site::in_front_of(&origin);
    let events = || request("GET", "/events", "Accept-Encoding: gzip, br\nAccept: text/event-stream");
    let http2 = connect_http2(&site.listener).await;
    let streams = [site.open(events()).await, http2.open(events()).await];
    for reply in streams {
        let mut body = reply.into_body();
        assert_eq!(next_text(&mut body).await, "data: 1\n\n");
        assert_eq!(next_text(&mut body).await, "data: 2\n\n");
    }
}

#[tokio::test]
async fn an_upload_reaches_the_origin_while_it_is_still_being_sent() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let site = Site::with(&format!("http://{}", listener.local_addr().unwrap()), |_| {});
    let (sender, receiver) = mpsc::unbounded_channel::<Bytes>();
    let body = StreamBody::new(stream::unfold(receiver, |mut receiver| async move {
        let piece = receiver.recv().await?;
        Some((Ok(Frame::data(piece)), receiver))
    }));
    let reply = tokio::spawn(site.open(request("POST", "/upload", "").map(|_| body.boxed_unsync())));
    let origin = async {
        let mut upstream = Raw::over(listener.accept().await.unwrap().0);
        for piece in ["first piece", "second piece", "third piece"] {
            sender.send(Bytes::from_static(piece.as_bytes())).unwrap();
            upstream.read_until(piece).await;
        }
    };
    tokio::time::timeout(TIMEOUT, origin).await.expect("no piece is held back");
    reply.abort();
}

/// A WebSocket echo server.
async fn echo() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let Ok(mut socket) = accept_async(stream).await else { return };
                while let Some(Ok(message)) = socket.next().await {
                    if message.is_text() && socket.send(message).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    format!("http://{address}")
}

async fn socket(site: &Site) -> WebSocketStream<TcpStream> {
    let stream = TcpStream::connect(site.listener.address()).await.unwrap();
    let (socket, _) =
        tokio::time::timeout(TIMEOUT, client_async("ws://site.example/socket", stream)).await.expect("a response").expect("a WebSocket");
    socket
}

async fn assert_echo(socket: &mut WebSocketStream<TcpStream>, text: &str) {
    socket.send(Message::text(text)).await.expect("the socket is open");
    let received = tokio::time::timeout(TIMEOUT, socket.next()).await.expect("an echo").expect("the socket stays open").expect("a message");
    assert_eq!(received, Message::text(text));
}

#[tokio::test]
async fn web_sockets_pass_a_route_that_is_cached() {
    let site = Site::with(&echo().await, |_| {});
    let mut socket = socket(&site).await;
    for text in ["one", "two", &"long ".repeat(50_000)] {
        assert_echo(&mut socket, text).await;
    }
}

#[tokio::test]
async fn web_sockets_stay_open_while_routes_are_added() {
    let site = Site::with(&echo().await, |_| {});
    let mut sockets = join_all((0..20).map(|_| socket(&site))).await;
    let mut origins = vec![site.spec.clone()];
    for number in 0..20 {
        let mut added = site.spec.clone();
        added.name = format!("added-{number}");
        added.hosts = vec![format!("{number}.example")];
        origins.push(added);
        site.proxy.activate(&origins.iter().collect()).expect("the origins are valid");
    }
    for socket in &mut sockets {
        assert_echo(socket, "still there").await;
    }
}
