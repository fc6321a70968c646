//! Upstreams on real Unix sockets.

use std::time::Duration;

use http::header;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use isochrone_config::HealthSpec;
use isochrone_test_origin::{SOON, read_request, until_async};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tokio::time::sleep;

use super::*;
use crate::upstream::SystemNet;

/// A path for a socket, and pools on the real network.
fn rig() -> (tempfile::TempDir, String, Upstreams) {
    let folder = tempfile::tempdir().unwrap();
    let path = format!("{}/app.sock", folder.path().display());
    (folder, path, Upstreams::new(Arc::new(SystemNet::from_system()), 1, Handle::current()))
}

/// An origin that responds with the request's target.
fn echo(listener: UnixListener) -> Origin {
    let origin = Origin::new(|request| ok(&request.target));
    let server = origin.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            server.serve(stream);
        }
    });
    origin
}

#[tokio::test]
async fn every_spelling_reaches_the_socket_and_reuses_its_connection() {
    let (_folder, path, upstreams) = rig();
    let origin = echo(UnixListener::bind(&path).unwrap());
    for (url, expected) in [("unix:@", "/a"), ("unix://@", "/a"), ("http://unix:@:", "/a"), ("http://unix:@:/shop/", "/shop/a")] {
        let pool = upstreams.pool(&origin_of(&[&url.replace('@', &path)]));
        for _ in 0..2 {
            assert_eq!(fetch_text(&pool, get("/a")).await, (200, expected.to_owned()), "{url}");
        }
    }
    assert_eq!((origin.last().header("host"), origin.peak_connections()), ("shop.example", 4));
}

#[tokio::test]
async fn h2c_works_over_a_socket() {
    let (_folder, path, upstreams) = rig();
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            let mut body = respond.send_response(http::Response::new(()), false).unwrap();
            body.send_data(Bytes::from(request.uri().to_string()), true).unwrap();
        }
    });
    let pool = upstreams.pool(&origin_of(&[&format!("h2c://unix:{path}:")]));
    assert_eq!(fetch_text(&pool, get("/a")).await.1, "http://shop.example/a");
}

#[tokio::test]
async fn the_proxy_header_and_an_upgrade_work_over_a_socket() {
    let (_folder, path, upstreams) = rig();
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        let (mut io, mut line) = (BufReader::new(listener.accept().await.unwrap().0), String::new());
        io.read_line(&mut line).await.unwrap();
        read_request(&mut io).await.unwrap();
        let response = format!("HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n{line}");
        io.write_all(response.as_bytes()).await.unwrap();
    });
    let mut spec = origin_of(&[&format!("unix:{path}")]);
    spec.transfer.send_proxy = 1;
    let mut request = get("/chat");
    request.headers_mut().insert(header::UPGRADE, "websocket".parse().unwrap());
    let mut response = send(&upstreams.pool(&spec), request).await.unwrap().response;
    let mut received = String::new();
    let upgraded = response.extensions_mut().remove::<OnUpgrade>().unwrap().await.unwrap();
    TokioIo::new(upgraded).read_to_string(&mut received).await.unwrap();
    assert_eq!(received, "PROXY TCP4 203.0.113.7 127.0.0.1 0 80\r\n");
}

#[tokio::test]
async fn health_checks_name_a_missing_socket_and_find_it_later() {
    let (_folder, path, upstreams) = rig();
    let mut spec = origin_of(&[&format!("unix:{path}")]);
    let every = Duration::from_millis(100);
    spec.health = Some(HealthSpec { path: "/health".to_owned(), every, timeout: Duration::from_secs(60), down: 1, up: 1 });
    let pool = upstreams.pool(&spec);
    until_async("the upstream is down", SOON, || !pool.health()[0].is_up).await;
    let reason = pool.health()[0].reason.clone().unwrap();
    assert!(reason.contains(&path) && reason.contains("No such file"), "{reason}");
    let origin = echo(UnixListener::bind(&path).unwrap());
    until_async("the upstream is up", SOON, || pool.health()[0].is_up).await;
    assert_eq!(origin.last().target, "/health");
}

#[tokio::test]
async fn a_stale_or_overlong_path_is_named() {
    let (_folder, path, upstreams) = rig();
    std::fs::write(&path, "").unwrap();
    for (path, expected) in [(path, "no process listens"), ("/a".repeat(54), "at most 107 bytes")] {
        let error = send(&upstreams.pool(&origin_of(&[&format!("unix:{path}")])), get("/")).await.unwrap_err().to_string();
        assert!(error.contains(&path) && error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn a_full_listen_queue_is_waited_for() {
    let (_folder, path, upstreams) = rig();
    let socket = UnixSocket::new_stream().unwrap();
    socket.bind(&path).unwrap();
    let listener = socket.listen(0).unwrap();
    let _queued = UnixStream::connect(&path).await.unwrap();
    assert!(UnixStream::connect(&path).await.is_err());
    let mut spec = origin_of(&[&format!("unix:{path}")]);
    spec.transfer.connect_timeout = Duration::from_secs(60);
    let pool = upstreams.pool(&spec);
    let start_origin = async {
        sleep(Duration::from_millis(20)).await;
        echo(listener)
    };
    assert_eq!(tokio::join!(fetch_text(&pool, get("/")), start_origin).0.0, 200);
}
