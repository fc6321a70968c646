//! Anti-entropy on real daemons: after a partition that outlasts the hints, and on an operator's request.

use std::time::Duration;

use serde_json::Value;
use tests::process::{Authority, Daemon, Spec, free_address, until};

/// Longer than a connection's idle timeout.
const CONNECTION_LOST: Duration = Duration::from_secs(5);

/// Settings for an emulated link to `region` at `address`, hints that are kept for a second, and repair every one to two seconds.
fn settings(region: &str, address: std::net::SocketAddr) -> String {
    format!(
        "[emulation]\nenabled = true\n[[emulation.links]]\naddress = \"{address}\"\nregion = \"{region}\"\none_way = \"5ms\"\n\
         [replication]\nhint_age_max = \"1s\"\nrepair_interval_min = \"1s\"\nrepair_interval_max = \"2s\"\n"
    )
}

fn report(daemon: &Daemon) -> Value {
    let (status, body) = daemon.admin("GET", "/v1/admin/replication", b"").expect("a response");
    assert_eq!(status, 200);
    serde_json::from_slice(&body).expect("JSON")
}

/// Whether every slot has a replica on each of two daemons, and none moves.
fn is_placed(daemon: &Daemon) -> bool {
    let response = daemon.admin("GET", "/v1/admin/placement", b"").map(|(_, body)| body).unwrap_or_default();
    let response = String::from_utf8_lossy(&response).into_owned();
    response.matches(":4096").count() >= 3 && response.contains("\"slots_moving\":0")
}

/// Whether the daemon has stopped keeping hints for its only peer.
fn is_lapsed(daemon: &Daemon) -> bool {
    report(daemon)["peers"][0]["lapsed_since"].is_u64()
}

fn cut(daemon: &Daemon, region: &str, what: &str) {
    let body = format!("{{\"region\": \"{region}\", \"cut\": \"{what}\"}}");
    assert_eq!(daemon.admin("PUT", "/v1/admin/emulation", body.as_bytes()).map(|(status, _)| status), Some(200));
}

#[test]
fn e5_e6_e7_anti_entropy_repairs_writes_and_deletes_after_a_partition_that_outlasts_the_hints() {
    let authority = Authority::new();
    let far = free_address();
    let first = Daemon::ready(&authority, &Spec::new("us-east", 1).with(&settings("eu-west", far)));
    let kept = "[replication]\nhint_age_max = \"1s\"\nrepair_interval_min = \"1s\"\nrepair_interval_max = \"2s\"\n";
    let second = Daemon::start_at(&authority, &Spec::new("eu-west", 2).joining(&first).with(kept), far);
    second.wait_ready();
    until("both are members", || first.members() == 2 && second.members() == 2);
    until("both are replicas", || is_placed(&first) && is_placed(&second));
    assert_eq!(first.put("/v1/kv/data/deleted", b"0"), 204);
    assert_eq!(first.put("/v1/kv/data/changed", b"0"), 204);
    until("both have it", || second.get("/v1/kv/data/changed").is_some() && second.get("/v1/kv/data/deleted").is_some());

    cut(&first, "eu-west", "both");
    // Wait until the connection times out. Otherwise QUIC would retransmit the writes after the partition.
    std::thread::sleep(CONNECTION_LOST);
    assert_eq!(first.put("/v1/kv/data/here", b"1"), 204);
    assert_eq!(first.put("/v1/kv/data/changed", b"1"), 204);
    assert_eq!(first.http("DELETE", "/v1/kv/data/deleted", b"").map(|(status, _)| status), Some(204));
    assert_eq!(second.put("/v1/kv/data/there", b"2"), 204);
    until("each has lapsed for the other", || is_lapsed(&first) && is_lapsed(&second));
    // Lapsed entries are trimmed from the log only by a later write.
    for n in 0..10 {
        assert_eq!((first.put(&format!("/v1/kv/data/later{n}"), b"3"), second.put(&format!("/v1/kv/data/late{n}"), b"3")), (204, 204));
        std::thread::sleep(Duration::from_millis(200));
    }
    assert!(first.metric("isochrone_node_lapsed_peers") > 0.0);

    cut(&first, "eu-west", "none");
    until("each has the other's writes", || {
        second.get("/v1/kv/data/here").as_deref() == Some(b"1")
            && second.get("/v1/kv/data/changed").as_deref() == Some(b"1")
            && second.get("/v1/kv/data/deleted").is_none()
            && first.get("/v1/kv/data/there").as_deref() == Some(b"2")
    });
    until("nobody is lapsed", || !is_lapsed(&first) && !is_lapsed(&second));
    let pulled = |daemon: &Daemon| daemon.metric("isochrone_repair_keys_pulled_total");
    assert!(pulled(&first) + pulled(&second) >= 1.0, "anti-entropy fetched the trimmed writes");
    assert!(first.metric("isochrone_repair_sent_bytes_total") > 0.0);
    until("the tombstone is collected", || {
        let stable = |daemon: &Daemon| daemon.metric("isochrone_node_forgotten_total") > 0.0;
        stable(&first) || stable(&second)
    });
    assert_eq!((first.get("/v1/kv/data/deleted"), second.get("/v1/kv/data/deleted")), (None, None));
}

/// Runs a repair, and returns the status and its last progress line. The body is chunked, so it also has lines with chunk sizes.
fn repair(daemon: &Daemon) -> (u16, Value) {
    let (status, lines) = daemon.admin("POST", "/v1/admin/repair", b"").expect("a response");
    let last = lines.split(|byte| *byte == b'\n').rfind(|line| line.starts_with(b"{")).expect("a line");
    (status, serde_json::from_slice(last).expect("JSON"))
}

#[test]
fn e6_a_manual_repair_compares_all_slots_and_reports_progress() {
    let authority = Authority::new();
    let first = Daemon::ready(&authority, &Spec::new("us-east", 1));
    let second = Daemon::ready(&authority, &Spec::new("eu-west", 2).joining(&first));
    until("both are members", || first.members() == 2 && second.members() == 2);
    for key in 0..20 {
        assert_eq!(first.put(&format!("/v1/kv/data/{key}"), b"value"), 204);
    }
    until("both have them", || (0..20).all(|key| second.get(&format!("/v1/kv/data/{key}")).is_some()));
    // Retry, because there is nothing to compare until the daemon is a replica. While it becomes one, its peer may be in a later phase of
    // the move and refuse.
    let mut last = (0, Value::Null);
    until("it compares all slots", || {
        last = repair(&second);
        last.1["slots_done"].as_u64() == Some(4096) && last.1["failures"].as_array().is_some_and(Vec::is_empty)
    });
    let (status, last) = last;
    assert_eq!((status, &last["done"]), (200, &Value::Bool(true)), "{last}");
    assert_eq!(last["keys_differing"].as_u64(), Some(0), "{last}");
    until("nothing is of concern", || report(&second)["concerns"].as_array().is_some_and(Vec::is_empty));
    let unknown = second.admin("POST", "/v1/admin/repair", br#"{"namespace": "nothing"}"#);
    assert_eq!(unknown.map(|(status, _)| status), Some(404));
    let evictable = second.admin("POST", "/v1/admin/repair", br#"{"namespace": "cache"}"#);
    assert_eq!(evictable.map(|(status, _)| status), Some(200));
}
