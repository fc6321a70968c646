//! What three real daemons report to clients, DNS health checks and operators: while healthy, while one is partitioned, and while one
//! drains.

use std::io::Write;
use std::net::TcpStream;
use std::path::Path;

use isochrone_test_origin::until_within;
use serde_json::{Value, json};

use crate::dev::{Dev, TIMEOUT, run, succeed};
use crate::is_alive;

impl Dev {
    pub(super) fn send_request(&self, region: usize, listener: &str, request: &str, body: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.region(region, listener).trim_start_matches("http://")).expect("it listens");
        stream.write_all(format!("{request} HTTP/1.0\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes()).expect("sent");
        let response = std::io::read_to_string(stream).expect("a response");
        (response[9..12].parse().expect("a status"), response.split_once("\r\n\r\n").expect("a head").1.to_owned())
    }

    fn json(&self, region: usize, listener: &str, path: &str) -> Value {
        serde_json::from_str(&self.send_request(region, listener, &format!("GET {path}"), "").1).expect("JSON")
    }

    /// The state of each region, as listed by the region `at`.
    fn listed_states(&self, at: usize) -> [Value; 3] {
        let list = self.json(at, "http", "/v1/regions");
        let regions = list["regions"].as_array().expect("a list");
        let state = |url: String| regions.iter().find(|region| region["daemons"][0]["url"] == url).map(|region| region["state"].clone());
        [0, 1, 2].map(|region| state(self.region(region, "http")).unwrap_or_default())
    }

    fn check_statuses(&self, region: usize) -> [u16; 3] {
        let checks = [("http", "GET /v1/health"), ("admin", "GET /v1/health?allow_cut_off"), ("admin", "GET /readyz")];
        checks.map(|(listener, request)| self.send_request(region, listener, request, "").0)
    }

    pub(super) fn doctor(&self, state: &Path) -> String {
        let words = ["doctor", "--settle", "0s", "--admin-url", &self.region(0, "admin"), "--also", &self.region(2, "admin")];
        String::from_utf8(run(&words, state).stdout).expect("text")
    }
}

#[test]
fn daemons_report_cluster_state_and_fail_the_dns_health_check_when_partitioned_or_draining() {
    let scratch = tempfile::tempdir().expect("a directory");
    let state = scratch.path();
    let dev = Dev::start_with(&state.join("dev"), &["--set", "survey.drain_notice=2min", "--set", "survey.interval=200ms"]);
    until_within("every region lists all as serving", TIMEOUT, || (0..3).all(|at| dev.listed_states(at) == ["serving"; 3]));
    for _ in 0..150 {
        dev.send_request(1, "http", "GET /v1/kv/data/hot", "");
    }
    until_within("the ports are found open", TIMEOUT, || dev.doctor(state).contains("UDP gets through on 6 paths"));
    let verified = succeed(&["verify", "--for", "1s", "--url", &dev.region(0, "http")], state);
    assert!(verified.contains("no violation") && verified.contains(&dev.region(2, "http")), "{verified}");
    until_within("one region reports another's figures", TIMEOUT, || {
        let report = &dev.json(0, "admin", "/v1/admin/daemons")["daemons"][1]["report"];
        let is_busy = |point: &Value| point["requests"].as_f64() > Some(5.0) && point["p99_ms"].is_number();
        report["hot_keys"].to_string().contains("\"data/hot\"") && report["hour"].as_array().is_some_and(|hour| hour.iter().any(is_busy))
    });
    until_within("no slot moves", TIMEOUT, || (0..3).all(|at| dev.json(at, "admin", "/v1/admin/placement")["slots_moving"] == 0));

    for region in ["us-east", "eu-west"] {
        dev.send_request(2, "admin", "PUT /v1/admin/emulation", &json!({ "region": region, "cut": "outgoing" }).to_string());
    }
    until_within("only the check for DNS fails, and only there", TIMEOUT, || {
        (dev.check_statuses(2), dev.check_statuses(0)) == ([503, 200, 200], [200; 3])
    });
    until_within("it still knows where the others are", TIMEOUT, || dev.listed_states(2) == ["unreachable", "unreachable", "cut_off"]);
    until_within("status and /readyz say the same", TIMEOUT, || {
        let (status, ready) =
            (succeed(&["status", "--admin-url", &dev.region(2, "admin")], state), dev.send_request(2, "admin", "GET /readyz", "").1);
        ready.starts_with("[!]partitioned from eu-west and us-east")
            && ready.replace("[!]", "PROBLEM: ").lines().next() == status.lines().next()
    });
    until_within("the doctor finds it", TIMEOUT, || dev.doctor(state).contains("eu-west, us-east: receives nothing from ap-northeast"));

    crate::send_signal("-TERM", dev.pids()[1]);
    until_within("it drains", TIMEOUT, || {
        dev.check_statuses(1) == [503; 3] && dev.listed_states(0) == ["serving", "draining", "unreachable"]
    });
    assert_eq!(dev.send_request(1, "http", "PUT /v1/kv/data/late", "still served").0, 204);
    crate::send_signal("-TERM", dev.pids()[1]);
    until_within("a second signal ends it", TIMEOUT, || !is_alive(dev.pids()[1]));
    for region in [0, 2] {
        crate::send_signal("-KILL", dev.pids()[region]);
    }
}
