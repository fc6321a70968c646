//! What `isochrone lock` takes.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use isochrone_edge::LockName;

use crate::cli::args::DaemonAccess;
use crate::cli::units;

/// What the help of `isochrone lock` ends with.
const LOCK_HELP: &str = "\
The command finds in its environment:
  ISOCHRONE_FENCE       the lock and its fencing token, as the Isochrone-Fence header and `put --fence` take them: a strong key that is
                        written so refuses whoever has lost the lock
  ISOCHRONE_LOCK_TOKEN  the fencing token alone, a number that only grows
  ISOCHRONE_LOCK_LEASE  the lease, which renews the lock

Signals are passed on to it. The lock is given back when it ends.

Exit codes: the command's own (128 and the signal where one ended it), and
  1    the lock was not had, and the command not started; or it was lost, and the command ended well all the same
  126  the command cannot be run
  127  there is no such command";

/// `isochrone lock`.
#[derive(Debug, Args)]
#[command(after_help = LOCK_HELP)]
pub(crate) struct LockArgs {
    /// The lock: any text of up to 1,024 bytes. It need not be made first.
    #[arg(value_parser = lock_name)]
    pub(crate) name: LockName,
    /// The command and its arguments.
    #[arg(last = true, required_unless_present = "show", value_name = "COMMAND")]
    pub(crate) command: Vec<OsString>,
    /// Only tell who holds the lock.
    #[arg(long, conflicts_with = "command")]
    pub(crate) show: bool,
    /// Who holds it, for people who ask [default: user, host and process].
    #[arg(long)]
    pub(crate) owner: Option<String>,
    /// How long the lock outlives this process if it dies. It is renewed every third of that.
    #[arg(long, default_value = "30s", value_parser = units::duration)]
    pub(crate) ttl: Duration,
    /// How long to wait in line while somebody else holds it; 0s: not at all.
    #[arg(long, default_value = "60s", value_parser = units::duration)]
    pub(crate) wait: Duration,
    /// How long the command may take to end after SIGTERM, when the lock is lost, before it is killed.
    #[arg(long, default_value = "10s", value_parser = units::duration)]
    pub(crate) grace: Duration,
    /// Client API of the daemon. With several, the lock outlives the death of the one that it was had from.
    #[arg(long = "url", value_name = "URL", env = "ISOCHRONE_URL", value_delimiter = ',', default_value = "http://127.0.0.1:8080")]
    pub(crate) urls: Vec<String>,
    /// How they are spoken to.
    #[command(flatten)]
    pub(crate) access: DaemonAccess,
}

fn lock_name(text: &str) -> Result<LockName, String> {
    LockName::new(text).map_err(|error| error.to_string())
}
