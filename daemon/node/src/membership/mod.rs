//! Joining a cluster, following its council, and leaving it.

pub(crate) mod departure;
pub(crate) mod join;
pub(crate) mod part;
#[cfg(test)]
mod pinned;
pub(crate) mod renewal;
pub(crate) mod rivals;
pub mod start_over;
