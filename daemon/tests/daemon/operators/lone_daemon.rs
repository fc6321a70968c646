//! One real daemon with a low file descriptor limit and a permissive umask, and tests with careless clients.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command, Stdio};

use isochrone_test_origin::until;
use sha2::{Digest, Sha256};

use crate::operators::{TIMEOUT, isochrone, run, write_joining};

pub(crate) struct LoneDaemon {
    process: Child,
    dir: tempfile::TempDir,
}

impl LoneDaemon {
    /// Starts a daemon with `settings` appended to its node file.
    pub(crate) fn start(settings: &str) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        write_joining(dir.path(), "");
        let file = dir.path().join("node.toml");
        let founding = std::fs::read_to_string(&file).expect("read").replace("[\"\"]", "[]");
        std::fs::write(file, founding + settings).expect("written");
        let script = "ulimit -Sn 64 && ulimit -Hn 256 && umask 0 && exec \"$0\" serve --config node.toml --set http.threads=2 2>log";
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", script, env!("CARGO_BIN_EXE_isochrone")]).env_clear().env("NO_COLOR", "1").current_dir(&dir);
        let daemon = Self { process: shell.stdout(Stdio::null()).spawn().expect("started"), dir };
        until("it is ready", || daemon.log().contains(" serving ") && daemon.log().contains(": ready"));
        daemon
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    pub(crate) fn address(&self, listener: &str) -> String {
        self.log()
            .split_whitespace()
            .rev()
            .find_map(|word| word.strip_prefix(listener)?.strip_prefix('='))
            .expect("it is logged")
            .to_owned()
    }

    pub(crate) fn connect(&self, listener: &str) -> TcpStream {
        let stream = TcpStream::connect(self.address(listener)).expect("connects");
        stream.set_read_timeout(Some(TIMEOUT)).expect("set");
        stream
    }

    /// Sends one request, and returns the whole response.
    pub(crate) fn send_request(&self, listener: &str, request: &str, token: &str, body: &str) -> String {
        let mut stream = self.connect(listener);
        write!(stream, "{request} HTTP/1.0\r\nauthorization: Bearer {token}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
            .expect("sent");
        std::io::read_to_string(stream).expect("a response")
    }

    /// Opens `clients` connections and sends a request on each. Returns the open connections, and how many got a 200.
    fn crowd(&self, clients: usize, path: &str) -> (Vec<TcpStream>, usize) {
        let streams: Vec<_> = (0..clients).map(|_| self.connect("http")).collect();
        let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n");
        let sent: Vec<_> = streams.iter().filter(|&(mut stream)| stream.write_all(request.as_bytes()).is_ok()).collect();
        let mut status = [0; 12];
        let served = sent.into_iter().filter(|&(mut stream)| stream.read_exact(&mut status).is_ok() && status.ends_with(b"200")).count();
        (streams, served)
    }
}

impl Drop for LoneDaemon {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn connection_limits_hold_and_health_checks_keep_working() {
    let daemon = LoneDaemon::start("[watch]\nwatchers_max = 5\n");
    let (_, watching) = daemon.crowd(30, "/v1/watch/data");
    assert!((1..=5).contains(&watching), "{watching}");
    let (_open, served) = daemon.crowd(260, "/problems/malformed");
    assert!(served > 64, "the soft limit is raised: {served}");
    assert!(daemon.send_request("admin", "GET /readyz", "", "").contains(" 200 "));
}

#[test]
fn the_logs_say_why_requests_are_rejected() {
    let origin = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let to = origin.local_addr().expect("bound");
    std::thread::spawn(move || origin.incoming().for_each(drop));
    let daemon = LoneDaemon::start(&format!("[proxy]\nlisten = '127.0.0.1:0'\nthreads = 1\nto = 'http://{to}'\nlog.file = 'access'\n"));
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    for (path, field, expected) in [
        ("/", "content-length: 0\r\ncontent-length: 1", "more than one `Content-Length`"),
        ("/a%2F..%2Fb?secret", &format!("traceparent: 00-{trace}-00f067aa0ba902b7-01"), "status=400 reason=\"bad-target\""),
        ("/", "accept: */*", "page=\"shop.example/\" status=502 reason=\"origin-"),
    ] {
        let mut stream = daemon.connect("address");
        write!(stream, "GET {path} HTTP/1.1\r\nhost: shop.example\r\n{field}\r\n\r\n").expect("sent");
        until(expected, || daemon.log().contains(expected));
    }
    let access = || std::fs::read_to_string(daemon.dir.path().join("access")).unwrap_or_default();
    until("the access log has it", || access().contains(&format!(r#""detail":"bad-target","trace_id":"{trace}""#)));
    assert!(!(daemon.log() + &access()).contains("secret"));
}

#[test]
fn data_is_private_ineffective_tokens_are_reported_and_commands_survive_closed_pipes() {
    let daemon = LoneDaemon::start("");
    for file in ["data", "data/data.redb", "data/strong.redb"] {
        assert_eq!(daemon.dir.path().join(file).metadata().expect("there").permissions().mode() & 0o007, 0, "{file}");
    }
    let file = daemon.dir.path().join("input");
    std::fs::write(&file, token("token", "app", "nowhere", "read")).expect("written");
    let applied = run(&format!("http://{}", daemon.address("admin")), &["apply", "--dry-run", file.to_str().expect("text")]);
    let printed = String::from_utf8_lossy(&applied.stdout);
    assert!(printed.contains("does not require one") && printed.contains("`nowhere`"), "{applied:?}");

    std::fs::write(&file, "a title\n{\"key\":\"a\",\"text\":\"1\"}\n").expect("written");
    for (words, code) in [("import --namespace data --ndjson input --state journal", 7), ("get data/a", 0), ("get data/b", 3)] {
        let unread = || std::io::pipe().expect("a pipe").1;
        let mut command = isochrone();
        command.args(words.split(' ')).args(["--url", &format!("http://{}", daemon.address("http"))]).current_dir(&daemon.dir);
        assert_eq!(command.stdout(unread()).stderr(unread()).status().expect("started").code(), Some(code), "{words}");
    }
}

#[test]
fn a_saga_shows_a_counters_value_only_to_tokens_that_may_read_it() {
    let tokens = token("auth.token", "root", "*", "admin") + &token("auth.token", "onlooker", "isochrone-sagas", "read");
    let daemon = LoneDaemon::start(&format!("[auth]\nmode = \"tokens\"\n{tokens}"));
    let mut location = None;
    until("a saga is begun", || {
        let begun = daemon.send_request("http", "POST /v1/sagas", "root", r#"{"steps":[{"do":{"add":{"ns":"data","key":"c","by":1}}}]}"#);
        location = begun.lines().find_map(|line| line.strip_prefix("location: ")).map(|path| format!("GET {path}"));
        location.is_some()
    });
    let seen_by = |who| daemon.send_request("http", location.as_ref().expect("begun"), who, "");
    until("its step is done", || seen_by("root").contains("\"result\""));
    let seen = seen_by("onlooker");
    assert!(seen.contains("\"steps\"") && !seen.contains("\"result\""), "{seen}");
}

/// The TOML table of a token whose secret is its name.
fn token(table: &str, name: &str, namespace: &str, right: &str) -> String {
    let sum: String = Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("[[{table}]]\nname = {name:?}\nsha256 = {sum:?}\nrights = [{{ namespace = {namespace:?}, allow = [{right:?}] }}]\n")
}
