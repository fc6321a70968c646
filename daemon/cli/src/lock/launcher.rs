//! Holds the command back until the watchdog knows its process group. The launcher has that group, and becomes the command.
//!
//! ```text
//! lock ──socket──> launcher    one byte once the watchdog is armed; without it, the launcher exits
//! lock <──socket── launcher    the error number if the command cannot be run; a successful exec closes the socket
//! ```

use std::ffi::OsString;
use std::io::{self, Read, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;

use rustix::io::Errno;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

use super::super::args::LAUNCHER;

/// The end that `isochrone lock` holds.
pub(super) struct LaunchGate(tokio::net::UnixListener);

impl LaunchGate {
    /// Returns the gate, and the launcher for `command`.
    pub(super) fn new(command: &[OsString]) -> io::Result<(Self, Command)> {
        let name = format!("isochrone-lock-{:032x}", rand::random::<u128>());
        let listener = UnixListener::bind_addr(&SocketAddr::from_abstract_name(&name)?)?;
        listener.set_nonblocking(true)?;
        let mut launcher = Command::new("/proc/self/exe");
        launcher.args([LAUNCHER, &name, "--"]).args(command);
        Ok((Self(listener.try_into()?), launcher))
    }

    /// Lets the launcher run the command. Fails if it cannot.
    pub(super) async fn open(self, launcher: &mut Child) -> io::Result<()> {
        let pid = launcher.id().map(u32::cast_signed);
        let mut socket = loop {
            let (socket, _) = tokio::select! {
                biased;
                // A signal has ended it, which the caller reports as the command's status.
                status = launcher.wait() => return status.map(drop),
                accepted = self.0.accept() => accepted?,
            };
            // Any local process can connect to an abstract socket.
            if socket.peer_cred()?.pid() == pid {
                break socket;
            }
        };
        socket.write_u8(1).await?;
        socket.read_i32().await.map_or(Ok(()), |number| Err(io::Error::from_raw_os_error(number)))
    }
}

/// The main function of the launcher. It returns only if the command was not run.
pub(crate) fn launcher_main(gate: &str, command: &[OsString]) -> io::Result<()> {
    let mut socket = UnixStream::connect_addr(&SocketAddr::from_abstract_name(gate)?)?;
    socket.read_exact(&mut [0])?;
    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let error = std::process::Command::new(program).args(arguments).exec();
    socket.write_all(&error.raw_os_error().unwrap_or(Errno::INVAL.raw_os_error()).to_be_bytes())
}
