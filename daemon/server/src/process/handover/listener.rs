//! The running daemon's socket for other processes of the same daemon.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::{GREETING, HandoverFailure, REPLACED_GREETING, SOCKET_FILE, Successor, into_tokio, receive, with_short_path};
use crate::process::sockets::ListeningSockets;

/// Well below the time after which the next caller takes this process for hung.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// A process that has connected.
pub(in crate::process) enum Caller {
    /// It has prepared, and requests [`HandoverStep::Node`](super::HandoverStep::Node).
    Successor(Successor),
    /// Pass it to [`HandoverListener::greet`].
    New(UnixStream),
}

/// Dropping it removes the socket.
pub(in crate::process) struct HandoverListener {
    listener: UnixListener,
    path: PathBuf,
    /// The process that is preparing to take over. Others are refused meanwhile.
    candidate: Option<BoxFuture<'static, Result<Successor, HandoverFailure>>>,
}

impl HandoverListener {
    /// Call it with the store open, so that an existing socket can only be a dead process's.
    pub(in crate::process) fn bind(data_dir: &Path) -> io::Result<Self> {
        let path = data_dir.join(SOCKET_FILE);
        let _ = std::fs::remove_file(&path);
        Ok(Self { listener: with_short_path(data_dir, SOCKET_FILE, |path| UnixListener::bind(path))?, path, candidate: None })
    }

    /// Cancel safe.
    pub(in crate::process) async fn accept(&mut self) -> Caller {
        loop {
            let prepared = async {
                match &mut self.candidate {
                    Some(candidate) => candidate.await,
                    None => std::future::pending().await,
                }
            };
            let accepted = tokio::select! {
                biased;
                prepared = prepared => {
                    self.candidate = None;
                    match prepared {
                        Ok(successor) => return Caller::Successor(successor),
                        Err(failure) => tracing::warn!(%failure, "a new process has failed to take over; this one keeps serving"),
                    }
                    continue;
                }
                accepted = self.listener.accept() => accepted,
            };
            match accepted {
                Ok((control, _)) => return Caller::New(control),
                Err(_) => sleep(ERROR_PAUSE).await,
            }
        }
    }

    /// Lets a new process prepare. For a replaced one that moves here, returns its connection and the stream for its purges.
    pub(in crate::process) async fn greet(&mut self, control: UnixStream, sockets: &ListeningSockets) -> Option<(UnixStream, UnixStream)> {
        let greeted = async { timeout(GREETING_TIMEOUT, self.try_greet(control, sockets)).await? };
        greeted
            .await
            .inspect_err(|error| tracing::warn!(%error, "refused a process that wants to take over; this one keeps serving"))
            .ok()?
    }

    async fn try_greet(&mut self, mut control: UnixStream, sockets: &ListeningSockets) -> io::Result<Option<(UnixStream, UnixStream)>> {
        if control.peer_cred()?.uid() != rustix::process::geteuid().as_raw() {
            return Err(io::Error::other("it runs as another user"));
        }
        let mut greeting = [0; GREETING.len()];
        control.read_exact(&mut greeting).await?;
        if greeting == *REPLACED_GREETING {
            let (kind, mut descriptors) = receive::<1>(&control).await?;
            let relay = descriptors.pop().ok_or_else(|| io::Error::other("it has sent no stream"))?;
            control.write_all(&kind).await?;
            return Ok(Some((control, into_tokio(relay.into())?)));
        }
        if greeting != *GREETING {
            return Err(io::Error::other("its release has another handover protocol; stop this daemon first"));
        }
        if self.candidate.is_some() {
            return Err(io::Error::other("another restart is in progress"));
        }
        self.candidate = Some(Successor::offer(control, sockets).await?.wait_until_prepared().boxed());
        Ok(None)
    }
}

impl Drop for HandoverListener {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}
