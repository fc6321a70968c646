//! Consecutive processes on the same port.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use isochrone_test_origin::{SOON, until_async};
use tokio::task::JoinSet;

use super::stub::start_with;
use crate::front::{ProxyListenerOptions, listening_sockets};
use crate::rig::sockets::{Raw, options};

#[tokio::test]
async fn no_connection_is_refused_while_one_listener_takes_over_from_another() {
    let sockets = listening_sockets(options().address, 2).expect("a free port");
    let handed_over =
        || ProxyListenerOptions { inherited: sockets.iter().map(|one| one.try_clone().expect("open")).collect(), ..options() };
    let (mut listener, _stub) = start_with(handed_over());
    let address = listener.address();
    let (is_over, completed) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let mut clients = JoinSet::new();
    for client in 0..8 {
        let (is_over, completed) = (Arc::clone(&is_over), Arc::clone(&completed));
        clients.spawn(async move {
            while !is_over.load(Ordering::Relaxed) {
                let mut connection = Raw::over(tokio::net::TcpStream::connect(address).await.expect("no client is refused"));
                let target = if client % 2 == 0 { "/hit" } else { "/a" };
                assert_eq!(connection.get(target).await.status, 200);
                completed.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    for _ in 0..10 {
        let before = completed.load(Ordering::Relaxed);
        until_async("50 more requests are served", SOON, || completed.load(Ordering::Relaxed) >= before + 50).await;
        // The old listener stops before the new one starts. Connections in between wait in the backlog.
        assert_eq!(listener.drain(Duration::from_secs(60)).await.cut, 0);
        listener = start_with(handed_over()).0;
        assert_eq!(listener.address(), address);
    }
    is_over.store(true, Ordering::Relaxed);
    while let Some(client) = clients.join_next().await {
        client.expect("every request got a response");
    }
}
