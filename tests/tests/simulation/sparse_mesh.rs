//! M16 and E14: whole daemons in a sparse mesh. Daemon `n` is in region `n % 3`.

use std::time::Duration;

use http::Method;
use isochrone_edge::{ApplyRequest, Operator};
use isochrone_node::{Mutation, NodeOptions};
use isochrone_simulator::shape::Shape;
use tests::run::Plan;
use tests::scenario::{Scenario, pause, play};
use tests::shared::lock;

use super::{TIME, check};

const DAEMONS: usize = 9;

/// Anti-entropy would open connections, and hide what replication has missed.
fn without_repair(options: &mut NodeOptions) {
    options.repair.interval = (Duration::MAX, Duration::MAX);
    options.sweep = NodeOptions::default().sweep;
}

fn plan(has_sparse_mesh: bool, mutation: Option<Mutation>) -> Plan {
    let shape = Some(Shape::of(3, DAEMONS / 3, false, 1));
    Plan { shape, has_sparse_mesh, mutation, cluster_file: "", tune: Some(without_repair), ..Plan::new(1, Duration::from_secs(400)) }
}

async fn settle(s: &Scenario) {
    s.settle(DAEMONS).await;
    pause(3_000).await;
    s.settle(DAEMONS).await;
}

/// The daemon of each region that is no gateway, which is the one with the highest id.
fn leaves(s: &Scenario) -> [usize; 3] {
    [0, 1, 2].map(|region| (region..DAEMONS).step_by(3).max_by_key(|n| s.world.shape.nodes[*n].node).expect("a daemon"))
}

async fn apply(s: &Scenario, daemon: usize, text: &str) {
    let request = ApplyRequest { text: text.to_owned(), dry_run: false, expected_revision: None };
    s.at(daemon, async |node, _| node.apply(request).await).await.map(drop).expect("the file is applied");
}

async fn has_connection(s: &Scenario, from: usize, to: usize) -> bool {
    let to = s.world.shape.nodes[to].node;
    s.at(from, async move |node, _| node.mesh().has_open_connection(to)).await
}

/// Writes a key at one daemon, and returns the session's token.
async fn write(s: &Scenario, daemon: usize, key: &str, value: &str) -> String {
    let response = s.request(daemon, Method::PUT, &format!("/v1/kv/{key}"), &[], value).await;
    assert!(response.status.is_success(), "{key}: {}", String::from_utf8_lossy(&response.body));
    response.text("isochrone-session").expect("a token").to_owned()
}

/// Reads a key in a session. Returns the value, or the status.
async fn read(s: &Scenario, daemon: usize, key: &str, token: &str) -> String {
    let response = s.request(daemon, Method::GET, &format!("/v1/kv/{key}"), &[("isochrone-session", token)], "").await;
    if response.status.is_success() { String::from_utf8_lossy(&response.body).into_owned() } else { response.status.as_u16().to_string() }
}

/// Writes keys of both kinds at each region's leaf, and reads them at the next one.
async fn write_and_read(s: &Scenario, value: &str) {
    let leaves = leaves(s);
    for (n, ns) in (0..3).flat_map(|n| [(n, "data"), (n, "strong")]) {
        let key = format!("{ns}/{n}");
        let token = write(s, leaves[n], &key, value).await;
        assert_eq!(read(s, leaves[(n + 1) % 3], &key, &token).await, value, "{key}");
    }
}

#[test]
fn m16_faults_in_a_sparse_mesh_lose_nothing() {
    assert_eq!(check(&Plan { has_sparse_mesh: true, ..Plan::with_proxies(1, TIME) }), Ok(()));
}

#[test]
fn m16_a_running_cluster_becomes_sparse_closes_idle_connections_works_from_cold_and_becomes_full_again() {
    play(&plan(false, None), async |s| {
        settle(&s).await;
        let voters =
            s.at(0, async |node, _| node.status().members).await.into_iter().filter(|member| member.voter).map(|member| member.node);
        let voters: Vec<String> = voters.collect();
        let is_learner = |n: &usize| !voters.contains(&s.world.shape.nodes[*n].node.to_string());
        let leaf = leaves(&s).into_iter().find(is_learner).expect("a leaf that is no voter");
        let connected = async || {
            let all = futures_util::future::join_all((0..DAEMONS).map(|to| has_connection(&s, leaf, to))).await;
            (0..DAEMONS).filter(|to| all[*to]).collect::<Vec<_>>()
        };
        apply(&s, 0, "mesh = 'sparse'").await;
        pause(100_000).await;
        assert_eq!(connected().await, Vec::from_iter((leaf % 3..DAEMONS).step_by(3).filter(|n| *n != leaf)));
        let (report, health) = s.at(leaf, async |node, _| (node.replication().expect("a report"), node.status().checks)).await;
        assert!(report.age_ms.is_some_and(|ms| ms < 5_000) && report.stable_lag_ms.is_some_and(|ms| ms < 6_000), "{report:?}");
        assert!(health.iter().all(|check| check.ok) && health.iter().any(|check| check.detail.starts_with("led by")), "{health:?}");
        write_and_read(&s, "cold").await;
        apply(&s, leaf, "").await;
        pause(5_000).await;
        assert_eq!(connected().await.len(), DAEMONS - 1);
        assert!(s.at(leaf, async |node, _| node.replication().expect("a report").age_ms).await.is_some_and(|ms| ms < 400));
        write_and_read(&s, "full").await;
    });
}

#[test]
fn e14_the_clusters_watermark_does_not_pass_a_write_that_a_replica_lacks() {
    let read_elsewhere = |mutation| {
        play(&plan(true, mutation), async |s| {
            settle(&s).await;
            let [writer, reader, _] = leaves(&s);
            // The writer still reaches its gateways, which still reach the other regions. Only the writer has the key.
            apply(&s, 0, "mesh = 'sparse'\n[[namespace]]\nname = 'one'\nmode = 'eventual'\nreplicas = 1").await;
            for other in (0..DAEMONS).filter(|other| other % 3 != writer % 3) {
                lock(&s.world.net).cut(writer, other, true);
            }
            let mut tokens = Vec::new();
            for key in 0..6 {
                tokens.push(write(&s, writer, &format!("one/{key}"), "v").await);
            }
            pause(6_000).await;
            let read_key = async |(key, token): (usize, &String)| read(&s, reader, &format!("one/{key}"), token).await;
            futures_util::future::join_all(tokens.iter().enumerate().map(read_key)).await.contains(&"404".to_owned())
        })
    };
    assert_eq!([read_elsewhere(None), read_elsewhere(Some(Mutation::ReportUndelivered))], [false, true]);
}

#[test]
fn e4_in_a_sparse_mesh_a_jump_of_one_regions_clocks_is_ignored_and_one_of_all_is_followed() {
    const HOUR_MS: i64 = 3_600_000;
    play(&plan(true, None), async |s| {
        settle(&s).await;
        pause(6_000).await;
        let [leaf, other, _] = leaves(&s);
        let time_of_write = async |key: &str| {
            let response = s.request(leaf, Method::PUT, &format!("/v1/kv/data/{key}"), &[], "v").await;
            response.version().expect("the write is accepted").hlc.wall().millis()
        };
        let before = time_of_write("before").await;
        (leaf % 3..DAEMONS).step_by(3).for_each(|daemon| s.set_clock(daemon, HOUR_MS));
        pause(10_000).await;
        assert!(time_of_write("during").await < before + 60_000);
        (0..DAEMONS).for_each(|daemon| s.set_clock(daemon, HOUR_MS));
        pause(10_000).await;
        assert!(time_of_write("after").await > before + HOUR_MS.unsigned_abs());
        let token = write(&s, leaf, "data/last", "v").await;
        assert_eq!(read(&s, other, "data/last", &token).await, "v");
    });
}
