//! Timeouts and limits on connections and queues. Each error names the limit that was reached.

use std::assert_matches;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::*;
use crate::body::BodyError;
use crate::upstream::UpstreamError;

const HOST: &str = "10.0.0.1:80";
const URL: &str = "http://10.0.0.1";

#[tokio::test(start_paused = true)]
async fn an_origin_that_never_responds_times_out() {
    let net = MemoryNet::default();
    let seen = serve(&net, HOST, |_| Reply::default().hang());
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let began = Instant::now();
    assert_eq!(send(&pool, get("/")).await.unwrap_err().error, UpstreamError::Late);
    assert_eq!((began.elapsed(), seen.total()), (Duration::from_secs(60), 1));
}

#[tokio::test(start_paused = true)]
async fn a_stalled_response_times_out_unless_it_is_an_event_stream() {
    let net = MemoryNet::default();
    serve(&net, HOST, |request| {
        let kind = if request.target == "/events" { "text/event-stream; charset=utf-8" } else { "text/plain" };
        let reply = Reply::status("200 OK").header("Content-Type", kind);
        [59, 59, 300].into_iter().fold(reply, |reply, pause| reply.pause(Duration::from_secs(pause)).then("x")).close()
    });
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    assert_eq!(fetch_text(&pool, get("/events")).await.1, "xxx");
    let mut body = send(&pool, get("/")).await.unwrap().response.into_body();
    let mut pieces = 0;
    let error = loop {
        match body.frame().await.unwrap() {
            Ok(_) => pieces += 1,
            Err(error) => break error,
        }
    };
    assert_eq!((pieces, error), (2, BodyError::Silent));
}

#[tokio::test(start_paused = true)]
async fn two_thousand_slow_requests_at_a_time_pass() {
    let net = MemoryNet::default();
    serve(&net, HOST, |_| Reply::status("204 No Content").after(Duration::from_secs(5)));
    let pool = upstreams(&net).pool(&origin_of(&[URL]));
    let began = Instant::now();
    let requests = (0..2000).map(|_| send(&pool, get("/")));
    assert!(futures_util::future::join_all(requests).await.iter().all(Result::is_ok));
    assert_eq!(began.elapsed().as_secs(), 5);
}

#[tokio::test(start_paused = true)]
async fn connections_are_bounded_where_the_settings_say_so() {
    let net = MemoryNet::default();
    let origin = serve(&net, HOST, |_| Reply::status("204 No Content").after(Duration::from_secs(1)));
    let mut spec = origin_of(&[URL]);
    (spec.transfer.max_connections, spec.transfer.max_pending) = (3, 6);
    let pool = upstreams(&net).pool(&spec);
    let began = Instant::now();
    let replies = futures_util::future::join_all((0..12).map(|_| send(&pool, get("/")))).await;
    let refused: Vec<_> = replies.iter().filter_map(|reply| reply.as_ref().err()).collect();
    assert_eq!((refused.len(), began.elapsed().as_secs(), origin.peak_connections()), (3, 3, 3));
    assert_matches!(&refused[0].error, UpstreamError::Full(text) if text.contains("max_pending = 6"), "{refused:?}");
    assert!(pool.health()[0].is_up, "a bound of ours is no fault of the upstream");

    sleep(Duration::from_secs(3)).await;
    assert!(send(&pool, post("/", "x")).await.is_ok(), "an idle connection is closed for the new one that a POST needs");
}

#[tokio::test(start_paused = true)]
async fn a_timeout_waiting_for_a_connection_names_the_setting() {
    let net = MemoryNet::default();
    serve(&net, HOST, |_| Reply::exact("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhalf"));
    let mut spec = origin_of(&[URL]);
    spec.transfer.max_connections = 1;
    let pool = upstreams(&net).pool(&spec);
    let unread = send(&pool, get("/")).await.unwrap();
    let began = Instant::now();
    let failure = send(&pool, get("/")).await.unwrap_err();
    assert_matches!(&failure.error, UpstreamError::Full(text) if text.contains("max_connections = 1"), "{failure:?}");
    assert_eq!(began.elapsed().as_secs(), 60);

    let (_, second) = tokio::join!(
        async {
            sleep(Duration::from_secs(10)).await;
            drop(unread);
        },
        send(&pool, get("/"))
    );
    assert!(second.is_ok(), "a cancelled request frees its connection");
    assert_eq!(began.elapsed().as_secs(), 70);
}
