//! A watch on a strong namespace delivers every committed write.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::Method;
use isochrone_edge::{Backend, ChangeKind, WatchCommand, WatchNotification};
use isochrone_ident::Namespace;
use isochrone_node::Mutation;
use serde_json::json;
use tests::scenario::{Scenario, pause, play};
use tokio::time::{Instant, timeout_at};

use crate::scripted;

/// Watches for `seconds`, and returns the events and the last cursor.
pub(super) async fn watch(
    s: &Scenario,
    daemon: usize,
    ns: &str,
    mut from: Option<Arc<str>>,
    seconds: u64,
) -> (Vec<String>, Option<Arc<str>>) {
    let ns = Namespace::new(ns).expect("a name");
    s.at(daemon, async move |node, _| {
        let deadline = Instant::now() + Duration::from_secs(seconds);
        let command = WatchCommand { ns, prefix: Bytes::new(), from: from.clone(), session: None, deadline };
        let (mut news, mut events) = (node.watch(command).await.expect("it begins").news, Vec::new());
        while let Ok(Some(news)) = timeout_at(deadline, news.next()).await {
            match news {
                WatchNotification::Event { event, .. } => {
                    from = Some(Arc::clone(event.cursor()));
                    events.push(match event.happened() {
                        ChangeKind::Put(value) => String::from_utf8_lossy(value).into_owned(),
                        gone => format!("{gone:?}"),
                    });
                }
                WatchNotification::Gap { .. } => events.push("gap".to_owned()),
                WatchNotification::Beat(cursor) => from = cursor.or(from),
                WatchNotification::End(_) => break,
            }
        }
        (events, from)
    })
    .await
}

#[test]
fn concurrent_writes_of_one_key_from_all_regions_are_all_delivered_in_order() {
    let events_and_writes = |mutation| {
        play(&scripted(mutation), async |s| {
            s.settle(3).await;
            pause(5_000).await;
            let write = async |n: usize| {
                pause(1_000 + 40 * n as u64).await;
                let response = s.request(n % 3, Method::PUT, "/v1/kv/strong/k", &[], &n.to_string()).await;
                (response.version().expect("it is written"), n.to_string())
            };
            let ((events, _), mut written) = tokio::join!(watch(&s, 2, "strong", None, 7), join_all((0..60).map(write)));
            written.sort();
            (events, Vec::from_iter(written.into_iter().map(|(_, value)| value)))
        })
    };
    let (events, written) = events_and_writes(None);
    assert_eq!(events, written);
    assert!(events_and_writes(Some(Mutation::TellOnlyNewest)).0.len() < 60);
}

#[test]
fn a_watch_resumed_at_another_daemon_gets_each_missed_write_once_or_a_gap() {
    play(&scripted(None), async |s| {
        s.settle(3).await;
        pause(10_000).await;
        let write = async {
            pause(1_000).await;
            (s.put(0, "strong/k", "1").await, s.put(0, "strong/k", "2").await)
        };
        let ((events, cursor), _) = tokio::join!(watch(&s, 0, "strong", None, 2), write);
        assert_eq!(events, ["1", "2"]);
        s.request(2, Method::POST, "/v1/txn", &[], &json!({"then": [{"put": {"ns": "strong", "key": "k", "text": "3"}}]}).to_string())
            .await;
        s.request(2, Method::DELETE, "/v1/kv/strong/k", &[], "").await;
        s.put(0, "strong/k?ttl=1s", "4").await;
        pause(1_600).await;
        assert_eq!(watch(&s, 1, "strong", cursor.clone(), 20).await.0, ["3", "Delete", "Expire"]);
        s.restart(2, true).await;
        assert_eq!(watch(&s, 1, "strong", cursor, 5).await.0, ["gap", "Delete"], "the key and some of its writes are forgotten");
    });
}

#[test]
fn a_cursor_of_a_former_cluster_gets_a_gap_although_the_certificates_are_the_same() {
    play(&scripted(None), async |s| {
        s.settle(3).await;
        pause(3_000).await;
        let (_, cursor) = watch(&s, 0, "data", None, 1).await;
        join_all((0..3).map(|daemon| s.restart(daemon, false))).await;
        s.settle(3).await;
        pause(3_000).await;
        s.put(0, "data/k", "v").await;
        for daemon in [0, 1] {
            assert_eq!(watch(&s, daemon, "data", cursor.clone(), 1).await.0, ["gap"]);
        }
    });
}
