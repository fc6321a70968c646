//! The daemon process: it connects a node to its listeners, files and signals.
//!
//! ```text
//!   process (signals, files, listeners) ──> node
//!      ├── sites ──> proxy (the caching reverse proxy)
//!      ├── certificates ──> acme
//!      └── audit, survey, traces
//! ```
//!
//! The `isochrone` crate re-exports the supported names. Any other is for the command line, and may change.

mod audit;
mod certificates;
pub mod process;
pub mod sites;
pub mod survey;
mod traces;
