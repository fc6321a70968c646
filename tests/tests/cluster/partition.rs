//! Partitions on the emulated network that `dev` uses. A partitioned daemon accepts writes and delivers them after healing.

use tests::process::{Authority, Daemon, Spec, free_address, links, until};

/// Starts two regions with one daemon each. The second can be partitioned, and has `settings` in its node file.
fn both(settings: &str) -> [Daemon; 2] {
    let authority = Authority::new();
    let far = free_address();
    let first = Daemon::ready(&authority, &Spec::new("us-east", 1).with(&links([("eu-west", far, 5)])));
    let second = Daemon::start_at(&authority, &Spec::new("eu-west", 2).joining(&first).with(settings), far);
    second.wait_ready();
    until("both are members", || first.members() == 2 && second.members() == 2);
    [first, second]
}

/// Partitions the second region (`"both"`), or heals the partition (`"none"`).
fn cut(first: &Daemon, how: &str) {
    let response = first.admin("PUT", "/v1/admin/emulation", format!(r#"{{"region": "eu-west", "cut": "{how}"}}"#).as_bytes());
    assert_eq!(response.map(|(status, _)| status), Some(200));
}

/// A majority needs both daemons, so neither has one during the partition.
#[test]
fn q17_a_partitioned_region_serves_local_reads_of_keys_written_or_read_there() {
    let [first, second] = both("");
    until("both hold slots", || first.holders() == 2 && second.holders() == 2);
    assert_eq!(second.put("/v1/kv/strong/written", b"here"), 201);
    assert_eq!(first.get("/v1/kv/strong/written").as_deref(), Some(b"here".as_slice()));

    cut(&first, "both");
    for daemon in [&first, &second] {
        assert_eq!(daemon.get("/v1/kv/strong/written?consistency=local").as_deref(), Some(b"here".as_slice()));
        assert_eq!(daemon.get("/v1/kv/strong/written"), None, "a strong read needs a quorum");
    }
}

/// Without a quorum, a local read does not wait for a quorum read that would only refresh its copy.
#[test]
fn q17_a_partitioned_region_immediately_serves_prefetched_keys() {
    let [first, second] = both("[strong]\nlocal_age_max = \"0s\"\ndeadline = \"10min\"\n");
    until("both hold slots", || first.holders() == 2 && second.holders() == 2);
    assert_eq!(first.put("/v1/kv/strong/written", b"there"), 201);
    until("it is prefetched", || second.metric("isochrone_strong_prefetched_total") >= 1.0);

    cut(&first, "both");
    assert_eq!(second.get("/v1/kv/strong/written?consistency=local").as_deref(), Some(b"there".as_slice()));
}

#[test]
fn e5_a_partitioned_daemon_accepts_writes_and_delivers_them_after_healing() {
    let [first, second] = both("");
    cut(&first, "both");
    assert_eq!(first.put("/v1/kv/data/here", b"1"), 204);
    assert_eq!(second.put("/v1/kv/data/there", b"2"), 204);
    assert_eq!(second.get("/v1/kv/data/here"), None);

    cut(&first, "none");
    until("each has the other's write", || {
        second.get("/v1/kv/data/here").as_deref() == Some(b"1") && first.get("/v1/kv/data/there").as_deref() == Some(b"2")
    });
}
