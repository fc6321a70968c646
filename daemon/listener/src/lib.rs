//! What every listener needs, whatever its protocol: sockets, serving threads, TLS, tokens and the metrics of connections.
//!
//! ```text
//!   client ──> sockets ──> accept ──> tls ──> the protocol's ConnectionServer ──> auth
//!                          (a thread and a runtime per core; limits; draining)
//! ```
//!
//! The HTTP APIs, the proxy and the Redis listener build on it. `isochrone_edge` re-exports the supported names, and any other may change.

pub mod accept;
pub mod auth;
mod descriptors;
pub mod meter;
pub mod sockets;
mod thread_load;
pub mod tls;
