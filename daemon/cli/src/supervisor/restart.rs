//! `isochrone restart`.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use isochrone_server::process::with_short_path;
use serde_json::json;

use super::{RESTART_REQUEST, Report, SOCKET_FILE};
use crate::args::OutputFormat;
use crate::failure::{CommandFailure, ExitReason};
use crate::output::show;

/// Longer than the supervisor waits for a new process.
const RESPONSE_TIMEOUT: Duration = Duration::from_mins(16);

/// `isochrone restart`.
#[derive(Debug, Args)]
pub(crate) struct RestartArgs {
    /// The data directory of the daemon, which must run with --supervise.
    #[arg(long, value_name = "DIR", default_value = crate::setup::DATA_DIR)]
    data_dir: PathBuf,
}

/// Returns when the new process is ready.
///
/// # Errors
/// If no supervisor runs, or the new process fails.
pub(crate) fn restart(args: &RestartArgs, format: OutputFormat) -> Result<(), CommandFailure> {
    let response = request(&args.data_dir).map_err(|error| unreachable(&args.data_dir, &error))?;
    match serde_json::from_str(&response) {
        Ok(Report::Serving { pid, is_ready: true, .. }) => {
            Ok(show(format, &json!({ "pid": pid }), |_| format!("The new process, {pid}, is ready."))?)
        }
        Ok(Report::Serving { pid, .. }) => {
            let failure = CommandFailure::new(ExitReason::Partly, "the daemon is not ready", format!("process {pid} has taken over"));
            Err(failure.advise("`isochrone status` says what it is waiting for. Do not restart the next daemon yet."))
        }
        Ok(Report::Failed { reason }) => Err(CommandFailure::failed("the restart has failed, and the old process goes on", reason)),
        Err(_) => Err(CommandFailure::failed("the supervisor has not responded", "it has stopped, or runs as another user")),
    }
}

fn request(data_dir: &Path) -> io::Result<String> {
    let mut stream = with_short_path(data_dir, SOCKET_FILE, |path| UnixStream::connect(path))?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(RESTART_REQUEST)?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn unreachable(data_dir: &Path, error: &io::Error) -> CommandFailure {
    let failure =
        CommandFailure::new(ExitReason::Unreachable, format!("cannot reach a supervisor in {}", data_dir.display()), error.to_string());
    match error.kind() {
        ErrorKind::PermissionDenied => failure.advise("Run this command with sudo."),
        _ => failure.advise(
            "If the daemon is stopped, or is still of release 0.5.0, use `systemctl restart isochrone`. Otherwise check --data-dir.",
        ),
    }
}
