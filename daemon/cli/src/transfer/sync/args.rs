//! Command-line arguments of `isochrone sync`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use isochrone_ident::Namespace;

use crate::args::DaemonAccess;
use crate::units;

/// `isochrone sync`.
#[derive(Debug, Args)]
pub(crate) struct SyncArgs {
    /// The namespace.
    pub(super) namespace: Namespace,
    /// Sync only keys with this prefix, including any trailing slash. The rest of each key is the file's path.
    #[arg(long, default_value = "")]
    pub(super) prefix: String,
    /// The target directory, created if missing. Files that never belonged to a key are left alone.
    #[arg(long, value_name = "DIR")]
    pub(super) into: PathBuf,
    /// The command to run after files have changed. It runs without a shell.
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
    /// Bring the directory up to date, then exit.
    #[arg(long)]
    pub(super) once: bool,
    /// Follow the cluster with this id, even though the directory's files came from another. Files whose keys it lacks are removed.
    #[arg(long, value_name = "ID")]
    pub(super) accept_cluster: Option<String>,
    /// How long to wait for further changes, so that the command runs once for all of them.
    #[arg(long, default_value = "200ms", value_parser = units::duration)]
    pub(super) settle: Duration,
    /// How long the command may take before it is killed.
    #[arg(long, default_value = "60s", value_parser = units::duration)]
    pub(super) command_timeout: Duration,
    /// The delay before a failed command or file is retried, and the maximum backoff between connection attempts.
    #[arg(long, default_value = "5s", value_parser = units::duration)]
    pub(super) retry: Duration,
    /// How often to read all keys again. This also repairs files that were changed locally.
    #[arg(long, default_value = "600s", value_parser = units::duration)]
    pub(super) recheck: Duration,
    /// How many values to read concurrently.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(super) concurrency: u16,
    /// The daemon's client API. Give several, separated by commas, to fail over to the next when one is unreachable.
    #[arg(long, env = "ISOCHRONE_URL", default_value = "http://127.0.0.1:8080", value_delimiter = ',')]
    pub(super) url: Vec<String>,
    /// Connection options. Here --timeout is also the idle timeout of the watch, so it must exceed the daemon's watch.heartbeat.
    #[command(flatten)]
    pub(super) access: DaemonAccess,
}
