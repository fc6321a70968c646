//! Each test plants a fault in the reports of a healthy cluster.

use serde_json::Value;

use super::*;

/// The findings for the daemons a, b and c, with these changes to their reports.
fn findings(changes: &[(&str, Value)]) -> Vec<String> {
    let report = |others: [&str; 2]| {
        let mut report: Value = serde_json::from_str(include_str!("../../../server/src/survey/messages.json")).expect("JSON");
        report["links"] = json!(others.map(|node| json!({ "node": node, "state": "healthy", "loss_permille": 0, "clock_offset_ms": 0 })));
        report["certificate_problems"] = json!([]);
        report["refused_commands"] = json!([]);
        report["lock_patterns"] = json!([]);
        report
    };
    let mut all = json!({ "a": report(["b", "c"]), "b": report(["a", "c"]), "c": report(["a", "b"]) });
    for (place, value) in changes {
        *all.pointer_mut(place).expect("it is there") = value.clone();
    }
    let daemons = json!(["a", "b", "c"].map(|node| json!({ "node": node, "region": node, "report": all[node], "is_older": false })));
    let checks = run_checks(&ExaminedCluster(serde_json::from_value(daemons).expect("daemons")), WallMicros(1_000_000));
    let lines = checks.iter().flat_map(|check| {
        check.findings.iter().map(|finding| {
            format!("{:?} {} {}: {}. {}", finding.level, check.check, finding.daemons.join(","), finding.what, finding.advice)
        })
    });
    lines.collect()
}

#[test]
fn each_fault_is_found_once_and_none_in_a_healthy_cluster() {
    assert_eq!(findings(&[]), [""; 0]);
    for (place, value, expected) in [
        ("/b/brief/signing", json!("wrong_seal_key"), "Warning renewal b: its seal.key"),
        ("/b/brief/signing", json!("untrusted_issuer"), "Warning renewal b: the issuer's CA"),
        ("/b/is_renewal_overdue", json!(true), "Problem renewal b"),
        ("/b/lacks_seeds", json!(true), "Warning seeds b: `peer.join` is empty"),
        ("/b/certificate_problems", json!([{ "is_outage": true, "description": "none for a.test" }]), "Problem https b: none for a.test"),
        ("/b/refused_commands", json!([{ "name": "xadd", "calls": 3 }]), "Warning redis b: calls of XADD since the daemon started: 3"),
        ("/b/lock_patterns", json!([{ "namespace": "cache", "patterns": ["lock:*"] }]), "Warning redis b: keys in `cache` look like locks"),
        ("/b/remote_waits/0/waited", json!(600), "Warning placement b: 600 of 1000 requests to `data`"),
        ("/b/level", json!("warn"), "Warning daemons b"),
        ("/a/certificates/0/due", json!(0), "Warning certificates a"),
        ("/a/certificates/0", json!({ "ends": 1 }), "Problem certificates a"),
        ("/a/knocks/0/error", json!("no response"), "Warning ports a: UDP does not reach b at"),
        ("/a/knocks/0", json!({ "error": "no response" }), "Problem ports a: UDP does not reach the seed"),
        ("/a/knocks/0/payload_bytes", json!(1232), "Warning mtu a"),
        ("/a/knocks/0/payload_bytes", json!(0), "Problem mtu a"),
        ("/c/links/0/state", json!("unheard"), "Problem routes c: one-way link: receives from a"),
        ("/c/links/1/loss_permille", json!(50), "Warning routes c: 5 %"),
        ("/c/machine/descriptors_max", json!(1024), "Warning descriptors c"),
        ("/c/machine/descriptors_open", json!(60_000), "Problem descriptors c"),
        ("/c/machine/buffer_bytes", json!(212_992), "Warning buffers c"),
        ("/c/machine/memory_bytes", json!(512 << 20), "Warning memory c"),
        ("/c/machine/disk/sync_ms", json!(150), "Problem disks c"),
        ("/c/machine/disk/bytes_per_second", json!(5_000_000), "Warning disks c"),
        ("/c/machine/disk_error", json!("read-only"), "Problem disks c"),
        ("/c/machine/is_volatile", json!(true), "Problem disks c"),
        ("/c/machine/free_bytes", json!(1000), "Problem disks c"),
        ("/c/disk_bytes", json!(8500), "Warning disks c"),
        ("/c/region_cache_bytes", json!(1000), "Warning caches c"),
    ] {
        let found = findings(&[(place, value)]);
        assert!(found.len() == 1 && found[0].starts_with(expected), "{place}: {found:?}");
    }
}

#[test]
fn a_wrong_clock_is_distinguished_from_an_asymmetric_route() {
    let offsets = [
        ("/a/links/1/clock_offset_ms", json!(700)),
        ("/c/links/0/clock_offset_ms", json!(-700)),
        ("/b/links/1/clock_offset_ms", json!(700)),
        ("/c/links/1/clock_offset_ms", json!(-700)),
    ];
    let (clock, route) = (findings(&offsets), findings(&offsets[..2]));
    assert!(clock.len() == 1 && clock[0].starts_with("Problem clocks c: its clock is 700 ms ahead"), "{clock:?}");
    assert!(
        route.len() == 1 && route[0].contains("c: asymmetric routing: the path via b and a back to this daemon takes 1400 ms"),
        "{route:?}"
    );
    assert_eq!(findings(&offsets[1..2]), [""; 0], "only one end read its heartbeats late");
}

#[test]
fn a_lagging_daemon_is_distinguished_from_one_in_another_cluster() {
    let lagging = findings(&[("/c/view/revision", json!(0))]);
    assert!(lagging[0].starts_with("Problem views a,b") && lagging[1].contains("are split"), "{lagging:?}");
    assert!(findings(&[("/c/view/members", json!(["z"]))])[0].contains("separate clusters"));
}

#[test]
fn a_daemon_behind_a_small_mtu_is_distinguished_from_a_stopped_one() {
    let running = findings(&[("/b", Value::Null)]);
    assert!(running[0].contains("It is running") && running[1].starts_with("Problem mtu b"), "{running:?}");
    let unlinked = [("/b", Value::Null), ("/a/links/0/state", json!("silent")), ("/c/links/1/state", json!("silent"))];
    let found = findings(&unlinked);
    assert!(found[0].contains("has no link") && found[0].contains("MTU"), "{found:?}");
    let stopped = findings(&[&unlinked[..], &[("/a/knocks/0/error", json!("refused")), ("/c/knocks/0/error", json!("refused"))]].concat());
    assert!(stopped[0].contains("Start it") && !stopped.concat().contains("Problem mtu"), "{stopped:?}");
}

#[test]
fn renewal_is_a_problem_only_if_no_member_can_possibly_sign() {
    let found = |[a, b, c]: [&str; 3]| {
        findings(&[("/a/brief/signing", json!(a)), ("/b/brief/signing", json!(b)), ("/c/brief/signing", json!(c))]).concat()
    };
    assert!(found(["no_seal_key", "wrong_seal_key", "no_seal_key"]).starts_with("Problem renewal a,b,c: no reachable member"));
    assert!(found(["no_seal_key", "issuer_expiring", "no_seal_key"]).contains("create a new CA"));
    assert!(found(["no_seal_key", "signer", "no_seal_key"]).starts_with("Warning renewal b: it is the only member"));
    for sound in [["not_delegated"; 3], ["no_seal_key", "unknown", "no_seal_key"], ["signer", "signer", "no_seal_key"]] {
        assert_eq!(found(sound), "", "{sound:?}");
    }
}
