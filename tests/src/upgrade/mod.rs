//! Today's build against a release, as real processes.
//!
//! ```text
//!   roll     three daemons of the release --load--> forward, back after crashes, forward, finish --> nothing failed, nothing lost
//!   record   daemons of the release <--> relay --> tests/releases/COMMIT: streams, a data directory, what it answers
//!   replay   those streams --> today's daemon on that directory
//! ```

pub mod client;
pub mod fleet;
mod load;
pub mod record;
mod relay;
pub mod repeats;
pub mod replay;
pub mod roll;
