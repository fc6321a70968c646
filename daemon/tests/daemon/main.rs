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

/// Whether any thread of a process is left. A process is a zombie once its main thread has exited, but its sockets close with the last one.
fn is_alive(pid: impl std::fmt::Display) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{}/status", pid.to_string().trim())) else { return false };
    !(status.contains("\nState:\tZ") && status.contains("\nThreads:\t1\n"))
}
