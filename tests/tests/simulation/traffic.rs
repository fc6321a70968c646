//! What writes send between regions: changes in place of whole values, compression, and `replicate = "keys"` (C8).

use futures_util::future::join_all;
use isochrone_node::Mutation;
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use tests::redis::Reply;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;

use crate::cache_engine::{send, send_all};
use crate::redis_scenarios::{DAEMONS, plan, set_partition};

const REGIONS: usize = 3;
const KEYS: u64 = 100;

macro_rules! cache_with {
    ($setting:literal) => {
        concat!(
            "[[namespace]]\nname = \"cache\"\nmode = \"eventual\"\n",
            $setting,
            "\n[[redis_database]]\nnumber = 0\nnamespace = \"cache\"\n"
        )
    };
}

fn keys_only(mutation: Option<Mutation>) -> Plan {
    Plan { cluster_file: cache_with!("replicate = \"keys\""), tune: Some(|options| options.sweep.1 = 1024), ..plan(mutation) }
}

fn noise(seed: u64, bytes: usize) -> String {
    Alphanumeric.sample_string(&mut StdRng::seed_from_u64(seed), bytes)
}

fn sent_between_regions(s: &Scenario) -> u64 {
    let net = lock(&s.world.net);
    let links = (0..DAEMONS).flat_map(|from| (0..DAEMONS).map(move |to| (from, to)));
    links.filter(|(from, to)| from % REGIONS != to % REGIONS).map(|(from, to)| net.sent_bytes(from, to)).sum()
}

/// Runs a command for each key in the first region. Returns the bytes between regions for each, including a second of idle traffic.
async fn cost_of(s: &Scenario, command: impl Fn(u64) -> String) -> u64 {
    // Earlier writes become stable, and the traffic of the cluster's start ends.
    pause(5_000).await;
    let before = sent_between_regions(s);
    send_all(s, 0, (0..KEYS).map(command)).await;
    pause(1_000).await;
    (sent_between_regions(s) - before) / KEYS
}

#[test]
fn r1_expire_sends_the_deadline_and_not_the_value() {
    play(&Plan { cluster_file: cache_with!("compress = false"), ..plan(None) }, async |s| {
        s.settle_with_slots().await;
        assert!(cost_of(&s, |key| format!("SET session{key} {} EX 60", noise(key, 1500))).await > 3000);
        let bytes = cost_of(&s, |key| format!("EXPIRE session{key} 600")).await;
        assert!(bytes < 1200, "{bytes}");
        for daemon in 0..DAEMONS {
            assert!(send(&s, daemon, "TTL session7").await.number() > Some(500));
            assert_eq!(send(&s, daemon, "GET session7").await.to_string(), noise(7, 1500));
        }
    });
}

#[test]
fn batches_are_compressed_unless_the_namespace_forbids_it() {
    let page = |key: u64| format!("{key}{}", "<li>item</li>".repeat(1000));
    let [compressed, plain] = [cache_with!(""), cache_with!("compress = false")].map(|cluster_file| {
        play(&Plan { cluster_file, ..plan(None) }, async move |s| {
            s.settle_with_slots().await;
            let bytes = cost_of(&s, |key| format!("SET page{key} {}", page(key))).await;
            assert_eq!(send(&s, 2, "GET page7").await.to_string(), page(7));
            bytes
        })
    });
    assert!(plain > 2 * 13_000 && compressed < plain / 10, "{compressed} and {plain}");
}

#[test]
fn c8_a_value_reaches_only_the_regions_that_hold_its_key_and_any_region_can_invalidate_it() {
    play(&keys_only(None), async |s| {
        s.settle_with_slots().await;
        let get = async |daemon, key: &str| send(&s, daemon, &format!("GET {key}")).await;
        let bytes = cost_of(&s, |key| format!("SET page{key} {}", noise(key, 20_000))).await;
        assert!(bytes < 1200, "{bytes}");
        assert_eq!(get(3, "page1").await.to_string(), noise(1, 20_000), "the other daemon of its region");
        assert_eq!(get(1, "page1").await, Reply::Nil);

        send(&s, 1, &format!("SET page1 {}", noise(1001, 20_000))).await;
        send_all(&s, 1, ["MULTI".to_owned(), format!("SET page2 {}", noise(1002, 900)), "EXPIRE page2 600".to_owned(), "EXEC".to_owned()])
            .await;
        send_all(&s, 1, ["SET small 1", "INCR small", "SADD tag page1", "DEL page3", "PEXPIRE page4 1"].map(str::to_owned)).await;
        pause(1_000).await;
        assert_eq!(get(0, "page1").await.to_string(), noise(1001, 20_000), "it held an older value");
        assert_eq!(get(0, "page2").await.to_string(), noise(1002, 900));
        assert_eq!([get(2, "page1").await, get(2, "page2").await], [Reply::Nil, Reply::Nil]);
        assert_eq!(get(2, "small").await.to_string(), "2");
        assert_eq!(send(&s, 2, "SCARD tag").await.to_string(), "1");
        assert_eq!([get(0, "page3").await, get(0, "page4").await], [Reply::Nil, Reply::Nil]);

        pause(20_000).await;
        assert_eq!(send(&s, 2, "KEYS page*").await, send(&s, 0, "KEYS page*").await);
        assert_eq!(send(&s, 2, "EXPIRE page8 900").await.to_string(), "1");
        assert_eq!(send(&s, 2, "APPEND page9 x").await.to_string(), "20001");
        send_all(&s, 2, ["DEL page5", "PEXPIRE page6 1", "GETDEL page7"].map(str::to_owned)).await;
        pause(1_000).await;
        for key in ["page5", "page6", "page7"] {
            assert_eq!(get(0, key).await, Reply::Nil, "{key}");
        }
        let bytes = cost_of(&s, |key| format!("EXPIRE page{key} 600")).await;
        assert!(bytes < 2400, "a new deadline makes no region fetch the value: {bytes}");
        assert_eq!(get(0, "page8").await.to_string(), noise(8, 20_000));
    });
}

#[test]
fn c8_a_region_that_returns_after_a_partition_replaces_its_outdated_values_and_fetches_no_others() {
    play(&keys_only(None), async |s| {
        s.settle_with_slots().await;
        send(&s, 2, &format!("SET shared {}", noise(1, 5000))).await;
        set_partition(&s, true);
        pause(500).await;
        send_all(&s, 0, ["shared", "own"].map(|key| format!("SET {key} {}", noise(2, 5000)))).await;
        pause(5_000).await;
        set_partition(&s, false);
        pause(10_000).await;
        assert_eq!(send(&s, 2, "GET shared").await.to_string(), noise(2, 5000));
        assert_eq!(send(&s, 2, "GET own").await, Reply::Nil);
    });
}

#[test]
fn c8_a_region_keeps_its_values_while_one_of_its_daemons_is_stopped() {
    let misses = |mutation| {
        play(&keys_only(mutation), async |s| {
            s.settle_with_slots().await;
            send_all(&s, 0, (0..20).map(|key| format!("SET session{key} {}", noise(key, 500)))).await;
            pause(1_000).await;
            s.stop(3).await;
            send_all(&s, 0, (0..20).map(|key| format!("GET session{key}"))).await.iter().filter(|reply| **reply == Reply::Nil).count()
        })
    };
    assert_eq!(misses(None), 0);
    assert!(misses(Some(Mutation::StandInWithoutBytes)) > 0);
}

#[test]
fn c8_no_value_is_lost_when_a_stand_in_crashes_while_it_takes_the_bytes() {
    play(&keys_only(None), async |s| {
        s.settle_with_slots().await;
        send_all(&s, 0, (0..40).map(|key| format!("SET session{key} {}", noise(key, 500)))).await;
        pause(1_000).await;
        let crash = async {
            pause(60).await;
            s.power_off(1).await;
        };
        futures_util::future::join(s.stop(3), crash).await;
        pause(10_000).await;
        let read_all = async || send_all(&s, 0, (0..40).map(|key| format!("GET session{key}"))).await;
        assert!(read_all().await.contains(&Reply::Nil), "the crash has interrupted the hand-over");
        for daemon in [1, 3] {
            s.restart(daemon, true).await;
            pause(10_000).await;
        }
        for (key, reply) in (0..).zip(read_all().await) {
            assert_eq!(reply.to_string(), noise(key, 500));
        }
    });
}

/// Every region reads one key all the time, and fills it with a value of its own after a miss. Returns the number of fills.
fn fills_of_a_hot_key(read: &'static str, mutation: Option<Mutation>) -> usize {
    play(&keys_only(mutation), async move |s| {
        s.settle_with_slots().await;
        let client = async |region: usize| {
            let mut fills = 0;
            for turn in 0..500 {
                if send(&s, region, read).await == Reply::Nil {
                    send(&s, region, &format!("SET hot {}", noise(3 * turn + region as u64, 2000))).await;
                    fills += 1;
                }
                pause(10).await;
            }
            fills
        };
        join_all((0..REGIONS).map(client)).await.into_iter().sum()
    })
}

#[test]
fn c8_regions_that_fill_the_same_key_do_not_keep_invalidating_each_other() {
    let fills = fills_of_a_hot_key("GET hot", None);
    assert!(fills <= 3 * REGIONS, "{fills}");

    let fills = fills_of_a_hot_key("GETEX hot EX 600", None);
    assert!(fills <= 3 * REGIONS, "{fills}");
    let with_bug = fills_of_a_hot_key("GET hot", Some(Mutation::AnnounceToHolders));
    assert!(with_bug > 10 * REGIONS, "{with_bug}");
}
