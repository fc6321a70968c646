//! The interface between QUIC and the network. It lets the same mesh run on real sockets, on real sockets with emulated latency, and on a
//! simulated network in virtual time.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime};
use socket2::{Domain, Protocol, Socket, Type};

/// Provides the UDP sockets, name resolution and runtime of one network.
pub trait Sockets: Send + Sync {
    /// Binds a socket to `addr`. Port 0 lets the system choose.
    ///
    /// # Errors
    /// Any error from the operating system. Nothing stays bound.
    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>>;

    /// The timers, tasks and clock for QUIC. The default is tokio's runtime, whose time a simulation may pause.
    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime)
    }

    /// The bytes that this process's connection ids start with, for a socket that it shares with other processes.
    #[doc(hidden)]
    fn connection_id_prefix(&self) -> &[u8] {
        &[]
    }

    /// Resolves `host:port` to addresses, in the order in which to try them. A literal address resolves to itself.
    fn resolve(&self, name: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let name = name.to_owned();
        Box::pin(async move {
            if let Ok(address) = name.parse::<SocketAddr>() {
                return Ok(vec![address]);
            }
            Ok(tokio::net::lookup_host(name).await?.collect())
        })
    }
}

/// The operating system's sockets.
#[derive(Debug, Clone, Copy)]
pub struct RealSockets {
    /// The requested size of the receive and send buffers. The system may grant less. Default 4 MiB, which is 100 ms at 320 Mbit/s.
    pub buffer_bytes: usize,
}

impl Default for RealSockets {
    fn default() -> Self {
        Self { buffer_bytes: 4 << 20 }
    }
}

impl RealSockets {
    /// A bound, non-blocking socket.
    #[doc(hidden)]
    pub fn bind_std(&self, addr: SocketAddr) -> io::Result<std::net::UdpSocket> {
        let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
        if addr.is_ipv6() && addr.ip().is_unspecified() {
            socket.set_only_v6(false)?;
        }
        // Best effort: the system's maximum may be lower, and a smaller buffer only costs speed.
        let _ = socket.set_recv_buffer_size(self.buffer_bytes);
        let _ = socket.set_send_buffer_size(self.buffer_bytes);
        socket.set_nonblocking(true)?;
        socket.bind(&addr.into())?;
        Ok(socket.into())
    }
}

impl Sockets for RealSockets {
    fn bind(&self, addr: SocketAddr) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(self.bind_std(addr)?)
    }
}

impl fmt::Debug for dyn Sockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Sockets")
    }
}
