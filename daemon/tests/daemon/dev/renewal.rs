//! How three real daemons report the state of certificate renewal.

use std::fs;

use isochrone_test_origin::until_within;

use crate::dev::{Dev, TIMEOUT, run, succeed};

#[test]
fn renewal_that_cannot_work_is_reported_until_it_is_repaired() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (state, dir) = (scratch.path(), scratch.path().join("dev"));
    let dev = Dev::start_with(&dir, &["--set", "lifecycle.renew_check=1s", "--set", "survey.interval=200ms"]);
    let (ca, admin) = (dir.join("ca").display().to_string(), dev.region(0, "admin"));
    let doctor_says = |text: &str| until_within(text, TIMEOUT, || dev.doctor(state).contains(text));
    let metric_is = |region, line: &str| {
        let line = format!("\nisochrone_certificate_renewal_{line}\n");
        until_within(&line, TIMEOUT, || dev.send_request(region, "admin", "GET /metrics", "").1.contains(&line));
    };
    let copy_key = |from: &str, region: &str| fs::copy(dir.join(from), dir.join(region).join("seal.key")).expect("copied");
    doctor_says("manual; ");

    succeed(&["certs", "delegate", "--ca-dir", &ca, "--admin-url", &admin], state);
    copy_key("ca/ca.key", "eu-west");
    doctor_says("PROBLEM  renewal       ap-northeast, eu-west, us-east: no reachable member can renew");
    metric_is(2, "failing 1");
    until_within("status reports it", TIMEOUT, || {
        String::from_utf8_lossy(&run(&["status", "--admin-url", &admin], state).stdout).contains("seal.key")
    });

    copy_key("ca/seal.key", "us-east");
    doctor_says("us-east: it is the only member that can renew");
    doctor_says("eu-west: its seal.key does not decrypt");
    let unconfirmed = run(&["leave", "--admin-url", &admin], state);
    assert!(String::from_utf8_lossy(&unconfirmed.stderr).contains("no reachable member can renew"), "{unconfirmed:?}");
    copy_key("ca/seal.key", "eu-west");
    doctor_says("automatic; 2 of 3 members can sign");
    metric_is(2, "signers 2");
    metric_is(2, "failing 0");

    // Certificates are backdated by a day, so this one is due at once. A directory keeps the renewed one from being written.
    let (node, obstacle) = (dir.join("ap-northeast").display().to_string(), dir.join("ap-northeast/data/renewed.pem"));
    fs::create_dir(&obstacle).expect("made");
    let flags = ["--cluster", "dev", "--region", "ap-northeast", "--valid-for", "20h", "--force"];
    succeed(&[&["certs", "node", "--ca-dir", &ca, "--dir", &node], &flags[..]].concat(), state);
    doctor_says("ap-northeast: its certificate is past half of its lifetime");
    fs::remove_dir(&obstacle).expect("removed");
    doctor_says("automatic; 2 of 3 members can sign");
}
