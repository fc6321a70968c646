//! Starts other servers, puts them under HTTP load, and compares the samples.

pub(crate) mod contender;
pub(crate) mod h2load;
pub(crate) mod paced;
pub(crate) mod process_tree;
pub(crate) mod sample;
pub(crate) mod server;
mod start;
pub(crate) mod targets;
pub(crate) mod wrk;

pub(crate) use self::start::{certificate, started};
