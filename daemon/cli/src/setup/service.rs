//! The systemd service of the package: its account, its directories, and starting it.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use http::Method;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

use super::listeners;
use super::machine::{Machine, NODE_FILE, shell_word};
use crate::bearer::BearerSource;
use crate::client::{ApiRequest, DaemonClient, RetryPatience};
use crate::failure::{CommandFailure, ExitReason};
use crate::output::print_notice;

/// As in `deploy/systemd/isochrone.service`.
pub(crate) const CONFIG_DIR: &str = "/etc/isochrone";
pub(crate) const DATA_DIR: &str = "/var/lib/isochrone";
const UNIT: &str = "isochrone.service";
const SOCKET_UNIT: &str = "isochrone.socket";
const USER: &str = "isochrone";

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(30);
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_PAUSE: Duration = Duration::from_millis(100);

/// The user and group that the service runs as.
#[derive(Debug, Clone, Copy)]
pub(super) struct ServiceAccount {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

impl ServiceAccount {
    /// The package's account, if root sets up the package's directory. Otherwise the daemon runs as the current user.
    pub(super) fn for_dir(dir: &Path) -> Option<Self> {
        if dir != Path::new(CONFIG_DIR) || !rustix::process::geteuid().is_root() {
            return None;
        }
        std::fs::read_to_string("/etc/passwd").ok()?.lines().find_map(|line| {
            let [USER, _, uid, gid, ..] = line.split(':').collect::<Vec<_>>()[..] else { return None };
            Some(Self { uid: uid.parse().ok()?, gid: gid.parse().ok()? })
        })
    }
}

/// The result of trying to start the daemon after its files were written.
pub(super) enum Startup {
    Ready,
    /// The operator has to start it, as this text says.
    Manual(String),
    Failed(CommandFailure),
}

impl Startup {
    /// Enables and starts the service if it is installed and fits this setup, and waits until the daemon is a member.
    pub(super) async fn attempt(machine: &Machine<'_>) -> Self {
        let serve = format!("isochrone serve --config {}", shell_word(&machine.file(NODE_FILE).to_string_lossy()));
        if machine.account.is_none() {
            return Self::Manual(format!("Start the daemon:\n\n  {serve}"));
        }
        if !Path::new("/run/systemd/system").is_dir() || systemctl(&["cat", UNIT]).await.is_err() {
            return Self::Manual(format!("Start the daemon as the user {USER}:\n\n  {serve}"));
        }
        let units = if listeners::fit_socket_unit(&machine.listeners) { &[SOCKET_UNIT, UNIT][..] } else { &[UNIT] };
        let enable = format!("\n\n  sudo systemctl enable --now {}", units.join(" "));
        if units.len() == 1 && machine.listeners.addresses().any(|address| address.port() < 1024) {
            let advice = format!("List the addresses of [proxy] with `systemctl edit --full {SOCKET_UNIT}`, and start the daemon");
            return Self::Manual(format!("{advice}:{enable} {SOCKET_UNIT}"));
        }
        if machine.args.data_dir != Path::new(DATA_DIR) {
            let dir = machine.data_dir.display();
            return Self::Manual(format!("Add ReadWritePaths={dir} with `systemctl edit {UNIT}`, and start the daemon:{enable}"));
        }
        if machine.args.no_start {
            return Self::Manual(format!("Start the daemon:{enable}"));
        }
        start(machine, units).await.map_or_else(Self::Failed, |()| Self::Ready)
    }

    pub(super) fn is_ready(&self) -> bool {
        matches!(self, Self::Ready)
    }

    pub(super) fn text(&self) -> &str {
        match self {
            Self::Ready => "The service is enabled, and the daemon is ready.",
            Self::Manual(instructions) => instructions,
            Self::Failed(_) => "The daemon is not ready.",
        }
    }

    pub(super) fn into_result(self) -> Result<(), CommandFailure> {
        let Self::Failed(failure) = self else { return Ok(()) };
        Err(CommandFailure::new(ExitReason::Partly, "the files are written, but the daemon is not ready", failure.detail).advise(
            "See `journalctl -u isochrone`. The peer port (UDP) must be open in both directions, and behind NAT `peer.advertise` must be the \
             outside address. Do not repeat this command: correct the node file and restart the service.",
        ))
    }
}

async fn start(machine: &Machine<'_>, units: &[&str]) -> Result<(), CommandFailure> {
    print_notice(&format!("starting {UNIT}"));
    // The unit waits for membership without a time limit, so `systemctl` must not wait for the unit.
    systemctl(&[&["enable", "--now", "--no-block"], units].concat()).await?;
    wait_until_ready(machine).await
}

/// Polls `/readyz` of this machine's daemon.
pub(super) async fn wait_until_ready(machine: &Machine<'_>) -> Result<(), CommandFailure> {
    let admin = machine.admin_access(BearerSource::Nobody);
    let client = DaemonClient::new(&admin.admin_url, &admin.access, RetryPatience::NONE, 1)?;
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        match client.send(&ApiRequest::new(Method::GET, "/readyz")).await {
            Ok(_) => return Ok(()),
            Err(_) if Instant::now() < deadline => sleep(POLL_PAUSE).await,
            Err(failure) => return Err(CommandFailure::failed("the daemon did not become ready", failure.detail)),
        }
    }
}

async fn systemctl(args: &[&str]) -> Result<(), CommandFailure> {
    let output = timeout(SYSTEMCTL_TIMEOUT, Command::new("systemctl").args(args).stdin(Stdio::null()).kill_on_drop(true).output()).await;
    let reason = match output {
        Ok(Ok(output)) if output.status.success() => return Ok(()),
        Ok(Ok(output)) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "timed out".to_owned(),
    };
    Err(CommandFailure::failed("systemctl failed", format!("systemctl {}: {reason}", args.join(" "))))
}
