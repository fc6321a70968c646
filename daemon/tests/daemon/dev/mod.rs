//! End-to-end tests of `isochrone dev`, with real processes, free ports and a temporary directory. Nothing is left running.

mod last_backup;
mod monitor;
mod renewal;
mod survey;

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use isochrone_test_origin::until_within;
use serde_json::Value;

use crate::is_alive;

/// A generous timeout for a busy machine. The benchmarks measure how long things should take.
const TIMEOUT: Duration = Duration::from_secs(60);

fn isochrone() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_isochrone"));
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ISOCHRONE")) {
        command.env_remove(name);
    }
    command
}

fn run(arguments: &[&str], state: &Path) -> Output {
    isochrone().args(arguments).env("XDG_STATE_HOME", state).output().expect("started")
}

fn succeed(arguments: &[&str], state: &Path) -> String {
    let output = run(arguments, state);
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("text")
}

/// A running `dev`. Dropping it kills it, which closes the daemons' stdin and stops them too.
struct Dev {
    process: Child,
    ready: Value,
}

impl Dev {
    fn start(dir: &Path) -> Self {
        Self::start_with(dir, &[])
    }

    fn start_with(dir: &Path, flags: &[&str]) -> Self {
        let mut process = isochrone()
            .args(["dev", "-o", "json", "--port-base", "0", "--delay-scale", "0.1", "--data-dir"])
            .arg(dir)
            .args(flags)
            .stdout(Stdio::piped())
            .stderr(fs::File::create(dir.with_extension("stderr")).expect("made"))
            .spawn()
            .expect("started");
        let mut line = String::new();
        BufReader::new(process.stdout.take().expect("piped")).read_line(&mut line).expect("read");
        let ready = serde_json::from_str(&line).unwrap_or_else(|_| panic!("no ready line: {line:?} {}", Self::stderr_of(dir)));
        Self { process, ready }
    }

    fn stderr_of(dir: &Path) -> String {
        fs::read_to_string(dir.with_extension("stderr")).unwrap_or_default()
    }

    fn region(&self, index: usize, member: &str) -> String {
        self.ready["regions"][index][member].as_str().expect("text").to_owned()
    }

    fn pids(&self) -> Vec<u64> {
        self.ready["regions"].as_array().expect("a list").iter().map(|region| region["pid"].as_u64().expect("a number")).collect()
    }

    fn end(mut self, signal: &str) -> bool {
        crate::send_signal(signal, u64::from(self.process.id()));
        self.process.wait().expect("waited for").success()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let pids = self.pids();
        until_within("the daemons are gone", TIMEOUT, || pids.iter().all(|&pid| !is_alive(pid)));
    }
}

/// Warms a URL through one region and purges it through another, while the third reports on all of them.
fn the_proxies_are_one_cache(dev: &Dev, state: &Path) {
    let (page, list) = ("http://site.example/", state.with_extension("pages"));
    fs::write(&list, page).expect("written");
    let regions_with = |region, command: &[&str], name: &str, value: Value| {
        let output = run(&[command, &["-o", "json", "--admin-url", &dev.region(region, "admin")]].concat(), state);
        let printed: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        printed["regions"].as_array().into_iter().flatten().filter(|one| one[name] == value).count()
    };
    until_within("all regions have the page", TIMEOUT, || {
        run(&["warm", "--from", list.to_str().expect("text"), "--admin-url", &dev.region(0, "admin")], state);
        regions_with(2, &["why", page], "next", "hit".into()) == 3
    });
    until_within("all regions confirm", TIMEOUT, || regions_with(1, &["purge", "--tag", "front"], "applied", true.into()) == 3);
    until_within("no region has the page", TIMEOUT, || regions_with(2, &["why", page], "variants", Value::Array(Vec::new())) == 3);
}

fn a_purge_of_a_namespace_reaches_all_regions(dev: &Dev, state: &Path) {
    let has_key = |region, key| run(&["get", key, "--url", &dev.region(region, "http")], state).status.success();
    for key in ["cache/user:1", "cache/other"] {
        assert!(run(&["put", key, "value", "--url", &dev.region(0, "http")], state).status.success());
        until_within("the key has arrived", TIMEOUT, || has_key(2, key));
    }
    let purge = |namespace| run(&["purge", "--namespace", namespace, "--prefix", "user:", "--admin-url", &dev.region(1, "admin")], state);
    until_within("all regions confirm", TIMEOUT, || String::from_utf8_lossy(&purge("cache").stdout).contains("in 3 of 3 regions"));
    assert!((0..3).all(|region| !has_key(region, "cache/user:1")) && has_key(2, "cache/other"));
    assert!(String::from_utf8_lossy(&purge("data").stderr).contains("evictable"));
}

#[test]
fn three_regions_replicate_writes_and_survive_the_loss_of_one() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (dir, state) = (scratch.path().join("dev"), scratch.path().join("state"));
    let dev = Dev::start(&dir);
    assert_eq!(dev.ready["ready"], true);
    assert_eq!(dev.ready["one_way_ms"]["us-east"]["eu-west"], 3.75);

    // A second `dev` reports which process holds the directory.
    let second = run(&["dev", "--data-dir", dir.to_str().expect("text"), "--port-base", "0"], &state);
    let printed = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(!second.status.success() && printed.contains(&format!("process {}", dev.process.id())), "{printed}");

    the_proxies_are_one_cache(&dev, &state);

    // Files imported through one region are identical in another.
    let files = scratch.path().join("files");
    fs::create_dir_all(files.join("css")).expect("made");
    fs::write(files.join("index.html"), "<p>héllo</p>").expect("written");
    fs::write(files.join("css/site.css"), "p { color: red }").expect("written");
    fs::write(files.join("blob.bin"), vec![0xfe; 1 << 20]).expect("written");
    let files = files.to_str().expect("text");
    succeed(&["import", "--namespace", "data", "--dir", files, "--url", &dev.region(0, "http")], &state);
    let far = dev.region(2, "http");
    until_within("the far region has all of it", TIMEOUT, || {
        run(&["export", "--namespace", "data", "--verify", files, "--url", &far], &state).status.success()
    });

    // Counters, sets, maps and registers round-trip as NDJSON, and a second import changes nothing.
    let (lines, url) = (scratch.path().join("lines"), dev.region(0, "http"));
    let batch = scratch.path().join("batch");
    let states = [
        r#"{"op":"update","type":"counter","ns":"data","key":"visits","body":{"add":7}}"#,
        r#"{"op":"update","type":"set","ns":"data","key":"guests","body":{"add":["ann",{"base64":"/w=="}]}}"#,
        r#"{"op":"update","type":"map","ns":"data","key":"cart","body":{"set":{"price":1.10},"add":{"pieces":2}}}"#,
        r#"{"op":"update","type":"register","ns":"data","key":"title","body":{"text":"a","content_type":"text/plain"}}"#,
        r#"{"op":"update","type":"register","ns":"data","key":"title","body":{"text":"b"}}"#,
    ];
    fs::write(&batch, states.join("\n")).expect("written");
    let (lines, batch) = (lines.to_str().expect("text"), batch.to_str().expect("text"));
    for file in [batch, batch, lines] {
        succeed(&["import", "--namespace", "data", "--ndjson", file, "--url", &url], &state);
        succeed(&["export", "--namespace", "data", "--ndjson", lines, "--url", &url], &state);
        let text = fs::read_to_string(lines).expect("read");
        let updates: Vec<&str> = text.lines().filter(|line| line.contains(r#""op":"update""#)).collect();
        assert_eq!(updates, states, "after {file}");
    }

    // P5: a plan shows what a change would move before it is made.
    let planned = || -> Value {
        let args = ["placement", "--plan", "add=us-west", "-o", "json", "--admin-url", &dev.region(2, "admin")];
        serde_json::from_str(&succeed(&args, &state)).expect("JSON")
    };
    let only_the_new_one_gains = |plan: &Value| {
        let others = plan["nodes"].as_array().into_iter().flatten().filter(|node| node["node"] != "(new)");
        others.filter_map(|node| node["gains"]["slots"].as_u64()).sum::<u64>() == 0
    };
    until_within("every region holds every slot", TIMEOUT, || {
        let plan = planned();
        plan["slots_estimated"] == 0 && only_the_new_one_gains(&plan)
    });
    let plan = planned();
    assert_eq!((&plan["total"]["keys"], &plan["total"]["slots"]), (&Value::from(21), &Value::from(3 * 4096)), "{plan}");
    let gained = plan["nodes"].as_array().expect("a list").iter().find(|node| node["node"] == "(new)").expect("the new node");
    assert!(gained["region"] == "us-west" && gained["gains"] == plan["moved"] && plan["moved"]["slots"].as_u64() > Some(1000), "{plan}");

    a_purge_of_a_namespace_reaches_all_regions(&dev, &state);

    // One daemon dies: it is reported, the others keep serving, and the printed command restarts it.
    crate::send_signal("-KILL", dev.pids()[1]);
    until_within("the exit is reported", TIMEOUT, || Dev::stderr_of(&dir).contains("the daemon of eu-west exited"));
    succeed(&["put", "data/after", "1", "--url", &dev.region(0, "http")], &state);
    let printed = Dev::stderr_of(&dir);
    let manual_command = printed.lines().find(|line| line.contains("serve --config")).expect("how to start it again").trim();
    let mut restarted = Command::new("sh").args(["-c", &format!("exec {manual_command}")]).stderr(Stdio::null()).spawn().expect("started");
    let back = dev.region(1, "http");
    until_within("the daemon is back with what it missed", TIMEOUT, || run(&["get", "data/after", "--url", &back], &state).stdout == b"1");
    crate::send_signal("-TERM", u64::from(restarted.id()));
    assert!(restarted.wait().expect("waited for").success(), "SIGTERM is a clean exit");

    assert!(dev.end("-INT"), "Ctrl-C is a clean exit");
}

#[test]
fn data_outlives_dev_and_no_daemon_does() {
    let scratch = tempfile::tempdir().expect("a directory");
    let (dir, state) = (scratch.path().join("dev"), scratch.path().join("state"));
    let dev = Dev::start(&dir);
    succeed(&["put", "data/kept", "yes", "--url", &dev.region(0, "http")], &state);
    let pids = dev.pids();
    assert!(!dev.end("-KILL"));
    until_within("the daemons end with it", TIMEOUT, || pids.iter().all(|&pid| !is_alive(pid)));

    let dev = Dev::start(&dir);
    assert_eq!(succeed(&["get", "data/kept", "--url", &dev.region(0, "http")], &state), "yes");
}
