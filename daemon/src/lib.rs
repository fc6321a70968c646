//! The Isochrone daemon. The binary's code is in this library, so that tests and benchmarks can use it.
//!
//! ```text
//!   cli ──serve──> process (signals, files, listeners) ──> node
//!                  sites ──> proxy (the caching reverse proxy)
//!                  certificates ──> acme;  audit
//!       ──dev────> one `serve` process per region
//!       ──get, put, import, status ...──> HTTP to a daemon
//! ```

mod audit;
mod certificates;
pub mod cli;
mod process;
mod sites;
mod survey;
mod traces;

pub use isochrone_edge::http3;

/// The node, and the process that runs one.
pub mod node {
    pub use isochrone_node::*;

    pub use crate::process::{LoadAgain, run};
    pub use crate::sites::check_origins;
}
