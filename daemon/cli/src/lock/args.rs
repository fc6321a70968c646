//! The arguments of `isochrone lock`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use isochrone_edge::LockName;

use crate::args::DaemonAccess;
use crate::units;

/// The text at the end of `isochrone lock --help`.
const LOCK_HELP: &str = "\
Environment variables passed to the command:
  ISOCHRONE_FENCE       the lock and its fencing token, for the Isochrone-Fence header or `put --fence`. A write to a strong key
                        with this fence is rejected once the lock is lost
  ISOCHRONE_LOCK_TOKEN  the fencing token alone, a number that only increases
  ISOCHRONE_LOCK_LEASE  the lease, which is needed to renew the lock

Signals are forwarded to the command. The lock is released when the command exits.

Exit codes: the command's own (128 plus the signal number if a signal killed it), and
  1    the lock was not acquired and the command did not start, or the lock was lost and the command still exited with 0
  126  the command cannot be run
  127  the command was not found";

/// `isochrone lock`.
#[derive(Debug, Args)]
#[command(after_help = LOCK_HELP)]
pub(crate) struct LockArgs {
    /// The lock's name: any text of up to 1,024 bytes. The lock does not have to be created first.
    #[arg(value_parser = lock_name)]
    pub(crate) name: LockName,
    /// The command and its arguments.
    #[arg(last = true, required_unless_present = "show", value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
    /// Only show who holds the lock.
    #[arg(long, conflicts_with = "command")]
    pub(crate) show: bool,
    /// The holder's name, as shown to other clients [default: user, host and process id].
    #[arg(long)]
    pub(crate) owner: Option<String>,
    /// How long the lock stays held if this process dies. It is renewed after each third of this time.
    #[arg(long, default_value = "30s", value_parser = units::duration)]
    pub(crate) ttl: Duration,
    /// How long to wait in the queue while another client holds the lock. With 0s, fail at once.
    #[arg(long, default_value = "60s", value_parser = units::duration)]
    pub(crate) wait: Duration,
    /// If the lock is lost, how long the command has to exit after SIGTERM before it is killed.
    #[arg(long, default_value = "10s", value_parser = units::duration)]
    pub(crate) grace: Duration,
    /// Client API of the daemon. With several URLs, the lock survives the failure of the daemon that granted it.
    #[arg(long = "url", value_name = "URL", env = "ISOCHRONE_URL", value_delimiter = ',', default_value = "http://127.0.0.1:8080")]
    pub(crate) urls: Vec<String>,
    /// How to connect to the daemons.
    #[command(flatten)]
    pub(crate) access: DaemonAccess,
}

fn lock_name(text: &str) -> Result<LockName, String> {
    LockName::new(text).map_err(|error| error.to_string())
}
