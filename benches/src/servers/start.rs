//! Starts the third-party servers.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::Failure;
use crate::debian::{ensure, program, version};
use crate::process::{Process, output};

const READY_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

/// Starts a server and waits until it listens.
///
/// # Errors
/// Fails if it exits, or is not listening after 30 seconds. The error includes the tail of its log.
pub(crate) fn started(command: &mut Command, log: &Path, address: SocketAddr) -> Result<Process, Failure> {
    let name = command.get_program().display().to_string();
    let mut process = Process::start(command, log)?;
    if let Some(mut stdout) = process.stdout() {
        std::thread::spawn(move || io::copy(&mut stdout, &mut io::sink()));
    }
    let deadline = Instant::now() + READY_MAX;
    while TcpStream::connect_timeout(&address, READY_MAX).is_err() {
        if process.has_ended() || Instant::now() > deadline {
            return Err(format!("{name} did not start:\n{}", process.log_tail_text()).into());
        }
        std::thread::sleep(POLL);
    }
    Ok(process)
}

/// Creates the certificate for TLS listeners. It has a P-256 key, as most sites do.
pub(crate) fn certificate(dir: &Path) -> Result<(), Failure> {
    ensure("openssl", || version("openssl", "version"))?;
    let mut command = program("openssl");
    command.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "30"]);
    command.args(["-subj", "/CN=bench", "-addext", "subjectAltName=IP:127.0.0.1"]);
    command.arg("-keyout").arg(dir.join("bench.key")).arg("-out").arg(dir.join("bench.crt"));
    output(&mut command, &dir.join("openssl.log"), READY_MAX).map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_exits_is_reported_with_its_log_tail() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "echo no such setting >&2; exit 1"]);
        let failure = started(&mut command, &dir.path().join("log"), isochrone_test_origin::free_address()).expect_err("it ended");
        assert!(failure.to_string().contains("no such setting"), "{failure}");
    }
}
