//! The new process's side of a handover.

use std::io::{self, ErrorKind};
use std::net::UdpSocket;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use isochrone_edge::http3::internal::{PacketRoute, SharedUdpSocket};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{
    ACTIVATED_TCP, CACHE, CLOSE_PEER_PORT, COMMIT, END, GREETING, HEARTBEAT, HandoverStep, MONITOR, MOVE, NEEDS_PORTS, PEER_UDP, ROUTE,
    SHARES_PORTS, SILENCE_TIMEOUT, TCP, UDP, connect, into_tokio, kill_peer, receive, send,
};
use crate::process::sockets::{ListeningSockets, TcpSocket};

/// Closing the store writes what is only in memory.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A dying process closes its other descriptors within this time of the connection.
const CLOSE_WAIT: Duration = Duration::from_millis(200);

/// The process that this one is replacing. Dropping it before [`Self::commit`] lets that process go on.
pub(in crate::process) struct Predecessor {
    control: UnixStream,
    pub(in crate::process) cache: Option<UnixStream>,
    monitor: Option<Arc<UnixStream>>,
}

/// What a new process finds in its data directory.
pub(in crate::process) enum RunningProcess {
    Absent,
    /// It was hung.
    Killed,
    Serving(Predecessor),
}

impl Predecessor {
    /// Receives the sockets of the daemon that runs in this data directory, if there is one. That daemon is not disturbed yet. If it is
    /// hung, it is killed instead.
    pub(in crate::process) async fn connect(data_dir: &Path, sockets: &mut ListeningSockets) -> io::Result<RunningProcess> {
        let mut control = match connect(data_dir) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => return Ok(RunningProcess::Absent),
            connected => connected?,
        };
        control.write_all(GREETING).await?;
        if timeout(SILENCE_TIMEOUT, control.readable()).await.is_err() {
            kill_hung(&mut control).await?;
            return Ok(RunningProcess::Killed);
        }
        Self::receive_offer(control, sockets).await.map(RunningProcess::Serving)
    }

    /// Like [`Self::connect`], on a stream on which [`Successor::offer`](super::Successor::offer) was called.
    pub(in crate::process) async fn on(control: std::os::unix::net::UnixStream, sockets: &mut ListeningSockets) -> io::Result<Self> {
        Self::receive_offer(into_tokio(control)?, sockets).await
    }

    async fn receive_offer(control: UnixStream, sockets: &mut ListeningSockets) -> io::Result<Self> {
        let mut monitor = None;
        let cache = loop {
            let ([kind], descriptors) = timeout(SILENCE_TIMEOUT, receive(&control)).await??;
            let mut descriptors = descriptors.into_iter();
            let refused = || io::Error::other("it is stopping, runs as another user, or is being replaced already");
            let socket = descriptors.next().ok_or_else(refused)?;
            match kind {
                TCP | ACTIVATED_TCP => sockets.tcp.push(TcpSocket::new(socket.into(), kind == ACTIVATED_TCP)),
                UDP => {
                    let routes = descriptors.map(|link| PacketRoute { tag: None, link: link.into() }).collect();
                    sockets.udp.push(SharedUdpSocket::new(socket.into(), routes));
                }
                MONITOR => monitor = Some(Arc::new(into_tokio(socket.into())?)),
                CACHE => break into_tokio(socket.into())?,
                _ => {}
            }
        };
        if let Some(monitor) = &monitor {
            sockets.udp.clear();
            timeout(SILENCE_TIMEOUT, receive_udp_sockets(monitor, sockets)).await??;
            tokio::spawn(send_heartbeats(Arc::downgrade(monitor)));
        }
        Ok(Self { control, cache: Some(cache), monitor })
    }

    /// Whether it has passed its peer port. A process of 0.5.0 keeps that until [`HandoverStep::Node`].
    pub(in crate::process) const fn offers_peer_port(&self) -> bool {
        self.monitor.is_some()
    }

    /// Ends the preparation. With `needs_ports`, the old process closes its ports, because one of them is to be bound to another address.
    pub(in crate::process) async fn report_prepared(&self, needs_ports: bool) {
        self.report(if needs_ports { NEEDS_PORTS } else { SHARES_PORTS }).await;
    }

    /// Returns when the step is done. A process that has exited has given up everything.
    pub(in crate::process) async fn request(&mut self, step: HandoverStep) -> io::Result<()> {
        if self.control.write_u8(step as u8).await.is_err() {
            return Ok(());
        }
        match timeout(STEP_TIMEOUT, self.control.read_u8()).await {
            Ok(Ok(_)) => {}
            Ok(Err(_)) => sleep(CLOSE_WAIT).await,
            Err(_) => kill_hung(&mut self.control).await?,
        }
        Ok(())
    }

    /// Makes the replacement final. `relay` is the task that serves the old process's purges.
    pub(in crate::process) async fn commit(self, relay: Option<JoinHandle<()>>) -> ReplacedProcess {
        self.report(COMMIT).await;
        ReplacedProcess { control: self.control, takes_orders: self.monitor.is_some(), relay }
    }

    async fn report(&self, message: u8) {
        if let Some(monitor) = &self.monitor {
            // This fails only if it has exited.
            drop(send(monitor, &[message], &[]).await);
        }
    }
}

async fn receive_udp_sockets(monitor: &UnixStream, sockets: &mut ListeningSockets) -> io::Result<()> {
    let mut routes = Vec::new();
    loop {
        let ([kind, tag @ ..], mut descriptors) = receive::<4>(monitor).await?;
        match (kind, descriptors.pop()) {
            (END, _) => return Ok(()),
            (_, None) => return Err(ErrorKind::UnexpectedEof.into()),
            (UDP, Some(socket)) => sockets.udp.push(SharedUdpSocket::new(UdpSocket::from(socket), std::mem::take(&mut routes))),
            (PEER_UDP, Some(socket)) => sockets.peer = Some(SharedUdpSocket::new(UdpSocket::from(socket), std::mem::take(&mut routes))),
            (_, Some(link)) => routes.push(PacketRoute { tag: (kind == ROUTE).then_some(tag), link: link.into() }),
        }
    }
}

async fn send_heartbeats(monitor: std::sync::Weak<UnixStream>) {
    while monitor.upgrade().is_some_and(|monitor| monitor.try_write(&[HEARTBEAT]).map_or_else(|error| would_block(&error), |_| true)) {
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

fn would_block(error: &io::Error) -> bool {
    error.kind() == ErrorKind::WouldBlock
}

/// Returns once the process has released its ports and its store.
async fn kill_hung(control: &mut UnixStream) -> io::Result<()> {
    tracing::warn!("the running daemon does not respond; killing it");
    kill_peer(control)?;
    timeout(STEP_TIMEOUT, wait_for_close(control)).await.map_err(|_| io::Error::other("it is hung, and SIGKILL has not ended it"))?;
    sleep(CLOSE_WAIT).await;
    Ok(())
}

async fn wait_for_close(control: &mut UnixStream) {
    while control.read_u8().await.is_ok() {}
}

/// An earlier process that may still be finishing its responses.
pub(in crate::process) struct ReplacedProcess {
    control: UnixStream,
    /// A process of 0.5.0 takes any message for an order to stop.
    takes_orders: bool,
    relay: Option<JoinHandle<()>>,
}

impl ReplacedProcess {
    /// One that has moved to this process.
    pub(in crate::process) const fn moved(control: UnixStream, relay: Option<JoinHandle<()>>) -> Self {
        Self { control, takes_orders: true, relay }
    }

    pub(in crate::process) fn has_exited(&self) -> bool {
        !self.control.try_read(&mut [0]).is_err_and(|error| would_block(&error))
    }

    /// See [`Order::Move`](super::Order::Move).
    pub(in crate::process) async fn order_move(&mut self) {
        self.order(MOVE).await;
    }

    /// See [`Order::ClosePeerPort`](super::Order::ClosePeerPort).
    pub(in crate::process) async fn order_close_peer_port(&mut self) {
        self.order(CLOSE_PEER_PORT).await;
    }

    async fn order(&mut self, order: u8) {
        if self.takes_orders {
            drop(self.control.write_u8(order).await);
        }
    }

    /// Makes it drain as on SIGTERM.
    pub(in crate::process) async fn stop(&mut self) {
        drop(self.control.shutdown().await);
    }

    /// Waits until it has exited or moved, and its last purges have arrived.
    pub(in crate::process) async fn detached(&mut self) {
        wait_for_close(&mut self.control).await;
        if let Some(relay) = &mut self.relay {
            drop(relay.await);
            self.relay = None;
        }
    }
}
