//! HTTP/3 for the API and the caching proxy, built on quinn and h3.
//!
//! ```text
//!   client ──UDP──> listener ──handshake──> connection ──task per request──> request ──> Http3Handler
//!                   (admission)             (h3; shutdown)                   (body in, response out)
//!                                              │
//!                                           transport ── frames (filters the input of h3)
//! ```
//!
//! A request takes the same path through its handler as over HTTP/1.1 and HTTP/2, with the same checks and limits. This listener limits
//! the same things as the TCP one: connections, handshakes, concurrent requests, headers, and idle time in either direction.
//!
//! - When a client cancels a request, its future is dropped, as when an HTTP/1.1 connection closes.
//! - While this listener is up, HTTP/1.1 and HTTP/2 responses over TLS advertise it in `Alt-Svc`.
//! - Early data (0-RTT) is disabled, because it can be replayed.
//! - A graceful shutdown loses no accepted request: see `connection`.

mod connection;
mod first_frame;
mod frames;
#[doc(hidden)]
pub mod fuzz;
mod handler;
mod listener;
mod request;
mod shared_socket;
mod transport;

pub use handler::{Http3Body, Http3BodyError, Http3Handler, InterimSender, Peer, TlsProvider};
pub use listener::{Http3Listener, Http3Options};
pub use request::{Broken, Upload};

/// Plumbing for the daemon. Unsupported.
#[doc(hidden)]
pub mod internal {
    pub use super::listener::bind_udp;
    pub use super::shared_socket::{PacketRoute, ProcessTag, SharedUdpSocket};
}
