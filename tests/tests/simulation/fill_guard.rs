//! A Redis `SET` after a miss, in a database with `fill_guard` (rule F6).

use futures_util::future::join;
use tests::redis::Connection;
use tests::run::Plan;
use tests::scenario::{Scenario, pause};

use crate::fills::{DAEMONS, cut_region, near_and_far_keys, serving, ten_daemons};
use crate::full_caches::send;
use crate::scripted;

const GUARDED: &str = "[[redis_database]]\nnumber = 0\nnamespace = \"cache\"\nfill_guard = \"20s\"\n";
const UNGUARDED: &str = "[[redis_database]]\nnumber = 0\nnamespace = \"cache\"\n";

/// Runs commands on one connection, and returns the last reply. `#` stands for the key, and a number for a pause.
async fn session(s: &Scenario, daemon: usize, key: &str, commands: &str) -> String {
    let commands = commands.replace('#', key.trim_start_matches("cache/"));
    s.at(daemon, async move |node, _| {
        let mut connection = Connection::open(&node);
        let mut reply = String::new();
        for command in commands.split("; ") {
            match command.parse() {
                Ok(millis) => pause(millis).await,
                Err(_) => reply = connection.send(0, command).await.to_string(),
            }
        }
        reply
    })
    .await
}

#[test]
fn f6_a_set_after_a_miss_is_dropped_if_another_client_has_deleted_the_key() {
    const FILLS: [&str; 4] = [
        "GET #; 3000; SET # old EX 3600",
        "MGET other #; 3000; SETEX # 3600 old",
        "GET #; 3000; MSET # old",
        "GET #; 3000; MULTI; SET # old; EXPIRE # 3600; EXEC",
    ];
    let old_values = |cluster_file| {
        ten_daemons(Plan { cluster_file, ..scripted(None) }, async |s| {
            let mut old_values = Vec::new();
            for key in near_and_far_keys(&s, "cache", 3).await {
                // The last is in another region, which is partitioned.
                for (commands, deleter) in FILLS.into_iter().zip([3, 8, 1, 2]) {
                    s.delete(0, &key).await;
                    pause(2_000).await;
                    let delete = async {
                        pause(1_000).await;
                        if deleter == 2 {
                            cut_region(&s, 2, true);
                            s.delete(2, &key).await;
                        } else {
                            assert_eq!(send(&s, deleter, 0, &format!("DEL {}", key.trim_start_matches("cache/"))).await, "0");
                        }
                    };
                    let (reply, ()) = join(session(&s, 3, &key, commands), delete).await;
                    assert!(reply.contains("OK"), "{commands}: {reply}");
                    cut_region(&s, 2, false);
                    pause(8_000).await;
                    old_values.push(serving(&s, &key, "old").await);
                }
            }
            old_values
        })
    };
    assert_eq!(old_values(GUARDED), [0; 8]);
    assert_eq!(old_values(UNGUARDED), [DAEMONS; 8]);
}

#[test]
fn f6_other_sets_are_stored() {
    ten_daemons(Plan { cluster_file: GUARDED, ..scripted(None) }, async |s| {
        for key in near_and_far_keys(&s, "cache", 3).await {
            for daemon in [3, 8] {
                for commands in [
                    "GET #; 100; SET # new EX 3600",
                    "GET #; SET # first; SET # new",
                    "GET #; DEL #; SET # new",
                    "GET #; SET # new NX",
                    "GET #; SET # new; EXPIRE # 3600",
                    "GET #; SET # ne; APPEND # w",
                ] {
                    s.delete(0, &key).await;
                    pause(2_000).await;
                    assert_eq!(session(&s, daemon, &key, &format!("{commands}; GET #")).await, "new", "{key}: {commands}");
                    pause(3_000).await;
                    assert_eq!(serving(&s, &key, "new").await, DAEMONS, "{key}: {commands}");
                }
            }
            // The guard has ended.
            s.delete(0, &key).await;
            pause(2_000).await;
            let delete = async {
                pause(1_000).await;
                s.delete(1, &key).await;
            };
            assert_eq!(join(session(&s, 3, &key, "GET #; 21000; SET # new; GET #"), delete).await.0, "new");
        }
    });
}

#[test]
fn f6_a_set_after_a_miss_loses_to_a_flush_and_to_an_invalidated_prefix() {
    ten_daemons(Plan { cluster_file: GUARDED, ..scripted(None) }, async |s| {
        for is_flush in [true, false] {
            let remove = async {
                pause(1_000).await;
                if is_flush {
                    send(&s, 1, 0, "FLUSHDB").await;
                } else {
                    s.invalidate(1, "cache?prefix=user:").await;
                }
            };
            join(session(&s, 3, "user:1", "GET #; 19000; SET # old"), remove).await;
            pause(3_000).await;
            assert_eq!(serving(&s, "cache/user:1", "old").await, 0);
        }
    });
}
