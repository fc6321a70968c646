//! Simulated machines that run whole nodes from one seed, and the applications that test their caches.
//!
//! ```text
//!   seed ──> shape ──> world: disks, clocks, net, trace
//!                        │
//!   scenario ── one turmoil host per node ── host: Node, QUIC over net, SimDisk
//!      │
//!   cache ── redis, and the commands of the HTTP API
//! ```
//!
//! This crate builds neither the proxy nor any HTTP, so that an optimised build for hundreds of seeds is quick. The `tests` crate adds those.

pub mod cache;
pub mod clocks;
pub mod host;
pub mod net;
pub mod redis;
pub mod scenario;
pub mod seeds;
pub mod shape;
pub mod trace;
pub mod world;
