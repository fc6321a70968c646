//! Integration tests of the `isochrone` binary and its HTTP/3 listener.

mod backups;
mod dev;
mod http3;
mod lock;
mod operators;
mod restart;
mod setup;

/// Sends a signal such as `-TERM` with the shell's own `kill`, because a minimal system has no program of that name.
fn send_signal(signal: &str, pid: impl std::fmt::Display) {
    let sent = std::process::Command::new("sh").args(["-c", &format!("kill {signal} {pid}")]).status();
    assert!(sent.is_ok_and(|status| status.success()), "{signal} could not be sent to {pid}");
}
