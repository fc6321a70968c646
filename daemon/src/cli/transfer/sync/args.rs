//! What `isochrone sync` takes.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use isochrone_ident::Namespace;

use crate::cli::args::DaemonAccess;
use crate::cli::units;

/// `isochrone sync`.
#[derive(Debug, Args)]
pub(crate) struct SyncArgs {
    /// The namespace.
    pub(super) namespace: Namespace,
    /// Only keys that start so, slash included. The rest of a key is its file's path.
    #[arg(long, default_value = "")]
    pub(super) prefix: String,
    /// The directory; made when absent. Files that no key has ever named are left alone.
    #[arg(long, value_name = "DIR")]
    pub(super) into: PathBuf,
    /// What is run after files have changed, without a shell.
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<OsString>,
    /// Bring the directory up to date, and end.
    #[arg(long)]
    pub(super) once: bool,
    /// Follow the cluster with this id, although the directory's files came from another. Files whose keys it lacks are removed.
    #[arg(long, value_name = "ID")]
    pub(super) accept_cluster: Option<String>,
    /// How long a change waits for others, so that the command runs once for all.
    #[arg(long, default_value = "200ms", value_parser = units::duration)]
    pub(super) settle: Duration,
    /// How long the command may take before it is killed.
    #[arg(long, default_value = "60s", value_parser = units::duration)]
    pub(super) command_timeout: Duration,
    /// When a command or a file that failed is tried again, and the longest pause before daemons are asked again.
    #[arg(long, default_value = "5s", value_parser = units::duration)]
    pub(super) retry: Duration,
    /// How often all keys are read anew, which also mends files that others have changed.
    #[arg(long, default_value = "600s", value_parser = units::duration)]
    pub(super) recheck: Duration,
    /// How many values are read at once.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub(super) concurrency: u16,
    /// Client API of the daemon. With several, separated by commas, the next takes over when one is lost.
    #[arg(long, env = "ISOCHRONE_URL", default_value = "http://127.0.0.1:8080", value_delimiter = ',')]
    pub(super) url: Vec<String>,
    /// How it is spoken to. Here --timeout is also how long a daemon may say nothing: more than its watch.heartbeat.
    #[command(flatten)]
    pub(super) access: DaemonAccess,
}
