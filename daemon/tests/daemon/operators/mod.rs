//! What operators see from the real binary: commands against fake daemons, and a real daemon, alone or unable to join its cluster.

mod dead_client;
mod fake_daemon;
mod faulty_store;
mod integrations;
pub(crate) mod lone_daemon;
mod openapi;
mod proxy_command;
mod proxy_limits;
mod startup;

use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use isochrone_gossip::PeerIdentity;
use isochrone_gossip::certs::{CertificatePem, LEAF_VALIDITY, create_ca_for_clients, issue_node};
use isochrone_ident::{ClusterName, NodeId, Region, WallMicros};
use isochrone_test_origin::until;

use crate::operators::fake_daemon::FakeDaemon;

/// A generous timeout for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);
const UNREACHABLE: Option<i32> = Some(4);

pub(crate) fn isochrone() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_isochrone"));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ISOCHRONE")) {
        command.env_remove(name);
    }
    command.env("NO_COLOR", "1").stdin(Stdio::null());
    command
}

fn run(url: &str, words: &[&str]) -> Output {
    isochrone().args(words).args(["--admin-url", url]).output().expect("started")
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A CA, and a certificate from it for a daemon at 127.0.0.1 that also works for HTTPS.
pub(crate) fn certificates() -> (CertificatePem, CertificatePem) {
    let now = WallMicros(u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_micros()).expect("a time"));
    let cluster = ClusterName::new("isochrone").expect("a name");
    let ca = create_ca_for_clients(&cluster, now, LEAF_VALIDITY).expect("made");
    let me = PeerIdentity { cluster, region: Region::new("us-east").expect("a name"), node: NodeId(7) };
    let own = issue_node(&ca, &me, &["127.0.0.1".to_owned()], now, LEAF_VALIDITY).expect("made");
    (ca, own)
}

#[test]
fn the_token_file_flag_overrides_a_token_in_the_environment() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("token");
    std::fs::write(&file, "typed\n").expect("written");
    let daemon = FakeDaemon::plain();
    let mut members = isochrone();
    members.env("ISOCHRONE_TOKEN", "set").args(["members", "--admin-url", &daemon.url, "--token-file"]).arg(&file);
    let output = members.output().expect("started");
    assert!(output.status.success(), "{}", stderr(&output));
    assert!(daemon.received().contains("authorization: bearer typed\r\n"), "{}", daemon.received());
    let both = run(&daemon.url, &["members", "--token", "a", "--token-file", "b"]);
    assert_eq!(both.status.code(), Some(2), "{}", stderr(&both));
}

#[test]
fn a_member_is_named_by_the_first_digits_of_its_id() {
    let daemon = FakeDaemon::plain();
    let removed = run(&daemon.url, &["members", "remove", "ABCD1"]);
    assert!(removed.status.success(), "{}", stderr(&removed));
    assert!(daemon.received().contains("delete /v1/admin/members/abcd1000000000000000000000000000 "), "{}", daemon.received());
    let several = run(&daemon.url, &["members", "remove", "abcd"]);
    assert_eq!(several.status.code(), Some(2));
    assert!(stderr(&several).contains("abcd2000000000000000000000000000"), "{}", stderr(&several));
    let planned = run(&daemon.url, &["placement", "--plan", "capacity=abcd2:50"]);
    assert!(planned.status.success(), "{}", stderr(&planned));
    assert!(daemon.received().contains("plan=capacity=abcd2000000000000000000000000000%3a50"), "{}", daemon.received());
}

#[test]
fn a_tls_or_scheme_mismatch_is_not_reported_as_an_unreachable_daemon() {
    let (ca, own) = certificates();
    let dir = tempfile::tempdir().expect("a directory");
    std::fs::write(dir.path().join("ca.crt"), &ca.certificate).expect("written");
    let ca_file = dir.path().join("ca.crt").display().to_string();
    let (secure, plain) = (FakeDaemon::over_tls(&own), FakeDaemon::plain());
    let trusting = run(&secure.url, &["members", "--ca-file", &ca_file]);
    assert!(trusting.status.success(), "{}", stderr(&trusting));

    let with = |url: &str, scheme: &str| format!("{scheme}://{}", url.split_once("://").expect("a URL").1);
    let elsewhere = secure.url.replace("127.0.0.1", "localhost");
    for (url, flags, expected) in [
        (&secure.url, &[][..], "--ca-file"),
        (&elsewhere, &["--ca-file", &ca_file][..], "is for other names"),
        (&with(&secure.url, "http"), &[][..], &*format!("use {}", secure.url)),
        (&with(&plain.url, "https"), &["--ca-file", &ca_file][..], &*format!("use {}", plain.url)),
    ] {
        let output = run(url, &[&["members"], flags].concat());
        assert_eq!(output.status.code(), UNREACHABLE, "{url}");
        let text = stderr(&output);
        assert!(text.contains(expected) && !text.contains("cannot reach a daemon"), "{url}: {text}");
    }
}

/// Writes the files of a daemon that joins through `seed`, which never responds.
fn write_joining(dir: &Path, seed: &str) {
    let (ca, own) = certificates();
    own.write(dir, "node").expect("written");
    std::fs::write(dir.join("ca.crt"), &ca.certificate).expect("written");
    let text = format!(
        "[node]\nregion = \"us-east\"\ndata_dir = \"data\"\n[http]\nlisten = \"127.0.0.1:0\"\n[admin]\nlisten = \"127.0.0.1:0\"\n\
         [peer]\nlisten = \"127.0.0.1:0\"\njoin = [{seed:?}]\nca = \"ca.crt\"\ncert = \"node.crt\"\nkey = \"node.key\"\n"
    );
    std::fs::write(dir.join("node.toml"), text).expect("written");
}

#[test]
fn a_reload_while_joining_does_not_say_that_the_daemon_is_ready() {
    let dir = tempfile::tempdir().expect("a directory");
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").expect("a free port");
    write_joining(dir.path(), &silent.local_addr().expect("an address").to_string());
    let manager = UnixDatagram::bind(dir.path().join("notify")).expect("a socket");
    manager.set_read_timeout(Some(TIMEOUT)).expect("set");
    let log = dir.path().join("log");
    let mut serve = isochrone();
    serve.args(["serve", "--config"]).arg(dir.path().join("node.toml")).env("NOTIFY_SOCKET", dir.path().join("notify"));
    let mut daemon = serve.stdout(Stdio::null()).stderr(std::fs::File::create(&log).expect("made")).spawn().expect("started");
    let logged = || std::fs::read_to_string(&log).unwrap_or_default();
    let signal = |name: &str| crate::send_signal(name, daemon.id());

    until("it serves", || logged().contains(" serving "));
    signal("-HUP");
    until("it has reloaded", || logged().contains(" reloaded "));
    signal("-TERM");
    let mut notifications = String::new();
    while !notifications.contains("STOPPING=1") {
        let mut message = [0; 256];
        let length = manager.recv(&mut message).expect("STOPPING is sent");
        notifications.push_str(&String::from_utf8_lossy(&message[..length]));
    }
    daemon.wait().expect("ended");
    assert!(!notifications.contains("READY=1"), "{notifications}");
    let log = logged();
    let serving = log.lines().find(|line| line.contains(" serving ")).expect("logged");
    assert!(serving.contains("http=127.0.0.1:") && !serving.contains(":0 ") && !serving.ends_with(":0"), "{serving}");
}
