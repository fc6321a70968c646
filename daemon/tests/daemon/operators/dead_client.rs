//! Clients that die while they wait, with or without closing the connection.

use std::io::Write;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use isochrone_test_origin::until;
use socket2::{SockFilter, SockRef};

use crate::operators::lone_daemon::LoneDaemon;

/// Whether the daemon's end of this connection is established.
fn is_open_at_the_daemon(client: &TcpStream) -> bool {
    let (own, daemon) = (client.local_addr().expect("bound").port(), client.peer_addr().expect("connected").port());
    std::fs::read_to_string("/proc/net/tcp").expect("read").contains(&format!(":{daemon:04X} 0100007F:{own:04X} 01"))
}

#[test]
fn a_dead_lock_waiter_is_dropped_after_30_s_and_other_clients_keep_the_longer_timeout() {
    let daemon = LoneDaemon::start("");
    until("the lock is held", || daemon.send_request("http", "POST /v1/locks/l", "", r#"{"owner":"a","ttl_ms":200000}"#).contains(" 200 "));
    let acquire = |name: &str, is_chunked: bool| {
        let (mut stream, body) = (daemon.connect("http"), r#"{"owner":"b","ttl_ms":30000,"wait_ms":200000}"#);
        let rest = match is_chunked {
            true => format!("transfer-encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len()),
            false => format!("content-length: {}\r\n\r\n{body}", body.len()),
        };
        let request = format!("POST /v1/locks/{name} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n{rest}");
        stream.write_all(request.as_bytes()).expect("sent");
        stream
    };
    // One waiter on the fast path and one served by hyper. The third client gets a free lock, and is idle afterwards.
    let (waiters, mut idle, alive) = ([acquire("l", false), acquire("l", true)], acquire("free", false), acquire("l", false));
    assert!(std::io::Read::read(&mut idle, &mut [0; 4096]).is_ok_and(|count| count > 0));
    std::thread::sleep(Duration::from_secs(1));
    for client in waiters.iter().chain([&idle]) {
        // `BPF_RET` with 0 drops every packet.
        SockRef::from(client).attach_filter(&[SockFilter::new(0x06, 0, 0, 0)]).expect("attached");
        assert!(is_open_at_the_daemon(client));
    }
    let deadline = Instant::now() + Duration::from_secs(50);
    while waiters.iter().any(is_open_at_the_daemon) {
        assert!(Instant::now() < deadline, "a dead waiter is still connected");
        std::thread::sleep(Duration::from_millis(250));
    }
    std::thread::sleep(Duration::from_secs(3));
    assert!(is_open_at_the_daemon(&alive) && is_open_at_the_daemon(&idle));
}

#[test]
fn a_waiter_that_has_disconnected_gets_no_fill_token() {
    let daemon = LoneDaemon::start("");
    let gets_token = |query: &str| daemon.send_request("http", &format!("GET /v1/kv/cache/k?{query}"), "", "").contains("isochrone-fill: ");
    until("a client has the token", || gets_token("fill=2s"));
    let mut waiter = daemon.connect("http");
    waiter.write_all(b"GET /v1/kv/cache/k?fill=60s HTTP/1.1\r\nhost: localhost\r\n\r\n").expect("sent");
    drop(waiter);
    assert!(!gets_token("fill&wait=100ms"));
    assert!(gets_token("fill&wait=8s"));
}
