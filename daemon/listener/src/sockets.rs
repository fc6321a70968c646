//! The sockets of a listener: one for each thread, all on one port.

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, TcpKeepalive, Type};

/// The length of each socket's accept queue.
const BACKLOG: i32 = 1024;

/// Probes a client after 15 s without traffic. It is set on the listening socket, and accepted sockets inherit it.
///
/// `TCP_USER_TIMEOUT`, not the number of probes, decides when the connection is closed (tcp(7)).
const KEEP_ALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(15)).with_interval(Duration::from_secs(5)).with_retries(3);

/// The usual `TCP_USER_TIMEOUT`. It also closes the connection of a live client that does not read, so it is longer than the idle timeout.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(90);

/// The `TCP_USER_TIMEOUT` while a request waits for a lock or a transaction. A dead client in a lock's queue would delay those behind it.
const UNACKNOWLEDGED_WHILE_WAITING_MAX: Duration = Duration::from_secs(30);

/// A BPF socket filter that drops every packet (`BPF_RET` with 0).
const NOTHING: [SockFilter; 1] = [SockFilter::new(0x06, 0, 0, 0)];

/// Why a listener did not start. Nothing is left open.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Another process listens on the address.
    #[error("{0} is in use by another process; stop it, or choose another port")]
    InUse(SocketAddr),
    /// The address cannot be bound.
    #[error("cannot listen on {address}: {reason}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The cause.
        reason: io::Error,
    },
    /// A thread or its runtime could not be created.
    #[error("cannot start a listener's thread: {0}")]
    Thread(io::Error),
}

/// The listening sockets for a listener's threads.
#[derive(Debug)]
pub struct Sockets {
    address: SocketAddr,
    /// Never empty.
    sockets: Vec<TcpListener>,
    /// Whether another process holds the sockets too, so that they stay open when this one closes them.
    stay_open: Arc<AtomicBool>,
}

impl Sockets {
    /// Binds an address for `threads` threads, or one per core if that is 0. Port 0 picks a free port.
    ///
    /// With `SO_REUSEPORT`, two daemons of the same user could share a port without noticing. A fixed port is therefore first bound
    /// exclusively, as a check. A port that the kernel picks is free anyway.
    ///
    /// # Errors
    /// [`ListenError`] if the address cannot be bound. Nothing is left open.
    pub fn bind(address: SocketAddr, threads: usize) -> Result<Self, ListenError> {
        if address.port() != 0 {
            drop(listen(address, false)?);
        }
        let first = listen(address, true)?;
        let bound = first.local_addr().map_err(|reason| ListenError::Bind { address, reason })?;
        let mut sockets = vec![first];
        for _ in 1..threads_of(threads) {
            sockets.push(listen(bound, true)?);
        }
        Ok(Self { address: bound, sockets, stay_open: Arc::default() })
    }

    /// Binds an address exclusively, for a single thread.
    ///
    /// # Errors
    /// [`ListenError`] if the address cannot be bound.
    pub fn bind_alone(address: SocketAddr) -> Result<Self, ListenError> {
        let socket = listen(address, false)?;
        let address = socket.local_addr().map_err(|reason| ListenError::Bind { address, reason })?;
        Ok(Self { address, sockets: vec![socket], stay_open: Arc::default() })
    }

    /// Uses listening sockets that the service manager or the previous process also holds. The port then never closes, and connections
    /// queue in the kernel during a restart. There must be at least one socket, and all must have the same address. If there are more
    /// threads than sockets, they share them.
    ///
    /// # Errors
    /// [`ListenError::Bind`] if they are not listening sockets.
    pub fn inherit(inherited: &[TcpListener], threads: usize) -> Result<Self, ListenError> {
        let unknown = SocketAddr::from(([0, 0, 0, 0], 0));
        let first = inherited.first().ok_or_else(|| io::Error::other("no socket was handed over"));
        let address = first.and_then(TcpListener::local_addr).map_err(|reason| ListenError::Bind { address: unknown, reason })?;
        let ready = |socket: &TcpListener| {
            let socket = socket.try_clone()?;
            socket.set_nonblocking(true)?;
            SockRef::from(&socket).set_tcp_keepalive(&KEEP_ALIVE)?;
            SockRef::from(&socket).set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))?;
            io::Result::Ok(socket)
        };
        let count = threads_of(threads).max(inherited.len());
        let sockets = inherited.iter().cycle().take(count).map(ready).collect::<io::Result<_>>();
        let sockets = sockets.map_err(|reason| ListenError::Bind { address, reason })?;
        Ok(Self { address, sockets, stay_open: Arc::new(AtomicBool::new(true)) })
    }

    /// Lets a flag decide whether a draining listener leaves its queued connections to another process, or serves them.
    #[doc(hidden)]
    #[must_use]
    pub fn staying_open_if(self, stay_open: Arc<AtomicBool>) -> Self {
        Self { stay_open, ..self }
    }

    /// The address, with the port that was chosen.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) const fn count(&self) -> usize {
        self.sockets.len()
    }

    pub(crate) fn stay_open(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.stay_open)
    }

    /// Returns the individual sockets.
    pub fn into_each(self) -> impl Iterator<Item = TcpListener> {
        self.sockets.into_iter()
    }
}

/// Blocks new connections to a listening socket. Those in its accept queue can still be accepted, whereas closing it would reset them.
pub(crate) fn block_new_connections(listener: &impl AsFd) {
    if let Err(error) = SockRef::from(listener).attach_filter(&NOTHING) {
        tracing::debug!(%error, "cannot block new connections; they may arrive until the listener is closed");
    }
}

/// Sets how soon the kernel closes the connection of a client that stops acknowledging.
pub fn set_user_timeout(socket: &impl AsFd, is_waiting: bool) {
    let timeout = if is_waiting { UNACKNOWLEDGED_WHILE_WAITING_MAX } else { UNACKNOWLEDGED_MAX };
    if let Err(error) = SockRef::from(socket).set_tcp_user_timeout(Some(timeout)) {
        tracing::debug!(%error, "cannot set TCP_USER_TIMEOUT");
    }
}

fn threads_of(threads: usize) -> usize {
    if threads == 0 { std::thread::available_parallelism().map_or(1, usize::from) } else { threads }
}

/// Opens a listening socket. `shared` sets `SO_REUSEPORT`, so that other sockets of this process can use the same port.
fn listen(address: SocketAddr, shared: bool) -> Result<TcpListener, ListenError> {
    let bind = || {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(shared)?;
        socket.set_nonblocking(true)?;
        socket.set_tcp_keepalive(&KEEP_ALIVE)?;
        socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        io::Result::Ok(TcpListener::from(socket))
    };
    bind().map_err(|reason| match reason.kind() {
        io::ErrorKind::AddrInUse => ListenError::InUse(address),
        _ => ListenError::Bind { address, reason },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_accepted_socket_notices_a_client_that_died() {
        let socket = listen(([127, 0, 0, 1], 0).into(), true).expect("a port");
        socket.set_nonblocking(false).expect("an open socket");
        let _client = std::net::TcpStream::connect(socket.local_addr().expect("bound")).expect("connected");
        let (accepted, _) = socket.accept().expect("accepted");
        let accepted = SockRef::from(&accepted);
        assert!(accepted.keepalive().expect("the option is readable"));
        assert_eq!(accepted.tcp_keepalive_time().expect("the option is readable"), Duration::from_secs(15));
        assert_eq!(accepted.tcp_user_timeout().expect("the option is readable"), Some(UNACKNOWLEDGED_MAX));
    }

    #[test]
    fn queued_connections_are_accepted_and_new_ones_are_blocked() {
        let socket = listen(([127, 0, 0, 1], 0).into(), true).expect("a port");
        let address = socket.local_addr().expect("bound");
        let _early = std::net::TcpStream::connect(address).expect("connected");
        block_new_connections(&socket);
        assert!(std::net::TcpStream::connect_timeout(&address, Duration::from_millis(100)).is_err());
        assert!(socket.accept().is_ok() && socket.accept().is_err());
    }
}
