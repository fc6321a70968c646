//! Fill tokens and stale windows (rules F1 to F4), on five regions of two daemons.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::{join, join_all};
use http::Method;
use isochrone_node::{Mutation, NodeOptions};
use isochrone_simulator::cache::{Wrong, simulated};
use isochrone_simulator::shape::Shape;
use serde_json::json;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};

use crate::remote_keys::{keys_where, timed};
use crate::scripted;
use crate::strong_policies::{OTHERS, apply_and_settle, nine_daemons};

pub(crate) const REGIONS: usize = 5;
pub(crate) const DAEMONS: usize = 2 * REGIONS;
/// A request that takes longer has left its region.
pub(crate) const LOCAL: Duration = Duration::from_millis(30);

pub(crate) fn ten_daemons<T: 'static>(plan: Plan, script: impl AsyncFnOnce(Scenario) -> T + 'static) -> T {
    play(&Plan { shape: Some(Shape::of(REGIONS, 2, false, 1)), time: Duration::from_secs(600), ..plan }, async |s| {
        s.settle_with_slots().await;
        pause(3_000).await;
        script(s).await
    })
}

/// A key of which the region of `daemon` has a replica, and one of which it has none.
pub(crate) async fn near_and_far_keys(s: &Scenario, ns: &str, daemon: usize) -> [String; 2] {
    let is_near = |replicas: &[usize]| replicas.iter().any(|replica| replica % REGIONS == daemon % REGIONS);
    let near = keys_where(s, ns, 1, is_near).await;
    let far = keys_where(s, ns, 1, |replicas| !is_near(replicas)).await;
    [near, far].map(|keys| format!("{ns}/{}", keys[0]))
}

/// The number of daemons that serve a value.
pub(crate) async fn serving(s: &Scenario, key: &str, value: &str) -> usize {
    let values = join_all((0..s.world.shape.nodes.len()).map(|daemon| s.value(daemon, key))).await;
    assert!(values.iter().all(|served| served == "404" || served.parse::<u16>().is_err()), "{values:?}");
    values.iter().filter(|served| *served == value).count()
}

pub(crate) fn cut_region(s: &Scenario, region: usize, is_cut: bool) {
    let mut net = tests::shared::lock(&s.world.net);
    for (inside, outside) in (0..DAEMONS).flat_map(|one| (0..DAEMONS).map(move |other| (one, other))) {
        if inside % REGIONS == region && outside % REGIONS != region {
            net.cut(inside, outside, is_cut);
            net.cut(outside, inside, is_cut);
        }
    }
}

async fn fill(s: &Scenario, daemon: usize, key: &str, token: &str, value: &str) -> u16 {
    s.put_with(daemon, key, &[("isochrone-fill", token), ("cache-control", "max-age=3600")], value).await
}

/// A client that reads through the cache from a database that takes `database_ms`.
async fn cache_aside(s: &Scenario, daemon: usize, key: &str, database_ms: u64, database_reads: &Cell<usize>) -> String {
    let response = s.get(daemon, &format!("{key}?fill")).await;
    if response.status == 200 {
        return String::from_utf8_lossy(&response.body).into_owned();
    }
    database_reads.update(|reads| reads + 1);
    pause(database_ms).await;
    if let Some(token) = response.text("isochrone-fill") {
        fill(s, daemon, key, token, "row").await;
    }
    "row".to_owned()
}

#[test]
fn f1_without_tokens_the_clients_of_a_slow_database_leave_old_rows() {
    for seed in [4, 14] {
        let report = simulated::run_without_fill_tokens(seed);
        assert!(report.wrong.iter().any(|(kind, _)| *kind == Wrong::OldRow), "{report}");
    }
}

#[test]
fn f1_a_slow_fill_loses_to_a_delete_or_a_write_in_any_region_and_stays_in_its_region() {
    ten_daemons(scripted(None), async |s| {
        for ns in ["cache", "data"] {
            for (key, is_partitioned, writes) in near_and_far_keys(&s, ns, 3).await.iter().flat_map(|key| {
                [(false, false), (true, false), (false, true), (true, true)].map(|(is_partitioned, writes)| (key, is_partitioned, writes))
            }) {
                s.delete(0, key).await;
                pause(3_000).await;
                let token = s.fill_token(3, key).await;
                cut_region(&s, 3, is_partitioned);
                if writes {
                    assert_eq!(s.put(1, key, "new").await, 204);
                } else {
                    s.delete(1, key).await;
                }
                pause(20).await;
                let (status, took) = timed(fill(&s, 8, key, &token, "old")).await;
                assert!(status == 204 && took < LOCAL, "{key}: {status} in {took:?}");
                pause(2_000).await;
                cut_region(&s, 3, false);
                pause(8_000).await;
                assert_eq!(serving(&s, key, "old").await, 0, "{key}, partitioned: {is_partitioned}");
                assert_eq!(serving(&s, key, "new").await, if writes { DAEMONS } else { 0 });
            }
        }
    });
}

/// The deleter is no replica, and has trimmed its log. The replicas must pull its delete although their own state is the later one.
#[test]
fn f1_a_fill_loses_to_a_delete_after_a_partition_that_outlasts_the_log() {
    let short_log = |options: &mut NodeOptions| options.hints.age_max = Duration::from_secs(3);
    ten_daemons(Plan { tune: Some(short_log), ..scripted(None) }, async |s| {
        for ns in ["cache", "data"] {
            let [_, key] = near_and_far_keys(&s, ns, 4).await;
            let token = s.fill_token(0, &key).await;
            cut_region(&s, 4, true);
            s.delete(4, &key).await;
            pause(1_000).await;
            assert_eq!(fill(&s, 0, &key, &token, "old").await, 204);
            pause(15_000).await;
            cut_region(&s, 4, false);
            pause(15_000).await;
            assert_eq!(serving(&s, &key, "old").await, 0, "{key}");
        }
    });
}

#[test]
fn f1_a_fill_loses_to_a_delete_by_a_daemon_whose_clock_is_behind() {
    let old_values = |mutation| {
        play(&scripted(mutation), async |s| {
            s.settle(3).await;
            // No message carries a later time to it.
            s.cut(1, true);
            s.set_clock(1, -400);
            pause(2_000).await;
            let token = s.fill_token(0, "cache/k").await;
            pause(50).await;
            s.delete(1, "cache/k").await;
            assert_eq!(fill(&s, 0, "cache/k", &token, "old").await, 204);
            s.cut(1, false);
            pause(10_000).await;
            serving(&s, "cache/k", "old").await
        })
    };
    assert_eq!(old_values(None), 0);
    assert_eq!(old_values(Some(Mutation::FillWithoutMargin)), 3);
}

/// The first delete is known at the miss, so the fill is ordered after it. The second is later, but has an earlier timestamp.
#[test]
fn f2_a_fill_right_after_a_delete_cannot_hide_a_second_delete_for_long() {
    play(&scripted(None), async |s| {
        s.settle(3).await;
        s.cut(1, true);
        s.set_clock(1, -400);
        pause(2_000).await;
        s.delete(0, "cache/k").await;
        let token = s.fill_token(0, "cache/k").await;
        s.delete(1, "cache/k").await;
        assert_eq!(fill(&s, 0, "cache/k", &token, "old").await, 204);
        assert_eq!(s.value(0, "cache/k").await, "old");
        s.cut(1, false);
        pause(10_000).await;
        assert_eq!(serving(&s, "cache/k", "old").await, 0);
    });
}

#[test]
fn f1_each_region_reads_its_database_once() {
    ten_daemons(scripted(None), async |s| {
        for key in near_and_far_keys(&s, "cache", 4).await {
            let reads = [(); REGIONS].map(|()| Cell::new(0));
            let client = async |number: usize| {
                pause(number as u64).await;
                cache_aside(&s, number % DAEMONS, &key, 400, &reads[number % REGIONS]).await
            };
            let (values, took) = timed(join_all((0..1000).map(client))).await;
            assert!(values.iter().all(|value| value == "row") && took < Duration::from_millis(1_500), "{took:?}");
            assert_eq!(reads.map(Cell::into_inner), [1; REGIONS], "{key}");
            pause(1_000).await;
            assert_eq!(serving(&s, &key, "row").await, DAEMONS);
        }
    });
}

#[test]
fn f2_a_popular_key_is_read_at_most_twice_per_region_after_a_delete() {
    ten_daemons(scripted(None), async |s| {
        for key in near_and_far_keys(&s, "cache", 4).await {
            assert_eq!(s.put(0, &key, "before").await, 204);
            pause(1_000).await;
            let reads = [(); REGIONS].map(|()| Cell::new(0));
            let client = async |number: usize| {
                for _ in 0..100 {
                    cache_aside(&s, number % DAEMONS, &key, 15, &reads[number % REGIONS]).await;
                    pause(20 + number as u64 % 7).await;
                }
            };
            let delete = async {
                pause(300).await;
                s.delete(2, &key).await;
            };
            join(join_all((0..50).map(client)), delete).await;
            assert!(reads.iter().all(|reads| reads.get() <= 2), "{key}: {reads:?}");
            pause(5_000).await;
            assert_eq!(serving(&s, &key, "row").await, DAEMONS);
        }
    });
}

#[test]
fn f1_the_next_client_takes_over_when_a_token_expires_is_released_or_has_lost() {
    ten_daemons(scripted(None), async |s| {
        let next_token = async |daemon, key: &str| {
            let (response, took) = timed(s.get(daemon, &format!("{key}?fill=60s&wait=10s"))).await;
            (response.text("isochrone-fill").expect("a token").to_owned(), took.as_millis())
        };
        for key in near_and_far_keys(&s, "cache", 0).await {
            let first = s.get(0, &format!("{key}?fill=2s")).await.text("isochrone-fill").expect("a token").to_owned();
            let (impatient, took) = timed(s.get(5, &format!("{key}?fill&wait=500ms"))).await;
            assert!(impatient.is_key_missing() && impatient.text("isochrone-fill").is_none());
            assert!((500..900).contains(&took.as_millis()), "{took:?}");
            let (second, waited_ms) = next_token(5, &key).await;
            assert!((1_000..1_700).contains(&waited_ms), "{waited_ms}");
            assert_eq!(fill(&s, 0, &key, &first, "late").await, 412);

            let release = async {
                pause(300).await;
                s.request(0, Method::DELETE, &format!("/v1/kv/{key}"), &[("isochrone-fill", &second)], "").await
            };
            let ((third, waited_ms), _) = join(next_token(0, &key), release).await;
            assert!((300..400).contains(&waited_ms), "{waited_ms}");

            let ((fourth, waited_ms), ()) = join(next_token(5, &key), s.delete(2, &key)).await;
            assert!(waited_ms < 1_000, "{waited_ms}");
            assert_eq!(fill(&s, 0, &key, &third, "old").await, 412);
            assert_eq!(fill(&s, 0, &key, &fourth, "new").await, 204);
            assert_eq!(fill(&s, 0, &key, &fourth, "again").await, 412);
        }
    });
}

#[test]
fn f1_the_neighbour_of_a_crashed_coordinator_issues_a_new_token() {
    ten_daemons(scripted(None), async |s| {
        let key = format!("cache/{}", keys_where(&s, "cache", 1, |replicas| replicas.contains(&0)).await[0]);
        let first = s.fill_token(5, &key).await;
        let crash = async {
            pause(200).await;
            s.power_off(0).await;
        };
        let (response, ()) = join(s.get(5, &format!("{key}?fill=60s&wait=20s")), crash).await;
        let second = response.text("isochrone-fill").expect("a token");
        assert_eq!(fill(&s, 5, &key, second, "new").await, 204);
        s.restart(0, true).await;
        s.settle(DAEMONS).await;
        assert_eq!(fill(&s, 5, &key, &first, "old").await, 412);
        pause(3_000).await;
        assert_eq!(serving(&s, &key, "new").await, DAEMONS);
    });
}

#[test]
fn f1_clients_get_a_key_that_changes_faster_than_it_is_filled() {
    ten_daemons(scripted(None), async |s| {
        let is_over = Cell::new(false);
        let reads = Cell::new(0);
        let deletes = async {
            while !is_over.get() {
                s.delete(0, "cache/busy").await;
                pause(150).await;
            }
        };
        let clients = async {
            let (_, took) = timed(join_all((0..200).map(|number| cache_aside(&s, 5 * (number % 2), "cache/busy", 200, &reads)))).await;
            is_over.set(true);
            took
        };
        let (took, ()) = join(clients, deletes).await;
        assert!(took < Duration::from_secs(2) && reads.get() <= 8, "{} reads in {took:?}", reads.get());
    });
}

/// The filler's region is no replica of the key, so only the others' tombstone knows of the delete.
#[test]
fn f3_a_delete_is_remembered_for_as_long_as_a_fill_takes() {
    let old_values = |mutation| {
        ten_daemons(scripted(mutation), async |s| {
            let mut old_values = 0;
            for ns in ["cache", "data"] {
                for key in near_and_far_keys(&s, ns, 4).await {
                    let token = s.fill_token(4, &key).await;
                    s.delete(1, &key).await;
                    pause(50_000).await;
                    fill(&s, 4, &key, &token, "old").await;
                    pause(3_000).await;
                    old_values += serving(&s, &key, "old").await;
                }
            }
            old_values
        })
    };
    assert_eq!(old_values(None), 0);
    assert!(old_values(Some(Mutation::FillWithoutHold)) > 0);
}

#[test]
fn f3_a_fill_loses_to_a_delete_whose_tombstone_a_partition_has_pushed_out() {
    let few_tombstones = |options: &mut NodeOptions| options.hints.bytes_max = 4 << 10;
    play(&Plan { tune: Some(few_tombstones), time: Duration::from_secs(600), ..scripted(None) }, async |s| {
        tests::shared::lock(&s.world.budgets).extend([0, 1].map(|daemon| (daemon, (16 << 10, 1 << 20))));
        s.settle(3).await;
        assert_eq!(s.put(0, "cache/page", "value").await, 204);
        let rows = Vec::from_iter((0..20).map(|row| format!("cache/row{row}")));
        let misses = join_all(rows.iter().map(async |row| s.get(2, &format!("{row}?fill=600s")).await)).await;
        s.cut(2, true);
        pause(15_000).await;
        for row in &rows {
            s.delete(0, row).await;
            for other in 0..50 {
                s.delete(0, &format!("{row}:{other}")).await;
                pause(10).await;
            }
        }
        s.cut(2, false);
        pause(60_000).await;
        for (row, miss) in rows.iter().zip(misses) {
            fill(&s, 2, row, miss.text("isochrone-fill").expect("a token"), "old").await;
            pause(1_000).await;
            assert_eq!(serving(&s, row, "old").await, 0, "{row}");
        }
    });
}

#[test]
fn f3_a_long_fill_is_stored_and_does_not_age_the_reads_of_other_keys() {
    ten_daemons(scripted(None), async |s| {
        for key in near_and_far_keys(&s, "cache", 4).await {
            let token = s.fill_token(4, &key).await;
            pause(45_000).await;
            let age_ms: u64 = s.get(1, "cache/other").await.text("isochrone-age-ms").expect("an age").parse().expect("a number");
            assert!(age_ms < 2_000, "{age_ms}");
            assert_eq!(serving(&s, &key, "row").await, 0);
            assert_eq!(fill(&s, 4, &key, &token, "row").await, 204);
            pause(1_000).await;
            assert_eq!(serving(&s, &key, "row").await, DAEMONS);
            pause(30_000).await;
            assert_eq!(serving(&s, &key, "row").await, DAEMONS);
        }
    });
}

#[test]
fn f4_one_client_per_region_refreshes_a_stale_value_and_the_others_get_it_at_once() {
    ten_daemons(scripted(None), async |s| {
        let headers = [("cache-control", "max-age=2, stale-while-revalidate=20")];
        for key in near_and_far_keys(&s, "cache", 4).await {
            assert_eq!(s.put_with(0, &key, &headers, "stale").await, 204);
            pause(1_000).await;
            assert_eq!(serving(&s, &key, "stale").await, DAEMONS);
            pause(2_000).await;
            // A daemon's first read of a slot only subscribes to it. Now each has a read copy.
            assert_eq!(serving(&s, &key, "stale").await, DAEMONS);
            let path = format!("{key}?fill");
            let (responses, took) = timed(join_all((0..100).map(|client| s.get(client % DAEMONS, &path)))).await;
            assert!(took < LOCAL, "{took:?}");
            assert!(responses.iter().all(|response| response.body == "stale" && response.text("isochrone-stale") == Some("true")));
            let tokens = responses.iter().enumerate().filter_map(|(client, response)| Some((client, response.text("isochrone-fill")?)));
            let tokens = Vec::from_iter(tokens);
            assert_eq!(tokens.len(), REGIONS);

            assert_eq!(fill(&s, tokens[0].0 % DAEMONS, &key, tokens[0].1, "fresh").await, 204);
            pause(1_000).await;
            assert_eq!(serving(&s, &key, "fresh").await, DAEMONS);
        }
        for (key, wait_ms) in [("cache/deleted", 3_000), ("cache/expired", 23_000)] {
            assert_eq!(s.put_with(0, key, &headers, "stale").await, 204);
            pause(wait_ms).await;
            if key == "cache/deleted" {
                s.delete(1, key).await;
                pause(500).await;
            }
            assert_eq!(serving(&s, &format!("{key}?fill&wait=0"), "stale").await, 0, "{key}");
        }
    });
}

#[test]
fn p10_fills_and_invalidations_work_from_outside_a_namespace_s_regions() {
    nine_daemons(None, async |s| {
        let file =
            "[[namespace]]\nname = \"eu\"\nmode = \"eventual\"\nkind = \"evictable\"\nregions = [\"eu-west\"]\nstay_in_regions = true";
        apply_and_settle(&s, file).await;
        let reads = Cell::new(0);
        let marker = "Zq7-resident-value-4xK";
        let token = s.fill_token(OTHERS[0], "eu/k").await;
        let put = async {
            pause(500).await;
            s.put_with(OTHERS[1], "eu/k", &[("isochrone-fill", &token), ("cache-tag", "t")], marker).await
        };
        let (values, status) = join(join_all((0..9).map(|daemon| cache_aside(&s, daemon, "eu/k", 0, &reads))), put).await;
        assert_eq!((values, status, reads.get()), (vec![marker.to_owned(); 9], 204, 0));
        assert!(s.invalidate(OTHERS[2], "eu?tag=t&wait=5s").await.is_empty());
        assert_eq!(serving(&s, "eu/k", marker).await, 0);
        let disks = tests::shared::lock(&s.world.disks);
        assert!(OTHERS.iter().all(|daemon| disks[*daemon].store.corrupt(marker.as_bytes()) == 0));
    });
}

#[test]
fn a_batch_fetches_its_remote_keys_in_one_round_trip() {
    ten_daemons(scripted(None), async |s| {
        let keys = keys_where(&s, "data", 501, |replicas| replicas.iter().all(|replica| replica % REGIONS != 4)).await;
        join_all(keys.iter().map(async |key| assert_eq!(s.put(0, &format!("data/{key}"), "value").await, 204))).await;
        pause(2_000).await;
        let (_, one) = timed(s.get(4, &format!("data/{}", keys[500]))).await;
        let lines = String::from_iter(keys[..500].iter().map(|key| format!("{}\n", json!({"op": "get", "ns": "data", "key": key}))));
        let (response, all) = timed(s.request(4, Method::POST, "/v1/batch", &[("content-type", "application/x-ndjson")], &lines)).await;
        assert_eq!(String::from_utf8_lossy(&response.body).matches("\"status\":200").count(), 500);
        assert!(all < 2 * one, "{all:?}, and {one:?} for one key");
    });
}
