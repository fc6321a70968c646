//! Uncached traffic is streamed through: events, uploads, trailers and upgrades. Every outcome is reported.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use isochrone_freshness::{ForwardReason, NotStored};
use isochrone_proxy::upstream::Io;
use isochrone_proxy::{BodyEnd, CacheResult, ClientInfo, Interim, UpgradeEnd};
use isochrone_test_origin::Reply;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::time::{Instant, sleep};

use crate::rig::memory::{Site, client_info};
use crate::rig::{Client, head, request, respond};

/// A known bug in other caches: an event stream is buffered and arrives in bursts.
#[tokio::test(start_paused = true)]
async fn every_event_passes_at_once() {
    for cached in ["", "cache-control: max-age=60\n"] {
        let site = Site::new(move |_| {
            let script = head(200, &format!("{cached}content-type: text/event-stream\ntransfer-encoding: chunked"));
            let script = (0..10).fold(script, |script, _| script.pause(Duration::from_millis(100)).then("7\r\ndata: x\r\n"));
            script.then("0\r\n\r\n")
        });
        let mut events = site.open(request("GET", "/", "")).await.into_body();
        let began = Instant::now();
        for event in 1..=10 {
            let frame = events.frame().await.unwrap().unwrap();
            assert_eq!(frame.into_data().unwrap(), "data: x");
            assert!(began.elapsed() < Duration::from_millis(100 * event + 5), "{event}: {:?}", began.elapsed());
        }
        assert!(events.frame().await.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_cacheable_response_is_streamed() {
    let site =
        Site::new(|_| head(200, "cache-control: max-age=60\ncontent-length: 10").then("hello").pause(Duration::from_secs(1)).then("world"));
    let mut body = site.open(request("GET", "/", "")).await.into_body();
    let began = Instant::now();
    assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "hello");
    assert!(began.elapsed() < Duration::from_millis(100));
}

#[tokio::test(start_paused = true)]
async fn uploads_are_sent_on_as_they_come() {
    let site = Site::new(|seen| respond(200, "", seen.body.len().to_string()));
    let pieces = stream::unfold(0, |sent| async move {
        sleep(Duration::from_secs(30)).await;
        (sent < 5).then(|| (Ok(Frame::data(Bytes::from_static(&[b'x'; 100]))), sent + 1))
    });
    let body = StreamBody::new(pieces).boxed_unsync();
    let mut upload = request("POST", "/", "content-length: 500").map(|_| body);
    upload.headers_mut().insert("content-type", "text/plain".parse().unwrap());
    let response = site.open(upload).await;
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "500");
}

#[tokio::test(start_paused = true)]
async fn trailers_pass() {
    let site = Site::new(|_| head(200, "transfer-encoding: chunked\ntrailer: grpc-status").then("2\r\nhi\r\n0\r\ngrpc-status: 0\r\n\r\n"));
    let got = site.open(request("POST", "/", "te: trailers")).await.into_body().collect().await.unwrap();
    assert_eq!(got.trailers().unwrap()["grpc-status"], "0");
}

#[derive(Default)]
struct Hints(Mutex<Vec<(StatusCode, HeaderMap)>>);

impl Interim for Hints {
    fn send(&self, status: StatusCode, headers: HeaderMap) -> BoxFuture<'_, ()> {
        self.0.lock().unwrap().push((status, headers));
        Box::pin(std::future::ready(()))
    }
}

#[tokio::test(start_paused = true)]
async fn early_hints_pass_and_are_not_stored() {
    let hint = "HTTP/1.1 103 Early Hints\r\nlink: </style.css>\r\n\r\n";
    let site = Site::new(move |_| Reply::exact(hint).append(respond(200, "cache-control: max-age=60", "hello")));
    for hints_expected in [1, 0] {
        let hints = Arc::new(Hints::default());
        let response = site.for_client(ClientInfo { interim: hints.clone(), ..client_info() }).open(request("GET", "/", "")).await;
        assert_eq!(hints.0.lock().unwrap().len(), hints_expected);
        assert!(!response.headers().contains_key("link"));
        response.into_body().collect().await.unwrap();
    }
}

/// A known bug in other caches: a WebSocket fails on a cached route.
#[tokio::test(start_paused = true)]
async fn an_upgraded_connection_is_tunnelled() {
    let site = Site::new(|_| {
        head(101, "connection: upgrade\nupgrade: websocket").then("hello").pause(Duration::from_secs(3600)).then("still here")
    });
    let (mut client, ours) = duplex(1024);
    let mut upgrade: Request<_> = request("GET", "/", "connection: upgrade\nupgrade: websocket\nsec-websocket-version: 13");
    upgrade.extensions_mut().insert(UpgradeEnd::new(std::future::ready(Ok(Box::new(ours) as Box<dyn Io>))));
    let response = site.open(upgrade).await;
    assert_eq!((response.status().as_u16(), response.headers()["upgrade"].to_str().unwrap()), (101, "websocket"));
    let mut greeting = [0; 15];
    client.write_all(b"ping").await.unwrap();
    client.read_exact(&mut greeting).await.unwrap();
    assert_eq!(&greeting, b"hellostill here");
}

#[tokio::test(start_paused = true)]
async fn every_finished_request_is_reported() {
    let site = Site::new(|seen| match seen.target.as_str() {
        "/private" => respond(200, "cache-control: private", "mine"),
        "/slow" => respond(200, "", "").after(Duration::from_secs(9)),
        _ => respond(200, "cache-control: max-age=60", "hello"),
    });
    site.get("/").await;
    site.get("/").await;
    site.get("/private").await;
    site.fetch("POST", "/", "").await;
    drop(site.open(request("GET", "/", "")).await);
    assert!(tokio::time::timeout(Duration::from_secs(1), site.get("/slow")).await.is_err());
    let report = site.reports();
    let words: Vec<_> =
        report.iter().map(|outcome| (outcome.answered_by, outcome.forwarded, outcome.status.as_u16(), outcome.bytes)).collect();
    assert_eq!(
        words,
        [
            (CacheResult::Miss, Some(ForwardReason::UriMiss), 200, 5),
            (CacheResult::Hit, None, 200, 5),
            (CacheResult::Miss, Some(ForwardReason::UriMiss), 200, 4),
            (CacheResult::Bypass, Some(ForwardReason::Method), 200, 5),
            (CacheResult::Miss, Some(ForwardReason::UriMiss), 200, 0),
            (CacheResult::Daemon, None, 499, 0),
        ]
    );
    assert_eq!(report[2].not_stored, Some(NotStored::Private));
    assert_eq!((report[0].end, report[4].end), (BodyEnd::Whole, BodyEnd::Left));
    assert_eq!((report[0].tries.len(), report[1].tries.len()), (1, 0));
}
