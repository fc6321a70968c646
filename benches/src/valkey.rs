//! Valkey, the open-source continuation of Redis, as the server to compare with.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use isochrone_test_origin::free_address;

use crate::redis_client::{Client, Database};
use crate::redis_load::Server;
use crate::resp::{Connection, command};
use crate::servers::started;
use crate::{Failure, conda, debian};

pub(crate) const VALKEY: &str = "Valkey";
const VERSION: &str = "9.1";
/// The timeout for loading the append-only file, and for replicas to catch up.
const READY_MAX: Duration = Duration::from_secs(60);

/// When each write reaches the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sync {
    /// Before it is acknowledged: `appendfsync always`.
    Always,
    /// Once a second: `appendfsync everysec`.
    EverySecond,
    /// Never: there is no file.
    Never,
}

impl Sync {
    /// `appendonly` and `appendfsync`.
    const fn settings(self) -> [&'static str; 2] {
        match self {
            Self::Always => ["yes", "always"],
            Self::EverySecond => ["yes", "everysec"],
            Self::Never => ["no", "no"],
        }
    }
}

fn program() -> Result<PathBuf, Failure> {
    conda::ensure("valkey-server", VERSION)
}

/// Installs it if necessary.
pub(crate) fn version() -> Result<String, Failure> {
    debian::version(&program()?.to_string_lossy(), "--version").ok_or_else(|| "valkey-server prints no version".into())
}

/// Starts Valkey without snapshots, with its files under `dir`. Returns once it has loaded them.
pub(crate) fn start(dir: &Path, sync: Sync, arguments: &[&str]) -> Result<Server, Failure> {
    let data = dir.join("valkey");
    std::fs::create_dir_all(&data)?;
    let address = free_address();
    let [appends, syncs] = sync.settings();
    let mut server = Command::new(program()?);
    server.args(["--bind", "127.0.0.1", "--port", &address.port().to_string(), "--save", "", "--dir"]).arg(&data);
    server.args(["--appendonly", appends, "--appendfsync", syncs]).args(arguments);
    let mut process = started(&mut server, &dir.join("valkey.log"), address)?;
    let deadline = Instant::now() + READY_MAX;
    let is_loading = || Connection::open(address)?.round_trip(&command(&[b"PING"]));
    while is_loading().is_err_and(|error| !error.to_string().contains("NOAUTH")) {
        if process.has_ended() || Instant::now() > deadline {
            return Err(format!("valkey-server did not start:\n{}", process.log_tail_text()).into());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Ok(Server { process, address })
}

/// A primary with two replicas.
pub(crate) struct ReplicatedValkey {
    /// The primary is the first.
    pub(crate) servers: Vec<Server>,
    /// A connection to the primary.
    pub(crate) client: Client,
}

impl ReplicatedValkey {
    /// All three get the same settings.
    pub(crate) fn start(dir: &Path, sync: Sync, password: Option<&str>, arguments: &[&str]) -> Result<Self, Failure> {
        let secret = password.unwrap_or_default();
        let common = [arguments, &["--repl-diskless-sync-delay", "0", "--requirepass", secret, "--primaryauth", secret]].concat();
        let mut servers = vec![start(&dir.join("primary"), sync, &common)?];
        let address: SocketAddr = servers[0].address;
        let port = address.port().to_string();
        for name in ["replica-1", "replica-2"] {
            servers.push(start(&dir.join(name), sync, &[&common[..], &["--replicaof", "127.0.0.1", &port]].concat())?);
        }
        let mut replicated = Self { servers, client: Client::open_with(address, Database::Cache, password)? };
        replicated.await_replicas()?;
        Ok(replicated)
    }

    /// Waits until both replicas have all writes so far.
    pub(crate) fn await_replicas(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + READY_MAX;
        // `WAIT` covers the writes up to its own connection's last one.
        self.client.query::<()>(&redis::Cmd::set("replicated", 1))?;
        while self.client.query::<u64>(redis::cmd("WAIT").arg(2).arg(1000))? < 2 {
            if Instant::now() > deadline {
                return Err("Valkey's replicas have not caught up".into());
            }
        }
        Ok(())
    }
}
