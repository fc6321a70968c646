//! M15. Real daemons on loopback that are set up with `init`, `join` and `join-token` only.

use std::fmt;
use std::fs::{self, File};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use isochrone_test_origin::{free_address, until_within};
use serde_json::Value;

const IP: &str = "127.0.0.1";

/// A directory, three ports, and the daemon if it runs.
struct Machine {
    root: tempfile::TempDir,
    ports: [u16; 3],
    daemon: Option<Child>,
}

impl Machine {
    fn new() -> Self {
        let ports = [(); 3].map(|()| free_address().port());
        Self { root: tempfile::tempdir().expect("a directory"), ports, daemon: None }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Runs `isochrone` with the variables of `client.env`, once that exists.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("/bin/sh");
        let script = "umask 0; if [ -e etc/client.env ]; then . etc/client.env; fi; exec \"$0\" \"$@\"";
        command.args(["-c", script, env!("CARGO_BIN_EXE_isochrone")]).args(line.split(' '));
        command.env_clear().current_dir(&self.root).stdin(Stdio::null());
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().expect("started")
    }

    fn set_up(&self, line: &str) -> Output {
        let [peer, http, admin] = self.ports;
        self.run(&format!(
            "{line} --dir etc --data-dir data --listen {IP} --peer-port {peer} --http-port {http} --admin-port {admin} -o json"
        ))
    }

    fn start(&mut self) {
        let log = File::create(self.path("log")).expect("created");
        let mut serve = self.command("serve --config etc/isochrone.toml --set lifecycle.renew_check=1s --set http.threads=1");
        self.daemon = Some(serve.stdout(Stdio::null()).stderr(log).spawn().expect("started"));
    }

    fn stop(&mut self) {
        if let Some(mut daemon) = self.daemon.take() {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }

    fn wait_for_log(&self, text: &str) {
        let what = fmt::from_fn(|f| write!(f, "{text:?} is in:\n{}", self.read("log")));
        until_within(&what, Duration::from_secs(60), || self.read("log").contains(text));
    }

    fn lifetime_days(&self, certificate: &str) -> i64 {
        let (not_before, not_after) = isochrone_gossip::certs::validity(self.read(certificate).as_bytes()).expect("a certificate");
        (not_after - not_before) / 86_400
    }

    fn file_count(&self) -> usize {
        ["etc", "data"].iter().flat_map(|dir| fs::read_dir(self.path(dir))).flatten().count()
    }

    fn assert_join_fails(&self, token: &str, code: i32, reason: &str) {
        assert_failure(&self.set_up(&format!("join {token} --region eu-west")), code, reason);
        assert_eq!(self.file_count(), 0, "{reason}");
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.stop();
    }
}

fn success(output: &Output) -> String {
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn assert_failure(output: &Output, code: i32, reason: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(code) && stderr.contains(reason), "expected {code} and {reason:?}: {}, {stderr}", output.status);
}

fn field(output: &Output, name: &str) -> String {
    serde_json::from_str::<Value>(&success(output)).expect("JSON")[name].as_str().expect("a string").to_owned()
}

/// A running first machine and its join token.
fn first_machine() -> (Machine, String) {
    let mut first = Machine::new();
    let token = field(&first.set_up("init --cluster shop --region us-east"), "join_token");
    first.start();
    first.wait_for_log(": ready");
    (first, token)
}

/// Changes the first character of one of the token's fields: 1 is the CA pin, 2 the server pin, 3 the secret.
fn tampered(token: &str, field: usize) -> String {
    let at = token.match_indices('.').nth(field - 1).expect("a field").0 + 1;
    format!("{}{}{}", &token[..at], if token[at..].starts_with('a') { 'b' } else { 'a' }, &token[at + 1..])
}

fn secret(token: &str) -> &str {
    token.split(['.', '@']).nth(3).expect("a secret")
}

#[test]
fn m15_three_machines_form_a_cluster_with_one_command_each() {
    let (mut first, token) = first_machine();
    let (mut second, mut third) = (Machine::new(), Machine::new());
    let mut nodes = Vec::new();
    for (machine, region) in [(&mut second, "eu-west"), (&mut third, "ap-northeast --zone a")] {
        nodes.push(field(&machine.set_up(&format!("join {token} --region {region}")), "node"));
        let (not_before, not_after) = isochrone_gossip::certs::validity(machine.read("etc/node.crt").as_bytes()).expect("a certificate");
        assert_eq!(not_after - not_before, 2 * 86_400, "one day, and one that it is backdated");
        machine.start();
        machine.wait_for_log(": ready");
        machine.wait_for_log("the peer certificate was renewed");
        assert!(machine.lifetime_days("etc/https.crt") <= 3, "what a join token gets lasts days");
        machine.wait_for_log("the HTTPS certificate was renewed");
        assert!((28..=29).contains(&machine.lifetime_days("data/renewed-https.pem")));
    }
    let members = success(&first.run("members"));
    assert!(nodes[0] != nodes[1] && nodes.iter().all(|node| members.contains(node)), "{members}");
    let admin = first.read("etc/admin-token").trim().to_owned();
    success(&second.run(&format!("put strong/proof joined --token {admin}")));
    assert_eq!(success(&third.run(&format!("get strong/proof --token {admin}"))).trim(), "joined");

    // The join token is no API token. Root on each member has a token that only its own daemon accepts.
    success(&second.run("members"));
    let at_third = format!("members --admin-url https://{IP}:{}", third.ports[2]);
    assert_failure(&second.run(&at_third), 1, "Pass a token");
    // That reached the third machine with the second one's CA file.
    assert_eq!(second.read("etc/https-ca.crt"), first.read("etc/https-ca.crt"));
    assert!(
        isochrone_gossip::PeerIdentity::of_certificate(
            &isochrone_pem::certificates(third.read("etc/https.crt").as_bytes()).expect("PEM")[0]
        )
        .is_err()
    );
    for line in ["members", "get strong/proof", "join-token create", "join-token revoke"] {
        assert_failure(&second.run(&format!("{line} --token {}", secret(&token))), 1, "Pass a token");
    }
    assert_failure(&second.run(&format!("join-token create --token {admin}")), 1, "use one that has seal.key");
    let mode = |machine: &Machine, name| fs::metadata(machine.path(name)).ok().map(|file| file.permissions().mode() & 0o777);
    for name in ["etc/ca.key", "etc/seal.key"] {
        assert_eq!((mode(&first, name), mode(&second, name)), (Some(0o600), None), "{name}");
    }
    for machine in [&first, &second, &third] {
        assert_eq!(mode(machine, "data"), Some(0o700));
        for name in ["etc/node.key", "etc/https.key", "etc/admin-token", "etc/backup-access.env"] {
            assert_eq!(mode(machine, name), Some(0o600), "{name}");
        }
        assert!(!machine.read("log").contains(secret(&token)) && !machine.read("log").contains(&admin));
    }

    // M14: without its disk and without any member in reach, the first daemon still does not bootstrap.
    for machine in [&mut first, &mut second, &mut third] {
        machine.stop();
    }
    fs::remove_dir_all(first.path("data")).expect("removed");
    assert_failure(&first.set_up("init --region us-east"), 1, "already has isochrone.toml");
    first.start();
    first.wait_for_log("not a member yet");
    assert!(!first.read("log").contains(": ready"));
}

#[test]
fn m15_a_token_that_is_tampered_with_replaced_expired_or_revoked_is_refused() {
    let (mut first, token) = first_machine();
    let joiner = Machine::new();
    joiner.assert_join_fails(&tampered(&token, 3), 1, "the join token is wrong");
    joiner.assert_join_fails(&tampered(&token, 2), 1, "the token was not sent");
    joiner.assert_join_fails(&token[..token.len() / 2], 2, "invalid join token");
    assert!(!first.read("log").contains("issued a certificate"));
    joiner.assert_join_fails(&tampered(&token, 1), 1, "the CA of");

    let (_other_cluster, other_token) = first_machine();
    let at_other_cluster =
        format!("{}@{}", token.split_once('@').expect("an address").0, other_token.split_once('@').expect("an address").1);
    joiner.assert_join_fails(&at_other_cluster, 1, "the token was not sent");

    let brief = field(&first.run("join-token create --ttl 1s -o json"), "join_token");
    joiner.assert_join_fails(&token, 1, "replaced");
    std::thread::sleep(Duration::from_millis(1100));
    joiner.assert_join_fails(&brief, 1, "has expired");
    let revoked = field(&first.run("join-token create -o json"), "join_token");
    success(&first.run("join-token revoke"));
    joiner.assert_join_fails(&revoked, 1, "revoked");

    // The CA's key is needed only by `init`.
    fs::remove_file(first.path("etc/ca.key")).expect("removed");
    let token = field(&first.run("join-token create -o json"), "join_token");
    success(&joiner.set_up(&format!("join {token} --region eu-west")));
    let key = joiner.read("etc/node.key");
    assert_failure(&joiner.set_up(&format!("join {token} --region eu-west")), 1, "already has");
    assert_eq!(joiner.read("etc/node.key"), key);

    first.stop();
    Machine::new().assert_join_fails(&token, 4, "admin port");
}

#[test]
fn a_failed_init_leaves_no_files_and_keeps_existing_data() {
    let machine = Machine::new();
    assert_failure(&machine.set_up("init --region us-east --token-ttl 31d"), 1, "30 days");
    assert_eq!(machine.file_count(), 0);
    let taken = TcpListener::bind((IP, machine.ports[2])).expect("bound");
    assert_failure(&machine.set_up("init --region us-east"), 1, "--admin-port");
    drop(taken);
    fs::write(machine.path("data/data.redb"), "precious").expect("written");
    assert_failure(&machine.set_up("init --region us-east"), 1, "is not empty");
    assert_eq!((machine.file_count(), machine.read("data/data.redb").as_str()), (1, "precious"));
}

#[test]
fn join_needs_an_address_that_the_members_reach_and_copies_their_listeners() {
    let mut first = Machine::new();
    let token = field(&first.set_up("init --region us-east"), "join_token");
    let [proxy, redis] = [(); 2].map(|()| free_address().port());
    // On another address, so that the ports are free on the new machine's.
    let listeners = format!("[proxy]\nlisten = '127.0.0.2:{proxy}'\n[redis]\nlisten = '127.0.0.2:{redis}'\n");
    fs::write(first.path("etc/isochrone.toml"), first.read("etc/isochrone.toml") + &listeners).expect("written");
    first.start();
    first.wait_for_log(": ready");
    let mut second = Machine::new();
    second.assert_join_fails(&format!("{token} --advertise {}", free_address()), 1, "UDP from us-east does not reach");
    second.assert_join_fails(&format!("{token} --advertise {IP}:{}", first.ports[0]), 1, "the address of another machine");
    success(&second.set_up(&format!("join {token} --region eu-west")));
    second.start();
    second.wait_for_log(&format!("proxy listener started address={IP}:{proxy}"));
    second.wait_for_log(&format!("serving Redis clients address={IP}:{redis}"));
    second.wait_for_log(": ready");
    assert!(String::from_utf8_lossy(&second.run("doctor").stdout).contains("a cluster of two"));
    let third = Machine::new();
    let joined = third.set_up(&format!("join {token} --region ap-northeast"));
    assert!(String::from_utf8_lossy(&joined.stderr).contains("the proxy is left off") && joined.status.success());
}

#[test]
fn m15_a_join_token_outlasts_the_certificate_of_the_machine_that_created_it() {
    let (first, token) = first_machine();
    let mut second = Machine::new();
    success(&second.set_up(&format!("join {token} --region eu-west")));
    fs::copy(first.path("etc/seal.key"), second.path("etc/seal.key")).expect("copied");
    second.start();
    second.wait_for_log("a listener's certificate was reloaded");
    let token = field(&second.run("join-token create -o json"), "join_token");
    second.stop();
    fs::remove_file(second.path("data/renewed-https.pem")).expect("it was renewed");
    second.start();
    second.wait_for_log("a listener's certificate was reloaded");
    success(&Machine::new().set_up(&format!("join {token} --region ap-northeast")));
}

#[test]
fn m15_a_machines_token_is_listed_and_stays_revoked() {
    let (first, token) = first_machine();
    let mut second = Machine::new();
    let node = field(&second.set_up(&format!("join {token} --region eu-west")), "node");
    second.start();
    second.wait_for_log(": ready");
    let row = || success(&first.run("machine-token list")).lines().find(|line| line.contains(&node)).map(str::to_owned).expect("listed");
    let listed = row();
    assert!(listed.contains("root") && listed.contains("valid"), "{listed}\n{}", first.read("log"));
    success(&second.run("members"));
    assert_failure(&first.run(&format!("machine-token revoke {node} other")), 3, "other");
    success(&first.run(&format!("machine-token revoke {node}")));
    assert!(row().contains("revoked"));
    assert_failure(&second.run("members"), 1, "Pass a token");
    second.stop();
    second.start();
    second.wait_for_log(": ready");
    assert_failure(&second.run("members"), 1, "Pass a token");
}

#[test]
fn m12_a_clone_of_a_running_member_is_refused_and_the_original_keeps_its_store() {
    let (first, token) = first_machine();
    let [mut other, mut original, mut clone] = [(); 3].map(|()| Machine::new());
    for (machine, region) in [(&mut other, "eu-west"), (&mut original, "ap-northeast")] {
        success(&machine.set_up(&format!("join {token} --region {region}")));
        machine.start();
        machine.wait_for_log(": ready");
    }
    original.stop();
    let copied = Command::new("cp").arg("-a").args([original.path("etc"), original.path("data"), clone.path("")]).status();
    assert!(copied.expect("started").success());
    let mut settings = clone.read("etc/isochrone.toml").replace(&*original.path("").to_string_lossy(), &clone.path("").to_string_lossy());
    for (from, to) in original.ports.into_iter().zip(clone.ports) {
        settings = settings.replace(&format!(":{from}"), &format!(":{to}"));
    }
    fs::write(clone.path("etc/isochrone.toml"), settings).expect("written");
    original.start();
    original.wait_for_log(": ready");
    success(&original.run("put data/k before"));
    // The peers hear of its progress every few seconds.
    std::thread::sleep(Duration::from_secs(3));
    for _ in 0..2 {
        clone.start();
        clone.wait_for_log("runs on a copy of the disk of a member that is running too");
        clone.stop();
    }
    success(&original.run("put strong/k after"));
    assert_eq!(success(&original.run("get data/k")).trim(), "before");
    assert!(!original.read("log").contains("starting over") && !first.read("log").contains("retired"));
}

#[test]
fn m15_an_init_that_is_killed_can_be_run_again() {
    let mut interrupted = 0;
    for files in 1.. {
        let machine = Machine::new();
        let [peer, http, admin] = machine.ports;
        let line =
            format!("init --region a --dir etc --data-dir data --listen {IP} --peer-port {peer} --http-port {http} --admin-port {admin}");
        let mut init = machine.command(&line).stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("started");
        while machine.file_count() < files && init.try_wait().expect("polled").is_none() {}
        init.kill().expect("killed");
        init.wait().expect("ended");
        if !machine.path("etc/setup-in-progress").exists() {
            break;
        }
        interrupted += 1;
        success(&machine.set_up("init --region a"));
    }
    assert!(interrupted > 0);
}
