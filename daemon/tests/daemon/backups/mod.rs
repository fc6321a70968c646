//! `backup`, `restore` and `sync` after something went wrong: a lost cluster, damaged files, failed runs, a stalled bucket.

mod bucket;
mod damage;
mod lost_cluster;
mod prune;
mod secrets;
mod sync;

use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use isochrone_test_origin::until;
use serde_json::Value;

use crate::operators::isochrone;
use crate::operators::lone_daemon::LoneDaemon;

/// A cluster of one daemon. All of them have the same name and node id.
struct Cluster(LoneDaemon);

impl Cluster {
    fn start() -> Self {
        Self(LoneDaemon::start(""))
    }

    fn url(&self, listener: &str) -> String {
        format!("http://{}", self.0.address(listener))
    }

    fn write(&self, method: &str, key: &str, value: &str) {
        until(key, || self.0.send_request("http", &format!("{method} /v1/kv/{key}"), "", value)[9..].starts_with("20"));
    }

    fn put(&self, key: &str, value: &str) {
        self.write("PUT", key, value);
    }

    fn body(&self, listener: &str, path: &str) -> Option<String> {
        let response = self.0.send_request(listener, &format!("GET {path}"), "", "");
        response.split_once("\r\n\r\n").filter(|(head, _)| head[9..].starts_with("200")).map(|(_, body)| body.to_owned())
    }

    fn get(&self, key: &str) -> Option<String> {
        self.body("http", &format!("/v1/kv/{key}"))
    }

    fn id(&self) -> String {
        text(&serde_json::from_str::<Value>(&self.body("http", "/v1/regions").expect("served")).expect("JSON")["cluster_id"])
    }

    fn command(&self, dir: &Path, words: &str) -> Command {
        let mut command = isochrone();
        command.envs([("ISOCHRONE_URL", self.url("http")), ("ISOCHRONE_ADMIN_URL", self.url("admin"))]).env("ISOCHRONE_OUTPUT", "json");
        command.current_dir(dir).args(words.split(' '));
        command
    }

    #[track_caller]
    fn run(&self, dir: impl AsRef<Path>, code: i32, words: &str) -> Value {
        exits(code, &mut self.command(dir.as_ref(), words))
    }

    /// Makes a backup in `safe`, and returns its id.
    #[track_caller]
    fn back_up(&self, dir: impl AsRef<Path>, flags: &str) -> String {
        text(&self.run(dir, 0, format!("backup --to safe {flags}").trim())["id"])
    }
}

/// The command's result, or its error if it has none.
#[track_caller]
fn exits(code: i32, command: &mut Command) -> Value {
    let output = command.output().expect("started");
    assert_eq!(output.status.code(), Some(code), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(if output.stdout.is_empty() { &output.stderr } else { &output.stdout }).expect("JSON")
}

fn text(value: &Value) -> String {
    value.as_str().expect("text").to_owned()
}

fn scratch() -> tempfile::TempDir {
    tempfile::tempdir().expect("a directory")
}

fn first_file(dir: impl AsRef<Path>, id: &str) -> PathBuf {
    dir.as_ref().join(format!("safe/data/{id}/000001.zst"))
}

fn flip_middle_byte(file: &Path) {
    let mut bytes = std::fs::read(file).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(file, bytes).expect("written");
}

/// A command that is killed when this is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}
