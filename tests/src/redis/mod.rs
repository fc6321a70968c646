//! The simulator's Redis workload and its checks.
//!
//! ```text
//!   client ── Connection ── Session ── Node       two clients on every daemon's host, while faults are injected
//!      │
//!   RedisHistory    every command, with its outcome: acknowledged, not applied, or unknown
//!      ├── eventual    what the counters, keys and members must be in the end
//!      └── strong      whether the counters and locks are linearizable
//!   verify    reads the databases at every daemon, after the faults are healed
//! ```

pub(crate) mod client;
mod eventual;
mod history;
mod strong;
pub(crate) mod verify;

pub use history::RedisHistory;
pub use isochrone_simulator::redis::{CACHE, CLUSTER_FILE, Connection, DATA, FLUSHED, PAIR, Reply, STRONG};

/// The namespace of each database.
const NAMESPACES: [&str; 5] = ["cache", "data", "strong", "pair", "flushed"];
