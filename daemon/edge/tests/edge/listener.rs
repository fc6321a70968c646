//! The listener over real loopback sockets, with well-behaved and misbehaving clients.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use isochrone_edge::{Auth, ClientListener, EdgeLimits, ListenError, ListenerOptions, Tls};
use isochrone_ident::MemoryAccount;
use isochrone_test_origin::has_own_process;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::model::{Model, api};

const TIMEOUT: Duration = Duration::from_secs(10);

fn start_with(model: &Arc<Model>, limits: &EdgeLimits, tls: Option<Arc<Tls>>) -> ClientListener {
    let options = ListenerOptions { address: "127.0.0.1:0".parse().unwrap(), threads: 2, tls, limits: limits.clone() };
    ClientListener::start(&options, api(model, Auth::none(), limits.clone())).unwrap()
}

fn start(limits: &EdgeLimits) -> (ClientListener, Arc<Model>) {
    let model = Model::new();
    (start_with(&model, limits, None), model)
}

/// Sends bytes and reads until the daemon closes.
async fn exchange(address: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    read_to_end(&mut stream).await
}

async fn read_to_end(stream: &mut TcpStream) -> String {
    let mut all = Vec::new();
    // A reset after the response also counts as the end.
    let _ = timeout(TIMEOUT, stream.read_to_end(&mut all)).await.expect("the daemon closes the connection");
    String::from_utf8_lossy(&all).into_owned()
}

async fn read_until(stream: &mut TcpStream, wanted: &str) -> String {
    let mut all = Vec::new();
    while !String::from_utf8_lossy(&all).contains(wanted) {
        let count = timeout(TIMEOUT, stream.read_buf(&mut all)).await.expect("in time").unwrap();
        assert!(count > 0, "closed after {:?}", String::from_utf8_lossy(&all));
    }
    String::from_utf8_lossy(&all).into_owned()
}

fn put(key: &str, value: &str) -> String {
    format!("PUT /v1/kv/data/{key} HTTP/1.1\r\nhost: x\r\ncontent-length: {}\r\n\r\n{value}", value.len())
}

fn get(key: &str, last: bool) -> String {
    let end = if last { "connection: close\r\n" } else { "" };
    format!("GET /v1/kv/data/{key} HTTP/1.1\r\nhost: x\r\n{end}\r\n")
}

#[tokio::test]
async fn pipelined_requests_get_their_responses_in_order() {
    let (listener, _model) = start(&EdgeLimits::default());
    let all = [put("a", "one"), get("a", false), put("a", "two"), get("a", false), get("a", true)].concat();
    let response = exchange(listener.address(), all.as_bytes()).await;
    assert_eq!(response.matches("HTTP/1.1 204").count(), 2, "{response}");
    let (one, two) = (response.find("\r\n\r\none").unwrap(), response.find("\r\n\r\ntwo").unwrap());
    assert!(one < two && response.ends_with("two"));
}

#[tokio::test]
async fn malformed_requests_are_400_and_end_the_connection() {
    let (listener, model) = start(&EdgeLimits::default());
    let bad = [
        "GET /v1/kv/data/a\r\n\r\n",
        "GET /v1/kv/data/a HTTP/1.1\r\n\r\n",
        "GET /v1/kv/data/a HTTP/1.1\r\nhost: a\r\nhost: b\r\n\r\n",
        "GET /v1/kv/data/a HTTP/1.1\r\nhost: a b\r\n\r\n",
        "GET /v1/kv/data/a HTTP/1.1\r\nhost: a, b\r\n\r\n",
        "GET /v1/kv/data/a HTTP/1.1\r\nhost: me@a\r\n\r\n",
        "GET /v1/kv/data/a HTTP/1.1\r\nhost: a:65536\r\n\r\n",
        "GET /v1/kv/data/a HTTP/1.1\r\nhost : a\r\n\r\n",
        "GET /v1/kv/data/a HTTP/1.1\r\nhost: a\r\n folded: b\r\n\r\n",
        "PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\nxGET /v1/kv/data/b HTTP/1.1\r\nhost: a\r\n\r\n",
        "PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\ncontent-length: -1\r\n\r\n",
        "PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\ncontent-length: +1\r\n\r\nx",
        "PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\ntransfer-encoding: gzip\r\n\r\nx",
        "PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked, gzip\r\n\r\nx",
        "PUT /v1/kv/data/a HTTP/1.0\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
        "\x16\x03\x01\x02\x00\x01\x00\x01\x7c\x03\x03\r\n\r\n",
    ];
    for request in bad {
        let response = exchange(listener.address(), request.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 400") || response.starts_with("HTTP/1.0 400"), "{request:?} gave {response:?}");
        assert_eq!(response.matches("400 Bad Request").count(), 1, "{request:?} gave {response:?}");
        assert!(response.contains("application/problem+json") && response.contains("/problems/malformed"), "{request:?} gave {response:?}");
        assert_eq!(response.matches("\r\ndate: ").count(), 1, "{request:?} gave {response:?}");
    }
    assert_eq!(model.writes(), 0);
}

/// Covers the fast path and the slow path, for the first request of a connection and for later ones.
#[tokio::test]
async fn a_target_with_a_fragment_is_rejected() {
    let (listener, model) = start(&EdgeLimits::default());
    let put = |target: &str, more: &str| format!("PUT /v1/kv/data/{target} HTTP/1.1\r\nhost: x\r\n{more}content-length: 1\r\n\r\nx");
    for more in ["", "connection: close\r\n", "expect: 100-continue\r\n"] {
        let response = exchange(listener.address(), put("issue#12", more).as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 400") && response.contains("%23"), "{more:?} gave {response:?}");
        let mut stream = TcpStream::connect(listener.address()).await.unwrap();
        // This request arrives in two pieces, and has a `#` where one is allowed.
        stream.write_all(b"PUT /v1/kv/data/a HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\nx-note: one").await.unwrap();
        sleep(Duration::from_millis(20)).await;
        stream.write_all(b" #two\r\n\r\n1\r\n#\r\n0\r\n\r\n").await.unwrap();
        assert!(read_until(&mut stream, "\r\n\r\n").await.starts_with("HTTP/1.1 204"));
        stream.write_all(put("issue#12", more).as_bytes()).await.unwrap();
        let response = read_to_end(&mut stream).await;
        assert!(response.starts_with("HTTP/1.1 400"), "{more:?} gave {response:?}");
    }
    assert!(!model.log.lock().unwrap().contains(&"issue".to_owned()));
}

#[tokio::test]
async fn a_client_that_half_closes_gets_its_response() {
    let (listener, model) = start(&EdgeLimits::default());
    // Make the EOF arrive before the response is ready.
    *model.delay.lock().unwrap() = Some(Duration::from_millis(50));
    for last in [false, true] {
        let line = r#"{"op":"get","ns":"data","key":"a"}"#;
        let end = if last { "connection: close\r\n" } else { "" };
        let batch = format!("POST /v1/batch HTTP/1.1\r\nhost: x\r\n{end}content-length: {}\r\n\r\n{line}", line.len());
        for request in [put("a", "one"), get("a", last), "GET /v1/kv/data?prefix=a HTTP/1.1\r\nhost: x\r\n\r\n".to_owned(), batch] {
            let mut stream = TcpStream::connect(listener.address()).await.unwrap();
            // The request and the EOF then arrive in one packet.
            #[cfg(target_os = "linux")]
            socket2::SockRef::from(&stream).set_tcp_cork(true).unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            stream.shutdown().await.unwrap();
            let response = read_to_end(&mut stream).await;
            assert!(response.starts_with("HTTP/1.1 20"), "{request:?} gave {response:?}");
        }
    }
}

#[tokio::test]
async fn a_chunked_upload_keeps_its_connection() {
    let (listener, _model) = start(&EdgeLimits::default());
    let chunked = "PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n";
    let response = exchange(listener.address(), [chunked, &get("a", true)].concat().as_bytes()).await;
    assert!(response.starts_with("HTTP/1.1 204") && response.ends_with("\r\n\r\nx"), "{response}");
}

#[tokio::test]
async fn a_redundant_content_length_is_accepted() {
    let (listener, _model) = start(&EdgeLimits::default());
    for (key, rest) in
        [("a", "content-length: 2\r\nconnection: close\r\n\r\nok"), ("b", "transfer-encoding: chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n")]
    {
        let request = format!("PUT /v1/kv/data/{key} HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\n{rest}");
        let response = exchange(listener.address(), request.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 204") && response.contains("connection: close"), "{response}");
        assert!(exchange(listener.address(), get(key, true).as_bytes()).await.ends_with("\r\n\r\nok"));
    }
}

#[tokio::test]
async fn a_value_and_a_batch_get_100_continue_and_keep_their_connection() {
    let (listener, _model) = start(&EdgeLimits::default());
    let mut stream = TcpStream::connect(listener.address()).await.unwrap();
    let batch = r#"{"op":"get","ns":"data","key":"a"}"#;
    for (line, body, end) in [("PUT /v1/kv/data/a", "one", "\r\n\r\n"), ("POST /v1/batch", batch, "\r\n0\r\n\r\n")] {
        let head = format!("{line} HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: {}\r\n\r\n", body.len());
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut response = read_until(&mut stream, "\r\n\r\n").await;
        stream.write_all(body.as_bytes()).await.unwrap();
        response += &read_until(&mut stream, end).await;
        assert!(response.starts_with("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 20"), "{response}");
    }
    stream.write_all(get("a", true).as_bytes()).await.unwrap();
    assert!(read_to_end(&mut stream).await.ends_with("one"));
}

#[tokio::test]
async fn an_http_1_0_client_keeps_its_connection_on_request_and_gets_no_chunks() {
    let (listener, _model) = start(&EdgeLimits::default());
    let request =
        |line: &str, body: &str| format!("{line} HTTP/1.0\r\nconnection: keep-alive\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    let requests = request("PUT /v1/kv/data/a", "one") + &request("POST /v1/batch", r#"{"op":"get","ns":"data","key":"a"}"#);
    let response = exchange(listener.address(), requests.as_bytes()).await;
    let (first, second) = response.split_once("\r\n\r\n").unwrap();
    assert!(first.starts_with("HTTP/1.0 204") && first.contains("connection: keep-alive"), "{first}");
    assert!(second.starts_with("HTTP/1.0 200") && second.contains("connection: close\r\n\r\n{") && second.ends_with("}\n"), "{second}");
}

#[tokio::test]
async fn a_body_with_two_lengths_ends_the_connection_so_that_nothing_is_smuggled() {
    let (listener, model) = start(&EdgeLimits::default());
    let smuggled = "PUT /v1/kv/data/evil HTTP/1.1\r\nhost: a\r\ncontent-length: 1\r\n\r\nx";
    let request =
        format!("PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\ncontent-length: 5\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{smuggled}");
    let response = exchange(listener.address(), request.as_bytes()).await;
    assert_eq!(response.matches("HTTP/1.1").count(), 1, "{response}");
    assert!(!model.log.lock().unwrap().contains(&"evil".to_owned()));
    let broken = "PUT /v1/kv/data/b HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nzz\r\nx\r\n0\r\n\r\n";
    let response = exchange(listener.address(), broken.as_bytes()).await;
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 400"), "{response}");
    assert!(!model.log.lock().unwrap().contains(&"b".to_owned()));
}

#[tokio::test]
async fn a_header_that_is_too_large_is_431_with_a_problem_however_large_it_is() {
    let (listener, _model) = start(&EdgeLimits::default());
    let request = |bytes: usize| format!("GET /v1/kv/data/a HTTP/1.1\r\nhost: a\r\nconnection: close\r\nx: {}\r\n\r\n", "x".repeat(bytes));
    let soft = exchange(listener.address(), request(20 << 10).as_bytes()).await;
    assert!(soft.starts_with("HTTP/1.1 431") && soft.contains("headers-too-large"), "{soft}");
    let hard = exchange(listener.address(), request(200 << 10).as_bytes()).await;
    assert!(hard.starts_with("HTTP/1.1 431") && hard.contains("headers-too-large"), "{hard}");
    let many = (0..300).map(|n| format!("x{n}: 1\r\n")).collect::<String>();
    let response = exchange(listener.address(), format!("GET / HTTP/1.1\r\nhost: a\r\n{many}\r\n").as_bytes()).await;
    assert!(response.starts_with("HTTP/1.1 431") && response.contains("headers-too-large"), "{response}");
}

#[tokio::test]
async fn a_value_that_is_too_large_is_413_even_while_the_client_still_sends() {
    let (listener, model) = start(&EdgeLimits::default());
    let mut stream = TcpStream::connect(listener.address()).await.unwrap();
    stream.write_all(b"PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n").await.unwrap();
    for _ in 0..64 {
        let chunk = format!("1000\r\n{}\r\n", "x".repeat(4096));
        if stream.write_all(chunk.as_bytes()).await.is_err() {
            break;
        }
    }
    let response = read_to_end(&mut stream).await;
    assert!(response.starts_with("HTTP/1.1 413") && response.contains("too-large"), "{response}");
    let announced =
        exchange(listener.address(), b"PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 99999\r\n\r\n")
            .await;
    assert!(announced.starts_with("HTTP/1.1 413"), "rejected before `100 Continue`: {announced}");
    assert_eq!(model.writes(), 0);
}

#[tokio::test]
async fn after_a_rejected_upload_the_connection_is_reusable_or_marked_as_closing() {
    let (listener, _model) = start(&EdgeLimits::default());
    for (length, closes) in [(20_000, false), (200_000, true)] {
        let mut stream = TcpStream::connect(listener.address()).await.unwrap();
        let head = format!("PUT /v1/kv/data/a?ttl=x HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        // The request is rejected before its body arrives.
        sleep(Duration::from_millis(20)).await;
        stream.write_all(&vec![b'x'; length]).await.unwrap();
        let refused = read_until(&mut stream, "}").await;
        assert!(refused.starts_with("HTTP/1.1 400") && refused.contains("connection: close") == closes, "{refused}");
        if !closes {
            stream.write_all(get("a", true).as_bytes()).await.unwrap();
            assert!(read_to_end(&mut stream).await.starts_with("HTTP/1.1 404"));
        }
    }
}

#[tokio::test]
async fn a_header_that_trickles_is_408_and_closed() {
    let limits = EdgeLimits { header_read: Duration::from_millis(300), ..EdgeLimits::default() };
    let (listener, _model) = start(&limits);
    let mut stream = TcpStream::connect(listener.address()).await.unwrap();
    stream.write_all(b"GET /v1/kv/data/a HTTP/1.1\r\n").await.unwrap();
    let (mut reader, mut writer) = stream.into_split();
    let trickle = tokio::spawn(async move {
        while writer.write_all(b"x: y\r\n").await.is_ok() {
            sleep(Duration::from_millis(50)).await;
        }
    });
    let mut response = Vec::new();
    let _ = timeout(TIMEOUT, reader.read_to_end(&mut response)).await.expect("closed");
    assert!(String::from_utf8_lossy(&response).starts_with("HTTP/1.1 408"), "{response:?}");
    trickle.abort();
}

#[tokio::test]
async fn the_header_timeout_applies_to_the_second_request_too() {
    let limits = EdgeLimits { header_read: Duration::from_millis(300), ..EdgeLimits::default() };
    let (listener, _model) = start(&limits);
    let mut stream = TcpStream::connect(listener.address()).await.unwrap();
    stream.write_all(get("a", false).as_bytes()).await.unwrap();
    read_until(&mut stream, "not-found").await;
    stream.write_all(b"GET /").await.unwrap();
    let response = read_to_end(&mut stream).await;
    assert!(response.contains("HTTP/1.1 408") && response.contains("\r\ndate: "), "{response}");
}

#[tokio::test]
async fn silent_connections_are_closed() {
    let limits = EdgeLimits { header_read: Duration::from_millis(200), idle: Duration::from_millis(400), ..EdgeLimits::default() };
    let (listener, _model) = start(&limits);
    let mut fresh = TcpStream::connect(listener.address()).await.unwrap();
    assert_eq!(read_to_end(&mut fresh).await, "");
    let mut used = TcpStream::connect(listener.address()).await.unwrap();
    used.write_all(get("a", false).as_bytes()).await.unwrap();
    assert!(read_to_end(&mut used).await.starts_with("HTTP/1.1 404"));
}

#[tokio::test]
async fn a_body_that_trickles_is_408_and_stores_nothing() {
    let limits = EdgeLimits { body_idle: Duration::from_millis(300), body_grace: Duration::from_millis(600), ..EdgeLimits::default() };
    let (listener, model) = start(&limits);
    let silent = exchange(listener.address(), b"PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nx").await;
    assert!(silent.starts_with("HTTP/1.1 408") && silent.contains("too-slow"), "{silent}");
    let mut stream = TcpStream::connect(listener.address()).await.unwrap();
    stream.write_all(b"PUT /v1/kv/data/a HTTP/1.1\r\nhost: a\r\ncontent-length: 900\r\n\r\n").await.unwrap();
    let (mut reader, mut writer) = stream.into_split();
    let trickle = tokio::spawn(async move {
        while writer.write_all(b"x").await.is_ok() {
            sleep(Duration::from_millis(100)).await;
        }
    });
    let mut response = Vec::new();
    let _ = timeout(TIMEOUT, reader.read_to_end(&mut response)).await.expect("closed");
    assert!(String::from_utf8_lossy(&response).starts_with("HTTP/1.1 408"), "below the minimum rate: {response:?}");
    trickle.abort();
    assert_eq!(model.writes(), 0);
}

#[tokio::test]
async fn connections_over_the_limit_are_rejected_until_others_close() {
    let limits = EdgeLimits { connections: 2, ..EdgeLimits::default() };
    let (listener, _model) = start(&limits);
    let mut held = Vec::new();
    for _ in 0..2 {
        let mut stream = TcpStream::connect(listener.address()).await.unwrap();
        stream.write_all(get("a", false).as_bytes()).await.unwrap();
        read_until(&mut stream, "not-found").await;
        held.push(stream);
    }
    let refused = exchange(listener.address(), get("a", true).as_bytes()).await;
    assert!(refused.starts_with("HTTP/1.1 503") && refused.contains("not-ready"), "{refused}");
    held.clear();
    let deadline = Instant::now() + TIMEOUT;
    while !exchange(listener.address(), get("a", true).as_bytes()).await.starts_with("HTTP/1.1 404") {
        assert!(Instant::now() < deadline, "closed connections stop counting");
        sleep(Duration::from_millis(20)).await;
    }
}

/// The kernel gives one of the two threads more connections, and that thread hands some over.
#[tokio::test]
async fn every_connection_is_served_whichever_thread_has_accepted_it() {
    let (listener, model) = start(&EdgeLimits::default());
    let mut streams = Vec::new();
    for _ in 0..64 {
        streams.push(TcpStream::connect(listener.address()).await.unwrap());
    }
    for (n, stream) in streams.iter_mut().enumerate() {
        stream.write_all(put(&format!("k{n}"), "1").as_bytes()).await.unwrap();
        assert!(read_until(stream, "\r\n\r\n").await.starts_with("HTTP/1.1 204"));
    }
    assert_eq!(model.writes(), 64);
    assert_eq!(listener.drain(TIMEOUT).await.cut, 0);
}

#[tokio::test]
async fn a_drain_completes_every_accepted_request_and_then_ends() {
    let (listener, model) = start(&EdgeLimits::default());
    let address = listener.address();
    *model.delay.lock().unwrap() = Some(Duration::from_millis(400));
    let mut busy = Vec::new();
    for n in 0..8 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(put(&format!("k{n}"), "1").as_bytes()).await.unwrap();
        busy.push(stream);
    }
    let mut idle = TcpStream::connect(address).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    let drain = tokio::spawn(listener.drain(Duration::from_secs(5)));
    sleep(Duration::from_millis(50)).await;
    idle.write_all(put("late", "1").as_bytes()).await.unwrap();
    for stream in &mut busy {
        let response = read_to_end(stream).await;
        assert!(response.starts_with("HTTP/1.1 204") && response.contains("connection: close"), "{response}");
    }
    assert!(read_to_end(&mut idle).await.starts_with("HTTP/1.1 204"), "a request in transit on an accepted connection");
    assert_eq!(drain.await.unwrap().cut, 0);
    assert_eq!(model.writes(), 9);
    assert!(TcpStream::connect(address).await.is_err(), "nothing listens any more");
}

#[tokio::test]
async fn a_drain_that_times_out_closes_the_remaining_connections() {
    let (listener, model) = start(&EdgeLimits::default());
    *model.delay.lock().unwrap() = Some(Duration::from_secs(5));
    let mut stream = TcpStream::connect(listener.address()).await.unwrap();
    stream.write_all(put("a", "1").as_bytes()).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    assert_eq!(listener.drain(Duration::from_millis(200)).await.cut, 1);
    assert_eq!(read_to_end(&mut stream).await, "");
}

#[tokio::test]
async fn a_port_in_use_is_an_error() {
    let (listener, model) = start(&EdgeLimits::default());
    let options = ListenerOptions { address: listener.address(), threads: 2, tls: None, limits: EdgeLimits::default() };
    let second = ClientListener::start(&options, api(&model, Auth::none(), EdgeLimits::default()));
    assert!(matches!(second, Err(ListenError::InUse(address)) if address == listener.address()));
    listener.drain(TIMEOUT).await;
    assert!(ClientListener::start(&options, api(&model, Auth::none(), EdgeLimits::default())).is_ok(), "free again at once");
}

pub(crate) fn provider() {
    // Another test may have installed it already.
    isochrone_crypto::install_provider();
}

#[tokio::test]
async fn http2_with_prior_knowledge_works_on_the_same_port() {
    provider();
    let (listener, _model) = start(&EdgeLimits::default());
    let client = reqwest::Client::builder().http2_prior_knowledge().build().unwrap();
    let url = format!("http://{}/v1/kv/data/a", listener.address());
    assert_eq!(client.put(&url).body("over h2").send().await.unwrap().status(), 204);
    let got = client.get(&url).send().await.unwrap();
    assert_eq!((got.version(), got.content_length()), (reqwest::Version::HTTP_2, Some(7)));
    assert_eq!(got.text().await.unwrap(), "over h2");
    let many: Vec<_> = (0..200).map(|_| client.get(&url).send()).collect();
    for response in futures_util::future::join_all(many).await {
        assert_eq!(response.unwrap().status(), 200);
    }
    assert_eq!(listener.drain(TIMEOUT).await.cut, 0, "an HTTP/2 client gets a GOAWAY");
}

#[tokio::test]
async fn h5_streams_are_refused_while_memory_is_short_and_then_their_connection_is_closed() {
    if !has_own_process() {
        return;
    }
    let (listener, model) = start(&EdgeLimits { h2_streams: 1000, ..EdgeLimits::default() });
    *model.delay.lock().unwrap() = Some(Duration::from_hours(1));
    let (mut client, connection) = h2::client::handshake(TcpStream::connect(listener.address()).await.unwrap()).await.unwrap();
    let connection = tokio::spawn(connection);
    let mut read = || client.send_request(http::Request::get("http://x/v1/kv/data/a").body(()).unwrap(), true).unwrap().0;
    MemoryAccount::of_process().set_exhausted(true);
    let _held = Vec::from_iter((0..=512).map(|_| read()));
    for _ in 0..2 {
        assert_eq!(timeout(TIMEOUT, read()).await.unwrap().unwrap_err().reason(), Some(h2::Reason::REFUSED_STREAM));
    }

    MemoryAccount::of_process().set_critical(true);
    let _refused = read();
    drop(timeout(TIMEOUT, connection).await.expect("the connection is closed"));
}

#[tokio::test]
async fn a_batch_with_unread_results_does_not_block_its_connection() {
    provider();
    let (listener, _model) = start(&EdgeLimits::default());
    let client = reqwest::Client::builder().http2_prior_knowledge().build().unwrap();
    let url = |path: &str| format!("http://{}/v1/{path}", listener.address());
    let pair = |n: usize| {
        format!(
            "{{\"op\":\"put\",\"ns\":\"data\",\"key\":\"{n}\",\"text\":\"{}\"}}\n{{\"op\":\"get\",\"ns\":\"data\",\"key\":\"{n}\"}}\n",
            "x".repeat(1000)
        )
    };
    let lines: String = (0..5_000).map(pair).collect();
    let batch = async || client.post(url("batch")).body(lines.clone()).send().await.unwrap();
    let unread = [batch().await, batch().await];
    for _ in 0..3 {
        let put = client.put(url("kv/data/other")).body("x".repeat(1000)).send();
        assert_eq!(timeout(TIMEOUT, put).await.expect("it is not blocked").unwrap().status(), 204);
    }
    for responses in unread {
        assert_eq!(responses.text().await.unwrap().lines().count(), 10_000);
    }
}

struct Files {
    directory: tempfile::TempDir,
    ca: rcgen::CertifiedIssuer<'static, rcgen::KeyPair>,
}

impl Files {
    fn new() -> Self {
        let mut parameters = rcgen::CertificateParams::new(Vec::new()).unwrap();
        parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let ca = rcgen::CertifiedIssuer::self_signed(parameters, rcgen::KeyPair::generate().unwrap()).unwrap();
        let files = Self { directory: tempfile::tempdir().unwrap(), ca };
        files.issue("localhost");
        files
    }

    fn issue(&self, name: &str) {
        let key = rcgen::KeyPair::generate().unwrap();
        let certificate = rcgen::CertificateParams::new(vec![name.to_owned()]).unwrap().signed_by(&key, &self.ca).unwrap();
        std::fs::write(self.directory.path().join("cert.pem"), certificate.pem()).unwrap();
        std::fs::write(self.directory.path().join("key.pem"), key.serialize_pem()).unwrap();
    }

    fn load(&self) -> Arc<Tls> {
        Arc::new(Tls::load(self.directory.path().join("cert.pem"), self.directory.path().join("key.pem")).unwrap())
    }

    fn client(&self, name: &str, address: SocketAddr) -> reqwest::ClientBuilder {
        let root = reqwest::Certificate::from_pem(self.ca.pem().as_bytes()).unwrap();
        reqwest::Client::builder().tls_certs_only([root]).resolve(name, address)
    }
}

#[tokio::test]
async fn tls_offers_http2_and_http1_and_reloads_its_certificate() {
    provider();
    let files = Files::new();
    let tls = files.load();
    let model = Model::new();
    let listener = start_with(&model, &EdgeLimits::default(), Some(Arc::clone(&tls)));
    let (address, port) = (listener.address(), listener.address().port());
    let url = |name: &str| format!("https://{name}:{port}/v1/kv/data/a");
    let newest = files.client("localhost", address).build().unwrap().put(url("localhost")).body("1").send().await.unwrap();
    assert_eq!((newest.version(), newest.status().as_u16()), (reqwest::Version::HTTP_2, 204));
    let older = files.client("localhost", address).http1_only().build().unwrap().get(url("localhost")).send().await.unwrap();
    assert_eq!((older.version(), older.status().as_u16()), (reqwest::Version::HTTP_11, 200));

    files.issue("renamed");
    tls.reload().unwrap();
    let renamed = files.client("renamed", address).build().unwrap();
    assert_eq!(renamed.get(url("renamed")).send().await.unwrap().status(), 200);
    tls.follow().unwrap();
    assert!(!tls.follow().unwrap(), "nothing was written since");
    std::fs::write(files.directory.path().join("cert.pem"), "garbage").unwrap();
    assert!(tls.follow().is_err() && !tls.follow().unwrap(), "the error is reported once");
    assert!(tls.reload().is_err());
    let fresh = files.client("renamed", address).build().unwrap();
    assert_eq!(fresh.get(url("renamed")).send().await.unwrap().status(), 200, "the old certificate stays active");

    let plain = exchange(address, get("a", true).as_bytes()).await;
    assert!(!plain.contains("HTTP/1.1 200"), "a TLS port does not serve cleartext HTTP");
    drop((renamed, fresh));
    assert_eq!(listener.drain(TIMEOUT).await.cut, 0);
}

#[tokio::test]
async fn a_tls_client_that_sends_nothing_gets_no_response() {
    provider();
    let files = Files::new();
    let limits = EdgeLimits { header_read: Duration::from_millis(200), ..EdgeLimits::default() };
    let listener = start_with(&Model::new(), &limits, Some(files.load()));
    let mut roots = rustls::RootCertStore::empty();
    roots.add(files.ca.der().clone()).unwrap();
    let builder = rustls::ClientConfig::builder_with_provider(isochrone_crypto::provider())
        .with_safe_default_protocol_versions()
        .expect("TLS versions");
    let config = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
    let stream = TcpStream::connect(listener.address()).await.unwrap();
    let mut stream = tokio_rustls::TlsConnector::from(config).connect("localhost".try_into().unwrap(), stream).await.unwrap();
    let mut received = Vec::new();
    let _ = timeout(TIMEOUT, stream.read_to_end(&mut received)).await.expect("the daemon closes the connection");
    assert_eq!(String::from_utf8_lossy(&received), "");
}

#[tokio::test]
async fn every_response_has_alt_svc_while_http3_is_advertised() {
    provider();
    let files = Files::new();
    let listener = start_with(&Model::new(), &EdgeLimits::default(), Some(files.load()));
    let (address, port) = (listener.address(), listener.address().port());
    let clients =
        [files.client("localhost", address).http1_only(), files.client("localhost", address)].map(|client| client.build().unwrap());
    for (advertised, expected) in [(None, None), (Some(8443), Some("h3=\":8443\"; ma=86400")), (None, None)] {
        listener.advertise_http3(advertised);
        for (client, path) in clients.iter().flat_map(|client| [(client, "data/a"), (client, "none/a")]) {
            let response = client.get(format!("https://localhost:{port}/v1/kv/{path}")).send().await.unwrap();
            assert_eq!(response.headers().get("alt-svc").map(|value| value.to_str().unwrap()), expected, "{:?} {path}", response.version());
        }
    }
}

/// An HTTP/2 frame on stream 1.
fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1], payload].concat()
}

#[tokio::test]
async fn over_http2_a_target_with_a_hash_is_refused_and_its_upload_is_not_reset() {
    let (listener, model) = start(&EdgeLimits::default());
    let mut stream = TcpStream::connect(listener.address()).await.unwrap();
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await.unwrap();
    stream.write_all(&frame(1, 4, b"\x02\x03PUT\x86\x01\x01x\x04\x0e/v1/kv/data/a#")).await.unwrap();
    let mut heard = read_until(&mut stream, "%23").await;
    stream.write_all(&[&frame(0, 1, b"value")[..], b"\0\0\x08\x06\0\0\0\0\0pingpong"].concat()).await.unwrap();
    heard += &read_until(&mut stream, "pingpong").await;
    assert!(heard.contains("\"status\":400") && !heard.contains("\0\0\x04\x03\0\0\0\0\x01"), "{heard:?}");
    assert_eq!(model.writes(), 0);
}

#[tokio::test]
async fn a_target_with_a_hash_is_refused_behind_a_pipelined_upload_too() {
    let (listener, model) = start(&EdgeLimits::default());
    let chunked = "PUT /v1/kv/data/a HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n1\r\n#\r\n0\r\n\r\n";
    let response = exchange(listener.address(), [chunked, &put("a#1", "other")].concat().as_bytes()).await;
    assert!(response.starts_with("HTTP/1.1 204") && response.contains("HTTP/1.1 400"), "{response}");
    assert_eq!(model.writes(), 1);
}

#[tokio::test]
async fn a_certificate_is_reloaded_when_only_its_permissions_change() {
    let files = Files::new();
    let tls = files.load();
    assert!(!tls.follow().unwrap());
    let noticed = async {
        // The file system's clock may not have advanced yet.
        while !tls.follow().unwrap() {
            sleep(Duration::from_millis(5)).await;
            std::fs::set_permissions(files.directory.path().join("key.pem"), std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        }
    };
    timeout(TIMEOUT, noticed).await.unwrap();
}
