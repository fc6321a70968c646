//! The caching proxy over HTTP/3.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone::http3::{Http3Listener, Http3Options};
use isochrone_config::{OriginSpec, UpstreamSpec};
use isochrone_edge::EdgeLimits;
use isochrone_ident::WallMicros;
use isochrone_proxy::cache::CacheOptions;
use isochrone_proxy::front::{FrontLimits, Gate};
use isochrone_proxy::route::TableSettings;
use isochrone_proxy::upstream::SystemNet;
use isochrone_proxy::{NoObserver, Proxy, ProxyParts};
use isochrone_test_origin::{Origin, Reply};
use tokio::time::timeout;

use crate::http3::client::{Client, endpoint};
use crate::http3::server::{Server, TIMEOUT};

/// Starts an origin. `/broken` announces a hundred bytes and sends ten, and `/hinted` sends a 103 before the final response.
async fn origin() -> String {
    let origin = Origin::start(|request| {
        let length = if request.target == "/broken" { 100 } else { 10 };
        let hint = if request.target == "/hinted" { "HTTP/1.1 103 Early Hints\r\nlink: </a.css>\r\n\r\n" } else { "" };
        Reply::raw(format!(
            "{hint}HTTP/1.1 200 OK\r\ncache-control: max-age=60\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n0123456789"
        ))
    });
    origin.await.url()
}

async fn proxy() -> Proxy {
    let proxy = Proxy::new(ProxyParts {
        wall: Arc::new(|| WallMicros(1_700_000_000_000_000)),
        net: Arc::new(SystemNet::from_system()),
        seed: 1,
        background: tokio::runtime::Handle::current(),
        cache: CacheOptions::default(),
        table: TableSettings::default(),
        observer: Arc::new(NoObserver),
    });
    let upstreams = vec![UpstreamSpec { url: origin().await, weight: 1, backup: false }];
    proxy
        .activate(&[OriginSpec { name: "site".into(), hosts: vec!["*".into()], upstreams, ..OriginSpec::default() }].iter().collect())
        .unwrap();
    proxy
}

/// Starts the proxy's listener, and connects a client to it.
async fn connect_to_proxy(server: &Server, limits: FrontLimits) -> (Http3Listener, Client) {
    let certificates = server.certificates();
    let gate = Gate::new(proxy().await, Arc::clone(&certificates), limits);
    let options = Http3Options { address: "127.0.0.1:0".parse().unwrap(), threads: 1, tls: certificates, limits: EdgeLimits::default() };
    let listener = Http3Listener::start(options, gate).unwrap();
    let client = Client::at(endpoint(server), listener.address(), "localhost").await.unwrap();
    (listener, client)
}

#[tokio::test]
async fn responses_are_cached_and_a_truncated_one_is_an_error() {
    let server = Server::start();
    let (_listener, client) = connect_to_proxy(&server, FrontLimits::default()).await;
    let first = client.get("/page").await;
    assert_eq!((first.status, &first.body[..]), (200, &b"0123456789"[..]));
    assert!(first.header("cache-status").contains("fwd=uri-miss"), "{first:?}");
    let second = client.get("/page").await;
    assert!(second.header("cache-status").contains("hit"), "{second:?}");
    assert_eq!(second.body, first.body);
    assert!(client.try_send("GET", "/broken", &[], Bytes::new()).await.is_err(), "ten bytes passed for a hundred");
}

#[tokio::test]
async fn a_host_that_the_certificate_is_not_for_is_refused() {
    let server = Server::start();
    let (_listener, client) = connect_to_proxy(&server, FrontLimits::default()).await;
    assert_eq!(client.get("https://localhost:8443/page").await.status, 200);
    assert_eq!(client.get("https://other.example/page").await.status, 421);
}

#[tokio::test]
async fn early_hints_come_before_the_final_response() {
    let server = Server::start();
    let (_listener, client) = connect_to_proxy(&server, FrontLimits::default()).await;
    let mut stream = client.begin("GET", "/hinted", &[]).await.unwrap();
    let _ = stream.finish().await; // the server may have responded and stopped reading (RFC 9114 section 4.1)
    let hint = stream.recv_response().await.unwrap();
    assert_eq!((hint.status().as_u16(), &hint.headers()["link"]), (103, &"</a.css>".parse().unwrap()));
    assert_eq!(stream.recv_response().await.unwrap().status().as_u16(), 200);
}

#[tokio::test]
async fn a_request_that_never_ends_gets_408() {
    let server = Server::start();
    let (_listener, client) =
        connect_to_proxy(&server, FrontLimits { body_idle: Duration::from_millis(100), ..FrontLimits::default() }).await;
    let mut stream = client.begin("GET", "/page", &[]).await.unwrap();
    let response = timeout(TIMEOUT, stream.recv_response()).await.expect("a response in time").unwrap();
    assert_eq!(response.status().as_u16(), 408);
}
