//! Request bodies over HTTP/1.1: early responses, full duplex, and clients that fail.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use http::header::EXPECT;
use http_body_util::StreamBody;
use hyper::body::Frame;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::*;
use crate::body::BodyError;
use crate::upstream::UpstreamError;

const UPLOAD_BYTES: usize = 1 << 20;

/// An origin that reads the request headers, sends `response`, and then runs `rest`.
fn early_origin<T: Send + 'static>(response: &'static str, rest: fn(DuplexStream) -> BoxFuture<'static, T>) -> (Arc<Pool>, JoinHandle<T>) {
    let net = MemoryNet::default();
    let mut connections = net.listen("10.0.0.1:80".parse().unwrap());
    let origin = tokio::spawn(async move {
        let (mut io, mut head) = (connections.recv().await.unwrap(), Vec::new());
        while !head.ends_with(b"\r\n\r\n") {
            head.push(io.read_u8().await.unwrap());
        }
        io.write_all(response.as_bytes()).await.unwrap();
        rest(io).await
    });
    (upstreams(&net).pool(&origin_of(&["http://10.0.0.1"])), origin)
}

fn count_rest(mut io: DuplexStream) -> BoxFuture<'static, usize> {
    Box::pin(async move { io.read_to_end(&mut Vec::new()).await.unwrap() })
}

#[tokio::test(start_paused = true)]
async fn a_refusal_arrives_although_the_origin_closes_during_the_upload() {
    let (pool, _origin) = early_origin("HTTP/1.1 413 Too Large\r\nContent-Length: 2\r\n\r\nno", |_| Box::pin(async {}));
    assert_eq!(fetch_text(&pool, post("/", vec![0; UPLOAD_BYTES])).await, (413, "no".to_owned()));
}

#[tokio::test(start_paused = true)]
async fn an_accepted_upload_goes_on_whether_or_not_the_response_is_read() {
    for response in ["HTTP/1.1 202 Accepted\r\nContent-Length: 0\r\n\r\n", "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"] {
        let (pool, origin) =
            early_origin(response, |mut io| Box::pin(async move { io.read_exact(&mut vec![0; UPLOAD_BYTES]).await.unwrap() }));
        let _unread = send(&pool, post("/", vec![0; UPLOAD_BYTES])).await.unwrap();
        assert_eq!(tokio::time::timeout(Duration::from_secs(1), origin).await.unwrap().unwrap(), UPLOAD_BYTES);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_expectation_sends_no_body_and_closes_the_connection() {
    let (pool, origin) = early_origin("HTTP/1.1 412 No\r\nContent-Length: 0\r\n\r\n", count_rest);
    let mut request = post("/", "body");
    request.headers_mut().insert(EXPECT, "100-continue".parse().unwrap());
    assert_eq!(fetch_text(&pool, request).await.0, 412);
    assert_eq!(tokio::time::timeout(Duration::from_secs(5), origin).await.unwrap().unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn an_origin_that_stops_reading_times_out() {
    let (pool, _origin) = early_origin("", |io| Box::pin(async move { io }));
    assert_eq!(send(&pool, post("/", vec![0; UPLOAD_BYTES])).await.unwrap_err().error, UpstreamError::Late);
}

/// A body that stalls for longer than `first_byte_timeout`, and then fails.
pub(super) fn stalled_upload() -> Request<RequestBody> {
    let failure = stream::once(async {
        sleep(Duration::from_secs(90)).await;
        Err(BodyError::Silent)
    });
    post("/", "").map(|_| StreamBody::new(stream::iter([Ok(Frame::data(Bytes::from("x")))]).chain(failure)).boxed_unsync())
}

#[tokio::test(start_paused = true)]
async fn stalled_uploads_end_with_the_clients_error_and_leave_the_upstream_healthy() {
    let net = MemoryNet::default();
    serve(&net, "10.0.0.1:80", |_| ok(""));
    let pool = upstreams(&net).pool(&origin_of(&["http://10.0.0.1"]));
    let began = Instant::now();
    for result in futures_util::future::join_all((0..5).map(|_| send(&pool, stalled_upload()))).await {
        assert_eq!(result.unwrap_err().error, UpstreamError::Broken(BodyError::Silent.to_string()));
    }
    assert_eq!((began.elapsed().as_secs(), pool.health()[0].is_up), (90, true));
}

#[tokio::test(start_paused = true)]
async fn an_origin_that_gives_up_on_a_stalled_upload_stays_healthy() {
    let net = MemoryNet::default();
    let mut connections = net.listen("10.0.0.1:80".parse().unwrap());
    tokio::spawn(async move {
        while let Some(_closed_afterwards) = connections.recv().await {
            sleep(Duration::from_millis(100)).await;
        }
    });
    let pool = upstreams(&net).pool(&origin_of(&["http://10.0.0.1"]));
    for _ in 0..5 {
        send(&pool, stalled_upload()).await.unwrap_err();
    }
    assert!(pool.health()[0].is_up);
}

#[tokio::test(start_paused = true)]
async fn a_response_may_pause_while_its_upload_goes_on() {
    let (pool, _origin) = early_origin("HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n", count_rest);
    let pieces = stream::iter(0..10).then(async |_| {
        sleep(Duration::from_secs(50)).await;
        Ok::<_, BodyError>(Frame::data(bytes::Bytes::from_static(b"x")))
    });
    let began = Instant::now();
    let fetched = send(&pool, post("/", "").map(|_| StreamBody::new(pieces.chain(stream::pending())).boxed_unsync())).await.unwrap();
    assert_eq!(fetched.response.into_body().collect().await.unwrap_err(), BodyError::Silent);
    assert_eq!(began.elapsed().as_secs(), 500 + 60);
}
