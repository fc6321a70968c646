//! A token with the `monitor` right, and `doctor`'s check of `peer.join`, against real daemons.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::path::Path;
use std::process::Output;

use isochrone_test_origin::until_within;
use sha2::{Digest, Sha256};

use crate::dev::{Dev, TIMEOUT, isochrone};
use crate::is_alive;

const MONITOR: &str = "text-of-the-monitor-token";

fn run_as(dev: &Dev, token: &str, words: &[&str]) -> Output {
    isochrone().args(words).args(["--admin-url", &dev.region(0, "admin")]).env("ISOCHRONE_TOKEN", token).output().expect("started")
}

/// The whole response of the first region.
fn request(dev: &Dev, listener: &str, token: &str, line: &str) -> String {
    let mut stream = TcpStream::connect(dev.region(0, listener).trim_start_matches("http://")).expect("it listens");
    write!(stream, "{line} HTTP/1.0\r\nauthorization: Bearer {token}\r\ncontent-length: 0\r\n\r\n").expect("sent");
    std::io::read_to_string(stream).expect("a response")
}

fn apply_monitor_token(dev: &Dev, admin: &str, dir: &Path) -> Output {
    let current = String::from_utf8(run_as(dev, admin, &["apply", "--show"]).stdout).expect("text");
    let hash: String = Sha256::digest(MONITOR).iter().map(|byte| format!("{byte:02x}")).collect();
    let token = format!("\n[[token]]\nname = 'ops'\nsha256 = '{hash}'\nrights = [{{ namespace = '*', allow = ['monitor'] }}]\n");
    let file = dir.join("cluster.toml");
    fs::write(&file, current + &token).expect("written");
    run_as(dev, admin, &["apply", file.to_str().expect("text")])
}

#[test]
fn a_monitor_token_runs_doctor_and_status_but_sees_no_key() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dev = Dev::start_with(&scratch.path().join("dev"), &["--set", "auth.mode=tokens"]);
    let admin = fs::read_to_string(scratch.path().join("dev/us-east/data/first-token")).expect("the first token");
    let admin = admin.trim();
    until_within("the token is applied", TIMEOUT, || apply_monitor_token(&dev, admin, scratch.path()).status.success());
    until_within("the admin sees a hot key", TIMEOUT, || {
        for _ in 0..20 {
            request(&dev, "http", admin, "GET /v1/kv/data/private-name");
        }
        request(&dev, "admin", admin, "GET /v1/admin/daemons").contains("private-name")
    });

    for line in ["GET /v1/admin/daemons", "POST /v1/admin/examine", "GET /v1/admin/status", "GET /v1/admin/sites", "GET /metrics"] {
        let response = request(&dev, "admin", MONITOR, line);
        assert!(response[9..].starts_with("200") && !response.contains("private-name"), "{line}: {response}");
    }
    for line in ["GET /v1/kv/data/private-name", "GET /v1/kv/data", "GET /v1/watch/data", "PUT /v1/kv/data/a", "GET /v1/locks/a"] {
        let response = request(&dev, "http", MONITOR, line);
        assert!(response[9..].starts_with("403"), "{line}: {response}");
    }
    assert!(run_as(&dev, MONITOR, &["status"]).status.success());
    assert!(!run_as(&dev, MONITOR, &["apply", "--show"]).status.success());
    let doctor = || String::from_utf8(run_as(&dev, MONITOR, &["doctor"]).stdout).expect("text");
    until_within("doctor examines all daemons, and does not warn of dev's `peer.join`", TIMEOUT, || {
        let report = doctor();
        report.contains("UDP gets through on 6 paths") && report.contains("ok       seeds")
    });
}

#[test]
fn doctor_warns_of_missing_seeds_and_a_monitor_token_can_be_added_while_a_member_is_down() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dev = Dev::start_with(&scratch.path().join("dev"), &["--set", "emulation.enabled=false"]);
    until_within("doctor names the first daemon alone", TIMEOUT, || {
        String::from_utf8_lossy(&run_as(&dev, "unused", &["doctor"]).stdout)
            .contains("WARNING  seeds         us-east: `peer.join` is empty")
    });

    crate::send_signal("-KILL", dev.pids()[2]);
    until_within("it has ended", TIMEOUT, || !is_alive(dev.pids()[2]));
    let applied = apply_monitor_token(&dev, "unused", scratch.path());
    let message = String::from_utf8_lossy(&applied.stdout);
    assert!(applied.status.success() && message.contains("in ap-northeast: it is unreachable"), "{applied:?}");
}
