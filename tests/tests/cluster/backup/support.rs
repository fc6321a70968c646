//! Runs the commands, and writes and reads keys of every type.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use tests::clients::request_queue::Attempt;
use tests::process::{Authority, Daemon, Spec, binary, try_request};

pub(crate) fn lone() -> Daemon {
    Daemon::ready(&Authority::new(), &Spec::new("here", 1))
}

/// Builds a CLI command with the arguments in `words`, to run in `dir` against `daemon`.
pub(crate) fn command(dir: &Path, daemon: &Daemon, words: &str) -> Command {
    let mut command = Command::new(binary());
    command.env_clear().env("ISOCHRONE_ADMIN_URL", format!("http://{}", daemon.admin)).env("ISOCHRONE_OUTPUT", "json");
    command.current_dir(dir).args(words.split(' '));
    command
}

/// Runs the command and asserts its exit code. Returns its JSON output, or its JSON error if there is no output.
#[track_caller]
pub(crate) fn ends(code: i32, mut command: Command) -> Value {
    let output = command.output().expect("started");
    assert_eq!(output.status.code(), Some(code), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(if output.stdout.is_empty() { &output.stderr } else { &output.stdout }).expect("JSON")
}

/// Sends a client request, and returns the JSON body if it succeeds.
pub(crate) fn try_send(daemon: &Daemon, method: &str, path: &str, body: &Value) -> Option<Value> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let (_, body) = daemon.http(method, &format!("/v1/{path}"), body.as_bytes()).filter(|(status, _)| *status < 300)?;
    Some(serde_json::from_slice(&body).unwrap_or_default())
}

#[track_caller]
pub(crate) fn send(daemon: &Daemon, method: &str, path: &str, body: &Value) -> Value {
    try_send(daemon, method, path, body).expect(path)
}

pub(crate) fn read(daemon: &Daemon, path: &str) -> Option<Value> {
    try_send(daemon, "GET", path, &Value::Null)
}

/// Keys of every type.
const SAMPLES: [&str; 9] = [
    "kv/data/%00",
    "kv/strong/%00",
    "kv/cache/a",
    "kv/data/a",
    "kv/strong/a",
    "counters/data/a",
    "sets/data/a",
    "maps/data/a",
    "registers/data/a",
];

pub(crate) fn write_samples(daemon: &Daemon, number: i64) {
    for path in &SAMPLES[..5] {
        let fields = [("content-type", format!("text/x-{number}"))];
        let put = || {
            try_request(daemon.http, "PUT", &format!("/v1/{path}?ttl=1h"), &fields, number.to_string().as_bytes(), Duration::from_secs(10))
        };
        tests::process::until(path, || matches!(put(), Attempt::Answered(response) if response.status.is_success()));
    }
    send(daemon, "POST", "counters/data/a", &json!({"add": number}));
    send(daemon, "POST", "sets/data/a", &json!({"add": [number.to_string()]}));
    send(daemon, "POST", "maps/data/a", &json!({"set": {number.to_string(): true}, "add": {"sum": number}}));
    send(daemon, "PUT", "registers/data/a", &json!({"text": number.to_string()}));
}

/// Reads the content type and content of every sample key, without a register's context.
pub(crate) fn samples(daemon: &Daemon) -> Vec<String> {
    let shown = |path| {
        let attempt = try_request(daemon.http, "GET", &format!("/v1/{path}"), &[], b"", Duration::from_secs(10));
        let Attempt::Answered(response) = attempt else { panic!("no response for {path}") };
        assert_eq!(response.status, 200, "{path}");
        let body: Value = serde_json::from_slice(&response.body).expect("JSON");
        format!("{path} {:?} {}", response.headers["content-type"], body.get("values").unwrap_or(&body))
    };
    SAMPLES.map(shown).to_vec()
}
