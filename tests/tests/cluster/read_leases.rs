//! Read leases on real daemons (Q23 to Q27).

use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use serde_json::Value;
use tests::process::{Daemon, binary, regions, until};

const FLAG: &str = "/v1/kv/flags/checkout";
const LEASED_READS: &str = "isochrone_strong_leased_reads_total";

fn cluster() -> Vec<Daemon> {
    let daemons = regions(&["us-east", "eu-west", "ap-northeast"], |_, _| 5);
    daemons[0].apply("[[namespace]]\nname = \"flags\"\nmode = \"strong\"\nread_leases = true\n");
    until("every daemon has the namespace", || daemons.iter().all(|daemon| daemon.put(FLAG, b"old") < 300));
    daemons
}

fn lease(daemon: &Daemon) {
    let before = daemon.metric(LEASED_READS);
    until("a lease serves the read", || daemon.get(FLAG).is_some() && daemon.metric(LEASED_READS) > before);
}

#[test]
fn q25_a_paused_holder_does_not_serve_the_value_that_was_replaced_meanwhile() {
    let daemons = cluster();
    lease(&daemons[2]);
    daemons[2].signal("STOP");
    assert_eq!(daemons[0].put(FLAG, b"new"), 204);
    let read = std::thread::scope(|scope| {
        // The request is in the socket before the daemon can hear of the revocation.
        let address = daemons[2].http;
        let read = scope.spawn(move || tests::process::request(address, "GET", FLAG, b""));
        sleep(Duration::from_millis(100));
        daemons[2].signal("CONT");
        read.join().expect("no panic")
    });
    assert_ne!(read, Some((200, b"old".to_vec())));
    until("it serves the new value", || daemons[2].get(FLAG).as_deref() == Some(b"new"));

    let sum = |name| daemons.iter().map(|daemon| daemon.metric(name)).sum::<f64>();
    assert!(sum("isochrone_strong_lease_revocations_total") >= 1.0);
    assert!(sum("isochrone_strong_lease_wait_seconds_count") >= 1.0);
}

#[test]
fn verify_checks_leased_reads_while_daemons_are_paused_and_killed() {
    let mut daemons = cluster();
    let mut verify = Command::new(binary());
    verify.args(["verify", "--for", "12s", "--clients", "1", "--strong-namespace", "flags", "-o", "json"]);
    for daemon in &daemons {
        verify.args(["--url", &format!("http://{}", daemon.http)]);
    }
    let verify = verify.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it starts");
    until("its reads are leased", || daemons.iter().map(|daemon| daemon.metric(LEASED_READS)).sum::<f64>() >= 20.0);
    daemons[2].signal("STOP");
    sleep(Duration::from_secs(3));
    daemons[2].signal("CONT");
    sleep(Duration::from_secs(2));
    daemons[1].kill();
    daemons[1].start_again();

    let output = verify.wait_with_output().expect("it ends");
    assert!(output.status.success(), "{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert!(report["leased_reads"].as_u64() > Some(0), "{report}");
}
