//! M17. A real daemon is replaced by a new process, as the systemd unit does it.

use std::fs::{self, OpenOptions};
use std::net::SocketAddr;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use isochrone_test_origin::{Origin, Reply, free_address, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::block_in_place;

use crate::http3::client::{Client, read_response, trusting};
use crate::operators::{certificates, isochrone};
use crate::send_signal;

struct Daemon {
    dir: tempfile::TempDir,
    supervisor: Option<Child>,
    starts: usize,
    https: SocketAddr,
    plain: SocketAddr,
    api: SocketAddr,
}

impl Daemon {
    fn start(origin: &Origin, proxy_settings: &str) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let [https, plain, api, peer] = [(); 4].map(|()| free_address());
        let (ca, own) = certificates();
        own.write(dir.path(), "node").expect("written");
        ca.write(dir.path(), "ca").expect("written");
        let text = format!(
            "node = {{ region = 'us-east', data_dir = 'data' }}\nhttp.listen = '{api}'\nadmin.listen = '127.0.0.1:0'\n\
             peer = {{ listen = '{peer}', ca = 'ca.crt', cert = 'node.crt', key = 'node.key' }}\n\
             [proxy]\nlisten = '{https}'\nplain_listen = '{plain}'\ntls = {{ cert = 'node.crt', key = 'node.key' }}\nthreads = 2\n\
             to = '{}'\npurge_clients = ['127.0.0.1']\n{proxy_settings}\n",
            origin.url()
        );
        fs::write(dir.path().join("node.toml"), text).expect("written");
        let mut daemon = Self { dir, supervisor: None, starts: 0, https, plain, api };
        daemon.restart();
        daemon
    }

    fn count(&self, text: &str) -> usize {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default().matches(text).count()
    }

    /// Ends the supervisor with the unit's restart signal, and starts the next.
    fn launch(&mut self) -> &mut Child {
        if let Some(mut supervisor) = self.supervisor.take() {
            send_signal("-INT", supervisor.id());
            assert!(supervisor.wait().expect("ended").success());
        }
        let log = OpenOptions::new().append(true).create(true).open(self.dir.path().join("log")).expect("opened");
        let mut serve = isochrone();
        serve.args(["serve", "--supervise", "--config", "node.toml"]).current_dir(&self.dir);
        self.supervisor.insert(serve.stdout(Stdio::null()).stderr(log).spawn().expect("started"))
    }

    fn restart(&mut self) {
        block_in_place(|| {
            self.launch();
            self.starts += 1;
            until("it is ready", || self.count(": ready") == self.starts);
        });
    }

    async fn http3(&self) -> Client {
        let ca = isochrone_pem::certificates(&fs::read(self.dir.path().join("ca.crt")).expect("read")).expect("PEM");
        Client::at(trusting(&ca[0]), self.https, "127.0.0.1").await.expect("connected")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Some(supervisor) = &mut self.supervisor {
            let _ = supervisor.kill();
            let _ = supervisor.wait();
        }
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
    }
}

/// Sends a request on a new connection, and returns the whole response.
async fn send(to: SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(to).await.expect("no connection is refused");
    let text = format!("{request} HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\n\r\n");
    stream.write_all(text.as_bytes()).await.expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("a response");
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_downloads_outlast_two_restarts_and_the_cache_stays_warm() {
    // More than a client's windows, so that the end is sent only after the restarts.
    let large = "x".repeat(24 << 20);
    let body = large.clone();
    let origin = Origin::start(move |request| Reply::fresh(if request.target == "/large" { body.clone() } else { "page".into() })).await;
    for settings in ["", "disk_dir = 'cache'"] {
        let mut daemon = Daemon::start(&origin, settings);
        let before = origin.count("/page");
        send(daemon.plain, "GET /page").await;
        let client = daemon.http3().await;
        let mut over_http3 = client.begin("GET", "https://127.0.0.1/large", &[]).await.expect("sent");
        over_http3.finish().await.expect("sent");
        let head = over_http3.recv_response().await.expect("a response");
        let mut over_tcp = TcpStream::connect(daemon.plain).await.expect("connected");
        over_tcp.write_all(b"GET /large HTTP/1.0\r\nhost: 127.0.0.1\r\n\r\n").await.expect("sent");
        over_tcp.read_u8().await.expect("a response");
        daemon.restart();
        daemon.restart();
        block_in_place(|| until("the cache has arrived", || daemon.count("received the cache") == 2));
        assert!(send(daemon.plain, "GET /page").await.contains("; hit"), "{settings}");
        assert_eq!(origin.count("/page"), before + 1);
        assert_eq!(daemon.http3().await.get("https://127.0.0.1/page").await.status, 200);
        assert_eq!(daemon.count("connections drained"), 0, "the second process forwards the first one's packets");
        assert_eq!(read_response(head, &mut over_http3).await.expect("the whole body").body.len(), large.len());
        let mut rest = String::new();
        over_tcp.read_to_string(&mut rest).await.expect("read");
        assert!(rest.ends_with(&large));
        drop(over_tcp);
        block_in_place(|| until("the old processes exit", || daemon.count("connections drained cut=0") == 2));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_every_purge_and_write_during_restarts_takes_effect() {
    let version = Arc::new(AtomicUsize::new(0));
    let current = version.clone();
    let origin = Origin::start(move |_| Reply::fresh(format!("version {}", current.load(Ordering::SeqCst)))).await;
    for settings in ["", "disk_dir = 'cache'"] {
        let mut daemon = Daemon::start(&origin, settings);
        let Daemon { plain, api, .. } = daemon;
        let is_done = Arc::new(AtomicBool::new(false));
        let purges = tokio::spawn({
            let version = version.clone();
            let is_done = is_done.clone();
            async move {
                while !is_done.load(Ordering::SeqCst) {
                    let expected = format!("version {}", version.fetch_add(1, Ordering::SeqCst) + 1);
                    let purged = send(plain, "PURGE /page").await;
                    assert!(purged.contains(" 200 "), "{purged}");
                    let response = send(plain, "GET /page").await;
                    assert!(response.ends_with(&expected), "{expected}: {response}");
                }
            }
        });
        let writes = tokio::spawn({
            let is_done = is_done.clone();
            async move {
                let mut count = 0;
                while !is_done.load(Ordering::SeqCst) {
                    let response = send(api, &format!("PUT /v1/kv/data/{count}")).await;
                    assert!(response.starts_with("HTTP/1.1 20"), "{response}");
                    count += 1;
                }
                count
            }
        });
        for _ in 0..3 {
            daemon.restart();
        }
        is_done.store(true, Ordering::SeqCst);
        purges.await.expect("no purge is refused or lost");
        for key in 0..writes.await.expect("no write is refused") {
            assert!(send(api, &format!("GET /v1/kv/data/{key}")).await.contains(" 200 "), "{key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn m17_a_post_that_ends_in_the_old_process_invalidates_in_the_new_one() {
    let origin = Origin::start(|request| Reply::fresh(request.number.to_string())).await;
    let mut daemon = Daemon::start(&origin, "");
    send(daemon.plain, "GET /page").await;
    let mut post = TcpStream::connect(daemon.plain).await.expect("connected");
    post.write_all(b"POST /page HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: 2\r\n\r\na").await.expect("sent");
    daemon.restart();
    assert!(send(daemon.plain, "GET /page").await.contains("; hit"));
    post.write_all(b"b").await.expect("sent");
    post.read_to_end(&mut Vec::new()).await.expect("a response");
    drop(post);
    block_in_place(|| until("the old process exits", || daemon.count("connections drained") == 1));
    let reads = async { while send(daemon.plain, "GET /page").await.contains("; hit") {} };
    tokio::time::timeout(Duration::from_secs(10), reads).await.expect("the entry is invalidated");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broken_file_leaves_the_daemon_serving_and_a_killed_supervisor_does_not() {
    let origin = Origin::start(|_| Reply::fresh("page")).await;
    let mut daemon = Daemon::start(&origin, "");
    let key = daemon.dir.path().join("node.key");
    let saved = fs::read(&key).expect("read");
    fs::write(&key, "broken").expect("written");
    assert!(!daemon.launch().wait().expect("ended").success());
    daemon.supervisor = None;
    assert!(send(daemon.api, "PUT /v1/kv/data/a").await.starts_with("HTTP/1.1 20"));
    fs::write(&key, saved).expect("written");
    daemon.restart();
    send_signal("-KILL", daemon.supervisor.as_ref().expect("it runs").id());
    block_in_place(|| until("the port closes", || std::net::TcpStream::connect(daemon.api).is_err()));
}
