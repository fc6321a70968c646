//! The old process's side of a handover.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;

use isochrone_edge::http3::internal::SharedUdpSocket;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{
    ACTIVATED_TCP, CACHE, CLOSE_PEER_PORT, COMMIT, END, HandoverStep, MONITOR, MOVE, NEEDS_PORTS, PEER_UDP, REPLACED_GREETING, ROUTE,
    SHARES_PORTS, SILENCE_TIMEOUT, TCP, UDP, UNTAGGED_ROUTE, connect, kill_peer, send,
};
use crate::process::sockets::ListeningSockets;

/// How long the new process may take to prepare, and for each later step. Opening a large store is slow.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);
const STEP_TIMEOUT: Duration = Duration::from_secs(600);
const MOVE_RETRY: Duration = Duration::from_millis(200);

/// Why a new process has not taken over.
#[derive(Debug, thiserror::Error)]
pub(in crate::process) enum HandoverFailure {
    #[error("it has exited")]
    Exited,
    #[error("it was hung, and has been killed")]
    Hung,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// What the new process has said about the ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PortUse {
    /// Nothing yet, or it is of 0.5.0.
    Unknown,
    Shares,
    Needs,
}

/// A process that is taking over from this one.
pub(in crate::process) struct Successor {
    control: UnixStream,
    /// `None` once a process of 0.5.0 has closed it.
    monitor: Option<UnixStream>,
    ports: PortUse,
    has_committed: bool,
    pub(in crate::process) cache: Option<UnixStream>,
}

impl Successor {
    /// Sends copies of the sockets. Nothing changes for this process.
    pub(in crate::process) async fn offer(control: UnixStream, sockets: &ListeningSockets) -> io::Result<Self> {
        for held in &sockets.tcp {
            send(&control, &[if held.is_activated { ACTIVATED_TCP } else { TCP }], &[held.socket.as_fd()]).await?;
        }
        for held in &sockets.udp {
            send(&control, &[UDP], &[held.socket().as_fd(), held.routes_for_successor()?[0].link.as_fd()]).await?;
        }
        let (monitor, far_monitor) = UnixStream::pair()?;
        send(&control, &[MONITOR], &[far_monitor.as_fd()]).await?;
        let (cache, far_cache) = UnixStream::pair()?;
        send(&control, &[CACHE], &[far_cache.as_fd()]).await?;
        for held in &sockets.udp {
            offer_udp(&monitor, UDP, held).await?;
        }
        if let Some(peer) = &sockets.peer {
            offer_udp(&monitor, PEER_UDP, peer).await?;
        }
        send(&monitor, &[END, 0, 0, 0], &[]).await?;
        Ok(Self { control, monitor: Some(monitor), ports: PortUse::Unknown, has_committed: false, cache: Some(cache) })
    }

    /// Returns when it requests [`HandoverStep::Node`].
    pub(in crate::process) async fn wait_until_prepared(mut self) -> Result<Self, HandoverFailure> {
        self.wait_for_request(PREPARE_TIMEOUT).await?;
        // The monitor's message was sent first, but may be noticed later.
        while self.ports == PortUse::Unknown && self.monitor.is_some() {
            let message = read_monitor(&mut self.monitor).await;
            self.record(message)?;
        }
        Ok(self)
    }

    /// Whether this process may keep its ports open.
    pub(in crate::process) fn shares_ports(&self) -> bool {
        self.ports == PortUse::Shares
    }

    /// Reports a step as done. Returns at the next request, or after the last step at the commit.
    pub(in crate::process) async fn complete(&mut self, step: HandoverStep) -> Result<(), HandoverFailure> {
        self.control.write_u8(step as u8).await.map_err(|_| HandoverFailure::Exited)?;
        if !matches!(step, HandoverStep::Cache) {
            return self.wait_for_request(STEP_TIMEOUT).await;
        }
        let deadline = Instant::now() + STEP_TIMEOUT;
        while !self.has_committed && self.monitor.is_some() {
            let message = timeout_at(deadline, read_monitor(&mut self.monitor)).await;
            self.record(message.unwrap_or(MonitorEvent::Silent))?;
        }
        Ok(())
    }

    async fn wait_for_request(&mut self, within: Duration) -> Result<(), HandoverFailure> {
        let deadline = Instant::now() + within;
        loop {
            let event = tokio::select! {
                biased;
                request = self.control.read_u8() => return request.map(drop).map_err(|_| HandoverFailure::Exited),
                event = timeout_at(deadline, read_monitor(&mut self.monitor)) => event.unwrap_or(MonitorEvent::Silent),
            };
            self.record(event)?;
        }
    }

    fn record(&mut self, event: MonitorEvent) -> Result<(), HandoverFailure> {
        match event {
            MonitorEvent::Message(SHARES_PORTS) => self.ports = PortUse::Shares,
            MonitorEvent::Message(NEEDS_PORTS) => self.ports = PortUse::Needs,
            MonitorEvent::Message(message) => self.has_committed |= message == COMMIT,
            MonitorEvent::Closed if self.ports == PortUse::Unknown => self.monitor = None,
            MonitorEvent::Closed => return Err(HandoverFailure::Exited),
            MonitorEvent::Silent => {
                kill_peer(&self.control)?;
                return Err(HandoverFailure::Hung);
            }
        }
        Ok(())
    }

    /// Call it after the commit.
    pub(in crate::process) fn into_current(self) -> CurrentProcess {
        CurrentProcess { control: self.control, adopts_others: self.has_committed }
    }
}

#[derive(Clone, Copy)]
enum MonitorEvent {
    Message(u8),
    Closed,
    Silent,
}

async fn read_monitor(monitor: &mut Option<UnixStream>) -> MonitorEvent {
    let Some(monitor) = monitor else { return std::future::pending().await };
    match timeout(SILENCE_TIMEOUT, monitor.read_u8()).await {
        Ok(Ok(message)) => MonitorEvent::Message(message),
        Ok(Err(_)) => MonitorEvent::Closed,
        Err(_) => MonitorEvent::Silent,
    }
}

/// Sends a socket's routes, and then the socket.
async fn offer_udp(monitor: &UnixStream, kind: u8, socket: &SharedUdpSocket) -> io::Result<()> {
    for route in socket.routes_for_successor()? {
        let [first, second, third] = route.tag.unwrap_or_default();
        send(monitor, &[if route.tag.is_some() { ROUTE } else { UNTAGGED_ROUTE }, first, second, third], &[route.link.as_fd()]).await?;
    }
    send(monitor, &[kind, 0, 0, 0], &[socket.socket().as_fd()]).await
}

/// What the current process orders a replaced one to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::process) enum Order {
    /// It has been replaced in turn, so connect to the one that has replaced it.
    Move,
    /// The next process has to bind that port.
    ClosePeerPort,
    /// It has stopped or died.
    Stop,
}

/// The process that serves now, as a replaced one sees it.
pub(in crate::process) struct CurrentProcess {
    control: UnixStream,
    /// Whether other replaced processes can move to it. One of 0.5.0 refuses them.
    pub(in crate::process) adopts_others: bool,
}

impl CurrentProcess {
    pub(in crate::process) async fn next_order(&mut self) -> Order {
        match self.control.read_u8().await {
            Ok(MOVE) => Order::Move,
            Ok(CLOSE_PEER_PORT) => Order::ClosePeerPort,
            _ => Order::Stop,
        }
    }

    /// Carries out [`Order::Move`]. Returns the new stream for purges, or `None` if the daemon has stopped meanwhile.
    pub(in crate::process) async fn move_on(&mut self, data_dir: &Path) -> Option<UnixStream> {
        let reconnect = async {
            loop {
                if let Ok(Ok(connected)) = timeout(SILENCE_TIMEOUT, connect_as_replaced(data_dir)).await {
                    return connected;
                }
                // The socket is missing during the next handover.
                sleep(MOVE_RETRY).await;
            }
        };
        let stopped = async { while self.next_order().await != Order::Stop {} };
        let (control, relay) = tokio::select! {
            biased;
            connected = reconnect => connected,
            () = stopped => return None,
        };
        self.control = control;
        Some(relay)
    }
}

async fn connect_as_replaced(data_dir: &Path) -> io::Result<(UnixStream, UnixStream)> {
    let mut control = connect(data_dir)?;
    let (relay, far_relay) = UnixStream::pair()?;
    control.write_all(REPLACED_GREETING).await?;
    send(&control, &[CACHE], &[far_relay.as_fd()]).await?;
    control.read_u8().await?;
    Ok((control, relay))
}
