//! Upgrade tests: the current build against an earlier release, as real processes.
//!
//! ```text
//!   roll     three daemons of the release --load--> forward, back after crashes, forward, finish --> nothing failed, nothing lost
//!   purges   seven proxies of the release --purges--> forward, in a full or sparse mesh --> no purged response is served
//!   record   daemons of the release <--> relay --> tests/releases/COMMIT: streams, a data directory, its responses
//!   replay   those streams --> the current build on that directory
//! ```

mod caches;
pub mod client;
pub mod fleet;
mod load;
pub mod purges;
pub mod record;
mod relay;
pub mod replay;
pub mod retries;
pub mod roll;
