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
mod connection;
mod eventual;
mod history;
mod strong;
pub(crate) mod verify;

pub use connection::{Connection, Reply};
pub use history::RedisHistory;

/// The write-back database. A crash may lose its acknowledged writes.
pub const CACHE: u32 = 0;
/// A durable eventual database.
pub const DATA: u32 = 1;
/// The strong database.
pub const STRONG: u32 = 2;
/// A durable eventual database with two replicas.
pub const PAIR: u32 = 3;
/// A durable eventual database that the workload flushes.
pub const FLUSHED: u32 = 4;

/// The namespace of each database.
const NAMESPACES: [&str; 5] = ["cache", "data", "strong", "pair", "flushed"];

/// The cluster file that maps these databases.
pub const CLUSTER_FILE: &str = r#"
[[namespace]]
name = "pair"
mode = "eventual"
replicas = 2

[[namespace]]
name = "flushed"
mode = "eventual"

[[namespace]]
name = "bank"
mode = "strong"

[[redis_database]]
number = 0
namespace = "cache"

[[redis_database]]
number = 1
namespace = "data"

[[redis_database]]
number = 2
namespace = "strong"

[[redis_database]]
number = 3
namespace = "pair"

[[redis_database]]
number = 4
namespace = "flushed"
"#;
