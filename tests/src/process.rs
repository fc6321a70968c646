//! Runs real daemons as child processes, each on free ports and in its own temporary directory. Dropping one kills it.

use std::fmt::Write as _;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, HeaderName};
use http::{HeaderMap, StatusCode};
use isochrone_gossip::PeerIdentity;
use isochrone_gossip::certs::{self, CA_VALIDITY, CertificatePem, LEAF_VALIDITY};
use isochrone_ident::{ClusterName, NodeId, Region, WallMicros};
pub use isochrone_test_origin::{SOON, free_address, until};

use crate::clients::calls::ApiResponse;
use crate::clients::request_queue::Attempt;

pub use crate::daemon_binary::binary;

/// A CA that issues the certificates of a test cluster.
pub struct Authority {
    cluster: ClusterName,
    /// Its certificate and key.
    pub ca: CertificatePem,
}

impl Authority {
    /// Creates a CA for the cluster `tests`.
    #[must_use]
    pub fn new() -> Self {
        let cluster = ClusterName::new("tests").expect("a name");
        let ca = certs::create_ca(&cluster, now(), CA_VALIDITY).expect("the system has randomness");
        Self { cluster, ca }
    }

    /// Issues a node certificate that is also valid for `hosts`.
    #[must_use]
    pub fn issue(&self, region: &str, node: NodeId, hosts: &[String]) -> CertificatePem {
        let identity = PeerIdentity { cluster: self.cluster.clone(), region: Region::new(region).expect("a region's name"), node };
        certs::issue_node(&self.ca, &identity, hosts, now(), LEAF_VALIDITY).expect("issued")
    }

    /// Writes the CA's files to a directory, as `certs ca` does.
    pub fn write(&self, dir: &Path) {
        self.ca.write(dir, "ca").expect("written");
    }
}

impl Default for Authority {
    fn default() -> Self {
        Self::new()
    }
}

pub(crate) fn now() -> WallMicros {
    WallMicros(u64::try_from(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros()).unwrap_or(u64::MAX))
}

/// The settings of one test daemon.
pub struct Spec<'a> {
    /// Its region.
    pub region: &'a str,
    /// Its id.
    pub node: NodeId,
    /// Peers to join through.
    pub join: Vec<SocketAddr>,
    /// Extra sections for its node file.
    pub more: String,
    /// The size in MiB of a private tmpfs for its data, which disappears with the process. With `None` the data is in its directory.
    pub disk_mib: Option<u32>,
}

impl<'a> Spec<'a> {
    /// A daemon in `region` that bootstraps a cluster.
    #[must_use]
    pub fn new(region: &'a str, node: u128) -> Self {
        Self { region, node: NodeId(node), join: Vec::new(), more: String::new(), disk_mib: None }
    }

    /// Joins through another daemon.
    #[must_use]
    pub fn joining(mut self, other: &Daemon) -> Self {
        self.join.push(other.peer);
        self
    }

    /// Appends sections to the node file.
    #[must_use]
    pub fn with(mut self, more: &str) -> Self {
        self.more.push_str(more);
        self
    }
}

/// Builds the `[emulation]` section of a node file from each peer's region, address and one-way delay in milliseconds.
#[must_use]
pub fn links<'a>(to: impl IntoIterator<Item = (&'a str, SocketAddr, u32)>) -> String {
    let link = |(region, address, ms): (&str, SocketAddr, u32)| {
        format!("[[emulation.links]]\naddress = \"{address}\"\nregion = \"{region}\"\none_way = \"{ms}ms\"\n")
    };
    to.into_iter().map(link).fold("[emulation]\nenabled = true\n".to_owned(), |text, link| text + &link)
}

/// Starts one daemon per region with the given one-way delays. Returns once all hold slots and no slot is moving.
#[must_use]
pub fn regions(names: &[&str], one_way_ms: impl Fn(usize, usize) -> u32) -> Vec<Daemon> {
    regions_with(names, one_way_ms, |_| String::new())
}

/// The same, with further sections for each node file.
#[must_use]
pub fn regions_with(names: &[&str], one_way_ms: impl Fn(usize, usize) -> u32, settings: impl Fn(usize) -> String) -> Vec<Daemon> {
    regions_under(&Authority::new(), names, one_way_ms, settings)
}

/// The same, with certificates from this CA.
#[must_use]
pub fn regions_under(
    authority: &Authority,
    names: &[&str],
    one_way_ms: impl Fn(usize, usize) -> u32,
    settings: impl Fn(usize) -> String,
) -> Vec<Daemon> {
    let addresses = Vec::from_iter(names.iter().map(|_| free_address()));
    let spec = |at: usize| {
        let others = (0..names.len()).filter(|&other| other != at);
        Spec::new(names[at], at as u128 + 1)
            .with(&settings(at))
            .with(&links(others.map(|other| (names[other], addresses[other], one_way_ms(at, other)))))
    };
    let mut daemons = vec![Daemon::start_at(authority, &spec(0), addresses[0])];
    daemons[0].wait_ready();
    for (at, &address) in addresses.iter().enumerate().skip(1) {
        let next = Daemon::start_at(authority, &spec(at).joining(&daemons[0]), address);
        daemons.push(next);
    }
    // Until then, daemons without data forward their reads to others.
    until("all regions hold their share of the keys, and no slot moves", || daemons.iter().all(|daemon| daemon.holders() == names.len()));
    daemons
}

/// The command prefix that creates a private mount namespace, as root or inside a user namespace. `None` if neither is permitted.
#[must_use]
pub fn mount_namespace_command() -> Option<&'static [&'static str]> {
    let ways: [&[&str]; 2] = [&["unshare", "--mount"], &["unshare", "--user", "--map-root-user", "--mount"]];
    let mounts = |way: &&&[&str]| {
        let tried = Command::new(way[0]).args(&way[1..]).args(["mount", "-t", "tmpfs", "tmpfs", "/mnt"]).stderr(Stdio::null()).status();
        tried.is_ok_and(|status| status.success())
    };
    ways.iter().find(mounts).copied()
}

/// A daemon process. Dropping it kills the process and deletes its directory.
pub struct Daemon {
    /// Its directory.
    pub dir: tempfile::TempDir,
    /// The peer address.
    pub peer: SocketAddr,
    /// The client API address.
    pub http: SocketAddr,
    /// The admin API address.
    pub admin: SocketAddr,
    /// The binary for its next start, instead of [`binary`].
    pub binary: Option<PathBuf>,
    process: Option<Child>,
    disk_mib: Option<u32>,
}

impl Daemon {
    /// Creates a daemon's directory and starts it, listening for peers at `peer`.
    #[must_use]
    pub fn start_at(authority: &Authority, spec: &Spec<'_>, peer: SocketAddr) -> Self {
        let mut daemon = Self::prepare(authority, spec, peer);
        daemon.start_again();
        daemon
    }

    /// Creates a daemon's directory without starting it.
    #[must_use]
    pub fn prepare(authority: &Authority, spec: &Spec<'_>, peer: SocketAddr) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let daemon = Self { dir, binary: None, peer, http: free_address(), admin: free_address(), process: None, disk_mib: spec.disk_mib };
        daemon.write(authority, spec);
        daemon
    }

    /// Starts a daemon on a free port.
    #[must_use]
    pub fn start(authority: &Authority, spec: &Spec<'_>) -> Self {
        Self::start_at(authority, spec, free_address())
    }

    /// Starts a daemon and waits until it is ready.
    #[must_use]
    pub fn ready(authority: &Authority, spec: &Spec<'_>) -> Self {
        let daemon = Self::start(authority, spec);
        daemon.wait_ready();
        daemon
    }

    fn write(&self, authority: &Authority, spec: &Spec<'_>) {
        let own = authority.issue(spec.region, spec.node, &[]);
        own.write(self.dir.path(), "node").expect("written");
        fs::write(self.dir.path().join("ca.crt"), &authority.ca.certificate).expect("written");
        let join: Vec<String> = spec.join.iter().map(|address| format!("{:?}", address.to_string())).collect();
        let mut text = format!("[node]\ncluster = \"tests\"\nregion = {:?}\ndata_dir = \"data\"\n", spec.region);
        let _ = write!(text, "[http]\nlisten = \"{}\"\nthreads = 1\n[admin]\nlisten = \"{}\"\n", self.http, self.admin);
        let _ = write!(text, "[peer]\nlisten = \"{0}\"\nadvertise = \"{0}\"\njoin = [{1}]\n", self.peer, join.join(", "));
        text.push_str("ca = \"ca.crt\"\ncert = \"node.crt\"\nkey = \"node.key\"\n[log]\nfilter = \"info,openraft=error\"\n");
        text.push_str(&spec.more);
        fs::write(self.dir.path().join("node.toml"), text).expect("written");
    }

    /// Starts the process on its existing directory.
    pub fn start_again(&mut self) {
        let log = fs::File::options().create(true).append(true).open(self.dir.path().join("log")).expect("opened");
        let mut command = self.command();
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("ISOCHRONE")) {
            command.env_remove(name);
        }
        let started = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        self.process = Some(started.spawn().expect("started"));
    }

    fn command(&self) -> Command {
        let node_file = self.dir.path().join("node.toml");
        let Some(mib) = self.disk_mib else {
            let mut command = Command::new(self.binary.clone().unwrap_or_else(binary));
            command.args(["serve", "--config"]).arg(node_file);
            return command;
        };
        let way = mount_namespace_command().expect("a private disk needs a mount namespace");
        let mut command = Command::new(way[0]);
        let script = "mkdir -p \"$2\" && mount -t tmpfs -o size=\"$1\"m tmpfs \"$2\" && exec \"$3\" serve --config \"$4\"";
        command.args(&way[1..]).args(["sh", "-c", script, "sh", &mib.to_string()]);
        command.arg(self.dir.path().join("data")).arg(binary()).arg(node_file);
        command
    }

    /// Its process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("it runs").id()
    }

    /// Sends its process a signal, such as `STOP`.
    pub fn signal(&self, name: &str) {
        signal(self.pid(), name);
    }

    /// A command of the binary that talks to its admin API.
    #[must_use]
    pub fn cli(&self, words: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(words).args(["--admin-url", &format!("http://{}", self.admin)]).stdin(Stdio::null());
        command
    }

    /// Applies a cluster file.
    ///
    /// # Panics
    /// If it is refused.
    pub fn apply(&self, file: &str) {
        let (status, body) = self.admin("POST", "/v1/admin/apply", file.as_bytes()).expect("a response");
        assert_eq!(status, 200, "{}", String::from_utf8_lossy(&body));
    }

    /// Fills the daemon's private disk, or frees the space again.
    ///
    /// # Panics
    /// If it has no private disk.
    pub fn fill_disk(&self, is_full: bool) {
        let data = self.dir.path().join("data");
        let inside = PathBuf::from(format!("/proc/{}/root", self.pid())).join(data.strip_prefix("/").expect("an absolute path"));
        let ballast = inside.join("ballast");
        assert!(self.disk_mib.is_some(), "it has no disk of its own");
        if !is_full {
            return fs::remove_file(ballast).expect("removed");
        }
        let mut file = fs::File::create(ballast).expect("made");
        while file.write_all(&[7; 4096]).is_ok() {}
    }

    /// Waits until it is ready.
    pub fn wait_ready(&self) {
        until(&format!("ready: {}", self.dir.path().display()), || {
            self.admin("GET", "/readyz", b"").is_some_and(|(status, _)| status == 200)
        });
    }

    /// Waits until the process exits.
    #[must_use]
    pub fn wait_end(&mut self) -> ExitStatus {
        let mut status = None;
        until("the daemon ends", || {
            status = self.exit_status();
            status.is_some()
        });
        status.expect("it has ended")
    }

    /// Its exit status, once it has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut()?.try_wait().ok()?
    }

    /// Kills the process with `SIGKILL`.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// What it has logged so far.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Sends a request to the client API.
    #[must_use]
    pub fn http(&self, method: &str, path: &str, body: &[u8]) -> Option<(u16, Vec<u8>)> {
        request(self.http, method, path, body)
    }

    /// Sends a request to the admin API.
    #[must_use]
    pub fn admin(&self, method: &str, path: &str, body: &[u8]) -> Option<(u16, Vec<u8>)> {
        request(self.admin, method, path, body)
    }

    /// Puts a value and returns the status, or 0 if there is no response.
    #[must_use]
    pub fn put(&self, path: &str, value: &[u8]) -> u16 {
        self.http("PUT", path, value).map_or(0, |(status, _)| status)
    }

    /// The value, if there is one.
    #[must_use]
    pub fn get(&self, path: &str) -> Option<Vec<u8>> {
        self.http("GET", path, b"").filter(|(status, _)| *status == 200).map(|(_, body)| body)
    }

    /// The number of members that it knows.
    #[must_use]
    pub fn members(&self) -> usize {
        let response = self.admin("GET", "/v1/admin/members", b"").map(|(_, body)| body).unwrap_or_default();
        String::from_utf8_lossy(&response).matches("\"incarnation\"").count()
    }

    /// The number of daemons that hold slots in its view, or 0 while any slot is moving.
    #[must_use]
    pub fn holders(&self) -> usize {
        let placement = self.admin("GET", "/v1/admin/placement", b"").map(|(_, body)| body).unwrap_or_default();
        let placement: serde_json::Value = serde_json::from_slice(&placement).unwrap_or_default();
        if placement["slots_moving"] == 0 { placement["slots_by_node"].as_object().map_or(0, serde_json::Map::len) } else { 0 }
    }

    /// The sum of all series of a metric.
    #[must_use]
    pub fn metric(&self, name: &str) -> f64 {
        let text = self.admin("GET", "/metrics", b"").map(|(_, body)| String::from_utf8_lossy(&body).into_owned()).unwrap_or_default();
        let lines = text.lines().filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!("the log of {}:\n{}", self.dir.path().display(), lines[lines.len().saturating_sub(30)..].join("\n"));
        }
    }
}

/// Sends a signal to a process.
pub fn signal(pid: u32, name: &str) {
    let sent = Command::new("sh").args(["-c", &format!("kill -{name} {pid}")]).status();
    assert!(sent.is_ok_and(|status| status.success()), "{name} could not be sent");
}

/// Sends one HTTP/1.1 request on a new connection. `None` if there is no response.
#[must_use]
pub fn request(to: SocketAddr, method: &str, path: &str, body: &[u8]) -> Option<(u16, Vec<u8>)> {
    match try_request(to, method, path, &[], body, Duration::from_secs(10)) {
        Attempt::Answered(response) => Some((response.status.as_u16(), response.body.to_vec())),
        Attempt::NotListening | Attempt::Lost => None,
    }
}

/// Sends one HTTP/1.1 request with extra headers on a new connection. `timeout` is the timeout for each read.
#[must_use]
pub fn try_request(to: SocketAddr, method: &str, path: &str, headers: &[(&str, String)], body: &[u8], timeout: Duration) -> Attempt {
    let Ok(mut stream) = TcpStream::connect_timeout(&to, Duration::from_secs(2)) else { return Attempt::NotListening };
    let mut head = format!("{method} {path} HTTP/1.1\r\nhost: {to}\r\nconnection: close\r\ncontent-length: {}\r\n", body.len());
    headers.iter().for_each(|(name, value)| head.push_str(&format!("{name}: {value}\r\n")));
    head.push_str("\r\n");
    if stream.set_read_timeout(Some(timeout)).is_err() || stream.write_all(head.as_bytes()).is_err() {
        return Attempt::Lost;
    }
    // The server may reject the request before it has read the body.
    let _ = stream.write_all(body);
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    parse_response(&response).map_or(Attempt::Lost, Attempt::Answered)
}

/// Parses a response. `None` if it is incomplete.
fn parse_response(bytes: &[u8]) -> Option<ApiResponse> {
    let end = bytes.windows(4).position(|window| window == b"\r\n\r\n")?;
    let mut lines = std::str::from_utf8(&bytes[..end]).ok()?.lines();
    let status = StatusCode::from_bytes(lines.next()?.as_bytes().get(9..12)?).ok()?;
    let headers = lines.filter_map(|line| line.split_once(':'));
    let headers: HeaderMap =
        headers.filter_map(|(name, value)| Some((HeaderName::try_from(name).ok()?, value.trim().parse().ok()?))).collect();
    let body = Bytes::copy_from_slice(&bytes[end + 4..]);
    let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    length.is_none_or(|length: usize| length == body.len()).then_some(ApiResponse { status, headers, body })
}
