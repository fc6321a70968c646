//! A daemon that is unreachable for too long is retired (E7). It later rejoins automatically with an empty store.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tests::process::{Authority, Daemon, Spec, free_address, regions, until};

/// The minimum that the setting allows.
const AWAY: &str = "[council]\naway_max = \"10s\"\n";

fn emulated(links: &[(&str, SocketAddr)]) -> String {
    let link = |(region, address): &(&str, SocketAddr)| {
        format!("[[emulation.links]]\naddress = \"{address}\"\nregion = \"{region}\"\none_way = \"5ms\"\n")
    };
    format!("{AWAY}[emulation]\nenabled = true\n{}", links.iter().map(link).collect::<String>())
}

fn cut(daemon: &Daemon, how: &str) {
    for region in ["eu-west", "ap-northeast"] {
        let body = format!("{{\"region\": \"{region}\", \"cut\": \"{how}\"}}");
        assert_eq!(daemon.admin("PUT", "/v1/admin/emulation", body.as_bytes()).map(|(status, _)| status), Some(200));
    }
}

/// Whether three daemons vote and hold every key, and no slot moves, as a daemon sees it.
fn is_settled(daemon: &Daemon) -> bool {
    let get = |path| daemon.admin("GET", path, b"").map(|(_, body)| String::from_utf8_lossy(&body).into_owned()).unwrap_or_default();
    let votes = get("/v1/admin/members").matches("\"voter\":true").count();
    let replicas = get("/v1/admin/placement/data/kept").matches("\"liveness\"").count();
    (votes, replicas) == (3, 3) && get("/v1/admin/status").contains("\"slots_moving\":0")
}

/// Finds the directory to which a daemon moved its old data when it started over.
fn kept(data_dir: &Path) -> Option<PathBuf> {
    let mut entries = fs::read_dir(data_dir).ok()?.filter_map(Result::ok).map(|entry| entry.path());
    entries.find(|path| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("removed-")))
}

/// The bootstrap node is the partitioned one. Its settings have no seeds, and it must not bootstrap a second cluster.
#[test]
fn e7_a_daemon_that_was_away_for_too_long_starts_over_and_never_resurrects() {
    let authority = Authority::new();
    let (eu, ap) = (free_address(), free_address());
    let links = emulated(&[("eu-west", eu), ("ap-northeast", ap)]);
    let mut first = Daemon::ready(&authority, &Spec::new("us-east", 1).with(&links));
    let second = Daemon::start_at(&authority, &Spec::new("eu-west", 2).joining(&first).with(AWAY), eu);
    let third = Daemon::start_at(&authority, &Spec::new("ap-northeast", 3).joining(&first).with(AWAY), ap);
    second.wait_ready();
    third.wait_ready();
    until("three vote and every slot is in its place", || [&first, &second, &third].into_iter().all(is_settled));
    assert_eq!(second.put("/v1/kv/data/deleted", b"old"), 204);
    assert_eq!(second.put("/v1/kv/data/kept", b"here"), 204);
    until("the bootstrap node has them", || first.get("/v1/kv/data/deleted").is_some() && first.get("/v1/kv/data/kept").is_some());

    cut(&first, "both");
    assert_eq!(first.put("/v1/kv/data/alone", b"taken while away"), 204, "E5");
    assert_eq!(second.http("DELETE", "/v1/kv/data/deleted", b"").map(|(status, _)| status), Some(204));
    until("the bootstrap node is retired", || second.members() == 2 && third.members() == 2);
    let retired = |daemon: &Daemon| daemon.metric("isochrone_council_retired_total");
    until("and that is counted", || retired(&second) + retired(&third) == 1.0);
    std::thread::sleep(Duration::from_secs(3)); // the retired node no longer holds back tombstone collection

    cut(&first, "none");
    assert_eq!(first.wait_end().code(), Some(8), "the exit code requests a restart");
    let folder = kept(&first.dir.path().join("data")).expect("its old data is kept");
    let lines = fs::read_to_string(folder.join("unacknowledged/data.ndjson")).expect("listed");
    assert!(lines.contains("\"alone\"") && !lines.contains("\"kept\""), "{lines}");

    first.start_again();
    first.wait_ready();
    until("all are members of one cluster", || [&first, &second, &third].iter().all(|daemon| daemon.members() == 3));
    until("it is filled", || first.get("/v1/kv/data/kept").as_deref() == Some(b"here"));
    for daemon in [&first, &second, &third] {
        assert_eq!(daemon.get("/v1/kv/data/deleted"), None, "E7");
    }
    assert_eq!(first.put("/v1/kv/data/back", b"again"), 204);
    until("it takes part again", || second.get("/v1/kv/data/back").is_some() && third.get("/v1/kv/data/back").is_some());
    until("its decision is carried out", || folder.join("start-over.json").exists());
    assert!(folder.join("data.redb").exists() && folder.join("council.redb").exists());
}

#[test]
fn m12_a_daemon_that_is_restored_from_a_snapshot_starts_over_and_counters_stay_equal() {
    let mut daemons = regions(&["us-east", "eu-west", "ap-northeast"], |_, _| 1);
    until("three vote", || daemons.iter().all(is_settled));
    let add = |daemon: &Daemon, amount: u32| {
        let body = format!("{{\"add\": {amount}}}");
        assert_eq!(daemon.http("POST", "/v1/counters/data/n?consistency=quorum", body.as_bytes()).map(|(status, _)| status), Some(200));
    };
    let (data, snapshot) = (daemons[2].dir.path().join("data"), daemons[2].dir.path().join("snapshot"));
    add(&daemons[2], 1);
    daemons[2].kill();
    assert!(Command::new("cp").args(["-a", "--sparse=always"]).args([&data, &snapshot]).status().expect("cp runs").success());
    daemons[2].start_again();
    daemons[2].wait_ready();
    add(&daemons[2], 10);
    daemons[2].kill();
    fs::remove_dir_all(&data).and_then(|()| fs::rename(&snapshot, &data)).expect("restored");

    daemons[2].start_again();
    assert_eq!(daemons[2].wait_end().code(), Some(8), "the exit code requests a restart");
    daemons[2].start_again();
    daemons[2].wait_ready();
    until("it is a replica again", || daemons.iter().all(is_settled));
    add(&daemons[2], 100);
    let sum = |daemon: &Daemon| daemon.get("/v1/counters/data/n").map(|body| String::from_utf8_lossy(&body).trim().to_owned());
    until("all have every addition", || daemons.iter().all(|daemon| sum(daemon).as_deref() == Some("{\"value\":111}")));
}
