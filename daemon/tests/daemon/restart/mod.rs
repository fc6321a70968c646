//! M17. A real daemon is replaced by a new process.

mod failures;
mod supervised;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use isochrone_test_origin::{Origin, Reply, free_address, until};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::task::block_in_place;

use crate::http3::client::read_response;
use supervised::{Daemon, send};

#[tokio::test(flavor = "multi_thread")]
async fn m17_downloads_outlast_two_restarts_and_the_cache_stays_warm() {
    // More than a client's windows, so that the end is sent only after the restarts.
    let large = "x".repeat(24 << 20);
    let body = large.clone();
    let origin = Origin::start(move |request| Reply::fresh(if request.target == "/large" { body.clone() } else { "page".into() })).await;
    for settings in ["", "disk_dir = 'cache'"] {
        let daemon = Daemon::start(&origin, settings);
        let before = origin.count("/page");
        send(daemon.plain, "GET /page").await;
        let client = daemon.http3().await;
        let mut over_http3 = client.begin("GET", "https://127.0.0.1/large", &[]).await.expect("sent");
        over_http3.finish().await.expect("sent");
        let head = over_http3.recv_response().await.expect("a response");
        let mut over_tcp = TcpStream::connect(daemon.plain).await.expect("connected");
        over_tcp.write_all(b"GET /large HTTP/1.0\r\nhost: 127.0.0.1\r\n\r\n").await.expect("sent");
        over_tcp.read_u8().await.expect("a response");
        daemon.restart();
        daemon.restart();
        block_in_place(|| until("the cache has arrived", || daemon.count("received the cache") == 2));
        assert!(send(daemon.plain, "GET /page").await.contains("; hit"), "{settings}");
        assert_eq!(origin.count("/page"), before + 1);
        assert_eq!(daemon.http3().await.get("https://127.0.0.1/page").await.status, 200);
        block_in_place(|| until("the second process exits, although the first has downloads", || daemon.processes().len() == 2));
        assert_eq!(read_response(head, &mut over_http3).await.expect("the whole body").body.len(), large.len());
        let mut rest = String::new();
        over_tcp.read_to_string(&mut rest).await.expect("read");
        assert!(rest.ends_with(&large));
        drop(over_tcp);
        block_in_place(|| until("the old processes exit", || daemon.count("connections drained cut=0") == 2));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_every_purge_and_write_during_restarts_takes_effect() {
    let version = Arc::new(AtomicUsize::new(0));
    let current = version.clone();
    let origin = Origin::start(move |_| Reply::fresh(format!("version {}", current.load(Ordering::SeqCst)))).await;
    for settings in ["", "disk_dir = 'cache'"] {
        let daemon = Daemon::start(&origin, settings);
        let Daemon { plain, api, .. } = daemon;
        let is_done = Arc::new(AtomicBool::new(false));
        let purges = tokio::spawn({
            let version = version.clone();
            let is_done = is_done.clone();
            async move {
                while !is_done.load(Ordering::SeqCst) {
                    let expected = format!("version {}", version.fetch_add(1, Ordering::SeqCst) + 1);
                    let purged = send(plain, "PURGE /page").await;
                    assert!(purged.contains(" 200 "), "{purged}");
                    let response = send(plain, "GET /page").await;
                    assert!(response.ends_with(&expected), "{expected}: {response}");
                }
            }
        });
        let writes = tokio::spawn({
            let is_done = is_done.clone();
            async move {
                let mut count = 0;
                while !is_done.load(Ordering::SeqCst) {
                    let response = send(api, &format!("PUT /v1/kv/data/{count}")).await;
                    assert!(response.starts_with("HTTP/1.1 20"), "{response}");
                    count += 1;
                }
                count
            }
        });
        for _ in 0..3 {
            daemon.restart();
        }
        is_done.store(true, Ordering::SeqCst);
        purges.await.expect("no purge is refused or lost");
        for key in 0..writes.await.expect("no write is refused") {
            assert!(send(api, &format!("GET /v1/kv/data/{key}")).await.contains(" 200 "), "{key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_a_post_that_ends_in_the_old_process_invalidates_in_the_new_one() {
    let origin = Origin::start(|request| Reply::fresh(request.number.to_string())).await;
    let daemon = Daemon::start(&origin, "");
    send(daemon.plain, "GET /page").await;
    let mut post = TcpStream::connect(daemon.plain).await.expect("connected");
    post.write_all(b"POST /page HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: 2\r\n\r\na").await.expect("sent");
    daemon.restart();
    assert!(send(daemon.plain, "GET /page").await.contains("; hit"));
    post.write_all(b"b").await.expect("sent");
    post.read_to_end(&mut Vec::new()).await.expect("a response");
    drop(post);
    block_in_place(|| until("the old process exits", || daemon.count("connections drained") == 1));
    let reads = async { while send(daemon.plain, "GET /page").await.contains("; hit") {} };
    tokio::time::timeout(Duration::from_secs(10), reads).await.expect("the entry is invalidated");
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_a_replaced_process_takes_no_new_request_on_an_old_connection() {
    let origin = Origin::start(|_| Reply::fresh("page")).await;
    let daemon = Daemon::start(&origin, "");
    let mut kept = TcpStream::connect(daemon.plain).await.expect("connected");
    kept.write_all(b"GET /before HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n").await.expect("sent");
    let mut response = Vec::new();
    while !response.ends_with(b"page") {
        response.push(kept.read_u8().await.expect("a response"));
    }
    daemon.restart();
    tokio::time::sleep(isochrone_proxy::internal::LAST_REQUEST_WAIT + Duration::from_secs(1)).await;
    drop(kept.write_all(b"GET /after HTTP/1.1\r\nhost: 127.0.0.1\r\n\r\n").await);
    assert!(kept.read_u8().await.is_err(), "the connection is closed");
    assert_eq!(origin.count("/after"), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_redis_clients_get_a_reply_or_a_closed_connection_and_each_reply_counts() {
    let origin = Origin::start(|_| Reply::fresh("page")).await;
    let redis = free_address();
    let daemon = Daemon::start(&origin, &format!("[redis]\nlisten = '{redis}'"));
    let is_done = Arc::new(AtomicBool::new(false));
    let count_up = |key: usize, is_done: Arc<AtomicBool>| async move {
        let mut count = 0;
        while !is_done.load(Ordering::SeqCst) {
            let mut stream = BufReader::new(TcpStream::connect(redis).await.expect("no connection is refused"));
            while !is_done.load(Ordering::SeqCst) {
                drop(stream.write_all(format!("INCR {key}\r\n").as_bytes()).await);
                let mut reply = String::new();
                if stream.read_line(&mut reply).await.unwrap_or(0) == 0 {
                    break;
                }
                count += 1;
                assert_eq!(reply, format!(":{count}\r\n"));
            }
        }
        count
    };
    let clients = Vec::from_iter((0..4).map(|key| tokio::spawn(count_up(key, is_done.clone()))));
    for _ in 0..3 {
        daemon.restart();
    }
    is_done.store(true, Ordering::SeqCst);
    for client in clients {
        assert!(client.await.expect("no command fails") > 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_the_unit_of_0_5_0_restarts_by_replacing_the_supervisor() {
    let origin = Origin::start(|_| Reply::fresh("page")).await;
    let mut daemon = Daemon::start(&origin, "");
    assert!(send(daemon.api, "PUT /v1/kv/data/a").await.starts_with("HTTP/1.1 20"));
    daemon.replace_supervisor();
    assert!(send(daemon.api, "GET /v1/kv/data/a").await.contains(" 200 "));
    daemon.restart();
}
