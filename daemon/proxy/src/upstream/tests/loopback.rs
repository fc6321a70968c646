//! Tests over real sockets, with an origin that closes idle connections at random.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::origin::{Asked, read_request};
use super::*;
use crate::upstream::{SystemNet, UpstreamError};

/// An origin that closes a connection after it was idle for up to 20 ms.
async fn impatient() -> (SocketAddr, Asked) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let (address, asked) = (listener.local_addr().unwrap(), Asked::default());
    let seen = asked.clone();
    tokio::spawn(async move {
        for number in 0.. {
            let Ok((mut io, _)) = listener.accept().await else { return };
            let asked = asked.clone();
            tokio::spawn(async move {
                let mut rng = SmallRng::seed_from_u64(number);
                let mut patience = Duration::from_secs(60);
                loop {
                    let Ok(Some(request)) = timeout(patience, read_request(&mut io)).await else { return };
                    asked.push(request);
                    if io.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi").await.is_err() {
                        return;
                    }
                    patience = Duration::from_micros(rng.random_range(0..20_000));
                }
            });
        }
    });
    (address, seen)
}

/// Sends GETs and POSTs from 16 concurrent clients, with pauses of up to 20 ms.
async fn visit(pool: &Pool, requests: u64) -> Vec<(String, Result<u16, UpstreamError>)> {
    let hands = (0..16_u64).map(|hand| async move {
        let mut rng = SmallRng::seed_from_u64(1000 + hand);
        let mut answers = Vec::new();
        for number in 0..requests / 16 {
            let path = format!("/{hand}-{number}-");
            let is_post = number % 2 == 1;
            let request = if is_post { post(&path, "x") } else { get(&path) };
            let answer = match send(pool, request).await {
                Ok(fetched) => {
                    fetched.response.into_body().collect().await.map(|_| 200).map_err(|error| UpstreamError::Broken(error.to_string()))
                }
                Err(failure) => Err(failure.error),
            };
            answers.push((if is_post { "POST " } else { "GET " }.to_owned() + &path, answer));
            if rng.random_bool(0.3) {
                tokio::time::sleep(Duration::from_micros(rng.random_range(0..20_000))).await;
            }
        }
        answers
    });
    futures_util::future::join_all(hands).await.concat()
}

#[tokio::test]
async fn idle_connections_that_close_at_random_fail_no_get_and_retry_no_post() {
    let (address, asked) = impatient().await;
    let pool = Upstreams::new(Arc::new(SystemNet::from_system()), 1, Handle::current()).pool(&origin_of(&[&format!("http://{address}")]));
    let answers = visit(&pool, 4800).await;
    let mut runs: HashMap<String, usize> = HashMap::new();
    for request in asked.all() {
        let name = request.split(" HTTP").next().unwrap().to_owned();
        *runs.entry(name).or_default() += 1;
    }
    for (name, answer) in &answers {
        let times = runs.get(name).copied().unwrap_or_default();
        if name.starts_with("GET") {
            assert_eq!(*answer, Ok(200), "{name}");
        } else {
            assert!(times <= 1, "{name} ran {times} times");
            assert!(answer.is_err() || times == 1, "{name} got a response but did not run");
        }
    }
    assert!(pool.health()[0].is_up);
}
