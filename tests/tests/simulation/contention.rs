//! Clients in all regions contend for the same strong keys. Times are virtual, so they measure the protocol and not the machine.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use http::Method;
use isochrone_edge::Operator;
use isochrone_ident::{Key, Namespace};
use isochrone_node::Mutation;
use isochrone_simulator::world::elapsed;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};
use tests::scenario::{Scenario, pause, play};

use crate::scripted;

const ACCOUNTS: usize = 6;
/// The round trip from each region to its nearest majority with a sync, in milliseconds.
const FLOOR_MS: [u128; 3] = [80, 80, 170];

async fn transact(s: &Scenario, daemon: usize, body: &Value) -> Option<Value> {
    let response = s.request(daemon, Method::POST, "/v1/txn", &[], &body.to_string()).await;
    serde_json::from_slice(&response.body).ok().filter(|_| response.status.is_success())
}

fn reading(accounts: impl IntoIterator<Item = usize>) -> Value {
    json!({"then": Vec::from_iter(accounts.into_iter().map(|n| json!({"get": {"ns": "bank", "key": n.to_string()}})))})
}

fn balance(result: &Value) -> i64 {
    result["text"].as_str().and_then(|text| text.parse().ok()).expect("a balance")
}

/// Reads two accounts and transfers money if they are unchanged. Returns whether it committed, and its latency as a percentage of
/// `FLOOR_MS`.
async fn transfer(s: &Scenario, daemon: usize, pair: [usize; 2]) -> Option<(bool, u128)> {
    let read = transact(s, daemon, &reading(pair)).await?;
    let unchanged = |n: usize| json!({"ns": "bank", "key": pair[n].to_string(), "etag": read["results"][n]["etag"]});
    let put = |n: usize, by: i64| json!({"put": {"ns": "bank", "key": pair[n].to_string(), "text": (balance(&read["results"][n]) + by).to_string()}});
    let began = elapsed();
    let done = transact(s, daemon, &json!({"if": [unchanged(0), unchanged(1)], "then": [put(0, -1), put(1, 1)]})).await?;
    Some((done["committed"] == true, (elapsed() - began).as_millis() * 100 / FLOOR_MS[daemon]))
}

/// Runs six clients for `time`. Returns the numbers of commits and errors, and the sorted latencies of the rejected transactions.
fn bank(mutation: Option<Mutation>, time: Duration) -> (usize, usize, Vec<u128>) {
    play(&scripted(mutation), async move |s| {
        s.settle(3).await;
        pause(6_000).await;
        join_all((0..ACCOUNTS).map(async |n| s.put(0, &format!("bank/{n}"), "100").await)).await;
        let until = elapsed() + time;
        let client = async |number: usize| {
            let (mut rng, mut ends) = (StdRng::seed_from_u64(number as u64), Vec::new());
            while elapsed() < until {
                let from = rng.random_range(0..ACCOUNTS);
                ends.push(transfer(&s, number % 3, [from, (from + rng.random_range(1..ACCOUNTS)) % ACCOUNTS]).await);
            }
            ends
        };
        let ends = join_all((0..6).map(client)).await.concat();
        let all = transact(&s, 1, &reading(0..ACCOUNTS)).await.expect("the accounts are read");
        assert_eq!((0..ACCOUNTS).map(|n| balance(&all["results"][n])).sum::<i64>(), 600);
        let (commits, mut refusals): (Vec<(bool, u128)>, Vec<_>) = ends.iter().flatten().partition(|(is_committed, _)| *is_committed);
        refusals.sort_unstable();
        (commits.len(), ends.len() - commits.len() - refusals.len(), refusals.iter().map(|(_, time)| *time).collect())
    })
}

#[test]
fn t6_t7_six_clients_on_six_accounts_keep_committing_and_are_refused_quickly() {
    let (commits, errors, refusals) = bank(None, Duration::from_secs(45));
    let [median, p90, longest] = [50, 90, 100].map(|percent| refusals[(refusals.len() - 1) * percent / 100]);
    println!("{commits} commits, {errors} errors; refusals take {median}, {p90} and at most {longest} % of a floor");
    assert!(commits >= 375 && errors == 0 && median <= 200);
    let without_t7 = bank(Some(Mutation::NoPipelining), Duration::from_secs(45)).0;
    assert!(without_t7 < 375, "{without_t7}");
    assert!(bank(Some(Mutation::NoArbiter), Duration::from_secs(15)).0 < commits / 4);
}

/// Runs one writer per region on one key until `until`. Returns the daemon and start time of each failed write.
async fn contend(s: &Scenario, key: &str, until: Duration) -> Vec<(usize, Duration)> {
    let writer = async |daemon| {
        let mut failed = Vec::new();
        while let Some(began) = Some(elapsed()).filter(|now| *now < until) {
            failed.extend((s.put(daemon, key, "v").await >= 300).then_some((daemon, began)));
            pause(10).await;
        }
        failed
    };
    join_all((0..3).map(writer)).await.concat()
}

#[test]
fn contended_writes_succeed_as_soon_as_all_daemons_are_ready() {
    let failed = play(&scripted(None), async |s| {
        pause(10).await;
        while join_all((0..3).map(|daemon| s.at(daemon, async |node, _| node.is_ready()))).await.contains(&false) {
            pause(10).await;
        }
        let until = elapsed() + Duration::from_secs(8);
        join_all((0..16).map(async |n| contend(&s, &format!("strong/{}", n / 2), until).await)).await.concat()
    });
    assert_eq!(failed, []);
}

#[test]
fn q18_after_its_owner_was_partitioned_a_contended_key_has_one_owner_and_no_write_fails() {
    let after_healing = |mutation| {
        play(&scripted(mutation), async |s| {
            let owner = async |daemon| {
                let (ns, key) = (Namespace::new("strong").expect("a name"), Key::new("k").expect("a key"));
                s.at(daemon, async move |node, _| node.placement_of(&ns, &key).expect("it is placed").owner).await
            };
            s.settle(3).await;
            assert_eq!(contend(&s, "strong/k", elapsed() + Duration::from_secs(6)).await, []);
            let first = owner(0).await;
            let cut = s.world.shape.nodes.iter().position(|place| Some(place.node.to_string()) == first).expect("a member");
            s.cut(cut, true);
            contend(&s, "strong/k", elapsed() + Duration::from_secs(8)).await;
            s.cut(cut, false);
            let healed = elapsed();
            let mut failed = contend(&s, "strong/k", healed + Duration::from_secs(9)).await;
            // The partitioned daemon needs time to reconnect.
            failed.retain(|&(daemon, began)| daemon != cut || began > healed + Duration::from_secs(3));
            (failed, BTreeSet::from_iter(join_all((0..3).map(owner)).await).len())
        })
    };
    assert_eq!(after_healing(None), (Vec::new(), 1));
    assert_eq!(after_healing(Some(Mutation::TellOwnersOnce)).1, 2);
}

#[test]
fn l3_a_wait_ends_on_time_and_the_lock_of_a_lost_daemon_is_free_after_its_ttl() {
    play(&scripted(None), async |s| {
        let take = async |daemon, wait_ms: u64| {
            let (began, body) = (elapsed(), json!({"owner": "o", "ttl_ms": 10_000, "wait_ms": wait_ms}).to_string());
            (s.request(daemon, Method::POST, "/v1/locks/door", &[], &body).await.status.as_u16(), (elapsed() - began).as_millis())
        };
        s.settle(3).await;
        pause(5_000).await;
        assert_eq!(take(1, 0).await.0, 200);
        let refused = take(2, 2_000).await;
        assert_matches!(refused, (409, 2_000..2_020), "{refused:?}");
        s.cut(1, true);
        pause(6_000).await;
        let granted = take(0, 20_000).await;
        assert_matches!(granted, (200, 2_000..4_500), "{granted:?}");
    });
}
