//! M17. A new process fails, or an old one hangs.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Child;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use isochrone_test_origin::{Origin, Reply, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::{JoinHandle, block_in_place};
use tokio::time::{Instant, sleep};

use super::supervised::{Daemon, failure_of, send, try_send};
use crate::send_signal;

/// A client that writes one key after the other. A process that is killed takes its requests with it.
struct Writer {
    api: SocketAddr,
    is_done: Arc<AtomicBool>,
    acknowledged: JoinHandle<Vec<u32>>,
}

impl Writer {
    fn start(api: SocketAddr) -> Self {
        let is_done = Arc::new(AtomicBool::new(false));
        let should_stop = Arc::clone(&is_done);
        let acknowledged = tokio::spawn(async move {
            let mut keys = Vec::new();
            for key in (0..u32::MAX).take_while(|_| !should_stop.load(Ordering::SeqCst)) {
                if try_send(api, &format!("PUT /v1/kv/data/{key}")).await.is_ok_and(|response| response.starts_with("HTTP/1.1 20")) {
                    keys.push(key);
                }
                sleep(Duration::from_millis(5)).await;
            }
            keys
        });
        Self { api, is_done, acknowledged }
    }

    async fn assert_nothing_is_lost(self) {
        self.is_done.store(true, Ordering::SeqCst);
        let keys = self.acknowledged.await.expect("no connection is refused");
        assert!(!keys.is_empty());
        for key in keys {
            assert!(send(self.api, &format!("GET /v1/kv/data/{key}")).await.contains(" 200 "), "{key}");
        }
    }
}

async fn assert_serves(daemon: &Daemon) {
    assert!(send(daemon.plain, "GET /page").await.ends_with("page"));
    assert_eq!(daemon.http3().await.get("https://127.0.0.1/page").await.status, 200);
    let deadline = Instant::now() + Duration::from_secs(30);
    while !send(daemon.api, "PUT /v1/kv/strong/a").await.starts_with("HTTP/1.1 20") {
        assert!(Instant::now() < deadline, "strong writes keep failing");
        sleep(Duration::from_millis(50)).await;
    }
}

/// Begins a restart, and returns the command and the new process.
fn begin_restart(daemon: &Daemon) -> (Child, u32) {
    block_in_place(|| until("one process is left", || daemon.processes().len() == 1));
    let old = daemon.processes()[0];
    let restart = daemon.begin_restart();
    let deadline = Instant::now() + Duration::from_secs(30);
    let attempts = std::iter::repeat_with(|| daemon.processes().into_iter().find(|pid| *pid != old));
    let new = block_in_place(|| attempts.take_while(|_| Instant::now() < deadline).flatten().next());
    (restart, new.expect("a process is started"))
}

fn is_running(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|status| !status.contains("State:\tZ"))
}

/// The new process is stopped ever later, and killed unless it has committed by then.
#[tokio::test(flavor = "multi_thread")]
async fn m17_the_old_process_goes_on_wherever_the_new_one_is_killed() {
    let origin = Origin::start(|_| Reply::fresh("page")).await;
    let daemon = Daemon::start(&origin, "disk_dir = 'cache'");
    let writer = Writer::start(daemon.api);
    let mut delay = Duration::ZERO;
    loop {
        let (mut restart, new) = begin_restart(&daemon);
        sleep(delay).await;
        send_signal("-STOP", new);
        sleep(Duration::from_millis(500)).await;
        if restart.try_wait().expect("polled").is_some() {
            send_signal("-CONT", new);
            assert_eq!(failure_of(restart), None);
            break;
        }
        send_signal("-KILL", new);
        let failure = failure_of(restart).unwrap_or_default();
        assert!(failure.contains("the old process goes on") && failure.contains("SIGKILL"), "after {delay:?}: {failure}");
        block_in_place(|| until("it serves again", || daemon.count("a new process is taking over") == daemon.count("serving again")));
        assert_serves(&daemon).await;
        delay += delay / 4 + Duration::from_millis(8);
    }
    assert!(daemon.count("serving again") > 0, "no process was killed after it had the store");
    assert_serves(&daemon).await;
    writer.assert_nothing_is_lost().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_a_new_process_that_cannot_open_something_leaves_the_old_one_undisturbed() {
    let origin = Origin::start(|_| Reply::fresh("page")).await;
    let daemon = Daemon::start(&origin, "");
    let file = daemon.dir.path().join("node.toml");
    let settings = fs::read_to_string(&file).expect("read");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bound");
    let busy = listener.local_addr().expect("bound").to_string();
    for (broken, reason) in [
        (settings.replace(&daemon.plain.to_string(), &busy), busy.as_str()),
        (settings.replace(&daemon.api.to_string(), &busy), busy.as_str()),
        (settings.clone() + "log.file = 'node.crt/access'", "node.crt/access"),
        (settings.replace("node.key", "missing.key"), "missing.key"),
        (settings.replace("us-east", "eu-west"), "node.region"),
        (settings.clone() + "[", "node.toml"),
    ] {
        fs::write(&file, broken).expect("written");
        let failure = failure_of(daemon.begin_restart()).unwrap_or_default();
        assert!(failure.contains("the old process goes on") && failure.contains(reason), "{reason}: {failure}");
        assert_serves(&daemon).await;
    }
    assert_eq!(daemon.count("released the store"), 0);
    fs::write(&file, settings).expect("written");
    daemon.restart();
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_a_hung_process_is_killed_whether_it_is_the_old_or_the_new_one() {
    let origin = Origin::start(|_| Reply::fresh("page")).await;
    let daemon = Daemon::start(&origin, "");
    let writer = Writer::start(daemon.api);
    let (restart, new) = begin_restart(&daemon);
    block_in_place(|| while daemon.count("a new process is taking over") == 0 && is_running(new) {});
    send_signal("-STOP", new);
    assert!(failure_of(restart).is_some_and(|failure| failure.contains("SIGKILL")));
    daemon.wait_for("serving again", 1);
    assert_serves(&daemon).await;
    writer.assert_nothing_is_lost().await;

    let old = daemon.processes()[0];
    send_signal("-STOP", old);
    daemon.restart();
    assert!(!is_running(old));
    assert_serves(&daemon).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_no_process_outlasts_its_supervisor() {
    let origin = Origin::start(|_| Reply::fresh("page")).await;
    for signal in ["-TERM", "-KILL"] {
        let mut daemon = Daemon::start(&origin, "");
        let mut upload = TcpStream::connect(daemon.plain).await.expect("connected");
        upload.write_all(b"POST /page HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: 2\r\n\r\na").await.expect("sent");
        daemon.restart();
        let processes = daemon.processes();
        assert_eq!(processes.len(), 2);
        send_signal(signal, daemon.supervisor.id());
        drop(upload.write_all(b"b").await);
        let mut response = String::new();
        drop(upload.read_to_string(&mut response).await);
        drop(upload);
        let status = block_in_place(|| daemon.supervisor.wait()).expect("ended");
        if signal == "-TERM" {
            assert!(status.success() && response.ends_with("page"), "{status}: {response}");
            assert!(processes.iter().all(|pid| !Path::new(&format!("/proc/{pid}")).exists()));
        }
        block_in_place(|| until("all have exited", || !processes.iter().any(|pid| is_running(*pid))));
    }
}
