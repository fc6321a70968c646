//! A single-daemon cluster, started with `isochrone serve`.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;

use crate::Failure;
use crate::cluster::is_ready;
use crate::process::Process;
use crate::setup::Setup;

/// The startup timeout, which allows for a repair of the store.
const READY_MAX: Duration = Duration::from_secs(300);
/// The interval for polling readiness.
const POLL: Duration = Duration::from_millis(2);

/// The configuration of a daemon that can be started repeatedly on the same data.
#[derive(Debug)]
pub struct DaemonSpec {
    binary: PathBuf,
    config: PathBuf,
    log: PathBuf,
    /// The address of the client API.
    pub http: SocketAddr,
    /// The address of the admin API.
    pub admin: SocketAddr,
    /// Its data directory.
    pub data: PathBuf,
}

/// A ready daemon and its startup time.
#[derive(Debug)]
pub struct StartedDaemon {
    /// The daemon. It is stopped on drop.
    pub daemon: Process,
    /// The time from the start of the process until `/readyz` returned 200 and the client listener was open.
    pub ready_after: Duration,
}

impl DaemonSpec {
    /// Creates certificates and a node file in `dir`.
    ///
    /// # Errors
    /// Fails if the files cannot be created.
    pub fn new(setup: &Setup, dir: &Path) -> Result<Self, Failure> {
        Self::with(setup, dir, "")
    }

    /// Like [`DaemonSpec::new`], but appends `tables` to the node file.
    ///
    /// # Errors
    /// Fails if the files cannot be created.
    pub fn with(setup: &Setup, dir: &Path, tables: &str) -> Result<Self, Failure> {
        let own = |name: &str| dir.join(name);
        create_authority(setup, &own("ca"))?;
        issue_certificate(setup, &own("ca"), "us-east", &own("node"))?;
        let http = free_address();
        let admin = free_address();
        let peer = free_address();
        let config = own("node.toml");
        fs::write(&config, node_file(http, admin, peer) + tables)?;
        Ok(Self { binary: setup.binary.clone(), config, log: own("daemon.log"), http, admin, data: own("data") })
    }

    /// Starts the daemon and waits until it is ready.
    ///
    /// # Errors
    /// Fails if it exits, or is not ready after five minutes. The error includes the tail of its log.
    pub fn start(&self) -> Result<StartedDaemon, Failure> {
        self.start_with(&[])
    }

    /// Starts a daemon that replaces the running one, and can be replaced in turn. Either may be the one that reports readiness.
    pub(crate) fn take_over(&self) -> Result<StartedDaemon, Failure> {
        self.start_with(&["--take-over"])
    }

    fn start_with(&self, flags: &[&str]) -> Result<StartedDaemon, Failure> {
        let started = Instant::now();
        let mut daemon = serve_with(&self.binary, &self.config, &self.log, flags)?;
        while !is_ready(self.admin, self.http) {
            if daemon.has_ended() || started.elapsed() > READY_MAX {
                return Err(format!("the daemon did not become ready:\n{}", daemon.log_tail_text()).into());
            }
            std::thread::sleep(POLL);
        }
        Ok(StartedDaemon { daemon, ready_after: started.elapsed() })
    }
}

/// Starts `isochrone serve` with a node file. It exits when this process does.
///
/// # Errors
/// When it cannot be started.
pub fn serve(binary: &Path, config: &Path, log: &Path) -> Result<Process, Failure> {
    serve_with(binary, config, log, &[])
}

fn serve_with(binary: &Path, config: &Path, log: &Path, flags: &[&str]) -> Result<Process, Failure> {
    let mut command = Command::new(binary);
    command.args(["serve", "--exit-with-stdin", "--config"]).arg(config).args(flags);
    let mut daemon = Process::start(&mut command, log)?;
    // Logs may go to stdout. Discard them, because a full pipe would block the daemon.
    if let Some(mut stdout) = daemon.stdout() {
        std::thread::spawn(move || std::io::copy(&mut stdout, &mut std::io::sink()));
    }
    Ok(daemon)
}

/// Creates the CA of a cluster called `bench`.
pub(crate) fn create_authority(setup: &Setup, dir: &Path) -> Result<(), Failure> {
    certificate(setup, Command::new(&setup.binary).args(["certs", "ca", "--cluster", "bench", "--dir"]).arg(dir))
}

/// Issues a daemon's certificate into `dir`.
pub(crate) fn issue_certificate(setup: &Setup, authority: &Path, region: &str, dir: &Path) -> Result<(), Failure> {
    let node = ["certs", "node", "--cluster", "bench", "--region", region, "--ca-dir"];
    certificate(setup, Command::new(&setup.binary).args(node).arg(authority).arg("--dir").arg(dir))
}

fn certificate(setup: &Setup, command: &mut Command) -> Result<(), Failure> {
    let output = command.output().map_err(|error| format!("cannot start {}: {error}", setup.binary.display()))?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned().into()) }
}

fn node_file(http: SocketAddr, admin: SocketAddr, peer: SocketAddr) -> String {
    format!(
        "[node]\ncluster = \"bench\"\nregion = \"us-east\"\ndata_dir = \"data\"\n\n\
         [http]\nlisten = \"{http}\"\nmax_connections = 20000\n\n[admin]\nlisten = \"{admin}\"\n\n\
         [peer]\nlisten = \"{peer}\"\nadvertise = \"{peer}\"\n\
         ca = \"ca/ca.crt\"\ncert = \"node/node.crt\"\nkey = \"node/node.key\"\n\n\
         [auth]\nmode = \"none\"\n\n[log]\nfilter = \"info,openraft=error\"\n"
    )
}
