//! `isochrone proxy` with a preset, a file and a data directory.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Stdio};

use isochrone_test_origin::{Origin, Reply, free_address};
use rustix::process::{Pid, Signal, kill_process};
use tokio::runtime::Runtime;

use crate::operators::{TIMEOUT, isochrone, run, stderr};

struct Running(Child);

impl Running {
    /// Starts the command in `dir`, and waits for its ready message.
    fn start(dir: &Path, arguments: &str) -> Self {
        let mut command = isochrone();
        let child = command.arg("proxy").args(arguments.split(' ')).current_dir(dir).stdout(Stdio::piped()).spawn().expect("started");
        let (mut running, mut line) = (Self(child), String::new());
        BufReader::new(running.0.stdout.take().expect("piped")).read_line(&mut line).expect("read");
        assert!(line.contains("is proxying"), "{arguments}: {line}");
        running
    }

    fn stop(mut self) {
        kill_process(Pid::from_child(&self.0), Signal::INT).expect("signalled");
        assert!(self.0.wait().expect("it ends").success());
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn get(proxy: SocketAddr, target: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(proxy).expect("connects"), String::new());
    stream.set_read_timeout(Some(TIMEOUT)).expect("set");
    write!(stream, "GET {target} HTTP/1.1\r\nhost: blog.example\r\ncookie: _ga=1\r\nconnection: close\r\n\r\n").expect("sent");
    stream.read_to_string(&mut response).expect("read");
    response
}

#[test]
fn the_preset_the_cache_and_later_changes_survive_a_restart_with_only_the_data_directory() {
    let (runtime, dir, [proxy, admin]) =
        (Runtime::new().expect("a runtime"), tempfile::tempdir().expect("a directory"), [free_address(), free_address()]);
    let [blog, other] = ["blog", "other"].map(|name| runtime.block_on(Origin::start(move |_| Reply::page(name))));
    let common = format!("--data-dir state --listen {proxy} --admin-listen {admin}");
    let running = Running::start(dir.path(), &format!("--to {} --preset wordpress {common}", blog.url()));
    assert!(get(proxy, "/a").contains("stored") && get(proxy, "/a").contains("; hit"));
    let second = isochrone().args(["proxy", "--data-dir", "state"]).current_dir(&dir).output().expect("started");
    assert!(stderr(&second).contains("another `isochrone proxy` is running"), "{second:?}");
    running.stop();

    let running = Running::start(dir.path(), "--data-dir state");
    assert!(get(proxy, "/a").contains("; hit") && get(proxy, "/b").contains("stored") && blog.total() == 2);
    let file = dir.path().join("sites.toml");
    std::fs::write(&file, format!("[[origin]]\nname = 'site'\nhosts = '*'\nupstreams = '{}'\nrespond = 410\n", blog.url()))
        .expect("written");
    assert!(run(&format!("http://{admin}"), &["apply", "--yes", file.to_str().expect("text")]).status.success());
    drop(running);

    let running = Running::start(dir.path(), "--data-dir state");
    assert!(get(proxy, "/a").starts_with("HTTP/1.1 410"));
    running.stop();

    let _running = Running::start(dir.path(), &format!("--to {} {common}", other.url()));
    assert!(get(proxy, "/a").ends_with("other"));
}

#[test]
fn a_file_is_applied_at_each_start() {
    let (dir, [proxy, admin]) = (tempfile::tempdir().expect("a directory"), [free_address(), free_address()]);
    for (status, file) in [(403, "sites.toml"), (410, "--config sites.toml")] {
        let text = format!("[[origin]]\nhosts = 'blog.example'\nupstreams = 'http://{admin}'\nrespond = {status}\n");
        std::fs::write(dir.path().join("sites.toml"), text).expect("written");
        let _running = Running::start(dir.path(), &format!("{file} --data-dir state --listen {proxy} --admin-listen {admin}"));
        assert!(get(proxy, "/").starts_with(&format!("HTTP/1.1 {status}")));
    }
}

#[test]
fn unusable_arguments_are_refused_with_the_cause() {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, text) in [("empty.toml", ""), ("typo.toml", "[[origin]]\nhost = 'a'\n"), ("node.key", "mine")] {
        std::fs::write(dir.path().join(name), text).expect("written");
    }
    for (arguments, expected) in [
        ("--data-dir new", "no settings from an earlier run"),
        ("empty.toml", "has no [[origin]]"),
        ("typo.toml", "typo.toml:1"),
        ("--to http://127.0.0.1:1 --preset wordpres", "wordpress"),
        ("--to http://127.0.0.1:1 --data-dir .", "nothing was touched"),
    ] {
        let output = isochrone().arg("proxy").args(arguments.split(' ')).current_dir(&dir).output().expect("started");
        assert!(!output.status.success() && stderr(&output).contains(expected), "{arguments}: {}", stderr(&output));
    }
    assert_eq!(std::fs::read_to_string(dir.path().join("node.key")).expect("read"), "mine");
}
