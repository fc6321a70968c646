//! Upstreams that speak HTTP/2.

use std::assert_matches;
use std::future::Future;
use std::time::Duration;

use bytes::BytesMut;
use h2::ext::Protocol;
use h2::server::{self, SendResponse};
use h2::{Reason, RecvStream};
use http::{HeaderValue, Method, Response, Version, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{Instant, sleep};

use super::*;
use crate::upstream::http2::LARGE_WINDOWS;
use crate::upstream::{BorrowedRequest, UpstreamError};

const URL: &str = "h2c://10.0.0.1:50051";

/// What an HTTP/2 origin received, one line per event.
#[derive(Clone, Default)]
struct RequestLog(Arc<Mutex<Vec<String>>>);

impl RequestLog {
    fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    fn all(&self) -> Vec<String> {
        self.0.lock().unwrap().clone()
    }

    fn push(&self, line: String) {
        self.0.lock().unwrap().push(line);
    }
}

/// An origin that handles each request with `act`. It records each request, and `open` for each connection.
fn serve<F: Future<Output = ()> + Send + 'static>(
    net: &MemoryNet,
    act: impl Fn(http::Request<RecvStream>, SendResponse<Bytes>) -> F + Copy + Send + 'static,
) -> RequestLog {
    let mut connections = net.listen("10.0.0.1:50051".parse().unwrap());
    let seen = RequestLog::default();
    let log = seen.clone();
    tokio::spawn(async move {
        while let Some(io) = connections.recv().await {
            log.push("open".to_owned());
            tokio::spawn(serve_connection(io, log.clone(), act));
        }
    });
    seen
}

async fn serve_connection<F: Future<Output = ()> + Send + 'static>(
    io: DuplexStream,
    seen: RequestLog,
    act: impl Fn(http::Request<RecvStream>, SendResponse<Bytes>) -> F + Copy + Send + 'static,
) {
    let mut connection = server::Builder::new().enable_connect_protocol().handshake(io).await.unwrap();
    while let Some(Ok((request, respond))) = connection.accept().await {
        seen.push(format!("{} {} {:?}", request.method(), request.uri(), request.headers()));
        tokio::spawn(async move { act(request, respond).await });
    }
}

fn respond_with(mut respond: SendResponse<Bytes>, body: &'static str) {
    let mut stream = respond.send_response(Response::new(()), false).unwrap();
    stream.send_data(body.into(), true).unwrap();
}

async fn read(mut stream: RecvStream) -> (BytesMut, Option<HeaderMap>) {
    let mut read = BytesMut::new();
    while let Some(data) = stream.data().await {
        let data = data.unwrap();
        stream.flow_control().release_capacity(data.len()).unwrap();
        read.extend_from_slice(&data);
    }
    (read, stream.trailers().await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn requests_share_one_connection() {
    let net = MemoryNet::default();
    let seen = serve(&net, async |_, respond| {
        sleep(Duration::from_secs(1)).await;
        respond_with(respond, "hi");
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let began = Instant::now();
    for path in ["/same", "/same", "/same", "/other"] {
        assert_eq!(fetch_text(&pool, get(path)).await, (200, "hi".to_owned()));
    }
    let replies = futures_util::future::join_all((0..LARGE_WINDOWS).map(|_| fetch_text(&pool, get("/")))).await;
    assert!(replies.iter().all(|reply| reply.0 == 200));
    assert_eq!((began.elapsed().as_secs(), seen.all().iter().filter(|line| *line == "open").count()), (5, 1));
    assert_eq!(seen.all()[1], r#"GET http://shop.example/same {"te": "trailers"}"#);
}

#[tokio::test(start_paused = true)]
async fn a_borrowed_request_is_sent_with_the_overriding_accept_encoding() {
    let net = MemoryNet::default();
    let seen = serve(&net, async |_, respond| respond_with(respond, "hi"));
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let (mut head, _) = get("/").into_parts();
    head.headers.insert(header::ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    for accept_encoding in [Some(&HeaderValue::from_static("br")), None] {
        pool.send_borrowed(BorrowedRequest { head: &head, accept_encoding }, sending()).await.unwrap();
    }
    let headers = [r#""accept-encoding": "br", "te": "trailers""#, r#""te": "trailers""#];
    assert_eq!(seen.all()[1..], headers.map(|headers| format!("GET http://shop.example/ {{{headers}}}")));
}

#[tokio::test(start_paused = true)]
async fn a_grpc_call_has_trailers_in_both_directions() {
    let net = MemoryNet::default();
    serve(&net, async |request, mut respond| {
        let (body, trailers) = read(request.into_body()).await;
        let mut stream = respond.send_response(Response::new(()), false).unwrap();
        stream.send_data(body.freeze(), false).unwrap();
        stream.send_trailers(trailers.unwrap()).unwrap();
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let sent = HeaderMap::from_iter([(http::HeaderName::from_static("grpc-status"), http::HeaderValue::from_static("0"))]);
    let frames = [Ok(hyper::body::Frame::data(Bytes::from(vec![7; 300_000]))), Ok(hyper::body::Frame::trailers(sent.clone()))];
    let mut request = get("/Greeter/Hello").map(|_| http_body_util::StreamBody::new(futures_util::stream::iter(frames)).boxed_unsync());
    *request.method_mut() = Method::POST;
    let collected = send(&pool, request).await.unwrap().response.into_body().collect().await.unwrap();
    assert_eq!(collected.trailers(), Some(&sent));
    assert_eq!(collected.to_bytes().len(), 300_000);
}

#[tokio::test(start_paused = true)]
async fn interim_responses_come_over_http2_too() {
    let net = MemoryNet::default();
    serve(&net, async |_, mut respond| {
        let hint = Response::builder().status(103).header(header::LINK, "</a.css>").body(()).unwrap();
        respond.send_informational(hint).unwrap();
        sleep(Duration::from_secs(1)).await;
        respond_with(respond, "");
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let received = Arc::new(InterimLog::default());
    pool.send(get("/"), Sending { client: CLIENT, interim: Arc::clone(&received) as Arc<dyn Interim> }).await.unwrap();
    assert_eq!(received.0.lock().unwrap()[0].0, 103);
}

#[tokio::test(start_paused = true)]
async fn a_post_is_retried_only_if_the_upstream_refused_the_stream() {
    let net = MemoryNet::default();
    let seen = serve(&net, async |request, mut respond| match request.uri().path() {
        "/refused" if request.version() == Version::HTTP_2 => respond.send_reset(Reason::REFUSED_STREAM),
        _ => respond.send_reset(Reason::INTERNAL_ERROR),
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let count = |path: &str| seen.all().iter().filter(|line| line.contains(path)).count();
    assert_matches!(send(&pool, post("/refused", "x")).await.unwrap_err().error, UpstreamError::Unreachable(_));
    assert_matches!(send(&pool, post("/failed", "x")).await.unwrap_err().error, UpstreamError::Broken(_));
    assert_eq!((count("/refused"), count("/failed")), (3, 1));
}

#[tokio::test(start_paused = true)]
async fn a_request_is_not_retried_after_an_invalid_response() {
    let net = MemoryNet::default();
    let mut connections = net.listen("10.0.0.1:50051".parse().unwrap());
    let opened = RequestLog::default();
    let seen = opened.clone();
    tokio::spawn(async move {
        while let Some(mut io) = connections.recv().await {
            opened.push(String::new());
            let mut head = [0; 1024];
            // Empty settings, then a frame on a stream that was never opened, once the request is there.
            io.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
            let mut length = 0;
            while !head[..length].windows(4).any(|window| window == b"\x00\x01\x05\x00") && length < 100 {
                length += io.read(&mut head[length..]).await.unwrap();
            }
            io.write_all(&[0, 0, 1, 0, 0, 0, 0, 0, 2, 9]).await.unwrap();
            sleep(Duration::from_secs(1)).await;
        }
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    for request in [post("/", "x"), get("/")] {
        let before = seen.count();
        let failure = send(&pool, request).await.unwrap_err();
        assert_matches!(failure.error, UpstreamError::Garbage(_), "{failure:?}");
        assert_eq!(seen.count(), before + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_websocket_reaches_an_http2_only_upstream() {
    let net = MemoryNet::default();
    let seen = serve(&net, async |mut request, mut respond| {
        assert_eq!(request.extensions().get::<Protocol>().map(Protocol::as_str), Some("websocket"));
        let mut stream = respond.send_response(Response::new(()), false).unwrap();
        while let Some(Ok(data)) = request.body_mut().data().await {
            stream.send_data(data, false).unwrap();
        }
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let mut request = get("/chat");
    request.headers_mut().insert(header::UPGRADE, "websocket".parse().unwrap());
    request.headers_mut().insert(header::SEC_WEBSOCKET_KEY, "dGhlIHNhbXBsZSBub25jZQ==".parse().unwrap());
    let mut response = send(&pool, request).await.unwrap().response;
    assert_eq!(response.status(), 101);
    assert_eq!(response.headers()[header::SEC_WEBSOCKET_ACCEPT], "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=", "the example of RFC 6455");
    let mut end = TokioIo::new(response.extensions_mut().remove::<OnUpgrade>().unwrap().await.unwrap());
    end.write_all(b"ping").await.unwrap();
    let mut received = [0; 4];
    end.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"ping");
    assert!(seen.all()[1].starts_with("CONNECT http://shop.example/chat"), "{:?}", seen.all());
    assert_eq!(pool.health()[0].in_flight, 1);
}

fn connections(seen: &RequestLog) -> usize {
    seen.all().iter().filter(|line| *line == "open").count()
}

#[tokio::test(start_paused = true)]
async fn paused_downloads_block_no_other_response_and_hold_a_bounded_amount() {
    static FILM: [u8; 2 << 20] = [0; 2 << 20];
    let net = MemoryNet::default();
    serve(&net, async |request, mut respond| {
        let body = if request.uri().path() == "/film" { &FILM[..] } else { b"hi" };
        respond.send_response(Response::new(()), false).unwrap().send_data(Bytes::from_static(body), true).unwrap();
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let mut paused = Vec::new();
    for count in 1..=LARGE_WINDOWS + 4 {
        paused.push(send(&pool, get("/film")).await.unwrap().response.into_body());
        sleep(Duration::from_millis(1)).await;
        assert_eq!(fetch_text(&pool, get("/page")).await.1, "hi", "beside {count} paused downloads");
    }
    // Without yielding, only what has already arrived can be read.
    let buffered = |body: &mut ResponseBody| {
        std::iter::from_fn(|| futures_util::FutureExt::now_or_never(body.frame()))
            .map(|frame| frame.unwrap().unwrap().into_data().unwrap().len())
            .sum::<usize>()
    };
    assert_eq!((buffered(&mut paused[0]), buffered(&mut paused[LARGE_WINDOWS])), (1 << 20, 128 << 10));
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_the_origin_does_not_read_blocks_no_other_upload() {
    let net = MemoryNet::default();
    serve(&net, async |request, respond| {
        if request.uri().path() == "/paused" {
            std::future::pending::<()>().await;
        }
        read(request.into_body()).await;
        respond_with(respond, "read");
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let others = async {
        sleep(Duration::from_secs(1)).await;
        for bytes in [10, 200_000] {
            assert_eq!(fetch_text(&pool, post("/", vec![0; bytes])).await.1, "read");
        }
    };
    tokio::select! {
        biased;
        _ = send(&pool, post("/paused", vec![0; 200_000])) => panic!("the others waited for its timeout"),
        () = others => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_retired_when_a_request_times_out_or_is_abandoned_on_an_unresponsive_connection() {
    let net = MemoryNet::default();
    let seen = serve(&net, async |request, respond| {
        if request.uri().path() == "/lost" {
            std::future::pending::<()>().await;
        }
        respond_with(respond, "hi");
    });
    let mut spec = origin_of(&[URL]);
    spec.transfer.first_byte_timeout = Duration::from_secs(10);
    let pool = upstreams(&net).pool(&spec);
    fetch_text(&pool, get("/")).await;
    for (client_waits_seconds, expected) in [(1, 1), (5, 2), (20, 3)] {
        sleep(Duration::from_millis(1)).await;
        let _ = tokio::time::timeout(Duration::from_secs(client_waits_seconds), send(&pool, get("/lost"))).await;
        fetch_text(&pool, get("/")).await;
        assert_eq!(connections(&seen), expected, "after {client_waits_seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn framing_headers_are_cleaned_as_for_http1() {
    let net = MemoryNet::default();
    serve(&net, async |request, mut respond| {
        let response = Response::builder().header("content-length", 2).header("content-length", 2);
        if request.uri().path() == "/none" {
            respond.send_response(response.status(204).body(()).unwrap(), true).unwrap();
        } else {
            respond.send_response(response.body(()).unwrap(), false).unwrap().send_data("hi".into(), true).unwrap();
        }
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    for (path, lengths) in [("/", 1), ("/none", 0)] {
        let response = send(&pool, get(path)).await.unwrap().response;
        assert_eq!(response.headers().get_all(header::CONTENT_LENGTH).iter().count(), lengths);
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_and_ntlm_requests_do_not_affect_the_shared_connection() {
    let net = MemoryNet::default();
    let seen = serve(&net, async |mut request, respond| {
        while let Some(data) = request.body_mut().data().await {
            let Ok(_) = data else { return };
        }
        respond_with(respond, "hi");
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    for count in 1..=2 {
        let mut request = get("/");
        request.headers_mut().insert(header::AUTHORIZATION, HeaderValue::from_static("NTLM abc"));
        fetch_text(&pool, request).await;
        assert_eq!(connections(&seen), count);
    }
    fetch_text(&pool, get("/")).await;
    assert_eq!(connections(&seen), 3);
    for result in futures_util::future::join_all((0..5).map(|_| send(&pool, super::uploads::stalled_upload()))).await {
        assert_matches!(result.unwrap_err().error, UpstreamError::Broken(_));
    }
    assert!(pool.health()[0].is_up);
}
