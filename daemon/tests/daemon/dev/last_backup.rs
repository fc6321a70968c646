//! Every daemon reports the age of the last backup, whichever of them made it.

use isochrone_test_origin::until_within;
use serde_json::Value;

use crate::dev::{Dev, TIMEOUT, run, succeed};

#[test]
fn all_daemons_report_a_stale_backup_even_after_a_restart() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (state, safe) = (scratch.path(), scratch.path().join("safe").display().to_string());
    let gauge = |dev: &Dev, region, name: &str| {
        let metrics = dev.send_request(region, "admin", "GET /metrics", "").1;
        metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok()).map(|seconds| seconds as u64)
    };
    let last = |dev: &Dev, region| gauge(dev, region, "isochrone_backup_last_success_timestamp_seconds");
    let dev = Dev::start(&state.join("dev"));
    until_within("no backup is reported", TIMEOUT, || (0..3).all(|region| last(&dev, region) == Some(0)));
    succeed(&["backup", "--to", &safe, "--stale-after", "1s", "--admin-url", &dev.region(0, "admin")], state);
    let at = last(&dev, 0);
    assert!(at > Some(0), "{at:?}");
    assert_eq!([last(&dev, 1), last(&dev, 2)], [at; 2]);
    assert!(dev.end("-TERM"));

    let dev = Dev::start(&state.join("dev"));
    until_within("it is still known", TIMEOUT, || last(&dev, 2) == at && gauge(&dev, 2, "isochrone_backup_stale_after_seconds") == Some(1));
    until_within("the status says so", TIMEOUT, || {
        dev.send_request(1, "admin", "GET /v1/admin/status", "").1.contains("the last backup is")
    });
    let doctor = run(&["doctor", "-o", "json", "--admin-url", &dev.region(2, "admin")], state);
    let report: Value = serde_json::from_slice(&doctor.stdout).expect("JSON");
    let check = report["checks"].as_array().expect("a list").iter().find(|check| check["check"] == "backups");
    assert_eq!(check.expect("it is checked")["findings"][0]["level"], "warning");
}
