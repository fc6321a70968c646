//! A supervised daemon's side.

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use isochrone_server::process::systemd;
use rustix::net::SendFlags;
use rustix::process::{Signal, getpid, kill_process};

use super::{CHILD_VARIABLE, Report};
use crate::failure::CommandFailure;

/// How long a child that its supervisor has let go waits to be replaced.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn is_child() -> bool {
    std::env::var_os(CHILD_VARIABLE).is_some()
}

/// Ends the process if the supervisor is killed. A byte on stdin says that it has got SIGINT instead.
pub(crate) fn follow() {
    if std::io::stdin().read_exact(&mut [0]).is_err() {
        std::process::exit(1);
    }
    systemd::detach();
    std::thread::sleep(SUCCESSOR_TIMEOUT);
    // A process that has been replaced ignores this signal.
    let _ = kill_process(getpid(), Signal::INT);
}

pub(crate) fn report_serving(data_dir: &Path, is_ready: bool) {
    send(&Report::Serving { data_dir: data_dir.to_owned(), pid: std::process::id(), is_ready });
}

pub(crate) fn report_failure(failure: &CommandFailure) {
    send(&Report::Failed { reason: failure.to_string() });
}

fn send(report: &Report) {
    // This fails only if the supervisor has exited.
    let _ = rustix::net::send(std::io::stdin(), report.line().as_bytes(), SendFlags::NOSIGNAL);
}
