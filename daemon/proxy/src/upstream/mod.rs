//! The way to the origins: names, connections, balance, health and retries. Never repeats what may have run.
//!
//! ```text
//!   Pool::send ──> balance: which upstream ──> server: an idle connection, or open: name, TCP, TLS ──> http1 | http2 ──> answer_body
//!       ^                  ^ health                    ^ connections, a lane a thread <───────────────────────────────┘ at its end
//!       └── retry: what may be sent again <── fault ───┘
//! ```

#![cfg_attr(test, allow(clippy::unwrap_used))] // in a test a panic is the message

mod answer_body;
mod attempt;
mod balance;
mod capacity;
mod connections;
mod dial;
mod direct;
mod extended_connect;
mod fault;
mod fetch;
mod health;
mod http1;
mod http2;
mod interim;
mod memory;
mod meter;
mod names;
mod net;
mod open;
mod outgoing;
mod pool;
mod probe;
mod proxy_protocol;
mod request_body;
mod retry;
mod server;
mod system;
mod task;
mod tls;
mod upstreams;
mod url;
mod wire;

pub(crate) use fetch::LentRequest;
pub use fetch::{FetchFailure, Fetched, Sending, Try, UpstreamError, UpstreamHealth};
pub use memory::MemoryNet;
pub use meter::describe;
pub use net::{Io, Net, Resolved, ServiceRecord};
pub use pool::Pool;
pub use system::SystemNet;
pub use upstreams::Upstreams;

/// The largest head of an answer, in bytes.
const HEAD_BYTES_MAX: usize = 128 * 1024;
/// The most fields of an answer.
const HEAD_LINES_MAX: usize = 256;

#[cfg(test)]
mod tests;
