//! A local etcd cluster, with or without the delays between regions.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;
use serde_json::{Value, json};

use crate::Failure;
use crate::debian;
use crate::delay_proxy::DelayProxy;
use crate::flood::Request;
use crate::grpc::bytes_field;
use crate::http_client::{self, HttpConnection};
use crate::process::Process;

/// The timeout for electing a leader.
const READY_MAX: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(50);
const MEMBERS: usize = 3;

/// Members with a leader. They are stopped on drop.
#[derive(Debug)]
pub struct Etcd {
    members: Vec<Member>,
    /// The version, from `etcd --version`.
    pub version: String,
}

#[derive(Debug)]
struct Member {
    process: Process,
    client: SocketAddr,
}

impl Etcd {
    /// Starts three members on free ports with its data in `dir`. It uses etcd's defaults, so every entry is synced before it is committed. If etcd
    /// is missing, prints a notice and installs the Debian package.
    ///
    /// # Errors
    /// Fails if etcd cannot be installed, or has no leader within a minute.
    pub fn start(dir: &Path) -> Result<Self, Failure> {
        let peers = (0..MEMBERS).map(|_| free_address()).collect::<Vec<_>>();
        Self::start_members(dir, &peers, &peers)
    }

    /// Like [`Etcd::start`], with a member for each row of `one_way`, which holds its delays to all members.
    ///
    /// # Errors
    /// The same as for [`Etcd::start`].
    pub fn start_apart(dir: &Path, one_way: &[Vec<Duration>]) -> Result<Self, Failure> {
        let peers = one_way.iter().map(|_| free_address()).collect::<Vec<_>>();
        let proxies = one_way.iter().map(|_| DelayProxy::bind()).collect::<Result<Vec<_>, _>>()?;
        let advertised: Vec<SocketAddr> = proxies.iter().map(|proxy| proxy.address).collect();
        for ((proxy, peer), delays) in proxies.into_iter().zip(&peers).zip(one_way) {
            // Raft's requests name their sender's advertised URL in a header.
            let senders: Vec<_> = advertised.iter().map(|from| format!("x-peerurls: http://{from}\r\n")).zip(delays.clone()).collect();
            let delay = move |request: &[u8]| {
                let request = String::from_utf8_lossy(request).to_ascii_lowercase();
                senders.iter().find(|(header, _)| request.contains(header)).map_or(Duration::ZERO, |(_, delay)| *delay)
            };
            proxy.forward(*peer, Arc::new(delay));
        }
        Self::start_members(dir, &peers, &advertised)
    }

    /// Makes the member at `index` the leader.
    ///
    /// # Errors
    /// Fails if the current leader refuses.
    pub fn move_leader(&self, index: usize) -> Result<(), Failure> {
        let (leader, target) = (self.leader().ok_or("etcd has lost its leader")?, self.members[index].client);
        let request = json!({"targetID": status(target)?["header"]["member_id"]}).to_string();
        let mut conn = HttpConnection::connect(leader, TIMEOUT)?;
        let response = conn.round_trip(&http_client::with_body("POST", "/v3/maintenance/transfer-leadership", "", request.as_bytes()))?;
        if response.is_ok() { Ok(()) } else { Err(format!("etcd kept its leader: {}", String::from_utf8_lossy(response.body)).into()) }
    }

    fn start_members(dir: &Path, peers: &[SocketAddr], advertised: &[SocketAddr]) -> Result<Self, Failure> {
        let version = debian::ensure("etcd-server", installed)?;
        let named = advertised.iter().enumerate().map(|(index, peer)| format!("m{index}=http://{peer}"));
        let everybody = named.collect::<Vec<_>>().join(",");
        let start = |index: usize| {
            let client = free_address();
            Ok(Member { process: member(dir, index, [client, peers[index], advertised[index]], &everybody)?, client })
        };
        let members = (0..peers.len()).map(start).collect::<Result<Vec<_>, Failure>>()?;
        let mut etcd = Self { members, version };
        etcd.wait()?;
        Ok(etcd)
    }

    fn wait(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + READY_MAX;
        while self.leader().is_none() || !self.members.iter().all(|member| is_healthy(member.client)) {
            let ended = self.members.iter_mut().find_map(|member| member.process.has_ended().then(|| member.process.log_tail_text()));
            if ended.is_some() || Instant::now() > deadline {
                return Err(format!("etcd did not start:\n{}", ended.unwrap_or_default()).into());
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// The client addresses of all members.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.client).collect()
    }

    /// The leader's client address, or `None` while there is no leader.
    #[must_use]
    pub fn leader(&self) -> Option<SocketAddr> {
        self.addresses().into_iter().find(|&client| {
            let status = status(client).unwrap_or_default();
            status["leader"].is_string() && status["leader"] == status["header"]["member_id"]
        })
    }

    /// The members' process ids.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.members.iter().map(|member| member.process.pid()).collect()
    }
}

fn member(dir: &Path, index: usize, addresses: [SocketAddr; 3], everybody: &str) -> Result<Process, Failure> {
    let [client, peer, advertised] = addresses.map(|address| format!("http://{address}"));
    let name = format!("m{index}");
    let mut command = Command::new("etcd");
    command.arg("--data-dir").arg(dir.join(&name)).args(["--name", &name, "--logger", "zap", "--log-level", "error"]);
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &advertised, "--initial-cluster", everybody]);
    let mut process = Process::start(&mut command, &dir.join(format!("{name}.log")))?;
    if let Some(mut stdout) = process.stdout() {
        std::thread::spawn(move || io::copy(&mut stdout, &mut io::sink()));
    }
    Ok(process)
}

fn status(client: SocketAddr) -> Result<Value, Failure> {
    let mut conn = HttpConnection::connect(client, TIMEOUT)?;
    Ok(serde_json::from_slice(conn.round_trip(&http_client::with_body("POST", "/v3/maintenance/status", "", b"{}"))?.body)?)
}

fn is_healthy(client: SocketAddr) -> bool {
    let probe = HttpConnection::connect(client, TIMEOUT)
        .and_then(|mut conn| conn.round_trip(&http_client::get("/health")).map(|response| response.status));
    probe.is_ok_and(|status| status == 200)
}

/// A request that puts `value` under `prefix` plus the key number.
#[must_use]
pub fn put(prefix: &str, value: &[u8]) -> Request {
    let key = Request::with_placeholder(prefix);
    Request::grpc("/etcdserverpb.KV/Put", &[bytes_field(1, key.as_bytes()), bytes_field(2, value)].concat())
}

/// A request that reads the key `prefix` plus the key number. The read is linearizable, which is etcd's default.
#[must_use]
pub fn range(prefix: &str) -> Request {
    Request::grpc("/etcdserverpb.KV/Range", &bytes_field(1, Request::with_placeholder(prefix).as_bytes()))
}

fn installed() -> Option<String> {
    let output = Command::new("etcd").arg("--version").output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.lines().find_map(|line| line.strip_prefix("etcd Version: ").map(|version| format!("etcd {version}")))
}
