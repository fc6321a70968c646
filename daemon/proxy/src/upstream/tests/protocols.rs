//! HTTP/1.1 beyond a simple request and response.

use std::assert_matches;
use std::time::Duration;

use http::{Version, header};
use http_body_util::StreamBody;
use hyper::body::Frame;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use isochrone_test_origin::read_request;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::*;
use crate::upstream::UpstreamError;

const HOST: &str = "10.0.0.1:80";
const URL: &str = "http://10.0.0.1";

/// A body that streams the chunks which the test sends.
fn streamed(mut pieces: mpsc::Receiver<Frame<Bytes>>) -> RequestBody {
    StreamBody::new(futures_util::stream::poll_fn(move |cx| pieces.poll_recv(cx).map(|piece| piece.map(Ok)))).boxed_unsync()
}

#[tokio::test(start_paused = true)]
async fn interim_responses_are_forwarded_in_order_before_the_final_one() {
    let net = MemoryNet::default();
    let hints = "HTTP/1.1 103 Early Hints\r\nLink: </a.css>\r\n\r\nHTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nLink: </b.css>\r\n\r\n";
    serve(&net, HOST, move |_| Reply::exact(format!("{hints}HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi")));
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let received = Arc::new(InterimLog::default());
    let sending = Sending { client: CLIENT, interim: Arc::clone(&received) as Arc<dyn Interim> };
    let response = pool.send(get("/"), sending).await.unwrap().response;
    let received = received.0.lock().unwrap().clone();
    assert_eq!(received.iter().map(|(status, _)| status.as_u16()).collect::<Vec<_>>(), [103, 102, 103]);
    assert_eq!(received[2].1[header::LINK], "</b.css>");
    assert_eq!(text(response.into_body()).await, "hi");
}

#[tokio::test(start_paused = true)]
async fn the_body_of_a_request_that_expects_continue_waits_for_it() {
    let net = MemoryNet::default();
    let mut connections = net.listen(HOST.parse().unwrap());
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let origin = tokio::spawn(async move {
        let mut io = connections.recv().await.unwrap();
        let mut head = vec![0; 4096];
        let length = io.read(&mut head).await.unwrap();
        assert!(head[..length].ends_with(b"\r\n\r\n"), "the head comes alone");
        sleep(Duration::from_millis(300)).await;
        io.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await.unwrap();
        let length = io.read(&mut head).await.unwrap();
        io.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
        String::from_utf8(head[..length].to_vec()).unwrap()
    });
    let mut request = post("/", "body");
    request.headers_mut().insert(header::EXPECT, "100-continue".parse().unwrap());
    let began = Instant::now();
    assert_eq!(fetch_text(&pool, request).await.0, 204);
    assert_eq!((origin.await.unwrap().as_str(), began.elapsed().as_millis()), ("body", 300));
}

#[tokio::test(start_paused = true)]
async fn an_upgrade_gives_the_connections_bytes_and_counts_for_as_long_as_they_live() {
    let net = MemoryNet::default();
    let mut connections = net.listen(HOST.parse().unwrap());
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    tokio::spawn(async move {
        let mut io = BufReader::new(connections.recv().await.unwrap());
        let request = read_request(&mut io).await.unwrap().raw;
        assert!(request.contains("connection: upgrade\r\n") && request.contains("upgrade: websocket\r\n"), "{request}");
        io.write_all(b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\nfirst").await.unwrap();
        let (mut read, mut write) = tokio::io::split(io);
        tokio::io::copy(&mut read, &mut write).await.unwrap();
    });
    let mut request = get("/chat");
    request.headers_mut().insert(header::UPGRADE, "websocket".parse().unwrap());
    let mut response = send(&pool, request).await.unwrap().response;
    assert_eq!(response.status(), 101);
    let end = response.extensions_mut().remove::<OnUpgrade>().unwrap().await.unwrap();
    let mut end = TokioIo::new(end);
    sleep(Duration::from_secs(600)).await;
    end.write_all(b" and back").await.unwrap();
    let mut received = [0; 14];
    end.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"first and back");
    assert_eq!(pool.health()[0].in_flight, 1);
    drop(end);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(pool.health()[0].in_flight, 0);
}

#[tokio::test(start_paused = true)]
async fn trailers_pass_both_ways() {
    let net = MemoryNet::default();
    let reply = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTrailer: x-sum\r\n\r\n2\r\nhi\r\n0\r\nX-Sum: 7\r\n\r\n";
    let seen = serve(&net, HOST, move |_| Reply::exact(reply));
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let (sender, receiver) = mpsc::channel(4);
    let mut request = get("/").map(|_| streamed(receiver));
    *request.method_mut() = http::Method::POST;
    request.headers_mut().insert(header::TRAILER, "x-check".parse().unwrap());
    sender.send(Frame::data("abc".into())).await.unwrap();
    sender.send(Frame::trailers(HeaderMap::from_iter([("x-check".parse().unwrap(), "9".parse().unwrap())]))).await.unwrap();
    drop(sender);
    let collected = send(&pool, request).await.unwrap().response.into_body().collect().await.unwrap();
    assert_eq!(collected.trailers().unwrap()["x-sum"], "7");
    assert!(seen.requests()[0].raw.ends_with("3\r\nabc\r\n0\r\nx-check: 9\r\n\r\n"), "{:?}", seen.requests());
}

#[tokio::test(start_paused = true)]
async fn an_upload_does_not_time_out_while_it_makes_progress() {
    let net = MemoryNet::default();
    let seen = serve(&net, HOST, |_| ok("got it"));
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let (sender, receiver) = mpsc::channel(1);
    let request = post("/", "").map(|_| streamed(receiver));
    tokio::spawn(async move {
        for _ in 0..20 {
            sleep(Duration::from_secs(50)).await;
            sender.send(Frame::data("x".into())).await.unwrap();
        }
    });
    assert_eq!(fetch_text(&pool, request).await, (200, "got it".to_owned()));
    assert_eq!(seen.total(), 1);
}

#[tokio::test(start_paused = true)]
async fn headers_may_be_large_and_invalid_responses_fail_immediately() {
    let net = MemoryNet::default();
    let large = "x".repeat(70 * 1024);
    serve(&net, HOST, move |request| {
        let header = if request.raw.starts_with("GET /large") { large.clone() } else { large.repeat(2) };
        Reply::exact(format!("HTTP/1.1 200 OK\r\nX-Large: {header}\r\nContent-Length: 2\r\n\r\nhi"))
    });
    serve(&net, "10.0.0.2:80", |_| Reply::exact("SSH-2.0-OpenSSH_9.9\r\n"));
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let mut request = get("/large");
    request.headers_mut().insert(header::COOKIE, "c".repeat(40 * 1024).parse().unwrap());
    let response = send(&pool, request).await.unwrap().response;
    assert_eq!(response.headers()["x-large"].len(), 70 * 1024);
    let began = Instant::now();
    let endless = send(&pool, get("/endless")).await.unwrap_err();
    assert_matches!(endless.error, UpstreamError::Garbage(_), "{endless:?}");
    let other = upstreams(&net).pool(&origin_of(&["http://10.0.0.2"]));
    assert_matches!(send(&other, get("/")).await.unwrap_err().error, UpstreamError::Garbage(_));
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_response_with_the_wrong_length_corrupts_no_other_response() {
    let net = MemoryNet::default();
    let seen = serve(&net, HOST, |request| {
        let length = if request.raw.starts_with("GET /long") { 2 } else { 9 };
        let bytes = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\nno.{}.", request.earlier_requests);
        if length == 2 { Reply::exact(bytes) } else { Reply::raw(bytes) }
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    for _ in 0..3 {
        assert_eq!(fetch_text(&pool, get("/long")).await.1, "no", "each over a new connection");
    }
    assert_eq!(seen.total(), 3);
    let short = send(&pool, get("/short")).await.unwrap().response;
    assert!(short.into_body().collect().await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_upstreams_own_path_comes_before_the_requests() {
    let net = MemoryNet::default();
    let seen = serve(&net, HOST, |_| ok(""));
    let pool = upstreams(&net).pool(&origin_of(&["http://10.0.0.1/shop/"]));
    let mut absolute = get("https://shop.example/a?b");
    *absolute.version_mut() = Version::HTTP_3;
    absolute.headers_mut().remove(header::HOST);
    fetch_text(&pool, absolute).await;
    assert_eq!(seen.requests()[0].raw, "GET /shop/a?b HTTP/1.1\r\nhost: 10.0.0.1\r\n\r\n");
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_request_closes_the_connection_and_a_fully_read_response_keeps_it() {
    let net = MemoryNet::default();
    let origin =
        serve(&net, HOST, |request| ok(&"x".repeat(if request.target == "/large" { 1 << 20 } else { 10 })).after(Duration::from_secs(1)));
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let open = async || {
        sleep(Duration::from_secs(5)).await;
        origin.open_connections()
    };
    let cancelled = tokio::time::timeout(Duration::from_millis(500), send(&pool, get("/"))).await;
    assert!(cancelled.is_err() && open().await == 0, "before the response");
    let mut body = send(&pool, get("/large")).await.unwrap().response.into_body();
    body.frame().await.unwrap().unwrap();
    drop(body);
    assert_eq!(open().await, 0, "during the response");
    fetch_text(&pool, get("/")).await;
    fetch_text(&pool, get("/")).await;
    assert_eq!((open().await, pool.health()[0].in_flight), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn the_proxy_protocol_names_each_client_on_connections_of_its_own() {
    let net = MemoryNet::default();
    let seen = serve(&net, HOST, |_| ok(""));
    let mut spec = origin_of(&[URL]);
    spec.transfer.send_proxy = 1;
    let pool = upstreams(&net).pool(&spec);
    for last in [7, 8, 7, 8, 7] {
        let sending = Sending { client: IpAddr::from([203, 0, 113, last]), ..sending() };
        pool.send(get("/"), sending).await.unwrap();
    }
    let seen = seen.requests();
    let headers: Vec<_> =
        seen.iter().filter_map(|request| request.raw.strip_prefix("PROXY ")).map(|rest| rest.lines().next().unwrap()).collect();
    assert_eq!(headers, ["TCP4 203.0.113.7 10.0.0.1 0 80", "TCP4 203.0.113.8 10.0.0.1 0 80"]);
    assert_eq!(seen.len(), 5);
}
