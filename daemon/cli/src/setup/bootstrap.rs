//! The first run of the first daemon, as a child of `init`.
//!
//! Only this run gets `--bootstrap`. The node file lacks it, so the service never bootstraps a second cluster after losing its disk (M14).

use std::fs;
use std::io::{Read, Seek};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::directory::Readers;
use super::join_token::{self, CreatedToken};
use super::machine::{ADMIN_TOKEN, Machine, NODE_FILE, data_entries};
use super::service::{ServiceAccount, wait_until_ready};
use crate::bearer::BearerSource;
use crate::client::{DaemonClient, RetryPatience};
use crate::failure::CommandFailure;
use crate::renewal::delegation;

/// The default of `certs node` and `certs delegate`.
pub(super) const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(90 * 86_400);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// A new cluster may need a moment before it accepts strong writes.
const RETRIES: RetryPatience = RetryPatience::of(10);
const LOG_LINES: usize = 10;

/// Bootstraps the cluster, delegates certificate renewal and creates a join token. After a failure the data directory is empty again.
pub(super) async fn bootstrap(machine: &mut Machine<'_>, token_ttl: Duration) -> Result<CreatedToken, CommandFailure> {
    let cannot_run = |error: std::io::Error| CommandFailure::failed("cannot run the daemon", error.to_string());
    let mut interrupt = signal(SignalKind::interrupt()).map_err(cannot_run)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(cannot_run)?;
    let mut log = tempfile::tempfile().map_err(cannot_run)?;
    let mut daemon = spawn(machine, &log).map_err(cannot_run)?;
    // Taken out, because `wait` would close it.
    let stdin = daemon.stdin.take();
    let interrupted = || CommandFailure::failed("interrupted", "nothing was set up");
    let result = tokio::select! {
        biased;
        _ = interrupt.recv() => Err(interrupted()),
        _ = terminate.recv() => Err(interrupted()),
        _ = daemon.wait() => Err(CommandFailure::failed("the daemon stopped while it bootstrapped the cluster", last_lines(&mut log))),
        result = configure(machine, token_ttl) => result,
    };
    drop(stdin);
    if timeout(STOP_TIMEOUT, daemon.wait()).await.is_err() {
        let _ = daemon.kill().await;
    }
    if result.is_err() {
        for path in data_entries(&machine.data_dir).unwrap_or_default() {
            let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
        }
    }
    result
}

fn spawn(machine: &Machine<'_>, log: &fs::File) -> std::io::Result<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["serve", "--bootstrap", "--exit-with-stdin", "--config"]).arg(machine.file(NODE_FILE));
    // This run gets no sockets from systemd, so it could not bind ports 80 and 443.
    if machine.listeners.proxy.is_some() {
        command.args(["--set", "proxy.listen=127.0.0.1:0", "--set", "proxy.plain_listen=127.0.0.2:0"]);
    }
    command.env_clear().current_dir("/").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log.try_clone()?).kill_on_drop(true);
    if let Some(ServiceAccount { uid, gid }) = machine.account {
        command.uid(uid).gid(gid);
    }
    command.spawn()
}

async fn configure(machine: &mut Machine<'_>, token_ttl: Duration) -> Result<CreatedToken, CommandFailure> {
    wait_until_ready(machine).await?;
    move_admin_token(machine)?;
    let admin = machine.admin_access(BearerSource::File(machine.file(ADMIN_TOKEN)));
    let client = DaemonClient::new(&admin.admin_url, &admin.access, RETRIES, 1)?;
    client.send(&delegation(machine.directory.path(), CERTIFICATE_LIFETIME)?).await?;
    join_token::create(&admin, token_ttl, Some(&machine.admin_endpoint())).await
}

/// The daemon generates the cluster's first token. It is moved to a file that the service cannot read.
fn move_admin_token(machine: &mut Machine<'_>) -> Result<(), CommandFailure> {
    let generated = machine.data_dir.join("first-token");
    let token = fs::read_to_string(&generated).map_err(|error| CommandFailure::file("read", &generated, &error))?;
    machine.directory.write(ADMIN_TOKEN, &token, Readers::Owner)?;
    fs::remove_file(&generated).map_err(|error| CommandFailure::file("remove", &generated, &error))
}

fn last_lines(log: &mut fs::File) -> String {
    let mut text = String::new();
    let _ = log.rewind().and_then(|()| log.read_to_string(&mut text));
    text.lines().skip(text.lines().count().saturating_sub(LOG_LINES)).flat_map(|line| ["\n  ", line]).collect()
}
