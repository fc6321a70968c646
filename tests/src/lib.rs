//! The test harness: a deterministic simulator that runs whole daemons from one seed, and support for tests of real processes.
//!
//! ```text
//!   seed ──> shape    regions, nodes, delays           trace <── packets, responses, leaders
//!        ──> faults   the fault schedule                 ^
//!        ──> clients  the generated requests             |
//!                 |                                      |
//!   run ── one turmoil host per node ── cluster: Node + Api, QUIC over net, SimDisk, clocks
//!                 |
//!   oracle <── client histories, and the final state of the stores
//! ```
//!
//! The machines themselves are those of [`isochrone_simulator`].
//!
//! A run has two phases. While faults are injected, every response is checked for safety. Then all faults are healed, and the cluster must
//! converge within a bound of virtual time: equal replicas, no backlog, and all tombstones collected. A run uses one thread and depends
//! only on its seed, so running it again gives the same trace.

pub mod clients;
pub mod cluster;
mod daemon_binary;
pub mod faults;
pub mod history;
pub mod model;
pub mod oracle;
mod policy_changes;
pub mod process;
pub mod proxy;
pub mod redis;
pub mod run;
pub mod scenario;
pub mod seeds;
pub mod shared;
pub mod soak;
pub mod tls_client;
pub mod upgrade;
pub mod violation;

pub use isochrone_linear as linear;
