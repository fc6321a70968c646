//! Clients get no unknown outcome from contention for strong keys (Q10), or from the planned stop of another daemon (Q20).

use std::time::Duration;

use futures_util::future::{join, join_all};
use isochrone_node::Mutation;
use tests::redis::{Connection, Reply, STRONG};
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tokio::time::Instant;

use super::redis_scenarios::{DAEMONS, plan};
use super::strong_policies::{EU, apply_and_settle, nine_daemons};

/// Conditional writes of shared keys, which go to the slots' owners.
const WRITES: &[&str] = &["SET lock# held NX", "LPUSH queue# job", "DEL lock#", "RPOP queue#"];
/// Contending transactions, which go to the arbiter.
const TRANSACTIONS: &[&str] = &["MSET left# 1 right# 1"];

/// Sends the commands in a loop for five seconds, and returns the errors.
async fn run_client(s: &Scenario, daemon: usize, commands: &'static [&'static str], key: usize) -> Vec<String> {
    let client = async move |node, _| {
        let until = Instant::now() + Duration::from_secs(5);
        let mut connection = Connection::open(&node);
        let mut errors = Vec::new();
        for command in commands.iter().cycle().skip(daemon).take_while(|_| Instant::now() < until) {
            let command = command.replace('#', &key.to_string());
            let reply = connection.send(STRONG, &command).await;
            if matches!(reply, Reply::Error(_)) {
                errors.push(format!("{command} at daemon {daemon}: {reply}"));
            }
        }
        errors
    };
    s.at(daemon, client).await
}

/// Restarts each daemon in turn, and returns the errors that the clients of the others get.
fn errors_in_rolling_restart(commands: &'static [&'static str], keys: usize, mutation: Option<Mutation>) -> Vec<String> {
    play(&Plan { time: Duration::from_secs(300), ..plan(mutation) }, async move |s| {
        s.settle_with_slots().await;
        let mut errors = Vec::new();
        for stopped in 0..DAEMONS {
            pause(5_000).await;
            let others = (0..DAEMONS).filter(|daemon| *daemon != stopped);
            let clients = others.flat_map(|daemon| (0..keys).map(move |key| (daemon, key)));
            let traffic = join_all(clients.map(|(daemon, key)| run_client(&s, daemon, commands, key)));
            let stop = async {
                pause(2_500).await;
                s.stop(stopped).await;
            };
            errors.extend(join(traffic, stop).await.0.concat());
            s.restart(stopped, true).await;
            s.settle(DAEMONS).await;
        }
        errors
    })
}

fn assert_stops_are_invisible(commands: &'static [&'static str], keys: usize) {
    assert_eq!(errors_in_rolling_restart(commands, keys, None), [""; 0]);
    let planted = errors_in_rolling_restart(commands, keys, Some(Mutation::ForwardToStoppingPeer));
    assert!(planted.iter().any(|error| error.contains("UNKNOWN")), "{planted:?}");
}

#[test]
fn q20_a_write_gets_its_result_when_the_owner_of_its_slot_stops() {
    assert_stops_are_invisible(WRITES, 8);
}

#[test]
fn q20_a_transaction_gets_its_result_when_its_arbiter_stops() {
    assert_stops_are_invisible(TRANSACTIONS, 1);
}

/// Restarts each European daemon in turn while 20 clients call `write` in a loop, with another European daemon and a new key. Returns the
/// statuses that are not `expected`.
async fn failures_while_europe_restarts(s: &Scenario, expected: &[u16], write: impl AsyncFn(usize, String) -> u16) -> Vec<u16> {
    let mut statuses = Vec::new();
    for stopped in EU {
        pause(5_000).await;
        let neighbour = EU.into_iter().find(|daemon| *daemon != stopped).expect("three daemons");
        let until = Instant::now() + Duration::from_secs(3);
        let client = async |number: u64| {
            pause(number * 4).await;
            let mut statuses = Vec::new();
            while Instant::now() < until {
                statuses.push(write(neighbour, format!("{stopped}-{number}-{}", statuses.len())).await);
            }
            statuses
        };
        let stop = async {
            pause(1_000).await;
            s.stop(stopped).await;
        };
        statuses.extend(join(join_all((0..20).map(client)), stop).await.0.concat());
        s.restart(stopped, true).await;
        s.settle(9).await;
    }
    statuses.retain(|status| !expected.contains(status));
    statuses
}

#[test]
fn q20_a_relayed_write_gets_its_result_when_the_daemon_inside_stops() {
    let file = "[[namespace]]\nname = \"people\"\nmode = \"eventual\"\nregions = [\"eu-west\"]\nstay_in_regions = true";
    let failures = |mutation| {
        nine_daemons(mutation, async move |s| {
            apply_and_settle(&s, file).await;
            failures_while_europe_restarts(&s, &[204], async |_, key| s.put(0, &format!("people/{key}"), "v").await).await
        })
    };
    assert_eq!(failures(None), [0; 0]);
    assert!(failures(Some(Mutation::ForwardToStoppingPeer)).contains(&504));
}

/// The put comes from another region than the miss, so that it is in flight for longer. A fill whose token has ended gets 412.
#[test]
fn q20_a_fill_gets_its_result_when_its_coordinator_stops() {
    let failures = |mutation| {
        nine_daemons(mutation, async |s| {
            let fill = async |neighbour: usize, key: String| {
                let key = format!("cache/{key}");
                let token = s.fill_token(neighbour, &key).await;
                s.put_with(0, &key, &[("isochrone-fill", &token)], "v").await
            };
            failures_while_europe_restarts(&s, &[204, 412], fill).await
        })
    };
    assert_eq!(failures(None), [0; 0]);
    assert!(failures(Some(Mutation::ForwardToStoppingPeer)).contains(&504));
}
