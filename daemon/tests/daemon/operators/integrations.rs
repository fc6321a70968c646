//! `sync`, imports from other stores, and traces, with a real daemon.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use isochrone_test_origin::until;

use crate::operators::lone_daemon::LoneDaemon;
use crate::operators::{isochrone, stderr};

struct RunningSync(Child);

impl Drop for RunningSync {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn command(daemon: &LoneDaemon, dir: &Path, words: &str) -> Command {
    let mut command = isochrone();
    command.env("ISOCHRONE_URL", format!("http://{}", daemon.address("http"))).env("XDG_STATE_HOME", dir);
    command.args(words.split(' ')).current_dir(dir);
    command
}

#[test]
fn files_follow_keys_and_the_command_is_retried_until_it_succeeds() {
    let (daemon, dir) = (LoneDaemon::start(""), tempfile::tempdir().expect("a directory"));
    let code = |words: &str| command(&daemon, dir.path(), words).output().expect("started").status.code();
    let holds = |name, text| fs::read_to_string(dir.path().join(name)).is_ok_and(|held| held == text);
    let sync = "sync data --prefix app/ --into out";
    assert_eq!([code("put data/app/a 1"), code("put data/app/b/c 1"), code("put data/other 1")], [Some(0); 3]);
    let codes = ["false", "false", "true", "false"].map(|program| code(&format!("{sync} --once -- {program}")));
    assert_eq!(codes, [1, 1, 0, 0].map(Some));

    code("put data/app/a 2");
    let following = command(&daemon, dir.path(), &format!("{sync} -- cp out/a seen")).stdout(Stdio::null()).spawn();
    let _following = RunningSync(following.expect("started"));
    until("what changed meanwhile is seen", || holds("seen", "2"));
    assert_eq!(code(&format!("{sync} --once")), Some(1), "one at a time");
    code("del data/app/b/c");
    code("put data/app/a 3");
    until("changes are followed", || holds("seen", "3") && !dir.path().join("out/b").exists());
}

#[test]
fn dumps_of_consul_and_etcd_are_imported_or_refused_with_the_cause() {
    let (daemon, dir) = (LoneDaemon::start(""), tempfile::tempdir().expect("a directory"));
    let run = |words: &str| command(&daemon, dir.path(), words).output().expect("started");
    let etcd = r#"{"header":{},"kvs":[{"key":"L2U=","value":"/w=="},{"key":"bA==","value":"MQ==","lease":7}],"count":2}"#;
    for (flag, dump, code, expected) in [
        ("consul", "\u{feff}[{\"key\":\"c\",\"flags\":4,\"value\":\"MQ==\"}]\r\n", 0, "flags"),
        ("consul", r#"[{"key":"c","value":"Mg=="},{"key"#, 1, "EOF"),
        ("consul", r#"[{"key":"c","text":"2"}]"#, 1, "`value`"),
        ("consul", etcd, 1, "consul kv export"),
        ("etcd", etcd, 0, "lease"),
        ("etcd", &etcd.replace(":2}", ":9}"), 7, "2 of 9"),
        ("etcd", r#"{"header":{},"kvs":[{"key":"L2U="}],"count":1}"#, 1, "--keys-only"),
    ] {
        fs::write(dir.path().join("dump"), dump).expect("written");
        let output = run(&format!("import --namespace data --{flag} dump"));
        assert!(output.status.code() == Some(code) && stderr(&output).contains(expected), "{dump}: {output:?}");
    }
    assert_eq!([run("get data/c").stdout, run("get data//e").stdout], [b"1", b"\xff"]);
    assert_eq!(run("get data/l").status.code(), Some(3));
}

/// Starts a server that responds with 200. Returns its URL, and a function that returns everything it has received.
fn recording_server() -> (String, impl Fn() -> String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (url, seen) = (format!("http://{}", listener.local_addr().expect("bound")), Arc::new(Mutex::new(String::new())));
    let record = Arc::clone(&seen);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten().map(BufReader::new) {
            let head: Vec<String> = stream.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
            let mut body = vec![0; head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0)];
            let _ = stream.read_exact(&mut body);
            record.lock().expect("not poisoned").push_str(&(head.join("\n") + &String::from_utf8_lossy(&body)));
            let _ = stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
        }
    });
    (url, move || seen.lock().expect("not poisoned").clone())
}

#[test]
fn sampled_requests_reach_the_collector_under_their_senders_trace() {
    let ((collector, collected), (origin, received)) = (recording_server(), recording_server());
    let daemon = LoneDaemon::start(&format!(
        "[traces]\nendpoint = {collector:?}\nsample = 0.0\ninterval = \"10ms\"\n[proxy]\nlisten = \"127.0.0.1:0\"\nto = {origin:?}\n"
    ));
    // Ids are exported as raw bytes, so these are readable in the collected data.
    let hex = |text: &str| text.bytes().map(|byte| format!("{byte:02x}")).collect::<String>();
    let get = |listener, path, trace, flags| {
        let (mut stream, parent) = (daemon.connect(listener), format!("00-{}-{}-{flags}", hex(trace), hex("a parent")));
        stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nTraceparent: {parent}\r\n\r\n").as_bytes()).expect("sent");
        stream.read_exact(&mut [0; 12]).expect("a response");
    };
    daemon.send_request("http", "PUT /v1/kv/data/secret", "", "1");
    get("http", "/v1/kv/data/secret", "left unsampled..", "00");
    get("http", "/v1/kv/data/secret", "a hit of the API", "01");
    get("address", "/page?secret", "a proxy response", "01");
    let wanted = ["POST /v1/traces ", "a hit of the API", "a parent", "GET /v1/kv/{ns}/{key}", "a proxy response", "/page", "us-east"];
    until("the spans are collected", || wanted.iter().all(|text| collected().contains(text)));
    assert!(!["unsampled", "secret", "PUT /"].iter().any(|text| collected().contains(text)), "{:?}", collected());
    assert!(received().contains(&hex("a proxy response")) && !received().contains(&hex("a parent")), "{}", received());
}
