//! A daemon with a proxy, under its supervisor.

use std::fs::{self, OpenOptions};
use std::io;
use std::net::SocketAddr;
use std::process::{Child, Stdio};

use isochrone_test_origin::{Origin, free_address, until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::block_in_place;

use crate::http3::client::{Client, trusting};
use crate::operators::{certificates, isochrone};
use crate::send_signal;

pub(super) struct Daemon {
    pub(super) dir: tempfile::TempDir,
    pub(super) supervisor: Child,
    pub(super) https: SocketAddr,
    pub(super) plain: SocketAddr,
    pub(super) api: SocketAddr,
}

fn launch(dir: &tempfile::TempDir) -> Child {
    let log = OpenOptions::new().append(true).create(true).open(dir.path().join("log")).expect("opened");
    let mut serve = isochrone();
    serve.args(["serve", "--supervise", "--config", "node.toml"]).current_dir(dir);
    serve.stdout(Stdio::null()).stderr(log).spawn().expect("started")
}

impl Daemon {
    pub(super) fn start(origin: &Origin, proxy_settings: &str) -> Self {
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
        let daemon = Self { supervisor: launch(&dir), dir, https, plain, api };
        daemon.wait_for(": ready", 1);
        block_in_place(|| until("the supervisor listens", || daemon.dir.path().join("data/supervisor.sock").exists()));
        daemon
    }

    pub(super) fn count(&self, text: &str) -> usize {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default().matches(text).count()
    }

    pub(super) fn wait_for(&self, text: &str, count: usize) {
        block_in_place(|| until(text, || self.count(text) >= count));
    }

    /// The supervisor's children.
    pub(super) fn processes(&self) -> Vec<u32> {
        let is_child = |pid: &u32| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            status.contains(&format!("\nPPid:\t{}\n", self.supervisor.id()))
        };
        let pids = fs::read_dir("/proc").expect("listed").filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        pids.filter(is_child).collect()
    }

    /// Starts `isochrone restart`.
    pub(super) fn begin_restart(&self) -> Child {
        let mut restart = isochrone();
        restart.args(["restart", "--data-dir", "data"]).current_dir(&self.dir);
        restart.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().expect("started")
    }

    pub(super) fn restart(&self) {
        assert_eq!(failure_of(self.begin_restart()), None);
    }

    /// Ends the supervisor with SIGINT, and starts the next.
    pub(super) fn replace_supervisor(&mut self) {
        let starts = self.count(": ready");
        send_signal("-INT", self.supervisor.id());
        assert!(block_in_place(|| self.supervisor.wait()).expect("ended").success());
        self.supervisor = launch(&self.dir);
        self.wait_for(": ready", starts + 1);
        self.wait_for("connections drained", starts);
    }

    pub(super) async fn http3(&self) -> Client {
        let ca = isochrone_pem::certificates(&fs::read(self.dir.path().join("ca.crt")).expect("read")).expect("PEM");
        Client::at(trusting(&ca[0]), self.https, "127.0.0.1").await.expect("connected")
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.supervisor.kill();
        let _ = self.supervisor.wait();
        if std::thread::panicking() {
            eprintln!("{}", fs::read_to_string(self.dir.path().join("log")).unwrap_or_default());
        }
    }
}

/// Waits for the command, and returns its message if it has failed.
pub(super) fn failure_of(restart: Child) -> Option<String> {
    let output = block_in_place(|| restart.wait_with_output()).expect("ended");
    (!output.status.success()).then(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Sends a request on a new connection, and returns the whole response.
pub(super) async fn try_send(to: SocketAddr, request: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(to).await.expect("no connection is refused");
    let text = format!("{request} HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: close\r\n\r\n");
    stream.write_all(text.as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

pub(super) async fn send(to: SocketAddr, request: &str) -> String {
    try_send(to, request).await.expect("a response")
}
