//! End-to-end tests of `isochrone lock`: the real binary, real commands and signals, and fake daemons.

mod fake_daemon;

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::thread::sleep;
use std::time::Duration;

use http::Method;
use isochrone_test_origin::until;

use crate::is_alive;
use crate::lock::fake_daemon::Cluster;

/// A generous timeout for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A short lease that can still be renewed in time on a busy machine.
const TTL: Duration = Duration::from_millis(1500);

/// Builds the `isochrone lock` command. Resets SIGINT and SIGQUIT, which a shell ignores for background jobs such as these tests.
fn lock(cluster: &Cluster, flags: &[&str], script: &str) -> Command {
    let mut command = Command::new("/usr/bin/env");
    command.args(["--default-signal=INT,QUIT", env!("CARGO_BIN_EXE_isochrone")]);
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ISOCHRONE")) {
        command.env_remove(name);
    }
    command.args(["lock", "jobs/\u{e9}", "--ttl", "1500ms", "--url", &cluster.urls.join(",")]).args(flags);
    command.args(["--", "sh", "-c", script]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(cluster: &Cluster, flags: &[&str], script: &str) -> Output {
    lock(cluster, flags, script).output().expect("started")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn send(signal: &str, child: &Child) {
    crate::send_signal(signal, child.id());
}

/// Waits until the command has written its file, and returns the contents.
fn started(file: &Path) -> String {
    until("the command runs", || std::fs::read_to_string(file).is_ok_and(|text| text.ends_with('\n')));
    std::fs::read_to_string(file).expect("read")
}

#[test]
fn the_command_runs_under_the_lock_and_its_exit_status_is_passed_through() {
    let cluster = Cluster::of(1);
    let ended = run(&cluster, &["--owner", "ann"], "echo $ISOCHRONE_FENCE $ISOCHRONE_LOCK_TOKEN $ISOCHRONE_LOCK_LEASE; exit 7");
    assert_eq!((ended.status.code(), text(&ended.stdout).as_str()), (Some(7), "jobs/%C3%A9=1 1 lease 1\n"), "{}", text(&ended.stderr));
    assert!(cluster.lock().holder.is_none(), "it is released");
    assert_eq!(run(&cluster, &[], "kill -9 $$").status.code(), Some(137));
    assert_eq!(cluster.lock().token, 2);
    assert_eq!(cluster.count(&Method::DELETE), 2);
}

#[test]
fn a_command_that_cannot_be_run_releases_the_lock() {
    let cluster = Cluster::of(1);
    let mut command = lock(&cluster, &[], "");
    let missing = command.arg("x").env("PATH", "/nowhere").output().expect("started");
    assert_eq!(missing.status.code(), Some(127), "{}", text(&missing.stderr));
    assert!(text(&missing.stderr).contains("cannot run sh") && cluster.lock().holder.is_none());
}

#[test]
fn l2_the_lock_is_renewed_for_as_long_as_the_command_runs() {
    let cluster = Cluster::of(1);
    let ended = run(&cluster, &[], "sleep 4");
    assert_eq!((ended.status.code(), text(&ended.stderr).as_str()), (Some(0), ""));
    let renewed = cluster.count(&Method::PUT);
    assert!((6..=9).contains(&renewed), "every third of the ttl: {renewed}");
    assert_eq!(cluster.lock().token, 1, "no other client acquired it");
}

#[test]
fn failing_to_acquire_the_lock_is_exit_code_1_and_the_command_is_not_started() {
    let cluster = Cluster::of(1);
    cluster.grant_to("bo", TIMEOUT);
    let refused = run(&cluster, &["--wait", "0s"], "echo started");
    assert_eq!((refused.status.code(), text(&refused.stdout).as_str()), (Some(1), ""));
    let printed = text(&refused.stderr);
    assert!(printed.contains("held by `bo`") && printed.contains("not started"), "{printed}");
    assert_eq!(cluster.count(&Method::POST), 1);

    let mut nowhere = Cluster::of(1);
    nowhere.kill(0);
    let unreachable = run(&nowhere, &[], "echo started");
    assert_eq!((unreachable.status.code(), text(&unreachable.stdout).as_str()), (Some(1), ""));
    assert!(text(&unreachable.stderr).contains("cannot reach a daemon"), "{}", text(&unreachable.stderr));
}

#[test]
fn a_waiter_reports_the_holder_and_starts_with_a_fresh_lease() {
    let cluster = Cluster::of(1);
    cluster.grant_to("bo", TTL * 2);
    let ended = run(&cluster, &["--wait", "20s"], "echo $ISOCHRONE_LOCK_TOKEN");
    assert_eq!((ended.status.code(), text(&ended.stdout).as_str()), (Some(0), "2\n"));
    let printed = text(&ended.stderr);
    assert!(printed.contains("held by `bo`") && printed.contains("waiting for up to 20 s"), "{printed}");
    assert_eq!(cluster.lock().log[2].0, Method::PUT, "renewed before the command starts, because the time of the grant is unknown");
}

#[test]
fn a_lost_lock_stops_the_command_and_is_not_released() {
    let (cluster, dir) = (Cluster::of(1), tempfile::tempdir().expect("a directory"));
    let file = dir.path().join("started");
    let script = format!("trap 'echo ended; exit 0' TERM; echo > {}; while :; do sleep 0.05; done", file.display());
    let running = lock(&cluster, &[], &script).spawn().expect("started");
    started(&file);
    cluster.grant_to("bo", TIMEOUT);
    let ended = running.wait_with_output().expect("waited for");
    assert_eq!((ended.status.code(), text(&ended.stdout).as_str()), (Some(1), "ended\n"), "exit code 0 is not passed through");
    assert!(text(&ended.stderr).contains("is lost"), "{}", text(&ended.stderr));
    assert_eq!(cluster.count(&Method::DELETE), 0);
    assert_eq!(cluster.lock().holder.as_ref().map(|holder| holder.owner.clone()).as_deref(), Some("bo"), "it is somebody else's");
}

#[test]
fn l2_without_a_renewal_the_command_ends_before_the_lease_does() {
    let (cluster, dir) = (Cluster::of(2), tempfile::tempdir().expect("a directory"));
    let file = dir.path().join("started");
    let running = lock(&cluster, &[], &format!("echo > {}; exec sleep 60", file.display())).spawn().expect("started");
    started(&file);
    cluster.lock().is_partitioned = true;
    let ended = running.wait_with_output().expect("waited for");
    assert_eq!(ended.status.code(), Some(143));
    assert!(cluster.lock().holder.is_some(), "the lease is still there when the command is gone");
    let printed = text(&ended.stderr);
    assert!(printed.contains("before it could be renewed") && printed.contains("partitioned"), "{printed}");
    let contacted: std::collections::BTreeSet<usize> = cluster.lock().log.iter().map(|(_, number)| *number).collect();
    assert_eq!((contacted.len(), cluster.count(&Method::DELETE)), (2, 0), "both daemons were tried, and nothing was released");
}

#[test]
fn a_command_that_ignores_sigterm_is_killed_with_its_children() {
    let (cluster, dir) = (Cluster::of(1), tempfile::tempdir().expect("a directory"));
    let file = dir.path().join("started");
    let script = format!("trap '' TERM; sleep 60 & echo $! > {}; while :; do sleep 0.05; done", file.display());
    let running = lock(&cluster, &["--grace", "300ms"], &script).spawn().expect("started");
    let left_behind = started(&file);
    cluster.grant_to("bo", TIMEOUT);
    assert_eq!(running.wait_with_output().expect("waited for").status.code(), Some(137));
    until("what it had started is gone too", || !is_alive(&left_behind));
}

#[test]
fn killing_the_holder_stops_everything_that_runs_under_the_lock() {
    let (cluster, dir) = (Cluster::of(1), tempfile::tempdir().expect("a directory"));
    let file = dir.path().join("started");
    let mut running = lock(&cluster, &[], &format!("sleep 60 & echo $! > {}; wait", file.display())).spawn().expect("started");
    let left_behind = started(&file);
    running.kill().expect("killed");
    running.wait().expect("waited for");
    until("the command is gone too", || !is_alive(&left_behind));
}

#[test]
fn a_command_does_not_outlive_a_holder_that_is_killed_as_it_starts() {
    for _ in 0..5 {
        let cluster = Cluster::of(1);
        let output = lock(&cluster, &[], "kill -9 $PPID; sleep 5; echo survived").output().expect("it ran");
        assert_eq!((output.status.code(), &output.stdout[..]), (None, &b""[..]));
    }
}

#[test]
fn background_processes_survive_a_normal_exit_of_the_command() {
    let (cluster, dir) = (Cluster::of(1), tempfile::tempdir().expect("a directory"));
    let file = dir.path().join("started");
    let script = format!("sleep 60 >/dev/null 2>&1 & echo $! > {}", file.display());
    assert_eq!(run(&cluster, &[], &script).status.code(), Some(0));
    let left_behind = started(&file);
    sleep(Duration::from_millis(500));
    assert!(is_alive(&left_behind));
    crate::send_signal("-TERM", left_behind.trim());
}

#[test]
fn a_signal_that_was_ignored_stays_ignored() {
    let (cluster, dir) = (Cluster::of(1), tempfile::tempdir().expect("a directory"));
    let file = dir.path().join("started");
    let held = lock(&cluster, &[], &format!("echo > {}; sleep 1; echo done", file.display()));
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' HUP; exec \"$@\"", "sh"]).arg(held.get_program()).args(held.get_args());
    let running = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("started");
    started(&file);
    send("-HUP", &running);
    assert_eq!(text(&running.wait_with_output().expect("waited for").stdout), "done\n");
}

#[test]
fn the_lock_outlives_the_daemon_that_granted_it() {
    let (mut cluster, dir) = (Cluster::of(3), tempfile::tempdir().expect("a directory"));
    let file = dir.path().join("started");
    let running = lock(&cluster, &[], &format!("echo > {}; sleep 4; echo done", file.display())).spawn().expect("started");
    started(&file);
    cluster.kill(0);
    sleep(TTL);
    cluster.kill(1);
    let ended = running.wait_with_output().expect("waited for");
    assert_eq!((ended.status.code(), text(&ended.stdout).as_str()), (Some(0), "done\n"), "{}", text(&ended.stderr));
    assert!(cluster.lock().holder.is_none());
    assert_eq!(cluster.lock().token, 1, "it was one lease all the time");
}

#[test]
fn signals_are_passed_on() {
    let (cluster, dir) = (Cluster::of(1), tempfile::tempdir().expect("a directory"));
    for (signal, code) in [("-USR1", 3), ("-TERM", 4), ("-INT", 5)] {
        let file = dir.path().join(signal);
        let script =
            format!("trap 'exit 3' USR1; trap 'exit 4' TERM; trap 'exit 5' INT; echo > {}; while :; do sleep 0.05; done", file.display());
        let mut running = lock(&cluster, &[], &script).spawn().expect("started");
        started(&file);
        send(signal, &running);
        assert_eq!(running.wait().expect("waited for").code(), Some(code), "{signal}");
        assert!(cluster.lock().holder.is_none(), "{signal}");
    }
    cluster.grant_to("bo", TIMEOUT);
    let mut waiting = lock(&cluster, &[], "echo started").spawn().expect("started");
    until("it waits", || cluster.lock().log.iter().rev().take(2).all(|(method, _)| method == Method::POST));
    send("-INT", &waiting);
    assert_eq!(waiting.wait().expect("waited for").code(), Some(130), "a waiter simply exits");
}

#[test]
fn l2_a_holder_that_was_suspended_for_longer_than_its_lease_ends_the_command() {
    let (cluster, dir) = (Cluster::of(1), tempfile::tempdir().expect("a directory"));
    let file = dir.path().join("started");
    let running = lock(&cluster, &[], &format!("echo > {}; exec sleep 60", file.display())).spawn().expect("started");
    started(&file);
    send("-STOP", &running);
    sleep(TTL * 2);
    let renewed = cluster.count(&Method::PUT);
    send("-CONT", &running);
    let ended = running.wait_with_output().expect("waited for");
    assert_eq!((ended.status.code(), cluster.count(&Method::PUT)), (Some(143), renewed), "it does not even try to renew");
}

#[test]
fn show_prints_the_holder() {
    let cluster = Cluster::of(1);
    let show = |more: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_isochrone"));
        command.args(["lock", "x", "--show", "--url", &cluster.urls[0]]).args(more).output().expect("started")
    };
    let free = show(&[]);
    assert_eq!((free.status.code(), text(&free.stdout).as_str()), (Some(3), ""));
    cluster.grant_to("bo", TIMEOUT);
    assert_eq!(text(&show(&[]).stdout), "held by bo with token 1, for 1.5 s unless it is renewed; 2 waiting\n");
    assert_eq!(serde_json::from_slice::<serde_json::Value>(&show(&["-o", "json"]).stdout).expect("JSON")["owner"], "bo");
}
