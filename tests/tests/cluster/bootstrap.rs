//! Bootstrapping a cluster: its first token, and a second cluster with the same name.

use std::assert_matches;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use tests::process::{Authority, Daemon, Spec, binary, until};

#[test]
fn a_daemon_that_bootstrapped_by_mistake_exits_once_it_is_given_a_seed() {
    let authority = Authority::new();
    let first = Daemon::ready(&authority, &Spec::new("us-east", 1));
    let mut second = Daemon::ready(&authority, &Spec::new("eu-west", 2));
    assert_eq!(second.put("/v1/kv/data/mine", b"v"), 204);
    second.kill();
    let file = second.dir.path().join("node.toml");
    let text = fs::read_to_string(&file).expect("read").replace("join = []", &format!("join = [\"{}\"]", first.peer));
    fs::write(&file, text).expect("written");
    second.start_again();
    assert!(!second.wait_end().success());
    assert!(second.log().contains("two clusters are called `tests`"), "{}", second.log());
    assert_eq!(first.put("/v1/kv/data/k", b"v"), 204);
    assert_eq!(first.members(), 1);
}

#[test]
fn m14_a_daemon_without_seeds_that_has_lost_its_disk_bootstraps_no_second_cluster() {
    for signal in ["KILL", "TERM"] {
        let authority = Authority::new();
        let mut first = Daemon::ready(&authority, &Spec::new("us-east", 1));
        let _second = Daemon::ready(&authority, &Spec::new("eu-west", 2).joining(&first));
        until("it warns", || first.log().contains("`peer.join` is empty although the cluster has other members"));
        // Until then its certificate is too new to have been a member's.
        std::thread::sleep(Duration::from_secs(2));
        first.signal(signal);
        assert_eq!(first.wait_end().success(), signal == "TERM");
        fs::remove_dir_all(first.dir.path().join("data")).expect("removed");
        first.start_again();
        until("it ends", || {
            assert_matches!(first.put("/v1/kv/strong/k", b"v"), 0 | 404 | 503, "{}", first.log());
            first.log().contains("fatal error; shutting down")
        });
        assert!(!first.wait_end().success() && first.log().contains("isochrone members remove"), "{}", first.log());
    }
}

#[test]
fn m14_bootstrap_waits_only_briefly_and_is_not_delayed_by_joining_daemons() {
    let authority = Authority::new();
    let mut first = Daemon::ready(&authority, &Spec::new("us-east", 1));
    first.kill();
    fs::remove_dir_all(first.dir.path().join("data")).expect("removed");
    let second = Daemon::start(&authority, &Spec::new("eu-west", 2).joining(&first));
    std::thread::sleep(Duration::from_secs(2));
    let began = Instant::now();
    first.start_again();
    first.wait_ready();
    assert!(first.log().contains("before bootstrapping") && began.elapsed() < Duration::from_secs(15), "{}", first.log());
    second.wait_ready();
}

#[test]
fn a_cluster_with_token_auth_gets_a_first_token_that_apply_removes_only_if_confirmed() {
    let daemon = Daemon::ready(&Authority::new(), &Spec::new("us-east", 1).with("[auth]\nmode = \"tokens\"\n"));
    let token = daemon.dir.path().join("data/first-token");
    assert_eq!(fs::metadata(&token).expect("it is there").permissions().mode() & 0o777, 0o600);
    fs::write(daemon.dir.path().join("small.toml"), "[[namespace]]\nname = \"n\"\nmode = \"strong\"\n").expect("written");
    let apply = |args: &[&str]| {
        let mut command = Command::new(binary());
        command.arg("apply").args(args).args(["--admin-url", &format!("http://{}", daemon.admin), "--token-file"]).arg(&token);
        let output = command.current_dir(daemon.dir.path()).stdin(Stdio::null()).output().expect("it runs");
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    until("the token is active", || apply(&["--show"]).0);
    let (is_applied, output) = apply(&["small.toml"]);
    assert!(!is_applied && output.contains("- token first"), "{output}");
    assert!(apply(&["--show"]).1.contains("name = \"first\""));
    assert!(apply(&["small.toml", "--yes"]).0);
    until("the token is gone", || !apply(&["--show"]).0);
}
