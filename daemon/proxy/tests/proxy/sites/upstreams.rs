//! Upstream failures are contained, and no request runs twice unless that is safe.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use http::StatusCode;
use isochrone_config::HealthSpec;
use isochrone_proxy::upstream::{Io, Net, Resolved, SystemNet};
use isochrone_proxy::{Proxy, ProxyParts};
use isochrone_test_origin::{Origin, Reply};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::rig::sockets::{Site, TIMEOUT};
use crate::rig::{Client, site_spec};

#[tokio::test]
async fn connections_that_the_origin_closes_lose_no_response_and_retry_no_post() {
    let origin = Origin::start(|request| {
        let idle = Duration::from_micros(request.number as u64 * 7919 % 5000);
        Reply::page("here").close_when_idle(idle)
    })
    .await;
    let site = Site::in_front_of(&origin);
    let mut posts = 0;
    for number in 0..600 {
        let target = format!("/{number}");
        if number % 3 == 0 {
            let got = site.upload("POST", &target, "order").await;
            posts += usize::from(got.status == StatusCode::OK);
            assert!(origin.count(&target) <= 1, "order {number} ran twice");
        } else {
            assert_eq!(site.get(&target).await.status, StatusCode::OK, "GET {number}");
        }
    }
    assert!(posts > 100, "only {posts} of 200 orders went through");
}

#[tokio::test]
async fn a_post_is_not_retried_after_an_invalid_http2_response() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("h2c://{}", listener.local_addr().unwrap());
    let orders = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&orders);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let count = Arc::clone(&count);
            tokio::spawn(async move {
                let mut preface = [0; 24];
                stream.read_exact(&mut preface).await?;
                stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await?;
                loop {
                    let mut head = [0; 9];
                    stream.read_exact(&mut head).await?;
                    let mut payload = vec![0; usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2])];
                    stream.read_exact(&mut payload).await?;
                    if head[3] == 1 {
                        count.fetch_add(1, Ordering::Relaxed);
                        stream.write_all(&[0xff; 64]).await?;
                        return Ok::<_, io::Error>(());
                    }
                }
            });
        }
    });
    let site = Site::with(&url, |_| {});
    let got = site.upload("POST", "/order", "one").await;
    assert_eq!(got.status, StatusCode::BAD_GATEWAY);
    assert_eq!(orders.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn many_slow_requests_at_a_time_meet_no_hidden_limit() {
    let origin = Origin::start(|_| Reply::page("done").after(Duration::from_millis(1000))).await;
    let site = Site::in_front_of(&origin);
    let responses = futures_util::future::join_all((0..250).map(|number| site.get(&format!("/{number}")))).await;
    assert!(responses.iter().all(|got| got.status == StatusCode::OK));
}

#[tokio::test]
async fn reloads_mark_no_upstream_unhealthy() {
    let origin =
        Origin::start(
            |request| if request.target == "/health" { Reply::page("ok").after(Duration::from_millis(500)) } else { Reply::page("here") },
        )
        .await;
    let health =
        |path: &str| HealthSpec { path: path.to_owned(), every: Duration::from_secs(5), timeout: Duration::from_secs(2), down: 2, up: 2 };
    let site = Site::with(&origin.url(), |spec| spec.health = Some(health("/health")));
    for number in 0..50 {
        let mut spec = site.spec.clone();
        spec.transfer.max_fails += number % 2;
        site.proxy.activate(&[spec].iter().collect()).expect("the origin is valid");
        assert_eq!(site.get("/").await.status, StatusCode::OK, "after reload {number}");
    }
}

/// A name whose address changes with each lookup. The previous address becomes unreachable.
struct Moving {
    addresses: [SocketAddr; 2],
    looked_up: AtomicUsize,
}

impl Net for Moving {
    fn resolve(&self, _name: &str) -> BoxFuture<'static, io::Result<Resolved>> {
        let turn = self.looked_up.fetch_add(1, Ordering::Relaxed);
        let address = format!("10.0.0.{}", 1 + turn % 2).parse().expect("an address");
        Box::pin(std::future::ready(Ok(Resolved { addresses: vec![address], ttl: Duration::from_secs(1) })))
    }

    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Io>>> {
        let place = usize::from(to.ip().to_string().ends_with('2'));
        SystemNet::from_system().connect(self.addresses[place])
    }
}

#[tokio::test]
async fn an_upstream_whose_name_moves_is_followed_without_an_error() {
    let first = Origin::start(|_| Reply::page("first")).await;
    let second = Origin::start(|_| Reply::page("second")).await;
    let net = Moving { addresses: [first.address, second.address], looked_up: AtomicUsize::new(0) };
    let site = Site::start(site_spec(&["*"], "http://app.example:8080"), |parts| Proxy::new(ProxyParts { net: Arc::new(net), ..parts }));
    let mut seen = BTreeSet::new();
    let began = Instant::now();
    while seen.len() < 2 && began.elapsed() < TIMEOUT {
        let got = site.get("/").await;
        assert_eq!(got.status, StatusCode::OK);
        seen.insert(got.text());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(seen.len(), 2, "the name moved, and only {seen:?} got requests");
}
