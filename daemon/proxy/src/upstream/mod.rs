//! Connections to origins: DNS, connection pools, load balancing, health and retries. A request that may have run is retried only if it is
//! idempotent.
//!
//! ```text
//!   Pool::send ──> balance: pick an upstream ──> server: reuse a connection, or open one ──> http1 | http2 ──> response_body
//!       ^                  ^ health                  ^ connections (per thread), pinned (per client) <──────────────┘ at its end
//!       └── retry <── error ─────────────────────────┘
//! ```

#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test a panic is the message

mod attempt;
mod backpressure;
mod balance;
mod capacity;
mod connections;
mod detour;
mod dial;
mod dns;
mod error;
mod extended_connect;
mod fetch;
mod health;
mod http1;
mod http2;
mod memory;
mod meter;
mod names;
mod net;
mod open;
mod outgoing;
mod pinned;
mod pool;
mod probe;
mod proxy_protocol;
mod reachability;
mod request_body;
mod response_body;
mod retry;
mod server;
mod system;
mod task;
mod tls;
mod unix_socket;
mod upgrade;
mod upstreams;
mod url;
mod verifier;
mod wire;

pub(crate) use detour::{Tunnel, Tunnels};
pub(crate) use fetch::BorrowedRequest;
pub use fetch::{FetchFailure, Fetched, Sending, Try, UpstreamError, UpstreamHealth};
pub use memory::MemoryNet;
pub use meter::describe;
pub use net::{Io, Net, Resolved, ServiceRecord};
pub(crate) use pinned::PinnedConnections;
pub use pool::Pool;
pub use system::SystemNet;
pub(crate) use upstreams::PoolSpec;
pub use upstreams::Upstreams;

#[cfg(test)]
mod tests;
