//! Integration tests of placement.

mod clusters;
mod hostile;
mod latency;
mod lookup;
mod movement;
mod policies;
mod ranking;
