//! HTTP/1.1 clients.

use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use http::{HeaderMap, HeaderName};
use isochrone_http::sendfile::FileOptions;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;
use tokio_tungstenite::tungstenite::Message;

use super::stub::{start, start_with};
use crate::front::{FrontLimits, ProxyListenerOptions};
use crate::rig::sockets::{Raw, options};

#[tokio::test]
async fn hits_and_other_requests_take_turns_on_one_connection() {
    let (listener, stub) = start();
    let mut client = Raw::connect(&listener).await;
    for round in 1..=3 {
        assert_eq!(client.get("/hit").await.body, "hit");
        assert_eq!(client.get("/page?a=1").await.body, "GET /page?a=1 by 127.0.0.1");
        client.send("POST /read HTTP/1.1\r\nHost: a.example\r\nContent-Length: 5\r\n\r\nhello").await;
        assert!(client.response().await.text().starts_with("5 bytes"));
        client.send("POST /read HTTP/1.1\r\nHost: a.example\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n").await;
        assert!(client.response().await.text().starts_with("5 bytes"));
        assert_eq!(stub.fast_path_hits(), round, "the connection came back to the short way");
    }
}

#[tokio::test]
async fn pipelined_requests_get_their_responses_in_order() {
    let (listener, stub) = start();
    let mut client = Raw::connect(&listener).await;
    let get = |target: &str| format!("GET {target} HTTP/1.1\r\nHost: a.example\r\n\r\n");
    let post = "POST /echo HTTP/1.1\r\nHost: a.example\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n";
    let all = [get("/hit"), get("/a"), get("/hints"), post.to_owned(), get("/hit"), get("/b"), get("/hit")].concat();
    // Split into writes of various sizes.
    for size in [1, 7, 64, all.len()] {
        for piece in all.as_bytes().chunks(size) {
            client.io.write_all(piece).await.expect("it reads");
            tokio::task::yield_now().await;
        }
        for expected in ["hit", "GET /a by 127.0.0.1", "", "hinted", "ok", "hit", "GET /b by 127.0.0.1", "hit"] {
            assert_eq!(client.response().await.body, expected, "in pieces of {size}");
        }
    }
    assert!(stub.fast_path_hits() >= 4, "the first of each round at least");
}

#[tokio::test]
async fn every_method_gets_a_response() {
    let (listener, _stub) = start();
    let mut client = Raw::connect(&listener).await;
    for method in ["OPTIONS", "DELETE", "PATCH", "M-SEARCH", "PROPFIND"] {
        client.send(&format!("{method} /a HTTP/1.1\r\nHost: a.example\r\n\r\n")).await;
        assert_eq!(client.response().await.body, format!("{method} /a by 127.0.0.1"));
    }
    client.send("OPTIONS * HTTP/1.1\r\nHost: a.example\r\n\r\n").await;
    assert_eq!(client.response().await.body, "OPTIONS * by 127.0.0.1");
    client.send("HEAD /hit HTTP/1.1\r\nHost: a.example\r\n\r\nHEAD /a HTTP/1.1\r\nHost: a.example\r\n\r\n").await;
    assert!(client.read_until("\r\n\r\n").await.contains("content-length: 3"));
    assert!(client.read_until("\r\n\r\n").await.contains("content-length: 20"));
    assert_eq!(client.get("/hit").await.body, "hit", "HEAD has no body");
}

#[tokio::test]
async fn an_http10_client_gets_a_response_and_is_disconnected() {
    let (listener, _stub) = start();
    let mut client = Raw::connect(&listener).await;
    client.send("GET /a HTTP/1.0\r\n\r\n").await;
    assert!(client.end().await.ends_with("GET /a by 127.0.0.1"));
}

#[tokio::test]
async fn nothing_is_read_after_a_refused_request() {
    let (listener, stub) = start();
    for (headers, status) in [("Content-Length: 5\r\nTransfer-Encoding: chunked", 400), ("Transfer-Encoding: gzip, chunked", 501)] {
        let mut client = Raw::connect(&listener).await;
        let behind = "0\r\n\r\nGET /hit HTTP/1.1\r\nHost: a.example\r\n\r\n";
        client.send(&format!("POST /a HTTP/1.1\r\nHost: a.example\r\n{headers}\r\n\r\n{behind}")).await;
        let all = client.end().await;
        assert!(all.starts_with(&format!("HTTP/1.1 {status} ")) && all.matches("HTTP/1.1 ").count() == 1, "{all}");
    }
    assert_eq!(stub.fast_path_hits(), 0);
}

#[tokio::test]
async fn headers_are_accepted_up_to_the_limits() {
    let (listener, _stub) = start();
    let status_of = async |target: &str, headers: &str| {
        let mut client = Raw::connect(&listener).await;
        client.send(&format!("GET {target} HTTP/1.1\r\nHost: a.example\r\n{headers}\r\n")).await;
        client.response().await.status.as_u16()
    };
    let header = |name: &str, bytes: usize| format!("{name}: {}\r\n", "x".repeat(bytes));
    let long = |bytes: usize| format!("/{}", "p".repeat(bytes));
    assert_eq!(status_of("/a", &(header("cookie", 30 << 10) + &header("cookie", 30 << 10))).await, 200);
    assert_eq!(status_of("/a", &(header("cookie", 32 << 10) + &header("cookie", 32 << 10))).await, 431);
    assert_eq!(status_of("/a", &header("cookie", 33 << 10)).await, 431, "a line has a bound of its own");
    assert_eq!(
        (status_of(&long(32_000), "").await, status_of(&long(33 << 10), "").await, status_of(&long(70 << 10), "").await),
        (200, 414, 414)
    );
    assert_eq!((status_of("/a", &header("x", 1).repeat(199)).await, status_of("/a", &header("x", 1).repeat(200)).await), (200, 431));
}

#[tokio::test]
async fn a_client_that_half_closes_still_gets_its_response() {
    let (listener, stub) = start();
    let mut client = Raw::connect(&listener).await;
    client.send("GET /wait HTTP/1.1\r\nHost: a.example\r\n\r\n").await;
    client.io.shutdown().await.expect("open");
    stub.until_working(1).await;
    stub.permit();
    assert!(client.end().await.ends_with("waited"));
}

#[tokio::test]
async fn continue_is_sent_when_the_body_is_read() {
    let (listener, _stub) = start();
    let post = |target: &str| format!("POST {target} HTTP/1.1\r\nHost: a.example\r\nContent-Length: 5\r\nExpect: 100-continue\r\n\r\n");
    let mut client = Raw::connect(&listener).await;
    client.send(&post("/read")).await;
    assert_eq!(client.response().await.head, "HTTP/1.1 100 Continue\r\n\r\n");
    client.send("hello").await;
    assert!(client.response().await.text().starts_with("5 bytes"));
    client.send(&post("/refuse")).await;
    let all = client.end().await;
    assert!(all.starts_with("HTTP/1.1 403") && all.contains("connection: close\r\n"), "the body may or may not follow: {all}");
}

#[tokio::test]
async fn a_stalled_request_body_times_out() {
    let limits = FrontLimits { body_idle: Duration::from_millis(200), ..FrontLimits::default() };
    let (listener, _stub) = start_with(ProxyListenerOptions { limits, ..options() });
    let mut client = Raw::connect(&listener).await;
    client.send("POST /read HTTP/1.1\r\nHost: a.example\r\nContent-Length: 5\r\n\r\nhe").await;
    let reply = client.response().await;
    assert_eq!((reply.status.as_u16(), reply.text().as_str()), (408, "timed out reading the body"));
    assert!(reply.head.contains("connection: close"));
}

#[tokio::test]
async fn events_are_sent_one_by_one() {
    let (listener, stub) = start();
    let mut client = Raw::connect(&listener).await;
    client.send("GET /events HTTP/1.1\r\nHost: a.example\r\n\r\n").await;
    for count in 0..5 {
        stub.permit();
        client.read_until(&format!("data: {count}\n\n")).await;
    }
}

#[tokio::test]
async fn a_truncated_response_does_not_look_complete() {
    let (listener, stub) = start();
    let mut client = Raw::connect(&listener).await;
    client.send("GET /broken HTTP/1.1\r\nHost: a.example\r\n\r\n").await;
    client.read_until("begun\r\n").await;
    stub.permit();
    assert_eq!(client.end().await, "", "there is no last chunk");
}

#[tokio::test]
async fn early_hints_come_before_the_response() {
    let (listener, _stub) = start();
    let mut client = Raw::connect(&listener).await;
    for _ in 0..3 {
        let hints = client.get("/hints").await;
        assert_eq!(hints.head, "HTTP/1.1 103 Early Hints\r\nlink: </a.css>; rel=preload\r\n\r\n");
        assert_eq!(client.response().await.body, "hinted");
    }
    client.send("GET /hints HTTP/1.0\r\nHost: a.example\r\n\r\n").await;
    assert!(client.end().await.starts_with("HTTP/1.0 200"), "an old client knows none");
}

#[tokio::test]
async fn trailers_pass_both_ways() {
    let (listener, _stub) = start();
    let mut client = Raw::connect(&listener).await;
    let head = "POST /echo HTTP/1.1\r\nHost: a.example\r\nTE: trailers\r\nTransfer-Encoding: chunked\r\nTrailer: x-sum\r\n\r\n";
    client.send(&format!("{head}2\r\nok\r\n0\r\nx-sum: 7\r\n\r\n")).await;
    let response = client.response().await;
    assert_eq!(response.text(), "ok");
    assert_eq!(response.trailers, Some(HeaderMap::from_iter([(HeaderName::from_static("x-sum"), 7.into())])));
}

#[tokio::test]
async fn websockets_pass_and_last_until_the_drain_timeout() {
    let (listener, _stub) = start();
    let (mut socket, _) = tokio_tungstenite::connect_async(format!("ws://{}/switch", listener.address())).await.expect("accepted");
    let mut say = async |text: &'static str| {
        socket.send(Message::text(text)).await.expect("open");
        assert_eq!(socket.next().await.expect("open").expect("a reply"), Message::text(text));
    };
    say("hello").await;
    let mut other = Raw::connect(&listener).await;
    other.send("GET /switch HTTP/1.1\r\nHost: a.example\r\nConnection: Upgrade\r\nUpgrade: echo\r\n\r\nearly ").await;
    let head = other.read_until("\r\n\r\n").await;
    assert!(head.starts_with("HTTP/1.1 101") && head.contains("connection: upgrade\r\n") && head.contains("upgrade: echo\r\n"), "{head}");
    other.send("and late").await;
    other.read_until("early and late").await;
    let draining = tokio::spawn(listener.drain(Duration::from_secs(3600)));
    for _ in 0..5 {
        say("still here").await;
        sleep(Duration::from_millis(100)).await;
    }
    draining.abort();
    assert!(draining.await.is_err(), "it waited for them");
    assert!(socket.next().await.is_none_or(|end| end.is_err()));
}

#[tokio::test]
async fn a_connection_stays_usable_after_a_declined_upgrade() {
    let (listener, stub) = start();
    let mut client = Raw::connect(&listener).await;
    client.send("GET /a HTTP/1.1\r\nHost: a.example\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n").await;
    assert_eq!(client.response().await.body, "GET /a by 127.0.0.1");
    assert_eq!((client.get("/hit").await.text().as_str(), stub.fast_path_hits()), ("hit", 1));
}

#[tokio::test]
async fn a_draining_listener_finishes_accepted_requests() {
    let (listener, stub) = start();
    let mut waiting = Raw::connect(&listener).await;
    waiting.send("GET /wait HTTP/1.1\r\nHost: a.example\r\n\r\n").await;
    let mut idle = Raw::connect(&listener).await;
    assert_eq!(idle.get("/hit").await.body, "hit");
    stub.until_working(1).await;
    let draining = tokio::spawn(listener.drain(Duration::from_secs(60)));
    assert_eq!(idle.end().await, "", "an idle connection is closed");
    stub.permit();
    assert!(waiting.end().await.ends_with("waited"));
    assert_eq!(draining.await.expect("no panic").cut, 0);
}

#[tokio::test]
async fn a_large_body_is_the_same_from_memory_and_from_its_file() {
    let folder = tempfile::tempdir().expect("a folder");
    let files = Some(FileOptions { folder: folder.path().into(), bytes_max: 8 << 20 });
    let limits = FrontLimits { files, ..FrontLimits::default() };
    let (listener, _stub) = start_with(ProxyListenerOptions { limits, ..options() });
    let mut client = Raw::connect(&listener).await;
    let first = client.get("/large-hit").await;
    assert_eq!(first.body.len(), 1 << 20);
    for _ in 0..20 {
        assert!(client.get("/large-hit").await == first);
        assert_eq!(client.get("/hit").await.body, "hit");
        sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn every_kind_of_response_is_framed_so_that_the_next_one_is_found() {
    let (listener, _stub) = start();
    let mut client = Raw::connect(&listener).await;
    for (request, expected) in [
        ("GET /refuse", "403 Forbidden\r\ncontent-length: 2\r\n\r\nno"),
        ("HEAD /refuse", "403 Forbidden\r\ncontent-length: 2\r\n\r\n"),
        ("DELETE /echo", "200 OK\r\ncontent-length: 0\r\n\r\n"),
        ("HEAD /echo", "200 OK\r\n\r\n"),
        ("GET /unchanged", "304 Not Modified\r\n\r\n"),
        ("GET /pieces", "200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n3\r\ndef\r\n0\r\n\r\n"),
        ("HEAD /pieces", "200 OK\r\n\r\n"),
        ("GET /pieces?6", "200 OK\r\ncontent-length: 6\r\n\r\nabcdef"),
        ("HEAD /pieces?6", "200 OK\r\ncontent-length: 6\r\n\r\n"),
    ] {
        client.send(&format!("{request} HTTP/1.1\r\nhost: a\r\n\r\nGET /hit HTTP/1.1\r\nHost: a\r\n\r\n")).await;
        let text = client.read_until("\r\n\r\nhit").await.replacen("date: Sun, 06 Nov 1994 08:49:37 GMT\r\n", "", 1);
        assert_eq!(text, format!("HTTP/1.1 {expected}HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\nhit"), "{request}");
    }
}

#[tokio::test]
async fn a_body_that_does_not_match_its_length_closes_the_connection() {
    let (listener, _stub) = start();
    for (said, sent) in [(4, "\r\n\r\nabc"), (9, "\r\n\r\nabcdef")] {
        let mut client = Raw::connect(&listener).await;
        client.send(&format!("GET /pieces?{said} HTTP/1.1\r\nHost: a\r\n\r\nGET /hit HTTP/1.1\r\nHost: a\r\n\r\n")).await;
        let received = client.end().await;
        assert!(received.ends_with(sent), "{received}");
    }
}

#[tokio::test]
async fn header_case_and_the_reason_phrase_travel_in_the_extensions() {
    let (listener, _stub) = start();
    let mut client = Raw::connect(&listener).await;
    client.send("GET /case?q=<\"> HTTP/1.1\r\nHOST: a\r\nSOAPAction: café\r\n\r\n").await;
    let head = client.response().await.head;
    assert!(head.starts_with("HTTP/1.1 200 Fine\r\nHOST: a\r\nSOAPAction: café\r\n"), "{head}");
}

#[tokio::test]
async fn http10_keeps_its_connection_only_if_it_asks_and_the_length_is_known() {
    let (listener, _stub) = start();
    let mut client = Raw::connect(&listener).await;
    client.send("GET /a HTTP/1.0\r\nConnection: Keep-Alive\r\n\r\nGET /pieces HTTP/1.0\r\nConnection: keep-alive\r\n\r\n").await;
    assert!(client.response().await.head.contains("connection: keep-alive\r\n"));
    assert!(client.end().await.ends_with("connection: close\r\n\r\nabcdef"));
    let mut client = Raw::connect(&listener).await;
    client.send("GET /a HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\nGET /hit HTTP/1.1\r\nHost: a\r\n\r\n").await;
    assert!(client.end().await.ends_with("by 127.0.0.1"));
}

#[tokio::test]
async fn an_unread_body_is_skipped_or_ends_the_connection_and_is_never_taken_for_a_request() {
    let (listener, stub) = start();
    let hidden = "GET /hit HTTP/1.1\r\nHost: a\r\n\r\n";
    let post = |headers: &str| format!("POST /refuse HTTP/1.1\r\nHost: a\r\n{headers}\r\n\r\n");
    let mut client = Raw::connect(&listener).await;
    let chunked = format!("{}{:x}\r\n{hidden}\r\n0\r\n\r\n", post("Transfer-Encoding: chunked"), hidden.len());
    for request in [chunked, post(&format!("Content-Length: {}", hidden.len() * 1000)) + &hidden.repeat(1000)] {
        client.send(&request).await;
        assert_eq!(client.response().await.status.as_u16(), 403);
        assert_eq!(client.get("/a").await.body, "GET /a by 127.0.0.1");
    }
    for start in [post("Content-Length: 10000000"), post("Transfer-Encoding: chunked") + "0\n\r\n"] {
        let mut client = Raw::connect(&listener).await;
        client.send(&(start + hidden)).await;
        assert!(client.end().await.ends_with("connection: close\r\ncontent-length: 2\r\n\r\nno"));
    }
    assert_eq!(stub.fast_path_hits(), 0);
}

#[tokio::test]
async fn a_client_whose_upload_is_broken_still_gets_the_response() {
    let (listener, _stub) = start();
    for rest in ["Transfer-Encoding: chunked\r\n\r\n2\r\nokay\r\n", "Content-Length: 9\r\n\r\nshort"] {
        let mut client = Raw::connect(&listener).await;
        client.send(&format!("POST /read HTTP/1.1\r\nHost: a\r\n{rest}")).await;
        client.io.shutdown().await.expect("open");
        let all = client.end().await;
        assert!(all.starts_with("HTTP/1.1 408") && all.contains("connection: close\r\n"), "{all}");
    }
}

#[tokio::test]
async fn an_upload_and_its_response_stream_at_the_same_time() {
    let (listener, _stub) = start();
    let mut client = Raw::connect(&listener).await;
    client.send("POST /echo HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n").await;
    for piece in ["3\r\none\r\n", "3\r\ntwo\r\n", "0\r\n\r\n"] {
        client.send(piece).await;
        client.read_until(piece).await;
    }
    assert_eq!(client.get("/hit").await.body, "hit");
}

#[tokio::test]
async fn ntlm_marks_all_later_requests_of_its_connection_and_turns_off_the_fast_path() {
    let (listener, stub) = start();
    let mut client = Raw::connect(&listener).await;
    for (scheme, expected) in [("Basic", "auth=false empty=true"), ("NTLM", "auth=true empty=true")] {
        client.send(&format!("GET /describe HTTP/1.1\r\nHost: a\r\nAuthorization: {scheme} abc\r\n\r\n")).await;
        assert_eq!(client.response().await.body, expected);
        assert_eq!(client.get("/describe").await.body, expected);
    }
    assert_eq!((client.get("/hit").await.text().as_str(), stub.fast_path_hits()), ("hit", 0));
    assert_eq!(Raw::connect(&listener).await.get("/describe").await.body, "auth=false empty=true");
}
