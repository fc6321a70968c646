//! Ports for servers that a test starts as other processes, or starts later.

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

/// Below Linux's ephemeral range.
const PORTS: Range<u32> = 12_000..32_000;

/// Returns a loopback address that is free for both TCP and UDP, because a proxy listens on both.
///
/// Unlike a port from `bind` with port 0, it is not assigned to another socket before the server binds it, or during a restart. Each
/// process starts at another port, and takes each port once before it wraps around.
///
/// # Panics
/// Panics if all ports are in use.
#[must_use]
pub fn free_address() -> SocketAddr {
    static USED: AtomicU32 = AtomicU32::new(0);
    let offset = || std::process::id().wrapping_mul(7919).wrapping_add(USED.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u32;
    let mut addresses = PORTS.map(|_| SocketAddr::from(([127, 0, 0, 1], (PORTS.start + offset()) as u16)));
    addresses.find(|address| TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()).expect("a free port")
}
