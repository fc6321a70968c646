//! Integration tests of placement.

mod clusters;
mod hostile;
mod lookup;
mod movement;
mod ranking;
